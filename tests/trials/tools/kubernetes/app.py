#!/usr/bin/python3
"""The application in the pods of the trial `kubernetes`. It knows nothing of a mesh.

    app serve              HTTP on 8080 and 8081, a greeting on 2525 and $GREETING_PORT, an echo on 6379, gRPC's health service
                           on 9090. Responses name the pod. The file /tmp/no-http, /tmp/no-tcp or /tmp/no-grpc makes that kind of
                           probe fail. A request with the header `x-echo` gets its own path and headers as JSON
    app relay [URL]        HTTP on 8080 that passes each request on to URL. Unlike `serve`, it ends without a failed request.
                           With $WEBHOOK_PEM, a key and its certificate, it is also an admission webhook on 9443
    app call URL TIMES [HEADER=VALUE…]    prints how often each response came, as JSON. URL may be tcp://HOST:PORT, or
                           echo://HOST:PORT/LINE
    app load URL [kept]    the same for GET and POST, on new and on kept connections, until /tmp/stop exists"""

import collections
import contextlib
import http.client
import http.server
import itertools
import json
import os
import signal
import socket
import socketserver
import ssl
import sys
import threading
import time
from urllib.parse import unquote_to_bytes, urlsplit

NAME = f"{os.environ.get('NAME')}/{socket.gethostname()}"
# In every request and response, so that a capture of the network shows plaintext.
MARK = "plain-to-see"
DATA, HEADERS, SETTINGS, PING = 0, 1, 4, 6
END_STREAM, ACK, END_HEADERS = 1, 1, 4


def fails(kind: str) -> bool:
    return os.path.exists(f"/tmp/no-{kind}")


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    def handle_error(self, *_: object) -> None:
        """Probes close their connections at any point."""


class Http(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        body = b"" if self.path == "/ready" else f"{NAME} {self.connection.getsockname()[1]} {MARK}".encode()
        if "x-echo" in self.headers:
            headers = {name.lower(): ",".join(self.headers.get_all(name, [])) for name in self.headers}
            body = json.dumps({"app": NAME.split("/")[0], "path": self.path, "headers": headers}).encode()
        self.send_response(503 if self.path == "/ready" and fails("http") else 200)
        self.send_header("content-length", str(len(body)))
        self.send_header("x-caller", self.client_address[0])
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_: object) -> None:
        pass


class Relay(Http):
    """`onward` is empty at the end of a chain."""

    onward = ""
    stopping = threading.Event()

    def do_GET(self) -> None:
        self.rfile.read(int(self.headers.get("content-length", 0)))
        response = "200 app_up 1\n" if self.path == "/metrics" else f"200 {NAME}"
        if self.onward and self.path != "/ready":
            client = Client(self.onward)
            with contextlib.closing(client.connection):
                response = client.ask(self.command, {})
        status, _, body = response.encode().partition(b" ")
        self.send_response(int(status) if status.isdigit() else 500)
        self.send_header("content-type", "text/plain; version=0.0.4")
        self.send_header("content-length", str(len(body)))
        if self.stopping.is_set():
            self.send_header("connection", "close")
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET


class Admission(Http):
    def setup(self) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain("/tmp/webhook.pem")
        self.request = context.wrap_socket(self.request, server_side=True)
        super().setup()

    def do_POST(self) -> None:
        review = json.loads(self.rfile.read(int(self.headers["content-length"])))
        review["response"] = {"uid": review.pop("request")["uid"], "allowed": True, "warnings": [f"reviewed by {NAME}"]}
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("content-type", "application/json")
        self.send_header("content-length", str(len(body)))
        self.send_header("connection", "close")
        self.end_headers()
        self.wfile.write(body)


