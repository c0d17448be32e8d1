"""Founds a mesh and adds machines to it, as the manual says."""

from collections.abc import Sequence

from random_operations.life.machine import Machine
from random_operations.life.recovery import settle, until_ready, until_store_works
from random_operations.life.world import SERVER_SERVICE, SERVERS, World


def found(world: World, services: Sequence[str]) -> None:
    """Three servers, and a member for each of `services`. Everybody may call everybody."""
    world.journal.step(f"found a mesh with members of {', '.join(services)}")
    founder = world.new_machine(SERVER_SERVICE)
    world.insist(founder, *founder.init_arguments())
    founder.keep_operator_token()
    world.switch_on(founder)
    world.model.add(founder)
    until_store_works(world, [founder])
    set_rule(world, "allow", "*", "*")
    add(world, *[SERVER_SERVICE] * (SERVERS - 1), *services)
    settle(world)


def set_rule(world: World, action: str, caller: str, callee: str) -> None:
    """Forced, because a service may have no running instance."""
    world.insist(world.a_server(), "intentions", action, caller, "--to", callee, "--force", "--wait", "0s")


def add(world: World, *services: str, but: Machine | None = None) -> list[Machine]:
    """Any server `but` this one invites a new machine for each of `services`. Waits until all are ready."""
    server = world.a_server(but)
    return admit(world, server, [world.new_machine(service) for service in services])


def admit(world: World, server: Machine, machines: list[Machine]) -> list[Machine]:
    # An invitation that is made twice would stay usable.
    until_store_works(world, [server])

    def join(machine: Machine) -> None:
        world.insist(machine, *machine.join_arguments(world.insist(server, *machine.invite_arguments())))

    list(world.threads.map(join, machines))
    world.switch_on(*machines)
    for machine in machines:
        world.model.add(machine)
    until_ready(world, machines)
    return machines
