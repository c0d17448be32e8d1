"""Teams behind firewalls. Each member admits only its own team, the servers, and the one member that calls it. A team has two
instances of a service, and a client that calls the service of the next team. Before that, one member loses UDP.

    run.py teams [--teams 10] [--seconds 300] [--reject]"""

import argparse
import contextlib
import statistics
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from harness import testnet
from harness.checks import check, check_quietly, measured, wait_for
from harness.joined import GOSSIP, INBOUND, Joined
from harness.needs import need_tools, skip
from harness.processes import end, kill
from harness.programs import echo_binary

SERVERS, KILLS, APP = 3, 8, "127.0.0.1:8080"


@dataclass
class Team:
    service: str
    instances: list[Joined]
    client: Joined

    def members(self) -> list[Joined]:
        return [*self.instances, self.client]


def set_firewall(member: Joined, rules: str) -> None:
    table = f"table ip teams {{ chain input {{ type filter hook input priority 0; iif lo accept; {rules}; }}; }}"
    done = member.host.run("nft", "-f", "-", input=f"flush ruleset\n{table}\n")
    check_quietly(done.returncode == 0, "the firewall is set", done.stderr)


def uses(client: Joined, instance: Joined) -> bool:
    address = f"{instance.host.address}:{instance.ports[INBOUND]}"
    return any(one["address"] == address for service in client.get("/v1/services")["items"] for one in service["endpoints"])


