"""Takes machines out of the mesh, and tests whether a sidecar remembers that on its own."""

import contextlib
from collections.abc import Iterator

from random_operations.life.machine import Machine
from random_operations.life.promises import Promise
from random_operations.life.world import World
from random_operations.members import NOT_FOUND


def remove(world: World, machine: Machine) -> None:
    """Does nothing to the machine itself."""
    world.journal.step(f"  remove {machine}")
    # Keeps a copy of the certificate, in case the machine deletes or replaces it.
    machine.leaf()
    world.insist(world.a_server(but=machine), "members", "remove", machine.removal_name, *(["--yes"] if machine.is_server else []))
    world.model.ban(machine)


def remove_predecessor(world: World, successor: Machine) -> None:
    """The successor has banned it by taking its name. The removal also replaces the gossip key, and must spare the successor."""
    world.journal.step(f"  remove the machine that was {successor} before")
    world.insist(world.a_server(but=successor), "members", "remove", f"{successor}@earlier",
                 *(["--yes"] if successor.is_server else []))


def revoke(world: World, member: Machine, *unreachable: str) -> None:
    """Revokes the current certificate of a running member."""
    world.journal.step(f"  revoke the certificate of {member}")
    server = world.a_server()
    # A restore may have made the authority forget that certificate.
    accepted = (0, NOT_FOUND) if world.model.was_restored else (0,)
    if world.insist(server, "ca", "revoke", "--cert", member.leaf().path, accepted=accepted, unreachable=unreachable).code == NOT_FOUND:
        world.insist(member, "cert", "renew")
        world.insist(server, "ca", "revoke", "--cert", member.leaf().path)
    world.model.ban(member)
    world.model.revoked.append(member)


@contextlib.contextmanager
def restarted_alone(world: World, machine: Machine) -> Iterator[None]:
    """Restarts a sidecar where it can ask nobody, and shows it the banned machines from the first moment on."""
    def trouble() -> list[str]:
        # In this order, so that the last look is at a sidecar that serves.
        is_serving = world.safety.serves(machine)
        world.safety.admissions([machine], with_expired=True)
        return [] if is_serving else ["it does not serve a caller with its own certificate"]

    with world.cut_off(machine):
        world.switch_off(machine)
        world.switch_on(machine)
        world.expect(Promise.RECOVERY, f"{machine} serves on its own", trouble)
        yield
