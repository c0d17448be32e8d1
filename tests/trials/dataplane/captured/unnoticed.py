"""What a program could notice of its sidecars: the addresses that servers see, how `connect()` fails, waits and limits."""

import contextlib
import errno
import json
import os
import resource
import select
import signal
import socket
import ssl
import struct
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from dataplane.captured.machines import LAN, QUICK, gossiping, knows_both
from dataplane.transparent import GREETING, UID, End, Namespace, config, greet, host, serve
from harness.checks import check, check_quietly, wait_for
from harness.hosts import ask
from harness.programs import outrigger, outrigger_binary
from harness.sidecar import Config, Sidecar

Machines = dict[str, Namespace]
WEB, LOCAL_WEB, MOVED_WEB, WHO, COUNTED, GREETER, SETTINGS_FIRST, MANY, CLOSED = range(6001, 6010)
SECOND = ("10.78.0.11", "fd78::11")  # more addresses of `a`
FLOATING = ("10.78.0.50", "fd78::50")
LATER, HIDDEN, ELSEWHERE = "10.78.0.51", "10.78.0.52", "10.78.0.53"
ABSENT = "10.78.0.99"
REQUEST = b"GET / HTTP/1.1\r\nHost: elsewhere\r\nConnection: close\r\n\r\n"
SETTINGS = b"\0\0\0\x04\0\0\0\0\0"
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + SETTINGS
CAPABILITY = ["--inh-caps", "+net_raw", "--ambient-caps", "+net_raw"]


def addresses(connection: socket.socket, peer: tuple[str, int]) -> bytes:
    return f"{peer[0]} to {connection.getsockname()[0]}".replace("::ffff:", "").encode()


def who(connection: socket.socket, peer: tuple[str, int]) -> None:
    with connection:
        connection.sendall(addresses(connection, peer))


def web(connection: socket.socket, peer: tuple[str, int]) -> None:
    """Keeps its connections open, so that a sidecar could give them to another caller."""
    body = addresses(connection, peer)
    with connection, contextlib.suppress(OSError):
        while connection.recv(4096):
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))


def settings_first(connection: socket.socket, _: object) -> None:
    with connection, contextlib.suppress(OSError):
        connection.sendall(SETTINGS)
        while connection.recv(4096):
            pass


@contextlib.contextmanager
def listening(namespace: Namespace) -> Iterator[None]:
    with contextlib.ExitStack() as listeners:
        with namespace.inside():
            for port, talk in ((WEB, web), (MOVED_WEB, web), (WHO, who), (GREETER, greet), (SETTINGS_FIRST, settings_first)):
                for address in ("0.0.0.0", "::"):
                    listeners.enter_context(serve(address, port, talk))
            listeners.enter_context(serve("127.0.0.1", LOCAL_WEB, web))
        yield


class Launched(Sidecar):
    """Its launcher changes the user, and so can let it keep a capability."""

    def spawn(self, command: list[object], **_: Any) -> subprocess.Popen[bytes]:
        return super().spawn(command)


class Site:
    """The machines, and how to run sidecars on them."""

    def __init__(self, machines: Machines, folder: Path, flags: list[str]) -> None:
        self.machines, self.folder, self.flags = machines, folder, flags

    def settings(self, name: str, port: int, **listeners: Any) -> Config:
        settings = gossiping(self.folder, name, port)
        settings["listeners"].update(listeners)
        settings["mesh"]["route_by_name"] = True
        return settings

    @contextlib.contextmanager
    def sidecar(self, name: str, settings: Config, rights: list[str]) -> Iterator[End]:
        namespace = self.machines[name]
        launcher = ["setpriv", "--reuid", UID, "--regid", UID, "--clear-groups", *rights]
        running = Launched(settings, user=UID, launcher=launcher)
        with namespace.inside():
            running.__enter__()
        try:
            yield End(namespace, running)
        except BaseException:
            running.give_up()
            raise
        with namespace.inside():
            running.__exit__(None, None, None)

    def apply(self, end: End) -> None:
        _, warned = end.iptables("apply", "-c", end.sidecar.path, "--uid", str(UID), "--ipv6", *self.flags)
        check_quietly("preserve_source" not in warned, "all rules are applied", warned)

    @contextlib.contextmanager
    def pair(self, port: int, rights: list[str], **listeners: Any) -> Iterator[tuple[End, End]]:
        """The sidecars of `a` and `b`; the application of `b` listens on `port`."""
        with (self.sidecar("b", self.settings("b", port, **listeners), rights) as b,
              self.sidecar("a", self.settings("a", WEB, **listeners), rights) as a):
            for end in (a, b):
                self.apply(end)
                wait_for(lambda end=end: knows_both(end), "the sidecars know each other")
            yield a, b
        check(outcome(a.namespace, LAN["c"][0], WHO) == "ECONNREFUSED", "without its sidecar, a connection is refused at once")
        for name in "ab":
            End(self.machines[name], None).iptables("remove", *self.flags)


