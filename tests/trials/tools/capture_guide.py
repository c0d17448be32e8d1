"""Three machines with real systemd follow docs/guides/traffic/capture.md: `--capture`, the units, systemd-resolved and dnsmasq.
Programs then call services by name, also across restarts and reboots. Needs root, systemd, dbus, dnsmasq, nft, curl and
PostgreSQL. The package of systemd-resolved is only unpacked, because installing it would change the resolver of this machine."""

import contextlib
import shutil
import subprocess
import tempfile
from pathlib import Path

from harness.checks import check, wait_for
from harness.needs import need_root, need_tools, not_tried, skip
from tools.booted import BootedMachine
from tools.steps import section

CONFIG = "/etc/outrigger/outrigger.yaml"
CURL = "curl --fail --silent --show-error --max-time 20 --output /dev/null"
# Connections of the sidecar's user are not redirected, so this client is outside of the mesh.
OUTSIDER = f"setpriv --reuid outrigger {CURL}"
NET_RAW = f"{1 << 13:016x}"
# The server for all other names, and the one that the guide configures.
OTHER_NAMES = "dnsmasq -k -C /dev/null -R -h -z -a 127.0.0.9 --address=/test/192.0.1.9"
DNSMASQ = "dnsmasq -k -C /dev/null -R -h -z -a 127.0.0.1 --server=127.0.0.9 --stop-dns-rebind -7 /etc/dnsmasq.d"
GREETER = """import socket
listener = socket.create_server(("127.0.0.1", 5432))
while True:
    listener.accept()[0].sendall(b"220 ready\\n")
"""


def follow(machine: BootedMachine, title: str) -> str:
    return "".join(machine.run(block) for _, _, block in section("traffic/capture.md", title))


def add_service(machine: BootedMachine, name: str, command: str, more: str = "") -> None:
    unit = f"[Service]\nExecStart={command}\n{more}\n[Install]\nWantedBy=multi-user.target"
    machine.run(f"cat > /etc/systemd/system/{name}.service <<'END'\n{unit}\nEND\nsystemctl enable --now {name}")


def capabilities(machine: BootedMachine) -> set[str]:
    status = machine.run("grep -E '^Cap(Eff|Bnd)' /proc/$(systemctl show --value -p MainPID outrigger)/status")
    return set(status.split()[1::2])


def connect(machines: list[BootedMachine]) -> None:
    """The first machine has the bridge. None has a default route."""
    first = machines[0]
    first.run("ip link add name lan up type bridge; ip address add 10.0.0.1/24 dev lan")
    for number, machine in enumerate(machines[1:], 2):
        wire = f"ip link add wire{number} netns {first.network.pid} type veth peer name lan netns {machine.network.pid}"
        subprocess.run(wire.split(), check=True)
        first.run(f"ip link set wire{number} master lan up")
        machine.run(f"ip address add 10.0.0.{number}/24 dev lan; ip link set lan up")


def set_up(shop: BootedMachine, db: BootedMachine, web: BootedMachine, postgres: Path) -> None:
    add_service(shop, "app", "echo_app --listen=0.0.0.0:8080")
    follow(shop, "Turn it on")
    check(capabilities(shop) == {NET_RAW}, "with --capture, the sidecar has exactly CAP_NET_RAW")
    check("capture-incomplete" not in shop.attempt("outrigger status").stdout, "  which is enough for `preserve_source`")
    shop.run(f"grep 'preserve_source: true' {CONFIG}; outrigger iptables status -c {CONFIG} --uid outrigger --skip-outbound 2049")
    db.run(f"setpriv --reuid postgres {postgres}/initdb --no-sync -A trust /tmp/data")
    add_service(db, "app", f"{postgres}/postgres -D /tmp/data -k /tmp", "User=postgres")
    db.run(f"{shop.run('outrigger invite db 2>/dev/null').strip()} --app 127.0.0.1:5432; systemctl start outrigger")
    check(capabilities(db) == {"0" * 16} and not db.run("nft list ruleset"), "without it, there is no capability and no rule")
    web.run(f"{shop.run('outrigger invite web 2>/dev/null').strip()} --capture; systemctl enable --now outrigger")
    shop.run("outrigger intentions allow web --to shop; outrigger intentions allow web --to db")
    add_service(web, "other-names", OTHER_NAMES)


