"""Cases of the trial `kubernetes`: injection changes nothing else about a workload, however the chart is installed."""

import contextlib
import functools
import json
import re
import shutil
from collections.abc import Iterator

from harness.checks import check
from harness.hosts import ask
from harness.needs import not_tried
from harness.programs import ROOT
from tools.kubernetes import site, webhook
from tools.kubernetes.cluster import Json, until
from tools.kubernetes.site import SERVERS, allow, apply, attempt, execute, expect, kubectl, namespace, pod, ready, run, service

CHART = "deploy/helm/outrigger"
FIXTURES = ROOT / "tests/fixtures/kubernetes"
PROBES = FIXTURES / "injected/probes.yaml"


def admitted(space: str, one: Json) -> Json:
    """Returns the pod as the API server would store it."""
    return dict(json.loads(run("kubectl", "create", "-n", space, "--dry-run=server", "-ojson", "-f-", given=json.dumps(one))))


def annotated(one: Json, name: str, value: str) -> Json:
    one["metadata"]["annotations"] = {f"outrigger.dev/{name}": value}
    return one


@contextlib.contextmanager
def chart_values(values: Json) -> Iterator[None]:
    upgrade = ("helm", "upgrade", "outrigger", CHART, "-n", SERVERS, "--reset-values")
    run(*upgrade, "-f-", given=json.dumps(values))
    try:
        yield
    finally:
        run(*upgrade)


def sidecar_values() -> None:
    site.install()
    namespace("values")
    settings = {"service": {"tags": {"team": "shop", "version": "v1"}}}
    with chart_values({"sidecar": {"preserveSource": True, "settings": settings}}):
        until(lambda: "OUTRIGGER_CAPTURE" in json.dumps(admitted("values", pod("web", "web"))), "the new policy is in force")
        own = 'service:\n  tags: { version: v2, pod: "${env:OUTRIGGER_POD}" } # $(OUTRIGGER_POD)\n'
        apply("values", annotated(pod("api", "api"), "settings", own), service("api"), pod("web", "web"),
              allow("web.values", "api.values"), annotated(pod("wrong", "other"), "settings", "service: { name: api.values }"))
    address = ready("values", "web")[0]["status"]["podIP"]
    ready("values", "api")
    expect("values/web", "http://api/", "200 api/", "pods with `sidecar.preserveSource` and `sidecar.settings` call each other")
    head = execute("values/web", "curl", "-sS", "-D-", "http://api/")
    check(f"x-caller: {address}\n" in head.lower(), "  and the server sees the address of its caller", head)
    listed = json.loads(kubectl(f"exec -n {SERVERS} outrigger-0 -- outrigger members -o json"))["items"]
    tags = {one["node"]: one["tags"] for one in listed}
    check(tags["web.values"].items() >= settings["service"]["tags"].items(), "a pod has the settings of the chart", tags)
    check(tags["api.values"].items() >= {"team": "shop", "version": "v2", "pod": "api"}.items(),
          "  and its annotation is merged over them", tags)
    check(until(lambda: "OR219" in attempt("kubectl", "logs", "-n", "values", "wrong", "-c", "outrigger").stdout, "an error", 60),
          "  but cannot change its identity")
    kubectl("delete namespace values --wait=false")


def version_labels() -> None:
    site.install()
    namespace("labels")
    instances = [pod(name, "api") for name in ("short", "long")]
    instances[0]["metadata"]["labels"] = {"app": "api", "version": "v1", "app.kubernetes.io/version": "1.0"}
    instances[1]["metadata"]["labels"] = {"app": "api", "app.kubernetes.io/version": "1.10"}
    apply("labels", *instances, service("api"), pod("web", "web"), allow("web.labels", "api.labels"))
    address = ready("labels", "web")[0]["status"]["podIP"]
    ready("labels", "api", 2)
    expect("labels/web", "http://api/", "200 ", "`web` calls `api`")
    listed = json.loads(kubectl(f"exec -n {SERVERS} outrigger-0 -- outrigger members -o json"))["items"]
    versions = {one["node"]: one["tags"].get("version") for one in listed if one["node"].endswith(".labels")}
    check(versions == {"short.labels": "v1", "long.labels": "1.10", "web.labels": None}, "pods have the versions of their labels", versions)

    def counted() -> set[str]:
        execute("labels/web", "curl", "-sS", "http://api/")
        series = r'outrigger_version_requests_total.*"api.labels_80",version="(.*)",result="served"} [1-9]'
        return set(re.findall(series, ask(f"{address}:15020", "/metrics")[1]))

    check(until(lambda: counted() == {"v1", "1.10"}, "both versions have requests"), "  and the caller of their Service counts by them")
    kubectl("delete namespace labels --wait=false")


