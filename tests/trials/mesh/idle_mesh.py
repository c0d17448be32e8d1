"""Fifty sidecars on one machine must agree on the members. Measures how long that takes after the last start, and their
resource usage at rest, and prints a Markdown table: CPU share of a core, and memory from /proc: resident, private
(without the shared program), and proportional. Only the agreement can fail, because the measured values depend on other
work of the machine.

    run.py idle_mesh --count 50 --seconds 20 --profile lan
    run.py idle_mesh --report DIR       # writes at-rest-DATE.md there"""

import argparse
import datetime
import os
import platform
import statistics
import subprocess
import time
from pathlib import Path

from harness.checks import check, measured
from harness.member import Member
from harness.mesh import Mesh
from harness.programs import ROOT, TARGET, outrigger_binary
from harness.trial import Trial

ONE_VIEW_SECONDS = 120
MOST_PERCENT, MOST_MB = 1.0, 20.0


def memory_mb(member, kind):
    """`Pss`: private memory and a proportional share of shared memory. `Rss`: private and shared memory.
    `Anonymous`: memory that is not backed by a file, and therefore private."""
    said = Path(f"/proc/{member.child.pid}/smaps_rollup").read_text(encoding="utf-8")
    return next(int(line.split()[1]) for line in said.splitlines() if line.startswith(f"{kind}:")) * 1024 / 1e6


def add_members(mesh: Mesh, count: int, profile: str) -> list[Member]:
    """Their applications get no requests. The certificates are issued in advance, so that they do not delay the starts."""
    members = [Member(mesh, f"n{number}", settings={"mesh": {"profile": profile}, "shutdown": {"grace": "0s"}})
               for number in range(1, count + 1)]
    for member in members:
        member.certificate()
    return members


def count_alive(member: Member) -> int:
    """Reads the metric, because a request for the list makes the sidecar connect to every member."""
    return int(member.metric('outrigger_gossip_members{state="alive"}') or 0)


def until(members, condition, what, seconds):
    """Waits until the condition holds for all sidecars; each is only checked until it does. Returns the elapsed time."""
    begun, left = time.monotonic(), list(members)
    while left := [member for member in left if not condition(member)]:
        if time.monotonic() - begun > seconds:
            seen = sorted({count_alive(member) for member in left})
            check(False, f"{what} within {seconds} s", f"{len(left)} do not; they see {seen} members alive")
        time.sleep(0.1)
    return time.monotonic() - begun


def at_rest(members, seconds):
    """Measures each idle sidecar for some seconds: CPU share of a core in percent, and memory in megabytes."""
    begun, before = time.monotonic(), [member.cpu_seconds() for member in members]
    time.sleep(seconds)
    took = time.monotonic() - begun
    shares = [(member.cpu_seconds() - was) / took * 100 for member, was in zip(members, before)]
    return shares, *([memory_mb(member, kind) for member in members] for kind in ("Pss", "Anonymous", "Rss"))


def table(members, took, seconds, shares, memory, own, resident):
    rows = [("CPU of each over %d s, %% of a core" % seconds, shares, MOST_PERCENT, "%.2f"),
            ("resident memory of each (RSS), MB", resident, MOST_MB, "%.1f"), ("of that its own, MB", own, None, "%.1f"),
            ("its part of what all have (PSS), MB", memory, None, "%.1f")]
    lines = [f"{len(members)} sidecars, one view {took:.1f} s after the last start (at most {ONE_VIEW_SECONDS})", "",
             "| at rest | least | median | most | all together | target for each | |", "|---|---|---|---|---|---|---|"]
    for what, values, target, form in rows:
        figures = [form % value for value in (min(values), statistics.median(values), max(values), sum(values))]
        verdict = "|" if target is None else f"{target:g} | {'met' if max(values) <= target else '**missed**'}"
        lines.append(f"| {what} | {' | '.join(figures)} | {verdict} |")
    return "\n".join(lines)


def write_report(args, found):
    """Returns the table, with a description of the machine."""
    today = datetime.date.today().isoformat()
    commit = subprocess.run(["git", "describe", "--always", "--dirty"], capture_output=True, text=True, check=False,
                            cwd=ROOT).stdout.strip()
    size = os.path.getsize(outrigger_binary()) / 1e6
    text = f"""# Sidecars at rest, {today}

`tests/trials/run.py idle_mesh --count {args.count} --seconds {args.seconds} --settle {args.settle} --profile {args.profile} --report DIR` writes this report:
real processes on loopback without requests, each with one worker, mutual TLS and the gossip profile `{args.profile}`.
CPU and memory are read from the kernel (`/proc/PID/stat`, `smaps_rollup`); 1 MB is 10^6 bytes.

Commit {commit}, a binary of {size:.1f} MB, {os.cpu_count()} cores, Linux {platform.release()}, {platform.libc_ver()[0]} {platform.libc_ver()[1]}.

{found}
"""
    path = args.report / f"at-rest-{today}.md"
    path.write_text(text, encoding="utf-8")
    print(f"written: {path}")


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--count", type=int, default=50)
    options.add_argument("--seconds", type=int, default=20, help="duration of the measurement in seconds")
    options.add_argument("--settle", type=int, default=5, help="pause before the measurement in seconds")
    options.add_argument("--profile", default="lan", choices=("local", "lan", "wan"))
    options.add_argument("--report", type=Path, metavar="DIR", help="write at-rest-DATE.md there, requires a build with `--release`")
    args = options.parse_args()
    if args.report is not None:
        os.environ.setdefault("OUTRIGGER_BIN", str(TARGET / "release/outrigger"))
    with Trial() as trial, Mesh(trial) as mesh:
        members = add_members(mesh, args.count, args.profile)
        for member in members:
            member.start()
        begun = time.monotonic()
        for member in members:
            member.until_ready()
        until(members, lambda member: count_alive(member) == args.count, f"all agree on {args.count} members", ONE_VIEW_SECONDS)
        took = time.monotonic() - begun
        measured(f"all agree on {args.count} members {took:.1f} s after the last start")
        time.sleep(args.settle)
        figures = at_rest(members, args.seconds)
        alive = {count_alive(member) for member in members}
        check(alive == {args.count}, "and still agree after the measurement", alive)
        found = table(members, took, args.seconds, *figures)
        print(found)
        if args.report is not None:
            write_report(args, found)


if __name__ == "__main__":
    main()
