"""Machines whose own settings get in the way of capture. What the status says about each port is what a caller finds."""

import shlex
import socket
from pathlib import Path

from harness.checks import wait_for
from harness.needs import not_tried
from tools.capture_guide import CONFIG
from tools.coexistence.rules import set_hosts
from tools.coexistence.site import APP, CLOSED, CURL, OUTSIDE, PATIENCE_SECONDS, SHOP, UNMESHED, WEB, Site

RULES_STATUS = f"outrigger iptables status -c {CONFIG} --uid outrigger"
INBOUND_FIREWALL = """iptables -A INPUT -i lo -j ACCEPT; iptables -A INPUT -m state --state ESTABLISHED,RELATED -j ACCEPT
iptables -A INPUT -p tcp -m multiport --dports 7946,7947,8080,9090,15006 -j ACCEPT; iptables -A INPUT -p udp --dport 7946 -j ACCEPT
iptables -P INPUT DROP"""
# The benchmark of the Center for Internet Security closes all by default, and then accepts every outbound connection.
CIS_FIREWALL = f"""{INBOUND_FIREWALL}; iptables -A OUTPUT -o lo -j ACCEPT; iptables -I INPUT 2 -s 127.0.0.0/8 -j DROP
for protocol in tcp udp icmp; do iptables -A OUTPUT -p $protocol -m state --state NEW,ESTABLISHED -j ACCEPT; done
iptables -P OUTPUT DROP; iptables -P FORWARD DROP; for chain in INPUT OUTPUT FORWARD; do ip6tables -P $chain DROP; done"""
# It comes first on the path, and answers as on a kernel without the module ip6table_nat.
IP6TABLES_SAVE = "/usr/local/sbin/ip6tables-save"
WITHOUT_NAT = """#!/bin/sh
case "$*" in *nat*) echo "Cannot initialize: Table does not exist" >&2; exit 1 ;; esac
exec /usr/sbin/ip6tables-save "$@"
"""
HEALTHY = {8080: "redirected served", 9090: "redirected served"}
BEHIND_FIREWALL = HEALTHY | {9091: "redirected not verified"}


def untracked(site: Site, options: str) -> None:
    shop = site.shop
    shop.serve(8080, 9090)
    rules = ["PREROUTING -p tcp --dport 8080 -j NOTRACK", "OUTPUT -p tcp --sport 8080 -j NOTRACK"]
    shop.run("".join(f"iptables -t raw -A {rule}\n" for rule in rules))
    said = site.join(options)
    site.check("not verified" in said and "--dport 8080" in said, "`join` names the rule, and claims no test", said)
    site.agrees({8080: "dropped blocked", 9090: "redirected served"}, "capture-untracked", "--dport 8080")
    said = shop.run(f"outrigger iptables apply -c {CONFIG} --uid outrigger {options}")
    site.check("dropped at 8080; redirected at 9090" in said and "--dport 8080" in said, "`apply` says the same", said)
    done = shop.attempt(f"{RULES_STATUS} {options}")
    site.check(done.returncode == 9 and "port 8080 are dropped" in done.stdout, "so does `iptables status`", done.stdout)
    shop.run("iptables -t raw -F PREROUTING; iptables -t raw -F OUTPUT")
    site.step = "without the rule"
    site.agrees(HEALTHY)

    site.step = "outbound"
    site.web.serve(6379)
    site.reaches(shop, f"{WEB}:6379")
    shop.run("iptables -t raw -A OUTPUT -p tcp --dport 6379 -j NOTRACK; iptables -t raw -A PREROUTING -p tcp --sport 6379 -j NOTRACK")
    site.agrees(HEALTHY, "capture-untracked", "calls to port 6379 are dropped")
    site.leaks_nothing(lambda: site.misses(shop, f"{WEB}:6379"), 6379)
    site.outside.serve(6379)
    site.reaches(shop, f"{OUTSIDE}:6379")

    site.step = "on loopback"
    shop.run("""iptables -t raw -F PREROUTING; iptables -t raw -F OUTPUT
        iptables -t raw -I PREROUTING -i lo -j NOTRACK; iptables -t raw -I OUTPUT -o lo -j NOTRACK""")
    site.agrees(dict.fromkeys(HEALTHY, "redirected"), "capture-untracked", "loopback")
    site.check("capture-missing" not in shop.status(), "closed ports are not called open", shop.status())


def notrack() -> None:
    with Site("NOTRACK") as site:
        untracked(site, "")


