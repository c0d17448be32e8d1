"""The case of the trial `dashboard` with generated answers of a large mesh. Prints the browser's CPU time for each refresh."""

import itertools
import random
from typing import Any

from playwright.sync_api import expect

from harness.checks import check
from harness.programs import echo_app
from harness.sidecar import Sidecar, base_config
from sidecar.dashboard.browser import Tab, dashboard

SERVICES = [f"service-{number}" for number in range(500)]
MEMBERS, CALLS, REFRESHES = 100, 1500, 4
# The calls that a cause affects, with a cycle and a service that calls itself. They have no traffic.
AFFECTED = [(SERVICES[a], SERVICES[b]) for a, b in ((98, 99), (97, 98), (98, 97), (97, 99), (97, 97))]


def status() -> dict[str, Any]:
    effects = [{"from": caller, "to": callee, "text": "is stuck", "depth": 0} for caller, callee in AFFECTED]
    cause = {"condition": "generated", "severity": "error", "nodes": ["service-99-a"], "service": "service-99",
             "text": "the application hangs", "remedy": "restart it", "effects": effects}
    return {
        "causes": [cause],
        "members": [{"node": f"{name}-a", "service": name, "state": "ready"} for name in SERVICES[:MEMBERS]],
        "services": [{"name": name, "instances": [{"name": f"{name}-a", "state": "healthy"}]} for name in SERVICES],
        "unanswered": [],
    }


def traffic(answer: int) -> dict[str, Any]:
    """The same calls in each answer, with other figures."""
    fixed, noise = random.Random(0), random.Random(answer)
    pairs = fixed.sample(list(itertools.product(SERVICES[:MEMBERS], SERVICES[MEMBERS:])), CALLS)
    items = [{"from": caller, "to": callee, "rate": fixed.paretovariate(1) * noise.uniform(0.9, 1.1), "requests": 100,
              "failed": 0, "denied": 0, "p50_ms": noise.uniform(1, 5), "p99_ms": noise.uniform(10, 50), "mtls": True}
             for caller, callee in pairs]
    return {"window_seconds": 10, "items": items, "queues": [], "unanswered": []}


def check_map(tab: Tab) -> None:
    boxes = tab.page.locator(".map rect").evaluate_all("all => all.map(one => one.getBoundingClientRect().toJSON())")
    overlaps = [(a, b) for a, b in itertools.combinations(boxes, 2)
                if a["left"] < b["right"] and b["left"] < a["right"] and a["top"] < b["bottom"] and b["top"] < a["bottom"]]
    check(boxes and not overlaps, f"none of the map's {len(boxes)} boxes covers another", overlaps)


def large() -> None:
    with echo_app() as app, Sidecar(base_config(app)) as sidecar, dashboard(sidecar.admin) as tab:
        page, answers = tab.page, itertools.count()
        page.route("**/v1/mesh/status", lambda route: route.fulfill(json=status()))
        page.route("**/v1/mesh/traffic?by=service", lambda route: route.fulfill(json=traffic(next(answers))))
        devtools = page.context.new_cdp_session(page)
        devtools.send("Performance.enable", {"timeDomain": "threadTicks"})

        def cpu_seconds() -> float:
            return next(one["value"] for one in devtools.send("Performance.getMetrics")["metrics"] if one["name"] == "TaskDuration")

        tab.shows(tab.main, "500 services", "of 1,505 calls")
        for title in ("Overview", "Services", "Members", "Topology"):
            tab.go(title)
            tab.await_refreshes(1)
            before = cpu_seconds()
            tab.await_refreshes(REFRESHES)
            print(f"{title}: {(cpu_seconds() - before) / REFRESHES * 1000:.0f} ms of the main thread for each refresh")
            check(page.locator("*").count() < 2000, f"{title} has fewer than 2000 elements")
        page.mouse.wheel(0, 300)
        tab.await_refreshes()
        check(page.evaluate("scrollY") == 300, "a refresh keeps the scroll position")
        page.mouse.wheel(0, -300)
        check_map(tab)
        tab.inspect("large")
        tab.click_call("service-97 → service-98", ".edge.bad")
        tab.shows(tab.panel, "service-99-a", "the application hangs")
        check_map(tab)
        tab.inspect("large-call")
        page.keyboard.press("Escape")
        page.get_by_role("link", name="Problems").click()
        expect(page.locator(".edge")).to_have_count(len(AFFECTED))
        page.get_by_role("link", name="All", exact=True).click()
        page.get_by_label("Focus on a service").fill("service-1")
        expect(page.locator(".edge")).to_have_count(sum(row["from"] == "service-1" for row in traffic(0)["items"]))
        tab.inspect("large-focus")
        tab.go("Services")
        page.get_by_role("button", name="Show more").click()
        expect(page.locator("tbody tr")).to_have_count(100)
        page.get_by_role("button", name="Service", exact=True).click()
        expect(page.locator("[aria-sort=ascending]")).to_be_visible()
        page.keyboard.press("Enter")
        tab.shows(page.locator("tbody tr").first, "service-499")
        follow_unlisted_failure(tab)


def follow_unlisted_failure(tab: Tab) -> None:
    """A call that fails leads to the cause behind it, also before the cause lists it."""
    answer = traffic(0)
    answer["items"] = [answer["items"][0] | {"from": "service-96", "to": "service-97", "failed": 5}]
    tab.page.route("**/v1/mesh/traffic?by=service", lambda route: route.fulfill(json=answer))
    tab.go("Topology")
    tab.click_call("service-96 → service-97", ".edge.bad")
    tab.shows(tab.panel, "Probable cause", "service-99-a")
    tab.picture("probable-cause")
