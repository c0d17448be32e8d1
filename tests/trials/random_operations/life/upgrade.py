"""The story of a mesh that the last release has founded, and that is upgraded under load."""

import itertools
import threading
import time
from typing import Self

from harness.checks import check
from harness.processes import end
from harness.releases import last_release
from random_operations.life import bans, joining
from random_operations.life.clock import WEEK
from random_operations.life.faults import off_for
from random_operations.life.machine import Machine
from random_operations.life.operations import renew
from random_operations.life.promises import Promise
from random_operations.life.recovery import settle, stay_out, until_acquainted, until_ready, until_voters
from random_operations.life.world import SERVER_SERVICE, World
from random_operations.members import EXIT_SECONDS, Release

# Each called service has a second instance for the time of a restart. Nobody calls the guests, which are banned.
MEMBERS, GUESTS = ("web", "web", "shop", "shop"), ("guest", "guest")
CALLED = ("web", "shop", SERVER_SERVICE)
PAUSE_SECONDS, REQUEST_SECONDS = 0.05, 30


class Load:
    """Each machine calls the services in turn, except while its own sidecar restarts."""

    def __init__(self, world: World, callers: list[Machine]) -> None:
        self.journal = world.journal
        self.handling = {caller: threading.Lock() for caller in callers}
        self.over = threading.Event()
        self.threads = [threading.Thread(target=self.run, args=(caller,), daemon=True) for caller in callers]

    def __enter__(self) -> Self:
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.over.set()
        for thread in self.threads:
            thread.join()

    def run(self, caller: Machine) -> None:
        for service in itertools.cycle(CALLED):
            with self.handling[caller]:
                reply = caller.call(service, REQUEST_SECONDS)
            if reply.status == 200:
                self.journal.count(Promise.NO_FAILURE)
            else:
                self.journal.report(Promise.NO_FAILURE, f"{caller} calls {service}: {reply}")
            if self.over.wait(PAUSE_SECONDS):
                return


def install(world: World, load: Load, machine: Machine, release: Release) -> None:
    world.journal.step(f"{machine} gets {release.program}")
    with load.handling[machine]:
        code = end(machine.child, seconds=EXIT_SECONDS)
        world.journal.verify(Promise.STEERS, code == 0, f"{machine} exited with {code} after SIGTERM")
        machine.release = release
        world.switch_on(machine)
        until_ready(world, [machine])
    until_acquainted(world, world.model.machines)
    until_voters(world)


def upgrade(world: World) -> None:
    """A mesh of the last release is upgraded under load without a failed request, servers first, with a removal and a rollback
    on the way. Then a member survives weeks off. A machine that was revoked before the upgrade stays out."""
    begun = time.monotonic()
    model, new, last = world.model, world.release, Release(last_release())
    world.release = last
    joining.found(world, (*MEMBERS, *GUESTS))
    *members, revoked, removed = model.members
    bans.revoke(world, revoked)
    settle(world)

    with Load(world, [*model.servers, *members]) as load:
        for machine in (*model.servers, *members[::2]):
            install(world, load, machine, new)
        bans.remove(world, removed)
        renew(world)
        settle(world)
        rolled_back = [world.a_server(), members[0]]
        for machine in rolled_back:
            install(world, load, machine, last)
        settle(world)
        for machine in (*rolled_back, *members[1::2]):
            install(world, load, machine, new)
    world.journal.raise_if_broken()
    check(True, f"the upgrade is over after {time.monotonic() - begun:.1f} s; "
                f"none of {world.journal.checked[Promise.NO_FAILURE]} requests has failed")

    world.journal.step("the banned machines are upgraded, too")
    for machine in model.banned:
        machine.release = new
    off_for(world, model.banned, 0)
    stay_out(world)
    off_for(world, [*members[:2], *model.banned], 3 * WEEK)
    stay_out(world)
