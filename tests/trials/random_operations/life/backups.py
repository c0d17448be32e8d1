"""Backups, the loss of all servers, and the restore, as the manual says."""

import shutil

from harness.backups import key_file
from random_operations.life import joining
from random_operations.life.machine import Machine
from random_operations.life.promises import Promise
from random_operations.life.recovery import until_acquainted, until_store_works, until_voters
from random_operations.life.world import SERVER_SERVICE, SERVERS, World
from random_operations.members import NOT_FOUND


def back_up(world: World) -> None:
    server = world.a_server()
    world.numbers["backup"] += 1
    snapshot = world.directory / f"backup-{world.numbers['backup']}.snapshot"
    world.insist(server, "raft", "snapshot", "save", snapshot)
    world.model.back_up(server, snapshot)
    world.journal.step(f"  {snapshot.name} is a backup of {server}")


def restore_one_server(world: World) -> Machine:
    """All servers lose their disks. The one of the latest backup is restored and started."""
    backup = world.model.backup
    assert backup is not None
    server = backup.server
    world.journal.step(f"  {world.model.servers} lose their disks; {server} is restored from {backup.snapshot.name}")
    for lost in world.model.servers:
        if lost is not server:
            world.scrap(lost)
    world.switch_off(server)
    shutil.rmtree(server.disk)
    server.disk.mkdir(0o700)
    world.model.restore(backup)
    restore = ("raft", "snapshot", "restore", backup.snapshot, "--recovery-key", key_file(world.directory))
    done = world.run(server, *restore)
    # The backup cannot know that a server which still runs was removed since.
    if "other servers still run" in str(done):
        done = world.run(server, *restore, "--accept-data-loss")
    world.journal.verify(Promise.STEERS, done.code == 0, str(done))
    world.switch_on(server)
    return server


def restore_mesh(world: World, removes_lost_servers: bool = False) -> None:
    """Restores one server, and invites new ones."""
    before = list(world.model.servers)
    server = restore_one_server(world)
    until_store_works(world, [server])
    until_acquainted(world, world.present(world.model.machines))
    # The model returns to the rules of the backup. The trial `lost_changes` shows what the members keep without this command.
    world.insist(server, "state", "revert", "restored", "--force", "--wait", "0s")
    joining.add(world, *[SERVER_SERVICE] * (SERVERS - 1))
    until_voters(world)
    if removes_lost_servers:
        for lost in before:
            if lost is not server:
                # The backup may be older than that server.
                world.insist(server, "members", "remove", lost.removal_name, "--yes", accepted=(0, NOT_FOUND))