def notrack_no_nft() -> None:
    with Site("NOTRACK, with iptables") as site:
        untracked(site, "--no-nft")


def earlier_nat() -> None:
    with Site("NAT rules that come first") as site:
        site.shop.serve(8080, 9090)
        site.shop.run("ip address add fd00::3/64 dev lan nodad")
        site.join()
        site.agrees(HEALTHY)
        site.shop.run(f"""nft 'add table ip own; add chain ip own early {{ type nat hook prerouting priority -150; }}'
            nft add rule ip own early tcp dport 9090 dnat to {SHOP}:8080""")
        site.agrees(HEALTHY | {9090: "open served"}, "capture-missing", "port 9090")
        site.shop.run("nft delete table ip own")
        site.agrees(HEALTHY)
        site.step = "on the wire"
        wire = site.watch_wire("host 192.0.0.170 or host 192.0.0.8 or net 100::/64")
        said = site.shop.run(f"{RULES_STATUS}; ip rule; ip -6 rule; nft list tables; tc filter show dev lo ingress")
        site.check("outsiders: redirected at 8080, 9090" in said and "calls:     redirected" in said, "a test passes", said)
        site.check(not any(word in said for word in ("15007", "outrigger_test", "15003")), "it leaves no rule", said)
        site.check(not site.shop.run("ss -Htn state syn-recv"), "it leaves no half-open connection")
        site.check(not (packets := wire()), "it sends no packet", packets)


def without_ipv6() -> None:
    with Site("disable_ipv6") as site:
        shop = site.shop
        shop.serve(8080, 9090, 9091)
        shop.run(f"echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6; {INBOUND_FIREWALL}")
        site.join()
        site.agrees(BEHIND_FIREWALL)
        site.misses(site.web, CLOSED)
        said = shop.run(f"outrigger iptables apply -c {CONFIG} --uid outrigger; {RULES_STATUS}")
        site.check(said.startswith("redirected over IPv4:") and "warning" not in said, "it is a machine without IPv6", said)
        site.step = "when IPv6 returns"
        site.outside.run("ip address add fd00::1/64 dev lan nodad")
        shop.run("echo 0 > /proc/sys/net/ipv6/conf/all/disable_ipv6; ip address add fd00::3/64 dev lan nodad")
        shop.run("systemd-run echo_app --workers=1 --listen=[::]:9092")
        site.reaches(shop, "[::1]:9092")
        site.misses(site.outside, "[fd00::3]:9092")
        site.soon(lambda: shop.succeeds(RULES_STATUS), "the routes follow", lambda: shop.attempt(RULES_STATUS).stdout)


def cis_firewall() -> None:
    with Site("outbound policy DROP") as site:
        shop = site.shop
        site.outside.serve(443)
        shop.serve(8080, 9090, 9091)
        shop.run(CIS_FIREWALL)
        site.join()
        site.agrees(BEHIND_FIREWALL)
        site.reaches(shop, f"{WEB}:8080", "web.mesh", UNMESHED)
        is_applied, said = set_hosts(site, 20)
        site.check(is_applied and not shop.gets(UNMESHED), "a list of hosts is enforced", said)
        site.reaches(shop, f"{OUTSIDE}:443")


def without_tools() -> None:
    with Site("no tc") as site:
        shop = site.shop
        shop.serve(8080, 9090, 9091)
        shop.run(f"{INBOUND_FIREWALL}; rm $(readlink -f $(command -v tc)); ip=$(readlink -f $(command -v ip)); mv $ip /root; echo $ip > /root/was")
        line = site.web.run("outrigger invite shop 2>/dev/null").strip()
        done = shop.attempt(f"{line} --app 127.0.0.1:8080 --capture")
        site.check(done.returncode == 1 and "iproute" in done.stdout and not shop.path(CONFIG).exists(),
                   "`join` names the package of `ip`, and writes nothing", done.stdout)
        shop.run(f"mv /root/ip $(cat /root/was); {line} --app 127.0.0.1:8080 --capture; systemctl enable --now outrigger")
        site.agrees(BEHIND_FIREWALL)
        site.step = "without a firewall"
        shop.run("iptables -P INPUT ACCEPT; iptables -F INPUT")
        site.agrees(HEALTHY | {9091: "redirected served"})


