"""Transparent interception in two network namespaces: unmodified curl and raw clients connect to real addresses and
pass the sidecars of both sides, with rules that the sidecar's command applies and removes. Needs root, iproute2, curl,
and iptables or nft; changes nothing outside of the namespaces."""

import contextlib
import ctypes
import os
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from typing import Any

from harness.checks import check, wait_for
from harness.needs import need_root, need_tools, not_tried, skip
from harness.processes import end
from harness.programs import echo_binary, outrigger_binary
from harness.sidecar import Sidecar

UID = 1337
CLONE_NEWNET = 0x40000000
CLIENT, SERVER = ("10.77.0.1", "fd77::1"), ("10.77.0.2", "fd77::2")
NOBODY = "10.77.0.9"  # an unused address in the network
APP, SECOND_APP, RAW, GREETER, WHO, CLOSED = 8080, 8081, 9999, 2525, 5432, 9
GREETING = b"220 server.example.com ready\r\n"
# Start of a TLS ClientHello; the echo server accepts it.
NOT_HTTP = b"\x16\x03\x01\x00\x05hello"
WITHIN_SECONDS = 10
# By default a sidecar waits 100 ms for a client's first bytes, and then does not treat the connection as HTTP. On a busy
# machine curl can take longer, so the default is only used where the server sends first.
PATIENT = {"detect_timeout": f"{WITHIN_SECONDS}s"}


class Namespace:
    """A network namespace that exists as long as the process that holds it."""

    def __init__(self):
        self.holder = subprocess.Popen(["unshare", "--net", "sleep", "infinity"])
        wait_for(lambda: self.holder.poll() is not None or self.path_differs(), "a network namespace is created")
        if self.holder.poll() is not None:
            skip("namespaces", "cannot create a network namespace")

    @property
    def pid(self):
        return self.holder.pid

    def path_differs(self):
        return os.readlink(f"/proc/{self.pid}/ns/net") != os.readlink("/proc/self/ns/net")

    @contextlib.contextmanager
    def inside(self):
        """Sockets created and processes started inside belong to the namespace."""
        home = os.open("/proc/self/ns/net", os.O_RDONLY)
        away = os.open(f"/proc/{self.pid}/ns/net", os.O_RDONLY)
        try:
            enter(away)
            yield
        finally:
            enter(home)
            os.close(home)
            os.close(away)

    def run(self, *command, **more):
        with self.inside():
            return subprocess.run(command, capture_output=True, text=True, check=False, **more)


def enter(descriptor):
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(descriptor, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "setns")


@contextlib.contextmanager
def wired_namespaces():
    """Two connected namespaces, each with an IPv4 and an IPv6 address."""
    made = []
    try:
        for _ in range(2):
            made.append(Namespace())
        client, server = made
        wire = ["ip", "link", "add", "wire", "netns", str(client.pid), "type", "veth",
                "peer", "name", "wire", "netns", str(server.pid)]
        if (done := subprocess.run(wire, capture_output=True, text=True, check=False)).returncode != 0:
            skip("namespaces", f"cannot connect the namespaces: {done.stderr.strip()}")
        for namespace, (v4, v6) in ((client, CLIENT), (server, SERVER)):
            for command in (["link", "set", "lo", "up"], ["link", "set", "wire", "up"],
                            ["addr", "add", f"{v4}/24", "dev", "wire"],
                            ["addr", "add", f"{v6}/64", "dev", "wire", "nodad"]):
                done = namespace.run("ip", *command)
                check(done.returncode == 0, f"ip {' '.join(command)}", done.stderr)
        yield client, server
    finally:
        for namespace in made:
            end(namespace.holder)


