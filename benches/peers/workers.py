#!/usr/bin/env python3
"""Compares a sidecar with two workers and one with one, at the same time and with the same load for each worker.

On two cores, the load itself takes half of the machine. So this does not count requests per second, but requests per
second of CPU of the busiest worker: what the sidecar would carry with a core for each."""

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import load
import proxies
from processes import Failure, Process
from run import application

WORKERS = (1, 2)
# For each worker.
CONNECTIONS, REQUESTS = 64, 48_000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("outrigger")
    parser.add_argument("app", type=Path, help="a build of examples/echo_app.rs")
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    try:
        with tempfile.TemporaryDirectory(prefix="workers-") as place, application(arguments.app, None, place) as app:
            rounds = [measure(arguments.outrigger, app, Path(place)) for _ in range(arguments.rounds)]
    except Failure as failure:
        sys.exit(f"failed: {failure}")
    for name, ratios in zip(("CPU per request", "load that it can carry"), zip(*rounds)):
        print(f"{name}, two workers / one: {statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})")


def measure(binary: str, app: str, place: Path) -> tuple[float, float]:
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
        sidecars = []
        for count in WORKERS:
            process, listen = proxies.Outrigger(binary).start(app, "http1", None, place / str(count))
            config = Path(process.command[-1])
            config.write_text(config.read_text().replace("workers: 1", f"workers: {count}"))
            proxies.wait_for_answers(stack.enter_context(process), listen, False)
            sidecars.append((process, listen, count))
        (one,), two = threads.map(lambda sidecar: worker_times(*sidecar), sidecars)
    return sum(two) / 2 / one, 2 * one / max(two)


def worker_times(process: Process, listen: str, count: int) -> list[int]:
    """Sends the load; returns the nanoseconds that each worker has run."""
    tasks = Path(f"/proc/{process.child.pid}/task").iterdir()
    workers = [task for task in tasks if (task / "comm").read_text().startswith("worker-")]
    if len(workers) != count:
        raise Failure(f"{len(workers)} workers instead of {count}")
    # On different cores, so that the memory they share has its price.
    for task, core in zip(workers if count > 1 else [], sorted(os.sched_getaffinity(0))):
        os.sched_setaffinity(int(task.name), {core})
    command = ["h2load", "--h1", f"-t{count}", f"-c{CONNECTIONS * count}", f"-n{REQUESTS * count}", f"http://{listen}/"]
    output = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout
    if load.parse_h2load(output) != (REQUESTS * count, 0):
        raise Failure(f"h2load saw failed requests:\n{output}")
    return [int((task / "schedstat").read_text().split()[0]) for task in workers]


if __name__ == "__main__":
    main()
