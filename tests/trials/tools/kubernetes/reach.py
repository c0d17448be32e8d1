"""Cases of the trial `kubernetes` about the ways to a service: the names of machines and of Services, the other addresses of a
Service, its topology, and a mesh that was founded anew."""

import contextlib
import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path

from harness.checks import check
from harness.processes import end
from tools.kubernetes import images, site
from tools.kubernetes.cluster import NODE, PODS, SERVICES, Json, until
from tools.kubernetes.site import (GATEWAY, SERVERS, allow, apply, attempt, call, count, execute, expect, get, kubectl, name_of,
                                   namespace, pod, pods, ready, run, service, shell, shop, thing)

APP = Path(__file__).with_name("app.py")
ZONE = "topology.kubernetes.io/zone"
AS_SIDECAR = ("setpriv", "--reuid=1337", "--regid=1337", "--clear-groups", "--inh-caps=+net_raw", "--ambient-caps=+net_raw")
REFUSED = "closed|error Connection"
UNTIL_NOT_FOUND = """
import http.client, time
connection, status, end = http.client.HTTPConnection("brief"), 0, time.monotonic() + 45
while status != 404 and time.monotonic() < end:
    connection.request("GET", "/")
    with connection.getresponse() as response:
        response.read()
    print(status := response.status)
    time.sleep(0.3)
"""
# Arguments: the address to connect to, and the target of the request that each line of its input asks for.
ON_DEMAND = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1])
connection.connect()
connection.auto_open = False
print("connected")
for _ in sys.stdin:
    connection.request("GET", sys.argv[2])
    with connection.getresponse() as response:
        print(response.status, response.read().decode().split("/")[0].strip())
"""
WITH_PAUSE = """
import http.client, sys, time
connection = http.client.HTTPConnection(sys.argv[1])
for pause in (0, int(sys.argv[2])):
    time.sleep(pause)
    connection.request("GET", "/")
    with connection.getresponse() as response:
        response.read()
    print(response.status)
