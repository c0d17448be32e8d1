"""The operations of a run, and what must hold after each. A new operation is a function and a row of `OPERATIONS`."""

from collections.abc import Callable

from random_operations import changes, full_store, machines, releases, rotations
from random_operations.invariants import INVARIANTS
from random_operations.operator import Operator
from random_operations.promises import Promise
from random_operations.requests import Request

Operation = Callable[[Operator], None]

OPERATIONS: tuple[Operation, ...] = (
    machines.upgrade,
    machines.restart,
    machines.lost_log,
    machines.new_disk,
    machines.restore,
    changes.apply,
    changes.apply_typo,
    changes.revert,
    changes.deny,
    releases.good_canary_by_tags,
    releases.bad_canary_by_tags,
    releases.good_canary_to_service,
    releases.bad_canary_to_service,
    releases.good_rollout,
    releases.bad_rollout,
    rotations.rotate_root,
    rotations.rotate_gossip_key,
    rotations.rotate_store_key,
    full_store.full_store,
)


def recover(operator: Operator) -> None:
    """Waits until the shop works, and each invariant has been checked in the state that an operation has left. So a
    mesh that rejects everything does not pass."""
    journal = operator.journal
    operator.calm()
    before = journal.checked.copy()
    operator.until_traffic(Promise.RECOVERS, is_first_try, lambda request: request.status == 200, "requests succeed")
    for promise in (invariant.promise for invariant in INVARIANTS):
        journal.until(promise, lambda: journal.checked[promise] > before[promise], "a request puts it to the test")
    journal.count(Promise.RECOVERS)


def is_first_try(request: Request) -> bool:
    """A repetition gets the outcome of the first request, also a bad one."""
    return not request.is_denied and not request.is_repetition


def check_traces(operator: Operator, mark: int) -> None:
    """Some spans are lost with their sidecar, so one whole trace since the mark is enough."""
    shop = operator.shop

    def is_whole(request: Request) -> bool:
        hops = {shop.nodes[node].host.address for node in (request.caller, request.arrivals[-1].node)}
        return request.trace in (request.met("traceparent") or "") and hops <= shop.collector.senders(request.trace)

    def has_trace() -> bool:
        return any(is_whole(request) for request in shop.requests.since(mark) if request.trace and request.arrivals)

    operator.journal.until(Promise.TRACED, has_trace, "the collector has a whole trace")
    operator.journal.count(Promise.TRACED)
