"""docs/guides/operate/two-sites.md: its commands, and each failure that it describes."""

import os
import shutil

from harness.checks import check, wait_for
from harness.programs import echo_binary
from harness.testnet import Network
from harness.trial import Trial
from tools.guides.reader import Reader, restart
from tools.joining.machines import APP, LIMIT, Machine

SITES = {"a": ("sa", "shop-a"), "b": ("sb", "shop-b", "web-b", "shop-b2"), "c": ("sc",)}
CHANGE = "outrigger policies set shop timeout=${RANDOM}1s"


def responders(caller: Machine) -> set[str]:
    """Returns the instances that respond to 20 calls. A failed call counts as its status."""
    call = "curl -s -o /dev/null -w '%{http_code}:%header{x-instance}\\n' -x 127.0.0.1:15001 'http://shop/?[1-20]'"
    return {line.removeprefix("200:") for line in caller.tries(call).stdout.split() if ":" in line}


def connect(network: Network, reader: Reader, *groups: str) -> None:
    """Sites reach each other if their letters are in one of the groups."""
    print(f"--- connected: {' '.join(groups)}", flush=True)
    network.partition(*([reader.machines[name].host for site in group for name in SITES[site]] for group in groups))


def until_whole(reader: Reader) -> None:
    for name in ("sa", "sb", "sc"):
        reader.machines[name].until("! outrigger members | grep -E 'dead|suspect' && "
                                    "[ $(outrigger raft status | grep -cE '^s[abc] +(leader|voter) ') = 3 ]")


def check_failures(network: Network, reader: Reader) -> None:
    sa, sb, web = (reader.machines[name] for name in ("sa", "sb", "web-b"))
    working_servers: dict[tuple[str, str], list[Machine]] = {("ab", "c"): [sa, sb], ("ac", "b"): [sa], ("ac", "bc"): []}
    for groups, working in working_servers.items():
        connect(network, reader, *groups)
        check(responders(web) == {"shop-b"}, "calls continue")
        for server in working:
            server.until(CHANGE)
        wait_for(lambda: any(server.tries(CHANGE).returncode == 0 for server in (sa, sb)), "changes work", LIMIT)
        connect(network, reader, "abc")
        until_whole(reader)
    connect(network, reader, "a", "bc")
    check(responders(web) == {"shop-b"}, "calls continue")
    sb.until(f"outrigger members | grep '^sa .* dead' && {CHANGE}")
    reader.follow("When a site fails")
    wait_for(lambda: responders(web) == {"shop-b", "shop-b2"}, "the new instance gets calls", LIMIT)


def check_without_quorum(network: Network, reader: Reader, spare: Machine) -> None:
    """Site b with one of three servers, as when the other two are at site a."""
    sb, web = reader.machines["sb"], reader.machines["web-b"]
    invitation = sb.run("outrigger invite web")
    network.partition([spare.host, *(reader.machines[name].host for name in SITES["b"])])
    check(sb.tries(CHANGE).returncode != 0, "without a quorum, nothing can be changed")
    done = spare.tries(invitation)
    check(done.returncode == 8, "  and `join` exits with 8", done)
    restart(web)
    wait_for(lambda: responders(web) == {"shop-b", "shop-b2"}, "calls work after a restart", LIMIT)


def two_sites() -> None:
    with Trial(hosts=8) as trial:
        reader = Reader(trial, "operate/two-sites.md", *SITES["a"], *SITES["b"], *SITES["c"], "spare")
        machines = reader.machines
        applications = {name: machines[name].host.spawn([echo_binary(), "--listen", APP, "--workers", "1", "--name", name],
                                                        log=os.devnull) for name in machines if name.startswith("shop")}
        reader.follow("1. One server at each site")
        until_whole(reader)
        shutil.copy(machines["sa"].etc / "outrigger/operator.token", machines["sb"].etc / "outrigger")
        reader.follow("2. Services at both sites")
        web = machines["web-b"]
        check("wan" in web.config.read_text(), "members copy the profile")
        check(responders(web) == {"shop-b"}, "calls stay within their site")
        check_failures(trial.network, reader)
        check_without_quorum(trial.network, reader, machines["spare"])
        connect(trial.network, reader, "abc")
        until_whole(reader)
        for name in ("shop-b", "shop-b2"):
            applications[name].kill()
        wait_for(lambda: responders(web) == {"shop-a"}, "calls go to the other site", LIMIT)
        check(True, "the sites have merged, and site a takes the calls when the instances at b fail")
