"""Being able to connect is no permission. Other users of a machine cannot change its sidecar, whoever runs that, and a public
address gets no metrics unless it is that of a member. Needs root, for other users and for a network with public addresses."""

import contextlib
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

from dataplane.transparent import Namespace
from harness.checks import check, check_quietly, wait_for
from harness.needs import need_root, need_tools, not_tried
from harness.processes import kill
from harness.programs import outrigger_binary

ROOT_UID, OWNER_UID, OTHER_UID, NOBODY_UID = 0, 4711, 4712, 65534
# The first machine has the addresses that end with 1, and the second all others.
SERVER, MEMBER, LISTED, STRANGER = "203.0.113.1", "203.0.113.2", "203.0.113.3", "203.0.113.4"
PRIVATE_SERVER, PRIVATE_CLIENT = "10.9.0.1", "10.9.0.2"
PROXY = "routes: [{ direct_response: { status: 200 } }]\n"


def as_user(uid: int) -> list[str]:
    return ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]


def succeed(machine: Namespace, *command: object) -> str:
    done = machine.run(*map(str, command))
    check_quietly(done.returncode == 0, f"{command[0]} succeeds", done)
    return str(done.stdout)


def status(machine: Namespace, url: str, *options: str, uid: int = ROOT_UID) -> int:
    """The status of the response, or 0 without one."""
    curl = ["curl", "-q", "--silent", "--noproxy", "*", "--max-time", "10"]
    only_status = ["--output", "/dev/null", "--write-out", "%{http_code}"]
    return int(machine.run(*as_user(uid), *curl, *only_status, *options, url).stdout)


@contextlib.contextmanager
def sidecar(machine: Namespace, command: Sequence[object]) -> Iterator[None]:
    with machine.inside():
        child = subprocess.Popen([str(word) for word in command], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        wait_for(lambda: status(machine, "http://127.0.0.1:15000/readyz") == 200, "the sidecar is ready")
        yield
    finally:
        kill(child)


def reloads(machine: Namespace, *uids: int) -> list[int]:
    """The status with which each of these users is answered when it asks for a reload."""
    return [status(machine, "http://127.0.0.1:15000/v1/reload", "-X", "POST", "-H", "X-Outrigger: 1", uid=uid) for uid in uids]


def only_root_and_the_owner_change_a_proxy(machine: Namespace, binary: Path, directory: Path) -> None:
    file = directory / "proxy.yaml"
    file.write_text(PROXY, encoding="utf-8")
    file.chmod(0o644)
    run = [binary, "run", "--config", file]

    for owner in (ROOT_UID, OWNER_UID, NOBODY_UID):
        with sidecar(machine, [*as_user(owner), *run]):
            seen = reloads(machine, ROOT_UID, owner, OTHER_UID)
            check(seen == [200, 200, 403], f"only root and its user {owner} change a proxy", seen)

    # Inside, the sidecar has the ID that the kernel also gives to each user from outside.
    container = ["unshare", "--user", f"--map-user={NOBODY_UID}", f"--map-group={NOBODY_UID}"]
    if machine.run(*container, "true").returncode != 0:
        not_tried("namespaces", "cannot create a user namespace")
        return
    with sidecar(machine, [*container, *run]):
        seen = reloads(machine, OTHER_UID)
        check(seen == [403], "a user from outside its user namespace does not pass for the sidecar's user", seen)


def only_known_addresses_read_the_metrics(first: Namespace, second: Namespace, binary: Path, directory: Path) -> None:
    def metrics_port(source: str, path: str) -> int:
        server = PRIVATE_SERVER if source == PRIVATE_CLIENT else SERVER
        return status(second, f"http://{server}:15020{path}", "--interface", source)

    shop, web = directory / "shop", directory / "web"
    succeed(first, binary, "init", "--dir", shop, "--node", "shop-1", "--service", "shop", "--address", SERVER)
    file = shop / "outrigger.yaml"
    text = file.read_text(encoding="utf-8")
    file.write_text(text.replace("admin:\n", f"admin:\n  metrics_clients: [{LISTED}]\n"), encoding="utf-8")

    with sidecar(first, [binary, "run", "--dir", shop]):
        check(reloads(first, ROOT_UID, NOBODY_UID) == [200, 403], "another user cannot change a mesh from a bare `init`")
        check(metrics_port(PRIVATE_CLIENT, "/metrics") == 200, "a private address reads the metrics")
        check(metrics_port(LISTED, "/metrics") == 200, "a listed address reads the metrics")
        check(metrics_port(MEMBER, "/metrics") == 403, "a machine that has not joined reads no metrics")

        invitation = succeed(first, binary, "invite", "--dir", shop, "web").split()[1:]
        succeed(second, binary, *invitation, "--dir", web, "--node", "web-1", "--address", MEMBER)
        with sidecar(second, [binary, "run", "--dir", web]):
            wait_for(lambda: metrics_port(MEMBER, "/metrics") == 200, "a member reads the metrics of the server")
            wait_for(lambda: status(first, f"http://{MEMBER}:15020/metrics") == 200, "the server reads those of the member")

            seen = [metrics_port(STRANGER, path) for path in ("/livez", "/readyz", "/metrics", "/")]
            check(seen == [200, 200, 403, 403], "another public address gets only liveness and readiness", seen)


def connect(first: Namespace, second: Namespace) -> None:
    succeed(first, "ip", "link", "add", "wire", "type", "veth", "peer", "name", "wire", "netns", second.pid)
    for machine, addresses in ((first, [SERVER, PRIVATE_SERVER]), (second, [MEMBER, LISTED, STRANGER, PRIVATE_CLIENT])):
        for address in addresses:
            succeed(machine, "ip", "address", "add", f"{address}/24", "dev", "wire")
        for interface in ("lo", "wire"):
            succeed(machine, "ip", "link", "set", interface, "up")


def main() -> None:
    need_root("run programs as other users, and create a separate network")
    need_tools("curl", "ip", "setpriv", "unshare")

    with tempfile.TemporaryDirectory(prefix="outrigger-") as made, contextlib.ExitStack() as ends:
        first = Namespace()
        ends.callback(kill, first.holder)
        second = Namespace()
        ends.callback(kill, second.holder)
        connect(first, second)

        # Other users may not be able to enter the directory of the build.
        directory = Path(made)
        directory.chmod(0o755)
        binary = Path(shutil.copy(outrigger_binary(), directory))

        only_root_and_the_owner_change_a_proxy(first, binary, directory)
        only_known_addresses_read_the_metrics(first, second, binary, directory)


if __name__ == "__main__":
    main()
