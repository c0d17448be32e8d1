"""Failing endpoints under a steady load: requests must succeed if any endpoint works, a failed service must not be
overloaded by retries, and a deadline must apply across three sidecars."""

import asyncio
import json
import os
import re
import subprocess
import sys
import time

from harness.checks import check, measured, wait_for
from harness.hosts import ask, free_ports
from harness.processes import end
from harness.programs import python_module
from harness.sidecar import Sidecar, base_config

RATE = int(os.environ.get("OUTRIGGER_RESILIENCE_RATE", "500"))
OPEN_SECONDS = 1
PROBES = 1
# Only the hanging instance reaches it. It hangs for 5 s, and the retries of this time fit into the default budget.
PER_TRY_SECONDS = 2
# For a request that must succeed. Less than the client itself waits.
AMPLE_DEADLINE_MS = 9000


class Flaky:
    """An instance of flaky_app.py."""

    def __init__(self):
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.child = None
        self.start()

    def start(self):
        command = [*python_module("harness.flaky_app"), "--port", self.address.split(":")[1]]
        self.child = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        check(self.child.stdout.readline().startswith("listening"), "an instance is listening")

    def mode(self, mode):
        check(ask(self.address, f"/mode/{mode}", method="PUT")[0] == 200, f"an instance changes its mode to {mode}")

    def seen(self):
        return json.loads(ask(self.address, "/seen")[1])

    def kill(self):
        self.child.kill()
        self.child.wait()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        end(self.child)


class Load:
    """Sends requests at a constant rate over keep-alive connections, regardless of the response times."""

    def __init__(self, address, rate):
        self.host, port = address.split(":")
        self.port = int(port)
        self.rate = rate
        self.idle = []
        self.done = 0
        self.failures = []

    async def one(self):
        try:
            reader, writer = self.idle.pop() if self.idle else await asyncio.open_connection(self.host, self.port)
            writer.write(b"GET / HTTP/1.1\r\nhost: app\r\n\r\n")
            head = (await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 20)).decode("latin-1")
            length = re.search(r"content-length: *(\d+)", head, re.IGNORECASE)
            await reader.readexactly(int(length[1]) if length else 0)
            if " 200 " not in head.split("\r\n")[0]:
                self.failures.append(head)
            self.idle.append((reader, writer))
        except (TimeoutError, OSError, asyncio.IncompleteReadError) as error:
            self.failures.append(repr(error))
        self.done += 1

    async def run(self, seconds, plan):
        """`plan`: (second, action) pairs, in order."""
        begun, tasks, plan = time.monotonic(), set(), list(plan)
        loop = asyncio.get_running_loop()
        for number in range(int(seconds * self.rate)):
            due = begun + number / self.rate
            if (ahead := due - time.monotonic()) > 0:
                await asyncio.sleep(ahead)
            while plan and time.monotonic() - begun >= plan[0][0]:
                loop.run_in_executor(None, plan.pop(0)[1])
            task = asyncio.create_task(self.one())
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        await asyncio.gather(*tasks)
        for _, writer in self.idle:
            writer.close()


def load(address, seconds, plan=(), rate=RATE):
    run = Load(address, rate)
    asyncio.run(run.run(seconds, plan))
    return run


def metric(sidecar, name, *labels):
    lines = [line for line in sidecar.metrics().splitlines() if line.startswith(name + "{")]
    return sum(float(line.split()[-1]) for line in lines if all(label in line for label in labels))


def config_for(endpoints, **service):
    config = base_config(endpoints[0])
    config["services"]["app"] = {"endpoints": endpoints, **service}
    return config


