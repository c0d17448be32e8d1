#!/usr/bin/env python3
"""Runs one trial, or all trials of some parts (see parts.py), against a built sidecar. Works in any directory.

    cargo build --profile quick --bins --examples
    tests/trials/run.py store --quick           one trial; the arguments after its name are its own
    tests/trials/run.py --parts proxy capture   the trials of these parts; goes on after a failure

A program that is not a trial starts in the same way, by its name or as a module: `run.py tools.kubernetes.cluster DIR`.
OUTRIGGER_BIN and ECHO_APP_BIN select other binaries than the newest build."""

import argparse
import ast
import functools
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from harness.programs import TRIALS, binary, python_module
from parts import NOT_TRIALS, PARTS, Entry, Lane

RESULTS = {0: "ok", 77: "skipped"}
FAILED, UNFINISHED = "FAILED", "unfinished"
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


@dataclass(frozen=True)
class Record:
    """The results for one binary, shared with .ci/full. A line has result, seconds and name; the last one of a name counts."""
    path: Path

    def passed(self) -> set[str]:
        lines = self.path.read_text(encoding="utf-8").splitlines() if self.path.exists() else []
        latest = {name: result for result, _, name in (line.split("\t") for line in lines)}
        return {name for name, result in latest.items() if result == "ok"}

    def add(self, result: str, seconds: float, name: str) -> None:
        with open(self.path, "a", encoding="utf-8") as file:
            file.write(f"{result}\t{seconds:.0f}\t{name}\n")


class Runner:
    def __init__(self, parts: list[str], is_long: bool, record: Record, passed: set[str]) -> None:
        """The trials that are named in `passed` do not run."""
        self.parts = parts
        self.is_long = is_long
        self.record = record
        self.passed = passed
        self.running: set[subprocess.Popen[bytes]] = set()
        self.is_stopped = False

    def run_all(self, lanes: int) -> list[Outcome]:
        """Up to `lanes` trials with a cluster run at once, and one of the others beside them."""
        # The long ones start first, so that the lanes end together.
        trials = sorted(((part, trial) for part in self.parts for trial in PARTS[part]), key=lambda one: -one[1].limit_seconds)
        trials = [one for one in trials if self.name(*one) not in self.passed]
        for one in trials:
            self.record.add(UNFINISHED, 0, self.name(*one))
        clusters, others, alone = (deque(one for one in trials if one[1].lane is lane)
                                   for lane in (Lane.CLUSTERS, Lane.OTHERS, Lane.ALONE))
        with ThreadPoolExecutor() as pool:
            # When the clusters are done, their lanes help with the others.
            started = [pool.submit(lambda: self.run_queue(clusters) + self.run_queue(others)) for _ in range(lanes)]
            outcomes = self.run_queue(others) + [outcome for lane in started for outcome in lane.result()]
        return outcomes + self.run_queue(alone)

    def name(self, part: str, trial: Entry) -> str:
        return f"{part}: {trial.command(self.is_long)}"

    def stop(self, *_: object) -> None:
        """Passes a signal on, because each trial has a process group of its own."""
        self.is_stopped = True
        for child in list(self.running):
            child.terminate()

    def run_queue(self, queue: deque[tuple[str, Entry]]) -> list[Outcome]:
        """Runs trials until the queue is empty. Another thread may take from it, too."""
        outcomes = []
        while not self.is_stopped:
            try:
                part, trial = queue.popleft()
            except IndexError:
                break
            outcomes.append(self.run(part, trial))
        return outcomes

    def run(self, part: str, trial: Entry) -> Outcome:
        command = trial.command(self.is_long)
        name, *arguments = command.split()
        limit = max(trial.limit_seconds, LONG_LIMIT_SECONDS if self.is_long else SHORT_LIMIT_SECONDS)
        limited = ["timeout", "--verbose", "--kill-after=10", str(limit), *program(name), *arguments]
        started = time.monotonic()
        with tempfile.TemporaryFile("w+", encoding="utf-8", errors="replace") as output:
            child = subprocess.Popen(limited, cwd=TRIALS, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            self.running.add(child)
            _, status, usage = os.wait4(child.pid, 0)
            child.returncode = os.waitstatus_to_exitcode(status)
            self.running.remove(child)
            output.seek(0)
            outcome = Outcome(self.name(part, trial), RESULTS.get(child.returncode, FAILED), time.monotonic() - started,
                              usage.ru_utime + usage.ru_stime, output.read())
        if not self.is_stopped:
            self.record.add(outcome.result, outcome.seconds, outcome.name)
        print(outcome.report(), flush=True)
        return outcome


def modules() -> dict[str, Path]:
    """Returns the files of all packages by the names of their modules. A `__main__.py` has the name of its package."""
    paths = [path for path in sorted(TRIALS.glob("*/**/*.py")) if path.stem != "__init__"]
    return {".".join(path.relative_to(TRIALS).with_suffix("").parts).removesuffix(".__main__"): path for path in paths}


@functools.cache
def programs() -> list[str]:
    """Returns the modules that have a main part, or that no other module imports."""
    sources = {module: path.read_text(encoding="utf-8") for module, path in modules().items()}
    imported = {name for source in sources.values() for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ImportFrom)
                for name in (node.module, *(f"{node.module}.{alias.name}" for alias in node.names))}
    return [module for module, source in sources.items() if "__main__" in source or module not in imported]


