"""Requests that the trial `apps` sends to HTTP/1.1 applications: ordinary ones for all applications, and some that need special
support. Each has caused problems with some proxy."""

from dataplane.apps.http1 import Call, request

SMALL = b"name=value&text=%C3%BC"
EXPECTING = ("Expect: 100-continue", f"Content-Length: {len(SMALL)}")
LARGE = bytes(range(256)) * 4000
CHUNKED = "Transfer-Encoding: chunked"
H2C = ("Connection: Upgrade, HTTP2-Settings", "Upgrade: h2c", "HTTP2-Settings: AAMAAABkAAQBAAAAAAIAAAAA")
# Expected to arrive unchanged.
HOSTS = ("APP.Test", "app.test.", "app.test:80", "my_app_1:8080", "[::1]:8080", "xn--bcher-kva.test")
TARGETS = (
    "/a%2Fb", "/a//b", "/a;v=1", "/a;v=1/b", "/%7Euser", "/%7euser", "/a?", "/?", "/a?x=%2e%2e%2f&y=+", "/a?x=1?y=2",
    "/a?b[]=1&b[]=2", '/a?filter={"a":1}', "/a?x=a|b^c`d\\e", "/a?discount=50%", "/a?x=<b>", "/a?x=caf%C3%A9", "/a%20b",
    "/a:b@c!$&'()*+,=", "/a%252e", "/%E6%97%A5", "/a.b/..c/.d", "/a?/../b", "/gr\xc3\xbc\xc3\x9fe?q=\xc3\xbc",
    "/" + "long/" * 1000,
)


def chunks(body: bytes, size: int, *trailers: str) -> bytes:
    pieces = [body[start:start + size] for start in range(0, len(body), size)]
    return b"".join(b"%x\r\n%s\r\n" % (len(piece), piece) for piece in pieces) + \
        "\r\n".join(["0", *trailers, "", ""]).encode()


def plain(name: str, method: str = "GET", target: str = "/", *fields: str, body: bytes = b"") -> Call:
    return Call(name, request(method, target, *fields, body=body), (method,))


ORDINARY = [
    plain("GET"),
    plain("HEAD", "HEAD"),
    plain("not found", target="/is/not/there"),
    plain("POST of a form", "POST", "/form", "Content-Type: application/x-www-form-urlencoded", body=SMALL),
    plain("POST of 1 MB", "POST", "/upload", body=LARGE),
    plain("POST in chunks", "POST", "/upload", CHUNKED, body=chunks(LARGE, 65_000)),
    plain("POST of nothing", "POST", "/upload", "Content-Length: 0"),
    Call("POST that waits for 100 Continue", request("POST", "/upload", *EXPECTING), ("POST",), after_100=SMALL),
    *(plain(f"{method} with a body", method, "/thing", body=SMALL) for method in ("GET", "PUT", "PATCH", "DELETE")),
    plain("OPTIONS", "OPTIONS", "/", "Origin: http://other.test", "Access-Control-Request-Method: PUT"),
    plain("OPTIONS *", "OPTIONS", "*"),
    plain("an offer of HTTP/2", "GET", "/", *H2C),
    plain("an offer of HTTP/2 with a POST", "POST", "/upload", *H2C, body=SMALL),
    plain("a range", "GET", "/", "Range: bytes=2-9"),
    plain("a condition", "GET", "/", "If-None-Match: \"none\"", "If-Modified-Since: Thu, 01 Jan 1970 00:00:00 GMT"),
    plain("compression", "GET", "/", "Accept-Encoding: gzip, deflate, br"),
    plain("cookies of 20 kB", "GET", "/", "Cookie: " + "; ".join(f"c{number}={number:0190}" for number in range(100))),
    plain("names and values", "GET", "/", "X-Mixed-Case: 1", "x-lower: ü", "X-Twice: a", "X-Twice: b", "X-Empty:",
          "X_Under: 1", "Authorization: Basic YTpi", "Forwarded: for=192.0.2.1", "X-Request-Id: 4711", "TE: trailers",
          "Origin: null", "Referer: http://app.test/ä"),
    plain("a request ID with spaces", "GET", "/", "X-Request-Id: order 4711"),
    plain("two request IDs", "GET", "/", "X-Request-Id: a", "X-Request-Id: " + "b" * 200),
    plain("invalid trace headers", "GET", "/", "traceparent: junk", "tracestate: a=1", "b3: 0"),
    plain("credentials for a proxy", "GET", "/", "Proxy-Authorization: Basic YTpi"),
    plain("Expect without a body", "GET", "/", "Expect: 100-continue"),
    plain("two fields with cookies", "GET", "/", "Cookie: a=1", "Cookie: b=2"),
    plain("GET with a length of zero", "GET", "/", "Content-Length: 0"),
    plain("POST without a length", "POST", "/upload"),
    *(plain(method, method, "/thing", "Depth: 1") for method in ("PROPFIND", "REPORT", "PURGE", "QUERY", "X-OWN")),
    plain("Connection: close", "GET", "/", "Connection: close"),
    plain("Connection: keep-alive", "GET", "/", "Connection: keep-alive"),
    Call("HTTP/1.0", request(version="1.0")),
    Call("HTTP/1.0 without Host", request(version="1.0", host=None)),
    Call("HTTP/1.0 with keep-alive", request("GET", "/", "Connection: keep-alive", version="1.0")),
    Call("requests one after the other at once",
         request() + request("HEAD") + request("POST", "/form", body=SMALL) + request(), ("GET", "HEAD", "POST", "GET")),
    Call("absolute form", request(), through_proxy=request(target="http://app.test/")),
    Call("absolute form without a path", request(target="/?x=1"), through_proxy=request(target="http://app.test?x=1")),
    *(plain(f"the target {target[:30]}", target=target) for target in TARGETS),
    *(Call(f"the host {host}", request(host=host)) for host in HOSTS),
    plain("dot segments", target="/a/./b/../%2e/c"),
    Call("a script with nc", request(version="1.0", host=None), is_last_word=True),
    Call("a script with nc that sends a body", request("POST", "/form", body=SMALL), ("POST",), is_last_word=True),
]


