"""Cases of the trial `dashboard` with the shop, seen from its edge."""

import json
import re
import shlex
import signal

from playwright.sync_api import Locator, expect

from harness.checks import check
from harness.processes import end
from harness.programs import outrigger
from harness.shop import FAILURES, Shop, behaving, open_shop
from sidecar.dashboard.browser import Tab, dashboard

RATE = 10


def failures() -> None:
    with open_shop() as shop, shop.load(), dashboard(shop.edge.admin) as tab:
        for name, failure in FAILURES.items():
            tab.go("Overview")
            tab.shows(tab.main, "All is well")
            expect(tab.page.locator(".edge.bad")).to_have_count(0)
            with failure.cause(shop):
                first = tab.card("Needs attention").get_by_role("article").first
                tab.shows(first.filter(has_text=failure.words).locator(".name"), failure.node)
                tab.shows(tab.main.locator("[role=status] .lead"), re.compile("found|affected"))
                tab.click_call("cart → pay", ".edge.bad")
                cause = tab.panel.get_by_role("article").first
                tab.shows(cause, failure.words, "Remedy")
                tab.shows(cause.locator(".name"), failure.node)
                expect(cause).to_be_in_viewport(ratio=1)
                tab.picture(f"failure-{name}")
                # Callers can avoid the other faults, so those need not reach the edge.
                if name == "denied":
                    tab.click_call("edge → web", ".edge.bad")
                    tab.shows(tab.panel.get_by_role("heading", level=2), "edge → web")
                    tab.shows(cause, failure.node, failure.words)


def pages() -> None:
    with open_shop(has_store=True) as shop, shop.load(RATE), dashboard(shop.edge.admin) as tab:
        tab.shows(tab.main, "All is well", "7 of 7")
        expect(tab.page.locator(".edge", has_text="mutual TLS")).to_have_count(3)
        for step in (follow_requests, find_cause, follow_changes, explain, change_access, lose_member):
            step(tab, shop)
    store_client()


def operate(shop: Shop, *arguments: object) -> None:
    outrigger(*arguments, "--admin", shop.edge.admin, "--token-file", shop.token_file)


def run_shown(shop: Shop, where: Locator, purpose: str) -> None:
    line = where.locator(".command", has_text=re.compile(f"^{purpose}")).locator("code").inner_text()
    operate(shop, *shlex.split(line)[1:])
    print(f"ok: {line}", flush=True)


def inspect(tab: Tab, shop: Shop, name: str) -> None:
    """Also checks that each command in the view exists, with its options."""
    tab.inspect(name)
    for line in tab.page.locator(".command code").all_inner_texts():
        outrigger(*shlex.split(line)[1:], "--help")


def follow_requests(tab: Tab, shop: Shop) -> None:
    tab.go("Requests")
    rows = tab.page.locator("#requests")
    tab.shows(rows, "edge → web")
    check("cart → pay" not in rows.inner_text(), "without the operator token, it shows no requests of others")
    tab.enter("Login", shop.token_file.read_text(encoding="ascii").strip())
    tab.shows(tab.page.get_by_role("alert"), "not a login")
    login = shop.edge.cli("operators", "login", "--token-file", shop.token_file).stdout.strip()
    tab.enter("Login", login)
    tab.shows(rows, "cart → pay")
    tab.page.get_by_role("button", name="Forget the token").click()
    tab.page.goto(login)
    tab.shows(tab.page.get_by_role("heading", level=1), "Overview")
    check("login" not in tab.page.url, "the address with a login logs in, and does not keep it", tab.page.url)
    tab.page.get_by_role("link", name="Requests", exact=True).click()
    tab.shows(rows, "cart → pay")
    inspect(tab, shop, "requests")
    click_request(tab)
    tab.enter("To", "pay")
    expect(rows).not_to_contain_text("edge → web")
    tab.shows(rows, "cart → pay")
    tab.enter("Request or trace ID", shop.edge.call("web", "/error")[1])
    tab.shows(tab.panel.locator("li.bad"), "pay-", "inbound", "500", "/error")
    expect(tab.panel.get_by_role("listitem")).to_have_count(6)
    run_shown(shop, tab.panel, "In a terminal")
    inspect(tab, shop, "request")
    tab.page.get_by_role("link", name="Failed and slow").click()
    tab.shows(rows, "GET /error")


def click_request(tab: Tab) -> None:
    """A request that succeeded has details too, although sidecars need not keep it."""
    rows = tab.page.locator("#requests tbody")
    rows.hover(position={"x": 5, "y": 5})
    tab.shows(tab.main, "stands still")
    rows.get_by_role("row", name="edge-1").first.get_by_role("link").click()
    tab.shows(tab.panel, "edge-1", "route to-web")
    tab.picture("request-live")
    tab.panel.get_by_role("link", name="Close").click()
    tab.page.mouse.move(0, 0)


