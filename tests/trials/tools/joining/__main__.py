"""`outrigger init`, `invite` and `join` on machines of a test network: the commands of docs/start/first-mesh.md and
docs/guides/operate/production.md, bad input, and faults. Arguments select cases."""

import os
import re
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.checks import check, measured, wait_for
from harness.needs import need_tools, skip
from harness.programs import ROOT
from harness.testnet import Network, faketime_library, missing
from tools.joining.machines import APP, LIMIT, Machine
from tools.joining.moves import conditions, leader_moves, moves, moves_alone, pinned
from tools.joining.setups import firewalls, instances, outlive, settings

SHOP = f"outrigger init --service shop --app {APP}"


def follow(page: str, machines: dict[str, Machine]) -> str:
    """Runs the lines of a page that begin with the prompt of a machine, without pauses. Returns the last output."""
    output = invitation = ""
    for name, line in re.findall(r"^(\w+)\$ (.*?)(?: +#.*)?$", (ROOT / page).read_text(), re.MULTILINE):
        machine = machines[name]
        if line in ("outrigger run", "systemctl enable --now outrigger"):
            machine.start()
            machine.until_ready()
            continue
        output = machine.run(line.replace("outrigger join ADDRESS --token TOKEN", invitation))
        if output.startswith("outrigger join"):
            invitation = output
    return output


def first_mesh(a: Machine, b: Machine, c: Machine) -> None:
    a.start_application()
    a.run("install -d -o 1337 -g 1337 /etc/outrigger /var/lib/outrigger")
    started = time.monotonic()
    output = follow("docs/start/first-mesh.md", {"a": a, "b": b})
    seconds = time.monotonic() - started
    check(output == a.host.ask(APP, "/")[1].strip(), "the seven lines reach the application", output)
    measured(f"they take {seconds:.1f} s")
    check(b.call("shop.mesh") == 200, "so does shop.mesh")
    c.set_up(a.run("outrigger invite batch"))
    wait_for(lambda: c.call("shop") != 404, "batch knows shop", LIMIT)
    check(c.call("shop") == 403, "a third service is denied")
    check(c.tries("outrigger intentions allow batch --to shop").returncode == 6, "and cannot allow itself")
    check(c.tries("outrigger invite shop").returncode == 7, "or invite anybody")
    check(c.host.ask(f"{a.address}:15006", "/")[0] == 400, "plaintext is rejected")
    rejections = a.log.read_text().count("store write rejected")
    a.run("SUDO_USER=alice outrigger intentions allow batch --to web")
    history = a.run("outrigger state log")
    check(" user/alice as operator/initial via " in history and " user/root as operator/initial via " in history,
          "the authors are users", history)
    check(a.log.read_text().count("store write rejected") == rejections, "the operator's write is not logged as rejected")
    check("  leader  " in b.run("outrigger raft status"), "a client shows the servers of the store")
    a.kill()
    done = b.tries("outrigger raft status")
    check(done.returncode == 9 and "NO QUORUM" in done.stdout, "and that they are gone", done)
    of_root = a.run("find /etc/outrigger /var/lib/outrigger ! -type l ! -name '*.draft' -uid 0")
    check(of_root == "/etc/outrigger/operator.token", "after a run as root, the package's user has its files", of_root)


