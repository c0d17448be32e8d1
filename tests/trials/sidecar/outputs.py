"""The outputs of the logs cannot stop a sidecar. With both pipes unread under load, no request fails and memory stays flat.
A full disk is reported as `disk-full`. In both cases the lines stay whole. Needs wrk, and root for the disk."""

import argparse
import json
import os
import subprocess
import threading
import time
from functools import partial
from pathlib import Path
from typing import IO, Any

from harness.checks import check, check_quietly, wait_for
from harness.hosts import ask
from harness.load import SteadyLoad
from harness.needs import missing_root, need_tools, not_tried
from harness.programs import echo_app
from harness.sidecar import Config, Sidecar, base_config

DROPPED = ("outrigger_log_dropped_total", "outrigger_access_log_dropped_total")
# What the allocator may add once both queues are full.
GROWTH_KIB = 4096


class PipedSidecar(Sidecar):
    """Writes to two pipes, which nobody reads until the trial does."""

    def spawn(self, command: list[object], **more: Any) -> subprocess.Popen[bytes]:
        return subprocess.Popen(self.host.command(command), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                                stderr=subprocess.PIPE, **more)


def logging_all(app: str, level: str, path: object = "stdout") -> Config:
    config: Config = base_config(app)
    config["telemetry"] = {"log": {"level": level}, "access_log": {"path": str(path), "only": "all"}}
    return config


def is_whole(text: bytes) -> bool:
    try:
        return text.endswith(b"\n") and all(isinstance(json.loads(line), dict) for line in text.splitlines())
    except ValueError:
        return False


def unread_pipes(app: str, seconds: int) -> None:
    with PipedSidecar(logging_all(app, "info,outrigger::request=debug")) as sidecar:
        def is_dropping() -> bool:
            check_quietly(ask(sidecar.outbound, "/", timeout=5)[0] == 200, "a request is answered while the pipes fill")
            return all(sidecar.metric(name) for name in DROPPED)

        with SteadyLoad(f"http://{sidecar.outbound}/") as load:
            wait_for(is_dropping, "both logs count dropped lines", 60, pause=0.5)
            before, end = sidecar.rss_kib(), time.monotonic() + seconds
            while time.monotonic() < end:
                check_quietly(is_dropping() and sidecar.ready(), "the sidecar stays ready")
                time.sleep(1)
            after = sidecar.rss_kib()
            print(f"{load.stop()} requests")
        check(after - before < GROWTH_KIB, f"memory stays flat ({before} KiB, then {after} KiB)")

        texts: dict[str, bytes] = {}

        def read(name: str, pipe: IO[bytes]) -> None:
            texts[name] = pipe.read()

        pipes = {"log": sidecar.child.stderr, "access log": sidecar.child.stdout}
        readers = [threading.Thread(target=read, args=one, daemon=True) for one in pipes.items()]
        # The log comes first. While its queue is full, it drops the lines about the access log and the shutdown, too.
        for reader, metric in zip(readers, DROPPED, strict=True):
            reader.start()
            wait_for(partial(takes_lines, sidecar, metric), "lines are written again")
        sidecar.terminate()
        for reader in readers:
            reader.join(10)
    for name, text in texts.items():
        check(is_whole(text), f"the {name} has only whole lines")
        check(f"lines of the {name} were dropped".encode() in texts["log"], f"the log mentions the gap in the {name}")
    check(b"shutdown complete" in texts["log"], "the last line is written")


def takes_lines(sidecar: Sidecar, dropped: str) -> bool:
    before = sidecar.metric(dropped)
    return ask(sidecar.outbound, "/")[0] == 200 and before == sidecar.metric(dropped)


def full_disk(app: str) -> None:
    if unmet := missing_root("mount a small disk"):
        not_tried(*unmet)
        return
    sidecar = Sidecar(base_config(app))
    disk = sidecar.directory / "disk"
    disk.mkdir()
    sidecar.config["telemetry"] = logging_all(app, "info", disk / "access.log")["telemetry"]
    sidecar.launcher = ["unshare", "--mount", "sh", "-c", f'mount -t tmpfs -o size=64k small {disk} && exec "$@"', "sh"]
    with sidecar:
        inside = Path(f"/proc/{sidecar.child.pid}/root{disk}")
        log, filler = inside / "access.log", inside / "filler"
        filler.write_bytes(bytes(48 << 10))
        check(all(ask(sidecar.outbound, "/")[0] == 200 for _ in range(100)), "requests succeed while the disk fills")
        found = wait_for(lambda: sidecar.conditions().get("disk-full"), "the status shows disk-full", 20, pause=0.2)
        check(found["subject"] == os.path.realpath(disk) and not found["concerns"], "it names the directory of the log", found)
        filler.unlink()
        wait_for(lambda: ask(sidecar.outbound, "/after") and b"/after" in log.read_bytes(), "lines are written again")
        check(is_whole(log.read_bytes()), "the file has only whole lines")
        wait_for(lambda: "disk-full" not in sidecar.conditions(), "the condition ends", 20, pause=0.2)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=60, choices=range(1, 171), metavar="1..170",
                        help="how long the load goes on once both queues are full")
    seconds_of_load = parser.parse_args().seconds
    need_tools("wrk")
    with echo_app() as address:
        unread_pipes(address, seconds_of_load)
        full_disk(address)
