"""Operations that release a version step by step: canaries and rollouts, good and bad ones."""

import json
import time
from collections.abc import Callable
from dataclasses import dataclass

from random_operations.applications import SLOW_SECONDS, Behaviour
from random_operations.changes import has_edition, route, until_served
from random_operations.members import CONFLICT, TIMED_OUT, Done
from random_operations.operator import Operator
from random_operations.promises import Promise
from random_operations.requests import EDITION, HARM, Request

# Lenient, so that a good version also passes on loaded cores; a bad one fails each request.
EVERY, MIN_REQUESTS, MAX_ERROR_RATE = "2s", 20, "20%"
UNUSED_SECONDS = 45
MAX_P99 = {Behaviour.WORKS: "10s", Behaviour.FAILS: "10s", Behaviour.CRAWLS: f"{SLOW_SECONDS * 1000 - 300:.0f}ms"}


@dataclass(frozen=True)
class Target:
    """The value of `--to`, and the sidecar that it means."""

    to: str
    node: str


BY_TAGS, OTHER_SERVICE = Target("version=v2", "pay-2"), Target("pay-v2", "pay-v2-1")


def state_of(operator: Operator, key: str) -> str | None:
    value = operator.stored(key)
    return json.loads(value)["state"] if value else None


def judge_ending(operator: Operator, done: Done, key: str, success: str, failure: str) -> str | None:
    """Compares the exit code of a command that waits for the end with the store; returns the state at the end, or None
    if nothing has started."""
    operator.calm()
    state = state_of(operator, key)
    expected: dict[int, list[str | None]] = {0: [success], CONFLICT: [failure, None], TIMED_OUT: [state]}
    operator.journal.verify(Promise.EXIT_CODE, state in expected.get(done.code, [None]), f"{key} is {state}, but {done}")
    operator.journal.until(Promise.WITHDRAWN, lambda: state_of(operator, key) in (success, failure, None), f"{key} ends")
    return state_of(operator, key)


def release(operator: Operator, promise: str, attempt: Callable[[], str | None]) -> None:
    """`attempt` returns what kept it from showing the promise. That may happen once, during the faults."""
    def second_attempt() -> list[str | None]:
        """Empty if it was refused because a sidecar has yet to verify an instance that is back."""
        hindrance = attempt()
        return [] if hindrance and "has no instance of an old version" in hindrance else [hindrance]

    if attempt() is not None:
        [hindrance] = operator.journal.until(promise, second_attempt, "the old version has an instance")
        operator.journal.verify(promise, hindrance is None, f"without a fault, {hindrance}")


def remove_canary(operator: Operator) -> None:
    """A canary that has ended stays during later operations, until one of them needs it gone."""
    def state() -> str | None:
        return state_of(operator, "canaries/pay")

    if state() == "promoted":
        # Forced, because a sidecar may not know yet that the only old instance is back.
        operator.change("canary", "abort", "pay", "--force", happened=lambda: state() == "rolled_back")
    if state() is not None:
        # Forced, because the instances of both versions stay.
        operator.change("canary", "rm", "pay", "--force", happened=lambda: state() is None)


def canary(operator: Operator, target: Target, behaviour: Behaviour, promise: str | None = None) -> None:
    is_good = behaviour is Behaviour.WORKS
    promise = promise or (Promise.PROMOTED if is_good else Promise.WITHDRAWN)
    application = operator.shop.nodes[target.node].application

    def is_new(request: Request) -> bool:
        return any(arrival.node == target.node for arrival in request.arrivals)

    def attempt() -> str | None:
        remove_canary(operator)
        application.version = behaviour
        mark = operator.shop.requests.mark()
        done = operator.run("canary", "start", "pay", "--to", target.to, "--steps", "50%,100%", "--every", EVERY,
                            "--min-requests", MIN_REQUESTS, "--max-error-rate", MAX_ERROR_RATE,
                            "--max-p99", MAX_P99[behaviour], "--wait", promise=promise)
        state = judge_ending(operator, done, "canaries/pay", "promoted", "rolled_back")
        if state == "promoted":
            operator.journal.verify(promise, is_good, f"{target.node} {behaviour.value}, but {done}")
        elif is_good or state is None or not any(map(is_new, operator.shop.requests.since(mark))):
            return str(done)
        operator.until_traffic(promise, lambda request: request.host == "pay" and request.arrivals,
                               lambda request: is_new(request) == is_good, f"traffic follows a canary that is {state}")
        operator.journal.count(promise)
        return None

    release(operator, promise, attempt)
    application.version = Behaviour.WORKS


def good_canary_by_tags(operator: Operator) -> None:
    canary(operator, BY_TAGS, Behaviour.WORKS)


def bad_canary_by_tags(operator: Operator) -> None:
    canary(operator, BY_TAGS, operator.chance.choice([Behaviour.FAILS, Behaviour.CRAWLS]))


def good_canary_to_service(operator: Operator) -> None:
    canary(operator, OTHER_SERVICE, Behaviour.WORKS)


def bad_canary_to_service(operator: Operator) -> None:
    canary(operator, OTHER_SERVICE, operator.chance.choice([Behaviour.FAILS, Behaviour.CRAWLS]))


def rollout(operator: Operator, is_good: bool) -> None:
    promise = Promise.PROMOTED if is_good else Promise.WITHDRAWN
    # Two sidecars use the first route, and one the second.
    host = operator.chance.choice(["pay", "cart"])

    def attempt() -> str | None:
        edition = operator.edition()
        mark = operator.shop.requests.mark()
        steps = {"name": edition, "rings": [1, "100%"], "every": EVERY, "min_requests": MIN_REQUESTS,
                 "max_error_rate": MAX_ERROR_RATE, "max_p99": MAX_P99[Behaviour.WORKS]}
        changed = route(host, edition) if is_good else route(host, edition, **{HARM: "yes"})
        path = operator.write("rollout.yaml", {"routes": {host: changed}, "rollout": steps})
        begun = time.monotonic()

        def abort_if_unused() -> None:
            """If the users of the route were down at the start, the ring has none of them, and waits."""
            if time.monotonic() - begun > UNUSED_SECONDS and operator.stored(f"rollouts/{edition}") and not any(
                    request.met(EDITION) == edition for request in operator.shop.requests.since(mark)):
                operator.run("rollout", "abort", edition)

        done = operator.run("apply", "-f", path, "--follow", promise=promise, meanwhile=abort_if_unused)
        state = judge_ending(operator, done, f"rollouts/{edition}", "done", "withdrawn")
        operator.journal.verify(Promise.EXIT_CODE, has_edition(operator, host, edition) == (state == "done"),
                                f"the rollout is {state}, and the route {operator.stored(f'routes/{host}')}")
        if state == "done":
            operator.journal.verify(promise, is_good, f"each request fails by {edition}, but {done}")
            until_served(operator, promise, host, edition)
        elif is_good or not any(request.met(EDITION) == edition for request in operator.shop.requests.since(mark)):
            return str(done)
        else:
            operator.until_traffic(promise, lambda request: request.host == host and request.arrivals,
                                   lambda request: request.met(HARM) is None, f"no request meets {edition}")
        operator.journal.count(promise)
        return None

    release(operator, promise, attempt)


def good_rollout(operator: Operator) -> None:
    rollout(operator, is_good=True)


def bad_rollout(operator: Operator) -> None:
    rollout(operator, is_good=False)
