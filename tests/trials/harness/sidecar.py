"""The process of a sidecar: its files, start and end, log and admin API."""

import copy
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from harness import processes
from harness.checks import PATIENCE_SECONDS, check, wait_for
from harness.hosts import LOCAL, Host, free_addresses
from harness.programs import outrigger_binary

Config = dict[str, Any]
# Without these headers, the admin API accepts no change.
CHANGE = {"Content-Type": "application/json", "X-Outrigger": "1"}


def base_config(app, protocol="auto"):
    """A configuration that routes everything to `app`, in both directions. Trials modify a copy of it."""
    outbound, inbound, admin, metrics = free_addresses(4)
    return {
        "version": 1,
        "service": {"name": "web", "address": app},
        "workers": 1,
        "listeners": {"inbound": {"address": inbound}, "outbound": {"address": outbound}},
        "routes": [{"match": {"path_prefix": "/"}, "service": "app"}],
        "services": {"app": {"endpoints": [app], "protocol": protocol}},
        "mtls": {"mode": "disabled"},
        "admin": {"address": admin, "metrics_address": metrics},
        "telemetry": {"access_log": {"enabled": True, "path": "stdout", "only": "errors"}},
        "shutdown": {"grace": "0s", "drain_timeout": "10s"},
    }


def chained(config):
    """The same, but requests of the outbound listener go to the inbound listener."""
    config = copy.deepcopy(config)
    config["services"]["app"]["endpoints"] = [config["listeners"]["inbound"]["address"]]
    return config


