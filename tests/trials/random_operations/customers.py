"""The load: customers who browse, pay, repeat their payments, and try what is forbidden. A new kind of request is a
method and a row of `Customers.kinds`."""

import contextlib
import http.client
import random
import threading
import traceback
from collections.abc import Callable, Iterator
from email.message import Message
from typing import Self

from harness.network_mesh import OUTBOUND
from random_operations.promises import Promise
from random_operations.requests import NUMBER, Payment, Request, Response
from random_operations.shop import Shop, ShopSidecar

USERS = ("ann", "bob", "eve")
# Per calling sidecar.
CONNECTIONS, REQUESTS_PER_SECOND = 4, 14
# Longer than the timeout of the routes, so that the sidecar ends each request.
TIMEOUT_SECONDS = 20
# The same for all payments: only key, user and caller tell them apart.
ORDER = b'{"amount": 10}'
# Most repetitions are of the last payments, some of which still run.
RECENT = 5
SAMPLED = 0.1


class Customers:
    def __init__(self, shop: Shop, seed: int) -> None:
        self.shop = shop
        self.payments: dict[str, list[Payment]] = {caller.service: [] for caller in shop.callers}
        # Payments whose key nobody else has used yet.
        self.twinless: list[Payment] = []
        # Paths of `pay` that a rule denies to `cart`.
        self.closed: list[str] = ["/payouts"]
        self.is_paying = True
        self.lock = threading.Lock()
        self.over = threading.Event()
        self.kinds: dict[Callable[[ShopSidecar, random.Random], Request], int] = {
            self.browse: 30, self.pay: 20, self.pay_again: 25, self.pay_with_used_key: 10, self.trespass: 10}
        self.threads = [threading.Thread(target=self.run, args=(caller, random.Random(f"{seed}/{caller}/{number}")), daemon=True)
                        for caller in shop.callers for number in range(CONNECTIONS)]

    def __enter__(self) -> Self:
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.over.set()
        for thread in self.threads:
            thread.join()

    def browse(self, caller: ShopSidecar, chance: random.Random) -> Request:
        """Only `web` uses the route to `cart`."""
        host = "cart" if caller.service == "web" and chance.random() < 0.7 else "pay"
        return Request(caller.name, chance.choice(USERS), host, "/prices")

    def pay(self, caller: ShopSidecar, chance: random.Random) -> Request:
        payment = Payment(caller.service, chance.choice(USERS), f"{chance.getrandbits(64):016x}")
        self.twinless.append(payment)
        self.payments[caller.service].append(payment)
        return charge(caller, payment)

    def pay_again(self, caller: ShopSidecar, chance: random.Random) -> Request:
        payments = self.payments[caller.service]
        if not payments:
            return self.pay(caller, chance)
        request = charge(caller, chance.choice(payments[-RECENT:] if chance.random() < 0.6 else payments))
        request.is_repetition = True
        return request

    def pay_with_used_key(self, caller: ShopSidecar, chance: random.Random) -> Request:
        """As another user of the same service, or as the same user of another service."""
        twin = self.twinless.pop() if self.twinless else None
        if twin is None or not twin.runs:
            return self.pay(caller, chance)
        user = twin.user if twin.service != caller.service else chance.choice([one for one in USERS if one != twin.user])
        payment = Payment(caller.service, user, twin.key, twin=twin)
        self.payments[caller.service].append(payment)
        return charge(caller, payment)

    def trespass(self, caller: ShopSidecar, chance: random.Random) -> Request:
        """`web` meets the rules in the files, `cart` the shared ones."""
        path = "/refunds" if caller.service == "web" else chance.choice(self.closed)
        spelled = chance.choice([path, f"{path}/", path.upper(), f"/{path}", f"/%{ord(path[1]):x}{path[2:]}"])
        return Request(caller.name, chance.choice(USERS), "pay", spelled, is_denied=True)

    @contextlib.contextmanager
    def not_paying(self) -> Iterator[None]:
        """Inside, no payment is on its way."""
        with self.lock:
            self.is_paying = False
        sent = self.shop.requests.all
        self.shop.journal.until(Promise.RECOVERS, lambda: all(one.response for one in sent if one.payment), "payments end")
        yield
        self.is_paying = True

    def run(self, caller: ShopSidecar, chance: random.Random) -> None:
        connection = caller.host.http(OUTBOUND, timeout=TIMEOUT_SECONDS)
        try:
            while not self.over.wait(chance.uniform(0, 2 * CONNECTIONS / REQUESTS_PER_SECOND)):
                with self.lock:
                    kinds = self.kinds if self.is_paying else {self.browse: 3, self.trespass: 1}
                    request = chance.choices(list(kinds), list(kinds.values()))[0](caller, chance)
                    self.shop.requests.add(request)
                if chance.random() < SAMPLED:
                    request.trace = chance.randbytes(16).hex()
                self.shop.requests.finish(request, send(connection, request))
        except Exception:
            self.shop.journal.report("the trial works", traceback.format_exc())
        finally:
            connection.close()


def charge(caller: ShopSidecar, payment: Payment) -> Request:
    return Request(caller.name, payment.user, "pay", "/charges", "POST", {"idempotency-key": payment.key}, payment)


def send(connection: http.client.HTTPConnection, request: Request) -> Response:
    headers = {"host": request.host, "authorization": f"Bearer {request.user}", "x-user-id": request.user,
               NUMBER: str(request.number), **request.headers}
    if request.trace:
        headers["traceparent"] = f"00-{request.trace}-{request.trace[:16]}-01"
    try:
        connection.request(request.method, request.path, ORDER if request.payment else None, headers)
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read())
    except (OSError, http.client.HTTPException):
        connection.close()
        return Response(0, Message(), b"")
