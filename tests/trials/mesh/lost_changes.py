"""Rules change, backups are restored, the only server returns to snapshots, disks fill up, and members restart or freeze, in an order
that a seed chooses. No sidecar serves a caller that it has seen denied, unless a later change allows it. After the command that
`status` names, all agree with the server. Needs root: a full disk is a tmpfs in a mount namespace.

    run.py lost_changes --quick
    run.py lost_changes --seed 7 --steps 200"""

import argparse
import contextlib
import json
import os
import random
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

from harness.backups import RECIPIENT, key_file
from harness.checks import check, check_quietly, wait_for
from harness.cluster import Disk
from harness.joined import Joined
from harness.needs import need_root, need_tools
from harness.processes import end, go_on, kill, stop
from harness.programs import echo_app, outrigger_binary, this_program

IN_NAMESPACE = "OUTRIGGER_TRIAL_IN_NAMESPACE"
DISK_MIB = 4
# A source and a destination. Members hand back the rules of their own service; only the operator writes those for `*`.
Pair = tuple[str, str]
PAIRS: list[Pair] = [("web", "shop"), ("web", "pay"), ("batch", "shop"), ("crawler", "*")]
TAKE_OVER, ACCEPT = "outrigger state revert before-restore", "outrigger state revert restored"


def command(machine: Joined, *arguments: object) -> subprocess.CompletedProcess[str]:
    variables = os.environ | {"OUTRIGGER_DIR": str(machine.folder), "OUTRIGGER_ADMIN": machine.admin}
    return machine.host.run(outrigger_binary(), *arguments, env=variables, timeout=120)


def rules(machine: Joined) -> dict[Pair, str] | None:
    """The action of each rule that `intentions ls` lists there; `None` if the sidecar does not answer."""
    listed = machine.get("/v1/intentions")
    return listed and {(item["source"], item["destination"]): item["action"] for item in listed["items"]}


def conditions(machine: Joined) -> set[str]:
    return {condition["name"] for condition in (machine.get("/v1/status") or {}).get("conditions", [])}


