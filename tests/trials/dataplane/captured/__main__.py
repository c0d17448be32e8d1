"""Runs real programs between two machines with strict sidecars, to a host without a sidecar, and to themselves, over
both IP versions, in network namespaces: their traffic must arrive unchanged. Prints a table. Needs root, iproute2,
curl, openssl, and iptables or nft. Also tests Java, Go, Redis, and grpcio and websockets in target/venv, if
they are installed. The trial `stateful` has databases and clusters.

`--quick` skips slow parts: some programs at the application's port, and most requests of Go.

A new case is a line in programs.py."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from dataplane import transparent
from dataplane.captured import unnoticed
from dataplane.captured.datagrams import names_are_resolved, udp_passes
from dataplane.captured.machines import (APP, CLOSED, ECHO, GREETER, HELD, LAN, NAMED, OTHER, QUICK, REDIS, TLS, WHO,
                                         certificates, config, lan, servers, sidecars)
from dataplane.captured.programs import Table, curl, python
from dataplane.transparent import UID, End, Namespace, host, sidecar
from harness.checks import check, measured, wait_for
from harness.needs import need_root, need_tools, not_tried, skip
from harness.processes import end
from harness.programs import TARGET

BURSTS = 720 if QUICK else 10_000
GO_CLIENT = """
package main

import ("fmt"; "io"; "net/http"; "os"; "strconv"; "sync"; "time")