def connect(namespace: Namespace, address: str, port: int, source: str | None = None) -> socket.socket:
    with namespace.inside():
        return socket.create_connection((address, port), timeout=10, source_address=(source, 0) if source else None)


def said(namespace: Namespace, address: str, port: int, sent: bytes = b"", source: str | None = None) -> str:
    """Returns what a server sends until it closes, without the head of a response with status 200."""
    pieces = b""
    try:
        connection = connect(namespace, address, port, source)
    except ConnectionResetError:
        # A reset that follows the handshake at once can arrive before connect() returns.
        return ""
    with connection, contextlib.suppress(ConnectionError):
        connection.sendall(sent)
        while piece := connection.recv(4096):
            pieces += piece
    text = pieces.decode()
    return text.partition("\r\n\r\n")[2] if text.startswith("HTTP/1.1 200") else text


def outcome(namespace: Namespace, address: str, port: int) -> str:
    try:
        connect(namespace, address, port).close()
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, str(error))
    return "connected"


def problem(end: End, name: str = "capture-incomplete") -> str:
    with end.namespace.inside():
        conditions = json.loads(ask(end.sidecar.admin, "/v1/status")[1])["conditions"]
    return "".join(one["text"] for one in conditions if one["name"] == name)


def move_application(b: End, port: int) -> None:
    b.use({**b.sidecar.config, "service": {**b.sidecar.config["service"], "address": f"127.0.0.1:{port}"}})


def servers_see_their_callers(a: End, b: End) -> None:
    for version in (0, 1):
        for target in "bc":
            server = LAN[target][version]
            for port, sent in ((WHO, b""), (WEB, REQUEST)):
                for source in (LAN["a"][version], SECOND[version]) * 2:
                    seen = said(a.namespace, server, port, sent, source)
                    check(seen == f"{source} to {server}", f"{host(server)}:{port} sees {source}", seen)
    by_name = REQUEST.replace(b"elsewhere", b"b.mesh")
    seen = said(a.namespace, ABSENT, 80, by_name)
    check(seen.split()[0] in LAN["a"] + SECOND, "a request by name comes from the caller's machine", seen)
    move_application(b, LOCAL_WEB)
    seen = said(a.namespace, LAN["b"][0], LOCAL_WEB, REQUEST, SECOND[0])
    check(seen == f"{SECOND[0]} to 127.0.0.1", "an application on loopback sees its caller", seen)
    move_application(b, WEB)


