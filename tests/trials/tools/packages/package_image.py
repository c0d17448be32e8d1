"""Runs the image that packages.py built as a sidecar without any rights, beside the container of an application, and as
the container that writes the firewall's rules. Needs root and podman."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from harness.checks import check, wait_for
from harness.hosts import ask
from harness.programs import ROOT, echo_binary
from tools.packages.packages import run
from tools.packages.sandbox import is_healthy, load_image, sandboxed

CONFINED = ("--read-only", "--read-only-tmpfs=false", "--cap-drop=ALL", "--security-opt=no-new-privileges")
CONFIG = """
version: 1
service: { name: web, address: 127.0.0.1:8080 }
listeners: { transparent: true, inbound: { address: "0.0.0.0:15006" } }
mtls: { mode: disabled }
mesh: { gossip_key: "${file:/secret}", data_dir: /var/lib/outrigger/mesh }
admin: { token: "${file:/secret}" }
"""


def status_at(port: int) -> int:
    address = run("podman", "inspect", "--format={{.NetworkSettings.IPAddress}}", "sidecar").strip()
    return ask(f"{address}:{port}", "/")[0]


def documented_rules(work: Path) -> list[str]:
    page = (ROOT / "docs/guides/traffic/capture.md").read_text(encoding="utf-8").replace("\\\n", "")
    line = re.findall(r"^docker run (.* iptables apply .*)$", page, re.MULTILINE)[0]
    return line.replace("SIDECAR", "sidecar").replace("/etc/outrigger", str(work)).split()


def trial(work: Path) -> None:
    load_image(work)
    # As Kubernetes mounts them with `fsGroup` and `defaultMode`.
    for name, text in (("outrigger.yaml", CONFIG), ("secret", "5a" * 32)):
        (work / name).write_text(text, encoding="utf-8")
        os.chown(work / name, 0, 1337)
        (work / name).chmod(0o440)
    run("podman", "run", "-d", "--name=sidecar", *CONFINED, "-v", "state:/var/lib/outrigger", "-v", f"{work}/secret:/secret:ro",
        "-v", f"{work}/outrigger.yaml:/etc/outrigger/outrigger.yaml:ro", "outrigger")
    try:
        check_sidecar(work)
    except SystemExit:
        subprocess.run(["podman", "logs", "sidecar"], check=False)
        raise


def check_sidecar(work: Path) -> None:
    check(wait_for(lambda: is_healthy("sidecar"), "healthy", 60), "the health check passes with admin.token")
    check(run("podman", "exec", "sidecar", "id", "-u") == "1337\n", "the sidecar runs as user 1337")
    granted = run("podman", "exec", "sidecar", "/usr/sbin/getcap", "/usr/lib/outrigger/setpriv")
    check("cap_net_raw=ep" in granted, "the image keeps the file capability that the chart needs", granted)
    check("every user" not in run("sh", "-c", "podman logs sidecar 2>&1"), "a secret with mode 0440 causes no warning")
    run("podman", "run", "-d", "--name=idle", "--entrypoint=sleep", "outrigger", "600")
    check(not is_healthy("idle"), "without a sidecar, the health check fails")

    app = shutil.copy(echo_binary(), work)
    run("podman", "run", "-d", "--name=app", "--network=container:sidecar", "--user=1000", "--stop-timeout=0",
        "-v", f"{app}:/app:ro", "--entrypoint=/app", "outrigger", "--listen=127.0.0.1:8080")
    for flags in ([], ["--nft"]):
        wait_for(lambda: status_at(15006) == 200, "the application answers through its sidecar", 30)
        check(status_at(8080) == 0, "without rules, the application's port is closed")
        run("podman", "run", *CONFINED[:2], *documented_rules(work), *flags)
        check(status_at(8080) == 200, f"a container without the secrets redirects it to the sidecar {flags}")
        run("podman", "restart", "app")
        check(wait_for(lambda: status_at(8080) == 200, "an answer", 30), "  also after a restart of the application")
        run("podman", "stop", "--time=75", "sidecar")
        check(run("podman", "wait", "sidecar") == "0\n", "the sidecar stops cleanly")
        run("podman", "start", "sidecar")
        run("podman", "restart", "app")


if __name__ == "__main__":
    sandboxed(trial)