def no_request_fails(seconds=30):
    """One instance is killed, one returns 503 for a while, one hangs for a while."""
    with Flaky() as dead, Flaky() as failing, Flaky() as hanging:
        # Round robin, because a latency-based policy might never select the hanging instance.
        config = config_for([dead.address, failing.address, hanging.address], load_balancer={"policy": "round_robin"})
        config["routes"][0]["retry"] = {"attempts": 3, "retry_on": ["connect-failure", "refused-stream", "reset", "gateway-error"],
                                        "per_try_timeout": f"{PER_TRY_SECONDS}s"}
        plan = [(4, dead.kill),
                (9, lambda: failing.mode("error")), (14, lambda: failing.mode("ok")),
                (20, lambda: hanging.mode("hang")), (25, lambda: hanging.mode("ok"))]
        with Sidecar(config) as sidecar:
            run = load(sidecar.outbound, seconds, plan)
            check(run.done == seconds * RATE and not run.failures,
                  f"{run.done} requests, {len(run.failures)} failed", run.failures[:3])
            for reason in ("connect", "status", "timeout"):
                saved = metric(sidecar, "outrigger_retries_total", f'reason="{reason}"')
                check(saved > 0, f"{saved:.0f} retries have the reason `{reason}`")


def a_dead_service_is_left_alone():
    """Every attempt fails: the retry budget limits the attempts, the circuit breaker stops further ones, and both
    recover."""
    with Flaky() as app:
        app.mode("error")
        breaker = {"open_time": f"{OPEN_SECONDS}s", "max_open_time": "2s", "half_open_requests": PROBES}
        # Otherwise the breaker would never open for the only endpoint.
        config = config_for([app.address], circuit_breaker=breaker, panic_threshold=0)
        config["routes"][0]["retry"] = {"attempts": 3, "retry_on": ["5xx"]}
        with Sidecar(config) as sidecar:
            run = load(sidecar.outbound, 12, rate=100)
            seen = app.seen()["seen"]
            check(len(run.failures) == run.done, "every request fails")
            check(seen <= 1.25 * run.done, f"{seen} attempts for {run.done} requests")
            opened = metric(sidecar, "outrigger_circuit_breaker_transitions_total", 'to="open"')
            check(opened >= 1, f"the breaker opened {opened:.0f} times")
            # Before the breaker opens for the first time, the attempts of one window are possible.
            check(seen <= 60 + PROBES * opened, f"{seen} attempts: only {PROBES} probe each time it opened")
            app.mode("ok")
            begun = time.monotonic()
            wait_for(lambda: ask(sidecar.outbound, "/")[0] == 200, "the service is back")
            measured(f"requests succeed {time.monotonic() - begun:.1f} s after the service is back")


def a_deadline_holds_over_three_sidecars():
    """The client sets a deadline; the request passes three sidecars to an application that answers, and later hangs."""
    with Flaky() as app:
        last = base_config(app.address)
        # All requests hang, so the breaker would reply before the deadline.
        middle = config_for([last["listeners"]["inbound"]["address"]], circuit_breaker="none")
        first = config_for([middle["listeners"]["outbound"]["address"]], circuit_breaker="none")
        with Sidecar(last), Sidecar(middle), Sidecar(first) as entrance:
            headers = {"x-request-timeout-ms": str(AMPLE_DEADLINE_MS)}
            begun = time.monotonic()
            check(ask(entrance.outbound, "/", headers=headers)[0] == 200, "requests pass all sidecars")
            spent = (time.monotonic() - begun) * 1000
            left = int(app.seen()["timeout"])
            # Each sidecar may round down.
            check(AMPLE_DEADLINE_MS - spent - 3 <= left < AMPLE_DEADLINE_MS, f"the application received a deadline of {left} ms")
            app.mode("hang")
            headers = {"x-request-timeout-ms": "1000"}
            worst = 0
            for _ in range(10):
                begun = time.monotonic()
                status, _ = ask(entrance.outbound, "/", headers=headers)
                worst = max(worst, time.monotonic() - begun)
                check(status == 504, "the response at the deadline is 504")
            measured(f"the slowest of 10 took {worst * 1000:.0f} ms")


def main():
    parts = {"rescue": no_request_fails, "breaker": a_dead_service_is_left_alone,
             "deadline": a_deadline_holds_over_three_sidecars}
    for name in sys.argv[1:] or parts:
        parts[name]()


if __name__ == "__main__":
    main()
