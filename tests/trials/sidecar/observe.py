"""`status --all`, `top`, `tap` and `explain` by ID at the edge of a chain of three services, in a mesh without a store.
Then, with a store, what `apply` predicts for a new access rule."""

import json
import shutil
import signal
from typing import Any

from harness.checks import check, wait_for
from harness.hosts import ask
from harness.programs import outrigger
from harness.shop import FAILURES, Shop, ShopMember, configured, open_shop

SECRET = "hunter2"
SECONDS = 60


def explain(shop: Shop, identifier: str, verdict: str, hops: int = 6) -> list[Any]:
    """A sidecar records a request just after its response."""
    def complete() -> Any:
        tree = json.loads(shop.edge.cli("explain", identifier, "--token-file", shop.token_file, "-o", "json").stdout or "{}")
        return tree if len(tree.get("hops", [])) == hops else None
    tree = wait_for(complete, f"{hops} hops for: {verdict}", SECONDS)
    check(verdict in tree["verdict"] and [one["depth"] for one in tree["hops"]] == list(range(hops)), verdict, tree)
    check(SECRET not in json.dumps(tree), "it shows no query, cookie or credential", tree)
    return [one["hop"] for one in tree["hops"]]


def a_failure_is_followed_by_its_id(shop: Shop) -> None:
    check(shop.edge.call("web") == (200, ""), "a good response is left as it is")
    status, identifier = shop.edge.call("web", f"/error?key={SECRET}", {"cookie": SECRET, "authorization": SECRET})
    check(status == 500 and identifier, "the application's 500 has an ID")
    hops = explain(shop, identifier, "failed at pay-1: the application answered 500")
    check((hops[4]["route"], hops[4]["attempts"][0]["node"], hops[5]["rule"]) == ("to-pay", "pay-1", "from-cart"),
          "the hops have route, endpoint and rule", hops)

    local = shop.edge.cli("explain", identifier)
    check("pay" not in local.stdout and "operator token" in local.stderr, "other sidecars' hops need the token", local)
    default = shop.directory / "outrigger/token"
    outrigger("token", "new", "--token-file", default)
    check("pay" not in shop.edge.cli("explain", identifier).stdout, "the token of another mesh shows no more")
    shutil.copy(shop.token_file, default)
    whole = shop.edge.cli("explain", f"{identifier}\r").stdout
    check("pay-1 serves cart → 500" in whole, f"the command finds the token at its default place\n{whole}")
    default.unlink()
    check(shop.edge.cli("explain", "unknown").returncode == 5, "an unknown ID exits with 5")


def applications_that_pass_less_on(shop: Shop) -> None:
    app, trace = shop.nodes["cart-1"].app, "0af7651916cd43dd8448eb211c80319c"
    usual, app.passes_on = app.passes_on, ["traceparent"]
    for identifier in (shop.edge.call("web", "/error", {"traceparent": f"00-{trace}-b7ad6b7169203331-01"})[1], trace):
        explain(shop, identifier, "failed at pay-1")
    app.passes_on = []
    explain(shop, shop.edge.call("web", "/error")[1], "failed probably at pay-1")
    app.passes_on = usual
    check(shop.edge.call("web", "/slow", {"x-request-id": "a/slow?one"})[0] == 200, "a slow request succeeds")
    explain(shop, "a/slow?one", "was delayed at pay-1: the application took")


def a_timer_is_named(shop: Shop) -> None:
    with configured(shop, ["cart-1"], routes=[{"service": "pay", "timeout": "2s"}]):
        shop.nodes["pay-1"].app.mode = "hang"
        explain(shop, shop.edge.call("web")[1], "the timer at cart-1 fired: timeout of the route")
        shop.nodes["pay-1"].app.mode = "ok"


