"""Cases of the trial `kubernetes` for clusters with rules of their own: quotas, NetworkPolicies, webhooks, and mistakes in values
and labels."""

import base64
import json
import re

from harness.checks import check
from harness.programs import ROOT
from tools.kubernetes import guides, network_policies, site
from tools.kubernetes.cluster import BRIDGE, SERVICES, Api, Json, until
from tools.kubernetes.guides import INSTALL, MOVE, blocks, follow
from tools.kubernetes.injection import CHART, admitted, annotated, chart_values
from tools.kubernetes.site import (SERVERS, allow, apply, attempt, execute, expect, kubectl, namespace, pod, ready, run,
                                   service, thing)

LIMITED = {"requests": {"cpu": "50m", "memory": "64Mi"}, "limits": {"memory": "256Mi"}}
QUOTAS = (thing("ResourceQuota", "memory", spec={"hard": {"limits.memory": "8Gi"}}),
          thing("LimitRange", "cpu", spec={"limits": [{"type": "Container", "min": {"cpu": "50m"}}]}))
API = {"matchLabels": {"app": "api"}}
ONLY_FROM_WEB = thing("NetworkPolicy", "api", "networking.k8s.io/v1", spec={
    "podSelector": API, "policyTypes": ["Ingress"],
    "ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}], "ports": [{"port": 8080}]}]})


def values_of_the_chart() -> None:
    for version, expected in (("1.35.2", "v1beta1"), ("1.36.0", "v1"), ("1.37.1-gke.1", "v1")):
        check(f"/{expected}\nkind: MutatingAdmissionPolicy\n" in run("helm", "template", CHART, f"--kube-version={version}"),
              f"Kubernetes {version} gets the policy as {expected}")
    for value in ("sidecar.settings.mtls.mod=permissive", "sidecar.settings.mtls.mode=open", "servers.settings.workers=0",
                  "sidecars.preserveSource=true", "sidecar.resources.limit.cpu=1", "networkPolicies.api.namespace=shop"):
        done = attempt("helm", "template", CHART, "--set", value)
        check(done.returncode != 0 and "schema" in done.stderr, f"Helm rejects {value}", done.stderr)
    unusual = "image.tag=5,sidecar.settings.service.tags.version=v2,sidecar.settings.mtls=null,servers.settings.workers=4"
    rendered = run("helm", "template", CHART, "-stemplates/servers.yaml", f"--set={unusual},servers.priorityClassName=none")
    check("OUTRIGGER_WORKERS" not in rendered and "riorityClass" not in rendered, "values override the defaults of the servers")
    site.install()
    spec = ready(SERVERS, count=3)[0]["spec"]
    check(spec["priority"] > 0 and {"name": "OUTRIGGER_WORKERS", "value": "1"} in spec["containers"][0]["env"],
          "  which are a priority and one worker", spec)
    namespace("amounts")
    with chart_values({"sidecar": {"resources": {"requests": {"memory": "200Mi"}, "limits": {"cpu": 2}}}}):
        def limits() -> Json:
            return dict(admitted("amounts", pod("web", "web", resources=LIMITED))["spec"]["initContainers"][1]["resources"]["limits"])

        check(until(lambda: limits() == {"cpu": "2", "memory": "200Mi"}, "the values are in force", 30),
              "a default limit rises to the request in the values")
    kubectl("delete namespace amounts --wait=false")


def missing_sidecars() -> None:
    site.install()
    namespace("missing", inject="")

    def warnings(one: Json) -> str:
        return attempt("kubectl", "create", "-n", "missing", "--dry-run=server", "-f-", given=json.dumps(one)).stderr

    for value in ("true", "enabled", "disabled"):
        said = warnings(thing("Namespace", "labelled", labels={"outrigger.dev/inject": value}))
        check("get no sidecar" in said if value == "true" else not said, f"only a wrong label gets a warning: {value}", said)
    for one in (thing("Namespace", "annotated"), pod("annotated", "web")):
        check("make it a label" in warnings(annotated(one, "inject", "enabled")), f"so does the annotation on a {one['kind']}")
    deployment = site.workload("web", "web")
    deployment["spec"]["template"]["metadata"]["labels"]["outrigger.dev/inject"] = "enabled"
    check("only as `disabled`" in warnings(deployment), "  and the label of a namespace on a pod")
    template = {"spec": pod("hook", "web")["spec"] | {"restartPolicy": "Never"}}
    job, hook = (thing("Job", name, "batch/v1", spec={"template": template}) for name in ("job", "hook"))
    hook["metadata"]["annotations"] = {"helm.sh/hook": "pre-install"}
    with chart_values({"admissionPolicy": "none"}):
        check(until(lambda: "hook gets no sidecar" in warnings(hook), "a warning", 30), "a hook without a sidecar gets a warning")
        said = warnings(job) + warnings(json.loads(run("outrigger", "inject", given=json.dumps(hook))))
        check(not said, "  unlike an injected one, and another Job", said)
    namespace("missing")
    probe = ("kubectl", "run", "-n", "missing", "bare", "--image=app", "--dry-run=server", "-ojson")
    until(lambda: "outrigger-rules" in attempt(*probe).stdout, "the policy is in force again")
    kubectl("delete namespace missing --wait=false")


def annotated_source() -> None:
    site.shop()
    apply("prod", annotated(pod("seeing", "api"), "preserve-source", "true"))
    url = f"http://{ready('prod', 'seeing')[0]['status']['podIP']}:8080/"
    expect("prod/web", url, "200 seeing/", "a pod with the annotation `preserve-source` is called")
    head = execute("prod/web", "curl", "-sS", "-D-", url)
    check(f"x-caller: {ready('prod', 'web')[0]['status']['podIP']}\n" in head.lower(), "  and sees who calls", head)
    drain = ("kubectl", "drain", "node", "--dry-run=client", "--force", "--pod-selector=app=seeing")
    check("local storage" in attempt(*drain).stderr and run(*drain, "--delete-emptydir-data"), "a drain needs the guide's option")
    kubectl("delete -n prod pod/seeing --wait=false")


def closed_by_a_policy() -> None:
    site.install()
    namespace("closed")
    with network_policies.enforced():
        apply("closed", ONLY_FROM_WEB, pod("api", "api"), service("api"), allow("web.closed", "api.closed"))
        ready("closed")
        apply("closed", pod("web", "web"))
        ready("closed", count=2)
        responses = site.call("closed/web", "http://api/", 3)
        check(not site.count(responses, "200"), "a policy for the port of the application blocks calls", responses)
        site.status_says("closed/web", "NetworkPolicy must allow port 15006", "  and the caller's status names the port")
        everything = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"], "from": [{"podSelector": {}}]}
        with chart_values({"networkPolicies": {space: everything | {"namespace": space} for space in ("closed", SERVERS)}}):
            expect("closed/web", "http://api/", "200 api/", "the policies of the chart open it", 3)
            apply("closed", pod("late", "web"))
            ready("closed", "late")
            expect("closed/late", "http://api/", "200 api/", "  and are all that a new pod and the servers need", 3)
            namespace("apart")
            apply("apart", pod("web", "web"))
            apply("closed", allow("web.apart", "api.closed"))
            ready("apart")
            responses = site.call("apart/web", "http://api.closed/")
            check(not site.count(responses, "200"), "a caller that `from` does not name stays out", responses)
            site.status_says("apart/web", "TCP 15006 from web.apart to api.closed", "  and its status names the port")
    kubectl("delete namespaces closed apart --wait=false")


def restricted_shop() -> list[Json]:
    """`web` calls `api`, which also reviews the Secrets of its namespace."""
    pem = run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=review", "-addext",
              "subjectAltName=DNS:review.shop.svc", "-keyout", "-")
    client = {"service": {"namespace": "shop", "name": "review"},
              "caBundle": base64.b64encode(pem[pem.index("-----BEGIN CERTIFICATE"):].encode()).decode()}
    hook = {"name": "review.example.org", "clientConfig": client, "admissionReviewVersions": ["v1"], "sideEffects": "None",
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}},
            "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["secrets"]}]}
    web, api = guides.relay("web", 1, "http://api/"), guides.relay("api", 2)
    for deployment in (web[-1], api[-1]):
        template = annotated(deployment["spec"]["template"], "resources", "requests.cpu=50m")
        template["spec"]["containers"][0]["resources"] = LIMITED
    api[-1]["spec"]["template"]["spec"]["containers"][0]["env"].append({"name": "WEBHOOK_PEM", "value": pem})
    policy = ONLY_FROM_WEB | {"spec": ONLY_FROM_WEB["spec"] | {"policyTypes": ["Ingress", "Egress"]}}
    return [*QUOTAS, policy, service("review", "api", ports=[{"port": 443, "targetPort": 9443}]),
            thing("ValidatingWebhookConfiguration", "review", "admissionregistration.k8s.io/v1", webhooks=[hook]), *web, *api]