def bad_input(a: Machine, b: Machine, other: Machine) -> None:
    b.fails(f"outrigger init --app {APP}", 2, "has no name")
    b.fails("outrigger invite web", 5, "there is no /etc/outrigger/outrigger.yaml")
    other.host.add_address("10.77.0.99")
    other.fails(SHOP, 2, "several addresses")
    other.run(f"{SHOP} --address 10.77.0.99")
    other.fails(SHOP, 7, "already exists")
    a.set_up(SHOP)
    line = a.run("outrigger invite web")
    token = line.split()[-1]
    b.fails(line.replace("--token", "--token-file"), 2, "in place of its file")
    b.fails(line[:-9], 3, "cut off")
    b.fails(line.replace(token.split(".")[2], "0" * 64), 6, "it is unknown")
    b.fails(other.run("outrigger invite web").replace("10.77.0.99", a.address), 6, "another mesh")
    b.fails(f"{line} --service shop", 6, "another service")
    b.fails(f"{line} --node {a.document('members')['items'][0]['node']}", 6, "has the name")
    b.fails(f"{line} --address {a.address}", 2, "it is that of a server")
    check("no address of this machine" in other.tries("outrigger init --dir nat --address 10.77.0.98").stderr, "a foreign address")
    b.fails(f"{line.replace(':15012', ':15013')} --timeout 0s", 4, "refused")
    b.fails(f"{line.replace(':15012', ':15020')} --timeout 0s", 4, "not the port for joining")
    b.fails(f"{line.replace(a.address, 'nowhere.test')} --timeout 0s", 4, "cannot resolve")
    b.fails(line.replace(token, a.run("outrigger ca token create web")), 6, "only a certificate")
    revoked = a.run("outrigger invite web --uses 5")
    a.run(f"outrigger invite --revoke {revoked.split('.')[-3]}")
    b.fails(revoked, 6, "revoked")
    (b.folder / "token").write_text(token + "\r\n", encoding="utf-16")
    b.run(f"outrigger join {other.address},{a.address} --token-file token")
    b.fails(line, 7, "already exists")
    b.fails(f"{line} --dir /var/lib/second/sidecar", 6, "already been used")
    states = [(item["state"], item["used"]) for item in a.document("invite --list")["items"]]
    check(states == [("used", 1), ("revoked", 0)], "rejected attempts have cost nothing", states)


def clocks(a: Machine, b: Machine) -> None:
    need_tools("faketime")
    shifted = f"LD_PRELOAD={faketime_library()} FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME="
    a.set_up(SHOP)
    line = a.run("outrigger invite web")
    b.fails(f"{shifted}+1h {line}", 6, "60 minutes ahead")
    b.fails(f"{shifted}-1h {line}", 6, "by the clock of this machine")
    b.fails(a.run(f"{shifted}-2m outrigger invite web --ttl 1m"), 6, "expired")
    b.run(f"{shifted}-2m {line}")


def killed(a: Machine, b: Machine) -> None:
    """Each `join` is killed as soon as another of its files appears, and then repeated with the same token."""
    a.set_up(SHOP)
    halfway = 0
    for number, name in enumerate([".setup", "identity", "identity/current", "gossip.key", "ca.key", "ca", "ca/ca.state"]):
        line, folder = f"{a.run('outrigger invite --server')} --dir {number}", b.folder / str(number)
        joining = b.host.spawn(b.command(f"exec {line}"), log=b.log)
        while joining.poll() is None and not os.path.lexists(folder / name):
            pass
        joining.kill()
        joining.wait()
        if not (folder / "outrigger.yaml").exists():
            halfway += 1
            b.run(line)
        b.run(f"outrigger check --strict {number}/outrigger.yaml && outrigger ca status --dir {number}/ca")
    check(halfway > 0, f"{halfway} joins that were killed halfway succeed with their token for one use")


def variables(a: Machine, b: Machine) -> None:
    """The server is known by a name, and moves. The member starts first, and later loses its certificate."""
    founder = f"OUTRIGGER_INIT=true OUTRIGGER_SERVICE=shop OUTRIGGER_NODE= OUTRIGGER_APP={APP} outrigger run"
    a.start_application()
    a.start(founder)
    a.until_ready()
    token = a.run("outrigger invite web --uses 2").split()[-1]
    a.until("outrigger intentions allow web --to shop")
    a.kill()
    (b.etc / "hosts").write_text(f"{a.address} mesh.test\n")
    member = f"OUTRIGGER_JOIN=mesh.test OUTRIGGER_JOIN_TOKEN={token} outrigger run"
    b.start(member)
    a.start(founder)
    wait_for(lambda: b.call("shop") == 200, "a mesh without files", LIMIT)
    for machine in (a, b):
        machine.kill()
    a.host.add_address("10.77.0.99")
    (b.etc / "hosts").write_text("10.77.0.99 mesh.test\n")
    b.run("rm -r /var/lib/outrigger/identity")
    a.start(f"OUTRIGGER_ADDRESS=10.77.0.99 {founder}")
    b.start(f"OUTRIGGER_APP={APP} {member}")
    b.start_application()
    a.until("outrigger intentions allow shop --to web")
    wait_for(lambda: a.call("web") == 200, "changed variables apply", LIMIT)
    b.run("outrigger cert renew && outrigger check")
    check(not (b.etc / "outrigger").exists(), "nothing is written below /etc")


