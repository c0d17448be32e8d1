#!/usr/bin/env python3
"""Shows where the cost of a request goes in one sidecar: CPU time by part (perf), instructions by part, allocations and
cache misses (callgrind), and system calls (strace). The counts are stable on a busy machine; the times are not.

    cargo build --release --bins --examples && benches/peers/budget.py

With the usual order of functions, callgrind would not find their names."""

import argparse
import collections
import contextlib
import http.server
import os
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import certificates
import load
import proxies
from processes import Failure, Process, wait_until
from run import ROOT, application, comma_list
from scenarios import SCENARIOS
from shapes import GET

PROXY_CORE, LOAD_CORE = 0, 1
# Each has a scenario of run.py, and says which of its proxies is measured. `spans` exports a tenth of the traces.
LOADS = {name: (name, "") for name in ("post", "h1", "h2", "h2-h1")} | {"spans": ("h1", "")} | {
    f"{name.removeprefix('mesh')}-{side}".lstrip("-"): (name, side)
    for name in ("mesh", "mesh-post", "mesh-grpc") for side in ("caller", "callee")}
COUNTED_REQUESTS = 12_800
TIMED_REQUESTS = 256_000
# The first pattern that is found in the name of a function decides. Inlined code counts for its caller.
PARTS = {
    "kernel": r"^\[k\]",
    "copying and comparing memory": r"mem(cpy|move|set|cmp)|bcmp",
    "allocator": r"_rjem_|__rust_(de|re)?alloc|tcache|^(arena|bin|edata|eset|extent|pa)_|raw_vec",
    "clock": r"clock_gettime|vdso|Timespec|time::Instant|rt::clock",
    "framing guard": r"message::framing",
    "HTTP/1 codec": r"message::http1|httparse|hyper",
    "HTTP/2 codec": r"\bh2::|message::http2|indexmap|tokio_util|[sS]ip",
    "metrics, logs, spans": r"telemetry::|request::record|prost::",
    "routing, balancing, breakers": r"outrigger_(policy|snapshot)",
    "pools and attempts": r"proxy::upstream",
    "other phases of a request": r"outrigger_",
    "header maps, URIs, buffers": r"\bhttp::|\bbytes::",
    "tokio": r"tokio::|mio::",
    "the rest": r"",
}
ALLOCATING = re.compile(r"^(_rjem_)?(malloc|calloc|realloc|mallocx|rallocx)$")
Figures = dict[str, float]


