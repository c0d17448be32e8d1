#!/usr/bin/env python3
"""Prints the instructions of a request as JSON: of a GET and a gRPC call in each of two sidecars with mutual TLS, and of a POST in a
single sidecar. It counts the Rust code of their connections and streams; the C libraries choose their code by the processor.

    benches/peers/instructions.py DEBUG_BINARY ADDRESS_OF_ECHO_APP"""

import contextlib
import json
import subprocess
import sys
import tempfile
from pathlib import Path

import budget
import certificates
import load
import mtls
import proxies
from processes import Failure, Process, wait_until
from shapes import GET, GRPC, POST, Shape

REQUESTS = 200
# The tasks that work for requests. The others run by the clock, and so more often on a slow machine.
TASKS = ("<outrigger_proxy::listener::worker::AcceptLoop>::serve", "outrigger_proxy::listener::http2_server::serve_stream",
         "outrigger_proxy::upstream::pool::h2::drive")
# Within them, these also depend on the time.
LEFT_OUT = ("outrigger_proxy::request::route::sample_request", "<outrigger_proxy::context::caller_samples::CallerSamples>::take",
            "<outrigger_proxy::request::record::RequestRecord>::write_entry")


def count(binary: str, app: str, place: Path) -> dict[str, float]:
    proxy, keys = proxies.Outrigger(binary), certificates.make(place / "keys")
    callee, inner = proxy.start_inbound(app, keys, None, place / "callee")
    caller, listen = proxy.start_outbound(app, inner, keys, None, place / "caller")
    alone, direct = proxy.start(app, "http1", None, place / "alone")
    sidecars = {"caller": caller, "callee": callee, "alone": alone}
    loads = (("GET", GET, listen, ("caller", "callee")), ("gRPC", GRPC, listen, ("caller", "callee")), ("POST", POST, direct, ("alone",)))
    counts = {}
    with contextlib.ExitStack() as stack:
        for name, process in sidecars.items():
            process.command[:0] = ["valgrind", "--tool=callgrind", "--instr-atstart=no",
                                   *(f"--toggle-collect={task}::{{closure#?}}" for task in TASKS),
                                   *(f"--toggle-collect={function}" for function in LEFT_OUT),
                                   "--compress-strings=no", f"--callgrind-out-file={place / name}.out"]
            stack.callback(stack.enter_context(process).child.kill)
        context = mtls.client_context(keys.ca, keys.client)
        wait_until(lambda: mtls.answers(inner, context), 300, "the callee", callee)
        wait_until(lambda: proxies.answers(listen, False), 300, "the caller", caller)
        wait_until(lambda: proxies.answers(direct, False), 300, "the single sidecar", alone)
        for kind, shape, address, names in loads:
            # Opens the connections.
            send(address, shape, 1)
            for name in names:
                control(sidecars[name], "instrumentation", "on")
            send(address, shape, REQUESTS)
            for name in names:
                control(sidecars[name], "dump")
                control(sidecars[name], "instrumentation", "off")
                counts[f"{kind}, {name}"] = cost(max(place.glob(f"{name}.out.*")))
    return counts


def control(process: Process, *command: str) -> None:
    budget.output_of("vgdb", f"--pid={process.child.pid}", "--max-invoke-ms=0", *command)


def send(address: str, shape: Shape, requests: int) -> None:
    """One at a time, so that no two share a read or a write."""
    with load.h2load_request(address, shape) as request:
        command = ["h2load", "-m1" if shape.is_grpc else "--h1", f"-n{requests}", *request]
        output = subprocess.check_output(command, text=True, timeout=500)
    if load.parse_h2load(output) != (requests, 0):
        raise Failure(f"h2load saw failed requests:\n{output}")


def cost(dump: Path) -> float:
    return sum(count for function, count in budget.read_callgrind(dump, REQUESTS)[0].items() if "::" in function)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="instructions-") as directory:
        print(json.dumps(count(sys.argv[1], sys.argv[2], Path(directory))))
