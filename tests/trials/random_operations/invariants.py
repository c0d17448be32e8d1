"""What holds for each request, at any time and during any fault. A new invariant is two functions and a row."""

import json
from collections.abc import Callable
from dataclasses import dataclass

from random_operations.journal import Journal
from random_operations.requests import Request


@dataclass(frozen=True)
class Invariant:
    promise: str
    # What is wrong, if anything. Called when a request arrives at an application, and when its response is back.
    violation: Callable[[Request], str | None]
    # Whether this finished request would have shown a violation.
    is_exercised_by: Callable[[Request], bool]


def ran_twice(request: Request) -> str | None:
    payment = request.payment
    return f"{payment} ran as {' and as '.join(payment.runs)}" if payment and len(payment.runs) > 1 else None


def is_replay(request: Request) -> bool:
    return request.response is not None and request.response.headers["idempotent-replayed"] == "true"


def foreign_response(request: Request) -> str | None:
    payment, response = request.payment, request.response
    if response is None:
        return None
    if response.status == 422:
        return f"{request} was compared with the request of another"
    if response.headers["set-cookie"] not in (None, f"session={request.user}"):
        return f"{request} got the cookie {response.headers['set-cookie']}"
    if "x-receipt" not in response.headers:
        return None
    own = {"user": request.user} | ({"from": payment.service, "key": payment.key} if payment else {"number": request.number})
    receipt = json.loads(response.body)
    return None if own.items() <= receipt.items() else f"{request} got {str(receipt)[:150]}"


def shares_a_key(request: Request) -> bool:
    twin = request.payment and request.payment.twin
    return bool(twin and twin.runs and request.status == 200)


def denied_but_arrived(request: Request) -> str | None:
    return str(request) if request.is_denied and request.arrivals else None


def was_denied(request: Request) -> bool:
    return request.is_denied and request.status == 403


ONCE = Invariant("no payment runs twice", ran_twice, is_replay)
OWN_RESPONSE = Invariant("nobody gets another's response", foreign_response, shares_a_key)
DENIED = Invariant("no denied request arrives", denied_but_arrived, was_denied)
INVARIANTS = (ONCE, OWN_RESPONSE, DENIED)


def judge(journal: Journal, request: Request) -> None:
    for invariant in INVARIANTS:
        if violation := invariant.violation(request):
            journal.report(invariant.promise, violation)
        elif request.response is not None and invariant.is_exercised_by(request):
            journal.count(invariant.promise)
