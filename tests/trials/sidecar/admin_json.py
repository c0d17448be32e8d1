"""The admin API keeps its promise. Sends the same requests to the demo of the last release and to that of this build:
each response must have the same status and the same fields with the same types; new fields are allowed and printed.
Also validates /v1/openapi.json, and each request and response of this build against it."""

import contextlib
import itertools
import json
import re
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.checks import check, wait_for
from harness.hosts import ask
from harness.needs import need_packages
from harness.processes import end
from harness.programs import outrigger_binary
from harness.releases import last_release

# So long that the demo's first failure does not happen during the trial.
DEMO_SECONDS = 7200
READY_SECONDS = 120
# Some fields exist only on the leader, so it is the same sidecar in each demo.
LEADER = "pay-2"
OPENAPI = "/v1/openapi.json"
READS = ["/", "/livez", "/livez?verbose", "/readyz", "/readyz?verbose", "/v1/status", "/v1/config", "/v1/services",
         "/v1/routes", "/v1/intentions", "/v1/policies", "/v1/ratelimits", "/v1/state", "/v1/state/diff", "/v1/state/log",
         "/v1/state/sidecars?wait=20s", "/v1/canaries", "/v1/rollouts", "/v1/certificates", "/v1/members", "/v1/keyring",
         "/v1/kv?prefix=trial/", "/v1/raft", "/v1/raft/members", "/v1/log"]
# Responses that are no JSON.
OTHER_FORMATS = ["/metrics"]
# What happened to the demo by chance decides whether these are null, or have items.
BY_CHANCE = re.compile(r"\.(conditions|accusers|reason|since|round_trip_seconds|waits|effect|calls|failure)\b")
# So it is with all lists in these.
LIVE_VIEWS = ("/v1/mesh/status", "/v1/mesh/traffic", "/v1/mesh/tap", "/v1/mesh/requests", "/v1/drain")
ROUTE = "{ match: { path_prefix: /%s }, split: [{ service: pay, weight: 9 }, { service: pay, subset: { version: v2 }, weight: 1 }] }"


@dataclass(frozen=True)
class Exchange:
    method: str
    path: str
    request: Any
    status: int
    response: Any


class Session:
    """Records the exchanges with the sidecars of one demo, by a name that is the same in each demo."""

    def __init__(self, introduction: str) -> None:
        self.addresses = dict(re.findall(r"^  (\S+) .* its admin API at (\S+)$", introduction, re.MULTILINE))
        self.headers = {"X-Outrigger": "1"}
        if token := re.search(r"^token +(.*)", introduction, re.MULTILINE):
            self.headers["Authorization"] = f"Bearer {Path(token[1]).read_text(encoding='utf-8').strip()}"
        self.exchanges: dict[str, Exchange] = {}

    def ask(self, node: str, path: str, method: str = "GET", body: str | None = None) -> tuple[int, str]:
        return ask(self.addresses[node], path, method, self.headers, body)

    def send(self, method: str, path: str, body: Any = None, node: str = "pay-1", expect: int = 200) -> Any:
        text = body if body is None or isinstance(body, str) else json.dumps(body)
        status, answer = self.ask(node, path, method, text)
        check(status == expect, f"{node} answers {method} {path} with {expect}", f"{status} {answer}")
        response = None if path in OTHER_FORMATS else json.loads(answer)
        name = f"{len(self.exchanges)} {method} {re.sub(r'[0-9]{2,}|(?<=[=/])[0-9]+', 'N', path)}"
        self.exchanges[name] = Exchange(method, path, body, status, response)
        return response

    def peek(self, node: str, path: str) -> Any:
        status, answer = self.ask(node, path)
        return json.loads(answer) if status == 200 else {}

    def make_leader(self, node: str) -> bool:
        status = self.peek(node, "/v1/raft")
        if status.get("role") != "leader":
            self.ask(node, "/v1/raft/transfer-leader", "POST", json.dumps({"node": node}))
        return status.get("role") == "leader" and len(status["voters"]) == 3

    def read_all(self) -> None:
        for node in (LEADER, "edge"):
            for path in READS:
                # The leader calls nobody, and the service of a shared route gets its endpoints with the first request.
                if (node, path) != (LEADER, "/v1/services"):
                    self.send("GET", path, node=node)


@contextlib.contextmanager
def demo(program: Path) -> Iterator[Session]:
    with tempfile.NamedTemporaryFile("w+", encoding="utf-8") as output:
        child = subprocess.Popen([program, "demo", "--verbose", "--seconds", str(DEMO_SECONDS)], stdout=output, stderr=output)
        try:
            read = Path(output.name).read_text
            wait_for(lambda: "leads the store" in read(), "the demo has a store", READY_SECONDS)
            session = Session(read())
            # Two in turn, so that the history has a transfer, whoever was elected first.
            for node in ("pay-1", LEADER):
                wait_for(lambda: session.make_leader(node), f"{node} leads three voters", READY_SECONDS)
            for node in (LEADER, "edge"):
                wait_for(lambda: f"transferred to {LEADER}" in session.ask(node, "/v1/state/log")[1],
                         f"the history at {node} has the transfer", READY_SECONDS)
            wait_for(lambda: session.peek("edge", "/v1/kv?prefix=routes/"), "the client reads the store", READY_SECONDS)
            yield session
        finally:
            end(child, seconds=READY_SECONDS)


