"""wrk and h2load through both listeners; no request may fail."""

from harness.checks import check
from harness.load import h2load, wrk
from harness.needs import need_tools
from harness.programs import echo_app
from harness.sidecar import Sidecar, base_config

# On a busy machine no request may end within the first duration. A failed one ends the trial at once.
DURATIONS = (1, 10, 60)


def completes(generator, url, *arguments):
    return any(generator(url, seconds, *arguments) > 0 for seconds in DURATIONS)


def main():
    need_tools("wrk", "h2load")
    with echo_app() as app, Sidecar(base_config(app)) as sidecar:
        for listener, address in sidecar.listeners():
            url = f"http://{address}/"
            check(completes(wrk, url), f"{listener}: wrk, 64 keep-alive connections")
            check(completes(wrk, url + "bytes/65536"), f"{listener}: wrk, responses of 64 KiB")
            check(completes(wrk, url, "Connection: close"), f"{listener}: wrk, a connection per request")
            check(completes(h2load, url), f"{listener}: h2load, 16 connections x 16 streams")
        check(sidecar.metric("outrigger_http_requests_total") > 0, "the metrics count the requests")


if __name__ == "__main__":
    main()
