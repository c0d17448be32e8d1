"""Operations that replace secrets: the root certificate, the gossip key, and the key of the store's files."""

import json
import shutil
from pathlib import Path

from random_operations.machines import stopped
from random_operations.members import CONFLICT, TIMED_OUT
from random_operations.operator import Operator
from random_operations.promises import Promise
from random_operations.shop import ShopSidecar

# Trust, reissue, drop.
ROOT_STEPS = 3


def rotate_root(operator: Operator) -> None:
    server = operator.chance.choice(operator.shop.servers)

    def roots() -> list[tuple[int, bool]]:
        status = operator.insist("ca", "status", "-o", "json", at=server)
        return [(root["generation"], root["signing"]) for root in json.loads(status.stdout)["roots"]]

    def has_advanced() -> bool:
        """A step is rejected until all sidecars are ready for it. After a timeout, it is saved on this server."""
        operator.journal.sleep(1)
        done = operator.run("ca", "rotate", "--yes", at=server)
        states.append(roots())
        operator.journal.verify(Promise.EXIT_CODE, done.code in ([CONFLICT] if states[-1] == states[-2] else [0, TIMED_OUT]),
                                f"the roots went from {states[-2]} to {states[-1]}, but {done}")
        return done.code != CONFLICT

    states = [roots()]
    for step in range(ROOT_STEPS):
        operator.journal.until(Promise.STEERS, has_advanced, f"step {step + 1} of the rotation is accepted")
    operator.journal.verify(Promise.STEERS, states[-1] == [(states[0][0][0] + 1, True)], f"the roots are {states[-1]}")


def rotate_gossip_key(operator: Operator) -> None:
    shop = operator.shop

    def marks(sidecar: ShopSidecar) -> list[str]:
        """The primary key is the first."""
        items = (sidecar.get("/v1/keyring") or {"items": []})["items"]
        return [item["mark"] for item in sorted(items, key=lambda item: not item["primary"])]

    def until_all_have(wanted: list[str], *arguments: object) -> None:
        """A command leaves out members that are considered dead, and the next one would lock them out."""
        def have() -> bool:
            operator.run("keyring", *arguments)
            return all(marks(sidecar) == wanted for sidecar in shop.sidecars)

        operator.journal.until(Promise.STEERS, have, f"all sidecars have the keys {wanted}")

    (old,) = operator.journal.until(Promise.RECOVERS, lambda: marks(shop.sidecars[0]), "the keyring is listed")
    path = shop.directory / f"gossip-{operator.edition()}.key"
    generated = operator.insist("keyring", "generate", "--out", path)
    new = (generated.stdout + generated.stderr).split()[1].rstrip(",")
    until_all_have([old, new], "install", "--file", path)
    until_all_have([new, old], "use", new)
    until_all_have([new], "rm", old)
    # The manual's last step, for a sidecar that loses its data directory.
    for sidecar in shop.sidecars:
        Path(shutil.copy(path, sidecar.disk)).replace(sidecar.disk / "gossip.key")


def rotate_store_key(operator: Operator) -> None:
    shop = operator.shop
    old = shop.store_keys[0]

    def has_new_key() -> bool:
        """One key in 256 has the ID of the old one."""
        shop.store_keys = [operator.chance.randbytes(32).hex(), old]
        return "OR112" not in operator.run("check", "-o", "json", shop.servers[0].path, at=shop.servers[0]).stdout

    operator.journal.until(Promise.STEERS, has_new_key, "a new key is accepted")
    for server in shop.servers:
        with stopped(operator, server):
            pass

    def is_done() -> bool:
        return all((server.get("/v1/raft") or {}).get("needs_older_keys") is False for server in shop.servers)

    operator.journal.until(Promise.STEERS, is_done, "no server needs the old key")
    # The next start of each server shows whether that was true.
    del shop.store_keys[1:]