def write_secret() -> str:
    with Api(site.folder()).open("POST", "/api/v1/namespaces/shop/secrets?dryRun=All", thing("Secret", "one")) as response:
        return "reviewed" if "reviewed by api/" in response.getheader("warning", "") else response.read().decode()


def enter_and_leave() -> None:
    """Ends without an installation."""
    guides.empty_cluster()
    site.install()
    namespace("shop", inject="")
    namespace("town", inject="")
    objects = restricted_shop()
    said = attempt("outrigger", "inject", given="".join(map(json.dumps, objects))).stderr
    check("ingress on port 15006" in said and 'skip-inbound: "9443"' in said, "`inject` warns of the policy and the webhook", said)
    objects[-1]["spec"]["template"]["metadata"]["annotations"]["outrigger.dev/skip-inbound"] = "9443"
    writes: list[str] = []
    # The node has no default route, and the API server calls the ClusterIP of the webhook.
    run("ip", "route", "add", SERVICES, "dev", BRIDGE)
    try:
        with network_policies.enforced():
            apply("shop", *objects)
            apply("town", pod("visitor", "web"))
            ready("shop", count=3)
            ready("town")
            expect("town/visitor", "http://web.shop/", "200 api/", "`web` calls `api` without sidecars")
            until(lambda: write_secret() == "reviewed", "the webhook is in force", 30)
            with (site.no_request_fails("the workload enters and leaves the mesh", "town/visitor", "http://web.shop/", "shop"),
                  network_policies.repeated(lambda: writes.append(write_secret()), 0.2)):
                follow_the_guides()
        check(set(writes) == {"reviewed"}, f"  and its webhook has reviewed all {len(writes)} writes", set(writes))
    finally:
        run("ip", "route", "delete", SERVICES)
        kubectl("delete validatingwebhookconfiguration review --ignore-not-found")
    guides.empty_cluster()


