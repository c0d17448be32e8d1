"""A shop on loopback, with mutual TLS and default settings: edge → web → cart → pay, two instances of each but the edge.
`FAILURES` breaks it in the ways that an operator must be able to find. Standard library only."""

import contextlib
import http.client
import itertools
import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

from harness.checks import check, wait_for
from harness.hosts import free_ports
from harness.member import Member, merged
from harness.mesh import Mesh
from harness.programs import outrigger
from harness.releases import LAST, release
from harness.sidecar import Config
from harness.trial import Trial

CALLS = {"edge": "web", "web": "cart", "cart": "pay"}
NODES = ("edge-1", "web-1", "web-2", "cart-1", "cart-2", "pay-1", "pay-2")
SLOW_SECONDS = 0.8


class Application(ThreadingHTTPServer):
    """Calls the next service, and responds with 500 if that fails. `mode` is `ok`, `error`, `slow`, `hang`, `stall`,
    `cut` or `flaky`; at pay, the paths `/error` and `/slow` have the same effect on one request.
    `passes_on` names the headers that it copies to its call."""

    request_queue_size = 256

    def __init__(self, node: "ShopMember") -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.node, self.mode = node, "ok"
        self.requests = itertools.count()
        self.passes_on = ["x-request-id", "traceparent"]

    def handle_error(self, *_: Any) -> None:
        """Clients that have left are part of the trials."""


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Application

    def do_GET(self) -> None:
        app, status = self.server, 200
        modes = [app.mode]
        if called := CALLS.get(app.node.service):
            headers = {name: self.headers[name] for name in app.passes_on if name in self.headers}
            status = 200 if app.node.call(called, self.path, headers)[0] == 200 else 500
        else:
            modes.append(self.path.partition("?")[0].lstrip("/"))
        while app.mode == "hang":
            time.sleep(0.1)
        if "slow" in modes:
            time.sleep(SLOW_SECONDS)
        is_flake = "flaky" in modes and next(app.requests) % 7 == 0
        self.send_response_only(500 if "error" in modes or is_flake else status)
        self.close_connection = "stall" in modes or "cut" in modes
        self.send_header("content-length", "9" if self.close_connection else "0")
        self.end_headers()
        while app.mode == "stall":
            time.sleep(0.1)


class ShopMember(Member):
    """A sidecar with its application."""

    mesh: "Shop"

    def __init__(self, shop: "Shop", name: str) -> None:
        self.app = Application(self)
        super().__init__(shop, name, name.rpartition("-")[0], app_address=f"127.0.0.1:{self.app.server_port}")
        self.metrics_address = "none"
        # They replace the usual sections of its configuration.
        self.sections: Config = {}

    def configuration(self) -> Config:
        shop = self.mesh
        config = merged(super().configuration(), {
            "routes": [{"name": f"to-{to}", "service": to} for caller, to in CALLS.items() if caller == self.service],
            "mtls": {"ca": {"crl_file": str(shop.directory / "crl.pem")}},
            "intentions": {"rules": [{"name": f"from-{caller}", "source": caller, "action": "allow"}
                                     for caller, to in CALLS.items() if to == self.service]},
            "admin": {"operator_token": shop.operator_key},
        })
        if shop.has_store:
            config["store"] = self.store_server(1) if self is shop.edge else self.store_client()
        return config | self.sections

    def reconfigure(self, **sections: Any) -> None:
        self.sections = sections
        self.write(self.configuration())
        status, text = self.reload()
        check(status == 200, f"{self.name} reloads", text)

    def issue(self, *options: str) -> None:
        self.mesh.trial.issue(self.service, self.name, *options)

    def open(self, **sections: Any) -> Self:
        """Starts the application and the sidecar."""
        self.sections = sections
        threading.Thread(target=self.app.serve_forever, daemon=True).start()
        self.mesh.trial.ends.callback(self.app.server_close)
        self.mesh.trial.ends.callback(self.app.shutdown)
        return self.start()

    def call(self, service: str, path: str = "/", headers: dict[str, str] | None = None, seconds: float = 300) -> tuple[int, str]:
        """Calls like its application. Returns the status, 0 without a response, and the ID in the response."""
        with contextlib.closing(http.client.HTTPConnection(self.outbound, timeout=seconds)) as connection:
            try:
                connection.request("GET", path, headers={"host": service, **(headers or {})})
                response = connection.getresponse()
                response.read()
                return response.status, response.getheader("x-request-id", "")
            except (OSError, http.client.HTTPException):
                return 0, ""

    def cli(self, *arguments: object, given: str | None = None, seconds: float = 60) -> subprocess.CompletedProcess[str]:
        """Finds no operator token but one in the directory of the shop."""
        return self.host.run(self.program, *arguments, "--admin", self.admin, input=given, timeout=seconds,
                             env=os.environ | {"XDG_CONFIG_HOME": str(self.mesh.directory)})


