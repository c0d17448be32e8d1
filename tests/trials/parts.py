"""Lists the trials: the part of a level that each belongs to, and what may run beside it. run.py runs them."""

from dataclasses import dataclass
from enum import Enum


class Lane(Enum):
    """The first two lanes run at the same time, and the third after them."""

    CLUSTERS = "starts a mesh or a store; with a debug binary, two of them overload two cores"
    OTHERS = "starts a few sidecars"
    ALONE = "measures times, or uses the default timeouts of the store"


@dataclass(frozen=True)
class Entry:
    """A trial in a part. `short` and `long` are a trial's name with the arguments of each form. Without
    `long`, both are the same."""

    lane: Lane
    short: str
    long: str = ""
    # For a trial whose short form takes longer than run.py allows by default.
    limit_seconds: int = 0

    def command(self, is_long: bool) -> str:
        return self.long if is_long and self.long else self.short

    @property
    def name(self) -> str:
        return self.short.split()[0]


def quick(lane: Lane, name: str) -> Entry:
    """A trial whose short form is `--quick`."""
    return Entry(lane, f"{name} --quick", name)


TWENTY_SEEDS = " ".join(map(str, range(1, 21)))

# `gate` belongs to .ci/run, the other parts to .ci/full.
PARTS: dict[str, list[Entry]] = {
    # These must pass on a busy machine: no limit on time that a working program can reach, and no race.
    "gate": [
        Entry(Lane.OTHERS, "curl"),
        Entry(Lane.OTHERS, "first_page --no-browser"),
        Entry(Lane.OTHERS, "generated_pages"),
        Entry(Lane.OTHERS, "load_generators"),
        Entry(Lane.OTHERS, "messages"),
        Entry(Lane.CLUSTERS, "nearby"),
        Entry(Lane.OTHERS, "prometheus"),
        Entry(Lane.CLUSTERS, "transparent"),
        Entry(Lane.CLUSTERS, "observe"),
        Entry(Lane.CLUSTERS, "joining first_mesh bad_input"),
        Entry(Lane.OTHERS, "troubles --quick http2_callers large_heads"),
    ],
    "proxy": [
        Entry(Lane.OTHERS, "first_page"),
        Entry(Lane.OTHERS, "grpc_calls"),
        Entry(Lane.OTHERS, "websocket"),
        quick(Lane.OTHERS, "apps"),
        Entry(Lane.OTHERS, "judged_requests"),
        Entry(Lane.OTHERS, "browser_login"),
        quick(Lane.OTHERS, "app_crash_loop"),
        Entry(Lane.CLUSTERS, "one_queue"),
        Entry(Lane.OTHERS, "bad_inputs"),
        Entry(Lane.OTHERS, "reload"),
        Entry(Lane.OTHERS, "drain"),
        Entry(Lane.OTHERS, "clock"),
        Entry(Lane.OTHERS, "outputs --seconds 10", "outputs"),
        quick(Lane.OTHERS, "collector"),
        Entry(Lane.OTHERS, "big_bodies"),
        Entry(Lane.OTHERS, "troubles --quick --proxy outrigger:mtls paused_downloads unread_uploads watches "
                           "giving_up_on_stopped_callee"),
        Entry(Lane.ALONE, "troubles --quick", "troubles --proxy outrigger --proxy outrigger:mtls"),
        quick(Lane.ALONE, "troubles --compare neighbours"),
        Entry(Lane.ALONE, "troubles matrix", "troubles matrix --proxy outrigger --proxy outrigger:mtls"),
        Entry(Lane.ALONE, "resilience"),
        Entry(Lane.ALONE, "exchanges"),
    ],
    "mesh": [
        Entry(Lane.OTHERS, "network"),
        Entry(Lane.CLUSTERS, "true_causes", limit_seconds=900),
        Entry(Lane.OTHERS, "rotation"),
        Entry(Lane.CLUSTERS, "identity"),
        Entry(Lane.CLUSTERS, "history"),
        Entry(Lane.CLUSTERS, "joining", limit_seconds=1200),
        quick(Lane.CLUSTERS, "membership"),
        Entry(Lane.ALONE, "rate_limits"),
        quick(Lane.CLUSTERS, "faults"),
        Entry(Lane.CLUSTERS, "restarts rolling only workers first_process"),
        quick(Lane.CLUSTERS, "steps"),
        Entry(Lane.ALONE, "votes"),
        Entry(Lane.ALONE, "many_routes"),
        Entry(Lane.ALONE, "mass_join --members 150", limit_seconds=1800),
        Entry(Lane.ALONE, "sizing --members 20 60", "sizing --profile wan", limit_seconds=1800),
        Entry(Lane.ALONE, "teams --teams 4 --seconds 30", "teams", limit_seconds=1200),
        Entry(Lane.CLUSTERS, "rare_caller --pause 5", "rare_caller"),
        Entry(Lane.CLUSTERS, "turnover churn", "turnover churn --members 1000", limit_seconds=1800),
        Entry(Lane.ALONE, "confirmation", limit_seconds=1800),
        Entry(Lane.CLUSTERS, "causes", limit_seconds=1200),
        Entry(Lane.CLUSTERS, "lossy_links"),
        Entry(Lane.CLUSTERS, "healthy_life", "healthy_life --minutes 20"),
        Entry(Lane.ALONE, "idle_mesh --settle 0 --seconds 2", "idle_mesh"),
    ],
    "store": [
        quick(Lane.CLUSTERS, "store"),
        quick(Lane.CLUSTERS, "quorum"),
        Entry(Lane.CLUSTERS, "stale_servers"),
        Entry(Lane.CLUSTERS, "disk_snapshots", "disk_snapshots --times 100", limit_seconds=1200),
        quick(Lane.CLUSTERS, "lost_changes"),
        Entry(Lane.CLUSTERS, "crash_loop --times 20", "crash_loop"),
        quick(Lane.CLUSTERS, "disk_faults"),
        quick(Lane.CLUSTERS, "etcd_cluster"),
        quick(Lane.CLUSTERS, "keys capacity"),
        quick(Lane.ALONE, "steady_leader"),
        quick(Lane.ALONE, "slow_links"),
    ],
    "outside": [
        quick(Lane.OTHERS, "spiffe_agent"),
        Entry(Lane.OTHERS, "otlp"),
        Entry(Lane.OTHERS, "token_issuers"),
        Entry(Lane.CLUSTERS, "platform_tokens"),
        Entry(Lane.OTHERS, "system_files"),
        Entry(Lane.CLUSTERS, "etcd_behaviour"),
        Entry(Lane.CLUSTERS, "monitoring"),
    ],
    "dashboard": [
        Entry(Lane.OTHERS, "dashboard alone admin_token waiting large"),
        Entry(Lane.CLUSTERS, "dashboard pages"),
        Entry(Lane.CLUSTERS, "dashboard failures", limit_seconds=1200),
        Entry(Lane.CLUSTERS, "versions"),
    ],
    "capture": [
        quick(Lane.OTHERS, "captured"),
        Entry(Lane.OTHERS, "capture_rules"),
        Entry(Lane.OTHERS, "rejected_clients"),
        Entry(Lane.OTHERS, "proxy_applications"),
        Entry(Lane.CLUSTERS, "addresses"),
        Entry(Lane.CLUSTERS, "false_claims"),
        Entry(Lane.CLUSTERS, "first_call"),
        Entry(Lane.CLUSTERS, "secrets faults --seed 1 2 3", "secrets faults"),
        Entry(Lane.CLUSTERS, "secrets release"),
        Entry(Lane.CLUSTERS, "egress --only names_without_a_list list_of_hosts with_preserve_source audit_then_enforce "
                             "without_passthrough"),
        Entry(Lane.ALONE, "stateful", limit_seconds=1200),
        Entry(Lane.ALONE, "stateful --capture-all", limit_seconds=1200),
        Entry(Lane.ALONE, "coexistence", limit_seconds=1800),
        quick(Lane.CLUSTERS, "gone_peers"),
        Entry(Lane.CLUSTERS, "capture_guide"),
        Entry(Lane.CLUSTERS, "late_network"),
    ],
    "packages": [
        Entry(Lane.OTHERS, "config_schema"),
        Entry(Lane.OTHERS, "package_files"),
        Entry(Lane.OTHERS, "signatures"),
        Entry(Lane.CLUSTERS, "package_image"),
        Entry(Lane.CLUSTERS, "package_compose"),
        Entry(Lane.CLUSTERS, "package_compose_hosts", limit_seconds=1200),
        Entry(Lane.ALONE, "package_systemd"),
    ],
    "kubernetes": [
        Entry(Lane.CLUSTERS, "kubernetes --group features", limit_seconds=3600),
        Entry(Lane.CLUSTERS, "kubernetes --group installations", limit_seconds=3600),
        Entry(Lane.CLUSTERS, "kubernetes --group nodes", limit_seconds=3600),
        Entry(Lane.ALONE, "kubernetes --group load", limit_seconds=1800),
        Entry(Lane.ALONE, "kubernetes --group agent", limit_seconds=3600),
    ],
    "upgrade": [
        quick(Lane.CLUSTERS, "upgrade"),
        Entry(Lane.CLUSTERS, "upgrade_steps"),
        Entry(Lane.CLUSTERS, "admin_json"),
        Entry(Lane.CLUSTERS, "older_rules"),
        Entry(Lane.CLUSTERS, "older_operators"),
        Entry(Lane.CLUSTERS, "recorded_servers"),
        Entry(Lane.CLUSTERS, "rare_caller --last-release --pause 5", "rare_caller --last-release"),
        Entry(Lane.CLUSTERS, "egress --only neighbours"),
        Entry(Lane.CLUSTERS, "causes --only wrong-port --last-release web-1 cart-1 pay-2"),
        Entry(Lane.CLUSTERS, "causes --only wrong-port --last-release edge-1 cart-1"),
        Entry(Lane.CLUSTERS, "keys releases"),
        Entry(Lane.CLUSTERS, "one_queue --last-release"),
        Entry(Lane.CLUSTERS, "turnover kinds", limit_seconds=1800),
        Entry(Lane.CLUSTERS, "restarts last_release"),
        quick(Lane.CLUSTERS, "troubles last_release"),
    ],
    "docs": [
        Entry(Lane.OTHERS, "generated_pages"),
        Entry(Lane.OTHERS, "balancing"),
        Entry(Lane.ALONE, "start_path", limit_seconds=1200),
        Entry(Lane.ALONE, "guides", limit_seconds=1200),
    ],
    "benches": [
        Entry(Lane.ALONE, "instructions"),
    ],
    "random_operations": [
        Entry(Lane.ALONE, "random_operations", "random_operations --minutes 20 --seed 1 2 3 4 5"),
        Entry(Lane.ALONE, f"random_operations --life --jobs 5 --seed {TWENTY_SEEDS}",
              f"random_operations --life --jobs 5 --steps 60 --seed {TWENTY_SEEDS}", limit_seconds=10800),
        Entry(Lane.ALONE, "random_operations --life --story", limit_seconds=1800),
        Entry(Lane.ALONE, "random_operations --life --minutes 5", "random_operations --life --minutes 60", limit_seconds=1200),
    ],
    "bugs": [
        Entry(Lane.CLUSTERS, "store --bug stale-read"),
        Entry(Lane.CLUSTERS, "store --bug early-ack"),
        Entry(Lane.CLUSTERS, "crash_loop --bug early-ack --times 20"),
        Entry(Lane.CLUSTERS, "quorum --bug hints-as-writes"),
        Entry(Lane.CLUSTERS, "random_operations --bug wide-scope"),
        Entry(Lane.CLUSTERS, "random_operations --bug no-reserve"),
        Entry(Lane.CLUSTERS, "random_operations --life --bug forgets-bans"),
        Entry(Lane.CLUSTERS, "random_operations --life --bug loses-key"),
        Entry(Lane.CLUSTERS, "random_operations --life --minutes 2 --bug fills-disk"),
    ],
}

# Programs that are in no part, with the reason. A package stands for all of its modules.
NOT_TRIALS = {
    "dataplane.applications": "servers and clients for trials",
    "dataplane.judged_requests.python_apps": "applications for a trial",
    "dataplane.troubles.app": "an application for trials",
    "dataplane.troubles.bad_clients": "clients for trials",
    "dataplane.troubles.shared_app": "an application for trials",
    "harness.flaky_app": "an application for trials",
    "harness.releases": "builds the last release for trials",
    "harness.router": "the router of a test network",
    "harness.unit": "replaces systemctl in trials",
    "tools.kubernetes.app": "an application for trials",
    "tools.kubernetes.cluster": "a cluster for trials",
    "tools.kubernetes.nodes": "the nodes of that cluster",
    "tools.packages.packages": "builds the packages for their trials",
}
