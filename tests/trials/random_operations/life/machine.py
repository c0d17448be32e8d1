"""One machine in the life of a mesh: its application, its certificates and its calls."""

import contextlib
import http.client
import json
import shutil
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

from harness import testnet
from harness.network_mesh import APP, OUTBOUND, NetworkMesh
from harness.programs import echo_binary
from random_operations.life.certificates import Certificate
from random_operations.life.clock import clean_up_after
from random_operations.members import JoinedMember, Release

CALL_SECONDS = 1.5


@dataclass(frozen=True)
class Reply:
    """The status is 0 without a response. `instance` is the label of the machine whose application has responded."""

    status: int
    instance: str | None
    text: str

    def __str__(self) -> str:
        return f"{self.status} from {self.instance}" if self.instance else f"{self.status} {self.text}"


class Machine(JoinedMember):
    def __init__(self, mesh: NetworkMesh, name: str, host: testnet.NetworkHost, service: str, release: Release,
                 is_server: bool, label: str) -> None:
        super().__init__(mesh, name, host, service, release, is_server, label)
        # Unlike the name, no other machine ever has it.
        self.label = label
        # Machines reach each other if they are on the same side.
        self.side = 0
        # Whether the trial has started the sidecar, and has not ended it since.
        self.is_on = False
        # Whether its host is free for another machine.
        self.is_scrapped = False
        # All that it was seen to have, by their files.
        self.certificates: dict[bytes, Certificate] = {}
        self.copying = threading.Lock()
        self.before_start: Callable[[Machine], None] = lambda _: None

    @property
    def responds(self) -> bool:
        return self.is_running and not self.is_stopped

    @property
    def removal_name(self) -> str:
        """For `members remove`, which does not guess if the name has had another machine."""
        return self.name if self.name == self.label else f"{self.name}@all"

    def start_application(self) -> None:
        echo = [echo_binary(), "--listen", APP, "--name", self.label, "--workers", 1]
        self.apps[self.host] = self.host.spawn(echo, log=self.directory / "app.log")

    def start(self) -> Self:
        self.before_start(self)
        self.is_on = True
        return super().start()

    def kill(self) -> None:
        was_running, self.is_on = self.is_running, False
        super().kill()
        if was_running:
            clean_up_after(self.child.pid)

    def take_snapshot(self) -> None:
        """Copies its disk at one moment, as a snapshot of its virtual machine does. It replaces the last one."""
        shutil.rmtree(self.directory / "snapshot", ignore_errors=True)
        self.stop()
        shutil.copytree(self.disk, self.directory / "snapshot", symlinks=True)
        self.go_on()

    def return_to_snapshot(self) -> None:
        with self.copying:
            shutil.rmtree(self.disk)
            (self.directory / "snapshot").rename(self.disk)

    def change_address(self, address: str) -> None:
        """The machine loses its old address, as with a new DHCP lease."""
        testnet.ip("-n", self.host.namespace, "addr", "flush", "dev", testnet.DEVICE)
        self.host.add_address(address)
        self.host.address = address
        self.choose_addresses()

    def leaf(self) -> Certificate:
        """The certificate on its disk now."""
        with self.copying:
            try:
                chain, key = self.read_certificate()
            except FileNotFoundError:
                # A renewal has just replaced the files.
                chain, key = self.read_certificate()
            if chain not in self.certificates:
                path = self.directory / f"{self}-{len(self.certificates) + 1}.crt"
                self.certificates[chain] = Certificate(path, chain, key)
            return self.certificates[chain]

    def read_certificate(self) -> tuple[bytes, bytes]:
        files = (self.disk / "identity/current").resolve()
        return (files / "tls.crt").read_bytes(), (files / "tls.key").read_bytes()

    def call(self, service: str, seconds: float = CALL_SECONDS) -> Reply:
        """Calls a service by its name, as the application would."""
        with contextlib.closing(self.host.http(OUTBOUND, seconds)) as connection:
            try:
                connection.request("GET", "/", headers={"host": service})
                response = connection.getresponse()
                text = response.read().decode("utf-8", "replace").strip()[:200]
            except (OSError, http.client.HTTPException) as error:
                return Reply(0, None, repr(error))
        return Reply(response.status, response.headers["x-instance"], text)

    def targets(self) -> set[str]:
        """The names of the members that it tells Prometheus to watch."""
        return {target["labels"]["node"] for target in self.get("/v1/members/targets") or []}

    def summary(self) -> str:
        """Its state and what its `status` complains about, in one line."""
        state = "paused" if self.responds != self.is_running else "running" if self.is_running else "off"
        status = (self.get("/v1/status") if self.responds else None) or {"conditions": []}
        # A sidecar that is still starting has no conditions.
        problems = [json.dumps(status)[:500]] if "conditions" not in status else [
            f"{one['name']}: {one['text'][:200]}" for one in status["conditions"] if one["severity"] != "note"]
        return "; ".join([f"{self.label} of {self.service} at {self.host} on side {self.side} is {state}", *problems])
