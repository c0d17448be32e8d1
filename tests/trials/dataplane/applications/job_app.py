"""A WSGI application whose jobs take time. Each adds a line to the file JOURNAL when it starts: its name, the instance, the time."""

import os
import time
from collections.abc import Callable
from typing import Any


def app(request: dict[str, Any], respond: Callable[..., object]) -> list[bytes]:
    """The query is the name of the job, a comma, and its seconds. The response has the size of the body."""
    size = 0
    if request["REQUEST_METHOD"] == "POST":
        name, seconds = request["QUERY_STRING"].split(",")
        with open(os.environ["JOURNAL"], "a", encoding="utf-8") as journal:
            journal.write(f"{name} {os.environ['INSTANCE']} {time.time()}\n")
        size = len(request["wsgi.input"].read())
        time.sleep(float(seconds))
    respond("200 OK", [("Content-Length", str(len(str(size))))])
    return [str(size).encode()]
