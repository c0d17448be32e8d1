"""The case of the trial `kubernetes` in which Argo CD installs the chart and the example, with the commands of the GitOps guide.
Its controller, its repository server and Redis are processes in the cluster's network. Its API server does not run."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from harness.checks import check
from harness.processes import end
from harness.programs import ROOT
from tools.kubernetes import definitions, guides, images, site
from tools.kubernetes.cluster import Json, until
from tools.kubernetes.site import SERVERS, apply, attempt, get, kubectl, name_of, run, thing

SPACE, VERSION = "argocd", "argoproj.io/v1alpha1"
APPLICATIONS = ("outrigger", "shop")
# The usual ports are free, because the cluster has a network of its own.
REDIS, REPO_SERVER = "127.0.0.1:6379", "127.0.0.1:8081"
REFRESH = "argocd.argoproj.io/refresh"


def argo_cd() -> None:
    if "argocd" not in guides.PROGRAMS:
        return
    guides.empty_cluster()
    kubectl(f"delete namespace {SERVERS}")
    work = Path(tempfile.mkdtemp(dir=site.folder()))
    repository = create_repository(work / "repository")
    try:
        configure()
        with running(work):
            guides.follow(f"cd {repository}", *guides.blocks(guides.GITOPS, "With Argo CD"))
            check_in_sync(repository, "Argo CD installs the chart and the example")
            check(len(guides.sidecar_images("default")) == 3, "  all pods of the example have a sidecar")
            check_response("hello from api-v2", "  and its HTTPRoute applies")
            sync_again(repository)
            change_the_route(repository)
    finally:
        attempt("kubectl", "delete", "--ignore-not-found", "-f", "deploy/argocd", "-f", "examples/kubernetes")
        chart = run("helm", "template", "outrigger", "deploy/helm/outrigger", "--namespace", SERVERS, site.kube_version())
        attempt("kubectl", "delete", "--ignore-not-found", "-f-", given=chart)
        attempt("kubectl", "label", "namespace", SERVERS, f"{site.TRIAL_LABEL}=true")
        guides.empty_cluster()


def sync_again(repository: Path) -> None:
    before = inventory()
    check_in_sync(repository, "after a hard refresh")
    for name in APPLICATIONS:
        order = {"operation": {"sync": {"prune": True, "syncOptions": application(name)["spec"]["syncPolicy"]["syncOptions"]}}}
        kubectl(f"patch -n {SPACE} application/{name} --type=merge -p", json.dumps(order))
        until(lambda: "operation" not in application(name), "the sync ends")
    check_in_sync(repository, "after a second sync with pruning")
    after = inventory()
    check(after == before, "  pods, volumes, roots and policies are the same", sorted(before ^ after))
    check_response("hello from api-v2", "  and the route still applies")


def change_the_route(repository: Path) -> None:
    route = repository / "examples/kubernetes/route.yaml"
    route.write_text(route.read_text(encoding="utf-8").replace("[{ name: api-v2,", "[{ name: missing,"), encoding="utf-8")
    commit(repository)
    refresh("shop")
    check(until(lambda: application("shop")["status"]["health"]["status"] == "Degraded", "`shop` is degraded", 60),
          "a route to a missing Service makes its Application `Degraded`")
    route.unlink()
    commit(repository)
    check_in_sync(repository, "after the route is deleted in Git")
    check_response("hello from api", "  and the route has ended")


def create_repository(path: Path) -> Path:
    for name in ("deploy", "examples/kubernetes"):
        shutil.copytree(ROOT / name, path / name)
    for file in (path / "deploy/argocd").iterdir():
        file.write_text(re.sub(r"repoURL: .*", f"repoURL: {path.as_uri()}", file.read_text(encoding="utf-8")), encoding="utf-8")
    run("git", "init", path)
    commit(path)
    return path


def commit(repository: Path) -> None:
    run("git", "-C", repository, "add", "--all")
    run("git", "-C", repository, "-c", "user.name=Trial", "-c", "user.email=trial@example.org", "commit", "--message=change")


def configure() -> None:
    """Creates what the manifests and the API server of Argo CD would."""
    site.namespace(SPACE, inject="")
    apply(SPACE, *(definitions.stand_in(kind, VERSION) for kind in ("Application", "AppProject")))
    kubectl("wait --for=condition=Established customresourcedefinitions --all")
    labels = {"app.kubernetes.io/part-of": "argocd"}
    anything = {"sourceRepos": ["*"], "destinations": [{"server": "*", "namespace": "*"}],
                "clusterResourceWhitelist": [{"group": "*", "kind": "*"}]}
    apply(SPACE, thing("ConfigMap", "argocd-cm", labels=labels), thing("AppProject", "default", VERSION, spec=anything),
          thing("Secret", "argocd-secret", labels=labels, stringData={"server.secretkey": "unused"}))


@contextlib.contextmanager
def running(work: Path) -> Iterator[None]:
    """Prints the end of each log after a failure."""
    # Argo CD 3.4 comes with Helm 3.
    (work / "helm").symlink_to(images.which("helm3"))
    variables = os.environ | {"PATH": f"{work}:{os.environ['PATH']}", "TMPDIR": str(work), "ARGOCD_GPG_ENABLED": "false",
                              "ARGOCD_ASK_PASS_SOCK": str(work / "ask.sock"), "ARGOCD_PLUGINSOCKFILEPATH": str(work),
                              # The destination `kubernetes.default.svc` then means the cluster of KUBECONFIG.
                              "ARGOCD_FAKE_IN_CLUSTER": "true"}
    commands = {"redis": "redis-server --bind 127.0.0.1",
                "argocd-repo-server": f"argocd --redis={REDIS}",
                "argocd-application-controller": f"argocd --redis={REDIS} --repo-server={REPO_SERVER} --namespace={SPACE}"}
    with contextlib.ExitStack() as children:
        for name, command in commands.items():
            with open(work / f"{name}.log", "wb") as log:
                children.callback(end, subprocess.Popen(command.split(), cwd=work, stdout=log, stderr=log,
                                                        env=variables | {"ARGOCD_BINARY_NAME": name}))
        try:
            until(lambda: ":8081 " in run("ss", "--listening", "--tcp", "--numeric"), "the repository server listens")
            yield
        except (Exception, SystemExit):
            print(site.describe_cluster())
            for path in work.glob("*.log"):
                print(f"--- {path.name}\n{path.read_text(encoding='utf-8', errors='replace')[-3000:]}")
            raise


def application(name: str) -> Json:
    return get(f"/apis/{VERSION}/namespaces/{SPACE}/applications/{name}")


def refresh(name: str) -> None:
    """Makes Argo CD render and compare without its caches."""
    kubectl(f"annotate -n {SPACE} application/{name} {REFRESH}=hard")
    until(lambda: REFRESH not in application(name)["metadata"].get("annotations", {}), f"`{name}` is refreshed")


def check_in_sync(repository: Path, what: str) -> None:
    revision = run("git", "-C", repository, "rev-parse", "HEAD").strip()
    wanted = {"revision": revision, "sync": "Synced", "health": "Healthy", "operation": "Succeeded", "problems": []}
    for name in APPLICATIONS:
        refresh(name)
    with contextlib.suppress(SystemExit):
        until(lambda: all(summary(name) == wanted for name in APPLICATIONS), what)
    found = list(map(summary, APPLICATIONS))
    check(all(one == wanted for one in found), f"{what}: both Applications are `Synced` and `Healthy`", found)


def summary(name: str) -> Json:
    status = application(name)["status"]
    drifted = [one for one in status.get("resources", []) if one.get("status") != "Synced"]
    return {"revision": status["sync"].get("revision"), "sync": status["sync"]["status"], "health": status["health"]["status"],
            "operation": status.get("operationState", {}).get("phase"), "problems": status.get("conditions", []) + drifted}


def check_response(text: str, what: str) -> None:
    """Ten in a row, because the weights of the route also send some requests to the second version."""
    calls = "for i in $(seq 10); do wget -qO- --header 'x-version: 2' http://api; done"
    check(until(lambda: attempt("kubectl", "exec", "deployment/web", "--", "sh", "-c", calls).stdout == f"{text}\n" * 10, what, 30),
          what)


def inventory() -> set[str]:
    """Changes if one of these objects is replaced, or gets another specification or content."""
    kinds = "pods,statefulsets,persistentvolumeclaims,configmaps,secrets,httproutes,mutatingadmissionpolicies"
    return {f"{one['kind']} {name_of(one)} {one['metadata']['uid']} {one['metadata'].get('generation')} {one.get('data')}"
            for one in json.loads(kubectl(f"get {kinds} -A -o json"))["items"]}
