"""Idempotency keys over a long time. On loopback, without mTLS: needs neither root nor a test network.

    run.py keys releases            # a key runs once while the last release and this one are in the mesh, and after either
    run.py keys capacity            # an hour's keys at 50 per second fit; prints what they cost a server
    run.py keys capacity --quick    # 3000 keys, and a short `ttl` after which the store is as before"""

import argparse
import contextlib
import http.client
import json
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar

from harness.checks import check, wait_for
from harness.hosts import ask, free_ports
from harness.programs import outrigger_binary
from harness.releases import last_release
from harness.sidecar import Sidecar, base_config

RESPONSE_BYTES = 1024
# 50 keys per second for the default `ttl`.
KEYS_PER_HOUR = 180_000
# The formula in docs/reference/idempotency.md, with the headers of `Payments`.
BYTES_PER_KEY = RESPONSE_BYTES + 500
CLIENTS = 16


class Payments(BaseHTTPRequestHandler):
    """Counts the executions of each key. A receipt names key, user and execution."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    runs: ClassVar[Counter[str]] = Counter()
    lock = threading.Lock()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        key, user = self.headers["Idempotency-Key"], self.headers["Authorization"]
        with self.lock:
            self.runs[key] += 1
            body = f"{key} {user} {self.runs[key]}".ljust(RESPONSE_BYTES).encode()
        self.send_response(201)
        for name, value in [("Content-Type", "text/plain"), ("Set-Cookie", "login=1"), ("Content-Length", str(len(body)))]:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


@dataclass(frozen=True)
class Response:
    status: int
    text: str
    has_cookie: bool


def connect(sidecar: Sidecar) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(sidecar.inbound, timeout=60)


def pay_on(connection: http.client.HTTPConnection, key: str, user: str = "ada") -> Response:
    connection.request("POST", "/pay", "10", {"Idempotency-Key": key, "Authorization": user, "X-User-Id": user})
    response = connection.getresponse()
    return Response(response.status, response.read().decode().strip(), "Set-Cookie" in response.headers)


def pay(sidecar: Sidecar, key: str, user: str = "ada") -> Response:
    with contextlib.closing(connect(sidecar)) as connection:
        return pay_on(connection, key, user)


class PaymentSidecars:
    """Starts sidecars of `pay`, and the one server of their store."""

    def __init__(self, app: str, directory: Path) -> None:
        self.app, self.directory = app, directory
        self.seed, self.store = (f"127.0.0.1:{port}" for port in free_ports(2))

    @contextlib.contextmanager
    def sidecar(self, program: Path, node: str, ttl: str = "1h") -> Iterator[Sidecar]:
        config = base_config(self.app)
        config["service"] |= {"name": "pay", "idempotency": {"ttl": ttl}}
        config["mesh"] = {"node": node, "bind": "127.0.0.1:0", "join": [self.seed], "gossip_key": "5a" * 32, "profile": "local",
                          "data_dir": str(self.directory / node)}
        config["store"] = {"bind": "127.0.0.1:0"}
        if node == "server":
            config["service"] = {"name": "keeper", "address": self.app}
            config["mesh"]["bind"] = self.seed
            config["store"] = {"mode": "server", "bind": self.store, "bootstrap_expect": 1, "data_dir": str(self.directory / "store")}
        with Sidecar(config, program=program) as sidecar:
            wait_for(lambda: ask(sidecar.admin, "/v1/kv?key=nothing")[0] == 404, f"{node} reaches the store", 60)
            yield sidecar


def knows(sidecar: Sidecar, node: str) -> bool:
    members = json.loads(ask(sidecar.admin, "/v1/members")[1])["items"]
    return any(member["node"] == node and member["state"] == "alive" for member in members)


def both_releases(old: Sidecar, new: Sidecar, name: str) -> None:
    wait_for(lambda: knows(new, "old"), "the new sidecar knows the old one", 60)
    for first, second, key in [(old, new, f"{name}-old"), (new, old, f"{name}-new")]:
        receipt, again = pay(first, key), pay(second, key)
        check(receipt.status == 201 and again == Response(201, receipt.text, False), f"{key} is replayed by the other release", again)
    keys = [f"{name}-{number}" for number in range(100)]
    with ThreadPoolExecutor(CLIENTS) as pool:
        sent = [[pool.submit(pay, sidecar, key) for sidecar in ((old, new, old), (new, old, new))[number % 2]]
                for number, key in enumerate(keys)]
    wrong = [key for key, futures in zip(keys, sent) if {future.result().text for future in futures} != {f"{key} ada 1"}]
    check(not wrong, f"{name}: keys that are sent to both releases at once run once, and all get the response", wrong)


def releases(mesh: PaymentSidecars, this: Path) -> None:
    last = last_release()
    for name, server in (("old-store", last), ("new-store", this), ("downgraded", last)):
        with mesh.sidecar(server, "server"), mesh.sidecar(last, "old") as old, mesh.sidecar(this, "new") as new:
            both_releases(old, new, name)
            receipts = [pay(sidecar, "shared", user).text for sidecar, user in ((old, "ada"), (new, "bob"), (new, "ada"), (old, "bob"))]
            check(receipts == ["shared ada 1", "shared bob 2"] * 2, f"{name}: both keep users apart, and replay to each", receipts)
    twice = {key: runs for key, runs in Payments.runs.items() if runs != 1}
    check(twice == {"shared": 2}, "the application has seen nothing else twice", twice)


def fill(sidecar: Sidecar, name: str, keys: int) -> None:
    def send(first: int) -> Counter[int]:
        with contextlib.closing(connect(sidecar)) as connection:
            return Counter(pay_on(connection, f"{name}-{number}").status for number in range(first, keys, CLIENTS))

    started = time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as pool:
        statuses = sum(pool.map(send, range(CLIENTS)), Counter[int]())
    check(statuses == {201: keys}, f"{keys} keys run ({keys / (time.monotonic() - started):.0f} per second)", statuses)


def capacity(mesh: PaymentSidecars, this: Path, keys: int) -> None:
    with mesh.sidecar(this, "server") as server:
        def stored() -> float:
            return server.metric("outrigger_store_bytes") or 0

        with mesh.sidecar(this, "brief", ttl="2s") as brief:
            fill(brief, "brief", 1000)
            wait_for(lambda: stored() == 0, "expired keys leave nothing behind", 60)
        with mesh.sidecar(this, "pay") as sidecar:
            memory = server.rss_kib()
            fill(sidecar, "order", keys)
            wait_for(lambda: server.metric("outrigger_store_keys") == 2 * keys, "the server reports all keys", 60)
            check(stored() <= keys * BYTES_PER_KEY, f"a key takes {stored() / keys:.0f} bytes of the store")
            check(pay(sidecar, "order-0").text == "order-0 ada 1", "the first one is still replayed")
            disk = server.metric("outrigger_store_disk_bytes") or 0
            print(f"the server has {server.rss_kib() >> 10} MiB of memory (before: {memory >> 10}), and {disk / 2**20:.0f} MiB on disk")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trial", choices=["releases", "capacity"])
    parser.add_argument("--quick", action="store_const", dest="keys", const=3000, default=KEYS_PER_HOUR)
    parser.add_argument("--keys", type=int, default=KEYS_PER_HOUR)
    arguments = parser.parse_args()
    this = Path(outrigger_binary())
    ThreadingHTTPServer.request_queue_size = 4 * CLIENTS
    with ThreadingHTTPServer(("127.0.0.1", 0), Payments) as app, tempfile.TemporaryDirectory(prefix="outrigger-") as directory:
        threading.Thread(target=app.serve_forever, daemon=True).start()
        mesh = PaymentSidecars(f"127.0.0.1:{app.server_port}", Path(directory))
        if arguments.trial == "releases":
            releases(mesh, this)
        else:
            capacity(mesh, this, arguments.keys)


if __name__ == "__main__":
    main()
