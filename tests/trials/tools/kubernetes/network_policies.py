"""Enforces NetworkPolicies with nftables in the cluster's network, whose bridge plug-in ignores them. Knows only `matchLabels` and
numbered ports. Traffic of the node always passes, as Kubernetes demands. No cases."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from tools.kubernetes.cluster import Json
from tools.kubernetes.site import get, name_of, run

REMOVAL = "table ip policies\ndelete table ip policies\n"


@contextlib.contextmanager
def repeated(action: Callable[[], object], pause: float) -> Iterator[None]:
    """Repeats `action` in the background. Its exception is raised at the end."""
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(pause):
            action()

    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
            result.result()


@contextlib.contextmanager
def enforced() -> Iterator[None]:
    try:
        with repeated(lambda: run("nft", "-f-", given=REMOVAL + table()), 0.2):
            yield
    finally:
        run("nft", "-f-", given=REMOVAL)


def selects(selector: Json, one: Json) -> bool:
    return bool(selector.get("matchLabels", {}).items() <= one["metadata"].get("labels", {}).items())


def table() -> str:
    pods, spaces = get("/api/v1/pods")["items"], get("/api/v1/namespaces")["items"]
    policies = get("/apis/networking.k8s.io/v1/networkpolicies")["items"]

    def addresses(home: str, *peers: Json) -> str:
        # A set must not be empty.
        found = {"0.0.0.0"}
        for peer in peers:
            selector = peer.get("namespaceSelector", {"matchLabels": {"kubernetes.io/metadata.name": home}})
            names = [name_of(space) for space in spaces if selects(selector, space)]
            found |= {one["status"]["podIP"] for one in pods if "podIP" in one["status"]
                      and one["metadata"]["namespace"] in names and selects(peer.get("podSelector", {}), one)}
        return f"{{ {', '.join(found)} }}"

    lines = ["table ip policies {"]
    for direction, key, own, other in (("Ingress", "from", "daddr", "saddr"), ("Egress", "to", "saddr", "daddr")):
        lines += [f"chain {direction} {{", "type filter hook forward priority -10", "ct state established,related accept"]
        drops = []
        for policy in (one for one in policies if direction in one["spec"]["policyTypes"]):
            home = policy["metadata"]["namespace"]
            selected = f"ip {own} {addresses(home, policy['spec'])}"
            drops.append(f"{selected} drop")
            for rule in policy["spec"].get(direction.lower(), []):
                peers = f"ip {other} {addresses(home, *rule[key])}" if key in rule else ""
                lines += [f"{selected} {peers} {port['protocol'].lower()} dport {port['port']} accept" for port in rule["ports"]]
        lines += [*drops, "}"]
    return "\n".join([*lines, "}\n"])
