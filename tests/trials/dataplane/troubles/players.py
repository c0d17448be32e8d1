"""Runs the parts of the trial `troubles` side by side, each in a process of its own."""

import os
import pickle
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import wait
from multiprocessing.context import ForkProcess
from pathlib import Path
from typing import Any, Generic, TypeVar

from harness.testnet import LIBC

PR_SET_PDEATHSIG = 1

Value = TypeVar("Value")


class Player(ForkProcess, Generic[Value]):
    """A process that calls `play` with a new directory; everything that it started ends with it. It is a fork of this
    process, which has neither threads nor connections; that is much faster than a new process."""

    def __init__(self, play: Callable[[Path], Value], directory: Path) -> None:
        super().__init__(daemon=True)
        self.play = play
        self.directory = directory

    def run(self) -> None:
        LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        self.directory.mkdir()
        with open(self.directory / "said.log", "wb") as said:
            for standard in (sys.stdout, sys.stderr):
                os.dup2(said.fileno(), standard.fileno())
        (self.directory / "value").write_bytes(pickle.dumps(self.play(self.directory)))

    def failure(self) -> str | None:
        """Returns the exit code and the last output if the process has failed."""
        if self.exitcode == 0:
            return None
        said = (self.directory / "said.log").read_text(encoding="utf-8", errors="replace")
        return f"exit code {self.exitcode}\n{said[-3000:]}"

    def value(self) -> Value:
        """Returns what `play` has returned."""
        return pickle.loads((self.directory / "value").read_bytes())


def play_all(players: Sequence[Player[Value]], at_once: int, pause: float = 0) -> Iterator[Player[Value]]:
    """Starts the players in their order, with a pause after each, and yields each when it has ended."""
    waiting = list(players)
    running: dict[Any, Player[Value]] = {}
    try:
        while waiting or running:
            while waiting and len(running) < at_once:
                player = waiting.pop(0)
                player.start()
                running[player.sentinel] = player
                time.sleep(pause)
            for ended in wait(list(running)):
                player = running.pop(ended)
                player.join()
                yield player
    finally:
        for player in running.values():
            player.kill()
            player.join()
