"""Capture touches only the traffic of the mesh, and works beside firewalld, ufw, nftables.service, Podman, Docker and sshd.
These are Debian's programs, unpacked only inside machines with real systemd; their packages are kept in target/debs. Tailscale,
Cilium and Azure's agent are imitated by their rules. A new case is a function in `CASES` of one of the modules.

Needs root, apt-get, systemd, dbus, dnsmasq, nft, iptables, conntrack, tcpdump, curl, a static busybox and PostgreSQL."""

from harness import cases
from harness.needs import need_root, need_tools, skip
from harness.releases import last_release
from tools.coexistence import hosts, lifecycle, matrix, rules
from tools.coexistence.site import PACKAGES, package_files

CASES = [*lifecycle.CASES, *matrix.CASES, *rules.CASES, *hosts.CASES]

if __name__ == "__main__":
    only = cases.options(__doc__, CASES).parse_args().only
    need_root("boot machines")
    need_tools("apt-get", "systemctl", "dbus-daemon", "dnsmasq", "nft", "iptables", "conntrack", "tcpdump", "curl", "busybox")
    if not lifecycle.POSTGRES:
        skip("postgres", "not installed: postgresql")
    # These may skip the trial, which a case cannot.
    for program in PACKAGES:
        package_files(program)
    if not only or "upgrade" in only:
        last_release()
    cases.run(CASES, only, at_once=3)
