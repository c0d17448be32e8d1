"""The case `mesh_profile` of the trial `kubernetes`: what each of the 22 tests of the mesh in Gateway API 1.6 asks for, under the
name of that test. The API server checks each route and adds its defaults; definitions.py says by which schema."""

import collections
import contextlib
import json
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from harness.checks import check
from tools.kubernetes import site
from tools.kubernetes.cluster import Json, until
from tools.kubernetes.site import GATEWAY, allow, apply, execute, get, kubectl, namespace, pod, ready, service, thing

PRODUCER, CONSUMER = "producer", "consumer"
# In this pod, `echo-v1` is its own host name. So the calls name that Service with its namespace.
CLIENT = f"{PRODUCER}/echo-v1"
# Runs in a pod. Takes a list of URLs with headers, and prints the responses.
ASK = """
import http.client, json, sys, urllib.parse
responses = []
for url, headers in json.loads(sys.argv[1]):
    host = urllib.parse.urlsplit(url).netloc
    connection = http.client.HTTPConnection(host, timeout=10)
    try:
        connection.request("GET", url.split(host, 1)[1], headers=headers | {"x-echo": "1"})
        response = connection.getresponse()
    except OSError as error:
        responses.append({"status": repr(error)})
        continue
    body = response.read()
    seen = json.loads(body) if body.startswith(b'{"app"') else {}
    responses.append(seen | {"status": response.status, "answer": {name.lower(): text for name, text in response.getheaders()}})
print(json.dumps(responses))
"""


@dataclass
class Call:
    """A request, and what must come of it. A header with `None` must be missing."""
    url: str
    app: str | None = None
    sent: dict[str, str] = field(default_factory=dict)
    status: int = 200
    path: str | None = None
    arrives: dict[str, str | None] = field(default_factory=dict)
    answer: dict[str, str | None] = field(default_factory=dict)

    def is_met_by(self, response: Json) -> bool:
        return (response["status"] == self.status and self.app in (None, response.get("app"))
                and self.path in (None, response.get("path"))
                and all(response["headers"].get(name) == text for name, text in self.arrives.items())
                and all(response["answer"].get(name) == text for name, text in self.answer.items()))


def ask(where: str, calls: list[Call]) -> list[Json]:
    requests = [(f"http://{one.url}", one.sent) for one in calls]
    return list(json.loads(execute(where, "python3", "-c", ASK, json.dumps(requests))))


def expect(what: str, *calls: Call, where: str = CLIENT) -> None:
    def unmet() -> list[tuple[Call, Json]]:
        pairs = zip(calls, ask(where, list(calls)), strict=True)
        return [(one, response) for one, response in pairs if not one.is_met_by(response)]

    with contextlib.suppress(SystemExit):
        until(lambda: not unmet(), what, 20)
    left = unmet()
    check(not left, what, left)


def to(version: str, port: int = 80, **more: object) -> Json:
    return {"name": f"echo-{version}", "port": port, **more}


def match(prefix: str = "/", exact: str = "", headers: dict[str, str] | None = None, **query: str) -> Json:
    def values(named: dict[str, str]) -> list[Json]:
        return [{"name": name, "value": value} for name, value in named.items()]

    return {"path": {"type": "Exact" if exact else "PathPrefix", "value": exact or prefix},
            **({"headers": values(headers)} if headers else {}), **({"queryParams": values(query)} if query else {})}


def rule(backend: Json | None, *matches: Json, filters: list[Json] | None = None, **more: object) -> Json:
    parts = {"matches": list(matches), "backendRefs": [backend] if backend else [], "filters": filters}
    return {key: part for key, part in parts.items() if part} | more


def route(name: str, parent: Json, *rules: Json, kind: str = "HTTPRoute") -> Json:
    return thing(kind, name, f"{GATEWAY}/v1", spec={"parentRefs": [{"group": "", "kind": "Service", **parent}], "rules": rules})


