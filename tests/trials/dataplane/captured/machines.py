"""The machines of the trial `captured`: three in one network, each in its own network namespace, with servers, and the sidecars
of `a` and `b`. `c` has none."""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from dataplane.apps.clients import APPLICATIONS, Missing, python_with
from dataplane.transparent import UID, Namespace, echo, greet, host, name_caller, serve, sidecar
from harness.checks import check_quietly, wait_for
from harness.hosts import ask
from harness.needs import skip
from harness.processes import end
from harness.programs import echo_binary, outrigger, python_module

# One address for each IP version.
LAN = {name: (f"10.78.0.{number}", f"fd78::{number}") for number, name in enumerate("abc", 1)}
APP, OTHER, CLOSED = 8080, 8081, 9
GREETER, ECHO, WHO, TLS, REDIS, NAMED = 2525, 9999, 7777, 8443, 6379, 9100
REQUESTS, GRPC, CHAT = 8082, 50051, 8765
HELD = 9998
# User of the databases, which do not run as root and need a user with a name.
NOBODY = 65534
QUICK = "--quick" in sys.argv


@contextlib.contextmanager
def lan(addresses=LAN):
    """A namespace for each machine, and one with the bridge that connects them."""
    made = {}
    try:
        for name in ("switch", *addresses):
            made[name] = Namespace()
        switch = made.pop("switch")
        made["switch"] = switch
        commands = [(switch, ["link", "add", "bridge", "type", "bridge", "mcast_snooping", "0"]),
                    (switch, ["link", "set", "bridge", "up"])]
        for name, (v4, v6) in addresses.items():
            wire = ["ip", "link", "add", "wire", "netns", str(made[name].pid), "type", "veth",
                    "peer", "name", f"to-{name}", "netns", str(switch.pid)]
            if (done := subprocess.run(wire, capture_output=True, text=True, check=False)).returncode != 0:
                skip("namespaces", f"cannot connect the namespaces: {done.stderr.strip()}")
            commands += [(switch, ["link", "set", f"to-{name}", "master", "bridge", "up"]),
                         (made[name], ["link", "set", "lo", "up"]), (made[name], ["link", "set", "wire", "up"]),
                         (made[name], ["addr", "add", f"{v4}/24", "dev", "wire"]),
                         (made[name], ["addr", "add", f"{v6}/64", "dev", "wire", "nodad"])]
        for namespace, command in commands:
            done = namespace.run("ip", *command)
            if "bridge" in command and done.returncode != 0:
                skip("namespaces", f"cannot create a bridge: {done.stderr.strip()}")
            check_quietly(done.returncode == 0, f"ip {' '.join(command)}", done.stderr)
        yield made
    finally:
        for namespace in made.values():
            end(namespace.holder)


def certificates(folder):
    outrigger("ca", "init", "--dir", folder / "ca", "--trust-domain", "mesh.local")
    for name in "ab":
        outrigger("ca", "issue", name, "--dir", folder / "ca", "--node", name, "--out", folder / name)
    outrigger("ca", "issue", "tls", "--dir", folder / "ca", "--node", "tls", "--out", folder / "tls")
    for path in [folder, *folder.rglob("*")]:
        if folder / "ca" not in (path, *path.parents):
            os.chown(path, UID, UID)


def config(folder, name, port=APP):
    """The configuration of the sidecar of machine `name`, whose application listens on `port`."""
    files = {f"{part}_file": str(folder / name / file) for part, file in
             (("cert", "tls.crt"), ("key", "tls.key"), ("ca", "ca.crt"))}
    services = {other: {"endpoints": [f"{host(ip)}:15006" for ip in LAN[other]]} for other in "ab"}
    return {
        "version": 1,
        # Some HTTP servers respond to a line like `GET key`. So an application only gets such bytes if its protocol is
        # configured.
        "service": {"name": name, "address": f"127.0.0.1:{port}", "protocol": "tcp" if port == REDIS else "auto"},
        "workers": 2,
        "listeners": {"transparent": True, "inbound": {"address": "0.0.0.0:15006"},
                      "outbound": {"address": "127.0.0.1:15001"}},
        "routes": [{"match": {"hosts": [f"{other}.mesh"]}, "service": other} for other in "ab"],
        "services": services,
        "mtls": {"mode": "strict", "ca": files, "open_ports": [NAMED], "probes": ["/headers"]},
        "intentions": {"rules": [{"source": "*", "action": "allow"}]},
        "admin": {"address": "127.0.0.1:15000", "metrics_address": "127.0.0.1:15020"},
        "telemetry": {"access_log": {"enabled": True, "path": "stdout", "only": "all"}},
        "shutdown": {"grace": "0s", "drain_timeout": "10s"},
    }


