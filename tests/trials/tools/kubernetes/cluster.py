"""A Kubernetes with real pods, in namespaces of its own and without a way out. It starts with one node (nodes.py), and runs until
it gets a signal; then all its processes end, and its directory is removed. Needs root.

    run.py tools.kubernetes.cluster /tmp/cluster &
    run.py kubernetes --cluster /tmp/cluster --only services
    nsenter --net --target "$(cat /tmp/cluster/pid)" kubectl --kubeconfig /tmp/cluster/kubeconfig get pods -A

With their defaults, kubelet and kube-proxy write settings of the machine's kernel. Here they cannot: see ISOLATION, and KUBELET
in nodes.py."""

import contextlib
import http.client
import json
import os
import secrets
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

from harness.checks import check
from harness.needs import need_root, need_tools
from harness.programs import python_module
from tools.kubernetes import images

# The address of the first node, and the pods of all.
NODE, PODS, SERVICES, BRIDGE = "10.244.0.1", "10.244.0.0/16", "10.96.0.0/16", "br0"
TOOLS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet", "kube-proxy", "kubectl", "helm",
         "containerd", "ctr", "runc", "/usr/lib/cni/bridge", "dnsmasq", "busybox", "xtables-nft-multi", "nft", "ip", "curl",
         "openssl", "unshare", "nsenter", str(images.PYTHON))
# The kubelet insists on these values. It gets plain files with them.
WANTED = {"vm/overcommit_memory": 1, "vm/panic_on_oom": 0, "kernel/panic": 10, "kernel/panic_on_oops": 1,
          "kernel/keys/root_maxkeys": 1000000, "kernel/keys/root_maxbytes": 25000000}
# All that kubelet and kube-proxy would write.
WATCHED = [*(f"/proc/sys/{name}" for name in WANTED), "/proc/sys/net/netfilter/nf_conntrack_max",
           "/sys/module/nf_conntrack/parameters/hashsize", "/proc/sys/net/ipv4/ip_forward",
           "/proc/sys/net/ipv4/conf/all/route_localnet", "/proc/sys/kernel/hostname"]
HIDDEN = ("/run", "/var/log", "/var/lib", "/opt")
# Of the kernel's settings, only those of the new network stay writable. `unshare` has made all mounts private, so they are
# shared with the pods only. For the control plane, and again for each node.
ISOLATION = f"""
    mount --make-rshared /
    mount -t sysfs sysfs /sys; mount -t cgroup2 cgroup2 /sys/fs/cgroup
    mount --bind /dev/null /etc/resolv.conf
    for folder in {" ".join(HIDDEN)}; do mount -t tmpfs tmpfs $folder; done
    mount --bind /proc/sys /proc/sys; mount --bind /proc/sys/net /proc/sys/net; mount -o remount,bind,ro /proc/sys
    for pair in {" ".join(f"{name}={value}" for name, value in WANTED.items())}; do
        file=/run/$(basename "${{pair%=*}}"); echo "${{pair#*=}}" >"$file"; mount --bind "$file" "/proc/sys/${{pair%=*}}"
    done
    ip link set lo up; echo 1 >/proc/sys/net/ipv4/ip_forward
"""
CONTROL_PLANE = f"""{ISOLATION}
    hostname cluster
    ip link add {BRIDGE} address 02:00:00:00:00:01 type bridge; ip address add {NODE}/24 dev {BRIDGE}; ip link set {BRIDGE} up
"""
AUDIT = {"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "omitStages": ["RequestReceived"],
         "rules": [{"level": "Metadata", "userGroups": ["system:serviceaccounts"]}]}
