"""The list of allowed hosts on machines: `web` calls TLS, HTTP and mail servers outside the mesh, whose names a real name server
gives. Each machine is a network namespace. Needs root, iproute2, dnsmasq, curl, openssl and iptables."""

import contextlib
import functools
import json
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import time
from collections.abc import Iterator
from typing import Any

from dataplane.transparent import serve
from harness import cases
from harness.checks import check, wait_for
from harness.needs import need_root, need_tools
from harness.releases import last_release
from mesh.addresses import ADMIN, IP, PATIENCE_SECONDS, Site, new_site

GOOD, OTHER, MAIL = "10.78.0.31", "10.78.0.32", "10.78.0.33"
# Below `test`. `neighbour` shares the address of `good`, as the customers of a CDN do.
NAMES = {"good": GOOD, "neighbour": GOOD, "img.cdn": GOOD, "other": OTHER, "mail": MAIL, "local.cdn": "127.0.0.1"}
LIST = 'egress.hosts=[good.test, "*.cdn.test", mail.test:25]'
HTTP, HTTPS, SMTP = 80, 443, 25
# Longer than the sidecar waits for a client before it connects.
PAUSE_SECONDS = 0.3


class Web:
    """The captured machine `a`, and the servers outside on `c`. Each server answers with its address."""

    def __init__(self, site: Site, **listeners: object) -> None:
        self.site = site
        self.reached: list[str] = []
        site.publish(NAMES)
        key, certificate = site.folder / "outside.key", site.folder / "outside.crt"
        site.run("c", "openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=outside", "-keyout", key,
                 "-out", certificate)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(certificate, key)
        for address in (GOOD, OTHER, MAIL):
            site.run("c", "ip", "addr", "add", f"{address}/24", "dev", "wire")
            with site.machines["c"].inside():
                for port in (HTTP, HTTPS, 8443, SMTP):
                    site.stack.enter_context(serve(address, port, self.talk))
        site.start("a", "web", [], 1, listeners={"transparent": True, **listeners},
                   telemetry={"access_log": {"enabled": True, "path": "stdout", "only": "all"}})
        site.until_writes("a")
        site.capture("a")

    def talk(self, connection: socket.socket, _: object) -> None:
        address, port = connection.getsockname()
        self.reached.append(address)
        with contextlib.suppress(OSError), connection:
            if port == SMTP:
                connection.sendall(address.encode())
                while piece := connection.recv(64):
                    connection.sendall(piece)
                return
            with connection if port == HTTP else self.tls.wrap_socket(connection, server_side=True) as stream:
                while stream.recv(4096):
                    stream.sendall(f"HTTP/1.1 200 OK\r\ncontent-length: {len(address)}\r\n\r\n{address}".encode())

    def cli(self, *words: str, machine: str = "a") -> subprocess.CompletedProcess[str]:
        done: subprocess.CompletedProcess[str] = self.site.machines[machine].run(self.site.program, *words, "--admin", ADMIN)
        return done

    def set(self, *keys: str) -> None:
        done = self.cli("policies", "set", "web", *keys)
        check(done.returncode == 0, f"policies set web {' '.join(keys)}", done)

    def get(self, scheme: str, name: str, address: str = "", *options: str) -> str:
        """Calls `name` at `address`, or at its own. Returns the body; empty if the connection fails."""
        port = HTTPS if scheme == "https" else HTTP
        resolve = f"{name}.test:{port}:{address or NAMES[name]}"
        done = self.site.machines["a"].run("curl", "-skm", "20", "--noproxy", "*", "--resolve", resolve, *options,
                                           f"{scheme}://{name}.test/")
        return str(done.stdout)

    def connect(self, address: str, port: int) -> socket.socket:
        with self.site.machines["a"].inside():
            return socket.create_connection((address, port), timeout=PATIENCE_SECONDS)

    def greeting(self, address: str) -> str:
        with contextlib.suppress(ConnectionError), self.connect(address, SMTP) as connection:
            return connection.recv(64).decode()
        return ""

    def late_tls(self, name: str | None, address: str, port: int) -> str:
        """Like `get`, for a client that connects some time before its handshake."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with contextlib.suppress(ConnectionError, ssl.SSLError), self.connect(address, port) as connection:
            time.sleep(PAUSE_SECONDS)
            with context.wrap_socket(connection, server_hostname=name) as stream:
                stream.sendall(b"GET / HTTP/1.1\r\n\r\n")
                return stream.recv(4096).decode().split("\r\n\r\n")[-1]
        return ""

    def logs(self, **fields: str) -> None:
        def has_line() -> bool:
            lines = (self.site.folder / "a.log").read_text(encoding="utf-8").splitlines()
            return any(fields.items() <= json.loads(line).items() for line in lines if re.fullmatch(r"{.*}", line))

        wait_for(has_line, f"the access log has {fields}")

    def conditions(self) -> list[dict[str, Any]]:
        return [one for one in json.loads(self.site.admin("a", "/v1/status"))["conditions"] if one["name"].startswith("hosts-")]

    def shows(self, words: str, text: str) -> None:
        printed = self.cli(*words.split())
        check(text in printed.stdout, f"`{words}` shows {text}", printed)


@contextlib.contextmanager
def web_machine(**listeners: object) -> Iterator[Web]:
    with new_site() as site:
        yield Web(site, **listeners)


def names_without_a_list() -> None:
    with web_machine() as web:
        web.cli("top", "--once", "--interval", "1s")
        check(web.get("https", "good") == GOOD and web.get("http", "other") == OTHER, "all hosts answer")
        check(web.get("https", "good", OTHER) == OTHER, "  at the address that the client has chosen")
        check(web.late_tls("img.cdn.test", GOOD, HTTPS) == GOOD and web.greeting(MAIL) == MAIL, "  also to silent clients")
        top = "top --once --interval 1s --by route --to passthrough"
        for words, text in ((top, "good.test"), (top, "other.test"), ("status", "to good.test"),
                            ("status --all", "web → img.cdn.test")):
            web.shows(words, text)
        web.logs(server_name="good.test", endpoint=f"{GOOD}:{HTTPS}")
        web.logs(server_name="img.cdn.test")
        web.logs(host="other.test", service="passthrough")
        check(not web.conditions(), "the status has nothing to report", web.conditions())


def allowed_and_denied(web: Web) -> None:
    for scheme in ("https", "http"):
        check(web.get(scheme, "good") == web.get(scheme, "img.cdn") == GOOD, f"{scheme}: allowed hosts answer")
        for name in ("other", "neighbour"):
            body = web.get(scheme, name)
            check(body.startswith("403") if scheme == "http" else not body, f"  {name}.test is denied", body)
        check(web.get(scheme, "good", OTHER) == GOOD, "  an allowed name leads to its own address")
        for name in ("local.cdn", "unknown.cdn"):
            check("10.78" not in web.get(scheme, name, OTHER), f"  {name}.test has none that the sidecar uses")
    for port in (HTTPS, 8443):
        for server_name, address, answer in (("good.test", GOOD, GOOD), ("neighbour.test", GOOD, ""), ("good.test", OTHER, GOOD),
                                      (None, GOOD, GOOD), (None, OTHER, "")):
            check(web.late_tls(server_name, address, port) == answer,
                  f"late TLS for {server_name} at {address}:{port}: {answer or 'reset'}")
    check(web.greeting(MAIL) == MAIL, "an allowed server greets")
    check(web.greeting(OTHER) == "", "  and the client of another is reset")
    check(OTHER not in web.reached, "the denied address has seen no connection")


def enforced(**listeners: object) -> None:
    with web_machine(**listeners) as web:
        web.set(LIST)
        allowed_and_denied(web)
        web.logs(server_name="other.test", result="denied", reason="host_not_allowed")
        web.logs(host="unknown.cdn.test", reason="wrong_address")
        for words in ("status", "status --all", "tap --recent --failed"):
            web.shows(words, "neighbour.test")
        web.shows("explain tcp://other.test:443", "not in the list of allowed hosts")
        web.shows("policies ls", "egress")
        remedy = next(one["remedy"] for one in web.conditions() if "other.test" in one["text"])
        done = web.cli(*shlex.split(remedy.split("`")[1])[1:])
        check(done.returncode == 0, f"the remedy is accepted: {remedy}", done)
        check(web.get("https", "other") == web.greeting(OTHER) == OTHER, "  the host answers")
        check("other.test" not in str(web.conditions()), "  and the status no longer names the host", web.conditions())


def list_of_hosts() -> None:
    enforced()


def with_preserve_source() -> None:
    enforced(preserve_source=True)


def audit_then_enforce() -> None:
    with web_machine() as web:
        web.set(LIST, "egress.mode=audit")
        check(web.get("https", "other") == web.get("http", "other") == web.get("https", "good", OTHER) == OTHER, "all answer")
        web.logs(server_name="other.test", audit="denied", result="closed")
        web.logs(host="other.test", audit="denied", rule="egress")
        with web.connect(OTHER, SMTP) as unlisted, web.connect(MAIL, SMTP) as listed:
            check((unlisted.recv(64).decode(), listed.recv(64).decode()) == (OTHER, MAIL), "all greet")
            web.shows("status", f"would deny web → {OTHER}:25, other.test")
            web.set("egress.mode=enforce")
            with contextlib.suppress(ConnectionResetError):
                check(unlisted.recv(64) == b"", "enforcing the list ends an open connection")
            listed.sendall(b"NOOP")
            check(listed.recv(64) == b"NOOP", "an allowed connection stays open")
        check(web.cli("policies", "unset", "web", "egress").returncode == 0, "the list is removed")
        check(web.get("https", "other") == OTHER and not web.conditions(), "  and all hosts answer again")


def without_passthrough() -> None:
    with web_machine(outbound={"passthrough": False}) as web:
        check(not web.get("https", "good") and web.get("http", "good").startswith("404"), "all hosts are closed")
        web.logs(server_name="good.test", reason="passthrough_off")
        web.set(LIST, "egress.mode=audit")
        allowed_and_denied(web)


def neighbours() -> None:
    """The other machine runs the last release."""
    with web_machine() as web:
        site = web.site
        current, site.program = site.program, shutil.copy(last_release(), site.folder / "last")
        site.echo("b")
        site.start("b", "api", [IP["a"]], listeners={"transparent": True}, store={"mode": "client"})
        site.capture("b")
        site.program = current
        calls = functools.partial(site.curl, "a", "--noproxy", "*", f"http://{IP['b']}:8080/")
        wait_for(lambda: calls() == "200 b", "web calls api", PATIENCE_SECONDS)
        web.set(LIST)
        check(calls() == "200 b" and not web.get("https", "other"), "the list applies only outside the mesh")
        check(site.curl("b", "--noproxy", "*", f"http://{OTHER}/") == "200", "  and only to its own service")
        check(web.cli("policies", "set", "api", "egress.hosts=[]", "--force").returncode != 0, "web cannot set the list of api")


CASES = [names_without_a_list, list_of_hosts, with_preserve_source, audit_then_enforce, without_passthrough, neighbours]

if __name__ == "__main__":
    given = cases.options(__doc__, CASES).parse_args()
    need_root("create network namespaces")
    need_tools("ip", "dnsmasq", "curl", "openssl", "iptables", "unshare", "setpriv")
    cases.run(CASES, given.only, at_once=1)
