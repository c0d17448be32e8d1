"""Sends the odd and the ambiguous messages of table.py directly, through one sidecar and through two with mutual
TLS, with each pair of protocols that can express them. A harmless message arrives with the same meaning. An ambiguous one
gets a clear error and is not retried. The next request on the same connections works.

The direct path checks the table itself: its receiver reads the harmless messages, and none of the ambiguous ones. All
paths run at the same time. On each, one case follows the other, so that the next request meets what the case left behind.

A new case is a line in table.py. `--only` selects cases."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from dataplane.messages.app import Application, Exchange
from dataplane.messages.http1 import Http1
from dataplane.messages.meaning import check_form, check_meaning
from dataplane.messages.model import HTTP10, HTTP11, HTTP2, Broken, Malformed, Message, StreamReset, Unreadable, require
from dataplane.messages.paths import Responder, Settings, Sidecars, Way, arguments, explain, summary, workplace
from dataplane.messages.report import Report
from dataplane.messages.table import GET, SPELLINGS, TABLE, TUNNELS, Case, Outcome
from dataplane.proxy_trial import DIRECT, MTLS, PLAIN

PATHS = [
    *((Settings(kind, protocol), TABLE) for kind in (DIRECT, PLAIN, MTLS) for protocol in (HTTP11, HTTP2)),
    *((Settings(PLAIN, HTTP11, header_case=header_case), SPELLINGS) for header_case in ("lower", "preserve")),
    *((Settings(kind, HTTP11, is_tunnel=True), TUNNELS) for kind in (PLAIN, MTLS)),
]
# For each case with `Outcome.EITHER`, the paths on which it arrived, and those on which it was refused.
Choices = dict[str, dict[Outcome, list[str]]]


def play(case: Case, way: Way, choices: Choices) -> None:
    application = way.application
    application.strays.clear()
    exchange = application.expect(Responder(case.response))
    with way.connect() as client:
        stream = client.open(exchange.name)
        stream.send(case.request)
        got: Message | Unreadable
        try:
            got = stream.read()
        except Unreadable as error:
            got = error
        if way.settings.kind == DIRECT:
            check_direct(case, way, exchange, got)
            return
        outcome = case.outcome
        if outcome is Outcome.EITHER:
            outcome = Outcome.ARRIVES if isinstance(got, Message) and got.start == "200" else Outcome.REFUSED
            choices[case.name].setdefault(outcome, []).append(str(way))
        if outcome is Outcome.ARRIVES:
            check_arrival(case, way, exchange, got)
        else:
            check_error(case, way, got)
        # Odd fields and targets leave nothing behind on a connection.
        if outcome is not Outcome.ARRIVES or case.is_about_framing or case.request.means.values("transfer-encoding"):
            way.check_next_request(client)
    # Last, so that a retry or a forwarded request has had time to arrive.
    require(not application.strays, f"the application gets {application.strays}")
    require(len(exchange.calls) <= 1, f"the request is sent {len(exchange.calls)} times")
    if case.is_response:
        require(exchange.calls, "the request does not reach the application")
    elif outcome is not Outcome.ARRIVES and exchange.calls:
        require(outcome is Outcome.BREAKS, "the head reaches the application")
        with contextlib.suppress(Broken):
            require(False, f"the application gets a complete request with {exchange.result().body!r}")


def check_direct(case: Case, way: Way, exchange: Exchange[Message], got: Message | Unreadable) -> None:
    if case.outcome in (Outcome.ARRIVES, Outcome.EITHER):
        check_arrival(case, way, exchange, got)
    else:
        require(isinstance(got, Unreadable), "it has one clear reading, so the table is wrong")


def check_arrival(case: Case, way: Way, exchange: Exchange[Message], got: Message | Unreadable) -> None:
    if isinstance(got, Unreadable):
        raise got
    method, protocol = case.request.means.start.split()[0], way.settings.protocol
    check_meaning(case.response.means, got, way.client, method)
    check_meaning(case.request.means, exchange.result(), protocol, method)
    if way.settings.kind != DIRECT:
        check_form(case.response.means, got, way.settings, protocol, way.client)
        check_form(case.request.means, exchange.result(), way.settings, way.client, protocol)


def check_error(case: Case, way: Way, got: Message | Unreadable) -> None:
    if isinstance(got, Message):
        require(got.values("proxy-status"), f"the client gets a complete {summary(got)}")
        statuses = ("502",) if case.is_response else ("400", "501")
        require(got.start in statuses, f"the client gets {summary(got)} instead of {' or '.join(statuses)}")
    elif isinstance(got, Malformed):
        require(False, f"it is passed on: {got}")
    elif way.client == HTTP2:
        # A client may lose its connection for its own fault, but not for that of the application.
        is_clear = isinstance(got, StreamReset) and not (case.is_response and "GOAWAY" in str(got))
        require(is_clear, f"neither a status nor a reset of the stream: {explain(got)}")
    else:
        require(case.is_response and case.outcome is Outcome.BREAKS, f"no status: {explain(got)}")


def play_tunnel(case: Case, way: Way) -> None:
    exchange = way.application.expect(Responder(case.response))
    with way.connect() as client:
        assert isinstance(client, Http1)
        client.open(exchange.name).send(case.request)
        head = client.read_head()
        require(head.start == "200", f"the client gets {summary(head)}")
        client.send(GET)
        check_meaning(case.response.means, client.read(), way.client, "GET")


def run_path(settings: Settings, cases: list[Case], directory: Path, report: Report,
             choices: Choices) -> None:
    clients = [settings.protocol] if settings.kind == DIRECT else [HTTP11, HTTP2, HTTP10]
    with Application(settings.protocol) as application, Sidecars(settings, directory) as sidecars:
        entrance = sidecars.way_to(application.address)
        for case in cases:
            for client in clients:
                if case.applies_to(client, settings.protocol):
                    way = Way(settings, application, entrance, client)
                    report.run(case.name, way,
                               partial(play_tunnel, case, way) if settings.is_tunnel else partial(play, case, way, choices))
        for line in sidecars.panics():
            report.add("no sidecar panics", settings.describe("any"), line)


def main() -> None:
    given = arguments(__doc__)
    chosen = [case for case in TABLE + TUNNELS if given.only in case.name]
    report = Report(case.name for case in chosen)
    choices: Choices = {case.name: {} for case in chosen}
    with workplace() as directory, ThreadPoolExecutor(len(PATHS)) as pool:
        runs = [pool.submit(run_path, settings, cases, directory, report, choices)
                for settings, all_cases in PATHS if (cases := [case for case in all_cases if given.only in case.name])]
        for run in runs:
            run.result()
    for name, paths in choices.items():
        if len(paths) > 1:
            report.add(name, min(paths[Outcome.ARRIVES]), f"it arrives, but not by {min(paths[Outcome.REFUSED])}")
    report.print_and_exit()


if __name__ == "__main__":
    main()
