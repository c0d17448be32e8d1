"""Each firewall and container engine starts before and after Outrigger and is reloaded, and the machine boots."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

from harness.cases import Case
from tools.capture_guide import add_service, follow
from tools.coexistence.site import APP, CLOSED, ONCE, OTHER, OUTSIDE, SHOP, UNMESHED, WEB, Site

NFTABLES = """cat > /etc/nftables.conf <<END
flush ruleset
table inet filter {
    chain input {
        type filter hook input priority filter; policy drop
        ct state vmap { established: accept, related: accept, invalid: drop }
        iif lo accept
        tcp dport { 7946, 7947, 8080, 9090, 15006 } accept
        udp dport 7946 accept
    }
}
END
systemctl enable --now nftables"""
FIREWALLD = """firewall-offline-cmd --add-port={7946-7947,8080,9090,15006}/tcp --add-port=7946/udp
systemctl enable --now firewalld; firewall-cmd --state"""
UFW = """cp /usr/share/ufw/{iptables/*.rules,ufw.conf} /etc/ufw/
ufw logging off; ufw allow 7946,7947,8080,9090,15006/tcp; ufw allow 7946/udp
ufw --force enable; systemctl enable --now ufw"""
# An overlay cannot be the upper layer of another, and the machine has no controllers of cgroups.
PODMAN = """printf '[storage]\\ndriver="vfs"\\nrunroot="/run/pods"\\ngraphroot="/srv/pods"\\n' > /etc/containers/storage.conf
printf '[containers]\\ncgroups="disabled"\\ndefault_ulimits=[]\\n[network]\\nnetwork_backend="netavark"\\n' \\
    > /etc/containers/containers.conf
systemctl add-wants multi-user.target podman-restart"""
DOCKER = """groupadd -f docker; mkdir -p /etc/docker
echo '{"storage-driver": "vfs"}' > /etc/docker/daemon.json; systemctl enable --now docker"""
CONTAINERS = """mkdir /tmp/image; cd /tmp/image; cp $(command -v busybox) .; echo shop > index.html
tar -c . | ENGINE import -c 'CMD ["/busybox", "httpd", "-f"]' - shop
ENGINE run -d --restart always --pull never --stop-signal KILL --name app -p 8080:80 shop
ENGINE run -d --restart always --pull never --stop-signal KILL --name other -p 9090:80 -p 127.0.0.1:9092:80 shop"""


@dataclass(frozen=True)
class Neighbour:
    start: str
    reloads: tuple[str, ...]
    is_engine: bool = False


NEIGHBOURS = {
    "firewalld": Neighbour(FIREWALLD, ("firewall-cmd --reload", "systemctl restart firewalld; firewall-cmd --state")),
    "ufw": Neighbour(UFW, ("ufw reload", "systemctl restart ufw")),
    "nftables": Neighbour(NFTABLES, ("systemctl reload nftables", "systemctl stop nftables; systemctl start nftables",
                                     "nft -f /etc/nftables.conf")),
    "podman": Neighbour(PODMAN, ("podman network reload --all", "podman stop --all; podman start --all"), is_engine=True),
    "docker": Neighbour(DOCKER, ("systemctl restart docker",), is_engine=True),
}


def prepare(site: Site, name: str) -> None:
    site.shop.install(name)
    site.shop.serve(9091)
    if NEIGHBOURS[name].is_engine:
        add_service(site.shop, "firewall", "iptables -A INPUT -i lan -p tcp --dport 9091 -j DROP", ONCE)
    else:
        site.shop.serve(8080, 9090)


def start(site: Site, name: str) -> None:
    site.shop.run(NEIGHBOURS[name].start)
    if NEIGHBOURS[name].is_engine:
        site.shop.run(CONTAINERS.replace("ENGINE", name))


def container_gets(site: Site, engine: str, target: str) -> bool:
    return site.shop.succeeds(f"{engine} exec other /busybox timeout 3 /busybox wget -qO- http://{target}/")


def check_cell(site: Site, name: str) -> None:
    site.reaches(site.web, APP, "shop.mesh", OTHER)
    site.reaches(site.shop, f"{WEB}:8080", "web.mesh", UNMESHED, "127.0.0.1:8080", "127.0.0.1:9091")
    closed = [CLOSED]
    if NEIGHBOURS[name].is_engine:
        closed.append(f"{SHOP}:9092")
        site.reaches(site.shop, "127.0.0.1:9090", "127.0.0.1:9092")
        address = site.shop.run(name + " inspect -f '{{.NetworkSettings.IPAddress}}' app").strip()
        site.soon(lambda: container_gets(site, name, UNMESHED), "a container reaches an unmeshed host")
        site.soon(lambda: container_gets(site, name, address), "a container reaches another")
    site.misses(site.outside, APP, OTHER, *closed)
    site.misses(site.web, *closed)
    site.agrees({8080: "redirected served", 9090: "redirected served", 9091: "redirected not verified"})


def check_containers(site: Site, engine: str, options: str) -> None:
    shop, site.step = site.shop, "calls to the own host"
    site.check(not container_gets(site, engine, CLOSED) and not container_gets(site, engine, APP), "a container is an outsider")
    shop.run(f"""echo 'CAPTURE_OPTIONS="{options} --skip-inbound-networks 172.17.0.0/16,10.88.0.0/16"' > /etc/default/outrigger
        systemctl restart outrigger""")
    site.soon(lambda: container_gets(site, engine, CLOSED), "--skip-inbound-networks lets it in")
    if engine == "docker":
        site.step = "with a rule in DOCKER-USER"
        shop.run("iptables -I DOCKER-USER -s 192.0.2.1 -j DROP; echo 1 > /proc/sys/net/ipv4/conf/all/src_valid_mark")
        site.reaches(site.web, OTHER)
        shop.run("iptables -I DOCKER-USER -i lan -p tcp --syn -j DROP")
        site.soon(lambda: not site.web.gets(OTHER), "the other published port closes")
        site.reaches(site.web, APP, "shop.mesh")
        shop.run("iptables -D DOCKER-USER 1")
    site.step = "published on 127.0.0.1, and a server that starts late"
    # The test that follows the new port is over before the server listens.
    late = "/busybox sh -c '/busybox sleep 15; exec /busybox httpd -f'"
    shop.run(f"{engine} rm -f other; {engine} run -d --pull never --name other -p 9090:80 -p 127.0.0.1:9092:80 shop {late}")
    shop.run(f"{engine} rm -f app; {engine} run -d --pull never --name app -p 127.0.0.1:8080:80 shop")
    check_cell(site, engine)


def check_calls_to_members(site: Site, engine: str) -> None:
    shop, web, site.step = site.shop, site.web, "calls of a container to a member"
    web.serve(9090)
    site.leaks_nothing(lambda: site.check(not container_gets(site, engine, f"{WEB}:8080"), "the call fails"), 8080)
    site.soon(lambda: "containers-stopped" in shop.status() and "--network host" in shop.status(), "the status says why", shop.status)
    call = f"{engine} run --rm --pull never --network host shop /busybox timeout 3 /busybox wget -qO- http://{WEB}:8080/"
    site.soon(lambda: shop.succeeds(call), "it works with `--network host`", lambda: shop.attempt(call).stdout)
    web.configure("mtls.open_ports", "[9090]")
    site.soon(lambda: container_gets(site, engine, f"{WEB}:9090"), "it works at a port that the member opens")
    site.check(not container_gets(site, engine, f"{WEB}:8080"), "and only there")


def check_names(site: Site) -> None:
    """The recipe of the guide leaves containers the name servers of the machine."""
    shop, site.step = site.shop, "dnsmasq"
    add_service(site.outside, "names", f"dnsmasq -k -C /dev/null -R -h -z -a {OUTSIDE} --address=/inner.test/{OUTSIDE}")
    shop.run(f"systemctl disable --now names; mkdir -p /etc/dnsmasq.d; echo nameserver {OUTSIDE} > /etc/resolv.conf")
    add_service(shop, "dnsmasq", "dnsmasq -k -C /dev/null -h -z -a 127.0.0.1 -7 /etc/dnsmasq.d")
    follow(shop, "With dnsmasq")
    site.reaches(shop, "web.mesh", "inner.test:8080")
    lookup = "docker run --rm --pull never shop /busybox timeout 5 /busybox nslookup -type=a inner.test"
    site.check(f"Address: {OUTSIDE}\n" in (said := shop.attempt(lookup).stdout), "a container resolves the names of its network", said)


def first(site: Site, name: str, options: str) -> None:
    start(site, name)
    site.reaches(site.outside, APP, OTHER)
    site.join(options)
    check_cell(site, name)
    if NEIGHBOURS[name].is_engine:
        check_containers(site, name, options)
        check_calls_to_members(site, name)
    if name == "docker":
        check_names(site)


def second(site: Site, name: str, options: str) -> None:
    site.join(options)
    for site.step in ("start", *NEIGHBOURS[name].reloads, "boot"):
        # Rules in shared tables, or after `flush ruleset`, can only be restored.
        may_open = options or (name == "nftables" and site.step != "boot")
        with contextlib.nullcontext() if may_open else site.never_open():
            if site.step == "start":
                start(site, name)
            elif site.step == "boot":
                site.shop.reboot()
                site.shop.attempt("systemctl is-system-running --wait")
            else:
                site.shop.run(site.step)
        site.soon(lambda: not site.outside.gets(APP), "the rules are in force")
        check_cell(site, name)


def case(order: Callable[[Site, str, str], None], name: str, options: str) -> Case:
    """Has a name such as `ufw_first` or `docker_no_nft_second`."""
    def run() -> None:
        with Site(run.__name__) as site:
            prepare(site, name)
            order(site, name, options)

    run.__name__ = f"{name}{'_no_nft' if options else ''}_{order.__name__}"
    return run


ROWS = [("docker", "--no-nft"), ("firewalld", "--no-nft"), *((name, "") for name in NEIGHBOURS)]
CASES = [case(order, name, options) for name, options in ROWS for order in (first, second)]