def a_denial_shows_in_every_view(shop: Shop) -> None:
    rules = {"rules": [{"name": "no-carts", "source": "cart", "action": "deny"}]}
    with configured(shop, ["pay-1"], intentions=rules), shop.load():
        explain(shop, shop.edge.call("web")[1], "failed at pay-1: the rule `no-carts` denies cart → pay")
        wait_for(lambda: "requests to `pay` were denied" in shop.nodes["cart-1"].cli("status").stdout, "the caller sees it", SECONDS)

        def blamed() -> str:
            done = shop.edge.cli("status", "--all")
            is_complete = done.returncode == 9 and "therefore edge → web fails" in done.stdout
            return done.stdout if is_complete and FAILURES["denied"].words in done.stdout.splitlines()[2] else ""
        output = wait_for(blamed, "the edge puts the rule first", SECONDS)
        check("no-carts" not in output, f"the name of a rule in a file needs the token\n{output}")

        top = ("top", "--by", "instance", "--to", "pay", "--interval", "1s", "-o", "json")
        (row,) = wait_for(lambda: json.loads(shop.edge.cli(*top).stdout)["items"], "top has a row", SECONDS)
        check([row[key] for key in ("from", "route", "instance", "reason", "mtls", "denied")]
              == ["cart", "to-pay", "pay-1", "denied", True, row["requests"]], "top names instance and reason", row)
        tap = shop.edge.cli("tap", "--status", "4xx", "--direction", "inbound", "--max", 3, "-o", "json",
                            "--token-file", shop.token_file)
        check([json.loads(line)["rule"] for line in tap.stdout.splitlines()] == ["no-carts"] * 3, "tap filters", tap)


def a_member_checks_the_token_itself(shop: Shop) -> None:
    stranger = ShopMember(shop, "stranger-1")
    stranger.open(admin={"address": stranger.admin, "metrics_address": "none"})
    other = shop.directory / "other.token"
    outrigger("token", "new", "--token-file", other)

    def recent(token: object) -> Any:
        return stranger.cli("tap", "--recent", "--node", "pay-1", "--token-file", token)
    wait_for(lambda: recent(shop.token_file).stdout, "the operator sees requests through any member", SECONDS)
    refused = recent(other)
    check(not refused.stdout and "does not accept this operator" in refused.stderr, "a member without the token does not", refused)


def bad_parameters_are_rejected(shop: Shop) -> None:
    for path in ("status?x", "traffic?by=x", "tap?status=7", "tap?session=x", "requests?slower=1", "requests/%20"):
        check(ask(shop.edge.admin, f"/v1/mesh/{path}")[0] == 400, f"{path} gets 400")


def a_stopped_member_is_named(shop: Shop) -> None:
    shop.nodes["pay-1"].child.send_signal(signal.SIGSTOP)
    wait_for(lambda: "no answer from pay-1" in shop.edge.cli("status", "--all").stdout, "the edge names pay-1", SECONDS)


def a_rule_is_tried_on_recent_calls(shop: Shop) -> None:
    shop.edge.reconfigure(routes=[{"service": "pay"}])
    wait_for(lambda: shop.edge.call("pay")[0] == 403, "web reaches pay", SECONDS)
    statuses = [shop.nodes[node].call("pay", path)[0] for node, path in (("cart-1", "/a"), ("cart-1", "/b"), ("web-1", "/a"))]
    check(statuses == [200, 200, 403], "only cart may call pay", statuses)
    file = shop.directory / "rule.json"

    def prediction() -> str:
        return shop.edge.cli("apply", "-f", file, "--dry-run", "--token-file", shop.token_file).stdout
    for rule, line in (
            ({"permissions": [{"path_prefix": "/a"}]}, "50 % of recent calls cart → pay would be denied"),
            ({"permissions": [{"path_prefix": "/c"}]}, "no sampled call would be decided differently"),
            ({"permissions": [{"headers": [{"name": "x-a", "present": True}]}]}, "cart → pay would depend on their headers"),
            ({"source": "web", "action": "allow"}, "100 % of recent calls web → pay would be allowed")):
        file.write_text(json.dumps({"intentions": {"new": {"source": "cart", "destination": "pay", "action": "deny"} | rule}}))
        # A busy sidecar may miss the time for its answer.
        check(wait_for(lambda: line in prediction(), line, SECONDS, prediction), line)


if __name__ == "__main__":
    with open_shop(("edge-1", "web-1", "cart-1", "pay-1")) as opened:
        for step in (a_failure_is_followed_by_its_id, applications_that_pass_less_on, a_timer_is_named,
                     a_denial_shows_in_every_view, a_member_checks_the_token_itself, bad_parameters_are_rejected,
                     a_stopped_member_is_named):
            step(opened)
    with open_shop(("web-1", "cart-1", "pay-1"), has_store=True) as opened:
        a_rule_is_tried_on_recent_calls(opened)