// Bursts of requests by the standard client: it opens spare connections, and uses them later.
func main() {
	count, _ := strconv.Atoi(os.Args[2])
	client := &http.Client{Timeout: 20 * time.Second}
	var lock sync.Mutex
	failed := map[string]int{}
	for done := 0; done < count; {
		var all sync.WaitGroup
		for i := 0; i < 40 && done < count; i++ {
			done++
			all.Add(1)
			go func() {
				defer all.Done()
				ask, _ := http.NewRequest("GET", os.Args[1], nil)
				ask.Host = os.Args[3]
				answer, err := client.Do(ask)
				what := ""
				if err != nil { what = err.Error() } else {
					io.Copy(io.Discard, answer.Body)
					answer.Body.Close()
					if answer.StatusCode != 200 { what = answer.Status }
				}
				if what != "" { lock.Lock(); failed[what]++; lock.Unlock() }
			}()
		}
		all.Wait()
		if done % 400 == 0 { time.Sleep(150 * time.Millisecond) }
	}
	fmt.Println(count, "requests,", len(failed), "kinds of failures", failed)
	if len(failed) > 0 { os.Exit(1) }
}
"""


def closed_to_strangers(machines):
    """A machine without a certificate gets responses only from the ports that permit it."""
    for address in LAN["b"]:
        for port in (APP, OTHER, GREETER, ECHO, WHO, TLS, REDIS, HELD, CLOSED):
            done = machines["c"].run(*python("s.sendall(b'\\r\\n'); print(s.recv(64))")(address, port))
            check("220" not in done.stdout and done.stdout.strip() in ("", "b''"),
                  f"a machine without a certificate gets no response from {host(address)}:{port}", done.stdout)
        done = machines["c"].run(*curl(address, NAMED))
        check(done.returncode == 0, f"  but from {host(address)}:{NAMED}, which permits it", done.stderr)
        for path, answered in (("headers", True), ("", False)):
            command = curl(address, APP)
            done = machines["c"].run(*command[:-1], command[-1] + path)
            is_answered = done.returncode == 0
            check(is_answered == answered, f"  a probe of /{path} is {'answered' if answered else 'refused'}", done.stderr)


def closed_stays_closed(a, machines):
    for address in LAN["b"]:
        for port, what in ((CLOSED, "a closed port"), (HELD, "a port that listens on loopback only")):
            done = machines["a"].run(*curl(address, port))
            check(done.returncode != 0, f"{what} of {address} is not reachable from the mesh", done.stdout)
        status, head, _ = a.curl("--resolve", f"b.mesh:{OTHER}:{host(address)}", f"http://b.mesh:{OTHER}/")
        check(status == 200 and f"x-instance: b-{OTHER}" in head, f"b.mesh:{OTHER} reaches the server that listens there", head)
        status, head, _ = a.curl("--resolve", f"b.mesh:{CLOSED}:{host(address)}", f"http://b.mesh:{CLOSED}/")
        check(status != 200, f"  and b.mesh:{CLOSED} reaches no server", head)
        for port in (80, APP):
            status, head, _ = a.curl("--resolve", f"b.mesh:{port}:{host(address)}", f"http://b.mesh:{port}/")
            check(status == 200 and f"x-instance: b-{APP}" in head, f"  and b.mesh:{port} reaches the service", (status, head))


def a_name_means_its_service_only_at_its_ports(a: End) -> None:
    """The name of `b` resolves to a machine without a sidecar."""
    for address in LAN["c"]:
        for port, server in ((OTHER, f"c-{OTHER}"), (APP, f"b-{APP}"), (80, f"b-{APP}")):
            for options in ([], ["--http2-prior-knowledge"], ["-H", "Host: b.mesh"]):
                status, head, _ = a.curl(*options, "--resolve", f"b.mesh:{port}:{host(address)}", f"http://b.mesh:{port}/")
                check(status == 200 and f"x-instance: {server}" in head, f"b.mesh:{port} at {address} is {server} {options}", head)
        got = after_a_pause(a, address, OTHER, f"GET / HTTP/1.1\r\nHost: b.mesh:{OTHER}\r\n\r\n")
        check(f"c-{OTHER}".encode() in got, "  also for a late request", got)
        got = after_a_pause(a, address, OTHER, "GET http://b.mesh/ HTTP/1.1\r\nHost: b.mesh\r\n\r\n")
        check(f"b-{APP}".encode() in got, "  but the port of a forward proxy does not count", got)


def the_client_is_known(a, machines):
    _, _, body = a.curl("--resolve", f"b.mesh:80:{LAN['b'][0]}", "http://b.mesh/headers")
    seen = next((line.split()[1] for line in body.lower().splitlines() if line.startswith("x-forwarded-for:")), "none")
    # The sidecars choose the IP version between them.
    check(seen in LAN["a"], f"the application receives the address of the client's machine: {seen}", body)


def go_client(machines, folder):
    if not shutil.which("go"):
        not_tried("go", "a client in Go")
        return
    source = folder / "client.go"
    source.write_text(GO_CLIENT, encoding="utf-8")
    built = subprocess.run(["go", "build", "-o", folder / "client", source], capture_output=True, text=True, check=False,
                           env={**os.environ, "GOCACHE": str(TARGET / "go"), "GO111MODULE": "off", "CGO_ENABLED": "0"})
    check(built.returncode == 0, "the Go client can be built", built.stderr)
    # Nothing listens at port 80, where the service name is called, so a spare connection of the client fails at first.
    calls = list(zip(LAN["b"], (APP, 80), ("", "b.mesh")))
    for address, port, name in calls[1:] if QUICK else calls:
        done = machines["a"].run(folder / "client", f"http://{host(address)}:{port}/", str(BURSTS), name)
        check(done.returncode == 0, f"Go to {name or host(address)}:{port}: {done.stdout.strip()}", done.stdout + done.stderr)


def what_is_not_for_routes_passes_unchanged(a, machines):
    """A server on a host without a sidecar returns the first line of each connection."""
    for address in LAN["c"]:
        for line in ("GET http://shop.example/x HTTP/1.1", "CONNECT shop.example:443 HTTP/1.1", "OPTIONS rtsp://camera/ RTSP/1.0",
                     "OPTIONS sip:ada@example SIP/2.0", "GET key"):
            talk = python(f"s.sendall(b'{line}\\r\\nHost: shop.example\\r\\n\\r\\n'); print(s.recv(99).decode())")
            done = machines["a"].run(*talk(address, ECHO))
            check(done.stdout.startswith(line), f"`{line}` arrives as it was sent", done.stdout + done.stderr)
    # Logged when the connection has ended.
    wait_for(lambda: [line for line in a.sidecar.log().splitlines() if "passthrough" in line and f"{LAN['c'][0]}:{ECHO}" in line],
             "connections that are forwarded as bytes are in the access log")
    check(True, "connections that are forwarded as bytes are in the access log")


def paths_to_other_hosts_arrive_as_sent(a: End) -> None:
    for address in LAN["c"]:
        for path in ("/bucket/a/../b", "/sale/50%off", "/a\\b"):
            _, _, body = a.curl("--path-as-is", f"http://{host(address)}:{OTHER}/headers{path}")
            check(body.startswith(f"GET /headers{path} "), f"{path} arrives at {address} as it was sent", body)


def servers_do_not_take_callers_for_their_own(machines):
    for address in LAN["b"]:
        done = machines["a"].run(*python("print(s.recv(64).decode())")(address, WHO))
        check(done.stdout.strip() == address, f"a server of another port sees {done.stdout.strip()}, no loopback address", done)


def after_a_pause(caller: End, address: str, port: int, request: str) -> bytes:
    """Returns the first bytes from the server; none if it closes. The pause is longer than `detect_timeout`."""
    with caller.connect(address, port) as connection:
        time.sleep(0.3)
        try:
            connection.sendall(request.encode())
            return connection.recv(4096)
        except ConnectionError:
            return b""


def a_late_request_is_judged_as_a_request(a: End, b: End, folder: Path) -> None:
    get, put = (f"{method} / HTTP/1.1\r\nHost: b.mesh\r\nContent-Length: 0\r\n\r\n" for method in ("GET", "PUT"))
    only_get = {"source": "a", "action": "allow", "permissions": [{"methods": ["GET"]}]}
    with a.connect(LAN["b"][0], APP) as allowed, a.connect(LAN["b"][0], APP) as denied:
        time.sleep(0.5)
        b.use({**config(folder, "b"), "intentions": {"rules": [only_get]}})
        # Open connections are checked 3 s after a change.
        time.sleep(5)
        allowed.sendall(get.encode())
        denied.sendall(put.encode())
        statuses = [one.recv(4096)[9:12] for one in (allowed, denied)]
        check(statuses == [b"200", b"403"], "a new rule for GET applies to the requests on unused connections", statuses)
    for request, status in ((get, b"200"), (put, b"403"), ("\0", b"")):
        got = after_a_pause(a, LAN["b"][0], APP, request)
        check(got[9:12] == status, f"with a rule for GET, a late {request[:3]!r} gets {status.decode() or 'nothing'}", got)
    b.use({**config(folder, "b"), "intentions": {"rules": []}})
    check(after_a_pause(a, LAN["b"][0], APP, "") == b"", "  and a silent caller that no rule allows is disconnected")
    b.use(config(folder, "b"))


def without_passthrough_a_late_request_is_routed(machines: dict[str, Namespace], folder: Path, flags: list[str]) -> None:
    settings = config(folder, "a")
    settings["listeners"]["outbound"]["passthrough"] = False
    with sidecar(machines["b"], config(folder, "b")), sidecar(machines["a"], settings) as a:
        a.iptables("apply", "--uid", str(UID), *flags)
        got = after_a_pause(a, LAN["b"][0], 80, "GET / HTTP/1.1\r\nHost: b.mesh\r\n\r\n")
        check(got[9:12] == b"200", "without passthrough, a late request is routed", got)
        check(after_a_pause(a, LAN["c"][0], GREETER, "") == b"", "  and a silent client of another server is disconnected")
        a.iptables("remove", *flags)


def a_rule_ends_what_it_forbids(a, b, folder):
    """Also for connections that are forwarded as bytes, to any port."""
    with a.connect(LAN["b"][0], ECHO) as connection:
        connection.sendall(b"\0")
        check(connection.recv(9) == b"\0", "a connection to another port is open")
        settings = config(folder, "b")
        settings["intentions"]["rules"][0]["source"] = "shop"
        b.sidecar.write(settings)
        with b.namespace.inside():
            check(b.sidecar.reload()[0] == 200, "  other rules are applied")
        try:
            rest = connection.recv(9)
        except ConnectionResetError:
            rest = b""
        check(rest == b"", "  and close it", rest)
    # The reset may arrive before `connect` returns.
    try:
        with a.connect(LAN["b"][1], ECHO) as connection:
            connection.sendall(b"\0")
            rest = connection.recv(9)
    except ConnectionError:
        rest = b""
    check(rest == b"", "  and reject new ones", rest)


def loops_end_at_once(machines, folder, flags):
    """The rules exclude another user than that of the sidecar."""
    # Before the sidecar starts: afterwards `apply` rejects such rules.
    transparent.End(machines["a"], None).iptables("apply", "--uid", str(UID + 9), "--ipv6", *flags)
    with sidecar(machines["a"], config(folder, "a")) as a:
        for address in LAN["c"]:
            began = time.monotonic()
            status, _, text = a.curl(f"http://{host(address)}:{APP}/")
            # A loop would only end with a timeout: that of the sidecar, or that of curl, which is its error 28.
            check(status not in (200, 504) and "curl: (28)" not in text, f"a request to {address} does not loop", (status, text))
            measured(f"it fails after {time.monotonic() - began:.1f} s")
            machines["a"].run(*python("s.sendall(b'\\0'); print(s.recv(9))")(address, ECHO))
        files = len(os.listdir(f"/proc/{a.sidecar.child.pid}/fd"))
        check(files < 150, f"  {files} files are open")
        check(f"--uid {UID}" in a.sidecar.log(), "  and the log shows how to fix it", a.sidecar.log()[-2000:])
        a.iptables("remove", *flags)


def an_application_at_the_machines_address_is_no_loop(machines, folder, flags):
    """The rules do not know the application's address, because they were made without the configuration."""
    settings = config(folder, "b")
    settings["service"]["address"] = f"{LAN['b'][0]}:{APP}"
    with sidecar(machines["b"], settings) as b, sidecar(machines["a"], config(folder, "a")) as a:
        for end_ in (a, b):
            end_.iptables("apply", "--uid", str(UID), *flags)
        for caller in (a, b):
            status, _, _ = caller.curl("--resolve", f"b.mesh:80:{LAN['a' if caller is b else 'b'][0]}", "http://b.mesh/")
            check(status == 200, "the application at the machine's address is reachable", status)
        files = len(os.listdir(f"/proc/{b.sidecar.child.pid}/fd"))
        check(files < 150, f"  and no connection loops: {files} files are open")
        for end_ in (a, b):
            end_.iptables("remove", *flags)