def serve(address, port, talk):
    """A TCP server in the current namespace; `talk` handles each connection."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    listener = socket.create_server((address, port), family=family)

    def accept():
        while True:
            try:
                connection, peer = listener.accept()
            except OSError:
                return
            threading.Thread(target=talk, args=(connection, peer), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return listener


def echo(connection, _):
    with connection:
        while piece := connection.recv(65536):
            connection.sendall(piece)
        # The client has closed its side; this shows that the other direction still works.
        connection.sendall(b"<end>")


def greet(connection, _):
    with connection:
        connection.sendall(GREETING)
        connection.recv(64)


def name_caller(connection, peer):
    """Returns the client address, which some servers use for authentication."""
    with connection:
        connection.sendall(peer[0].removeprefix("::ffff:").encode())


@contextlib.contextmanager
def applications(server):
    """The servers in the server's namespace: two HTTP applications, and servers of other protocols that only listen on
    the machine's external addresses."""
    children, listeners = [], []
    try:
        with server.inside():
            for port in (APP, SECOND_APP):
                command = [echo_binary(), "--listen", f"[::]:{port}"]
                command += ["--name", f"app-{port}"]
                children.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
                check(children[-1].stdout.readline().startswith("listening"), f"an application is listening on {port}")
            for address in SERVER:
                listeners.append(serve(address, RAW, echo))
                listeners.append(serve(address, GREETER, greet))
            listeners.append(serve("127.0.0.1", WHO, name_caller))
            for address in SERVER:
                listeners.append(serve(address, WHO, name_caller))
        yield
    finally:
        for listener in listeners:
            listener.close()
        for child in children:
            end(child)


def config(routes, services, passthrough=True, address="127.0.0.1", port=APP):
    return {
        "version": 1,
        "service": {"name": "web", "address": f"{address}:{port}"},
        "workers": 2,
        "listeners": {
            "transparent": True,
            **PATIENT,
            "inbound": {"address": "0.0.0.0:15006", "passthrough": passthrough},
            "outbound": {"address": "127.0.0.1:15001", "passthrough": passthrough},
        },
        "routes": routes,
        "services": services,
        "mtls": {"mode": "disabled"},
        "admin": {"address": "127.0.0.1:15000", "metrics_address": "127.0.0.1:15020"},
        "shutdown": {"grace": "0s", "drain_timeout": "5s"},
    }


def client_config(passthrough=True):
    route = {"name": "web", "match": {"hosts": ["web.mesh"]}, "service": "web",
             "headers": {"response": {"set": {"x-by": "client-sidecar"}}}}
    return config([route], {"web": {"endpoints": [f"{SERVER[0]}:{APP}"]}}, passthrough)


def server_config(address="127.0.0.1"):
    # The service calls itself, and another application, by their external addresses.
    routes = [{"match": {"hosts": [f"{name}.mesh"]}, "service": name} for name in ("self", "neighbour")]
    services = {name: {"endpoints": [f"{host(ip)}:{port}" for ip in SERVER],
                       "load_balancer": {"policy": "round_robin"}}
                for name, port in (("self", APP), ("neighbour", SECOND_APP))}
    return config(routes, services, address=address)


class End:
    """One side: a namespace with its sidecar."""

    def __init__(self, namespace, sidecar):
        self.namespace, self.sidecar = namespace, sidecar

    def curl(self, *arguments):
        """Returns status, headers with lower-case names, and body for curl in this namespace; status 0 without a
        response."""
        done = self.namespace.run("curl", "-sS", "-i", "-g", "--noproxy", "*", "--max-time", str(WITHIN_SECONDS), *arguments)
        if done.returncode != 0:
            return 0, "", done.stderr
        head, _, body = done.stdout.partition("\n\n")  # text mode: line ends are one character
        return int(head.split()[1]), head.lower(), body

    def connect(self, address, port):
        with self.namespace.inside():
            return socket.create_connection((address, port), timeout=WITHIN_SECONDS)

    def count(self, name, **labels):
        """Returns the sum of all series of a metric with these labels."""
        with self.namespace.inside():
            text = self.sidecar.metrics()
        wanted = [f'{label}="{value}"' for label, value in labels.items()]
        return sum(float(line.split()[-1]) for line in text.splitlines()
                   if line.startswith(f"{name}{{") and all(pair in line for pair in wanted))

    def use(self, settings: dict[str, Any]) -> None:
        self.sidecar.write(settings)
        with self.namespace.inside():
            status, text = self.sidecar.reload()
        check(status == 200, "the sidecar reloads its configuration", text)

    def iptables(self, verb, *arguments):
        # Without the environment of the sidecar's user, because root applies the rules before the sidecar starts.
        done = self.namespace.run(outrigger_binary(), "iptables", verb, *arguments)
        check(done.returncode == 0, f"iptables {verb} {' '.join(map(str, arguments))}", done.stdout + done.stderr)
        return done.stdout, done.stderr

    def rules(self):
        """Returns all rules in the tables for redirection, without their counters."""
        texts = []
        for command in (["iptables-save", "-t", "nat"], ["ip6tables-save", "-t", "nat"], ["nft", "list", "ruleset"]):
            if shutil.which(command[0]):
                done = self.namespace.run(*command)
                lines = re.sub(r"counter packets \d+ bytes \d+", "counter", done.stdout).splitlines()
                texts += [line for line in lines if not line.startswith(("#", ":"))]
        return texts


