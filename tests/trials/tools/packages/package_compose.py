"""Runs examples/compose unchanged, with Docker's Compose on podman and the image that packages.py built. The mesh must
come up, and survive a restart and a kill of each container, a second `up`, and new containers. Needs root."""

import json
import os
import subprocess
import threading
import time
from pathlib import Path

from harness.checks import check, wait_for
from harness.hosts import ask
from harness.needs import need_tools
from harness.programs import ROOT
from tools.packages.packages import MACHINE, import_image, run
from tools.packages.sandbox import is_healthy, load_image, sandboxed

EXAMPLE = ROOT / "examples/compose"
SOCKET = Path("/run/podman.sock")
MEMBERS = ["mesh", "shop", "web"]


def compose(*arguments: str) -> str:
    return run("timeout", "200", "docker-compose", *arguments, cwd=EXAMPLE)


def container(service: str) -> str:
    return f"outrigger-example-{service}-1"


def run_health_checks() -> None:
    while True:
        for service in MEMBERS:
            is_healthy(container(service))
        time.sleep(2)


def members() -> list[tuple[str, str]]:
    listed = json.loads(compose("exec", "-T", "mesh", "outrigger", "members", "-o", "json"))["items"]
    return sorted((member["node"], member["state"]) for member in listed)


def check_mesh(when: str) -> None:
    started = time.monotonic()
    wait_for(lambda: all(is_healthy(container(service)) for service in MEMBERS), f"all are healthy {when}", 60)
    wait_for(lambda: members() == [(name, "alive") for name in MEMBERS], f"all are members, once each, {when}", 60)
    wait_for(lambda: ask("127.0.0.1:8080", "/") == (200, "web got: hello from shop\n"), f"web reaches shop {when}", 60)
    check(True, f"the mesh works {when} ({time.monotonic() - started:.0f} s)")


def check_example() -> None:
    compose("up", "--detach")
    check_mesh("after `up`")
    call = r"exec 3<>/dev/tcp/127.0.0.1/15001; printf 'GET / HTTP/1.1\r\nHost: shop\r\n\r\n' >&3; head -1 <&3"
    answer = compose("exec", "-T", "mesh", "bash", "-c", call)
    check(" 403 " in answer, "another service may not call shop", answer)
    config = json.loads(compose("exec", "-T", "shop", "outrigger", "check", "--print", "-o", "json"))
    check(config["service"]["tags"] == {"zone": "a"} and "health_check" in config["service"], "shop has its settings", config)
    for service in MEMBERS:
        # Not `restart`, for which podman keeps the network namespace, unlike Docker.
        for verb in ("stop", "kill"):
            run("podman", verb, container(service))
            run("podman", "wait", container(service))
            run("podman", "start", container(service))
            check_mesh(f"after {verb} and start of {service}")
    for commands in (["up --detach"], ["restart"], ["down", "up --detach"]):
        for command in commands:
            compose(*command.split())
        check_mesh(f"after `{'`, `'.join(commands)}`")
    compose("down", "--volumes")


def trial(work: Path) -> None:
    need_tools("docker-compose")
    load_image(work)
    import_image(MACHINE, "docker.io/library/python:3-slim")
    # podman has no BuildKit.
    os.environ.update(DOCKER_HOST=f"unix://{SOCKET}", DOCKER_BUILDKIT="0", DOCKER_CONFIG=str(work))
    subprocess.Popen(["podman", "system", "service", "--time=0", f"unix://{SOCKET}"])
    wait_for(SOCKET.exists, "podman listens")
    threading.Thread(target=run_health_checks, daemon=True).start()
    try:
        check_example()
    except SystemExit:
        print(compose("logs", "--tail=30"))
        raise


if __name__ == "__main__":
    sandboxed(trial)
