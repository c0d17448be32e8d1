"""Starts processes on a given core, reads their CPU time and memory from /proc, and stops them."""

import collections
import os
import signal
import socket
import subprocess
import time

STOP_WITHIN_SECONDS = 5


class Failure(Exception):
    """An error that invalidates the results of a run."""


class Process:
    """A child process with all its descendants, on `core` unless that is None. A context manager, which stops it."""

    def __init__(self, command, core, log_path):
        self.command = [str(word) for word in command]
        self.core = core
        self.log_path = log_path
        self.child = None

    def __enter__(self):
        with open(self.log_path, "wb") as log:
            self.child = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT,
                preexec_fn=None if self.core is None else lambda: os.sched_setaffinity(0, {self.core}))
        return self

    def __exit__(self, *_):
        pids = tree(self.child.pid)
        for signal_number in (signal.SIGTERM, signal.SIGKILL):
            for pid in pids:
                send(pid, signal_number)
            try:
                self.child.wait(STOP_WITHIN_SECONDS)
                if signal_number == signal.SIGTERM:
                    pids = [pid for pid in pids[1:] if os.path.exists(f"/proc/{pid}")]
                    if not pids:
                        break
            except subprocess.TimeoutExpired:
                continue

    def log(self):
        with open(self.log_path, encoding="utf-8", errors="replace") as log:
            return log.read()

    def fail_if_ended(self):
        if self.child.poll() is not None:
            raise Failure(f"{os.path.basename(self.command[0])} ended with {self.child.returncode}:\n{self.log()[-2000:]}")

    def cpu_seconds(self):
        """Returns the user and system time of all threads of the process tree."""
        self.fail_if_ended()
        return sum(map(cpu_seconds, tree(self.child.pid)))

    def rss_kib(self):
        """Returns the resident memory of the process tree."""
        self.fail_if_ended()
        return sum(rss_kib(pid) for pid in tree(self.child.pid))


class Together:
    """Processes that are measured together. Does not start or stop any."""

    def __init__(self, processes):
        self.processes = processes

    def cpu_seconds(self):
        return sum(process.cpu_seconds() for process in self.processes)

    def rss_kib(self):
        return sum(process.rss_kib() for process in self.processes)


def send(pid, signal_number):
    try:
        os.kill(pid, signal_number)
    except ProcessLookupError:
        pass


def tree(root):
    """Returns the process IDs of `root` and its descendants, root first."""
    pids = [root]
    for pid in pids:
        try:
            for thread in os.listdir(f"/proc/{pid}/task"):
                with open(f"/proc/{pid}/task/{thread}/children", encoding="ascii") as children:
                    pids.extend(int(child) for child in children.read().split())
        except (FileNotFoundError, ProcessLookupError):
            continue
    return pids


def cpu_seconds(pid: int) -> float:
    """Reads the CPU clock of a process, whose ID is that of clock_getcpuclockid(3)."""
    return time.clock_gettime(~pid << 3 | 2)


def rss_kib(pid):
    with open(f"/proc/{pid}/status", encoding="utf-8", errors="replace") as status:
        for line in status:
            if line.startswith("VmRSS:"):
                return int(line.split()[1])
    return 0


# Their processes may not have started yet.
RECENT_PORTS: collections.deque[int] = collections.deque(maxlen=64)


def free_ports(count: int) -> list[int]:
    """Returns unused ports, which differ from each other and from those of the last calls."""
    ports: list[int] = []
    while len(ports) < count:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            port = taken.getsockname()[1]
        if port not in RECENT_PORTS:
            RECENT_PORTS.append(port)
            ports.append(port)
    return ports


def wait_until(condition, seconds, what, process):
    """Polls until `condition()` is true; raises a `Failure` after the time limit, or if a child process exits."""
    deadline = time.monotonic() + seconds
    while not condition():
        process.fail_if_ended()
        if time.monotonic() > deadline:
            raise Failure(f"{what}: not within {seconds} s\n{process.log()[-2000:]}")
        time.sleep(0.05)