def follow_the_guides() -> None:
    reference = (ROOT / "docs/reference/kubernetes.md").read_text(encoding="utf-8")
    values = re.findall(r"```yaml\n(networkPolicies:.*?)```", reference, re.DOTALL)[0]
    run("helm", "upgrade", "outrigger", CHART, "-n", SERVERS, "-f-", given=values)
    deny_nothing = blocks(MOVE, "1. Add sidecars that deny nothing")
    rules, allow_them = blocks(MOVE, "3. Allow them")
    (guides.desk() / "callers.yaml").write_text(rules.replace("source: orders.shop", "source: web.shop"), encoding="utf-8")
    for block in (*deny_nothing, allow_them, *blocks(MOVE, "4. Enforce")):
        follow(block)
    guides.old_pods_are_gone("shop")
    check(len(guides.sidecar_images("shop")) == 3, "all pods have a sidecar, under a ResourceQuota and a LimitRange")
    address = ready("shop", "api", 2)[0]["status"]["podIP"]
    for port in (8080, 15006):
        done = attempt("kubectl", "exec", "-n", "town", "visitor", "--", "curl", "-sSm2", f"http://{address}:{port}/")
        check("timed out" in done.stderr.lower() or "timeout" in done.stderr.lower(), f"  port {port} stays closed to others", done)
    leave, uninstall = blocks(INSTALL, "Remove")
    for block in (*deny_nothing, leave):
        follow(block)
    guides.old_pods_are_gone("shop")
    check(not guides.sidecar_images("shop"), "no pod has a sidecar any more")
    follow(uninstall)


CASES = (values_of_the_chart, missing_sidecars, annotated_source, closed_by_a_policy)
