"""The cases that follow docs/guides/kubernetes, and the upgrade and the dashboard of other guides. Each takes its commands from
the page. Traefik and Prometheus run as pods; Grafana and the Prometheus Operator do not run. Argo CD is in argo.py."""

import contextlib
import functools
import json
import math
import os
import re
import subprocess
import tempfile
import textwrap
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

from harness.checks import check, wait_for
from harness.hosts import ask
from harness.needs import missing_tools, not_tried
from harness.processes import end
from harness.programs import ROOT
from harness.releases import LAST, last_release
from sidecar.monitoring.files import panel_queries
from tools.kubernetes import definitions, images, site
from tools.kubernetes.cluster import NODE, Json, until
from tools.kubernetes.nodes import load_image
from tools.kubernetes.site import (SERVERS, allow, apply, attempt, execute, expect, get, kubectl, name_of, namespace,
                                   no_request_fails, pod, pods, ready, run, service, thing)

MOVE, INGRESS, PROMETHEUS, GITOPS, BACKUP = (
    f"kubernetes/{name}.md" for name in ("move", "ingress", "prometheus", "gitops", "backup"))
INSTALL = "operate/kubernetes.md"
# The programs of others, and the last release. A case whose program is missing does nothing.
PROGRAMS: dict[str, Path] = {}


def prepare(only: list[str] | None) -> None:
    """Finds the programs. It must run before the trial gives up its network and its variables."""
    def wanted(name: str) -> bool:
        return not only or name in only

    if wanted("upgrade"):
        PROGRAMS["last"] = last_release().resolve()
    if wanted("ingress"):
        if unmet := missing_tools("traefik"):
            not_tried(*unmet)
        else:
            PROGRAMS["traefik"] = images.which("traefik")
    if wanted("argo_cd"):
        if unmet := missing_tools("argocd", "redis-server", "helm3"):
            not_tried(*unmet)
        else:
            PROGRAMS["argocd"] = images.which("argocd")
    if wanted("prometheus"):
        installed = (Path(folder, "prometheus") for folder in os.get_exec_path())
        able = next((path for path in installed if path.is_file() and b"discovery/kubernetes" in path.read_bytes()), None)
        if able and not missing_tools("promtool"):
            PROGRAMS["prometheus"] = able
        else:
            not_tried("prometheus-kubernetes", "promtool, or a Prometheus that can find pods, is not installed")


def blocks(page: str, heading: str = "") -> list[str]:
    """Returns the code blocks below a heading of a guide, or all of them."""
    text = (ROOT / "docs/guides" / page).read_text(encoding="utf-8")
    section = text.split(f"\n## {heading}\n")[1].split("\n## ")[0] if heading else text
    return [textwrap.dedent(block) for block in re.findall(r"^ *```\w+\n(.*?)^ *```$", section, re.DOTALL | re.MULTILINE)]


def console(block: str) -> tuple[str, str]:
    """Splits a block with one command into that command and its output."""
    command, printed = re.split(r"(?<!\\)\n", block.removeprefix("$ "), maxsplit=1)
    return command, printed


@functools.cache
def desk() -> Path:
    """Stands in for the repository, so that the files that the commands write do not end up there."""
    folder = Path(tempfile.mkdtemp(dir=site.folder()))
    for name in ("deploy", "examples"):
        (folder / name).symlink_to(ROOT / name)
    return folder


def follow(*scripts: str) -> str:
    """Runs blocks of commands, and returns their output."""
    site.step(scripts[0].splitlines()[0])
    return run("env", f"--chdir={desk()}", "bash", "-e", "-o", "pipefail", "-c", "\n".join(scripts))


def on_server(words: str) -> subprocess.CompletedProcess[str]:
    return attempt("kubectl", "exec", "-n", SERVERS, "outrigger-0", "--", "outrigger", *words.split())


def old_pods_are_gone(space: str) -> None:
    until(lambda: len(get(f"/api/v1/namespaces/{space}/pods")["items"]) == len(pods(space)), "the old pods are gone")


def sidecar_images(space: str) -> list[str]:
    return [container["image"] for one in pods(space) for container in one["spec"].get("initContainers", [])
            if container["name"] == "outrigger"]


def relay(name: str, replicas: int, *onward: str) -> list[Json]:
    """A Deployment with an account and a Service of the same name."""
    template = site.template(name, name, command=["app", "relay", *onward])
    return [thing("ServiceAccount", name), service(name), site.workload(name, name, replicas, template=template)]


