"""`status` gives the true cause in a mesh of `init` and `join`: when most members are killed, when a service has no instance, when
one clock is wrong, and when months pass until an invitation, the time to return and the root run out. Needs libfaketime."""

import contextlib
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from harness.checks import check, wait_for
from harness.joined import METRICS, Joined
from harness.needs import skip
from harness.processes import kill
from harness.programs import echo_app, outrigger_binary
from harness.testnet import faketime_library

HOUR, DAY = 3600, 86_400
PATIENCE_SECONDS, PAUSE_SECONDS = 90, 0.5


class World:
    """One server and its members. Each machine has a clock of its own."""

    def __init__(self, folder: Path, app: str, processes: contextlib.ExitStack) -> None:
        self.folder, self.app, self.processes, self.offset = folder, app, processes, 0
        self.server = self.add("s1", ["init"])

    def program(self, name: str) -> str:
        """Writes a script that runs the binary with the clock of this machine."""
        self.set_clock(name, 0)
        script = self.folder / f"{name}.sh"
        script.write_text(f"#!/bin/sh\nexec env LD_PRELOAD={faketime_library()} FAKETIME_TIMESTAMP_FILE={self.folder}/{name}.clock "
                          f'FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1 {outrigger_binary()} "$@"\n')
        script.chmod(0o700)
        return str(script)

    def set_clock(self, name: str, error: int) -> None:
        fresh = self.folder / "clock"
        fresh.write_text(f"{self.offset + error:+d}")
        fresh.rename(self.folder / f"{name}.clock")

    def go_to_day(self, day: int) -> None:
        self.offset = day * DAY
        for clock in list(self.folder.glob("*.clock")):
            self.set_clock(clock.stem, 0)

    def add(self, name: str, command: list[str]) -> Joined:
        machine = Joined(self.folder, name, command, 100 if command == ["init"] else 200, program=self.program(name))
        machine.config.write_text(machine.config.read_text() + "workers: 1\nshutdown: { grace: 0s }\n")
        machine.start(self.processes)
        machine.wait_until_ready()
        return machine

    def invite(self, *options: str) -> list[str]:
        words = self.server.output_of("invite", *options).split()
        return [*words[words.index("join"):], "--app", self.app]

    def restart(self, machine: Joined) -> None:
        stop(machine)
        machine.start(self.processes)
        machine.wait_until_it_runs()


def stop(machine: Joined) -> None:
    machine.child.terminate()
    machine.child.wait(PATIENCE_SECONDS)


def command(machine: Joined, *arguments: str) -> str:
    """Returns all that the command prints, in one line."""
    variables = os.environ | {"OUTRIGGER_DIR": str(machine.folder), "OUTRIGGER_ADMIN": machine.admin}
    done = subprocess.run([machine.program, *arguments], env=variables, capture_output=True, text=True, check=False, timeout=60)
    return " ".join((done.stdout + done.stderr).split())


def until_says(machine: Joined, arguments: str, *facts: str) -> None:
    def text() -> str:
        return command(machine, *arguments.split())

    def has_all() -> bool:
        printed = text()
        return all(fact in printed for fact in facts)

    wait_for(has_all, f"`{arguments}` on {machine.name} says {facts}", PATIENCE_SECONDS, text, PAUSE_SECONDS)
    check(True, f"`{arguments}` on {machine.name} says {facts}")


def until_causes(world: World, *expected: str) -> None:
    def problems() -> list[str]:
        causes = json.loads(command(world.server, "status", "--all", "-o", "json"))["causes"]
        return sorted(cause["condition"] for cause in causes if cause["severity"] != "note")

    wait_for(lambda: problems() == sorted(expected), f"the causes are {expected}", PATIENCE_SECONDS,
             lambda: command(world.server, "status", "--all"), PAUSE_SECONDS)
    check(True, f"the causes are {expected}")


def metric(machine: Joined, series: str) -> float:
    lines = machine.host.ask(f"127.0.0.1:{machine.ports[METRICS]}", "/metrics")[1].splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(series))


def until_expiring(world: World, kind: str) -> None:
    series = f'outrigger_expiring_timestamp_seconds{{kind="{kind}"}}'
    wait_for(lambda: metric(world.server, series) > 0, f"the alert sees the {kind}", PATIENCE_SECONDS)