def further_addresses_are_reached(site: Site, a: End, b: End) -> None:
    def change(name: str, verb: str, address: str, device: str = "wire") -> None:
        options = ["nodad", "preferred_lft", "0"] if ":" in address and verb == "add" else []
        site.machines[name].run("ip", "addr", verb, f"{address}/{64 if ':' in address else 32}", "dev", device, *options)

    def answers(caller: End, address: str, port: int = WHO, sent: bytes = b"") -> bool:
        with contextlib.suppress(OSError):
            return said(caller.namespace, address, port, sent).endswith(f" to {address}")
        return False

    for address in FLOATING:
        change("b", "add", address)
        wait_for(lambda address=address: answers(a, address), f"the new address {address} of a member is reached")
        check(answers(a, address, WEB, REQUEST), f"the application is reached at the further address {address}")
        change("b", "del", address)
    # Now `b` announces an address at which `c` answers.
    change("c", "add", FLOATING[0])
    a.namespace.run("ip", "route", "add", FLOATING[0], "via", LAN["c"][0])
    wait_for(lambda: answers(a, FLOATING[0]), "  and after it has moved to a host without a sidecar")
    change("b", "add", FLOATING[0])
    change("b", "add", LATER)
    wait_for(lambda: answers(a, LATER), "  the next announcement arrives")
    for _ in range(2):
        check(answers(a, FLOATING[0]), "a false claim to the address of another host changes nothing")
    a.namespace.run("ip", "route", "del", FLOATING[0])
    for name, address in (("b", FLOATING[0]), ("c", FLOATING[0]), ("b", LATER)):
        change(name, "del", address)
    b.namespace.run("ip", "link", "add", "second", "up", "type", "bridge")
    change("b", "add", LATER, "second")
    wait_for(lambda: answers(a, LATER), "the address of a second interface is reached")
    b.namespace.run("ip", "link", "del", "second")
    change("b", "add", HIDDEN, "lo")
    check(not answers(a, HIDDEN), "an address of the loopback interface stays closed")
    wait_for(lambda: f"`a` called {HIDDEN}:{WHO}" in problem(b, "address-unannounced"), "  and `status` says why")
    change("b", "del", HIDDEN, "lo")


def a_member_cannot_choose_its_address(site: Site) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(site.folder / "a/ca.crt")
    context.load_cert_chain(site.folder / "a/tls.crt", site.folder / "a/tls.key")
    context.set_alpn_protocols(["outrigger/onward"])
    for claimed in (ABSENT, "127.0.0.1", LAN["b"][0]):
        block = socket.inet_aton(claimed) + socket.inet_aton(LAN["b"][0]) + struct.pack("!HH", 40000, WHO)
        with context.wrap_socket(connect(site.machines["c"], LAN["b"][0], 15006)) as tunnel:
            tunnel.sendall(b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + block)
            tunnel.recv(4)
            seen = tunnel.recv(100).decode()
        check(seen.startswith(f"{LAN['c'][0]} to"), f"a PROXY header with the source {claimed} changes nothing", seen)


def connect_fails_as_it_would_directly(site: Site, a: End, b: End) -> None:
    for address in LAN["b"] + LAN["c"]:
        got = outcome(a.namespace, address, CLOSED)
        check(got == "ECONNREFUSED", f"{host(address)}:{CLOSED} refuses connect()", got)
    move_application(b, CLOSED)
    check(outcome(a.namespace, LAN["b"][0], CLOSED) == "ECONNREFUSED", "so does an application that does not run")
    move_application(b, WEB)
    if not QUICK:
        got = outcome(a.namespace, ABSENT, WHO)
        check(got == "EHOSTUNREACH", "an absent host is unreachable", got)
    for name in "bc":
        with site.machines[name].inside():
            listener = socket.create_server((LAN[name][0], COUNTED))
        listener.settimeout(10)
        with listener, connect(a.namespace, LAN[name][0], COUNTED) as client:
            client.sendall(b"\0first")
            with listener.accept()[0] as accepted:
                check(accepted.recv(9) == b"\0first", f"the first connection that {name} accepts is the client's")


def nothing_else_is_lost_without_rules(site: Site, a: End, b: End) -> None:
    wait_for(lambda: problem(b) == "", "`status` has no problem with the rules")
    mangle = ("iptables -t mangle -F" if "--no-nft" in site.flags else "nft flush chain inet outrigger_source source").split()
    for command in (["ip", "rule", "flush", "table", "15006"], mangle):
        b.namespace.run(*command)
        seen = said(a.namespace, LAN["b"][0], WHO)
        check(seen.startswith(f"{LAN['b'][0]} to"), f"after `{' '.join(command)}`, a server sees its own machine", seen)
        wait_for(lambda: "are missing" in problem(b), "  and `status` says so")
        site.apply(b)
        wait_for(lambda: said(a.namespace, LAN["b"][0], WHO).startswith(f"{LAN['a'][0]} to"), "  until the next `apply`")
        wait_for(lambda: problem(b) == "", "  which ends the condition")


