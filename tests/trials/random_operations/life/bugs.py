"""Faults that the life of a mesh must find. They are planted in the files or settings of a machine before each start of its
sidecar, so they need no special build."""

from collections.abc import Callable
from dataclasses import dataclass

from random_operations.life.machine import Machine
from random_operations.life.promises import Promise


@dataclass(frozen=True)
class Bug:
    plant: Callable[[Machine], None]
    # The operations and faults that must show it, and the promise that must break.
    steps: tuple[str, ...]
    promise: str


def forget_bans(machine: Machine) -> None:
    (machine.disk / "identity/trust.json").unlink(missing_ok=True)
    if (revocations := machine.disk / "identity/current/crl.pem").exists():
        revocations.write_bytes(b"")


def lose_key(machine: Machine) -> None:
    if not machine.is_server:
        (machine.disk / "identity/machine.key").unlink(missing_ok=True)


def fill_disk(machine: Machine) -> None:
    machine.settings["telemetry"] = {"access_log": {"enabled": True, "only": "all", "path": str(machine.disk / "access.log")}}


BUGS = {
    "forgets-bans": Bug(forget_bans, ("revoke", "remove_running_member"), Promise.SAFETY),
    "loses-key": Bug(lose_key, ("deny", "all_off_for_long"), Promise.RECOVERY),
    # Only a long run finds it.
    "fills-disk": Bug(fill_disk, ("back_up",), Promise.FLAT),
}
