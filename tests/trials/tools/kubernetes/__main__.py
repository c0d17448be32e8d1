"""Outrigger on a real Kubernetes (cluster.py), with the commands of docs/guides/operate/kubernetes.md. Needs root, and a
binary with the feature `kubernetes`. Times are printed, not checked.

Needs containerd, Kubernetes, Helm, and cloud-provider-kind for the definitions of the Gateway API (definitions.py); .ci/full
gets the last three with micromamba. The cluster's DNS server is dnsmasq."""

import contextlib
import ctypes
import functools
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from harness import cases
from harness.checks import check, measured
from harness.hosts import ask
from harness.needs import need_tools
from harness.processes import end
from harness.programs import ROOT, outrigger_binary, python_module
from tools.kubernetes import definitions, guides, images, injection, nodes, reach, release, restrictions, several_nodes, site
from tools.kubernetes.argo import argo_cd
from tools.kubernetes.cluster import PODS, READY, Api, Json, need_cluster_tools, until
from tools.kubernetes.egress import allowed_hosts
from tools.kubernetes.greed import beyond_the_share, greed
from tools.kubernetes.mesh_profile import mesh_profile
from tools.kubernetes.node_agent import CASES as AGENT
from tools.kubernetes.scale import forty_teams
from tools.kubernetes.site import (GATEWAY, SERVERS, allow, apply, attempt, call, commands, count, execute, expect, get, kubectl,
                                   name_of, namespace, no_request_fails, pod, pods, ready, run, service, shell, shop, thing,
                                   workload)
from tools.kubernetes.socket_balancer import socket_balancer

FIXTURES = ROOT / "tests/fixtures/kubernetes"
OUTAGE_SECONDS = 120


def three_commands() -> None:
    _, label, deploy, *proof = commands("Install")
    site.install()
    shell(label)
    shell(deploy)
    printed = [shell(command) for command in proof]
    check("hello from api" in printed[-1], "after three commands, `web` calls `api`", printed)
    stranger = attempt("kubectl", "run", "stranger", "--rm", "--attach", "--restart=Never", f"--image={images.BUSYBOX}",
                       "--pod-running-timeout=2m", "--", "sh", "-c", "sleep 2; wget -qO- http://api")
    check("403" in stranger.stdout + stranger.stderr, "a pod of another account is denied", stranger)
    for command in commands("Routes"):
        printed.append(shell(command))
    check("hello from api-v2" in printed[-1], "the example's route works", printed)
    for command in commands("Look inside"):
        shell(command)
    kubectl("delete -f examples/kubernetes --wait=false")


def services() -> None:
    shop()
    apply("prod", service("api-pods", "api", clusterIP="None"))
    address = get("/api/v1/namespaces/prod/services/api")["spec"]["clusterIP"]
    with site.plaintext() as seen:
        expect("prod/web", "http://plain.plain/", "200 plain/", "a Service without sidecars is reached")
    check(seen, "  in plaintext, which the capture shows")
    with site.plaintext() as seen:
        for host in ("api", "api.prod", "api.prod.svc.cluster.local", address):
            responses = expect("prod/web", f"http://{host}/", r"200 api/\S+ 8080", f"http://{host} reaches `api`", 40)
            check(len(responses) == 2, "  and both of its pods", responses)
        check(count(call("prod/web", "http://api/", 5, "host=example.org"), "200 api/") == 5, "the Host does not matter")
        expect("prod/web", "http://api:81/", r"200 api/\S+ 8081", "a second port")
        expect("prod/web", "tcp://api:25", r"200 api/\S+ 2525", "TCP with a server that speaks first", 3)
        expect("prod/web", "tcp://api:22", r"200 api/\S+ 2525", "  on port 22, too", 3)
        expect("prod/web", "http://api-pods:8081/", r"200 api/\S+ 8081", "a headless Service")
        expect("prod/web", "tcp://api-pods:2525", r"200 api/\S+ 2525", "  and TCP to it", 3)
        for one in pods("prod", "api"):
            expect("prod/web", f"http://{one['status']['podIP']}:8080/", f"200 api/{name_of(one)}", "a pod by its address")
    check(not seen, "none of this was in plaintext", seen[:3])


def other_protocols() -> None:
    shop()
    root = {"runAsUser": 0, "capabilities": {"add": ["NET_BIND_SERVICE"]}}
    ports = [{"name": "dns", "port": 53}, {"name": "cache", "port": 6379, "appProtocol": "tcp"}]
    names = [{"name": "NAME", "value": "raw"}, {"name": "GREETING_PORT", "value": "53"}]
    apply("prod", pod("raw", "api", securityContext=root, env=names), service("raw", ports=ports))
    address = ready("prod", "raw")[0]["status"]["podIP"]
    expect("prod/web", "echo://raw:6379/GET%20foo", "200", "with `appProtocol: tcp`, a line may begin like HTTP")
    expect("prod/web", f"echo://{address}:6379/GET%20/%20HTTP/1.1", "200", "  or be HTTP, also at the pod's address")
    expect("prod/other", "echo://raw:6379/GET%20foo", "closed|error ConnectionReset", "  but the rules apply", 2)
    address = ready("prod", "api", 2)[0]["status"]["podIP"]
    expect("prod/web", f"echo://{address}:6379/PING", "200", "without it, other lines pass")
    expect("prod/web", f"echo://{address}:6379/GET%20foo", "closed|error ConnectionReset", "  and that one is cut", 2)
    with site.plaintext() as seen:
        expect("prod/web", "tcp://raw:53", r"200 raw/", "port 53 is in the mesh", 3)
    check(not seen, "  not in plaintext", seen[:3])
    expect("plain/plain", "tcp://raw.prod:53", "closed|error (ConnectionReset|Timeout)", "  and closed to pods without a sidecar", 1)
    execute("prod/raw", "touch", "/tmp/no-http")
    site.status_says("prod/web", "`raw.prod_53` has no ready pod", "a caller's status names a Service without a ready pod")
    kubectl("delete -n prod pod/raw service/raw --wait=false")


