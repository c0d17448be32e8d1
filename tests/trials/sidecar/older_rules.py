"""Rules with `ports` and `except` in a mesh in which one instance of `pay` runs release 0.5: the command names that sidecar and
needs `--force`, and the sidecar then denies what the command has said, and allows nothing more."""

import json
from typing import Any

from harness.checks import check, wait_for
from harness.releases import RELEASE_0_5
from harness.shop import Shop, open_shop

SECONDS = 30
INSTANCES = ("pay-1", "pay-2")


def statuses(shop: Shop, caller: str, path: str) -> list[int]:
    """What each instance of `pay` answers."""
    return [shop.nodes[caller].call(instance, path)[0] for instance in INSTANCES]


def force(shop: Shop, rule: dict[str, Any], effect: str) -> None:
    command = ("intentions", "put", "new", "-f", "-", "--token-file", shop.token_file)
    text = json.dumps({"destination": "pay"} | rule)
    done = shop.edge.cli(*command, given=text)
    said = done.stdout + done.stderr
    is_named = "pay-2" in said and "pay-1" not in said
    check(done.returncode == 7 and is_named and effect in said, f"refused: pay-2 would {effect}", said)
    done = shop.edge.cli(*command, "--force", given=text)
    check("revision" in done.stdout, "  but written with --force", done)


def until(shop: Shop, caller: str, path: str, expected: list[int]) -> None:
    wait_for(lambda: statuses(shop, caller, path) == expected, f"{caller} gets {expected} for {path}", SECONDS)
    check(statuses(shop, caller, path) == expected, f"  {caller} gets {expected} for {path}")


def main() -> None:
    with open_shop(("edge-1", "web-1", "cart-1", *INSTANCES), has_store=True, older=("pay-2",), commit=RELEASE_0_5) as shop:
        tls = {"mode": "mesh", "identity": "spiffe://mesh.local/service/pay"}
        services = {name: {"endpoints": [shop.nodes[name].inbound], "tls": tls} for name in INSTANCES}
        routes = [{"match": {"hosts": [name]}, "service": name} for name in INSTANCES]
        for caller in ("web-1", "cart-1"):
            shop.nodes[caller].reconfigure(services=services, routes=routes)
        until(shop, "cart-1", "/admin", [200, 200])

        done = shop.edge.cli("intentions", "allow", "web", "--to", "pay", "--name", "new", "--token-file", shop.token_file)
        check(done.returncode == 0, "a rule without the new keys needs no --force", done)
        until(shop, "web-1", "/admin", [200, 200])
        # It replaces the wider rule, which must not stay in force.
        force(shop, {"source": "web", "action": "allow", "except": {"permissions": [{"path": "/admin"}]}}, "ignore")
        until(shop, "web-1", "/admin", [403, 403])
        until(shop, "web-1", "/", [200, 403])

        force(shop, {"source": "web", "action": "allow", "ports": [shop.nodes["pay-1"].app.server_port]}, "ignore")
        until(shop, "web-1", "/admin", [200, 403])

        force(shop, {"source": "cart", "action": "deny", "ports": [9100]}, "deny everything to `cart`")
        until(shop, "cart-1", "/", [200, 403])

        force(shop, {"source": "*", "action": "deny", "except": {"sources": ["cart"]}}, "deny everything to every caller")
        until(shop, "cart-1", "/", [200, 403])

        shop.edge.cli("intentions", "rm", "new", "--token-file", shop.token_file)
        port = shop.nodes["pay-1"].app.server_port
        command = ("intentions", "allow", "*", "--to", "pay", "--port", port, "--except", "edge", "--token-file", shop.token_file)
        check(shop.edge.cli(*command).returncode == 7, "--port and --except need --force, too")
        done = shop.edge.cli(*command, "--force")
        check(f"/{port}/pay revision" in done.stdout, "  and the name of their rule has the port", done)
        until(shop, "web-1", "/", [200, 403])
        listing = shop.edge.cli("intentions", "ls").stdout
        check(f"everything at port {port}; except from edge" in listing, "  `intentions ls` shows both", listing)


if __name__ == "__main__":
    main()
