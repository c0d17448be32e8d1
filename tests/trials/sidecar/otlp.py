"""The export of spans beside other implementations: a grpcio collector with its default settings and the messages of
OpenTelemetry, the HTTP/2 library `h2`, and the OpenTelemetry SDK, which must read the same variables in the same way."""

import contextlib
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent import futures
from pathlib import Path
from typing import Any

from harness import cases
from harness.checks import check, wait_for
from harness.hosts import ask
from harness.needs import need_packages
from harness.programs import echo_app
from harness.recorder import Request, Response, recorder
from harness.sidecar import Sidecar, base_config

need_packages(("opentelemetry-sdk", "opentelemetry.sdk"), ("opentelemetry-exporter-otlp", "opentelemetry.exporter.otlp.proto.grpc"),
              ("opentelemetry-propagator-b3", "opentelemetry.propagators.b3"), ("h2", "h2"), ("cryptography", "cryptography"))

import grpc
import h2.config
import h2.connection
import h2.events
from harness.certificates import authority
from google.rpc.status_pb2 import Status
from opentelemetry import propagate
from opentelemetry.propagators.b3 import B3MultiFormat
from opentelemetry.proto.collector.trace.v1 import trace_service_pb2 as messages, trace_service_pb2_grpc as service
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

PROMPT = {"OTEL_BSP_SCHEDULE_DELAY": "100"}
CONDITION = "span-export-failing"
# Configures the SDK from the variables alone, as `opentelemetry-instrument` does, and exports one span.
SDK = """
from opentelemetry import trace
from opentelemetry.sdk._configuration import _OTelSDKConfigurator
_OTelSDKConfigurator().configure()
trace.get_tracer("trial").start_span("one").end()
"""


class Collector(service.TraceServiceServicer):
    """Keeps the spans, and rejects one of each batch while it has a `complaint`."""

    def __init__(self) -> None:
        self.spans: list[Any] = []
        self.complaint, self.port = "", 0

    def start(self) -> None:
        self.server = grpc.server(futures.ThreadPoolExecutor(2))
        service.add_TraceServiceServicer_to_server(self, self.server)
        self.port = self.server.add_insecure_port(f"127.0.0.1:{self.port}")
        self.server.start()

    def Export(self, request: Any, _context: Any) -> Any:
        self.spans += [span for resource in request.resource_spans for scope in resource.scope_spans for span in scope.spans]
        partial = messages.ExportTracePartialSuccess(rejected_spans=1, error_message=self.complaint)
        return messages.ExportTraceServiceResponse(partial_success=partial if self.complaint else None)

    def request(self) -> tuple[Any, Any]:
        """Waits for the SERVER and the CLIENT span of the only request."""
        wait_for(lambda: len(self.spans) >= 2, "the collector has two spans")
        by_kind = {span.kind: span for span in self.spans}
        return by_kind[Span.SPAN_KIND_SERVER], by_kind[Span.SPAN_KIND_CLIENT]


def attributes(span: Any) -> dict[str, Any]:
    return {one.key: getattr(one.value, one.value.WhichOneof("value")) for one in span.attributes}


def exporting(app: str, **export: str) -> dict[str, Any]:
    config = base_config(app)
    config["telemetry"]["tracing"] = {"export": export}
    return config


@contextlib.contextmanager
def collected(app: str, **route: Any) -> Iterator[tuple[Collector, Sidecar]]:
    collector = Collector()
    collector.start()
    config = exporting(app, endpoint=f"http://127.0.0.1:{collector.port}", protocol="grpc")
    config["routes"][0] |= route
    try:
        with Sidecar(config, variables=PROMPT) as sidecar:
            yield collector, sidecar
    finally:
        collector.server.stop(0)