def bridged(site: Site, options: str) -> None:
    """A network namespace stands for a container on a network with a name of its own."""
    shop, web, further, claimed = site.shop, site.web, "10.0.0.12", "10.0.0.13"
    web.run(f"ip address add {further}/24 dev lan")
    # Both machines have this address, but the member's is in a network that nobody reaches.
    site.outside.run(f"ip address add {claimed}/24 dev lan")
    web.run(f"""echo 1 > /proc/sys/net/ipv4/conf/all/arp_ignore; ip link add name private up type veth peer name unused
        ip link set unused up; ip address add {claimed}/32 dev private""")
    shop.serve(8080)
    site.join(options)
    site.reaches(web, APP)
    shop.run("""ip link add name backend up type bridge; ip address add 172.30.0.1/24 dev backend; ip netns add box
        ip link add name boxed up master backend type veth peer name eth0 netns box
        ip -n box link set eth0 up; ip -n box address add 172.30.0.2/24 dev eth0; ip -n box route add default via 172.30.0.1
        echo 1 > /proc/sys/net/ipv4/ip_forward; iptables -t nat -A POSTROUTING -s 172.30.0.0/24 -j MASQUERADE""")

    def gets(ip: str) -> bool:
        return shop.succeeds(f"ip netns exec box {CURL} --max-time 1 {ip}:8080")

    def stopped() -> str:
        return shop.attempt("iptables-save -t mangle" if options else "nft list table inet outrigger_bridge").stdout

    site.soon(lambda: all(word in stopped() for word in ("backend", further, claimed)), "the rules follow", stopped)
    site.check(gets(OUTSIDE), "a container reaches a host outside the mesh")
    wire = site.watch_wire(f"(dst host {WEB} or dst host {further}) and tcp dst port 8080")
    site.check(not gets(WEB) and not gets(further), "its calls to both addresses of a member fail")
    site.soon(lambda: gets(claimed), "a false claim does not keep it from the host that has the address", stopped)
    site.check(not gets(WEB) and not gets(further), "the true addresses stay closed")
    site.check(not (packets := wire()), "the wire shows no packet for them", packets[:3])
    site.check("containers-stopped" in shop.status(), "the status says why", shop.status())


def bridge() -> None:
    with Site("a bridge with any name") as site:
        bridged(site, "")


def bridge_no_nft() -> None:
    with Site("a bridge with any name, with iptables") as site:
        bridged(site, "--no-nft")