def most_die(world: World, web: Joined) -> None:
    world.server.allow("web", "task")
    for wave in range(2):
        invitation = world.invite("task", "--uses", "5")
        tasks = [world.add(f"task-{wave}-{number}", invitation) for number in range(5)]
        wait_for(lambda: web.call("task")[0] == 200, "the tasks are called", PATIENCE_SECONDS)
        for task in tasks:
            kill(task.child)
        for survivor in (world.server, web):
            wait_for(lambda one=survivor: one.get("/v1/status")["members"]["dead"] == 5, "all are dead", PATIENCE_SECONDS)
            check("mesh-cut-off" not in command(survivor, "status") and "at once" not in survivor.log.read_text(),
                  f"{survivor.name} is not cut off")
        check(web.call("task")[0] == 503, "the dead get no requests")
        until_says(web, "status", "`task` has no endpoints")
        for task in tasks:
            command(world.server, "members", "remove", task.name)
    check(web.call("task")[0] == 503, "the service is called after the mesh has forgotten it")
    until_causes(world, "service-unknown")
    world.restart(web)
    wait_for(lambda: web.call("task") and metric(web, "outrigger_missing_services") == 1, "a new sidecar misses it too", PATIENCE_SECONDS)
    world.restart(web)
    until_causes(world)


def wrong_clocks(world: World, web: Joined) -> None:
    for error, words in ((2 * DAY, "2 days ahead"), (-HOUR, "1 hour behind"), (600, "10 minutes ahead")):
        world.set_clock(web.name, error)
        for is_restarted in (False, True):
            if is_restarted:
                world.restart(web)
            until_says(web, "status", f"the clock of this machine is {words}")
            until_says(world.server, "status", f"the clock of web-1 is {words}")
            until_says(world.server, "status --all", f"its clock is {words}")
            until_causes(world, "clock-wrong")
        world.set_clock(web.name, 0)
        until_causes(world)
    world.set_clock(world.server.name, HOUR)
    until_says(world.server, "status", "the clock of this machine is 1 hour ahead")
    until_says(web, "status", "the clock of s1 is 1 hour ahead")
    world.set_clock(world.server.name, 0)
    until_causes(world)


def months_pass(world: World, group: list[str], away: Joined, members: list[Joined]) -> None:
    wait_for(lambda: world.server.get(f"/v1/kv?key=outrigger/machines/{away.name}"), "the machine is listed", PATIENCE_SECONDS)
    kill(away.child)
    until_says(world.server, "status", "member-absent")
    world.go_to_day(65)
    until_causes(world, "invitation-expiring", "member-silent", "member-expiring")
    until_expiring(world, "invitation")
    until_expiring(world, "absent_machine")

    world.go_to_day(100)
    away.start(world.processes)
    until_causes(world, "invitation-expiring", "member-locked-out")
    until_says(world.server, "status", "web-2 of `web` runs, but is locked out", "renew_after_expiry", "outrigger invite web")
    until_says(away, "status", "renew_after_expiry", "outrigger invite")
    late = ["--node", "late", "--address", "127.0.0.1", "--port-offset", "200", "--dir", str(world.folder / "late")]
    until_says(away, " ".join([*group, *late]), "has expired")
    world.invite("web", "--uses", "500", "--ttl", "1y")
    until_causes(world, "member-locked-out")

    world.go_to_day(200)
    until_says(members[0], "status", "the servers refuse to renew it", "outrigger invite web")
    until_says(world.server, "status --all", "1 problem", "web-1 of `web` runs, but is locked out")
    for machine in (away, *members):
        machine.output_of(*world.invite("web"), "--node", machine.name, "--address", "127.0.0.1", "--port-offset", "200")
        world.restart(machine)
    until_causes(world)

    world.go_to_day(3650 - 170)
    until_says(world.server, "status", "the root certificate", "ca rotate")
    until_expiring(world, "root")


@contextlib.contextmanager
def new_world() -> Iterator[World]:
    with tempfile.TemporaryDirectory(prefix="outrigger-") as directory, echo_app() as app, contextlib.ExitStack() as processes:
        yield World(Path(directory), app, processes)


def main() -> None:
    if faketime_library() is None:
        skip("faketime", "not installed: libfaketime")
    with new_world() as world:
        group = world.invite("web", "--uses", "500", "--ttl", "90d")
        first, second = world.add("web-1", group), world.add("web-2", group)
        most_die(world, first)
        wrong_clocks(world, first)
        months_pass(world, group, second, [first])


if __name__ == "__main__":
    main()