def empty_cluster() -> None:
    site.reset()
    site.install.cache_clear()
    site.shop.cache_clear()


@contextlib.contextmanager
def example() -> Iterator[None]:
    """The two Deployments of the first guide run in the namespace `default`."""
    site.install()
    for command in site.commands("Install")[1:]:
        site.shell(command)
    try:
        yield
    finally:
        kubectl("delete -f examples/kubernetes --ignore-not-found")


def move_into_the_mesh() -> None:
    site.install()
    namespace("shop", inject="")
    namespace("town", inject="")
    apply("shop", *relay("web", 1, "http://orders/"), *relay("orders", 1, "http://api/"), *relay("api", 2))
    apply("town", pod("visitor", "web"))
    ready("shop", count=4)
    ready("town")
    expect("town/visitor", "http://web.shop/", "200 api/", "`web` calls `orders`, which calls `api`, all without sidecars")
    command, printed = console(blocks(MOVE, "2. Read the callers")[0])
    rules, allow_them = blocks(MOVE, "3. Allow them")

    def callers(lines: str) -> set[str]:
        return {re.sub(r"(-\w+){2}$", "", line) for line in lines.splitlines()}

    def callers_from_now() -> set[str]:
        old_pods_are_gone("shop")
        began = time.monotonic()
        # A sidecar logs each caller once in 10 s.
        time.sleep(12)
        return callers(follow(command.replace("24h", f"{math.floor(time.monotonic() - began)}s")))

    with no_request_fails("three services move into the mesh", "town/visitor", "http://web.shop/", "shop"):
        follow(*blocks(MOVE, "1. Add sidecars that deny nothing"))
        check(len(sidecar_images("shop")) == 4, "all pods have a sidecar")
        check((found := callers_from_now()) == callers(printed), "the page lists the callers that no rule allows", found)
        (desk() / "callers.yaml").write_text(rules, encoding="utf-8")
        follow(allow_them)
        check(not (found := callers_from_now()), "  and none once they have their rules", found)
        follow(*blocks(MOVE, "4. Enforce"))
        old_pods_are_gone("shop")
    expect("town/visitor", "http://api.shop/", "400", "now `api` rejects plaintext")
    expect(f"shop/{name_of(ready('shop', 'web')[0])}", "http://api/", "403", "  and a caller without a rule", 30)
    check(until(lambda: "web.shop → api.shop" in on_server("status --all").stdout, "`status --all` names it", 20),
          "  which `status --all` names")
    kubectl("delete namespaces shop town --wait=false")


def load_program(manifest: str, *programs: Path) -> None:
    """Gives the cluster a stand-in for the image in the manifest. The first program is its entry point."""
    name = re.findall(r"image: (\S+)", (ROOT / "examples/kubernetes" / manifest).read_text(encoding="utf-8"))[0]
    # Some programs need the loader, although `ldd` calls them static.
    files = images.busybox() | images.programs(*programs) | images.libraries(images.which("sh"))
    load_image(images.write(desk(), name, files, [f"/usr/bin/{programs[0].name}"], "65534:65534"))


def ingress() -> None:
    if "traefik" not in PROGRAMS:
        return
    load_program("ingress/traefik.yaml", PROGRAMS["traefik"])
    deploy, proof = blocks(INGRESS)
    command, printed = console(proof.replace("NODE", NODE))

    def visitor_gets(text: str, what: str, options: str = "") -> None:
        def response() -> str:
            return attempt("bash", "-c", f"{command} {options}").stdout

        wait_for(lambda: text in response(), what, 30, response, pause=0.3)
        check(True, what)

    with example():
        try:
            follow(deploy)
            visitor_gets(printed, "a visitor reaches `api`, which takes only mutual TLS, through Traefik")
            for line in site.commands("Routes")[:2]:
                site.shell(line)
            visitor_gets("hello from api-v2", "an HTTPRoute applies", "--header 'x-version: 2'")
            versions = [follow(f"{command} --header 'x-version: 2'") for _ in range(10)]
            check(set(versions) == {"hello from api-v2\n"}, "  to each request", versions)
            kubectl("patch httproute api --type=json -p", '[{"op": "remove", "path": "/spec/rules/0"}]')
            visitor_gets("no route of this Service", "  also where it has no rule for a request")
            kubectl("delete configmap ingress")
            visitor_gets("403", "without its access rule, Traefik is denied, and is not told that a route is missing")
        except (Exception, SystemExit):
            print(attempt("kubectl", "logs", "-n", "ingress", "deployment/traefik", "--all-containers", "--tail=12").stdout)
            raise
        finally:
            kubectl("delete -f examples/kubernetes/ingress --ignore-not-found")