def permissive() -> None:
    shop()
    one = pod("open", "other")
    one["metadata"]["annotations"] = {"outrigger.dev/mtls": "permissive"}
    apply("prod", one)
    address = ready("prod", "open")[0]["status"]["podIP"]
    calls = {"HTTP": f"http://{address}:8080/", "a server that speaks first": f"tcp://{address}:2525",
             "TLS of the application": f"echo://{address}:6379/%16%03%01"}
    expect("plain/plain", calls["TLS of the application"], "closed|error ConnectionReset", "`anonymous` needs a rule", 2)
    apply("prod", allow("anonymous", "other.prod"))
    for what, url in calls.items():
        expect("plain/plain", url, "200", f"a permissive pod serves a caller without a sidecar: {what}", 3)
    kubectl("delete -n prod pod/open configmap/anonymous-to-other.prod --wait=false")


def affinity() -> None:
    shop()
    for value, reached in (("ClientIP", 1), ("None", 2)):
        kubectl("patch -n prod service/api -p", json.dumps({"spec": {"sessionAffinity": value}}))
        check(until(lambda: len(call("prod/web", "http://api/", 40)) == reached, "the affinity applies", 30),
              f"with `sessionAffinity: {value}` a client reaches {reached} of 2 pods")


def callers() -> None:
    shop()
    expect("prod/other", "http://api/", "403", "another account is denied")
    expect("prod/other", "http://api:81/", "403", "  on the second port")
    expect("prod/other", "tcp://api:25", "closed|error ConnectionReset", "  and with TCP", 2)
    expect("plain/plain", "http://api.prod/", "4|error Connection|error Remote", "so is a pod without a sidecar")
    apply("plain", allow("other.prod", "api.prod"))
    until(lambda: get("/api/v1/namespaces/plain/events?fieldSelector=involvedObject.kind%3DConfigMap")["items"],
          "a rule for another namespace gets an event")
    expect("prod/other", "http://api/", "403", "a rule for another namespace has no effect")
    apply("prod", allow("other.prod", "api.prod"))
    expect("prod/other", "http://api/", "200", "a new rule applies")
    kubectl("delete -n prod configmap other.prod-to-api.prod")
    expect("prod/other", "http://api/", "403", "  and ends with its ConfigMap")


def probes() -> None:
    site.install()
    namespace("probes")
    http = {"httpGet": {"path": "/ready", "port": "http"}}
    kinds: dict[str, Json] = {"http": http, "tcp": {"tcpSocket": {"port": 2525}}, "grpc": {"grpc": {"port": 9090}},
                              "exec": {"exec": {"command": ["test", "!", "-e", "/tmp/no-exec"]}}}
    pace = {"periodSeconds": 1, "timeoutSeconds": 5}
    apply("probes", *(pod(kind, "api", readinessProbe=probe | pace) for kind, probe in kinds.items()),
          pod("live", "api", startupProbe=http | pace | {"failureThreshold": 60}, livenessProbe=http | pace))
    ready("probes", count=5)
    for kind in kinds:
        execute(f"probes/{kind}", "touch", f"/tmp/no-{kind}")
    check(name_of(ready("probes")[0]) == "live", "HTTP, TCP, gRPC and exec probes pass, and fail with the application")
    for kind in kinds:
        execute(f"probes/{kind}", "rm", f"/tmp/no-{kind}")
    ready("probes", count=5)
    execute("probes/live", "touch", "/tmp/no-http")
    until(lambda: pods("probes", "live")[0]["status"]["containerStatuses"][0]["restartCount"], "a restart")
    check(ready("probes", "live"), "a failed liveness probe restarts the application")
    kubectl("delete namespace probes --wait=false")


def hooks() -> None:
    shop()
    hook = {"httpGet": {"path": "/hook", "port": "http"}}
    apply("prod", pod("hooked", "api", lifecycle={"preStop": hook}))
    address = ready("prod", "hooked")[0]["status"]["podIP"]
    expect("plain/plain", f"http://{address}:15020/probes/app/preStop", "error", "another pod cannot run a hook", 1)
    check(ask(f"{address}:15020", "/probes/app/preStop")[0] == 200, "the node can")
    hold = f"import socket, time; held = [socket.create_connection(('{address}', 15020)) for _ in range(80)]; time.sleep(9)"
    execute("plain/plain", "sh", "-c", f'python3 -c "{hold}" >/dev/null 2>&1 & sleep 2')
    check(ask(f"{address}:15020", "/probes/app/readinessProbe")[0] == 200, "idle connections of a pod fail no probe")
    kubectl("delete -n prod pod/hooked --wait=false")