def use(*rules: Json, parent: Json | None = None, space: str = PRODUCER, name: str = "test", kind: str = "HTTPRoute") -> None:
    """Replaces a route, and waits for its status."""
    apply(space, route(name, parent or {"name": "echo", "port": 80}, *rules, kind=kind))

    def conditions() -> list[Json]:
        one = get(f"/apis/{GATEWAY}/v1/namespaces/{space}/{kind.lower()}s/{name}")
        found = [state for parent in one.get("status", {}).get("parents", []) for state in parent["conditions"]]
        return [state for state in found if state["observedGeneration"] == one["metadata"]["generation"]]

    states = until(conditions, "the route has a status", 30)
    if any(state["status"] != "True" for state in states):
        check(False, "the route is accepted", states)


def edits(side: str, add: dict[str, str] | None = None, remove: tuple[str, ...] = (), **fixed: str) -> Json:
    def named(values: dict[str, str]) -> list[Json]:
        return [{"name": name.replace("_", "-"), "value": value} for name, value in values.items()]

    return {"type": f"{side.title()}HeaderModifier",
            f"{side}HeaderModifier": {"set": named(fixed), "add": named(add or {}), "remove": remove}}


def new_path(full: str = "", prefix: str = "") -> Json:
    return {"type": "ReplaceFullPath", "replaceFullPath": full} if full else {"type": "ReplacePrefixMatch",
                                                                              "replacePrefixMatch": prefix}


def parents() -> None:
    expect("MeshBasic", Call("echo/"))
    use(rule(to("v1", 81)))
    expect("MeshHTTPRouteSimpleSameNamespace", *[Call("echo/", "echo-v1")] * 10)
    use(rule(to("v1"), match(exact="/v1")), rule(to("v2"), match(exact="/v2")), parent={"name": "echo"})
    expect("MeshTrafficSplit", *[Call("echo/v1", "echo-v1"), Call("echo/v2", "echo-v2")] * 5)
    use(rule(to("v1"), match("/named"), name="named"), rule(to("v2"), match("/plain")))
    expect("MeshHTTPRouteNamedRule", Call("echo/named", "echo-v1"), Call("echo/plain", "echo-v2"))
    marked: dict[str, str | None] = {"x-route": "on"}
    unmarked: dict[str, str | None] = {"x-route": None}
    use(rule(to("v2"), filters=[edits("response", X_Route="on")]), parent={"name": "echo-v2"})
    address = ready(PRODUCER, "echo-v2")[0]["status"]["podIP"]
    expect("MeshFrontend", Call("echo-v2/", "echo-v2", answer=marked), Call(f"{address}:8080/", "echo-v2", answer=unmarked))
    expect("MeshFrontendHostname", Call("echo-v2/", "echo-v2", {"Host": "echo-v1"}, answer=marked),
           Call("echo-v1.producer/", "echo-v1", {"Host": "echo-v2"}, answer=unmarked))
    use(rule(to("v1"), filters=[edits("response", X_Route="on")]), parent={"name": "echo-v1", "port": 80}, name="port")
    expect("MeshPorts", Call("echo-v1.producer/", "echo-v1", answer=marked),
           Call("echo-v1.producer:81/", "echo-v1", answer=unmarked),
           Call("echo-v2/", "echo-v2", answer=marked), Call("echo-v2:81/", "echo-v2", answer=marked))
    kubectl(f"delete -n {PRODUCER} httproute/port")


