#!/usr/bin/env python3
"""Measures how long jobs take when many callers share instances that do only a few at a time, compared with one ideal queue.

    cargo build --release -p outrigger && benches/waiting.py

All arms replay the same POSTs at the same time, each with applications of its own. Real processes on loopback. Needs HAProxy
for the arms `central` and `haproxy`; otherwise the standard library only. benches/README.md describes loads and figures."""

import argparse
import asyncio
import contextlib
import math
import os
import random
import socket
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/trials"))

from harness.checks import wait_for
from harness.hosts import LOCAL, ask, free_ports
from harness.joined import OUTBOUND, START_SECONDS, Joined
from harness.processes import kill

# Jobs that are sent in this time do not count.
WARM_UP_SECONDS = 5
# How much longer a job takes at a slow instance.
SLOWNESS = 3
# The time between two parts of a streamed response.
TOKEN_SECONDS = 0.1
SERVICE = "work"


@dataclass(frozen=True)
class Load:
    callers: int
    instances: int
    # The jobs that an instance does at once. Further ones wait in it.
    slots: int
    mean_job_seconds: float
    # The offered work, divided by what the instances can do.
    utilisation: float
    # Whether the times of jobs are log-normal instead of exponential.
    has_long_tail: bool = False
    # Whether the head of a response comes at once, and the body during the job.
    streams: bool = False
    slow_instances: int = 0
    # When a client gives up. Its application does not notice that.
    patience_seconds: float = 120

    def slowness(self) -> list[int]:
        return [SLOWNESS if instance < self.slow_instances else 1 for instance in range(self.instances)]

    def jobs_per_second(self) -> float:
        """The capacity of all instances."""
        return sum(self.slots / (self.mean_job_seconds * factor) for factor in self.slowness())


LOADS = {
    "workers": Load(6, 6, slots=1, mean_job_seconds=0.15, utilisation=0.75),
    "threads": Load(6, 6, slots=4, mean_job_seconds=0.6, utilisation=0.85, has_long_tail=True),
    "streams": Load(6, 6, slots=2, mean_job_seconds=0.5, utilisation=0.8, streams=True),
    "uneven": Load(6, 6, slots=2, mean_job_seconds=0.25, utilisation=0.8, slow_instances=2),
    "many": Load(20, 20, slots=1, mean_job_seconds=0.6, utilisation=0.8),
    "overload": Load(6, 6, slots=1, mean_job_seconds=0.25, utilisation=1.3, patience_seconds=3),
}


@dataclass(frozen=True)
class Job:
    sent_at: float
    caller: int
    seconds: float


def make_trace(load: Load, seed: int, seconds: float) -> list[Job]:
    """Jobs arrive independently of each other, each at a random caller."""
    rng, rate = random.Random(seed), load.utilisation * load.jobs_per_second()
    trace: list[Job] = []
    sent_at = rng.expovariate(rate)
    while sent_at < WARM_UP_SECONDS + seconds:
        if load.has_long_tail:
            # With a sigma of 1, the mean is exp(mu + 1/2).
            length = rng.lognormvariate(math.log(load.mean_job_seconds) - 0.5, 1)
        else:
            length = rng.expovariate(1 / load.mean_job_seconds)
        trace.append(Job(sent_at, rng.randrange(load.callers), length))
        sent_at += rng.expovariate(rate)
    return trace


def ideal_times(load: Load, trace: list[Job]) -> list[float | None]:
    """The response times of one queue without any delay, whose first job takes the fastest slot that is free."""
    slowness = [factor for factor in load.slowness() for _ in range(load.slots)]
    free_at = [0.0] * len(slowness)
    times: list[float | None] = []
    for job in trace:
        start, factor, slot = min((max(at, job.sent_at), slowness[slot], slot) for slot, at in enumerate(free_at))
        free_at[slot] = start + job.seconds * factor
        times.append(free_at[slot] - job.sent_at)
    return times


@dataclass
class Site:
    """What the proxies of one arm stand between."""

    load: Load
    folder: Path
    processes: contextlib.ExitStack
    application_ports: list[int]


