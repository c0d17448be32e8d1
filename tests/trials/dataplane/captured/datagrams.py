"""UDP and DNS tests of the trial `captured`: sidecars do not intercept them. Servers see the address of the client's machine,
and programs resolve names as usual, over UDP and TCP."""

import contextlib
import socket
import threading

from dataplane.captured.machines import APP, ECHO, LAN
from dataplane.transparent import host, serve
from dataplane.troubles.network import answer_to
from harness.checks import PATIENCE_SECONDS, check
from harness.needs import not_tried

NAME = "shop.lan"
DNS = 53


def family(address):
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def answer_datagrams(address, port, answer):
    """A UDP server in the current namespace until this process ends; `answer` creates the response from a datagram and
    its sender."""
    listener = socket.socket(family(address), socket.SOCK_DGRAM)
    listener.bind((address, port))

    def receive():
        while True:
            data, peer = listener.recvfrom(4096)
            listener.sendto(answer(data, peer), peer)

    threading.Thread(target=receive, daemon=True).start()


def udp_passes(machines):
    """Each response comes from the socket to which the datagram was sent."""
    for callee, callers in (("a", "a"), ("b", "ac"), ("c", "a")):
        for address in LAN[callee]:
            with machines[callee].inside():
                answer_datagrams(address, ECHO, lambda data, peer: data + repr(peer[:2]).encode())
            for caller in callers:
                with machines[caller].inside(), socket.socket(family(address), socket.SOCK_DGRAM) as client:
                    client.settimeout(PATIENCE_SECONDS)
                    client.connect((address, ECHO))
                    client.send(b"from ")
                    said, own = client.recv(4096).decode(), client.getsockname()[:2]
                    check(said == f"from {own}", f"UDP from {caller} to {address} comes from its sender", said)


class NameServer:
    """A DNS server with one address for all names, over UDP and TCP, which records its clients. Runs in the current
    namespace until this process ends."""

    def __init__(self, address, known):
        self.known = known
        self.callers = []
        answer_datagrams(address, DNS, self.answer)
        serve(address, DNS, self.talk)

    def answer(self, query, peer):
        self.callers.append(peer[0])
        return answer_to(query, self.known)

    def talk(self, connection, peer):
        """Over TCP, each message is preceded by its length."""
        with connection, contextlib.suppress(OSError):
            while length := connection.recv(2, socket.MSG_WAITALL):
                answer = self.answer(connection.recv(int.from_bytes(length), socket.MSG_WAITALL), peer)
                connection.sendall(len(answer).to_bytes(2) + answer)


def names_are_resolved(machines, folder):
    """Resolves names with a server on a machine without a sidecar, and with one next to a sidecar."""
    if machines["a"].run("unshare", "--mount", "true").returncode != 0:
        not_tried("namespaces", "programs that resolve names: mount namespaces are not available")
        return
    settings = folder / "resolv.conf"
    call = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', settings,
            "curl", "-fsS", "--noproxy", "*", "--max-time", "10", f"http://{NAME}:{APP}/"]
    for callee in "cb":
        for address, own in zip(LAN[callee], LAN["a"]):
            with machines[callee].inside():
                server = NameServer(address, LAN["b"][0])
            for transport, option in (("UDP", ""), ("TCP", "options use-vc\n")):
                settings.write_text(f"nameserver {address}\n{option}", encoding="ascii")
                server.callers.clear()
                done = machines["a"].run(*call)
                check(done.returncode == 0 and set(server.callers) == {own},
                      f"{NAME} is resolved over {transport} by {host(address)}, which sees the client {own}", (done.stderr, server.callers))
