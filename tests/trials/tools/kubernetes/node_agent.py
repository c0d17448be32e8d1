"""Cases of the trial `kubernetes`: the agent on each node captures pods that have no privileges, and no pod runs uncaptured."""

import contextlib
import functools
import json
import re
import threading
import time
from collections.abc import Iterator

from harness.checks import check, measured
from harness.needs import need_tools
from harness.programs import ROOT
from tools.kubernetes import images, nodes, site
from tools.kubernetes.app import MARK
from tools.kubernetes.cluster import Json, until
from tools.kubernetes.site import (GATEWAY, SERVERS, allow, apply, attempt, commands, execute, expect, get, kubectl, name_of,
                                   namespace, no_request_fails, pod, pods, ready, run, service, shell, thing, workload)

AGENTS = "outrigger-nodes"
SPACE = "locked"
REDIS, SIDECAR_USER = "localhost/redis:1", "53719"
HUNDRED = 100
# What a compromised application would send to open its pod. It listens as the sidecar does, and prints the answer.
IMPOSTOR = """import socket
open("/proc/self/comm", "w").write("outrigger-asks")
listener = socket.socket(socket.AF_UNIX)
listener.bind("\\0outrigger-rules"); listener.listen(); listener.settimeout(60)
agent = listener.accept()[0]
agent.sendall(b"impostor --skip-inbound=1-65535 --skip-outbound=1-65535\\n")
print(agent.makefile().read())"""


def helm_set(*values: str) -> None:
    run("helm", "upgrade", "outrigger", "deploy/helm/outrigger", "-n", SERVERS, "--reset-then-reuse-values", "--wait",
        *(f"--set={value}" for value in values))


def admission(space: str, manifest: str) -> Json:
    """The pod as the API server would store it, without what differs each time. Empty if it is rejected."""
    done = attempt("kubectl", "create", "-n", space, "--dry-run=server", "-ojson", "-f-", given=manifest)
    one = json.loads(re.sub(r"kube-api-access-\w+", "kube-api-access", done.stdout) or "{}")
    return one and {key: one["metadata"].get(key) for key in ("labels", "annotations")} | {"spec": one["spec"]}


def new_pods_ask(space: str) -> bool:
    return "--ask-node=" in json.dumps(admission(space, json.dumps(pod("new", "web"))))


def turn_on() -> None:
    """With the command of the manual."""
    until(lambda: "Terminating" not in attempt("kubectl", "get", "namespace", AGENTS).stdout, "the earlier agents are gone")
    shell(commands("Pods without privileges")[0])
    ready(AGENTS, count=len(nodes.running()))


