"""Watches the packets of all nodes: those between their pods, and those that leave them."""

import contextlib
import ctypes
import select
import socket
import struct
import sys
import threading
import time
from collections.abc import Iterator

from tools.kubernetes import nodes

SO_ATTACH_FILTER, SO_RCVBUFFORCE, SOL_PACKET, PACKET_STATISTICS = 26, 33, 263, 6
# A busy machine may not run the reader for seconds.
BUFFER_BYTES = 256 << 20
# Classic BPF: load the index of the interface, and drop the packet if that is 1. Loopback has the traffic of the control plane.
NOT_LOOPBACK = ((0x20, 0, 0, 0xFFFFF008), (0x15, 0, 1, 1), (0x06, 0, 0, 0), (0x06, 0, 0, 1 << 18))


@contextlib.contextmanager
def packets_with(text: bytes) -> Iterator[list[bytes]]:
    """Collects them, also on nodes that boot meanwhile. Ends the case if a packet was missed, since an empty list is a proof."""
    seen: list[bytes] = []
    taps: list[socket.socket] = []
    done = threading.Event()

    def watch(node: nodes.Node) -> None:
        taps.append(tap(node))

    def collect() -> None:
        while not done.is_set():
            for one in select.select(list(taps), [], [], 0.05)[0]:
                read(one, text, seen, seconds=0.05)

    for node in nodes.running():
        watch(node)
    nodes.ON_BOOT.append(watch)
    thread = threading.Thread(target=collect)
    thread.start()
    try:
        yield seen
    finally:
        nodes.ON_BOOT.remove(watch)
        done.set()
        thread.join()
        missed = 0
        for one in taps:
            with one:
                # On a busy machine, gossip alone leaves no pause.
                attach(one, ((0x06, 0, 0, 0),))
                read(one, text, seen, seconds=float("inf"))
                missed += struct.unpack("II", one.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))[1]
    if missed:
        sys.exit(f"the watcher on the wire has missed {missed} packets")


def tap(node: nodes.Node) -> socket.socket:
    one = node.packet_socket()
    one.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
    attach(one, NOT_LOOPBACK)
    one.setblocking(False)
    # Forgets what was dropped before the buffer grew.
    one.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8)
    return one


def attach(one: socket.socket, program: tuple[tuple[int, int, int, int], ...]) -> None:
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    one.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(program), ctypes.addressof(code)))


def read(one: socket.socket, text: bytes, seen: list[bytes], seconds: float) -> None:
    """Returns when no packet waits, or after that time."""
    deadline = time.monotonic() + seconds
    with contextlib.suppress(BlockingIOError):
        while time.monotonic() < deadline:
            if text in (packet := one.recv(1 << 17)):
                seen.append(packet)
