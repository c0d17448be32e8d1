"""The application of the trials `messages` and `exchanges`. It gives each request to the handler of its exchange."""

import contextlib
import itertools
import socket
import ssl
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Generic, Self, TypeVar

from dataplane.http2 import PREFACE
from dataplane.messages.http1 import Http1
from dataplane.messages.http2_streams import Http2
from dataplane.messages.model import DEADLINE_SECONDS, EXCHANGE, HTTP2, Broken, Ending, Failed, Malformed, Message, Stream

Result = TypeVar("Result")


class Exchange(Generic[Result]):
    """`calls` has what the handler returned or raised, for each request that arrived with this name."""

    def __init__(self, name: str, handler: Callable[[Stream, Message], Result]) -> None:
        self.name = name
        self.handler = handler
        self.calls: list[Future[Result]] = []
        self.has_arrived = threading.Event()

    def wait_for_request(self) -> None:
        if not self.has_arrived.wait(DEADLINE_SECONDS):
            raise Failed("the request does not reach the application")

    def result(self) -> Result:
        """Waits for the handler of the first request."""
        self.wait_for_request()
        return self.calls[0].result(DEADLINE_SECONDS)


class Application:
    """Use as a context manager. `strays` describes the requests that were malformed or belong to no exchange."""

    def __init__(self, protocol: str, tls: ssl.SSLContext | None = None) -> None:
        self.protocol = protocol
        self.tls = tls
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.exchanges: dict[str, Exchange[Any]] = {}
        self.numbers = itertools.count()
        self.strays: list[str] = []

    def __enter__(self) -> Self:
        threading.Thread(target=self.accept_all, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def expect(self, handler: Callable[[Stream, Message], Result]) -> Exchange[Result]:
        """The handler gets the head of a request, and reads its body itself."""
        exchange = Exchange(str(next(self.numbers)), handler)
        self.exchanges[exchange.name] = exchange
        return exchange

    def accept_all(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.serve, args=(self.listener.accept()[0],), daemon=True).start()

    def serve(self, connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.protocol == HTTP2:
            Http2(connection, self.serve_request)
            return
        if not self.tls and self.is_version_test(connection):
            connection.close()
            return
        stream = Http1(self.tls.wrap_socket(connection, server_side=True) if self.tls else connection)
        with contextlib.closing(stream):
            while stream.is_open:
                stream.socket.settimeout(None)
                self.serve_request(stream)

    def is_version_test(self, connection: socket.socket) -> bool:
        """After an invalid response, the sidecar asks on a new connection whether the application speaks HTTP/2."""
        with contextlib.suppress(OSError):
            is_question = connection.recv(64, socket.MSG_PEEK) == PREFACE + b"\0\0\0\4\0\0\0\0\0"
            return is_question and any(one.calls for one in list(self.exchanges.values()))
        return False

    def serve_request(self, stream: Stream) -> None:
        try:
            head = stream.read_head()
            exchange = self.exchanges.get("".join(head.values(EXCHANGE)))
            if exchange is None:
                raise Malformed(f"a request that no client sent: {head.start}")
        except Broken:
            return
        except Malformed as error:
            self.strays.append(str(error))
            stream.end(Ending.RESET)
            return
        call: Future[Any] = Future()
        exchange.calls.append(call)
        exchange.has_arrived.set()
        try:
            call.set_result(exchange.handler(stream, head))
        except Exception as error:
            call.set_exception(error)
            if not isinstance(error, Broken):
                stream.end(Ending.RESET)