def full_table() -> None:
    # The limit is the same for all network namespaces, but each has its own count.
    limit = int(Path("/proc/sys/net/netfilter/nf_conntrack_max").read_text(encoding="utf-8"))
    if not 0 < limit <= 1 << 18:
        not_tried("conntrack", f"a nearly full table of connections: it holds {limit}")
        return
    with Site("table of connections") as site:
        site.shop.serve(8080, 9090)
        site.join()
        site.agrees(HEALTHY)
        with site.shop.network.inside(), socket.socket(type=socket.SOCK_DGRAM) as sender:
            for number in range(limit * 93 // 100):
                sender.sendto(b"", (f"127.1.0.{1 + number // 10_000}", 40_000 + number % 10_000))
        site.soon(lambda: "conntrack-full" in site.shop.status(), "the status warns", site.shop.status)
        site.shop.run("conntrack -D -p udp >/dev/null 2>&1")
        site.agrees(HEALTHY)


def escaping_ipv6() -> None:
    with Site("IPv6 that cannot be redirected") as site:
        shop, over_ipv6 = site.shop, "[fd00::3]:9092"
        apply = f"outrigger iptables apply -c {CONFIG} --uid outrigger"
        site.outside.run("ip address add fd00::1/64 dev lan nodad")
        shop.run("ip address add fd00::3/64 dev lan nodad; systemd-run echo_app --workers=1 --listen=[::]:9092")
        shop.serve(8080)
        site.reaches(site.outside, over_ipv6)

        site.step = "without the table `nat` of ip6tables"
        shop.path(IP6TABLES_SAVE).write_text(WITHOUT_NAT, encoding="utf-8")
        shop.run(f"chmod +x {IP6TABLES_SAVE}")
        site.join("--no-nft")
        site.reaches(site.web, APP)
        site.misses(site.outside, over_ipv6, APP)
        shop.run("ip6tables -t mangle -F")
        site.soon(lambda: not site.outside.gets(over_ipv6), "`watch` closes it again after a flush")
        shop.run(f"{apply} --no-nft --no-ipv6")
        site.reaches(site.outside, over_ipv6)

        site.step = "without ip6tables"
        shop.path(IP6TABLES_SAVE).write_text("#!/bin/sh\nexit 1\n", encoding="utf-8")
        done = shop.attempt(f"{apply} --no-nft")
        site.check(done.returncode == 1 and "neither redirected nor closed" in done.stdout, "`apply` fails", done.stdout)
        site.misses(site.outside, APP)
        deny = "outrigger intentions deny batch --to shop"
        site.soon(lambda: site.web.attempt(deny).returncode == 8, "so does a denial", shop.status)

        site.step = "with an inbound listener for IPv4 only"
        shop.run(f"rm {IP6TABLES_SAVE} /etc/default/outrigger")
        shop.configure("listeners.inbound", f"{{ address: {SHOP}:15006 }}")
        shop.run("systemctl restart outrigger")
        site.reaches(site.web, APP)
        site.misses(site.outside, over_ipv6, APP)
        site.soon(lambda: site.web.succeeds(deny), "a denial succeeds", shop.status)


def at_terminal(command: str) -> str:
    return f"script --quiet --return --command {shlex.quote(command)} /dev/null"


def check_restrictions(site: Site, code: int) -> None:
    """Each command that restricts the callers of `shop` exits with `code`, and names the port if it fails."""
    web = site.web
    web.run("outrigger intentions allow web --to shop --force")
    rule = "echo 'intentions: {{ admin: {{ source: admin, destination: shop, action: allow{} }} }}' | outrigger apply -f - --force"
    web.run(f"outrigger intentions rm admin || true; {rule.format('')}")
    narrowed = rule.format(", permissions: [{ path: /a }]")

    # The second `apply` has nothing to write.
    for command in ("outrigger intentions deny batch --to shop", "outrigger intentions rm web/shop --force", narrowed, narrowed,
                    "echo '{ rate: 100/s, destination: shop }' | outrigger ratelimits put all --file -"):
        done = web.attempt(command)
        site.check(done.returncode == code and (APP in done.stdout) == (code != 0), f"{command} exits with {code}", done.stdout)

    test = web.attempt("outrigger intentions test --from batch --to shop --expect denied")
    site.check((test.returncode != 0) == (APP in test.stdout) == (code != 0), "`intentions test` agrees", test.stdout)
    listed = web.run("outrigger state sidecars")
    site.check((APP in listed) == (code != 0), "so does `state sidecars`", listed)


def without_capture() -> None:
    with Site("no capture") as site:
        shop = site.shop
        shop.serve(8080)
        join = f"{site.web.run('outrigger invite shop 2>/dev/null').strip()} --app 127.0.0.1:8080"
        init = "outrigger init --service shop --app 127.0.0.1:8080"
        for command in (init, join):
            done = shop.attempt(at_terminal(command))
            has_remedies = all(remedy in done.stdout for remedy in (APP, "127.0.0.1:8080", "--capture", "--keep-port-open"))
            site.check(done.returncode == 2 and has_remedies and not shop.path(CONFIG).exists(),
                       f"at a terminal, `{command.split()[1]}` refuses an application on all addresses", done.stdout)
        said = shop.run(f"{at_terminal(init + ' --dir /tmp/open --keep-port-open')}; cat /tmp/open/outrigger.yaml")
        site.check("open_ports: [8080]" in said and "warning" not in said, "unless its port is open on purpose", said)

        said = shop.run(join)
        site.check(f"listens at {APP}" in said, "a script joins with the same invitation, and gets a warning", said)
        site.check(f"listens at {APP}" in (said := shop.run("outrigger check --strict")), "so does `check`", said)
        shop.run("systemctl enable --now outrigger")
        site.agrees({}, "application-exposed", APP)
        site.reaches(site.outside, APP)
        check_restrictions(site, 8)

        shop.configure("mtls.open_ports", "[8080]")
        site.step = "acknowledged"
        site.agrees({})
        said = site.web.run("outrigger intentions deny batch --to shop; outrigger intentions test --from batch --to shop")
        site.check("port 8080" in said, "a denial succeeds, and `intentions test` still names the port", said)

        shop.run("systemctl stop port-8080; systemd-run echo_app --workers=1 --listen=127.0.0.1:8080")
        wait_for(lambda: shop.gets("127.0.0.1:8080"), "the application listens", PATIENCE_SECONDS)
        shop.configure("mtls.open_ports", "[]")
        shop.run("systemctl restart outrigger")
        site.step = "on loopback"
        site.agrees({})
        site.misses(site.outside, APP)
        check_restrictions(site, 0)


CASES = [notrack, notrack_no_nft, earlier_nat, without_ipv6, cis_firewall, without_tools, bridge, bridge_no_nft, full_table,
         escaping_ipv6, without_capture]
