"""Servers return from older copies of their directories, under load and without a command. Writes go on, and the histories of
the clients are linearizable. Needs root, iproute2 and /dev/net/tun.

    run.py disk_snapshots                              # all cases
    run.py disk_snapshots follower --times 20 --seed 7"""

import argparse
import json
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import testnet
from harness.checks import check, wait_for
from harness.cluster import SERVES_SECONDS, Cluster, Server
from harness.needs import skip
from harness.network_mesh import ADMIN, GOSSIP_PORT
from harness.sidecar import CHANGE, Config
from harness.trial import Trial
from mesh.store import LEAST_ANSWERED, VOTE_SECONDS, Run

CONDITION = "store-rolled-back"
NOTICED = "disk of the store went back in time"
# Until the other servers have heard a new mark, and have it on disk.
WITNESS_SECONDS = 2
# Longer than a server waits for the others if nothing speaks against its disk.
REFUSAL_SECONDS = 12


class Snapshot:
    """The directories of a server at one moment, as a snapshot of its virtual machine has them."""

    def __init__(self, server: Server) -> None:
        self.server, self.copy = server, server.directory / f"snapshot-{time.monotonic_ns()}"
        runs = server.is_running
        if runs:
            server.stop()
        for directory in self.directories():
            shutil.copytree(directory, self.copy / directory.name)
        if runs:
            server.go_on()

    def directories(self) -> list[Path]:
        return [self.server.directory / "data", self.server.store_directory]

    def restore(self) -> None:
        self.server.kill()
        for directory in self.directories():
            shutil.rmtree(directory)
            shutil.copytree(self.copy / directory.name, directory)


class Servers(Cluster):
    """The first `founders` create the store. A case starts the others."""

    def __init__(self, trial: Trial, size: int, founders: int) -> None:
        super().__init__(trial, size, store={"dead_after": "10s", "stable_after": "2s"})
        self.founders = self.api[:founders]
        settings: Config = {"store": {"bootstrap_expect": founders}}
        for server in self.api:
            server.settings = settings

    def seeds(self) -> list[str]:
        return [f"{server.host.address}:{GOSSIP_PORT}" for server in self.founders]

    def start(self) -> None:
        start(*self.founders)
        self.until_voters(self.founders)

    def until_voters(self, voters: list[Any]) -> None:
        names = {server.name for server in voters}
        self.until(lambda: all(nodes(server, "voters") == names for server in voters) and self.leader(), f"{voters} vote",
                   VOTE_SECONDS)


def nodes(server: Server, role: str) -> set[str]:
    return {one["node"] for one in (server.raft() or {}).get(role, [])}


def start(*servers: Server) -> None:
    for server in servers:
        server.start()
    for server in servers:
        server.until_ready()


def until_caught_up(run: Run, server: Server) -> None:
    """The caller knows of an entry that the disk of the server lacks."""
    others = [one for one in run.cluster.running() if one is not server]
    applied = max((one.raft() or {}).get("applied", 0) for one in others)

    def has_caught_up() -> bool:
        told = server.raft() or {}
        return told.get("applied", 0) >= applied and not told.get("away")

    run.cluster.until(has_caught_up, f"{server} catches up", VOTE_SECONDS)


def survive_another(run: Run, returned: Server) -> None:
    """Of three voters, the one that has returned is then needed for every write."""
    voters = nodes(returned, "voters")
    other = run.chance.choice([one for one in run.cluster.running() if one is not returned and one.name in voters])
    other.kill()
    run.until_progress([returned], f"  {other} is killed, and writes go on")
    run.own.use(returned)
    wait_for(lambda: run.own.put(f"{run.name}/own", f"99-{time.monotonic_ns()}"), "a write succeeds", SERVES_SECONDS)
    start(other)
    run.until_progress([other], f"  {other} serves again", SERVES_SECONDS)


def go_back(run: Run, times: int, choose: Callable[[], Server]) -> None:
    """Some snapshots are a fraction of a second old, and others are from before earlier rounds."""
    snapshots: list[Snapshot] = []
    for number in range(1, times + 1):
        server = choose()
        snapshots.append(Snapshot(server))
        run.hold(run.chance.choice([0.2, 1, 3]) * run.chance.uniform(0.5, 1))
        own = [one for one in snapshots if one.server is server]
        (own[-1] if run.chance.random() < 0.6 else run.chance.choice(own)).restore()
        run.hold(run.chance.uniform(0, 1))
        print(f"note: {server} returns, {number} of {times}", flush=True)
        start(server)
        until_caught_up(run, server)
        survive_another(run, server)