def restored(a: Machine, b: Machine) -> None:
    """The only server comes back from a backup as release 0.4 made it, and is started before its store is restored."""
    a.start_application()
    a.set_up(SHOP)
    a.until("outrigger intentions allow web --to shop")
    wait_for(lambda: a.tries("grep 'had_store.:true' /var/lib/outrigger/mesh/members").returncode == 0, "it remembers", LIMIT)
    a.run("tar -C / --exclude=var/lib/outrigger/store -czf backup.tar.gz etc/outrigger var/lib/outrigger")
    b.set_up(a.run("outrigger invite web"))
    a.run("outrigger raft snapshot new-key recovery.key && outrigger raft snapshot save --store-only store.snapshot")
    first = a.document("raft status")["store"]
    for machine in (a, b):
        machine.kill()
    a.run("rm -r /etc/outrigger /var/lib/outrigger && tar -C / -xzf backup.tar.gz")
    a.start()
    wait_for(lambda: "raft snapshot restore" in a.tries("outrigger status").stdout, "it names the remedy", LIMIT)
    check(not a.document("raft status").get("store"), "and founds no second store")
    b.start()
    wait_for(lambda: "members belong to" in a.tries("outrigger status").stdout, "it knows of the store from its client", LIMIT)
    restore = "outrigger raft snapshot restore store.snapshot --recovery-key recovery.key"
    check(a.tries(restore).returncode == 7, "a running sidecar is not restored")
    for machine in (a, b):
        machine.kill()
    a.run(restore)
    for machine in (a, b):
        machine.start()
    wait_for(lambda: b.call("shop") == 200, "the rule is back", LIMIT)
    check(a.document("raft status")["store"] == f"{int(first, 16) + 1:016x}", "in the next epoch of the same store")
    check("quorum.redb" not in a.log.read_text(), "no file is reported as lost")
    a.until("outrigger status --fail")
    # The leader checks its members once a second.
    time.sleep(3)
    a.kill()
    check(a.document("raft inspect")["voters"][0]["address"] == f"{a.address}:7947", "`raft recover` can find it")


def wrong_address(a: Machine, b: Machine) -> None:
    a.set_up(SHOP)
    b.run(f"{a.run('outrigger invite web')} --address 10.77.0.99")
    b.start()
    wait_for(lambda: "no member has reached it" in b.tries("outrigger status").stdout, "status names the address", LIMIT)
    check(not b.is_ready(), "a member that nobody reaches is not ready")
    check("address-gone" not in conditions(b), "an address that it never had, as behind NAT, is not gone")
    b.host.add_address("10.77.0.99")
    b.until_ready()


def recovered(s1: Machine, s2: Machine, s3: Machine) -> None:
    three_servers(s1, s2, s3)
    for server in (s1, s2, s3):
        server.kill()
    s2.run("outrigger raft recover --accept-data-loss")
    s2.start()
    wait_for(lambda: "only 1 of 3 voters" in s2.tries("outrigger status").stdout, "a recovered server misses the others", LIMIT)


def three_servers(*servers: Machine) -> None:
    servers[0].set_up("outrigger init")
    for server in servers[1:]:
        server.set_up(servers[0].run("outrigger invite --server"))
    until_three_voters(servers[0])


def until_three_voters(server: Machine) -> None:
    wait_for(lambda: len(server.document("raft status").get("voters", [])) == 3, "three voters", LIMIT)


