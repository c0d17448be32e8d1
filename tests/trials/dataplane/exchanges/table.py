"""The cases of the trial `exchanges`. Each is a function that plays the client, with a handler that plays the application."""

import socket
import ssl
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from dataplane.messages.forms import BODY, CHUNKED, HOST, LENGTH, http1, in_chunks, request, response
from dataplane.messages.http1 import Http1
from dataplane.messages.model import (DEADLINE_SECONDS, HTTP10, HTTP11, HTTP2, Broken, Ending, Failed, Fields, Forms, Message,
                                      Stream, require)
from dataplane.messages.paths import Responder, Way, summary

CLOSE, KEEP_ALIVE, EXPECT = ("Connection", "close"), ("Connection", "keep-alive"), ("Expect", "100-continue")
ALL, HTTP1, WITH_CHUNKS = (HTTP10, HTTP11, HTTP2), (HTTP10, HTTP11), (HTTP11, HTTP2)
# A sidecar that only gives up after 5 s misses the first; one that gives up on half-closed clients, the second.
CANCELLED_WITHIN_SECONDS, SLOW_RESPONSE_SECONDS = 4, 6
# An HTTP/1 client that closes at once, without having announced it, is probed after this time by its own sidecar.
HALF_CLOSE_SECONDS = 5
PIECE, PIECES, UPLOAD_SECONDS = "x" * 10_000, 30, 3
UPLOAD_LENGTH = ("Content-Length", str(len(PIECE) * PIECES))
# The sidecar waits about 0.5 s for the application's decision.
DECISION_SECONDS, EARLIEST_OWN_100_SECONDS, LATEST_OWN_100_SECONDS = 0.1, 0.3, 3


@dataclass(frozen=True)
class Case:
    name: str
    play: Callable[[Way], None]
    clients: tuple[str, ...] = ALL
    applications: tuple[str, ...] = (HTTP11, HTTP2)


def is_last_request(client: str, fields: Fields) -> bool:
    return CLOSE in fields or (client == HTTP10 and KEEP_ALIVE not in fields)


def leave(fields: Fields, ending: Ending, limit: float, way: Way) -> None:
    """The client leaves a long poll."""
    exchange = way.application.expect(lambda stream, _: stream.is_cancelled_within(limit))
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send(request("GET /", *fields))
        exchange.wait_for_request()
        stream.end(ending)
        require(exchange.result(), f"the request is still open at the application after {limit} s")
    require(len(exchange.calls) == 1, f"the request is sent {len(exchange.calls)} times")


def leave_events(fields: Fields, way: Way) -> None:
    """The client leaves a response that goes on."""
    def send_events(stream: Stream, _: Message) -> bool:
        stream.send_head(Message("200", [CHUNKED]))
        for _event in range(4 * CANCELLED_WITHIN_SECONDS):
            stream.send_data(BODY)
            if stream.is_cancelled_within(1 / 4):
                return True
        return False

    exchange = way.application.expect(send_events)
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send(request("GET /", *fields))
        stream.read_final_head()
    require(exchange.result(), f"the response is still open at the application after {CANCELLED_WITHIN_SECONDS} s")


def half_close(forms: Forms, seconds: float, way: Way) -> None:
    def respond_late(stream: Stream, head: Message) -> None:
        stream.read_body(head)
        time.sleep(seconds)
        stream.send(response(LENGTH))

    exchange = way.application.expect(respond_late)
    with way.connect() as client:
        assert isinstance(client, Http1)
        client.open(exchange.name).send(forms)
        client.half_close()
        check_response(client.read(), "200", BODY)


def upload_after_response(fields: Fields, way: Way) -> None:
    """The application sends its whole response at once, and goes on reading."""
    def accept(stream: Stream, head: Message) -> int:
        stream.send(response(LENGTH, status=202))
        try:
            stream.read_body(head)
        except Broken as error:
            raise Failed(f"the upload breaks off after {len(head.body)} bytes") from error
        return len(head.body)

    exchange = way.application.expect(accept)
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send_head(Message("POST /", [HOST, *fields]))
        stream.send_data(PIECE)
        check_response(stream.read(), "202", BODY)
        upload_the_rest(stream)
        require(exchange.result() == len(PIECE) * PIECES, f"the application gets {exchange.result()} bytes")
        way.check_next_request(client)


def upload_during_response(way: Way) -> None:
    """The application sends its head at once, and its body when it has read the request."""
    def count(stream: Stream, head: Message) -> None:
        stream.send_head(Message("200", [CHUNKED]))
        stream.read_body(head)
        stream.send_data(str(len(head.body)))
        stream.finish()

    exchange = way.application.expect(count)
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send_head(Message("POST /", [HOST, UPLOAD_LENGTH]))
        stream.send_data(PIECE)
        got = stream.read_final_head()
        upload_the_rest(stream)
        stream.read_body(got)
        check_response(got, "200", UPLOAD_LENGTH[1])
        way.check_next_request(client)