def not_ready() -> None:
    shop()
    both = ready("prod", "api", 2)
    sick, healthy = map(name_of, both)
    claim = thing("EndpointSlice", "claim", "discovery.k8s.io/v1", {"kubernetes.io/service-name": "claim"}, addressType="IPv4",
                  ports=[{"name": "port-80", "port": 8080}],
                  endpoints=[{"addresses": [both[1]["status"]["podIP"]], "conditions": {"ready": False}}])
    apply("plain", service("claim", selector=None), claim)
    execute(f"prod/{sick}", "touch", "/tmp/no-http")
    try:
        expect("prod/web", "http://api/", f"200 api/{healthy}", "a pod that is not ready gets no requests", 100)
        site.status_says(f"prod/{sick}", "for not ready", "  and its status says so")
        other = site.status_of(f"prod/{healthy}")
        check(other and "for not ready" not in other, "  which another namespace cannot say of a pod", other)
    finally:
        kubectl("delete -n plain service/claim endpointslice/claim")
        execute(f"prod/{sick}", "rm", "/tmp/no-http")
    check(until(lambda: len(call("prod/web", "http://api/", 40)) == 2, "both respond"), "  until it is ready again")


def namespaces() -> None:
    shop()
    namespace("test")
    for space in ("prod", "test"):
        apply(space, workload("db", "api", kind="StatefulSet", serviceName="db"), service("db", clusterIP="None"))
    check(ready("prod", "db") and ready("test", "db"), "two namespaces have a pod `db-0`")
    expect("prod/web", "http://db-0.db:8080/", "200 db/db-0", "a pod of a StatefulSet by its name")
    expect("prod/web", "http://db-0.db.test:8080/", "403", "the rule for `api.prod` does not open `api.test`")
    expect("test/db-0", "http://api.prod/", "403", "`api.test` is not `api.prod`")
    kubectl("delete statefulsets -A --field-selector=metadata.name=db --wait=false")


def tenant(space: str, *accounts: str) -> None:
    """Starts a pod for each account, with the name of that account."""
    namespace(space)
    apply(space, *(thing("ServiceAccount", account) for account in accounts),
          *(pod(account.replace(".", "-"), account) for account in accounts))


def patterns() -> None:
    shop()
    tenant("guest", "batch-x", "batch-x.prod")
    tenant("team", "batch-1", "api")
    apply("team", service("api"))
    ready("guest", count=2)
    ready("team", count=2)

    def rule(source: str, destination: str) -> None:
        apply("team", allow(source, destination, "callers"))

    rule("batch-*", "api.team")
    expect("team/batch-1", "http://api/", "200 api/", "`batch-*` allows the account `batch-1` of its namespace")
    expect("guest/batch-x", "http://api.team/", "403", "an account `batch-x` of another namespace gets 403")
    check(until(lambda: "batch-*.team" in kubectl("describe -n team configmap callers"), "an event"),
          "  and an event says so")
    rule("*.prod", "*")
    expect("prod/other", "http://api.team/", "200 api/", "`*.prod` allows all accounts of that namespace")
    expect("guest/batch-x-prod", "http://api.team/", "403", "  but no account whose own name ends like it")
    expect("prod/other", "http://api/", "403", "  and `destination: *` opens no other namespace")
    rule("*.team", "*.team")
    expect("prod/other", "http://api.team/", "403", "one rule closes a namespace to others")
    expect("team/batch-1", "http://api/", "200 api/", "  and lets it call itself")
    rule("batch-*.guest", "api.team")
    expect("guest/batch-x", "http://api.team/", "200 api/", "a pattern allows another namespace if it names that")
    kubectl("delete namespaces guest team --wait=false")


