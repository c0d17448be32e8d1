"""A mesh in which nothing is wrong: applications, sidecars and servers restart as the manual says, and a service grows and
shrinks, under calls with long polls and 404s. Neither `status --all` nor any `status` may report an error. Warnings and notes
are counted. Needs libfaketime.

    run.py healthy_life                 # each operation once
    run.py healthy_life --minutes 20"""

import argparse
import contextlib
import functools
import itertools
import json
import signal
import time
from collections import Counter
from pathlib import Path

from harness import processes
from harness.checks import check
from harness.network_mesh import OUTBOUND
from random_operations.life import joining
from random_operations.life.machine import Machine
from random_operations.life.promises import Promise
from random_operations.life.recovery import until_ready, until_store_is_whole
from random_operations.life.stage import run_in_world
from random_operations.life.status import diagnose, repeating, until_no_problems
from random_operations.life.world import World
from random_operations.members import EXIT_SECONDS
from random_operations.runs import rounds

NO_ERROR, CALLS_WORK = "a healthy mesh has no error", "no call fails"
LONG_POLL = "/delay/20000"
REST_SECONDS = 5


class Life:
    def __init__(self, world: World) -> None:
        self.world = world
        self.turns = itertools.count()
        self.seen: Counter[str] = Counter()
        self.examples: dict[str, str] = {}

    def instances(self, service: str) -> list[Machine]:
        return [machine for machine in self.world.model.members if machine.service == service]

    def call(self, caller: Machine, path: str, expected: int) -> None:
        """Without systemd, an application cannot call while its own sidecar restarts."""
        sidecar = caller.child
        if caller not in self.world.away:
            status, text = caller.host.ask(OUTBOUND, path, headers={"host": "shop"}, timeout=30)
            if status != expected and caller not in self.world.away and caller.child is sidecar:
                self.world.journal.report(CALLS_WORK, f"{caller} got {status} for {path}: {text}")
            self.world.journal.count(CALLS_WORK)

    def look(self) -> None:
        """Also asks sidecars that start or stop, which need not answer."""
        world = self.world
        machines = [machine for machine in world.existing() if machine.responds]
        asked = machines[next(self.turns) % len(machines)]
        was_steady, sidecar = asked in world.present(world.model.machines) and asked.ready(), asked.child
        found = diagnose(asked, "healthy")
        if not found.done.stdout and was_steady and asked not in world.away and asked.child is sidecar:
            world.journal.report(NO_ERROR, str(found))
        for cause in found.causes:
            self.record("status --all", cause["severity"], cause["condition"], f"{cause['nodes']}: {cause['text']}", found)
        for machine in machines:
            for one in json.loads(machine.run("status", "-o", "json").stdout or "{}").get("conditions", []):
                evidence = diagnose(machine, "own") if one["severity"] == "error" else None
                self.record("status", one["severity"], one["name"], f"{machine}: {one['text']}", evidence)
        world.journal.count(NO_ERROR)

    def record(self, command: str, severity: str, condition: str, text: str, evidence: object) -> None:
        key = f"{severity} {condition} in `{command}`"
        self.seen[key] += 1
        self.examples.setdefault(key, f"during {self.world.journal.steps[-1]}, {text}")
        if severity == "error":
            self.world.journal.report(NO_ERROR, f"{key}: {text}\n{evidence}")

    def stop(self, machine: Machine) -> None:
        self.world.journal.note(f"  stop {machine}")
        self.world.away, machine.is_on = [machine], False
        code = processes.end(machine.child, signal.SIGTERM, EXIT_SECONDS)
        self.world.journal.verify(Promise.STEERS, code == 0, f"{machine} exited with {code}")

    def restart(self, machine: Machine) -> None:
        self.stop(machine)
        self.world.switch_on(machine)
        until_ready(self.world, [machine])
        self.world.away = []

    def restart_applications(self) -> None:
        for machine in self.instances("shop"):
            self.world.insist(machine, "drain")
            processes.end(machine.apps[machine.host])
            self.world.journal.sleep(REST_SECONDS)
            machine.start_application()
            self.world.insist(machine, "drain", "--cancel")

    def restart_sidecars(self) -> None:
        for machine in self.world.model.members:
            self.restart(machine)

    def restart_servers(self) -> None:
        for machine in self.world.model.servers:
            self.restart(machine)
            until_store_is_whole(self.world)

    def scale_up_and_down(self) -> None:
        """Nobody removes the machine that goes."""
        joining.add(self.world, "shop")
        self.world.journal.sleep(REST_SECONDS)
        machine = self.world.chance.choice(self.instances("shop"))
        self.stop(machine)
        self.world.model.lose(machine)
        self.world.scrap(machine)

    def run(self, minutes: float) -> None:
        world = self.world
        joining.found(world, ("web", "web", "shop", "shop"))
        until_no_problems(world)
        operations = (self.restart_applications, self.restart_sidecars, self.restart_servers, self.scale_up_and_down)
        deadline = time.monotonic() + 60 * minutes
        first, second = self.instances("web")
        with contextlib.ExitStack() as stack:
            stack.callback(self.print_findings)
            # The second caller has nothing but long polls.
            for caller, path, status, pause in ((first, "/", 200, 0.2), (first, "/status/404", 404, 0.5),
                                                (second, LONG_POLL, 200, 0.1)):
                stack.enter_context(repeating(world, functools.partial(self.call, caller, path, status), pause))
            stack.enter_context(repeating(world, self.look))
            for number, operation in enumerate(rounds(operations, world.chance)):
                if number >= len(operations) and time.monotonic() > deadline:
                    break
                world.journal.step(operation.__name__)
                operation()
                world.journal.sleep(REST_SECONDS)
            until_no_problems(world)
        for promise in (NO_ERROR, CALLS_WORK):
            check(world.journal.checked[promise], f"{promise} ({world.journal.checked[promise]} times)")

    def print_findings(self) -> None:
        for key, count in self.seen.most_common():
            print(f"{count:6} {key}; first {self.examples[key]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=0, help="repeat the operations for so long")
    parser.add_argument("--seed", type=int, default=1, help="decides their order; default: 1")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs there, also if the trial passes")
    given = parser.parse_args()
    run_in_world("healthy life", lambda world: Life(world).run(given.minutes), given.seed, given.logs)


if __name__ == "__main__":
    main()