def spans_continue_a_trace_of_the_sdk() -> None:
    state, headers = "a=1,b=2", dict[str, str]()
    remote = propagate.extract({"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": state})
    with TracerProvider().get_tracer("trial").start_as_current_span("caller", remote) as caller:
        propagate.inject(headers)
    with echo_app() as app, collected(app) as (collector, sidecar):
        ask(sidecar.outbound, "/", headers=headers)
        server, client = collector.request()
        check(int.from_bytes(server.parent_span_id) == caller.get_span_context().span_id, "the SDK's span is the parent")
        check((server.trace_state, client.trace_state) == (state, state), "spans have the trace state", server)


def the_application_records_what_it_would_without_a_sidecar() -> None:
    trace, span, tracer = "1" * 32, "2" * 16, TracerProvider().get_tracer("trial")
    ids = {"x-b3-traceid": trace, "x-b3-spanid": span}
    table = [{}, ids, ids | {"x-b3-traceid": trace[16:]}, {"b3": f"{trace}-{span}"}, {"traceparent": "junk"}]
    for flag in "01":
        w3c = {"traceparent": f"00-{trace}-{span}-0{flag}"}
        table += [w3c, ids | {"x-b3-sampled": flag}, {"b3": f"{trace}-{span}-{flag}"}, w3c | {"b3": f"{'3' * 32}-{span}-1"}]
    table += [{"b3": "0"}, {"x-b3-sampled": "0"}]

    def instrumented(request: Request) -> Response:
        """Says for each format whether the SDK records a span, and in which trace of the caller."""
        found = []
        for propagator in (TraceContextTextMapPropagator(), B3MultiFormat()):
            own = tracer.start_span("work", propagator.extract({name.lower(): value for name, value in request.headers.items()}))
            digits = set(f"{own.get_span_context().trace_id:x}")
            found.append((own.is_recording(), digits if len(digits) == 1 else "new"))
        return Response(200, {}, repr(found).encode())

    with recorder(instrumented) as (app, _), recorder() as (collector, _):
        direct = [ask(app, "/", headers=headers)[1] for headers in table]
        check(len(set(direct)) > 4, "the headers matter to the SDK", direct)
        for what, config in (("off", base_config(app)), ("0%", exporting(app, endpoint=f"http://{collector}", sample="0%"))):
            with Sidecar(config) as sidecar:
                through = [ask(sidecar.outbound, "/", headers=headers)[1] for headers in table]
            different = [row for row in zip(table, direct, through, strict=True) if row[1] != row[2]]
            check(not different, f"with the export at {what}, the SDK records the same spans", different)


def spans_are_named_by_route_and_service() -> None:
    with echo_app() as app, collected(app, match={"path_prefix": "/items"}) as (collector, sidecar):
        ask(sidecar.outbound, "/items/7")
        server, client = collector.request()
        check((server.name, attributes(server)["http.route"]) == ("GET /items/*", "/items/*"), "the SERVER span has the route", server)
        check(client.name == f"GET {attributes(client)['outrigger.service']}", "the CLIENT span has the service", client)


def a_client_span_has_the_url_that_was_sent() -> None:
    with echo_app() as app, collected(app, rewrite={"host": "inner:81", "path_prefix": "/v2/"}) as (collector, sidecar):
        ask(sidecar.outbound, "/items")
        server, client = map(attributes, collector.request())
        check(client["url.full"] == "http://inner:81/v2/items", "the CLIENT span has the rewritten URL", client)
        check(server["url.path"] == "/items", "the SERVER span has the received path", server)


def an_address_has_no_brackets() -> None:
    with echo_app() as app, collected(app) as (collector, sidecar):
        ask(sidecar.outbound, "/", headers={"host": "[::1]"})
        server = attributes(collector.request()[0])
        check(server["server.address"] == "::1", "server.address has no brackets", server)