# Files in the cluster's directory. The API server is down while the second exists.
READY, API_STOPPED = "ready", "api-stopped"
WITHOUT_ELECTION = ("--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
INSIDE = "OUTRIGGER_INSIDE_CLUSTER"

Json = dict[str, Any]
T = TypeVar("T")


class Api:
    """The API server, as its administrator. Only works in the cluster's network."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def open(self, method: str, path: str, body: Json | None = None, timeout: float | None = 60) -> http.client.HTTPResponse:
        context = ssl.create_default_context(cafile=self.folder / "certs/apiserver.crt")
        connection = http.client.HTTPSConnection(NODE, 6443, context=context, timeout=timeout)
        token = (self.folder / "tokens.csv").read_text(encoding="utf-8").split(",")[0]
        headers = {"authorization": f"Bearer {token}", "content-type": "application/json", "connection": "close"}
        connection.request(method, path, json.dumps(body) if body else None, headers)
        return connection.getresponse()

    def get(self, path: str) -> Json:
        """Returns an empty object if there is none."""
        with self.open("GET", path) as response:
            return json.load(response) if response.status == 200 else {}

    def has(self, path: str) -> bool:
        try:
            with self.open("GET", path) as response:
                return response.status == 200
        except (OSError, http.client.HTTPException):
            return False


class Names:
    """The cluster's DNS: the names of Services, and of the pods of headless ones, in a file of dnsmasq."""

    def __init__(self, api: Api) -> None:
        self.api = api
        self.services: dict[str, Json] = {}
        self.slices: dict[str, Json] = {}
        self.changed = threading.Event()

    def serve(self) -> None:
        hosts = self.api.folder / "hosts"
        hosts.touch()
        dnsmasq = start("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/",
                        f"--addn-hosts={hosts}", "--bind-interfaces", f"--listen-address={NODE}")
        for kind in (("/api/v1/services", self.services), ("/apis/discovery.k8s.io/v1/endpointslices", self.slices)):
            threading.Thread(target=self.watch, args=kind, daemon=True).start()
        while self.changed.wait():
            time.sleep(0.2)
            self.changed.clear()
            hosts.with_suffix(".new").write_text("".join(self.lines()), encoding="utf-8")
            hosts.with_suffix(".new").rename(hosts)
            dnsmasq.send_signal(signal.SIGHUP)

    def watch(self, path: str, known: dict[str, Json]) -> None:
        while True:
            with contextlib.suppress(OSError, http.client.HTTPException, KeyError, ValueError):
                listed = self.api.get(path)
                current = {item["metadata"]["uid"]: item for item in listed["items"]}
                known.update(current)
                for gone in known.keys() - current.keys():
                    del known[gone]
                self.changed.set()
                watch = f"{path}?watch=1&resourceVersion={listed['metadata']['resourceVersion']}"
                for event in map(json.loads, self.api.open("GET", watch, timeout=None)):
                    known[event["object"]["metadata"]["uid"]] = event["object"]
                    if event["type"] == "DELETED":
                        del known[event["object"]["metadata"]["uid"]]
                    self.changed.set()
            time.sleep(1)

    def lines(self) -> list[str]:
        addresses = {f"{one['metadata']['name']}.{one['metadata']['namespace']}": one["spec"].get("clusterIP")
                     for one in list(self.services.values())}
        records = [(address, name) for name, address in addresses.items() if address not in (None, "None")]
        for one in list(self.slices.values()):
            name = f"{one['metadata']['labels'].get('kubernetes.io/service-name')}.{one['metadata']['namespace']}"
            for endpoint in one.get("endpoints") or []:
                if addresses.get(name) == "None" and endpoint["conditions"].get("ready"):
                    records.append((endpoint["addresses"][0], name))
                    if "hostname" in endpoint:
                        records.append((endpoint["addresses"][0], f"{endpoint['hostname']}.{name}"))
        return [f"{address} {name}.svc.cluster.local\n" for address, name in records]


def until(condition: Callable[[], T | None], what: str, seconds: float = 120) -> T:
    """Like `wait_for`, at a pace that leaves the CPU to the cluster."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            sys.exit(f"not within {seconds} s: {what}")
        time.sleep(0.3)
    return value


def start(*command: str) -> subprocess.Popen[bytes]:
    with open(f"{command[0]}.log", "ab") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def write_files(folder: Path) -> None:
    token = secrets.token_hex(16)
    server = {"server": f"https://{NODE}:6443", "certificate-authority": f"{folder}/certs/apiserver.crt"}
    files = {
        "tokens.csv": f"{token},admin,admin,system:masters\n",
        "kubeconfig": {"apiVersion": "v1", "kind": "Config", "current-context": "trial",
                       "contexts": [{"name": "trial", "context": {"cluster": "trial", "user": "admin"}}],
                       "clusters": [{"name": "trial", "cluster": server}],
                       "users": [{"name": "admin", "user": {"token": token}}]},
        "audit.json": AUDIT,
    }
    for name, content in files.items():
        (folder / name).touch(0o600)
        (folder / name).write_text(content if isinstance(content, str) else json.dumps(content), encoding="utf-8")
    subprocess.run(["openssl", "genrsa", "-out", "accounts.key", "2048"], capture_output=True, check=True)


def start_api_server() -> subprocess.Popen[bytes]:
    policy = ("--feature-gates=MutatingAdmissionPolicy=true", "--runtime-config=admissionregistration.k8s.io/v1beta1=true")
    has_policy = int(images.output("kube-apiserver", "--version").split(".")[1]) >= 34
    return start("kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--cert-dir=certs", f"--advertise-address={NODE}",
                 f"--service-cluster-ip-range={SERVICES}", "--token-auth-file=tokens.csv", "--authorization-mode=RBAC",
                 "--service-account-issuer=https://kubernetes.default.svc", "--service-account-key-file=accounts.key",
                 "--service-account-signing-key-file=accounts.key", "--kubelet-preferred-address-types=InternalIP",
                 *(policy if has_policy else ()), "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
                 "--allow-privileged", "--audit-policy-file=audit.json", "--audit-log-path=audit.log")


def start_controllers(folder: Path) -> subprocess.Popen[bytes]:
    return start("kube-controller-manager", *WITHOUT_ELECTION, "--service-account-private-key-file=accounts.key",
                 "--kube-api-qps=200", "--root-ca-file=certs/apiserver.crt", f"--flex-volume-plugin-dir={folder}/flex",
                 "--controllers=*,-endpoints-controller")


def inside(folder: Path) -> None:
    check(os.getppid() == 1 and os.statvfs("/proc/sys").f_flag & os.ST_RDONLY, "the cluster cannot write the kernel's settings")
    os.chdir(folder)
    write_files(folder)
    api = Api(folder)
    start("etcd", "--data-dir=etcd", "--listen-client-urls=http://127.0.0.1:2379",
          "--advertise-client-urls=http://127.0.0.1:2379", "--listen-peer-urls=http://127.0.0.1:2380")
    api_server = start_api_server()
    until(lambda: api.has("/readyz"), "the API server is ready", 300)
    controllers = start_controllers(folder)
    start("kube-scheduler", *WITHOUT_ELECTION)
    threading.Thread(target=Names(api).serve, daemon=True).start()
    subprocess.run(python_module("tools.kubernetes.nodes"), env=os.environ | {"KUBECONFIG": f"{folder}/kubeconfig"}, check=True)
    until(lambda: api.has("/api/v1/namespaces/default/serviceaccounts/default"), "the controllers run", 300)
    Path(READY).touch()
    while True:
        time.sleep(0.5)
        if Path(API_STOPPED).exists():
            api_server.kill()
            # In a real cluster the controller manager ends with its lease, and the next one gives each node a new grace period.
            # One that ran on would blame the nodes for the outage, and mark all pods as not ready.
            controllers.kill()
        elif api_server.poll() is not None:
            api_server = start_api_server()
        elif controllers.poll() is not None and api.has("/readyz"):
            controllers = start_controllers(folder)


def need_cluster_tools() -> None:
    need_root("run a kubelet")
    need_tools(*TOOLS)


def kernel_settings() -> dict[str, str]:
    return {name: Path(name).read_text(encoding="utf-8") for name in WATCHED if Path(name).exists()}


def outside(folder: Path) -> None:
    need_cluster_tools()
    if folder.exists() or any(folder.is_relative_to(hidden) for hidden in HIDDEN):
        sys.exit(f"{folder} must be new, and not below {', '.join(HIDDEN)}")
    before = kernel_settings()
    group = Path(images.output("findmnt", "-nt", "cgroup2", "-o", "TARGET").split()[0], f"outrigger-trial-{os.getpid()}")
    folder.mkdir(0o700)
    group.mkdir()
    # The shell stays process 1, and collects orphans.
    command = ["setpriv", "--pdeathsig=KILL", "unshare", "--net", "--mount", "--ipc", "--uts", "--cgroup", "--pid",
               "--kill-child", "--mount-proc", "bash", "-ec", f'{CONTROL_PLANE} "$@"; exit', "cluster",
               *python_module("tools.kubernetes.cluster"), str(folder)]
    child = subprocess.Popen(command, env=os.environ | {INSIDE: "1"}, preexec_fn=lambda: (group / "cgroup.procs").write_text("0"))
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: child.kill())
    (folder / "pid").write_text(str(child.pid), encoding="utf-8")
    if child.wait() > 0:
        for log in (*folder.glob("*.log"), *folder.glob("nodes/*/log/*.log")):
            print(f"--- {log.relative_to(folder)}\n{log.read_text(encoding='utf-8', errors='replace')[-1500:]}")
    until(lambda: "populated 0" in (group / "cgroup.events").read_text(encoding="utf-8"), "all its processes end", 60)
    for path, _, _ in os.walk(group, topdown=False):
        os.rmdir(path)
    shutil.rmtree(folder)
    check(kernel_settings() == before, "the settings of the machine's kernel are as before", (before, kernel_settings()))


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    (inside if INSIDE in os.environ else outside)(Path(sys.argv[1]).resolve())