def declared_ports() -> None:
    site.shop()
    ports = [{"name": "http", "containerPort": 8080}]
    for port in (7946, 15010):
        variables = [{"name": "NAME", "value": "loki"}, {"name": "GREETING_PORT", "value": str(port)}]
        apply("prod", pod(f"loki-{port}", "api", env=variables, ports=[*ports, {"containerPort": port}]),
              service(f"loki-{port}", ports=[{"port": port}]))
    for port in (7946, 15010):
        name = f"loki-{port}"
        address = ready("prod", name)[0]["status"]["podIP"]
        expect(f"prod/{name}", "http://api/", "200 api/", f"a pod that listens on {port} calls others")
        with site.plaintext() as seen:
            for host in (name, address):
                expect("prod/web", f"tcp://{host}:{port}", "200 loki/", f"  and is called there, as {host}", 3)
        check(not seen, "  not in plaintext", seen[:3])
        status = attempt("kubectl", "exec", "-n", "prod", name, "-c", "outrigger", "--", "outrigger", "status")
        check(status.returncode == 0, "  and its sidecar has no problem", status)
        for stranger in ("prod/other", "plain/plain"):
            expect(stranger, f"tcp://{address}:{port}", "closed|error ConnectionReset", f"  but not by {stranger}", 1)
        kubectl(f"delete -n prod pod/{name} service/{name} --wait=false")


def classes_of_service() -> None:
    site.shop()
    fixed = {"limits": {"cpu": "100m", "memory": "200Mi"}}
    budget = pod("budget", "web")
    budget["spec"]["resources"] = {"requests": fixed["limits"], **fixed}
    classes = {"guaranteed": "Guaranteed", "budget": "Guaranteed", "burstable": "Burstable", "best-effort": "BestEffort"}
    apply("prod", pod("guaranteed", "web", resources=fixed), budget, pod("best-effort", "web"),
          pod("burstable", "web", resources={"requests": {"cpu": "10m"}}))
    for name, expected in classes.items():
        found = ready("prod", name)[0]["status"]["qosClass"]
        check(found == expected, f"the pod `{name}` stays {expected}", found)
        expect(f"prod/{name}", "http://api/", "200 api/", "  and is in the mesh", 2)
    kubectl("delete -n prod pods --wait=false", *classes)


def second_webhook() -> None:
    site.shop()
    one = pod("vaulted", "api")
    one["metadata"]["labels"] |= webhook.LABEL
    with webhook.registered():
        until(lambda: len(admitted("plain", one)["spec"]["containers"]) == 2, "the webhook is in force")
        apply("prod", one)
        apply("plain", json.loads(run("outrigger", "inject", given=json.dumps(one))), allow("web.prod", "api.plain"))
    for space, how in (("prod", "the policy"), ("plain", "`inject`")):
        address = ready(space, "vaulted")[0]["status"]["podIP"]
        expect("prod/web", f"http://{address}:8080/", "200 vaulted/", f"a pod that {how} and a webhook have changed is ready")
        expect("prod/web", f"http://{address}:7946/hosts", "200", "  and the added container is in the mesh", 2)
        expect("plain/plain", f"http://{address}:7946/hosts", "400", "  and closed to callers outside of it", 1)
        kubectl(f"delete -n {space} pod/vaulted --wait=false --grace-period=1")
    kubectl("delete -n plain configmap/web.prod-to-api.plain")


def second_apply() -> None:
    site.install()
    namespace("again")
    text = PROBES.read_text(encoding="utf-8").replace("\nspec:\n", "\nspec:\n  schedulerName: none\n")
    for options in ([], ["--server-side"]):
        command = ("kubectl", "apply", "-n", "again", "-ojson", "-f-", *options)
        first, second = (json.loads(run(*command, given=text))["spec"] for _ in range(2))
        check(first == second and "/probes/" in json.dumps(first), f"a Pod with probes takes a second apply {options}", second)
        check("app:2" in run(*command, given=text.replace("app:1", "app:2")), "  also with a new image")
        changed = attempt(*command, given=text.replace("/ready", "/other"))
        check("Forbidden" in changed.stderr, "  but no other probe, as without a sidecar", changed)
        kubectl("delete -n again pod/probes")
    kubectl("delete namespace again --wait=false")


