"""Tests the firewall rules of `outrigger iptables`: atomic changes, open connections, excluded users and networks, the
same rules with every tool, and the comparison of `status`. Uses its own network namespaces,
and changes nothing outside of them. Needs root, iproute2, curl, and iptables or nft."""

import argparse
import contextlib
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from dataplane.transparent import (APP, CLIENT, RAW, SERVER, UID, WITHIN_SECONDS, End, Namespace, applications, config, sidecar, tools, wired_namespaces)
from harness.checks import check, wait_for
from harness.needs import need_root, need_tools, not_tried, skip
from harness.processes import end
from harness.programs import outrigger_binary

ANOTHER_UID = 1338
FAILED, USAGE, CONFLICT, DIFFERENT = 1, 2, 7, 9


def plain_config(port=RAW):
    """A sidecar without routes that forwards all connections."""
    return config([], {}, port=port)


class Machine(End):
    """A namespace with firewall rules and an optional sidecar."""

    def __init__(self, namespace, running=None, flags=()):
        super().__init__(namespace, running)
        self.flags = list(flags)

    def outrigger(self, verb, *arguments, path=None):
        """Returns exit code, standard output and standard error of `outrigger iptables VERB`."""
        environment = os.environ | ({"PATH": path} if path else {})
        command = [outrigger_binary(), "iptables", verb, *map(str, arguments)]
        done = self.namespace.run(*command, env=environment)
        return done.returncode, done.stdout, done.stderr

    def iptables(self, verb, *arguments):
        code, said, warned = self.outrigger(verb, *arguments, *self.flags)
        check(code == 0, f"iptables {verb} {' '.join(map(str, [*arguments, *self.flags]))}", said + warned)
        return said, warned

    def ours(self):
        return [line for line in self.rules() if "utrigger" in line.lower()]

    def is_redirected(self, version):
        """Whether rules of Outrigger are active for an IP version, according to the firewall tools."""
        tool = "iptables-save" if version == 4 else "ip6tables-save"
        saved = self.namespace.run(tool, "-t", "nat").stdout if shutil.which(tool) else ""
        if "-j OUTRIGGER_" in saved:
            return True
        table = self.namespace.run("nft", "list", "table", "inet", "outrigger").stdout if shutil.which("nft") else ""
        return " jump " in table and not (version == 6 and "meta nfproto ipv6 return" in table)


def received(connection, count):
    """Returns the next `count` bytes; fewer at the end."""
    pieces = b""
    while len(pieces) < count and (piece := connection.recv(count - len(pieces))):
        pieces += piece
    return pieces


class Pair:
    """Both ends of a connection between two namespaces, whatever proxies it passes."""

    def __init__(self, caller, called, address):
        with called.inside():
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            listener = socket.create_server((address, 0), family=family)
        listener.settimeout(WITHIN_SECONDS)
        with listener:
            with caller.inside():
                self.near = socket.create_connection((address, listener.getsockname()[1]), timeout=WITHIN_SECONDS)
            # Not HTTP, so that a sidecar forwards it immediately.
            self.near.sendall(b"\x00open")
            self.far, _ = listener.accept()
            self.far.settimeout(WITHIN_SECONDS)
            received(self.far, 5)

    def fault(self):
        """Returns nothing if bytes pass in both directions, first from the server."""
        try:
            for one, other in ((self.far, self.near), (self.near, self.far)):
                one.sendall(b"more")
                if (got := received(other, 4)) != b"more":
                    return f"got {got}"
        except OSError as error:
            return str(error)
        return None

    def close(self):
        self.near.close()
        self.far.close()


def check_all_pass(pairs, what):
    faults = [fault for pair in pairs if (fault := pair.fault())]
    check(not faults, f"{what}: {len(pairs)} connections pass bytes both ways", faults)