def upgrade(protocol: str, connection: str = "Upgrade", method: str = "GET") -> Call:
    # The key of RFC 6455; only WebSocket applications use it.
    fields = (f"Connection: {connection}", f"Upgrade: {protocol}", "Sec-WebSocket-Version: 13",
              "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==")
    return Call(f"upgrade to {protocol} by {method}, {connection}", request(method, "/chat", *fields), (method,),
                in_tunnel=b"hello")


ODD_ANSWERS = (
    "chunked-twice", "length-twice", "no-length", "http10", "big-head", "many-fields", "latin1", "utf8", "empty-value",
    "spelling", "no-reason", "no-reason-nor-space", "own-reason", "own-status", "own-error", "lf", "early-hints",
    "processing", "trailers", "cookies", "redirect", "no-content", "not-modified", "compressed", "unauthorized",
    "advertised", "identity", "space-before-colon", "folded", "200-fields", "slow",
)
ODD = [
    *(plain(f"answer: {name}", target=f"/{name}") for name in ODD_ANSWERS),
    plain("trailers, asked for", "GET", "/trailers", "TE: trailers"),
    plain("an answer before the upload has ended", "POST", "/too-large", body=LARGE),
    Call("POST that waits for 100 Continue in vain", request("POST", "/too-large", *EXPECTING), ("POST",), after_100=SMALL),
    plain("trailers of a request", "POST", "/upload", CHUNKED, "Trailer: X-Sum", body=chunks(SMALL, 5, "X-Sum: 4711")),
    Call("a connection that is authenticated",
         request("GET", "/ntlm", "Authorization: NTLM alice") + request("GET", "/ntlm"), ("GET", "GET")),
    *(plain(f"somebody else's connection, {number}", target="/ntlm") for number in (1, 2, 3)),
    upgrade("websocket"),
    upgrade("websocket", connection="keep-alive, Upgrade"),
    upgrade("tcp", method="POST"),
    upgrade("SPDY/3.1"),
    upgrade("SPDY/3.1", method="POST"),
]

# Features of web frameworks.
FRAMEWORK = [
    Call("events", request(target="/events"), is_stream=True),
    plain("early hints", target="/early-hints"),
    plain("trailers", target="/trailers"),
    plain("trailers, asked for", "GET", "/trailers", "TE: trailers"),
]

# The order restores the files.
DAV = [
    plain("a listing", target="/files/"),
    plain("a directory without its slash", target="/files"),
    plain("a file of another language", target="/files/gr%C3%BC%C3%9Fe.txt"),
    plain("a large file", target="/files/large.bin"),
    plain("several ranges", "GET", "/files/large.bin", "Range: bytes=0-1,5-6"),
    plain("the end of a file", "GET", "/files/large.bin", "Range: bytes=-5"),
    plain("no such range", "GET", "/files/large.bin", "Range: bytes=99999999-"),
    plain("PROPFIND", "PROPFIND", "/files/large.bin", "Depth: 0"),
    plain("MKCOL", "MKCOL", "/new/"),
    plain("PUT", "PUT", "/new/a.txt", body=SMALL),
    plain("COPY", "COPY", "/new/a.txt", "Destination: http://app.test/new/b%20c.txt"),
    plain("MOVE", "MOVE", "/new/a.txt", "Destination: http://app.test/new/d.txt", "Overwrite: F"),
    plain("DELETE of what was moved", "DELETE", "/new/d.txt"),
    plain("DELETE of all", "DELETE", "/new/"),
    # nginx rejects DELETE with a body.
    plain("DELETE of what others left", "DELETE", "/thing"),
]
