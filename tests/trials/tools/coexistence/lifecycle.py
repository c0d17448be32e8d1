"""A captured machine joins, changes its file, loses its sidecar, is upgraded, and turns capture off."""

import re
import shutil
import subprocess
from pathlib import Path

from harness.checks import wait_for
from harness.programs import ROOT
from harness.releases import LAST, last_release
from tools.capture_guide import CONFIG, add_service
from tools.coexistence.site import APP, OTHER, OUTSIDE, PATIENCE_SECONDS, SHOP, UNMESHED, WEB, Site

POSTGRES = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
PSQL = f"setpriv --reuid postgres psql -XAt -d 'host={OUTSIDE} user=postgres connect_timeout=10'"
# All that capture may leave on a machine.
TRACES = """nft --stateless list ruleset; tc qdisc show dev lo; tc filter show dev lo ingress; tc filter show dev lo egress
for version in -4 -6; do ip $version rule; ip $version route show table all | grep 'table [0-9]' || true; done
systemctl list-units --plain --no-legend 'outrigger-*'
find /etc /run /var/lib -path '*outrigger*' -regextype egrep ! -name '*outrigger.service' \\
    ! -regex '/etc/outrigger/.*|/run/outrigger|/var/lib/outrigger/(mesh|identity|store).*'"""


def unmeshed_database() -> None:
    with Site("unmeshed PostgreSQL") as site:
        shop, outside = site.shop, site.outside
        outside.run(f"""setpriv --reuid postgres {POSTGRES[-1].parent}/initdb --no-sync -A trust /tmp/data
            echo host all all {SHOP}/32 trust >> /tmp/data/pg_hba.conf""")
        add_service(outside, "database", f"{POSTGRES[-1]} -D /tmp/data -k /tmp -h {OUTSIDE}", "User=postgres")
        shop.serve(8080)
        site.web.configure("mtls.ca.leaf_ttl", "1m")
        site.web.run("systemctl restart outrigger")
        site.join()
        site.reaches(shop, f"{WEB}:8080")
        site.check(site.is_direct(5432, 700), "the server sees the source port 700")
        site.soon(lambda: shop.succeeds(f"{PSQL} -c 'select 1'"), "the server answers")
        # In a script, psql exits when it loses its connection.
        shop.run(f"(while sleep 0.2; do echo 'select 1;'; done | {PSQL}) > /tmp/session 2>&1 &")

        def check_session() -> None:
            answers = shop.path("/tmp/session").read_bytes
            before = answers().count(b"1\n")
            site.soon(lambda: answers().count(b"1\n") > before + 1, "the open connection works", lambda: answers().lstrip(b"1\n"))

        check_session()
        for site.step in ("restart", "stop", "start", "expiry"):
            with site.repeating(lambda: shop.succeeds(f"{PSQL} -c 'select 1'; sleep 0.3"), "new connections work"):
                if site.step == "expiry":
                    site.web.run("systemctl stop outrigger")
                    wait_for(lambda: "expired" in shop.status(), "the certificate expires", 120, shop.status, pause=2)
                    shop.run("systemctl stop outrigger; systemctl start --no-block outrigger")
                    site.soon(lambda: shop.gets("127.0.0.1:15020/livez"), "the sidecar runs again")
                else:
                    shop.run(f"systemctl {site.step} outrigger")
                check_session()
            rule = "OUTPUT -p tcp --syn --dport 5432 -m owner ! --uid-owner postgres -j REJECT"
            shop.run(f"iptables -A {rule}")
            site.check(shop.succeeds(f"{PSQL} -c 'select 1'") and not shop.succeeds(f": </dev/tcp/{OUTSIDE}/5432"),
                       "the firewall sees the user of the client")
            shop.run(f"iptables -D {rule}")


def no_plaintext() -> None:
    with Site("stopped sidecar") as site:
        shop, web = site.shop, site.web
        shop.serve(8080)
        web.serve(9090)
        site.join()
        site.reaches(shop, f"{WEB}:8080", f"{WEB}:9090")
        site.outside.run(f"tcpdump -lnA --immediate-mode -i wire3 src {SHOP} and dst port '(8080 or 9090)' > /tmp/wire 2>&1 &")
        wire = site.outside.path("/tmp/wire")
        wait_for(lambda: wire.exists() and b"listening" in wire.read_bytes(), "tcpdump runs", PATIENCE_SECONDS)

        def check_wire(step: str) -> None:
            site.step, start = step, wire.stat().st_size
            site.misses(shop, f"{WEB}:8080", f"{WEB}:9090")
            site.soon(lambda: shop.gets(f"{UNMESHED}?last") and b"?last" in wire.read_bytes()[start:],
                      "the wire shows a call to an unmeshed host")
            leaked = re.findall(f"> {WEB}.*", wire.read_text(encoding="latin-1")[start:])
            site.check(not leaked, "the wire shows no packet for the member's ports", leaked[:3])

        shop.run("systemctl stop outrigger")
        check_wire("the member runs")
        shop.run("nft flush ruleset")
        site.soon(lambda: not site.outside.gets(APP), "flushed rules return")
        check_wire("after a flush")
        shop.run("systemctl start outrigger")
        site.reaches(shop, f"{WEB}:8080")
        web.run("systemctl kill -s STOP outrigger")
        wait_for(lambda: shop.succeeds("outrigger members | grep 'web-1.*dead'"), "the member is dead", 90, shop.status, pause=1)
        shop.run("systemctl stop outrigger")
        check_wire("the member is down")
        shop.run(f"echo 'mistake: 1' >> {CONFIG}")
        shop.reboot()
        wait_for(lambda: shop.succeeds("journalctl -b -u outrigger | grep mistake"), "the sidecar fails", PATIENCE_SECONDS)
        check_wire("after a boot with an invalid file")