def check_resolver(web: BootedMachine, title: str) -> None:
    follow(web, title)
    wait_for(lambda: web.succeeds("getent hosts shop.mesh; getent hosts DB.Mesh"), "the names resolve", 30)
    check("(1 row)" in follow(web, "Call a service"), f"{title.lower()}, curl and psql reach services by name")
    check(not web.succeeds("getent hosts tea.mesh"), "  an unknown service does not resolve")
    web.run("systemctl kill -s STOP outrigger")
    check(web.succeeds("getent ahostsv4 hung.test"), "  other names resolve while the sidecar hangs")
    web.run("systemctl kill -s CONT outrigger; systemctl stop outrigger")
    check(web.succeeds("getent ahostsv4 dead.test"), "  and while it is stopped")
    web.run("systemctl start outrigger")


def use_resolved(web: BootedMachine, package: Path) -> None:
    shutil.copy(package, f"/proc/{web.pid}/root/tmp/resolved.deb")
    web.run("""dpkg-deb --fsys-tarfile /tmp/resolved.deb | tar -x --keep-directory-symlink -C /
        id systemd-resolve || useradd --system systemd-resolve
        printf '[Resolve]\\nDNS=127.0.0.9\\nLLMNR=no\\nMulticastDNS=no\\n' > /etc/systemd/resolved.conf
        echo nameserver 127.0.0.53 > /etc/resolv.conf
        systemctl reload dbus; systemctl enable --now systemd-resolved""")


def check_connections(db: BootedMachine, web: BootedMachine) -> None:
    for options in ("http://shop.mesh:8080/", "http://shop.mesh:15001/", "--http2-prior-knowledge http://shop.mesh/",
                    "-H 'Host: www.example.com' http://shop.mesh/"):
        check(web.succeeds(f"{CURL} {options}"), f"curl {options} reaches shop")
    late = r"exec 3<>/dev/tcp/shop.mesh/80; sleep 0.5; printf 'GET / HTTP/1.1\r\nHost: shop.mesh\r\n\r\n' >&3; head -1 <&3"
    check("200" in web.run(late), "so does a client that opens its connection early")
    check(web.succeeds("RES_OPTIONS=use-vc getent hosts shop.mesh"), "names resolve over TCP")
    db.run(f"systemctl stop app; cat > /tmp/greeter.py <<'END'\n{GREETER}END")
    add_service(db, "greeter", "/usr/bin/python3 /tmp/greeter.py")
    wait_for(lambda: "220 ready" in web.attempt("timeout 5 head -1 </dev/tcp/db.mesh/25").stdout, "the greeting arrives", 30)
    check(True, "a server that speaks first is reached by name")


def check_missing_service(db: BootedMachine, web: BootedMachine) -> None:
    address = web.run("getent hosts db.mesh").split()[0]
    db.run("systemctl stop outrigger")
    web.run("systemctl restart outrigger")
    call = f"timeout 1 head -1 </dev/tcp/{address}/25; outrigger status"
    wait_for(lambda: "`db` has no endpoints" in web.attempt(f"set +e; {call}").stdout, "the status names db", 30)
    check(True, "after a restart, the status reports connections to a service that is gone")
    db.run("systemctl start outrigger")


def check_restarts(shop: BootedMachine, web: BootedMachine) -> None:
    address = web.run("getent hosts shop.mesh").split()[0]
    web.run("systemctl restart outrigger")
    check(web.succeeds(f"{CURL} http://{address}/"), "an address from before a restart still means its service")
    # The signal empties the cache.
    call = f"systemctl kill -s HUP dnsmasq; {CURL} http://shop.mesh/"
    done = web.attempt(f"systemctl restart outrigger & while kill -0 $! 2>/dev/null; do {call}; done")
    check(done.returncode == 0, "no lookup and no request fails during a restart", done.stdout)
    web.run("outrigger iptables remove")
    wait_for(lambda: not web.succeeds("getent hosts shop.mesh"), "the name stops resolving", 30)
    check("are not redirected" in web.run("journalctl -u outrigger"), "without rules, no address is given out")
    wait_for(lambda: "redirects nothing" in web.attempt("outrigger status").stdout, "the status says that the machine is open", 30)
    web.run(f"systemctl restart outrigger; {CURL} http://shop.mesh/")
    add_service(web, "nftables", "true", "Type=oneshot\nRemainAfterExit=yes\nExecReload=nft flush ruleset")
    web.run("systemctl reload nftables")
    wait_for(lambda: "127.128.0.0/10" in web.run("nft list ruleset"), "the rules return after a reload of the firewall", 30)
    shop.run("systemctl stop outrigger")
    check(not web.succeeds(f"{OUTSIDER} http://10.0.0.1:8080/"), "a stopped sidecar leaves its ports closed")


