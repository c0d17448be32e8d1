"""The scenarios: which proxies each starts, and its load. benches/README.md describes them."""

import argparse
import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import joined
import load
import mtls
import proxies
import shapes
from processes import Failure, Together


@dataclass(frozen=True)
class Scenario:
    # Of `Proxy.start`; or `inbound` for the sidecar of a service, and `mesh` for that of its client in front of it.
    # `tcp-mesh` is `mesh` for a TCP service, and `joined` has the six instances of joined.py.
    mode: str = "http1"
    # `/` returns 52 bytes.
    path: str = "/"
    # Requests for each second of the measurement; 0 for a load that ends after its time.
    count: int = 0
    # Requests per second; 0 for as many as possible.
    rate: int = 0
    # Latency and memory are measured without another proxy on the core.
    is_alone: bool = False
    # Between two HAProxy.
    alpn: str = "h2"
    # `tune.bufsize` of HAProxy in `tcp-mesh`.
    buffer: int = 16_384
    # Of wrk.
    connections: int = 64
    has_keep_alive: bool = True
    # In the place of a GET of `path`.
    shape: shapes.Shape | None = None
    # The shortest and longest pause of each client, between its requests of `shape`.
    pause_ms: tuple[int, int] | None = None

    @property
    def is_grpc(self) -> bool:
        return self.shape is not None and self.shape.is_grpc


LARGE = "/bytes/65536"
SCENARIOS = {
    "mesh-post": Scenario("mesh", shape=shapes.POST),
    "mesh-grpc": Scenario("mesh", shape=shapes.GRPC),
    "mesh-grpc-stream": Scenario("mesh", shape=shapes.GRPC_STREAM, count=512),
    "mesh-tokens": Scenario("mesh", shape=shapes.TOKENS, count=128),
    "joined": Scenario("joined", shape=shapes.POST),
    "mesh-browser": Scenario("mesh", shape=shapes.BROWSER),
    "mesh-untrained": Scenario("mesh", shape=shapes.UNTRAINED),
    "mesh-conn": Scenario("mesh", has_keep_alive=False),
    "mesh-pause": Scenario("mesh", shape=shapes.GET, pause_ms=(10, 10)),
    "mesh-post-pause": Scenario("mesh", shape=shapes.POST, connections=16, pause_ms=(5, 15)),
    "post": Scenario(shape=shapes.POST),
    "h2-h1": Scenario("http2-http1"),
    "mesh": Scenario("mesh", count=6400),
    "mesh-64k": Scenario("mesh", LARGE, count=1280),
    "mesh-64k-h1": Scenario("mesh", LARGE, count=1280, alpn="http/1.1"),
    "mesh-1m": Scenario("mesh", "/bytes/1048576", count=128, alpn="http/1.1"),
    "h2": Scenario("http2"),
    "h1": Scenario(),
    "h1-64k": Scenario(path=LARGE),
    "conn": Scenario(has_keep_alive=False),
    "tcp": Scenario("tcp"),
    "tcp-64k": Scenario("tcp", LARGE),
    # Few connections, so that their handshakes do not count.
    "tcp-mesh": Scenario("tcp-mesh", connections=16),
    "tcp-mesh-1m": Scenario("tcp-mesh", "/bytes/1048576", buffer=1_048_576, connections=4),
    "tcp-mesh-conn": Scenario("tcp-mesh", connections=16, has_keep_alive=False),
    "handshake": Scenario("inbound"),
    "latency": Scenario(rate=4000, is_alone=True),
    "latency-64k": Scenario(path=LARGE, rate=1500, is_alone=True),
    "saturated-64k": Scenario(path=LARGE, is_alone=True),
    "saturated-mesh-64k": Scenario("mesh", LARGE, count=2560, is_alone=True),
    "saturated-mesh-post": Scenario("mesh", shape=shapes.POST, is_alone=True),
    "idle": Scenario(is_alone=True),
    "idle-mtls": Scenario("inbound", is_alone=True),
    "stalled": Scenario(is_alone=True),
    "stalled-mesh": Scenario("mesh", is_alone=True),
}
# Of `run.py --main`.
MAIN = ["mesh-post", "mesh-post-pause", "mesh", "post", "mesh-64k", "saturated-mesh-post"]


