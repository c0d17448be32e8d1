"""Training stages for what a configuration adds to a request: routes, balancers, retries, rules and telemetry."""

import base64
import hmac
import json
import secrets
import signal
import time

from train_clients import BROWSER, Clients
from train_processes import Config, Sidecar, Site, address, get
from train_proxy import calling

BALANCERS = ("peak_ewma", "least_request", "round_robin", "weighted_round_robin", "random", "ring_hash", "maglev")
NEVER_REACHED = "1000000/s"


def routing(site: Site, clients: Clients) -> None:
    apps = [site.app() for _ in range(3)]
    endpoints = [{"address": app, "weight": 1 + at, "tags": {"version": f"v{1 + at // 2}"}} for at, app in enumerate(apps)]
    services: Config = {
        "web": {"endpoints": endpoints, "health_check": {"path": "/healthz", "timeout": "9s"}},
        # Without breakers and with a large budget, the number of retries does not depend on the speed of the machine.
        "failing": {"endpoints": apps, "circuit_breaker": "none", "outlier_detection": "none",
                    "retry_budget": {"percent": 100, "min_per_second": 1000}},
        "degraded": {"endpoints": [*apps, address(site.port())]},
    }
    for policy in BALANCERS:
        key = {"hash_on": {"query": "user"}} if policy in ("ring_hash", "maglev") else {}
        services[policy.replace("_", "-")] = {"endpoints": endpoints, "load_balancer": {"policy": policy, **key}}
    routes: list[Config] = [
        *({"match": {"hosts": [name]}, "service": name} for name in services if name not in ("web", "failing")),
        *({"match": {"path_prefix": f"/api/part{at}"}, "service": "web", "rewrite": {"path": "/"}} for at in range(20)),
        {"match": {"hosts": ["failing"]}, "service": "failing",
         "retry": {"attempts": 1, "retry_on": ["5xx"], "backoff": {"base": "1ms", "max": "2ms"}}},
        {"match": {"path_regex": "/users/[0-9]+/orders", "methods": ["GET"]}, "service": "web", "rewrite": {"path": "/"},
         "timeout": "600s", "rate_limit": {"rate": NEVER_REACHED, "key": "source_address"}},
        {"match": {"hosts": ["*.shop.example"], "headers": [{"name": "x-tenant", "regex": "[a-z]+"}]},
         "split": [{"service": "web", "subset": {"version": "v1"}, "weight": 80}, {"service": "random", "weight": 20}],
         "headers": {"request": {"remove": ["referer"], "set": {"x-env": "prod"}}, "response": {"add": {"x-via": "shop"}}},
         "cors": {"allow_origins": ["https://shop.example"]}, "mirror": {"service": "random", "percent": 10}},
        {"match": {"hosts": ["limited"]}, "service": "web", "rate_limit": {"rate": "1/h"}},
        {"match": {"path_prefix": "/status"}, "service": "web"},
    ]
    sidecar = Sidecar(site, "shop", apps[0], routes=routes, services=services).ready()
    port = sidecar.outbound
    site.wait_until("an endpoint is healthy", lambda: get(port, "/api/part1"))
    for policy in BALANCERS:
        clients.http(port, 1000, "/?user={}", host=policy.replace("_", "-"))
    clients.http(port, 2000, "/api/part7/items/{}")
    clients.http(port, 2000, "/users/{}/orders")
    clients.http(port, 2000, host="www.shop.example", headers=[*BROWSER, "X-Tenant: acme"])
    clients.http(port, 1500, "/status/503", host="failing", status="5xx", size=None)
    clients.http(port, 1000, "/status/500", status="5xx", size=None)
    clients.http(port, 1000, "/status/404", status="4xx", size=None)
    clients.http(port, 1000, host="degraded")
    get(port, "/", {"Host": "limited"})  # takes the only token
    clients.http(port, 1000, host="limited", status="4xx", size=None)
    for path in (f"/release{number}" for number in range(3)):
        sidecar.configure(routes=[*routes, {"match": {"path": path}, "service": "random", "rewrite": {"path": "/"}}])
        site.children[sidecar.node].send_signal(signal.SIGHUP)
        site.wait_until("the reload is applied", lambda: get(port, path))
        clients.http(port, 300, path)
    clients.http(sidecar.metrics, 200, "/metrics", host="localhost", connections=1, size=None)
    clients.http(sidecar.metrics, 1000, "/livez", host="localhost", connections=1, size=None)


def bearer(secret: bytes, user: str) -> str:
    """Returns a header with a JSON Web Token."""
    def encode(data: bytes) -> str:
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    claims = {"iss": "login", "aud": "web", "sub": user, "role": "buyer", "exp": int(time.time()) + 86_400}
    signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "HS256", "typ": "JWT"}, claims))
    return f"Authorization: Bearer {signed}.{encode(hmac.digest(secret, signed.encode(), 'sha256'))}"


def access(site: Site, clients: Clients) -> None:
    app, secret = site.app(), secrets.token_hex(32).encode()
    rules = [
        {"source": "batch-*", "action": "allow"},
        {"source": "shop", "action": "allow", "permissions": [{"methods": ["GET", "HEAD"], "path_regex": "/bytes/[0-9]+"}]},
        {"source": "shop", "action": "allow", "permissions": [{"path": "/"}], "claims": {"role": ["buyer"]}},
        {"source": "*", "action": "deny",
         "permissions": [{"path_prefix": "/admin"}, {"headers": [{"name": "x-env", "exact": "test"}]}]},
    ]
    jwt = {"issuer": "login", "audiences": ["web"], "required": False, "secret_file": site.file("secret", secret),
           "forward_claims": {"sub": "x-user"}}
    web = Sidecar(site, "web", app, is_mtls=True, intentions={"rules": rules, "jwt": [jwt]},
                  service={"rate_limit": {"rate": NEVER_REACHED, "key": "source_service"}}).ready()
    port = Sidecar(site, "shop", app, is_mtls=True, **calling(address(web.inbound))).ready().outbound
    clients.http(port, 2000, "/bytes/300", headers=BROWSER, size=300)
    for user in range(20):
        clients.http(port, 150, connections=4, headers=[bearer(secret, f"user-{user}")])
    clients.http(port, 1000, "/admin/users/{}", status="4xx", size=None)


def telemetry(site: Site, clients: Clients) -> None:
    """Logs every request, in both formats, and exports spans to echo_app, which discards them."""
    app = site.app()

    def settings(log_format: str) -> Config:
        return {"access_log": {"only": "all", "format": log_format},
                "tracing": {"export": {"endpoint": f"http://{app}/sink", "sample": "25%"}}}

    web = Sidecar(site, "web", app, is_mtls=True, telemetry=settings("text")).ready()
    port = Sidecar(site, "shop", app, is_mtls=True, telemetry=settings("json"), **calling(address(web.inbound))).ready().outbound
    clients.http(port, 2000, "/?item={}")
    clients.http(port, 2000, connections=2, streams=8, headers=BROWSER)
