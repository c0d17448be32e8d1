"""The faults in the life of a mesh. A new fault is a function and a row of `FAULTS`.

A fault gets its victims: one or two machines, of which at most one is a server. The operations run where it yields."""

import contextlib
import time
from collections.abc import Callable, Iterator

from random_operations.life.bans import restarted_alone
from random_operations.life.clock import HOUR, WEEK
from random_operations.life.machine import Machine
from random_operations.life.recovery import until_calls_work
from random_operations.life.world import World

Fault = Callable[[World, list[Machine]], Iterator[None]]

# Each is longer than the life of a certificate.
LONG_TIMES = (60 * HOUR, WEEK, 3 * WEEK, 5 * WEEK)


@contextlib.contextmanager
def away(world: World, machines: list[Machine]) -> Iterator[None]:
    world.journal.step(f"  {machines} cannot take part")
    world.away = machines
    yield
    world.away = []


def off_for(world: World, machines: list[Machine], seconds: int) -> None:
    """The other sidecars keep running meanwhile. The machines start again in a random order."""
    world.switch_off(*machines)
    if seconds:
        world.pass_time(seconds)
    world.switch_on(*world.shuffled(machines))


def no_fault(*_: object) -> Iterator[None]:
    yield


def kill(world: World, victims: list[Machine]) -> Iterator[None]:
    world.switch_off(*victims)
    with away(world, victims):
        yield
    world.switch_on(*victims)


def pause(world: World, victims: list[Machine]) -> Iterator[None]:
    for victim in victims:
        victim.stop()
    with away(world, victims):
        yield
    world.journal.note(f"  {victims} go on")
    for victim in victims:
        victim.go_on()


def partition(world: World, victims: list[Machine]) -> Iterator[None]:
    with world.cut_off(*victims), away(world, victims):
        yield


def isolated_restart(world: World, victims: list[Machine]) -> Iterator[None]:
    with restarted_alone(world, victims[0]), away(world, victims[:1]):
        yield


def power_cut(world: World, _: list[Machine]) -> Iterator[None]:
    """All sidecars are killed as soon as the last command has returned."""
    yield
    off_for(world, world.existing(), 0)


def some_off_for_long(world: World, victims: list[Machine]) -> Iterator[None]:
    world.switch_off(*victims)
    with away(world, victims):
        yield
    off_for(world, victims, world.chance.choice(LONG_TIMES))


def servers_off_for_long(world: World, _: list[Machine]) -> Iterator[None]:
    yield
    off_for(world, world.model.servers, world.chance.choice(LONG_TIMES))


def all_off_for_long(world: World, victims: list[Machine]) -> Iterator[None]:
    """The victims go first."""
    world.switch_off(*victims)
    with away(world, victims):
        yield
    off_for(world, world.existing(), world.chance.choice(LONG_TIMES))


def disks_go_back(world: World, victims: list[Machine]) -> Iterator[None]:
    """The victims and a server take part in the operations, and then return to snapshots from before. They forget bans that way."""
    model = world.model
    machines = victims if any(one.is_server for one in victims) else [*victims, world.shuffled(model.expendable(model.servers))[0]]
    learned, epoch = dict(model.learned), model.restores
    for machine in machines:
        machine.take_snapshot()
    yield
    # After a restore, the old disk of a server belongs to an earlier epoch of the store.
    returning = [one for one in machines if not one.is_scrapped and not (one.is_server and model.restores != epoch)]
    world.journal.step(f"  {returning} return to their snapshots")
    world.switch_off(*returning)
    for machine in returning:
        machine.return_to_snapshot()
    model.learned = {pair: since for pair, since in model.learned.items() if pair[0] not in returning or pair in learned}
    world.switch_on(*returning)


def move_while_off(world: World, victims: list[Machine]) -> Iterator[None]:
    world.switch_off(*victims)
    with away(world, victims):
        yield
    for victim in victims:
        world.change_address(victim)
    world.switch_on(*victims)


def move_while_running(world: World, victims: list[Machine]) -> Iterator[None]:
    """It comes before the operations, so that only the move is timed."""
    world.journal.step(f"  {victims[0]} gets a new address")
    world.change_address(victims[0])
    begun = time.monotonic()
    until_calls_work(world)
    world.journal.note(f"    calls follow {victims[0]} to its new address after {time.monotonic() - begun:.1f} s")
    yield


FAULTS: tuple[Fault, ...] = (kill, pause, partition, isolated_restart, power_cut, some_off_for_long, servers_off_for_long,
                             all_off_for_long, disks_go_back, move_while_off, move_while_running)