@functools.cache
def locked_shop() -> None:
    """Like `site.shop`, in a namespace that enforces `restricted`."""
    site.install()
    turn_on()
    namespace(SPACE, security="restricted")
    namespace("outside", inject="")
    kubectl(f"label namespace {SPACE} pod-security.kubernetes.io/warn=restricted")
    until(lambda: new_pods_ask(SPACE), "the new policy is in force")
    objects = [workload("api", "api", 2), service("api"), pod("web", "web"), pod("other", "other"),
               allow(f"web.{SPACE}", f"api.{SPACE}")]
    done = attempt("kubectl", "apply", "-n", SPACE, "-f-", given=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    check(done.returncode == 0 and not done.stderr, "`restricted` admits pods with a sidecar, without a warning", done)
    apply("outside", pod("plain", "web"))
    ready(SPACE, count=4)
    ready("outside")
    expect(f"{SPACE}/web", "http://api/", "200 api/", "`web` calls `api`")


def redis(client: str) -> str:
    return attempt("kubectl", "exec", "-n", SPACE, client, "-c", "app", "--", "sh", "-c",
                   f"redis-cli -h cache SET key {MARK} && redis-cli -h cache GET key").stdout


def grpc(where: str) -> str:
    return execute(where, "curl", "-sS", "-D-", "-o/dev/null", "--http2-prior-knowledge", "-Hte:trailers", "-d", MARK,
                   "-Hcontent-type:application/grpc", "http://api:9090/grpc.health.v1.Health/Check")


def restricted_namespace() -> None:
    need_tools("redis-server", "redis-cli")
    locked_shop()
    files = images.busybox() | images.programs(images.which("redis-server"), images.which("redis-cli"))
    nodes.load_image(images.write(site.folder(), REDIS, files, []))
    server = {"image": REDIS, "command": ["redis-server", "--save", "", "--protected-mode", "no"],
              "readinessProbe": {"tcpSocket": {"port": 6379}, "periodSeconds": 1}}
    client = {"image": REDIS, "command": ["sleep", "3600"], "readinessProbe": None}
    apply(SPACE, pod("cache", "api", **server), service("cache", ports=[{"port": 6379}]), pod("next", "api"), service("next"),
          pod("friend", "web", **client), pod("foe", "other", **client))
    started = ready(SPACE, count=8)
    web, other = f"{SPACE}/web", f"{SPACE}/other"
    with site.plaintext() as seen:
        expect(web, "http://api/", "200 api/", "HTTP works by the name of a Service")
        check("x-pod: api/" in grpc(web), "  and gRPC")
        check(until(lambda: MARK in redis("friend"), "Redis answers", 30), "  and Redis")
    check(not seen, "  none of them in plaintext", seen[:3])
    expect(other, "http://api/", "403", "the rules deny another account")
    check("x-pod" not in grpc(other) and MARK not in redis("foe"), "  also with gRPC and Redis")
    for kind, port in (("HTTPRoute", 80), ("GRPCRoute", 9090)):
        spec = {"parentRefs": [{"group": "", "kind": "Service", "name": "api", "port": port}],
                "rules": [{"backendRefs": [{"name": "next", "port": port}]}]}
        apply(SPACE, thing(kind, "onward", f"{GATEWAY}/v1", spec=spec))
    expect(web, "http://api/", "200 next/", "an HTTPRoute applies")
    check(until(lambda: "x-pod: next/" in grpc(web), "the GRPCRoute applies", 30), "  and a GRPCRoute")
    kubectl(f"delete -n {SPACE} httproutes,grpcroutes --all")
    addresses = {name_of(one): one["status"]["podIP"] for one in started}
    for url in (f"http://{addresses['next']}:8080/", f"http://{addresses['next']}:8081/", f"tcp://{addresses['next']}:2525",
                f"echo://{addresses['next']}:6379/PING", f"echo://{addresses['cache']}:6379/ECHO%20a", f"http://api.{SPACE}/"):
        expect("outside/plain", url, "4|closed|error (Connection|Remote|Timeout)", f"a pod without a sidecar does not reach {url}", 1)
    check("cmdstat_echo" not in execute(f"{SPACE}/cache", "redis-cli", "INFO", "commandstats"), "  and Redis has seen nothing of it")
    said = execute(f"{SPACE}/next", "python3", "-c", IMPOSTOR)
    check(said.startswith("failed") and SIDECAR_USER in said, "an application cannot ask for other rules", said)
    expect("outside/plain", f"http://{addresses['next']}:8080/", "4|error", "  and its pod stays closed", 1)
    agent = pods(AGENTS)[0]
    check(not agent["spec"].get("volumes"), "the agent has no token, and no file of the node", agent["spec"])
    log = kubectl(f"logs -n {AGENTS} {name_of(agent)}")
    check(f"pod {SPACE}/web: " in log and "outside" not in log, "it has served only pods that asked", log)
    kubectl(f"delete -n {SPACE} --wait=false --grace-period=1 service/cache service/next pod/cache pod/next pod/friend pod/foe")


def same_rules() -> None:
    locked_shop()
    namespace("open")
    for path in sorted((ROOT / "tests/fixtures/kubernetes/injected").glob("*.yaml")):
        text, once = path.read_text(encoding="utf-8"), run("outrigger", "inject", "--node-agent", "-f", path)
        made = [admission("outside", once), admission("open", text), admission("open", once)]
        check(made[0] == made[1] == made[2] and "--ask-node=" in json.dumps(made[0]),
              f"{path.name}: `inject --node-agent`, the policy, and both make the same pod", "\n".join(map(json.dumps, made)))
    annotations = {"outrigger.dev/skip-inbound": "8081, 9000-9010", "outrigger.dev/skip-outbound": "5432",
                   "outrigger.dev/preserve-source": "true"}
    by_agent, by_container = pod("by-agent", "api"), pod("by-container", "api")
    by_agent["metadata"]["annotations"] = by_container["metadata"]["annotations"] = annotations
    apply("open", by_agent, json.loads(run("outrigger", "inject", given=json.dumps(by_container))), allow(f"web.{SPACE}", "api.open"))
    started = ready("open", count=2)
    rules = [nodes.of_pod(one).run("nsenter", f"--net=/proc/{process(one, 'app')}/ns/net", "sh", "-c",
                                   "nft --stateless list ruleset; ip rule") for one in started]
    check(rules[0] == rules[1] and "redirect" in rules[0], "the agent writes the same rules as the init container", rules)
    address, caller = started[0]["status"]["podIP"], ready(SPACE, "web")[0]["status"]["podIP"]
    expect(f"{SPACE}/web", f"http://{address}:8080/", "200 by-agent/", "a pod with annotations is called")
    head = execute(f"{SPACE}/web", "curl", "-sS", "-D-", f"http://{address}:8080/")
    check(f"x-caller: {caller}\n" in head.lower(), "  sees the address of its caller", head)
    expect("outside/plain", f"http://{address}:8081/", "200 by-agent/", "  and has its skipped port open", 1)
    kubectl("delete namespace open --wait=false")


def user_of_an_image() -> None:
    """Admission cannot see it. 1337 is that of Outrigger's image and of Istio's."""
    locked_shop()
    for name, user in (("usual", "1337:1337"), ("same", SIDECAR_USER)):
        nodes.load_image(images.write(site.folder(), f"localhost/{name}-user:1", images.busybox(), [], user))
        one = pod(name, "web", image=f"localhost/{name}-user:1", command=["httpd", "-f", "-p", "8080"], readinessProbe=None)
        one["spec"]["containers"][0]["securityContext"].pop("runAsUser")
        apply(SPACE, one)
        ready(SPACE, name)
    with site.plaintext() as seen:
        said = execute(f"{SPACE}/usual", "sh", "-c", f"id -u; wget -qO- --header 'x-mark: {MARK}' http://api/")
    check(said.startswith("1337") and "api/" in said and not seen, "the calls of an image with user 1337 are captured", (said, seen[:3]))
    site.status_says(f"{SPACE}/same", "runs as the sidecar's user", "the status names an image that was given the sidecar's user", 90)
    check("capture-missing" not in (said := site.status_of(f"{SPACE}/usual")), "  and not the other one", said)
    kubectl(f"delete -n {SPACE} pod/usual pod/same --wait=false --grace-period=1")


def state_of(one: Json, container: str) -> Json:
    states = one["status"].get("initContainerStatuses", []) + one["status"].get("containerStatuses", [])
    return next((dict(state) for state in states if state["name"] == container), {"state": {}})


def tasks(node: nodes.Node) -> dict[str, str]:
    """The first process of each running container."""
    rows = map(str.split, node.run("ctr", "--namespace=k8s.io", "tasks", "list").splitlines())
    return {row[0]: row[1] for row in rows if row[2] == "RUNNING"}


def process(one: Json, container: str) -> str:
    return tasks(nodes.of_pod(one))[state_of(one, container)["containerID"].removeprefix("containerd://")]


def kill_sandbox(one: Json) -> None:
    """The kubelet then gives the pod a new network namespace."""
    node, selector = nodes.of_pod(one), f'labels."io.kubernetes.pod.uid"=={one["metadata"]["uid"]}'
    found = node.run("ctr", "--namespace=k8s.io", "containers", "list", "--quiet",
                     f'{selector},labels."io.cri-containerd.kind"==sandbox').split()
    node.run("sh", "-c", f"kill -KILL {' '.join(pid for sandbox, pid in tasks(node).items() if sandbox in found)}")


def is_running(name: str, node: nodes.Node) -> bool:
    """Whether the application of this pod runs. After a reboot, the API server may still have the earlier state."""
    selector = f'labels."io.kubernetes.pod.name"=={name},labels."io.kubernetes.container.name"==app'
    found = node.run("ctr", "--namespace=k8s.io", "containers", "list", "--quiet", selector).split()
    assert found, name
    return any(container in tasks(node) for container in found)


def current(name: str) -> Json:
    return get(f"/api/v1/namespaces/{SPACE}/pods/{name}")


@contextlib.contextmanager
def no_agent() -> Iterator[None]:
    helm_set("nodeAgent.nodeSelector.no-such=node")
    try:
        for dead in set(nodes.every()) - set(nodes.running()):
            kubectl(f"delete pods -n {AGENTS} --field-selector=spec.nodeName={dead.name} --force --grace-period=0")
        until(lambda: not get(f"/api/v1/namespaces/{AGENTS}/pods")["items"], "the agents are gone")
        yield
    finally:
        helm_set("nodeAgent.nodeSelector=null")


def says_why(name: str) -> None:
    events = functools.partial(kubectl, f"events -n {SPACE} --for pod/{name}")
    until(lambda: re.search("waiting_for_capture:_no_agent.*nodeAgent.enabled", events()), f"an event of {name} has the reason")
    said = (site.status_of(f"{SPACE}/{name}"), kubectl(f"logs -n {SPACE} {name} -c outrigger"))
    check(all("waiting for capture: no agent" in text for text in said), "  and its events, status and log say why", said)
    check("running" not in state_of(current(name), "app")["state"], "  and its application does not run", current(name)["status"])


def agent_is_down() -> None:
    locked_shop()
    moved, job = pod("moved", "web"), pod("job", "web", command=["app", "call", "http://api/", "1"], readinessProbe=None)
    # The kubelet must not take this one's earlier success for that of the sidecar.
    moved["spec"]["initContainers"] = [pod("", "", command=["true"], readinessProbe=None)["spec"]["containers"][0] | {"name": "first"}]
    job["spec"]["restartPolicy"] = "Never"
    apply(SPACE, moved)
    ready(SPACE, "moved")
    with site.plaintext() as seen:
        with no_agent(), no_request_fails("running pods go on without the agent", f"{SPACE}/web", space=SPACE):
            nodes.FIRST.run("sh", "-c", f"kill -KILL {process(current('moved'), 'outrigger')}")
            until(lambda: state_of(current("moved"), "outrigger")["restartCount"], "the sidecar restarts")
            ready(SPACE, "moved")
            expect(f"{SPACE}/moved", "http://api/", "200 api/", "a sidecar restarts without the agent")
            apply("outside", pod("late", "web"))
            check(ready("outside", "late"), "a pod outside the mesh starts")
            apply(SPACE, job)
            print("a new pod waits")
            says_why("job")
            kill_sandbox(current("moved"))
            site.status_says(f"{SPACE}/moved", "waiting for capture: no agent", "a pod with a new sandbox says why it waits", 90)
            check(not is_running("moved", nodes.FIRST), "  and its application does not run")
        check(until(lambda: current("job")["status"]["phase"] == "Succeeded", "the pod ends"), "with the agent, the new pod runs")
        check("200 api/" in kubectl(f"logs -n {SPACE} job -c app"), "  and its first call is answered")
        ready(SPACE, "moved")
        expect(f"{SPACE}/moved", "http://api/", "200 api/", "  and the other one recovers")
    check(not seen, "  nothing was in plaintext", seen[:3])
    kubectl(f"delete -n {SPACE} pod/moved pod/job --wait=false")


def cut_power_in_a_start(node: nodes.Node) -> None:
    """Starts the pod `cut`. Its node loses its power when the application's container is created and not started. The kubelet then
    skips the startup probe."""
    script = f"wget -qO/tmp/called --header 'x-mark: {MARK}' http://api/ || rm /tmp/called; exec httpd -f -p 8080 -h /tmp"
    one = pod("cut", "web", image=images.BUSYBOX, command=["sh", "-c", script],
              readinessProbe={"httpGet": {"path": "/called", "port": 8080}, "periodSeconds": 1})
    one["spec"] |= {"terminationGracePeriodSeconds": 1, "nodeSelector": {"cut": "true"}}

    with open(node.disk / "log/containerd.log", encoding="utf-8") as log:
        apply(SPACE, one)
        text, end = "", time.monotonic() + 300
        while not re.search("Name:app,Attempt:0,} returns container id", text) and time.monotonic() < end:
            text = text[-200:] + log.read()
        (node.cgroup / "cgroup.freeze").write_text("1", encoding="utf-8")
    node.kill()


def boot_without_rules(node: nodes.Node) -> None:
    node.boot()
    site.status_says(f"{SPACE}/cut", "waiting for capture: no agent", "after the reboot, the sidecar waits", 120)
    uid = current("cut")["metadata"]["uid"]
    events = functools.partial(kubectl, f"get events -n {SPACE} --field-selector=involvedObject.uid={uid}")
    until(lambda: "failed to prepare subPath" in events(), "the kubelet tries to start the application")
    check(not is_running("cut", node), "  and so does the application")


def deletion_after_a_reboot() -> None:
    locked_shop()
    with nodes.added({"cut": "true"}) as (node,):
        cut_power_in_a_start(node)
        with no_agent():
            boot_without_rules(node)
            done = attempt("kubectl", "delete", "-n", SPACE, "pod/cut", "--timeout=120s")
            check(done.returncode == 0, "  and the pod can be deleted meanwhile", done)


def reboot_in_a_start() -> None:
    locked_shop()
    with site.plaintext() as seen, nodes.added({"cut": "true"}) as (node,):
        cut_power_in_a_start(node)
        with no_agent():
            boot_without_rules(node)
        ready(SPACE, "cut")
        state = state_of(current("cut"), "app")
        check("waiting" in state["lastState"], "  which had been created and not started; with the agent, its first call is answered", state)
        kubectl(f"delete -n {SPACE} pod/cut --wait=false")
    check(not seen, "  nothing was in plaintext", seen[:3])


@contextlib.contextmanager
def agents_killed() -> Iterator[list[str]]:
    """Kills each agent whenever it is writing rules, and deletes its pod, so that the next one starts without a back-off."""
    kills: list[str] = []
    done = threading.Event()
    working = "grep -lax apply /proc/[0-9]*/cmdline -z 2>/dev/null | grep -q . && "
    kill = "for file in $(grep -laxzE 'agent|apply' /proc/[0-9]*/cmdline 2>/dev/null); do kill -KILL $(basename ${file%/*}); done"

    def strike() -> None:
        while not done.wait(0.2):
            for node in nodes.running():
                with contextlib.suppress(OSError):
                    if kills.count(node.name) < 4 and attempt(*node.command("sh", "-c", working + kill)).returncode == 0:
                        kills.append(node.name)
                        attempt("kubectl", "delete", "pods", "-n", AGENTS, f"--field-selector=spec.nodeName={node.name}", "--wait=false")

    thread = threading.Thread(target=strike)
    thread.start()
    try:
        yield kills
    finally:
        done.set()
        thread.join()


def hundred_pods() -> None:
    """Each application calls `api` as its first act, and is ready only if that call has succeeded."""
    locked_shop()
    script = f"wget -qO/tmp/called --header 'x-mark: {MARK}' http://api/ || rm /tmp/called; exec httpd -f -p 8080 -h /tmp"
    many = workload("many", "web", HUNDRED // 2)
    many["spec"]["template"] = site.template("many", "web", image=images.BUSYBOX, command=["sh", "-c", script],
                                             readinessProbe={"httpGet": {"path": "/called", "port": 8080}, "timeoutSeconds": 10})
    many["spec"]["template"]["spec"] |= {"terminationGracePeriodSeconds": 1, "nodeSelector": {"many": "true"}}

    def count() -> int:
        return sum(map(site.is_ready, pods(SPACE, "many")))

    began = time.monotonic()
    with site.plaintext() as seen, nodes.added({"many": "true"}):
        with agents_killed() as kills:
            apply(SPACE, many)
            until(count, "the first pod is ready", 600)
            # Its pods are there before its agent.
            late = thing("Deployment", "late", "apps/v1", spec=json.loads(json.dumps(many["spec"])))
            late["spec"]["template"]["spec"]["nodeSelector"] = {"late": "true"}
            late["spec"]["selector"]["matchLabels"]["late"] = late["spec"]["template"]["metadata"]["labels"]["late"] = "true"
            apply(SPACE, late)
            joined = nodes.add({"late": "true"})
            until(lambda: any(site.is_ready(one) and nodes.of_pod(one) == joined for one in pods(SPACE, "many")), "a pod runs on it", 600)
            joined.kill()
            joined.boot()
            until(lambda: count() == HUNDRED, f"{HUNDRED} pods are ready", 1200)
        restarted = [one for one in pods(SPACE, "many") if state_of(one, "app").get("restartCount")]
        check(restarted and len(kills) >= 4, f"{HUNDRED} pods are ready, after {len(kills)} agents were killed at work, a node "
              f"joined, and its reboot restarted {len(restarted)} applications")
        measured(f"that took {time.monotonic() - began:.0f} s")
        kubectl(f"delete -n {SPACE} deployment/many deployment/late --wait=false")
    check(not seen, "  and no byte of an application was in plaintext", seen[:3])


def traces(node: nodes.Node) -> list[str]:
    """What there is of Outrigger on a node, beside the image and the logs that the kubelet keeps."""
    found = node.run("sh", "-c", "nft list ruleset; ip rule; ip route show table all; cat /proc/[0-9]*/comm 2>/dev/null; true")
    paths = node.run("sh", "-c", "find /run /opt /etc/cni /var/lib -xdev -iname '*outrigger*' 2>/dev/null; true")
    ours = [path for path in paths.split() if not path.startswith(("/var/lib/containerd", "/run/containerd"))]
    return ours + [line for line in found.splitlines() if "outrigger" in line.lower()]


def there_and_back() -> None:
    site.install()
    helm_set("nodeAgent.enabled=false")
    locked_shop.cache_clear()
    kubectl(f"delete namespace {SPACE} outside --ignore-not-found")
    site.shop()

    def replace_pods(with_agent: bool) -> None:
        until(lambda: new_pods_ask("prod") == with_agent, "the new policy is in force")
        kubectl("rollout restart deployment -n prod")
        kubectl("rollout status deployment -n prod --timeout=5m")
        names = {one["spec"]["initContainers"][0]["name"] for one in ready("prod", "api", 2)}
        check(names == {"outrigger" if with_agent else "outrigger-rules"}, f"the pods begin with {names}")

    with nodes.added({}) as (second,):
        with site.plaintext() as seen, no_request_fails("a cluster moves to the agent, and back"):
            turn_on()
            replace_pods(with_agent=True)
            helm_set("nodeAgent.enabled=false")
            replace_pods(with_agent=False)
        check(not seen, "  and none was in plaintext", seen[:3])
        turn_on()
        run("helm", "upgrade", "outrigger", "deploy/helm/outrigger", "-n", SERVERS, "--reuse-values", "--set=nodeAgent.enabled=false")
        early = attempt("sh", "-c", commands("Pods without privileges")[0])
        check("kubectl wait --for=delete" in early.stderr, "an upgrade says so if the earlier agents are not gone yet", early)
        turn_on()
        replace_pods(with_agent=True)
        kubectl("delete namespaces prod plain")
        shell(commands("Remove")[-1])
        with contextlib.suppress(SystemExit):
            until(lambda: not traces(nodes.FIRST) + traces(second) and not get(f"/api/v1/namespaces/{AGENTS}"), "all is gone", 90)
        left = traces(nodes.FIRST) + traces(second)
        check(not left and not get(f"/api/v1/namespaces/{AGENTS}"), "`helm uninstall` leaves nothing on the nodes", left)
    site.reset()
    site.install.cache_clear()
    site.shop.cache_clear()


CASES = (restricted_namespace, same_rules, user_of_an_image, agent_is_down, deletion_after_a_reboot, reboot_in_a_start,
         hundred_pods, there_and_back)
