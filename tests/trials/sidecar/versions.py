"""Three versions of a service get 20, 40 and 40 % of its requests, and one is slow from its start. Each view must name it:
`status`, `top`, `members`, the query of the manual in a real Prometheus, a trace, the access log, and the dashboard in Chromium.
Then a route injects a delay, and a page makes two calls that time out. Neither may be blamed on an instance.

If OUTRIGGER_PICTURES names a directory, it gets pictures of the dashboard."""

import contextlib
import json
import re
import threading
import time
import urllib.parse
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

from harness.checks import check, wait_for
from harness.hosts import ask, free_addresses
from harness.needs import need_packages, need_tools
from harness.programs import ROOT
from harness.recorder import Request, Response, recorder
from harness.shop import Shop, behaving
from harness.trial import Trial
from sidecar.monitoring.__main__ import running

need_tools("chromium", "npm", "prometheus")
need_packages(("playwright", "playwright"), ("opentelemetry-proto", "opentelemetry.proto"))

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from sidecar.dashboard.browser import Tab, dashboard

# The slow version has most of the instances, so they do not stand out from their service.
VERSIONS = {"pay-1": "v1", "pay-2": "v2", "pay-3": "v3", "pay-4": "v3", "pay-5": "v3"}
SLOW = ("pay-3", "pay-4", "pay-5")
SPLIT = [{"service": "pay", "subset": {"version": version}, "weight": weight} for version, weight in (("v1", 20), ("v2", 40), ("v3", 40))]
# Only a broken program reaches it.
LIMIT_SECONDS = 150


class Traces:
    """An OTLP collector. Each span has its attributes together with those of its resource."""

    def __init__(self) -> None:
        self.spans: list[tuple[Any, dict[str, str]]] = []

    def receive(self, request: Request) -> Response:
        for group in ExportTraceServiceRequest.FromString(request.body).resource_spans:
            for span in (span for scope in group.scope_spans for span in scope.spans):
                self.spans.append((span, {one.key: one.value.string_value for one in [*group.resource.attributes, *span.attributes]}))
        return Response(200, {"content-type": "application/x-protobuf"}, b"")


def put_route(shop: Shop, **keys: Any) -> None:
    route = json.dumps({"name": "to-pay", "match": {"hosts": ["pay"]}, **keys})
    done = shop.edge.cli("routes", "put", "-f", "-", "--token-file", shop.token_file, given=route)
    check(done.returncode == 0, f"the route has {', '.join(keys)}", done.stdout + done.stderr)


@contextlib.contextmanager
def customers(shop: Shop) -> Iterator[None]:
    stop = threading.Event()

    def arrive() -> None:
        with ThreadPoolExecutor(100) as pool:
            while not stop.wait(0.1):
                pool.submit(shop.edge.call, "cart")

    thread = threading.Thread(target=arrive)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def until_printed(shop: Shop, node: str, pattern: str, *command: object) -> str:
    """Returns the output of the command, without its line breaks, once it matches."""
    output = [""]

    def matches() -> object:
        done = shop.nodes[node].cli(*command)
        output[0] = done.stdout + done.stderr
        return re.search(pattern, " ".join(output[0].split()))

    begun = time.monotonic()
    wait_for(matches, f"`{command[0]}` says /{pattern}/", LIMIT_SECONDS, lambda: output[0], pause=1)
    print(f"ok: after {time.monotonic() - begun:.0f} s, `{' '.join(map(str, command[:2]))}` at {node} says:\n{output[0]}", flush=True)
    return " ".join(output[0].split())


def commands_name_it(shop: Shop) -> None:
    text = until_printed(shop, "web-1", r"^1 problem;.* version v3 of pay \(all 3 instances\): .*cart → pay is slow at version v3",
                         "status", "--all")
    check(not any(node in text for node in SLOW), "it names no instance", text)
    until_printed(shop, "cart-1", r"`pay`: version v3 \(all 3 instances\) is slow", "status")
    until_printed(shop, "web-1", r"cart pay \(all\) .* cart pay v1 .* cart pay v2 .* cart pay v3 \S+ 100 % (\d{3}ms|[\d.]+s)", "top")
    until_printed(shop, "web-1", r"VERSION SIDECAR .* pay-3 pay \S+ alive \S+ - v3 \d", "members")
    row = next(row for row in shop.edge.get("/v1/mesh/traffic")["items"] if row["to"] == "pay")
    check(row["requests"] == sum(part["requests"] for part in row["versions"]) > 0, "the versions add up to their row", row)


