"""The operator of the shop: runs commands, and judges their exit codes. Operations act through it."""

import json
import random
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import processes
from random_operations.customers import Customers
from random_operations.faults import Faults
from random_operations.journal import LIMIT_SECONDS
from random_operations.members import TIMED_OUT, Done
from random_operations.promises import Promise
from random_operations.requests import Request
from random_operations.shop import Shop, ShopSidecar

# So many requests in a row show where traffic goes.
STREAK = 25


class Operator:
    def __init__(self, shop: Shop, customers: Customers, faults: Faults) -> None:
        self.shop = shop
        self.journal = shop.journal
        self.customers = customers
        self.faults = faults
        # Each operation gets its own, so that its choices do not depend on how earlier ones went.
        self.chance = random.Random(0)
        self.editions = 0

    def edition(self) -> str:
        """A value that no change has had yet, by which this one is recognised."""
        self.editions += 1
        return f"e{self.editions}"

    def write(self, name: str, *documents: object) -> Path:
        path = self.shop.directory / "files" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("\n---\n".join(json.dumps(document, indent=2) for document in documents), encoding="utf-8")
        return path

    def run(self, *arguments: object, at: ShopSidecar | None = None, promise: str = Promise.STEERS,
            meanwhile: Callable[[], None] = lambda: None) -> Done:
        """Runs a command on the machine of a sidecar, by default of any, whatever its state. `promise` is broken if the
        command does not end; `meanwhile` is called until it does."""
        at = at or self.chance.choice(self.shop.sidecars)
        command = at.describe(*arguments)
        self.journal.note(f"  $ {command}")
        with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
            child = at.host.spawn(at.command_line(*arguments), stdout=stdout, stderr=stderr, env=at.command_environment())

            def has_ended() -> bool:
                meanwhile()
                return child.poll() is not None

            try:
                self.journal.until(promise, has_ended, f"`{command}` ends")
            finally:
                processes.kill(child)
                stdout.seek(0)
                stderr.seek(0)
                done = Done(command, child.returncode, stdout.read(), stderr.read())
                self.journal.note(f"    exit code {done.code} {' | '.join(done.stderr.splitlines())[-400:]}")
        return done

    def change(self, *arguments: object, happened: Callable[[], bool], at: ShopSidecar | None = None,
               promise: str = Promise.STEERS) -> None:
        """Makes a change. It may fail during faults, if its exit code says so; without faults it must work."""
        done = self.run(*arguments, at=at)
        if done.code != 0:
            # A write that is still on its way would arrive now.
            self.calm()
            has_happened = happened()
            self.journal.verify(Promise.EXIT_CODE, done.code == TIMED_OUT or not has_happened, f"it happened, but {done}")
            if has_happened:
                return
            done = self.run(*arguments, at=at)
            self.journal.verify(promise, done.code == 0, f"without a fault, {done}")
        self.journal.verify(Promise.EXIT_CODE, happened(), f"it did not happen, but {done}")
        self.journal.count(promise)

    def insist(self, *arguments: object, at: ShopSidecar | None = None) -> Done:
        """Repeats a command that does no harm if it runs twice, until it works."""
        deadline = time.monotonic() + LIMIT_SECONDS
        while (done := self.run(*arguments, at=at)).code != 0 and time.monotonic() < deadline:
            self.journal.sleep(1)
        self.journal.verify(Promise.STEERS, done.code == 0, str(done))
        return done

    def read(self, path: str) -> Any:
        """A document from any sidecar that has it."""
        def ask() -> Any:
            return next(filter(None, (sidecar.get(path) for sidecar in self.shop.running())), None)

        return self.journal.until(Promise.RECOVERS, ask, f"a sidecar responds to {path}")

    def stored(self, key: str) -> str:
        """The value in the store, by a linearizable read; empty without one."""
        return next((item["value"] for item in self.read(f"/v1/kv?prefix={key}")["items"] if item["key"] == key), "")

    def calm(self) -> None:
        """Ends the faults of this operation, and waits until the mesh is whole again."""
        self.faults.end()
        self.journal.until(Promise.RECOVERS, lambda: self.shop.trouble() is None, lambda: str(self.shop.trouble()))

    def until_traffic(self, promise: str, among: Callable[[Request], object], holds: Callable[[Request], object],
                      what: str) -> None:
        """Waits until `holds` is true of `STREAK` new requests in a row, of those that `among` selects."""
        mark = self.shop.requests.mark()

        def last() -> list[Request]:
            return [request for request in self.shop.requests.since(mark) if among(request)][-STREAK:]

        self.journal.until(promise, lambda: sum(bool(holds(request)) for request in last()) == STREAK,
                           lambda: "\n".join([what, *(str(request) for request in last() if not holds(request))]))
