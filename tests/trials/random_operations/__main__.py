"""A shop with every feature on and under load, in which one random operation follows the other, each during
random faults. All the time no payment runs twice, nobody gets another's response and no denied request arrives; bad
versions are withdrawn, and exit codes tell what happened. The shop opens on the last release, with `init` and
`join`.

    run.py random_operations                                   # each operation once
    run.py random_operations --minutes 20 --seed 1 2 3 4 5     # five runs side by side
    run.py random_operations --only restore deny --logs DIR    # only these, on this release; keeps the logs
    run.py random_operations --bug wide-scope                  # passes only if the run finds this bug
    run.py random_operations --life --help                     # the life of a mesh without a shop: bans, backups, long pauses

The seed decides the operations, the faults and the choices of customers, but not how they interleave.

After each operation the store must have three voters, requests must succeed, and the collector must have a whole trace. A
run also fails if an operation, a fault or a promise never came up. Payments pause from a snapshot until its restore, as the
manual requires. A failure prints the seed, the end of the journal, and the directory with the logs.

A new case is a function and a row: an operation in operations.py, a fault in faults.py, an invariant in invariants.py, or a
kind of request in customers.py. Features are turned on in shop.py."""

import argparse
import itertools
import random
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from harness import testnet
from harness.needs import skip
from harness.planted import program
from harness.releases import last_release
from harness.trial import Trial
from random_operations.changes import apply, open_shop
from random_operations.customers import Customers
from random_operations.faults import FAULTS, Faults
from random_operations.full_store import full_store
from random_operations.invariants import INVARIANTS, OWN_RESPONSE
from random_operations.journal import Broken, Journal
from random_operations.life import command_line
from random_operations.machines import upgrade
from random_operations.members import Release
from random_operations.operations import OPERATIONS, Operation, check_traces, recover
from random_operations.operator import Operator
from random_operations.promises import Promise
from random_operations.runs import judge_run, rounds, side_by_side
from random_operations.shop import HOSTS, Shop


@dataclass(frozen=True)
class Bug:
    """A safeguard that is taken out, the operation that must show it, and the promise that must break."""

    operation: Operation
    promise: str
    planted: str | None = None
    idempotency: dict[str, str] = field(default_factory=dict)


BUGS = {
    "wide-scope": Bug(apply, OWN_RESPONSE.promise, idempotency={"scope": "service"}),
    "no-reserve": Bug(full_store, Promise.FULL_STORE, planted="no-reserve"),
}


def live(operator: Operator, operations: Sequence[Operation], seed: int, seconds: float) -> None:
    """Does each operation at least once, and goes on until the time is over."""
    journal = operator.journal
    faults = rounds(FAULTS, random.Random(f"{seed}/faults"))
    # The other operations need the new release.
    first = [upgrade] if upgrade in operations else []
    plan = itertools.chain(first, rounds(operations, random.Random(f"{seed}/operations")))
    for number, operation in enumerate(plan, 1):
        if number > len(first) + len(operations) and time.monotonic() - journal.begun > seconds:
            return
        journal.step(f"operation {number}: {operation.__name__}")
        mark = operator.shop.requests.mark()
        operator.chance = random.Random(f"{seed}/operation/{number}")
        operator.faults.begin(next(faults), random.Random(f"{seed}/fault/{number}"))
        # Before, at or after the beginning of the fault.
        journal.sleep(operator.chance.uniform(0, 2))
        operation(operator)
        recover(operator)
        check_traces(operator, mark)
        journal.count(operation.__name__)


def run_shop(journal: Journal, given: argparse.Namespace, seed: int) -> None:
    bug = BUGS.get(given.bug)
    operations = [bug.operation] if bug else [one for one in OPERATIONS if not given.only or one.__name__ in given.only]
    new = Release(Path(program(bug.planted)), bug.planted, bug.idempotency) if bug else Release(Path(program(None)))
    first = Release(last_release()) if upgrade in operations else new
    with Trial(HOSTS, seed, journal.path.parent) as trial:
        shop = Shop(trial, journal, first, new)
        shop.start()
        customers = Customers(shop, seed)
        with Faults(shop) as faults:
            operator = Operator(shop, customers, faults)
            operator.calm()
            open_shop(operator)
            with customers:
                live(operator, operations, seed, given.minutes * 60)
    journal.raise_if_broken()
    for sidecar in shop.sidecars:
        journal.verify(Promise.RECOVERS, "panicked" not in sidecar.log(), f"{sidecar} has panicked")
    print(f"seed {seed}: {shop.requests.mark()} requests in {time.monotonic() - journal.begun:.0f} s")
    everything = [*(one.promise for one in INVARIANTS), *Promise, *(one.__name__ for one in (*OPERATIONS, *FAULTS))]
    for name in everything:
        if journal.checked[name]:
            print(f"ok: seed {seed}: {name} ({journal.checked[name]} times)")
        elif len(operations) == len(OPERATIONS):
            raise Broken("everything is exercised", f"never: {name}")


def one_run(given: argparse.Namespace, seed: int) -> None:
    promise = BUGS[given.bug].promise if given.bug else None
    judge_run(f"seed {seed}", lambda journal: run_shop(journal, given, seed), given.logs, given.bug, promise)


def several_runs(seeds: list[int]) -> None:
    codes = []
    for code, output in side_by_side([["--seed", str(seed)] for seed in seeds], len(seeds)):
        print(output, end="", flush=True)
        codes.append(code)
    sys.exit(next(filter(None, codes), 0))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, nargs="+", default=[1], help="several run side by side; default: 1")
    parser.add_argument("--minutes", type=float, default=0, help="go on for so long, after each operation has run once")
    parser.add_argument("--only", nargs="+", choices=[one.__name__ for one in OPERATIONS], metavar="OPERATION",
                        help="%(choices)s")
    parser.add_argument("--bug", choices=BUGS)
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs there, also if the run passes")
    given = parser.parse_args()
    if unmet := testnet.missing():
        skip(*unmet)
    if len(given.seed) == 1:
        one_run(given, given.seed[0])
        return
    if not given.bug and upgrade.__name__ in (given.only or [upgrade.__name__]):
        # Builds it once.
        last_release()
    several_runs(given.seed)


if __name__ == "__main__":
    if "--life" in sys.argv:
        command_line.main()
    else:
        main()
