"""Judges `status --all` by calls: it finds a problem while they fail, and none once the mesh has recovered."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from traceback import format_exc
from typing import Any

from random_operations.life.machine import Machine
from random_operations.life.promises import Promise
from random_operations.life.world import World
from random_operations.members import USAGE, Done

FAILING_SECONDS = 15
# A call that is only slow, because the machine is busy, is no problem that `status` must find.
CONFIRMING_SECONDS = 10
PAUSE_SECONDS = 1

# A machine and the service that it calls.
Call = tuple[Machine, str]


@dataclass(frozen=True)
class Diagnosis:
    done: Done
    causes: list[dict[str, Any]]
    observations: Path

    def __str__(self) -> str:
        lines = [f"{one['severity']} {one['condition']} {one['nodes']}: {one['text']}" for one in self.causes]
        return "\n    ".join([f"`{self.done.command}` exited with {self.done.code} {self.done.stderr.strip()}", *lines,
                              f"its observations: {self.observations}"])


def diagnose(machine: Machine, name: str) -> Diagnosis:
    """Runs `status --all`. The next one of the same machine and `name` replaces the file with the observations."""
    path = machine.directory / f"observations-{name}.json"
    path.unlink(missing_ok=True)
    done = machine.run("status", "--all", "-o", "json", "--save", path)
    assert done.code != USAGE, done
    return Diagnosis(done, json.loads(done.stdout or "{}").get("causes", []), path)


def until_no_problems(world: World) -> None:
    """Call it when the mesh has recovered."""
    begun = time.monotonic()
    for machine in (world.model.servers[0], world.model.members[0]):
        while not is_clear(world, found := diagnose(machine, "recovered")):
            if time.monotonic() - begun > world.journal.limit_seconds:
                world.journal.report(Promise.ALL_CLEAR, str(found))
            world.journal.sleep(PAUSE_SECONDS)
    world.journal.count(Promise.ALL_CLEAR)
    world.journal.note(f"    no problems ({time.monotonic() - begun:.1f} s)")


def is_clear(world: World, found: Diagnosis) -> bool:
    """Three problems stay true after a recovery: a removed server has the key of the root, a revoked machine is locked out, and
    no job has repeated the backup while the clocks jumped ahead."""
    model = world.model

    def is_true(cause: dict[str, Any]) -> bool:
        if cause["condition"] == "backup-overdue":
            return model.backup is not None
        if cause["condition"] == "root-exposed":
            return model.was_restored or any(machine.is_server for machine in model.banned)
        if cause["condition"] in ("member-absent", "member-silent", "certificate-invalid"):
            return set(cause["nodes"]) <= set(map(str, model.revoked))
        return cause["condition"] == "certificate-revoked" and set(cause["nodes"]) <= set(map(str, model.banned))

    problems = [cause for cause in found.causes if cause["severity"] != "note"]
    return found.done.code == 0 or (bool(problems) and all(map(is_true, problems)))


@contextmanager
def repeating(world: World, step: Callable[[], object], pause: float = PAUSE_SECONDS) -> Iterator[None]:
    """Repeats `step` in another thread, until the block ends or a promise is broken."""
    over = threading.Event()

    def repeat() -> None:
        try:
            while not over.wait(pause) and world.journal.broken is None:
                step()
        except Exception:
            world.journal.report("the trial works", format_exc())

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
    world.journal.raise_if_broken()


class Callers:
    """In each round, each running member calls each other service that it may."""

    def __init__(self, world: World) -> None:
        self.world = world
        # Since when all attempts have failed, and the process of the calling sidecar: a new one knows of no earlier call.
        self.failing: dict[tuple[Call, int], float] = {}
        self.rounds = 0

    def wanted(self) -> list[Call]:
        model = self.world.model
        return [(caller, service) for caller in list(model.members) if caller.responds for service in model.services()
                if service != caller.service and (caller.service, service) not in model.denied]

    def round(self) -> None:
        calls = [(call, call[0].child.pid) for call in self.wanted()]
        failed = list(self.world.threads.map(fails, (call for call, _ in calls)))
        now = time.monotonic()
        self.failing = {key: self.failing.get(key, now) for key, has_failed in zip(calls, failed, strict=True) if has_failed}
        if overdue := [call for (call, _), since in self.failing.items() if now - since >= FAILING_SECONDS]:
            self.judge(overdue[self.rounds % len(overdue)])
        self.rounds += 1

    def judge(self, call: Call) -> None:
        caller, service = call
        servers = [server for server in self.world.present(self.world.model.servers) if server.responds]
        # A planted bug can lock members out from the start of a server, which reports them as absent only after 20 s.
        if self.world.has_planted_bug:
            servers = []
        for found in list(self.world.threads.map(lambda machine: diagnose(machine, "failing"), [caller, *servers[:1]])):
            # The fault may have ended meanwhile.
            if found.done.code == 0 and caller.call(service, CONFIRMING_SECONDS).status != 200 and call in self.wanted():
                self.world.journal.report(Promise.ALARM, f"{caller} cannot call {service}, but {found}")
        self.world.journal.count(Promise.ALARM)

    def prolong_fault(self) -> None:
        """Waits until calls work, or have failed for long enough to be judged. Most operations are over before that."""
        journal = self.world.journal
        rounds, judged = self.rounds, journal.checked[Promise.ALARM]
        journal.until(Promise.ALARM,
                      lambda: self.rounds > rounds + 1 and (not self.failing or journal.checked[Promise.ALARM] > judged),
                      lambda: f"these calls neither work nor keep failing: {list(self.failing)}")


def fails(call: Call) -> bool:
    caller, service = call
    return caller.call(service).status != 200