def check_open_connections(flags):
    """Connections in both directions and over both IP versions survive when rules are applied and removed."""
    with wired_namespaces() as (stranger, home), sidecar(home, plain_config()) as running:
        machine = Machine(home, running.sidecar, flags)

        def pairs():
            return ([Pair(stranger, home, address) for address in SERVER] + [Pair(home, stranger, address) for address in CLIENT])

        before = pairs()
        machine.iptables("apply", "-c", running.sidecar.path, "--inbound-ports", "all")
        check_all_pass(before, "open before the first `apply`")
        passed = "outrigger_passthrough_connections"
        under = pairs()
        counts = [machine.count(passed, direction=direction) for direction in ("inbound", "outbound")]
        check(counts == [2, 2], "  new connections go through the sidecar", counts)
        machine.iptables("apply", "-c", running.sidecar.path, "--inbound-ports", "all", "--skip-outbound", "1")
        check_all_pass(before + under, "open when `apply` changes the rules")
        said, warned = machine.iptables("remove")
        check(said == "removed\n" and "open connections through the sidecar: 4" in warned,
              "  `remove` reports connections that still go through the sidecar", said + warned)
        check_all_pass(before + under, "open when `remove` removes the rules")
        after = pairs()
        counts = [machine.count(passed, direction=direction) for direction in ("inbound", "outbound")]
        check(counts == [2, 2], "  new connections bypass the sidecar", counts)
        for pair in before + under + after:
            pair.close()
        wait_for(lambda: machine.outrigger("remove")[1:] == ("nothing to remove\n", ""), "all connections are closed")
        check(machine.ours() == [], "  no rules are left", machine.ours())


def check_changes_under_load(usable, rounds):
    """Changing the rules breaks no connection, neither open ones nor new ones."""
    faults, counts = [], {"made": 0, "passed": 0}
    is_over = threading.Event()

    def use(caller, called, address, blocks_each):
        """Opens one connection after the other, and exchanges some blocks on each."""
        while not is_over.is_set():
            try:
                pair = Pair(caller, called, address)
                counts["made"] += 1
                for _ in range(blocks_each):
                    block = os.urandom(50_000)
                    for one, other in ((pair.near, pair.far), (pair.far, pair.near)):
                        sender = threading.Thread(target=one.sendall, args=(block,))
                        sender.start()
                        if received(other, len(block)) != block:
                            raise OSError("received bytes differ from the sent ones")
                        sender.join()
                    counts["passed"] += 1
                    if is_over.is_set():
                        break
                pair.close()
            except OSError as error:
                faults.append(f"{address}: {error}")
                return

    with wired_namespaces() as (stranger, home), sidecar(home, plain_config()) as running:
        machine = Machine(home, running.sidecar)
        ways = [(stranger, home, address) for address in SERVER] + [(home, stranger, address) for address in CLIENT]
        # Some connections are long-lived, others are opened all the time.
        users = [threading.Thread(target=use, args=(*way, blocks_each)) for way in ways for blocks_each in (1, 1, 10**9)]
        for user in users:
            user.start()
        try:
            for number in range(rounds):
                one, other = (usable[(number + step) % len(usable)][1] for step in (0, 1))
                for words in (["apply", "--inbound-ports", "all", *one], ["apply", "--inbound-ports", "all", *other], ["remove"]):
                    code, said, warned = machine.outrigger(*words)
                    check(code == 0, f"round {number}: {' '.join(words)}", said + warned)
                    check(not faults, f"  {counts['made']} connections, {counts['passed']} blocks there and back", faults)
        finally:
            is_over.set()
        for user in users:
            user.join()
        check(not faults, "no connection was lost", faults)
        wait_for(lambda: machine.outrigger("remove")[1:] == ("nothing to remove\n", ""), "all connections are closed")
        check(machine.ours() == [], "  no rules are left", machine.ours())