def matches() -> None:
    use(rule(to("v1"), match(), match(headers={"version": "1"})), rule(to("v2"), match("/v2"), match(headers={"version": "2"})))
    expect("MeshHTTPRouteMatching", *(Call(f"echo{path}", "echo-v1") for path in ("/", "/other", "/v2other", "/a/v2/b")),
           *(Call(f"echo{path}", "echo-v2") for path in ("/v2", "/v2/", "/v2/a")),
           Call("echo/", "echo-v1", {"Version": "1"}), Call("echo/", "echo-v2", {"Version": "2"}))
    use(rule(to("v1"), match(tree="oak")), rule(to("v2"), match(tree="elm")),
        rule(to("v2"), match(headers={"v": "1"}, tree="oak")),
        rule(to("v1"), match("/a", tree="fir"), match("/b", headers={"v": "3"}, tree="yew")),
        rule(to("v1"), match("/c")), rule(to("v2"), match(tree="ash")))
    expect("MeshHTTPRouteQueryParamMatching",
           *(Call(f"echo{path}", "echo-v1") for path in ("/?tree=oak", "/x?tree=oak&b=c", "/a?tree=fir", "/c?tree=ash")),
           Call("echo/?tree=elm&b=c", "echo-v2"), Call("echo/?tree=oak", "echo-v2", {"v": "1"}),
           Call("echo/b?tree=yew", "echo-v1", {"v": "3"}),
           *(Call(f"echo{path}", status=404) for path in ("/", "/?b=c", "/?tree=oakelm", "/?tree=fir", "/b?tree=yew")))
    use(rule(to("v1")), rule(to("v2"), match(headers={"Host": "beta.example"})),
        rule(to("v1"), match("/set"), filters=[edits("request", Host="new.example")]))
    expect("beyond the profile, `Host` can be matched and set", Call("echo/", "echo-v2", {"Host": "beta.example"}),
           Call("echo/", "echo-v1"), Call("echo/set", arrives={"host": "new.example"}))


def redirects() -> None:
    def each(what: str, *cases: tuple[Json, int, str]) -> None:
        filters = [{"type": "RequestRedirect", "requestRedirect": {"statusCode": status} | keys} for keys, status, _ in cases]
        use(*(rule(None, match(f"/{number}"), filters=[one]) for number, one in enumerate(filters)))
        expect(what, *(Call(f"echo/{number}/a", status=status, answer={"location": location})
                       for number, (_, status, location) in enumerate(cases)))

    host: Json = {"hostname": "example.org"}
    for status in (303, 307, 308):
        each(f"MeshHTTPRoute{status}Redirect", ({}, status, "http://echo/0/a"))
    each("MeshHTTPRouteRedirectHostAndStatus", (host, 302, "http://example.org/0/a"), (host, 301, "http://example.org/1/a"))
    each("MeshHTTPRouteRedirectPort", ({"port": 8083}, 302, "http://echo:8083/0/a"),
         (host | {"port": 8083}, 301, "http://example.org:8083/1/a"))
    each("MeshHTTPRouteSchemeRedirect", ({"scheme": "https"}, 302, "https://echo/0/a"),
         (host | {"scheme": "https"}, 301, "https://example.org/1/a"))
    each("MeshHTTPRouteRedirectPath", ({"path": new_path(prefix="/new")}, 302, "http://echo/new/a"),
         ({"path": new_path("/whole")}, 301, "http://echo/whole"),
         (host | {"path": new_path(prefix="/new")}, 301, "http://example.org/new/a"),
         (host | {"path": new_path("/whole")}, 302, "http://example.org/whole"))


def modifiers() -> None:
    change = edits("request", {"X-Added": "new"}, ("X-Removed", "X-Gone"), X_Set="new")
    sent = {"x-set": "old", "X-Added": "old", "x-removed": "old", "X-Other": "old"}
    changed: dict[str, str | None] = {"x-set": "new", "x-added": "old,new", "x-removed": None, "x-other": "old"}
    for what, one in (("MeshHTTPRouteRequestHeaderModifier", rule(to("v1"), match("/rule"), filters=[change])),
                      ("MeshHTTPRouteBackendRequestHeaderModifier", rule(to("v1", filters=[change]), match("/backend")))):
        use(one)
        url = "echo" + one["matches"][0]["path"]["value"]
        expect(what, Call(url, "echo-v1", sent, arrives=changed),
               Call(url, "echo-v1", arrives={"x-set": "new", "x-added": "new"}))
    paths = {"/prefix/a": new_path(prefix="/a"), "/strip": new_path(prefix="/"), "/full": new_path("/whole")}
    use(*(rule(to("v1"), match(prefix), filters=[{"type": "URLRewrite", "urlRewrite": {"path": path}}, change])
          for prefix, path in paths.items()))
    expect("MeshHTTPRouteRewritePath", *(Call(f"echo{old}", "echo-v1", sent, path=new, arrives=changed) for old, new in
                                         (("/prefix/a/b", "/a/b"), ("/strip/c", "/c"), ("/strip", "/"), ("/full/d/e", "/whole"))))