def gossiping(folder, name, port):
    """The same, but the sidecars find each other only by gossip."""
    data = Path(tempfile.mkdtemp(prefix=f"mesh-{name}-", dir=folder))
    os.chown(data, UID, UID)
    mesh = {"node": name, "bind": f"{LAN[name][0]}:7946", "join": [f"{LAN['b'][0]}:7946"], "gossip_key": "5a" * 32,
            "profile": "lan", "data_dir": str(data)}
    return {**config(folder, name, port), "routes": [], "services": {}, "mesh": mesh}


@contextlib.contextmanager
def sidecars(machines, folder, flags, ports=(APP, APP), by_gossip=False):
    """The sidecars of `a` and `b`, with rules that redirect the traffic of these machines. Their applications listen on
    `ports`."""
    made = gossiping if by_gossip else config
    # The sidecar that the other one connects to starts first.
    with sidecar(machines["b"], made(folder, "b", ports[1])) as b, sidecar(machines["a"], made(folder, "a", ports[0])) as a:
        for end_ in (a, b):
            end_.iptables("apply", "-c", end_.sidecar.path, "--uid", str(UID), "--ipv6", *flags)
            if by_gossip:
                wait_for(lambda end_=end_: knows_both(end_), "the sidecars know each other")
        yield a, b


def knows_both(end_):
    with end_.namespace.inside():
        members = json.loads(ask(end_.sidecar.admin, "/v1/members")[1])["items"]
    return len([member for member in members if member["state"] == "alive"]) == 2


def start(children, command, user=None, **more):
    rights = {"user": user, "group": user, "extra_groups": []} if user else {}
    children.append(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **rights, **more))


def echo_back(connection, peer):
    """Ignores errors, because the test closes some connections."""
    with contextlib.suppress(OSError):
        echo(connection, peer)


@contextlib.contextmanager
def servers(namespace, folder, name):
    """Starts the servers of machine `name`, on loopback and on its other addresses."""
    children, listeners = [], []
    data = folder / f"data-{name}"
    data.mkdir()
    os.chown(data, NOBODY, NOBODY)
    os.chmod(data, 0o700)
    opened = [APP, OTHER, NAMED, TLS, REQUESTS]
    try:
        with namespace.inside():
            for port in (APP, OTHER, NAMED):
                start(children, [echo_binary(), "--listen", f"[::]:{port}",
                                 "--name", f"{name}-{port}"])
            for address in ("127.0.0.1", *LAN[name]):
                for port, talk in ((GREETER, greet), (ECHO, echo_back), (WHO, name_caller)):
                    listeners.append(serve(address, port, talk))
            # Listens on an address that other machines cannot reach.
            listeners.append(serve("127.0.0.1", HELD, echo_back))
            for version in ("-4", "-6"):
                start(children, ["openssl", "s_server", version, "-accept", str(TLS), "-www", "-quiet",
                                 "-cert", folder / "tls/tls.crt", "-key", folder / "tls/tls.key"])
            start(children, [sys.executable, "-I", "-S", APPLICATIONS / "odd_server.py", str(REQUESTS), "::"])
            for port, package, program in ((GRPC, "grpc", "grpc_server"), (CHAT, "websockets", "websocket_server")):
                with contextlib.suppress(Missing):
                    server = python_module(f"dataplane.applications.{program}", python=python_with(package))
                    start(children, [*server, str(port), "::"])
                    opened.append(port)
            if shutil.which("redis-server"):
                start(children, ["redis-server", "--port", str(REDIS), "--bind", "0.0.0.0", "::", "--save", "",
                                 "--protected-mode", "no", "--dir", data], user=NOBODY)
                opened.append(REDIS)
        yield lambda: wait_until_open(namespace, name, opened)
    finally:
        for listener in listeners:
            listener.close()
        for child in children:
            end(child, signal.SIGINT)


def wait_until_open(namespace, name, ports):
    def answers(port):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
            return True
        return False

    with namespace.inside():
        for port in ports:
            wait_for(lambda port=port: answers(port), f"port {port} of {name} is open")
