"""Three operators run the changing commands in a seeded order, at servers and at a member. The history has each change once, under
the right name, and so has a collector that follows it through a restart. A restore starts it anew."""

import argparse
import contextlib
import json
import os
import random
import re
import secrets
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from harness.checks import check, check_quietly, wait_for
from harness.joined import Joined
from harness.processes import kill
from harness.programs import echo_app, outrigger_binary

OPERATORS = ("ada", "grace", "linus")
PATIENCE_SECONDS = 60

# The key, what was done, and a word of the author.
Change = tuple[str, str, str]


class World:
    def __init__(self, folder: Path, app: str, processes: contextlib.ExitStack, seed: int) -> None:
        self.folder, self.app, self.processes, self.random = folder, app, processes, random.Random(seed)
        self.expected: list[Change] = []
        self.servers = [self.started(Joined(folder, "s1", ["init", "--recovery-key", str(folder / "recovery.key")]))]
        for name in OPERATORS:
            self.run(None, self.servers[0], "operators", "add", name, self.new_token(name), "--role", "admin")
            self.expected.append((f"operators/{name}", "added", "operator/initial"))
        for name in ("s2", "s3"):
            self.servers.append(self.started(self.join(name, "--server")))
        self.member = self.started(self.join("web-1", "web"))
        wait_for(lambda: len(self.servers[0].get("/v1/raft")["voters"]) == 3, "three servers vote", PATIENCE_SECONDS)

    def started(self, machine: Joined) -> Joined:
        machine.start(self.processes)
        machine.wait_until_ready()
        return machine

    def new_token(self, name: str) -> str:
        said = subprocess.run([outrigger_binary(), "token", "new", "--token-file", self.folder / name], capture_output=True,
                              text=True, check=True)
        return word(r"ed25519:\w+", said.stdout + said.stderr)

    def variables(self, who: str | None, at: Joined) -> dict[str, str]:
        token = {"OUTRIGGER_TOKEN_FILE": str(self.folder / who)} if who else {}
        return os.environ | {"OUTRIGGER_DIR": str(at.folder), "OUTRIGGER_ADMIN": at.admin} | token

    def attempt(self, who: str | None, at: Joined, *arguments: object) -> subprocess.CompletedProcess[str]:
        command = [outrigger_binary(), *map(str, arguments)]
        return subprocess.run(command, env=self.variables(who, at), capture_output=True, text=True, timeout=120, check=False)

    def run(self, who: str | None, at: Joined, *arguments: object) -> str:
        done = self.attempt(who, at, *arguments)
        check_quietly(done.returncode == 0, f"{who} runs {arguments[:2]} at {at.name}", done.stdout + done.stderr)
        return done.stdout + done.stderr

    def change(self, at: Joined, key: str | Callable[[str], str], action: str, *arguments: object) -> str:
        """Lets one of the operators run a command. Returns its output."""
        who = self.random.choice(OPERATORS)
        said = self.run(who, at, *arguments)
        self.expected.append((key if isinstance(key, str) else key(said), action, f"operator/{who}"))
        return said

    def server(self) -> Joined:
        return self.random.choice(self.servers)

    def anywhere(self) -> Joined:
        return self.random.choice([self.member, self.server()])

    def invite(self, *arguments: str) -> str:
        return self.change(self.server(), lambda said: f"invitations/{token_id(said)}", "added", "invite", *arguments)

    def join(self, name: str, what: str) -> Joined:
        said = self.invite(what)
        self.expected.append((f"members/{name}", "joined", f"invitation/{token_id(said)}"))
        return Joined(self.folder, name, [*word(r"join \S+ --token \S+", said).split(), *(["--app", self.app] * (what == "web"))], 200)

    def history(self) -> list[dict[str, Any]]:
        return list(reversed(json.loads(self.run("ada", self.member, "state", "log", "-n", 1000, "-o", "json"))["items"]))


def word(pattern: str, text: str) -> str:
    found = re.search(pattern, text)
    check_quietly(found is not None, f"the output has {pattern}", text)
    return found[0] if found else ""


def token_id(said: str) -> str:
    return word(r"(?<=ort1\.)\w+", said)


def rules(world: World) -> Iterator[object]:
    yield world.change(world.anywhere(), "intentions/shop/web", "put", "intentions", "allow", "shop", "--to", "web", "--force")
    yield world.change(world.anywhere(), "policies/web", "put", "policies", "set", "web", "timeout=7s")
    yield world.change(world.anywhere(), "intentions/shop/web", "delete", "intentions", "rm", "shop/web")


def invitations(world: World) -> Iterator[object]:
    yield (invitation := token_id(world.invite("batch", "--uses", "5")))
    yield world.change(world.server(), f"invitations/{invitation}", "changed", "invite", "--make-disposable", invitation)
    yield world.change(at := world.server(), f"invitations/{invitation}", "revoked", "invite", "--revoke", invitation)
    yield world.run("ada", at, "invite", "--revoke", invitation)
    said = world.change(world.server(), lambda said: f"invitations/{token_id(said)}", "added", "ca", "token", "create", "api")
    yield world.change(world.server(), f"invitations/{token_id(said)}", "revoked", "ca", "token", "rm", token_id(said))


