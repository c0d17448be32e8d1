"""The record of a request: what was sent, where it arrived, and what came back. Customers and applications write it, and
the invariants read it."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from email.message import Message

# Carries `Request.number`. No sidecar gives it a meaning.
NUMBER = "x-request-number"
# Shared routes set these. The first tells which configuration a request met; the second makes the application fail.
EDITION, HARM = "x-edition", "x-harm"


@dataclass
class Payment:
    """All requests for it have the same key and body. Other users and services may choose the same key."""

    service: str
    user: str
    key: str
    runs: list[str] = field(default_factory=list)
    # The payment of someone else that had this key first.
    twin: "Payment | None" = None

    def __str__(self) -> str:
        return f"payment {self.key} of {self.user} from {self.service}"


@dataclass(frozen=True)
class Arrival:
    node: str
    headers: Message


@dataclass(frozen=True)
class Response:
    """The status is 0 if there was no response."""

    status: int
    headers: Message
    body: bytes


@dataclass
class Request:
    caller: str
    user: str
    host: str
    path: str
    method: str = "GET"
    headers: dict[str, str] = field(default_factory=dict)
    payment: Payment | None = None
    is_denied: bool = False
    is_repetition: bool = False
    number: int = 0
    trace: str = ""
    arrivals: list[Arrival] = field(default_factory=list)
    response: Response | None = None

    def __str__(self) -> str:
        places = ", ".join(arrival.node for arrival in self.arrivals) or "nowhere"
        status = self.response.status if self.response else "open"
        return (f"request {self.number} ({self.method} {self.host}{self.path} {self.headers or ''} of {self.user} from "
                f"{self.caller}; arrived at {places}; {status})")

    @property
    def status(self) -> int | None:
        return self.response.status if self.response else None

    def met(self, header: str) -> str | None:
        """The value of a header at the application."""
        return self.arrivals[-1].headers[header] if self.arrivals else None


class Requests:
    """All requests of a run, by number. Each change of one is shown to `judge`."""

    def __init__(self, judge: Callable[[Request], None]) -> None:
        self.judge = judge
        self.lock = threading.Lock()
        self.all: list[Request] = []

    def add(self, request: Request) -> None:
        with self.lock:
            request.number = len(self.all)
            self.all.append(request)

    def arrive(self, node: str, headers: Message) -> None:
        request = self.all[int(headers[NUMBER])]
        request.arrivals.append(Arrival(node, headers))
        if request.payment is not None:
            request.payment.runs.append(f"request {request.number} at {node}")
        self.judge(request)

    def finish(self, request: Request, response: Response) -> None:
        request.response = response
        self.judge(request)

    def mark(self) -> int:
        """A position for `since`."""
        return len(self.all)

    def since(self, mark: int) -> list[Request]:
        """The requests that began after the mark, and have ended."""
        return [request for request in self.all[mark:] if request.response is not None]