@contextlib.contextmanager
def default_detection(*ends: End) -> Iterator[None]:
    """Inside, the sidecars wait for a client's first bytes only as long as by default."""
    for end_ in ends:
        settings = end_.sidecar.config
        end_.use({**settings, "listeners": {key: value for key, value in settings["listeners"].items() if key not in PATIENT}})
    yield
    for end_ in ends:
        end_.use(end_.sidecar.config)


class Counted:
    """Checks the increase of a metric."""

    def __init__(self, what, end_, name, least=1, **labels):
        self.what, self.end, self.name, self.least, self.labels = what, end_, name, least, labels

    def __enter__(self):
        self.before = self.end.count(self.name, **self.labels)

    def __exit__(self, kind, *_):
        if kind is None:
            # Counted when the response or the connection has ended, which the client may notice earlier.
            grown = wait_for(lambda: self.end.count(self.name, **self.labels) >= self.before + self.least,
                             f"{self.what}: {self.name}{self.labels} grows")
            check(grown, self.what)


def outbound_http(end_, service):
    return Counted(f"  through the client's sidecar, as service {service}", end_,
                   "outrigger_http_requests_total", direction="outbound", service=service)


def inbound_http(end_):
    return Counted("  through the server's sidecar", end_,
                   "outrigger_http_requests_total", direction="inbound", service="web")


def raw_through(end_, direction, result="ok"):
    return Counted(f"  forwarded as bytes, {direction}: {result}", end_,
                   "outrigger_passthrough_connections_total", direction=direction, result=result)


def host(address):
    return f"[{address}]" if ":" in address else address


def check_http(client, server):
    for address in (NOBODY, SERVER[0]):
        with outbound_http(client, "web"), inbound_http(server):
            status, head, body = client.curl("--resolve", f"web.mesh:80:{address}", "http://web.mesh/headers")
            check(status == 200, f"curl to web.mesh at {address} is routed by its host name", (status, body))
            check("x-by: client-sidecar" in head, "  the response has the route's header", head)
            check("x-request-id:" in body.lower(), "  the application receives a request ID", body)
    # Meanwhile, the sidecar at that address finds the port closed.
    with client.connect(SERVER[0], 80) as late:
        time.sleep(0.3)
        late.sendall(b"GET /headers HTTP/1.1\r\nhost: web.mesh\r\n\r\n")
        check(late.recv(12) == b"HTTP/1.1 200", "so is a request that comes a moment after its connection")
    for address in SERVER:
        with outbound_http(client, "passthrough"), inbound_http(server):
            status, head, body = client.curl(f"http://{host(address)}:{APP}/headers")
            check(status == 200 and "x-by" not in head, f"curl to {address}, which no route matches, arrives there", body)
        with outbound_http(client, "passthrough"), raw_through(server, "inbound"):
            status, head, _ = client.curl(f"http://{host(address)}:{SECOND_APP}/")
            check(status == 200 and f"x-instance: app-{SECOND_APP}" in head,
                  f"curl to another port of {address} reaches the server that listens there", head)
        with outbound_http(client, "passthrough"), inbound_http(server):
            status, _, _ = client.curl("--http2-prior-knowledge", f"http://{host(address)}:{APP}/")
            check(status == 200, f"HTTP/2 to {address} arrives")
    # A client that is silent for 10 ms gets a reset instead, so the sidecar is paused until the request has been sent.
    client.sidecar.stop()
    with client.connect(SERVER[0], CLOSED) as connection:
        connection.sendall(f"GET / HTTP/1.1\r\nHost: {SERVER[0]}:{CLOSED}\r\n\r\n".encode())
        client.sidecar.go_on()
        response = connection.recv(4096)
    check(response.startswith(b"HTTP/1.1 502 "), "a closed port results in 502", response)


