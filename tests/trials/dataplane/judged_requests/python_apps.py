"""The applications for gunicorn and uvicorn. As a program, it serves the port in its argument with `http.server`."""

import json
import os
import sys
from collections.abc import Awaitable, Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from werkzeug import Request, Response
from werkzeug.middleware.proxy_fix import ProxyFix

Message = dict[str, Any]


def note(method: str, path: str, url: str, client: str | None, api_key: str | None) -> None:
    line = json.dumps({"method": method, "path": path, "url": url, "client": client, "api_key": api_key})
    with open(os.environ["JOURNAL"], "a", encoding="utf-8") as journal:
        journal.write(line + "\n")


@Request.application
def werkzeug_app(request: Request) -> Response:
    request.get_data()
    note(request.method, request.path, request.base_url, request.remote_addr, request.headers.get("api_key"))
    return Response("served")


wsgi = ProxyFix(werkzeug_app, x_host=1, x_port=1, x_prefix=1)


async def asgi(scope: Message, receive: Callable[[], Awaitable[Message]], send: Callable[[Message], Awaitable[None]]) -> None:
    while (await receive()).get("more_body"):
        pass

    fields = {name.decode(): value.decode() for name, value in scope["headers"]}
    url = f"{scope['scheme']}://{fields['host']}{scope['root_path']}{scope['path']}"
    note(scope["method"], scope["path"], url, scope["client"][0], fields.get("api_key"))

    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"served"})


class Careless(BaseHTTPRequestHandler):
    """Keeps its connections open, and reads no body that could be a request."""

    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        if "Content-Type" in self.headers:
            self.rfile.read(int(self.headers["Content-Length"]))

        path = self.path.partition("?")[0]
        note(self.command, path, f"http://{self.headers['Host']}{path}", self.client_address[0], self.headers["api_key"])
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.end_headers()

    do_POST = do_PUT = do_GET


if __name__ == "__main__":
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Careless).serve_forever()