def prometheus_names_it(shop: Shop) -> None:
    page = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    query = page.partition("## Versions")[2].partition("```promql")[2].partition("```")[0]
    config, (address,) = shop.directory / "prometheus.yml", free_addresses(1)
    config.write_text(json.dumps({"scrape_configs": [{
        "job_name": "outrigger", "scrape_interval": "2s", "honor_labels": True,
        "http_sd_configs": [{"url": f"http://{shop.edge.admin}/v1/members/targets"}]}]}), encoding="utf-8")

    def series(expression: str) -> list[dict[str, Any]]:
        status, text = ask(address, "/api/v1/query?" + urllib.parse.urlencode({"query": expression}))
        return [one for one in json.loads(text)["data"]["result"] if one["value"][1] != "NaN"] if status == 200 else []

    with running(["prometheus", f"--config.file={config}", f"--web.listen-address={address}",
                  f"--storage.tsdb.path={shop.directory}/tsdb"], shop.directory / "prometheus.log"):
        wait_for(lambda: len(series(query)) == 3, "the query of the manual has three versions", LIMIT_SECONDS, pause=1)
        found = series(query)
        check(found[0]["metric"] == {"service": "pay", "version": "v3"}, f"the slowest comes first: {found}")
        wait_for(lambda: len(series('up{app_version="v3"} == 1')) == 3, "three targets have the version", LIMIT_SECONDS, pause=1)


def a_trace_names_it(traces: Traces) -> None:
    def slow_call() -> tuple[dict[str, str], dict[str, str]] | None:
        spans = list(traces.spans)
        by_id = {span.span_id: attributes for span, attributes in spans}
        served = [(by_id[span.parent_span_id], own) for span, own in spans if own.get("service.version") == "v3"
                  and span.parent_span_id in by_id and span.kind == span.SPAN_KIND_SERVER]
        return served[0] if served else None

    wait_for(slow_call, "the collector has both ends of a call to v3", LIMIT_SECONDS)
    caller, called = slow_call() or ({}, {})
    check((caller["service.instance.id"], caller["outrigger.peer.version"]) == ("cart-1", "v3"), "the caller's span names it", caller)
    check(caller["outrigger.peer.node"] == called["service.instance.id"] in SLOW, "both name the instance", called)


def the_access_log_names_it(shop: Shop) -> None:
    for node, expected in (("cart-1", {None, "v1", "v2", "v3"}), ("pay-3", {"v3"})):
        lines = (shop.directory / f"{node}.access").read_text(encoding="utf-8").splitlines()[:-1]
        check({json.loads(line).get("version") for line in lines} == expected, f"the access log of {node} has the versions", lines[-3:])


def the_dashboard_names_it(tab: Tab) -> None:
    page = tab.page
    tab.shows(tab.card("Needs attention"), "version v3 of pay (all 3 instances)")
    tab.shows(page.locator(".node.warn"), "pay v3")
    tab.shows(page.locator(".edge.bad", has_text="cart → pay"), "pay v3")
    tab.inspect("versions-overview")
    tab.go("Topology")
    page.get_by_role("link", name="join versions of pay").click()
    tab.shows(page.locator(".node", has_text="pay"), "of 5 healthy")
    tab.picture("versions-closed")
    page.get_by_role("link", name="3 versions of pay").click()
    page.locator(".node", has_text="pay v1").click()
    tab.shows(tab.panel.get_by_role("row", name="v3 3 degraded"), re.compile(r"\d{3}\sms|\d\ss"))
    tab.inspect("versions-open")