def open_ports() -> None:
    with Site("open ports") as site:
        shop, outside = site.shop, site.outside

        def has_ssh() -> bool:
            return "SSH-2.0" in outside.attempt(f"timeout 5 bash -c 'head -1 </dev/tcp/{SHOP}/2222'").stdout

        shop.install("ssh")
        shop.run("""id sshd || useradd --system sshd; ssh-keygen -t ed25519 -N '' -f /etc/ssh/trial
            printf 'Port 2222\\nHostKey /etc/ssh/trial\\n' > /etc/ssh/sshd_config; systemctl enable --now ssh""")
        shop.serve(8080, 9090)
        said = site.join()
        site.check("9090" in said, "`join` lists the port that it closes", said)
        site.check(shop.succeeds(f"grep 'capture: mesh' {CONFIG}; grep 'open_ports:.*2222' {CONFIG}"), "it writes the keys")
        site.check(has_ssh(), "sshd stays open on 2222")
        site.misses(outside, APP, OTHER)
        shop.run("systemctl stop outrigger")
        site.step = "without the sidecar"
        site.check(has_ssh(), "sshd stays open")
        for key, opening, closing in (("mtls.open_ports", "[2222, 9090]", "[2222]"), ("mtls.mode", "permissive", "strict")):
            shop.configure(key, opening)
            site.soon(lambda: outside.gets(OTHER), f"`{key}` opens a port")
            shop.configure(key, closing)
            site.soon(lambda: not outside.gets(OTHER), f"`{key}` closes it")
        for scope in ("all", "mesh"):
            shop.configure("listeners.capture", scope)
            site.soon(lambda: site.is_direct() == (scope == "mesh"), f"the rules follow `capture: {scope}`")
        site.step = "boot with an invalid file"
        with site.never_open():
            shop.run(f"echo 'mistake: 1' >> {CONFIG}")
            shop.reboot()
            site.soon(has_ssh, "sshd stays open")
            site.reaches(shop, UNMESHED, "127.0.0.1:8080", "127.0.0.1:9090")


def upgrade() -> None:
    with Site("upgrade") as site:
        shop = site.shop
        shop.run("cp /usr/bin/outrigger{,.new}; umount /usr/bin/outrigger")
        shutil.copy(last_release(), shop.path("/usr/bin/outrigger"))
        unit = subprocess.check_output(["git", "show", f"{LAST}:examples/systemd/outrigger.service"], cwd=ROOT)
        shop.path("/etc/systemd/system/outrigger.service").write_bytes(unit)
        shop.serve(8080, 9090)
        site.join()
        for site.step in ("last release", "new binary", "boot"):
            with site.never_open():
                if site.step == "new binary":
                    shop.run("mv /usr/bin/outrigger{.new,}; systemctl restart outrigger")
                elif site.step == "boot":
                    shop.reboot()
                site.reaches(site.web, APP, OTHER, "shop.mesh")
                site.reaches(shop, f"{WEB}:8080", "web.mesh", UNMESHED)
            site.check(site.is_direct(), "only calls to the mesh are captured")
            done = shop.attempt(f"""outrigger iptables status -c {CONFIG} --uid outrigger
                systemctl is-active outrigger-interfaces""")
            site.check(done.returncode == 0, "the rules are current, and `watch` runs", done.stdout)


def purge() -> None:
    with Site("--purge") as site:
        shop = site.shop
        shop.serve(8080, 9090)
        before = set(shop.run(TRACES).splitlines())
        site.join()
        site.reaches(site.web, APP, OTHER)
        site.reaches(shop, f"{WEB}:8080")
        shop.run("outrigger iptables remove --purge")
        site.check(not shop.succeeds(f"grep -E '^  (transparent|preserve_source|dns|capture):' {CONFIG}"), "no key is left")
        for site.step in ("at once", "boot"):
            if site.step == "boot":
                shop.reboot()
            site.reaches(site.outside, APP, OTHER)
            site.reaches(site.web, "shop.mesh")
            changed = before ^ set(shop.run(TRACES).splitlines())
            site.check(not changed, "no rule, route, filter, unit or file is left", "\n".join(sorted(changed)))


CASES = [unmeshed_database, no_plaintext, open_ports, upgrade, purge]