def twenty(*machines: Machine) -> None:
    """22 ask three servers at once for the 20 uses of a token."""
    servers, others = machines[:3], machines[3:]
    three_servers(*servers)
    token = servers[0].run("outrigger invite web --uses 20").split()[-1]
    lines = [f"outrigger join {servers[at % 3].address} --token {token} --app {APP}" for at in range(len(others))]
    with ThreadPoolExecutor(len(others)) as pool:
        results = list(pool.map(Machine.tries, others, lines))
    check(sorted(done.returncode for done in results) == [0] * 20 + [6] * 2, "exactly twenty join", results)
    members = [machine for machine, done in zip(others, results) if done.returncode == 0]
    for member in members:
        member.start()
    for member in members:
        member.until_ready()
    wait_for(lambda: servers[0].run("outrigger members").count(" alive ") == 23, "all are members", LIMIT)
    for at, member in enumerate(members):
        member.kill()
        member.run("rm -r /var/lib/outrigger/mesh")
        member.edit(":7946\" # gossip", ":7950\" # gossip")
        if at % 2:
            (member.etc / "outrigger/gossip.key").write_text("ab" * 32)
        else:
            member.edit(re.findall(r"  join: .*", member.config.read_text())[0], '  join: ["nowhere.test:7946"]')
        member.start()
    for member in members:
        wait_for(lambda: member.host.ask("127.0.0.1:15000", "/livez")[0] == 200, "it runs", LIMIT)
    # Longer than any wait at the start.
    time.sleep(12)
    check(not any(member.is_ready() for member in members[1::2]), "with a wrong gossip key, none is ready")
    wait_for(lambda: all(member.is_ready() for member in members[::2]), "without a seed, the servers in the record do", LIMIT)


def production(*machines: Machine) -> None:
    """The page, and then the loss of the machine that ran `init`."""
    s1, s2, s3, shop, web, late, s4 = machines
    shop.start_application()
    follow("docs/guides/operate/production.md", {"s1": s1, "s2": s2, "s3": s3, "shop": shop, "web": web})
    check(web.call("shop") == 200, "web reaches shop")
    until_three_voters(s1)
    line = s1.run("outrigger invite web")
    operator = s1.run("cat /etc/outrigger/operator.token")
    s2.run(f"umask 077; echo {operator} > /etc/outrigger/operator.token")
    old = s2.run("outrigger keyring ls").splitlines()[1].split()[0]
    new = s2.run("outrigger keyring generate --out new.key 2>&1").split()[1].rstrip(",")
    for step in ("install --file new.key", f"use {new}", f"rm {old}"):
        s2.until(f"outrigger keyring {step}")
    s1.kill()
    s1.host.network.partition([s1.host], [machine.host for machine in machines[1:]])
    late.set_up(line)
    wait_for(lambda: late.call("shop") == 200, "a line from before the loss, and from before a new gossip key, works", LIMIT)
    web.kill()
    web.edit(re.findall(r"    servers: .*", web.config.read_text())[0], f'    servers: ["{s1.address}"]')
    web.edit(re.findall(r"  join: .*", web.config.read_text())[0], f'  join: ["{s1.address}:7946"]')
    web.start()
    web.until_ready()
    before = web.serial()
    web.until("outrigger cert renew")
    check(web.serial() != before and web.call("shop") == 200, "a member whose file names only the lost machine renews")
    s4.set_up(s3.run("outrigger invite --server other"))
    wait_for(lambda: s4.address in str(s2.document("raft status").get("voters")), "a new server votes", LIMIT)
    for server, which in ((s4, "that has never met"), (s3, "that has known")):
        done = server.tries(f"outrigger ca revoke {late.serial()}")
        named = re.findall(r"^  \S+: (.*)", done.stderr, re.MULTILINE)
        check(done.returncode == 8 and named == ["it counts as dead, but may only be cut off"],
              f"a server {which} the lost one says that it may lack a revocation", done)
    wait_for(lambda: late.call("shop") != 200, "a revocation on one server reaches all", LIMIT)
    wait_for(lambda: " certificate-revoked " in web.run("outrigger members"), "`members` shows it", LIMIT)
    for leaf in s2.run("outrigger ca status").splitlines():
        if f" {s1.run('sed -n 0,/node:/s/.*node:.//p /etc/outrigger/outrigger.yaml').strip(chr(34))} root " in leaf:
            s2.run(f"outrigger ca revoke {leaf.split()[0]}")
    for invitation in s2.document("invite --list")["items"]:
        if invitation["state"] == "usable":
            # It would hold up the second step.
            s3.run(f"outrigger invite --revoke {invitation['id']}")
    for server, phase in ((s2, "trust"), (s3, "reissue"), (s4, "steady")):
        rotate(server, phase)
        check(web.call("shop") == 200, f"each step of a rotation on another server: {phase}")
    wait_for(lambda: all(phase_of(one) == "steady" for one in (s2, s3)), "all servers have finished", LIMIT)


