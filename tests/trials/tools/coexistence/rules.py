"""The rules that a machine had before capture mean what they meant: closed ports, outbound rules, Tailscale and Cilium."""

from tools.capture_guide import CONFIG, add_service
from tools.coexistence.matrix import prepare, start
from tools.coexistence.site import APP, CURL, OTHER, OUTSIDE, UNMESHED, WEB, Site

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
# One user is kept from two ports, and another one from two networks, late and in a chain of its own.
USER_RULES = """for tool in iptables ip6tables; do
    $tool -A OUTPUT -o lo -j ACCEPT; $tool -A OUTPUT -p tcp --dport 443:444 -m owner --uid-owner nobody -j REJECT --reject-with tcp-reset
done
nft -f - <<END
table inet mine {
  chain confined { ip daddr 10.0.0.0/24 reject; ip6 daddr fd00::/64 reject; }
  chain late { type filter hook output priority 2147483646; meta skuid games meta l4proto tcp jump confined; }
}
END"""
# Each keeps `nobody` from port 443 in a way that a redirected call would miss. The second command removes the rules.
NOBODY = "-p tcp --dport 443 -m owner --uid-owner nobody"
MISSED_RULES = {
    "postrouting": (("nft 'add table inet late; add chain inet late out { type filter hook postrouting priority 0; }; "
                    "add rule inet late out meta skuid nobody tcp dport 443 drop'"), "nft delete table inet late"),
    "postrouting of iptables-legacy": (f"iptables-legacy -t mangle -A POSTROUTING -o lan {NOBODY} -j DROP",
                                       "iptables-legacy -t mangle -F POSTROUTING"),
    "the state DNAT": (f"iptables -A OUTPUT -m conntrack --ctstate DNAT -j ACCEPT; iptables -A OUTPUT {NOBODY} -j REJECT",
                       "iptables -F OUTPUT"),
    "a forced proxy": (f"iptables -t nat -A OUTPUT {NOBODY} -j REDIRECT --to-ports 9040",
                       f"iptables -t nat -D OUTPUT {NOBODY} -j REDIRECT --to-ports 9040"),
    "a route for one user": (("ip link add name vpn up type bridge; ip route add default dev vpn table 51; "
                             "ip rule add uidrange 65534-65534 table 51"), "ip rule delete table 51; ip link delete vpn"),
}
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


def user_rules(options: str = "") -> None:
    with Site(f"rules for single users {options}".strip()) as site:
        shop, allowed = site.shop, (f"{OUTSIDE}:443", "[fd00::1]:444")
        site.outside.run("ip address add fd00::1/64 dev lan nodad")
        shop.run("ip address add fd00::3/64 dev lan nodad")
        site.outside.serve(443)
        add_service(site.outside, "ipv6", "echo_app --workers=1 --listen=[fd00::1]:444")
        shop.serve(8080)
        site.join(options)
        site.reaches(site.web, APP)
        site.reaches(shop, *allowed)
        shop.run(USER_RULES)

        def are_rejected() -> bool:
            # 7 is a refusal, and not a timeout.
            return all(shop.attempt(f"setpriv --reuid {user} {CURL} --max-time 5 {host}").returncode == 7
                       for user in ("nobody", "games") for host in allowed)

        with site.repeating(are_rejected, "the rejected users do not get out"):
            is_applied, said = set_hosts(site, 20)
            site.check(is_applied and not shop.gets(UNMESHED), "the list is enforced beside the rules", said)
            site.check(all(shop.gets(host, "daemon") for host in allowed), "another user gets out")
            site.check(shop.gets(f"{WEB}:8080", "games") and shop.gets("web.mesh", "games"), "calls to members stay as they were")
            shop.run(f"outrigger iptables apply -c {CONFIG} --uid outrigger {options}; systemctl restart outrigger-interfaces")
            site.check(shop.succeeds(f"outrigger iptables status -c {CONFIG} --uid outrigger {options}"), "the rules are complete")
            shop.run("(echo delete table inet outrigger_hosts; nft list table inet outrigger_hosts) | nft --check -f -")
        site.step = "when the rules come after the list, as in a boot"
        shop.run("iptables -F OUTPUT; ip6tables -F OUTPUT; nft delete table inet mine")
        site.check(shop.gets(allowed[0], "nobody") and not shop.gets(UNMESHED), "the list is enforced without them")
        shop.run(USER_RULES)
        site.check(are_rejected(), "they hold at once")
        shop.run("nft flush table inet outrigger_hosts")
        site.soon(are_rejected, "and again after a flush")
        site.step = "without the list"
        site.web.run("outrigger policies unset shop egress --wait 20s")
        site.soon(lambda: "outrigger_hosts" not in shop.run("nft list tables"), "the table is removed")
        site.step = "when the kernel refuses the table"
        shop.run("nft 'add table inet outrigger_hosts; add chain inet outrigger_hosts redirect_again'")
        with site.repeating(are_rejected, "the rejected users do not get out"):
            check_unchecked_hosts(site)
            site.soon(lambda: "listeners.capture: all" in shop.status(), "the status names the setting", shop.status)
            shop.run(f"outrigger iptables apply -c {CONFIG} --uid outrigger {options}")
            site.soon(lambda: not shop.gets(UNMESHED) and "hosts-unchecked" not in shop.status(), "`apply` tries again", shop.status)


