"""Runs the documented steps on machines without Outrigger: install from an archive, create an authority, join it, renew
certificates with a timer, back up and restore, update, remove. Each machine is an overlay over the file system of this
one, in its own namespaces, where tests/trials/harness/unit.py replaces systemctl. Needs root; does not change this machine.

A new case is a code block on the page. A YAML block that begins with `# /path` is written to that file. Other YAML blocks
replace the sections of the same names in the configuration."""

import argparse
import contextlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from dataplane.transparent import Namespace
from harness.checks import check, wait_for
from harness.needs import need_root, need_tools, skip
from harness.processes import end
from harness.programs import ROOT, echo_binary, outrigger_binary

DOCS = ROOT / "docs/guides"
USER = 1337
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SHOP, WEB, ALONE = "10.0.0.1", "10.0.0.2", "10.0.0.3"
STEP_WITHIN_SECONDS = 60


def section(page, title):
    """Returns the code blocks below a heading, in order: (address of the machine that the text mentions last, language,
    text)."""
    text = (DOCS / page).read_text(encoding="utf-8")
    found = re.search(rf"^## {re.escape(title)}$(.*?)(?=^## |\Z)", text, re.MULTILINE | re.DOTALL)
    check(found, f"{page} has a section `{title}`")
    blocks, where = [], None
    for machine, language, block in re.findall(r"^On `([\d.]+)`|^ *```(\w+)\n(.*?)^ *```$", found[1], re.MULTILINE | re.DOTALL):
        where = machine or where
        if language:
            blocks.append((where, language, re.sub(r"^   ", "", block, flags=re.MULTILINE) if block.startswith("   ") else block))
    return blocks


class Machine:
    """A machine with the tools of this one, but without Outrigger, except for the files of its archive."""

    def __init__(self, address, name, post):
        self.binaries = outrigger_binary(), echo_binary()
        self.address, self.name = address, name
        self.folder = Path(tempfile.mkdtemp(prefix="outrigger-machine-"))
        self.post = post
        (post / address).mkdir()
        self.namespace = Namespace()
        self.steps = 0
        self.output = open(self.folder / "output", "w+", encoding="utf-8")
        with self.namespace.inside():
            command = ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "bash", "-e"]
            self.shell = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=self.output, stderr=subprocess.STDOUT, text=True)
        try:
            self.say(self.begin())
            self.run("true")
        except BaseException:
            self.close()
            raise

    def begin(self):
        """Command that enters new namespaces and starts a root shell on the new machine."""
        disk = self.folder / "disk"
        root, home = disk / "root", disk / "root/root/outrigger"
        return f"""
            mount --make-rprivate /
            mkdir {disk}; mount -t tmpfs tmpfs {disk}; mkdir {disk}/upper {disk}/work {root}
            mount -t overlay overlay -o lowerdir=/,upperdir={disk}/upper,workdir={disk}/work {root}
            mount -t proc proc {root}/proc; mount --rbind /dev {root}/dev; mount --rbind /sys {root}/sys
            mount -t tmpfs tmpfs {root}/run; mount -t tmpfs -o mode=1777 tmpfs {root}/tmp
            rm -rf {root}/etc/outrigger {root}/var/lib/outrigger* {root}/var/log/outrigger {root}/usr/bin/outrigger {home}
            sed -i '/^outrigger:/d' {root}/etc/passwd {root}/etc/group {root}/etc/shadow
            mkdir -p {home} {root}/run/post
            mount --bind {self.post} {root}/run/post
            cp {self.binaries[0]} {home}/outrigger
            cp {self.binaries[1]} {root}/usr/local/bin/echo_app
            cp -r {ROOT}/config {ROOT}/examples {home}
            install -m 0755 {ROOT}/tests/trials/harness/unit.py {root}/usr/local/bin/systemctl
            printf '#!/bin/sh\\ncp "$1" "/run/post/${{2%%:*}}/"\\n' > {root}/usr/local/bin/scp
            chmod 0755 {root}/usr/local/bin/scp
            hostname {self.name}
            ip link set lo up
            export HOME=/root PATH={PATH}
            exec chroot {root} bash -e
        """

    def say(self, script):
        self.shell.stdin.write(f"{script}\n")
        self.shell.stdin.flush()

    def run(self, script):
        """Runs commands until they exit; all must succeed. Returns their output."""
        begun = os.path.getsize(self.output.name)
        self.steps += 1
        done = self.post / f"{self.address}-{self.steps}"
        # Files copied with `scp` arrive in the home directory.
        self.say(f"cd /root/outrigger; mv /run/post/{self.address}/*.* ~ 2>/dev/null || true\n{script}\ntouch /run/post/{done.name}")
        wait_for(lambda: done.exists() or self.shell.poll() is not None, "the commands exit", STEP_WITHIN_SECONDS)
        said = Path(self.output.name).read_bytes()[begun:].decode(errors="replace")
        first = next((line for line in script.strip().splitlines() if line and not line.startswith("#")), "")
        check(done.exists(), f"  {self.name}: {first}", said)
        return said

    def write(self, path, text):
        """Writes a file as root."""
        passed = self.post / self.address / "file"
        passed.write_text(text, encoding="utf-8")
        self.run(f"cat /run/post/{self.address}/file > {path}; rm /run/post/{self.address}/file")

    def follow(self, language, text):
        """Executes a code block of a page. A YAML block is the file named in its first line, or replaces the sections
        with the same names in the configuration."""
        if language == "sh":
            self.run(text)
        elif language == "yaml":
            place = "/etc/outrigger/outrigger.yaml"
            if not text.startswith("# /"):
                before = self.run(f"cat {place}")
                for name in re.findall(r"^(\w+):", text, re.MULTILINE):
                    before = re.sub(rf"^{name}:.*\n(?:[ #].*\n|\n)*", "", before, flags=re.MULTILINE)
                text = before + text
            self.write(place, text)

    def user(self):
        """Returns the user of the sidecar."""
        return self.run("stat -c %u /proc/$(cat /run/units/outrigger.service.pid)").strip()

    def close(self):
        self.shell.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.shell.wait(5)
        end(self.shell)
        end(self.namespace.holder)
        self.output.close()
        shutil.rmtree(self.folder, ignore_errors=True)