def weights() -> None:
    def is_divided(what: str, send: Callable[[], list[Any]]) -> None:
        # 350 of 500, within five standard deviations.
        def is_right() -> bool:
            apps = collections.Counter(send())
            return 298 < apps["echo-v1"] < 402 and apps["echo-v1"] + apps["echo-v2"] == 500

        check(until(is_right, what, 60), what)

    def backends(port: int) -> list[Json]:
        return [to("v1", port, weight=70), to("v2", port, weight=30), to("none", port, weight=0, name="echo")]

    def grpc() -> list[Any]:
        # Some versions of curl cannot use a connection with prior knowledge again.
        once = "curl -sS -D- -o/dev/null --http2-prior-knowledge -Hcontent-type:application/grpc -d '' echo:9090/a.B/C"
        heads = execute(CLIENT, "sh", "-c", f"i=0; while [ $i -lt 500 ]; do {once}; i=$((i+1)); done")
        return [line.split()[1].split("/")[0] for line in heads.splitlines() if line.startswith("x-pod:")]

    use(rule(None) | {"backendRefs": backends(80)})
    is_divided("MeshHTTPRouteWeight", lambda: [one.get("app") for one in ask(CLIENT, [Call("echo/")] * 500)])
    use({"backendRefs": backends(9090)}, parent={"name": "echo", "port": 9090}, kind="GRPCRoute")
    is_divided("MeshGRPCRouteWeight", grpc)


def consumers() -> None:
    url, outsider = f"echo.{PRODUCER}", f"{CONSUMER}/web"
    use(rule(to("v1"), match(), match(exact="/exact"), filters=[edits("response", X_Route="producer")]))
    of_producer = [Call(f"{url}{path}", "echo-v1", answer={"x-route": "producer"}) for path in ("/", "/exact")]
    expect("the route of a producer applies to another namespace", *of_producer, where=outsider)
    use(rule(to("v2", namespace=PRODUCER), filters=[edits("response", X_Route="consumer")]),
        parent={"name": "echo", "namespace": PRODUCER}, space=CONSUMER)
    expect("MeshConsumerRoute", *(Call(one.url, "echo-v2", answer={"x-route": "consumer"}) for one in of_producer),
           where=outsider)
    expect("  and the callers of other namespaces keep the route of the producer", *of_producer)
    kubectl(f"delete -n {CONSUMER} httproute/test")
    expect("  which applies again when that of the consumer is deleted", *of_producer, where=outsider)


def mesh_profile() -> None:
    site.install()
    namespace(PRODUCER)
    namespace(CONSUMER)
    versions = [pod(name, "api") for name in ("echo-v1", "echo-v2")]
    for one in versions:
        one["metadata"]["labels"]["family"] = "echo"
    apply(PRODUCER, *versions, service("echo-v1"), service("echo-v2"), service("echo", selector={"family": "echo"}),
          allow(f"web.{CONSUMER}", f"api.{PRODUCER}"))
    apply(CONSUMER, pod("web", "web"))
    try:
        ready(PRODUCER, count=2)
        ready(CONSUMER)
        site.expect(CLIENT, "http://echo/", "200 echo", "the Services are known")
        for part in (parents, matches, redirects, modifiers, weights, consumers):
            part()
    finally:
        kubectl(f"delete namespaces {PRODUCER} {CONSUMER} --wait=false")
