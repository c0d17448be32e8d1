"""The steady load of a long run. A new kind of request is a row of `STREAMS`."""

import contextlib
import functools
import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from harness.network_mesh import ADMIN, OUTBOUND
from harness.sidecar import CHANGE
from random_operations.life.certificates import Answer
from random_operations.life.machine import Machine
from random_operations.life.promises import Promise
from random_operations.life.status import repeating
from random_operations.life.world import SERVER_SERVICE, SERVERS, World

CALLER_SERVICE, CALLEE_SERVICE = "front", "back"
# Each round is a new run of h2load.
ROUND_SECONDS = 5
HANDSHAKE_PAUSE_SECONDS = 0.2
WRITES_PER_SECOND = 10
# In seconds. Writes fill the caches of a server, which remembers each for 15 minutes. A shorter run would see only that rise.
SHORTEST_RUN_WITH_WRITES = 3600
# The file of the store, and with it the cache of its pages, grows with each of the first compactions of the log.
FIRST_COMPACTIONS, WRITES_PER_COMPACTION = 4, 5000
# A sidecar remembers up to so many failed, slow and retried requests. Otherwise the faults would fill that list during the run.
REMEMBERED_REQUESTS = 4000
HANDSHAKES, WRITES = "new mTLS connections", "writes to the store"
# Of the traffic that meets faults, so much must succeed for the run to count as loaded.
LEAST_SUCCESS = 0.9


@dataclass(frozen=True)
class Stream:
    name: str
    service: str
    path: str
    per_second: int
    # None for a new connection with each request.
    connections: int | None
    options: tuple[str, ...] = ()

    def pace(self) -> list[str]:
        if self.connections is None:
            return [f"--clients={self.per_second * ROUND_SECONDS}", f"--rate={self.per_second}"]
        return [f"--clients={self.connections}", f"--rps={self.per_second / self.connections}"]


STREAMS = (
    Stream("HTTP/1.1", CALLEE_SERVICE, "/api/orders", 60, 4, ("--h1",)),
    Stream("HTTP/2", CALLEE_SERVICE, "/", 120, 4, ("--max-concurrent-streams=8",)),
    Stream("a connection for each request", CALLEE_SERVICE, "/", 20, None, ("--h1",)),
    Stream("to instances that come and go", SERVER_SERVICE, "/", 40, 4, ("--max-concurrent-streams=8",)),
)


class Traffic:
    def __init__(self, world: World, caller: Machine, callee: Machine) -> None:
        self.world = world
        self.caller = caller
        self.callee = callee
        self.sent: Counter[str] = Counter()
        self.served: Counter[str] = Counter()
        self.write_body = world.directory / "write.json"
        self.write_body.write_text(json.dumps({"key": f"{CALLER_SERVICE}/load", "value": "x" * 100}), encoding="utf-8")

    def fill_log(self) -> None:
        """Brings the log of the store to the size that it has in an old mesh."""
        for _ in range(FIRST_COMPACTIONS):
            served, output = self.h2load(WRITES_PER_COMPACTION, "--clients=16", *self.write_arguments())
            self.world.journal.verify(Promise.LOADED, served >= WRITES_PER_COMPACTION * LEAST_SUCCESS, output)

    def fill_remembered_requests(self) -> None:
        """Brings the lists of failed and slow requests to the size that they have in an old mesh."""
        for service, instances in ((CALLEE_SERVICE, 1), (SERVER_SERVICE, SERVERS)):
            requests = REMEMBERED_REQUESTS * instances
            _, output = self.h2load(requests, "--clients=4", f"--header=:authority: {service}", f"http://{OUTBOUND}/status/404")
            self.world.journal.verify(Promise.LOADED, f" {requests} 4xx" in output, output)

    @contextlib.contextmanager
    def flowing(self, seconds: float) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for stream in STREAMS:
                stack.enter_context(repeating(self.world, functools.partial(self.call, stream), pause=0))
            if seconds >= SHORTEST_RUN_WITH_WRITES:
                stack.enter_context(repeating(self.world, self.write, pause=0))
            stack.enter_context(repeating(self.world, self.shake_hands, HANDSHAKE_PAUSE_SECONDS))
            yield

    def tell(self, seconds: float) -> None:
        for name, sent in sorted(self.sent.items()):
            print(f"{name}: {sent} requests, {sent / seconds:.0f} a second, {sent - self.served[name]} failed")

    def judge(self) -> None:
        """Only at the end, so that one failed request does not cost the figures of an hour."""
        undisturbed = [stream.name for stream in STREAMS if stream.service == CALLEE_SERVICE]
        for name, sent in self.sent.items():
            detail = f"{name}: {self.served[name]} of {sent} requests have succeeded; the journal has the times"
            if name in undisturbed:
                self.world.journal.verify(Promise.UNDISTURBED, self.served[name] == sent, detail)
            else:
                self.world.journal.verify(Promise.LOADED, self.served[name] >= sent * LEAST_SUCCESS, detail)

    def call(self, stream: Stream) -> None:
        requests = stream.per_second * ROUND_SECONDS
        served, _ = self.h2load(requests, *stream.pace(), *stream.options, f"--header=:authority: {stream.service}",
                                f"http://{OUTBOUND}{stream.path}")
        self.count(stream.name, requests, served)

    def write(self) -> None:
        requests = WRITES_PER_SECOND * ROUND_SECONDS
        served, _ = self.h2load(requests, f"--rps={WRITES_PER_SECOND}", *self.write_arguments())
        self.count(WRITES, requests, served)

    def shake_hands(self) -> None:
        """The sidecars reuse their connections, so the requests alone would cause few handshakes."""
        answer = self.caller.leaf().present(self.callee.host)
        self.count(HANDSHAKES, 1, int(answer is Answer.SERVED))

    def write_arguments(self) -> list[str]:
        headers = [f"--header={name}: {value}" for name, value in {":method": "PUT", **CHANGE}.items()]
        return ["--h1", *headers, f"--data={self.write_body}", f"http://{ADMIN}/v1/kv"]

    def h2load(self, requests: int, *arguments: str) -> tuple[int, str]:
        """Returns how many requests have succeeded, and the output."""
        done = self.caller.host.run("h2load", f"--requests={requests}", *arguments, timeout=self.world.journal.limit_seconds)
        found = re.search(r"(\d+) succeeded", done.stdout)
        return int(found[1]) if found else 0, done.stdout + done.stderr

    def count(self, name: str, sent: int, served: int) -> None:
        self.sent[name] += sent
        self.served[name] += served
        if served != sent:
            self.world.journal.note(f"    {name}: {sent - served} of {sent} requests have failed")
