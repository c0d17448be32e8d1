"""The scenario `joined`: a caller and six instances. Outrigger's are members of a mesh from `init` and `join`, without any setting.
Their server counts too. HAProxy has a fixed list of instances, takes them in turn, and checks no health."""

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

import mtls
import proxies
from certificates import Certificates
from processes import Process, Together, wait_until

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/trials"))

from harness.joined import OUTBOUND, Joined

INSTANCES = 6
# The `Host` of the requests.
SERVICE = "bench"


@contextlib.contextmanager
def started(proxy: proxies.Proxy, app: str, keys: Certificates, core: int, place: Path) -> Iterator[tuple[Together, str]]:
    """Like `scenarios.started`."""
    with contextlib.ExitStack() as stack:
        yield members(stack, proxy, app, core, place) if proxy.name == "outrigger" else fixed(stack, proxy, app, keys, core, place)


def members(stack: contextlib.ExitStack, proxy: proxies.Proxy, app: str, core: int, place: Path) -> tuple[Together, str]:
    processes = []

    def start(member: Joined) -> Joined:
        processes.append(stack.enter_context(Process([proxy.binary, "run", "--dir", member.folder, "--workers", 1], core, member.log)))
        # Nothing is left to drain.
        stack.callback(processes[-1].child.kill)
        return member

    server = start(Joined(place, "server", ["init"], program=proxy.binary))
    server.wait_until_ready()
    caller = start(Joined(place, "client", server.invitation("client"), program=proxy.binary))
    invitation = server.invitation(SERVICE, INSTANCES)
    instances = [start(server.admit(f"{SERVICE}-{number}", invitation, app, program=proxy.binary)) for number in range(INSTANCES)]
    server.allow("client", SERVICE)
    for member in (caller, *instances):
        member.wait_until_ready()

    def knows_all() -> bool:
        status, _ = caller.host.ask(listen, "/", headers={"Host": SERVICE})
        return status == 200 and any(call["usable"] == INSTANCES for call in caller.get("/v1/status")["calls"])

    listen = f"127.0.0.1:{caller.ports[OUTBOUND]}"
    wait_until(knows_all, 60, "the caller knows all instances", processes[1])
    return Together(processes), listen


def fixed(stack: contextlib.ExitStack, proxy: proxies.Proxy, app: str, keys: Certificates, core: int,
          place: Path) -> tuple[Together, str]:
    instances = dict(proxy.start_inbound(app, keys, core, place / str(number)) for number in range(INSTANCES))
    for process, address in instances.items():
        mtls.wait_for_answers(stack.enter_context(process), address, keys)
    first, *others = instances.values()
    caller, listen = proxy.start_outbound(app, first, keys, core, place / "outbound", further_peers=others)
    proxies.wait_for_answers(stack.enter_context(caller), listen, False)
    if proxy.has_work:
        proxies.fail_unless_work_is_done(listen, http2=False, is_mesh=True)
    return Together([caller, *instances]), listen