class World:
    """One server, two instances of `shop`, one of `pay`, and their caller `web`."""

    def __init__(self, folder: Path, app: str, processes: contextlib.ExitStack, seed: int) -> None:
        self.folder = folder
        self.processes = processes
        self.chance = random.Random(seed)
        self.server = Joined(folder, "server", ["init"])
        self.edit(self.server, lambda text: text.replace("  mode: server\n", f"  mode: server\n  backup_recipients: [{RECIPIENT}]\n"))
        self.start(self.server)
        self.server.wait_until_ready()

        self.members = [self.server.invite(name, name.split("-")[0], app) for name in ("shop-1", "shop-2", "pay-1")]
        self.web = self.server.invite("web-1", "web", app)
        self.disks: dict[Joined, Disk] = {}
        for member in self.members:
            # Only the data of the mesh is on the small disk, so the log can still be written.
            data = member.folder / "mesh"
            data.mkdir(exist_ok=True)
            joined = data.rename(member.folder / "mesh-as-joined")
            self.disks[member] = Disk(data, DISK_MIB)
            processes.callback(self.disks[member].remove)
            shutil.copytree(joined, data, dirs_exist_ok=True)
        for member in (*self.members, self.web):
            self.edit(member, lambda text: text + "workers: 1\nshutdown: { grace: 0s }\n")
            self.start(member)
        for member in (*self.members, self.web):
            member.wait_until_ready()

        self.full: list[Joined] = []
        self.frozen: list[Joined] = []
        self.backups: list[Path] = []
        self.snapshots: list[Path] = []
        # The rules that each member has seen deny, without a later change that allows.
        self.denied: dict[Joined, set[Pair]] = {member: set() for member in self.members}

    @staticmethod
    def edit(machine: Joined, change: Callable[[str], str]) -> None:
        machine.config.write_text(change(machine.config.read_text()))

    def start(self, machine: Joined) -> None:
        machine.start(self.processes)
        machine.wait_until_it_runs()

    def running(self) -> list[Joined]:
        return [member for member in self.members if member not in self.frozen]

    def insist(self, *arguments: object) -> None:
        attempts: list[subprocess.CompletedProcess[str]] = []

        def succeeds() -> bool:
            attempts.append(command(self.server, *arguments))
            return attempts[-1].returncode == 0

        wait_for(succeeds, " ".join(map(str, arguments)), detail=lambda: attempts[-1], pause=0.5)

    def set_rule(self, pair: Pair, action: str) -> None:
        print(f"note: {action} {pair[0]} to {pair[1]}", flush=True)
        if action == "allow":
            for denied in self.denied.values():
                denied.discard(pair)

        # Each text is new, so that each command writes.
        rule = {"source": pair[0], "destination": pair[1], "action": action}
        text = f"# {self.chance.random()}\n{json.dumps(rule)}"
        self.insist("kv", "put", f"intentions/{pair[0]}-{pair[1].replace('*', 'all')}", text)

        for member in self.running():
            wait_for(lambda member=member: (rules(member) or {}).get(pair) == action, f"{member.name} applies it", detail=member.log.read_text)
            if action == "deny":
                self.denied[member].add(pair)

    def check_safety(self) -> None:
        for member in self.running():
            # A sidecar that waits for its rules serves nobody.
            if member.host.ask(member.admin, "/readyz")[0] == 200:
                applied = rules(member) or {}
                allowed = [pair for pair in self.denied[member] if applied.get(pair) != "deny"]
                check_quietly(not allowed, f"{member.name} still denies {allowed}", member.log.read_text())

        for service in ("shop", "pay"):
            instances = [member for member in self.members if member.name.startswith(service)]
            if all(("web", service) in self.denied[member] and member not in self.frozen for member in instances):
                statuses = [self.web.call(service)[0] for _ in range(2 * len(instances))]
                check_quietly(200 not in statuses, f"{service} does not serve web", statuses)

    # ---- the steps

    def change(self) -> None:
        self.set_rule(self.chance.choice(PAIRS), self.chance.choice(["allow", "deny"]))

    def back_up(self) -> None:
        self.backups.append(self.folder / f"backup-{len(self.backups)}")
        self.insist("raft", "snapshot", "save", self.backups[-1])

    def restore(self) -> None:
        kill(self.server.child)
        shutil.rmtree(self.server.folder)
        self.server.output_of("raft", "snapshot", "restore", self.chance.choice(self.backups), "--recovery-key", key_file(self.folder))
        self.start_server()

        # Members follow no server of an earlier epoch.
        self.snapshots.clear()
        self.take_snapshot()

    def take_snapshot(self) -> None:
        self.snapshots.append(Path(tempfile.mkdtemp(dir=self.folder)) / "server")
        stop(self.server.child)
        shutil.copytree(self.server.folder, self.snapshots[-1], symlinks=True, ignore=shutil.ignore_patterns("*.sock"))
        go_on(self.server.child)

    def return_to_snapshot(self) -> None:
        del self.snapshots[self.chance.randrange(len(self.snapshots)) + 1:]
        kill(self.server.child)
        shutil.rmtree(self.server.folder)
        shutil.copytree(self.snapshots[-1], self.server.folder, symlinks=True)
        self.start_server()

    def start_server(self) -> None:
        """Writes at once, so that the store uses revisions again before the members notice."""
        self.start(self.server)
        for _ in range(3):
            self.insist("kv", "put", "colour", "red")
        # Once a member has a later change, it has read the store that went back.
        self.set_rule((f"probe{self.chance.randrange(10**6)}", "*"), "deny")

    def fill_or_free_a_disk(self) -> None:
        member = self.chance.choice(self.members)
        if member in self.full:
            self.full.remove(member)
            self.disks[member].free()
        else:
            self.full.append(member)
            self.disks[member].fill()

    def restart(self) -> None:
        member = self.chance.choice(self.running())
        end(member.child)
        self.start(member)

    def freeze_or_thaw(self) -> None:
        if self.frozen:
            go_on(self.frozen.pop().child)
        else:
            self.frozen.append(self.chance.choice(self.members))
            stop(self.frozen[0].child)

    def settle(self, remedy: str) -> None:
        """Ends all faults, and runs one of the two commands."""
        if self.frozen:
            self.freeze_or_thaw()
        while self.full:
            self.disks[self.full.pop()].free()

        def all_answer() -> bool:
            done = command(self.server, *remedy.split()[1:], "--dry-run", "--force", "-o", "json")
            return done.returncode == 0 and not json.loads(done.stdout)["before_restore"]["unanswered"]

        wait_for(all_answer, "all members answer", pause=0.5)
        if any(rules(member) != rules(self.server) for member in self.members):
            wait_for(lambda: remedy in self.told() or self.agree(), f"`status --all` names `{remedy}`", detail=self.told, pause=0.5)

        self.insist(*remedy.split()[1:])
        wait_for(self.agree, "all agree with the server", detail=lambda: [rules(member) for member in (self.server, *self.members)])
        wait_for(lambda: "state revert" not in self.told(), "`status --all` names no loss", detail=self.told, pause=0.5)
        for member in self.members:
            member.wait_until_ready()
        if remedy == TAKE_OVER:
            self.check_safety()

        listed = rules(self.server) or {}
        self.denied = {member: {pair for pair, action in listed.items() if action == "deny"} for member in self.members}
        check(True, f"after `{remedy}`, all agree with `intentions ls`")

    def agree(self) -> bool:
        return all(rules(member) == rules(self.server) for member in (*self.members, self.web))

    def told(self) -> str:
        return " ".join(command(self.server, "status", "--all").stdout.split())


