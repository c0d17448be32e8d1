"""What happened in a run, how often each promise was checked, and the first one that was broken. Does not judge."""

import collections
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
POLL_SECONDS = 0.3
# Only a broken program reaches it, also with five runs on two cores.
LIMIT_SECONDS = 120


class Broken(Exception):
    """A promise was not kept."""

    def __init__(self, promise: str, detail: str) -> None:
        super().__init__(f"{promise}: {detail}")
        self.promise = promise


class Journal:
    """All threads write to it. Only the main thread is interrupted by a broken promise, whenever it waits."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.begun = time.monotonic()
        self.lock = threading.Lock()
        self.checked: collections.Counter[str] = collections.Counter()
        self.broken: Broken | None = None
        self.steps: list[str] = []
        self.limit_seconds: float = LIMIT_SECONDS
        path.write_text("", encoding="utf-8")

    def note(self, text: str) -> None:
        """The time is UTC, like that in the logs of the sidecars."""
        now = time.time()
        with self.lock, open(self.path, "a", encoding="utf-8") as file:
            print(f"{time.strftime('%H:%M:%S', time.gmtime(now))}.{int(now % 1 * 1000):03} {text}", file=file)

    def step(self, text: str) -> None:
        """A failure prints all steps, but only the last notes."""
        self.steps.append(text)
        self.note(text)

    def recent(self, lines: int) -> list[str]:
        return self.path.read_text(encoding="utf-8").splitlines()[-lines:]

    def count(self, promise: str) -> None:
        with self.lock:
            self.checked[promise] += 1

    def report(self, promise: str, detail: str) -> None:
        with self.lock:
            if self.broken is not None:
                return
            self.broken = Broken(promise, detail)
        self.note(f"BROKEN: {promise}")

    def raise_if_broken(self) -> None:
        if self.broken is not None:
            raise self.broken

    def verify(self, promise: str, holds: object, detail: str) -> None:
        if not holds:
            self.report(promise, detail)
        self.raise_if_broken()
        self.count(promise)

    def until(self, promise: str, condition: Callable[[], T | None], what: str | Callable[[], str]) -> T:
        """Returns the first true value of `condition`. Waiting for too long breaks the promise; `what` is missing then."""
        deadline = time.monotonic() + self.limit_seconds
        while not (value := condition()):
            if time.monotonic() > deadline:
                self.report(promise, f"not within {self.limit_seconds:.0f} s: {what() if callable(what) else what}")
            self.sleep(POLL_SECONDS)
        return value

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)
        self.raise_if_broken()