def use_store(session: Session) -> None:
    send = session.send
    lease = send("POST", "/v1/kv/leases", {"ttl": "1h"})["lease"]
    first = send("PUT", "/v1/kv", {"key": "trial/text", "value": "a"})["revision"]
    send("PUT", "/v1/kv", {"key": "trial/bytes", "value_base64": "/w==", "lease": lease})
    send("PUT", "/v1/kv", {"key": "trial/text", "value": "b", "if_revision": 0}, expect=409)
    send("PUT", "/v1/kv", {"key": "trial/gone", "value": "c", "ttl": "1h"})
    send("DELETE", "/v1/kv?key=trial/gone")
    for query in ("key=trial/text", "key=trial/bytes", "prefix=trial/&limit=1", f"watch=trial/&after={first}"):
        send("GET", f"/v1/kv?{query}")
    send("GET", "/v1/kv?key=trial/gone", expect=404)
    operations = [{"get": "trial/text"}, {"get": "trial/gone"}, {"put": {"key": "trial/new", "value": "d"}},
                  {"delete": "trial/none"}, {"delete_prefix": "trial/none/"}]
    send("POST", "/v1/kv", {"if": [{"key": "trial/text", "revision": first}], "then": operations, "else": []})
    send("PUT", f"/v1/kv/leases/{lease}")
    send("DELETE", f"/v1/kv/leases/{lease}")


def change_mesh(session: Session) -> None:
    send = session.send
    before = send("PUT", "/v1/routes/one", ROUTE % "one")["revision"]
    send("PUT", "/v1/routes/moved", "{ match: { path_prefix: /moved }, redirect: { path: /one } }")
    send("PUT", "/v1/routes/bad", "{ match: { path: /bad }, service: pay, timout: 1s }", expect=422)
    send("PUT", "/v1/routes/one?if_revision=0", ROUTE % "one", expect=409)
    send("PUT", "/v1/kv", {"key": "routes/invalid", "value": "{ match: { path: /bad }, service: pay, timout: 1s }"})
    send("PUT", "/v1/intentions/guest", "{ source: guest, action: deny, destination: pay }")
    send("PUT", "/v1/policies/pay", "{ slow_start: 5s }")
    send("PUT", "/v1/ratelimits/pay", "{ rate: 100000/s, destination: pay }")
    send("POST", "/v1/intentions", {"from": "guest", "to": "pay", "method": "GET", "path": "/"})
    for dry_run in (True, False):
        send("POST", "/v1/state/apply", {"entries": {"routes/two": ROUTE % "two"}, "owner": "trial", "dry_run": dry_run})
    send("POST", "/v1/state/apply", {"entries": {"routes/two": ROUTE % "other"}, "owner": "another"}, expect=409)
    send("POST", "/v1/state/revert", {"revision": before, "only": ["routes/two"], "message": "back"})
    rollout = {"name": "slow", "every": "1h"}
    # The policy touches requests, so that the rollout has figures.
    entries = {"routes/three": ROUTE % "three", "policies/pay": "{ slow_start: 6s }"}
    send("POST", "/v1/state/apply", {"entries": entries, "rollout": rollout})
    send("PUT", "/v1/canaries/pay", {"to": "edge", "every": "1h"})
    for node, path in itertools.product((LEADER, "edge"), ("/v1/canaries", "/v1/rollouts")):
        wait_for(lambda: session.peek(node, path)["items"][0]["progress"], f"{path} has progress", READY_SECONDS)
    send("GET", "/v1/state/sidecars?key=routes/one&wait=20s")


def clean_up(session: Session) -> None:
    for path in ("/v1/canaries/pay", "/v1/rollouts/slow"):
        session.send("POST", path, {"action": "pause"})
        session.send("POST", path, {"action": "abort"})
        session.send("DELETE", path)
    for path in ("routes/one", "intentions/guest", "policies/pay", "ratelimits/pay"):
        session.send("DELETE", f"/v1/{path}")
    session.send("DELETE", "/v1/routes/none", expect=404)


def operate(session: Session) -> None:
    send = session.send
    for path in ("/v1/reload", "/v1/reload?dry_run", "/v1/certificates/renew"):
        send("POST", path)
    send("PUT", "/v1/log", {"level": "info"})
    send("PUT", "/v1/log", {"level": "loud"}, expect=422)
    send("POST", "/v1/keyring", {"install": "ab" * 32})
    send("POST", "/v1/keyring", {"use": "00000000"}, expect=404)
    for path in OTHER_FORMATS:
        send("GET", path)
    send("GET", "/v1/none", expect=404)
    send("DELETE", "/v1/status", expect=405)
    send("POST", "/v1/raft/add", {"node": "nobody"}, expect=404)
    send("POST", "/v1/raft/remove", {"node": "nobody"}, expect=404)
    send("POST", "/v1/raft/transfer-leader")