def abort_after_response(way: Way) -> None:
    def is_broken_off(stream: Stream, head: Message) -> bool:
        stream.send(response(LENGTH, status=202))
        try:
            stream.read_body(head)
        except Broken:
            return True
        return False

    exchange = way.application.expect(is_broken_off)
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send_head(Message("POST /", [HOST, CHUNKED]))
        stream.send_data(PIECE)
        check_response(stream.read(), "202", BODY)
        stream.end(Ending.RESET)
        require(exchange.result(), "the upload looks complete")


def reject_upload(way: Way) -> None:
    """The application responds and reads no more; the client reads only when it has sent everything."""
    exchange = way.application.expect(lambda stream, _: respond_and_stop_reading(stream, 413))
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send_head(Message("POST /", [HOST, UPLOAD_LENGTH]))
        stream.send_data(PIECE)
        upload_the_rest(stream)
        check_response(stream.read(), "413", BODY)


def expect_continue(seconds: float | None, way: Way) -> None:
    """The application sends 100 after this time; with None it silently waits for the body."""
    def accept(stream: Stream, head: Message) -> Message:
        if seconds is not None:
            time.sleep(seconds)
            stream.send_head(Message("100"))
        return Responder(response(LENGTH))(stream, head)

    exchange = way.application.expect(accept)
    with way.connect() as client:
        stream = client.open(exchange.name)
        started = time.monotonic()
        stream.send_head(Message("PUT /", [HOST, EXPECT, LENGTH]))
        first = stream.read_head()
        waited = time.monotonic() - started
        require(first.start == "100", f"the client first gets {summary(first)}")
        stream.send_data(BODY)
        stream.finish()
        got = stream.read()
        check_response(got, "200", BODY)
        require(not got.interim, "the client gets a second 100")
        earliest = EARLIEST_OWN_100_SECONDS if seconds is None else min(seconds, EARLIEST_OWN_100_SECONDS)
        require(earliest <= waited <= LATEST_OWN_100_SECONDS, f"the 100 arrives after {waited:.2f} s")
        check_expectation(exchange.result())
        require(exchange.result().body == BODY, f"the application gets the body {exchange.result().body!r}")
        way.check_next_request(client)


def expect_refusal(status: int, framing: tuple[str, str], way: Way) -> None:
    def refuse(stream: Stream, head: Message) -> Message:
        time.sleep(DECISION_SECONDS)
        respond_and_stop_reading(stream, status)
        return head

    exchange = way.application.expect(refuse)
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send_head(Message("PUT /", [HOST, EXPECT, framing]))
        got = stream.read()
        require(not got.interim, "the client is told to send its body")
        check_response(got, str(status), BODY)
        check_expectation(exchange.result())


def expect_without_waiting(way: Way) -> None:
    def accept(stream: Stream, head: Message) -> Message:
        stream.send_head(Message("100"))
        return Responder(response(LENGTH))(stream, head)

    exchange = way.application.expect(accept)
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send(request("PUT /", EXPECT, LENGTH, body=BODY))
        got = stream.read()
        check_response(got, "200", BODY)
        require(len(got.interim) <= (way.client != HTTP10), f"the client gets {len(got.interim)} interim responses")
        require(exchange.result().body == BODY, f"the application gets the body {exchange.result().body!r}")
        way.check_next_request(client)


def break_off(fields: Fields, ending: Ending, way: Way) -> None:
    """The application fails when the client has the head of its response."""
    has_head = threading.Event()

    def fail(stream: Stream, _: Message) -> None:
        stream.send_head(Message("200", fields))
        stream.send_data(BODY)
        has_head.wait(DEADLINE_SECONDS)
        stream.end(ending)

    exchange = way.application.expect(fail)
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send(request("GET /"))
        got = stream.read_final_head()
        has_head.set()
        require(got.start == "200", f"the client gets {summary(got)}")
        try:
            stream.read_body(got)
        except Broken:
            require(len(exchange.calls) == 1, f"the request is sent {len(exchange.calls)} times")
        else:
            raise Failed(f"the response looks complete, with {got.body!r}")


def end_with_close(forms: Forms, close: Callable[[ssl.SSLSocket], object], way: Way) -> None:
    def respond(stream: Stream, _: Message) -> None:
        assert isinstance(stream, Http1) and isinstance(stream.socket, ssl.SSLSocket)
        stream.send(forms)
        close(stream.socket)

    exchange = way.application.expect(respond)
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send(request("GET /"))
        check_response(stream.read(), "200", forms.means.body)


def without_close_notify(connection: ssl.SSLSocket) -> None:
    connection.shutdown(socket.SHUT_WR)