def follower(run: Run, times: int) -> None:
    go_back(run, times, lambda: run.chance.choice(run.cluster.followers(run.cluster.leader())))


def leader(run: Run, times: int) -> None:
    go_back(run, max(2, times // 5), run.cluster.leader)


def leader_dies(run: Run, times: int) -> None:
    """At some moment of the return. Writes may have to wait for it, but none is lost."""
    for _ in range(max(2, times // 5)):
        server = run.chance.choice(run.cluster.followers(run.cluster.leader()))
        snapshot = Snapshot(server)
        run.hold(WITNESS_SECONDS)
        snapshot.restore()
        old = run.cluster.leader()
        server.start()
        run.hold(run.chance.uniform(0, 1.5))
        old.kill()
        run.hold(run.chance.uniform(0, 5))
        start(old)
        run.until_served(f"{old} died while {server} returned")


def only_the_leader_has_it(run: Run, _: int) -> None:
    """The other two are a majority, and neither has a write that was acknowledged. All of them restart meanwhile."""
    cluster, own, key = run.cluster, run.own, f"{run.name}/own"
    old = cluster.leader()
    server, behind = cluster.followers(old)
    snapshot = Snapshot(server)
    run.hold(WITNESS_SECONDS)
    behind.kill()
    own.use(old)
    wait_for(lambda: own.put(key, "acknowledged"), f"{old} and {server} store a write", SERVES_SECONDS)
    old.kill()
    snapshot.restore()
    start(server, behind)
    cluster.until(lambda: CONDITION in server.conditions(), f"{server} reports {CONDITION}", SERVES_SECONDS)
    server.kill()
    start(server)
    end = time.monotonic() + REFUSAL_SECONDS
    while time.monotonic() < end and not (server.leads() or behind.leads()):
        time.sleep(0.2)
    check(time.monotonic() >= end, "the two elect nobody, also after a restart", cluster.picture())
    start(old)
    run.until_served(f"{old} is back")
    own.use(server)
    check(wait_for(lambda: own.get(key), "a read", SERVES_SECONDS)[0] == "acknowledged", "the write is there")
    cluster.until(lambda: CONDITION not in server.conditions(), f"{server} reports it no more", SERVES_SECONDS)


def restarts(run: Run, _: int) -> None:
    """Without a rollback, all three form a quorum, and so do any two."""
    cluster = run.cluster
    noticed = [server.log().count(NOTICED) for server in cluster.api]
    for absent in ([], [cluster.leader()]):
        for server in cluster.api:
            server.kill()
        present = [server for server in cluster.api if server not in absent]
        start(*present)
        run.until_progress(present, f"all were killed, and {present} form a quorum", SERVES_SECONDS)
        start(*absent)
        run.until_served()
    check(noticed == [server.log().count(NOTICED) for server in cluster.api], "no server takes a restart for a rollback")


def two_at_once(run: Run, _: int) -> None:
    servers = run.cluster.followers(run.cluster.leader())
    snapshots = [Snapshot(server) for server in servers]
    run.hold(WITNESS_SECONDS)
    for snapshot in snapshots:
        snapshot.restore()
    start(*servers)
    run.until_served(f"{servers} have returned")


def compacted(run: Run, _: int) -> None:
    """The leader no longer has the entries that follow the snapshot."""
    old = run.cluster.leader()
    server = run.cluster.followers(old)[0]
    snapshot, body = Snapshot(server), json.dumps({"key": "large", "value": "x" * 500_000})

    def is_purged() -> bool:
        old.host.ask(ADMIN, "/v1/kv", method="PUT", headers=CHANGE, body=body, timeout=10)
        return all((one.raft() or {}).get("snapshot") for one in run.cluster.api)

    wait_for(is_purged, "the servers compact their logs", 300, pause=0)
    run.hold(1)
    snapshot.restore()
    start(server)
    until_caught_up(run, server)
    check(server.raft()["snapshot"] > 0, "  from the state of the leader")
    survive_another(run, server)


def other_voters(run: Run, _: int) -> None:
    """A standby returns. Later it votes and returns from the same copy, and so does the voter that it has replaced."""
    cluster: Servers = run.cluster
    standby = cluster.api[3]
    start(standby)
    cluster.until(lambda: standby.name in nodes(standby, "standbys"), f"{standby} is a standby", VOTE_SECONDS)
    replaced = next(one for one in cluster.founders if not one.leads())
    as_standby, as_voter = Snapshot(standby), Snapshot(replaced)
    run.hold(WITNESS_SECONDS)
    as_standby.restore()
    start(standby)
    until_caught_up(run, standby)
    replaced.kill()
    cluster.until_voters(cluster.running())
    as_standby.restore()
    start(standby)
    until_caught_up(run, standby)
    survive_another(run, standby)
    as_voter.restore()
    start(replaced)
    until_caught_up(run, replaced)


def first_server(run: Run, _: int) -> None:
    """The snapshot is from when the store had one voter. By that disk it may lead alone, and it knows no other server."""
    cluster: Servers = run.cluster
    first, snapshot = cluster.api[0], Snapshot(cluster.api[0])
    start(*cluster.api[1:])
    cluster.until_voters(cluster.api)
    # The second time, gossip has given it up.
    for seconds in (0, 25):
        run.until_served()
        snapshot.restore()
        run.hold(seconds)
        cluster.leader()
        start(first)
        until_caught_up(run, first)
        cluster.until_voters(cluster.api)
        survive_another(run, first)


def unnoticed(run: Run, _: int) -> None:
    """The third server has not heard of the second since the snapshot. A write is lost then, `status` says so, and the servers agree again."""
    cluster, own, key = run.cluster, run.own, f"{run.name}/own"
    old = cluster.leader()
    server, behind = cluster.followers(old)
    run.clients.end()
    behind.kill()
    snapshot = Snapshot(server)

    def put(through: Server, value: str) -> bool:
        return through.host.ask(ADMIN, "/v1/kv", method="PUT", headers=CHANGE, body=json.dumps({"key": key, "value": value}),
                                timeout=10)[0] == 200

    wait_for(lambda: put(old, "lost"), f"{old} and {server} store a write", SERVES_SECONDS)
    run.hold(1)
    old.kill()
    snapshot.restore()
    start(server, behind)
    wait_for(lambda: put(server, "later"), "the other two go on", SERVES_SECONDS)
    start(old)
    own.use(old)
    cluster.until(lambda: list(old.store_directory.glob("raft.redb.epoch-*")), f"{old} keeps its log as a file", VOTE_SECONDS)
    cluster.until(lambda: (own.get(key, "eventual") or [None])[0] == "later", "  and gets that of the others", VOTE_SECONDS)
    cluster.until(lambda: "store-writes-lost" in old.conditions(), "  and names the loss", VOTE_SECONDS)
    cluster.until_voters(cluster.api)


# Each case with the number of servers, and of those that create the store.
CASES: dict[str, tuple[Callable[[Run, int], None], int, int]] = {
    case.__name__: (case, size, founders) for case, size, founders in [
        (follower, 3, 3), (leader, 3, 3), (leader_dies, 3, 3), (only_the_leader_has_it, 3, 3), (restarts, 3, 3),
        (two_at_once, 3, 3), (compacted, 3, 3), (other_voters, 4, 3), (first_server, 3, 1), (unnoticed, 3, 3)]}


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("cases", nargs="*", metavar="CASE", help=", ".join(CASES))
    options.add_argument("--times", type=int, default=20, help="how often a follower returns")
    options.add_argument("--seed", type=int, default=1)
    options.add_argument("--logs", metavar="DIR", help="directory to keep histories and logs; default: remove them")
    args = options.parse_args()
    if unknown := set(args.cases) - CASES.keys():
        options.error(f"no such case: {', '.join(unknown)}")
    if unmet := testnet.missing():
        skip(*unmet)
    with Trial(4, args.seed, args.logs) as trial:
        for name in args.cases or CASES:
            case, size, founders = CASES[name]
            print(f"-- {name}, seed {args.seed}", flush=True)
            with Servers(trial, size, founders) as cluster:
                run = Run(cluster, name, args.seed, is_quick=False)
                try:
                    cluster.until(lambda: run.history.counts["ok"] > LEAST_ANSWERED, "clients work", SERVES_SECONDS)
                    case(run, args.times)
                    run.finish()
                finally:
                    run.clients.over.set()
                    run.history.write()


if __name__ == "__main__":
    main()