def the_firewall_of_the_machine_decides(site: Site, a: End, b: End) -> None:
    """The firewall of `b` is like ufw's: it accepts loopback, the ports of the mesh, and one more port on one interface."""
    def firewall(*rules: str) -> None:
        for tool in ("iptables", "ip6tables"):
            for rule in ("-F INPUT", *rules):
                check_quietly(b.namespace.run(tool, *rule.split()).returncode == 0, f"{tool} {rule}")

    def is_reached(address: str, port: int) -> bool:
        with contextlib.suppress(OSError):
            return said(a.namespace, address, port) != ""
        return False

    common = ("-A INPUT -i lo -j ACCEPT", "-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT",
              "-A INPUT -p tcp -m multiport --dports 7946:7947,15000:15020 -j ACCEPT")
    rest = "-A INPUT -p tcp -j REJECT --reject-with tcp-reset"
    firewall(*common, f"-A INPUT -i wire -p tcp --dport {GREETER} -j ACCEPT", f"-A INPUT -i other -p tcp --dport {WHO} -j ACCEPT",
             rest)
    for address in LAN["b"]:
        check(not is_reached(address, WHO), f"a port of {address} that its own firewall closes stays closed for an allowed caller")
        with connect(a.namespace, address, GREETER) as client:
            check(client.recv(99) == GREETING, "  but not the port that it opens on the caller's interface")
        check(" to " in said(a.namespace, address, WEB, REQUEST), "  or the port of the application")
    firewall(*common, f"-A INPUT -i wire -p tcp --dport {WHO} -j ACCEPT", rest)
    check(is_reached(LAN["b"][0], WHO), "  until the firewall opens it")
    b.namespace.run("ip", "link", "add", "other", "up", "type", "bridge")
    b.namespace.run("ip", "addr", "add", f"{ELSEWHERE}/32", "dev", "other")
    wait_for(lambda: is_reached(ELSEWHERE, WHO), "  and the caller's interface counts, not that of the called address")
    b.namespace.run("ip", "link", "del", "other")
    site.apply(b)
    status = ("status", "-c", b.sidecar.path, "--uid", str(UID), "--ipv6", *site.flags)
    b.iptables(*status)
    b.namespace.run("tc", "qdisc", "del", "dev", "lo", "clsact")
    with connect(a.namespace, LAN["b"][0], WHO) as client:
        check(not select.select([client], [], [], 1)[0], "without the filters of tc, such a machine keeps its other ports closed")
    done = b.namespace.run(outrigger_binary(), "iptables", *status)
    check(done.returncode == 9 and "filters of `tc`" in done.stdout + done.stderr, "  and `iptables status` says why", done)
    wait_for(lambda: "reach only the application" in problem(b), "  and so does `status`, after the timeout")
    new_interfaces_are_followed(b, lambda: is_reached(LAN["b"][0], WHO))
    firewall()
    site.apply(b)


def new_interfaces_are_followed(b: End, is_reached: Callable[[], bool]) -> None:
    def filters() -> str:
        return str(b.namespace.run("tc", "filter", "show", "dev", "lo", "ingress").stdout)

    with contextlib.ExitStack() as stack:
        with b.namespace.inside():
            watch = subprocess.Popen([outrigger_binary(), "iptables", "watch"], start_new_session=True)
        stack.callback(watch.wait)
        stack.callback(os.killpg, watch.pid, signal.SIGTERM)
        wait_for(is_reached, "`iptables watch` adds the missing filters")
        wait_for(lambda: "reach only" not in problem(b), "  which ends the condition")
        index = int(b.namespace.run("ip", "-o", "link", "show", "wire").stdout.split(":")[0])
        # An interface whose index asks for the same TTL.
        b.namespace.run("ip", "link", "add", "other", "index", str(index + 63), "up", "type", "bridge")
        b.namespace.run("ip", "addr", "add", f"{ELSEWHERE}/32", "dev", "other")
        wait_for(lambda: "device other" in filters() and "device wire" in filters(), "  and that of a new interface")
        check(is_reached(), "  while the old one keeps its own")
        b.namespace.run("ip", "link", "del", "other")
        wait_for(lambda: filters().count("mirred") == filters().count("device wire") > 0, "  and removes it afterwards")