def full_disk(world: World) -> None:
    """A denial arrives while the disk is full, and the member later starts while no server runs."""
    pay = world.members[-1]
    for is_freed in (True, False):
        world.set_rule(("web", "pay"), "allow")
        wait_for(lambda: world.web.call("pay")[0] == 200, "pay serves web")
        wait_for(lambda: "files-unsaved" not in conditions(pay), "pay has saved that")
        world.disks[pay].fill()
        world.set_rule(("web", "pay"), "deny")
        wait_for(lambda: "files-unsaved" in conditions(pay), "pay reports `files-unsaved`")
        if is_freed:
            world.disks[pay].free()
            wait_for(lambda: "files-unsaved" not in conditions(pay), "pay saves its files without another change")

        kill(world.server.child)
        kill(pay.child)
        world.start(pay)
        if is_freed:
            wait_for(lambda: world.web.call("pay")[0] == 403, "pay denies web from its copy", detail=pay.log.read_text)
        else:
            wait_for(lambda: "could not be saved" in pay.log.read_text(), "pay knows that its copy is outdated")
            statuses = [world.web.call("pay")[0] for _ in range(3)]
            check_quietly(200 not in statuses and "rules-awaited" in conditions(pay), "pay waits for the store", statuses)
            world.disks[pay].free()

        world.start(world.server)
        pay.wait_until_ready()
        check(True, f"a denial survives a restart without a server, with a disk that is {'free again' if is_freed else 'still full'}")


def wander(world: World, steps: int, remedy: str) -> None:
    choices = [world.change] * 6 + [world.back_up, world.take_snapshot, world.restore, world.return_to_snapshot,
                                    world.fill_or_free_a_disk, world.restart, world.freeze_or_thaw]
    # Each round loses something.
    for step in [*world.chance.choices(choices, k=steps), world.change, world.chance.choice([world.restore, world.return_to_snapshot])]:
        print(f"note: {step.__name__}", flush=True)
        step()
        world.check_safety()
    check(True, f"no sidecar has served a denied caller in {steps} steps")
    world.settle(remedy)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--quick", action="store_true")
    options.add_argument("--seed", type=int, default=1)
    options.add_argument("--steps", type=int, help="in each of two rounds; default: 100, or 15 with --quick")
    args = options.parse_args()
    need_root("a full disk, in a mount namespace")
    need_tools("unshare")
    if IN_NAMESPACE not in os.environ:
        os.environ[IN_NAMESPACE] = "1"
        os.execvp("unshare", ["unshare", "--mount", "--propagation", "private", *this_program()])

    print(f"-- seed {args.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="outrigger-") as folder, echo_app() as app, contextlib.ExitStack() as processes:
        world = World(Path(folder), app, processes, args.seed)
        for pair in PAIRS:
            world.set_rule(pair, "allow")
        world.back_up()
        world.take_snapshot()

        full_disk(world)
        for remedy in (TAKE_OVER, ACCEPT):
            wander(world, args.steps or (15 if args.quick else 100), remedy)


if __name__ == "__main__":
    main()
