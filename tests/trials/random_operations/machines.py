"""Operations on processes and disks: restarts, upgrades, new disks and restores."""

import contextlib
import shutil
from collections.abc import Iterator

from harness.backups import key_file
from harness.processes import end
from random_operations.changes import apply, has_edition, publish, until_served
from random_operations.members import EXIT_SECONDS, Release
from random_operations.operator import Operator
from random_operations.promises import Promise
from random_operations.shop import ShopSidecar


@contextlib.contextmanager
def stopped(operator: Operator, sidecar: ShopSidecar) -> Iterator[None]:
    """Stops a sidecar in good order, and afterwards starts it with its current configuration."""
    with sidecar.handling:
        # A fault may just have started it.
        until_ready(operator, sidecar)
        operator.journal.note(f"  stop {sidecar}")
        code = end(sidecar.child, seconds=EXIT_SECONDS)
        operator.journal.verify(Promise.EXIT_CODE, code == 0, f"{sidecar} exited with {code} after SIGTERM")
        yield
        sidecar.start()
    until_ready(operator, sidecar)


def until_ready(operator: Operator, sidecar: ShopSidecar) -> None:
    operator.journal.until(Promise.RECOVERS, sidecar.ready, f"{sidecar} is ready")


def restart(operator: Operator) -> None:
    for sidecar in operator.chance.sample(operator.shop.sidecars, 2):
        with stopped(operator, sidecar):
            pass


def install(operator: Operator, sidecar: ShopSidecar, release: Release) -> None:
    with stopped(operator, sidecar):
        operator.journal.note(f"  {sidecar} gets {release.program}")
        sidecar.release = release


def upgrade(operator: Operator) -> None:
    """Upgrades all sidecars, with a change halfway. If they are upgraded already, two go back first."""
    shop = operator.shop
    order = operator.chance.sample(shop.sidecars, len(shop.sidecars))
    if shop.is_upgraded:
        shop.is_upgraded = False
        order = order[:2]
        for sidecar in order:
            install(operator, sidecar, shop.first)
    for number, sidecar in enumerate(order):
        if number == len(order) // 2:
            apply(operator)
        install(operator, sidecar, shop.new)
    operator.calm()
    shop.is_upgraded = True


def wipe(operator: Operator, sidecar: ShopSidecar, *directories: str) -> None:
    operator.journal.note(f"  {sidecar} loses {' and '.join(directories)}")
    for directory in directories:
        shutil.rmtree(sidecar.disk / directory)


def lose(operator: Operator, *directories: str) -> None:
    server = operator.chance.choice(operator.shop.servers)
    with server.handling:
        server.kill()
        wipe(operator, server, *directories)
        server.start()
    until_ready(operator, server)


def lost_log(operator: Operator) -> None:
    lose(operator, "store")


def new_disk(operator: Operator) -> None:
    """The server returns as a new member, without its copy of the rules."""
    lose(operator, "store", "mesh")


def restore(operator: Operator) -> None:
    """All servers lose their replicas, and the store returns from a snapshot."""
    shop = operator.shop
    first, *others = operator.chance.sample(shop.servers, len(shop.servers))
    snapshot = shop.directory / f"snapshot-{operator.edition()}"
    # The manual says to stop all writers: a payment that the snapshot does not have would run again.
    with operator.customers.not_paying():
        saved = publish(operator)
        have_run = {id(payment) for payments in operator.customers.payments.values() for payment in payments if payment.runs}
        operator.insist("raft", "snapshot", "save", snapshot, at=first)
        publish(operator)
        with contextlib.ExitStack() as handled:
            for server in shop.servers:
                handled.enter_context(server.handling)
            for server in shop.servers:
                server.kill()
                wipe(operator, server, "store")
            done = operator.run("raft", "snapshot", "restore", "-c", first.path, snapshot,
                                "--recovery-key", key_file(shop.directory), at=first)
            operator.journal.verify(Promise.RESTORED, done.code == 0, str(done))
            first.start()
            # Only then the others, as the manual requires.
            operator.journal.until(Promise.RESTORED, lambda: shop.leader() is first, f"{first} leads")
            for server in others:
                server.start()
        # A request that its caller gave up may have arrived after the snapshot all the same.
        for payments in operator.customers.payments.values():
            payments[:] = [payment for payment in payments if not payment.runs or id(payment) in have_run]
    # Otherwise the members keep the later route.
    operator.insist("state", "revert", "restored", "--force", "--wait", "0s", at=first)
    operator.journal.verify(Promise.RESTORED, has_edition(operator, "pay", saved), f"routes/pay is not {saved}")
    until_served(operator, Promise.RESTORED, "pay", saved)