def start_haproxy(site: Site, server_options: str = "") -> int:
    (port,) = free_ports(1)
    config = site.folder / f"haproxy-{port}.cfg"
    lines = [
        "global", "nbthread 1", "maxconn 2000",
        "defaults", "mode http", "option abortonclose", "timeout connect 5s", "timeout client 120s", "timeout server 120s",
        # A job that gets its slot later would hardly be answered in time.
        f"timeout queue {site.load.patience_seconds / 2 * 1000:.0f}ms",
        f"listen {SERVICE}", f"bind 127.0.0.1:{port}", "balance leastconn",
        *(f"server app{app} 127.0.0.1:{app} {server_options}" for app in site.application_ports),
    ]
    config.write_text("\n".join(lines) + "\n", encoding="ascii")
    log = config.with_suffix(".log")
    site.processes.callback(kill, LOCAL.spawn([os.environ.get("HAPROXY", "haproxy"), "-f", config], log=log))

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_for(listens, "HAProxy listens", detail=log.read_text)
    return port


def start_mesh(site: Site, settings: str = "") -> list[int]:
    """A mesh from `init` and `join`. Only the instances get `settings`."""
    def start(member: Joined, variables: dict[str, str]) -> Joined:
        command = [member.program, "run", "--dir", member.folder, "--workers", "1"]
        site.processes.callback(kill, LOCAL.spawn(command, log=member.log, env=os.environ | variables))
        return member

    server = start(Joined(site.folder, "server", ["init"]), {})
    server.wait_until_ready()
    as_caller, as_instance = server.invitation("web", site.load.callers), server.invitation(SERVICE, site.load.instances)
    callers = [start(Joined(site.folder, f"web-{number}", as_caller), {}) for number in range(site.load.callers)]
    variables = {"OUTRIGGER_SETTINGS": settings} if settings else {}
    instances = [start(server.admit(f"{SERVICE}-{port}", as_instance, f"127.0.0.1:{port}"), variables)
                 for port in site.application_ports]
    server.allow("web", SERVICE)
    for member in (*callers, *instances):
        member.wait_until_ready()
    ports = [caller.ports[OUTBOUND] for caller in callers]
    for caller, port in zip(callers, ports, strict=True):
        def knows_all() -> bool:
            status, _ = ask(f"127.0.0.1:{port}", "/", headers={"Host": SERVICE})
            calls = caller.get("/v1/status")["calls"]
            return status == 200 and any(call["service"] == SERVICE and call["usable"] == len(instances) for call in calls)

        wait_for(knows_all, f"{caller.name} can call all instances", START_SECONDS, caller.log.read_text, pause=0.2)
    return ports


# The title of each arm, and what starts its proxies and returns the port of each caller.
ARMS: dict[str, tuple[str, Callable[[Site], list[int]]]] = {
    "central": ("one central HAProxy", lambda site: [start_haproxy(site, f"maxconn {site.load.slots}")] * site.load.callers),
    "haproxy": ("an HAProxy for each caller", lambda site: [start_haproxy(site) for _ in range(site.load.callers)]),
    "default": ("Outrigger", start_mesh),
    "limit": ("Outrigger with a limit",
              lambda site: start_mesh(site, f"service: {{ concurrency: {{ limit: {site.load.slots} }} }}")),
}