def query(expression: str) -> list[Json]:
    url = f"http://localhost:9090/api/v1/query?query={quote(expression)}"
    return list(json.loads(execute("monitoring/deployment/prometheus", "wget", "-qO-", url))["data"]["result"])


def pods_that_are_up(job: str) -> set[str]:
    return {f"{one['metric']['namespace']}/{one['metric']['pod']}" for one in query(f'up{{job="{job}"}} == 1')}


def pods_in_the_mesh() -> set[str]:
    return {f"{one['metadata']['namespace']}/{name_of(one)}" for one in get("/api/v1/pods")["items"]
            if site.is_ready(one) and any(container["name"] == "outrigger" for container
                                          in one["spec"].get("initContainers", []) + one["spec"]["containers"])}


def prometheus() -> None:
    if "prometheus" not in PROGRAMS:
        return
    load_program("monitoring/prometheus.yaml", PROGRAMS["prometheus"], images.which("promtool"))
    site.shop()
    deploy, proof = blocks(PROMETHEUS, "Scrape the sidecars")
    measured = pod("measured", "api", command=["app", "relay"])
    measured["metadata"]["annotations"] = {"prometheus.io/port": "8080"}
    apply("prod", measured)
    try:
        with no_request_fails("Prometheus watches"):
            follow(deploy)
            apply("monitoring", thing("ServiceAccount", "grafana"), pod("grafana", "grafana"))
            ready("monitoring", count=2)
            until(lambda: pods_that_are_up("outrigger") == pods_in_the_mesh(), "all are scraped")
            printed = follow(proof)
            check(printed.count("=> 1") == len(pods_in_the_mesh()), "Prometheus scrapes each sidecar and server once", printed)
            check(until(lambda: query('up{job="applications"} == 0'), "a scrape fails"), "an application denies it")
            follow(*blocks(PROMETHEUS, "Scrape your applications"))
            check(until(lambda: query('app_up{pod="measured"}'), "a scrape succeeds"), "  until it has the rule")
            address = ready("prod", "measured")[0]["status"]["podIP"]
            other = attempt(*f"kubectl exec -n monitoring deployment/prometheus -- wget http://{address}:8080/".split())
            check("403" in other.stderr, "  which allows no other path", other)
            expect("monitoring/grafana", "http://prometheus.monitoring:9090/-/ready", "200", "Grafana's account reaches it")
            check(until(lambda: query('source_service_status:outrigger_http_requests:rate5m{source="web.prod"} > 0'), "a rate"),
                  "the recording rules see the load")
            panels_have_data()
        pod_monitors()
    finally:
        kubectl("delete -f examples/kubernetes/monitoring --ignore-not-found")
        kubectl("delete -n prod pod/measured --wait=false")


def panels_have_data() -> None:
    values = {"$source": ".*", "$service": ".*", "$__rate_interval": "2m"}
    rates = [one for one in panel_queries() if one.name == "Requests"]
    empty = [one.expression for one in rates
             if not query(re.sub(r"\$(source|service|__rate_interval)", lambda found: values[found[0]], one.expression))]
    check(rates and not empty, "the dashboard's panels of requests have data", empty)


def job_of(monitor: Json) -> Json:
    """The job of Prometheus that a PodMonitor describes. Its label `job` becomes `operator-JOB`."""
    spec, meta = monitor["spec"], "__meta_kubernetes"
    (endpoint,) = spec["podMetricsEndpoints"]
    kept = {f"{meta}_pod_label_{re.sub(r'[^a-z]', '_', key)}": value for key, value in spec["selector"]["matchLabels"].items()}
    kept[f"{meta}_pod_container_port_name"] = endpoint["port"]
    if not spec.get("namespaceSelector", {}).get("any"):
        kept[f"{meta}_namespace"] = monitor["metadata"]["namespace"]
    steps = [{"action": "keep", "source_labels": [label], "regex": value} for label, value in kept.items()]
    steps += [{"source_labels": [f"{meta}_{source}"], "target_label": label}
              for source, label in (("namespace", "namespace"), ("pod_name", "pod"))]
    steps += [{"target_label": one["targetLabel"], "replacement": f"operator-{one['replacement']}"}
              for one in endpoint["relabelings"]]
    return {"job_name": name_of(monitor), "scrape_interval": "5s", "kubernetes_sd_configs": [{"role": "pod"}],
            "relabel_configs": steps}


