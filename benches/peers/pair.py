#!/usr/bin/env python3
"""Compares the CPU per request of two sidecars that run at the same time on one core, so that a change of the machine's
speed affects both alike. For differences of a few percent, which run.py cannot show.

    benches/peers/pair.py h1 h1 --first /path/to/old/outrigger   # two builds
    benches/peers/pair.py h1 spans                               # the cost of spans"""

import argparse
import contextlib
import os
import statistics
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from budget import LOAD_CORE, LOADS, Bench, collector
from processes import Failure
from proxies import Outrigger
from run import ROOT, application

REQUESTS = 96_000


def costs(benches: list[Bench]) -> list[float]:
    """Returns the µs of CPU per request of each, with fresh processes."""
    with contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
        processes = [stack.enter_context(bench.sidecar()) for bench in benches]
        before = [process.cpu_seconds() for process in processes]
        list(threads.map(lambda bench: bench.send(REQUESTS), benches))
        return [(process.cpu_seconds() - start) * 1e6 / REQUESTS for process, start in zip(processes, before)]


def main() -> None:
    target = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenarios", nargs=2, choices=LOADS)
    parser.add_argument("--first", default=target / "release/outrigger")
    parser.add_argument("--second", default=target / "release/outrigger")
    parser.add_argument("--app", default=target / "release/examples/echo_app")
    parser.add_argument("--rounds", type=int, default=9)
    arguments = parser.parse_args()
    ratios = []
    try:
        with (tempfile.TemporaryDirectory(prefix="pair-") as place, application(arguments.app, LOAD_CORE, place) as app,
              collector() as url):
            benches = [Bench(Outrigger(getattr(arguments, name)), app, url, scenario, Path(place) / name)
                       for name, scenario in zip(("first", "second"), arguments.scenarios)]
            for number in range(arguments.rounds):
                # Neither always starts first.
                step = -1 if number % 2 else 1
                first, second = costs(benches[::step])[::step]
                ratios.append(second / first)
                print(f"round {number + 1}: {first:.2f} and {second:.2f} us", flush=True)
    except Failure as failure:
        sys.exit(f"failed: {failure}")
    print(f"second / first: {statistics.median(ratios):.3f} ({min(ratios):.3f}-{max(ratios):.3f})")


if __name__ == "__main__":
    main()
