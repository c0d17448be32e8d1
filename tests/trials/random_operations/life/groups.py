"""An autoscaling group: disposable members that come and go, and of which nothing may remain."""

import json
import signal

from harness import processes
from random_operations.life.clock import clean_up_after
from random_operations.life.machine import Machine
from random_operations.life.promises import Promise
from random_operations.life.recovery import until_ready, until_store_works, until_targets_are_current
from random_operations.life.world import World
from random_operations.members import EXIT_SECONDS

SIZE = 3


def scale_out_and_in(world: World, service: str) -> None:
    """One member is killed, one stops cleanly, and the seed decides about the third."""
    server = world.a_server()
    until_store_works(world, [server])
    invitation = world.insist(server, "invite", service, "--disposable", "--ttl", "1y")
    group = [world.new_machine(service) for _ in range(SIZE)]
    list(world.threads.map(lambda machine: world.insist(machine, *machine.join_arguments(invitation)), group))
    world.switch_on(*group)
    until_ready(world, group)
    world.expect(Promise.RECOVERY, f"{server} lists {group} as targets",
                 lambda: [f"{one} is none" for one in group if one.name not in server.targets()])
    for machine, stops in zip(group, (False, True, world.chance.random() < 0.5), strict=True):
        if stops:
            stop(world, machine)
        world.scrap(machine)
    world.model.departed += group
    until_targets_are_current(world, [server])
    # It would expire in a long life.
    listed = json.loads(world.insist(server, "invite", "--list", "-o", "json").stdout)["items"]
    for item in listed:
        if item["disposable"] and item["state"] == "usable":
            world.insist(server, "invite", "--revoke", item["id"])


def stop(world: World, machine: Machine) -> None:
    world.journal.note(f"  stop {machine}")
    code = processes.end(machine.child, signal.SIGTERM, EXIT_SECONDS)
    clean_up_after(machine.child.pid)
    world.journal.verify(Promise.STEERS, code == 0, f"{machine} has exited with {code}")
