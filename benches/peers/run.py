#!/usr/bin/env python3
"""Compares nginx, HAProxy, Envoy and Outrigger under the same load; see benches/README.md for the method.

Outrigger and one peer share a core and are loaded at the same time; the application and the load generators share the
other core."""

import argparse
import contextlib
import itertools
import os
import resource
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import certificates
import load
import mtls
import proxies
import report
import scenarios
from processes import Failure, Process, wait_until
from scenarios import SCENARIOS

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/internals/benchmarks/peers.md"
WARM_UP_SECONDS = 1
IDLE_CONNECTIONS = 10_000
# Allocators return free memory with a delay.
IDLE_SECONDS = 3
# Fewer, because each TLS connection of the client costs much more in Python.
IDLE_TLS_CONNECTIONS = 2_000
STALLED_CLIENTS = 1_000


@dataclass
class Sample:
    """One measurement of one proxy."""
    cpu_us: float = 0.0
    requests_per_second: float = 0.0
    p50_us: float = 0.0
    p99_us: float = 0.0
    p999_us: float = 0.0
    rss_mib: float = 0.0
    idle_kib: float = 0.0
    # Equal for samples that can be compared.
    round: tuple = ()

    def __str__(self) -> str:
        cost = f"{self.cpu_us:8.2f} us CPU" if self.cpu_us else f"{self.idle_kib:8.2f} KiB each"
        return (f"{cost} {self.requests_per_second:8.0f}/s p50 {self.p50_us / 1000:.2f} ms p99 {self.p99_us / 1000:.2f} ms "
                f"rss {self.rss_mib:.1f} MiB")


@dataclass
class Results:
    """All results by scenario and proxy, in order, and the failures."""
    samples: dict = field(default_factory=dict)
    failures: list = field(default_factory=list)

    def add(self, scenario, proxy, sample):
        self.samples.setdefault(scenario, {}).setdefault(proxy, []).append(sample)

    def median(self, scenario, proxy, what):
        values = [getattr(sample, what) for sample in self.samples.get(scenario, {}).get(proxy, [])]
        return statistics.median(values) if values else None

    def spread(self, scenario, proxy, what):
        values = [getattr(sample, what) for sample in self.samples[scenario][proxy]]
        return min(values), max(values)

    def ratios(self, scenario: str, proxy: str, other: str, what: str) -> list[float]:
        """Returns one ratio per round in which both have a figure."""
        ours, theirs = ({sample.round: getattr(sample, what) for sample in self.samples.get(scenario, {}).get(name, [])}
                        for name in (proxy, other))
        return [figure / theirs[number] for number, figure in ours.items() if theirs.get(number)]


def main():
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    os.sched_setaffinity(0, {arguments.load_core})
    raise_descriptor_limit()
    started = time.monotonic()
    try:
        contestants = [proxies.find(name, getattr(arguments, proxies.program(name)), arguments.target)
                       for name in arguments.proxies]
        results = measure_all(arguments, contestants)
    except Failure as failure:
        sys.exit(f"failed: {failure}")
    except KeyboardInterrupt:
        sys.exit(130)
    print(report.table(results))
    print(report.verdicts(results))
    print(f"total {time.monotonic() - started:.0f} s")
    if arguments.publish:
        report.publish(PAGE, results, arguments, {contestant.name: contestant.version() for contestant in contestants})
        print(f"wrote {PAGE}")
    for failure in results.failures:
        print(f"failed: {failure.splitlines()[0]}", file=sys.stderr)
    sys.exit(1 if results.failures else 0)


def parse_arguments():
    target = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=4, help="duration of one measurement in seconds (default 4)")
    parser.add_argument("--rounds", type=int, default=5, help="number of measurements per proxy (default 5)")
    parser.add_argument("--proxies", type=comma_list(proxies.KINDS), default=list(proxies.KINDS))
    parser.add_argument("--scenarios", type=comma_list(SCENARIOS), default=list(SCENARIOS))
    parser.add_argument("--main", action="store_true",
                        help="other defaults: the main scenarios, beside both settings of HAProxy, in 3 rounds of 2 s")
    parser.add_argument("--publish", action="store_true", help=f"write the figures to {PAGE.relative_to(ROOT)}")
    parser.add_argument("--fixed-rate", default=target / "release/examples/fixed_rate", help="the load generator of `latency`")
    parser.add_argument("--app", default=target / "release/examples/echo_app")
    parser.add_argument("--proxy-core", type=int, default=0)
    parser.add_argument("--load-core", type=int, default=1)
    for name in dict.fromkeys(map(proxies.program, proxies.KINDS)):
        parser.add_argument(f"--{name}", metavar="PATH", help=f"the {name} binary")
    if parser.parse_args().main:
        parser.set_defaults(proxies=["haproxy", "haproxy+work", "outrigger"], scenarios=scenarios.MAIN, rounds=3, seconds=2)
    arguments = parser.parse_args()
    arguments.target = target
    return arguments


def comma_list(allowed):
    def parse(text):
        names = text.split(",")
        if unknown := [name for name in names if name not in allowed]:
            raise argparse.ArgumentTypeError(f"unknown: {', '.join(unknown)}; known: {', '.join(allowed)}")
        return names
    return parse


