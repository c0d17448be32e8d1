"""Recovery: when the faults are over, the mesh returns by itself to what the model says. Runs no command."""

import time
from collections.abc import Sequence

from random_operations.life.certificates import Answer
from random_operations.life.clock import HOUR
from random_operations.life.machine import Machine
from random_operations.life.promises import Promise
from random_operations.life.world import World

# A certificate is renewed within 30 % of a day.
RENEWAL_SECONDS = 7.5 * HOUR
# Enough to reach each of four instances in turn.
CALLS_IN_A_ROW = 6
TRYING_SECONDS = 6


def settle(world: World) -> None:
    model = world.model
    until_renewed(world, model.machines)
    until_ready(world, model.machines)
    until_acquainted(world, model.machines)
    until_store_is_whole(world)
    until_calls_work(world)
    until_targets_are_current(world, model.servers)
    world.expect(Promise.RECOVERY, "denied calls get 403", lambda: undenied(world))
    if model.banned:
        world.expect(Promise.BANS, "banned machines are out", lambda: intrusions(world))
    world.safety.everybody_has_learned()
    if model.is_renewal_due:
        model.all_have_renewed(world.clock.ahead)


def stay_out(world: World) -> None:
    """Settles, and then gives the banned machines time for some attempts to come back."""
    settle(world)
    deadline = time.monotonic() + TRYING_SECONDS
    while time.monotonic() < deadline:
        found = intrusions(world)
        world.journal.verify(Promise.SAFETY, not found, "; ".join(found))
        world.journal.sleep(1)


def until_renewed(world: World, machines: Sequence[Machine]) -> None:
    def overdue() -> list[str]:
        ages = {machine: world.clock.now() - machine.leaf().begins for machine in machines}
        return [f"that of {machine} is {age / HOUR:.0f} hours old" for machine, age in ages.items() if age > RENEWAL_SECONDS]

    world.expect(Promise.RECOVERY, "the certificates are renewed", overdue)


def until_ready(world: World, machines: Sequence[Machine]) -> None:
    world.expect(Promise.RECOVERY, "the sidecars are ready", lambda: [f"{one} is not" for one in machines if not one.ready()])


def until_acquainted(world: World, machines: Sequence[Machine]) -> None:
    def unknown_to(observer: Machine) -> list[str]:
        view = observer.members()
        seen = {other: [view.get(other.name, {}).get(field) for field in ("state", "address", "confirmed")] for other in machines}
        return [f"{observer} sees {other} as {state} at {address}, confirmed: {is_confirmed}"
                for other, (state, address, is_confirmed) in seen.items()
                if other is not observer and (state, address, is_confirmed) != ("alive", other.gossip_address, True)]

    world.expect(Promise.RECOVERY, "the members see each other", lambda: [line for one in machines for line in unknown_to(one)])


def until_targets_are_current(world: World, servers: Sequence[Machine]) -> None:
    """Prometheus would alert for a disposable member that has ended."""
    if departed := {machine.name for machine in world.model.departed}:
        world.expect(Promise.RECOVERY, "no disposable member that has ended is a target",
                     lambda: [f"{server} lists {sorted(left)}" for server in servers if (left := departed & server.targets())])


def until_voters(world: World) -> None:
    """The servers are the voters, as far as those that are present know."""
    servers = world.model.servers

    def trouble() -> list[str]:
        states = {server: server.raft() or {} for server in world.present(servers)}
        voters = {server: sorted(voter["node"] for voter in state.get("voters") or []) for server, state in states.items()}
        return [f"{server} is {state.get('role')}, and has the voters {voters[server]}" for server, state in states.items()
                if voters[server] != sorted(map(str, servers)) or state.get("is_changing")]

    world.expect(Promise.RECOVERY, f"the voters are {servers}", trouble)


def until_store_works(world: World, machines: Sequence[Machine]) -> None:
    def trouble() -> list[str]:
        answers = world.threads.map(Machine.has_store, machines)
        return [f"{machine} cannot read it" for machine, works in zip(machines, answers, strict=True) if not works]

    world.expect(Promise.RECOVERY, "the store works", trouble)


def until_store_is_whole(world: World) -> None:
    until_voters(world)
    until_store_works(world, world.model.machines)


def until_calls_work(world: World) -> None:
    """Each machine reaches each other one that the rules allow, through both sidecars."""
    model = world.model
    missing = {caller: [callee for callee in model.machines if callee is not caller and model.allows(caller, callee)]
               for caller in model.machines}

    def try_service(caller: Machine, service: str) -> tuple[set[str | None], str]:
        wanted = {callee.label for callee in missing[caller] if callee.service == service}
        reached: set[str | None] = set()
        for _ in range(CALLS_IN_A_ROW):
            reply = caller.call(service)
            if reply.status != 200:
                break
            reached.add(reply.instance)
            if wanted <= reached:
                break
        return reached, f"{caller} has not reached {sorted(wanted - reached)}; the last reply: {reply}"

    def trouble() -> list[str]:
        tries = [(caller, service) for caller in missing for service in sorted({callee.service for callee in missing[caller]})]
        lines = []
        for (caller, service), (reached, line) in zip(tries, list(world.threads.map(lambda one: try_service(*one), tries))):
            missing[caller] = [callee for callee in missing[caller] if callee.label not in reached]
            lines += [line] if any(callee.service == service for callee in missing[caller]) else []
        return lines

    world.expect(Promise.RECOVERY, "all allowed calls work", trouble)


def undenied(world: World) -> list[str]:
    machines = world.model.machines
    answers = {(caller, callee): caller.leaf().present(callee.host)
               for caller in machines for callee in machines if not world.model.allows(caller, callee)}
    return [f"{callee} {answer.value} of {caller}" for (caller, callee), answer in answers.items() if answer is not Answer.DENIED]


def intrusions(world: World) -> list[str]:
    """Whatever still connects a banned machine with one that is not: its certificates, its calls, and calls to it."""
    model = world.model
    running = [machine for machine in model.banned if machine.responds]
    tries = [(caller, service) for caller in running for service in model.services()]
    # No calls that a rule denies: `status` would rightly report them, for up to two minutes.
    tries += [(caller, service) for caller in model.machines for service in sorted({machine.service for machine in running})
              if service in model.services() and (caller.service, service) not in model.denied]

    def intrusion(caller: Machine, service: str) -> str | None:
        for _ in range(CALLS_IN_A_ROW):
            callee = world.nodes.get(caller.call(service).instance or "")
            if callee is None:
                break
            if (caller in model.banned) != (callee in model.banned):
                what = f"{caller} calls {callee}"
                sidecar, banned = (callee, caller) if caller in model.banned else (caller, callee)
                world.safety.judge_call(sidecar, banned, what)
                return what
        return None

    calls = list(world.threads.map(lambda one: intrusion(*one), tries))
    return [*world.safety.admissions(model.machines, with_expired=True), *filter(None, calls)]
