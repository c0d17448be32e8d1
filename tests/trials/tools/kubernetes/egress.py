"""The case of the trial `kubernetes` about hosts outside the cluster. Their servers run on the node, at further addresses."""

import contextlib
import http.server
import json
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from harness.checks import check
from tools.kubernetes import site
from tools.kubernetes.cluster import BRIDGE, Json, until
from tools.kubernetes.site import apply, attempt, expect, kubectl, namespace, pod, ready, run, thing

HOSTS = {"good.example": "198.51.100.1", "other.example": "198.51.100.2"}
GOOD, OTHER = HOSTS.values()
CALLERS = ("captured", "proxied")


class Outside(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("content-length", str(len(body := self.connection.getsockname()[0].encode())))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def outside_servers() -> Iterator[None]:
    """HTTP and HTTPS. Each server answers with its address."""
    key, certificate = site.folder() / "outside.key", site.folder() / "outside.crt"
    run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=outside", "-keyout", key, "-out", certificate)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    with contextlib.ExitStack() as stack:
        for address in HOSTS.values():
            run("ip", "address", "add", f"{address}/32", "dev", BRIDGE)
            stack.callback(run, "ip", "address", "del", f"{address}/32", "dev", BRIDGE)
            for port in (80, 443):
                server = stack.enter_context(http.server.ThreadingHTTPServer((address, port), Outside))
                if port == 443:
                    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
                threading.Thread(target=server.serve_forever, daemon=True).start()
                stack.callback(server.shutdown)
        yield


def policy(account: str, mode: str, name: str = "egress") -> Json:
    entries = {"policies": {account: {"egress": {"hosts": ["good.example"], "mode": mode}}}}
    return thing("ConfigMap", name, labels={"outrigger.dev/rules": "true"}, data={"egress.yaml": json.dumps(entries)})


def get(space: str, url: str, *options: str) -> str:
    """Returns the body, or curl's error."""
    proxy = ["--proxy", "http://127.0.0.1:15001"] if space == "proxied" else []
    done = attempt("kubectl", "exec", "-n", space, "web", "-c", "app", "--", "curl", "-sSkm", "20", *proxy, *options, url)
    return done.stdout or done.stderr


def status_says(space: str, text: str) -> None:
    status = attempt("kubectl", "exec", "-n", space, "web", "-c", "outrigger", "--", "outrigger", "status").stdout
    check(text in " ".join(status.split()), f"  the status says: {text}", status)


def allowed_hosts() -> None:
    site.shop()
    caller = pod("web", "web")
    caller["spec"]["hostAliases"] = [{"ip": address, "hostnames": [name]} for name, address in HOSTS.items()]
    for space, inject in zip(CALLERS, ("enabled", "without-capture"), strict=True):
        namespace(space, inject)
        apply(space, caller)
    apply("prod", *(site.allow(f"web.{space}", "api.prod") for space in CALLERS))
    with outside_servers():
        for space in CALLERS:
            ready(space)
            audit_then_enforce(space)
        check(get("captured", "https://good.example/", "--resolve", f"good.example:443:{OTHER}") == GOOD,
              "an allowed name does not lead to another address")
        check(OTHER != get("proxied", "https://other.example/", "--connect-to", "::good.example:"),
              "a tunnel to an allowed host carries no other name")
        rename_the_config_map()
        apply("captured", policy("web.prod", "enforce", "foreign"))
        until(lambda: "outside of the namespace" in kubectl("describe -n captured configmap foreign"), "it gets an event")
        expect("prod/web", f"http://{OTHER}/", "200", "a namespace cannot set the list of another", 1)
    kubectl(f"delete namespace {' '.join(CALLERS)} --wait=false")


def rename_the_config_map() -> None:
    renamed = policy("web.captured", "enforce", "renamed")
    renamed["data"]["egress.yaml"] = renamed["data"]["egress.yaml"].replace("good.example", "third.example")
    apply("captured", renamed)
    until(lambda: "is already in" in kubectl("describe -n captured configmap renamed"), "the second ConfigMap is refused")
    with ThreadPoolExecutor() as pool:
        calls = pool.submit(get, "captured", "http://other.example/[1-600]", "--rate", "100/s")
        kubectl("delete -n captured configmap egress")
        until(lambda: get("captured", "http://good.example/").startswith("403"), "the new list is in force", 30)
        check(not calls.done() and calls.result().count("403 ") == 600, "a list stays closed while its ConfigMap is renamed")


def audit_then_enforce(space: str) -> None:
    urls = [f"{scheme}://{name}/" for name in HOSTS for scheme in ("https", "http")]
    check([get(space, url) for url in urls] == [GOOD, GOOD, OTHER, OTHER], f"{space}: without a list, both hosts answer")

    def logs(text: str) -> bool:
        return text in kubectl(f"logs -n {space} web -c outrigger")

    apply(space, policy(f"web.{space}", "audit"))
    until(lambda: get(space, urls[2]) == OTHER and logs('"audit":"denied"'), "the list arrives", 30)
    check([get(space, url) for url in urls] == [GOOD, GOOD, OTHER, OTHER], "in audit mode, both answer")
    check(logs('"server_name":"other.example"') and logs('"host":"other.example"'), "  the access log has the name")
    status_says(space, f"would deny web.{space} → other.example")
    apply(space, policy(f"web.{space}", "enforce"))
    until(lambda: get(space, urls[2]) != OTHER, "the list is enforced", 30)
    answers = [get(space, url) for url in urls]
    check(answers[:2] == [GOOD, GOOD] and "curl: " in answers[2] and answers[3].startswith("403"), "only one answers", answers)
    status_says(space, f"denies web.{space} → other.example")
    status_says(space, f"`egress.hosts` of the policy `web.{space}`, in its ConfigMap")
    for name in ("api.prod", "plain.plain"):
        expect(f"{space}/web", f"http://{name}/", "200", f"  the Service {name} needs no entry", 2)
