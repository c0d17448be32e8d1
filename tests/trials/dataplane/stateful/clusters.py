"""Cases of the trial `stateful` whose programs form a cluster, and learn or check the addresses of their peers."""

import contextlib
import io
import time

from dataplane.stateful.site import Node, machines, until
from harness.checks import check

REDIS, REDIS_BUS, SENTINEL = 6379, 16379, 26379
NATS, NATS_ROUTES = 4222, 6222
ETCD, ETCD_PEERS = 2379, 2380
REDIS_SERVER = "redis-server --protected-mode no --save '' --repl-diskless-sync-delay 0"
# Until Redis Cluster and Sentinel count a silent peer as dead.
DOWN_AFTER_MS = 3000
# Sentinel reads the list of replicas every 10 s, and reconfigures a server 8 s after it has found it.
SENTINEL_ACTS_WITHIN = 12


def redis_cluster() -> None:
    with machines("redis", REDIS, 3) as site:
        site.start_mesh(("redis", "redis"))
        web, addresses = site.web, [node.address for node in site.servers]
        server = (f"{REDIS_SERVER} --cluster-enabled yes --cluster-node-timeout {DOWN_AFTER_MS} "
                  "--appendonly yes --appendfsync always")
        # One key for each node.
        keys = "abc"

        def views() -> list[str]:
            return [web.says(f"redis-cli -h {address} cluster nodes") for address in addresses]

        def is_whole() -> bool:
            return (all(view.count(" connected") == 3 and "fail" not in view and all(f" {ip}:" in view for ip in addresses)
                        for view in views())
                    and all("cluster_state:ok" in web.says(f"redis-cli -h {address} cluster info") for address in addresses))

        for node in site.servers:
            node.launch("redis", server)
            node.until_listens(REDIS)
        said = web.says(f"redis-cli --cluster create {' '.join(f'{ip}:{REDIS}' for ip in addresses)} --cluster-yes")
        check("All 16384 slots covered" in said, "Redis Cluster forms", (said, views()))
        until(is_whole, "each node knows the addresses of the others", views)
        written = [web.says(f"redis-cli -c -h {addresses[0]} set {key} {key}") for key in keys]
        check(written == ["OK"] * 3, "a client follows its redirections", written)
        site.servers[1].crash("redis", REDIS)
        site.servers[1].launch("redis", server)
        until(is_whole, "a node that has restarted is back", views)
        read = [web.says(f"redis-cli -c -h {addresses[2]} get {key}") for key in keys]
        check(read == list(keys), "the cluster survives the restart of a node", read)
        site.status_mends("redis", REDIS_BUS, is_whole)


def sentinel() -> None:
    with machines("cache", REDIS, 3) as site:
        site.start_mesh(("cache", "cache"))
        web, (first, *replicas) = site.web, site.servers

        def ask(node: Node, question: str) -> str:
            return web.says(f"redis-cli -h {node.address} -p {SENTINEL} sentinel {question} main")

        def primary(node: Node) -> str:
            return ask(node, "get-master-addr-by-name").partition("\n")[0]

        def is_replicated(address: str, copies: int) -> bool:
            return web.says(f"redis-cli -h {address} <<< $'set key 1\\nwait {copies} 500'").split() == ["OK", str(copies)]

        for node in site.servers:
            node.launch("redis", REDIS_SERVER + ("" if node is first else f" --replicaof {first.address} {REDIS}"))
            node.until_listens(REDIS)
        until(lambda: is_replicated(first.address, 2), "a write reaches both replicas")
        for node in site.servers:
            node.write("sentinel.conf", f"sentinel monitor main {first.address} {REDIS} 2\n"
                                        f"sentinel down-after-milliseconds main {DOWN_AFTER_MS}\n"
                                        "sentinel failover-timeout main 5000\n")
            node.launch("sentinel", "redis-server sentinel.conf --sentinel")
        until(lambda: all(ask(node, "ckquorum").startswith("OK 3") for node in site.servers), "the sentinels find each other")
        time.sleep(SENTINEL_ACTS_WITHIN)
        state = web.says(f"redis-cli -h {first.address} info replication")
        check(is_replicated(first.address, 2) and all(primary(node) == first.address for node in site.servers)
              and all(f"ip={node.address}," in state for node in replicas), "Sentinel leaves a healthy primary alone", state)

        def is_failed_over() -> bool:
            address = primary(replicas[0])
            return address in (node.address for node in replicas) and is_replicated(address, 1)

        first.crash("redis", REDIS)
        until(is_failed_over, "a replica takes over", lambda: ask(replicas[0], "master"))
        check(True, "Sentinel fails over a dead primary")
        site.status_mends("web", SENTINEL, is_failed_over)