def a_cancelled_request_is_no_error() -> None:
    def slowly(_: Request) -> Response:
        time.sleep(20)
        return Response()

    with recorder(slowly) as (app, requests), collected(app) as (collector, sidecar):
        host, port = sidecar.outbound.split(":")
        with socket.create_connection((host, int(port))) as client:
            client.sendall(b"GET / HTTP/1.1\r\nhost: app\r\n\r\n")
            wait_for(lambda: requests, "the application has the request")
        for span in collector.request():
            check(span.status.code == 0 and "error.type" not in attributes(span), "a cancelled request is no error", span)


def a_grpc_status_has_both_names() -> None:
    with echo_app() as app, collected(app, match={"path_prefix": "/elsewhere"}) as (collector, sidecar):
        with grpc.insecure_channel(sidecar.outbound) as channel, contextlib.suppress(grpc.RpcError):
            channel.unary_unary("/shop.Cart/Add")(b"", timeout=10)
        found = attributes(wait_for(lambda: collector.spans, "the collector has a span")[0])
        names = ("rpc.status_code", "rpc.response.status_code")
        check([found.get(name) for name in names] == ["UNIMPLEMENTED"] * 2, "the status has its new and its old name", found)


def a_partial_success_is_reported() -> None:
    with echo_app() as app, collected(app) as (collector, sidecar):
        collector.complaint = "attribute too long"
        ask(sidecar.outbound, "/")
        wait_for(lambda: collector.complaint in sidecar.log(), "the log has the reason of a partial success")
        check(collector.complaint in (sidecar.condition(CONDITION) or ""), "so has the condition")


def the_condition_ends_without_traffic() -> None:
    with echo_app() as app, collected(app) as (collector, sidecar):
        collector.server.stop(0).wait()
        check(ask(sidecar.outbound, "/")[0] == 200, "a request is served without the collector")
        wait_for(lambda: "refused" in (sidecar.condition(CONDITION) or ""), "a condition has the cause")
        wait_for(lambda: 'result="undelivered"} 2' in sidecar.metrics(), "the batch is given up", 45)
        collector.start()
        wait_for(lambda: not sidecar.condition(CONDITION), "the condition ends when the collector is back", 30)


def the_reason_of_a_400_is_logged() -> None:
    refusal = Response(400, {"content-type": "application/x-protobuf"}, Status(code=3, message="tenant unknown").SerializeToString())
    with echo_app() as app, recorder(lambda _: refusal) as (address, _):
        with Sidecar(exporting(app, endpoint=f"http://{address}"), variables=PROMPT) as sidecar:
            ask(sidecar.outbound, "/")
            wait_for(lambda: "tenant unknown" in sidecar.log(), "the log has the reason of a 400")


def a_login_page_is_no_success() -> None:
    with echo_app() as app, recorder(lambda _: Response(200, {"content-type": "text/html"}, b"<h1>Sign in</h1>")) as (address, _):
        with Sidecar(exporting(app, endpoint=f"http://{address}"), variables=PROMPT) as sidecar:
            ask(sidecar.outbound, "/")
            wait_for(lambda: "Sign in" in (sidecar.condition(CONDITION) or ""), "a page in place of a collector is a condition")


def retry_after_holds_for_later_batches() -> None:
    with echo_app() as app, recorder(lambda _: Response(429, {"retry-after": "60"})) as (address, requests):
        with Sidecar(exporting(app, endpoint=f"http://{address}"), variables=PROMPT) as sidecar:
            for _ in range(20):
                ask(sidecar.outbound, "/")
                time.sleep(0.2)
        check(len(requests) == 1, "nothing is sent during Retry-After, not even at shutdown", len(requests))