# Responds after it has called the other service four times, each on a new connection; exits after the last request.
CALLING_APP = """
import http.server, signal, sys, threading, time, urllib.request

class Caller(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        print("has come", flush=True)
        try:
            for _ in range(4):
                time.sleep(0.4)
                urllib.request.urlopen(sys.argv[2], timeout=10).read()
            status, text = 200, b"called"
        except Exception as error:
            status, text = 500, str(error).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)
    def log_message(self, *_):
        pass

http.server.ThreadingHTTPServer.request_queue_size = 64
server = http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Caller)
server.daemon_threads = False
signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
server.serve_forever()
server.server_close()
"""


def calls_go_on_until_the_last_request_is_done(machines, folder, flags):
    port = 8090
    with sidecar(machines["b"], config(folder, "b")) as b:
        with machines["a"].inside():
            app = subprocess.Popen([sys.executable, "-c", CALLING_APP, str(port), f"http://{LAN['b'][0]}:{APP}/"],
                                   stdout=subprocess.PIPE, text=True)
        try:
            with sidecar(machines["a"], config(folder, "a", port)) as a:
                for end_ in (a, b):
                    end_.iptables("apply", "-c", end_.sidecar.path, "--uid", str(UID), *flags)
                look = [sys.executable, "-c", f"import socket; socket.create_connection(('127.0.0.1', {port}))"]
                wait_for(lambda: machines["a"].run(*look).returncode == 0, "the application is listening")
                answers_ = []
                call = ("--resolve", f"a.mesh:80:{LAN['a'][0]}", "http://a.mesh/")

                def one():
                    done = subprocess.run(["nsenter", f"--net=/proc/{machines['b'].pid}/ns/net", "curl", "-sS", "--noproxy", "*",
                                           "--max-time", "10", *call], capture_output=True, text=True, check=False)
                    answers_.append(done.stdout + done.stderr)

                callers = [threading.Thread(target=one) for _ in range(20)]
                for caller in callers:
                    caller.start()
                arrivals = threading.Thread(target=lambda: [app.stdout.readline() for _ in callers], daemon=True)
                arrivals.start()
                arrivals.join(30)
                check(not arrivals.is_alive(), "all requests have reached the application", answers_)
                a.sidecar.child.send_signal(signal.SIGTERM)
                app.send_signal(signal.SIGTERM)
                for caller in callers:
                    caller.join()
                failed = [text for text in answers_ if text != "called"]
                check(not failed, f"{len(answers_)} requests that call other services complete after SIGTERM to application and sidecar", failed)
                a.iptables("remove", *flags)
        finally:
            end(app)


