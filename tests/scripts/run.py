#!/usr/bin/env python3
"""Runs the trials of some parts (see trials.py) against a built sidecar, and goes on after a failure.

    cargo build --profile quick --bins --examples && tests/scripts/run.py proxy capture
    OUTRIGGER_BIN=path ECHO_APP_BIN=path tests/scripts/run.py --long store"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from sidecar import binary
from trials import NOT_TRIALS, PARTS, Lane, Trial

FOLDER = Path(__file__).resolve().parent
RESULTS = {0: "ok", 77: "skipped"}
FAILED = "FAILED"
# Only a trial that hangs reaches these.
SHORT_LIMIT_SECONDS, LONG_LIMIT_SECONDS = 600, 7200


@dataclass(frozen=True)
class Outcome:
    name: str
    result: str
    seconds: float
    cpu_seconds: float
    output: str

    def report(self) -> str:
        """Returns the result with what was not tested; after a failure, with the whole output."""
        lines = self.output.splitlines()
        checks = sum(line.startswith("ok: ") for line in lines)
        head = f"{self.result}: {self.name} ({self.seconds:.0f} s, CPU {self.cpu_seconds:.0f} s, {checks} checks)"
        if self.result != FAILED:
            lines = [f"{line} [{self.name}]" for line in lines if line.startswith(("SKIPPED", "NOT TRIED"))]
        return "\n    ".join([head, *lines])

    def cause(self) -> str:
        lines = self.output.splitlines() or ["no output"]
        return next((line for line in lines if line.startswith(FAILED)), lines[-1])[:300]


class Runner:
    def __init__(self, parts: list[str], is_long: bool) -> None:
        self.parts = parts
        self.is_long = is_long
        self.running: set[subprocess.Popen[bytes]] = set()
        self.is_stopped = False

    def run_all(self) -> list[Outcome]:
        with ThreadPoolExecutor() as pool:
            clusters, others = pool.map(self.run_lane, (Lane.CLUSTERS, Lane.OTHERS))
        return clusters + others + self.run_lane(Lane.ALONE)

    def stop(self, *_: object) -> None:
        """Passes a signal on, because each trial has a process group of its own."""
        self.is_stopped = True
        for child in list(self.running):
            child.terminate()

    def run_lane(self, lane: Lane) -> list[Outcome]:
        trials = [(part, trial) for part in self.parts for trial in PARTS[part] if trial.lane is lane]
        return [self.run(part, trial) for part, trial in trials if not self.is_stopped]

    def run(self, part: str, trial: Trial) -> Outcome:
        command = trial.command(self.is_long)
        name, *arguments = command.split()
        limit = max(trial.limit_seconds, LONG_LIMIT_SECONDS if self.is_long else SHORT_LIMIT_SECONDS)
        limited = ["timeout", "--verbose", "--kill-after=10", str(limit), sys.executable, "-u", f"{name}.py", *arguments]
        started = time.monotonic()
        with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as output:
            child = subprocess.Popen(limited, cwd=FOLDER, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            self.running.add(child)
            _, status, usage = os.wait4(child.pid, 0)
            child.returncode = os.waitstatus_to_exitcode(status)
            self.running.remove(child)
            output.seek(0)
            outcome = Outcome(f"{part}: {command}", RESULTS.get(child.returncode, FAILED), time.monotonic() - started,
                              usage.ru_utime + usage.ru_stime, output.read())
        print(outcome.report(), flush=True)
        return outcome


def table_errors() -> list[str]:
    """Compares trials.py with the programs in this folder."""
    listed = {trial.script for trials in PARTS.values() for trial in trials} | set(NOT_TRIALS)
    programs = {path.name for path in FOLDER.iterdir() if is_program(path)}
    return ([f"{name} is in no level: add it to tests/scripts/trials.py" for name in sorted(programs - listed)]
            + [f"{name} is in tests/scripts/trials.py, but is not a program" for name in sorted(listed - programs)])


def is_program(path: Path) -> bool:
    if not path.is_file():
        return False
    text = path.read_bytes()
    return text.startswith(b"#!") or b"__main__" in text


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; default: all")
    parser.add_argument("--long", action="store_true", help="run the long form of each trial")
    parser.add_argument("--list", action="store_true", help="print the trials of the parts")
    parser.add_argument("--check", action="store_true", help="only check that each script is in a part")
    parser.add_argument("--rows", type=Path, metavar="FILE", help="append result, seconds and name of each trial to it")
    given = parser.parse_args()
    if unknown := set(given.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}; the parts are {', '.join(PARTS)}")
    return given


def main() -> None:
    given = arguments()
    parts = [part for part in PARTS if part in given.parts or not given.parts]
    if given.check:
        sys.exit("\n".join(table_errors()) or 0)
    if given.list:
        for part in parts:
            print(f"{part:14}{', '.join(trial.command(given.long) for trial in PARTS[part])}")
        return
    for variable, name in (("OUTRIGGER_BIN", "outrigger"), ("ECHO_APP_BIN", "examples/echo_app")):
        os.environ[variable] = path = os.path.abspath(binary(variable, name))
        if not os.path.isfile(path):
            sys.exit(f"{variable}: {path} does not exist")
    print(f"sidecar: {os.environ['OUTRIGGER_BIN']}", flush=True)
    runner = Runner(parts, given.long)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, runner.stop)
    outcomes = runner.run_all()
    if given.rows:
        with open(given.rows, "a", encoding="utf-8") as rows:
            rows.writelines(f"{one.result}\t{one.seconds:.0f}\t  {one.name}\n" for one in outcomes)
    failed = [one for one in outcomes if one.result == FAILED]
    # Repeats the causes, which the output of other trials would bury.
    for one in failed:
        print(f"{one.name}: {one.cause()}")
    passed = sum(one.result == "ok" for one in outcomes)
    print(f"{passed} passed, {len(failed)} failed, {len(outcomes) - passed - len(failed)} skipped")
    sys.exit(bool(failed) or runner.is_stopped)


if __name__ == "__main__":
    main()
