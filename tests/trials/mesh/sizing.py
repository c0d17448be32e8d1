"""Lets one mesh grow, and measures at each size what a member and the server cost at rest, and how many TLS handshakes a new
member causes, with its invitation. That number must not grow with the mesh. Each service has five instances, which
call the previous service.

    run.py sizing [--members 50 250] [--profile wan]

If the machine is short of CPU, late probes are repeated over TCP and count as handshakes. The profile `wan` avoids that.
The mesh has a network namespace of its own, in which nftables counts its packets."""

import argparse
import contextlib
import json
import re
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from harness import testnet
from harness.checks import check, check_quietly, measured
from harness.hosts import LOCAL, ask
from harness.joined import AUTHORITY, METRICS, Joined
from harness.needs import need_tools, skip
from harness.processes import cpu_seconds, end
from harness.programs import echo_app
from mesh.mass_join import check_logs, private_megabytes, seconds_until_whole

INSTANCES, STARTS, SETTLING_SECONDS = 5, 14, 15
# Each member calls the certificate authority twice in this time, so all such periods have the same number of those handshakes.
PERIOD_SECONDS = 122


def count_packets(server: Joined) -> None:
    ports = ", ".join(map(str, server.ports.values()))
    done = LOCAL.run("nft", "-f", "-", input=f"""table ip sizing {{
        counter hellos {{}}; counter authority {{}}; counter everybody {{}}; counter server {{}}
        chain input {{
            type filter hook input priority 0
            counter name everybody
            meta l4proto tcp @ih,0,24 0x160301 counter name hellos
            tcp dport {server.ports[AUTHORITY]} @ih,0,24 0x160301 counter name authority
            th sport {{ {ports} }} counter name server
            th dport {{ {ports} }} counter name server
        }}
    }}""")
    check_quietly(done.returncode == 0, "nftables counts", done.stderr)


def counted(name: str, unit: str, action: str = "reset") -> int:
    """Reads a counter. The action `list` leaves it as it is."""
    return json.loads(LOCAL.run("nft", "-j", action, "counter", "ip", "sizing", name).stdout)["nftables"][-1]["counter"][unit]


def total_of(series: str, members: list[Joined]) -> int:
    """Adds up the metrics that match the pattern `series`."""
    metrics = "".join(ask(f"127.0.0.1:{member.ports[METRICS]}", "/metrics")[1] for member in members)
    return sum(map(int, re.findall(rf"^{series} (\d+)", metrics, re.MULTILINE)))


def periodic_calls(members: list[Joined]) -> Counter[str]:
    """Members that have joined together make these calls in waves, so two periods differ in their number.
    A member compares its clock every five minutes, on the port of the authority, which does not count that as a request."""
    return Counter({
        "state exchanges": total_of('outrigger_gossip_push_pulls_total{result="ok"}', members),
        "comparisons of clocks": counted("authority", "packets", "list") - total_of("outrigger_ca_requests_total{.*}", members[:1]),
    })


def measure_rest(members: list[Joined]) -> float:
    """Returns the handshakes per second."""
    for name in ("everybody", "server", "hellos"):
        counted(name, "bytes")
    before = [cpu_seconds(member.child.pid) for member in members]
    time.sleep(PERIOD_SECONDS)
    shares = [(cpu_seconds(member.child.pid) - start) / PERIOD_SECONDS * 100 for member, start in zip(members, before, strict=True)]
    total, server = (counted(name, "bytes") / PERIOD_SECONDS / 1000 for name in ("everybody", "server"))
    measured(f"among {len(members) - 1}, a member takes {statistics.mean(shares[1:]):.2f} % of a core, "
             f"{statistics.median(map(private_megabytes, members)):.1f} MB and {(2 * total - server) / len(members):.1f} kB/s; "
             f"the server {shares[0]:.2f} %, {private_megabytes(members[0]):.1f} MB and {server:.1f} kB/s")
    return counted("hellos", "packets") / PERIOD_SECONDS


def handshakes_per_start(invite: Callable[[int], Joined], usual_rate: float, processes: contextlib.ExitStack) -> float:
    """Starts members during one period. They run until `processes` is closed."""
    counted("hellos", "packets")
    began = time.monotonic()
    for number in range(STARTS):
        member = invite(number)
        member.start(processes)
        processes.callback(end, member.child)
        member.wait_until_ready()
        time.sleep(max(0, began + PERIOD_SECONDS * (number + 1) / STARTS - time.monotonic()))
    handshakes = counted("hellos", "packets") - usual_rate * (time.monotonic() - began)
    return handshakes / STARTS


def grow(folder: Path, sizes: list[int], profile: str) -> None:
    with echo_app() as app, contextlib.ExitStack() as processes:
        members = [server := Joined(folder, "server", ["init"])]
        server.use_profile(profile)
        server.start(processes)
        server.wait_until_ready()
        count_packets(server)
        handshakes = []
        for size in sizes:
            for number in range(len(members) - 1, size):
                if number % INSTANCES == 0:
                    invitation = server.invitation(f"s{number // INSTANCES}", INSTANCES)
                members.append(server.admit(f"m{number}", invitation, app))
                members[-1].start(processes)
            seconds_until_whole(members, time.monotonic())
            for number, member in enumerate(members[1 + INSTANCES:]):
                status, text = member.call(f"s{number // INSTANCES}")
                # Without a rule, the called sidecar denies it.
                check_quietly(status == 403, f"the first call of {member.name} arrives", (status, text))
            time.sleep(SETTLING_SECONDS)
            before = periodic_calls(members)
            rate = measure_rest(members)
            at_rest = periodic_calls(members) - before
            with contextlib.ExitStack() as newcomers:
                each = handshakes_per_start(lambda number: server.invite(f"new-{size}-{number}", "s0", app), rate, newcomers)
                with_starts = periodic_calls(members) - before - at_rest
            # All members may compare their clocks in one period. A call of each member for each start would make many more.
            for kind, most in (("state exchanges", size - 1), ("comparisons of clocks", len(members))):
                check(with_starts[kind] <= at_rest[kind] + most,
                      f"  {with_starts[kind]} {kind} beside {STARTS} starts, and {at_rest[kind]} at rest")
            handshakes.append(each - (with_starts.total() - at_rest.total()) / STARTS)
            measured(f"a start causes {handshakes[-1]:.1f} handshakes, beside {rate:.1f} per second at rest")
            check_logs(members, f"among {size}", ended_prefix="new-")
        check(0 < max(handshakes) <= 1.2 * handshakes[0], "the handshakes of a start grow by less than a fifth", handshakes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, nargs="+", default=[50, 250])
    parser.add_argument("--profile", default="lan")
    arguments = parser.parse_args()
    need_tools("nft")
    if unmet := testnet.missing():
        skip(*unmet)
    with testnet.Network(1) as network, network.hosts[0].inside(), tempfile.TemporaryDirectory() as folder:
        grow(Path(folder), arguments.members, arguments.profile)


if __name__ == "__main__":
    main()