def raise_descriptor_limit():
    """Raises the soft limit on open files, which child processes inherit."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard != resource.RLIM_INFINITY and hard < proxies.NOFILE:
        sys.exit(f"failed: the hard limit of open files is {hard}; {proxies.NOFILE} are needed")
    resource.setrlimit(resource.RLIMIT_NOFILE, (proxies.NOFILE, hard))


@contextlib.contextmanager
def application(binary: Path, core: int | None, directory: str) -> Iterator[str]:
    """Runs the application; yields its address."""
    with Process([binary, "--listen", "127.0.0.1:0"], core, Path(directory) / "app.log") as app:
        wait_until(lambda: "listening " in app.log(), 10, "the application", app)
        yield app.log().split("listening ")[1].split()[0]


def measure_all(arguments: argparse.Namespace, contestants: list[proxies.Proxy]) -> Results:
    results = Results()
    with tempfile.TemporaryDirectory(prefix="peers-") as directory:
        keys = certificates.make(Path(directory) / "certificates")
        with application(arguments.app, arguments.load_core, directory) as app:
            for one in contestants if any(SCENARIOS[name].mode == "mesh" for name in arguments.scenarios) else []:
                mtls.fail_unless_verified(lambda peer, name: one.start_outbound(
                    app, peer, keys, arguments.proxy_core, Path(directory) / f"{one.name}-{name}"), keys)
            for number, name in itertools.product(range(arguments.rounds), arguments.scenarios):
                for group in groups(name, contestants):
                    # Neither always starts first.
                    group = group[::-1 if number % 2 else 1]
                    try:
                        samples = measure(name, group, app, keys, arguments)
                    except Failure as failure:
                        results.failures.append(f"{name} {' and '.join(one.name for one in group)}: {failure}")
                        print(f"round {number + 1} FAILED: {results.failures[-1]}", flush=True)
                        continue
                    for one, sample in zip(group, samples):
                        sample.round = (number,) if SCENARIOS[name].is_alone else (number, *(one.name for one in group))
                        results.add(name, one.name, sample)
                        print(f"round {number + 1} {name:19} {one.name:12} {sample}", flush=True)
    return results


def groups(name: str, contestants: list[proxies.Proxy]) -> list[list[proxies.Proxy]]:
    """The proxies that run at the same time."""
    able = [one for one in contestants if not SCENARIOS[name].mode.startswith("tcp") or one.tcp_config]
    if SCENARIOS[name].is_grpc or SCENARIOS[name].mode == "joined":
        # The configurations of the others have no HTTP/2 to the application, and only one instance.
        able = [one for one in able if proxies.program(one.name) in ("outrigger", "haproxy")]
    ours = [one for one in able if one.name == "outrigger"]
    if name.startswith("stalled"):
        # The others let the kernel queue megabytes for each client, which uses up the machine's memory for TCP.
        able = ours
    if SCENARIOS[name].is_alone or able == ours:
        return [[one] for one in able]
    return [[*ours, peer] for peer in able if peer not in ours]


def measure(name: str, group: list[proxies.Proxy], app: str, keys: Any, arguments: argparse.Namespace) -> list[Sample]:
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
        place = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="peers-")))
        processes, addresses = zip(*(
            stack.enter_context(scenarios.started(SCENARIOS[name], one, app, keys, arguments.proxy_core, place / str(at)))
            for at, one in enumerate(group)))
        if name == "idle":
            return [measure_idle(processes[0], load.IdleConnections(address_pair(addresses[0]), IDLE_CONNECTIONS))]
        if name == "idle-mtls":
            return [measure_idle(processes[0], mtls.IdleConnections(address_pair(addresses[0]), IDLE_TLS_CONNECTIONS, keys))]
        if name.startswith("stalled"):
            return [measure_idle(processes[0], load.StalledDownloads(address_pair(addresses[0]), STALLED_CLIENTS))]

        def drive_all(seconds: int) -> list[load.Load]:
            return list(threads.map(lambda listen: scenarios.drive(name, listen, keys, arguments, seconds), addresses))

        drive_all(WARM_UP_SECONDS)
        before = [process.cpu_seconds() for process in processes]
        return [Sample(cpu_us=(process.cpu_seconds() - start) / done.requests * 1e6, rss_mib=process.rss_kib() / 1024,
                       requests_per_second=done.requests / done.seconds, p50_us=done.p50_us, p99_us=done.p99_us,
                       p999_us=done.p999_us)
                for process, start, done in zip(processes, before, drive_all(arguments.seconds))]


def measure_idle(process, connections):
    """Returns the memory before `connections` are opened, and after it has settled."""
    before = process.rss_kib()
    with connections:
        time.sleep(IDLE_SECONDS)
        after = process.rss_kib()
        connections.fail_if_cut()
    return Sample(rss_mib=before / 1024, idle_kib=(after - before) / connections.count)


def address_pair(address):
    host, port = address.split(":")
    return host, int(port)


if __name__ == "__main__":
    main()