def is_named(module: str, name: str) -> bool:
    return name in (module, module.rpartition(".")[2])


def program(name: str) -> list[str]:
    """Returns the command that starts a program. The name is that of its module, or the last word of it."""
    found = [module for module, path in modules().items() if is_named(module, name) and b"__main__" in path.read_bytes()]
    if len(found) != 1:
        sys.exit(f"{name} can mean {' or '.join(found)}" if found else f"no such trial: {name}; --list shows the trials")
    return python_module(found[0])


def table_errors() -> list[str]:
    """Compares parts.py with the programs in the packages."""
    names = sorted({trial.name for trials in PARTS.values() for trial in trials})
    found = [module for module in programs() if not any(f"{module}.".startswith(f"{other}.") for other in NOT_TRIALS)]
    errors = [f"{module} is in no level: add it to tests/trials/parts.py"
              for module in found if not any(is_named(module, name) for name in names)]
    errors += [f"{name} is in tests/trials/parts.py, but does not name exactly one program"
               for name in names if sum(is_named(module, name) for module in found) != 1]
    errors += [f"{name} is in NOT_TRIALS of tests/trials/parts.py, but is not a program"
               for name in NOT_TRIALS if not any(f"{module}.".startswith(f"{name}.") for module in programs())]
    return errors + [f"{path.name} belongs in one of the packages of tests/trials"
                     for path in TRIALS.glob("*.py") if path.name not in ("run.py", "parts.py")]


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", default=[], metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--long", action="store_true", help="run the long form of each trial")
    parser.add_argument("--clusters", type=int, choices=range(1, 9), default=1, metavar="N",
                        help="trials with a cluster that run at once; two cores carry 4 with a release binary")
    parser.add_argument("--list", action="store_true", help="print the trials of the parts; default: of all")
    parser.add_argument("--check", action="store_true", help="only check that each trial is in a part")
    parser.add_argument("--rows", type=Path, metavar="FILE", help="append result, seconds and name of each trial to it")
    parser.add_argument("--record", type=Path, default=Path(os.devnull), metavar="FILE",
                        help="keep each result in this file as soon as it is known")
    parser.add_argument("--resume", action="store_true", help="leave out the trials that have passed according to --record")
    given = parser.parse_args()
    if not (given.parts or given.list or given.check):
        parser.error("name a trial, or use --parts; --list shows both")
    if unknown := set(given.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}; the parts are {', '.join(PARTS)}")
    return given


def main() -> None:
    if sys.argv[1:] and not sys.argv[1].startswith("-"):
        command = [*program(sys.argv[1]), *sys.argv[2:]]
        os.execvp(command[0], command)
    given = arguments()
    parts = [part for part in PARTS if part in given.parts or not given.parts]
    if given.check:
        sys.exit("\n".join(table_errors()) or 0)
    if given.list:
        for part in parts:
            print(f"{part:19}{', '.join(trial.command(given.long) for trial in PARTS[part])}")
        return
    for variable, name in (("OUTRIGGER_BIN", "outrigger"), ("ECHO_APP_BIN", "examples/echo_app")):
        os.environ[variable] = path = os.path.abspath(binary(variable, name))
        if not os.path.isfile(path):
            sys.exit(f"{variable}: {path} does not exist")
    print(f"sidecar: {os.environ['OUTRIGGER_BIN']}", flush=True)
    record = Record(given.record)
    runner = Runner(parts, given.long, record, record.passed() if given.resume else set())
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, runner.stop)
    outcomes = runner.run_all(given.clusters)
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
