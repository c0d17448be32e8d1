"""Cases of the trial `joining`: settings from a variable, several sidecars on one machine, lost servers, and firewalls."""

import datetime
import json
import os
import shlex
import socket
import threading
import time
from http.server import BaseHTTPRequestHandler, HTTPServer

from harness.checks import check, check_quietly, wait_for
from harness.needs import need_tools
from harness.programs import ROOT
from tools.joining.machines import APP, LIMIT, Machine


def settings(server: Machine, db: Machine, web: Machine) -> None:
    """As in Compose: there is no file, and variables give a TCP listener, a health check, a zone and tracing."""
    server.set_up("outrigger init")
    exports: list[str] = []

    class Collector(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            exports.append(self.path)
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    def run(service: str, yaml: str) -> str:
        token = server.run(f"outrigger invite {service}").split()[-1]
        return (f"OUTRIGGER_JOIN={server.address} OUTRIGGER_JOIN_TOKEN={token} OUTRIGGER_APP={APP} "
                f"OUTRIGGER_SETTINGS={shlex.quote(yaml)} outrigger run")

    with web.host.inside():
        collector = HTTPServer(("127.0.0.1", 4318), Collector)
    threading.Thread(target=collector.serve_forever, daemon=True).start()
    done = web.tries(run("web", "service:\n  helth_check: { path: / }"))
    check(done.returncode == 3 and "OUTRIGGER_SETTINGS:2:3" in done.stderr, "a mistake is shown in the variable", done.stderr)
    db.start(run("db", "service: { protocol: tcp }"))
    web.start(run("web", """
service:
  tags: { zone: a }
  health_check: { path: /, interval: 1s, timeout: 500ms }
listeners:
  tcp: [{ name: db, address: "127.0.0.1:5432", service: db }]
telemetry:
  tracing: { export: { endpoint: "http://127.0.0.1:4318" } }
"""))
    for machine in (db, web):
        machine.start_application()
        machine.until_ready()
    server.run("outrigger intentions allow web --to db")
    wait_for(lambda: web.host.ask("127.0.0.1:5432", "/")[0] == 200, "the TCP listener leads to db", LIMIT)
    wait_for(lambda: ("web", "a", "healthy") in [(one["service"], one["zone"], one["health"])
                                                 for one in server.document("members")["items"]], "zone and health", LIMIT)
    wait_for(lambda: web.call("nowhere") and exports, "a span reaches the collector", LIMIT)
    check(True, "variables alone give a TCP listener, a health check, a zone and tracing")


def instances(server: Machine, shared: Machine) -> None:
    server.set_up("outrigger init --tag zone=a")
    shared.run("install -d -o 1337 -g 1337 /etc/outrigger /var/lib/outrigger")
    with shared.host.inside(), socket.create_server(("127.0.0.1", 15206)):
        for name in ("shop", "cart"):
            said = shared.run(f"{server.run(f'outrigger invite {name}')} --instance {name} --tag version=1.10 --app {APP}")
    check("127.0.0.1:15301" in said and "outrigger@cart" in said, "neither a stopped sidecar nor a program loses its ports", said)
    check(not shared.run("find /var/lib/outrigger ! -type l -uid 0"), "the package's user has all files")
    shared.start_application()
    for name in ("shop", "cart"):
        shared.start(f"outrigger run --config /var/lib/outrigger/instances/{name}/outrigger.yaml")
    as_cart = "set -a; . /var/lib/outrigger/instances/cart/environment;"
    shared.until(f"{as_cart} outrigger status --fail")
    server.until("outrigger intentions allow cart --to shop")
    shared.until(f"{as_cart} curl --fail --silent http://shop/")
    tags = {one["service"]: (one["zone"], one["tags"].get("version")) for one in server.document("members")["items"]}
    check(tags == {"mesh-server": ("a", None), "shop": (None, "1.10"), "cart": (None, "1.10")}, "all have their tags", tags)


def expiry(machine: Machine) -> float:
    return datetime.datetime.fromisoformat(machine.document("status")["identity"]["not_after"]).timestamp()


def start_prometheus(machine: Machine, member: Machine) -> None:
    """With the job of the guide."""
    page = (ROOT / "docs/guides/observe/prometheus.md").read_text()
    config = page.split("```yaml\n")[1].split("```")[0].replace("127.0.0.1:15000", f"{member.address}:15020")
    config = config.replace("rules.yaml", str(ROOT / "deploy/prometheus/rules.yaml")).replace("15s", "2s")
    config = config.replace("- url:", "- refresh_interval: 2s\n        url:")
    (machine.folder / "prometheus.yml").write_text("global: { evaluation_interval: 2s }\n" + config)
    machine.host.spawn(["prometheus", f"--config.file={machine.folder}/prometheus.yml", "--web.listen-address=127.0.0.1:9090",
                        f"--storage.tsdb.path={machine.folder}/series"], log=os.devnull)


def series(machine: Machine, query: str) -> list[dict]:
    status, body = machine.host.ask("127.0.0.1:9090", f"/api/v1/query?query={query}")
    return json.loads(body)["data"]["result"] if status == 200 else []


def outlive(server: Machine, shop: Machine, web: Machine) -> None:
    """A day is 144 seconds here, so 16 hours are 96. Only the server is told the lifetime."""
    need_tools("prometheus")
    server.run("outrigger init")
    server.start("OUTRIGGER_SETTINGS='mtls: { ca: { leaf_ttl: 144s } }' outrigger run")
    server.until_ready()
    shop.start_application()
    shop.run(f"{server.run('outrigger invite shop')} --app {APP} --tag zone=a")
    shop.edit("  metrics_address: \"0.0.0.0:15020\"", "  metrics_address: \"0.0.0.0:9100\"")
    shop.start()
    web.run(server.run("outrigger invite web"))
    web.edit("admin:", "admin:\n  public_targets: true")
    web.start()
    server.until("outrigger intentions allow web --to shop")
    wait_for(lambda: web.call("shop") == 200, "web reaches shop", LIMIT)
    check(shop.host.ask(f"{server.address}:15020", "/v1/members/targets")[0] == 404, "an outsider gets no list by default")
    first = expiry(shop)
    while expiry(shop) == first:
        check_quietly(first - time.time() > 96, "a certificate is renewed while two thirds of its lifetime are left")
        time.sleep(1)
    # The worst moment is just before the next renewal.
    time.sleep(expiry(shop) - time.time() - 144 * 0.76)
    server.kill()
    lost, requests = time.monotonic(), 0
    start_prometheus(server, web)
    wait_for(lambda: "the first expires in 1m" in web.tries("outrigger status --all").stdout, "the mesh counts down", 30)
    # Each sidecar picks its own time to renew, so `web` may have noticed the loss first.
    wait_for(lambda: "it expires in 1m" in shop.tries("outrigger status").stdout, "`status` counts down", 30)
    for machine in (shop, web):
        machine.kill()
        machine.start()
        machine.until_ready()
    wait_for(lambda: web.call("shop") == 200, "sidecars restart without servers", 30)
    while time.monotonic() - lost < 96:
        check_quietly(web.call("shop") == 200, f"a request is served {time.monotonic() - lost:.0f} s after the loss")
        requests += 1
        time.sleep(0.2)
    check(requests > 0, f"all {requests} requests are served until two thirds of a lifetime after the loss")
    up = {(one["metric"]["service"], one["metric"].get("zone"), "node" in one["metric"]) for one in series(server, "up==1")}
    check(up == {("shop", "a", True), ("web", None, True)}, "Prometheus scrapes the members that a member lists", up)
    check(series(server, 'ALERTS{alertname="OutriggerCertificatesNotRenewed"}'), "the alert has begun")
    called = {one["metric"]["service"] for one in series(server, 'outrigger_http_requests_total{source="web"}')}
    check(called == {"shop"}, "metrics keep their own label `service`", called)


def firewalls(server: Machine, shop: Machine, web: Machine) -> None:
    """After one call, nothing calls anything, so only the sidecars themselves can notice."""
    need_tools("nft")
    server.set_up("outrigger init --node s1")
    shop.start_application()
    shop.set_up(f"{server.run('outrigger invite shop')} --node shop-1 --app {APP}")
    web.set_up(f"{server.run('outrigger invite web')} --node web-1")
    server.until("outrigger intentions allow web --to shop")
    wait_for(lambda: web.call("shop") == 200, "web reaches shop", LIMIT)

    def blocked() -> list[str]:
        return [one["text"] for one in web.document("status --all").get("causes", []) if one["condition"] == "port-blocked"]

    into_shop = "from s1, web-1 to shop-1"
    for machine, hook, rule, expected in [
        (shop, "input", "udp dport 7946 drop", [f"UDP 7946 {into_shop}"]),
        (shop, "input", "tcp dport 7946 drop", [f"TCP 7946 {into_shop}"]),
        (shop, "input", "th dport 7946 drop", [f"TCP 7946 {into_shop}", f"UDP 7946 {into_shop}"]),
        (shop, "input", "tcp dport 15006 drop", [f"TCP 15006 {into_shop}"]),
        (server, "input", "tcp dport 7947 drop", ["TCP 7947 from shop-1, web-1 to s1"]),
        (server, "input", "tcp dport 15012 drop", ["TCP 15012 from shop-1, web-1 to s1"]),
        (web, "input", "udp dport 7946 drop", ["UDP 7946 from s1, shop-1 to web-1"]),
        (web, "output", f"ip daddr {shop.address} udp dport 7946 drop", ["UDP 7946 from web-1 to shop-1"]),
        (shop, "input", f"ip saddr {web.address} tcp dport 15006 reject", ["TCP 15006 from web-1 to shop-1"]),
    ]:
        wait_for(lambda: not blocked() and len(web.document("status --all")["members"]) == 3, "the mesh is healthy", LIMIT)
        table = f"table inet trial {{ chain one {{ type filter hook {hook} priority 0; {rule}; }}; }}"
        machine.host.run("nft", table).check_returncode()
        began, wanted = time.monotonic(), [f"{text} does not arrive" for text in expected]
        wait_for(lambda wanted=wanted: sorted(blocked()) == wanted, f"{hook} {rule}: {wanted}", 30, lambda: str(blocked()))
        check(True, f"{wanted} after {time.monotonic() - began:.0f} s")
        if rule == "tcp dport 15006 drop":
            wait_for(lambda: shop.document("status")["answers"]["inbound"] == "partly", "shop-1 knows it, too", 30)
        machine.host.run("nft", "delete table inet trial").check_returncode()
    wait_for(lambda: not blocked(), "the mesh is healthy", LIMIT)
    shop.kill()
    deadline = time.monotonic() + 15
    while time.monotonic() < deadline:
        check_quietly(not blocked(), "a sidecar that has ended has no blocked port", blocked())
        time.sleep(1)
