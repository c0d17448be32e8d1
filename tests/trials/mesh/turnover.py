"""Members come and go, in a mesh with three servers.

    run.py turnover churn [--members 60]
    run.py turnover kinds

churn   Disposable members join and are killed, 20 at a time, while the root is rotated. Then nothing of them may be left: the store,
        the record of trust, the targets and the metrics are no larger than after the first tenth. It waits twice until they are forgotten.
kinds   A lasting machine that stops is reported, and one that restarts is not. A disposable member restarts, and returns after it was
        cut off, but its files are worthless once it is forgotten. An invitation is converted, with the machines of release 0.5.

Each takes ten minutes or more."""

import argparse
import contextlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from harness.checks import check, check_quietly, measured, wait_for
from harness.hosts import LOCAL, release_ports
from harness.joined import METRICS, Joined
from harness.processes import end, go_on, kill, stop
from harness.programs import echo_app, outrigger_binary
from harness.releases import RELEASE_0_5, release

AT_ONCE = 20
# Only a broken program reaches them.
PATIENCE, FORGETTING = 120, 600
FIRST_CERTIFICATE_SECONDS, REMOVAL_SECONDS = 600, 25
# The record of trust keeps each root, with the signature of its predecessor.
ROOT_BYTES = 1500


class Site:
    """Three servers, and a lasting caller."""

    def __init__(self, folder: Path, processes: contextlib.ExitStack, program: str = "") -> None:
        self.processes, self.app = processes, processes.enter_context(echo_app())
        self.server = self.start(Joined(folder, "s1", ["init"], program=program))
        others = [Joined(folder, name, self.server.invitation("--server"), 200, program=program) for name in ("s2", "s3")]
        self.servers = [self.server, *map(self.start, others)]
        self.caller = self.start(self.server.admit("edge", self.server.invitation("edge"), self.app, program=program))
        self.server.allow("*", "*")

    def start(self, member: Joined) -> Joined:
        member.start(self.processes)
        member.wait_until_ready()
        return member

    def add(self, name: str, invitation: list[str], program: str = "") -> Joined:
        return self.start(self.server.admit(name, invitation, self.app, program=program))

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        variables = os.environ | {"OUTRIGGER_DIR": str(self.server.folder), "OUTRIGGER_ADMIN": self.server.admin}
        return LOCAL.run(self.server.program, *arguments, env=variables, timeout=PATIENCE)

    def json(self, *arguments: object) -> Any:
        done = self.run(*arguments, "-o", "json")
        check_quietly(done.stdout, f"outrigger {arguments[0]} answers", done.stderr)
        return json.loads(done.stdout)

    def invitation(self, service: str) -> list[str]:
        words = self.server.output_of("invite", service, "--disposable", "--ttl", "90d").split()
        return words[words.index("join"):]

    def causes(self) -> list[tuple[str, list[str]]]:
        return [(cause["condition"], cause["nodes"]) for cause in self.json("status", "--all")["causes"]]

    def absent(self) -> set[str]:
        return {one["subject"] for one in self.server.get("/v1/status")["conditions"] if one["name"] == "member-absent"}

    def targets(self, member: Joined) -> set[str]:
        return {target["labels"]["node"] for target in member.get("/v1/members/targets") or []}

    def entries(self) -> dict[str, str]:
        return {item["key"]: item.get("value") or "" for item in self.json("kv", "ls", "outrigger/")["items"]}

    def knows(self, name: str) -> list[str]:
        """Returns where a member whose name begins so still occurs."""
        places = {f"members of {one.name}": json.dumps(one.get("/v1/members")) for one in [*self.servers, self.caller]}
        places |= {f"targets of {one.name}": json.dumps(one.get("/v1/members/targets")) for one in [*self.servers, self.caller]}
        return [place for place, text in (places | self.entries()).items() if f'"{name}' in text]

    def stored(self, unit: str) -> int:
        """Returns the `keys` or `bytes` in the store. They include the records of the authority, which no command lists."""
        return int(float(re.findall(rf"^outrigger_store_{unit} (.*)", metrics(self.server), re.MULTILINE)[0]))

    def wait_until_forgotten(self, name: str) -> None:
        began = time.monotonic()
        wait_for(lambda: not self.knows(name), f"the mesh forgets {name}", FORGETTING, lambda: self.knows(name)[:9], pause=5)
        # The leader removes their records within this time.
        time.sleep(REMOVAL_SECONDS)
        check(True, f"the mesh has forgotten {name} after {time.monotonic() - began:.0f} s")

    def sizes(self) -> dict[str, int]:
        series = {one.name: [line for line in metrics(one).splitlines() if line[:1] != "#"] for one in (self.server, self.caller)}
        return {"keys in the store": self.stored("keys"), "bytes in the store": self.stored("bytes"),
                "bytes of the record of trust": (self.server.folder / "identity/trust.json").stat().st_size,
                "targets": len(self.targets(self.server))} | {f"series of {name}": len(lines) for name, lines in series.items()}