def variables_mean_the_same_to_the_sdk() -> None:
    base, traces, exporter = "OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_TRACES_EXPORTER"
    table = [{base: "URL"}, {base: "URL/a/"}, {traces: "URL"}, {traces: "URL/a/"}, {base: "URL/a", traces: "URL/b"},
             {base: "URL", exporter: "none"}, {base: "URL", exporter: "console"}, {base: "URL", exporter: "console,otlp"},
             {base: "URL", "OTEL_SDK_DISABLED": "TRUE"}, {base: "URL", "OTEL_TRACES_SAMPLER": "always_off"}]
    # The specification wants these to be case-insensitive; the SDK for Python only knows lower case.
    shouted = [{base: "URL", exporter: "NONE"}, {base: "URL", "OTEL_TRACES_SAMPLER": "ALWAYS_OFF"}]
    different = []
    with echo_app() as app, recorder() as (address, requests):
        for row in table + shouted:
            variables = {exporter: "otlp", "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf"}
            variables |= {name: value.replace("URL", f"http://{address}") for name, value in row.items()}
            lower = {name: value.lower() for name, value in variables.items()}
            subprocess.run([sys.executable, "-c", SDK], env=os.environ | lower, check=True, stdout=subprocess.DEVNULL)
            expected = {request.path for request in requests}
            requests.clear()
            with Sidecar(base_config(app), variables=variables) as sidecar:
                ask(sidecar.outbound, "/")
            if (found := {request.path for request in requests}) != expected:
                different.append((row, expected, found))
            requests.clear()
    check(not different, "the sidecar exports where the SDK does, and only then", different)


def first_scheme(listener: socket.socket, context: ssl.SSLContext) -> bytes:
    """Returns `:scheme` of the first HTTP/2 request."""
    with context.wrap_socket(listener.accept()[0], server_side=True) as stream:
        connection = h2.connection.H2Connection(h2.config.H2Configuration(client_side=False))
        connection.initiate_connection()
        while data := stream.recv(65536):
            for event in connection.receive_data(data):
                if isinstance(event, h2.events.RequestReceived):
                    return dict(event.headers or [])[b":scheme"]
            stream.sendall(connection.data_to_send())
    return b""


def the_scheme_is_that_of_the_connection() -> None:
    with tempfile.TemporaryDirectory(prefix="outrigger-") as directory, echo_app() as app:
        root, context = authority(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*root.issue("spiffe://outside/server").write(Path(directory, "server")))
        context.set_alpn_protocols(["h2"])
        roots, _ = root.write(Path(directory, "root"))
        listeners = {name: socket.create_server(("127.0.0.1", 0)) for name in ("collector", "grpc", "http")}
        address = {name: f"127.0.0.1:{listener.getsockname()[1]}" for name, listener in listeners.items()}
        config = exporting(app, endpoint=f"https://{address['collector']}", protocol="grpc", ca_file=roots)
        for name, health_check in (("grpc", dict[str, Any](grpc={})), ("http", {"path": "/"})):
            config["services"][name] = {"endpoints": [address[name]], "protocol": "http2", "health_check": health_check,
                                        "tls": {"mode": "simple", "server_name": "127.0.0.1", "ca_file": roots}}
        with Sidecar(config, variables=PROMPT) as sidecar:
            ask(sidecar.outbound, "/")
            for listener in listeners.values():
                listener.settimeout(30)
            with futures.ThreadPoolExecutor(3) as pool:
                schemes = list(pool.map(lambda listener: first_scheme(listener, context), listeners.values()))
        check(schemes == [b"https"] * 3, "export and health checks over TLS have the scheme https", schemes)


CASES = [the_condition_ends_without_traffic, variables_mean_the_same_to_the_sdk, spans_continue_a_trace_of_the_sdk,
         the_application_records_what_it_would_without_a_sidecar, spans_are_named_by_route_and_service,
         a_client_span_has_the_url_that_was_sent, an_address_has_no_brackets, a_cancelled_request_is_no_error,
         a_grpc_status_has_both_names, a_partial_success_is_reported, the_reason_of_a_400_is_logged,
         a_login_page_is_no_success, retry_after_holds_for_later_batches, the_scheme_is_that_of_the_connection]

if __name__ == "__main__":
    cases.run(CASES, cases.options(__doc__, CASES).parse_args().only)
