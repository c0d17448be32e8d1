"""Many members on loopback or on the hosts of a test network, with the files that `outrigger init` and `outrigger join` write."""

import contextlib
import json
import os
import subprocess
from pathlib import Path
from typing import Any

from harness.checks import check_quietly, wait_for
from harness.hosts import LOCAL, Host, free_ports
from harness.processes import kill
from harness.programs import outrigger_binary

# Only a broken program reaches it, also with all members on two cores.
START_SECONDS = 600
# The ports that `init` and `join` write, without their offset.
GOSSIP, STORE, ADMIN, OUTBOUND, INBOUND, AUTHORITY, METRICS = PORTS = (7946, 7947, 15000, 15001, 15006, 15012, 15020)


def output_of(*arguments: object, host: Host = LOCAL, program: str = "", **more: Any) -> str:
    """Returns the output of a command that must succeed."""
    done = host.run(program or outrigger_binary(), *arguments, timeout=120, **more)
    check_quietly(done.returncode == 0, f"outrigger {arguments[0]}", done.stdout + done.stderr)
    return done.stdout


class Joined:
    """The files that `command` writes, with free ports, and the sidecar that runs with them."""

    child: subprocess.Popen[bytes]

    def __init__(self, folder: Path, name: str, command: list[str], offset: int = 100, host: Host = LOCAL, program: str = "") -> None:
        self.name, self.folder, self.host, self.program = name, folder / name, host, program or outrigger_binary()
        self.output_of(*command, "--node", name, "--address", host.address, "--port-offset", offset)
        self.config, self.log = self.folder / "outrigger.yaml", self.folder / "log"
        self.ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        text = self.config.read_text()
        for usual, free in self.ports.items():
            text = text.replace(f':{usual + offset}"', f':{free}"')
        self.config.write_text(text)
        self.admin = f"127.0.0.1:{self.ports[ADMIN]}"

    def output_of(self, *arguments: object) -> str:
        return output_of(*arguments, "--dir", self.folder, host=self.host, program=self.program)

    def allow(self, source: str, service: str) -> None:
        variables = os.environ | {"OUTRIGGER_DIR": str(self.folder), "OUTRIGGER_ADMIN": self.admin}
        output_of("intentions", "allow", source, "--to", service, host=self.host, program=self.program, env=variables)

    def use_profile(self, profile: str) -> None:
        self.config.write_text(self.config.read_text().replace("\nmesh:\n", f"\nmesh:\n  profile: {profile}\n"))

    def invitation(self, service: str, uses: int = 1) -> list[str]:
        words = self.output_of("invite", service, "--uses", uses).split()
        return words[words.index("join"):]

    def admit(self, name: str, invitation: list[str], app: str, host: Host = LOCAL, program: str = "") -> "Joined":
        return Joined(self.folder.parent, name, [*invitation, "--app", app, "--timeout", "100s"], 200, host, program)

    def invite(self, name: str, service: str, app: str) -> "Joined":
        return self.admit(name, self.invitation(service), app)

    def start(self, processes: contextlib.ExitStack) -> None:
        self.child = self.host.spawn([self.program, "run", "--dir", self.folder], log=self.log)
        processes.callback(kill, self.child)

    def wait_until_it_runs(self) -> None:
        wait_for(lambda: self.get("/v1/status"), f"{self.name} runs", START_SECONDS, self.log.read_text)

    def wait_until_ready(self) -> None:
        wait_for(lambda: self.host.ask(self.admin, "/readyz")[0] == 200, f"{self.name} is ready", START_SECONDS, self.log.read_text)

    def call(self, service: str) -> tuple[int, str]:
        """Sends a request that must not be repeated."""
        return self.host.ask(f"127.0.0.1:{self.ports[OUTBOUND]}", "/", "POST", {"Host": f"{service}.mesh"}, "order")

    def get(self, path: str) -> Any:
        status, text = self.host.ask(self.admin, path)
        return json.loads(text) if status == 200 else None
