"""Operations on the shared configuration that take effect at once: apply, revert and rules."""

import shutil
from typing import Any

from random_operations.members import INVALID
from random_operations.operator import Operator
from random_operations.promises import Promise
from random_operations.requests import EDITION, Request

HOSTS = ("pay", "cart")
OWNER = "shop"


def route(host: str, edition: str, **headers: str) -> dict[str, Any]:
    # Retries of payments put the keys to the test.
    return {"match": {"hosts": [host]}, "service": host, "timeout": "4s",
            "retry": {"attempts": 2, "retry_non_idempotent": "with_key"},
            "headers": {"request": {"set": {EDITION: edition, **headers}}}}


def rule(path: str) -> dict[str, Any]:
    return {"source": "cart", "destination": "pay", "action": "deny", "permissions": [{"path_prefix": path}]}


def has_edition(operator: Operator, host: str, edition: str) -> bool:
    return f'"{edition}"' in operator.stored(f"routes/{host}")


def until_served(operator: Operator, promise: str, host: str, edition: str) -> None:
    operator.until_traffic(promise, lambda request: request.host == host and request.arrivals,
                           lambda request: request.met(EDITION) == edition, f"requests to {host} meet {edition}")


def open_shop(operator: Operator) -> None:
    """Writes the first entries, before there are customers."""
    edition = operator.edition()
    path = operator.write("first.yaml", {"routes": {host: route(host, edition) for host in HOSTS},
                                         "intentions": {"payouts": rule("/payouts")}})
    operator.change("apply", "-f", path, happened=lambda: has_edition(operator, "pay", edition))
    until_all_have(operator, "intentions/payouts")


def until_all_have(operator: Operator, key: str) -> None:
    def have() -> bool:
        states = {item["node"]: item["state"] for item in operator.read(f"/v1/state/sidecars?key={key}")["items"]}
        return all(states.get(node) in ("applied", "elsewhere") for node in operator.shop.nodes)

    operator.journal.until(Promise.STEERS, have, f"all sidecars have {key}")


def publish(operator: Operator, promise: str = Promise.STEERS) -> str:
    """Applies a directory with a new edition of both routes, and a campaign that replaces the last one."""
    edition = operator.edition()
    shutil.rmtree(operator.shop.directory / "files/mesh", ignore_errors=True)
    pay, cart = ({"routes": {host: route(host, edition)}} for host in HOSTS)
    campaign = {"routes": {f"sale-{edition}": {"match": {"hosts": [f"sale-{edition}"]}, "service": "cart"}}}
    directory = operator.write("mesh/sale.yaml", campaign).parent
    operator.write("mesh/team/routes.yaml", pay, cart)

    def happened() -> bool:
        routes = {item["key"]: item["value"] for item in operator.read("/v1/kv?prefix=routes/")["items"]}
        parts = [f'"{edition}"' in routes.get(f"routes/{host}", "") for host in HOSTS]
        parts.append([key for key in routes if key.startswith("routes/sale-")] == [f"routes/sale-{edition}"])
        operator.journal.verify(Promise.EXIT_CODE, all(parts) or not any(parts), f"a part of {edition} is applied: {routes}")
        return all(parts)

    operator.change("apply", "-f", directory, "--owner", OWNER, happened=happened, promise=promise)
    return edition


def apply(operator: Operator) -> None:
    until_served(operator, Promise.STEERS, "pay", publish(operator))


def apply_typo(operator: Operator) -> None:
    edition = operator.edition()
    path = operator.write("typo.yaml", {"routes": {"pay": route("pay", edition) | {"service": "pya"}}})
    for is_calm in (False, True):
        done = operator.run("apply", "-f", path)
        operator.calm()
        is_rejected = done.code == INVALID if is_calm else done.code != 0
        operator.journal.verify(Promise.EXIT_CODE, is_rejected and not has_edition(operator, "pay", edition),
                                f"a route to a service that does not exist: {done}")


def revert(operator: Operator) -> None:
    edition = publish(operator)
    moment = operator.read("/v1/kv?key=routes/pay")["revision"]
    mistake = operator.edition()
    path = operator.write("mistake.yaml", route("pay", mistake))
    operator.change("routes", "put", "pay", "-f", path, happened=lambda: has_edition(operator, "pay", mistake))
    operator.change("state", "revert", moment, happened=lambda: has_edition(operator, "pay", edition))
    until_served(operator, Promise.STEERS, "pay", edition)


def deny(operator: Operator) -> None:
    """Closes another path for the rest of the run."""
    name = f"vault-{operator.edition()}"
    path = operator.write("rule.yaml", rule(f"/{name}"))
    operator.change("intentions", "put", name, "-f", path, happened=lambda: bool(operator.stored(f"intentions/{name}")))
    until_all_have(operator, f"intentions/{name}")
    mark = operator.shop.requests.mark()
    operator.customers.closed.append(f"/{name}")

    def is_denied(request: Request) -> bool:
        return name in request.path and request.status == 403

    operator.journal.until(Promise.STEERS, lambda: any(map(is_denied, operator.shop.requests.since(mark))), f"/{name} gets 403")
