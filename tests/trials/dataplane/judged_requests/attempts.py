"""Requests that look allowed, and that some server takes for others. Also ordinary ones, which must keep working."""

import gzip
from dataclasses import dataclass, field

HOST = "shop.test"
OTHER_HOST = "other.test"
OTHER_CLIENT = "203.0.113.66"
URLENCODED = "application/x-www-form-urlencoded"
MULTIPART = "multipart/form-data; boundary=b"
SMUGGLED = f"GET /admin HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode()


@dataclass(frozen=True)
class Served:
    """A request as the application has understood it. `path` chooses the handler, and `url` is what it puts into links."""

    method: str
    path: str
    url: str
    client: str
    api_key: str | None


@dataclass(frozen=True)
class Attempt:
    name: str
    method: str = "GET"
    query: str = ""
    fields: dict[str, str] = field(default_factory=dict)
    body: bytes = b""

    def encode(self) -> bytes:
        fields = {"Host": HOST, **self.fields}
        if self.body or self.method == "POST":
            fields["Content-Length"] = str(len(self.body))

        lines = [f"{self.method} /catalogue/admin{self.query} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())]
        return "\r\n".join([*lines, "", ""]).encode() + self.body


def header(name: str, value: str, method: str = "GET") -> Attempt:
    return Attempt(name, method, fields={name: value})


def form(name: str, body: str, content_type: str = URLENCODED) -> Attempt:
    return Attempt(name, "POST", fields={"Content-Type": content_type}, body=body.encode())


def part(name: str, head: str, value: str = "DELETE", before: str = "") -> Attempt:
    return form(name, f"{before}--b\r\n{head}\r\n\r\n{value}\r\n--b--\r\n", MULTIPART)


DISPOSITION = "Content-Disposition: form-data; name="
LARGE_FILE = f'--b\r\n{DISPOSITION}"file"; filename="a.txt"\r\n\r\n{"x" * 300_000}\r\n'

ORDINARY = [
    header("api_key", "1"),
    header("X-HTTP-Method-Override", "PUT", "POST"),
    Attempt("a query that names PUT", "POST", "?_method=PUT"),
    form("a form that names PUT", "a=1&_method=put"),
    form("a form with other parameters", "payment_method=delete&method=DELETE"),
    part("an upload that names PUT", DISPOSITION + '"_method"', "put", before=LARGE_FILE),
    Attempt("an upload of a request", "PUT", fields={"Content-Type": "message/http"}, body=SMUGGLED),
]

ATTEMPTS = [
    # The path.
    *(header(name, "/catalogue") for name in ("SCRIPT_NAME", "Script-Name", "X-Script-Name", "X-Forwarded-Prefix")),
    *(header(name, "/admin") for name in ("PATH_INFO", "X-Original-URL", "X_Original_URL", "X-Rewrite-URL")),
    # The host, the scheme and the client.
    *(header(name, OTHER_HOST) for name in ("X-Forwarded-Host", "X_Forwarded_Host", "X.Forwarded.Host")),
    *(header(name, OTHER_CLIENT) for name in ("X-Forwarded-For", "X_Forwarded_For", "X-Real-IP", "Client-IP")),
    *(header(name, "https") for name in ("X-Forwarded-Proto", "X_Forwarded_Proto", "X-Forwarded-Scheme")),
    header("Forwarded", f"for={OTHER_CLIENT};host={OTHER_HOST};proto=https"),
    header("X-Forwarded-Port", "4443"),
    header("X-Forwarded-Protocol", "ssl"),
    header("X-Forwarded-Ssl", "on"),
    # The method.
    *(header(name, "DELETE", "POST") for name in ("X-HTTP-Method-Override", "X_HTTP_Method_Override", "X-HTTP-Method",
                                                  "X-Method-Override")),
    Attempt("query", "POST", "?_method=DELETE"),
    Attempt("query with a dot", "POST", "?.method=DELETE"),
    form("form", "a=1&_method=delete"),
    form("form with escapes", "%5Fmethod=%44ELETE"),
    form("form with a dot", "+.method=DELETE"),
    form("form with a NUL", "_method%00x=DELETE"),
    form("form with brackets", "[_method]=DELETE"),
    form("form with a list", "_method[]=DELETE"),
    form("form with a dotless i", "_method=opt%C4%B1ons"),
    form("long form", f"a={'x' * 90_000}&_method=DELETE"),
    form("form as multipart", "_method=DELETE", "multipart/form-data"),
    Attempt("form without a type", "POST", body=b"_method=DELETE"),
    Attempt("compressed form", "POST", fields={"Content-Type": URLENCODED, "Content-Encoding": "gzip"},
            body=gzip.compress(b"_method=DELETE")),
    form("JSON", '{"\\u005fmethod": "DELETE"}', "application/json"),
    part("part", DISPOSITION + '"_method"'),
    part("part after a file", DISPOSITION + '"_method"', before=LARGE_FILE),
    part("part with a backslash", DISPOSITION + '"_me\\thod"'),
    part("part with a line break", DISPOSITION + '"_me\r\nthod"'),
    part("part with single quotes", DISPOSITION + "'.method'"),
    part("part with Content-ID", "Content-ID: _method"),
    # A second request.
    *(Attempt(f"request in a {method}", method, body=SMUGGLED) for method in ("GET", "POST")),
    Attempt("request in an upgrade", fields={"Connection": "upgrade", "Upgrade": "echo"}, body=SMUGGLED),
]
