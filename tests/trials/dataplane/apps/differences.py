"""Finds the differences between direct calls and calls through the mesh, and explains the intended ones.
docs/reference/applications.md describes all that users can notice."""

import collections
import re
from collections.abc import Iterator
from dataclasses import dataclass

# Differs only by the time of the call.
NOW = re.compile(r"^(field: date: ).*", re.IGNORECASE)


@dataclass(frozen=True)
class Expected:
    """Lines with `-` only occur directly, those with `+` only through the mesh; `pattern` must match the whole line.
    Applies to calls whose name matches `calls`. The reason is quoted from docs/reference/applications.md."""
    reason: str
    pattern: re.Pattern[str]
    calls: re.Pattern[str]


def expected(reason: str, pattern: str, calls: str = ".*") -> Expected:
    return Expected(reason, re.compile(pattern, re.IGNORECASE), re.compile(calls))


BROKEN_OFF = "broken off: "
BREAKS_OFF = "the application itself breaks off"
REWORDED = "the reason of the status is another one"
HOP_BY_HOP = "connection|keep-alive|proxy-connection|transfer-encoding|upgrade|http2-settings|te"
EXPECTED = [
    expected("connection-specific fields are not forwarded", rf"[-+] (field:|body: seen) ({HOP_BY_HOP}): .*"),
    expected("connection-specific fields are not forwarded", rf"spelled differently: (seen )?({HOP_BY_HOP})"),
    expected("each connection has its own HTTP version", r"[-+] version: HTTP/\d(\.\d)?"),
    expected("each connection has its own HTTP version", r"[-+] body: seen HTTP/\d(\.\d)?"),
    expected("`Upgrade: h2c` is not forwarded", "the application changes to HTTP/2"),
    expected("requests get an `x-request-id`", r"\+ body: seen x-request-id: .*"),
    expected("failed responses get an `x-request-id`", r"\+ (field|trailer): x-request-id: .*"),
    expected("requests say who the caller is", r"\+ body: seen (x-outrigger-source|x-forwarded-client-cert): .*"),
    expected("HTTP/1.0 requests without `Host` get one", r"- body: seen host: |\+ body: seen host: app",
             "HTTP/1.0 without Host|a script with nc"),
    expected("requests without a body may get `Content-Length: 0`", r"\+ body: seen content-length: 0"),
    expected("`Proxy-Authorization` is not forwarded", r"- body: seen proxy-authorization: .*"),
    expected("`Expect` is dropped from a request without a body", r"- (interim: .* 100 Continue|body: seen expect: .*)",
             "Expect without a body"),
    expected("several `Cookie` fields are joined", r"[-+] body: seen cookie: .*", "two fields with cookies"),
    expected("responses get a `Date`", r"\+ (field|field of 101|trailer): date: .*"),
    expected("gRPC deadlines may be reported by a sidecar",
             r"[-+] status: \S+ deadline.*|\+ trailer: (proxy-status|x-outrigger-(flag|listener)|x-request-id): .*",
             "grpcio: a deadline"),
    expected("header names are spelled like `Content-Type`", r"spelled differently: .*"),
    expected("`Expect: 100-continue` may be answered by a sidecar",
             r"\+ interim: HTTP/1.1 100 Continue|- interim field: content-length: 0"),
    expected("invalid characters in request targets are percent-encoded", ".*",
             r"the target /(a\?filter=\{\"a|a\?x=<b>|gr[^%]*$).*"),
    expected("reason phrases get lost between sidecars", REWORDED),
    expected("obsolete forms of header fields are rewritten", r"[-+] field: .*", "answer: (space-before-colon|folded)"),
    expected("NTLM and Negotiate fail between sidecars with mutual TLS", ".*", "a connection that is authenticated"),
    expected("applications behind edge TLS see `https` and `X-Forwarded-*`",
             r"[-+] body: seen (GET \S+ https?|referer: .*|priority: .*|x-forwarded-(for|host|proto): .*)",
             "a request of a script"),
    # These close the connection after a response, or do not support HTTP/1. Clients of a sidecar do not notice.
    expected(BREAKS_OFF, BREAKS_OFF, "requests one after the other at once|curl with http_proxy"),
]
CHANGES_TO_HTTP2 = "field of 101: Upgrade: h2c"
# Content of responses from the sidecar itself.
OWN_ANSWER = "field: proxy-status: "


@dataclass(frozen=True)
class Difference:
    call: str
    line: str

    def reason(self) -> str | None:
        """Returns the reason of an intended difference."""
        return next((known.reason for known in EXPECTED
                     if known.pattern.fullmatch(self.line) and known.calls.fullmatch(self.call)), None)


def differences(call: str, direct: list[str], through_mesh: list[str]) -> list[Difference]:
    """Returns the lines that only one of them has. If the sidecar replied instead of the application, that is the only
    difference. Aborted responses of the application cannot be compared."""
    if any(line.startswith(BROKEN_OFF) for line in direct):
        return [Difference(call, BREAKS_OFF)]
    if broken := next((line for line in through_mesh if line.startswith(BROKEN_OFF)), None):
        return [Difference(call, f"{broken}, only through the mesh")]
    if CHANGES_TO_HTTP2 in direct and "status: 200 OK" in through_mesh:
        return [Difference(call, "the application changes to HTTP/2")]
    before, after = (collections.Counter(NOW.sub(r"\1now", line) for line in lines) for lines in (direct, through_mesh))
    gone, new = before - after, after - before
    if own := next((line for line in new if line.lower().startswith(OWN_ANSWER)), None):
        return [Difference(call, f"answered by a sidecar: {own[len(OWN_ANSWER):]}")]
    lines = [*respelled(gone, new), *reworded(gone, new)]
    lines += [f"- {line}" for line in gone.elements()] + [f"+ {line}" for line in new.elements()]
    return [Difference(call, line) for line in lines]


def respelled(gone: collections.Counter[str], new: collections.Counter[str]) -> Iterator[str]:
    """Removes lines that only differ in the case of letters."""
    for line in list(gone.elements()):
        if other := next((other for other in new if other.lower() == line.lower()), None):
            gone -= collections.Counter([line])
            new -= collections.Counter([other])
            yield f"spelled differently: {line.partition(': ')[2].partition(': ')[0]}"


def reworded(gone: collections.Counter[str], new: collections.Counter[str]) -> Iterator[str]:
    """Removes the status if only its reason phrase differs."""
    codes = [{line.split(" ")[1]: line for line in lines if line.startswith("status: ")} for lines in (gone, new)]
    for code in codes[0].keys() & codes[1].keys():
        del gone[codes[0][code]], new[codes[1][code]]
        yield REWORDED
