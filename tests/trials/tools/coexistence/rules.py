"""The rules that a machine had before capture mean what they meant: closed ports, outbound rules, Tailscale and Cilium."""

from tools.capture_guide import CONFIG
from tools.coexistence.matrix import prepare, start
from tools.coexistence.site import APP, OTHER, OUTSIDE, UNMESHED, WEB, Site

# What tailscaled writes for a node with this address. It puts its chain first at each start.
TAILSCALE = """iptables -D INPUT -j ts-input || true; iptables -F ts-input || iptables -N ts-input
iptables -A ts-input -i lo -s 100.64.0.3 -j ACCEPT
iptables -A ts-input ! -i tailscale0 -s 100.115.92.0/23 -j RETURN
iptables -A ts-input ! -i tailscale0 -s 100.64.0.0/10 -j DROP
iptables -A ts-input -i tailscale0 -j ACCEPT
iptables -I INPUT -j ts-input"""
TAILSCALE_ROUTES = """ip rule add priority 5210 fwmark 0x80000/0xff0000 table main
ip rule add priority 5250 fwmark 0x80000/0xff0000 unreachable
ip rule add priority 5270 table 52; ip route add 100.64.0.0/24 dev tailscale0 table 52; ip route delete 100.64.0.0/24"""
# The marks of Cilium's proxy, the one that Podman masquerades, and the two of kube-proxy.
MARKS = """ip link add cilium_host up type veth peer name cilium_net; ip link set cilium_net up
ip rule add priority 9 fwmark 0x200/0xf00 table 2004; ip route add local default dev lo table 2004
ip rule add priority 10 fwmark 0xa00/0xf00 table 2005; ip route add default dev cilium_host table 2005
ip rule add priority 100 table local; ip rule delete priority 0
iptables -t raw -A PREROUTING -m mark --mark 0x200/0xf00 -j CT --notrack
for bit in 0x2000 0x4000; do iptables -t nat -A POSTROUTING -m mark --mark $bit/$bit -j MASQUERADE; done
iptables -A OUTPUT -m mark --mark 0x8000/0x8000 -j DROP"""


def permissive() -> None:
    for name, close, reopen in (("firewalld", "firewall-cmd --remove-port 8080/tcp", "firewall-cmd --add-port 8080/tcp"),
                                ("ufw", "ufw prepend deny 8080/tcp", "ufw delete deny 8080/tcp")):
        with Site(f"permissive with {name}") as site:
            prepare(site, name)
            start(site, name)
            site.shop.run(close)
            site.misses(site.outside, APP)
            site.join(settings={"mtls.mode": "permissive", "intentions.default_action": "allow"})
            site.reaches(site.web, APP, "shop.mesh")
            site.misses(site.outside, APP)
            site.step = reopen
            site.shop.run(reopen)
            site.reaches(site.outside, APP, OTHER)


def tailscale() -> None:
    for order in ("first", "second"):
        with Site(f"tailscale {order}", "100.64.0", "tailscale0") as site:
            site.shop.serve(8080, 9090)
            site.shop.run(TAILSCALE_ROUTES)
            if order == "first":
                site.shop.run(TAILSCALE)
            site.join()
            for site.step in ("start", "restart", "capture: all"):
                if site.step == "capture: all":
                    site.shop.configure("listeners.capture", "all")
                    site.shop.run("systemctl restart outrigger")
                elif (order, site.step) != ("first", "start"):
                    site.shop.run(TAILSCALE)
                site.reaches(site.shop, "100.64.0.1:8080", "100.64.0.2:8080", "web.mesh")
                site.reaches(site.web, "100.64.0.3:8080", "100.64.0.3:9090", "shop.mesh")
                site.reaches(site.outside, "100.64.0.3:15020/livez")
                site.misses(site.outside, "100.64.0.3:8080", "100.64.0.3:9090")


def marks() -> None:
    with Site("marks of other programs") as site:
        site.shop.serve(8080, 9090)
        site.shop.run(MARKS)
        site.join()
        site.reaches(site.shop, UNMESHED, f"{WEB}:8080", "web.mesh")
        site.reaches(site.web, APP, OTHER, "shop.mesh")
        site.misses(site.outside, APP, OTHER)
        callers = site.shop.run("ss -Htn state established sport = 8080")
        site.check(WEB in callers, "the application sees the address of its caller", callers)


