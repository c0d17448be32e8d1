"""A machine loses 30 % of the packets that are sent to it, or all large ones. `status --all` must put the link to that machine
first, with the calls that fail, and report no problem once it is mended. Needs nftables and libfaketime.

    run.py lossy_links
    run.py lossy_links --only large"""

import argparse
import contextlib
import functools
import time
from collections import Counter
from pathlib import Path

from harness.checks import check, check_quietly
from harness.needs import need_tools
from harness.network_mesh import OUTBOUND
from random_operations.life import joining
from random_operations.life.machine import Machine
from random_operations.life.promises import Promise
from random_operations.life.stage import run_in_world
from random_operations.life.status import Diagnosis, diagnose, repeating, until_no_problems
from random_operations.life.world import World

# The packets that are dropped, for nftables.
FAULTS = {"random": "numgen random mod 100 < 30", "large": "meta length > 1300"}
# Several full segments.
BODY = "x" * 4000
CALLERS = 3
# Longer than the window of the measurement.
STEADY_SECONDS = 25
# The calls must be named if most of those in this time have failed, or if all of them hang.
RECENT_SECONDS = 15


def nft(machine: Machine, script: str) -> None:
    done = machine.host.run("nft", "-f", "-", input=script)
    check_quietly(done.returncode == 0, "nft succeeds", done.stderr)


def blames_link(found: Diagnosis, victim: Machine) -> bool:
    return any(first["condition"] == "link-lossy" and (first["nodes"] == [victim.name] or victim.name in first["text"])
               for first in found.causes[:1])


def play(fault: str, world: World) -> None:
    joining.found(world, ("web", "shop", "pay"))
    journal, (web, victim, _) = world.journal, world.model.members
    replies: list[tuple[float, int]] = []

    def call(service: str) -> None:
        status, _ = web.host.ask(OUTBOUND, "/sink", method="POST", body=BODY, headers={"host": service}, timeout=20)
        if service == victim.service:
            replies.append((time.monotonic(), status))

    def look() -> Diagnosis:
        return diagnose(world.model.servers[0], fault)

    with contextlib.ExitStack() as load:
        for service in ("pay", *[victim.service] * CALLERS):
            load.enter_context(repeating(world, functools.partial(call, service), pause=0.2))
        until_no_problems(world)
        journal.step(f"{victim} loses {fault} packets")
        nft(victim, "add table inet loss; add chain inet loss in { type filter hook input priority 0; }\n"
                    f"add rule inet loss in iifname != lo {FAULTS[fault]} drop\n")
        begun = time.monotonic()
        journal.until(Promise.STATUS, lambda: blames_link(look(), victim), lambda: str(look()))
        check(True, f"{fault}: the first cause is the link to {victim} ({time.monotonic() - begun:.0f} s)")
        journal.sleep(STEADY_SECONDS)
        recent = Counter(status for at, status in replies if at > time.monotonic() - RECENT_SECONDS)
        found = look()
        journal.verify(Promise.STATUS, blames_link(found, victim), f"the cause has changed: {found}")
        calls = {(effect["from"], effect["to"]) for effect in found.causes[0]["effects"]}
        journal.verify(Promise.STATUS, calls == {(web.service, victim.service)} or (not calls and 2 * recent[200] > recent.total()),
                       f"the latest replies are {dict(recent)}, and the effects are {calls}: {found}")
        check(True, f"{fault}: it still is, with the calls {sorted(calls)}: {found.causes[0]['text']}")
        nft(victim, "delete table inet loss\n")
        journal.until(Promise.RECOVERY, lambda: web.call(victim.service).status == 200, "calls work")
        until_no_problems(world)
        check(True, f"{fault}: the problem ends with its cause")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs there, also if the trial passes")
    given = parser.parse_args()
    need_tools("nft")
    for fault in given.only:
        run_in_world(f"loss of {fault} packets", functools.partial(play, fault), logs=given.logs)


if __name__ == "__main__":
    main()