class Sidecar:
    """As a context manager, it is ready inside and must exit with 0. Otherwise the caller starts and ends it."""

    ready_seconds: float = PATIENCE_SECONDS
    # Time limits for an answer of the admin API, and for one that is polled.
    answer_seconds: float = 10
    poll_seconds: float = 10
    child: subprocess.Popen[bytes]

    def __init__(self, config: Config, directory: Path | None = None, *, name: str = "the sidecar", host: Host = LOCAL,
                 program: Path | str | None = None, user: int | None = None, variables: Mapping[str, str] | None = None,
                 launcher: Sequence[object] = ()) -> None:
        """Without `directory`, its files are temporary. `user` is the ID of the user and group of the process. `variables`
        are added to its environment. `launcher` is the start of its command line, and must end by executing the rest."""
        self.config, self.name, self.host = config, name, host
        self.program = program or outrigger_binary()
        self.user, self.variables, self.launcher = user, variables, launcher
        self.temporary = tempfile.TemporaryDirectory(prefix="outrigger-") if directory is None else None
        self.directory = Path(self.temporary.name if self.temporary else str(directory))
        self.directory.mkdir(parents=True, exist_ok=True)
        self.path = self.directory / "outrigger.yaml"
        self.log_path = self.directory / "outrigger.log"
        listeners, admin = config.get("listeners", {}), config.get("admin", {})
        self.outbound: str = listeners.get("outbound", {}).get("address", "")
        self.inbound: str = listeners.get("inbound", {}).get("address", "")
        self.admin: str = admin.get("address", "")
        self.metrics_address: str = admin.get("metrics_address", "")
        self.has_started = self.is_stopped = False

    def __repr__(self) -> str:
        return self.name

    def __enter__(self) -> Self:
        try:
            self.start().until_ready()
            check(self.is_running, f"{self} is running")
        except BaseException:
            self.give_up()
            raise
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is not None:
            self.give_up()
            return
        try:
            self.terminate(seconds=15)
        finally:
            self.close()

    # ---- the process

    def start(self) -> Self:
        """Writes the configuration and starts the process; see `until_ready`."""
        self.write(self.config)
        program, rights = self.program, {}
        if self.user is not None:
            # The user may not be able to read the build directory or the temporary one.
            program = shutil.copy(program, self.directory)
            self.directory.chmod(0o755)
            rights = {"user": self.user, "group": self.user, "extra_groups": []}
        self.child = self.spawn([*self.launcher, program, "run", "--config", self.path], **rights)
        self.has_started, self.is_stopped = True, False
        return self

    def spawn(self, command: list[object], **more: Any) -> subprocess.Popen[bytes]:
        return self.host.spawn(command, log=self.log_path, env={**os.environ, **(self.variables or {})}, **more)

    @property
    def is_running(self) -> bool:
        return self.has_started and self.child.poll() is None

    def until(self, condition: Callable[[], object], what: str, seconds: float, pause: float = 0.05) -> None:
        """Polls until `condition()` is true. The trial fails after the time limit, or when the process exits."""
        def holds() -> object:
            if not self.is_running:
                check(False, f"{self} keeps running until: {what}", self.log_end())
            return condition()

        wait_for(holds, what, seconds, lambda: f"{self.conditions()}\n{self.log_end()}", pause)

    def until_ready(self) -> Self:
        self.until(self.ready, f"{self} is ready", self.ready_seconds, pause=0.02)
        return self

    def terminate(self, seconds: float = 30) -> None:
        """Ends the process gracefully, and checks the exit code."""
        code = processes.end(self.child, signal.SIGTERM, seconds)
        check(code == 0, f"{self} exits with code 0 (got {code})", self.log_end())

    def kill(self) -> None:
        if self.has_started:
            processes.kill(self.child)

    def stop(self) -> None:
        """Pauses the process until `go_on`."""
        self.is_stopped = True
        processes.stop(self.child)

    def go_on(self) -> None:
        processes.go_on(self.child)
        self.is_stopped = False

    def close(self) -> None:
        """Kills the process, and removes temporary files."""
        self.kill()
        if self.temporary:
            self.temporary.cleanup()

    def give_up(self) -> None:
        self.kill()
        print(f"--- the log of {self}, last lines ---\n{self.log_end()}")
        self.close()

    def rss_kib(self) -> int:
        return processes.rss_kib(self.child.pid)

    def cpu_seconds(self) -> float:
        return processes.cpu_seconds(self.child.pid)

    # ---- its files

    def write(self, config: Config | str) -> None:
        """Replaces the configuration file atomically, like an editor or a deployment tool."""
        # JSON is valid YAML, and needs no additional library.
        text = config if isinstance(config, str) else json.dumps(config, indent=2, default=os.fspath)
        fresh = self.path.with_suffix(".new")
        # The file may contain keys, but another user must be able to read it.
        fresh.touch(0o600 if self.user is None else 0o644)
        fresh.write_text(text, encoding="utf-8")
        fresh.rename(self.path)

    def log(self) -> str:
        """Returns the log since the first start."""
        if self.has_started:
            processes.until_asleep(self.child.pid, "log")
        return self.log_path.read_text(encoding="utf-8", errors="replace") if self.log_path.exists() else ""

    def log_end(self) -> str:
        return self.log()[-4000:]

    # ---- its listeners and admin API

    def listeners(self) -> list[tuple[str, str]]:
        return [("outbound", self.outbound), ("inbound", self.inbound)]

    def get(self, path: str, seconds: float | None = None) -> Any:
        """Returns a document of the admin API; None if there is none."""
        status, text = self.host.ask(self.admin, path, timeout=seconds or self.answer_seconds)
        return json.loads(text) if status == 200 else None

    def cli(self, *arguments: object, given: str | None = None, seconds: float = 30) -> subprocess.CompletedProcess[str]:
        """Runs a command of the build under test against this sidecar. `given` is its input."""
        return self.host.run(outrigger_binary(), *arguments, "--admin", f"http://{self.admin}", input=given, timeout=seconds)

    def reload(self) -> tuple[int, str]:
        """Requests a reload; returns the status and the response."""
        return self.host.ask(self.admin, "/v1/reload", method="POST", headers={"X-Outrigger": "1"})

    def ready(self) -> bool:
        address = self.admin if self.metrics_address == "none" else self.metrics_address
        return self.host.ask(address, "/readyz", timeout=self.poll_seconds)[0] == 200

    def status(self) -> str:
        return self.host.ask(self.admin, "/v1/status")[1]

    def conditions(self) -> dict[str, Any]:
        """Returns the conditions that hold, by name; none if the sidecar does not respond."""
        return {one["name"]: one for one in (self.get("/v1/status") or {"conditions": []})["conditions"]}

    def condition(self, name: str) -> str | None:
        """Returns the text of a condition; None if it does not hold. The sidecar must respond."""
        return next((one["text"] for one in json.loads(self.status())["conditions"] if one["name"] == name), None)

    def metrics(self) -> str:
        return self.host.ask(self.metrics_address, "/metrics")[1]

    def metric(self, name: str) -> float | None:
        """Returns the sum over all label sets of a metric; None if there are none."""
        values = [float(line.split()[-1]) for line in self.metrics().splitlines() if line.startswith((f"{name} ", f"{name}{{"))]
        return sum(values) if values else None