@contextlib.contextmanager
def usually(flavor):
    """Replaces the `iptables` command, as an administrator can do with alternatives."""
    with tempfile.TemporaryDirectory(prefix="outrigger-tools-") as directory:
        for tool in ("iptables", "ip6tables"):
            for part in ("", "-save", "-restore"):
                Path(directory, tool + part).symlink_to(shutil.which(f"{tool}-{flavor}{part}"))
        before = os.environ["PATH"]
        os.environ["PATH"] = f"{directory}:{before}"
        try:
            yield
        finally:
            os.environ["PATH"] = before


@contextlib.contextmanager
def path_with(**scripts):
    """Search path in which these tools are shell scripts; `None` hides a tool."""
    with tempfile.TemporaryDirectory(prefix="outrigger-tools-") as directory:
        hidden = {name for name, script in scripts.items() if script is None}
        if hidden:
            for folder in reversed(os.environ["PATH"].split(os.pathsep)):
                for tool in Path(folder).glob("*") if Path(folder).is_dir() else []:
                    link = Path(directory, tool.name)
                    link.unlink(missing_ok=True)
                    if not any(tool.name.startswith(name) for name in hidden):
                        link.symlink_to(tool)
        for name, script in scripts.items():
            if script is not None:
                Path(directory, name).unlink(missing_ok=True)
                Path(directory, name).write_text(f"#!/bin/sh\n{script}\n", encoding="utf-8")
                Path(directory, name).chmod(0o755)
        yield directory if hidden else f"{directory}:{os.environ['PATH']}"


def check_all_or_nothing(home):
    """If a tool fails for one IP version, the rules of the other one do not change either."""
    machine = Machine(home, flags=["--no-nft"])
    broken = "cat >/dev/null; echo broken on purpose >&2; exit 4"
    empty = machine.ours()
    with path_with(**{"ip6tables-restore": broken}) as path:
        code, said, warned = machine.outrigger("apply", "--no-nft", path=path)
        words = ("broken on purpose", "the rules were not changed", "--no-ipv6")
        check(code == FAILED and said == "" and all(word in warned for word in words),
              "a first `apply` that fails for IPv6 reports it", (code, said, warned))
        check(machine.ours() == empty == [], "  and leaves no rules", machine.ours())
        machine.iptables("apply", "--ipv6", "--skip-outbound", "3306")
        before = machine.rules()
        code, said, warned = machine.outrigger("apply", "--no-nft", "--ipv6", "--skip-outbound", "5432", path=path)
        check(code == FAILED and said == "", "so does a second one", (code, said, warned))
        check(machine.rules() == before, "  and keeps the rules of the first, in the same order", machine.rules())
        code, said, warned = machine.outrigger("remove", path=path)
        check(code == FAILED and said == "" and "the rules were not changed" in warned,
              "a failed `remove` does not report success", (code, said, warned))
        check(machine.rules() == before, "  and keeps all rules", machine.rules())
    machine.iptables("remove")


def check_ipv6(home, flags):
    machine = Machine(home, flags=flags)
    machine.iptables("apply", "--ipv6")
    check(machine.is_redirected(4) and machine.is_redirected(6), "both IP versions are redirected")
    machine.iptables("apply", "--no-ipv6")
    check(machine.is_redirected(4) and not machine.is_redirected(6), "`apply --no-ipv6` removes the rules for IPv6",
          machine.rules())
    machine.iptables("remove")
    check(machine.ours() == [], "  and `remove` removes the rest", machine.ours())


