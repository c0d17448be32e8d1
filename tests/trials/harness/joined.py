"""Many members on loopback, with the files that `outrigger init` and `outrigger join` write."""

import contextlib
import json
import subprocess
from pathlib import Path
from typing import Any

from harness.checks import check_quietly, wait_for
from harness.hosts import ask, free_ports
from harness.processes import kill
from harness.programs import outrigger_binary

# Only a broken program reaches it, also with all members on two cores.
START_SECONDS = 600
# The ports that `init` and `join` write, without their offset.
GOSSIP, STORE, ADMIN, OUTBOUND, INBOUND, AUTHORITY, METRICS = PORTS = (7946, 7947, 15000, 15001, 15006, 15012, 15020)


def output_of(*arguments: object) -> str:
    """Returns the output of a command that must succeed."""
    done = subprocess.run([outrigger_binary(), *map(str, arguments)], capture_output=True, text=True, timeout=120, check=False)
    check_quietly(done.returncode == 0, f"outrigger {arguments[0]}", done.stdout + done.stderr)
    return done.stdout


class Joined:
    """The files that `command` writes, with free ports, and the sidecar that runs with them."""

    child: subprocess.Popen[bytes]

    def __init__(self, folder: Path, name: str, command: list[str], offset: int = 100) -> None:
        self.name, self.folder = name, folder / name
        output_of(*command, "--dir", self.folder, "--node", name, "--address", "127.0.0.1", "--port-offset", offset)
        self.config, self.log = self.folder / "outrigger.yaml", self.folder / "log"
        self.ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        text = self.config.read_text()
        for usual, free in self.ports.items():
            text = text.replace(f':{usual + offset}"', f':{free}"')
        self.config.write_text(text)
        self.admin = f"127.0.0.1:{self.ports[ADMIN]}"

    def invitation(self, service: str, uses: int = 1) -> list[str]:
        words = output_of("invite", service, "--uses", uses, "--dir", self.folder).split()
        return words[words.index("join"):]

    def admit(self, name: str, invitation: list[str], app: str) -> "Joined":
        return Joined(self.folder.parent, name, [*invitation, "--app", app, "--timeout", "100s"], offset=200)

    def invite(self, name: str, service: str, app: str) -> "Joined":
        return self.admit(name, self.invitation(service), app)

    def start(self, processes: contextlib.ExitStack) -> None:
        with open(self.log, "ab") as log:
            self.child = subprocess.Popen([outrigger_binary(), "run", "--dir", self.folder], stdout=log, stderr=log)
        processes.callback(kill, self.child)

    def wait_until_it_runs(self) -> None:
        wait_for(lambda: self.get("/v1/status"), f"{self.name} runs", START_SECONDS, self.log.read_text)

    def get(self, path: str) -> Any:
        status, text = ask(self.admin, path)
        return json.loads(text) if status == 200 else None
