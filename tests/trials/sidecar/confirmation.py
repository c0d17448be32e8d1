"""Among many members from `outrigger join`, a rule for one service is checked and confirmed by all its instances within 2 s,
and by nobody else: with the built-in store, and with etcd. So is its removal. All members run on loopback.

    run.py confirmation [--members 200] [--instances 10] [--only built-in|etcd]

They gossip with the profile `wan`, because the probes of `lan` overload two cores. A change does not wait for gossip.

With etcd, the first server keeps the built-in store for its certificate authority. The part with etcd needs etcd and openssl."""

import argparse
import contextlib
import json
import re
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from harness.checks import check, check_quietly, wait_for
from harness.hosts import ask, free_ports
from harness.needs import missing_tools, not_tried
from harness.processes import kill
from harness.programs import outrigger_binary
from mesh.etcd_cluster import Etcd

CONFIRMED_SECONDS = 2
PAUSE_SECONDS = 10
# Only a broken program reaches it, also with all members on two cores.
START_SECONDS = 600
SERVICE = "s0"
# The ports that `init` and `join` write, without their offset.
GOSSIP, STORE, ADMIN, OUTBOUND, INBOUND, AUTHORITY, METRICS = PORTS = (7946, 7947, 15000, 15001, 15006, 15012, 15020)


def outrigger(*arguments: object) -> str:
    """Returns the output of a command that must succeed."""
    done = subprocess.run([outrigger_binary(), *map(str, arguments)], capture_output=True, text=True, timeout=120, check=False)
    check_quietly(done.returncode == 0, f"outrigger {arguments[0]}", done.stdout + done.stderr)
    return done.stdout


class Machine:
    """The files that `command` writes, with free ports, and the sidecar that runs with them."""

    def __init__(self, folder: Path, name: str, command: list[str], offset: int) -> None:
        self.name, self.folder = name, folder / name
        outrigger(*command, "--dir", self.folder, "--node", name, "--address", "127.0.0.1", "--port-offset", offset)
        self.config = self.folder / "outrigger.yaml"
        self.ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
        text = self.config.read_text() + "\nworkers: 1\n"
        if command == ["init"]:
            # `join` takes the profile from the server.
            text = text.replace("\nmesh:\n", "\nmesh:\n  profile: wan\n")
        for usual, free in self.ports.items():
            text = text.replace(f':{usual + offset}"', f':{free}"')
        self.config.write_text(text)
        self.admin = f"127.0.0.1:{self.ports[ADMIN]}"

    def use_etcd(self, etcd: Etcd) -> None:
        settings = {"endpoints": [f"https://{client}" for client in etcd.clients], "tls": {"ca": str(etcd.certificate)}}
        section = "store: " + json.dumps({"backend": "etcd", "etcd": settings}) + "\n"
        text, count = re.subn(r"^store:.*\n(?: .*\n)*", section, self.config.read_text(), flags=re.MULTILINE)
        check_quietly(count == 1, "the file has a section `store`", text)
        self.config.write_text(text)

    def start(self, processes: contextlib.ExitStack) -> None:
        with open(self.folder / "log", "ab") as log:
            child = subprocess.Popen([outrigger_binary(), "run", "--dir", self.folder], stdout=log, stderr=log)
        processes.callback(kill, child)
        wait_for(lambda: self.get("/v1/status"), f"{self.name} runs", START_SECONDS, (self.folder / "log").read_text)

    def get(self, path: str) -> Any:
        status, text = ask(self.admin, path)
        return json.loads(text) if status == 200 else None


@contextlib.contextmanager
def mesh(folder: Path, members: int, instances: int, etcd: Etcd | None) -> Iterator[tuple[Machine, list[Machine]]]:
    """Yields the server and the members. Each service has `instances` of them, and the first are those of `SERVICE`."""
    with contextlib.ExitStack() as processes:
        server, machines = Machine(folder, "server", ["init"], offset=100), []
        server.start(processes)
        for number in range(members):
            invitation = outrigger("invite", f"s{number // instances}", "--dir", server.folder).split()
            command = [*invitation[invitation.index("join"):], "--app", "127.0.0.1:9", "--timeout", "100s"]
            machines.append(Machine(folder, f"m{number}", command, offset=200))
            if etcd:
                machines[-1].use_etcd(etcd)
            machines[-1].start(processes)
        yield server, machines


def confirm(store: str, folder: Path, members: int, instances: int, etcd: Etcd | None) -> None:
    with mesh(folder, members, instances, etcd) as (server, machines):
        # With etcd, any member may write. The last one is no instance of the service, like the server.
        asked, token = (machines[-1], []) if etcd else (server, ["--token-file", server.folder / "operator.token"])
        expected = sorted(machine.name for machine in machines[:instances])

        def is_settled() -> bool:
            items = (asked.get("/v1/members") or {"items": []})["items"]
            return sum(item["state"] == "alive" and bool(item["node"]) for item in items) == members + 1

        wait_for(is_settled, f"{asked.name} sees all members as alive", START_SECONDS)
        wait_for(lambda: all(machine.get("/readyz") for machine in machines), "all members are ready", START_SECONDS)
        for command, state in ((["allow", "s1", "--to", SERVICE], "applied"), (["rm", f"s1/{SERVICE}"], "absent")):
            # Each member receives each change of the store, and all of them share the cores of this machine.
            time.sleep(PAUSE_SECONDS)
            begun = time.monotonic()
            result = json.loads(outrigger("intentions", *command, "--admin", asked.admin, *token, "-o", "json"))
            took, what = time.monotonic() - begun, f"{store}, {members} members, `{command[0]}`"
            votes = {vote["node"]: vote["vote"] for vote in result["change"]["votes"]}
            check(votes == dict.fromkeys(expected, "yes"), f"{what}: the {instances} instances vote, and nobody else", votes)
            items = [item for item in result["sidecars"]["items"] if item["node"] != asked.name]
            answers = {item["node"]: item["state"] for item in items if item["state"] not in ("elsewhere", "no_store")}
            check(answers == dict.fromkeys(expected, state), f"{what}: they confirm it", answers)
            queried = sorted(item["node"] for item in items if "revision" in item)
            check(queried == expected, f"{what}: nobody else is asked", queried)
            check(took < CONFIRMED_SECONDS, f"{what}: the whole command takes {took:.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, default=200)
    parser.add_argument("--instances", type=int, default=10, help="members of each service")
    parser.add_argument("--only", choices=["built-in", "etcd"])
    arguments = parser.parse_args()
    if arguments.members <= arguments.instances:
        parser.error("the mesh needs a second service: more members than instances")
    for store in [arguments.only] if arguments.only else ["built-in", "etcd"]:
        if store == "etcd" and (unmet := missing_tools("etcd", "openssl")):
            not_tried(*unmet)
            continue
        with tempfile.TemporaryDirectory() as name, Etcd(Path(name)) if store == "etcd" else contextlib.nullcontext() as etcd:
            confirm(store, Path(name), arguments.members, arguments.instances, etcd)


if __name__ == "__main__":
    main()