def check_users(home, flags):
    """Rules that would redirect the sidecar's own connections are not applied."""
    machine = Machine(home, flags=flags)
    with sidecar(home, plain_config(APP)) as running:
        path = running.sidecar.path
        code, said, warned = machine.outrigger("apply", "-c", path, "--uid", ANOTHER_UID, *flags)
        check(code == CONFLICT and f"the sidecar runs as user {UID}" in warned and f"--uid {UID}" in warned,
              "`apply` with another user than the sidecar's fails, and names the right one", (code, said, warned))
        check(machine.ours() == [], "  and creates no rules", machine.ours())
        machine.iptables("apply", "-c", path, "--uid", f"nobody,{UID}")
        check(machine.is_redirected(4), "users can be given by name, and there can be several")
        code, said, warned = machine.outrigger("status", "-c", path, "--uid", ANOTHER_UID, *flags)
        check(code == DIFFERENT and f"the sidecar runs as user {UID}" in said, "  `status` compares the users", said + warned)
        with applications(home):
            _, warned = machine.iptables("apply", "-c", path, "--uid", f"{os.getuid()},{UID}")
            check("the application runs as user 0 (root), which --uid excludes" in warned, "a warning names an application that is excluded",
                  warned)
        machine.iptables("remove")
    code, _, warned = machine.outrigger("apply", "--uid", "no-such-user", *flags)
    check(code == USAGE and "unknown user `no-such-user`" in warned, "an error names a user that does not exist", warned)
    code, _, warned = machine.outrigger("apply", "--skip-networks", "10.0.0.0/8,db.internal", *flags)
    check(code == USAGE and "invalid network `db.internal`" in warned, "an error names an invalid network", warned)


def check_networks(stranger, home, flags):
    with sidecar(home, plain_config()) as running:
        machine = Machine(home, running.sidecar, flags)
        path = running.sidecar.path

        def through(direction, caller, called, addresses):
            before = machine.count("outrigger_passthrough_connections_total", direction=direction)
            for address in addresses:
                Pair(caller, called, address).close()
            return lambda: machine.count("outrigger_passthrough_connections_total", direction=direction) - before

        machine.iptables("apply", "-c", path, "--inbound-ports", "all", "--skip-networks", f"{CLIENT[0]}/24")
        grown = through("outbound", home, stranger, CLIENT)
        wait_for(lambda: grown() == 1, "connections to a network of --skip-networks are direct, others pass the sidecar")
        machine.iptables("apply", "-c", path, "--inbound-ports", "all", "--skip-networks", f"{CLIENT[0]},{CLIENT[1]}/64",
                         "--skip-inbound-networks", CLIENT[1])
        grown = through("inbound", stranger, home, SERVER)
        wait_for(lambda: grown() == 1, "connections from --skip-inbound-networks are direct, others pass the sidecar")
        grown = through("outbound", home, stranger, CLIENT)
        check(grown() == 0, "networks of both IP versions can be excluded", grown())
        machine.iptables("remove")


def check_one_set(home):
    """Only one set of rules is active, whatever tools created rules before."""
    machine = Machine(home)
    with path_with(iptables=None, ip6tables=None, xtables=None) as path:
        code, said, warned = machine.outrigger("apply", path=path)
        check(code == 0 and "IPv4 and IPv6" in said and "table inet outrigger" in str(machine.rules()),
              "without iptables, `apply` uses nft", (code, said, warned))
        code, said, _ = machine.outrigger("remove", path=path)
        check((code, said, machine.ours()) == (0, "removed\n", []), "  and `remove` removes it", said)
    with path_with(nft="echo 'Error: Could not process rule: Operation not supported' >&2; exit 1") as path:
        code, said, warned = machine.outrigger("apply", path=path)
        check(code == 0 and "OUTRIGGER_INBOUND" in str(machine.ours()), "where nft fails, `apply` uses iptables", said + warned)
        check("using iptables, because `nft` failed" in warned, "  and says so", warned)
    for flags, other in ((["--no-nft"], "nft"), ([], "iptables")):
        machine.iptables("apply", "--no-nft")
        both = machine.outrigger("print", "--nft")[1]
        check(machine.namespace.run("nft", "-f", "-", input=both).returncode == 0, "rules of both tools exist")
        code, said, _ = machine.outrigger("status")
        check(code == DIFFERENT and "rules of iptables and nft are active at the same time" in said, "  `status` reports it", said)
        _, warned = machine.iptables("apply", *flags)
        check(f"rules that were made with {other}" in warned, "  `apply` reports it", warned)
        left = str(machine.ours())
        check(("OUTRIGGER_INBOUND" in left) != ("table inet outrigger" in left), "  and keeps only one set", left)
        check(machine.namespace.run("nft", "-f", "-", input=both).returncode == 0, "rules of nft exist again")
        said, _ = machine.iptables("remove")
        check(said == "removed\n" and machine.ours() == [], "  `remove` removes all of them", machine.ours())


