"""Sets up an empty world, also for other trials that need a mesh from `init` and `join`."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from harness import testnet
from harness.needs import skip
from harness.programs import outrigger_binary
from harness.trial import Trial
from random_operations.journal import Journal
from random_operations.life.promises import Promise
from random_operations.life.world import HOSTS, THREADS, World
from random_operations.members import Release
from random_operations.runs import judge_run


def need_world() -> None:
    if unmet := testnet.missing():
        skip(*unmet)
    if testnet.faketime_library() is None:
        skip("faketime", "not installed: libfaketime")


@contextmanager
def new_world(journal: Journal, seed: int) -> Iterator[World]:
    with Trial(HOSTS, seed, journal.path.parent) as trial, ThreadPoolExecutor(THREADS) as threads:
        with World(trial, journal, Release(Path(outrigger_binary())), threads) as world:
            yield world
            for machine in world.nodes.values():
                journal.verify(Promise.RECOVERY, "panicked" not in machine.log(), f"{machine} has panicked")


def run_in_world(name: str, play: Callable[[World], None], seed: int = 1, logs: Path | None = None) -> None:
    """Ends the trial if a promise is broken, and then keeps the files."""
    def run(journal: Journal) -> None:
        with new_world(journal, seed) as world:
            play(world)

    need_world()
    judge_run(name, run, logs, None, None)
