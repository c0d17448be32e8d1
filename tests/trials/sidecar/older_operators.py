"""Operators in a mesh with sidecars of release 0.5: those are named, get the token only on request, and neither drop an operator
from the record of trust nor keep exchanging it. A server that goes back to release 0.5 signs new versions, and loses no end."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

from harness.checks import check, wait_for
from harness.joined import Joined
from harness.processes import end
from harness.programs import echo_app, outrigger_binary
from harness.releases import RELEASE_0_5, release

SECONDS = 60


def run(at: Joined, *arguments: object, token: Path | None = None, program: str = "") -> subprocess.CompletedProcess[str]:
    """Runs a command with the files of a machine; by default one of this release."""
    variables = {"OUTRIGGER_DIR": str(at.folder), "OUTRIGGER_ADMIN": at.admin, "XDG_CONFIG_HOME": str(at.folder),
                 "OUTRIGGER_TOKEN_FILE": str(token)}
    given = {name: value for name, value in variables.items() if token or name != "OUTRIGGER_TOKEN_FILE"}
    return at.host.run(program or outrigger_binary(), *arguments, timeout=SECONDS, env=os.environ | given)


def add(server: Joined, name: str) -> tuple[Path, subprocess.CompletedProcess[str]]:
    token = server.folder.parent / f"{name}.token"
    key = run(server, "token", "new", "--token-file", token).stdout.split('"')[1]
    return token, run(server, "operators", "add", name, key, "--role", "admin")


def restart(machine: Joined, program: str, processes: contextlib.ExitStack) -> None:
    end(machine.child)
    machine.program = program
    machine.start(processes)
    machine.wait_until_it_runs()


def versions(machine: Joined) -> list[str]:
    return [version["record"] for version in json.loads((machine.folder / "identity/trust.json").read_text())["versions"]]


def until_all_alive(machine: Joined, count: int) -> None:
    def alive() -> int:
        return sum(member["state"] == "alive" for member in (machine.get("/v1/members") or {}).get("items", []))
    wait_for(lambda: alive() == count, f"{machine.name} knows {count} members", SECONDS)


def mixed(server: Joined, old: Joined, new: Joined) -> Path:
    """Returns the token of an operator who is ended by then, as `initial` is."""
    first, rule = server.folder / "operator.token", ("intentions", "allow", "new", "--to", "old")
    done = run(old, "kv", "put", "outrigger/machines/a", "{}", token=first)
    check(done.returncode == 6 and "--send-token" in done.stderr, "an older sidecar does not get the token unasked", done)
    check(run(old, *rule, "--send-token", token=first).returncode == 0, "  but on request")
    done = run(new, "kv", "put", "outrigger/machines/a", "{}", token=first, program=old.program)
    check(done.returncode == 0, "the older command works at a new sidecar", done)
    eve, done = add(server, "eve")
    check(done.returncode == 8 and "old-0: it is of release 0.5" in done.stdout, "an addition names the older sidecar", done)
    ada, _ = add(server, "ada")
    done = run(server, "operators", "end", "eve")
    check(done.returncode == 0 and "`initial`: old-0" in done.stdout, "an end says which sidecars still accept the token", done)
    done = run(server, "operators", "end", "initial", token=ada)
    check(done.returncode == 8 and "not enforced by old-0" in done.stderr, "  and fails for that token", done)
    done = run(old, "kv", "put", "outrigger/machines/b", "{}", token=first, program=old.program)
    check(done.returncode == 6, "the new server refuses it, also from the older sidecar", done)
    return eve


def trial(folder: Path, last: str, app: str, processes: contextlib.ExitStack) -> None:
    server = Joined(folder, "server", ["init"])
    server.start(processes)
    server.wait_until_ready()
    old = server.admit("old-0", server.invitation("old"), app, program=last)
    new, away, gone = (server.invite(f"{name}-0", name, app) for name in ("new", "away", "gone"))
    for member in (old, new, away, gone):
        member.start(processes)
        member.wait_until_ready()
    for machine in (server, new, away):
        until_all_alive(machine, 5)
    wait_for(lambda: (away.folder / "mesh/members").read_text().count("127.0.0.1") >= 4, "away-0 remembers them", SECONDS)
    end(away.child)
    eve = mixed(server, old, new)
    done = run(server, "members", "remove", "gone-0", token=folder / "ada.token")
    check(done.returncode == 0, "a named operator removes a machine", done)
    end(gone.child)
    wait_for(lambda: [key["sealers"] for key in old.get("/v1/keyring")["items"]] == [3], "old-0 takes the new gossip key", SECONDS)

    restart(server, last, processes)
    before = versions(server)
    invitation = server.invitation("any")[-1].split(".")[1]
    server.output_of("invite", "--revoke", invitation)
    wait_for(lambda: versions(server) != before and versions(server) == versions(old) == versions(new),
             "all have the version that release 0.5 has signed", SECONDS)
    check(len(versions(new)) == 1 and versions(new)[0].count("the operator eve ") == 2, "  and it has the end", versions(new))
    done = run(new, "kv", "put", "outrigger/machines/c", "{}", token=folder / "ada.token")
    check(done.returncode == 6 and "--send-token" in done.stderr, "a change that an older server refuses says why", done)
    updates = old.log.read_text().count("record of trust updated")
    time.sleep(3)
    check(old.log.read_text().count("record of trust updated") == updates, "the record has come to rest")

    end(new.child)
    away.start(processes)
    wait_for(lambda: "`eve` was ended" in run(away, "status", token=eve).stderr, "a member learns it from older ones", SECONDS)
    restart(server, outrigger_binary(), processes)
    check("`initial` was ended" in run(server, "status", token=server.folder / "operator.token").stderr,
          "after the second upgrade, the first token is still ended")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, echo_app() as app, contextlib.ExitStack() as processes:
        trial(Path(folder), str(release(RELEASE_0_5)), app, processes)


if __name__ == "__main__":
    main()