def record(program: Path) -> tuple[dict[str, Exchange], Any]:
    """Returns the exchanges, and the OpenAPI document."""
    with demo(program) as session:
        # No file of the demo has a route with a subset.
        session.send("PUT", "/v1/routes/old", "{ match: { path: /old }, service: pay, subset: { version: v1 } }")
        session.send("GET", "/v1/state/sidecars?key=routes/old&wait=20s")
        # Only a write of a key has no note in the history.
        session.ask(LEADER, "/v1/kv", "PUT", json.dumps({"key": "policies/pay", "value": "{ slow_start: 1s }"}))
        session.read_all()
        use_store(session)
        change_mesh(session)
        session.read_all()
        clean_up(session)
        operate(session)
        for view in ("status", "traffic", "tap", "requests", "requests/unknown", "access"):
            session.send("GET", f"/v1/mesh/{view}")
        session.send("POST", "/v1/explain", {"from": "cart", "method": "GET", "url": "http://pay/", "headers": [["a", "1"]]})
        for method in ("POST", "DELETE"):
            session.send(method, "/v1/drain")
        session.send("POST", "/v1/members/remove", {"node": "nobody"}, expect=409)
        session.send("GET", "/v1/members/targets")
        session.send("GET", "/v1/operators")
        # No sidecar of the demo runs the authority.
        session.send("POST", "/v1/operators", {"end": "initial"}, expect=409)
        # The demo has no recovery key, without which only the last release hands out a backup.
        if program != last_release():
            session.send("GET", "/v1/raft/snapshot", expect=409)
        return session.exchanges, session.peek("pay-1", OPENAPI)


def shape(value: Any, path: str = "") -> set[str]:
    """Returns the path and type of each field. Whole and fractional numbers differ."""
    if isinstance(value, dict) and path == ".services":
        return {f"{path}: object"}.union(*(shape(inner, f"{path}.NAME") for inner in value.values()))
    if isinstance(value, dict):
        return {f"{path}: object"}.union(*(shape(inner, f"{path}.{name}") for name, inner in value.items()))
    if isinstance(value, list):
        return {f"{path}: array"}.union(*(shape(inner, f"{path}[]") for inner in value))
    return {f"{path}: {type(value).__name__}"}


def steady_shape(exchange: Exchange) -> set[str]:
    is_live = exchange.path.startswith(LIVE_VIEWS)
    return {field for field in shape(exchange.response) if not BY_CHANCE.search(field) and not (is_live and "[]" in field)}


def compare(old: dict[str, Exchange], new: dict[str, Exchange]) -> None:
    check(list(old) == list(new)[:len(old)], f"both builds got the same {len(old)} requests")
    lost = []
    for name, before in old.items():
        was, now = steady_shape(before), steady_shape(new[name])
        lost += [f"{name}: {field}" for field in sorted(was - now)]
        for field in sorted(now - was):
            print(f"new in {name}: {field}")
    check(not lost, "each response has the fields and types of the last release", "\n".join(lost))


def validate(document: Any, exchanges: dict[str, Exchange]) -> None:
    from jsonschema import Draft202012Validator
    from openapi_spec_validator import OpenAPIV31SpecValidator

    def errors_of(part: Any, value: Any) -> list[str]:
        schemas = [media["schema"] for name, media in part["content"].items() if "json" in name]
        validators = [Draft202012Validator(schema | {"components": document["components"]}) for schema in schemas]
        return [f"{error.json_path}: {error.message[:200]}" for one in validators for error in one.iter_errors(value)]

    errors = [str(error) for error in OpenAPIV31SpecValidator(document).iter_errors()]
    check(not errors, f"{OPENAPI} is valid OpenAPI 3.1", "\n".join(errors))
    untried = {(path, method) for path, item in document["paths"].items() for method in item if method != "head"}
    untried.discard((OPENAPI, "get"))
    for name, exchange in exchanges.items():
        path, method = exchange.path.partition("?")[0], exchange.method.lower()
        path = path if path in document["paths"] else path.rpartition("/")[0] + "/{name}"
        if operation := document["paths"].get(path, {}).get(method):
            untried.discard((path, method))
            found = errors_of(operation["responses"]["200" if exchange.status == 200 else "default"], exchange.response)
            if isinstance(exchange.request, dict):
                found += errors_of(operation["requestBody"], exchange.request)
            errors += [f"{name}: {error}" for error in found]
    check(not untried, "each operation of the document was tried", untried)
    check(not errors, "each request and response matches the document", "\n".join(errors))


def main() -> None:
    need_packages(("openapi-spec-validator", "openapi_spec_validator"))
    old, _ = record(last_release())
    new, document = record(Path(outrigger_binary()))
    compare(old, new)
    validate(document, new)


if __name__ == "__main__":
    main()
