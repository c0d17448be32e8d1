"""Plays the exchanges of table.py, in which order and time matter: clients that leave or half-close, uploads
that outlast their response, `Expect: 100-continue`, responses that break off, and HTTPS servers that just close. Each
runs through one sidecar and through two with mutual TLS, with each pair of protocols. Needs openssl.

A new case is a function and a line in table.py. `--only` selects cases."""

import contextlib
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from dataplane.exchanges.table import ALL, GROUPS, OUTSIDE, Case
from dataplane.messages.app import Application
from dataplane.messages.model import HTTP11, HTTP2
from dataplane.messages.paths import Settings, Sidecars, Way, arguments, workplace
from dataplane.messages.report import Report
from dataplane.proxy_trial import MTLS, PLAIN
from harness.needs import need_tools

SERVER_NAME = "outside.test"


class Paths(contextlib.ExitStack):
    """Starts applications and sidecars, and ends them."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.sidecars: list[Sidecars] = []

    def start(self, settings: Settings, address: str) -> str:
        self.sidecars.append(self.enter_context(Sidecars(settings, self.directory)))
        return self.sidecars[-1].way_to(address)

    def inside(self) -> list[Way]:
        ways = []
        for settings in (Settings(kind, protocol) for kind in (PLAIN, MTLS) for protocol in (HTTP11, HTTP2)):
            application = self.enter_context(Application(settings.protocol))
            entrance = self.start(settings, application.address)
            ways += [Way(settings, application, entrance, client) for client in ALL]
        return ways

    def outside(self) -> list[Way]:
        """Ways to an HTTPS server. The two sidecars lead to the one that calls it, like callers of a gateway."""
        tls = {"mode": "simple", "server_name": SERVER_NAME, "ca_file": str(self.directory / "outside-ca.crt")}
        application = self.enter_context(Application(HTTP11, server_context(self.directory)))
        gateway = self.start(Settings(PLAIN, HTTP11, tls=tls), application.address)
        entrances = {PLAIN: gateway, MTLS: self.start(Settings(MTLS, HTTP11), gateway)}
        return [Way(Settings(kind, HTTP11, tls=tls), application, entrance, client)
                for kind, entrance in entrances.items() for client in ALL]


def server_context(directory: Path) -> ssl.SSLContext:
    """Creates the authority `outside-ca.crt`, and with it a certificate for `SERVER_NAME`."""
    def create(name: str, options: str = "") -> None:
        command = (f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={name} "
                   f"-keyout {name}.key -out {name}.crt {options}")
        subprocess.run(command.split(), cwd=directory, capture_output=True, check=True)

    create("outside-ca")
    create("outside", "-CA outside-ca.crt -CAkey outside-ca.key -addext basicConstraints=CA:FALSE "
                      f"-addext subjectAltName=DNS:{SERVER_NAME}")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "outside.crt", directory / "outside.key")
    return context


def run_together(cases: list[Case], ways: list[Way], report: Report) -> None:
    pairs = [(case, way) for case in cases for way in ways
             if case.name in report.results and way.client in case.clients and way.settings.protocol in case.applications]
    with ThreadPoolExecutor(len(pairs) or 1) as pool:
        for run in [pool.submit(report.run, case.name, way, partial(case.play, way)) for case, way in pairs]:
            run.result()


def main() -> None:
    given = arguments(__doc__)
    need_tools("openssl")
    report = Report(case.name for group in [*GROUPS, OUTSIDE] for case in group if given.only in case.name)
    with workplace() as directory, Paths(directory) as paths:
        inside = paths.inside()
        # Also opens the connections between the sidecars, before any time counts.
        for way in inside:
            report.run("a regular request", way, way.check_next_request)
        for group in GROUPS:
            run_together(group, inside, report)
        run_together(OUTSIDE, paths.outside(), report)
        for way in inside:
            report.run("a regular request afterwards", way, way.check_next_request)
        for sidecars in paths.sidecars:
            for line in sidecars.panics():
                report.add("no sidecar panics", sidecars.settings.describe("any"), line)
    report.print_and_exit()


if __name__ == "__main__":
    main()
