"""Nothing readable goes to a strict member. A program sends a secret ten times a second, by address and by name, as HTTP and as TCP,
and this trial reads the wire.

    run.py secrets faults [--seed 1 2 3] [--jobs 3]
    run.py secrets release

faults    Sidecars on either side are killed, stopped, stalled, upgraded and cut off, in seeded order. About a minute for each seed.
release   The address of a member that stays away is closed until it is removed, also after the caller has restarted.

Needs root, iproute2, nftables and dnsmasq."""

import argparse
import contextlib
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from dataplane.stateful.site import AS_SIDECAR, CONFIG, Node, Site, machines, until
from harness.checks import check
from harness.needs import need_root, need_tools
from harness.processes import end, go_on, stop
from harness.programs import echo_binary
from harness.releases import last_release

SECRET = b"correct-horse-battery-staple"
APPLICATION, DATABASE, OPEN, SKIPPED = 8080, 6379, 9100, 9200
ALL_PROTOCOLS = 3
# Prints each kind of call that gets an answer. A call that hangs does not delay the next.
SENDER = f"""
import socket, sys, threading, time
def send(host, port, data):
    try:
        with socket.create_connection((host, port), timeout=5) as connection:
            connection.sendall(data)
            # A name leads to the application at any port, and that understands only HTTP.
            expected = b"HTTP/1.1 200" if port == {APPLICATION} else b"HTTP/1.1 400" if host.endswith(".mesh") else b"+OK"
            if connection.recv(100).startswith(expected):
                sys.stdout.write(f"{{host}}:{{port}}\\n")
    except OSError:
        pass
while True:
    for host in sys.argv[1:]:
        name = (f"[{{host}}]" if ":" in host else host).encode()
        request = b"GET / HTTP/1.1\\r\\nHost: %s:{APPLICATION}\\r\\nAuthorization: %s\\r\\n\\r\\n" % (name, {SECRET!r})
        for port, data in (({APPLICATION}, request), ({DATABASE}, b"*2\\r\\n$4\\r\\nAUTH\\r\\n${len(SECRET)}\\r\\n%s\\r\\n" % {SECRET!r})):
            threading.Thread(target=send, args=(host, port, data), daemon=True).start()
    time.sleep(0.1)
"""
DATABASE_SERVER = f"""
import socket, socketserver
class Handler(socketserver.BaseRequestHandler):
    def handle(self):
        if self.request.recv(100):
            self.request.sendall(b"+OK\\r\\n")
class Server(socketserver.ThreadingTCPServer):
    address_family, request_queue_size = socket.AF_INET6, 512
Server(("::", {DATABASE}), Handler).serve_forever()
"""


class Wire:
    """Notes when the secret passes the interface of a machine."""

    def __init__(self, node: Node) -> None:
        with node.host.inside():
            self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS))
            self.socket.bind(("wire", ALL_PROTOCOLS))
        self.socket.settimeout(0.2)
        self.packets, self.is_done, self.doing = 0, False, "the start"
        self.leaks: list[str] = []
        threading.Thread(target=self.read, daemon=True).start()

    def read(self) -> None:
        with self.socket:
            while not self.is_done:
                with contextlib.suppress(OSError):
                    packet = self.socket.recv(65536)
                    self.packets += 1
                    if SECRET in packet:
                        self.leaks.append(self.doing)


class Pair:
    """`edge` sends the secret to `db`. The server of the mesh is a third machine."""

    def __init__(self, site: Site, is_upgraded_later: bool) -> None:
        self.server, (self.db, self.edge) = site.web, site.servers
        self.current = (self.db.folder / "bin/outrigger").readlink()
        if is_upgraded_later:
            earlier = self.current.with_name("last")
            earlier.write_bytes(last_release().read_bytes())
            earlier.chmod(0o755)
            self.install(self.db, earlier.name)
        self.db.host.spawn([echo_binary(), "--listen", f"[::]:{APPLICATION}"], log=self.db.folder / "application.log")
        self.db.host.spawn([sys.executable, "-c", DATABASE_SERVER], log=self.db.folder / "database.log")
        self.server.set_up_sidecar("outrigger init --service servers")
        self.db.set_up_sidecar(f"{self.server.run('outrigger invite db')} --app 127.0.0.1:{APPLICATION}",
                               lambda text: text.replace("\nmtls:\n", f"\nmtls:\n  open_ports: [{OPEN}]\n"))
        self.edge.set_up_sidecar(self.server.run("outrigger invite edge"))
        self.server.run("outrigger intentions allow edge --to db --wait 40s")
        Site("db", APPLICATION, self.edge, []).resolve_mesh_names()
        until(lambda: self.db.address in self.edge.run("nft list ruleset"), "the address of db is captured")
        self.wire, self.hosts = Wire(self.edge), [*self.db.addresses, "db.mesh"]
        self.answers = self.edge.folder / "answers"
        self.edge.write("sender.py", SENDER)
        self.edge.host.spawn(self.edge.command(f"exec {sys.executable} -u {self.edge.data}/sender.py {' '.join(self.hosts)}"),
                             log=self.answers)
        self.until_all_work()

    def install(self, node: Node, name: str) -> None:
        (node.folder / "bin/outrigger").unlink()
        (node.folder / "bin/outrigger").symlink_to(self.current.with_name(name))

    def answered(self) -> Callable[[], set[str]]:
        """Returns a function that tells which kinds of calls have got an answer since now."""
        start = self.answers.stat().st_size
        return lambda: set(self.answers.read_bytes()[start:].decode().split())

    def until_all_work(self) -> None:
        answered = self.answered()
        wanted = {f"{host}:{port}" for host in self.hosts for port in (APPLICATION, DATABASE)}
        until(lambda: answered() >= wanted, "all kinds of calls are answered", lambda: wanted - answered())

    def restart(self, node: Node, how: signal.Signals, pause: float) -> None:
        end(node.sidecar, how)
        time.sleep(pause)
        node.start(f"{AS_SIDECAR} outrigger run")

    def stall(self, node: Node, pause: float) -> None:
        stop(node.sidecar)
        time.sleep(pause)
        go_on(node.sidecar)

    def upgrade(self, pause: float) -> None:
        self.install(self.db, self.current.name)
        self.restart(self.db, signal.SIGTERM, pause)

    @contextlib.contextmanager
    def cut(self, node: Node, match: str) -> Iterator[None]:
        chains = (f"chain {hook} {{ type filter hook {hook} priority -400; {side} wire {match} drop; }};"
                  for hook, side in (("prerouting", "iifname"), ("postrouting", "oifname")))
        node.run(f"nft 'table inet cut {{ {' '.join(chains)} }}'")
        yield
        node.run("nft delete table inet cut")