class Greeting(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(f"{NAME} 2525 ".encode())
        self.wfile.write(self.rfile.readline())


class Echo(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        self.wfile.write(self.rfile.readline())


class Health(socketserver.StreamRequestHandler):
    """As much of HTTP/2 as it takes to give every call the response of grpc.health.v1.Health/Check."""

    def handle(self) -> None:
        self.rfile.read(24)
        self.send(SETTINGS, 0, bytes(4))
        while len(head := self.rfile.read(9)) == 9:
            kind, flags, stream, payload = head[3], head[4], head[5:], self.rfile.read(int.from_bytes(head[:3]))
            if kind in (SETTINGS, PING) and not flags & ACK:
                self.send(kind, ACK, stream, payload if kind == PING else b"")
            elif kind in (DATA, HEADERS) and flags & END_STREAM:
                fields = field(":status", "200") + field("content-type", "application/grpc") + field("x-pod", NAME)
                self.send(HEADERS, END_HEADERS, stream, fields)
                self.send(DATA, 0, stream, bytes([0, 0, 0, 0, 2, 8, 2 if fails("grpc") else 1]))
                self.send(HEADERS, END_HEADERS | END_STREAM, stream, field("grpc-status", "0"))

    def send(self, kind: int, flags: int, stream: bytes, payload: bytes = b"") -> None:
        self.wfile.write(len(payload).to_bytes(3) + bytes([kind, flags]) + stream + payload)


def field(name: str, value: str) -> bytes:
    return bytes([0, len(name)]) + name.encode() + bytes([len(value)]) + value.encode()


def listen(port: int, handler: type[socketserver.BaseRequestHandler]) -> Server:
    server = Server(("", port), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


def serve() -> None:
    # Ends at once, as many applications do.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    listen(8080, Http)
    listen(8081, Http)
    listen(6379, Echo)
    listen(9090, Health)
    if port := os.environ.get("GREETING_PORT"):
        listen(int(port), Greeting)
    while True:
        with listen(2525, Greeting) as greeting:
            while not fails("tcp"):
                time.sleep(0.5)
            greeting.shutdown()
        while fails("tcp"):
            time.sleep(0.5)


def relay(onward: str = "") -> None:
    Relay.onward = onward
    signal.signal(signal.SIGTERM, lambda *_: Relay.stopping.set())
    if pem := os.environ.get("WEBHOOK_PEM"):
        with open("/tmp/webhook.pem", "w", encoding="utf-8") as file:
            file.write(pem)
        listen(9443, Admission)
    listen(8080, Relay)
    # Another thread may receive the signal. Python runs the handler only in this one, and does not wake it for that.
    while not Relay.stopping.is_set():
        time.sleep(0.05)
    # Until kube-proxy sends no more connections.
    time.sleep(5)
    os._exit(0)


class Client:
    def __init__(self, url: str) -> None:
        self.url = urlsplit(url)
        proxy = os.environ.get("http_proxy")
        self.target = url if proxy else self.url.path or "/"
        self.connection = http.client.HTTPConnection(urlsplit(proxy or url).netloc, timeout=10)

    def ask(self, method: str, headers: dict[str, str]) -> str:
        try:
            if self.url.scheme == "tcp":
                return self.greet()
            if self.url.scheme == "echo":
                return self.echo(unquote_to_bytes(self.url.path[1:]) + b"\r\n")
            self.connection.request(method, self.target, MARK if method == "POST" else None, {"x-mark": MARK} | headers)
            response = self.connection.getresponse()
            return f"{response.status} {response.read().decode().strip()}"
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            return f"error {error!r}"

    def connect(self) -> socket.socket:
        if not (proxy := os.environ.get("http_proxy")):
            return socket.create_connection((self.url.hostname, self.url.port or 0), timeout=10)
        tunnel = socket.create_connection((urlsplit(proxy).hostname, urlsplit(proxy).port or 0), timeout=10)
        tunnel.sendall(f"CONNECT {self.url.netloc} HTTP/1.1\r\nhost: {self.url.netloc}\r\n\r\n".encode())
        with tunnel.makefile("rb", buffering=0) as head:
            while head.readline().strip():
                pass
        return tunnel

    def echo(self, line: bytes) -> str:
        with self.connect() as connection:
            connection.sendall(line)
            return "200 echo" if connection.makefile("rb").readline() == line else "closed"

    def greet(self) -> str:
        with self.connect() as connection:
            if not (greeting := connection.recv(200)):
                return "closed"
            connection.sendall(f"{MARK}\n".encode())
            return f"200 {(greeting + connection.makefile('rb').readline()).decode().strip()}"


def call(url: str, times: str, *headers: str) -> list[str]:
    client = Client(url)
    return [client.ask("GET", dict(header.split("=", 1) for header in headers)) for _ in range(int(times))]


def load(url: str, only: str = "") -> list[str]:
    responses = []

    def repeat(method: str, keeps: bool) -> None:
        client = Client(url)
        while not os.path.exists("/tmp/stop"):
            response = client.ask(method, {})
            now = time.strftime("%FT%TZ", time.gmtime())
            responses.append(response if response.startswith("200") else f"{response} ({method}, {now})")
            if not keeps:
                client.connection.close()
            time.sleep(0.05)

    with contextlib.suppress(FileNotFoundError):
        os.remove("/tmp/stop")
    kinds = itertools.product(("GET", "POST"), (True,) if only == "kept" else (True, False))
    threads = [threading.Thread(target=repeat, args=kind) for kind in kinds]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return responses


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve()
    if sys.argv[1] == "relay":
        relay(*sys.argv[2:])
    print(json.dumps(collections.Counter(call(*sys.argv[2:]) if sys.argv[1] == "call" else load(*sys.argv[2:]))))
