"""Measures what the lasting sidecars hold, and compares a late period with an early one. A new figure is a row of `FIGURES`."""

import contextlib
import json
import os
import statistics
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from random_operations.life.machine import Machine
from random_operations.life.promises import Promise
from random_operations.life.world import World

SAMPLE_SECONDS = 5
# The first period is for warming up. The verdict compares the last with the second.
PERIODS = 5
EARLY, LATE = 1, PERIODS - 1
DATABASES = ("raft.redb", "quorum.redb", "history.redb")
# These cannot be flat within a run: a ban is never forgotten, and the authority lists an expired certificate for a day.
BAN_FILES, KIB_PER_BAN = ("trust.json", "crl.pem"), 2
AUTHORITY_FILES, KIB_PER_CERTIFICATE = ("ca.state",), 0.6


def process_status(machine: Machine, field: str) -> int:
    lines = Path(f"/proc/{machine.child.pid}/status").read_text(encoding="utf-8").splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:"))


def memory_kib(machine: Machine) -> int:
    """Without the pages of the binary, which the kernel loads and drops as it likes."""
    return process_status(machine, "RssAnon") + process_status(machine, "VmSwap")


def files(machine: Machine) -> dict[Path, os.stat_result]:
    found = {}
    for directory, _, names in os.walk(machine.disk):
        for name in names:
            path = Path(directory, name)
            # A renewal may just have replaced it.
            with contextlib.suppress(FileNotFoundError):
                found[path] = path.lstat()
    return found


def databases_kib(machine: Machine) -> float:
    """Counts the blocks in use, because a database doubles its length without writing to the new half."""
    return sum(file.st_blocks * 512 for path, file in files(machine).items() if path.name in DATABASES) / 1024


def files_kib(machine: Machine, names: tuple[str, ...]) -> float:
    return sum(file.st_size for path, file in files(machine).items() if path.name in names) / 1024


def other_files_kib(machine: Machine) -> float:
    known = (*DATABASES, *BAN_FILES, *AUTHORITY_FILES)
    return sum(file.st_size for path, file in files(machine).items() if path.name not in known) / 1024


def budget_for_bans(world: World) -> float:
    return KIB_PER_BAN * len(world.model.banned)


def budget_for_certificates(world: World) -> float:
    return KIB_PER_CERTIFICATE * sum(len(machine.certificates) for machine in list(world.nodes.values()))


def metric_series(machine: Machine) -> int | None:
    return sum(line.startswith("outrigger_") for line in machine.metrics().splitlines()) or None


@dataclass(frozen=True)
class Figure:
    name: str
    # None if the sidecar has not responded.
    measure: Callable[[Machine], float | None]
    # It is flat if it grows by no more than this amount plus this share.
    slack: float
    share: float = 0
    only_servers: bool = False
    # What the events so far may have added besides.
    budget: Callable[[World], float] = lambda _: 0


FIGURES = (
    Figure("memory, KiB", memory_kib, 512, 0.1),
    # The calls that check a recovery open up to ten connections in each direction.
    Figure("descriptors", lambda machine: len(os.listdir(f"/proc/{machine.child.pid}/fd")), 16),
    Figure("threads", lambda machine: process_status(machine, "Threads"), 4),
    # Each connection and each watch has its tasks.
    Figure("tasks", lambda machine: machine.metric("outrigger_runtime_tasks"), 40, 0.1),
    Figure("client connections", lambda machine: machine.metric("outrigger_downstream_connections"), 10),
    Figure("endpoint connections", lambda machine: machine.metric("outrigger_upstream_connections"), 10),
    # Each of six members has seven, on a server of its choice.
    Figure("watches", lambda machine: machine.metric("outrigger_store_watchers"), 42, only_servers=True),
    # A compaction removes 5000.
    Figure("log entries", lambda machine: machine.metric("outrigger_raft_log_entries"), 5000, only_servers=True),
    Figure("metric series", metric_series, 0, 0.2),
    Figure("files", lambda machine: len(files(machine)), 4),
    Figure("databases, KiB", databases_kib, 0, 0.25, only_servers=True),
    Figure("other files, KiB", other_files_kib, 4),
    Figure("list of bans, KiB", lambda machine: files_kib(machine, BAN_FILES), 4, budget=budget_for_bans),
    Figure("authority, KiB", lambda machine: files_kib(machine, AUTHORITY_FILES), 8, only_servers=True,
           budget=budget_for_certificates),
)


@dataclass(frozen=True)
class Sample:
    seconds: float
    machine: str
    figure: str
    value: float
    budget: float


class Growth:
    def __init__(self, world: World) -> None:
        self.world = world
        self.begun = time.monotonic()
        self.samples: list[Sample] = []
        self.rows = [(figure, machine) for figure in FIGURES for machine in world.model.lasting
                     if machine.is_server or not figure.only_servers]
        self.processes = {machine: machine.child for machine in world.model.lasting}

    def sample(self) -> None:
        for machine, process in self.processes.items():
            if process.poll() is not None:
                self.world.journal.report(Promise.UNDISTURBED, f"{machine} has exited:\n{machine.log_end()}")
                return
        for machine in self.world.model.machines:
            # Counts its certificates. A new machine may have none yet.
            with contextlib.suppress(FileNotFoundError):
                machine.leaf()
        seconds = time.monotonic() - self.begun
        with open(self.world.directory / "samples.jsonl", "a", encoding="utf-8") as file:
            for figure, machine in self.rows:
                if (value := figure.measure(machine)) is not None:
                    sample = Sample(seconds, machine.name, figure.name, value, figure.budget(self.world))
                    self.samples.append(sample)
                    print(json.dumps(asdict(sample)), file=file)

    def periods(self, figure: Figure, machine: Machine) -> list[list[Sample]]:
        periods: list[list[Sample]] = [[] for _ in range(PERIODS)]
        period_seconds = self.samples[-1].seconds / PERIODS
        for sample in self.samples:
            if sample.machine == machine.name and sample.figure == figure.name:
                periods[min(int(sample.seconds / period_seconds), LATE)].append(sample)
        assert all(periods), f"{machine} has a period without a sample of {figure.name}"
        return periods

    def compare(self) -> list[str]:
        """Prints the figures, and returns those that have grown. A median ignores the peak that one operation causes."""
        titles = ["warm-up", "early", *[""] * (LATE - EARLY - 1), "late", "limit"]
        heading = f"medians of {self.samples[-1].seconds / PERIODS:.0f} s each"
        print(f"{heading:32}" + "".join(f"{title:>9}" for title in titles))
        grown = []
        for figure, machine in self.rows:
            periods = self.periods(figure, machine)
            medians = [statistics.median(sample.value for sample in period) for period in periods]
            budgets = [statistics.median(sample.budget for sample in period) for period in periods]
            limit = medians[EARLY] * (1 + figure.share) + figure.slack + budgets[LATE] - budgets[EARLY]
            print(f"{figure.name:23}{machine.name:9}" + "".join(f"{value:9.0f}" for value in (*medians, limit)))
            if medians[LATE] > limit:
                grown.append(f"{machine} ({figure.name}) from {medians[EARLY]:.0f} to {medians[LATE]:.0f}")
        return grown