def tenants() -> None:
    shop()
    tenant("lodger", "web")
    ready("lodger")

    def in_pod(words: str) -> subprocess.CompletedProcess[str]:
        return attempt("kubectl", "exec", "-n", "lodger", "web", "-c", "outrigger", "--", "outrigger", *words.split())

    def on_server(words: str) -> str:
        # `status` fails for what an earlier case has left behind.
        return attempt("kubectl", "exec", "-n", SERVERS, "outrigger-0", "--", "outrigger", *words.split()).stdout

    for words in ("kv put a 1", "kv lease grant 1m", "kv ls outrigger/applied/", "state log"):
        done = in_pod(words)
        check(done.returncode == 6 and "is a pod" in done.stderr, f"a pod may not run `{words}`", done)
    for words in ("intentions ls", "kv ls intentions/", "kv export", "top --once --by route", "status --all -o json"):
        check(until(lambda: call("prod/web", "http://api/") and "api.prod" in on_server(words), words, 60),
              f"a server shows `prod` in `{words}`")
        done = in_pod(words)
        shown = [line for line in done.stdout.splitlines() if "outrigger/kubernetes/services/" not in line]
        check(done.returncode == 0 and not any(".prod" in line for line in shown),
              "  and a pod of another namespace does not", done)
    old, new = {"name": "api", "port": 80}, {"name": "api", "port": 81}
    try:
        # The name of the header must not look secret, or every sidecar masks its value.
        apply("prod", route("HTTPRoute", "hidden", 80, {"backendRefs": [old]},
                            {"matches": [{"headers": [{"name": "x-lane", "value": "hidden-value"}]}], "backendRefs": [new]}))
        until(lambda: count(call("prod/web", "http://api/", 1, "x-lane=hidden-value"), r"200 api/\S+ 8081"), "the route applies")
        for words in ("routes ls -o json", "kv export"):
            check(until(lambda: "hidden-value" in on_server(words), words, 60), f"a server shows a route in `{words}`")
            done = in_pod(words)
            check(done.returncode == 0 and "hidden-value" not in done.stdout, "  and a pod that may not call it does not", done)
        apply("prod", allow("web.lodger", "api.prod"))
        check(until(lambda: count(call("lodger/web", "http://api.prod/", 1, "x-lane=hidden-value"), r"200 api/\S+ 8081"),
                    "the route arrives"), "  and it follows the route once it may")
    finally:
        kubectl("delete -n prod httproute/hidden configmap/web.lodger-to-api.prod --ignore-not-found")
    listed = json.loads(on_server("state sidecars -o json"))["items"]
    check({one["state"] for one in listed if one["service"] == "web.lodger"} == {"current"}, "the pod is current", listed)
    for command in commands("What a pod may do"):
        shell(command.replace("web.prod", "web.lodger"))
    check(until(lambda: in_pod("kv put web.lodger/a 1").returncode == 0, "the pod writes"), "the operator lets an account use keys")
    check(in_pod("kv put a 1").returncode == 6, "  but no others")
    kubectl("delete namespace lodger --wait=false")


def without_capture() -> None:
    shop()
    namespace("locked", "without-capture", "restricted")
    apply("locked", pod("web", "web"), service("web"), allow("web.prod", "web.locked"))
    apply("prod", allow("web.locked", "api.prod"), service("api-pods", "api", clusterIP="None"))
    check(ready("locked")[0]["spec"].get("initContainers"), "a `restricted` namespace admits a pod without capture")
    expect("locked/web", "http://api.prod/", "200 api/", "it calls others")
    own = execute("locked/web", "curl", "-sS", "http://localhost:8080/")
    check(own.startswith("web/"), "  and itself", own)
    expect("prod/web", "http://web.locked/", "200 web/", "others call it")
    address = ready("plain")[0]["status"]["podIP"]
    expect("locked/web", f"http://{address}:8080/", "200 plain/", "it reaches a host that is no Service")
    tunnelled = execute("locked/web", "curl", "-sS", "--proxytunnel", f"http://{address}:8080/")
    check(tunnelled.startswith("plain/"), "  also by CONNECT", tunnelled)
    expect("locked/web", "http://nowhere.invalid/", "502", "  and gets 502 for an unknown one", 1)
    expect("locked/web", "http://127.0.0.1:15001/", "404", "  and no loop", 1)
    with site.plaintext() as seen:
        call("locked/web", "http://api.prod/")
        call("prod/web", "http://web.locked/")
        expect("locked/web", "http://api.prod.svc.cluster.local./", "200 api/", "any name of a ClusterIP works")
        expect("locked/web", f"http://{ready('prod', 'api', 2)[0]['status']['podIP']}:8080/", "200 api/", "so does a pod's address")
        expect("locked/web", "tcp://api.prod:25", "200 api/", "CONNECT to a Service carries a greeting", 3)
        expect("locked/web", "echo://api-pods.prod:6379/%16%03%01", "200", "  and TLS", 3)
        for host in ("api.prod", "api-pods.prod:8080"):
            tunnelled = execute("locked/web", "curl", "-sS", "--proxytunnel", f"http://{host}/")
            check(tunnelled.startswith("api/"), f"  and HTTP, to {host}", tunnelled)
    check(not seen, "  not in plaintext", seen)
    kubectl("delete namespace locked --wait=false")


def inject(manifest: Json, *options: str) -> str:
    return run("outrigger", "inject", "-f", "-", *options, given=json.dumps(manifest))


def admission(space: str, manifest: str) -> subprocess.CompletedProcess[str]:
    return attempt("kubectl", "create", "-n", space, "--dry-run=server", "-ojson", "-f-", given=manifest)


def admitted(space: str, manifest: str) -> Json:
    """Returns the pod as the API server would store it, without what differs each time."""
    done = admission(space, manifest)
    one = json.loads(re.sub(r"kube-api-access-\w+", "kube-api-access", done.stdout) or sys.exit(done.stderr))
    return {"labels": one["metadata"].get("labels"), "annotations": one["metadata"].get("annotations"), "spec": one["spec"]}