def check_status(home, flags):
    machine = Machine(home, flags=flags)
    code, said, _ = machine.outrigger("status", *flags)
    check(code == DIFFERENT and "nothing is redirected" in said and "outrigger iptables apply" in said,
          "`status` without rules shows how to fix it", said)
    machine.iptables("apply", "--skip-networks", "10.8.0.0/16", "--inbound-ports", "8080,9000-9010")
    arguments = ["--inbound-ports", "8080,9000-9010", "-o", "json", *flags]
    code, said, warned = machine.outrigger("status", "--skip-networks", "10.8.0.0/16", *arguments)
    told = json.loads(said)
    check(code == 0 and told["equal"] and told["ipv6"]["in_force"] == told["ipv6"]["wanted"],
          "  the rules of `apply` match with the same flags", said + warned)
    code, said, _ = machine.outrigger("status", *arguments)
    told = json.loads(said)
    check(code == DIFFERENT and told["ipv6"]["equal"] and not told["ipv4"]["equal"], "  and differ with other flags", said)
    check("10.8.0.0/16" in told["ipv4"]["in_force"]["outbound_except_networks"], "  and the differences are shown", said)
    machine.iptables("remove")


def check_preserved_source(home: Namespace, flags: list[str]) -> None:
    """The rules and routes for `listeners.preserve_source` come and go with the others."""
    def installed() -> list[str]:
        routes = [["ip", version, *what.split()] for version in ("-4", "-6") for what in ("rule", "route show table all")]
        commands = [["iptables-save"], ["ip6tables-save"], ["nft", "list", "tables"], *routes]
        lines = [line for command in commands if shutil.which(command[0]) for line in home.run(*command).stdout.splitlines()]
        return [line for line in lines if re.search("outrigger|15006", line, re.IGNORECASE)]

    machine, settings = Machine(home, flags=flags), plain_config()
    settings["listeners"]["preserve_source"] = True
    with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
        json.dump(settings, file)
        file.flush()
        machine.iptables("apply")
        plain = installed()
        _, warned = machine.iptables("apply", "-c", file.name)
        once = installed()
        machine.iptables("apply", "-c", file.name)
        check(not warned and installed() == once, "the rules for `preserve_source` can be applied twice", (warned, once))
        machine.iptables("status", "-c", file.name)
        home.run("ip", "-6", "rule", "del", "fwmark", "0x9e/0xff")
        code, said, _ = machine.outrigger("status", "-c", file.name, *flags)
        check(code == DIFFERENT and "IPv6: the routes" in said, "  `status` finds a missing routing rule", said)
        machine.iptables("apply")
        check(sorted(installed()) == sorted(plain), "  `apply` without the key removes them", installed())
        machine.iptables("apply", "-c", file.name)
        machine.iptables("remove")
        check(installed() == [], "  and so does `remove`", installed())