def main():
    need_root("create network namespaces and firewall rules")
    need_tools("ip", "unshare", "nsenter", "setpriv", "curl", "openssl")
    tools = transparent.tools()
    if not tools:
        skip("nft", "not installed: iptables, nft")
    with tempfile.TemporaryDirectory(prefix="outrigger-captured-") as folder, lan() as machines:
        folder = Path(folder)
        os.chmod(folder, 0o755)
        usable = [tool for tool in tools if machines["a"].run(*tool[2]).returncode == 0]
        if not usable:
            skip("nft", "neither iptables nor nft works in a network namespace")
        flags = usable[0][1]
        certificates(folder)
        with contextlib.ExitStack() as running:
            for wait_until_open in [running.enter_context(servers(machines[name], folder, name)) for name in LAN]:
                wait_until_open()
            table = Table(machines, folder)
            *earlier, last = table.ports()
            for ports in earlier:
                with sidecars(machines, folder, flags, ports, by_gossip=ports is earlier[0]):
                    table.applications(ports)
            with sidecars(machines, folder, flags, last) as (a, b):
                table.applications(last)
                table.others()
                table.print()
                udp_passes(machines)
                names_are_resolved(machines, folder)
                closed_to_strangers(machines)
                closed_stays_closed(a, machines)
                a_name_means_its_service_only_at_its_ports(a)
                the_client_is_known(a, machines)
                servers_do_not_take_callers_for_their_own(machines)
                what_is_not_for_routes_passes_unchanged(a, machines)
                paths_to_other_hosts_arrive_as_sent(a)
                go_client(machines, folder)
                a_late_request_is_judged_as_a_request(a, b, folder)
                a_rule_ends_what_it_forbids(a, b, folder)
                for end_ in (a, b):
                    end_.iptables("remove", *flags)
            without_passthrough_a_late_request_is_routed(machines, folder, flags)
            loops_end_at_once(machines, folder, flags)
            an_application_at_the_machines_address_is_no_loop(machines, folder, flags)
            calls_go_on_until_the_last_request_is_done(machines, folder, flags)
    for _, flags, _ in usable:
        with tempfile.TemporaryDirectory(prefix="outrigger-captured-") as place, lan() as machines:
            os.chmod(place, 0o755)
            certificates(Path(place))
            unnoticed.run(machines, Path(place), flags)


if __name__ == "__main__":
    main()
