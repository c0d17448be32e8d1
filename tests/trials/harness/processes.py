"""Ends, pauses and measures child processes."""

import contextlib
import glob
import os
import re
import signal
import subprocess
import time
from pathlib import Path


def end(child, signal_number=signal.SIGTERM, seconds=15):
    """Sends a signal to a child process, waits until it exits, and returns the exit code."""
    if child.poll() is None:
        child.send_signal(signal_number)
        try:
            child.wait(seconds)
        except subprocess.TimeoutExpired:
            child.kill()
            child.wait()
    return child.returncode


def rss_kib(pid):
    with open(f"/proc/{pid}/status", encoding="utf-8") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmRSS:"))


def until_asleep(pid: int, thread: str) -> None:
    """Waits until the thread with this name has nothing to do, at most for a second."""
    deadline = time.monotonic() + 1
    with contextlib.suppress(OSError):
        for path in Path(f"/proc/{pid}/task").glob("*/stat"):
            while re.search(rf"\({thread}\) [RD]", path.read_text(encoding="utf-8")) and time.monotonic() < deadline:
                time.sleep(0.001)


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def kill(process):
    """Kills a process, even if it is stopped, and waits until it has exited."""
    if process.poll() is None:
        process.send_signal(signal.SIGKILL)
        process.wait()


def stop(process, seconds=60):
    """Stops a process with SIGSTOP; returns when all threads are stopped."""
    process.send_signal(signal.SIGSTOP)
    deadline = time.monotonic() + seconds
    while any(state(task) not in "TtXZ" for task in glob.glob(f"/proc/{process.pid}/task/*")):
        if time.monotonic() > deadline:
            raise RuntimeError(f"process {process.pid} does not stop")
        time.sleep(0.001)


def go_on(process):
    """Continues a stopped process."""
    process.send_signal(signal.SIGCONT)


def state(task):
    try:
        text = Path(task, "stat").read_text(encoding="utf-8", errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return "X"
    return text.rpartition(")")[2].split()[0]