def metrics(member: Joined) -> str:
    return LOCAL.ask(f"127.0.0.1:{member.ports[METRICS]}", "/metrics")[1]


def reported(member: Joined) -> list[str]:
    """The conditions on which the shipped alerts fire."""
    return re.findall(r'^outrigger_condition\{(.*severity="(?:error|warning)".*)\} [1-9]', metrics(member), re.MULTILINE)


def rotation(site: Site) -> Iterator[None]:
    """Takes the three steps, each as soon as the command accepts it."""
    for step in ("trust", "reissue", "drop"):
        yield
        wait_for(lambda: site.run("ca", "rotate", "--yes").returncode == 0, f"the step {step} is taken", PATIENCE,
                 lambda: site.run("ca", "rotate").stdout, pause=1)
    check(len(site.json("ca", "status")["roots"]) == 1, "the root is rotated without --force")


def churn(site: Site, count: int) -> None:
    invitation, steps = site.invitation("web"), rotation(site)
    # The service must not lose all instances, which would be a problem.
    site.add("base", site.server.invitation("web"))

    def waves(first: int, last: int, during: Callable[[], object]) -> None:
        for begin in range(first, last, AT_ONCE):
            with ThreadPoolExecutor(AT_ONCE) as threads:
                wave = list(threads.map(lambda number: site.add(f"spot-{number}", invitation), range(begin, begin + AT_ONCE)))
            check_quietly(all(site.caller.call("web")[0] == 200 for _ in range(AT_ONCE)), "the service answers")
            during()
            for member in wave:
                kill(member.child)
                shutil.rmtree(member.folder)
                release_ports(member.ports.values())

    first = max(AT_ONCE, count // 10 // AT_ONCE * AT_ONCE)
    waves(0, first, lambda: None)
    site.wait_until_forgotten("spot-")
    before = site.sizes()
    waves(first, count, lambda: next(steps, None))
    list(steps)
    site.wait_until_forgotten("spot-")
    wait_for(lambda: not site.causes(), "`status --all` is clean", PATIENCE, site.causes, pause=2)
    conditions = [reported(one) for one in [*site.servers, site.caller]]
    check(not any(conditions), "no sidecar reports a condition", conditions)
    for what, size in site.sizes().items():
        measured(f"{what}: {before[what]} after {first} members, {size} after {count}")
        allowance = ROOT_BYTES if what.endswith("trust") else 0
        check(size <= 1.1 * before[what] + allowance, f"the {what} have not grown with the members")


def upgrade(site: Site) -> None:
    for member in [*site.servers, site.caller]:
        if member is site.servers[1]:
            done = site.run("invite", "web", "--disposable")
            check(done.returncode == 7 and "upgrade" in done.stderr, "a disposable invitation waits for all servers", done.stderr)
        end(member.child)
        member.program = outrigger_binary()
        site.start(member)


def conversion(site: Site) -> None:
    """Begins with a mesh of release 0.5."""
    invitation, last = site.server.invitation("old", 9), site.server.program
    group = [site.add(f"old-{number}", invitation, last) for number in range(3)]
    single = site.add("single", site.server.invitation("old"), last)
    wait_for(lambda: len([key for key in site.entries() if "/machines/" in key]) == 8, "all are on the list", PATIENCE)
    for member in (group[0], single):
        kill(member.child)
    upgrade(site)
    wait_for(lambda: site.absent() == {"old-0", "single"}, "two machines are absent", PATIENCE, site.absent)
    check("--make-disposable" in site.run("status").stdout, "the warning names the command", site.run("status").stdout)
    done = site.run("invite", "--make-disposable", invitation[-1], "--earlier", "old-*")
    check(done.returncode == 0 and "3 machines" in done.stdout and "single" in done.stderr, "it converts the group", done)
    wait_for(lambda: site.absent() == {"single"}, "only the lasting machine is absent", PATIENCE, site.absent)
    check(site.caller.call("old")[0] == 200, "a converted machine of release 0.5 goes on serving")
    check(site.run("members", "remove", "single").returncode == 0, "the lasting machine is removed")
    kill(group[1].child)


def kinds(site: Site) -> None:
    conversion(site)
    invitation = site.invitation("web")
    stopped, restarted = (site.add(name, site.server.invitation("cart")) for name in ("stopped", "restarted"))
    task, cut_off, rebooted = (site.add(name, invitation) for name in ("task", "cut-off", "rebooted"))
    joined = time.monotonic()
    wait_for(lambda: {"stopped", "task", "cut-off"} <= site.targets(site.server), "all are targets", PATIENCE)
    time.sleep(5)
    for member in (stopped, restarted, task):
        end(member.child)
    stop(cut_off.child)
    time.sleep(60)
    check(not site.absent(), "machines that have stopped a minute ago are not reported", site.absent())
    site.start(restarted)
    wait_for(lambda: site.absent() == {"stopped"}, "the one that stays away is", FORGETTING, site.absent, pause=2)
    wait_for(lambda: any("member-absent" in one for one in reported(site.server)), "it alerts", PATIENCE, lambda: reported(site.server))
    check("stopped" in site.targets(site.server), "it stays a target")
    site.wait_until_forgotten("task")
    site.wait_until_forgotten("cut-off")
    renewals = cut_off.log.read_text().count("certificate renewed")
    go_on(cut_off.child)
    wait_for(lambda: cut_off.log.read_text().count("certificate renewed") > renewals and "cut-off" in site.targets(site.server),
             "a member that was cut off returns, and registers again", PATIENCE)
    time.sleep(max(0, joined + FIRST_CERTIFICATE_SECONDS + 1 - time.monotonic()))
    task.start(site.processes)
    wait_for(lambda: "was a disposable member" in task.log.read_text(), "the files of the task get no certificate", PATIENCE,
             task.log.read_text)
    check(task.call("cart")[0] != 200, "they cannot call")
    for member in (rebooted, cut_off):
        kill(member.child)
        site.start(member)
        wait_for(lambda: member.call("cart")[0] == 200, f"{member.name} calls after a crash of its sidecar", PATIENCE)
    check(site.absent() == {"stopped"}, "nobody else is missed", site.absent())
    # The member that was cut off has repeated old news of the task.
    site.wait_until_forgotten("task")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=["churn", "kinds"])
    parser.add_argument("--members", type=int, default=60)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as processes:
        try:
            if options.case == "churn":
                churn(Site(Path(folder), processes), options.members)
            else:
                kinds(Site(Path(folder), processes, str(release(RELEASE_0_5))))
        except SystemExit:
            for log in sorted(Path(folder).glob("*/log"))[:16]:
                print(f"--- {log.parent.name}", *log.read_text().splitlines()[-15:], sep="\n")
            raise


if __name__ == "__main__":
    main()
