"""Generates load with wrk and h2load, and keeps idle connections open. Any failed request is a `Failure`."""

import contextlib
import random
import re
import select
import socket
import struct
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from processes import Failure
from shapes import Shape

UNITS = {"us": 1, "ms": 1_000, "s": 1_000_000, "m": 60_000_000}
DIFFERENT_REQUESTS = 1000


@dataclass
class Load:
    """Results of a load generator."""
    requests: int
    seconds: float
    p50_us: float
    p99_us: float
    # Only known at a fixed rate.
    p999_us: float = 0.0


def run_on(core, command, seconds):
    """Runs a load generator on `core`; kills it if it runs much longer than configured."""
    try:
        done = subprocess.run(
            ["taskset", "-c", str(core), *command], capture_output=True, text=True, timeout=seconds + 30, check=False)
    except subprocess.TimeoutExpired as error:
        raise Failure(f"{command[0]} did not end") from error
    if done.returncode != 0:
        raise Failure(f"{' '.join(command)}: exit {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


def fixed_rate(core: int, binary: str, address: str, path: str, rate: int, seconds: int) -> Load:
    """Runs fixed_rate.rs."""
    command = [str(binary), address, "bench", str(rate), str(seconds), path]
    requests, *percentiles = map(int, run_on(core, command, seconds).split())
    return Load(requests, seconds, *percentiles)


def wrk(core, url, seconds, connections=64, headers=()):
    command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--latency", "--timeout", "10s"]
    for header in headers:
        command += ["-H", header]
    return parse_wrk(run_on(core, command + [url], seconds))


def shaped(core: int, url: str, seconds: int, shape: Shape, connections: int, pause_ms: tuple[int, int] | None) -> Load:
    """Sends different requests of `shape`. They are prepared, so that wrk is not the bottleneck."""
    source = random.Random(1)
    texts = (shape.http1(source).decode().replace("\r\n", "\\r\\n") for _ in range(DIFFERENT_REQUESTS))
    with tempfile.NamedTemporaryFile("w", prefix="wrk-", suffix=".lua") as script:
        script.write("local all, at = {" + ",\n".join(f"'{text}'" for text in texts) + "}, 0\n"
                     "function request() at = at % #all + 1; return all[at] end\n")
        script.write(f"function delay() return math.random({pause_ms[0]}, {pause_ms[1]}) end\n" if pause_ms else "")
        script.flush()
        command = ["wrk", "-t1", f"-c{connections}", f"-d{seconds}s", "--latency", "--timeout", "10s", "-s", script.name, url]
        return parse_wrk(run_on(core, command, seconds))


@contextlib.contextmanager
def h2load_request(address: str, shape: Shape) -> Iterator[list[str]]:
    """The arguments for one request of `shape`, which h2load repeats. That saves a proxy little, because HPACK tables do not
    keep tokens."""
    target, fields = shape.filled(random.Random(1))
    with tempfile.NamedTemporaryFile(prefix="h2load-") as body:
        body.write(shape.body)
        body.flush()
        upload = ["-d", body.name] if shape.body else []
        yield [*upload, *(f"-H{name}: {value}" for name, value in fields.items()), f"http://{address}{target}"]


def repeated(core: int, address: str, shape: Shape, options: list[str], size: int | None = None) -> Load:
    """`options` give h2load the connections and the end of the load. `size` is that of all response bodies, if it is known."""
    with h2load_request(address, shape) as (*request, url):
        return logged_h2load(core, url, [*options, *request], 120, size)


def parse_wrk(output):
    if "Non-2xx" in output or "Socket errors" in output:
        raise Failure(f"wrk saw failed requests:\n{output}")
    requests, seconds, unit = re.search(r"(\d+) requests in ([\d.]+)(us|ms|s|m)", output).groups()
    if int(requests) == 0:
        raise Failure(f"wrk got no response:\n{output}")
    return Load(int(requests), float(seconds) * UNITS[unit] / 1e6,
                wrk_percentile(output, "50"), wrk_percentile(output, "99"))


def wrk_percentile(output, percent):
    value, unit = re.search(rf"^\s+{percent}%\s+([\d.]+)(us|ms|s|m)", output, re.MULTILINE).groups()
    return float(value) * UNITS[unit]


def h2load(core, url, seconds, connections=16, streams=16):
    return logged_h2load(core, url, [f"-c{connections}", f"-m{streams}", f"-D{seconds}"], seconds)


def counted(core: int, url: str, requests: int, size: int) -> Load:
    """Sends HTTP/1.1 requests on 64 connections, and waits for the last response. A load that ends after a time abandons
    its requests, so a proxy closes their upstream connections, and pays for new handshakes in the next measurement."""
    return logged_h2load(core, url, ["--h1", "-c64", f"-n{requests}"], 120, requests * size)


def logged_h2load(core: int, url: str, options: list[str], most_seconds: int, all_bytes: int | None = None) -> Load:
    """h2load prints no percentiles, but logs every request: start time, status, microseconds."""
    with tempfile.NamedTemporaryFile("r", prefix="h2load-", suffix=".tsv") as log:
        began = time.monotonic()
        output = run_on(core, ["h2load", "-t1", *options, f"--log-file={log.name}", url], most_seconds)
        seconds = time.monotonic() - began
        done, failed = parse_h2load(output)
        rows = [line.split("\t") for line in log]
    statuses = {row[1] for row in rows}
    # h2load cannot read a status without a reason phrase, which is what HAProxy makes of a response in HTTP/2.
    is_whole = statuses == {"0"} and f"({all_bytes}) data" in output
    if not is_whole and (failed or statuses != {"200"}):
        raise Failure(f"h2load saw failed requests, statuses {statuses}:\n{output}")
    times = sorted(int(row[2]) for row in rows)
    return Load(done, seconds, times[len(times) // 2], times[len(times) * 99 // 100])


def parse_h2load(output):
    numbers = re.search(r"requests: \d+ total, \d+ started, (\d+) done, \d+ succeeded, "
                        r"(\d+) failed, (\d+) errored, (\d+) timeout", output).groups()
    done, failed, errored, timeout = map(int, numbers)
    if "0 4xx, 0 5xx" not in output:
        failed += 1
    return done, failed + errored + timeout


REQUEST = b"GET / HTTP/1.1\r\nHost: bench\r\n\r\n"
BATCH = 100
# Each source address has its own range of ephemeral ports; 5,000 connections each leave room for the load generators.
CONNECTIONS_PER_SOURCE = 5_000


class IdleConnections:
    """Keep-alive connections after one request each. Use as a context manager."""

    def __init__(self, address, count):
        self.address = address
        self.count = count
        self.sockets = []

    def __enter__(self):
        while len(self.sockets) < self.count:
            batch = [self.open(len(self.sockets) + index)
                     for index in range(min(BATCH, self.count - len(self.sockets)))]
            self.sockets += batch
            ask_all(batch)
        return self

    def open(self, index):
        source = f"127.0.0.{2 + index // CONNECTIONS_PER_SOURCE}"
        return socket.create_connection(self.address, timeout=5, source_address=(source, 0))

    def fail_if_cut(self):
        """Checks that all connections are open, and that a sample of them still works."""
        cut = [connection for connection in self.sockets if readable(connection)]
        if cut:
            raise Failure(f"{len(cut)} of {self.count} idle connections were closed")
        ask_all(self.sockets[::max(1, self.count // BATCH)])

    def __exit__(self, *_):
        for connection in self.sockets:
            # Closes with a reset, because 10,000 sockets in TIME_WAIT would affect the next measurement.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            connection.close()


class StalledDownloads(IdleConnections):
    """Clients that ask for a gigabyte, and read nothing."""

    def __enter__(self) -> Self:
        for index in range(self.count):
            self.sockets.append(self.open(index))
            self.sockets[-1].sendall(b"GET /bytes/1000000000 HTTP/1.1\r\nHost: bench\r\n\r\n")
            # Waits for the start of the response.
            self.sockets[-1].recv(1, socket.MSG_PEEK)
        return self

    def fail_if_cut(self) -> None:
        """Checks that the kernel has memory left, that other clients are served, and that the downloads go on."""
        used = int(Path("/proc/net/sockstat").read_text(encoding="ascii").split("TCP:")[1].splitlines()[0].split()[-1])
        limit = int(Path("/proc/sys/net/ipv4/tcp_mem").read_text(encoding="ascii").split()[1])
        # The kernel then drops packets, and their senders wait for up to two minutes.
        if used > limit:
            raise Failure(f"TCP sockets hold {used} pages of memory, and net.ipv4.tcp_mem allows {limit}")
        with IdleConnections(self.address, BATCH) as others:
            others.fail_if_cut()
        for connection in self.sockets[::max(1, self.count // BATCH)]:
            connection.settimeout(60)
            with connection.makefile("rb") as response:
                if not (start := response.read(1 << 21)).startswith(b"HTTP/1.1 200 ") or len(start) < 1 << 21:
                    raise Failure(f"a stalled download ended after {len(start)} bytes: {start[:80]!r}")


def ask_all(connections):
    for connection in connections:
        connection.sendall(REQUEST)
    for connection in connections:
        answer = read_answer(connection)
        if not answer.startswith(b"HTTP/1.1 200 "):
            raise Failure(f"unexpected response on a keep-alive connection: {answer[:80]!r}")


def read_answer(connection):
    """Reads one response, with a Content-Length or chunked (short responses arrive with all chunks at once)."""
    answer = b""
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        piece = connection.recv(65536)
        answer += piece
        head, separator, body = answer.partition(b"\r\n\r\n")
        length = re.search(rb"(?i)\r\ncontent-length: *(\d+)", head)
        if not piece or separator and (len(body) >= int(length[1]) if length else body.endswith(b"0\r\n\r\n")):
            return answer
    return b""


def readable(connection):
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return bool(poll.poll(0))
