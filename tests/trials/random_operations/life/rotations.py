"""Replaces the gossip key and the root, also while machines are away."""

from random_operations.life.promises import Promise
from random_operations.life.world import World
from random_operations.members import NOT_FOUND, TIMED_OUT


def rotate_gossip_key(world: World) -> None:
    server = world.a_server()
    world.numbers["gossip key"] += 1
    path = world.directory / f"gossip-{world.numbers['gossip key']}.key"
    generated = world.insist(server, "keyring", "generate", "--out", path)
    new = (generated.stdout + generated.stderr).split()[1].rstrip(",")
    world.insist(server, "keyring", "install", "--file", path)
    world.insist(server, "keyring", "use", new)
    keyring = world.journal.until(Promise.STEERS, lambda: server.get("/v1/keyring"), f"{server} lists its keys")
    for old in (item["mark"] for item in keyring["items"] if item["mark"] != new):
        # An attempt that some members have missed may have removed the key here.
        world.insist(server, "keyring", "rm", old, accepted=(0, NOT_FOUND))


def rotate_root(world: World) -> None:
    """Waits for the machines that are present. The steps are forced only if others would block them."""
    server, machines = world.a_server(), world.present(world.model.machines)
    old = server.leaf().issuer

    def step() -> None:
        # After a timeout the step is saved, and a repetition would take the next one.
        world.insist(server, "ca", "rotate", "--yes", *(["--force"] if world.away else []), accepted=(0, TIMED_OUT))

    def with_one_root() -> list[str]:
        roots = {machine: ((machine.get("/v1/status") or {}).get("identity") or {}).get("roots") for machine in machines}
        return [f"{machine} has {count} roots" for machine, count in roots.items() if count != 2]

    step()
    world.expect(Promise.STEERS, "the sidecars trust both roots", with_one_root)
    step()
    world.expect(Promise.STEERS, "the certificates are from the new root",
                 lambda: [f"that of {machine} is from {old}" for machine in machines if machine.leaf().issuer == old])
    step()