def filter_and_policy() -> None:
    shop()
    namespace("uncaptured", "without-capture")
    for path in sorted(FIXTURES.glob("*/*.yaml")):
        text, kind = path.read_text(encoding="utf-8"), path.parent.name
        if kind == "rejected":
            cause = text.splitlines()[0].removeprefix("# cause:").strip()
            by_filter, by_policy = attempt("outrigger", "inject", "--strict", "-f", path), admission("prod", text)
            check(by_filter.returncode != 0 and not by_filter.stdout and cause in by_filter.stderr and cause in by_policy.stderr,
                  f"{path.name}: `inject` and the policy name the cause", (by_filter, by_policy))
            continue
        for space, options in (("prod", []), ("uncaptured", ["--without-capture"])):
            once = run("outrigger", "inject", "-f", path, *options)
            made = [admitted("plain", once), admitted(space, text), admitted(space, once)]
            is_changed = made[0] != admitted("plain", text)
            check(made[0] == made[1] == made[2] and is_changed == (kind == "injected"),
                  f"{path.name} in {space}: `inject`, the policy, and both make the same pod", "\n".join(map(json.dumps, made)))
            check(run("outrigger", "inject", *options, given=once) == once, "  a second `inject` changes nothing")


def without_policy() -> None:
    site.install()
    kubectl("label namespace default outrigger.dev/inject-")
    by_filter, *by_helm = commands("Without the policy")
    chart = site.folder() / "chart"
    run("mkdir", "-p", chart / "templates")
    run("cp", "examples/kubernetes/shop.yaml", chart / "templates")
    (chart / "Chart.yaml").write_text("{ apiVersion: v2, name: shop, version: 1.0.0 }", encoding="utf-8")
    kubectl("apply -f examples/kubernetes/rules.yaml")
    for what, lines, undo in (("a filter", [by_filter], "kubectl delete -f examples/kubernetes/shop.yaml"),
                              ("a post-renderer", by_helm, "helm uninstall shop")):
        for line in lines:
            shell(line.replace("CHART", str(chart)))
        injected = all(one["spec"].get("initContainers") for one in ready("default", count=2))
        check(injected and "hello from api" in shell(commands("Install")[-1]), f"`inject` works as {what}")
        shell(undo)
        until(lambda: not pods("default"), "the pods are deleted")


def rolling_updates() -> None:
    shop()
    with no_request_fails("five rolling updates"):
        for _ in range(5):
            kubectl("rollout restart -n prod deployment/api")
            kubectl("rollout status -n prod deployment/api --timeout=3m")
        until(lambda: len(get("/api/v1/namespaces/prod/pods?labelSelector=app%3Dapi")["items"]) == 2, "the old pods are gone")


def termination() -> None:
    shop()
    apply("prod", pod("leaving", "api", lifecycle={"preStop": {"exec": {"command": ["sleep", "25"]}}}), service("leaving"))
    ready("prod", "leaving")
    kubectl("delete -n prod pod/leaving --wait=false")
    site.status_says("prod/leaving", "pod-not-ready", "a pod that terminates is no longer ready")
    done = attempt("kubectl", "exec", "-n", "prod", "leaving", "-c", "outrigger", "--", "outrigger", "status")
    check(done.returncode == 0 and "drain --cancel" not in done.stdout, "  which is no problem in its status", done)
    of_mesh = guides.on_server("status --all").stdout
    check("members answered" in of_mesh and "leaving" not in of_mesh, "  nor in that of the mesh", of_mesh)
    kubectl("delete -n prod service/leaving")


def job() -> None:
    shop()
    template = site.template("job", "web", command=["app", "call", "http://api/", "1"], readinessProbe=None)
    template["spec"]["restartPolicy"] = "Never"
    apply("prod", thing("Job", "job", "batch/v1", spec={"template": template, "backoffLimit": 0}))
    kubectl("wait -n prod job/job --for=condition=Complete --timeout=2m")
    log = kubectl("logs -n prod job/job")
    check("200 api/" in log, "a Job completes, and its first request succeeds", log)
    kubectl("delete -n prod job/job")


def broken_sidecar() -> None:
    shop()
    old = list(map(name_of, ready("prod", "api", 2)))
    deployment = workload("api", "api", 2, progressDeadlineSeconds=20)
    good = inject(deployment)
    for what, manifest in (("does not start", inject(deployment, "--image", images.BROKEN)),
                           ("cannot join", good.replace(f"outrigger.{SERVERS}.svc", "outrigger.nowhere.svc"))):
        with no_request_fails(f"an update to a sidecar that {what}"):
            run("kubectl", "replace", "-n", "prod", "-f-", given=manifest)
            status = attempt("kubectl", "rollout", "status", "-n", "prod", "deployment/api", "--timeout=2m")
            left = list(map(name_of, ready("prod", "api", 2)))
            kubectl("rollout undo -n prod deployment/api")
            kubectl("rollout status -n prod deployment/api --timeout=2m")
        check("progress deadline" in status.stderr and left == old, "  stops by itself, and the old pods stay", (status, left))
    kubectl("patch -n prod deployment/api -p", '{"spec": {"progressDeadlineSeconds": 600}}')


def route(kind: str, name: str, port: int, *rules: Json) -> Json:
    parent = {"group": "", "kind": "Service", "name": "api", "port": port}
    return thing(kind, name, f"{GATEWAY}/v1", spec={"parentRefs": [parent], "rules": rules})


