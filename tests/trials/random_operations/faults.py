"""The faults of a run, and the thread that causes them. A new fault is a function and a row of `FAULTS`."""

import contextlib
import random
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Self

from random_operations.applications import Behaviour
from random_operations.shop import Shop, ShopSidecar

# Begins, yields what it has hit, and ends.
Fault = Callable[[Shop, random.Random], Iterator[object]]
# From less than an election to more than it takes to declare a member dead.
SECONDS = (1, 8)
PAUSE_SECONDS = (2, 8)
MOST_PER_OPERATION = 3


def crash(shop: Shop, chance: random.Random) -> Iterator[object]:
    yield from killed(chance.choice(shop.sidecars))


def leader_crash(shop: Shop, chance: random.Random) -> Iterator[object]:
    yield from killed(shop.leader() or chance.choice(shop.servers))


def killed(sidecar: ShopSidecar) -> Iterator[object]:
    with sidecar.handling:
        sidecar.kill()
        yield sidecar
        sidecar.start()


def freeze(shop: Shop, chance: random.Random) -> Iterator[object]:
    sidecar = chance.choice(shop.sidecars)
    with sidecar.handling:
        sidecar.stop()
        yield sidecar
        sidecar.go_on()


def partition(shop: Shop, chance: random.Random) -> Iterator[object]:
    side = chance.sample(shop.sidecars, chance.randint(1, len(shop.sidecars) // 2))
    hosts = [sidecar.host for sidecar in side]
    shop.network.partition(hosts, [host for host in shop.network.hosts if host not in hosts])
    yield side
    shop.network.heal()


def one_way_cut(shop: Shop, chance: random.Random) -> Iterator[object]:
    origin, target = chance.sample(shop.sidecars, 2)
    shop.network.cut(origin.host, target.host)
    yield f"{origin} to {target}"
    shop.network.heal()


def no_quorum(shop: Shop, _: random.Random) -> Iterator[object]:
    """The servers reach all others, but not each other."""
    clients = [sidecar.host for sidecar in shop.sidecars if sidecar not in shop.servers]
    shop.network.partition(*([server.host, *clients] for server in shop.servers))
    yield shop.servers
    shop.network.heal()


def bad_network(shop: Shop, _: random.Random) -> Iterator[object]:
    shop.network.everywhere(delay_ms=20, jitter_ms=15, loss=0.1, duplicate=0.05)
    yield "everywhere"
    shop.network.everywhere()


def lost_responses(shop: Shop, chance: random.Random) -> Iterator[object]:
    sidecar = chance.choice([sidecar for sidecar in shop.sidecars if sidecar.takes_payments])
    sidecar.application.fault = Behaviour.HANGS_UP
    yield sidecar
    sidecar.application.fault = None


def collector_outage(shop: Shop, _: random.Random) -> Iterator[object]:
    shop.collector.is_down = True
    yield shop.collector.address
    shop.collector.is_down = False


FAULTS: tuple[Fault, ...] = (crash, leader_crash, freeze, partition, one_way_cut, no_quorum, bad_network, lost_responses,
                             collector_outage)


class Faults:
    """Causes one fault at a time."""

    def __init__(self, shop: Shop) -> None:
        self.shop = shop
        # One thread for the whole run, because a sidecar ends with the thread that has started it.
        self.thread = ThreadPoolExecutor(1)
        self.enough = threading.Event()
        self.running: Future[None] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.enough.set()
        self.thread.shutdown()

    def begin(self, first: Fault, chance: random.Random) -> None:
        """Causes `first`, and then others until `end`."""
        self.enough.clear()
        self.running = self.thread.submit(self.run, first, chance)

    def end(self) -> None:
        """Lets the current fault take its time."""
        self.enough.set()
        if self.running is not None:
            self.running.result()

    def run(self, fault: Fault, chance: random.Random) -> None:
        journal = self.shop.journal
        try:
            time.sleep(chance.uniform(0, 1))
            for _ in range(MOST_PER_OPERATION):
                with contextlib.contextmanager(fault)(self.shop, chance) as victim:
                    journal.note(f"  fault {fault.__name__}: {victim}")
                    time.sleep(chance.uniform(*SECONDS))
                journal.note(f"  fault {fault.__name__} is over")
                journal.count(fault.__name__)
                if self.enough.wait(chance.uniform(*PAUSE_SECONDS)):
                    return
                fault = chance.choice(FAULTS)
        except Exception:
            journal.report("the trial works", traceback.format_exc())
