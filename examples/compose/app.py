"""Two applications that know nothing of the mesh: `shop` answers, and `web` calls it."""

import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

IS_SHOP = sys.argv[1] == "shop"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        try:
            # The variable http_proxy leads the call to the sidecar.
            body = b"hello from shop\n" if IS_SHOP else b"web got: " + urlopen("http://shop/", timeout=5).read()
        except OSError as error:
            self.send_error(502, explain=str(error))
            return
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


# On loopback, only its sidecar reaches the shop.
ThreadingHTTPServer(("127.0.0.1" if IS_SHOP else "", 8080), Handler).serve_forever()