def verdict(plural: str, name: str) -> Json:
    def accepted() -> Json | None:
        parents = get(f"/apis/{GATEWAY}/v1/namespaces/prod/{plural}/{name}").get("status", {}).get("parents", [])
        return next((one for parent in parents for one in parent["conditions"] if one["type"] == "Accepted"), None)

    return until(accepted, f"{name} has a status")


def routes() -> None:
    shop()
    apply("prod", pod("next", "api"), service("next"))
    expect("prod/web", f"http://{name_of(ready('prod', 'next')[0])}/", "200 next/", "a second version runs")
    old, new = {"name": "api", "port": 80}, {"name": "next", "port": 80}
    try:
        apply("prod", route("HTTPRoute", "split", 80, {"backendRefs": [old | {"weight": 90}, new | {"weight": 10}]},
                            {"matches": [{"headers": [{"name": "x-version", "value": "2"}]}], "backendRefs": [new]}),
              route("HTTPRoute", "bad", 80, {"matches": [{"path": {"type": "RegularExpression", "value": "/(open"}}],
                                             "backendRefs": [new]}),
              route("GRPCRoute", "health", 9090, {"matches": [{"method": {"service": "grpc.health.v1.Health"}}],
                                                  "backendRefs": [new | {"port": 9090}]}))
        good, bad = verdict("httproutes", "split"), verdict("httproutes", "bad")
        check(good["status"] == "True" and bad["status"] == "False", "a bad route is rejected, and the other stays", (good, bad))
        described = kubectl("describe -n prod httproute bad")
        check(bad["message"].splitlines()[0] in described, f"`kubectl describe` says why: {bad['message']}", described)
        until(lambda: count(call("prod/web", "http://api/", 20, "x-version=2"), "200 next/") == 20, "the header selects", 30)
        responses = call("prod/web", "http://api/", 1000)
        share = count(responses, "200 next/")
        # Five standard deviations.
        check(52 < share < 148 and count(responses, "200") == 1000, f"routes by header, and splits {1000 - share} to {share}",
              responses)
        expect("prod/web", "http://api:81/", "200 api/", "the Service's other ports are not affected", 50)
        check(verdict("grpcroutes", "health")["status"] == "True", "a GRPCRoute is accepted")
        head = execute("prod/web", "curl", "-sS", "-D-", "-o/dev/null", "--http2-prior-knowledge", "-Hte:trailers", "-d", "",
                       "-Hcontent-type:application/grpc", "http://api:9090/grpc.health.v1.Health/Check")
        check("x-pod: next/" in head, "  and applies", head)
    finally:
        kubectl("delete -n prod httproutes,grpcroutes --all")
    expect("prod/web", "http://api/", "200 api/", "a deleted route ends", 100)
    kubectl("delete -n prod pod/next service/next --wait=false")


def tokens() -> None:
    shop()
    apply("plain", pod("gone", "web"))
    bound = "create token -n plain web --bound-object-kind=Pod --bound-object-name"
    given = {"gone": kubectl(f"{bound} gone --audience=outrigger"), "plain": kubectl(f"{bound} plain --audience=vault")}
    kubectl("delete -n plain pod/gone --force --grace-period=0")
    for owner, what in (("gone", "a deleted pod"), ("plain", "another audience")):
        name = f"token-of-{owner}"
        manifest = admitted("plain", inject(pod(name, "web")))
        for volume in manifest["spec"]["volumes"]:
            for source in volume.get("projected", {}).get("sources", []):
                if source.get("serviceAccountToken", {}).get("audience") == "outrigger":
                    source.clear()
                    source["secret"] = {"name": name}
        apply("plain", thing("Secret", name, stringData={"token": given[owner]}),
              thing("Pod", name, labels=manifest["labels"], spec=manifest["spec"]))
        logs = ("kubectl", "logs", "-n", "plain", name, "-c", "outrigger")
        log = until(lambda: text if "rejected" in (text := attempt(*logs).stdout) else None, "the token is rejected", 60)
        check(not site.is_ready(pods("plain", name)[0]) and given[owner] not in log, f"a token of {what} gets nothing", log)
        kubectl(f"delete -n plain pod/{name} --wait=false")


def new_pod_joins(name: str) -> None:
    apply("prod", pod(name, "api"), service(name))
    ready("prod", name)
    with site.plaintext() as seen:
        expect("prod/web", f"http://{name}/", f"200 {name}/", "afterwards a new pod joins, and its new Service works")
    check(not seen, "  not in plaintext", seen[:3])
    kubectl(f"delete -n prod pod/{name} service/{name} --wait=false")


def watches() -> None:
    """A new API server has no history, so the watches both break and expire."""
    shop()
    with no_request_fails("a restart of the API server"), site.api_server_stopped():
        pass
    new_pod_joins("after-watches")


def servers_restart() -> None:
    shop()
    old = {one["status"]["podIP"] for one in ready(SERVERS, count=3)}
    with no_request_fails("all servers restart at once"):
        kubectl(f"delete -n {SERVERS} pods --all --grace-period=1")
        new = {one["status"]["podIP"] for one in ready(SERVERS, count=3)}
    check(not old & new, "  with new addresses", (old, new))
    new_pod_joins("after-restart")


