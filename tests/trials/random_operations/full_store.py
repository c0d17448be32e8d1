"""The operation in which applications and idempotency keys fill the store, and the mesh is steered all the same."""

import json

from harness.network_mesh import ADMIN
from harness.sidecar import CHANGE
from random_operations.applications import Behaviour
from random_operations.changes import publish, until_served
from random_operations.operator import Operator
from random_operations.promises import Promise
from random_operations.releases import BY_TAGS, OTHER_SERVICE, canary
from random_operations.shop import ShopSidecar

# The lowest that the store accepts.
LIMITS = {"outrigger/limits": {"bytes": 1 << 20}, "outrigger/quotas": {"idempotency_per_service": 1 << 16}}
BALLAST = "ballast/"
LARGEST_VALUE = 1 << 18


def full_store(operator: Operator) -> None:
    for key, limit in LIMITS.items():
        operator.change("kv", "put", key, json.dumps(limit), happened=lambda: bool(operator.stored(key)))
    fill(operator)
    canary(operator, operator.chance.choice([BY_TAGS, OTHER_SERVICE]), Behaviour.FAILS, Promise.FULL_STORE)
    until_served(operator, Promise.FULL_STORE, "pay", publish(operator, Promise.FULL_STORE))
    until_status_names(operator, {"applications", "idempotency/pay"})
    operator.insist("kv", "rm", "--prefix", BALLAST)
    for key in LIMITS:
        operator.change("kv", "rm", key, happened=lambda: not operator.stored(key))
    until_status_names(operator, set())


def fill(operator: Operator) -> None:
    """Writes smaller and smaller values, until not even one byte fits."""
    size, count = LARGEST_VALUE, 0

    def is_full() -> bool:
        nonlocal size, count
        host = operator.chance.choice([sidecar for sidecar in operator.shop.sidecars if sidecar.is_server]).host
        while size > 0:
            body = json.dumps({"key": f"{BALLAST}{count}", "value": "x" * size})
            status, _ = host.ask(ADMIN, "/v1/kv", "PUT", CHANGE, body, ShopSidecar.answer_seconds)
            if status not in (200, 507):
                return False
            size, count = (size, count + 1) if status == 200 else (size // 4, count)
            operator.journal.verify(Promise.STEERS, count < 100, "the store does not keep its limit")
        return True

    operator.journal.until(Promise.STEERS, is_full, "the store is full")
    operator.journal.note("  the store is full")


def until_status_names(operator: Operator, quotas: set[str]) -> None:
    def is_named() -> bool:
        operator.journal.sleep(1)
        done = operator.run("status", "-o", "json")
        conditions = json.loads(done.stdout or "{}").get("conditions", [])
        full = {condition["subject"] for condition in conditions if condition["name"] == "store-quota-full"}
        operator.journal.verify(Promise.EXIT_CODE, not full or done.code != 0, f"the store is full, but {done}")
        return bool(done.stdout) and (full >= quotas if quotas else not full)

    operator.journal.until(Promise.STATUS, is_named, f"the full quotas in `status` are {quotas or 'none'}")
    operator.journal.count(Promise.STATUS)
