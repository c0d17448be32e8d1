"""A store with distant servers, and with servers that do not respond: three servers and a client with a round-trip time
of 150 ms and 10 Mbit/s per host. Needs root, iproute2 and /dev/net/tun.

    run.py slow_links           # many large values
    run.py slow_links --quick   # a few

The leader, a follower and the client write values of 512 KiB, one after the other and several concurrently, which must
not cause a change of the leader. Then, in a fast network, a leader that hangs and one that dies must be replaced, and
all requests made meanwhile must succeed. When all servers were killed and have restarted, the client must find its
store again. Servers that have only just joined must find a new leader, too.
The store has its default settings. Prints all durations; `--logs DIR` keeps the logs."""

import argparse
import concurrent.futures
import time

from harness import testnet
from harness.checks import check
from harness.cluster import Client, Cluster, History, Server
from harness.needs import skip
from harness.trial import Trial

SERVERS = 3
# Several, because each asks the servers in its own order.
NEWCOMERS = 3
DELAY_MS = 75  # one-way delay
MBIT = 10
LARGE = 512 * 1024
# Number of concurrent values that can be transferred within the timeout of a write.
AT_ONCE = 2
# Since the restart of the last server.
BACK_SECONDS = 30
DEFAULTS = {"heartbeat": None, "election_timeout": None}


class Asker:
    """Sends requests to one node, and measures them."""

    def __init__(self, history, node, number=0):
        self.client = Client(number, history)
        self.client.use(node)
        self.node = node
        self.written = 0

    def put(self, size=1):
        """Returns the duration of a write in seconds; None if it was not acknowledged."""
        self.written += 1
        begun = time.monotonic()
        revision = self.client.put(f"{self.node.name}/{self.client.number}", f"{self.written}".ljust(size, "x"))
        return None if revision is None else time.monotonic() - begun

    def get(self):
        begun = time.monotonic()
        found = self.client.get(f"{self.node.name}/{self.client.number}")
        return None if found is None else time.monotonic() - begun

    def said(self):
        return self.client.last_status


class Watcher(Server):
    """A sidecar without a replica."""

    def configuration(self):
        return {**super().configuration(), "store": self.store_client()}


def until_one_leads(cluster):
    """Waits until all nodes agree on the leader; a former leader may still consider itself one for a moment."""
    def agree():
        told = [server.raft() or {} for server in cluster.api]
        return all(one.get("leader") for one in told) and len({(one["leader"], one["term"]) for one in told}) == 1
    cluster.until(agree, "all servers are back", 20)


def term(cluster):
    return max((server.raft() or {}).get("term", 0) for server in cluster.running())


def times(all_seconds):
    return ", ".join(f"{seconds:.2f}" for seconds in all_seconds)


def large_values(cluster, askers, rounds):
    before = (cluster.leader(), term(cluster))
    for asker in askers:
        took = [asker.put(LARGE) for _ in range(rounds)]
        check(None not in took, f"{asker.node} writes {rounds} values of 512 KiB: {times(filter(None, took))} s", asker.said())
    with concurrent.futures.ThreadPoolExecutor(AT_ONCE) as pool:
        took = [one for _ in range(rounds) for one in pool.map(lambda asker: asker.put(LARGE), askers[:AT_ONCE])]
    check(None not in took, f"{AT_ONCE} concurrently: {times(filter(None, took))} s", [asker.said() for asker in askers])
    check((cluster.leader(), term(cluster)) == before, "no change of the leader", cluster.picture())


def replaced(cluster, askers, end, how):
    """Checks that the other nodes can write and read while the leader is unavailable."""
    leader = cluster.leader()
    rest = [asker for asker in askers if asker.node is not leader]
    for asker in rest:
        check(asker.put() is not None, f"{asker.node} writes", asker.said())
    end(leader)
    with concurrent.futures.ThreadPoolExecutor(len(rest)) as pool:
        took = list(pool.map(Asker.put, rest))
        read = list(pool.map(Asker.get, rest))
    check(None not in took, f"the leader {how}: writes in progress took {times(filter(None, took))} s",
          [asker.said() for asker in rest])
    check(None not in read, f"and reads after them {times(filter(None, read))} s", [asker.said() for asker in rest])
    return leader


def all_back(cluster, watcher):
    """Restarts all servers, after which no server knows the client."""
    for server in cluster.api:
        server.kill()
    time.sleep(8)  # until the client considers them dead
    for server in cluster.api:
        server.start()
    servers = [Asker(watcher.client.history, server, 9) for server in cluster.api]
    begun = time.monotonic()
    for asker in [*servers, watcher]:
        while asker.put() is None:
            if time.monotonic() - begun > BACK_SECONDS:
                check(False, f"{asker.node} writes within {BACK_SECONDS} s after all servers are back", asker.said())
            time.sleep(0.05)
        now = time.monotonic()
        if asker is servers[-1]:
            served = now
    check(True, f"all servers were killed: servers can write after {served - begun:.2f} s, the client {now - served:.2f} s later")


def newcomers(cluster, hosts, history):
    """A new server learns of the leader at once, but gets its log and the heartbeats only some seconds later."""
    until_one_leads(cluster)
    servers = [Server(cluster, f"new-{number}", host) for number, host in enumerate(hosts, 1)]
    for server in servers:
        cluster.nodes[server.name] = server
        server.start()
    for server in servers:
        server.until_ready()
    cluster.until(lambda: all((server.raft() or {}).get("leader") for server in servers), "new servers know the leader", 20)
    replaced(cluster, [Asker(history, server) for server in servers], lambda leader: leader.stop(), "hangs").go_on()


def main():
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--quick", action="store_true", help="fewer values")
    arguments.add_argument("--logs", help="directory to keep the logs")
    given = arguments.parse_args()
    if unmet := testnet.missing():
        skip(*unmet)
    with Trial(SERVERS + 1 + NEWCOMERS, seed=1, directory=given.logs) as trial, Cluster(trial, SERVERS, store=DEFAULTS) as cluster:
        watcher = cluster.nodes["watcher"] = Watcher(cluster, "watcher", trial.network.hosts[SERVERS])
        watcher.start().until_ready()
        check(watcher.raft()["role"] == "watcher", "the client has no replica", watcher.raft())
        history = History(cluster.directory / "asked.jsonl")
        askers = [Asker(history, node, number) for number, node in enumerate([*cluster.api, watcher])]
        cluster.until(lambda: all(asker.put() is not None for asker in askers), "all nodes can write", 20)
        trial.network.everywhere(delay_ms=DELAY_MS)
        trial.network.lines(mbit=MBIT)
        time.sleep(1)
        large_values(cluster, askers, 1 if given.quick else 10)
        trial.network.everywhere()
        trial.network.lines()
        for end, how in ((lambda leader: leader.stop(), "hangs"), (lambda leader: leader.kill(), "is killed")):
            gone = replaced(cluster, askers, end, how)
            if gone.is_running:
                gone.go_on()
            else:
                gone.start().until_ready()
            until_one_leads(cluster)
        all_back(cluster, askers[-1])
        newcomers(cluster, trial.network.hosts[-NEWCOMERS:], history)


if __name__ == "__main__":
    main()