def respond_and_stop_reading(stream: Stream, status: int) -> None:
    if isinstance(stream, Http1):
        stream.send(http1(response(CLOSE, LENGTH, status=status), ending=Ending.CLOSE))
    else:
        # RFC 9113 §8.1.
        stream.send(response(LENGTH, status=status))
        stream.end(Ending.RESET_WITHOUT_ERROR)


def upload_the_rest(stream: Stream) -> None:
    for _ in range(PIECES - 1):
        time.sleep(UPLOAD_SECONDS / PIECES)
        stream.send_data(PIECE)
    stream.finish()


def check_response(got: Message, status: str, body: str) -> None:
    require((got.start, got.body) == (status, body), f"the client gets {summary(got)}")


def check_expectation(head: Message) -> None:
    require(head.items("expect") == [EXPECT[1]], "the application does not see `Expect`")


def breaking(name: str, fields: Fields, ending: Ending, applications: tuple[str, ...] = (HTTP11,)) -> Case:
    return Case(f"cut off: {name}", partial(break_off, fields, ending), applications=applications)


CONNECTIONS: list[tuple[str, Fields, tuple[str, ...]]] = [
    ("by default", [], ALL), ("with Connection: close", [CLOSE], (HTTP11,)), ("with keep-alive", [KEEP_ALIVE], (HTTP10,))]
LEAVING = [case for name, fields, clients in CONNECTIONS for case in (
    *(Case(f"long poll: closed, {name}, {client}", partial(leave, fields, Ending.CLOSE, CANCELLED_WITHIN_SECONDS + (
        0 if client == HTTP2 or is_last_request(client, fields) else HALF_CLOSE_SECONDS)), (client,)) for client in clients),
    Case(f"long poll: reset, {name}", partial(leave, fields, Ending.RESET, CANCELLED_WITHIN_SECONDS), clients),
    Case(f"events: closed, {name}", partial(leave_events, fields), clients),
    *(Case(f"half-close: {forms.means.start}, response after {seconds} s, {name}", partial(half_close, forms, seconds),
           patient)
      for forms in (request("GET /", *fields), request("POST /", *fields, LENGTH, body=BODY))
      for seconds in (2, SLOW_RESPONSE_SECONDS)
      for patient in [tuple(client for client in clients if client in HTTP1)]),
)]
UPLOADS = [
    Case("upload: goes on after the response, with a length", partial(upload_after_response, [UPLOAD_LENGTH])),
    Case("upload: goes on after the response, in chunks", partial(upload_after_response, [CHUNKED]), WITH_CHUNKS),
    Case("upload: goes on after the response, with Connection: close",
         partial(upload_after_response, [CLOSE, UPLOAD_LENGTH]), (HTTP11,)),
    Case("upload: goes on during the response", upload_during_response),
    Case("upload: aborted after the response", abort_after_response, WITH_CHUNKS),
    Case("upload: rejected at once", reject_upload),
]
EXPECTATIONS = [
    Case("expect: the application sends 100", partial(expect_continue, DECISION_SECONDS), WITH_CHUNKS),
    Case("expect: the application stays silent", partial(expect_continue, None), WITH_CHUNKS),
    Case("expect: the application sends 100 late", partial(expect_continue, 1.5), WITH_CHUNKS),
    Case("expect: the application redirects", partial(expect_refusal, 307, LENGTH), WITH_CHUNKS),
    Case("expect: the application rejects chunks", partial(expect_refusal, 417, CHUNKED), WITH_CHUNKS),
    Case("expect: the client does not wait", expect_without_waiting),
]
CUT_OFF = [
    breaking("reset within a length", [UPLOAD_LENGTH], Ending.RESET, (HTTP11, HTTP2)),
    breaking("reset within chunks", [CHUNKED], Ending.RESET, (HTTP11, HTTP2)),
    breaking("reset of a response that ends with its connection", [], Ending.RESET),
    breaking("closed within a length", [UPLOAD_LENGTH], Ending.CLOSE),
    breaking("closed within chunks", [CHUNKED], Ending.CLOSE),
]
# One group after the other. Expectations run alone, because their application must decide before the sidecar does.
GROUPS = [EXPECTATIONS, LEAVING + UPLOADS + CUT_OFF]

# The application is an HTTPS server outside of the mesh. It sends close_notify only where a name says so.
OUTSIDE = [replace(case, name=f"HTTPS: {case.name}") for case in (
    Case("no length, closed", partial(end_with_close, response(), without_close_notify)),
    Case("no length, 300,000 bytes, closed", partial(end_with_close, response(body=PIECE * PIECES), without_close_notify)),
    Case("no length, close_notify", partial(end_with_close, response(), ssl.SSLSocket.unwrap)),
    Case("a length, closed", partial(end_with_close, response(CLOSE, LENGTH), without_close_notify)),
    Case("chunks, closed", partial(end_with_close, in_chunks(response(CLOSE), "5\r\nhello\r\n0\r\n\r\n"), without_close_notify)),
    *CUT_OFF,
)]
