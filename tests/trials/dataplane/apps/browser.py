"""Headless Chromium for the trial `apps`, controlled through the DevTools protocol over a pipe: opens the page of the ASGI
application over edge TLS, uploads a file and keeps a WebSocket open. Standard library only."""

import fcntl
import itertools
import json
import os
import signal
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Self

from dataplane.apps.clients import Notes, own_environment, run, tool
from dataplane.apps.mesh import Place
from dataplane.apps.servers import Application, uvicorn
from dataplane.proxy_trial import WITH_PARENT, ProxyTrial
from harness.processes import end

# Chromium cannot use its sandbox as root.
OPTIONS = ["--headless", "--remote-debugging-pipe", "--no-proxy-server", "--disable-gpu", "--disable-quic",
           "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync",
           "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.*, EXCLUDE localhost",
           *(["--no-sandbox"] if os.geteuid() == 0 else [])]
# Chromium needs descriptors 3 and 4; the pipes are first moved out of the way.
FIRST_FREE_DESCRIPTOR = 20
ANSWER_WITHIN_SECONDS = 30
# Longer than the idle timeout of some proxies.
SILENCE_MILLISECONDS = 3000


class Browser:
    """A browser with one page. Use as a context manager."""

    def __init__(self, directory: str) -> None:
        """`directory` must be empty and unused."""
        self.numbers = itertools.count(1)
        self.session: str | None = None
        its_input, commands = os.pipe()
        events, its_output = os.pipe()
        held = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, FIRST_FREE_DESCRIPTOR) for descriptor in (its_input, its_output)]
        start = f'exec "$@" 3<&{held[0]} 4>&{held[1]}'
        command = [*WITH_PARENT, "bash", "-c", start, "bash", tool("chromium"), *OPTIONS,
                   f"--user-data-dir={directory}"]
        self.child = subprocess.Popen(command, pass_fds=held, env=own_environment(), stderr=subprocess.DEVNULL)
        for descriptor in (its_input, its_output, *held):
            os.close(descriptor)
        self.commands = os.fdopen(commands, "wb", buffering=0)
        self.events = os.fdopen(events, "rb")

    def __enter__(self) -> Self:
        target = self.ask("Target.createTarget", url="about:blank")["targetId"]
        self.session = self.ask("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]
        # The edge certificate is self-signed.
        self.ask("Security.setIgnoreCertificateErrors", ignore=True)
        return self

    def __exit__(self, *_: object) -> None:
        end(self.child, signal.SIGTERM)
        self.commands.close()
        self.events.close()

    def ask(self, method: str, **parameters: Any) -> dict[str, Any]:
        """Sends a protocol command and returns its response; skips events before it."""
        number = next(self.numbers)
        command = {"id": number, "method": method, "params": parameters}
        if self.session:
            command["sessionId"] = self.session
        self.commands.write(json.dumps(command).encode() + b"\0")
        while True:
            answer = json.loads(self.message())
            if answer.get("id") == number:
                if "error" in answer:
                    raise RuntimeError(f"Chromium rejected {method}: {answer['error']}")
                return answer["result"]

    def message(self) -> bytes:
        message = bytearray()
        while (letter := self.events.read(1)) != b"\0":
            if not letter:
                raise RuntimeError("Chromium has exited")
            message += letter
        return bytes(message)

    def open(self, url: str) -> None:
        if failure := self.ask("Page.navigate", url=url).get("errorText"):
            raise RuntimeError(f"Chromium cannot open {url}: {failure}")
        deadline = time.monotonic() + ANSWER_WITHIN_SECONDS
        while self.value("document.readyState") != "complete":
            if time.monotonic() > deadline:
                raise RuntimeError(f"Chromium did not finish loading {url}")
            time.sleep(0.05)

    def value(self, expression: str) -> Any:
        """Returns the value of a JavaScript expression, once it has one."""
        answer = self.ask("Runtime.evaluate", expression=expression, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in answer:
            return [f"broken off: {answer['result'].get('description')}"]
        return answer["result"].get("value")

    def choose_file(self, selector: str, path: Path) -> None:
        root = self.ask("DOM.getDocument")["root"]["nodeId"]
        node = self.ask("DOM.querySelector", nodeId=root, selector=selector)["nodeId"]
        self.ask("DOM.setFileInputFiles", nodeId=node, files=[str(path)])


def browse(place: Place) -> Notes:
    with (tempfile.TemporaryDirectory(prefix="outrigger-", ignore_cleanup_errors=True) as directory,
          Browser(f"{directory}/profile") as browser):
        browser.open(f"{'https' if place.is_proxy else 'http'}://{place.entrance}/page")
        notes = {"a page": [f"body: {browser.value('document.title')}"]}
        upload = Path(directory) / "grüße.bin"
        upload.write_bytes(bytes(range(256)) * 8000)
        browser.choose_file("#file", upload)
        notes["an upload of 2 MB"] = browser.value("upload()")
        notes["a request of a script"] = browser.value("ask()")
        notes["a WebSocket"] = browser.value("chat(0)")
        notes["a second WebSocket, silent for a while"] = browser.value(f"chat({SILENCE_MILLISECONDS})")
        return notes


def edge(trial: ProxyTrial) -> dict[str, Any]:
    """Edge TLS with a self-signed certificate."""
    key, certificate = trial.directory / "edge.key", trial.directory / "edge.crt"
    made = run([tool("openssl"), "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj",
                "/CN=app.test", "-addext", "subjectAltName=IP:127.0.0.1", "-keyout", str(key), "-out", str(certificate)])
    if made:
        raise RuntimeError(made.decode(errors="replace"))
    return {"certificates": [{"cert_file": str(certificate), "key_file": str(key)}]}


BROWSERS = [Application("Chromium", uvicorn, (browse,), edge=edge)]
