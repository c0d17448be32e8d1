"""The machines of one case of the trial `stateful`: their network, their sidecars and their programs."""

import contextlib
import functools
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

from dataplane.captured.machines import NOBODY, lan
from dataplane.transparent import UID, Namespace
from harness.checks import check, check_quietly, wait_for
from harness.processes import kill
from harness.programs import outrigger, outrigger_binary
from harness.testnet import NetworkHost
from tools.joining.machines import Machine

T = TypeVar("T")
DIRECT = "--direct" in sys.argv
CAPTURES_ALL = "--capture-all" in sys.argv
# Only a broken program reaches it.
PATIENCE = 40
# A host without a sidecar and without servers, and addresses that no host has.
OUTSIDER, ABSENT = ("10.78.0.200", "fd78::200"), ("10.78.0.201", "fd78::201")
CONFIG = "/etc/outrigger/outrigger.yaml"
# As in the systemd unit of a captured machine.
AS_SIDECAR = (f"setpriv --reuid {UID} --regid {UID} --clear-groups --no-new-privs --pdeathsig keep "
              "--inh-caps -all,+net_raw --ambient-caps -all,+net_raw --bounding-set -all,+net_raw")


class LanHost(NetworkHost):
    """A host on a bridge, which unlike the test network has IPv6, and reports absent neighbours."""

    def __init__(self, namespace: Namespace, address: str) -> None:
        super().__init__(None, 0, f"/proc/{namespace.pid}/ns/net")
        self.address = address


class Node(Machine):
    """A machine on which the programs of a case run as an ordinary user, in the directory `data`."""

    def __init__(self, name: str, namespace: Namespace, addresses: tuple[str, str], folder: Path) -> None:
        super().__init__(LanHost(namespace, addresses[0]), folder, folder / "outrigger")
        self.name, self.addresses = name, addresses
        self.data = self.folder / "data"
        self.data.mkdir()
        os.chown(self.data, NOBODY, NOBODY)
        # Debian finds `iptables` through these links.
        shutil.copytree("/etc/alternatives", self.etc / "alternatives", symlinks=True)
        (self.etc / "passwd").write_text(f"root:x:0:0::/root:/bin/sh\noutrigger:x:{UID}:{UID}::/:/bin/false\n"
                                         f"nobody:x:{NOBODY}:{NOBODY}::/:/bin/false\n")
        self.programs: dict[str, subprocess.Popen[bytes]] = {}

    def as_user(self, line: str) -> str:
        return f"cd {self.data} && setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups env HOME={self.data} {line}"

    def write(self, name: str, text: str) -> None:
        (self.data / name).write_text(text)
        os.chown(self.data / name, NOBODY, NOBODY)

    def says(self, line: str) -> str:
        """Runs a client, and returns its output with its errors."""
        done = self.tries(self.as_user(f"timeout {PATIENCE} {line}"))
        return str(done.stdout + done.stderr).strip()

    def launch(self, name: str, line: str) -> None:
        """Starts a server. Its own namespaces make sure that its children and its shared memory end with it."""
        script = shlex.quote(f"mount -t tmpfs tmpfs /dev/shm && {self.as_user(line)}; exit")
        command = self.command(f"exec unshare --pid --ipc --mount-proc --kill-child sh -c {script}")
        self.programs[name] = self.host.spawn(command, log=self.folder / f"{name}.log")

    def listens(self, port: int) -> bool:
        return bool(self.host.run("ss", "-Hltn", f"sport = {port}").stdout)

    def until_listens(self, port: int) -> None:
        wait_for(lambda: self.listens(port), f"{self.name} listens on port {port}", PATIENCE, pause=0.1)

    def crash(self, name: str, port: int) -> None:
        """Kills a server, but not its sidecar."""
        kill(self.programs.pop(name))
        wait_for(lambda: not self.listens(port), f"{name} of {self.name} has ended", PATIENCE)

    def power_off(self) -> None:
        self.run("ip link set wire down")
        self.host.end_all()

    def set_up_sidecar(self, line: str, edit: Callable[[str], str] = str) -> None:
        """Runs `init` or `join`, and then does what the systemd unit does."""
        self.run(f"install -d -o {UID} -g {UID} /etc/outrigger /var/lib/outrigger")
        self.run(f"{line} --node {self.name} --address {self.address} {'--capture' if has_capture_option() else ''}")
        if not has_capture_option():
            # So that the trial can run with a release before that option, with which it must fail.
            self.edit("listeners:\n", "listeners:\n  transparent: true\n")
        if CAPTURES_ALL:
            self.edit("capture: mesh", "capture: all")
        self.config.write_text(edit(self.config.read_text()))
        self.run(f"outrigger iptables apply -c {CONFIG} --uid outrigger --ipv6")
        self.host.spawn(self.command("exec outrigger iptables watch"), log=self.folder / "watch.log")
        self.start(f"{AS_SIDECAR} outrigger run")
        wait_for(self.is_ready, f"the sidecar of {self.name} is ready", PATIENCE, pause=0.1)


@functools.cache
def has_capture_option() -> bool:
    return "--capture" in outrigger("init", "--help")