def wire(one, other):
    """Connects two machines."""
    made = subprocess.run(["ip", "link", "add", "wire", "netns", str(one.namespace.pid), "type", "veth", "peer", "name", "wire",
                           "netns", str(other.namespace.pid)], capture_output=True, text=True, check=False)
    if made.returncode != 0:
        skip("namespaces", f"cannot connect the namespaces: {made.stderr.strip()}")
    for machine in (one, other):
        machine.run(f"ip addr add {machine.address}/24 dev wire; ip link set wire up")


def install(machine):
    # The application is running before.
    machine.run("echo_app --listen 127.0.0.1:8080 > /dev/null &")
    for _, language, text in section("operate/install.md", "From an archive"):
        machine.follow(language, text)
    check(machine.user() == str(USER), f"the sidecar runs as user {USER}")
    redirected = machine.run("outrigger iptables print")
    check(f"--uid-owner {USER} " in redirected, "  which the rules of `outrigger iptables` exclude", redirected)


def check_authority(shop, web):
    """An authority on one machine, a sidecar on the other one that joins it, and a request between them."""
    for _, language, text in section("../reference/certificates.md", "Create the authority"):
        shop.follow(language, text)
    for where, language, text in section("../reference/certificates.md", "Automatic certificates"):
        machine = {SHOP: shop, WEB: web}[where]
        if "curl" in text:
            said = machine.run(text)
            check("Hello from the application" in said, "the service of the other machine responds over mutual TLS", said)
        else:
            machine.follow(language, text)
    others = shop.run("find /var/lib/outrigger /etc/outrigger -not -user outrigger -not -name outrigger.yaml")
    check(others == "", "files that root created there belong to the sidecar's user", others)


def check_by_hand(machine):
    """Certificates in files, and the timer that renews them."""
    for page, title in (("../reference/certificates.md", "Create the authority"), ("../reference/certificates.md", "Certificates as files")):
        for _, language, text in section(page, title):
            if "timer" in text:
                before = serial(machine)
                machine.follow(language, text)
                machine.run(f"until ! outrigger cert show | grep -q {before}; do sleep 0.2; done")
                check(True, "the sidecar uses the certificate that the timer's service wrote")
            else:
                machine.follow(language, text)
    machine.run("systemd-analyze verify --man=no /etc/systemd/system/outrigger*")


