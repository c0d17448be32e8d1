"""Restarts sidecars and applications under load, GET and POST, with default settings and without any pause. No request may
fail. Arguments select scenarios:

rolling       all sidecars and applications of a mesh, three times
only          the only instance of a service, also during a long request; the service manager keeps its sockets
workers       restarts with fewer and more workers, while connections wait in every socket
first_process the sidecar as process 1, with a command that leaves an orphan; needs root
last_release  the instances of a service whose caller runs the last release"""

import collections
import contextlib
import http.client
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from harness import releases
from harness.checks import check
from harness.hosts import free_addresses, free_ports
from harness.mesh import Mesh
from harness.needs import not_tried
from harness.processes import end
from harness.programs import outrigger_binary
from harness.sidecar import base_config
from harness.trial import Trial
from sidecar.restarts.members import PATIENCE_SECONDS, SupervisedMember


def call(connection: http.client.HTTPConnection, method: str, path: str, keep: str = "close") -> str:
    """Returns the instance that responded, or what went wrong. Never retries."""
    try:
        connection.request(method, path, b"order" if method == "POST" else None, {"host": "shop", "connection": keep})
        response = connection.getresponse()
        body = response.read()
        return response.headers["x-instance"] if response.status == 200 else f"{method}: {response.status} {body!r}"
    except (OSError, http.client.HTTPException) as error:
        connection.close()
        return f"{method}: {error!r}"


def connect(caller: SupervisedMember) -> http.client.HTTPConnection:
    return http.client.HTTPConnection(caller.outbound, timeout=PATIENCE_SECONDS)


@contextlib.contextmanager
def load(what: str, caller: SupervisedMember, *instances: SupervisedMember) -> Iterator[None]:
    """Checks that all of `instances` responded meanwhile, and nothing else."""
    over, begun = threading.Event(), time.monotonic()

    def client(method: str, keep: str) -> list[tuple[str, float]]:
        connection, results = connect(caller), []
        while not over.is_set():
            sent = time.monotonic()
            results.append((call(connection, method, "/delay/10", keep), time.monotonic() - sent))
        connection.close()
        return results

    with ThreadPoolExecutor(4) as pool:
        clients = [pool.submit(client, method, keep) for method in ("GET", "POST") for keep in ("keep-alive", "close")]
        try:
            yield
        finally:
            over.set()
    results = [result for one in clients for result in one.result()]
    outcomes = collections.Counter(outcome for outcome, _ in results)
    check(outcomes.keys() == {one.name for one in instances},
          f"{what}: none of {len(results)} requests fails ({time.monotonic() - begun:.1f} s, "
          f"the slowest took {max(seconds for _, seconds in results):.1f} s)", outcomes)


def rolling(mesh: Mesh) -> None:
    first, second = SupervisedMember(mesh, "shop-1"), SupervisedMember(mesh, "shop-2", wraps=True)
    front = SupervisedMember(mesh, "front-1", keeps_sockets=True)
    for member in (first, second, front):
        member.start()
    first.replace_application()
    for number in (1, 2, 3):
        with load(f"rolling restart {number}", front, first, second):
            output = first.replace_application()
            check("confirm" not in output, "all callers confirm the drain", output)
            for member in (first, second, front):
                member.restart()


def only(mesh: Mesh) -> None:
    front, shop = (SupervisedMember(mesh, name, keeps_sockets=True) for name in ("front-1", "shop-1"))
    front.start()
    shop.start()
    shop.replace_application()
    for member in (shop, front):
        with load(f"restart of {member.name}", front, shop):
            member.restart()
    with load("restart during a long request", front, shop), ThreadPoolExecutor(1) as pool:
        # Longer than the grace period and the caller's connect timeout together.
        slow = pool.submit(call, connect(front), "POST", "/delay/14000")
        shop.restart()
        check(slow.result() == shop.name, "the long request succeeds", slow.result())
    edge = SupervisedMember(mesh, "edge-1", keeps_sockets=True)
    edge.use_written_route()
    edge.settings["listeners"] = {"outbound": {"trusted_hops": 1, "clients": "trusted"}}
    edge.start()
    end(front.child)
    for member in (shop, edge):
        with load(f"restart of {member.name} while seed and store are down", edge, shop):
            member.restart()


def workers(mesh: Mesh) -> None:
    shop = SupervisedMember(mesh, "shop-1")
    front = SupervisedMember(mesh, "front-1", keeps_sockets=True)
    port = free_addresses(1)[0]
    front.settings |= {"workers": 5, "listeners": {"http": [{"name": "shop", "address": port, "service": "shop"}]}}
    shop.start()
    shop.replace_application()
    front.start()

    def send_all() -> None:
        for connection in waiting:
            connection.request("POST", "/", b"order", {"host": "shop"})

    def response(connection: http.client.HTTPConnection) -> str:
        with contextlib.closing(connection):
            try:
                return str(connection.getresponse().status)
            except OSError as error:
                return repr(error)

    for count in (2, 1, 7):
        waiting = [http.client.HTTPConnection(address, timeout=PATIENCE_SECONDS) for address in [front.outbound, port] * 40]
        front.settings["workers"] = count
        front.restart(meanwhile=send_all)
        outcomes = collections.Counter(map(response, waiting))
        check(outcomes.keys() == {"200"}, f"with `workers: {count}`, all {len(waiting)} waiting requests succeed", outcomes)


def last_release(mesh: Mesh) -> None:
    first, second = SupervisedMember(mesh, "shop-1"), SupervisedMember(mesh, "shop-2", wraps=True)
    front = SupervisedMember(mesh, "front-1")
    front.program = releases.last_release()
    front.use_written_route()
    for member in (first, second, front):
        member.start()
    first.replace_application()
    with load("rolling restart with a caller of the last release", front, first, second):
        second.restart()
        first.replace_application()
        first.restart()
        second.restart()


def first_process(mesh: Mesh) -> None:
    if os.geteuid() != 0:
        not_tried("root", "the sidecar as process 1 of a namespace")
        return
    # The entry of a process stays in /proc until it is reaped. Then the command stops the sidecar, which stops the command.
    script = ("trap 'exit 5' TERM; orphan=$(sleep 0.1 >/dev/null & echo $!); while [ -e /proc/$orphan ]; do sleep 0.1; done; "
              "kill $PPID; while [ $PPID = 1 ]; do sleep 0.1; done")
    path = mesh.directory / "outrigger.yaml"
    path.write_text(json.dumps(base_config(f"127.0.0.1:{free_ports(1)[0]}")), encoding="utf-8")
    done = subprocess.run(["unshare", "--pid", "--kill-child", "--mount-proc", outrigger_binary(), "run",
                           "--config", path, "--", "sh", "-c", script],
                          stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False)
    check(done.returncode == 5, "process 1 reaps an orphan, passes SIGTERM on, and exits with the command's code", done.stderr)


def main() -> None:
    scenarios = {scenario.__name__: scenario for scenario in (rolling, only, workers, first_process, last_release)}
    for name in sys.argv[1:] or scenarios:
        with Trial() as trial, Mesh(trial) as mesh:
            scenarios[name](mesh)


if __name__ == "__main__":
    main()