def check_raw(client, server):
    for address in SERVER:
        with raw_through(client, "outbound"), raw_through(server, "inbound"), client.connect(address, RAW) as connection:
            connection.sendall(NOT_HTTP)
            check(connection.recv(64) == NOT_HTTP, f"bytes that are not HTTP reach {address} and come back")
            connection.shutdown(socket.SHUT_WR)
            rest = b"".join(iter(lambda: connection.recv(64), b""))
            check(rest == b"<end>", "  each direction can be closed separately", rest)
        with raw_through(client, "outbound"), raw_through(server, "inbound"):
            with client.connect(address, GREETER) as connection:
                check(connection.recv(64) == GREETING, f"a server that sends first works at {address}")
        # Silence on the application's port as well, because the server may wait for the client.
        with raw_through(client, "outbound"), Counted("  to the application as bytes", server,
                                                      "outrigger_tcp_connections", direction="inbound"):
            silent = client.connect(address, APP)
        silent.close()
        wait_for(lambda: server.count("outrigger_tcp_connections", direction="inbound") == 0, "the sidecar closes it")
    # The inbound listener accepts the connection before it knows that the port is closed; its reset must reach the
    # client.
    with raw_through(server, "inbound", "refused"):
        try:
            with client.connect(SERVER[0], CLOSED) as connection:
                got = connection.recv(64)
            check(False, "a closed port does not look like an open connection", got)
        except ConnectionResetError:
            check(True, "a closed port results in a reset")
    big = os.urandom(5_000_000)
    with raw_through(client, "outbound"), raw_through(server, "inbound"), client.connect(SERVER[1], RAW) as connection:
        threading.Thread(target=lambda: (connection.sendall(NOT_HTTP + big), connection.shutdown(socket.SHUT_WR)),
                         daemon=True).start()
        back = b"".join(iter(lambda: connection.recv(1 << 16), b""))
        check(back == NOT_HTTP + big + b"<end>", "5 MB are echoed completely", len(back))


def check_self(server):
    for _ in range(2):  # one endpoint of each IP version
        with outbound_http(server, "self"), inbound_http(server):
            status, _, body = server.curl("--resolve", f"self.mesh:80:{NOBODY}", "http://self.mesh/headers")
            check(status == 200, "a service that calls itself uses its own inbound listener", (status, body))
        # Bytes, because the connection may come from the pool.
        with outbound_http(server, "neighbour"), Counted("  by the inbound listener", server, "outrigger_passthrough_bytes_total",
                                                         direction="inbound", side="sent"):
            status, head, _ = server.curl("--resolve", f"neighbour.mesh:80:{NOBODY}", "http://neighbour.mesh/")
            check(status == 200 and f"x-instance: app-{SECOND_APP}" in head,
                  "the sidecar can reach another port of its machine", (status, head))
    held = server.count("outrigger_passthrough_connections", direction="inbound")
    check(held <= 4, "  and no connection loops", held)
    before = server.count("outrigger_http_requests_total", direction="outbound")
    status, _, _ = server.curl(f"http://127.0.0.1:{APP}/")
    check(status == 200 and server.count("outrigger_http_requests_total", direction="outbound") == before,
          "connections to loopback are not redirected")


def check_callers(client, server, ports, seen):
    """Servers that trust local clients by their address must not trust remote clients because of the sidecar."""
    for stranger, address in zip(CLIENT, SERVER):
        with client.connect(address, WHO) as connection:
            caller = b"".join(iter(lambda: connection.recv(64), b"")).decode()
        check(caller == seen(stranger, address), f"{ports}: a connection to {address}:{WHO} comes from {caller}")


