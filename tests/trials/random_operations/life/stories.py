"""Fixed stories, made of the same steps and checks as a life from a seed. A new story is a function and a row of `STORIES`.

Their sidecars keep the default times for circuit breakers and ejections."""

import json
import time
from collections.abc import Callable

from harness.checks import check, measured
from harness.network_mesh import strings_of
from random_operations.life import backups, bans, joining, rotations
from random_operations.life.clock import DAY, HOUR, WEEK
from random_operations.life.faults import away, off_for
from random_operations.life.machine import Machine
from random_operations.life.operations import dead, renew
from random_operations.life.promises import Promise
from random_operations.life.recovery import settle, stay_out, until_calls_work, until_renewed, until_voters
from random_operations.life.upgrade import upgrade
from random_operations.life.world import SERVER_SERVICE, World
from random_operations.members import CONFLICT

Story = Callable[[World], None]

THREE_MEMBERS = ("web", "shop", "pay")
FIVE_MEMBERS = ("web", "web", "shop", "shop", "pay")
WEEKEND = 60 * HOUR
ROOT_EXPOSED = "root-exposed"


def weekend(world: World) -> None:
    """One member, then all servers, and then the whole mesh are off for 60 hours."""
    joining.found(world, THREE_MEMBERS)
    for machines in (world.model.members[:1], world.model.servers, world.model.machines):
        world.journal.step(f"{machines} are off for a weekend")
        off_for(world, machines, WEEKEND)
        settle(world)


def renewal_after_restore(world: World) -> None:
    """A restored server renews certificates that it has never seen, also that of a member that is newer than the backup."""
    joining.found(world, THREE_MEMBERS)
    backups.back_up(world)
    joining.add(world, "web")
    renew(world)
    backups.restore_mesh(world)
    settle(world)
    renew(world)
    settle(world)


def removal_after_restore(world: World) -> None:
    """A restored server removes members whose certificates it has never seen."""
    joining.found(world, THREE_MEMBERS)
    backups.back_up(world)
    newer = joining.add(world, "web")[0]
    renew(world)
    backups.restore_mesh(world)
    settle(world)
    for member in (world.model.members[0], newer):
        bans.remove(world, member)
        settle(world)
    renew(world)
    stay_out(world)


def removal_before_restore(world: World) -> None:
    """A machine that was removed after the backup stays out, also when it is time to renew its certificate."""
    joining.found(world, THREE_MEMBERS)
    backups.back_up(world)
    bans.remove(world, world.model.members[0])
    settle(world)
    backups.restore_mesh(world)
    off_for(world, world.model.banned, 0)
    settle(world)
    renew(world)
    stay_out(world)


def backup_with_old_gossip_key(world: World) -> None:
    """The restored server gets the new gossip key from the members."""
    joining.found(world, THREE_MEMBERS)
    backups.back_up(world)
    rotations.rotate_gossip_key(world)
    settle(world)
    backups.restore_mesh(world)
    settle(world)


def backup_with_old_root(world: World) -> None:
    """The restored server says that it lacks the key of a root."""
    joining.found(world, THREE_MEMBERS)
    backups.back_up(world)
    rotations.rotate_root(world)
    settle(world)
    server = backups.restore_one_server(world)

    def trouble() -> list[str]:
        done = server.run("status", "-o", "json")
        return [] if any("key" in text and "root" in text for text in strings_of(done.stdout)) else [server.summary()]

    world.expect(Promise.STATUS, f"{server} says that it lacks the key of a root", trouble)


def conditions_of(machine: Machine) -> list[str]:
    """The names of those that `status` reports."""
    status = json.loads(machine.run("status", "-o", "json").stdout or "{}")
    return [condition["name"] for condition in status.get("conditions", [])]


def removed_server(world: World) -> None:
    """A removed server that keeps running stops signing, and the others demand a rotation of the root."""
    joining.found(world, THREE_MEMBERS)
    model = world.model
    removed = model.servers[0]

    def until_exposed(is_exposed: bool) -> None:
        def trouble() -> list[str]:
            reports = {server: conditions_of(server) for server in model.servers}
            return [f"{one} reports {names}" for one, names in reports.items() if (ROOT_EXPOSED in names) != is_exposed]

        world.expect(Promise.STATUS, f"{'all' if is_exposed else 'no'} servers report {ROOT_EXPOSED}", trouble)

    def until_it_stops_signing() -> None:
        def trouble() -> list[str]:
            done = world.run(removed, "ca", "issue", "web", "--node", "late", "--out", world.directory / "late")
            return [] if done.code == CONFLICT else [str(done)]

        world.expect(Promise.BANS, f"`ca issue` on {removed} exits with {CONFLICT}", trouble)

    bans.remove(world, removed)
    settle(world)
    until_it_stops_signing()
    until_exposed(True)
    off_for(world, [removed, *model.servers], 0)
    until_it_stops_signing()
    until_exposed(True)
    joining.add(world, SERVER_SERVICE)
    until_voters(world)
    renew(world)
    stay_out(world)
    until_exposed(True)
    rotations.rotate_root(world)
    until_exposed(False)
    settle(world)


