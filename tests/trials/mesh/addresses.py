"""Names and addresses that change, between machines without a default route: seeds that are DNS names, servers that move,
an address that goes to another service, and calls by the name of a service. Each machine is a network namespace. Needs
root, iproute2, dnsmasq, curl and iptables; installs grpcio and websockets in target/venv."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from dataplane.captured.machines import LAN, lan, outrigger, wait_until_open
from dataplane.transparent import UID, Namespace
from harness import cases
from harness.checks import check, measured, wait_for
from harness.hosts import ask
from harness.needs import need_packages, need_root, need_tools
from harness.processes import end
from harness.programs import echo_binary, outrigger_binary, python_module

ADMIN, PROXY = "127.0.0.1:15000", "http://127.0.0.1:15001"
IP = {name: addresses[0] for name, addresses in LAN.items()}
NAME_SERVER = "10.78.0.53"
PATIENCE_SECONDS = 40
# Runs the rest of the command line with its own resolv.conf, as the user of sidecars, who may use `preserve_source`.
ENTER = (f'mount --bind "$0" /etc/resolv.conf && exec setpriv --reuid {UID} --regid {UID} --clear-groups '
         '--inh-caps +net_raw --ambient-caps +net_raw "$@"')


class Site:
    """Three machines with a name server."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="outrigger-")))
        self.folder.chmod(0o755)
        self.machines: dict[str, Namespace] = stack.enter_context(lan())
        # The user of sidecars may not be able to read the build directory.
        self.program = shutil.copy(outrigger_binary(), self.folder)
        outrigger("ca", "init", "--dir", self.folder / "ca", "--trust-domain", "mesh.local")
        (self.folder / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\n", encoding="utf-8")
        self.run("switch", "ip", "addr", "add", f"{NAME_SERVER}/24", "dev", "bridge")
        self.dns: subprocess.Popen[bytes] | None = None
        self.publish({})

    def run(self, machine: str, *command: str | Path) -> str:
        done = self.machines[machine].run(*command, timeout=PATIENCE_SECONDS)
        if done.returncode != 0:
            check(False, f"{command} on {machine}", done.stdout + done.stderr)
        return str(done.stdout)

    def spawn(self, machine: str, *command: str | Path) -> subprocess.Popen[bytes]:
        with self.machines[machine].inside(), open(self.folder / f"{machine}.log", "ab") as log:
            child = subprocess.Popen(command, stdout=log, stderr=log)
        self.stack.callback(end, child, signal.SIGKILL)
        return child

    def publish(self, addresses: dict[str, str]) -> None:
        """Gives each of these machines the names MACHINE.test and all.test."""
        if self.dns:
            end(self.dns)
        self.dns = self.spawn("switch", "dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--no-resolv",
                              "--no-hosts", "--local=/#/", "--log-facility=-",
                              *(f"--host-record={name}.test,all.test,{ip}" for name, ip in addresses.items()))

    def start(self, machine: str, service: str, /, join: list[str], expect: int | None = None,
              mesh_keys: dict[str, str] | None = None, **more: Any) -> subprocess.Popen[bytes]:
        """Starts a sidecar; with `expect`, a server of the store. `mesh_keys` are added to `mesh`, and `more` replaces
        sections."""
        disk = self.folder / f"{service}-{machine}"
        if not disk.exists():
            disk.mkdir()
            os.chown(disk, UID, UID)
            outrigger("ca", "issue", service, "--dir", self.folder / "ca", "--out", disk)
        config = {
            "version": 1, "workers": 1, "service": {"name": service, "address": "127.0.0.1:8080"},
            "mtls": {"ca": {"cert_file": f"{disk}/tls.crt", "key_file": f"{disk}/tls.key", "ca_file": f"{disk}/ca.crt"}},
            "mesh": {"node": disk.name, "join": [f"{seed}:7946" for seed in join], "gossip_key": "5a" * 32,
                     "data_dir": f"{disk}/mesh", "route_by_name": True, **(mesh_keys or {})},
            "intentions": {"rules": [{"source": "*", "action": "allow"}]}, "admin": {"address": ADMIN}, **more,
        }
        if expect is not None:
            config["store"] = {"mode": "server", "data_dir": f"{disk}/store", "bootstrap_expect": expect}
        path = self.folder / f"{machine}.yaml"
        path.write_text(json.dumps(config), encoding="utf-8")
        return self.spawn(machine, "unshare", "--mount", "sh", "-c", ENTER, self.folder / "resolv.conf", self.program, "run", "-c", path)

    def admin(self, machine: str, path: str) -> str:
        with self.machines[machine].inside():
            status, text = ask(ADMIN, path)
        return str(text) if status == 200 else "{}"

    def until(self, machine: str, path: str, text: str) -> None:
        wait_for(lambda: text in self.admin(machine, path), f"{path} of {machine} has {text}", PATIENCE_SECONDS)

    def until_ready(self, machine: str) -> None:
        self.until(machine, "/readyz?verbose", "serving")

    def until_writes(self, machine: str) -> None:
        put = [self.program, "kv", "put", "key", "1", "--admin", ADMIN, "--timeout", "1s"]
        wait_for(lambda: self.machines[machine].run(*put).returncode == 0, f"{machine} writes", PATIENCE_SECONDS)

    def until_one_store(self) -> None:
        def stores() -> set[str | None]:
            return {json.loads(self.admin(machine, "/v1/raft")).get("store") for machine in IP}

        wait_for(lambda: None not in stores(), "all have a store", PATIENCE_SECONDS)
        check(len(stores()) == 1, "it is the same", stores())
        self.until_writes("a")

    def echo(self, machine: str) -> None:
        self.spawn(machine, echo_binary(), "--listen", "0.0.0.0:8080", "--name", machine)
        wait_until_open(self.machines[machine], machine, [8080])

    def capture(self, machine: str) -> None:
        self.until_ready(machine)
        self.run(machine, self.program, "iptables", "apply", "-c", self.folder / f"{machine}.yaml", "--uid", str(UID))

    def curl(self, machine: str, *arguments: str) -> str:
        """Returns the status and the machine that responded."""
        written = "%{http_code} %header{x-instance}"
        done = self.machines[machine].run("curl", "-sm", "10", "-o", os.devnull, "-w", written, *arguments)
        return str(done.stdout).strip()


@contextlib.contextmanager
def new_site() -> Iterator[Site]:
    with contextlib.ExitStack() as stack:
        site = Site(stack)
        try:
            yield site
        except SystemExit:
            for log in sorted(site.folder.glob("?.log")):
                print(f"--- {log.name}\n{log.read_text(encoding='utf-8')[-3000:]}")
            raise


def most_names_start_a_store() -> None:
    with new_site() as site:
        site.publish({"a": IP["a"]})
        for machine in IP:
            site.start(machine, "keep", ["a.test", "b.test", "c.test"], expect=3)
        site.until("a", "/v1/status", "and 1 are: 10.78.0.1:7946, b.test:7946 (no address)")
        site.publish({"a": IP["a"], "b": IP["b"]})
        site.until_one_store()


def an_empty_name_starts_no_store() -> None:
    for expect in (1, 3):
        with new_site() as site:
            for machine in IP:
                site.start(machine, "keep", ["all.test"], expect)
            for machine in IP:
                site.until(machine, "/v1/status", "all.test:7946 (no address)")
            site.publish(IP)
            site.until_one_store()


def clients_follow_a_server_that_has_moved() -> None:
    with new_site() as site:
        site.publish({"a": IP["a"]})
        server = site.start("a", "keep", [], expect=1)
        for machine in "bc":
            site.start(machine, "web", ["a.test"], store={"mode": "client"})
        site.until_one_store()
        end(server, signal.SIGKILL)
        # Otherwise the server would call its clients.
        (site.folder / "keep-a/mesh/members").unlink(missing_ok=True)
        site.run("a", "ip", "-4", "addr", "flush", "dev", "wire")
        site.run("a", "ip", "addr", "add", "10.78.0.9/24", "dev", "wire")
        site.until("b", "/v1/members", '"state": "dead"')
        site.start("a", "keep", [], expect=1)
        site.until_writes("a")
        site.publish({"a": "10.78.0.9"})
        published = time.monotonic()
        site.until_writes("b")
        measured(f"a client writes {time.monotonic() - published:.1f} s after the name has changed")
        site.until("a", "/v1/raft", "10.78.0.9:7947")


def of_several_addresses_the_one_towards_the_seed_is_advertised() -> None:
    with new_site() as site:
        site.publish({"b": IP["b"]})
        site.run("a", "ip", "addr", "add", "10.1.0.1/24", "dev", "wire")
        code = site.start("a", "web", []).wait(PATIENCE_SECONDS)
        log = (site.folder / "a.log").read_text(encoding="utf-8")
        check(code != 0 and "10.1.0.1, 10.78.0.1" in log and "mesh.advertise" in log, "without a seed, the error lists them", log)
        site.start("a", "web", ["b.test"])
        site.until("a", "/v1/members", f"{IP['a']}:7946")


def names_serve_only_the_application_and_take_no_outside_host() -> None:
    with new_site() as site:
        site.echo("b")
        site.echo("c")
        outbound = {"address": "0.0.0.0:15001", "clients": "trusted"}
        site.start("a", "web", [], listeners={"transparent": True, "outbound": outbound})
        site.start("b", "shop", [IP["a"]])
        site.until_ready("a")
        site.until_ready("b")
        check(site.curl("a", "-x", PROXY, "http://shop/") == "200 b", "the first call succeeds")
        site.run("b", site.program, "check", "--strict", site.folder / "b.yaml")
        check(site.curl("c", "-H", "Host: shop", f"http://{IP['a']}:15001/") == "404", "another machine cannot call by name")
        site.capture("a")
        for host, expected in (("shop", "200 c"), ("shop.mesh", "200 b"), ("none.mesh", "404")):
            got = site.curl("a", "-H", f"Host: {host}", f"http://{IP['c']}:8080/")
            check(got == expected, f"redirected, {host} gives {expected}", got)


def grpc_and_websocket_clients_use_the_sidecar_as_proxy() -> None:
    with new_site() as site:
        site.start("a", "web", [])
        site.until_ready("a")
        for machine, kind, expected in (("b", "grpc", "status: StatusCode.OK"), ("c", "websocket", "ok: ")):
            site.spawn(machine, *python_module(f"dataplane.applications.{kind}_server"), "8080", "::")
            wait_until_open(site.machines[machine], machine, [8080])
            site.start(machine, kind, [IP["a"]])
            site.until_ready(machine)
            client = python_module(f"dataplane.applications.{kind}_client")
            direct = site.run(machine, *client, "127.0.0.1:8080")
            proxied = site.run("a", "env", f"http_proxy={PROXY}", *client, f"{kind}.mesh:8080", PROXY)
            check(proxied.count(expected) == direct.count(expected) > 0, f"{kind} works as without sidecars", f"{direct}\n{proxied}")


def a_call_waits_for_the_new_owner_of_an_address() -> None:
    with new_site() as site, ThreadPoolExecutor(1) as pool:
        listeners, url = {"transparent": True}, f"http://{IP['b']}:8080/"
        site.echo("b")
        site.start("a", "web", [], listeners=listeners)
        owner = site.start("b", "first", [IP["a"]], listeners=listeners)
        site.capture("a")
        site.capture("b")
        wait_for(lambda: site.curl("a", url) == "200 b", "the first owner responds")
        for service, signal_number in (("second", signal.SIGTERM), ("third", signal.SIGKILL)):
            end(owner, signal_number)
            # Keeps the new member from proving itself until the call is under way.
            rule = ["INPUT", "-p", "tcp", "--dport", "7946", "-j", "REJECT", "--reject-with", "tcp-reset"]
            for machine in "ab":
                site.run(machine, "iptables", "-A", *rule)
            owner = site.start("b", service, [IP["a"]], listeners=listeners)
            wait_until_open(site.machines["b"], "b", [15006])
            call = pool.submit(site.curl, "a", url)
            time.sleep(0.3)
            for machine in "ab":
                site.run(machine, "iptables", "-D", *rule)
            check(call.result() == "200 b", f"the first call after {signal_number.name} succeeds", call.result())


CASES = [most_names_start_a_store, an_empty_name_starts_no_store, clients_follow_a_server_that_has_moved,
         of_several_addresses_the_one_towards_the_seed_is_advertised, names_serve_only_the_application_and_take_no_outside_host,
         grpc_and_websocket_clients_use_the_sidecar_as_proxy, a_call_waits_for_the_new_owner_of_an_address]


def main() -> None:
    only = cases.options(__doc__, CASES).parse_args().only
    need_root("create network namespaces and firewall rules")
    need_tools("ip", "unshare", "setpriv", "dnsmasq", "curl", "iptables")
    need_packages(("grpcio", "grpc"), ("websockets", "websockets"))
    for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[variable]
    cases.run(CASES, only, at_once=1)


if __name__ == "__main__":
    main()
