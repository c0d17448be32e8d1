"""The programs of the trial `captured`, and the table of their results: between machines with sidecars, each must print the same
as without sidecars, except for the differences that docs/reference/applications.md explains."""

import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path

from dataplane.apps.clients import APPLICATIONS, Missing, python_with, read_notes, run, tool
from dataplane.apps.differences import BROKEN_OFF, differences
from dataplane.captured.machines import APP, CHAT, ECHO, GREETER, GRPC, LAN, OTHER, QUICK, REDIS, REQUESTS, TLS
from dataplane.transparent import host
from harness.checks import check
from harness.needs import not_tried
from harness.programs import python_module

APPLICATION, OTHER_PORT, NO_SIDECAR, ITSELF = COLUMNS = ("the application", "another port", "no sidecar", "itself")
# Most programs of the quick run wait most of the time.
AT_ONCE = 4 if QUICK else 1


def curl(address, port):
    return ["curl", "-fgsS", "--noproxy", "*", "--max-time", "10", f"http://{host(address)}:{port}/"]


def s_client(address, port):
    asked = "printf 'GET / HTTP/1.0\\r\\n\\r\\n'"
    answered = f"timeout 20 openssl s_client -connect '{host(address)}:{port}' -quiet 2>/dev/null"
    # The rest of the page changes with each request.
    return ["sh", "-c", f"{asked} | {answered} | grep -o s_server"]


def python(text):
    def command(address, port):
        connect = "import socket, sys, time\ns = socket.create_connection((sys.argv[1], int(sys.argv[2])), 10)\n"
        return [sys.executable, "-c", connect + text, address, str(port)]
    return command


def client_of(package, name):
    """One of the small programs of the trial `apps` that take an address."""
    return lambda address, port: [*python_module(f"dataplane.applications.{name}", python=python_with(package)),
                                  f"{host(address)}:{port}"]


def redis_cli(address, port):
    return [tool("redis-cli"), "-h", address, "-p", str(port), "ping"]


def inline_redis(address, port):
    tool("redis-server")
    return python("s.sendall(b'GET nothing\\r\\n'); print(s.recv(64).decode())")(address, port)


def java(folder):
    """Compiled in advance, so that it starts three times as fast. Offers an upgrade to HTTP/2 with its first request."""
    def command(address, port):
        built = folder / "Client.class"
        if not built.exists():
            compiler = [tool("javac"), "-d", folder, APPLICATIONS / "Client.java"]
            done = subprocess.run(compiler, capture_output=True, text=True, check=False)
            check(done.returncode == 0, "the Java client can be built", done.stderr)
        return [tool("java"), "-XX:TieredStopAtLevel=1", "-cp", str(folder), "Client", f"http://{host(address)}:{port}"]
    return command


@dataclass(frozen=True)
class Program:
    name: str
    port: int
    # Creates the command for an address and a port; raises `Missing`.
    command: Callable[[str, int], Sequence[str]]
    # The quick run only calls the application, over IPv6.
    is_long: bool = False


def programs(folder: Path) -> list[Program]:
    return [
        Program("curl", APP, curl),
        Program("curl --http2", APP, lambda *to: [*curl(*to), "--http2-prior-knowledge"]),
        Program("Java", REQUESTS, java(folder), is_long=True),
        Program("grpcio", GRPC, client_of("grpc", "grpc_client"), is_long=True),
        Program("WebSocket", CHAT, client_of("websockets", "websocket_client"), is_long=True),
        Program("a greeting (SMTP)", GREETER, python("print(s.recv(64).decode())")),
        Program("silent, then bytes", ECHO, python("time.sleep(0.4); s.sendall(b'\\0late'); print(s.recv(64)[1:].decode())")),
        Program("TLS (openssl)", TLS, s_client),
        Program("redis-cli", REDIS, redis_cli),
        Program("redis, inline", REDIS, inline_redis),
    ]


@dataclass(frozen=True)
class Cell:
    seconds: float
    # Unexplained lines that differ from the output without sidecars.
    wrong: list[str]

    def __str__(self):
        return f"{'FAILED' if self.wrong else 'ok'} {self.seconds * 1000:.0f} ms"


