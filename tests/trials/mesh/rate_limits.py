"""A rate limit with `scope: mesh` holds for ten sidecars with mutual TLS: with most of the load on one, for one tenant among
10,000, in a partition, and when three are killed. The bounds are those of docs/reference/rate-limits.md. Needs the test
network.

    run.py rate_limits [--rate N]"""

import argparse
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from harness import testnet
from harness.checks import check, check_quietly, measured
from harness.needs import skip
from harness.network_mesh import INBOUND_PORT, ApiMesh, NetworkMember
from harness.trial import Trial

INSTANCES, TENANTS = 10, 10_000
TENANT = "large"
PER_CONNECTION = 40  # requests per second
# The sidecars balance their shares at this interval, so a load that is late by less looks the same to them.
STEP_SECONDS = 0.25
MOST_ROUNDS = 5


class Instance(NetworkMember):
    mesh: "Service"

    def configuration(self) -> dict[str, Any]:
        config = super().configuration()
        config["service"]["rate_limit"] = self.mesh.limit
        # The load goes to chosen instances, from their own hosts.
        config["mtls"]["mode"] = "permissive"
        config["intentions"]["rules"].append({"source": "anonymous", "action": "allow"})
        return config

    def share(self) -> dict[str, float]:
        return self.get("/v1/ratelimits")["items"][0]["share"]


class Service(ApiMesh):
    member_type = Instance

    def __init__(self, trial: Trial, limit: dict[str, Any]) -> None:
        self.limit = limit
        super().__init__(trial, INSTANCES)

    def until_all_share(self) -> None:
        self.until(lambda: all(node.share()["instances"] == INSTANCES for node in self.api), "all share the limit", 60)


class Result(NamedTuple):
    node: NetworkMember
    tenant: str
    # In seconds since the load has begun: when it was to be sent, when it was sent, and when its response came.
    due: float
    at: float
    answered: float
    status: int


def send(node: NetworkMember, plan: list[tuple[float, str]], begun: float) -> list[Result]:
    """Sends a request for each time and tenant of `plan`."""
    connection, results = node.host.http(f"{node.host.address}:{INBOUND_PORT}"), []
    for due, tenant in plan:
        time.sleep(max(begun + due - time.monotonic(), 0))
        at = time.monotonic() - begun
        connection.request("GET", "/", headers={"x-tenant": tenant})
        response = connection.getresponse()
        response.read()
        results.append(Result(node, tenant, due, at, time.monotonic() - begun, response.status))
    connection.close()
    return results


def load(rates: dict[NetworkMember, float], seconds: int, others: int = 0) -> list[Result]:
    """Sends `rates` as TENANT, and one request for each of `others` tenants."""
    plans = []
    for index, (node, rate) in enumerate(rates.items()):
        plan = [((number + index / len(rates)) / rate, TENANT) for number in range(int(rate * seconds))]
        plan += [(number * seconds / others, f"tenant-{number}") for number in range(index, others, len(rates))]
        connections = len(plan) // (seconds * PER_CONNECTION) + 1
        plans += [(node, sorted(plan)[first::connections]) for first in range(connections)]
    begun = time.monotonic()
    with ThreadPoolExecutor(len(plans)) as pool:
        results = [result for part in pool.map(lambda plan: send(plan[0], plan[1], begun), plans) for result in part]
    if failed := [result for result in results if result.status not in (200, 429)]:
        check(False, "each request is answered or limited", failed[:10])
    return results


def skewed(nodes: list[NetworkMember], total: float, hot: int) -> dict[NetworkMember, float]:
    return {node: total * (0.8 if node is nodes[hot] else 0.2 / (len(nodes) - 1)) for node in nodes}


def check_passed(what: str, results: list[Result], rate: int, seconds: tuple[int, int], percent: tuple[int, int]) -> None:
    """A busy machine sends and answers late. So the lower bound refers to the load that was really sent, and the upper one to the
    time that has really passed. If the load is on time, both refer to `rate` during `seconds`."""
    (start, end), (least, most) = seconds, percent
    own = [one for one in results if one.tenant == TENANT]
    counted = [one for one in own if start <= one.at < end]
    check_quietly(counted, f"{what}: requests are sent")
    passed = sum(one.status == 200 for one in counted)
    steps = Counter(one.at // STEP_SECONDS for one in counted)
    owed = sum(min(sent, rate * STEP_SECONDS * least / 100) for sent in steps.values())
    # Tokens that were saved in a pause before the start are spent after it.
    first = max((one.at for one in own if one.at < start), default=start)
    allowed = rate * (max(end, *(one.answered for one in counted)) - first) * most / 100
    measured(f"{what}: {100 * passed / (rate * (end - start)):.1f} % of the limit gets through")
    check(owed <= passed <= allowed, f"  {passed} requests: {least} to {most} % of the limit are {owed:.0f} to {allowed:.0f}")


def rejections_end(rates: dict[NetworkMember, float], others: int) -> None:
    """A load that catches up after a delay exceeds the limit, and is rightly rejected. Only then does it get another round."""
    for _ in range(MOST_ROUNDS):
        results = load(rates, 10, others)
        last = max((one.at for one in results if one.status == 429), default=0)
        delay = max(one.answered - one.due for one in results)
        measured(f"90 % of the limit moves: no rejection after {last:.2f} s; the load is up to {delay:.2f} s late")
        if last < 8 or delay < STEP_SECONDS:
            break
    check(last < 8, "  the rejections end before the load does")


def uneven_load(service: Service, rate: int, others: int) -> None:
    results = load(skewed(service.api, 2 * rate, 0), 30, others)
    check_passed(f"80 % on one instance, {others} other tenants", results, rate, (0, 30), (95, 105))
    if others:
        check(all(one.status == 200 for one in results if one.tenant != TENANT), "no other tenant is limited")
    for rates in (skewed(service.api, 0.9 * rate, 4), {service.api[7]: 0.9 * rate}, dict.fromkeys(service.api, 0.09 * rate)):
        rejections_end(rates, others // 12)


def faults(service: Service, rate: int) -> None:
    even, few = dict.fromkeys(service.api, 0.2 * rate), service.api[7:]
    load(even, 5)
    service.network.partition([node.host for node in few], [node.host for node in [*service.api[:7], service.client]])
    results = load(even, 30)
    check_passed("three are cut off", [one for one in results if one.node in few], rate, (4, 30), (27, 33))
    check_passed("the other seven", [one for one in results if one.node not in few], rate, (4, 30), (95, 105))
    service.network.heal()
    service.until_all_share()
    check_passed("after the partition", load(skewed(service.api, 2 * rate, 9), 19), rate, (4, 19), (95, 105))
    for node in few:
        node.kill()
    check_passed("the busiest and two more are killed", load(skewed(service.api[:7], 2 * rate, 0), 32), rate, (2, 32), (95, 105))


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--rate", type=int, default=100, help="the limit, per second")
    rate = options.parse_args().rate
    try:
        trial = Trial(INSTANCES + 1, seed=1)
    except testnet.Unavailable as unavailable:
        skip(*unavailable.args)
    limit = {"rate": f"{rate}/s", "scope": "mesh"}
    with trial:
        with Service(trial, limit) as service:
            service.until_all_share()
            uneven_load(service, rate, 0)
            faults(service, rate)
        with Service(trial, {**limit, "key": {"header": "x-tenant"}}) as service:
            service.until_all_share()
            uneven_load(service, rate, TENANTS - 1)


if __name__ == "__main__":
    main()
