"""docs/guides/operate/production.md: a scheduled backup, the loss of all servers, and the restore. The `age` program opens the
backup, and makes a second key."""

import base64
import dataclasses
import json
import os
import re
import shutil
from pathlib import Path

from harness.checks import check
from harness.needs import not_tried
from harness.trial import Trial
from tools.guides.reader import Reader, commands, install
from tools.joining.machines import Machine
from tools.steps import section

PAGE = "operate/production.md"
STORED = "a-value-that-only-the-store-has"
SERVERS = ("s1", "s2", "s3")


def secrets_in(plain: bytes) -> list[bytes]:
    """Returns the stored value, and the keys and tokens of the server, each as in its file and as in the backup."""
    entries = json.loads(plain.split(b"\n")[1])["entries"]
    encoded = [one["content"]["file"] for one in entries if one["path"].endswith((".key", ".token")) and "file" in one["content"]]
    check(len(encoded) >= 5 and STORED.encode() in plain, "the content has the keys, the token and the stored value", len(encoded))
    return [STORED.encode(), *(text.encode() for text in encoded), *(base64.b64decode(text).strip() for text in encoded)]


def check_file(desk: Machine, backup: Path) -> None:
    """`desk` has no files of Outrigger, and the recovery key."""
    saved = backup.read_bytes()
    desk.run(f"age --decrypt --identity recovery.key --output plain {backup}")
    plain = (desk.folder / "plain").read_bytes()
    check(plain.startswith(b"outrigger backup 1\n"), "age opens the backup with the recovery key")
    check(not [secret for secret in secrets_in(plain) if secret in saved], "the file has none of them")
    desk.fails(f"outrigger raft snapshot restore {backup}", 2, "the recovery key is missing")
    desk.run("age-keygen -o other.key")
    changed = [saved[:at] + bytes([saved[at] ^ 1]) + saved[at + 1:] for at in (60, len(saved) // 2, len(saved) - 1)]
    attempts = [(saved, "other.key"), *((file, "recovery.key") for file in (saved[:40], saved[:-1], saved[:-17], saved + b"\n", *changed))]
    for file, key in attempts:
        (desk.folder / "broken").write_bytes(file)
        before, done = desk.files(), desk.tries(f"outrigger raft snapshot restore broken --recovery-key {key}")
        check(done.returncode == 1 and "damaged" in done.stderr and desk.files() == before, f"  {done.stderr.strip()}", done)
    desk.run("age --encrypt --recipient $(age-keygen -y other.key) --output again plain")
    check("s1, with" in desk.run("outrigger raft snapshot inspect again --recovery-key other.key"), "what age encrypts can be read")


def check_second_recipient(desk: Machine, server: Machine) -> None:
    """`server` has copied the first recipient when it joined, and takes another without a restart."""
    other = desk.run("age-keygen -y other.key")
    server.edit("backup_recipients: [", f"backup_recipients: [{other}, ")
    server.until(f"rm -f second; outrigger raft snapshot save {server.folder}/second 2>&1 | grep 'encrypted for 2 recovery keys'")
    for key in ("recovery.key", "other.key"):
        desk.run(f"age --decrypt --identity {key} {server.folder}/second | head -1 | grep 'outrigger backup'")
    check(True, "a server that has joined encrypts too, and each of two keys opens its backup")


def check_post_quantum(desk: Machine, server: Machine) -> None:
    if desk.tries("age-keygen -pq -o quantum.key").returncode != 0:
        not_tried("age-pq", "this `age-keygen` makes no post-quantum keys")
        return
    quantum, classic = desk.run("age-keygen -y quantum.key"), server.config.read_text()

    server.edit("backup_recipients: [", f"backup_recipients: [{quantum}, ")
    mixed = server.tries("outrigger check")
    check(mixed.returncode == 3 and "post-quantum" in mixed.stdout, "a list with both kinds of key is refused", mixed)

    server.config.write_text(re.sub(r"backup_recipients: .*", f"backup_recipients: [{quantum}]", classic))
    server.until(f"rm -f third; outrigger raft snapshot save {server.folder}/third 2>&1 | grep 'encrypted for 1 recovery key'")
    desk.run(f"age --decrypt --identity quantum.key {server.folder}/third | head -1 | grep 'outrigger backup'")
    check("s2, with" in desk.run(f"outrigger raft snapshot inspect {server.folder}/third --recovery-key quantum.key"),
          "a post-quantum key opens a whole backup, with age and with Outrigger")


def restore(reader: Reader) -> None:
    new, web = reader.machines["new-1"], reader.machines["web"]
    for _, _, block in section(PAGE, "Restore a backup"):
        for step in commands(block):
            if "--dry-run" in step.commands:
                check(web.call("shop") == 403, "the restore has not lifted the denial")
                new.until("[ $(outrigger state sidecars | grep -cE '^(web|shop) .* current') = 2 ]")
            reader.enter(step)
    check(web.call("shop") == 403 and "deny" in new.run("outrigger intentions ls"), "the denial is in the store again")
    check(new.run("outrigger kv get colour") == STORED, "the stored value is back")


def backups() -> None:
    with Trial(hosts=6) as trial:
        reader = Reader(trial, PAGE, *SERVERS, "shop", "web", "new-1")
        s1, s2, shop, web, new = (reader.machines[name] for name in ("s1", "s2", "shop", "web", "new-1"))
        for program in ("age", "age-keygen"):
            install(program, new)
        shop.start_application()
        for title in ("1. Three servers", "3. Services"):
            for _, _, block in section(PAGE, title):
                for step in commands(block):
                    reader.enter(dataclasses.replace(step, commands=step.commands.split("  #")[0].strip()))
        shutil.move(s1.folder / "recovery.key", new.folder)
        s1.run(f"outrigger kv put colour {STORED}")
        s1.until(f"grep -q {shop.address} /var/lib/outrigger/mesh/members")
        reader.follow("Schedule a backup", on="s1")
        [backup] = (s1.var / "outrigger-backups").iterdir()
        check_file(new, backup)
        shutil.copy(s1.etc / "outrigger/operator.token", s2.etc / "outrigger")
        check_second_recipient(new, s2)
        check_post_quantum(new, s2)
        s1.run("outrigger intentions deny web --to shop")
        check(web.call("shop") == 403, "after the backup, web is denied")
        os.link(backup, new.folder / "backup.age")
        for name in SERVERS:
            reader.machines[name].kill()
        restore(reader)
