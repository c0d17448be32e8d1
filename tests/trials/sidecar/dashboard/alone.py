"""Cases of the trial `dashboard` with one sidecar, without mesh and store."""

import json
import subprocess
import tempfile

from playwright.sync_api import Route, expect

from harness.checks import check
from harness.hosts import ask
from harness.processes import end
from harness.programs import echo_app
from harness.sidecar import Sidecar, base_config
from sidecar.dashboard.browser import PAGES, Tab, dashboard

MARKUP = "<script>alert(1)</script>"
# Longer than two intervals of polling.
QUIET_MS = 4500


def alone() -> None:
    with echo_app() as app:
        config = base_config(app)
        config["routes"][0]["name"] = "renamed"
        config["routes"].insert(0, {"name": "odd", "match": {"path_regex": "/(<script>)?odd/.*"}, "service": "app"})
        with Sidecar(config) as sidecar, dashboard(sidecar.admin, ("net::ERR_", "status of 400")) as tab:
            use_keyboard(tab)
            texts = ("All is well", "No calls right now", "1 of 1 healthy", "renamed", "Waiting for requests", "has no store",
                     "Mutual TLS is off", "No rate limits")
            for title, text in zip(PAGES, texts, strict=True):
                tab.go(title)
                tab.shows(tab.main, text)
                tab.inspect(f"alone-{title}")
            check(not tab.errors, "no page asks for what a lone sidecar lacks", tab.errors)
            show_markup(tab, sidecar)
            poll_sparingly(tab)
            survive_restart(tab, sidecar)


def use_keyboard(tab: Tab) -> None:
    page, keyboard = tab.page, tab.page.keyboard
    tab.shows(tab.main, "All is well")
    for key in ("Tab", "Tab", "Tab", "Tab", "Enter"):
        keyboard.press(key)
    expect(page.get_by_role("heading", name="Services", exact=True)).to_be_focused()
    keyboard.type("/ap")
    keyboard.press("ArrowLeft")
    tab.await_refreshes()
    keyboard.type("p")
    box, link = page.get_by_role("searchbox"), page.get_by_role("link", name="app", exact=True)
    check(box.evaluate("box => [box.value, box.selectionStart]") == ["app", 2], "a refresh keeps focus, text and cursor")
    link.press("Enter")
    expect(tab.panel.get_by_role("heading", level=2)).to_be_focused()
    tab.panel.get_by_role("heading", level=2).dblclick()
    tab.await_refreshes()
    check(page.evaluate("getSelection().toString().trim()") == "app", "a refresh keeps the selection")
    keyboard.press("Escape")
    expect(link).to_be_focused()
    page.get_by_role("button", name="Dark theme").press("Space")
    page.reload()
    expect(box).to_have_value("app")
    expect(page.locator("html")).to_have_css("color-scheme", "dark")
    page.get_by_role("button", name="Light theme").click()


def show_markup(tab: Tab, sidecar: Sidecar) -> None:
    """The sidecar rejects a route with such a name, so the name is put into its answers. It percent-encodes paths."""
    def rename(route: Route) -> None:
        response = route.fetch()
        route.fulfill(response=response, body=response.text().replace("renamed", MARKUP))

    page = tab.page
    page.route("**/v1/**", rename)
    tab.go("Routes")
    tab.shows(tab.card("Routes of this sidecar"), MARKUP, "/(<script>)?odd/.*")
    header = "x-note: it's $HOME <b>"
    page.get_by_label("Headers").fill(header)
    tab.enter("URL", "http://app/a?b&c")
    tab.shows(tab.card("Explain"), MARKUP)
    tab.card("Explain").get_by_role("button", name="Copy").click()
    expect(page.get_by_role("button", name="Copied")).to_be_visible()
    line = page.evaluate("navigator.clipboard.readText()")
    words = subprocess.check_output(["sh", "-c", f"printf '%s\\n' {line}"], text=True).splitlines()
    check(words[-3:] == [header, "GET", "http://app/a?b&c"], "a shell reads the copied command as it was typed", words)
    tab.go("Requests")
    ask(sidecar.outbound, f"/a/{MARKUP}?card=4111-secret")
    page.get_by_role("link", name="GET /a/%3Cscript%3E").click()
    tab.shows(tab.panel, f"route {MARKUP}")
    check(page.locator("body script").count() == 0 and "4111-secret" not in page.content(), "markup is text; the query is hidden")
    page.unroute_all(behavior="wait")
    tab.enter("Status", "<script>")
    tab.shows(page.get_by_role("alert"), "status")


def poll_sparingly(tab: Tab) -> None:
    def paths_asked() -> set[str]:
        tab.page.wait_for_timeout(500)
        before = len(tab.requests)
        tab.page.wait_for_timeout(QUIET_MS)
        return {url.partition("/v1/")[2] for _, url in tab.requests[before:]}

    # A headless tab is always visible.
    hide = """value => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    tab.go("Routes")
    check(paths_asked() <= {"status", "routes", "mesh/traffic?by=route"}, "pages that were left ask nothing")
    tab.go("Overview")
    tab.page.evaluate(hide, True)
    check(not paths_asked(), "a hidden tab asks nothing")
    tab.page.evaluate(hide, False)
    tab.await_refreshes(1)
    tab.page.get_by_role("button", name="Pause updates").click()
    check(not paths_asked(), "a paused page asks nothing")
    tab.page.get_by_role("button", name="Resume updates").click()
    tab.await_refreshes(1)


def survive_restart(tab: Tab, sidecar: Sidecar) -> None:
    tab.go("Requests")
    ask(sidecar.outbound, "/before")
    tab.shows(tab.main, "GET /before")
    end(sidecar.child)
    tab.shows(tab.main, "Offline", "cannot be reached", "out of date", "GET /before")
    tab.inspect("offline")
    with Sidecar(sidecar.config):
        expect(tab.page.locator("[role=alert]")).to_have_count(0)
        ask(sidecar.outbound, "/after")
        tab.shows(tab.main, "GET /after")


def admin_token() -> None:
    token = "the-token-of-this-trial"
    with echo_app() as app:
        config = base_config(app)
        config["admin"]["token"] = token
        with Sidecar(config) as sidecar, dashboard(sidecar.admin, ("status of 401",)) as tab:
            tab.enter("Login or admin token", "wrong ✓")
            tab.shows(tab.page.get_by_role("alert"), "does not accept")
            tab.inspect("token")
            check(len(tab.errors) == 2, "a rejected request is not repeated", tab.errors)
            tab.enter("Login or admin token", token)
            tab.shows(tab.main, "All is well")
            tab.page.reload()
            tab.shows(tab.main, "All is well")
            places = json.dumps([tab.page.context.storage_state(), tab.requests, tab.page.url, tab.page.content()])
            check(token not in places, "the token is in no cookie, local storage, address or element")
            tab.page.get_by_role("button", name="Forget the token").click()
            tab.shows(tab.main, "asks for a token")
            check(tab.page.evaluate("sessionStorage.length") == 0, "the token is forgotten")


class WaitingSidecar(Sidecar):
    def ready(self) -> bool:
        return ask(self.admin, "/livez")[0] == 200


def waiting() -> None:
    with echo_app() as app, tempfile.TemporaryDirectory() as folder:
        config = base_config(app) | {"mtls": {"ca": {"mode": "spiffe", "socket": f"unix://{folder}/agent.sock"}}}
        with WaitingSidecar(config) as sidecar, dashboard(sidecar.admin) as tab:
            for title in PAGES:
                tab.go(title)
                tab.shows(tab.main, "waiting for its certificate", "agent.sock")
            tab.inspect("waiting")
