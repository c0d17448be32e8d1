"""The wall clock that all sidecars and commands of a mesh share. It can jump ahead, also while they run."""

import time
from pathlib import Path

from harness import testnet

HOUR = 3600
DAY = 24 * HOUR
WEEK = 7 * DAY


class Clock:
    def __init__(self, directory: Path) -> None:
        self.path = directory / "clock"
        self.ahead = 0
        self.jump(0)
        # The start of the command line of a process that has this clock.
        self.launcher = ["env", f"LD_PRELOAD={testnet.faketime_library()}", f"FAKETIME_TIMESTAMP_FILE={self.path}",
                         "FAKETIME_NO_CACHE=1", "FAKETIME_DONT_FAKE_MONOTONIC=1"]

    def now(self) -> float:
        return time.time() + self.ahead

    def jump(self, seconds: int) -> None:
        self.ahead += seconds
        fresh = self.path.with_suffix(".new")
        fresh.write_text(f"+{self.ahead}", encoding="ascii")
        fresh.rename(self.path)


def clean_up_after(pid: int) -> None:
    """Removes the shared memory that libfaketime leaves if its process is killed."""
    for name in (f"faketime_shm_{pid}", f"sem.faketime_sem_{pid}"):
        Path("/dev/shm", name).unlink(missing_ok=True)