class Company:
    """The servers and the teams."""

    def __init__(self, folder: Path, network: testnet.Network, processes: contextlib.ExitStack) -> None:
        self.free_hosts, self.processes = list(network.hosts), processes
        self.first = Joined(folder, "server-0", ["init"], host=self.free_hosts.pop())
        self.start(self.first)
        self.servers = [self.first]
        for number in range(1, SERVERS):
            self.servers.append(Joined(folder, f"server-{number}", self.first.invitation("--server"), 200, self.free_hosts.pop()))
            self.start(self.servers[-1])
        self.teams = [Team(f"shop{number}", [self.add(f"shop{number}", name) for name in "ab"], self.add(f"web{number}", "a"))
                      for number in range(len(self.free_hosts) // 3)]
        self.members = self.servers + [member for team in self.teams for member in team.members()]
        self.calls = [(self.teams[number - 1].client, team) for number, team in enumerate(self.teams)]
        for client, team in self.calls:
            self.first.allow(client.name.removesuffix("-a"), team.service)

    def add(self, service: str, suffix: str) -> Joined:
        host = self.free_hosts.pop()
        host.spawn([echo_binary(), "--listen", APP], log=self.first.folder / "applications.log")
        member = self.first.admit(f"{service}-{suffix}", self.first.invitation(service), APP, host)
        self.start(member)
        return member

    def start(self, member: Joined) -> None:
        member.start(self.processes)
        member.wait_until_ready()

    def isolate(self, verdict: str) -> None:
        for client, team in self.calls:
            own = ", ".join(member.host.address for member in self.servers + team.members())
            rules = f"ct state established,related accept; ip saddr {{ {own} }} accept"
            set_firewall(team.client, f"{rules}; {verdict}")
            for one in team.instances:
                ports = f"{{ {one.ports[GOSSIP]}, {one.ports[INBOUND]} }}"
                set_firewall(one, f"{rules}; ip saddr {client.host.address} th dport {ports} accept; {verdict}")

    def call_all(self) -> None:
        for client, team in self.calls:
            check_quietly((answer := client.call(team.service))[0] == 200, f"{client.name} calls {team.service}", answer)

    def new_log_lines(self, *texts: str) -> list[str]:
        """Returns the lines since the last call that have one of `texts`."""
        found = []
        for member in self.members:
            found += [f"{member.name}: {line}" for line in member.log.read_text().splitlines() if any(map(line.__contains__, texts))]
            member.log.write_text("")
        return found

    def problems(self, asker: Joined) -> list[object]:
        status = asker.get("/v1/mesh/status")
        check_quietly(len(status["members"] + status["unanswered"]) == len(self.members), "the status covers all members")
        # On a busy machine, a single slow request brings this note.
        causes = [cause for cause in status["causes"] if cause["condition"] != "endpoint-late"]
        return causes + status["unanswered"]

    def until_healthy(self) -> None:
        wait_for(lambda: not self.problems(self.first), "the mesh has no problems", 120, lambda: self.problems(self.first))


def without_udp(company: Company, seconds: int) -> None:
    victims = [company.teams[0].instances[0], company.teams[0].client]
    company.new_log_lines()
    for victim in victims:
        set_firewall(victim, "meta l4proto udp drop")
    for _ in range(seconds):
        company.call_all()
        time.sleep(1)
    check(not (deaths := company.new_log_lines(" dead")), "members without UDP stay alive, and no call fails", deaths)
    problems = str(company.problems(company.first))
    check(all(f"UDP {victim.ports[GOSSIP]}" in problems for victim in victims), "  status names their ports", problems)
    for victim in victims:
        set_firewall(victim, "accept")


def seconds_to_remove(company: Company) -> float:
    """Kills instances, and returns the median time until their callers have removed them."""
    times = []
    for number in range(KILLS):
        client, team = company.calls[number % len(company.calls)]
        victim = team.instances[number // len(company.calls) % 2]
        kill(victim.child)
        began = time.monotonic()
        wait_for(lambda: not uses(client, victim), f"{victim.name} is removed", 60)
        times.append(time.monotonic() - began)
        company.start(victim)
        check_quietly(uses(client, victim), "an instance that is ready is in the balancer of its caller")
        time.sleep(2)
    measured(f"a killed instance is removed after {' '.join(f'{one:.1f}' for one in sorted(times))} s")
    return statistics.median(times)


def cut_connection(company: Company) -> None:
    """A firewall begins to drop the packets of a connection that the asker has kept from its last question."""
    asker, victim = company.teams[0].client, company.teams[0].instances[0]
    wait_for(lambda: not asker.get("/v1/mesh/status")["unanswered"], "all members answer", 60)
    set_firewall(victim, f"ip saddr {asker.host.address} drop")
    # Until the asker no longer repeats its last result.
    time.sleep(1)
    unanswered = asker.get("/v1/mesh/status")["unanswered"]
    check(not unanswered, "the first status after a firewall has closed misses no member", unanswered)
    set_firewall(victim, "accept")


def stays_quiet(company: Company, seconds: int) -> None:
    company.new_log_lines()
    began, turn = time.monotonic(), 0
    while time.monotonic() - began < seconds:
        company.call_all()
        turn += 1
        asker = company.members[-turn % len(company.members)]
        check_quietly(not (problems := company.problems(asker)), f"{asker.name} sees no problem in the mesh", problems)
        time.sleep(5)
    lines = company.new_log_lines("WARN", "ERROR", " dead", "suspect")
    check(not lines, f"{seconds} s of isolation pass without a suspicion or a warning", lines[:10])


def restarts(company: Company) -> None:
    client, team = company.calls[0]
    for member in [client, *team.instances]:
        end(member.child)
        company.start(member)
        company.call_all()
    check(not (lines := company.new_log_lines("have not confirmed")), "callers behind a firewall confirm a start", lines)
    listed = client.get("/v1/members")["items"]
    check(all(member["confirmed"] for member in listed), "`members` proves those behind firewalls", listed)


def without_udp_behind_firewall(company: Company) -> None:
    victim = company.teams[1].instances[0]
    # Only its firewall stays, so the others have no sign that they need a server to reach it.
    for member in company.members:
        if member is not victim:
            set_firewall(member, "accept")
    # Two rounds of probes.
    time.sleep(len(company.members))
    victim.host.run("nft", "insert rule ip teams input meta l4proto udp drop").check_returncode()
    for _ in range(30):
        company.call_all()
        time.sleep(1)
    lines = company.new_log_lines(" dead", "suspicion refuted")
    check(not any(" dead" in line for line in lines), f"an isolated member without UDP stays alive ({len(lines)} suspicions)", lines)
    # On a busy machine, the answer to a probe may be late. Without the servers, most probes fail.
    check(len(lines) <= 5, "  probes reach it through the servers", lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--teams", type=int, default=10)
    parser.add_argument("--seconds", type=int, default=300)
    parser.add_argument("--reject", action="store_true", help="the firewalls reject packets instead of dropping them")
    arguments = parser.parse_args()
    need_tools("nft")
    if unmet := testnet.missing():
        skip(*unmet)
    with (tempfile.TemporaryDirectory() as folder, testnet.Network(SERVERS + 3 * arguments.teams) as network,
          contextlib.ExitStack() as processes):
        company = Company(Path(folder), network, processes)
        without_udp(company, min(arguments.seconds, 70))
        usual = seconds_to_remove(company)
        company.until_healthy()
        cut_connection(company)
        company.isolate("reject" if arguments.reject else "drop")
        stays_quiet(company, arguments.seconds)
        isolated = seconds_to_remove(company)
        # Probes choose their members at random, so the medians differ by a probe or two.
        measured(f"a killed instance is removed after {isolated:.1f} s, and {usual:.1f} s without isolation")
        restarts(company)
        without_udp_behind_firewall(company)


if __name__ == "__main__":
    main()
