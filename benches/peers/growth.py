#!/usr/bin/env python3
"""Compares the CPU per request with 10,000 routes or rules to that with 100. Both sidecars are loaded at the same time on one
core, with requests that match the last entry.

    benches/peers/growth.py OUTRIGGER ECHO_APP"""

import contextlib
import json
import statistics
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import load
import proxies
from budget import LOAD_CORE, PROXY_CORE
from processes import Process, free_ports, wait_until
from run import application

SIZES, ROUNDS, SECONDS = (100, 10_000), 3, 2
# The conditions of the entry for the name NAME.
HEADER = '{"headers": [{"name": "x-tenant", "exact": "NAME"}]}'
CASES = {
    "routes by header": HEADER,
    "routes by query": '{"query": [{"name": "tenant", "exact": "NAME"}]}',
    "routes by regex": '{"path_regex": "/[a-z]+/NAME"}',
    "rules by header": HEADER,
    "rules by path": '{"path_prefix": "/bytes/NAME"}',
}
# The name of the last entry, and so the length of the response.
LAST = 52


def sidecar(binary: str, app: str, case: str, size: int, place: Path) -> tuple[Process, str, str]:
    """Returns the process, an address that answers `/`, and the address for the load."""
    inbound, outbound, admin = (f"127.0.0.1:{port}" for port in free_ports(3))
    entries = [json.loads(CASES[case].replace("NAME", str(LAST + number))) for number in reversed(range(size))]
    routes, rules = ([], entries) if case.startswith("rules") else (entries, [{"path": "/"}])
    file = place / f"{size}.yaml"
    file.write_text(json.dumps({
        "version": 1, "workers": 1, "service": {"name": "bench", "address": app}, "mtls": {"mode": "disabled"},
        "listeners": {"inbound": {"address": inbound}, "outbound": {"address": outbound}},
        "routes": [{"match": one, "service": "app"} for one in routes or [{"path": "/"}]],
        "services": {"app": {"endpoints": [app]}},
        "intentions": {"default_action": "deny",
                       "rules": [{"source": "anonymous", "action": "allow", "permissions": [one]} for one in rules]},
        "admin": {"address": admin, "metrics_address": "none"}, "shutdown": {"grace": "0s"}}), encoding="utf-8")
    process = Process([binary, "run", "--config", file], PROXY_CORE, place / f"{size}.log")
    return (process, inbound, outbound) if routes else (process, outbound, inbound)


def cost(process: Process, listen: str) -> float:
    before = process.cpu_seconds()
    done = load.wrk(LOAD_CORE, f"http://{listen}/bytes/{LAST}?tenant={LAST}", SECONDS, headers=[f"x-tenant: {LAST}"])
    return (process.cpu_seconds() - before) / done.requests


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    with tempfile.TemporaryDirectory(prefix="growth-") as place, application(Path(sys.argv[2]), LOAD_CORE, place) as app:
        for case in CASES:
            with contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
                processes, probes, addresses = zip(*(sidecar(sys.argv[1], app, case, size, Path(place)) for size in SIZES))
                for process, probe in zip(processes, probes):
                    wait_until(lambda: proxies.answers(probe, False), 120, "the sidecar", stack.enter_context(process))
                ratios = [many / few for few, many in (threads.map(cost, processes, addresses) for _ in range(ROUNDS))]
            print(f"{case}: {statistics.median(ratios):.2f} ({min(ratios):.2f}-{max(ratios):.2f})", flush=True)


if __name__ == "__main__":
    main()