def certificates(world: World) -> Iterator[object]:
    def key(said: str) -> str:
        return "certificates/" + word(r"(?<=issued )\w+", said)
    yield (issued := key(world.change(world.server(), key, "added", "ca", "issue", "cron", "--out", world.folder / "cron")))
    yield world.change(world.server(), issued, "revoked", "ca", "revoke", issued.split("/")[1])
    yield world.run("ada", world.server(), "ca", "revoke", issued.split("/")[1])
    yield world.change(world.server(), "roots/2", "rotated", "ca", "rotate", "--yes")


def machines(world: World) -> Iterator[object]:
    yield world.join("web-2", "web")
    yield world.run("ada", world.server(), "members", "remove", "web-2", "--dry-run")
    yield world.change(world.server(), "members/web-2", "removed", "members", "remove", "web-2", "--yes")
    # After the removal, which replaces all keys.
    (world.folder / "gossip.key").touch(mode=0o600)
    (world.folder / "gossip.key").write_text(secrets.token_hex(32))

    def key(said: str) -> str:
        return "gossip-keys/" + word(r"\b[0-9a-f]{8}\b", said)
    yield (new := key(world.change(world.member, key, "added", "keyring", "install", "--file", world.folder / "gossip.key")))
    yield world.change(world.anywhere(), new, "removed", "keyring", "rm", new.split("/")[1])


def operators(world: World) -> Iterator[object]:
    yield world.change(world.anywhere(), "operators/guest", "added", "operators", "add", "guest", world.new_token("guest"))
    check(world.attempt("guest", world.anywhere(), "raft", "transfer-leader").returncode == 6, "a reader changes nothing")
    yield world.change(world.anywhere(), "operators/guest", "revoked", "operators", "end", "guest")
    yield world.run("ada", world.anywhere(), "operators", "end", "guest")


def store(world: World) -> Iterator[object]:
    yield world.change(world.anywhere(), "leader", "changed", "raft", "transfer-leader")
    world.change(world.servers[0], "store", "exported", "raft", "snapshot", "save", world.folder / "backup")
    world.expected.append(("store", "saved", world.expected[-1][2]))
    yield True
    world.run("ada", world.servers[0], "kv", "put", "outrigger/events/s1", json.dumps([{"action": "removed", "key": "forged"}]))
    kill((stopped := world.servers[2]).child)
    world.change(stopped, lambda said: f"invitations/{token_id(said)}", "added", "invite", "late")
    yield world.started(stopped)
    kill(world.member.child)
    yield world.started(world.member)


def differences(items: list[dict[str, Any]], expected: list[Change]) -> list[object]:
    rest: list[object] = list(expected)
    unexpected: list[object] = []
    for item in items:
        found = [(item["key"], item.get("action", item["change"]), author) for author in item["author"].split()]
        match = next((one for one in found if one in rest), None)
        if match:
            rest.remove(match)
        else:
            unexpected.append(item)
    return rest + unexpected


def check_restore(world: World, followed: Callable[[], list[dict[str, Any]]]) -> None:
    for server in world.servers:
        kill(server.child)
    world.run("grace", first := world.servers[0], "raft", "snapshot", "restore", world.folder / "backup", "--accept-data-loss",
              "--recovery-key", world.folder / "recovery.key")
    world.started(first)
    wait_for(lambda: any(item.get("action") == "restored" for item in followed()), "the collector gets the restore", PATIENCE_SECONDS)
    # The member writes back what was changed for its service after the backup.
    history = [item for item in world.history() if not item["author"].startswith("hand-back")]
    check(not differences(history, [("store", "restored", "operator/grace")]), "which starts a new history", world.history())
    check("may be missing" in (world.folder / "warnings").read_text(), "the collector is told of the gap")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    with tempfile.TemporaryDirectory(prefix="outrigger-") as folder, echo_app() as app, contextlib.ExitStack() as processes:
        world = World(Path(folder), app, processes, parser.parse_args().seed)
        with (lines := world.folder / "lines").open("w") as output, (world.folder / "warnings").open("w") as warnings:
            follow = [outrigger_binary(), "state", "log", "--follow", "-o", "json"]
            collector = subprocess.Popen(follow, env=world.variables("ada", world.member), stdout=output, stderr=warnings,
                                         start_new_session=True)
        processes.callback(kill, collector)

        def followed() -> list[dict[str, Any]]:
            return [json.loads(line) for line in lines.read_text().splitlines(keepends=True) if line.endswith("\n")]
        stories = [story(world) for story in (rules, invitations, certificates, machines, operators, store)]
        while stories:
            if next(story := world.random.choice(stories), None) is None:
                stories.remove(story)
        wait_for(lambda: not differences(world.history(), world.expected), f"the history has each of {len(world.expected)} changes once",
                 PATIENCE_SECONDS, lambda: differences(world.history(), world.expected))
        wait_for(lambda: not differences(followed(), world.expected), "and so has the collector", PATIENCE_SECONDS,
                 lambda: differences(followed(), world.expected))
        audit = "".join(server.log.read_text() for server in world.servers)
        check(audit.count("change of the mesh") == sum("action" in item for item in followed()), "each event has one line in an audit log")
        check("ort1." not in lines.read_text() + audit, "no token is in either")
        check_restore(world, followed)


if __name__ == "__main__":
    main()