def probe_events() -> None:
    site.install()
    namespace("events")
    probes: dict[str, Json] = {"closed": {"tcpSocket": {"port": 9}}, "no-tls": {"httpGet": {"port": 8080, "scheme": "HTTPS"}}}
    apply("events", *(pod(name, "api", readinessProbe=probe | {"periodSeconds": 1, "timeoutSeconds": 5})
                      for name, probe in probes.items()))
    for name, cause in (("closed", "refused"), ("no-tls", "TLS_handshake_failed")):
        events = functools.partial(kubectl, f"events -n events --for pod/{name}")
        found = until(lambda: re.search(f"probe failed: .*/probe-failed/.*{cause}.*", events()), f"an event names {cause}")
        check(not site.is_ready(site.pods("events", name)[0]), f"a probe fails, and its event says why: {found[0]}")
    kubectl("delete namespace events --wait=false")


def helms() -> list[str]:
    """The commands of Helm 4 and Helm 3."""
    if shutil.which("helm3"):
        return ["helm", "helm3"]
    not_tried("helm3", "Helm 3 is not installed under this name")
    return ["helm"]


def post_renderers() -> None:
    chart = site.folder() / "mixed"
    (chart / "templates").mkdir(parents=True, exist_ok=True)
    (chart / "Chart.yaml").write_text("{ apiVersion: v2, name: mixed, version: 1.0.0 }", encoding="utf-8")
    for source in (FIXTURES / "injected/bare.yaml", FIXTURES / "rejected/host-network.yaml"):
        shutil.copy(source, chart / "templates")
    section = (ROOT / "docs/reference/command-line.md").read_text(encoding="utf-8")
    for helm, line in zip(helms(), re.findall(r"^.*helm install .*--post-renderer.*", section, re.MULTILINE), strict=False):
        printed = site.shell(line.replace("helm install", f"{helm} template").replace("./shop", str(chart)))
        check(printed.count("name: outrigger-rules") == 1 and "`host-network` is skipped" in printed,
              f"with {helm}, one workload of a chart is injected, and the other is skipped with its reason", printed)
    for helm in helms():
        run(helm, "plugin", "list")


def helm_template() -> None:
    """Ends without an installation."""
    def objects(text: str) -> list[str]:
        printed = run("kubectl", "create", "--dry-run=client", "-ojson", "-f-", given=text)
        return sorted(printed.strip().removesuffix("\n}").split("\n}\n"))

    release = ("outrigger", CHART, "-n", SERVERS)
    attempt("helm", "uninstall", "outrigger", "-n", SERVERS, "--wait")
    site.install.cache_clear()
    rendered = run("helm", "template", *release, site.kube_version())
    for helm in helms():
        installed = json.loads(run(helm, "install", *release, "--dry-run=server", "-ojson"))["manifest"]
        check(objects(installed) == objects(run(helm, "template", *release, site.kube_version())) == objects(rendered),
              f"`{helm} install` and `{helm} template` give the same objects")
        lacking = attempt(helm, "template", *release, "--api-versions=v1/Pod")
        check(lacking.returncode != 0 and "admissionPolicy=none" in lacking.stderr,
              "  and for a cluster without the policy, an error says what to set", lacking)
    namespace("rendered")
    try:
        run("kubectl", "apply", "-f-", given=run("helm", "template", *release, "--set=admissionPolicy=none"))
        dry_run = ("kubectl", "run", "-n", "rendered", "bare", "--image=app", "--dry-run=server")
        check(until(lambda: "gets no sidecar" in attempt(*dry_run).stderr, "a warning"), "with `none`, a pod gets a warning")
        run("kubectl", "apply", "-f-", given=rendered)
        ready(SERVERS, count=3)
        until(lambda: "outrigger-rules" in attempt(*dry_run, "-ojson").stdout, "the policy is in force")
        apply("rendered", pod("api", "api"), service("api"), pod("web", "web"), pod("other", "other"),
              allow("web.rendered", "api.rendered"))
        ready("rendered", count=3)
        expect("rendered/web", "http://api/", "200 api/", "the output of `helm template`, applied with kubectl, injects")
        expect("rendered/other", "http://api/", "403", "  and the access rules apply")
    finally:
        kubectl("delete namespace rendered --wait=false")
        run("kubectl", "delete", "--ignore-not-found", "-f-", given=rendered)


CASES = (sidecar_values, version_labels, declared_ports, classes_of_service, second_webhook, second_apply, probe_events, post_renderers)