@dataclass
class Replay:
    """The applications and the clients of one arm."""

    load: Load
    trace: list[Job]
    # How often each job has run.
    runs: Counter[int] = field(default_factory=Counter)

    async def start_application(self, slowness: int) -> asyncio.Server:
        slots = asyncio.Semaphore(self.load.slots)

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(asyncio.IncompleteReadError, ConnectionError, asyncio.CancelledError):
                while True:
                    method, path, _ = (await reader.readuntil(b"\r\n\r\n")).split(b" ", 2)
                    if method == b"POST":
                        await reader.readexactly(len(BODY))
                        async with slots:
                            await self.work(int(path.removeprefix(b"/jobs/")), slowness, writer)
                    elif method == b"GET":
                        writer.write(RESPONSE_HEAD + LAST_CHUNK)
                    else:
                        # A sidecar asks whether the application speaks HTTP/2.
                        writer.write(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n")
                        return

        return await asyncio.start_server(serve, "127.0.0.1", 0, backlog=1000)

    async def work(self, number: int, slowness: int, writer: asyncio.StreamWriter) -> None:
        self.runs[number] += 1
        end = time.monotonic() + self.trace[number].seconds * slowness
        if not self.load.streams:
            await asyncio.sleep(end - time.monotonic())
        writer.write(RESPONSE_HEAD)
        while (left := end - time.monotonic()) > 0 and self.load.streams:
            writer.write(b"1\r\nx\r\n")
            await asyncio.sleep(min(left, TOKEN_SECONDS))
        writer.write(LAST_CHUNK)

    async def send(self, number: int, port: int, start: float) -> float | None:
        """Returns the time until the end of the response; `None` unless that is whole, successful and in time."""
        await asyncio.sleep(start + self.trace[number].sent_at - time.monotonic())
        sent = time.monotonic()
        head = f"POST /jobs/{number} HTTP/1.1\r\nhost: {SERVICE}\r\ncontent-length: {len(BODY)}\r\nconnection: close\r\n\r\n"
        try:
            async with asyncio.timeout(self.load.patience_seconds):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                with contextlib.closing(writer):
                    writer.write(head.encode() + BODY)
                    response = await reader.read()
        except (TimeoutError, ConnectionError):
            return None
        # Both a head without a body and the last chunk end with an empty line.
        is_served = response.startswith(b"HTTP/1.1 200") and response.endswith(b"\r\n\r\n")
        return time.monotonic() - sent if is_served else None

    async def send_all(self, ports: list[int], start: float) -> list[float | None]:
        return await asyncio.gather(*(self.send(number, ports[job.caller], start) for number, job in enumerate(self.trace)))


BODY = b"{}"
RESPONSE_HEAD = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n"
LAST_CHUNK = b"2\r\nok\r\n0\r\n\r\n"


@dataclass(frozen=True)
class Result:
    """The figures of one arm for one trace. `mean` and `p99` are multiples of those of the ideal queue."""

    mean: float
    p99: float
    # The jobs that were answered in time, divided by those that the instances can do.
    useful: float
    failed: int
    repeated: int


def judge(replay: Replay, times: list[float | None], seconds: float) -> Result:
    def counted(all_times: list[float | None]) -> list[float]:
        pairs = zip(replay.trace, all_times, strict=True)
        return sorted(taken for job, taken in pairs if job.sent_at >= WARM_UP_SECONDS and taken is not None)

    def p99(ordered: list[float]) -> float:
        return ordered[len(ordered) * 99 // 100]

    served, ideal = counted(times), counted(ideal_times(replay.load, replay.trace))
    return Result(
        mean=statistics.fmean(served) / statistics.fmean(ideal) if served else math.inf,
        p99=p99(served) / p99(ideal) if served else math.inf,
        useful=len(served) / (seconds * replay.load.jobs_per_second()),
        failed=len(ideal) - len(served),
        repeated=sum(count > 1 for count in replay.runs.values()),
    )


async def measure(load: Load, arms: list[str], seed: int, seconds: float) -> list[Result]:
    trace = make_trace(load, seed, seconds)
    replays = [Replay(load, trace) for _ in arms]
    with tempfile.TemporaryDirectory(prefix="outrigger-waiting-") as folder, contextlib.ExitStack() as processes:
        ports = []
        for arm, replay in zip(arms, replays, strict=True):
            applications = [await replay.start_application(factor) for factor in load.slowness()]
            for application in applications:
                processes.callback(application.close)
            site = Site(load, Path(folder, arm), processes, [one.sockets[0].getsockname()[1] for one in applications])
            site.folder.mkdir()
            # In a thread, because the applications must answer meanwhile.
            ports.append(await asyncio.to_thread(ARMS[arm][1], site))
        start = time.monotonic() + 1
        times = await asyncio.gather(*(replay.send_all(own, start) for replay, own in zip(replays, ports, strict=True)))
    return [judge(replay, own, seconds) for replay, own in zip(replays, times, strict=True)]


def cell(load: Load, results: list[Result]) -> str:
    """Averages the figures of the seeds, and names whatever went wrong with any of them."""
    failed, repeated = sum(one.failed for one in results), sum(one.repeated for one in results)
    if load.utilisation > 1:
        text = f"{statistics.fmean(one.useful for one in results):.2f} in time"
    else:
        text = f"{statistics.fmean(one.mean for one in results):.2f}, {statistics.fmean(one.p99 for one in results):.2f}"
        text += f"; {failed} failed" if failed else ""
    return text + (f"; {repeated} ran twice" if repeated else "")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=list(ARMS))
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1], help="one trace for each")
    parser.add_argument("--seconds", type=float, default=60, help="the length of a trace, without the warm-up")
    options = parser.parse_args()
    print(f"| load | {' | '.join(ARMS[arm][0] for arm in options.arms)} |\n|---|{'--:|' * len(options.arms)}", flush=True)
    for name in options.loads:
        load = LOADS[name]
        by_seed = [asyncio.run(measure(load, options.arms, seed, options.seconds)) for seed in options.seeds]
        cells = (cell(load, list(results)) for results in zip(*by_seed, strict=True))
        print(f"| `{name}` | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