def http2_waits_for_its_destination(a: End, b: End) -> None:
    move_application(b, CLOSED)
    for address in (LAN["b"][0], LAN["c"][0]):
        port = CLOSED if address in LAN["b"] else CLOSED + 1
        seen = ""
        # The reset may arrive before `connect()` has returned.
        with contextlib.suppress(ConnectionResetError):
            seen = said(a.namespace, address, port, PREFACE)
        check(seen == "", f"no SETTINGS come from the closed port {address}:{port}")
    move_application(b, SETTINGS_FIRST)
    for pause in (0.3, 0, 0):
        with connect(a.namespace, LAN["b"][0], SETTINGS_FIRST) as client:
            time.sleep(pause)
            client.sendall(PREFACE + b"\0\0\x08\x06\0\0\0\0\0pingpong")
            got = b""
            while b"pingpong" not in got and (piece := client.recv(4096)):
                got += piece
        check(b"pingpong" in got, f"HTTP/2 that begins after {pause} s is served, although its server sends first", got)


def a_moved_application_is_found(a: End, b: End) -> None:
    for port in (WEB, MOVED_WEB, WEB):
        move_application(b, port)
        seen = said(a.namespace, LAN["b"][0], port, REQUEST)
        check(" to " in seen and "HTTP" not in seen, f"the first request after a move to port {port} is answered", seen)


def a_greeting_is_learnt(site: Site) -> None:
    permissive = site.settings("b", GREETER)
    permissive["mtls"]["mode"] = "permissive"
    permissive["intentions"]["rules"].append({"source": "anonymous", "action": "allow"})
    plain = config([], {}, port=GREETER)
    del plain["listeners"]["detect_timeout"]
    for settings in (permissive, plain):
        with site.sidecar("b", settings, []) as b:
            site.apply(b)
            with connect(site.machines["c"], LAN["b"][0], GREETER) as client:
                check(client.recv(99) == GREETING, f"a caller without TLS is greeted in the mode {settings['mtls']['mode']}")
            if settings is plain:
                # No client waits this long, so only what the sidecar has learnt lets the greeting through.
                b.use({**plain, "listeners": {**plain["listeners"], "detect_timeout": "60s"}})
                with connect(site.machines["c"], LAN["b"][0], GREETER) as client:
                    check(client.recv(99) == GREETING, "  and the next one does not wait for that")
    End(site.machines["b"], None).iptables("remove", *site.flags)


def many_connections_reach_another_port(site: Site) -> None:
    """More than the firewall has source ports for. The port is open to callers without TLS, which saves their handshakes."""
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    settings = site.settings("b", WEB)
    settings["mtls"]["mode"] = "permissive"
    with site.sidecar("b", settings, []) as b, contextlib.ExitStack() as open_:
        b.iptables("apply", "--uid", str(UID), *site.flags)
        with b.namespace.inside():
            listener = open_.enter_context(socket.create_server(("0.0.0.0", MANY)))
        listener.settimeout(10)
        for _ in range(4800):
            open_.enter_context(connect(site.machines["c"], LAN["b"][0], MANY))
            accepted, peer = listener.accept()
            open_.enter_context(accepted)
        check(peer[0] == LAN["b"][0], "4,800 connections reach a port that is not the application's", peer)
    End(b.namespace, None).iptables("remove", *site.flags)


def each_port_has_one_service(site: Site, a: End) -> None:
    outrigger("ca", "issue", "side", "--dir", site.folder / "ca", "--node", "side", "--out", site.folder / "side")
    for path in (site.folder / "side", *(site.folder / "side").iterdir()):
        os.chown(path, UID, UID)
    settings = site.settings("b", MOVED_WEB)
    settings["service"]["name"] = "side"
    settings["mesh"].update(node="side", bind=f"{LAN['b'][0]}:8046")
    settings["mtls"]["ca"] = {key: path.replace("/b/", "/side/") for key, path in settings["mtls"]["ca"].items()}
    settings |= {"listeners": {"inbound": {"address": "0.0.0.0:15106"}, "outbound": {"address": "127.0.0.1:15101"}},
                 "admin": {"address": "127.0.0.1:15100", "metrics_address": "127.0.0.1:15120"}}
    by_name = REQUEST.replace(b"elsewhere", b"side.mesh")
    with site.sidecar("b", settings, []) as side:
        wait_for(lambda: said(a.namespace, ABSENT, 80, by_name).endswith("to 127.0.0.1"), "a second sidecar is called")
        wait_for(lambda: said(a.namespace, LAN["b"][0], MOVED_WEB, REQUEST).endswith("to 127.0.0.1"), "  also at its address")
        side.use({**settings, "intentions": {"rules": [{"source": "*", "action": "deny"}]}})
        for address, port, request in ((ABSENT, 80, by_name), (LAN["b"][0], MOVED_WEB, REQUEST)):
            seen = said(a.namespace, address, port, request)
            check(seen.startswith("HTTP/1.1 403"), f"  and its rules apply at {address}:{port}", seen)
    seen = said(a.namespace, LAN["b"][0], MOVED_WEB, b"\0")
    check(seen == "", "  and its port stays closed when it has stopped", seen)


