"""A mesh of the last release, set up as its production guide says but with a daily backup in plaintext, follows the upgrade steps
of the changelog. No request fails, the job that the upgrade breaks is reported, and the next backup brings the mesh back.
Needs root.

    run.py upgrade_steps    # first builds the last release from git, once; OUTRIGGER_LAST_BIN names a binary instead"""

import contextlib
import re
import shutil
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from harness import testnet
from harness.checks import check, wait_for
from harness.needs import need_tools, skip
from harness.processes import end
from harness.programs import outrigger_binary
from harness.releases import last_release
from harness.trial import Trial
from tools.joining.machines import APP, LIMIT, Machine

SERVERS, SHOPS, WEBS = ("s1", "s2", "s3"), ("shop-1", "shop-2"), ("web-1", "web-2")
JOB = 'outrigger raft snapshot save "/var/lib/outrigger-backups/$(date +%FT%H%M%S.%N).age"'
VALUE = "a-value-that-only-the-store-has"

Machines = dict[str, Machine]


def set_up(machines: Machines) -> None:
    first = machines["s1"]
    first.set_up("outrigger init --restrict-admin --node s1")

    def join(name: str, invitation: str, options: str = "") -> None:
        line = re.findall(r"outrigger join \S+ --token \S+", first.run(f"outrigger invite {invitation}"))[0]
        machines[name].set_up(f"{line} --restrict-admin --node {name} {options}")

    for name in SERVERS[1:]:
        join(name, "--server")
    for name in SHOPS:
        machines[name].start_application()
        join(name, "shop", f"--app {APP}")
    for name in WEBS:
        join(name, "web")

    until_three_voters(first)
    first.until("outrigger intentions allow web --to shop")
    first.run(f"outrigger kv put colour {VALUE}")
    for name in WEBS:
        wait_for(lambda web=machines[name]: web.call("shop") == 200, f"{name} calls shop", LIMIT)


def until_three_voters(server: Machine) -> None:
    def have_voted() -> bool:
        status = server.document("raft status")
        return len(status.get("voters", [])) == len(SERVERS) and status.get("has_quorum") is True

    wait_for(have_voted, "three servers vote", LIMIT, pause=0.5)


def backups_of(server: Machine) -> list[Path]:
    return sorted((server.var / "outrigger-backups").iterdir())


def conditions_of(machine: Machine) -> list[str]:
    return [condition["name"] for condition in machine.document("status").get("conditions", [])]


@contextlib.contextmanager
def no_request_fails(caller: Machine, when: str) -> Iterator[None]:
    """Calls `shop` without a pause of more than 50 ms, and repeats no request."""
    statuses: list[int] = []
    is_over = threading.Event()

    def send() -> None:
        while not is_over.wait(0.05):
            statuses.append(caller.call("shop"))

    sender = threading.Thread(target=send, daemon=True)
    sender.start()
    try:
        yield
        enough = len(statuses) + 20
        wait_for(lambda: len(statuses) > enough, "requests continue", LIMIT)
    finally:
        is_over.set()
        sender.join()
    check(set(statuses) == {200}, f"none of {len(statuses)} requests fails {when}", Counter(statuses))


def install_new_binary(machine: Machine) -> None:
    """As the package does: the new binary checks the file first."""
    new_binary = Path(outrigger_binary()).resolve()
    checked = machine.tries(f"{new_binary} check /etc/outrigger/outrigger.yaml")
    check(checked.returncode == 0 and "outrigger kv put outrigger/grants/" in checked.stderr,
          "`check` prints the steps while the last release runs", checked)
    link = machine.folder / "bin/outrigger"
    link.unlink()
    link.symlink_to(new_binary)


def restart(machine: Machine) -> None:
    end(machine.sidecar, seconds=LIMIT)
    machine.start()
    machine.until_ready()
    checked = machine.tries("outrigger check /etc/outrigger/outrigger.yaml")
    check("upgrade:" not in checked.stderr, "and none afterwards", checked)


def upgrade(machines: Machines) -> None:
    """Without systemd, a sidecar refuses its own application during a restart. So the other instance of `web` calls meanwhile."""
    first_web, second_web = (machines[name] for name in WEBS)
    with no_request_fails(first_web, "while the servers, both instances of shop and the other caller are upgraded"):
        for name in (*SERVERS, *SHOPS, WEBS[1]):
            install_new_binary(machines[name])
            restart(machines[name])
            if name in SERVERS:
                until_three_voters(machines[name])
            wait_for(lambda name=name: is_alive(first_web, name), f"{WEBS[0]} sees {name} again", LIMIT, pause=0.5)

    with no_request_fails(second_web, "while the last sidecar is upgraded"):
        install_new_binary(first_web)
        restart(first_web)


def is_alive(observer: Machine, node: str) -> bool:
    members = observer.document("members").get("items", [])
    return any(member["node"] == node and member["state"] == "alive" for member in members)


def mend_job(machines: Machines) -> None:
    first, other = machines["s1"], machines["s2"]
    _, metrics = other.host.ask("127.0.0.1:15000", "/metrics")
    check(re.search(r"^outrigger_backup_last_success_timestamp_seconds [1-9]", metrics, re.MULTILINE) is not None,
          "the servers know when the last release made its last backup", metrics)

    before, refused = backups_of(first), first.tries(JOB)
    check(refused.returncode == 7 and backups_of(first) == before, "the old job fails, and writes nothing", refused)
    wait_for(lambda: "backup-failed" in conditions_of(other), "another server reports that", LIMIT, pause=0.5)

    first.run(re.findall(r"`(outrigger raft snapshot new-key [^`]+)`", refused.stderr)[0])
    shutil.move(first.folder / "recovery.key", machines["new"].folder)
    first.run(JOB)
    check(VALUE.encode() not in backups_of(first)[-1].read_bytes(), "after the command that it names, it saves an encrypted backup")
    wait_for(lambda: "backup-failed" not in conditions_of(other), "the warning ends", LIMIT, pause=0.5)


def restore(machines: Machines) -> None:
    new, web = machines["new"], machines[WEBS[0]]
    shutil.copy(backups_of(machines["s1"])[-1], new.folder / "backup.age")
    with no_request_fails(web, "while all servers are lost, and one is restored"):
        for name in SERVERS:
            machines[name].kill()
        new.run("outrigger raft snapshot restore backup.age --recovery-key recovery.key")
        new.start()
        new.until(f"outrigger kv get colour | grep -x {VALUE}")
    check(True, "the backup restores, with the stored value")

    new.until("outrigger intentions deny web --to shop")
    wait_for(lambda: web.call("shop") == 403, "the members obey the restored server", LIMIT)
    check(True, "the members obey the restored server")


def main() -> None:
    if unmet := testnet.missing():
        skip(*unmet)
    need_tools("unshare")
    old_binary = last_release().resolve()
    names = (*SERVERS, *SHOPS, *WEBS)

    with Trial(hosts=len(names) + 1) as trial:
        *hosts, spare = trial.network.hosts
        machines = {name: Machine(host, trial.directory, old_binary) for name, host in zip(names, hosts, strict=True)}
        machines["new"] = Machine(spare, trial.directory)
        set_up(machines)

        machines["s1"].run(f"mkdir /var/lib/outrigger-backups && {JOB}")
        check(VALUE.encode() in backups_of(machines["s1"])[0].read_bytes(), "the job of the last release saves plaintext")

        upgrade(machines)
        mend_job(machines)
        restore(machines)


if __name__ == "__main__":
    main()
