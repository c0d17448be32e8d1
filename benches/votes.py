#!/usr/bin/env python3
"""Measures how long fifty sidecars take to agree on a change of two routes: `POST /v1/state/apply`, which lets all
sidecars vote and then writes the change, compared with the vote alone (`dry_run`) and with a write without a vote (`PUT
/v1/routes/NAME`), in turns.

    cargo build --release -p outrigger && benches/votes.py [--report DIR]

Real processes on loopback with mutual TLS; three of them are servers of the store. Most changes are sent to one sidecar
that is not a server; afterwards some other sidecars get one change each, for which they must first connect to the
others. Standard library only."""

import argparse
import collections
import datetime
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests/trials"))

from harness.checks import check, check_quietly
from harness.hosts import ask
from harness.member import Member
from harness.mesh import Mesh
from harness.programs import TARGET, outrigger_binary
from harness.sidecar import CHANGE
from harness.trial import Trial
from mesh.idle_mesh import add_members, until

SERVERS = 3
ONE_VIEW_SECONDS = 60
# Target for the duration of a vote, in addition to the checks.
BOUND_MS = 500
APPLY, TRY, PUT = "a change of two routes, with a vote", "the vote alone", "one route, without a vote"
FIRST = "the first change that a sidecar asks for"
FIRSTS = 15  # sidecars that get one change each


def change(member, method, path, body, fine=(200,)):
    """Returns the response time in milliseconds, and the response."""
    connection = member.host.http(member.admin, timeout=20)
    begun = time.perf_counter()
    connection.request(method, path, json.dumps(body), CHANGE)
    response = connection.getresponse()
    told = json.loads(response.read())
    took = (time.perf_counter() - begun) * 1000
    connection.close()
    if response.status not in fine:
        check(False, f"{method} {path}", told)
    return took, told


def route(version, name):
    return {"service": "shop", "match": {"path_prefix": f"/{version}/{name}"}}


def until_taken(member, told):
    """Waits until all sidecars use the change, so that it does not affect the next measurement."""
    revision = told.get("written", told.get("revision"))
    check_quietly(ask(member.admin, f"/v1/state/sidecars?revision={revision}&wait=5s")[0] == 200, "all sidecars apply the change", told)


def apply(member, version, count, **more):
    entries = {f"routes/{name}": json.dumps(route(version, name)) for name in "ab"}
    took, told = change(member, "POST", "/v1/state/apply", {"entries": entries, **more})
    agreed = [vote["vote"] for vote in told["votes"]].count("yes")
    check_quietly(agreed == count - 1, f"{count - 1} agree", told["votes"])
    if told["applied"]:
        until_taken(member, told)
    return took


def measure(members, changes):
    """Returns the durations in milliseconds, by kind of request."""
    took = collections.defaultdict(list)
    asked, count = members[SERVERS], len(members)
    apply(asked, "warm", count)
    for number in range(changes):
        took[TRY].append(apply(asked, number, count, dry_run=True))
        took[APPLY].append(apply(asked, number, count))
        alone, told = change(asked, "PUT", "/v1/routes/single", route(number, "single"))
        until_taken(asked, told)
        took[PUT].append(alone)
    for member in members[-FIRSTS:]:
        # On a loaded machine, a sidecar may not have verified the identity of another one yet: the request is rejected,
        # and not counted.
        entries = {f"routes/{name}": json.dumps(route(member.name, name)) for name in "ab"}
        first, told = change(member, "POST", "/v1/state/apply", {"entries": entries}, fine=(200, 409))
        if told.get("applied"):
            until_taken(member, told)
            took[FIRST].append(first)
    return took


def share(values, percent):
    """Returns a percentile."""
    return sorted(values)[max(-(-len(values) * percent // 100) - 1, 0)]


def table(took):
    lines = ["| what | times | p50, ms | p99, ms | most, ms |", "|---|--:|--:|--:|--:|"]
    for what, values in ((what, took[what]) for what in (APPLY, TRY, PUT, FIRST) if took[what]):
        lines.append(f"| {what} | {len(values)} | {share(values, 50):.1f} | {share(values, 99):.1f} | {max(values):.1f} |")
    return "\n".join(lines)


def load():
    return " ".join(f"{value:.2f}" for value in os.getloadavg())


def others_seconds(members):
    """Returns the CPU time that all processes of this machine have used, and that of the sidecars."""
    fields = Path("/proc/stat").read_text(encoding="utf-8").split("\n", 1)[0].split()[1:]
    ticks = os.sysconf("SC_CLK_TCK")
    busy = sum(int(fields[place]) for place in (0, 1, 2, 5, 6)) / ticks
    return busy - sum(member.cpu_seconds() for member in members) - sum(os.times()[:2])


def processor():
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    return next((line.split(": ")[1] for line in lines if line.startswith("model name")), platform.machine())


def report(args, text):
    today = datetime.date.today().isoformat()
    commit = subprocess.run(["git", "describe", "--always"], capture_output=True, text=True, check=False, cwd=ROOT).stdout.strip()
    text = f"""# Votes on a change, {today}

`benches/votes.py --count {args.count} --changes {args.changes} --report DIR` writes this; what is measured how is in
benches/README.md.

Commit {commit}, built with `--profile {Path(outrigger_binary()).parent.name}`, {os.cpu_count()} cores ({processor()}), Linux {platform.release()}, {platform.libc_ver()[0]} {platform.libc_ver()[1]}.

{text}
"""
    path = args.report / f"votes-{today}.md"
    path.write_text(text, encoding="utf-8")
    print(f"written: {path}")


def main():
    options = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--count", type=int, default=50)
    options.add_argument("--changes", type=int, default=200)
    options.add_argument("--report", type=Path, metavar="DIR", help="write votes-DATE.md there, requires a build with `--release`")
    args = options.parse_args()
    if args.report is not None:
        os.environ.setdefault("OUTRIGGER_BIN", str(TARGET / "release/outrigger"))
    with (tempfile.TemporaryDirectory(prefix="outrigger-", dir=TARGET) as directory, Trial(directory=directory) as trial,
          Mesh(trial) as mesh):
        members = add_members(mesh, args.count, "lan")
        for number, member in enumerate(members):
            member.settings |= {"store": member.store_server(SERVERS) if number < SERVERS else member.store_client(),
                                "services": {"shop": {"endpoints": ["127.0.0.1:9"]}}}
        mesh.start()
        until(members, lambda member: member.alive() == args.count, f"all agree on {args.count} members", ONE_VIEW_SECONDS)
        until(members, Member.has_store, "every sidecar has the store", ONE_VIEW_SECONDS)
        before, begun, others = load(), time.monotonic(), others_seconds(members)
        took = measure(members, args.changes)
        others = (others_seconds(members) - others) / (time.monotonic() - begun) / os.cpu_count()
        met = share(took[APPLY], 99) <= BOUND_MS
        text = (f"{args.count} sidecars, {SERVERS} of which keep the store. Load average before {before}, after {load()}; processes "
                f"beside them used {others:.0%} of the processors.\n\n{table(took)}\n\n"
                f"With a vote, p99 at most {BOUND_MS} ms: {'met' if met else '**missed**'}.")
        print(text)
        if args.report is not None:
            report(args, text)
    sys.exit(0 if met else 1)


if __name__ == "__main__":
    main()
