"""The load of a cell. Each request starts at its planned time, however many others still wait, so a proxy cannot lower its
number of failures by holding up the clients."""

import asyncio
import random
from dataclasses import dataclass

from dataplane.http2 import PREFACE
from dataplane.troubles.callers import OK, Answer, read_answer
from dataplane.troubles.grpc_streams import CALL, DecodingConnection
from dataplane.troubles.matrix.cells import COUNTED_SECONDS, GRACE_SECONDS, HEALTHY_SECONDS, PATIENCE_SECONDS, Traffic
from dataplane.troubles.matrix.instance import END, EVENT_SECONDS, EVENTS, GRPC_OK, SHORT_BODY

REQUESTS_PER_SECOND, STREAMS_PER_SECOND = 40, 20
SESSIONS = REQUESTS_PER_SECOND * HEALTHY_SECONDS
POLL_SHARE, REPORT_SHARE = 0.1, 0.2
POLL_SECONDS = (2, 5)
# It is the first request, and ends shortly before requests count.
ONE_POLL_SECONDS = HEALTHY_SECONDS + GRACE_SECONDS - 1


@dataclass(frozen=True)
class Request:
    number: int
    # Seconds after the sickness begins; negative before.
    at: float
    path: str
    # How long a healthy instance needs.
    seconds: float = 0


@dataclass
class Outcome:
    request: Request
    # The time of the event loop at the start, and how many seconds that is behind the plan.
    started: float
    lag: float
    verdict: str = ""
    # The instance that has responded, and the one to which the session belonged at the start.
    instance: int | None = None
    home: int | None = None
    # Whether the sick instance has got it, or has made the proxy wait or try again.
    has_met_sick: bool = False


def plan(traffic: Traffic, seed: int) -> list[Request]:
    """Each request starts at a random moment of its own interval. So all seeds give the same number of requests."""
    chance = random.Random(f"{seed} {traffic}")
    rate = STREAMS_PER_SECOND if traffic == Traffic.STREAMS else REQUESTS_PER_SECOND
    requests = []
    for number in range(rate * (HEALTHY_SECONDS + GRACE_SECONDS + COUNTED_SECONDS)):
        at = (number + chance.random()) / rate - HEALTHY_SECONDS
        if traffic == Traffic.STREAMS:
            requests.append(Request(number, at, "/events", EVENT_SECONDS * (len(EVENTS) - 1)))
        elif traffic == Traffic.ONE_POLL and number == 0:
            requests.append(Request(number, at, f"/poll/{ONE_POLL_SECONDS}", ONE_POLL_SECONDS))
        elif traffic == Traffic.POLLS and chance.random() < POLL_SHARE:
            seconds = round(chance.uniform(*POLL_SECONDS), 2)
            requests.append(Request(number, at, f"/poll/{seconds}", seconds))
        else:
            requests.append(Request(number, at, "/report" if chance.random() < REPORT_SHARE else "/"))
    return requests


class Clients:
    """The clients of one proxy. They reuse their connections, and never repeat a request."""

    def __init__(self, port: int, traffic: Traffic) -> None:
        self.port = port
        self.traffic = traffic
        self.idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []
        self.channel: DecodingConnection | None = None
        self.cookies: dict[int, str] = {}
        self.homes: dict[int, int | None] = {}

    async def run(self, requests: list[Request], sick_at: float) -> list[Outcome]:
        loop = asyncio.get_running_loop()
        tasks = []
        for request in requests:
            await asyncio.sleep(sick_at + request.at - loop.time())
            tasks.append(asyncio.create_task(self.send(Outcome(request, loop.time(), loop.time() - sick_at - request.at))))
        return await asyncio.gather(*tasks)

    async def send(self, outcome: Outcome) -> Outcome:
        try:
            async with asyncio.timeout(outcome.request.seconds + PATIENCE_SECONDS):
                outcome.verdict = await (self.call(outcome) if self.traffic == Traffic.GRPC else self.get(outcome))
        except TimeoutError:
            outcome.verdict = "no end in time"
        except (OSError, asyncio.IncompleteReadError):
            outcome.verdict = "broken off"
        return outcome

    async def get(self, outcome: Outcome) -> str:
        request, answer = outcome.request, Answer()
        session = request.number % SESSIONS
        outcome.home = self.homes.get(session)
        cookie = f"cookie: {self.cookies[session]}\r\n" if session in self.cookies else ""
        reader, writer = await self.connection()
        try:
            writer.write(f"GET {request.path} HTTP/1.1\r\nhost: app.test\r\nx-id: {request.number}\r\n{cookie}\r\n".encode())
            await read_answer(reader, answer)
            if "transfer-encoding" in answer.fields:
                await reader.readuntil(b"\r\n")
        except BaseException:
            writer.close()
            raise
        finally:
            # A browser also keeps the cookie of a response that breaks off.
            self.note_head(outcome, session, answer.fields)
        if answer.fields.get("connection") == "close":
            writer.close()
        else:
            self.idle.append((reader, writer))
        if answer.verdict() == OK and answer.body != b"".join(EVENTS if request.path == "/events" else SHORT_BODY):
            return "wrong body"
        return answer.verdict()

    async def connection(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        while self.idle:
            reader, writer = self.idle.pop()
            if not reader.at_eof() and not writer.is_closing():
                return reader, writer
            writer.close()
        return await asyncio.open_connection("127.0.0.1", self.port)

    def note_head(self, outcome: Outcome, session: int, fields: dict[str, str]) -> None:
        outcome.instance = int(fields["x-app"]) if "x-app" in fields else None
        if self.traffic != Traffic.STICKY:
            return
        if "set-cookie" in fields:
            self.cookies[session] = fields["set-cookie"].partition(";")[0]
        # A session without a cookie has a home too; otherwise a proxy that sets none would never move a session.
        if "set-cookie" in fields or outcome.home is None:
            self.homes[session] = outcome.instance

    async def call(self, outcome: Outcome) -> str:
        if self.channel is None or self.channel.failure:
            reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
            writer.write(PREFACE)
            self.channel = DecodingConnection(reader, writer)
        channel = self.channel
        stream = await channel.open({**CALL, "x-id": str(outcome.request.number), "grpc-timeout": f"{PATIENCE_SECONDS}S"})
        messages = []
        try:
            await stream.send(b"news", is_last=True)
            while (message := await stream.receive()) is not None:
                messages.append(message)
        except asyncio.CancelledError:
            stream.reset()
            raise
        fields = channel.fields.pop(stream.number, {})
        outcome.instance = int(fields["x-app"]) if "x-app" in fields else None
        if fields.get("grpc-status") != GRPC_OK:
            return f"gRPC status {fields['grpc-status']}" if "grpc-status" in fields else f"{fields.get(':status')} by the proxy"
        return OK if messages == [END] else "wrong body"
