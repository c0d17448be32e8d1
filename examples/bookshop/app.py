"""The two applications of the bookshop: `app.py page PORT` shows what `app.py v1 PORT` and its later versions answer."""

import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.error import HTTPError
from urllib.request import Request, urlopen

NAME, PORT = sys.argv[1], int(sys.argv[2])
PASSED_ON = ("end-user", "traceparent", "tracestate", "x-request-id")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = f"{self.page() if NAME == 'page' else self.reviews()}\n".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def page(self) -> str:
        headers = {name: self.headers[name] for name in PASSED_ON if name in self.headers}
        try:
            # The variable http_proxy leads the call to the sidecar.
            with urlopen(Request("http://reviews/", headers=headers), timeout=30) as response:
                return response.read().decode().strip()
        except HTTPError as error:
            return f"no reviews: {error.code}"

    def reviews(self) -> str:
        if NAME == "v3":
            time.sleep(0.5)
        return f"reviews {NAME}"


ThreadingHTTPServer(("127.0.0.1", PORT), Handler).serve_forever()