class Shop(Mesh):
    """The first node is its edge and its seed."""

    def __init__(self, trial: Trial, names: tuple[str, ...], has_store: bool) -> None:
        super().__init__(trial)
        self.has_store = has_store
        self.token_file = self.directory / "operator.token"
        self.operator_key = outrigger("token", "new", "--token-file", self.token_file).split('"')[1]
        self.publish_revocations()
        self.edge, *_ = [ShopMember(self, name) for name in names]

    def seeds(self) -> list[str]:
        return [self.edge.gossip_address]

    def start(self) -> None:
        for node in self.nodes.values():
            node.open().until_ready()
        opened = f"no problems; {len(self.nodes)} of"
        wait_for(lambda: self.edge.cli("status", "--all").stdout.startswith(opened), "the shop opens", 60)

    def publish_revocations(self) -> None:
        fresh = self.directory / "crl.new"
        fresh.write_text(self.trial.ca("crl"), encoding="ascii")
        fresh.rename(self.directory / "crl.pem")

    @contextlib.contextmanager
    def load(self, rate: int = 20) -> Iterator[None]:
        """Customers who come at this rate and wait for their response, up to 200 at a time."""
        stop, places = threading.Event(), threading.Semaphore(200)

        def customer() -> None:
            self.edge.call("web", "/checkout")
            places.release()

        def arrive() -> None:
            while not stop.wait(1 / rate):
                if places.acquire(blocking=False):
                    threading.Thread(target=customer, daemon=True).start()

        threading.Thread(target=arrive, daemon=True).start()
        try:
            yield
        finally:
            stop.set()


@contextlib.contextmanager
def open_shop(names: tuple[str, ...] = NODES, has_store: bool = False, older: tuple[str, ...] = (),
              commit: str = LAST) -> Iterator[Shop]:
    """The sidecars in `older` run the release of `commit`."""
    with Trial() as trial:
        shop = Shop(trial, names, has_store)
        for name in older:
            shop.nodes[name].program = release(commit)
        with shop:
            yield shop


@contextlib.contextmanager
def configured(shop: Shop, names: list[str], **sections: Any) -> Iterator[None]:
    for name in names:
        shop.nodes[name].reconfigure(**sections)
    yield
    for name in names:
        shop.nodes[name].reconfigure()


@contextlib.contextmanager
def behaving(shop: Shop, mode: str, names: tuple[str, ...] = ("pay-2",)) -> Iterator[None]:
    for name in names:
        shop.nodes[name].app.mode = mode
    try:
        yield
    finally:
        for name in names:
            shop.nodes[name].app.mode = "ok"


@contextlib.contextmanager
def revoked(shop: Shop) -> Iterator[None]:
    node = shop.nodes["pay-2"]
    shop.trial.ca("revoke", "--cert", node.certificate()["cert_file"])
    shop.publish_revocations()
    yield
    node.issue()


@contextlib.contextmanager
def expired(shop: Shop) -> Iterator[None]:
    """Begins after a minute, the shortest life of a certificate."""
    shop.nodes["pay-2"].issue("--ttl", "1m")
    yield
    shop.nodes["pay-2"].issue()


@dataclass(frozen=True)
class Failure:
    """A fault that lasts within `with cause(shop)`, the instance to blame, and words that name the cause."""

    cause: Callable[[Shop], AbstractContextManager[None]]
    node: str
    words: str


FAILURES = {
    "wrong-port": Failure(lambda shop: configured(shop, ["pay-2"], service={
        "name": "pay", "address": f"127.0.0.1:{free_ports(1)[0]}"}), "pay-2", "refuses connections"),
    "denied": Failure(lambda shop: configured(shop, ["pay-1", "pay-2"], intentions={
        "rules": [{"name": "no-carts", "source": "cart", "action": "deny"}]}), "pay-2", "denies cart → pay"),
    "hangs": Failure(lambda shop: behaving(shop, "hang"), "pay-2", "hangs"),
    "slow": Failure(lambda shop: behaving(shop, "slow"), "pay-2", "is slow"),
    "errors": Failure(lambda shop: behaving(shop, "error"), "pay-2", "status 500"),
    "some-errors": Failure(lambda shop: behaving(shop, "flaky", ("pay-1", "pay-2")), "pay-", "status 500"),
    "stalls": Failure(lambda shop: behaving(shop, "stall"), "pay-2", "headers"),
    "breaks-off": Failure(lambda shop: behaving(shop, "cut"), "pay-2", "broke off"),
    # The resolver answers names in .invalid itself (RFC 6761).
    "wrong-name": Failure(lambda shop: configured(shop, ["cart-2"], services={
        "pay": {"dns": "pay.invalid.:15006"}}), "cart-2", "pay.invalid"),
    "revoked": Failure(revoked, "pay-2", "revoked"),
    "expired": Failure(expired, "pay-2", "expired"),
}
