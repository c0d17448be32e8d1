"""Months in the life of a mesh, in a minute: machines join, are removed and revoked; keys, roots and servers are replaced;
groups scale in; names are reused; backups are restored.
Meanwhile sidecars are killed, paused, cut off, switched off for weeks, and get new addresses;
disks return to snapshots.

Safety: a sidecar that has refused a banned machine never admits it again, whatever is restarted or restored.
Recovery: when a fault ends, every machine that is not banned calls and serves again without a command.
Status: `status --all` finds a problem once calls have failed for 15 s, and none after the recovery.

    run.py random_operations --life                                # one life, from seed 1
    run.py random_operations --life --seed $(seq 20) --jobs 5      # twenty, in which each operation and fault must come up
    run.py random_operations --life --only restore renew kill      # only these; without a fault in the list, there is none
    run.py random_operations --life --story weekend sixty_days     # fixed stories; without names, all of them
    run.py random_operations --life --bug forgets-bans             # passes only if the life finds this bug
    run.py random_operations --life --minutes 60                   # a long run

A long run has steady load from h2load, and certificates of two minutes instead of a clock that jumps. Four sidecars are never
restarted, and their memory, descriptors, threads, connections and files must stay flat. It prints these figures for each fifth
of the time; samples.jsonl beside the logs has all of them. The limits are in growth.py. From an hour on, the load includes
writes to the store.

The seed decides the operations, the faults and their victims. A failure prints the seed, its steps, the state of each machine,
and the directory with the logs. The logs have the shifted time of the mesh. Needs libfaketime.

A new case is a function and a row, in operations.py, faults.py or stories.py of this package. model.py says what should be true,
and safety.py, recovery.py and status.py check it."""

import argparse
import re
import time
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

from harness.checks import check
from harness.needs import SKIPPED, need_tools
from harness.releases import last_release
from random_operations.journal import LIMIT_SECONDS, Journal
from random_operations.life.bugs import BUGS
from random_operations.life.episodes import live
from random_operations.life.faults import FAULTS, Fault, no_fault
from random_operations.life.long_run import FEWEST_MINUTES, LEFT_OUT, live_long
from random_operations.life.operations import OPERATIONS, Operation
from random_operations.life.promises import Promise
from random_operations.life.stage import need_world, new_world
from random_operations.life.stories import STORIES
from random_operations.life.upgrade import upgrade
from random_operations.life.world import World
from random_operations.runs import judge_run, side_by_side

STEPS = 7
STEP_NAMES = list(dict.fromkeys(one.__name__ for one in (*OPERATIONS, *FAULTS)))
STORY_BY_NAME = {story.__name__: story for story in STORIES}
# With so many seeds, everything must come up.
ENOUGH_SEEDS = 20
EVERYTHING = [Promise.SAFETY, Promise.RECOVERY, Promise.BANS, Promise.ALARM, Promise.ALL_CLEAR, *STEP_NAMES]
COUNT = re.compile(r"^ok: seed \d+: (.*) \((\d+) times\)\n", re.MULTILINE)


def play(world: World, given: argparse.Namespace) -> None:
    if given.bug:
        world.before_start, world.has_planted_bug = BUGS[given.bug].plant, True
    if given.story:
        STORY_BY_NAME[given.story[0]](world)
        return
    operations: Sequence[Operation] = OPERATIONS
    faults: Sequence[Fault] = FAULTS
    if only := BUGS[given.bug].steps if given.bug else given.only:
        operations = [operation for operation in dict.fromkeys(OPERATIONS) if operation.__name__ in only] or OPERATIONS
        faults = [fault for fault in FAULTS if fault.__name__ in only] or [no_fault]
    if given.minutes:
        live_long(world, operations, faults, given.minutes * 60)
    else:
        live(world, operations, faults, given.steps)


def run_life(journal: Journal, given: argparse.Namespace, name: str) -> None:
    journal.limit_seconds = given.patience
    with new_world(journal, given.seed[0]) as world:
        play(world, given)
    for counted in (*EVERYTHING, Promise.UNDISTURBED, Promise.FLAT):
        if journal.checked[counted] and not given.story:
            print(f"ok: {name}: {counted} ({journal.checked[counted]} times)")
    check(True, f"{name} ({time.monotonic() - journal.begun:.0f} s)")


def one_life(given: argparse.Namespace) -> None:
    name = f"story {given.story[0]} with seed {given.seed[0]}" if given.story else f"seed {given.seed[0]}"
    promise = BUGS[given.bug].promise if given.bug else None
    judge_run(name, lambda journal: run_life(journal, given, name), given.logs, given.bug, promise)


def several_lives(given: argparse.Namespace) -> None:
    stories = [["--story", story] for story in given.story] if given.story else [[]]
    variants = [["--seed", str(seed), *story] for story in stories for seed in given.seed]
    if upgrade.__name__ in (given.story or []):
        # Builds it once.
        last_release()
    counts: Counter[str] = Counter()
    failures = []
    for code, output in side_by_side(variants, given.jobs):
        counts.update({name: int(count) for name, count in COUNT.findall(output)})
        print(COUNT.sub("", output), end="", flush=True)
        if code not in (0, SKIPPED):
            failures.append(next((line for line in output.splitlines() if line.startswith("FAILED")), f"exit code {code}"))
    if counts:
        print(*(f"{counts[name]:6} {name}" for name in EVERYTHING), sep="\n")
    check(not failures, f"{len(variants) - len(failures)} of {len(variants)} lives pass", "\n".join(failures))
    if len(given.seed) >= ENOUGH_SEEDS and given.steps >= STEPS and not (given.story or given.only or given.bug or given.minutes):
        never = [str(name) for name in EVERYTHING if not counts[name]]
        check(not never, "each operation, fault and promise has come up", f"never: {', '.join(never)}")


def check_long_run(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    if given.minutes < FEWEST_MINUTES or given.story:
        parser.error(f"a long run takes at least {FEWEST_MINUTES} minutes, and has no stories")
    steps = BUGS[given.bug].steps if given.bug else given.only or []
    if refused := [step.__name__ for step in LEFT_OUT if step.__name__ in steps]:
        parser.error(f"a long run cannot have {', '.join(refused)}")
    need_tools("h2load")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--life", action="store_true", help="selects this form of the trial")
    parser.add_argument("--seed", type=int, nargs="+", default=[1], help="default: 1")
    parser.add_argument("--jobs", type=int, choices=range(1, 21), default=4, metavar="N", help="lives at a time; default: 4")
    parser.add_argument("--steps", type=int, default=STEPS, metavar="N", help="operations of one life; default: %(default)s")
    parser.add_argument("--minutes", type=float, metavar="N", help="a long run of this length, instead of --steps")
    parser.add_argument("--only", nargs="+", choices=STEP_NAMES, metavar="STEP", help="%(choices)s")
    parser.add_argument("--story", nargs="*", choices=STORY_BY_NAME, metavar="NAME", help="%(choices)s")
    parser.add_argument("--bug", choices=BUGS)
    parser.add_argument("--patience", type=float, default=LIMIT_SECONDS, metavar="SECONDS",
                        help="the longest wait for anything; default: %(default)s")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs there, also if the life passes")
    given = parser.parse_args()
    if given.story == []:
        given.story = list(STORY_BY_NAME)
    if given.minutes is not None:
        check_long_run(parser, given)
    need_world()
    if len(given.seed) == 1 and len(given.story or []) <= 1:
        one_life(given)
    else:
        several_lives(given)
