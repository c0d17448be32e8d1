"""Three machines on a network without a way out, and the checks that all cases use. Knows no firewall and no engine."""

import contextlib
import functools
import json
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from harness.checks import wait_for
from harness.needs import skip
from harness.programs import TARGET
from tools.booted import BootedMachine
from tools.capture_guide import CONFIG, add_service

OUTSIDE, WEB, SHOP = "10.0.0.1", "10.0.0.2", "10.0.0.3"
# Ports of `shop`: its application, another one that its firewall opens, and one that its firewall closes.
APP, OTHER, CLOSED = (f"{SHOP}:{port}" for port in (8080, 9090, 9091))
UNMESHED = f"{OUTSIDE}:8080"
PATIENCE_SECONDS = 30
CURL = "curl --fail --silent --show-error --output /dev/null"
ONCE = "Type=oneshot\nRemainAfterExit=yes"
PACKAGES = {"firewalld": "firewalld", "ufw": "ufw", "nftables": "nftables", "podman": "podman netavark crun",
            "docker": "docker.io containerd", "ssh": "openssh-server"}


@functools.cache
def package_files(program: str) -> list[Path]:
    """Downloads the packages of a program, with the dependencies that this machine lacks. Returns them as tar files."""
    folder = TARGET / "debs"
    folder.mkdir(parents=True, exist_ok=True)
    command = ["apt-get", "install", "-s", "--reinstall", "--no-install-recommends", "-o", f"Dir::Cache::pkgcache={folder}/index",
               *PACKAGES[program].split()]
    plan = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    files = {name: folder / f"{name}_{version.replace(':', '%3a')}_{architecture}.deb"
             for name, version, architecture in re.findall(r"^Inst (\S+) .*?\((\S+) .*\[(\w+)\]\)", plan, re.MULTILINE)}
    if missing := [name for name, file in files.items() if not file.exists()]:
        subprocess.run(["apt-get", "download", *missing], cwd=folder, capture_output=True, check=False)
    if not files or not all(file.exists() for file in files.values()):
        skip("apt-get", f"cannot download {PACKAGES[program]}")
    for file in files.values():
        if not file.with_suffix(".tar").exists():
            file.with_suffix(".part").write_bytes(subprocess.check_output(["dpkg-deb", "--fsys-tarfile", file]))
            file.with_suffix(".part").rename(file.with_suffix(".tar"))
    return [file.with_suffix(".tar") for file in files.values()]


class Machine(BootedMachine):
    def path(self, name: str) -> Path:
        return Path(f"/proc/{self.pid}/root{name}")

    def install(self, program: str) -> None:
        """Only unpacks it, because dpkg needs up to 20 s."""
        for file in package_files(program):
            shutil.copy(file, self.path("/tmp"))
        self.run("""for file in /tmp/*.tar; do tar -x --keep-directory-symlink -C / < $file; rm $file; done
            systemctl daemon-reload; systemctl reload dbus""")

    def serve(self, *ports: int) -> None:
        for port in ports:
            add_service(self, f"port-{port}", f"echo_app --workers=1 --listen=0.0.0.0:{port}")
            wait_for(lambda: self.gets(f"127.0.0.1:{port}"), f"port {port} is open", PATIENCE_SECONDS)

    def gets(self, target: str, user: str = "root", seconds: int = 2) -> bool:
        return self.succeeds(f"setpriv --reuid {user} {CURL} --max-time {seconds} {target}")

    def configure(self, key: str, value: str) -> None:
        """Sets a key such as `mtls.mode` in the file, and tells nobody."""
        *parents, name = key.split(".")
        indent = "  " * len(parents)
        head, section, rest = re.split(rf"(?m)(^{indent[2:]}{parents[-1]}:.*\n)", self.path(CONFIG).read_text(encoding="utf-8"))
        rest = re.sub(rf"\A((?: .*\n)*?){indent}{name}:.*\n", r"\1", rest)
        self.path(CONFIG).write_text(f"{head}{section}{indent}{name}: {value}\n{rest}", encoding="utf-8")

    def status(self) -> str:
        return self.attempt("outrigger status").stdout

    def reboot(self) -> None:
        """The unit `network` turns the interface on again, when systemd would start a network manager."""
        self.run("ip link set lan down")
        super().reboot()


