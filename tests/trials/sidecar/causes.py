"""Breaks a shop of seven sidecars under load, once for each failure in shop.py. At the edge, `outrigger status --all` must
put the instance and the cause first, keep to that, and report no problem once the fault is mended.

    run.py causes
    run.py causes --only hangs slow
    run.py causes --last-release edge-1 cart-1    # these sidecars run the last release"""

import time

from harness import cases
from harness.checks import check
from harness.shop import FAILURES, Failure, Shop, open_shop

# The balancer may take over a minute to return to an instance.
LIMIT_SECONDS = 150
STEADY_SECONDS = 25


def blames(failure: Failure, output: str) -> bool:
    first = " ".join([*output.split("\n\n"), ""][1].split())
    return failure.node in first.partition(":")[0] and failure.words in first


def wait_for_status(shop: Shop, what: str, failure: Failure | None) -> None:
    begun = time.monotonic()
    while True:
        done = shop.edge.cli("status", "--all")
        holds = blames(failure, done.stdout) if failure else done.returncode == 0
        if holds or time.monotonic() - begun > LIMIT_SECONDS:
            check(holds, f"{what} ({time.monotonic() - begun:.0f} s)", done.stdout + done.stderr)
            return
        time.sleep(1)


def case(name: str, failure: Failure, older: list[str]) -> cases.Case:
    def run() -> None:
        with open_shop(older=tuple(older)) as shop, shop.load():
            time.sleep(5)
            with failure.cause(shop):
                wait_for_status(shop, f"{name}: the edge blames {failure.node}", failure)
                # Longer than the windows of the conditions: by then, callers avoid the instance.
                time.sleep(STEADY_SECONDS)
                output = shop.edge.cli("status", "--all").stdout
                check(blames(failure, output), f"{name}: it still does\n{output}")
                check(max(map(len, output.splitlines())) <= 100, f"{name}: in 100 columns")
            wait_for_status(shop, f"{name}: the problem ends with its cause", None)
    run.__name__ = name
    return run


if __name__ == "__main__":
    OLDER: list[str] = []
    CASES = [case(name, failure, OLDER) for name, failure in FAILURES.items()]
    parser = cases.options(__doc__, CASES)
    parser.add_argument("--last-release", nargs="+", default=[], metavar="NODE")
    arguments = parser.parse_args()
    OLDER += arguments.last_release
    cases.run(CASES, arguments.only, at_once=1 if OLDER else 2)
