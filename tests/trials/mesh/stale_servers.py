"""A server without a quorum still responds. Sidecars must take the access rules from the most recent server that they reach.
Needs root, iproute2 and /dev/net/tun.

    run.py stale_servers"""

import argparse
import time
from concurrent.futures import ThreadPoolExecutor

from harness import testnet
from harness.checks import check
from harness.cluster import Cluster
from harness.needs import skip
from harness.network_mesh import OUTBOUND, ROUTE, NetworkMember
from harness.sidecar import Config
from harness.trial import Trial

SECONDS = 30
CALLS = 40
# Longer than the silence after which an endpoint counts as hanging.
HANG_SECONDS = 7


class Api(NetworkMember):
    """An instance of `api` without a replica."""

    def configuration(self) -> Config:
        patient = {"name": "patient", "match": {"path_prefix": "/patient"}, "service": "api"}
        return {**super().configuration(), "store": self.store_client(), "routes": [patient, ROUTE]}


def start_api(cluster: Cluster) -> Api:
    api = Api(cluster, "api-1", cluster.network.hosts[-1]).start().until_ready()
    cluster.until(api.serves, "the instance accepts a call", SECONDS)
    return api


def write_rule(api: Api, action: str) -> None:
    def is_written() -> bool:
        return api.cli("intentions", action, "api", "--to", "api", "--wait", "0s").returncode == 0

    api.mesh.until(is_written, f"a rule is written: {action}", SECONDS)


def bridged(cluster: Cluster, api: Api) -> None:
    """Each server in turn loses the other servers, so one of them is that which the instance reads from."""
    for lone in cluster.api:
        cluster.network.partition([lone.host, api.host], [*(one.host for one in cluster.followers(lone)), api.host])
        cluster.until(lambda: lone.condition("store-no-quorum"), f"{lone} has no quorum", SECONDS)
        write_rule(api, "deny")
        cluster.until(lambda: api.host.ask(OUTBOUND, "/")[0] == 403, "the instance applies it", SECONDS)
        cluster.until(lambda: (api.metric("outrigger_store_staleness_seconds") or 0) < 4, "its rules are current", SECONDS)
        check("may lack later changes" in lone.cli("intentions", "ls").stderr, f"{lone} warns that its rules may be old")
        causes = [(effect["condition"], cause["nodes"]) for cause in api.get("/v1/mesh/status")["causes"]
                  for effect in cause["consequences"]]
        check(("shared-outdated", [lone.name]) in causes, "and `status --all` says so", causes)
        cluster.until(lambda: cluster.followers(lone)[0].condition("store-few-voters"), "the others miss a voter", SECONDS)
        cluster.network.heal()
        cluster.until(lambda: all(one.has_store() for one in cluster.api), "all servers are back", SECONDS)
        write_rule(api, "allow")
        cluster.until(api.serves, "the instance applies it", SECONDS)


def cut_off(cluster: Cluster, api: Api) -> None:
    def call_all(timeout: float) -> None:
        with ThreadPoolExecutor(CALLS) as callers:
            list(callers.map(lambda _: api.host.ask(OUTBOUND, "/patient", "POST", timeout=timeout), range(CALLS)))

    def check_nobody_is_blamed(when: str) -> None:
        blame: list[object] = []
        for _ in range(2 * HANG_SECONDS):
            blame += [one for one in api.get("/v1/status")["conditions"] if one["name"].startswith(("endpoint-", "port-"))]
            time.sleep(0.5)
        check(not blame, f"{when}, no endpoint or port is blamed", blame)

    other = Api(cluster, "api-2", cluster.network.hosts[-2]).start().until_ready()
    call_all(5)
    cluster.network.partition([one.host for one in (*cluster.api, other)])
    call_all(1.5)
    cluster.until(lambda: api.condition("mesh-cut-off"), "an instance without a network reports that", SECONDS)
    check(set(api.get("/v1/status")["answers"].values()) == {"no"}, "and that nothing works", api.status())
    check_nobody_is_blamed("meanwhile")
    conditions = api.get("/v1/status")["conditions"]
    check(conditions[0]["name"] == "mesh-cut-off", "the cause comes first", conditions)
    cluster.network.heal()
    cluster.until(lambda: not api.condition("mesh-cut-off"), "the condition ends with the fault", SECONDS)
    check_nobody_is_blamed("afterwards")

    cluster.network.partition([one.host for one in cluster.api], [api.host, other.host])
    answers = []
    for _ in range(2 * SECONDS):
        answers.append(api.get("/v1/status")["answers"]["outbound"])
        time.sleep(0.5)
    check("no" not in answers and api.serves(), "two instances that keep each other do not say that calls fail", answers)


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    try:
        trial = Trial(hosts=5, seed=1)
    except testnet.Unavailable as unavailable:
        skip(*unavailable.args)
    with trial, Cluster(trial, 3) as cluster:
        api = start_api(cluster)
        bridged(cluster, api)
        cut_off(cluster, api)


if __name__ == "__main__":
    main()