def phase_of(server: Machine) -> str:
    return re.findall(r"^rotation +(\w+)", server.run("outrigger ca status"), re.MULTILINE)[0]


def rotate(server: Machine, phase: str) -> None:
    """Takes one step. Only after exit code 7 nothing has changed."""
    wait_for(lambda: server.tries("outrigger ca rotate --yes").returncode != 7, f"all are ready for {phase}", LIMIT)
    check(phase_of(server) == phase, f"the step leads to {phase}", phase_of(server))


def late_replica(*servers: Machine) -> None:
    """A step of a rotation on a server that has not heard of the one before."""
    three_servers(*servers)
    leader, _, late = sorted(servers, key=lambda server: server.document("raft status")["role"] != "leader")
    assert late.sidecar
    late.sidecar.send_signal(signal.SIGSTOP)
    advice = leader.run("outrigger ca rotate --yes")
    done = late.tries("outrigger ca rotate --yes")
    check(done.returncode == 7 and phase_of(late) == "steady", "it takes no step without the store", done)
    threading.Timer(1, late.sidecar.send_signal, [signal.SIGCONT]).start()
    rotate(late, "reissue")
    wait_for(lambda: all(phase_of(one) == "reissue" for one in servers), "all servers follow", LIMIT)
    check("distribute" not in advice, "nobody is told to distribute files", advice)


def no_quorum(s1: Machine, s2: Machine, s3: Machine, web: Machine, late: Machine) -> None:
    three_servers(s1, s2, s3)
    web.run(s1.run("outrigger invite web"))
    web.edit("    mode: builtin", "    leaf_ttl: 2m\n    mode: builtin")
    web.start()
    web.until("outrigger cert renew")
    before, line, revoked = web.serial(), s1.run("outrigger invite web"), s1.run("outrigger invite web")
    s2.kill()
    s3.kill()
    done = late.tries(f"{line} --timeout 0s")
    check(done.returncode == 8 and "store" in done.stderr, "nobody joins without a quorum", done)
    check(s1.tries(f"outrigger invite --revoke {revoked.split()[-1]}").returncode == 8, "a revocation says that it is pending")
    wait_for(lambda: web.serial() != before, "a certificate is renewed before it expires", 120)
    s2.start()
    late.until(line)
    late.fails(f"outrigger join {s2.address} --token {revoked.split()[-1]} --dir /var/lib/second", 6, "revoked")


def check_logs(machines: list[Machine]) -> None:
    logs = "".join(machine.log.read_text() for machine in machines if machine.log.exists())
    names = ("gossip.key", "ca.key", "operator.token")
    secrets = [path.read_text().strip() for machine in machines for name in names for path in machine.folder.rglob(name)]
    check(secrets and not any(secret in logs for secret in [*secrets, "ort1.", "PRIVATE KEY"]), "no secret is in a log")


# With the number of machines.
CASES: dict[Callable[..., None], int] = {
    first_mesh: 3, bad_input: 3, clocks: 2, killed: 2, variables: 2, twenty: 25, production: 7, no_quorum: 5,
    restored: 2, recovered: 3, wrong_address: 2, late_replica: 3, settings: 3, instances: 2, outlive: 3, firewalls: 3,
    moves: 3, moves_alone: 2, leader_moves: 3, pinned: 2,
}


def main() -> None:
    if unmet := missing():
        skip(*unmet)
    need_tools("curl", "unshare")
    cases = {case.__name__: case for case in CASES}
    for name in sys.argv[1:] or cases:
        print(f"--- {name}", flush=True)
        with tempfile.TemporaryDirectory(prefix="outrigger-") as folder, Network(CASES[cases[name]]) as network:
            machines = [Machine(host, Path(folder)) for host in network.hosts]
            try:
                cases[name](*machines)
                check_logs(machines)
            except SystemExit:
                for machine in machines[:7]:
                    if machine.log.exists():
                        print(f"--- log of {machine.address}", *machine.log.read_text().splitlines()[-12:], sep="\n")
                raise


if __name__ == "__main__":
    main()
