"""A separate network for a scenario of the trial `troubles`: a loopback interface, a DNS server with a configurable delay, and a
NAT that loses connections. Everything is in namespaces of the process that calls `enter`; nothing outside changes.
Standard library only."""

import ctypes
import socket
import struct
import subprocess
import threading
from pathlib import Path

from harness.needs import Unmet, missing_root, missing_tools
from harness.testnet import LIBC

TOOLS = ("unshare", "ip", "mount", "nft")
CLONE_NEWNS, CLONE_NEWNET = 0x00020000, 0x40000000
TYPE_A = 1
TTL_SECONDS = 1
ESTABLISHED = "01"


def missing() -> Unmet | None:
    """Returns why such a network is not possible here; None if it is."""
    if unmet := missing_root("create namespaces") or missing_tools(*TOOLS):
        return unmet
    if subprocess.run(["unshare", "--net", "--mount", "true"], capture_output=True, check=False).returncode != 0:
        return Unmet("namespaces", "namespaces cannot be made here")
    return None


def enter() -> None:
    """Moves this process and its future children into a new network and mount namespace."""
    if LIBC.unshare(CLONE_NEWNS | CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "unshare")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def limit_tcp_buffers(size: int) -> None:
    """Sets the size to which the buffers of a TCP socket may grow. Call it only after `enter`."""
    for name in ("tcp_rmem", "tcp_wmem"):
        setting = Path("/proc/sys/net/ipv4", name)
        least, default, _ = setting.read_text(encoding="ascii").split()
        setting.write_text(f"{least} {default} {size}", encoding="ascii")


class DnsServer:
    """A DNS server that returns `address` for all names, the only one in the namespace. `delay` is in seconds; with
    None it does not respond."""

    def __init__(self, directory: Path) -> None:
        self.delay: float | None = 0
        self.address = "127.0.0.1"
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.1", 53))
        settings = directory / "resolv.conf"
        settings.write_text("nameserver 127.0.0.1\n", encoding="ascii")
        subprocess.run(["mount", "--bind", settings, "/etc/resolv.conf"], check=True)
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self) -> None:
        while True:
            query, peer = self.socket.recvfrom(4096)
            if self.delay is not None:
                answer = threading.Timer(self.delay, self.socket.sendto, (answer_to(query, self.address), peer))
                answer.daemon = True
                answer.start()


def answer_to(query: bytes, address: str) -> bytes:
    """Returns the RFC 1035 response to a query with one question: an address, or no records for other types."""
    # The name ends with an empty label, followed by type and class.
    question = query[12:query.index(b"\0", 12) + 5]
    is_known = struct.unpack("!H", question[-4:-2])[0] == TYPE_A
    head = query[:2] + struct.pack("!HHHHH", 0x8180, 1, int(is_known), 0, 0)
    record = struct.pack("!HHHIH4s", 0xC00C, TYPE_A, 1, TTL_SECONDS, 4, socket.inet_aton(address))
    return head + question + (record if is_known else b"")


def forget_connections(ports: list[int]) -> int:
    """Silently drops all packets of the existing connections to `ports`. Returns the number of connections."""
    wanted = {f"{port:04X}": port for port in ports}
    pairs = []
    for line in Path("/proc/net/tcp").read_text(encoding="ascii").splitlines()[1:]:
        _, local, remote, state = line.split()[:4]
        if state == ESTABLISHED and (port := wanted.get(remote.split(":")[1])):
            pairs.append(f"{int(local.split(':')[1], 16)} . {port}")
    if pairs:
        rules = f"""
            table ip nat_that_forgets
            delete table ip nat_that_forgets
            table ip nat_that_forgets {{
                set forgotten {{ type inet_service . inet_service; elements = {{ {", ".join(pairs)} }}; }}
                chain sent {{
                    type filter hook output priority 0;
                    tcp sport . tcp dport @forgotten drop
                    tcp dport . tcp sport @forgotten drop
                }}
            }}"""
        subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
    return len(pairs)


def lose_packets(port: int) -> None:
    """Silently drops all packets from and to `port`. Call it only after `enter`."""
    # On arrival, because the kernel tells the sender about a packet that it drops on the way out.
    rules = f"""
        table ip lost_{port} {{
            chain arrived {{
                type filter hook input priority 0;
                tcp dport {port} drop
                tcp sport {port} drop
            }}
        }}"""
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
