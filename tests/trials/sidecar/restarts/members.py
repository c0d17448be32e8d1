"""Members of a mesh on loopback for the trial `restarts`: default settings, mutual TLS and a store. Each runs as under
systemd, with a socket for notifications and optionally a store of file descriptors."""

import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from typing import Any, Self

from harness.checks import check
from harness.hosts import free_addresses
from harness.member import Member
from harness.mesh import Mesh
from harness.processes import end
from harness.programs import echo_binary, outrigger

PATIENCE_SECONDS = 60
# Moves the descriptors in the first argument to 3, 4, … and executes the other arguments.
PASS_SOCKETS = """
import json, os, sys
for target, source in enumerate(json.loads(sys.argv[1]), 3):
    os.dup2(source, target)
    os.close(source)
    os.set_blocking(target, True)
    os.environ.update(LISTEN_FDS=str(target - 2), LISTEN_PID=str(os.getpid()))
os.execv(sys.argv[2], sys.argv[2:])
"""


class SupervisedMember(Member):
    """`name` is SERVICE-NUMBER. The first member of the mesh is its seed, and the only server of the store."""

    def __init__(self, mesh: Mesh, name: str, wraps: bool = False, keeps_sockets: bool = False) -> None:
        seeds = mesh.seeds()[:1]
        super().__init__(mesh, name, name.split("-")[0], app_address=free_addresses(1)[0])
        self.wraps = wraps
        self.metrics_address = "none"
        self.command = [echo_binary(), "--listen", self.app_address, "--name", name]
        self.application: subprocess.Popen[bytes] | None = None
        self.stored: list[int] = []
        self.notifications = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notifications.bind(str(self.directory / "notify"))
        self.variables = {"NOTIFY_SOCKET": str(self.directory / "notify"), "FDSTORE": "64" if keeps_sockets else "0"}
        self.settings = {
            "workers": 2,
            "mesh": {"join": seeds, "route_by_name": True},
            "store": {"bind": self.store_address} if seeds else self.store_server(1),
            "telemetry": {"access_log": {"only": "errors"}},
        }

    def close(self) -> None:
        for child in filter(None, (self.child if self.has_started else None, self.application)):
            # Two signals end a sidecar and its command at once.
            child.send_signal(signal.SIGINT)
            end(child)

    def use_written_route(self) -> None:
        del self.settings["mesh"]["route_by_name"]
        self.settings["routes"] = [{"service": "shop"}]

    def spawn(self, command: list[object], **more: Any) -> subprocess.Popen[bytes]:
        wrapped = ["--", *self.command] if self.wraps else []
        return super().spawn([sys.executable, "-c", PASS_SOCKETS, json.dumps(self.stored), *command, *wrapped],
                             pass_fds=self.stored, **more)

    def start(self) -> Self:
        """Returns when the sidecar reports that it is ready."""
        super().start()
        self.notifications.settimeout(PATIENCE_SECONDS)
        # A sidecar that waits sends a message every few seconds.
        if not any(b"READY=1" in self.receive() for _ in range(15)):
            check(False, f"{self.name} becomes ready")
        return self

    def restart(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        code = end(self.child, seconds=PATIENCE_SECONDS)
        if code != (128 + signal.SIGTERM if self.wraps else 0):
            check(False, f"{self.name} ends in order (got {code})")
        self.notifications.setblocking(False)
        while self.receive():
            pass
        meanwhile()
        self.start()

    def receive(self) -> bytes:
        """Handles and returns the next notification; empty if the socket does not block and has none."""
        try:
            message, descriptors, _, _ = socket.recv_fds(self.notifications, 4096, 64)
        except BlockingIOError:
            return b""
        for descriptor in descriptors:
            # Above the numbers that they get in the next process.
            self.stored.append(fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, 100))
            os.close(descriptor)
        while b"FDSTOREREMOVE=1" in message and self.stored:
            os.close(self.stored.pop())
        return message

    def replace_application(self) -> str:
        """Kills the application after a drain, and starts it. Returns the output of the drain."""
        output = outrigger("drain", "--admin", self.admin)
        if self.application:
            end(self.application, signal.SIGKILL)
        self.application = subprocess.Popen(self.command, stdout=subprocess.DEVNULL)
        outrigger("drain", "--cancel", "--admin", self.admin)
        return output