@contextlib.contextmanager
def started(scenario: Scenario, proxy: proxies.Proxy, app: str, keys: Any, core: int,
            place: Path) -> Iterator[tuple[Together, str]]:
    """Starts and checks the processes of one proxy; yields them, and the address for the load."""
    place.mkdir()
    if scenario.mode == "joined":
        with joined.started(proxy, app, keys, core, place) as mesh:
            yield mesh
        return
    if scenario.mode not in ("inbound", "mesh", "tcp-mesh"):
        process, listen = proxy.start(app, scenario.mode, core, place)
        with process:
            proxies.wait_for_answers(process, listen, scenario.mode.startswith("http2"))
            if proxy.has_work:
                proxies.fail_unless_work_is_done(listen, scenario.mode.startswith("http2"), is_mesh=False)
            yield Together([process]), listen
        return
    is_tcp = scenario.mode == "tcp-mesh"
    inbound, inner = (proxy.start_tcp(app, None, keys, core, place / "inbound", scenario.buffer) if is_tcp
                      else proxy.start_inbound(app, keys, core, place / "inbound", scenario.is_grpc))
    with inbound:
        mtls.wait_for_answers(inbound, inner, keys)
        mtls.fail_unless_strict(inner, keys, ["TLS 1.2"] if is_tcp and proxy.name == "haproxy" else [])
        if proxy.has_work and mtls.answers(inner, mtls.client_context(keys.ca, keys.other)):
            raise Failure(f"the inbound listener {inner} responds to a caller that its ACL does not name")
        if scenario.mode == "inbound":
            yield Together([inbound]), inner
            return
        outbound, listen = (proxy.start_tcp(app, inner, keys, core, place / "outbound", scenario.buffer) if is_tcp
                            else proxy.start_outbound(app, inner, keys, core, place / "outbound", scenario.alpn))
        with outbound:
            proxies.wait_for_answers(outbound, listen, False)
            if proxy.has_work:
                proxies.fail_unless_work_is_done(listen, http2=False, is_mesh=True)
            yield Together([inbound, outbound]), listen


def drive(name: str, listen: str, keys: Any, arguments: argparse.Namespace, seconds: int) -> load.Load:
    scenario, core = SCENARIOS[name], arguments.load_core
    url = f"http://{listen}{scenario.path}"
    if scenario.mode == "inbound":
        return mtls.handshakes(core, listen, keys, seconds)
    if scenario.shape and (scenario.is_grpc or scenario.count):
        clients = ["-c4", "-m16"] if scenario.is_grpc else ["--h1", "-c64"]
        requests = scenario.count * seconds
        size = requests * shapes.TOKENS_BYTES if scenario.shape is shapes.TOKENS else None
        return load.repeated(core, listen, scenario.shape, [*clients, f"-n{requests}" if requests else f"-D{seconds}"], size)
    if scenario.shape:
        return load.shaped(core, url, seconds, scenario.shape, scenario.connections, scenario.pause_ms)
    if scenario.mode.startswith("http2"):
        return load.h2load(core, url, seconds)
    if scenario.rate:
        return load.fixed_rate(core, arguments.fixed_rate, listen, scenario.path, scenario.rate, seconds)
    if scenario.count:
        size = int(scenario.path.rpartition("/")[2] or len(proxies.EXPECTED_BODY))
        return load.counted(core, url, scenario.count * seconds, size)
    return load.wrk(core, url, seconds, scenario.connections, [] if scenario.has_keep_alive else ["Connection: close"])