def restart_sidecar(space: str, name: str) -> None:
    def state() -> Json:
        return next(one for one in pods(space, name)[0]["status"]["initContainerStatuses"] if one["name"] == "outrigger")

    before = state()
    nodes.of_pod(pods(space, name)[0]).run("ctr", "--namespace=k8s.io", "tasks", "kill", "--signal=KILL",
                                           before["containerID"].removeprefix("containerd://"))
    until(lambda: state()["restartCount"] > before["restartCount"] and state()["ready"], "the sidecar is back")


def outage() -> None:
    shop()
    with no_request_fails(f"{OUTAGE_SECONDS} s without API server and servers"):
        kubectl(f"scale -n {SERVERS} statefulset/outrigger --replicas=0")
        until(lambda: not get(f"/api/v1/namespaces/{SERVERS}/pods")["items"], "the servers are gone")
        site.step("the servers are gone")
        with site.api_server_stopped():
            time.sleep(OUTAGE_SECONDS)
        restart_sidecar("prod", "other")
        site.step("the sidecar of prod/other has restarted")
        expect("prod/other", "http://plain.plain/", "200 plain/", "a sidecar that restarts without servers knows the Services")
        expect("prod/other", "http://api/", "403", "  and reaches their sidecars")
        kubectl(f"scale -n {SERVERS} statefulset/outrigger --replicas=3")
        site.step("the servers are scaled to 3")
        ready(SERVERS, count=3)
    new_pod_joins("after-outage")


def machine() -> None:
    shop()
    invite, join, start, ask_api = (re.sub(r"^vm\$ ", "", line) for line in commands("Machines outside the cluster"))
    apply("prod", allow("billing", "api.prod"))
    address, token = re.findall(r"outrigger join (\S+) --token (\S+)", shell(invite))[0]
    run("ip", "link", "add", "to-vm", "type", "veth", "peer", "name", "vm")
    with tempfile.TemporaryDirectory(dir=site.folder()) as files, open(f"{files}/log", "w+", encoding="utf-8") as log:
        # The first process holds the network. Its end removes the link.
        holder = subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; read line"], stdin=subprocess.PIPE,
                                  stdout=subprocess.PIPE)
        children: list[subprocess.Popen[bytes]] = [holder]
        try:
            assert holder.stdout and holder.stdout.readline()
            shell(f"ip link set vm netns {holder.pid}; ip address add 10.250.0.1/24 dev to-vm; ip link set to-vm up")
            there = ["nsenter", "--net", f"--target={holder.pid}", "env", f"OUTRIGGER_DIR={files}/outrigger", "bash", "-ec"]
            run(*there, "ip link set lo up; ip address add 10.250.0.2/24 dev vm; ip link set vm up")
            run(*there, f"ip route add {PODS} via 10.250.0.1")
            run(*there, join.replace("ADDRESS", address).replace("TOKEN", token))
            children.append(subprocess.Popen([*there, f"exec {start}"], stdout=log, stderr=log))
            with site.plaintext() as seen, contextlib.suppress(SystemExit):
                until(lambda: attempt(*there, ask_api).stdout.startswith("api/"), "a response", 60)
            done = attempt(*there, ask_api)
            check(done.stdout.startswith("api/") and not seen, "a machine outside joins, and calls a pod with mutual TLS",
                  f"{done}\n{seen}\n{Path(log.name).read_text(encoding='utf-8')[-3000:]}")
        finally:
            for child in reversed(children):
                end(child)


def start_of_a_pod() -> None:
    shop()
    seconds: dict[str, list[float]] = {"plain": [], "prod": []}
    earlier = len(site.requests_of_accounts())
    for number in range(5):
        for space, times in seconds.items():
            started = time.monotonic()
            Api(site.folder()).open("POST", f"/api/v1/namespaces/{space}/pods", pod(f"timed-{number}", "web")).close()
            ready(space, f"timed-{number}")
            times.append(time.monotonic() - started)
            kubectl(f"delete -n {space} pod/timed-{number}")
    plain, meshed = map(statistics.median, seconds.values())
    measured(f"a pod is ready after {plain:.1f} s, with a sidecar after {meshed:.1f} s; the aim is at most 2 s more")
    requests = site.requests_of_accounts()
    made = [one["requestURI"].split("?")[0] for one in requests[earlier:] if one["verb"] != "watch"]
    check(made == ["/apis/authentication.k8s.io/v1/tokenreviews"] * 5, "a pod costs the API server one review", made)
    others = {one["user"]["username"] for one in requests} - {f"system:serviceaccount:{SERVERS}:outrigger"}
    check(not others, "only the servers talk to it", others)


