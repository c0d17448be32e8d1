"""Machines with real systemd as process 1. Each is an overlay over the file system of this one, in its own namespaces. It has
none of the services of this machine, and can change only those settings of the kernel that belong to its network. Needs root."""

import contextlib
import os
import signal
import subprocess
import tempfile
from pathlib import Path

from dataplane.transparent import Namespace
from harness.checks import check_quietly, wait_for
from harness.processes import end
from harness.programs import ROOT, echo_binary, outrigger_binary
from tools.steps import PATH

# Runs in an empty directory. The loop boots the machine again whenever process 1 ends. The network namespace outlives a boot,
# so the loop removes from it what a kernel would forget.
PREPARE = """
mount --make-rprivate /
mount -t tmpfs tmpfs "$PWD"; cd "$PWD"; mkdir upper work root
mount -t overlay overlay -o lowerdir=/,upperdir=upper,workdir=work root
cd root
chroot . bash -ec "$CLEAN"
cp "$SOURCE/examples/systemd/outrigger.service" etc/systemd/system/
mount --bind -o ro "$OUTRIGGER" usr/bin/outrigger
mount --bind -o ro "$ECHO_APP" usr/bin/echo_app
while true; do
    find "$GROUP" -mindepth 1 -depth -type d -delete || true
    for name in $(cat "$GROUP/cgroup.subtree_control"); do echo "-$name" > "$GROUP/cgroup.subtree_control" || true; done
    (echo 0 > "$GROUP/cgroup.procs" && exec unshare --mount --uts --ipc --cgroup --pid --fork bash -ec "$BOOT") || sleep 0.5
    bash -c "$FORGET" 2>/dev/null || true
done
"""
CLEAN = """
rm -rf /etc/outrigger /var/lib/outrigger /etc/default/outrigger /usr/bin/{outrigger,echo_app} /etc/{resolv.conf,machine-id,fstab}
rm -rf /etc/systemd/{system,resolved.conf*} /usr/local/lib/systemd /{etc,lib}/systemd/system-generators
find /lib/systemd/system/* -prune ! -name '*.target' ! -name 'systemd-journald.s*' ! -name 'dbus.s*' -exec rm -r {} +
mkdir -p /etc/systemd/system/multi-user.target.wants /old
ln -s /lib/systemd/system/{dbus,systemd-journald}.service /etc/systemd/system/multi-user.target.wants/
touch /etc/machine-id /usr/bin/{outrigger,echo_app}
echo "$NAME" > /etc/hostname
sed -i '/^outrigger:/d' /etc/{passwd,group,shadow,gshadow}
useradd --system --user-group outrigger
install -d -m 0750 -o outrigger -g outrigger /etc/outrigger /var/lib/outrigger
"""
FORGET = """
nft flush ruleset; conntrack -F; tc qdisc delete dev lo clsact; tc qdisc delete dev lo ingress
for link in mesh0 docker0 podman0; do ip link delete $link; done
for version in -4 -6; do
    ip $version rule flush; ip $version rule add priority 32766 table main; ip $version route flush table 15006
done
ip rule add priority 32767 table default
"""
# Some settings in net/netfilter apply to all namespaces.
BOOT = """
mount -t proc proc proc
mount --bind proc/sys/net proc/sys/net; mount --rbind proc/sys proc/sys; mount -o remount,bind,ro proc/sys
test ! -d proc/sys/net/netfilter || mount --bind -o ro proc/sys/net/netfilter proc/sys/net/netfilter
test ! -w proc/sys/kernel/panic
mount -t sysfs -o ro sysfs sys; mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs -o mode=755 tmpfs run; mount -t tmpfs tmpfs tmp; mount -t tmpfs -o mode=755 tmpfs dev
cp -a /dev/{null,zero,full,random,urandom,tty} dev/; mkdir dev/{pts,shm}; ln -s pts/ptmx dev/ptmx
mount -t devpts -o newinstance devpts dev/pts
pivot_root . old; umount --lazy /old; mount --make-rshared /
exec env -i container=trial setpriv --bounding-set -sys_time,-sys_module,-sys_rawio /lib/systemd/systemd --unit=multi-user.target
"""


class BootedMachine:
    """Has the binary, the user and the unit of Outrigger, but no configuration."""

    def __init__(self, name: str, stack: contextlib.ExitStack) -> None:
        self.name, self.network, self.pid = name, Namespace(), 0
        stack.callback(end, self.network.holder)
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="outrigger-booted-"))
        cgroups = subprocess.check_output(["findmnt", "-nt", "cgroup2", "-o", "TARGET"], text=True).split()[0]
        self.group = Path(cgroups, f"outrigger-trial-{self.network.pid}-{name}")
        variables = {"PATH": PATH, "NAME": name, "SOURCE": str(ROOT), "OUTRIGGER": str(outrigger_binary()),
                     "ECHO_APP": str(echo_binary()), "CLEAN": CLEAN, "BOOT": BOOT, "FORGET": FORGET, "GROUP": str(self.group)}
        self.group.mkdir()
        with self.network.inside():
            self.loop = subprocess.Popen(["unshare", "--mount", "bash", "-ec", PREPARE], cwd=folder, env=variables,
                                         stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        stack.callback(self.close)
        self.wait_for_boot()

    def wait_for_boot(self) -> None:
        def new_systemd() -> int:
            with contextlib.suppress(OSError):
                for pid in map(int, (self.group / "init.scope/cgroup.procs").read_text(encoding="utf-8").split()):
                    if pid != self.pid and f"\t{pid}\t1\n" in Path(f"/proc/{pid}/status").read_text(encoding="utf-8"):
                        return pid
            return 0

        self.pid = wait_for(new_systemd, f"systemd runs on {self.name}", 60)
        self.run("until systemctl is-active dbus; do sleep 0.2; done")

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        command = ["timeout", "90", "nsenter", "-at", str(self.pid), "env", "-i", f"PATH={PATH}", "bash", "-ec", script]
        return subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
                              check=False)

    def succeeds(self, script: str) -> bool:
        return self.attempt(script).returncode == 0

    def run(self, script: str) -> str:
        """Returns the output of commands, which must all succeed."""
        done = self.attempt(script)
        check_quietly(done.returncode == 0, f"{self.name}: {script}", done.stdout)
        return done.stdout

    def reboot(self) -> None:
        """As after a loss of power. The firewall is empty then, but the addresses of the network stay."""
        os.kill(self.pid, signal.SIGKILL)
        self.wait_for_boot()

    def close(self) -> None:
        self.loop.kill()
        self.loop.wait()
        (self.group / "cgroup.kill").write_text("1", encoding="utf-8")
        wait_for(lambda: "populated 0" in (self.group / "cgroup.events").read_text(encoding="utf-8"), f"{self.name} is off")
        for folder, _, _ in os.walk(self.group, topdown=False):
            os.rmdir(folder)
