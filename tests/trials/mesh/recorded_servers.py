"""An upgrade from release 0.6 keeps the servers that a mesh has, also those from a plain invitation, and one that is down. Afterwards
no further machine of their service becomes a server by editing its file, and the mesh can go back."""

import contextlib
import os
import subprocess
import tempfile
from pathlib import Path

from harness.checks import check, wait_for
from harness.joined import Joined
from harness.processes import end
from harness.programs import echo_app, outrigger_binary
from harness.releases import last_release

SECONDS = 90


def run(machine: Joined, *arguments: str) -> subprocess.CompletedProcess[str]:
    variables = {"OUTRIGGER_DIR": str(machine.folder), "OUTRIGGER_ADMIN": machine.admin, "XDG_CONFIG_HOME": str(machine.folder)}
    return machine.host.run(machine.program, *arguments, timeout=SECONDS, env=os.environ | variables)


def call_itself_a_server(machine: Joined) -> None:
    server = f"  mode: server\n  bootstrap_expect: 0\n  data_dir: {machine.folder / 'store'}"
    machine.config.write_text(machine.config.read_text().replace("  mode: client", server))


def restart(machine: Joined, program: str, processes: contextlib.ExitStack) -> None:
    end(machine.child)
    machine.program = program
    machine.start(processes)
    machine.wait_until_it_runs()


def roles(machine: Joined) -> dict[str, str]:
    members = (machine.get("/v1/raft/members") or {}).get("items", [])
    return {member["node"]: member["role"] for member in members if member["state"] == "alive"}


def until_voters(machine: Joined, *names: str) -> None:
    def voters() -> set[str]:
        return {node for node, role in roles(machine).items() if role in ("leader", "voter")}

    wait_for(lambda: voters() == set(names), f"{', '.join(names)} vote", SECONDS, lambda: str(roles(machine)))


def until_writes(machine: Joined, key: str) -> None:
    wait_for(lambda: run(machine, "kv", "put", key, "1").returncode == 0, f"{machine.name} writes {key}", SECONDS)


def upgrade_and_return(folder: Path, app: str, processes: contextlib.ExitStack) -> None:
    old, new = str(last_release()), str(outrigger_binary())
    first = Joined(folder, "shop-1", ["init", "--service", "shop", "--app", app], program=old)
    first.start(processes)
    first.wait_until_ready()
    second, third, later = (first.admit(f"shop-{number}", first.invitation("shop"), app, program=old) for number in (2, 3, 4))
    web = first.admit("web-1", first.invitation("web"), app, program=old)
    for machine in (second, third, later):
        call_itself_a_server(machine)
    for machine in (second, third, web):
        machine.start(processes)
    until_voters(first, "shop-1", "shop-2", "shop-3")
    until_writes(web, "jobs/before")
    check(run(first, "kv", "put", "outrigger/grants/web", "jobs/").returncode == 0, "release 0.6 stores a grant in advance")

    end(third.child)
    restart(first, new, processes)
    record = web.folder / "identity/trust.json"
    wait_for(lambda: "store_servers" in record.read_text(), "the servers are recorded while one is down", SECONDS)
    until_writes(web, "jobs/mixed")
    for machine in (third, second, web):
        restart(machine, new, processes)
    until_voters(first, "shop-1", "shop-2", "shop-3")

    later.program = new
    later.start(processes)
    wait_for(lambda: "not taken for a server" in first.log.read_text(), "a further machine is refused", SECONDS)
    check(roles(first).get("shop-4") == "client", "  and has no replica", roles(first))
    end(later.child)
    check(run(web, "kv", "get", "shop/any").returncode == 6, "a member no longer has the keys of another service")

    end(first.child)
    until_writes(web, "jobs/without-the-first")
    for machine in (first, second, third):
        restart(machine, old, processes)
    until_voters(first, "shop-1", "shop-2", "shop-3")
    until_writes(web, "jobs/after-the-return")
    check(run(web, "kv", "get", "jobs/before").returncode == 0, "the mesh works with the old servers again")


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="outrigger-") as folder, echo_app() as app, contextlib.ExitStack() as processes:
        upgrade_and_return(Path(folder), app, processes)


if __name__ == "__main__":
    main()