def a_bound_client_outlasts_a_certificate(site: Site) -> None:
    """The called sidecar has to see the next certificate from the address of the connection."""
    def issue(*options: str) -> None:
        outrigger("ca", "issue", "a", "--dir", site.folder / "ca", "--node", "a", "--out", site.folder / "a", *options)

    issue("--ttl", "60s")
    expiry = time.monotonic() + 60
    with site.pair(WEB, CAPABILITY, preserve_source=True) as (a, _), connect(a.namespace, LAN["b"][0], MOVED_WEB, SECOND[0]) as bound:
        bound.sendall(b"\0")
        bound.recv(4096)
        issue()
        while time.monotonic() < expiry + 15:
            time.sleep(1)
            bound.sendall(b"\0")
            check_quietly(SECOND[0].encode() in bound.recv(4096), "the connection is open")
        check(True, "a client that is bound to a second address outlasts the certificate")


def a_stopping_sidecar_serves_while_it_waits(site: Site) -> None:
    settings = site.settings("b", WEB, preserve_source=True) | {"shutdown": {"grace": "0s", "drain_timeout": "60s"}}
    with site.sidecar("b", settings, CAPABILITY) as b:
        site.apply(b)
        with connect(b.namespace, LAN["c"][0], WEB) as idle:
            idle.sendall(b"\0")
            idle.recv(4096)
            b.sidecar.child.send_signal(signal.SIGTERM)
            # Without the idle connection, the listener would close after 5 s.
            for _ in range(7):
                time.sleep(1)
                for port, sent in ((WHO, b""), (WEB, REQUEST)):
                    check_quietly(said(b.namespace, LAN["c"][0], port, sent).endswith(LAN["c"][0]), f"port {port} answers")
        check(b.sidecar.child.wait(30) == 0, "a stopping sidecar takes new calls while it waits for a connection, and then ends")
    End(site.machines["b"], None).iptables("remove", *site.flags)


def run(machines: Machines, folder: Path, flags: list[str]) -> None:
    site = Site(machines, folder, flags)
    machines["a"].run("ip", "addr", "add", f"{SECOND[0]}/24", "dev", "wire")
    machines["a"].run("ip", "addr", "add", f"{SECOND[1]}/64", "dev", "wire", "nodad", "preferred_lft", "0")
    with listening(machines["a"]), listening(machines["b"]), listening(machines["c"]):
        with site.pair(WEB, CAPABILITY, preserve_source=True) as (a, b):
            servers_see_their_callers(a, b)
            further_addresses_are_reached(site, a, b)
            a_member_cannot_choose_its_address(site)
            connect_fails_as_it_would_directly(site, a, b)
            nothing_else_is_lost_without_rules(site, a, b)
            the_firewall_of_the_machine_decides(site, a, b)
        with site.pair(WEB, [], preserve_source=True) as (a, b):
            check(said(a.namespace, LAN["b"][0], WHO).startswith(LAN["b"][0]), "without the capability, calls still succeed")
            wait_for(lambda: "lacks CAP_NET_RAW" in problem(b), "  and `status` says what is lost")
            the_firewall_of_the_machine_decides(site, a, b)
            http2_waits_for_its_destination(a, b)
            a_moved_application_is_found(a, b)
            each_port_has_one_service(site, a)
        a_greeting_is_learnt(site)
        a_stopping_sidecar_serves_while_it_waits(site)
        if not QUICK:
            a_bound_client_outlasts_a_certificate(site)
            many_connections_reach_another_port(site)