def check_new_interface(shop: BootedMachine, web: BootedMachine) -> None:
    """The bridge of `shop` is created anew, as the interface of a VPN is at each restart."""
    add_service(shop, "other-port", "echo_app --listen=0.0.0.0:9090")
    shop.run("""nft 'add table inet own; add chain inet own input { type filter hook input priority 0; policy drop; }'
        nft 'add rule inet own input iifname { lo, lan } accept'
        systemctl restart outrigger""")
    wait_for(lambda: web.succeeds(f"{CURL} http://10.0.0.1:9090/"), "a port that the firewall opens answers", 30)
    shop.run("""ip link del lan; ip link add name lan up type bridge; ip address add 10.0.0.1/24 dev lan
        ip link set wire2 master lan; ip link set wire3 master lan""")
    web.run("ip neighbour flush dev lan")
    check(web.succeeds(f"{CURL} http://10.0.0.1:9090/"), "it still does after its interface was created anew")
    shop.run("nft delete table inet own; systemctl disable --now other-port")


def check_boot(shop: BootedMachine, web: BootedMachine) -> None:
    early = "Type=oneshot\n[Unit]\nDefaultDependencies=no\nAfter=network-pre.target\nBefore=dbus.service"
    add_service(shop, "network", "sh -c 'nft list ruleset > /run/rules-before-network'", early)
    shop.run(f"echo 'mistake: 1' >> {CONFIG}")
    shop.reboot()
    check("15006" in shop.run("cat /run/rules-before-network"), "at boot, even an invalid configuration leaves the ports closed")
    shop.run(f"sed -i /^mistake/d {CONFIG}")
    for machine in (shop, web):
        machine.reboot()
    check("2049" in shop.run("cat /run/rules-before-network"), "the rules are there before the network")
    wait_for(lambda: web.succeeds(f"{CURL} http://shop.mesh/"), "names work after a reboot", 60)
    follow(shop, "Turn it off")
    check(web.succeeds(f"{OUTSIDER} http://10.0.0.1:8080/"), "after capture is turned off, the ports are open")


def check_printed_commands(shop: BootedMachine, db: BootedMachine) -> None:
    db.run("systemctl stop outrigger")
    said = db.run(f"{shop.run('outrigger invite batch 2>/dev/null').strip()} --capture --node batch-1 --dir '/srv/my mesh'")
    commands = said.split("start it:")[1].split("resolve names:")[0].strip()
    db.run(f"chmod 755 /srv; {commands} >/tmp/log 2>&1 &")
    db.run("echo nameserver 127.0.0.1 > /etc/resolv.conf")
    add_service(db, "dnsmasq", f"{DNSMASQ.split(' --server')[0]} --server=/mesh/127.0.0.1#15053")
    shop.run("outrigger intentions allow batch --to shop")
    wait_for(lambda: db.succeeds(f"{CURL} http://shop.mesh/"), "the name works", 60, lambda: db.run("cat /tmp/log"))
    check(True, "with --dir, the printed commands set up capture")


def trial(stack: contextlib.ExitStack, postgres: Path, resolved: Path | None) -> None:
    shop, db, web = machines = [BootedMachine(name, stack) for name in ("shop-1", "db-1", "web-1")]
    try:
        connect(machines)
        set_up(shop, db, web, postgres)
        if resolved:
            use_resolved(web, resolved)
            check_resolver(web, "With systemd-resolved")
        web.run("mkdir -p /etc/dnsmasq.d; echo nameserver 127.0.0.1 > /etc/resolv.conf")
        add_service(web, "dnsmasq", DNSMASQ)
        check_resolver(web, "With dnsmasq")
        check_connections(db, web)
        check_missing_service(db, web)
        check_new_interface(shop, web)
        check_restarts(shop, web)
        if resolved:
            web.run("echo nameserver 127.0.0.53 > /etc/resolv.conf")
        check_boot(shop, web)
        check_printed_commands(shop, db)
    except SystemExit:
        for machine in machines:
            print(f"--- {machine.name}\n{machine.attempt('journalctl -n 30 -o cat').stdout}")
        raise


def main() -> None:
    need_root("boot machines")
    need_tools("systemctl", "dbus-daemon", "dnsmasq", "nft", "curl", "psql", "unshare", "apt-get")
    if not (servers := sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))):
        skip("postgres", "not installed: postgresql")
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        subprocess.run(["apt-get", "download", "systemd-resolved"], cwd=folder, capture_output=True, check=False)
        if not (resolved := next(folder.glob("*.deb"), None)):
            not_tried("systemd-resolved", "cannot download its package")
        trial(stack, servers[-1].parent, resolved)


if __name__ == "__main__":
    main()