def outbound_rules() -> None:
    with Site("ufw denies outgoing") as site:
        shop, allowed, platform = site.shop, f"{OUTSIDE}:443", f"{OUTSIDE}:80"
        site.outside.serve(80, 443)
        prepare(site, "ufw")
        start(site, "ufw")
        # The last rule is that of Azure's agent, for another address.
        shop.run(f"""ufw default deny outgoing; ufw allow out 80,443,7946,7947,15006,15012/tcp; ufw allow out 7946/udp
            iptables -I OUTPUT -p tcp --dport 443 -m owner --uid-owner nobody -j REJECT
            iptables -t security -A OUTPUT -d {OUTSIDE} -p tcp --dport 80 --syn -m owner ! --uid-owner 0 -j DROP""")
        site.join()
        site.soon(lambda: "port 15001" in shop.status(), "the status asks for port 15001", shop.status)
        check_unchecked_hosts(site)
        site.reaches(shop, allowed)
        site.web.run("outrigger policies unset shop egress --wait 20s")
        for site.step in ("", "ufw allow out to 127.0.0.1 port 15001 proto tcp"):
            shop.run(site.step)
            site.reaches(shop, allowed, platform, "web.mesh")
            site.reaches(site.web, APP, OTHER, "shop.mesh")
            site.misses(shop, UNMESHED)
            site.check(shop.gets(allowed, "daemon") and not shop.gets(allowed, "nobody"), "a rejected user does not get out")
            site.check(not shop.gets(platform, "daemon"), "only root reaches the platform")
        site.reaches(shop, f"{WEB}:8080")
        site.soon(lambda: "port 15001" not in shop.status(), "the warning ends", shop.status)


def user_rules() -> None:
    with Site("rules for single users") as site:
        shop, allowed = site.shop, f"{OUTSIDE}:443"
        site.outside.serve(443)
        shop.serve(8080)
        site.join()
        site.reaches(site.web, APP)
        reject = "iptables -A OUTPUT -p tcp --dport 443 -m owner --uid-owner nobody -j REJECT"
        shop.run(reject)
        with site.repeating(lambda: not shop.gets(allowed, "nobody"), "a rejected user does not get out"):
            check_unchecked_hosts(site)
            site.soon(lambda: "single users" in shop.status() and "port 15001" in shop.status(), "the status says why", shop.status)
            said = shop.run(f"outrigger iptables apply -c {CONFIG} --uid outrigger")
            site.check("is not enforced" in said, "so does `apply`", said)
            site.reaches(shop, allowed)
            site.step = "with a rule for port 15001"
            shop.run(reject.replace("443", "15001"))
            site.soon(lambda: not shop.gets(UNMESHED) and "port 15001" not in shop.status(), "the list is enforced", shop.status)
            site.check(shop.gets(allowed, "daemon"), "another user gets out")
        site.step = "when the rules come after the list, as in a boot"
        shop.run("iptables -F OUTPUT")
        site.soon(lambda: shop.gets(allowed, "nobody") and not shop.gets(UNMESHED), "the list is enforced without them")
        shop.run(reject)
        site.soon(lambda: not shop.gets(allowed, "nobody"), "they hold again")


def set_hosts(site: Site, seconds: int) -> tuple[bool, str]:
    """Gives `shop` a list of hosts. Returns whether the command reports it as applied, and its output."""
    done = site.web.attempt(f"outrigger policies set shop 'egress.hosts=[\"{OUTSIDE}:443\"]' --wait {seconds}s")
    return done.returncode == 0 and "shop-1" not in done.stdout, done.stdout


def check_unchecked_hosts(site: Site) -> None:
    is_applied, said = set_hosts(site, 3)
    site.check(not is_applied and "shop-1" in said, "a list of hosts is not reported as applied", said)
    site.soon(lambda: "hosts-unchecked" in site.shop.status(), "the status says `hosts-unchecked`", site.shop.status)


def hosts() -> None:
    with Site("list of hosts") as site:
        shop = site.shop
        site.outside.serve(443)
        shop.serve(8080)
        site.join()
        site.reaches(site.web, APP)
        is_applied, said = set_hosts(site, 20)
        site.check(is_applied and not shop.gets(UNMESHED), "it is in force when the command returns", said)
        site.reaches(shop, f"{OUTSIDE}:443", f"{WEB}:8080")
        with site.repeating(lambda: not shop.gets(UNMESHED), "it holds during a restart"):
            shop.run("systemctl restart outrigger")
            site.reaches(shop, f"{OUTSIDE}:443")
        site.web.run("outrigger policies unset shop egress --wait 20s")
        site.soon(site.is_direct, "without it, calls are direct again")
        site.step = "without `watch`"
        shop.run("systemctl stop outrigger-interfaces")
        check_unchecked_hosts(site)
        site.step = "with `watch` again"
        shop.run("systemctl start outrigger-interfaces")
        site.soon(lambda: "hosts-unchecked" not in shop.status(), "the warning ends", shop.status)
        site.misses(shop, UNMESHED)


CASES = [permissive, tailscale, marks, outbound_rules, user_rules, hosts]
