"""The first call of a captured machine to the address of a member is never plaintext: not while the member's gossip port is
blocked, and not after its sidecar was killed. That also holds without a server."""

import contextlib
import shutil
import tempfile
import time
from pathlib import Path

from harness import testnet
from harness.checks import check
from harness.joined import GOSSIP, Joined
from harness.needs import need_tools, skip
from harness.processes import kill
from harness.programs import echo_binary, outrigger_binary

USER, APP = "1337", "127.0.0.1:8080"
# In this time, each member probes each other one.
PROBE_ROUNDS_SECONDS = 5


def start_captured(member: Joined) -> None:
    # That user may not be able to read the build directory.
    program = shutil.copy(outrigger_binary(), member.folder)
    member.config.write_text(member.config.read_text().replace("\nlisteners:\n", "\nlisteners:\n  transparent: true\n"))
    member.host.run("chown", "-R", USER, member.folder).check_returncode()
    member.host.run(program, "iptables", "apply", "-c", member.config, "--uid", USER).check_returncode()
    member.child = member.host.spawn(["setpriv", "--reuid", USER, "--regid", USER, "--clear-groups", "--inh-caps", "+net_raw",
                                      "--ambient-caps", "+net_raw", program, "run", "--dir", member.folder], log=member.log)
    member.wait_until_ready()


def trial(folder: Path, hosts: list[testnet.NetworkHost], processes: contextlib.ExitStack, has_server: bool) -> None:
    folder.chmod(0o755)
    server = Joined(folder, "server", ["init"], host=hosts[0])
    server.start(processes)
    server.wait_until_ready()
    members = [server.admit(name, server.invitation(name), APP, host)
               for name, host in zip(("usual", "blocked", "killed", "web"), hosts[1:], strict=True)]
    usual, blocked, killed, web = members
    for member in members:
        member.host.spawn([echo_binary(), "--listen", "0.0.0.0:8080"], log=folder / "applications.log")
        start_captured(member)
    for member in (usual, blocked, killed):
        server.allow("web", member.name)
        # Before the rules of capture, which would refuse it.
        member.host.run("nft", "table ip seen { chain early { type filter hook prerouting priority -400; "
                               "iif != lo tcp dport 8080 counter; }; }").check_returncode()
    blocked.host.run("nft", f"add rule ip seen early ip saddr {web.host.address} tcp dport {blocked.ports[GOSSIP]} drop").check_returncode()
    if not has_server:
        time.sleep(PROBE_ROUNDS_SECONDS)
        kill(server.child)
    for member, is_served in ((usual, True), (blocked, True), (killed, False)):
        if member is killed:
            kill(member.child)
        status, _ = web.host.ask(f"{member.host.address}:8080", "/", timeout=30)
        seen = member.host.run("nft", "list table ip seen").stdout
        check((status == 200) == is_served and "packets 0 " in seen,
              f"{'with' if has_server else 'without'} a server, `{member.name}` gets no plaintext", (status, seen))


def main() -> None:
    need_tools("nft", "setpriv")
    if unmet := testnet.missing():
        skip(*unmet)
    for has_server in (True, False):
        with tempfile.TemporaryDirectory() as folder, testnet.Network(5) as network, contextlib.ExitStack() as processes:
            trial(Path(folder), network.hosts, processes, has_server)


if __name__ == "__main__":
    main()