def check_no_loop(client, server):
    """Connections to the listeners themselves are not redirected, and never forwarded to the original destination."""
    with outbound_http(client, "web"), inbound_http(server):
        status, _, _ = client.curl("-H", "Host: web.mesh", "http://127.0.0.1:15001/")
        check(status == 200, "the outbound listener accepts direct connections")
    with Counted("  counted by the client's sidecar", client, "outrigger_http_requests_total"):
        status, _, _ = client.curl("-H", "Host: unknown.mesh", "http://127.0.0.1:15001/")
        check(status == 404, "  and rejects requests without a matching route", status)
    with inbound_http(server):
        status, _, _ = client.curl(f"http://{SERVER[0]}:15006/")
        check(status == 200, "the inbound listener accepts direct connections")
    totals = [end_.count("outrigger_passthrough_connections_total") for end_ in (client, server)]
    for end_, address, port in ((client, "127.0.0.1", 15001), (client, "::1", 15001), (client, SERVER[0], 15006),
                                (client, SERVER[1], 15006), (server, SERVER[0], 15006), (server, SERVER[0], 15001)):
        with contextlib.suppress(OSError), end_.connect(address, port) as connection:
            connection.sendall(NOT_HTTP)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(4096):
                pass
    check(totals == [end_.count("outrigger_passthrough_connections_total") for end_ in (client, server)],
          "other bytes sent to a listener itself are not forwarded")


def check_forbidden(client):
    """A client's sidecar with `passthrough: false`."""
    status, head, _ = client.curl(f"http://{SERVER[0]}:{APP}/")
    check(status == 404 and "x-outrigger-flag: no_route" in head, "passthrough: false responds with 404", (status, head))
    with raw_through(client, "outbound", "forbidden"), client.connect(SERVER[0], RAW) as connection:
        connection.sendall(NOT_HTTP)
        try:
            got = connection.recv(64)
        except ConnectionResetError:
            got = b""
        check(got == b"", "  and closes connections that are not HTTP", got)
    status, _, _ = client.curl("--resolve", f"web.mesh:80:{NOBODY}", "http://web.mesh/")
    check(status == 200, "  but services still work", status)


def check_application_beside_loopback(client, server):
    """A sidecar that connects to its application by the machine's address must not be redirected to itself."""
    print("-- an application with the machine's address")
    for address in SERVER:
        with inbound_http(server):
            status, head, _ = client.curl(f"http://{host(address)}:{APP}/")
            check(status == 200 and f"x-instance: app-{APP}" in head, f"curl to {address} reaches it", (status, head))
    open_ = server.count("outrigger_downstream_connections", direction="inbound")
    check(open_ <= 4, "  and no connection loops", open_)
    status, _, _ = server.curl("--resolve", f"self.mesh:80:{NOBODY}", "http://self.mesh/")
    check(status == 200, "the application can call itself", status)


def check_direct(client, server, when):
    counts = [end_.count("outrigger_http_requests_total") for end_ in (client, server)]
    for address in SERVER:
        status, head, _ = client.curl(f"http://{host(address)}:{APP}/")
        check(status == 200 and f"x-instance: app-{APP}" in head, f"{when}, curl reaches {address} directly", head)
    check(counts == [end_.count("outrigger_http_requests_total") for end_ in (client, server)],
          "  and does not pass the sidecar")


@contextlib.contextmanager
def sidecar(namespace, settings):
    with namespace.inside():
        running = Sidecar(settings, user=UID)
        running.__enter__()
    try:
        yield End(namespace, running)
    except BaseException:
        running.give_up()
        raise
    with namespace.inside():
        running.__exit__(None, None, None)


def tools():
    """Returns the tools of this machine that can create rules, after testing each."""
    found = []
    if shutil.which("nft"):
        found.append(("nft", ["--nft"], ["nft", "list", "tables"]))
    if shutil.which("iptables-restore") and shutil.which("ip6tables-restore"):
        found.append(("iptables", ["--no-nft"], ["iptables", "-t", "nat", "-L"]))
    return found


