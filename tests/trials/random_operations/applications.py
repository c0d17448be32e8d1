"""The applications of the shop and its span collector, as threads of the trial. An application has no protection of its
own: it runs whatever arrives."""

import http.server
import json
import socket
import socketserver
import sys
import threading
import time
from enum import Enum

from harness import testnet
from harness.network_mesh import APP
from random_operations.requests import HARM, NUMBER, Requests

COLLECTOR_PORT = 4318
SLOW_SECONDS = 1.5
RECEIPT_BYTES = 1000


class Behaviour(Enum):
    WORKS = "works"
    FAILS = "responds with 500"
    CRAWLS = "is slow"
    HANGS_UP = "runs requests, but closes the connection instead of responding"


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, host: testnet.NetworkHost, address: str, handler: type["Handler"]) -> None:
        where, port = address.split(":")
        with host.inside():
            super().__init__((where, int(port)), handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request: socket.socket | tuple[bytes, socket.socket], client_address: object) -> None:
        # Sidecars are killed on purpose.
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def body(self) -> bytes:
        return self.rfile.read(int(self.headers["content-length"] or 0))

    def respond(self, status: int, headers: dict[str, str], body: bytes = b"") -> None:
        fields = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        self.wfile.write(f"HTTP/1.1 {status} -\r\n{fields}content-length: {len(body)}\r\n\r\n".encode() + body)


class Application(Server):
    def __init__(self, node: str, host: testnet.NetworkHost, requests: Requests) -> None:
        self.node = node
        self.requests = requests
        # Operations set the first, faults the second.
        self.version = Behaviour.WORKS
        self.fault: Behaviour | None = None
        super().__init__(host, APP, Counter)


class Counter(Handler):
    """Responds with a receipt that says who asked."""

    server: Application

    def do_GET(self) -> None:
        application = self.server
        self.body()
        application.requests.arrive(application.node, self.headers)
        behaviour = application.fault or (Behaviour.FAILS if HARM in self.headers else application.version)
        if behaviour is Behaviour.HANGS_UP:
            self.close_connection = True
            return
        if behaviour is Behaviour.CRAWLS:
            time.sleep(SLOW_SECONDS)
        user = self.headers["authorization"].removeprefix("Bearer ")
        receipt = {"user": user, "from": self.headers["x-outrigger-source"], "key": self.headers["idempotency-key"],
                   "number": int(self.headers[NUMBER])}
        self.respond(500 if behaviour is Behaviour.FAILS else 200, {"x-receipt": "1", "set-cookie": f"session={user}"},
                     json.dumps(receipt).ljust(RECEIPT_BYTES).encode())

    do_POST = do_GET


class Collector(Server):
    """Keeps the batches of spans as they came, with the address of their sender."""

    def __init__(self, host: testnet.NetworkHost) -> None:
        self.address = f"{host.address}:{COLLECTOR_PORT}"
        self.batches: list[tuple[str, bytes]] = []
        self.is_down = False
        super().__init__(host, self.address, Intake)

    def senders(self, trace: str) -> set[str]:
        """Protobuf has the ID of a trace as it is."""
        return {sender for sender, batch in self.batches if bytes.fromhex(trace) in batch}


class Intake(Handler):
    server: Collector

    def do_POST(self) -> None:
        batch = self.body()
        if not self.server.is_down:
            self.server.batches.append((self.client_address[0], batch))
        self.respond(503 if self.server.is_down else 200, {})