def check_watch(home: Namespace, flags: list[str]) -> None:
    """`watch` follows the files and restores each part of the rules, until `remove`."""
    machine, settings = Machine(home, flags=flags), plain_config()
    with tempfile.TemporaryDirectory() as folder, open(f"{folder}/log", "w+", encoding="utf-8") as log:
        file = Path(folder, "outrigger.yaml")
        settings["listeners"].update(preserve_source=True, capture="mesh", dns="127.0.0.1:15053")
        settings["mesh"] = {"node": "a", "gossip_key": "5a" * 32, "data_dir": folder, "route_by_name": True}
        file.write_text(json.dumps(settings), encoding="utf-8")

        def until_in_force(what: str, scope: str = "mesh") -> None:
            def status() -> dict:
                return json.loads(machine.outrigger("status", "-c", file, "-o", "json", *flags)[1])
            wait_for(lambda: status()["equal"], what, 30, lambda: status()["problems"])
            active = status()["ipv4"]["in_force"]
            check((active["outbound_scope"], active["inbound_listener"]) == (scope, 15006), what, active)

        def request(everything: bool, *members: str) -> None:
            text = json.dumps({"scope": {"everything": everything, "members": members}, "expiring": {}})
            Path(folder, "draft").write_text(text, encoding="utf-8")
            Path(folder, "draft").rename(Path(folder, "capture"))

        machine.iptables("apply", "-c", file)
        with home.inside():
            watch = subprocess.Popen([outrigger_binary(), "iptables", "watch"], stderr=log)
        try:
            request(False, *CLIENT, *(f"10.9.{number // 250}.{number % 250}" for number in range(2000)))
            until_in_force("`watch` adds 2,000 members")
            request(True, *CLIENT)
            until_in_force("  takes all destinations for a list of hosts", "all")
            request(False, *CLIENT)
            until_in_force("  and only the members afterwards")
            log.seek(0)
            check(not (said := log.read()), "  it leaves rules alone that nobody has disturbed", said)
            for command in ("nft flush set inet outrigger members_ipv6", "nft flush chain inet outrigger prerouting",
                            "nft flush ruleset", "iptables -t nat -I PREROUTING -j ACCEPT", "iptables -t mangle -F",
                            "ip rule del priority 10", "tc qdisc del dev lo clsact", "iptables -P FORWARD DROP"):
                home.run("sh", "-c", command)
                until_in_force(f"  the rules are in force after `{command}`")
            settings["service"]["address"], settings["listeners"]["outbound"]["address"] = "127.0.0.1:8765", "127.0.0.1:15002"
            file.write_text(json.dumps(settings), encoding="utf-8")
            wait_for(lambda: "8765" in str(machine.rules()), "the rules follow the file")
            check("15002" not in str(machine.rules()), "  they follow the file, except for keys that need a restart")
            machine.iptables("remove")
        finally:
            end(watch)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=1, help="number of rule changes under load; default: %(default)s")
    rounds = parser.parse_args().rounds
    need_root("create network namespaces and firewall rules")
    need_tools("ip", "unshare", "curl")
    if not os.path.exists("/proc/net/if_inet6"):
        skip("ipv6", "this kernel does not support IPv6")
    probe = Namespace()
    usable = [tool for tool in tools() if probe.run(*tool[2]).returncode == 0]
    end(probe.holder)
    if not usable:
        skip("nft", "neither iptables nor nft works in a network namespace")
    for name, flags, _ in usable:
        print(f"-- {name}")
        check_open_connections(flags)
        with wired_namespaces() as (stranger, home):
            check_ipv6(home, flags)
            check_users(home, flags)
            check_networks(stranger, home, flags)
            check_status(home, flags)
            check_preserved_source(home, flags)
            check_watch(home, flags)
    for flavor in ("legacy", "nft"):
        if shutil.which(f"iptables-{flavor}-save"):
            print(f"-- iptables-{flavor}")
            with usually(flavor):
                check_open_connections(["--no-nft"])
                with wired_namespaces() as (_, home):
                    check_preserved_source(home, ["--no-nft"])
                    check_watch(home, ["--no-nft"])
    print("-- changes under load")
    check_changes_under_load(usable, rounds)
    names = [name for name, _, _ in usable]
    with wired_namespaces() as (_, home):
        if "iptables" in names:
            print("-- atomic changes")
            check_all_or_nothing(home)
        if len(names) == 2:
            print("-- both tools")
            check_one_set(home)
        else:
            not_tried("iptables" if names[0] == "nft" else "nft", f"both tools at once: only {names[0]} is available")


if __name__ == "__main__":
    sys.exit(main())