def user_rules_with_iptables() -> None:
    user_rules("--no-nft")


def missed_rules() -> None:
    """In either order, a list of hosts opens nothing that the firewall closes for a user, and the firewall does not end the list."""
    with Site("rules that a redirected call misses") as site:
        shop, allowed = site.shop, f"{OUTSIDE}:443"
        site.outside.serve(443)
        shop.serve(8080)
        site.join()
        site.reaches(site.web, APP)

        def is_blocked() -> bool:
            return not shop.gets(allowed, "nobody", 1)

        for name, (add, remove) in MISSED_RULES.items():
            site.step = f"{name}, before the list"
            shop.run(add)
            with site.repeating(is_blocked, "the user does not get out"):
                is_applied, said = set_hosts(site, 3)
                site.check(not is_applied and "held back" in said, "the list is held back, and the command fails", said)
                site.soon(lambda: "held back" in shop.status(), "the status says so", shop.status)
                site.check(shop.gets(allowed, "daemon"), "another user gets out")

            shop.run(f"{remove}; outrigger iptables apply -c {CONFIG} --uid outrigger")
            site.soon(lambda: not shop.gets(UNMESHED), "without the rule, `apply` enforces the list", shop.status)
            site.check(shop.gets(allowed, "nobody"), "and the user gets out")

            site.step = f"{name}, after the list"
            shop.run(add)
            site.soon(lambda: "calls of user 65534" in shop.status(), "the status names the user", shop.status)
            site.check(is_blocked(), "the user does not get out")
            site.check(shop.gets(allowed, "daemon") and not shop.gets(UNMESHED, "daemon"), "the list holds for another user")

            shop.run(remove)
            site.soon(lambda: not is_blocked(), "without the rule, the user gets out", shop.status)
            site.web.run("outrigger policies unset shop egress --wait 20s")
            site.soon(site.is_direct, "without the list, calls are direct again")

        site.step = "in a boot that loads the rule late"
        add = MISSED_RULES["postrouting"][0]
        shop.run(add)
        check_unchecked_hosts(site)
        shop.reboot()
        site.reaches(site.web, APP)
        shop.run(add)
        site.check(is_blocked() and "held back" in shop.status(), "the list stays held back", shop.status())

        site.step = "IPAddressDeny of systemd"
        shop.run(f"nft delete table inet late; outrigger iptables apply -c {CONFIG} --uid outrigger")
        site.soon(lambda: not shop.gets(UNMESHED), "the list is enforced", shop.status)
        call = f"systemd-run --wait -p IPAddressDeny=any -p IPAddressAllow={{}} {CURL} --max-time 2 {allowed}"
        site.check(shop.succeeds(call.format("any")) and not shop.succeeds(call.format("localhost")), "a confined unit stays in")


def set_hosts(site: Site, seconds: int) -> tuple[bool, str]:
    """Gives `shop` a list of hosts. Returns whether the command reports it as applied, and its output."""
    done = site.web.attempt(f"outrigger policies set shop 'egress.hosts=[\"{OUTSIDE}:443\", \"[fd00::1]:444\"]' --wait {seconds}s")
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


CASES = [permissive, tailscale, marks, outbound_rules, user_rules, user_rules_with_iptables, missed_rules, hosts]