def a_delay_is_blamed_on_its_route(shop: Shop, tab: Tab) -> None:
    put_route(shop, split=SPLIT, fault={"delay": "7s"})
    until_printed(shop, "web-1", r"^1 problem;.* the route `to-pay` injects faults.* is delayed by 7s", "status", "--all")
    until_printed(shop, "cart-1", r"to-pay .* delay 7s", "routes", "ls")
    tab.go("Overview")
    tab.shows(tab.card("Needs attention"), "calls-delayed", "to-pay")
    tab.picture("delay-overview")
    tab.go("Routes")
    # The sidecar that serves the dashboard has no request on this route.
    tab.shows(tab.page.get_by_role("row", name="to-pay"), "delay 7s", re.compile(r"[1-9][\d.]*/s"), re.compile(r"[678](\.\d)?\ss"))
    tab.inspect("delay-routes")
    shop.edge.call("cart", headers={"x-request-id": "delayed"})
    explain(shop, "delayed", "the route `to-pay` injected a delay of 7s")
    status = shop.edge.get("/v1/mesh/status")
    check([cause["condition"] for cause in status["causes"]] == ["calls-delayed"], "all that has followed has this cause", status["causes"])


def explain(shop: Shop, request_id: str, pattern: str) -> None:
    until_printed(shop, "web-1", pattern, "explain", request_id, "--token-file", shop.token_file)


def two_calls_explain_a_page(shop: Shop) -> None:
    put_route(shop, service="pay", subset={"version": "v3"}, timeout="500ms")
    cart = shop.nodes["cart-1"]
    once = cart.call

    def twice(*arguments: Any) -> tuple[int, str]:
        once(*arguments)
        once(*arguments)
        time.sleep(0.1)
        return 200, ""

    with mock.patch.object(cart, "call", twice):
        for request_id, doubt in (("page", ""), ("page-without-ids", "probably ")):
            shop.edge.call("cart", headers={"x-request-id": request_id})
            explain(shop, request_id, rf"delayed {doubt}at cart-1: 2 calls of the application took .* \(v3\) did not finish")
            cart.app.passes_on = []


def a_mirror_selects_a_subset(shop: Shop) -> None:
    def served(node: str) -> int:
        return len((shop.directory / f"{node}.access").read_text(encoding="utf-8").split('"path":"/mirrored"')) - 1

    put_route(shop, service="pay", subset={"version": "v1"}, mirror={"service": "pay", "subset": {"version": "v2"}})
    for _ in range(30):
        shop.nodes["cart-1"].call("pay", "/mirrored")
    wait_for(lambda: served("pay-1") == served("pay-2") == 30, "v1 has 30 requests, and v2 has their copies", LIMIT_SECONDS)


def main() -> None:
    traces = Traces()
    with Trial() as trial, recorder(traces.receive) as (collector, _):
        shop = Shop(trial, ("web-1", "cart-1", *VERSIONS), has_store=True)
        for name, node in shop.nodes.items():
            (node.metrics_address,) = free_addresses(1)
            node.settings = {"telemetry": {
                "access_log": {"enabled": True, "only": "all", "path": str(shop.directory / f"{name}.access"), "format": "json"},
                "tracing": {"export": {"endpoint": f"http://{collector}", "protocol": "http/protobuf", "sample": "100%"}}}}
            if name in VERSIONS:
                node.settings["service"] = {"tags": {"version": VERSIONS[name]}}
        with shop, dashboard(shop.edge.admin) as tab:
            put_route(shop, split=SPLIT)
            with customers(shop):
                with behaving(shop, "slow", SLOW):
                    commands_name_it(shop)
                    prometheus_names_it(shop)
                    a_trace_names_it(traces)
                    the_access_log_names_it(shop)
                    the_dashboard_names_it(tab)
                until_printed(shop, "web-1", "^no problems", "status", "--all")
                a_delay_is_blamed_on_its_route(shop, tab)
            with behaving(shop, "slow", SLOW):
                two_calls_explain_a_page(shop)
            a_mirror_selects_a_subset(shop)


if __name__ == "__main__":
    main()
