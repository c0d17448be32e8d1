"""Starts the servers. Each application trusts a proxy on loopback, as its manual says, and writes a line of JSON for each request
that it serves to the file in the variable JOURNAL. So the trial also learns of requests whose response nobody gets."""

import contextlib
import json
import os
import socket
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from dataplane.apps.servers import listens
from dataplane.judged_requests.attempts import Attempt, Served
from dataplane.proxy_trial import WITH_PARENT
from harness.checks import PATIENCE_SECONDS, wait_for
from harness.hosts import LOCAL, ask, free_ports
from harness.needs import Unmet, missing_tools
from harness.processes import end
from harness.programs import TARGET, TRIALS
from harness.trial import Trial

HERE = Path(__file__).parent
PYTHON_APPS = "dataplane.judged_requests.python_apps"
NODE_PACKAGES = TARGET / "judged_requests"
SYMFONY = Path("/usr/share/php/Symfony/Component/HttpFoundation/autoload.php")


@dataclass
class Running:
    name: str
    address: str
    journal: Path

    def served_for(self, address: str, attempt: Attempt) -> list[Served]:
        """Sends `attempt` to `address`, and returns what the application has served because of it."""
        self.journal.write_text("", encoding="utf-8")

        host, port = address.split(":")
        connection = socket.create_connection((host, int(port)), timeout=PATIENCE_SECONDS)
        # A refusal may come before the body is sent, and reset the connection.
        with connection, contextlib.suppress(OSError):
            connection.sendall(attempt.encode())
            connection.recv(65_536)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(65_536):
                pass
        # Gives the server time for a request that it has found in the body.
        ask(self.address, "/last")

        lines = self.journal.read_text(encoding="utf-8").splitlines()
        return [served for line in lines if (served := Served(**json.loads(line))).path != "/last"]


@dataclass(frozen=True)
class Server:
    name: str
    command: Callable[[int], Sequence[object]]
    # Some of the attempts that mislead it without sidecars. They show that the trial can fail.
    obeys: tuple[str, ...]
    missing: Callable[[], Unmet | None] = lambda: None

    def start(self, trial: Trial) -> Running:
        [port] = free_ports(1)
        journal, log = trial.directory / "journal", trial.directory / "server.log"
        variables = {"JOURNAL": str(journal), "PYTHONPATH": str(TRIALS), "NODE_PATH": str(NODE_PACKAGES / "node_modules")}

        child = LOCAL.spawn([*WITH_PARENT, *self.command(port)], log, env=os.environ | variables, cwd=trial.directory)
        trial.ends.callback(end, child)
        wait_for(lambda: listens(port), f"{self.name} listens", detail=log.read_text)
        return Running(self.name, f"127.0.0.1:{port}", journal)


def missing_express() -> Unmet | None:
    if unmet := missing_tools("node", "npm"):
        return unmet
    install = ("npm", "install", "--silent", "--ignore-scripts", "--no-audit", f"--prefix={NODE_PACKAGES}")
    done = LOCAL.run(*install, "express", "method-override", timeout=300)
    return Unmet("npm", "cannot install Express") if done.returncode != 0 else None


def missing_symfony() -> Unmet | None:
    return missing_tools("php") or (None if SYMFONY.exists() else Unmet("symfony", "Symfony is not installed"))


SERVERS = [
    Server("gunicorn", lambda port: [sys.executable, "-m", "gunicorn", f"--bind=127.0.0.1:{port}", f"{PYTHON_APPS}:wsgi"],
           ("SCRIPT_NAME", "X-Forwarded-Protocol", "X-Forwarded-Ssl", "X-Forwarded-Host", "X-Forwarded-Prefix")),
    Server("uvicorn", lambda port: [sys.executable, "-m", "uvicorn", f"--port={port}", "--lifespan=off", f"{PYTHON_APPS}:asgi"],
           ("X-Forwarded-For", "X-Forwarded-Proto")),
    Server("puma", lambda port: ["puma", f"--bind=tcp://127.0.0.1:{port}", "--environment=production", HERE / "rack_app.ru"],
           ("X-HTTP-Method-Override", "X-Forwarded-Host", "form", "form without a type", "part after a file"),
           lambda: missing_tools("puma", "rackup")),
    Server("express", lambda port: ["node", HERE / "express_app.cjs", port],
           ("X-HTTP-Method-Override", "X-Forwarded-Host", "query", "compressed form", "JSON"), missing_express),
    Server("php", lambda port: ["php", "-d", f"auto_prepend_file={SYMFONY}", "-S", f"127.0.0.1:{port}", "-t", HERE],
           ("X_HTTP_Method_Override", "X_Forwarded_Host", "query with a dot", "form with a NUL", "part"), missing_symfony),
    Server("http.server", lambda port: [sys.executable, "-m", PYTHON_APPS, port], ("request in a GET", "request in a POST")),
]
