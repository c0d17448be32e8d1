"""A life in real time, under load and with short certificates, in which nothing may grow.

A restart would hide a leak. So a caller, its callee and two servers last: no fault or ban hits them. The two servers begin as
the leader and a follower."""

import itertools
import time
from collections.abc import Sequence

from random_operations.life import faults, joining, operations
from random_operations.life.episodes import found, live_episodes, plan
from random_operations.life.faults import Fault
from random_operations.life.growth import SAMPLE_SECONDS, Growth
from random_operations.life.operations import Operation
from random_operations.life.promises import Promise
from random_operations.life.recovery import settle
from random_operations.life.status import repeating
from random_operations.life.traffic import CALLEE_SERVICE, CALLER_SERVICE, Traffic
from random_operations.life.world import World

CERTIFICATE_SECONDS = 120
FEWEST_MINUTES = 2
# Enough for some hours. Then they repeat.
PLANNED_STEPS = 1000
# These end the lasting sidecars, or make the clock jump.
LEFT_OUT = (operations.restore, operations.renew, faults.power_cut, faults.some_off_for_long, faults.servers_off_for_long,
            faults.all_off_for_long)


def live_long(world: World, chosen_operations: Sequence[Operation], chosen_faults: Sequence[Fault], seconds: float) -> None:
    # Without libfaketime, which reads a file whenever the sidecar reads the clock.
    world.clock.launcher = []
    world.settings = {"mtls": {"ca": {"leaf_ttl": f"{CERTIFICATE_SECONDS}s"}}}
    found(world)
    caller, callee = joining.add(world, CALLER_SERVICE, CALLEE_SERVICE)
    world.model.lasting = [*world.model.servers[:2], caller, callee]
    settle(world)
    traffic = Traffic(world, caller, callee)
    traffic.fill_log()
    traffic.fill_remembered_requests()

    possible = [operation for operation in chosen_operations if operation not in LEFT_OUT]
    episodes = itertools.cycle(plan(world, possible, PLANNED_STEPS))
    growth = Growth(world)
    with traffic.flowing(seconds), repeating(world, growth.sample, SAMPLE_SECONDS):
        live_episodes(world, episodes, [fault for fault in chosen_faults if fault not in LEFT_OUT], growth.begun + seconds)

    traffic.tell(time.monotonic() - growth.begun)
    renewals = f"{caller} has had {len(caller.certificates)} certificates"
    print(f"{renewals}; {len(world.nodes)} machines have joined, and {len(world.model.banned)} were banned")
    grown = growth.compare()
    world.journal.verify(Promise.FLAT, not grown, "; ".join(grown))
    world.journal.verify(Promise.LOADED, len(caller.certificates) > seconds / CERTIFICATE_SECONDS, renewals)
    traffic.judge()