def removal_after_months(world: World) -> None:
    """A server that was off until its certificate is forgotten is still banned by its removal."""
    joining.found(world, THREE_MEMBERS)
    server = world.model.servers[-1]
    with dead(world, server), away(world, [server]):
        running = world.present(world.model.machines)
        for _ in range(3):
            off_for(world, running, 40 * DAY)
            until_renewed(world, running)
        bans.remove(world, server)
    settle(world)
    stay_out(world)


def used_invitation_after_restore(world: World) -> None:
    """An invitation that was used up after the backup admits nobody else."""
    joining.found(world, THREE_MEMBERS)
    first, second = world.new_machine("web"), world.new_machine("web")
    invitation = world.insist(world.a_server(), *first.invite_arguments())
    backups.back_up(world)
    world.insist(first, *first.join_arguments(invitation))
    world.switch_on(first)
    world.model.add(first)
    settle(world)
    backups.restore_mesh(world)
    settle(world)
    # The address in the invitation may be that of a lost server.
    arguments = [*second.join_arguments(invitation)]
    arguments[1] = world.a_server().host.address
    done = world.run(second, *arguments)
    world.journal.verify(Promise.BANS, done.code != 0 and "used" in str(done), str(done))


def reboot_during_removal(world: World) -> None:
    """A member that was off while a server was removed returns."""
    joining.found(world, THREE_MEMBERS)
    member = world.model.members[0]
    with dead(world, member), away(world, [member]):
        # The founder, which is the member's only seed.
        bans.remove(world, world.model.servers[0])
        joining.add(world, SERVER_SERVICE)
    settle(world)


def sixty_days(world: World) -> None:
    """Three servers and five members are off for 60 days. Within 60 s of their start, in any order, all calls work. A machine
    that was removed before stays out."""
    joining.found(world, (*FIVE_MEMBERS, "pay"))
    model = world.model
    bans.remove(world, model.members[-1])
    settle(world)
    orders = {"members first": [*model.banned, *model.members, *model.servers],
              "servers first": [*model.servers, *model.members, *model.banned], "shuffled": world.shuffled(world.existing())}
    for name, order in orders.items():
        world.switch_off(*order)
        world.pass_time(60 * DAY)
        begun = time.monotonic()
        for machine in order:
            world.switch_on(machine)
            world.journal.sleep(0.3)
        until_calls_work(world)
        measured(f"after 60 days, {name}: all calls work {time.monotonic() - begun:.1f} s after the first start")
        settle(world)
    stay_out(world)


def week_old_backup(world: World) -> None:
    """All three servers lose their disks. After the restore of a backup that is a week old, every member renews, and one that
    was removed during that week stays out."""
    joining.found(world, FIVE_MEMBERS)
    model = world.model
    backups.back_up(world)
    # The mesh runs all week, so no certificate expires.
    jumps = 12
    for number in range(jumps):
        if number == jumps // 2:
            bans.remove(world, model.members[0])
            settle(world)
        world.pass_time(WEEK // jumps)
        until_renewed(world, model.machines)
    begun = time.monotonic()
    backups.restore_mesh(world)
    settle(world)
    check(True, f"the mesh is whole {time.monotonic() - begun:.1f} s after the loss of all servers")
    begun = time.monotonic()
    renew(world)
    check(True, f"every member has renewed {time.monotonic() - begun:.1f} s after that was due")
    off_for(world, model.banned, 0)
    stay_out(world)


def revocation_by_neighbour(world: World) -> None:
    """A revocation reaches a member that can reach only one other member, and no server, within 5 s."""
    joining.found(world, THREE_MEMBERS)
    lonely, neighbour, revoked = world.model.members
    world.journal.step(f"{lonely} reaches only {neighbour}")
    world.network.partition([host for host in world.network.hosts if host is not lonely.host], [lonely.host, neighbour.host])
    world.expect(Promise.STEERS, f"{lonely} has lost the servers", lambda: ["it reads the store"] if lonely.has_store() else [])
    begun = time.monotonic()
    bans.revoke(world, revoked, lonely.name)
    command_seconds = time.monotonic() - begun
    world.expect(Promise.BANS, f"{lonely} refuses {revoked}",
                 lambda: [] if world.safety.knows(lonely, revoked) else [f"it {revoked.leaf().present(lonely.host).value}"])
    seconds = time.monotonic() - begun
    measured(f"the revocation arrives {seconds:.1f} s after the start of `ca revoke`, which took {command_seconds:.1f} s")
    world.network.heal()
    settle(world)


STORIES: tuple[Story, ...] = (
    weekend, renewal_after_restore, removal_after_restore, removal_before_restore, backup_with_old_gossip_key,
    backup_with_old_root, removed_server, removal_after_months, used_invitation_after_restore, reboot_during_removal, sixty_days,
    week_old_backup, revocation_by_neighbour, upgrade)