def pod_monitors() -> None:
    apply(SERVERS, definitions.stand_in("PodMonitor", "monitoring.coreos.com/v1"))
    kubectl("wait --for=condition=Established customresourcedefinitions --all")
    follow(*blocks(PROMETHEUS, "With the Prometheus Operator"))
    monitors = json.loads(kubectl(f"get podmonitors -n {SERVERS} -l release=prometheus -o json"))["items"]
    configuration = json.dumps({"scrape_configs": list(map(job_of, monitors))})
    kubectl("patch -n monitoring configmap/prometheus -p", json.dumps({"data": {"kubernetes.yaml": configuration}}))
    kubectl("rollout restart -n monitoring deployment/prometheus")
    kubectl("rollout status -n monitoring deployment/prometheus --timeout=2m")
    old_pods_are_gone("monitoring")
    check(until(lambda: pods_that_are_up("operator-outrigger") == pods_in_the_mesh(), "all are scraped"),
          "the chart's PodMonitors select the same pods")


def dashboard() -> None:
    site.shop()
    show_login, forward = blocks("observe/dashboard.md", "In Kubernetes")[0].splitlines()
    token = {"authorization": f"Bearer {follow(show_login).split('#login=')[1].split()[0]}"}
    forwarder = subprocess.Popen(forward.split(), stdout=subprocess.DEVNULL)
    try:
        page = until(lambda: ask("127.0.0.1:15000", "/ui")[1], "the port is forwarded", 30)
        check("<script" in page, "the forwarded port serves the dashboard", page)
        check(until(lambda: site.call("prod/web", "http://api/") and "web.prod" in ask("127.0.0.1:15000", "/v1/mesh/traffic")[1],
                    "a call is shown", 30), "  with the calls of pods")
        expect("prod/other", "http://api/", "403", "a request fails", 1)
        requests = ask("127.0.0.1:15000", "/v1/mesh/requests", headers=token)
        check("other.prod" in requests[1], "  and the login shows it", requests)
    finally:
        end(forwarder)


def restore(what: str) -> None:
    apply(SERVERS, *(site.volume() for _ in range(3)))
    follow(*blocks(BACKUP, "Restore"))
    ready(SERVERS, count=3)
    check(until(lambda: "3 voters" in on_server("status").stdout, "the store has three voters"), f"{what}: three servers vote")
    values = [on_server(f"kv get {key}").stdout.strip() for key in ("before", "after")]
    check(values == ["1", ""], "  and have the keys of the backup", values)


def backup() -> None:
    site.shop()
    on_server("kv put before 1")
    follow(*blocks(BACKUP, "Back up"))
    check((desk() / "outrigger.backup").read_bytes().startswith(b"age-encryption.org/"), "the backup is encrypted")
    execute(f"{SERVERS}/outrigger-0", "rm", "/var/lib/outrigger/operator.token")
    follow(*blocks(BACKUP, "What can go wrong"))
    check(all(on_server(words).returncode == 0 for words in ("kv put after 1", "raft snapshot save /var/lib/outrigger/later")),
          "a lost operator token comes back from the backup")
    apply("prod", pod("young", "web"), allow("other.prod", "api.prod"))
    ready("prod", "young")
    with no_request_fails("all volumes are replaced", "prod/young"):
        restore("after the restore")
    expect("prod/other", "http://api/", "200 api/", "a rule that is newer than the backup applies")
    kubectl("delete -n prod configmap other.prod-to-api.prod")
    expect("prod/other", "http://api/", "403", "the old pods follow a change")
    apply("prod", pod("restored", "api"), service("restored"))
    ready("prod", "restored")
    expect("prod/young", "http://restored/", "200 restored/", "an old pod calls a new one")
    expect("prod/restored", "http://api/", "200 api/", "  and a new pod calls old ones")
    renewed = attempt("kubectl", "exec", "-n", "prod", "young", "-c", "outrigger", "--", "outrigger", "cert", "renew")
    check(renewed.returncode == 0, "a pod that joined after the backup renews its certificate", renewed)

    def roots() -> str:
        return str(get("/api/v1/namespaces/default/configmaps/outrigger-roots").get("data"))

    original = roots()
    empty_cluster()
    site.install()
    check(roots() != original, "a new installation has other roots")
    restore("in a new cluster")
    check(until(lambda: roots() == original, "the roots are back"), "  and its roots")
    site.shop()


