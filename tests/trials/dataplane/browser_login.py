"""Chromium logs in through `ext_authz`, over HTTP/2 and with several cookies, and its session is renewed.

The browser visits an entry point with TLS. The sidecar of the published service asks oauth2-proxy, which sends the browser to an
OpenID provider. Needs chromium, Node.js, and oauth2-proxy, which conda-forge has. Installs the provider below target/."""

import json
import threading
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from dataplane.apps.browser import Browser
from dataplane.apps.clients import APPLICATIONS, own_environment
from dataplane.apps.servers import listens
from dataplane.proxy_trial import WITH_PARENT
from harness.checks import check, wait_for
from harness.hosts import LOCAL, free_addresses, free_ports
from harness.needs import need_packages, need_tools, skip
from harness.processes import end
from harness.programs import TARGET
from harness.sidecar import Config, Sidecar, base_config
from harness.trial import Trial, certificate_files

PROVIDER_PACKAGE = "oidc-provider@9.17.0"
USER = "ada@example.test"
SESSION_COOKIE = "_oauth2_proxy"
OWN_COOKIES = ("basket=3", "theme=dark")


class Shop(BaseHTTPRequestHandler):
    """Sets two cookies of its own, and shows the fields of the request."""

    def do_GET(self) -> None:
        body = json.dumps({name.lower(): value for name, value in self.headers.items()}).encode()
        self.send_response(200)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        for cookie in OWN_COOKIES:
            self.send_header("Set-Cookie", f"{cookie}; Path=/")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


def start_shop(trial: Trial) -> str:
    server = trial.ends.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Shop))
    threading.Thread(target=server.serve_forever).start()
    trial.ends.callback(server.shutdown)
    return f"127.0.0.1:{server.server_port}"


def start_program(trial: Trial, name: str, command: Sequence[object], port: int) -> None:
    log = trial.directory / f"{name}.log"
    trial.ends.callback(end, LOCAL.spawn([*WITH_PARENT, *command], log, env=own_environment()))
    wait_for(lambda: listens(port), f"{name} listens", detail=log.read_text)


def start_authorizer(trial: Trial, public: str) -> str:
    """Starts the provider and oauth2-proxy, and returns the address of the latter."""
    packages = TARGET / "browser_login"
    install = ("npm", "install", "--silent", "--ignore-scripts", "--no-audit", f"--prefix={packages}", PROVIDER_PACKAGE)
    if LOCAL.run(*install, timeout=300).returncode != 0:
        skip("npm", f"cannot install {PROVIDER_PACKAGE}")

    provider, authorizer = free_ports(2)
    start_program(trial, "provider", ["env", f"NODE_PATH={packages}/node_modules", "node", APPLICATIONS / "login_provider.cjs",
                                      provider, f"https://{public}/oauth2/callback"], provider)

    start_program(trial, "oauth2-proxy", [
        "oauth2-proxy", f"--http-address=127.0.0.1:{authorizer}", "--upstream=static://200", "--email-domain=*",
        "--provider=oidc", f"--oidc-issuer-url=http://127.0.0.1:{provider}", "--client-id=shop", "--client-secret=secret",
        "--code-challenge-method=S256", "--skip-provider-button", "--set-xauthrequest", "--pass-access-token",
        f"--cookie-secret={trial.chance.randbytes(16).hex()}", "--cookie-refresh=3s",
        # So the address to which the browser returns has the scheme and the host that the sidecar has told.
        "--reverse-proxy", "--cookie-secure=false",
    ], authorizer)
    return f"127.0.0.1:{authorizer}"


def with_identity(trial: Trial, service: str, app: str) -> Config:
    config = base_config(app)
    config["service"]["name"] = service
    config["mtls"] = {"ca": certificate_files(trial.certificate(service, f"{service}-1"))}
    config["intentions"] = {"rules": [{"source": "edge", "action": "allow"}]}
    return config


def start_sidecars(trial: Trial, app: str, authorizer: str, public: str) -> None:
    from harness.certificates import authority

    config = with_identity(trial, "shop", app)
    config["services"]["authorizer"] = {"endpoints": [authorizer], "tls": {"mode": "disabled"}}
    config["intentions"]["ext_authz"] = {"service": "authorizer", "timeout": "30s", "request_headers": ["cookie"],
                                         "upstream_headers": ["x-auth-request-email", "x-auth-request-access-token"]}
    shop = trial.ends.enter_context(Sidecar(config, name="shop"))

    certificate, key = authority().issue("spiffe://shop.test/edge").write(trial.directory / "public")
    config = with_identity(trial, "edge", app)
    config["listeners"]["http"] = [{"name": "public", "address": public,
                                    "tls": {"certificates": [{"cert_file": certificate, "key_file": key}]}}]
    config["services"] = {"shop": {"endpoints": [shop.inbound]}}
    # Without the browser's request for an icon, which would begin a second login.
    config["routes"] = [{"listeners": ["public"], "match": {"path_prefix": prefix}, "service": "shop"}
                        for prefix in ("/orders", "/oauth2")]
    trial.ends.enter_context(Sidecar(config, name="edge"))


def fetch(browser: Browser) -> dict[str, Any]:
    """Returns the fields that the application gets with a request of the page. A redirect to the login is an error."""
    seen = browser.value("fetch('/orders', { redirect: 'error' }).then(response => response.json())")
    if not isinstance(seen, dict):
        check(False, "the page can call the application", seen)
    return seen


def session_of(seen: dict[str, Any]) -> list[str]:
    return [cookie for cookie in seen["cookie"].split("; ") if cookie.startswith(SESSION_COOKIE)]


def visit(browser: Browser, page: str) -> None:
    browser.open(page)
    wait_for(lambda: browser.value("!!document.querySelector('input[name=user]')") is True, "the browser is sent to the login",
             detail=lambda: browser.value("document.body.innerText"))

    browser.value(f"{{ const user = document.querySelector('input[name=user]'); user.value = '{USER}'; user.form.submit(); }}")
    wait_for(lambda: browser.value("document.readyState === 'complete' && location.href") == page,
             "the browser returns to its page", detail=lambda: browser.value("location.href + document.body.innerText"))
    protocol = browser.value("performance.getEntriesByType('navigation')[0].nextHopProtocol")
    check(protocol == "h2", "the browser has logged in over HTTP/2", protocol)

    first = fetch(browser)
    check(first.get("x-auth-request-email") == USER, "the application learns the user", first.get("x-auth-request-email"))
    check(session_of(first) and all(cookie in first["cookie"] for cookie in OWN_COOKIES),
          "the session counts among the cookies of the application")

    check_renewal(browser, check_renewal(browser, first))


def check_renewal(browser: Browser, before: dict[str, Any]) -> dict[str, Any]:
    """Waits for a session after that of the request `before`, and returns a request with it."""
    wait_for(lambda: session_of(fetch(browser)) != session_of(before), "the browser gets a new session cookie", pause=0.5)
    after = fetch(browser)
    has_new_token = after["x-auth-request-access-token"] != before["x-auth-request-access-token"]
    check(has_new_token and after["x-auth-request-email"] == USER, "the session is renewed without another login")
    return after


if __name__ == "__main__":
    need_tools("chromium", "oauth2-proxy", "node", "npm")
    need_packages(("cryptography", "cryptography"))
    with Trial() as trial:
        [entry_point] = free_addresses(1)
        start_sidecars(trial, start_shop(trial), start_authorizer(trial, entry_point), entry_point)
        with Browser(str(trial.directory / "profile")) as chromium:
            visit(chromium, f"https://{entry_point}/orders")