class Site(contextlib.ExitStack):
    """`web` is a captured member, `outside` has no sidecar, and `shop` is under test. A check that fails ends the case only at
    the end of the `with` block, so that one run shows all cells of the matrix."""

    def __init__(self, title: str, network: str = "10.0.0", interface: str = "lan") -> None:
        super().__init__()
        self.title, self.step, self.failures, self.began = title, "", 0, time.monotonic()
        with contextlib.ExitStack() as stack:
            self.outside, self.web, self.shop = (Machine(name, stack) for name in ("outside", "web-1", "shop-1"))
            self.outside.run(f"ip link add name lan up type bridge; ip address add {network}.1/24 dev lan")
            for number, machine in enumerate((self.web, self.shop), 2):
                wire = f"ip link add wire{number} up master lan type veth peer name {interface} netns {machine.network.pid}"
                self.outside.network.run(*wire.split()).check_returncode()
                machine.run(f"ip address add {network}.{number}/24 dev {interface}; echo nameserver 127.0.0.1 > /etc/resolv.conf")
                order = "After=network-pre.target\nWants=network.target\nBefore=network.target network-online.target"
                add_service(machine, "network", f"ip link set {interface} up", f"{ONCE}\n[Unit]\n{order}")
                add_service(machine, "names", "dnsmasq -k -C /dev/null -R -h -z -a 127.0.0.1 --server=/mesh/127.0.0.1#15053")
            self.outside.serve(8080)
            self.web.serve(8080)
            self.web.run(f"""outrigger init --service web --app 127.0.0.1:8080 --capture --address {network}.2
                systemctl enable --now outrigger
                outrigger intentions allow web --to shop --force; outrigger intentions allow shop --to web --force""")
            self.push(stack.pop_all())
        self.push(self.conclude)

    def join(self, options: str = "", settings: dict[str, str] | None = None) -> str:
        """Makes `shop` a captured member. Returns what `join` has printed."""
        if options:
            self.shop.run(f"echo 'CAPTURE_OPTIONS=\"{options}\"' > /etc/default/outrigger")
        said = self.shop.run(f"{self.web.run('outrigger invite shop 2>/dev/null').strip()} --app 127.0.0.1:8080 --capture")
        for key, value in (settings or {}).items():
            self.shop.configure(key, value)
        self.shop.run("systemctl enable --now outrigger")
        return said

    def check(self, holds: object, what: str, detail: object = "") -> None:
        line = ": ".join(filter(None, (self.title, self.step, what)))
        print(f"ok: {line}\n" if holds else f"FAILED: {line}\n{detail}".rstrip() + "\n", end="", flush=True)
        self.failures += not holds

    def soon(self, condition: Callable[[], object], what: str, detail: Callable[[], object] = str) -> None:
        began = time.monotonic()
        while not (holds := condition()) and time.monotonic() < began + PATIENCE_SECONDS:
            time.sleep(0.1)
        self.check(holds, f"{what} ({time.monotonic() - began:.1f} s)", "" if holds else detail())

    def reaches(self, caller: Machine, *targets: str) -> None:
        """Several calls in a row must succeed."""
        for target in targets:
            self.soon(lambda: all(caller.gets(target) for _ in range(3)), f"{caller.name} reaches {target}",
                      lambda: caller.attempt(f"{CURL} --max-time 2 {target}").stdout)

    def misses(self, caller: Machine, *targets: str) -> None:
        served = caller.run("".join(f"{CURL} --max-time 2 {one} 2>/dev/null && echo {one} &\n" for one in targets) + "wait")
        self.check(not served, f"{caller.name} does not reach {', '.join(targets)}", f"served: {served}")

    def agrees(self, ports: dict[int, str], condition: str = "", words: str = "") -> None:
        """The status of `shop` comes to say this about outsiders, and perhaps members, at each port. Callers find all that it says.
        Its only problem is `condition`, with `words` in its text or its remedy."""
        said: dict[int, str] = {}

        def is_said() -> bool:
            nonlocal said
            done = self.shop.attempt("outrigger status -o json")
            status = json.loads(done.stdout) if done.stdout.startswith("{") else {}
            said = {row["port"]: f"{row['outsiders']} {row['members']}" for row in (status.get("capture") or {}).get("ports", [])}
            problems = [one for one in status.get("conditions", []) if one["severity"] != "note" and not one.get("follows_from")]
            return (said.keys() == ports.keys() and all(said[port].startswith(ports[port]) for port in ports)
                    and done.returncode == (9 if condition else 0)
                    and {one["name"] for one in problems} == {condition} - {""} and words in str(problems))

        self.soon(is_said, f"the status has {condition or 'no problem'}, and {ports}", self.shop.status)
        for port, row in said.items():
            (self.reaches if row.startswith("open") else self.misses)(self.outside, f"{SHOP}:{port}")
            if not row.endswith("not verified"):
                (self.reaches if row.endswith("served") else self.misses)(self.web, f"{SHOP}:{port}")

    def watch_wire(self, expression: str) -> Callable[[], list[str]]:
        """Returns a function that lists the packets of `shop` since now that match `expression`."""
        log = self.outside.path(name := f"/tmp/wire-{time.monotonic_ns()}")
        self.outside.run(f"tcpdump -ln --immediate-mode -i wire3 '({expression}) or udp port 9' > {name} 2>&1 &")
        wait_for(lambda: log.exists() and b"listening" in log.read_bytes(), "tcpdump runs", PATIENCE_SECONDS)

        def packets() -> list[str]:
            self.shop.run(f"echo last > /dev/udp/{OUTSIDE}/9")
            wait_for(lambda: b"UDP" in log.read_bytes(), "tcpdump shows the last packet", PATIENCE_SECONDS)
            return [line for line in log.read_text(encoding="utf-8").splitlines() if line[:1].isdigit() and "UDP" not in line]

        return packets

    def leaks_nothing(self, call: Callable[[], object], port: int) -> None:
        wire = self.watch_wire(f"dst host {WEB} and tcp dst port {port}")
        call()
        self.check(not (packets := wire()), f"the wire shows no packet for port {port} of the member", packets[:3])

    def is_direct(self, port: int = 8080, source_port: int = 0) -> bool:
        """Whether a connection from `shop` arrives at `outside` with its own source port."""
        with self.shop.network.inside(), contextlib.suppress(OSError):
            with socket.create_connection((OUTSIDE, port), 2, ("", source_port)) as connection:
                return bool(self.outside.run(f"ss -Htn sport = {port} dport = {connection.getsockname()[1]}"))
        return False

    @contextlib.contextmanager
    def repeating(self, condition: Callable[[], object], what: str) -> Iterator[None]:
        """Checks a condition again and again during the `with` block."""
        done = threading.Event()
        results: list[bool] = []

        def repeat() -> None:
            while not done.wait(0.01) or not results:
                results.append(bool(condition()))

        thread = threading.Thread(target=repeat)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()
        self.check(results and all(results), f"{what} ({sum(results)} of {len(results)} times)")

    def never_open(self) -> contextlib.AbstractContextManager[None]:
        def is_closed(port: int) -> bool:
            with self.outside.network.inside(), contextlib.suppress(OSError):
                # A dropped packet must not delay the next attempt.
                with socket.create_connection((SHOP, port), 0.05) as connection:
                    connection.settimeout(0.2)
                    connection.sendall(b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n")
                    return b" 200 " not in connection.recv(16)
            return True

        return self.repeating(lambda: is_closed(8080) and is_closed(9090), "meanwhile, the outsider is refused")

    def conclude(self, error: object, *_: object) -> None:
        print(f"{self.title} took {time.monotonic() - self.began:.0f} s", flush=True)
        if error or self.failures:
            print(self.shop.attempt("journalctl -n 20 -o cat -u 'outrigger*' | sed 's/^/    | /'").stdout, end="")
        if self.failures and not error:
            sys.exit(f"{self.failures} checks")
