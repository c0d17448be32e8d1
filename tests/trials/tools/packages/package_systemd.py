"""Two minimal Debian machines with real systemd follow docs/guides/operate/install.md with the package that packages.py built:
they install it, form a mesh, reload, upgrade under load without a failed request, and remove it. Needs root."""

import contextlib
import http.client
import os
import shutil
import socket
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from dataplane.transparent import Namespace
from harness.checks import check, wait_for
from harness.hosts import ask
from harness.needs import need_tools
from harness.programs import echo_binary
from tools.packages.packages import MACHINE, NEXT_RELEASE, RELEASE, built, native, run
from tools.packages.sandbox import sandboxed
from tools.steps import PATH, section

CONFIG = "/etc/outrigger/outrigger.yaml"


class Machine:
    def __init__(self, work: Path, name: str) -> None:
        self.name, self.root, self.network = name, work / name, Namespace()
        run("cp", "-a", MACHINE, self.root)
        (self.root / "etc/hostname").write_text(name, encoding="utf-8")
        group = Path("/sys/fs/cgroup", name)
        group.mkdir()
        with self.network.inside():
            spawner = subprocess.Popen(
                ["systemd-nspawn", "--quiet", "-D", self.root, "--boot", "--register=no", "--keep-unit", "--link-journal=no",
                 "--resolv-conf=off", "--console=passive", "--capability=CAP_NET_ADMIN"],
                env=os.environ | {"SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
                preexec_fn=lambda: (group / "cgroup.procs").write_text("0"))
        scope = group / "payload/init.scope/cgroup.procs"
        self.pid = wait_for(lambda: spawner.poll() is None and scope.exists() and scope.read_text().split(), "systemd runs", 60)[0]
        self.run("until systemctl is-active multi-user.target; do sleep 0.2; done")

    def run(self, script: str) -> str:
        return run("timeout", "150", "nsenter", "-at", self.pid, "env", "-i", f"PATH={PATH}", "HOME=/root",
                   "sh", "-ec", f"cd; exec 2>&1; {script}")

    def follow(self, title: str, release: Path = RELEASE) -> str:
        """Runs the first block of a section of the manual, beside the package of this release."""
        shutil.copy(built(f"*_{native()}.deb", release), self.root / "root/outrigger_.deb")
        return self.run(section("operate/install.md", title)[0][2])

    def sidecar(self) -> int:
        return int(self.run("systemctl show --value -p MainPID outrigger"))

    def call(self, host: str) -> int:
        with self.network.inside():
            return ask("127.0.0.1:15001", "/", headers={"Host": host})[0]


@contextlib.contextmanager
def no_request_fails(caller: Machine, when: str) -> Iterator[None]:
    """Sends GET and POST, on new and on kept connections, and repeats none."""
    results: list[str] = []
    is_over = threading.Event()

    def send(method: str, keep: str) -> None:
        connection = http.client.HTTPConnection("127.0.0.1", 15001, timeout=30)
        with caller.network.inside():
            while not is_over.is_set():
                try:
                    connection.request(method, "/delay/20", b"order" if method == "POST" else None, {"Host": "shop", "Connection": keep})
                    response = connection.getresponse()
                    body = response.read()
                    results.append("ok" if response.status == 200 else f"{method} {keep}: {response.status} {body!r}")
                except (OSError, http.client.HTTPException) as error:
                    results.append(f"{method} {keep}: {error!r}")
                    connection.close()
                    time.sleep(0.02)

    senders = [threading.Thread(target=send, args=(method, keep), daemon=True)
               for method in ("GET", "POST") for keep in ("close", "keep-alive")]
    for sender in senders:
        sender.start()
    wait_for(lambda: len(results) > 50, "requests are sent", 60)
    yield
    enough = len(results) + 300
    wait_for(lambda: len(results) > enough, "requests continue", 60)
    is_over.set()
    for sender in senders:
        sender.join()
    check(set(results) == {"ok"}, f"none of {len(results)} requests fails {when}", Counter(results))


def check_installation(shop: Machine, web: Machine) -> None:
    web.run("useradd --uid 1337 somebody")
    said = shop.follow("From the package")
    check("outrigger init" in said and "warning" not in said and shop.sidecar() == 0, "the package installs, and starts nothing", said)
    check(shop.run("id -u outrigger; systemctl is-enabled outrigger; ls -A /etc/outrigger").split() == ["1337", "enabled"],
          "  with user 1337, an enabled unit and no configuration")
    said = web.follow("From the package")
    check("--uid outrigger" in said, "where that number is taken, it says what to do", said)


def check_joining(shop: Machine, web: Machine) -> None:
    with shop.network.inside():
        subprocess.Popen([echo_binary(), "--listen=127.0.0.1:8080"], stdout=subprocess.DEVNULL)
    shop.run("outrigger init --service shop --app 127.0.0.1:8080; systemctl start outrigger")
    web.run(f"{shop.run('outrigger invite web 2>/dev/null').strip()}; systemctl start outrigger")
    check(wait_for(lambda: web.call("shop") == 403, "web is denied"), "web joins, and is denied without a rule")
    shop.run("outrigger intentions allow web --to shop")
    check(web.call("shop") == 200, "with a rule, web reaches shop")


def check_instance(shop: Machine, web: Machine) -> None:
    """A second service on the machine of web. It stays for the upgrade and the removal."""
    with web.network.inside():
        subprocess.Popen([echo_binary(), "--listen=127.0.0.1:8081"], stdout=subprocess.DEVNULL)
    line = shop.run("outrigger invite cart 2>/dev/null").strip()
    web.run(f"{line} --instance cart --app 127.0.0.1:8081; systemctl enable --now outrigger@cart")
    said = web.run("set -a; . /var/lib/outrigger/instances/cart/environment; outrigger status -o json")
    check("service/cart" in said, "outrigger@cart runs beside outrigger", said)


def check_reload(web: Machine) -> None:
    # The file is not watched, so only the signal can apply a change. The name of the node must come from /proc.
    web.run(f"test ! -e /bin/kill; sed -i '/^  node:/d' {CONFIG}; echo 'reload: {{ watch: false }}' >>{CONFIG}; "
            "systemctl restart outrigger")
    before = web.sidecar()
    with no_request_fails(web, "during a reload, or an upgrade with an invalid file"):
        web.run(f"echo 'routes: [{{ match: {{ hosts: [tea] }}, direct_response: {{ status: 418 }} }}]' >>{CONFIG}; "
                "systemctl reload outrigger")
        check(wait_for(lambda: web.call("tea") == 418, "the new route"), "a reload applies a route")
        web.run(f"echo 'mistake: 1' >>{CONFIG}; ! systemctl reload outrigger")
        check_refusal(web, "outrigger.service")
        check(web.sidecar() == before, "  and the old process stays")
        web.run(f"sed -i /^mistake/d {CONFIG}")


def check_refusal(machine: Machine, unit: str) -> None:
    """The package of the next release must refuse because of `unit`, and leave the installed one whole."""
    installed = "stat -c %i /usr/bin/outrigger; dpkg-query --show --showformat '${Status} ${Version}' outrigger"
    before = machine.run(installed)
    shutil.copy(built(f"*_{native()}.deb", NEXT_RELEASE), machine.root / "root/outrigger_.deb")
    said = machine.run("if dpkg -i outrigger_.deb; then exit 1; fi")
    check(f"{unit} could not start" in said and "mistake" in said and machine.run(installed) == before,
          f"with an invalid file of {unit}, the package changes nothing", said)


def check_variables(web: Machine) -> None:
    """The file of the instance needs a variable that only its unit has."""
    drop_in, variables = "/etc/systemd/system/outrigger@.service.d", "/etc/default/outrigger-cart"
    file = "/var/lib/outrigger/instances/cart/outrigger.yaml"
    web.run(f"mkdir {drop_in}; printf '[Service]\\nEnvironmentFile=/etc/default/outrigger-%%i\\n' >{drop_in}/variables.conf; "
            f"echo WORKERS=1 >{variables}; echo 'workers: ${{env:WORKERS}}' >>{file}; "
            "systemctl daemon-reload; systemctl restart outrigger@cart")
    said = web.follow("Update")
    check(f"{file}: ok" in said, "the package accepts a file that needs a variable of its unit", said)

    web.run(f"echo 'OUTRIGGER_SETTINGS=\"mistake: 1\"' >>{variables}")
    check_refusal(web, "outrigger@cart.service")

    web.run("systemctl stop outrigger@cart")
    said = web.follow("Update")
    check("rejects" in said, "a stopped sidecar that the installed version rejects too does not hold the package back", said)
    web.run(f"rm -r {drop_in}; sed -i /^workers:/d {file}; systemctl daemon-reload; systemctl start outrigger@cart")


def check_upgrade(machine: Machine, caller: Machine) -> None:
    before = machine.sidecar()
    with no_request_fails(caller, f"during the upgrade of the only sidecar of {machine.name}"):
        said = machine.follow("Update", NEXT_RELEASE)
    program = machine.run("for pid in $(systemctl show --value -p MainPID outrigger 'outrigger@*'); do "
                          "readlink /proc/$pid/exe; done | sort -u")
    left = machine.run("find /var/lib/dpkg /run/systemd/system /run -maxdepth 2 -name 'outrigger*new' -o -name 'outrigger-check*'")
    check(not left, "  whose check leaves nothing behind", left)
    check(machine.sidecar() != before and program == "/usr/bin/outrigger\n", "  and which then runs the new binary", said + program)


def check_open_tunnel(shop: Machine, web: Machine) -> None:
    """A tunnel from web to shop is open while both get a package. The sidecar of cart has none."""
    def cart() -> str:
        return web.run("systemctl show --value -p MainPID outrigger@cart")

    def echoes() -> bool:
        tunnel.sendall(b"ping")
        return tunnel.recv(4) == b"ping"

    with web.network.inside():
        tunnel = socket.create_connection(("127.0.0.1", 15001), timeout=30)
    with tunnel:
        tunnel.sendall(b"GET / HTTP/1.1\r\nHost: shop\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
        check(tunnel.recv(4096).startswith(b"HTTP/1.1 101") and echoes(), "a tunnel is open")
        cart_before = cart()
        for machine in (web, shop):
            before = machine.sidecar()
            said = machine.follow("Update", NEXT_RELEASE)
            check("would cut its TCP" in said and machine.sidecar() == before and echoes(),
                  f"the package leaves the sidecar of {machine.name} running, and says why", said)
            said = machine.run("outrigger status || true")
            check("restart-due" in said and "1 from web to shop" in said, "  status says what a restart would cut", said)
        check(cart() != cart_before, "an instance without a stream is restarted")
    for machine in (web, shop):
        said = machine.run("systemctl restart outrigger; outrigger status || true")
        check("restart-due" not in said, f"a restart of {machine.name} ends the warning", said)


def check_removal(shop: Machine, web: Machine) -> None:
    web.run("systemctl disable --now outrigger")
    web.follow("From the package", NEXT_RELEASE)
    check(web.sidecar() == 0 and web.run("systemctl is-enabled outrigger || true") == "disabled\n", "a disabled service stays so")
    check("redirect" in shop.run("outrigger iptables apply >/dev/null 2>&1; nft list ruleset"), "shop has firewall rules")
    shop.follow("Remove")
    left = shop.run("find / -xdev -path /root -prune -o -name '*outrigger*' -print -prune; grep -lsx outrigger /proc/*/comm || true")
    check(sorted(left.split()) == ["/etc/outrigger", "/var/lib/outrigger"], "the removal leaves only the data", left)
    check("redirect" not in shop.run("nft list ruleset"), "  and no redirection")
    shop.follow("From the package")
    for machine in (shop, web):
        machine.run("systemctl start outrigger")
    check(wait_for(lambda: web.call("shop") == 200, "web reaches shop", 30), "a new installation continues with that data")


def trial(work: Path) -> None:
    need_tools("systemd-nspawn")
    shop, web = Machine(work, "shop-1"), Machine(work, "web-1")
    run(*f"ip link add wire netns {shop.network.pid} type veth peer name wire netns {web.network.pid}".split())
    for number, machine in enumerate((shop, web), 1):
        machine.network.run("ip", "-batch", "-", input=f"addr add 10.0.0.{number}/24 dev wire\nlink set wire up\nlink set lo up\n")
    try:
        check_installation(shop, web)
        check_joining(shop, web)
        check_instance(shop, web)
        check_reload(web)
        check_variables(web)
        for machine in (web, shop):
            check_upgrade(machine, web)
        check_open_tunnel(shop, web)
        check_removal(shop, web)
    except SystemExit:
        for machine in (shop, web):
            print(f"--- {machine.name}\n{machine.run('journalctl -u outrigger -n 50 -o cat')}")
        raise


if __name__ == "__main__":
    sandboxed(trial)