def thousand_services() -> None:
    shop()

    def megabytes() -> float:
        metrics = ask(f"{pods('prod', 'other')[0]['status']['podIP']}:15020", "/metrics")[1]
        return float(re.findall(r"^process_resident_memory_bytes (\S+)", metrics, re.MULTILINE)[0]) / 1e6

    before = megabytes()
    try:
        for number in range(1000):
            one = service(f"many-{number}", "api", ports=[{"port": 80, "targetPort": "http"}])
            # kube-proxy ignores these, so only a sidecar can reach them.
            one["metadata"]["labels"] = {"service.kubernetes.io/service-proxy-name": "none"}
            Api(site.folder()).open("POST", "/api/v1/namespaces/prod/services", one).close()
        until(lambda: count(call("prod/other", "http://many-999/"), "403"), "the last Service is known", 300)
        expect("prod/web", "http://many-999/", "200 api/", "the last of 1,000 Services works")
        # The allocator returns free memory after some seconds.
        time.sleep(15)
        grown = megabytes() - before
    finally:
        # One request for all would outlast the API server's limit.
        for number in range(1000):
            Api(site.folder()).open("DELETE", f"/api/v1/namespaces/prod/services/many-{number}").close()
    check(grown <= 10, f"they cost a sidecar {grown:.1f} MB, of at most 10")


def uninstall() -> None:
    site.install()
    shell(commands("Remove")[-1])
    kinds = ",".join(set(kubectl("api-resources --verbs=list -o name").split()) - {"events", "events.events.k8s.io"})

    def left() -> list[str]:
        return sorted(name for name in kubectl(f"get {kinds} -A -o name").split() if "outrigger" in name)

    volumes = [f"namespace/{SERVERS}", *(f"persistentvolumeclaim/state-outrigger-{number}" for number in range(3))]
    with contextlib.suppress(SystemExit):
        until(lambda: left() == volumes, "the rest is deleted", 90)
    check(left() == volumes, "`helm uninstall` leaves only the volumes", left())


def explained(case: cases.Case) -> cases.Case:
    @functools.wraps(case)
    def with_state() -> None:
        print(f"--- {case.__name__}, at {time.strftime('%X')}", flush=True)
        try:
            case()
        except (Exception, SystemExit):
            print(site.describe_cluster(), flush=True)
            raise

    return with_state


FEATURES = (
    three_commands, without_policy, services, other_protocols, permissive, affinity, callers, probes, hooks, not_ready,
    allowed_hosts, mesh_profile, beyond_the_share, socket_balancer,
    namespaces, patterns, tenants, without_capture, filter_and_policy, rolling_updates, termination, job, broken_sidecar,
    routes, tokens, *injection.CASES, *restrictions.CASES,
    machine, *reach.CASES, start_of_a_pod, watches, servers_restart, outage, thousand_services)
INSTALLATIONS = (*guides.CASES, restrictions.enter_and_leave, argo_cd, reach.founded_anew, uninstall, injection.helm_template,
                 release.published_release)
# Each group can have a cluster of its own. Only `load` measures times, and needs the machine for itself.
GROUPS: dict[str, tuple[cases.Case, ...]] = {
    "features": FEATURES, "nodes": several_nodes.CASES, "agent": AGENT, "load": (greed, forty_teams),
    "installations": INSTALLATIONS}
CASES = [explained(case) for group in GROUPS.values() for case in group]


@contextlib.contextmanager
def own_cluster() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="outrigger-") as work:
        folder = Path(work, "cluster")
        child = subprocess.Popen([*python_module("tools.kubernetes.cluster"), folder])
        try:
            until(lambda: (folder / READY).exists() or child.poll() is not None, "the cluster starts", 600)
            check(child.poll() is None, "the cluster runs")
            yield folder
        finally:
            code = end(child, seconds=90)
        check(code == 0, "the cluster has left nothing")


def enter(folder: Path) -> None:
    """Moves this process to the cluster's network, removes the nodes that an earlier run has left, and loads the binary."""
    until((folder / READY).exists, f"a cluster runs in {folder}", 600)
    with open(f"/proc/{(folder / 'pid').read_text(encoding='utf-8')}/ns/net", "rb") as network:
        check(ctypes.CDLL(None).setns(network.fileno(), nodes.CLONE_NEWNET) == 0, "the trial is in the cluster's network")
    home = Path(tempfile.mkdtemp(dir=folder))
    run("install", "-m755", Path(outrigger_binary()).resolve(), home / "outrigger")
    path = f"{home}:{os.environ['PATH']}"
    os.environ.clear()
    os.environ.update(PATH=path, HOME=str(home), KUBECONFIG=str(folder / "kubeconfig"))
    nodes.remove_all_but(nodes.FIRST)
    nodes.load_image(images.write_sidecar(home, home / "outrigger"))


def main() -> None:
    parser = cases.options(__doc__, CASES)
    parser.add_argument("--cluster", type=Path, metavar="DIR", help="of a running cluster.py, which is emptied first")
    parser.add_argument("--group", choices=GROUPS, help="run the cases of this group, beside those of --only")
    given = parser.parse_args()
    if given.group:
        given.only = (given.only or []) + [case.__name__ for case in GROUPS[given.group]]
    need_cluster_tools()
    need_tools(definitions.CARRIER)
    guides.prepare(given.only)
    release.prepare(given.only)
    with contextlib.nullcontext(given.cluster.resolve()) if given.cluster else own_cluster() as folder:
        enter(folder)
        site.reset()
        cases.run(CASES, given.only, at_once=1)


if __name__ == "__main__":
    main()