@contextlib.contextmanager
def pair(is_upgraded_later: bool = False) -> Iterator[Pair]:
    with machines("db", APPLICATION, 2) as site:
        made = Pair(site, is_upgraded_later)
        try:
            yield made
        finally:
            made.wire.is_done = True


def faults(seed: int) -> None:
    rng = random.Random(seed)
    with pair(is_upgraded_later=True) as two:
        def both_down(pause: float) -> None:
            end(two.db.sidecar, signal.SIGKILL)
            two.restart(two.edge, rng.choice([signal.SIGKILL, signal.SIGTERM]), 0)
            time.sleep(pause)
            two.db.start(f"{AS_SIDECAR} outrigger run")

        def partition(match: str, pause: float) -> None:
            with two.cut(rng.choice([two.db, two.edge]), match):
                time.sleep(pause)

        steps: dict[str, Callable[[float], None]] = {
            "db is killed": lambda pause: two.restart(two.db, signal.SIGKILL, pause),
            "db is stopped": lambda pause: two.restart(two.db, signal.SIGTERM, pause),
            "db stalls": lambda pause: two.stall(two.db, pause * 2),
            "edge is killed": lambda pause: two.restart(two.edge, signal.SIGKILL, pause / 4),
            "edge stalls": lambda pause: two.stall(two.edge, pause),
            "both are down": both_down,
            "the network is cut": lambda pause: partition("", pause),
            "gossip is cut": lambda pause: partition("meta l4proto { tcp, udp } th dport 7946", pause),
        }
        order = [*rng.sample(sorted(steps.items()), 4), ("db is upgraded", two.upgrade)]
        rng.shuffle(order)
        for name, step in order:
            pause = rng.uniform(0, 12)
            two.wire.doing = f"{name} for {pause:.1f} s"
            step(pause)
            # The next fault may come before this one is over.
            time.sleep(rng.uniform(0, 3))
        two.until_all_work()
        check(two.wire.packets > 1000 and not two.wire.leaks, f"seed {seed}: the secret is not among {two.wire.packets} packets",
              sorted(set(two.wire.leaks)))


def release() -> None:
    with pair() as two:
        db, edge = two.db, two.edge
        for port in (OPEN, SKIPPED):
            db.host.spawn([echo_binary(), "--listen", f"0.0.0.0:{port}"], log=db.folder / f"{port}.log")
        db.run(f"outrigger iptables apply -c {CONFIG} --uid outrigger --ipv6 --skip-inbound {SKIPPED}")
        until(lambda: f" {SKIPPED}" in edge.run("outrigger members -o json"), "the caller learns of a skipped port")
        end(db.sidecar, signal.SIGKILL)
        for port in (OPEN, SKIPPED):
            until(lambda: edge.host.ask(f"{db.address}:{port}", "/")[0] == 200, f"port {port} is reached while the sidecar is down")
        # Now it is like another machine that has got the address.
        db.run("outrigger iptables remove")
        answered = two.answered()
        two.restart(edge, signal.SIGKILL, 0)
        time.sleep(20)
        command = f"outrigger members remove db/{db.name}"
        until(lambda: command in " ".join(edge.tries("outrigger status").stdout.split()), "`status` names the command",
              lambda: edge.tries("outrigger status").stdout)
        check(not two.wire.leaks and not answered(), "the address stays closed after the caller has restarted", answered())
        two.server.run(f"{command} --yes")
        until(lambda: {f"{db.address}:{APPLICATION}", f"{db.address}:{DATABASE}"} <= answered(), "the address opens", answered)
        check(two.wire.leaks, "after the removal it is called like any other host, and this trial sees the secret")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=["faults", "release"])
    parser.add_argument("--seed", type=int, nargs="+", default=list(range(1, 51)))
    parser.add_argument("--jobs", type=int, default=3)
    options = parser.parse_args()
    need_root("create network namespaces and firewall rules")
    need_tools("ip", "unshare", "setpriv", "dnsmasq", "nft")
    if options.case == "release":
        release()
        return
    last_release()
    with ThreadPoolExecutor(options.jobs) as threads:
        runs = {seed: threads.submit(faults, seed) for seed in options.seed}
    failed = {seed: run.exception() for seed, run in runs.items() if run.exception()}
    check(not failed, f"all {len(runs)} seeds", failed)


if __name__ == "__main__":
    main()