def delivered(web: Node, servers: list[Node], count: int, seconds: float) -> list[int]:
    """Publishes `count` messages at the first NATS server. Returns how many a subscriber at each of the others receives."""
    def until_line(stream: io.BufferedRWPair, start: bytes) -> None:
        while not (line := stream.readline()).startswith(start):
            if not line:
                raise ConnectionError("closed by the server")

    def send(stream: io.BufferedRWPair, commands: bytes) -> None:
        stream.write(commands + b"PING\r\n")
        stream.flush()
        until_line(stream, b"PONG")

    received = [0] * (len(servers) - 1)
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        streams = []
        for node in servers:
            connection = stack.enter_context(web.host.connect(f"{node.address}:{NATS}", seconds))
            streams.append(stack.enter_context(connection.makefile("rwb")))
            until_line(streams[-1], b"INFO")
            send(streams[-1], b'CONNECT {"verbose":false}\r\n' + (b"" if node is servers[0] else b"SUB news 1\r\n"))
        # Nothing tells a client when the other servers know of its subscription.
        time.sleep(seconds / 5)
        send(streams[0], b"PUB news 2\r\nhi\r\n" * count)
        for index, stream in enumerate(streams[1:]):
            while received[index] < count:
                until_line(stream, b"MSG")
                received[index] += 1
    return received


def nats() -> None:
    with machines("nats", NATS, 3) as site:
        site.start_mesh(("nats", "nats"))
        # The third server learns of the second from the first, which passes on the address that it sees.
        for node in site.servers:
            node.launch("nats", f"nats-server --cluster_name main --cluster nats://0.0.0.0:{NATS_ROUTES} "
                                f"--routes nats://{site.servers[0].address}:{NATS_ROUTES}")
            node.until_listens(NATS)
        order = site.servers[::-1]

        def is_connected() -> bool:
            return delivered(site.web, order, 1, 1) == [1, 1]

        until(is_connected, "a message reaches the subscribers at both other servers")
        received = delivered(site.web, order, 100, 5)
        check(received == [100, 100], "NATS delivers 100 of 100 messages to both", received)
        site.status_mends("nats", NATS_ROUTES, is_connected)


def etcd() -> None:
    with machines("etcd", ETCD, 3) as site:
        site.start_mesh(("etcd", "etcd"))
        # etcd compares the address of a peer with the one in its certificate.
        for node in site.servers:
            node.run(node.as_user("openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc "
                                  f"-subj /CN={node.name} -addext subjectAltName=IP:{node.address} "
                                  "-keyout peer.key -out peer.crt"))
        peers = {node.name: f"https://{node.address}:{ETCD_PEERS}" for node in site.servers}
        for node in site.servers:
            node.write("trusted.crt", "".join((peer.data / "peer.crt").read_text() for peer in site.servers))
            node.launch("etcd", f"etcd --name {node.name} --initial-cluster {','.join(map('='.join, peers.items()))} "
                                f"--listen-peer-urls {peers[node.name]} --initial-advertise-peer-urls {peers[node.name]} "
                                f"--listen-client-urls http://0.0.0.0:{ETCD} "
                                f"--advertise-client-urls http://{node.address}:{ETCD} "
                                "--peer-cert-file peer.crt --peer-key-file peer.key --peer-trusted-ca-file trusted.crt "
                                "--peer-client-cert-auth")

        def put(nodes: list[Node], seconds: int = 5) -> str:
            endpoints = ",".join(f"{node.address}:{ETCD}" for node in nodes)
            return site.web.says(f"etcdctl --endpoints {endpoints} --command-timeout {seconds}s put key value")

        def all_write(nodes: list[Node]) -> bool:
            return all(put([node], 1) == "OK" for node in nodes)

        until(lambda: all_write(site.servers), "each member writes", lambda: put(site.servers))
        check(True, "etcd with peer TLS has a quorum")
        dead, *alive = site.servers
        for what, end in (("member", lambda: dead.crash("etcd", ETCD)), ("machine", dead.power_off)):
            end()
            until(lambda: all_write(alive), "the other members have a leader")
            failed = [said for _ in range(30) if (said := put(site.servers)) != "OK"]
            site.expect(not failed, f"with a dead {what}, {len(failed)} of 30 `etcdctl put` fail", failed[:1])
        site.status_mends("etcd", ETCD_PEERS, lambda: all_write(alive), powered_off=dead)
