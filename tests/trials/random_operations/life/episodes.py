"""A life from a seed: episodes of one fault and one or two operations, after each of which the mesh must recover."""

import contextlib
import math
import random
import time
from collections.abc import Iterable, Sequence

from harness.member import merged
from random_operations.life import backups, joining
from random_operations.life.bans import restarted_alone
from random_operations.life.faults import Fault
from random_operations.life.machine import Machine
from random_operations.life.operations import NEED_ALL_SERVERS, Operation, restore, rotate_root
from random_operations.life.recovery import settle
from random_operations.life.status import Callers, repeating, until_no_problems
from random_operations.life.world import World
from random_operations.members import SHORT_EJECTIONS
from random_operations.runs import rounds

FIRST_MEMBERS = ("web", "web", "shop", "pay")
# Of the operations, so that a machine also misses two changes in a row.
SHARE_IN_PAIRS = 0.5


def plan(world: World, operations: Sequence[Operation], steps: int) -> list[list[Operation]]:
    """A restore is alone in its episode: a ban that has reached no member yet would be lost with the servers."""
    episodes: list[list[Operation]] = []
    chance = random.Random(f"{world.trial.seed}/operations")
    order = rounds(operations, chance)
    for _ in range(steps):
        operation = next(order)
        last = episodes[-1] if episodes else []
        if len(last) == 1 and restore not in (*last, operation) and chance.random() < SHARE_IN_PAIRS:
            last.append(operation)
        else:
            episodes.append([operation])
    return episodes


def victims_for(world: World, operations: Sequence[Operation]) -> list[Machine]:
    """The store keeps its quorum. A member that the servers have forgotten must not miss a rotation of the root."""
    model = world.model
    members = [member for member in model.members if rotate_root not in operations or member not in model.strangers]
    servers = [] if any(operation in NEED_ALL_SERVERS for operation in operations) else model.servers
    candidates = world.shuffled(model.expendable(members))[:2] + world.shuffled(model.expendable(servers))[:1]
    if not candidates:
        return joining.add(world, FIRST_MEMBERS[0])
    return world.shuffled(candidates)[:world.chance.randint(1, 2)]


def live_episode(world: World, callers: Callers, fault: Fault, operations: Sequence[Operation]) -> None:
    journal, model = world.journal, world.model
    bans = len(model.banned)
    with contextlib.contextmanager(fault)(world, victims_for(world, operations)):
        for operation in operations:
            journal.note(f" {operation.__name__}")
            operation(world)
            journal.count(operation.__name__)
        # A power cut must follow the last command at once.
        if world.away:
            callers.prolong_fault()
    journal.count(fault.__name__)
    if banned := [machine for machine in model.banned if not machine.is_scrapped]:
        machine = world.chance.choice(banned)
        world.switch_off(machine)
        world.switch_on(machine)
    settle(world)
    if any(machine.leaf().ends > world.clock.now() for machine in model.banned[bans:]):
        witness = world.chance.choice(model.expendable(model.machines))
        journal.step(f"  {witness} restarts alone, and must remember the ban")
        with restarted_alone(world, witness):
            pass
        settle(world)
    until_no_problems(world)


def found(world: World) -> None:
    world.settings = merged(world.settings, {"defaults": SHORT_EJECTIONS | {"slow_start": "1s"}})
    joining.found(world, FIRST_MEMBERS)
    backups.back_up(world)


def live_episodes(world: World, episodes: Iterable[list[Operation]], faults: Sequence[Fault], deadline: float = math.inf) -> None:
    """No episode begins after the deadline, which is a monotonic time."""
    seed = world.trial.seed
    for number, (episode, fault) in enumerate(zip(episodes, rounds(faults, random.Random(f"{seed}/faults"))), 1):
        if time.monotonic() > deadline:
            return
        world.journal.step(f"episode {number}: {' and '.join(one.__name__ for one in episode)}, with {fault.__name__}")
        world.chance = random.Random(f"{seed}/episode/{number}")
        callers = Callers(world)
        with repeating(world, callers.round):
            live_episode(world, callers, fault, episode)


def live(world: World, operations: Sequence[Operation], faults: Sequence[Fault], steps: int) -> None:
    found(world)
    live_episodes(world, plan(world, operations, steps), faults)
