"""Watches the packets of all nodes: those between their pods, and those that leave them."""

import contextlib
import ctypes
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator

from tools.kubernetes import nodes

SO_ATTACH_FILTER, SO_RCVBUFFORCE, SOL_PACKET, PACKET_STATISTICS = 26, 33, 263, 6
# A busy machine may not run the reader for seconds.
BUFFER_BYTES = 256 << 20
# Classic BPF: load the index of the interface, and drop the packet if that is 1. Loopback has the traffic of the control plane.
NOT_LOOPBACK = ((0x20, 0, 0, 0xFFFFF008), (0x15, 0, 1, 1), (0x06, 0, 0, 0), (0x06, 0, 0, 1 << 18))
# Reads a socket until its input ends, and prints the packets with a text. A thread would wait for the interpreter after each packet.
READER = """import contextlib, os, select, socket, sys
os.nice(-10)
one, text, seen, has_ended = socket.socket(fileno=int(sys.argv[1])), bytes.fromhex(sys.argv[2]), [], False
while not has_ended:
    has_ended = bool(select.select([sys.stdin], [], [], 0.05)[0])
    with contextlib.suppress(BlockingIOError):
        while True:
            if text in (packet := one.recv(1 << 17, socket.MSG_DONTWAIT)):
                seen.append(packet.hex())
print(*seen)"""


@contextlib.contextmanager
def packets_with(text: bytes) -> Iterator[list[bytes]]:
    """Collects them, also on nodes that boot meanwhile. The list is filled at the end. Ends the case if a packet was missed, since an
    empty list is a proof."""
    seen: list[bytes] = []
    readers: list[tuple[socket.socket, subprocess.Popen[str]]] = []

    def watch(node: nodes.Node) -> None:
        one = tap(node)
        command = [sys.executable, "-c", READER, str(one.fileno()), text.hex()]
        readers.append((one, subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, pass_fds=[one.fileno()])))

    for node in nodes.running():
        watch(node)
    nodes.ON_BOOT.append(watch)
    try:
        yield seen
    finally:
        nodes.ON_BOOT.remove(watch)
        missed = 0
        for one, reader in readers:
            with one:
                # On a busy machine, gossip alone leaves no pause.
                attach(one, ((0x06, 0, 0, 0),))
                seen.extend(map(bytes.fromhex, reader.communicate()[0].split()))
                missed += struct.unpack("II", one.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))[1]
    if missed or any(reader.returncode for _, reader in readers):
        sys.exit(f"the watcher on the wire has failed, or missed packets: {missed}")


def tap(node: nodes.Node) -> socket.socket:
    one = node.packet_socket()
    one.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
    attach(one, NOT_LOOPBACK)
    # Forgets what was dropped before the buffer grew.
    one.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8)
    return one


def attach(one: socket.socket, program: tuple[tuple[int, int, int, int], ...]) -> None:
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    one.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)))