class Table:
    """Programs and destinations, each over both IP versions."""

    def __init__(self, machines, folder):
        """Runs the programs before any machine has a sidecar, to record the expected output."""
        self.machines = machines
        self.right = {}
        self.cells = {}
        tried = programs(folder)
        with ThreadPoolExecutor(AT_ONCE) as pool:
            for program, said in zip(tried, pool.map(self.said_without_sidecars, tried)):
                if isinstance(said, Missing):
                    not_tried(str(said), program.name)
                    continue
                broken = [line for lines in said.values() for line in lines if line.startswith(BROKEN_OFF)]
                check(any(said.values()) and not broken, f"{program.name} gets a response without sidecars", said)
                self.right[program] = said

    def said_without_sidecars(self, program):
        try:
            return self.said(program, program.port, "a", LAN["c"][0])
        except Missing as missing:
            return missing

    def said(self, program, port, caller, address):
        """Returns the output of the program by call."""
        command = program.command(address, port)
        with self.machines[caller].inside():
            said = run(command)
        # Sidecars add the client's address to redirected requests.
        told = [f"body: seen X-Forwarded-For: {own}" for own in LAN[caller]]
        notes = read_notes(program.name, said.replace(host(address).encode(), b"ADDRESS"))
        return {call: [line for line in lines if line not in told] for call, lines in notes.items()}

    def cell(self, program, port, caller, address):
        began = time.monotonic()
        said = self.said(program, port, caller, address)
        seconds = time.monotonic() - began
        right = self.right[program]
        found = [difference for call in right | said
                 for difference in differences(call, right.get(call, []), said.get(call, [])) if not difference.reason()]
        return Cell(seconds, [f"{difference.call}: {difference.line}" for difference in found])

    def fill(self, wanted):
        """`wanted` has programs, each with its column, the port, the client and the server."""
        jobs = [(program, column, port, caller, address) for program, column, port, caller, callee in wanted
                for address in LAN[callee][1 if QUICK and program.is_long else 0:]]
        with ThreadPoolExecutor(AT_ONCE) as pool:
            cells = pool.map(lambda job: self.cell(job[0], *job[2:]), jobs)
            for (program, column, *_), cell in zip(jobs, cells):
                self.cells.setdefault((program, column), []).append(cell)

    def ports(self):
        """Ports at which some programs need the application, in pairs: one for `a`, one for `b`. In the last pair, `b`
        uses the default port."""
        found = sorted({program.port for program in self.right if not QUICK or program.is_long or program.port == REDIS} - {APP})
        last = found.pop() if found else APP
        return [*zip_longest(found[::2], found[1::2], fillvalue=APP), (last, APP)]

    def applications(self, ports):
        """Calls the applications of both sidecars; `ports` has the port of `a` and that of `b`."""
        ways = (("b", "a", ports[0]), ("a", "b", ports[1]))
        calls = [(program, APPLICATION, port, caller, callee) for caller, callee, port in ways
                 for program in self.right if program.port == port and (program, APPLICATION) not in self.cells]
        self.fill(calls)

    def others(self):
        """Calls all servers except the applications."""
        self.fill([call for program in self.right if not (QUICK and program.is_long) for call in (
            (program, OTHER_PORT, OTHER if program.port == APP else program.port, "a", "b"),
            (program, NO_SIDECAR, program.port, "a", "c"),
            (program, ITSELF, program.port, "a", "a"))])

    def print(self):
        print(f"\n{'':20}" + "".join(f"{column:>24}" for column in COLUMNS))
        for program in self.right:
            texts = [" ".join(map(str, self.cells.get((program, column), "-"))) for column in COLUMNS]
            print(f"{program.name:20}" + "".join(f"{text:>24}" for text in texts))
        print("(over IPv4 and over IPv6; single times are over IPv6)\n")
        wrong = [f"{program.name}, {column}: {cell.wrong}" for (program, column), cells in self.cells.items()
                 for cell in cells if cell.wrong]
        check(not wrong, "every program gets the same as without sidecars", "\n".join(wrong))