def serial(machine):
    return re.search(r"^ *serial +(\S+)", machine.run("outrigger cert show"), re.MULTILINE)[1]


def check_backup(machine):
    """All files except the backup are lost and restored, including the data of the store."""
    for _, language, text in section("../reference/mesh.md", "Set up a mesh")[:1]:
        machine.follow(language, text)
    machine.follow("yaml", """
mesh: { advertise: "127.0.0.1:7946", gossip_key: "${file:/etc/outrigger/gossip.key}", data_dir: /var/lib/outrigger/mesh }
store: { mode: server, bootstrap_expect: 1, data_dir: /var/lib/outrigger/store }
""")
    machine.run("systemctl restart outrigger; until outrigger kv put greeting hello; do sleep 0.2; done")
    before = serial(machine)
    blocks = section("operate/install.md", "Save and restore one server by hand")
    for _, language, text in blocks[:-1]:
        machine.follow(language, text)
    way_back = blocks[-1][2].splitlines(keepends=True)
    check(way_back[0].startswith("systemctl stop"), "the restore stops the sidecar first", way_back)
    machine.run(f"{way_back[0]}rm -r /etc/outrigger /var/lib/outrigger")
    machine.run("".join(way_back[1:]))
    check(serial(machine) == before, "the sidecar has its old certificate")
    said = machine.run("until outrigger kv get greeting; do sleep 0.2; done")
    check("hello" in said, "  and the store has its old data", said)


def check_socket(machine):
    """The admin API on a Unix socket that other users cannot access, with the unit file unchanged."""
    machine.follow("yaml", "admin: { address: unix:/run/outrigger/admin.sock }\n")
    machine.run("systemctl restart outrigger")
    said = machine.run("outrigger status; stat -c '%U %a' /run/outrigger/admin.sock")
    check("outrigger 600" in said, "the admin API is a socket of the sidecar's user", said)
    machine.run("systemctl reload outrigger")


def check_update(machine):
    before = machine.run("cat /run/units/outrigger.service.pid")
    for _, language, text in section("operate/install.md", "Update")[1:]:
        machine.follow(language, text)
    check(machine.run("cat /run/units/outrigger.service.pid") != before, "a new process is running after the update")


def check_removal(machine):
    machine.run("systemctl disable --now outrigger-certificate.timer")
    for _, language, text in section("operate/install.md", "Remove")[1:]:
        machine.follow(language, text)
    left = machine.run("find /etc /usr/bin /var/lib /var/log -name '*outrigger*'; "
                       "getent passwd outrigger || true; getent group outrigger || true; pgrep -x outrigger || true")
    check(left == "", "no files are left", left)


def can_lay_over():
    with tempfile.TemporaryDirectory(prefix="outrigger-overlay-") as folder:
        script = f"""mount -t tmpfs tmpfs {folder}; cd {folder}; mkdir upper work root
            mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root"""
        tried = subprocess.run(["unshare", "--mount", "bash", "-ec", script], capture_output=True, check=False)
    return tried.returncode == 0


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="only install as a service, create an authority and join it")
    quick = parser.parse_args().quick
    need_root("create namespaces and users")
    need_tools("ip", "unshare", "setpriv", "useradd", "curl")
    if not can_lay_over():
        skip("overlay", "cannot mount an overlay over this file system")
    with tempfile.TemporaryDirectory(prefix="outrigger-post-") as post, contextlib.ExitStack() as machines:
        def machine(address, name):
            made = Machine(address, name, Path(post))
            machines.callback(made.close)
            return made

        shop, web = machine(SHOP, "shop-1"), machine(WEB, "web-1")
        wire(shop, web)
        for one in (shop, web):
            install(one)
        check_authority(shop, web)
        if quick:
            return
        alone = machine(ALONE, "alone")
        install(alone)
        check_by_hand(alone)
        check_backup(alone)
        check_socket(alone)
        check_update(alone)
        check_removal(alone)


if __name__ == "__main__":
    sys.exit(main())
