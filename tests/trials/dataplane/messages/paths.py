"""The paths from a client to the application of the trials `messages` and `exchanges`: directly, through one
sidecar, or through two with mutual TLS."""

import argparse
import contextlib
import os
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dataplane.messages.app import Application
from dataplane.messages.forms import BODY, CHUNKED, LENGTH, post, response
from dataplane.messages.http1 import Http1
from dataplane.messages.http2_streams import Http2
from dataplane.messages.model import DEADLINE_SECONDS, HTTP10, HTTP2, Failed, Forms, Message, Stream, Unreadable, require
from dataplane.proxy_trial import DIRECT, MTLS, PLAIN, WITH_PARENT, Ports, ProxyTrial, issue_certificates
from harness.hosts import free_ports
from harness.needs import need_tools
from harness.programs import outrigger_binary

NAMES = {DIRECT: "directly", PLAIN: "one sidecar", MTLS: "two sidecars"}
PORTS_OF_A_PATH = 12
Client = Http1 | Http2


@dataclass(frozen=True)
class Settings:
    """`kind` is a key of `NAMES`, `protocol` that of the application. With `is_tunnel`, clients reach it by CONNECT. `tls`
    is the section of a service outside of the mesh."""

    kind: str
    protocol: str
    header_case: str | None = None
    is_tunnel: bool = False
    tls: dict[str, str] | None = None

    def describe(self, client: str) -> str:
        extra = f" ({self.header_case})" if self.header_case else ""
        return f"{client} > {NAMES[self.kind]}{extra} > {self.protocol}{' with TLS' if self.tls else ''}"


class Sidecars(ProxyTrial):
    """The sidecars of one path. Use as a context manager."""

    def __init__(self, settings: Settings, directory: Path) -> None:
        """Creates a directory in that of `workplace`."""
        super().__init__(settings.kind, Path(tempfile.mkdtemp(dir=directory)), Ports(iter(free_ports(PORTS_OF_A_PATH))),
                         is_quick=True)
        self.settings = settings

    def way_to(self, application: str) -> str:
        """Starts the sidecars; returns the address for clients."""
        if self.kind == DIRECT:
            return application
        self.port = self.ports.take()
        self.sidecar_of_caller(self.sidecars_beside([application], by_name=False) if self.kind == MTLS else [application])
        return f"127.0.0.1:{self.port}"

    def sidecar(self, name: str, config: dict[str, Any]) -> None:
        settings = self.settings
        # One worker has one pool, so a request gets the connection of the one before.
        config["workers"] = 1
        # No route judges the path.
        config["routes"] = [{"match": {"methods": ["CONNECT"]} if settings.is_tunnel else {}, "service": "app"}]
        # An exhausted budget would hide retries.
        config["defaults"] = {"retry_budget": {"min_per_second": 1000}}
        if settings.is_tunnel or settings.protocol == HTTP2:
            config["service"]["protocol"] = config["services"]["app"]["protocol"] = "tcp" if settings.is_tunnel else "http2"
        if settings.tls:
            config["services"]["app"]["tls"] = settings.tls
        if settings.header_case:
            config["listeners"]["header_case"] = settings.header_case
        super().sidecar(name, config)

    def panics(self) -> list[str]:
        return [line for sidecar in self.sidecars for line in sidecar.log().splitlines() if "panicked" in line]


@dataclass(frozen=True)
class Way:
    """A running path, for clients with the protocol `client`."""

    settings: Settings
    application: Application
    entrance: str
    client: str

    def __str__(self) -> str:
        return self.settings.describe(self.client)

    @contextlib.contextmanager
    def connect(self) -> Iterator[Client]:
        host, port = self.entrance.split(":")
        connection = socket.create_connection((host, int(port)), DEADLINE_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client = Http2(connection) if self.client == HTTP2 else Http1(connection, self.client)
        with contextlib.closing(client):
            yield client

    def check_next_request(self, client: Client | None = None) -> None:
        """Uses the connection of `client`, unless that has ended or announced its end. The request is a POST, which no
        retry saves from a spoiled connection, in chunks where the client has them."""
        exchange = self.application.expect(Responder(response(("Content-Length", "4"), body="next")))
        with contextlib.nullcontext(client) if client and client.is_open else self.connect() as client_of_next:
            stream = client_of_next.open(exchange.name)
            try:
                stream.send(post(LENGTH if self.client == HTTP10 else CHUNKED))
                got = stream.read()
                require((got.start, got.body) == ("200", "next"), f"it gets {summary(got)}")
                require(exchange.result().body == BODY, f"the application gets the body {exchange.result().body!r}")
            except (Failed, Unreadable, TimeoutError) as error:
                raise Failed(f"the next request fails: {explain(error)}") from error


@dataclass(frozen=True)
class Responder:
    """A handler that reads the whole request, sends this response, and returns the request."""

    forms: Forms

    def __call__(self, stream: Stream, request: Message) -> Message:
        stream.read_body(request)
        stream.send(self.forms)
        return request


def summary(message: Message) -> str:
    return f"{message.start} with {', '.join(message.values('proxy-status')) or repr(message.body[:40])}"


def explain(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return f"nothing happens for {DEADLINE_SECONDS} s"
    return str(error) if isinstance(error, Failed) else f"{type(error).__name__}: {error}"


def arguments(description: str | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", metavar="TEXT", default="", help="run the cases that have this text in their names")
    return parser.parse_args()


@contextlib.contextmanager
def workplace() -> Iterator[Path]:
    """Yields a temporary directory with the certificates of the mesh."""
    need_tools(WITH_PARENT[0])
    os.environ["OUTRIGGER_BIN"] = os.path.abspath(outrigger_binary())
    # Otherwise the exit would not run the cleanup.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    with tempfile.TemporaryDirectory(prefix="outrigger-") as made:
        issue_certificates(Path(made))
        yield Path(made)
