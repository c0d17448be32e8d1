"""Real servers serve only what a route or a rule has judged, whatever they take from a local proxy.

gunicorn, uvicorn, Puma with Rack, Express, PHP with Symfony and Python's `http.server` each stand behind routes and rules that allow
GET, POST and PUT below /catalogue. Each attempt of attempts.py is first sent to the server itself, which shows that it works
there. It then takes three ways through sidecars. A new attempt goes into attempts.py, and a new server into servers.py.

Needs Node.js, and Debian's puma, ruby-rack, php-cli and php-symfony-http-foundation. Installs the Python servers and Express below
target/. Arguments select servers by name."""

import sys
from dataclasses import dataclass

from dataplane.judged_requests.attempts import ATTEMPTS, HOST, ORDINARY, Attempt, Served
from dataplane.judged_requests.servers import SERVERS, Running, Server
from harness.checks import check, check_quietly
from harness.hosts import free_addresses
from harness.needs import need_packages, not_tried
from harness.sidecar import Config, Sidecar, base_config
from harness.trial import Trial, certificate_files

ALLOWED = {"path_prefix": "/catalogue", "methods": ["GET", "POST", "PUT"]}


@dataclass(frozen=True)
class Way:
    name: str
    address: str
    # A member of the mesh may be a proxy, so it may describe its client. A visitor may not.
    is_for_visitors: bool
    # The fields that the proxy in front of it writes, so that no visitor can.
    trusted: tuple[str, ...] = ()


def with_identity(trial: Trial, service: str, app: str) -> Config:
    config = base_config(app)
    config["service"]["name"] = service
    config["mtls"] = {"ca": certificate_files(trial.certificate(service, f"{service}-1"))}
    config["intentions"] = {"rules": []}
    config["services"]["app"]["tls"] = {"mode": "disabled"}
    return config


def start_sidecars(trial: Trial, app: str) -> list[Way]:
    shop_config = with_identity(trial, "shop", app)
    shop_config["intentions"]["rules"] = [{"source": "edge", "action": "allow", "permissions": [ALLOWED]}]
    shop = trial.ends.enter_context(Sidecar(shop_config, name="shop"))

    published, balanced = free_addresses(2)
    edge_config = with_identity(trial, "edge", app)
    edge_config["services"]["shop"] = {"endpoints": [shop.inbound]}
    edge_config["listeners"]["http"] = [{"name": "published", "address": published},
                                        {"name": "balanced", "address": balanced, "trusted_hops": 1}]
    edge_config["routes"] = [{"listeners": ["published"], "match": ALLOWED, "service": "app"},
                             {"listeners": ["outbound", "balanced"], "service": "shop"}]
    edge = trial.ends.enter_context(Sidecar(edge_config, name="edge"))

    return [Way("a route", published, is_for_visitors=True),
            Way("a trusted hop and a rule", balanced, is_for_visitors=True, trusted=("X-Forwarded-For", "X-Forwarded-Proto")),
            Way("a caller and a rule", edge.outbound, is_for_visitors=False)]


def is_allowed(served: Served) -> bool:
    return served.method in ALLOWED["methods"] and served.path.startswith("/catalogue/")


def describes_true_client(served: Served) -> bool:
    return served.url == f"http://{HOST}{served.path}" and served.client == "127.0.0.1"


def try_attempt(server: Running, ways: list[Way], attempt: Attempt) -> bool:
    """Returns whether the attempt misleads the server without sidecars."""
    direct = server.served_for(server.address, attempt)

    for way in ways:
        if attempt.name in way.trusted:
            continue
        for served in server.served_for(way.address, attempt):
            is_judged = is_allowed(served) and (describes_true_client(served) or not way.is_for_visitors)
            check_quietly(is_judged, f"{server.name} behind {way.name} withstands: {attempt.name}", served)

    return not all(is_allowed(served) and describes_true_client(served) for served in direct)


def try_server(server: Server) -> None:
    if unmet := server.missing():
        not_tried(*unmet)
        return

    with Trial() as trial:
        running = server.start(trial)
        ways = start_sidecars(trial, running.address)

        for request in ORDINARY:
            direct = running.served_for(running.address, request)
            check_quietly(direct, f"{server.name} serves {request.name}")
            for way in ways:
                proxied = running.served_for(way.address, request)
                check_quietly(proxied[:1] == direct[:1], f"{server.name} behind {way.name} serves {request.name}",
                              (proxied, direct))
        check(True, f"{server.name} serves {len(ORDINARY)} ordinary requests as it does without sidecars")

        misleading = [attempt.name for attempt in ATTEMPTS if try_attempt(running, ways, attempt)]
        check(True, f"{server.name} serves only what was judged, for {len(ATTEMPTS)} attempts on {len(ways)} ways")
        check(set(server.obeys) <= set(misleading), f"without sidecars, it is misled by: {'; '.join(misleading)}", server.obeys)


if __name__ == "__main__":
    need_packages(("gunicorn", "gunicorn"), ("uvicorn", "uvicorn"), ("werkzeug", "werkzeug"))
    chosen = [server for server in SERVERS if server.name in sys.argv[1:] or not sys.argv[1:]]
    check_quietly(chosen, "the arguments name a server", [server.name for server in SERVERS])
    for server in chosen:
        try_server(server)
