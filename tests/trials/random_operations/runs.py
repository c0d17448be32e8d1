"""Runs of this trial: the order of their steps, the verdict on one, and several side by side."""

import contextlib
import random
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, TypeVar

from harness import testnet
from harness.checks import check
from harness.processes import end
from harness.programs import this_program
from random_operations.journal import POLL_SECONDS, Broken, Journal

T = TypeVar("T")
RECENT_LINES = 40


def rounds(items: Sequence[T], chance: random.Random) -> Iterator[T]:
    """Yields all items in random order, again and again."""
    while True:
        yield from chance.sample(items, len(items))


def judge_run(name: str, run: Callable[[Journal], None], logs: Path | None, bug: str | None, promise: str | None) -> None:
    """Ends the trial if the run fails. With a planted `bug`, the run must break that `promise` instead."""
    if logs:
        logs.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix=f"outrigger-run-{name.replace(' ', '-')}-", dir=logs)).resolve()
    journal = Journal(directory / "journal.log")
    failure = None
    try:
        run(journal)
    except Broken as broken:
        failure = broken
    except Exception:
        failure = Broken("the trial works", traceback.format_exc())
    if bug and failure is None:
        failure = Broken(f"the run finds {bug}", "it has passed")
    elif bug and failure is not None and failure.promise == promise:
        check(True, f"the run finds {bug}: {failure}")
        failure = None
    if failure is not None:
        print(*journal.recent(RECENT_LINES), f"the steps of {name}:", *(f"  {step}" for step in journal.steps),
              f"the journal, and the files and logs of the sidecars: {directory}", f"FAILED: {name}: {failure}", sep="\n")
        sys.exit(1)
    if logs is None:
        shutil.rmtree(directory)


def side_by_side(variants: Sequence[Sequence[str]], jobs: int) -> Iterator[tuple[int, str]]:
    """Runs this program once for each variant, whose options override the given ones, and at most `jobs` at a time.
    Yields the exit code and the output of each as it ends."""
    testnet.end_in_good_order()
    waiting = deque(variants)
    running: dict[subprocess.Popen[bytes], IO[str]] = {}
    with contextlib.ExitStack() as stack:
        while waiting or running:
            if waiting and len(running) < jobs:
                output: IO[str] = stack.enter_context(tempfile.TemporaryFile("w+"))
                child = subprocess.Popen([*this_program(), *waiting.popleft()], stdout=output, stderr=output)
                stack.callback(end, child)
                running[child] = output
            time.sleep(POLL_SECONDS)
            for child in [child for child in running if child.poll() is not None]:
                output = running.pop(child)
                output.seek(0)
                yield child.returncode, output.read()
