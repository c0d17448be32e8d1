"""What should be true of the mesh: who belongs to it, who may call whom, and who knows of which ban. Asks no sidecar."""

from dataclasses import dataclass, field
from pathlib import Path

from random_operations.life.machine import Machine


@dataclass(frozen=True)
class Backup:
    """The file of a backup, and the part of the model that goes back with it."""

    server: Machine
    snapshot: Path
    denied: frozenset[tuple[str, str]]
    known_bans: frozenset[Machine]
    known_members: frozenset[Machine]
    renewed_at: int


@dataclass
class Model:
    # Those that are not banned.
    servers: list[Machine] = field(default_factory=list)
    members: list[Machine] = field(default_factory=list)
    banned: list[Machine] = field(default_factory=list)
    # Those of them that were never removed.
    revoked: list[Machine] = field(default_factory=list)
    # Disposable members that have ended.
    departed: list[Machine] = field(default_factory=list)
    # Those that keep their process through a long run.
    lasting: list[Machine] = field(default_factory=list)
    # Pairs of a calling and a called service. All other calls are allowed.
    denied: set[tuple[str, str]] = field(default_factory=set)
    # Pairs of a sidecar and a banned machine, with the monotonic time since which the sidecar is known to refuse it.
    learned: dict[tuple[Machine, Machine], float] = field(default_factory=dict)
    # Members that the servers have forgotten by a restore, until they renew their certificates.
    strangers: set[Machine] = field(default_factory=set)
    # How far the clock was ahead when the servers last recorded a renewal of all machines.
    renewed_at: int = 0
    # Whether the clock has jumped since then.
    is_renewal_due: bool = False
    restores: int = 0
    # The latest one.
    backup: Backup | None = None

    @property
    def was_restored(self) -> bool:
        return self.restores > 0

    @property
    def machines(self) -> list[Machine]:
        """Those that are not banned."""
        return [*self.servers, *self.members]

    def expendable(self, machines: list[Machine]) -> list[Machine]:
        """Those that a fault or a ban may hit."""
        return [machine for machine in machines if machine not in self.lasting]

    def services(self) -> list[str]:
        return sorted({machine.service for machine in self.machines})

    def allows(self, caller: Machine, callee: Machine) -> bool:
        return (caller.service, callee.service) not in self.denied

    def add(self, machine: Machine) -> None:
        (self.servers if machine.is_server else self.members).append(machine)

    def lose(self, machine: Machine) -> None:
        (self.servers if machine.is_server else self.members).remove(machine)

    def ban(self, machine: Machine) -> None:
        self.lose(machine)
        self.banned.append(machine)

    def all_have_renewed(self, ahead: int) -> None:
        self.strangers, self.renewed_at, self.is_renewal_due = set(), ahead, False

    def back_up(self, server: Machine, snapshot: Path) -> None:
        known_bans = frozenset(banned for sidecar, banned in self.learned if sidecar is server)
        self.backup = Backup(server, snapshot, frozenset(self.denied), known_bans,
                             frozenset(self.members) - self.strangers, self.renewed_at)

    def restore(self, backup: Backup) -> None:
        """The rules go back, and so does what the restored server knows. The bans and what members know of them stay."""
        self.servers, self.restores = [backup.server], self.restores + 1
        self.denied = set(backup.denied)
        self.learned = {(sidecar, banned): since for (sidecar, banned), since in self.learned.items()
                        if sidecar is not backup.server or banned in backup.known_bans}
        self.strangers = set(self.members) - backup.known_members
        self.renewed_at = backup.renewed_at
