"""Runs docs/guides/operate/compose-hosts.md as it is printed, with Docker's Compose and the image that packages.py built. Each
host is a network namespace with its own podman. Needs root."""

import os
import re
import shutil
import subprocess
import threading
import time
from pathlib import Path

from harness.checks import check, wait_for
from harness.needs import need_tools
from harness.programs import ROOT
from tools.guides.reader import commands
from tools.packages.packages import MACHINE, import_image, run
from tools.packages.sandbox import load_image, sandboxed
from tools.steps import section

PAGE = "operate/compose-hosts.md"
LIMIT = 200
MESH = "docker compose exec mesh outrigger"
CALL = "curl --fail http://127.0.0.1:8080/"


class Host:
    def __init__(self, work: Path, number: int) -> None:
        self.name, self.folder, self.project = f"h{number}", work / f"h{number}", work / f"h{number}/project"
        self.project.mkdir(parents=True)
        load_image(self.folder)
        import_image(MACHINE, "docker.io/library/python:3-slim")
        socket = self.folder / "socket"
        self.url = f"unix://{socket}"
        mounts = "mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /dev/shm"
        self.podman = subprocess.Popen(["unshare", "--net", "--mount", "sh", "-ec",
                                        f"{mounts}; exec podman system service --time=0 {self.url}"])
        wait_for(socket.exists, "podman listens", LIMIT)
        run("ip", "link", "add", self.name, "up", "master", "lan", "type", "veth", "peer", "eth0", "netns", str(self.podman.pid))
        self.until(f"ip link set lo up && ip address add 10.0.0.{number}/24 dev eth0 && ip link set eth0 up")
        threading.Thread(target=self.run_health_checks, daemon=True).start()

    def run_health_checks(self) -> None:
        """Without systemd, podman does not do that by itself."""
        while True:
            self.tries(f"podman --url {self.url} ps --quiet | xargs -rn1 podman --url {self.url} healthcheck run")
            time.sleep(3)

    def tries(self, line: str) -> subprocess.CompletedProcess[str]:
        # podman has no BuildKit.
        variables = {"DOCKER_HOST": self.url, "DOCKER_BUILDKIT": "0", "DOCKER_CONFIG": str(self.folder)}
        command = ["timeout", str(LIMIT), "nsenter", "--net", f"--target={self.podman.pid}", "bash", "-c",
                   line.replace("docker compose", "docker-compose")]
        return subprocess.run(command, cwd=self.project, env=os.environ | variables, stdin=subprocess.DEVNULL,
                              capture_output=True, text=True, check=False)

    def run(self, line: str) -> str:
        done = self.tries(line)
        check(done.returncode == 0, f"{self.name}$ {line}", done.returncode and (done, self.tries("docker compose logs").stdout))
        return done.stdout

    def until(self, line: str) -> None:
        wait_for(lambda: self.tries(line).returncode == 0, f"{self.name}$ {line}", LIMIT, lambda: self.tries(line), pause=1)

    def write(self, text: str) -> None:
        """The first line names the file."""
        (self.project / text.split()[1]).write_text(text)


def token(output: str) -> str:
    return str(re.findall(r"ort1\.\S+", output)[0])


def follow(title: str, hosts: dict[str, Host], on: str, tokens: list[str]) -> None:
    for _, language, text in section(PAGE, title):
        if language != "console":
            hosts[on].write(re.sub(r"ort1\.…", lambda _: tokens.pop(0), text))
        for step in commands(text):
            if step.expected:
                hosts[step.terminal].until(step.commands)
            output = hosts[step.terminal].run(step.commands)
            if step.expected:
                check(step.is_shown_in(output), "  prints what the guide shows", output)
            if " invite " in step.commands:
                tokens.append(token(output))


def add_hosts(h1: Host, h2: Host, h3: Host, h4: Host) -> None:
    """The last step of the guide: the services on one more host, and one more server."""
    shutil.copytree(h2.project, h3.project, dirs_exist_ok=True)
    h3.write((h2.project / "compose.yaml").read_text().replace("10.0.0.2", "10.0.0.3").replace("-h2", "-h3"))
    tokens = [f"{name.upper()}_TOKEN={token(h1.run(f'{MESH} invite {name}'))}" for name in ("shop", "web")]
    h3.write("\n".join(["# .env", *tokens]))
    h3.run("docker compose up --detach --wait")
    joins = f"OUTRIGGER_JOIN: 10.0.0.1\n      OUTRIGGER_JOIN_TOKEN: {token(h1.run(f'{MESH} invite --server'))}"
    server = (h1.project / "compose.yaml").read_text().replace("10.0.0.1", "10.0.0.4").replace("-h1", "-h4")
    h4.write(server.replace('OUTRIGGER_INIT: "true"', joins))
    h4.run("docker compose up --detach --wait")
    h1.until(f"{MESH} raft status | grep 10.0.0.4:7947")
    h2.run("docker compose stop shop")
    h2.run(CALL)
    h2.run("docker compose up --detach --wait && conntrack -D -p udp")


def trial(work: Path) -> None:
    need_tools("docker-compose", "conntrack", "curl", "nsenter")
    run("ip", "link", "add", "lan", "up", "type", "bridge")
    hosts = {f"h{number}": Host(work, number) for number in range(1, 5)}
    h1, h2 = hosts["h1"], hosts["h2"]
    for name in ("Dockerfile", "app.py"):
        shutil.copy(ROOT / "examples/compose" / name, h2.project)
    tokens: list[str] = []
    follow("1. Start a server", hosts, "h1", tokens)
    follow("2. Start the services", hosts, "h2", tokens)
    follow("3. Replace containers", hosts, "h2", tokens)
    h2.until(CALL)
    add_hosts(*hosts.values())
    h1.until(f"{MESH} status --all")


if __name__ == "__main__":
    sandboxed(trial)
