"""A machine of a mesh from `init` and `join`: its files, its sidecar and its commands."""

import json
import os
import re
import subprocess
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from harness import testnet
from harness.backups import RECIPIENT
from harness.member import merged
from harness.network_mesh import ADMIN, APP, NetworkMember, NetworkMesh
from harness.planted import bug_environment
from harness.sidecar import Config
from random_operations.journal import LIMIT_SECONDS

# Exit codes, as in docs/reference/command-line.md.
USAGE, INVALID, NOT_FOUND, CONFLICT, TIMED_OUT = 2, 3, 5, 7, 8
# Longer than the drain.
EXIT_SECONDS = 45
# The election timeout is higher than the default, so that loaded cores cause no elections.
STORE_TIMES = {"election_timeout": "500ms", "dead_after": "5s", "stable_after": "1s"}
SHORT_EJECTIONS = {"connect_timeout": "1s", "outlier_detection": {"base_ejection_time": "2s", "max_ejection_time": "5s"}}


@dataclass(frozen=True)
class Release:
    program: Path
    planted_bug: str | None = None
    idempotency: dict[str, str] = field(default_factory=dict)

    def environment(self) -> dict[str, str]:
        """Spans are sent after 500 ms, so that no operation waits for them."""
        return {**(bug_environment(self.planted_bug) or os.environ), "OTEL_BSP_SCHEDULE_DELAY": "500"}


@dataclass(frozen=True)
class Done:
    command: str
    code: int
    stdout: str
    stderr: str

    def __str__(self) -> str:
        return f"`{self.command}` exited with {self.code}: {(self.stdout + self.stderr).strip()[-600:]}"

    def misses_only(self, unreachable: Collection[str] = ()) -> bool:
        """Whether a removal or a revocation is saved, and all members that it names are dead or among `unreachable`."""
        named = re.findall(r"^(?:FAILED)?  (\S+): (.*)", self.stdout + self.stderr, re.MULTILINE)
        is_saved = self.code == TIMED_OUT and ("not enforced by" in self.stderr or self.stdout.count("removed `") > 0)
        return is_saved and bool(named) and all(name in unreachable or why.startswith("it counts as dead") for name, why in named)


class JoinedMember(NetworkMember):
    """Keeps the configuration file that `init` or `join` has written. `configuration()` is merged over it by a variable."""

    def __init__(self, mesh: NetworkMesh, name: str, host: testnet.NetworkHost, service: str, release: Release,
                 is_server: bool, directory: str = "") -> None:
        super().__init__(mesh, name, host, service, directory=directory)
        self.release, self.is_server = release, is_server
        # All that a lost disk loses. The log is beside it.
        self.disk = self.directory / "disk"
        self.path = self.disk / "outrigger.yaml"
        # The operator's own copy, which outlives the first server.
        self.token = mesh.directory / "operator.token"

    def configuration(self) -> Config:
        return {"workers": 1} | ({"store": STORE_TIMES | {"backup_recipients": [RECIPIENT]}} if self.is_server else {})

    def environment(self) -> dict[str, str]:
        settings = json.dumps(merged(self.configuration(), self.settings))
        return self.release.environment() | {"OUTRIGGER_DIR": str(self.disk), "OUTRIGGER_SETTINGS": settings}

    def command_environment(self) -> dict[str, str]:
        return self.environment() | {"OUTRIGGER_ADMIN": ADMIN, "OUTRIGGER_TOKEN_FILE": str(self.token)}

    def command_line(self, *arguments: object) -> list[object]:
        return [*self.launcher, self.release.program, *arguments]

    def describe(self, *arguments: object) -> str:
        """A command, as the journal shows it."""
        words = (word[:21] + "…" if word.startswith("ort1.") else word for word in map(str, arguments))
        return f"{self}: " + " ".join(words).replace(f"{self.mesh.directory}/", "")

    def run(self, *arguments: object) -> Done:
        """Runs a command on this machine, whatever the state of its sidecar."""
        try:
            done = self.host.run(*self.command_line(*arguments), env=self.command_environment(), timeout=LIMIT_SECONDS)
        except subprocess.TimeoutExpired:
            return Done(self.describe(*arguments), -1, "", f"it was killed after {LIMIT_SECONDS} s")
        return Done(self.describe(*arguments), done.returncode, done.stdout, done.stderr)

    def init_arguments(self) -> list[str]:
        """Like `join_arguments` without `--address`, so that the address of the machine may change."""
        return ["init", "--service", self.service, "--node", self.name, "--app", APP]

    def keep_operator_token(self) -> None:
        self.token.touch(0o600)
        self.token.write_bytes((self.disk / "operator.token").read_bytes())

    def invite_arguments(self) -> list[str]:
        """The command by which a server invites this machine."""
        return ["invite", "--server", self.service] if self.is_server else ["invite", self.service]

    def join_arguments(self, invitation: Done) -> list[str]:
        _, *words = invitation.stdout.split()
        return [*words, "--node", self.name, "--app", APP]

    def start(self) -> Self:
        if self.host not in self.apps:
            self.start_application()
        self.child = self.host.spawn(self.command_line("run"), log=self.log_path, env=self.environment())
        self.has_started, self.is_stopped = True, False
        return self