class Site:
    """`web` runs the clients, and is the server of the mesh. The `servers` are the instances of one service."""

    def __init__(self, service: str, port: int, web: Node, servers: list[Node]) -> None:
        self.service, self.port, self.web, self.servers = service, port, web, servers
        self.failures: list[str] = []

    def start_mesh(self, *rules: tuple[str, str], edit: Callable[[str], str] = str) -> None:
        """Allows `web` to call the service. Further `rules` have a caller and a callee. `edit` changes the file of `web`."""
        if DIRECT:
            return
        self.web.set_up_sidecar("outrigger init --service web", edit)
        for server in self.servers:
            server.set_up_sidecar(f"{self.web.run(f'outrigger invite {self.service}')} --app 127.0.0.1:{self.port}")
        for node in (self.web, *self.servers):
            until(lambda: [member["state"] for member in node.document("members")["items"]].count("alive") > len(self.servers),
                  f"{node.name} knows all members")
        for caller, callee in (("web", self.service), *rules):
            self.web.run(f"outrigger intentions allow {caller} --to {callee} --wait {PATIENCE}s")

    def resolve_mesh_names(self) -> None:
        """Lets dnsmasq on `web` ask the sidecar for the names of the mesh."""
        if DIRECT:
            return
        (self.web.etc / "nsswitch.conf").write_text("hosts: files dns\n")
        self.web.host.spawn(["dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--no-resolv",
                             "--no-hosts", "--log-facility=-", "--listen-address=127.0.0.1", "--bind-interfaces",
                             "--server=/mesh/127.0.0.1#15053"], log=self.web.folder / "dnsmasq.log")
        self.web.until_listens(53)

    def expect(self, holds: object, what: str, detail: object = "") -> None:
        """Like `check`, but the case goes on after a failure."""
        print(f"ok: {what}" if holds else f"FAILED: {what}: {detail}", flush=True)
        if not holds:
            self.failures.append(what)

    def change_access(self, line: str, powered_off: Node | None) -> None:
        """A machine without power looks like one that is cut off and keeps its rules. The command must name it, and no other."""
        if powered_off is None:
            self.web.run(line)
            return
        done = self.web.tries(line)
        named = re.findall(r"^  (\S+): ", done.stderr, re.MULTILINE)
        check(done.returncode == 8 and named == [powered_off.name], f"`{line}` says that {powered_off.name} may lack it", done)

    def status_mends(self, caller: str, port: int, works: Callable[[], object], powered_off: Node | None = None) -> None:
        """Removes the rule that allows `caller`. `works` makes calls that need the rule, or looks at their result."""
        if DIRECT:
            return
        self.change_access(f"outrigger intentions rm {caller}/{self.service}", powered_off)
        until(lambda: not works(), f"without its rule, {caller} cannot call {self.service}")
        status = ""

        def command() -> re.Match[str] | None:
            nonlocal status
            works()
            status = self.web.tries("outrigger status --all").stdout
            problems = (" ".join(problem.split()) for problem in re.split(r"\n(?=\S)", status))
            commands = (re.search(rf"\b{port}\b.*`(outrigger intentions allow {caller} [^`]*)`", problem) for problem in problems)
            return next(filter(None, commands), None)

        found = until(command, f"`status --all` names {caller}, port {port} and a command", lambda: status)[1]
        self.expect(f"--only intentions/{caller}/{self.service}" in status, "`status --all` names the removed rule", status)
        self.change_access(found, powered_off)
        until(works, f"`{found}` mends it")
        check(True, f"`status --all` names {caller} and port {port}, and `{found}` mends it")


def until(condition: Callable[[], T | None], what: str, detail: Callable[[], object] = str, pause: float = 0.25) -> T:
    """Waits with pauses that suit a condition which starts processes."""
    value: T = wait_for(condition, what, PATIENCE, detail, pause)
    return value


@contextlib.contextmanager
def machines(service: str, port: int, count: int) -> Iterator[Site]:
    """Makes the machine `web`, and `count` machines for `service`, whose application listens on `port`."""
    print(f"--- {service}", flush=True)
    began = time.monotonic()
    names = ["web", *(f"{service}-{number}" for number in range(1, count + 1))]
    addresses = {name: (f"10.78.0.{number}", f"fd78::{number}") for number, name in enumerate(names, 1)}
    with tempfile.TemporaryDirectory(prefix="outrigger-") as place, lan(addresses) as namespaces:
        folder = Path(place)
        folder.chmod(0o755)
        # The user of sidecars may not be able to read the build directory.
        shutil.copy(outrigger_binary(), folder / "outrigger")
        for address in ([f"{OUTSIDER[0]}/24"], [f"{OUTSIDER[1]}/64", "nodad"]):
            done = namespaces["switch"].run("ip", "addr", "add", "dev", "bridge", *address)
            check_quietly(done.returncode == 0, "the bridge gets an address", done.stderr)
        nodes = [Node(name, namespaces[name], addresses[name], folder) for name in names]
        site = Site(service, port, nodes[0], nodes[1:])
        try:
            yield site
            check(not site.failures, f"all of this case, in {time.monotonic() - began:.0f} s", "; ".join(site.failures))
        except BaseException:
            for node in nodes:
                for log in sorted(node.folder.glob("*log")):
                    print(f"--- {node.name}: {log.name}", *log.read_text(errors="replace").splitlines()[-8:], sep="\n")
            raise
        finally:
            for node in nodes:
                node.host.end_all()
