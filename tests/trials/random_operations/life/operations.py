"""What an operator does in the life of a mesh. A new operation is a function and a row of `OPERATIONS`.

Each one keeps to the limits of the design, and leaves three servers and at least three members."""

import contextlib
from collections.abc import Callable, Iterator

from random_operations.life import backups, bans, groups, joining, rotations
from random_operations.life.clock import DAY, HOUR
from random_operations.life.machine import Machine
from random_operations.life.recovery import until_renewed, until_store_works, until_voters
from random_operations.life.world import SERVER_SERVICE, World

Operation = Callable[[World], None]
# The state of a machine while it is removed.
State = Callable[[World, Machine], contextlib.AbstractContextManager[None]]

MEMBER_SERVICES = ("web", "shop", "pay")
FEWEST_MEMBERS, MOST_MEMBERS = 3, 6
MOST_DENIED = 2
# Long enough for each certificate to be renewed, and too short for one to expire.
RENEWAL_TIME = 8 * HOUR
# With the longest pause after its restore, no record in a backup is 90 days old.
OLDEST_BACKUP = 45 * DAY


def join(world: World) -> None:
    if len(world.model.members) >= MOST_MEMBERS:
        remove_running_member(world)
    joining.add(world, world.chance.choice(MEMBER_SERVICES))


def running(*_: object) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext()


@contextlib.contextmanager
def dead(world: World, machine: Machine) -> Iterator[None]:
    world.switch_off(machine)
    yield
    world.switch_on(machine)


def a_member_to_ban(world: World, must_be_known: bool) -> Machine:
    """A member that the servers have forgotten can be removed by name only while it runs."""
    model = world.model
    expendable = model.expendable(model.members)
    members = [member for member in world.present(expendable) if not (must_be_known and member in model.strangers)]
    if len(expendable) <= FEWEST_MEMBERS or not members:
        members += joining.add(world, world.chance.choice(MEMBER_SERVICES))
    return world.chance.choice(members)


def remove_member(world: World, state: State) -> None:
    member = a_member_to_ban(world, must_be_known=state is not running)
    with state(world, member):
        bans.remove(world, member)


def remove_running_member(world: World) -> None:
    remove_member(world, running)


def remove_dead_member(world: World) -> None:
    remove_member(world, dead)


def remove_cut_off_member(world: World) -> None:
    remove_member(world, World.cut_off)


def replace_server(world: World, state: State) -> None:
    """The new server comes before or after the removal."""
    server = world.chance.choice(world.present(world.model.expendable(world.model.servers)))
    comes_first = world.chance.random() < 0.5
    with state(world, server):
        if comes_first:
            joining.add(world, SERVER_SERVICE, but=server)
        bans.remove(world, server)
    if not comes_first:
        joining.add(world, SERVER_SERVICE)
    after_removal_of_server(world, server)


def after_removal_of_server(world: World, server: Machine) -> None:
    until_voters(world)
    # The backup of a removed server brings no mesh back.
    if world.model.backup is not None and world.model.backup.server is server:
        backups.back_up(world)


def replace_running_server(world: World) -> None:
    replace_server(world, running)


def replace_dead_server(world: World) -> None:
    replace_server(world, dead)


def replace_cut_off_server(world: World) -> None:
    replace_server(world, World.cut_off)


def reuse_name(world: World, lost: Machine) -> None:
    """A new machine takes the name of a lost one, which is removed afterwards. Then the old disk turns up again."""
    world.journal.step(f"  {lost} is replaced under its name")
    lost.leaf()
    with dead(world, lost):
        world.model.ban(lost)
        successor = world.new_machine(lost.service, lost.name)
        joining.admit(world, world.a_server(), [successor])
        bans.remove_predecessor(world, successor)


def reuse_member_name(world: World) -> None:
    reuse_name(world, a_member_to_ban(world, must_be_known=True))


def reuse_server_name(world: World) -> None:
    server = world.chance.choice(world.present(world.model.expendable(world.model.servers)))
    reuse_name(world, server)
    after_removal_of_server(world, server)


def scale_in(world: World) -> None:
    groups.scale_out_and_in(world, world.chance.choice(MEMBER_SERVICES))


def revoke(world: World) -> None:
    bans.revoke(world, a_member_to_ban(world, must_be_known=False))


def deny(world: World) -> None:
    """Denies one service to another. If too much is denied already, it allows a pair again."""
    model = world.model
    if len(model.denied) == MOST_DENIED:
        pair = world.chance.choice(sorted(model.denied))
        joining.set_rule(world, "allow", *pair)
        model.denied.remove(pair)
    services = sorted({machine.service for machine in model.expendable(model.machines)})
    caller, callee = world.chance.sample(services, 2)
    world.journal.step(f"  deny calls from {caller} to {callee}")
    joining.set_rule(world, "deny", caller, callee)
    model.denied.add((caller, callee))


def rotate_gossip_key(world: World) -> None:
    rotations.rotate_gossip_key(world)


def rotate_root(world: World) -> None:
    """Earlier backups lack the key of the new root."""
    rotations.rotate_root(world)
    backups.back_up(world)


def back_up(world: World) -> None:
    backups.back_up(world)


def restore(world: World) -> None:
    """The lost servers are removed, because their certificates would block a rotation of the root."""
    backup = world.model.backup
    if backup is None or world.clock.ahead - backup.renewed_at > OLDEST_BACKUP:
        backups.back_up(world)
    backups.restore_mesh(world, removes_lost_servers=True)


def renew(world: World) -> None:
    """Some hours pass, in which the sidecars renew their certificates."""
    until_store_works(world, world.present(world.model.servers))
    world.pass_time(RENEWAL_TIME)
    until_renewed(world, world.present(world.model.machines))


# Restores come twice, because most faults need something that has happened since the backup.
OPERATIONS: tuple[Operation, ...] = (
    join, remove_running_member, remove_dead_member, remove_cut_off_member, replace_running_server, replace_dead_server,
    replace_cut_off_server, reuse_member_name, reuse_server_name, scale_in, revoke, deny, rotate_gossip_key, rotate_root, back_up,
    restore, restore, renew)
# No server may be away during these.
NEED_ALL_SERVERS = (replace_running_server, replace_dead_server, replace_cut_off_server, reuse_server_name, restore)