class Collector(http.server.BaseHTTPRequestHandler):
    """Accepts all spans."""

    protocol_version = "HTTP/1.1"

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def collector() -> Iterator[str]:
    """Runs a collector on the core of the load; yields its URL."""
    os.sched_setaffinity(0, {LOAD_CORE})
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Collector) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class Bench:
    """Starts a sidecar for each measurement of one scenario."""

    def __init__(self, proxy: proxies.Proxy, app: str, collector: str, scenario: str, directory: Path) -> None:
        self.proxy, self.app, self.collector, self.scenario, self.directory = proxy, app, collector, scenario, directory
        self.load, self.side = SCENARIOS[LOADS[scenario][0]], LOADS[scenario][1]
        self.listen = ""

    @contextlib.contextmanager
    def sidecar(self, *wrapper: str) -> Iterator[Process]:
        proxy, others = self.proxy, []
        self.directory.mkdir(exist_ok=True)
        if self.side:
            keys = certificates.make(Path(tempfile.mkdtemp(dir=self.directory)) / "keys")
            callee, inner = proxy.start_inbound(self.app, keys, PROXY_CORE, self.directory / "callee", self.load.is_grpc)
            caller, self.listen = proxy.start_outbound(self.app, inner, keys, PROXY_CORE, self.directory / "caller")
            process, *others = (caller, callee) if self.side == "caller" else (callee, caller)
        else:
            process, self.listen = proxy.start(self.app, self.load.mode, PROXY_CORE, self.directory)
        export = [f"OTEL_EXPORTER_OTLP_ENDPOINT={self.collector}", "OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf",
                  "OTEL_TRACES_SAMPLER=parentbased_traceidratio", "OTEL_TRACES_SAMPLER_ARG=0.1"]
        process.command[:0] = ["env", *(export if self.scenario == "spans" else []), *wrapper]
        with contextlib.ExitStack() as stack:
            for one in (process, *others):
                stack.enter_context(one)
            wait_until(lambda: proxies.answers(self.listen, self.load.mode.startswith("http2")), 60, "the sidecar", process)
            self.send(COUNTED_REQUESTS // 10)
            yield process

    def send(self, requests: int, *wrapper: str) -> None:
        is_http2 = self.load.mode.startswith("http2")
        clients = ["-c4", "-m16"] if self.load.is_grpc else ["-c16", "-m16"] if is_http2 else ["--h1", "-c64"]
        with load.h2load_request(self.listen, self.load.shape or GET) as request:
            output = load.run_on(LOAD_CORE, [*wrapper, "h2load", *clients, f"-n{requests}", *request], 120)
        # h2load takes HAProxy's status lines without a reason phrase for failures.
        done, failed = load.parse_h2load(output)
        if done != requests or (failed and self.proxy.name == "outrigger") or "0 4xx, 0 5xx" not in output:
            raise Failure(f"h2load saw failed requests:\n{output}")

    def times(self) -> Figures:
        """Returns the µs per request of each function."""
        samples = self.directory / f"perf.{self.scenario}"
        with self.sidecar() as process:
            before = process.cpu_seconds()
            self.send(TIMED_REQUESTS, "perf", "record", "-q", "-e", "cpu-clock", f"-o{samples}", f"-p{process.child.pid}", "--")
            micros = (process.cpu_seconds() - before) * 1e6 / TIMED_REQUESTS
        text = output_of("perf", "report", f"-i{samples}", "--stdio", "--fields", "sample,symbol,dso")
        counts: Figures = collections.Counter()
        for count, function in re.findall(r"(?m)^ +(\d+) +(\[.\] .*)$", text):
            counts[" ".join(function.split())] += int(count)
        total = sum(counts.values())
        return {function: micros * count / total for function, count in counts.items()}

    def instructions(self) -> tuple[Figures, Figures]:
        """Returns the instructions per request of each function, and other counts per request."""
        dump = self.directory / f"callgrind.{self.scenario}"
        options = ["--tool=callgrind", "--cache-sim=yes", "--compress-strings=no", f"--callgrind-out-file={dump}"]
        with self.sidecar("valgrind", *options) as process:
            output_of("callgrind_control", "--zero", str(process.child.pid))
            self.send(COUNTED_REQUESTS)
            output_of("callgrind_control", "--dump", str(process.child.pid))
        return read_callgrind(Path(f"{dump}.1"))

    def system_calls(self) -> Figures:
        """Returns the system calls per request. Tracing slows the sidecar, so it waits less often than usual."""
        calls = self.directory / f"strace.{self.scenario}"
        with self.sidecar() as process:
            command = ["strace", "-f", "-c", "-U", "calls,name", "-o", calls, "-p", str(process.child.pid)]
            with Process(command, LOAD_CORE, self.directory / "strace.log") as strace:
                wait_until(lambda: "attached" in strace.log(), 10, "strace", strace)
                self.send(COUNTED_REQUESTS)
        return {"system calls": int(re.search(r"(\d+) total", calls.read_text())[1]) / COUNTED_REQUESTS}


def output_of(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout


def read_callgrind(path: Path, requests: int = COUNTED_REQUESTS) -> tuple[Figures, Figures]:
    functions: Figures = collections.Counter()
    function = called = ""
    allocations = 0
    lines = iter(path.read_text(errors="replace").splitlines())
    for line in lines:
        key, _, value = line.partition("=")
        if key == "fn":
            function = value
        elif key == "cfn":
            called = value
        elif key == "calls":
            allocations += int(value.split()[0]) if ALLOCATING.match(called) else 0
            # The next line has the cost of the called function.
            next(lines)
        elif line.startswith("events:"):
            events = line.split()[1:]
        elif line.startswith("totals:"):
            totals = collections.Counter(dict(zip(events, map(int, line.split()[1:]))))
        elif cost := re.match(r"[-+*\d]\S* (\d+)", line):
            functions[function] += int(cost[1]) / requests
    counts = {"allocations": allocations, "simulated L1 misses, code": totals["I1mr"],
              "simulated L1 misses, data": totals["D1mr"] + totals["D1mw"]}
    return functions, {name: count / requests for name, count in counts.items()}


def by_part(functions: Figures) -> Figures:
    parts: Figures = collections.Counter()
    for function, cost in functions.items():
        parts[next(part for part, pattern in PARTS.items() if re.search(pattern, function))] += cost
    return {**parts, "total": sum(functions.values())}


def table(columns: dict[str, Figures]) -> str:
    names = dict.fromkeys([*PARTS, *(name for column in columns.values() for name in column)])
    lines = [f"| per request | {' | '.join(columns)} |", f"|---|{'--:|' * len(columns)}"]
    for name in names:
        figures = [column.get(name) for column in columns.values()]
        cells = ["" if one is None else f"{one:.0f}" if one >= 100 else f"{one:.1f}" for one in figures]
        lines.append(f"| {name} | {' | '.join(cells)} |")
    return "\n".join(lines)


def measure(bench: Bench, tools: list[str], listed: int) -> dict[str, Figures]:
    functions, counts = {}, {}
    counted = f"`{bench.scenario}` count"
    if "perf" in tools:
        functions[f"`{bench.scenario}` µs"] = bench.times()
    if "callgrind" in tools:
        functions[counted], counts = bench.instructions()
    if "strace" in tools:
        counts |= bench.system_calls()
    for title, costs in functions.items():
        for function, cost in collections.Counter(costs).most_common(listed):
            print(f"{title} {cost:8.2f} {function[:140]}")
    columns = {title: by_part(costs) for title, costs in functions.items()}
    if counts:
        columns.setdefault(counted, {}).update(counts)
    return columns


def main() -> None:
    target = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
    tools = ["perf", "callgrind", "strace"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--outrigger", default=target / "release/outrigger")
    parser.add_argument("--proxy", choices=("outrigger", "haproxy", "haproxy+work"), default="outrigger")
    parser.add_argument("--app", default=target / "release/examples/echo_app")
    parser.add_argument("--scenarios", type=comma_list(LOADS), default=["post-caller", "post-callee", "grpc-caller", "grpc-callee"],
                        help=f"of {', '.join(LOADS)}")
    parser.add_argument("--tools", type=comma_list(tools), default=tools)
    parser.add_argument("--functions", type=int, default=0, metavar="N", help="also list the N most costly functions")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="leave the files of the tools in this directory")
    arguments = parser.parse_args()
    columns: dict[str, Figures] = {}
    try:
        with (tempfile.TemporaryDirectory(prefix="budget-") as place, application(arguments.app, LOAD_CORE, place) as app,
              collector() as url):
            for scenario in arguments.scenarios:
                proxy = proxies.find(arguments.proxy, arguments.outrigger if arguments.proxy == "outrigger" else None, target)
                bench = Bench(proxy, app, url, scenario, arguments.keep or Path(place))
                columns |= measure(bench, arguments.tools, arguments.functions)
    except (Failure, FileNotFoundError) as failure:
        sys.exit(f"failed: {failure}")
    print(table(columns))


if __name__ == "__main__":
    main()