def gitops() -> None:
    empty_cluster()
    kubectl(f"delete namespace {SERVERS}")
    try:
        chart = blocks(GITOPS, "1. Apply the chart")[0]
        follow(chart, *blocks(GITOPS, "2. Apply your applications"))
        printed = [site.shell(command) for command in site.commands("Install")[-2:]]
        check(len(sidecar_images("default")) == 2 and "hello from api" in printed[-1], "the rendered chart injects", printed)
        rendered = (desk() / "outrigger.yaml").read_text(encoding="utf-8")
        follow(chart.splitlines()[0])
        check((desk() / "outrigger.yaml").read_text(encoding="utf-8") == rendered and "kind: Secret" not in rendered,
              "  is the same each time, and has no secret")
        check(not follow(*blocks(GITOPS, "3. Check for drift")), "nothing drifts")
    finally:
        attempt("kubectl", "delete", "--ignore-not-found", "-f", desk() / "outrigger.yaml")
        kubectl(f"label namespace {SERVERS} {site.TRIAL_LABEL}=true")
        empty_cluster()


def refused_upgrade() -> None:
    """The last release takes a mistyped recipient of backups, and this one does not."""
    def servers() -> list[str]:
        return [one["metadata"]["uid"] for one in pods(SERVERS) if one["metadata"]["name"].removeprefix("outrigger-").isdigit()]

    before = servers()
    command = blocks(INSTALL, "Upgrade")[0].splitlines()[0].replace("TAG", images.SIDECAR.split(":")[1])
    mistyped = f"servers.settings.store.backup_recipients={{age1{'q' * 58}}}"
    done = attempt("env", f"--chdir={desk()}", *command.split(), "--set", mistyped)
    check(done.returncode != 0 and "mistyped" in done.stdout + done.stderr and servers() == before,
          "an upgrade with settings that the new release rejects restarts no server", done)
    kubectl(f"delete jobs -n {SERVERS} --all --cascade=foreground")


def upgrade() -> None:
    empty_cluster()
    old = Path(tempfile.mkdtemp(dir=site.folder()))
    run("git", "archive", f"--output={old}/chart.tar", LAST, "deploy/helm/outrigger")
    run("tar", "-C", old, "-xf", old / "chart.tar")
    run("install", "-m755", PROGRAMS["last"], old / "outrigger")
    load_image(images.write_sidecar(old, old / "outrigger", f"outrigger:{LAST}"))
    site.shell(f"cd {old}; {site.commands('Install')[0]} --set image.tag={LAST}")
    namespace("prod")
    # `client` keeps the old sidecar, so each pair of releases is caller and callee at some time.
    apply("prod", *relay("web", 1, "http://api/"), site.workload("api", "api", 2), service("api"), pod("client", "other"),
          allow("other.prod", "web.prod"), allow("web.prod", "api.prod"))
    ready("prod", count=4)
    expect("prod/client", "http://web/", "200 api/", "the last release serves")
    check(set(sidecar_images("prod")) == {f"outrigger:{LAST}"}, "  in all pods", sidecar_images("prod"))
    refused_upgrade()
    with no_request_fails(f"the upgrade from {LAST}", "prod/client", "http://web/"):
        follow(blocks(INSTALL, "Upgrade")[0].replace("TAG", images.SIDECAR.split(":")[1]))
        old_pods_are_gone("prod")
    servers = [one["spec"]["containers"][0]["image"] for one in ready(SERVERS, count=3)]
    check((servers + sidecar_images("prod")).count(images.SIDECAR) == 6, "the servers and all new pods have the new release")
    expect("prod/client", "http://api/", "403", "what was closed stays closed")
    apply("prod", allow("other.prod", "api.prod"))
    expect("prod/client", "http://api/", "200 api/", "a new rule applies")
    apply("prod", service("renamed", "api"))
    expect("prod/client", "http://renamed/", "200 api/", "the old sidecar learns of a new Service")
    empty_cluster()


CASES = (move_into_the_mesh, ingress, prometheus, dashboard, backup, gitops, upgrade)