def find_cause(tab: Tab, shop: Shop) -> None:
    tab.go("Topology")
    tab.shows(tab.card("Calls"), "cart → pay")
    inspect(tab, shop, "topology")
    tab.go("Overview")
    with behaving(shop, "error"):
        tab.shows(tab.card("Needs attention"), "pay-2")
        inspect(tab, shop, "overview")
        tab.page.get_by_role("link", name="cart → pay:").press("Enter")
        tab.shows(tab.panel, "pay-2", "route to-pay")
        inspect(tab, shop, "call")
        tab.panel.get_by_role("link", name="GET /checkout").first.click()
        tab.shows(tab.panel, "attempt 1")
        tab.go("Services")
        tab.shows(tab.page.locator("tbody tr").first, "1 of 2 healthy", "pay-2")
        inspect(tab, shop, "services")
        tab.page.get_by_role("link", name="pay", exact=True).click()
        tab.shows(tab.panel, shop.nodes["pay-2"].inbound)
        inspect(tab, shop, "service")


def follow_changes(tab: Tab, shop: Shop) -> None:
    def apply(entries: dict[str, object], message: str) -> None:
        file = shop.directory / "shared.yaml"
        file.write_text(json.dumps(entries), encoding="utf-8")
        operate(shop, "apply", "-f", file, "-m", message)

    route = {"match": {"path_prefix": "/basket"}, "service": "cart"}
    apply({"routes": {"basket": route | {"timeout": "5s"}}}, "add the basket")
    apply({"routes": {"basket": route | {"timeout": "2s"}}}, "<script>alert(1)</script>")
    apply({"routes": {"refunds": {"match": {"path_prefix": "/refunds"}, "service": "pay"}}, "rollout": {"name": "refunds"}}, "try it")
    operate(shop, "canary", "start", "edge", "--to", "web")
    tab.go("Changes")
    inspect(tab, shop, "changes")
    for card in (tab.card("Canaries"), tab.card("Rollouts")):
        for purpose, state in (("Pause", "paused"), ("Resume", "running"), ("Abort", "Remove"), ("Remove", "Start one")):
            run_shown(shop, card, purpose)
            tab.shows(card, state)
    tab.page.get_by_role("row", name="<script>alert(1)</script>").get_by_role("link").click()
    tab.shows(tab.panel.locator("del"), "5s")
    tab.shows(tab.panel.locator("ins"), "2s")
    inspect(tab, shop, "revision")
    run_shown(shop, tab.panel, "Undo")
    tab.go("Routes")
    tab.shows(tab.page.get_by_role("row", name="basket"), "5 s")


def explain(tab: Tab, shop: Shop) -> None:
    tab.page.get_by_label("From", exact=True).fill("cart")
    tab.page.get_by_label("Headers").fill("x-user: ada")
    tab.enter("URL", "http://pay/charges")
    tab.shows(tab.card("Explain"), "to-pay", "from-cart")
    run_shown(shop, tab.card("Explain"), "In a terminal")
    inspect(tab, shop, "routes")


def change_access(tab: Tab, shop: Shop) -> None:
    file = shop.directory / "limit.yaml"
    file.write_text("{ name: charges, destination: pay, rate: 500/s, scope: mesh }", encoding="utf-8")
    operate(shop, "ratelimits", "put", "-f", file)
    tab.go("Access")
    for node in ("pay-1", "pay-2"):
        row = tab.card("Rate limits").get_by_role("row", name=node)
        tab.shows(row, "charges", "500/s", "whole mesh", re.compile(r"\d/s[\d.]+ %, 2 instances"))
    tab.page.get_by_role("link", name="web → pay: deny").click()
    inspect(tab, shop, "access")
    run_shown(shop, tab.panel, "Allow")
    expect(tab.page.get_by_role("link", name="web → pay: allow")).to_be_visible()
    run_shown(shop, tab.panel, "Test")


def lose_member(tab: Tab, shop: Shop) -> None:
    tab.go("Members")
    tab.shows(tab.card("Store"), "edge-1", "leader")
    tab.shows(tab.card("Certificate"), "spiffe://")
    end(shop.nodes["web-2"].child, signal.SIGKILL)
    tab.shows(tab.page.get_by_role("row", name="web-2"), re.compile("no answer|suspect|dead"))
    inspect(tab, shop, "members")
    tab.go("Overview")
    tab.shows(tab.card("Needs attention"), "web-2", "does not answer")


def store_client() -> None:
    with open_shop(("cart-1", "pay-1"), has_store=True) as shop, dashboard(shop.nodes["pay-1"].admin) as tab:
        tab.go("Members")
        tab.shows(tab.card("Store"), re.compile(r"Leader\s*cart-1"), "client")
        end(shop.edge.child, signal.SIGKILL)
        tab.shows(tab.card("Store"), "none known", "Remedy")
        tab.inspect("store-lost")