"""


@dataclass
class Machine:
    """A member outside the cluster, in a network namespace."""

    address: str
    inside: list[str]

    def resolve(self, host: str) -> str:
        said = attempt(*self.inside, "busybox", "nslookup", "-type=a", host, "127.0.0.1:15053").stdout
        return found[1] if (found := re.search(r"Address: (127\.1[2-9]\d\.\S+)", said)) else ""

    def expect(self, url: str, pattern: str, what: str, *headers: str) -> None:
        def responses() -> site.Responses:
            return dict(json.loads(run(*self.inside, sys.executable, APP, "call", url, "3", *headers)))

        with contextlib.suppress(SystemExit):
            until(lambda: count(responses(), pattern) == 3, what, 30)
        check(count(last := responses(), pattern) == 3, what, f"{url}: {last}")


def on_server(*words: str) -> subprocess.CompletedProcess[str]:
    return attempt("kubectl", "exec", "-n", SERVERS, "outrigger-0", "--", "outrigger", *words)


@contextlib.contextmanager
def machine(name: str, number: int, application: int, *options: str) -> Iterator[Machine]:
    """Runs app.py and a sidecar for the port `application`. Only the account `web.prod` may call it."""
    server, token = re.findall(r"outrigger join (\S+) --token (\S+)", on_server("invite", name).stdout)[0]
    link, gateway, address = f"to-vm{number}", f"10.250.{number}.1", f"10.250.{number}.2"
    apply(SERVERS, allow("web.prod", name))
    with tempfile.TemporaryDirectory() as files, open(f"{files}/log", "w+", encoding="utf-8") as log:
        # The first process holds the network. Its end removes the link.
        holder = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; read line"], stdin=subprocess.PIPE,
                                  stdout=subprocess.PIPE)
        children: list[subprocess.Popen[bytes]] = [holder]
        try:
            assert holder.stdout and holder.stdout.readline()
            inside = ["nsenter", "--net", f"--target={holder.pid}"]
            shell(f"ip link add {link} type veth peer name vm netns {holder.pid}")
            shell(f"ip address add {gateway}/24 dev {link} && ip link set {link} up")
            for words in ("link set lo up", f"address add {address}/24 dev vm", "link set vm up",
                          f"route add {PODS} via {gateway}"):
                run(*inside, "ip", *words.split())
            binary, config = f"{files}/outrigger", f"{files}/member/outrigger.yaml"
            run("install", "-m755", images.which("outrigger"), binary)
            run("chown", "1337:1337", files)
            run(*inside, *AS_SIDECAR, binary, "join", server, "--token", token, "--dir", f"{files}/member",
                "--app", f"127.0.0.1:{application}", *options)
            if "--capture" in options:
                run(*inside, binary, "iptables", "apply", "-c", config)
                children.append(subprocess.Popen([*inside, binary, "iptables", "watch"], stdout=log, stderr=log))
            for command in (["env", f"NAME={name}", sys.executable, str(APP), "serve"],
                            [*AS_SIDECAR, binary, "run", "-c", config]):
                children.append(subprocess.Popen([*inside, *command], stdout=log, stderr=log))
            yield Machine(address, inside)
        except (Exception, SystemExit):
            print(f"--- {name}\n{Path(log.name).read_text(encoding='utf-8')[-3000:]}", flush=True)
            raise
        finally:
            for child in reversed(children):
                end(child)


def listing(name: str, endpoints: list[Json], ports: dict[int, int] | None = None, **spec: object) -> list[Json]:
    """A Service without a selector, and its slice. `ports` has the port of the endpoints for each port of the Service."""
    ports = ports or {80: 8080}
    return [service(name, "", selector=None, ports=[{"name": f"port-{port}", "port": port} for port in ports], **spec),
            thing("EndpointSlice", name, "discovery.k8s.io/v1", {"kubernetes.io/service-name": name}, addressType="IPv4",
                  ports=[{"name": f"port-{port}", "port": target} for port, target in ports.items()], endpoints=endpoints)]


def pods_call_machines() -> None:
    shop()
    namespace("locked", "without-capture", "restricted")
    apply("locked", pod("web", "web"))
    with machine("billing", 1, 8080) as billing, machine("ledger", 2, 2525, "--capture") as ledger:
        apply(SERVERS, allow("web.locked", "billing"))
        for space in ("prod", "locked"):
            apply(space, *listing("billing", [{"addresses": [billing.address]}], {80: 8080, 81: 8081}))
        apply("prod", *listing("ledger", [{"addresses": [ledger.address]}], {25: 2525, 81: 8081}))
        ready("locked")
        expect("prod/web", "http://billing.mesh/", "200 billing/", "a pod calls a machine by its name")
        expect("prod/web", "tcp://ledger.mesh:5432", "200 ledger/", "  also with TCP", 2)
        expect("prod/other", "http://billing/", "403", "a Service that lists a machine leads through its sidecar")
        with site.plaintext() as seen:
            expect("prod/web", "http://billing.mesh:1234/", r"200 billing/\S+ 8080", "every port of the name is the application")
            check(count(call("prod/web", "http://billing.mesh/", 3, "host=example.org"), "200 billing/") == 3, "  and any Host")
            expect("prod/other", "http://billing.mesh/", "403", "  and the rules apply")
            expect("prod/web", "http://billing/", r"200 billing/\S+ 8080", "the Service reaches the application")
            expect("prod/web", "tcp://ledger:25", "200 ledger/", "  also with TCP", 2)
            expect("prod/other", "tcp://ledger:25", REFUSED, "  under the rules", 2)
            expect("prod/web", "http://ledger:81/", r"200 ledger/\S+ 8081", "  and another port of a machine with capture")
            for host in ("billing", "billing.mesh"):
                expect("locked/web", f"http://{host}/", "200 billing/", f"a pod without capture calls {host}")
        check(not seen, "none of this was in plaintext", seen[:3])
        expect("prod/other", "http://billing:81/", r"200 billing/\S+ 8081", "without capture, another port stays open")
    for space, changes in (("prod", {}), ("mesh", {"externalIPs": ["192.0.2.1"]})):
        forged = thing("Service", "forged", labels={"outrigger.dev/names": "true"}, spec={"ports": [{"port": 80}], **changes})
        done = attempt("kubectl", "create", "-n", space, f"--as=system:serviceaccount:{SERVERS}:outrigger", "-f-",
                       given=json.dumps(forged))
        check("only write the names of machines" in done.stderr, f"the servers can create no other Service in `{space}`", done)
    kubectl("delete -n prod services,endpointslices billing ledger --ignore-not-found")
    kubectl("delete namespace locked --wait=false")


def machines_call_pods() -> None:
    shop()
    apply("prod", service("store", "api"), allow("office", "api.prod"))
    with machine("office", 3, 8080, "--capture") as office:
        address = until(lambda: office.resolve("store.prod.mesh"), "a machine resolves the name of a Service", 60)
        with site.plaintext() as seen:
            office.expect(f"http://{address}/", r"200 api/\S+ 8080", "a machine calls a Service by its name")
            office.expect(f"http://{address}:81/", r"200 api/\S+ 8081", "  on each of its ports")
            office.expect(f"tcp://{address}:25", r"200 api/\S+ 2525", "  also with TCP")
            office.expect(f"http://{office.resolve('api.prod.mesh')}:81/", r"200 api/\S+ 8081", "  or an account's, too")
        check(not seen, "  not in plaintext", seen[:3])
        office.expect(f"http://{office.resolve('plain.plain.mesh')}/", "200 plain/", "  and one without sidecars")
        check(not office.resolve("nothing.prod.mesh"), "other names do not resolve")
        parent, backend = {"group": "", "kind": "Service", "name": "store", "port": 80}, {"name": "store", "port": 81}
        spec = {"parentRefs": [parent], "rules": [{"backendRefs": [backend]}]}
        apply("prod", thing("HTTPRoute", "store", f"{GATEWAY}/v1", spec=spec))
        office.expect(f"http://{address}/", r"200 api/\S+ 8081", "the routes of the Service apply")
    kubectl("delete -n prod httproute/store service/store configmap/office-to-api.prod")


def external_addresses() -> None:
    shop()
    apply("prod", service("exposed", "api", type="LoadBalancer", externalIPs=["192.0.2.1"]))
    status = {"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.2"}]}}}
    kubectl("patch -n prod service/exposed --subresource=status -p", json.dumps(status))
    node_ports = {port["port"]: port["nodePort"] for port in get("/api/v1/namespaces/prod/services/exposed")["spec"]["ports"]}
    places = {"an external IP": ("192.0.2.1:80", "192.0.2.1:25"), "a load balancer": ("192.0.2.2:80", "192.0.2.2:25"),
              "a NodePort": (f"{NODE}:{node_ports[80]}", f"{NODE}:{node_ports[25]}")}
    for what, (http, tcp) in places.items():
        expect("prod/web", f"http://{http}/", "200 api/", f"a pod calls a Service at {what}")
        expect("prod/web", f"tcp://{tcp}", "200 api/", "  also with TCP", 2)
        expect("prod/other", f"http://{http}/", "403", "  and the rules apply")
    namespace("rival")
    victim = ready("prod", "api", 2)[0]["status"]["podIP"]
    ports = [{"name": f"port-{port}", "port": port, "targetPort": 8080} for port in (80, 8080, node_ports[80])]
    apply("rival", pod("rival", "api"), allow("web.prod", "api.rival"),
          service("rival", ports=ports, externalIPs=[victim, NODE, "192.0.2.2", "192.0.2.3"]))
    ready("rival")
    expect("prod/web", "http://192.0.2.3/", "200 rival/", "another namespace has an external IP of its own")
    for address in (f"{victim}:8080", "192.0.2.2", places["a NodePort"][0]):
        expect("prod/web", f"http://{address}/", "200 api/", f"  but cannot take over {address}")
    kubectl("delete -n rival service/rival")
    kubectl("delete namespace rival --wait=false")
    kubectl("delete -n prod service/exposed")


def topology() -> None:
    """The slices say that one of two pods runs on a second node."""
    shop()
    near, far = ready("prod", "api", 2)
    kubectl(f"label node node {ZONE}=a --overwrite")

    def endpoints(near_hints: Json, far_hints: Json) -> list[Json]:
        return [{"addresses": [one["status"]["podIP"]], "nodeName": node, "zone": zone, "hints": hints}
                for one, node, zone, hints in ((near, "node", "a", near_hints), (far, "other", "b", far_hints))]

    def hint(kind: str, name: str) -> Json:
        return {kind: [{"name": name}]}

    policy = {"policies": {"by-policy.prod_80": {"zones": "local"}}}
    local = {"internalTrafficPolicy": "Local"}
    apply("prod", *listing("local", endpoints({}, {}), None, **local), *listing("remote", endpoints({}, {})[1:], None, **local),
          *listing("by-zone", endpoints(hint("forZones", "b"), hint("forZones", "a"))),
          *listing("by-node", endpoints(hint("forNodes", "node"), hint("forNodes", "other"))),
          *listing("partly", endpoints(hint("forZones", "a"), {})), *listing("by-policy", endpoints({}, {})),
          thing("ConfigMap", "zones", labels={"outrigger.dev/rules": "true"}, data={"rules.yaml": json.dumps(policy)}))
    try:
        expect("prod/web", "http://local/", f"200 api/{name_of(near)}", "`internalTrafficPolicy: Local` stays on the node", 40)
        expect("prod/web", "http://remote/", "503", "  even if that has no pod", 2)
        expect("prod/web", "http://by-zone/", f"200 api/{name_of(far)}", "hints for zones choose the pod", 40)
        expect("prod/web", "http://by-node/", f"200 api/{name_of(near)}", "  and so do those for nodes", 40)
        check(len(responses := call("prod/web", "http://partly/", 40)) == 2, "  unless an endpoint has none", responses)
        expect("prod/web", "http://by-policy/", f"200 api/{name_of(near)}", "pods have zones for `zones: local`", 40)
    finally:
        kubectl(f"label node node {ZONE}-")
        kubectl("delete -n prod configmap/zones")
        kubectl("delete -n prod services,endpointslices local remote by-zone by-node partly by-policy --ignore-not-found")


def no_ready_pod() -> None:
    shop()
    address = ready("prod", "api", 2)[0]["status"]["podIP"]
    apply("prod", *listing("unready", [{"addresses": [address], "conditions": {"ready": False}}], {80: 8080, 81: 8081}))
    expect("prod/web", "http://unready:81/", "503", "a Service without a ready pod gives 503", 1)
    status, seconds = execute("prod/web", "curl", "-so/dev/null", "-w%{http_code} %{time_total}", "http://unready/").split()
    # Services that are still being discovered get 5 s.
    check(status == "503" and float(seconds) < 4.5, f"  and the first call does not wait for one: {seconds} s", status)
    kubectl("delete -n prod services,endpointslices unready --ignore-not-found")


def new_service() -> None:
    """The calls begin before the Service exists, so they would leave in plaintext if the sidecar did not wait for it."""
    shop()
    first, second, third = (str(ip_network(SERVICES)[at]) for at in (77, -77, -78))

    def waits(name: str, address: str, what: str, seconds: float = 0.5) -> None:
        # A node with a default route sends such packets away, so that the client repeats them. This one would reject some,
        # and `kubectl` would then have less than two seconds to create the Service.
        run("ip", "route", "replace", "blackhole", address)
        calling = ["kubectl", "exec", "-n", "prod", "web", "-c", "app", "--", "sh", "-c", f"echo; app call http://{address}/ 1"]
        with site.plaintext() as seen, subprocess.Popen(calling, stdout=subprocess.PIPE, text=True) as caller:
            assert caller.stdout and caller.stdout.readline()
            time.sleep(seconds)
            apply("prod", service(name, "api", clusterIP=address))
            responses = json.loads(caller.stdout.read())
        check(count(responses, "200 api/") == 1 and not seen, what, (responses, seen[:3]))

    waits("fresh", first, "a call waits for a new Service")
    execute("prod/web", "sh", "-c", f"for _ in 1 2 3 4 5 6 7 8; do curl -sm3 http://{second}/ & done; wait")
    waits("polled", second, "  also after calls that have waited in vain")
    waits("late", third, "  and if it began long before the Service", 3)
    kubectl("delete -n prod service polled late")
    with site.no_request_fails("a Service is deleted and created again", url=f"http://{first}/"):
        for _ in range(3):
            run("kubectl", "replace", "--force", "-n", "prod", "-f-", given=json.dumps(service("fresh", "api", clusterIP=first)))
            time.sleep(1)
    with site.no_request_fails("  open connections, also with a pause and another ClusterIP", url=f"http://{first}/", only="kept"):
        time.sleep(1)
        kubectl("delete -n prod service fresh")
        time.sleep(3)
        apply("prod", service("fresh", "api"))
        time.sleep(1)
    kubectl("delete -n prod service fresh")
    time.sleep(3)
    said = attempt("kubectl", "exec", "-n", "prod", "web", "-c", "outrigger", "--", "outrigger", "status").stdout
    check(said and "fresh.prod" not in said, "a deleted Service that nobody calls is no problem", said)


@contextlib.contextmanager
def locked_pod() -> Iterator[None]:
    """The pod `locked/web` has no capture, and may call `api.prod`."""
    namespace("locked", "without-capture", "restricted")
    apply("locked", pod("web", "web"))
    apply("prod", allow("web.locked", "api.prod"))
    ready("locked")
    expect("locked/web", "http://api.prod/", "200 api/", "a pod without capture calls `api`")
    yield
    kubectl("delete namespace locked --wait=false")


def deleted_service() -> None:
    shop()
    with locked_pod():
        apply("prod", service("gone", "api"))
        expect("locked/web", "http://gone.prod/", "200 api/", "  and a new Service")
        address = get("/api/v1/namespaces/prod/services/gone")["spec"]["clusterIP"]
        aliased = pod("aliased", "web")
        aliased["spec"]["hostAliases"] = [{"ip": address, "hostnames": ["alias.example"]}]
        apply("locked", aliased)
        ready("locked", "aliased")
        parent = {"group": "", "kind": "Service", "name": "gone", "port": 80}
        spec = {"parentRefs": [parent], "rules": [{"backendRefs": [{"name": "api", "port": 81}]}]}
        apply("prod", thing("HTTPRoute", "gone", f"{GATEWAY}/v1", spec=spec))
        expect("locked/aliased", "http://alias.example/", r"200 api/\S+ 8081", "  whose route applies under any name")
        # The address of a host expires after a second, which must not look as if its Service were gone.
        answered = execute("locked/aliased", "curl", "-sS", "--rate", "2/s", "http://alias.example/[1-6]")
        check(answered.count(" 8081 ") == 6, "  also later on the same connection", answered)
        kubectl("delete -n prod httproute/gone")
        with (site.plaintext() as seen,
              site.no_request_fails("open connections outlive their Service", url="http://gone/", only="kept"),
              site.no_request_fails("  without capture, too", "locked/web", "http://gone.prod/", only="kept")):
            time.sleep(1)
            kubectl("delete -n prod service gone")
            # Longer than a request waits for a Service.
            time.sleep(12)
        check(not seen, "  not in plaintext", seen[:3])
        apply("plain", service("gone", "plain"))
        expect("locked/web", "http://gone.plain/", "200 plain/", "it calls pods without a sidecar")
        with site.no_request_fails("  also after their Service is deleted", "locked/web", "http://gone.plain/", only="kept",
                                   app="plain"):
            time.sleep(1)
            kubectl("delete -n plain service gone")
            time.sleep(8)
    apply("prod", pod("brief", "api"), service("brief"))
    ready("prod", "brief")
    expect("prod/web", "http://brief/", "200 brief/", "a Service has one pod", 1)
    calling = ["kubectl", "exec", "-n", "prod", "web", "-c", "app", "--", "python3", "-uc", UNTIL_NOT_FOUND]
    with subprocess.Popen(calling, stdout=subprocess.PIPE, text=True) as caller:
        assert caller.stdout and caller.stdout.readline()
        kubectl("delete -n prod service/brief pod/brief --grace-period=1")
        statuses = caller.stdout.read().split()
    check(statuses[-1:] == ["404"], "  and when both are gone, an open connection stops calling that pod", statuses)
    unused = ip_network(SERVICES)[-79]
    routed = pod("routed", "web")
    settings = {"routes": [{"name": "legacy", "match": {"hosts": ["legacy.example"]}, "service": "api.prod_80"}]}
    routed["metadata"]["annotations"] = {"outrigger.dev/settings": json.dumps(settings)}
    routed["spec"]["hostAliases"] = [{"ip": str(unused), "hostnames": ["legacy.example"]}]
    apply("prod", routed)
    ready("prod", "routed")
    expect("prod/routed", "http://legacy.example/", "200 api/", "a route takes its host at a ClusterIP without a Service", 2)
    kubectl("delete -n prod pod/routed --wait=false")


def paused_connections() -> None:
    shop()
    apply("plain", service("paused", "plain"), pod("ending", "web"), service("ending"))
    apply("prod", service("paused", "api"))
    ready("plain", "ending")
    hosts = ("paused.plain", "paused.prod", "ending.plain")
    for host in hosts:
        expect("prod/web", f"http://{host}/", "200", f"`web` calls {host}", 1)
    with contextlib.ExitStack() as stack:
        calling = ["kubectl", "exec", "-n", "prod", "web", "-c", "app", "--", "python3", "-uc", WITH_PAUSE]
        callers = [stack.enter_context(subprocess.Popen([*calling, host, "35"], stdout=subprocess.PIPE, text=True))
                   for host in hosts]
        first = [one.stdout and one.stdout.readline() for one in callers]
        kubectl("delete -n prod service/paused")
        kubectl("delete -n plain service/paused service/ending pod/ending --grace-period=1")
        second = [one.stdout and one.stdout.readline() for one in callers]
    check(first == ["200\n"] * 3 and second[:2] == ["200\n"] * 2,
          "a connection that pauses stays with the pod of a deleted Service, with or without a sidecar", (first, second))
    # An attempt would have ended with 502 or 504.
    check(second[2] == "404\n", "  and does not try the address of a pod that has ended meanwhile", second)


@contextlib.contextmanager
def open_connection(space: str, address: str, target: str = "/") -> Iterator[Callable[[], str]]:
    """Connects from the pod `web`. The function sends a request, and returns the status and the application that has answered."""
    calling = ["kubectl", "exec", "-in", space, "web", "-c", "app", "--", "python3", "-uc", ON_DEMAND, address, target]
    with subprocess.Popen(calling, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as caller:
        def request() -> str:
            print(file=caller.stdin, flush=True)
            return caller.stdout.readline().strip() if caller.stdout else ""

        assert caller.stdout and caller.stdout.readline()
        yield request


def changed_services() -> None:
    """Open connections keep working as they do with kube-proxy, to pods with and without a sidecar."""
    shop()
    with locked_pod():
        for space, app in (("prod", "api"), ("plain", "plain")):
            host, served = f"changing.{space}", f"200 {app}"
            apply(space, service("changing", app))
            for caller in ("prod/web", "locked/web"):
                expect(caller, f"http://{host}/", served, f"{caller} calls {host}", 1)
            address = get(f"/api/v1/namespaces/{space}/services/changing")["spec"]["clusterIP"]
            with (open_connection("prod", host) as used, open_connection("prod", host) as unused,
                  open_connection("locked", "127.0.0.1:15001", f"http://{address}/") as by_address):
                check((got := [used(), by_address()]) == [served] * 2, "  on connections that stay open", got)
                apply(space, service("changing", "nothing"))
                expect("locked/web", f"http://{host}/", "503", "  the Service selects no pod", 1)
                check((got := [used(), by_address()]) == [served] * 2, "  they keep their pod", got)
                kubectl(f"delete -n {space} service changing")
                apply("locked", service("stranger", "web", clusterIP=address))
                time.sleep(3)
                check((got := [used(), unused(), by_address()]) == [served] * 3,
                      "  also when it is deleted, and a stranger gets its address", got)
                kubectl("delete -n locked service stranger")
                apply(space, service("changing", app))
                expect("locked/web", f"http://{host}/", served, "  it returns with another address", 1)
                check((got := [used(), unused(), by_address()]) == [served] * 3, "  and they still work", got)
            kubectl(f"delete -n {space} service changing")


def unused_connections() -> None:
    """A rule for a path forbids byte streams, as which the sidecars have forwarded a connection without a request."""
    shop()
    rule = {"source": "web.prod", "destination": "api.prod", "action": "deny", "permissions": [{"path_prefix": "/secret"}]}
    with open_connection("prod", "api") as allowed, open_connection("prod", "api", "/secret") as denied:
        time.sleep(1)
        apply("prod", thing("ConfigMap", "secret-path", labels={"outrigger.dev/rules": "true"},
                            data={"rules.yaml": json.dumps({"intentions": {"secret-path": rule}})}))
        expect("prod/web", "http://api/secret", "403", "a new rule denies a path")
        # Open connections are checked 3 s after a change.
        time.sleep(5)
        got = [allowed(), denied()[:3]]
    check(got == ["200 api", "403"], "  and applies to the requests on connections that were unused until then", got)
    kubectl("delete -n prod configmap secret-path")
    expect("prod/web", "http://api/secret", "200", "  until it is deleted")


def missing_backend() -> None:
    shop()
    valid, missing = {"name": "api", "port": 80}, {"name": "missing", "port": 80}
    for name, backends in (("all-missing", [missing]), ("half-missing", [missing, valid])):
        spec = {"parentRefs": [{"group": "", "kind": "Service", "name": name, "port": 80}], "rules": [{"backendRefs": backends}]}
        apply("prod", service(name, "api"), thing("HTTPRoute", name, f"{GATEWAY}/v1", spec=spec))
        expect("prod/web", f"http://{name}/", "500", f"the route `{name}` has a backend that does not exist", 1)
        site.status_says("prod/web", f"the route `{name}.prod/", "  and the caller's `status` names it")
        kubectl(f"delete -n prod httproute/{name} service/{name}")


def start_with_allowed_hosts(name: str) -> None:
    """Starts the pod `name` in `prod`, with an account of its own that may call no host of these trials."""
    policies = json.dumps({"policies": {f"{name}.prod": {"egress": {"hosts": ["api.example.com"]}}}})
    apply("prod", thing("ServiceAccount", name), pod(name, name),
          thing("ConfigMap", name, labels={"outrigger.dev/rules": "true"}, data={"egress.yaml": policies}))
    ready("prod", name)
    expect(f"prod/{name}", f"http://{pods('plain', 'plain')[0]['status']['podIP']}:8080/", "403", "a pod has a list of hosts", 1)


def replaced_without_sidecars() -> None:
    """The caller has a list of allowed hosts, which must not take the pod of a deleted Service for a host outside."""
    shop()
    start_with_allowed_hosts("listed")
    apply("plain", service("moved", "plain"))
    expect("prod/listed", "http://moved.plain/", "200 plain/", "a pod with capture calls a Service without sidecars")
    with site.no_request_fails("  which is deleted, and returns with another address", "prod/listed", "http://moved.plain/",
                               only="kept", app="plain"):
        time.sleep(1)
        kubectl("delete -n plain service moved")
        time.sleep(4)
        apply("plain", service("moved", "plain", clusterIP=str(ip_network(SERVICES)[-80])))
        time.sleep(4)
    said = site.attempt("kubectl", "exec", "-n", "prod", "listed", "-c", "outrigger", "--", "outrigger", "status").stdout
    check("moved.plain_80" in said, "  and the open connections have returned to it", said)
    kubectl("delete -n prod pod/listed configmap/listed --wait=false")
    kubectl("delete -n plain service/moved")


def causes_of_denials() -> None:
    shop()
    for url in ("http://api/", f"http://{pods('prod', 'api')[0]['status']['podIP']}:8080/"):
        expect("prod/other", url, "403", "a caller has no rule")
    time.sleep(1)
    causes = json.loads(on_server("status", "--all", "-o", "json").stdout)["causes"]
    denials = [one for one in causes if one["condition"] == "calls-denied"]
    check([one["text"] for one in denials] == ["no rule allows other.prod → api.prod"], "`status --all` says why, once", causes)
    check({one["to"] for one in denials[0]["effects"]} == {"api.prod", "api.prod_80"}, "  for both ways", causes)
    check("source: other.prod, destination: api.prod" in denials[0]["remedy"], "  with the rule that is missing", causes)


def unknown_service() -> None:
    """While the servers are down, no sidecar learns of a Service or of a port."""
    shop()
    permissive = pod("open", "api")
    permissive["metadata"]["annotations"] = {"outrigger.dev/mtls": "permissive"}
    apply("prod", permissive, service("grown", "api", ports=[{"name": "port-80", "port": 80, "targetPort": 8080}]))
    ready("prod", "open")
    expect("prod/web", "http://grown/", "200 api/", "a Service has one port")

    def answers(where: str, url: str, pattern: str, what: str) -> None:
        check(count(responses := call(where, url, 3), pattern) == 3, what, responses)

    with locked_pod():
        start_with_allowed_hosts("limited")
        kubectl(f"scale -n {SERVERS} statefulset/outrigger --replicas=0")
        try:
            until(lambda: not get(f"/api/v1/namespaces/{SERVERS}/pods")["items"], "the servers are gone")
            apply("prod", service("unknown", "api"), service("grown", "api"), service("open"))
            apply("plain", service("unknown", "plain"))
            expect("plain/plain", "http://unknown/", "200 plain/", "DNS and kube-proxy know the new Services")
            with site.plaintext() as seen:
                answers("prod/web", "http://unknown/", r"200 api/\S+ 8080", "a Service that is created without servers answers")
                answers("prod/web", "tcp://unknown:25", r"200 api/\S+ 2525", "  also with TCP")
                answers("prod/other", "http://unknown/", "403", "  and the rules apply")
                answers("locked/web", "http://unknown.prod/", "200 api/", "  without capture")
                answers("locked/web", "tcp://unknown.prod:25", "200 api/", "  and by CONNECT")
                answers("prod/web", "http://grown:81/", r"200 api/\S+ 8081", "so does a new port of a known Service")
                answers("prod/web", "http://open/", "200 open/", "a permissive pod sees the identity of its caller")
                answers("prod/web", "tcp://open:25", "200 open/", "  also with TCP")
                with site.no_request_fails("load on such a Service", url="http://unknown/"):
                    time.sleep(4)
            check(not seen, "  none of this was in plaintext", seen[:3])
            answers("prod/web", "http://unknown.plain/", "200 plain/", "pods without a sidecar answer, too")
            answers("prod/web", "tcp://unknown.plain:25", "200 plain/", "  also with TCP")
            answers("prod/limited", "http://unknown.plain/", "200 plain/", "  also for a pod with a list of allowed hosts")
            call("prod/other", "http://unknown/", 5)
            site.status_says("prod/other", "requests that passed through to `api.prod` were denied",
                             "a denied caller reads it in `status`")
            said = site.status_of("prod/other")
            check("store-unreachable" in said and "store-few-voters" not in said, "  and that no server is left", said)
            apply("prod", service("brief", "api"))
            expect("locked/web", "http://brief.prod/", "200 api/", "another Service stays unknown")
            with (site.no_request_fails("  and open connections outlive it", url="http://brief/", only="kept"),
                  site.no_request_fails("  without capture, too", "locked/web", "http://brief.prod/", only="kept")):
                time.sleep(5)
                kubectl("delete -n prod service brief")
                time.sleep(12)
        finally:
            kubectl(f"scale -n {SERVERS} statefulset/outrigger --replicas=3")
        with site.no_request_fails("the servers return", url="http://unknown/"):
            ready(SERVERS, count=3)
            time.sleep(3)
    kubectl("delete -n prod pod/open pod/limited configmap/limited service/open service/grown service/unknown --wait=false")
    kubectl("delete -n plain service/unknown")


def ports_of_sidecars() -> None:
    shop()
    numbers = (15001, 15006, 15020)
    apply("prod", service("same", "api", ports=[{"name": f"port-{port}", "port": port, "targetPort": 8080} for port in numbers]))
    with site.plaintext() as seen:
        for port in numbers:
            expect("prod/web", f"http://same:{port}/", "200 api/", f"a Service has the port {port}", 3)
            expect("prod/other", f"http://same:{port}/", "403", "  and the rules apply", 1)
    check(not seen, "  not in plaintext", seen[:3])
    address = pods("prod", "api")[0]["status"]["podIP"]
    expect("prod/other", f"http://{address}:15020/metrics", "200 #", "a pod of the mesh reads the metrics of another sidecar", 1)
    kubectl("delete -n prod service/same")


def http2_callers() -> None:
    """Port 9090 of the application speaks only HTTP/2, and port 8080 only HTTP/1.1."""
    shop()
    api, plain = (pods(space, app)[0]["status"]["podIP"] for space, app in (("prod", "api"), ("plain", "plain")))
    meshed = ["api.prod:9090", "api.prod:80", f"{api}:9090", f"{api}:8080"]
    others = ["plain.plain:9090", f"{plain}:9090"]
    with locked_pod():
        # Without capture, a tunnel to a pod without a sidecar is not converted to HTTP/1.1.
        for where, options, hosts in (("prod/web", [], [*meshed, *others, "plain.plain:80", f"{plain}:8080"]),
                                      ("locked/web", ["--proxytunnel"], meshed + others)):
            curl = ["curl", "-sSo/dev/null", "-w%{http_code}", "--http2-prior-knowledge", "-dx", *options]
            for host in hosts:
                status = execute(where, *curl, f"http://{host}/")
                check(status == "200", f"{where} calls {host} with HTTP/2", status)


def failing_without_sidecar() -> None:
    shop()
    address = get("/api/v1/namespaces/plain/services/plain")["spec"]["clusterIP"]
    apply("plain", service("single", "plain", clusterIP="None", ports=[{"port": 8080}]),
          service("closed", "plain", ports=[{"port": 5432}]))
    own = pods("plain", "plain")[0]["status"]["podIP"]
    expect("prod/web", "http://single.plain:8080/", "200 plain/", "a headless Service has no sidecars")
    execute("plain/plain", "touch", "/tmp/no-http")
    try:
        # The readiness probe then ends the pod's turn, so that the calls fail in either way.
        call("prod/web", f"http://{address}/ready", 8)
        site.status_says("prod/web", "passed through to `plain.plain_80` failed",
                         "`status` names a failing Service without sidecars")
        for _ in range(3):
            time.sleep(11)
            call("prod/web", f"http://{own}:8080/ready")
            call("prod/web", f"http://{own}:8081/", 30)
        site.status_says("prod/web", "3 of the last 3 requests that passed through to `single.plain_8080` failed",
                         "  also a headless one, if the calls are rare, and another port of its pod works")
    finally:
        execute("plain/plain", "rm", "/tmp/no-http")
    ready("plain")
    expect("prod/web", "http://single.plain:8080/", "200 plain/", "  which then answers again", 1)
    check(until(lambda: (said := site.status_of("prod/web")) and "single.plain" not in said, "the report ends", 5),
          "  and is no longer named")
    expect("prod/web", "http://plain.plain/", "200 plain/", "the Service with a ClusterIP answers again, too")
    call("prod/web", "tcp://closed.plain:5432", 6)
    site.status_says("prod/web", "connections to `closed.plain_5432`", "`status` names one that refuses connections", 0)
    call("prod/web", f"tcp://{own}:5432", 6)
    site.status_says("prod/web", f"connections to `{own}:5432`", "  or whose pod does")
    kubectl("delete -n plain service/closed service/single")


def founded_anew() -> None:
    """Replaces the mesh, and leaves no pod of `shop`."""
    shop()

    def reported() -> str:
        return "".join(re.findall(r"earlier mesh: .*", on_server("status", "--all", "-o", "json").stdout))

    check(not reported(), "all pods are members")
    kubectl(f"scale -n {SERVERS} statefulset/outrigger --replicas=0")
    kubectl(f"delete -n {SERVERS} persistentvolumeclaims --all")
    kubectl(f"delete -n {SERVERS} configmap/outrigger-roots")
    apply(SERVERS, *(site.volume() for _ in range(3)))
    kubectl(f"scale -n {SERVERS} statefulset/outrigger --replicas=3")
    ready(SERVERS, count=3)
    check(until(lambda: "prod/web" in reported(), "the old pods are named"), "`status --all` names the pods of the lost mesh")
    print(on_server("status", "--all").stdout, flush=True)
    kubectl("delete pods -A -l outrigger.dev/sidecar=true --grace-period=1")
    shop.cache_clear()
    check(until(lambda: len(pods("prod", "api")) == 2 and not reported(), "the report ends"), "  until they are replaced")


CASES = (pods_call_machines, machines_call_pods, external_addresses, topology, no_ready_pod, new_service, deleted_service,
         paused_connections, replaced_without_sidecars, causes_of_denials, unknown_service, ports_of_sidecars,
         changed_services, unused_connections, missing_backend, http2_callers, failing_without_sidecar)
