#!/usr/bin/env python3
"""Measures what the views of the whole mesh cost: the memory of a full ring, the CPU of the asked sidecar while a dashboard
is open on 100 members with 500 services, and the delay that a stopped member causes.

    cargo build --release -p outrigger && OUTRIGGER_BIN=target/release/outrigger benches/observe.py

Real processes on loopback with mutual TLS. Standard library only."""

import argparse
import contextlib
import itertools
import json
import signal
import statistics
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests/trials"))

from harness.checks import check, wait_for
from harness.hosts import ask
from harness.shop import Shop, ShopMember, open_shop
from harness.trial import Trial

# Each of 50 services has two members, and calls the next one and nine outside the mesh.
SERVICES, OUTSIDE = 50, 9
SECONDS = 20
# What pages of the dashboard ask for, and the seconds between two questions.
TOPOLOGY = {"/v1/status": 2, "/v1/mesh/status": 2, "/v1/mesh/traffic?by=service": 2}
PAGES = {
    "none": {},
    "topology": TOPOLOGY,
    "topology, one call open": TOPOLOGY | {"/v1/mesh/traffic?by=instance&from=s1&to=s2": 2, "/v1/mesh/requests?from=s1&to=s2": 2},
    "live requests": {"/v1/status": 2, "/v1/mesh/status": 2, "/v1/mesh/tap?session=SESSION": 1},
}


def private_mb(node: ShopMember) -> float:
    """Waits until the allocator has returned what is unused."""
    time.sleep(3)
    return int(Path(f"/proc/{node.child.pid}/status").read_text(encoding="ascii").split("RssAnon:")[1].split()[0]) * 1024 / 1e6


def get(shop: Shop, path: str) -> Any:
    status, text = ask(shop.edge.admin, path, headers={"authorization": f"Bearer {shop.token_file.read_text().strip()}"})
    if status != 200:
        check(False, f"GET {path}", text)
    return json.loads(text)


def measure_ring() -> None:
    with open_shop(("cart-1", "pay-1")) as shop:
        sizes = []
        # Failed requests would also fill the buffers of the access log.
        shop.edge.reconfigure(routes=[{"match": {"hosts": ["pay"]}, "service": "pay"}],
                              telemetry={"access_log": {"enabled": False}})
        for service, path in (("pay", "/"), ("nobody", "/"), ("nobody", "/" + "x" * 300)):
            statuses = {shop.edge.call(service, path)[0] for _ in range(8000)}
            check(statuses == {200 if service == "pay" else 404}, f"calls of {service}", statuses)
            sizes.append(private_mb(shop.edge))
        print(f"a full ring: {sizes[1] - sizes[0]:.1f} MB; with the longest paths: {sizes[2] - sizes[0]:.1f} MB")


def called_by(node: ShopMember) -> list[str]:
    return [f"s{(int(node.service[1:]) + 1) % SERVICES}", *(f"{node.service}-db{number}" for number in range(OUTSIDE))]


@contextlib.contextmanager
def large_mesh() -> Iterator[Shop]:
    """Each member calls each of its services every few seconds."""
    with Trial() as trial:
        shop = Shop(trial, tuple(f"s{service}-{one}" for service in range(SERVICES) for one in (1, 2)), has_store=False)
        trial.ends.callback(shop.end, has_failed=False)
        for node in shop.nodes.values():
            outside = {"endpoints": [f"127.0.0.1:{node.app.server_port}"], "tls": {"mode": "disabled"}}
            node.open(services=dict.fromkeys(called_by(node)[1:], outside),
                      routes=[{"match": {"hosts": [name]}, "service": name} for name in called_by(node)],
                      intentions={"rules": [{"source": "*", "action": "allow"}]})
            node.until_ready()
        stop = threading.Event()
        trial.ends.callback(stop.set)

        def load() -> None:
            for node, service in itertools.cycle([(one, name) for one in shop.nodes.values() for name in called_by(one)]):
                if stop.wait(0.004):
                    return
                node.call(service, seconds=1)

        threading.Thread(target=load, daemon=True).start()
        wait_for(lambda: len(get(shop, "/v1/mesh/status")["members"]) == len(shop.nodes), "all members answer", 120)
        yield shop


def measure_page(shop: Shop, name: str, questions: dict[str, int]) -> None:
    session = get(shop, "/v1/mesh/tap")["session"]
    nodes = list(shop.nodes.values())
    before, started = [node.cpu_seconds() for node in nodes], time.monotonic()
    for second in range(SECONDS):
        for path in (path for path, every in questions.items() if second % every == 0):
            get(shop, path.replace("SESSION", session))
        time.sleep(max(0, started + second + 1 - time.monotonic()))
    asked, *others = (100 * (node.cpu_seconds() - was) / (time.monotonic() - started) for node, was in zip(nodes, before))
    print(f"{name}: the asked sidecar uses {asked:.1f} % of a core, each other {statistics.mean(others):.2f} %", flush=True)


def measure_delays(shop: Shop) -> None:
    """Each question meets a member that has just stopped, and that the mesh still takes for alive."""
    for path, node in zip(("status", "traffic", "tap", "requests/unknown", "access"), list(shop.nodes.values())[10::10]):
        node.child.send_signal(signal.SIGSTOP)
        started = time.monotonic()
        missing = [one["node"] for one in get(shop, f"/v1/mesh/{path}")["unanswered"]]
        print(f"{path}: {time.monotonic() - started:.2f} s, without {', '.join(missing)}", flush=True)


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    measure_ring()
    with large_mesh() as shop:
        for name, questions in PAGES.items():
            measure_page(shop, name, questions)
            if questions is TOPOLOGY:
                rows = get(shop, "/v1/mesh/traffic")["items"]
                print(f"it shows {len({row['to'] for row in rows})} services; {sum(row['failed'] for row in rows)} calls failed")
        measure_delays(shop)


if __name__ == "__main__":
    main()