def check_tool(name, flags, client, server):
    print(f"-- {name}")
    check_direct(client, server, "before the rules")
    for end_ in (client, server):
        said, warned = end_.iptables("apply", "-c", end_.sidecar.path, "--uid", str(UID), "--ipv6", *flags)
        check("IPv4 and IPv6" in said and warned == "", "  both IP versions are redirected", said + warned)
    once = client.rules()
    client.iptables("apply", "-c", client.sidecar.path, "--uid", str(UID), *flags)
    check(client.rules() == once, "applying twice has the same result", client.rules())
    with default_detection(client, server):
        check_callers(client, server, "the application's port redirected", lambda stranger, _: stranger)
        server.iptables("apply", "-c", server.sidecar.path, "--uid", str(UID), "--inbound-ports", "all", *flags)
        check_callers(client, server, "all ports redirected", lambda _, address: address)
        check_raw(client, server)
    check_http(client, server)
    check_self(server)
    check_no_loop(client, server)
    for end_ in (client, server):
        said, _ = end_.iptables("remove", *flags)
        check(said == "removed\n", "  the rules are gone", said)
        said, _ = end_.iptables("remove", *flags)
        check(said == "nothing to remove\n", "removing without rules succeeds", said)
    check_direct(client, server, "after the rules")


def check_printed(namespace):
    """The tools accept the printed rules."""
    printed = namespace.run(outrigger_binary(), "iptables", "print", "--no-ipv6").stdout
    if shutil.which("iptables-restore"):
        done = namespace.run("iptables-restore", "--test", "--noflush", input=printed)
        check(done.returncode == 0, "iptables-restore --test accepts the printed rules", done.stderr)
    if shutil.which("nft"):
        printed = namespace.run(outrigger_binary(), "iptables", "print", "--nft").stdout
        done = namespace.run("nft", "--check", "--file", "-", input=printed)
        check(done.returncode == 0, "nft --check accepts the printed rules", done.stderr)


def main():
    need_root("create network namespaces and firewall rules")
    need_tools("ip", "unshare", "curl")
    found = tools()
    if not found:
        skip("nft", "not installed: iptables, nft")
    if not os.path.exists("/proc/net/if_inet6"):
        skip("ipv6", "this kernel does not support IPv6")
    with wired_namespaces() as (near, far), applications(far):
        usable = [tool for tool in found if near.run(*tool[2]).returncode == 0]
        for name, _, _ in [tool for tool in found if tool not in usable]:
            not_tried(name, f"{name} does not work in a network namespace")
        if not usable:
            skip("nft", "neither iptables nor nft works in a network namespace")
        check_printed(near)
        for name, flags, _ in usable:
            # New connections, because pooled ones would still follow the old rules.
            with sidecar(near, client_config()) as client, sidecar(far, server_config()) as server:
                check_tool(name, flags, client, server)
            # Stopping the sidecars closes the last connections, for which some rules had to remain.
            for end_ in (End(near, None), End(far, None)):
                end_.iptables("remove", *flags)
                left = [line for line in end_.rules() if "utrigger" in line.lower()]
                check(left == [], "no rules are left", left)
        name, flags, _ = usable[0]
        with sidecar(near, client_config(passthrough=False)) as client:
            client.iptables("apply", "-c", client.sidecar.path, "--uid", str(UID), *flags)
            check_forbidden(client)
            client.iptables("remove", *flags)
        with sidecar(far, server_config(SERVER[0])) as server:
            server.iptables("apply", "-c", server.sidecar.path, "--uid", str(UID), *flags)
            check_application_beside_loopback(End(near, None), server)
            server.iptables("remove", *flags)
        with sidecar(far, config([], {}, port=WHO)) as server, default_detection(server):
            server.iptables("apply", "-c", server.sidecar.path, "--uid", str(UID), *flags)
            # One application on loopback, for clients of both IP versions.
            check_callers(End(near, None), server, "the application itself", lambda *_: SERVER[0])


if __name__ == "__main__":
    main()
