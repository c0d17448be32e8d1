"""Many members join without a pause, with the defaults of `outrigger join`, on a machine that has too little CPU for that. The
mesh must become whole, and declare no member dead. Then all are stopped for a while, and it must become whole again.

    run.py mass_join [--members 250] [--profile wan]"""

import argparse
import contextlib
import os
import re
import signal
import statistics
import tempfile
import time
from pathlib import Path

from harness.checks import check, check_quietly, measured
from harness.hosts import ask
from harness.joined import METRICS, START_SECONDS, Joined
from harness.processes import cpu_seconds, rss_kib
from harness.programs import echo_app

STOP_SECONDS, REST_SECONDS = 30, 10
INSTANCES = 10
DEATHS = ("member dead", "member reported dead", "this node was declared dead")


def is_whole_at(member: Joined, count: int) -> bool:
    """Whether it is ready, and sees all members as alive."""
    check_quietly(member.child.poll() is None, f"{member.name} runs", member.log.read_text()[-2000:])
    address = f"127.0.0.1:{member.ports[METRICS]}"
    alive = re.search(r'^outrigger_gossip_members{state="alive"} (\d+)', ask(address, "/metrics")[1], re.MULTILINE)
    return bool(alive and int(alive[1]) == count and ask(address, "/readyz")[0] == 200)


def seconds_until_whole(members: list[Joined], began: float) -> float:
    """Asks each member until it agrees, and begins again unless all have agreed at once."""
    while True:
        has_waited = False
        for member in members:
            while not is_whole_at(member, len(members)):
                check_quietly(time.monotonic() - began < START_SECONDS, f"the mesh becomes whole at {member.name}")
                has_waited = True
                time.sleep(0.5)
        if not has_waited:
            return time.monotonic() - began


def check_logs(members: list[Joined], what: str, ended_prefix: str = "") -> None:
    """Ignores the members whose names have that prefix. If many leave at once, some are logged as dead."""
    logs = "".join(member.log.read_text() for member in members)
    measured(f"so far, {logs.count('suspicion refuted')} suspicions were refuted")
    deaths = [line for line in logs.splitlines() if any(text in line for text in DEATHS)]
    if ended_prefix:
        deaths = [line for line in deaths if f'"node":"{ended_prefix}' not in line]
    check(not deaths, f"  no member is declared dead {what}", f"{len(deaths)} lines, such as {deaths[:3]}")


def private_megabytes(member: Joined) -> float:
    return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{member.child.pid}/status").read_text())[0]) * 1024 / 1e6


def print_memory_at_rest(server: Joined, members: list[Joined]) -> None:
    time.sleep(REST_SECONDS)
    for name, group in (("a member", members), ("the server", [server])):
        resident = statistics.median(rss_kib(one.child.pid) for one in group) * 1024 / 1e6
        private = statistics.median(map(private_megabytes, group))
        measured(f"at rest, {name} has {resident:.1f} MB resident, of which {private:.1f} MB are private")


def join_all(folder: Path, count: int, profile: str) -> None:
    with echo_app() as app, contextlib.ExitStack() as processes:
        members = [server := Joined(folder, "server", ["init"])]
        server.use_profile(profile)
        server.start(processes)
        server.wait_until_it_runs()
        # Made before, because each takes half a second, in which the mesh could rest.
        invitations = [server.invitation(f"s{service}", INSTANCES) for service in range(count // INSTANCES + 1)]
        began = time.monotonic()
        for number in range(1, count + 1):
            members.append(server.admit(f"m{number}", invitations[number // INSTANCES], app))
            members[-1].start(processes)
            if number % 50 == 0:
                measured(f"{number} have started after {time.monotonic() - began:.0f} s, load {os.getloadavg()[0]:.0f}")
        took = seconds_until_whole(members, began)
        measured(f"{count} members join within {took:.1f} s")
        measured(f"all together have used {sum(cpu_seconds(member.child.pid) for member in members):.0f} s of CPU")
        check_logs(members, "while they join")
        for member in members:
            member.child.send_signal(signal.SIGSTOP)
        time.sleep(STOP_SECONDS)
        began = time.monotonic()
        for member in members:
            member.child.send_signal(signal.SIGCONT)
        # Until their timers have fired, members show the state from before the stop.
        time.sleep(REST_SECONDS)
        took = seconds_until_whole(members, began)
        measured(f"after a stop of {STOP_SECONDS} s, the mesh is whole within {took:.0f} s")
        check_logs(members, "after the stop")
        print_memory_at_rest(server, members[1:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, default=250)
    parser.add_argument("--profile", default="lan")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        join_all(Path(folder), arguments.members, arguments.profile)


if __name__ == "__main__":
    main()
