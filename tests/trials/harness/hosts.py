"""The host on which a trial starts processes and sends requests, and the free ports of its loopback interface."""

import contextlib
import http.client
import random
import socket
import subprocess
import urllib.request
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any


class Host:
    """This machine. A `testnet.NetworkHost` does the same in a network namespace."""

    address = "127.0.0.1"

    def http(self, address: str, timeout: float = 10) -> http.client.HTTPConnection:
        """Returns a connection from this host, which is not connected yet."""
        where, port = address.rsplit(":", 1)
        return http.client.HTTPConnection(where, int(port), timeout=timeout)

    def ask(self, address: str, path: str, method: str = "GET", headers: Mapping[str, str] | None = None,
            body: str | bytes | None = None, timeout: float = 10) -> tuple[int, str]:
        """Sends one HTTP/1.1 request on a new connection. Returns status and text; the status is 0 without a response."""
        with contextlib.closing(self.http(address, timeout)) as connection:
            try:
                connection.request(method, path, body=body, headers=headers or {})
                response = connection.getresponse()
                return response.status, response.read().decode("utf-8", "replace")
            except (OSError, http.client.HTTPException):
                return 0, ""

    def command(self, arguments: Sequence[object]) -> list[str]:
        """Returns a command that runs another one on this host."""
        return [str(argument) for argument in arguments]

    def spawn(self, arguments: Sequence[object], log: Path, **more: Any) -> subprocess.Popen[bytes]:
        """Starts a process, and appends its output to `log`."""
        with open(log, "ab") as file:
            return subprocess.Popen(self.command(arguments), stdin=subprocess.DEVNULL, stdout=file, stderr=file, **more)

    def run(self, *arguments: object, timeout: float | None = 30, **more: Any) -> subprocess.CompletedProcess[str]:
        """Runs a command until it exits."""
        return subprocess.run(self.command(arguments), capture_output=True, text=True, timeout=timeout, check=False, **more)


LOCAL = Host()
ask = LOCAL.ask
# Reserves ports between trials until this process ends, with abstract sockets, which leave no files.
CLAIMS: dict[int, socket.socket] = {}


def free_ports(count):
    """Returns unused ports that no other trial has reserved. They are below the ephemeral range, so no outgoing
    connection takes them, and apart from the default ports and those of the demo, which knows no reservations."""
    held = []
    while len(held) < count:
        port = random.choice((11_000, 16_000)) + random.randrange(4000)
        claim = socket.socket(socket.AF_UNIX)
        with contextlib.suppress(OSError):
            claim.bind(f"\0outrigger-port-{port}")
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams:
                datagrams.bind(("127.0.0.1", port))
            held.append(socket.create_server(("127.0.0.1", port)))
            CLAIMS[port] = claim
    ports = [taken.getsockname()[1] for taken in held]
    for taken in held:
        taken.close()
    return ports


def release_ports(ports: Iterable[int]) -> None:
    """Ends the reservation of ports from `free_ports`, for a trial that needs more than there are."""
    for port in ports:
        CLAIMS.pop(port).close()


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{port}" for port in free_ports(count)]


def instance(address):
    """Returns the `x-instance` of the application that responds through `address`."""
    with urllib.request.urlopen(f"http://{address}/", timeout=10) as response:
        return response.headers["x-instance"]
