"""The nodes of the cluster of cluster.py, which starts the first one with this program. Cases add more, and remove them again:

    with nodes.added({"topology.kubernetes.io/zone": "a"}, {}) as (second, third):
        second.kill()
        second.boot()
        third.run("ls", "/etc/cni/net.d")

Each node has its own mounts, processes, cgroups, containerd, kubelet and kube-proxy, with their files at the usual paths. The first
shares its network with the control plane, and routes between the others. All see the cluster's directory, as they would see
disks in a network. A privileged pod can write the settings of the machine's kernel, so it must not try."""

import contextlib
import ctypes
import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from tools.kubernetes import images
from tools.kubernetes.cluster import BRIDGE, INSIDE, ISOLATION, NODE, PODS, Api, Json, until

Labels = dict[str, str]
CLONE_NEWNET = 0x40000000
PLUGINS = ("bridge", "host-local", "loopback")
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
    # These four keep it away from the machine's settings and cgroups.
    "protectKernelDefaults": True, "cgroupsPerQOS": False, "enforceNodeAllocatable": [], "oomScoreAdj": 0,
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}}, "authorization": {"mode": "AlwaysAllow"},
    "failSwapOn": False, "localStorageCapacityIsolation": False, "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "1Mi"}, "syncFrequency": "5s", "clusterDNS": [NODE], "clusterDomain": "cluster.local",
    "resolvConf": "/etc/kubernetes/resolv.conf", "volumePluginDir": "/var/lib/kubelet/flex",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
}
CONTAINERD = f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{images.PAUSE}"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = {{ bin_dir = "/opt/cni/bin", conf_dir = "/etc/cni/net.d" }}
"""
# Process 1 of a node, in the directory of its disk. An overlay adds directories to /etc, which the machine's does not get.
INIT = f"""
    umount --lazy /sys
    mount -t overlay overlay -o lowerdir=/etc,upperdir=etc,workdir=work /etc
    {ISOLATION}
    mount --bind lib /var/lib; mount --bind log /var/log; mount --bind opt /opt
    hostname "$NAME"
    containerd --config=/etc/containerd/config.toml >>log/containerd.log 2>&1 &
    echo "$HOLDER" >pid.new; mv pid.new pid
    until [ -e /run/go ]; do sleep 0.1; done
    kube-proxy --kubeconfig="$KUBECONFIG" --proxy-mode=iptables --conntrack-max-per-core=0 --oom-score-adj=0 \\
        --cluster-cidr={PODS} >>log/kube-proxy.log 2>&1 &
    # It exits if containerd is still reading the pods from before a reboot. A real node restarts it, too.
    until kubelet --config=/etc/kubernetes/kubelet.json --kubeconfig="$KUBECONFIG" --node-ip="$ADDRESS" \\
        --node-labels="$(cat labels)" >>log/kubelet.log 2>&1; do sleep 1; done &
    wait
"""
# Each is called for a node that boots, when it has its network and no pod yet.
ON_BOOT: list[Callable[["Node"], None]] = []


def folder() -> Path:
    """The cluster's directory."""
    return Path(os.environ["KUBECONFIG"]).parent


def cluster_process() -> Path:
    return Path("/proc", "1" if INSIDE in os.environ else (folder() / "pid").read_text(encoding="utf-8"))


def entering(process: Path) -> list[str]:
    """The start of a command in the namespaces that an `unshare` has made."""
    kinds = {"net": "net", "mount": "mnt", "ipc": "ipc", "uts": "uts", "cgroup": "cgroup", "pid": "pid_for_children"}
    return ["nsenter", *(f"--{option}={process}/ns/{file}" for option, file in kinds.items())]


def output(*command: str | Path) -> str:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=400, check=False)
    if done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))} exits with {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout


def on_router(script: str) -> None:
    output(*entering(cluster_process()), "sh", "-ec", script)


@dataclass(frozen=True)
class Node:
    """All of its state is in the cluster's directory, so that a later run finds it."""

    number: int

    @property
    def name(self) -> str:
        return "node" if self == FIRST else f"node-{self.number}"

    @property
    def address(self) -> str:
        return f"10.244.{self.number - 1}.1"

    @property
    def subnet(self) -> str:
        return f"10.244.{self.number - 1}.0/24"

    @property
    def disk(self) -> Path:
        """Has `lib`, `log` and `opt`, and in `etc` what the node has added to /etc."""
        return folder() / "nodes" / str(self.number)

    @property
    def cgroup(self) -> Path:
        return cluster_process() / "root/sys/fs/cgroup" / self.name

    @property
    def process(self) -> Path:
        return cluster_process() / "root/proc" / (self.disk / "pid").read_text(encoding="utf-8").strip()

    def is_running(self) -> bool:
        return (self.disk / "pid").exists()

    def is_ready(self) -> bool:
        """What Kubernetes thinks. It takes up to a minute to notice a death."""
        states = Api(folder()).get(f"/api/v1/nodes/{self.name}").get("status", {}).get("conditions", [])
        return any(state["type"] == "Ready" and state["status"] == "True" for state in states)

    def command(self, *words: str | Path) -> list[str]:
        """Returns a command that runs `words` as root of the node."""
        return [*entering(self.process), *map(str, words)]

    def run(self, *words: str | Path) -> str:
        """Returns the output. Ends the case if the command fails."""
        return output(*self.command(*words))

    def packet_socket(self) -> socket.socket:
        """Returns a socket that receives all packets of the node's network."""
        def create() -> socket.socket:
            with open(self.process / "ns/net", "rb") as network:
                if ctypes.CDLL(None).setns(network.fileno(), CLONE_NEWNET) != 0:
                    sys.exit(f"cannot enter the network of {self.name}")
            return socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))

        # Only this thread changes its network.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(create).result()

    def boot(self) -> None:
        """Returns when the new kubelet has reported. The states of its pods may still be those from before."""
        lease = f"/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{self.name}"
        earlier = Api(folder()).get(lease).get("spec")
        self.cgroup.mkdir()
        # The node becomes a child of the cluster's process 1, and so outlives the trial.
        command = [*entering(cluster_process()), "setsid", "--fork", "env", f"--chdir={self.disk}", f"NAME={self.name}",
                   f"ADDRESS={self.address}", "sh", "-c", 'HOLDER=$$ exec "$@"', "node",
                   "unshare", *(() if self == FIRST else ("--net",)), "--mount", "--ipc", "--uts", "--cgroup", "--pid", "--fork",
                   "--mount-proc", "bash", "-ec", INIT]
        with open(self.disk / "log/init.log", "ab") as log:
            subprocess.run(["sh", "-ec", 'echo 0 >"$0"; exec "$@"', self.cgroup / "cgroup.procs", *command],
                           stdin=subprocess.DEVNULL, stdout=log, stderr=log, check=True)
        until(lambda: self.is_running() or self.is_empty(), f"{self.name} starts")
        if not self.is_running():
            sys.exit(f"{self.name} does not start: {(self.disk / 'log/init.log').read_text(encoding='utf-8')}")
        if self != FIRST:
            self.connect()
        until((self.process / "root/run/containerd/containerd.sock").exists, f"containerd runs on {self.name}")
        self.load_images()
        for notify in ON_BOOT:
            notify(self)
        self.run("touch", "/run/go")
        try:
            until(lambda: Api(folder()).get(lease).get("spec") != earlier and self.is_ready(), f"{self.name} is ready", 300)
        except SystemExit:
            # Its disk is deleted before the case reports.
            self.print_state()
            raise

    def print_state(self) -> None:
        print(f"--- {self.name}, at a load of {os.getloadavg()[0]:.0f}")
        print(Api(folder()).get(f"/api/v1/nodes/{self.name}").get("status", {}).get("conditions"))
        for name in ("init", "containerd", "kubelet"):
            print(f"--- {name}.log", *(self.disk / f"log/{name}.log").read_text("utf-8", "replace").splitlines()[-20:], sep="\n")

    def connect(self) -> None:
        on_router(f"""ip link add {self.name} type veth peer name eth0 netns {self.process.name}
                      ip address add {NODE}/32 dev {self.name}; ip link set {self.name} up
                      ip route add {self.subnet} via {self.address} dev {self.name} onlink""")
        self.run("sh", "-ec", f"""ip link add {BRIDGE} address 02:00:00:00:00:01 type bridge
                                  ip address add {self.address}/24 dev {BRIDGE}; ip link set {BRIDGE} up
                                  ip address add {self.address}/32 dev eth0; ip link set eth0 up
                                  ip route add default via {NODE} dev eth0 onlink""")

    def load_images(self) -> None:
        for archive in sorted(folder().glob("images/*.tar")):
            loaded = self.disk / "loaded" / archive.name
            if not loaded.exists() or loaded.stat().st_mtime_ns < archive.stat().st_mtime_ns:
                self.run("ctr", "--namespace=k8s.io", "images", "import", archive)
                loaded.touch()

    def is_empty(self) -> bool:
        return "populated 0" in (self.cgroup / "cgroup.events").read_text(encoding="utf-8")

    def kill(self) -> None:
        """A loss of power: no peer gets a last packet, and packets to the node vanish. What was written stays, even unsynced."""
        assert self != FIRST, "the first node has the control plane's network"
        if not self.cgroup.exists():
            return
        on_router(f"ip route replace blackhole {self.subnet} metric 1; ip link delete {self.name} || true")
        (self.disk / "pid").unlink(missing_ok=True)
        (self.cgroup / "cgroup.kill").write_text("1", encoding="utf-8")
        until(self.is_empty, f"the processes of {self.name} end")
        for path, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(path)

    def remove(self) -> None:
        """Kills it, and deletes it with its pods. Their controllers start them elsewhere."""
        self.kill()
        output("kubectl", "delete", "node", self.name, "--ignore-not-found")
        output("kubectl", "delete", "pods", "-A", f"--field-selector=spec.nodeName={self.name}", "--force", "--grace-period=0")
        shutil.rmtree(self.disk)


FIRST = Node(1)


def every() -> list[Node]:
    """Also those that are dead."""
    return [Node(number) for number in sorted(int(disk.name) for disk in folder().glob("nodes/*"))]


def running() -> list[Node]:
    return [node for node in every() if node.is_running()]


def of_pod(pod: Json) -> Node:
    return next(node for node in every() if node.name == pod["spec"]["nodeName"])


def add(labels: Labels | None = None) -> Node:
    """Returns when the node is ready. It has all images."""
    node = next(node for node in map(Node, itertools.count(1)) if not node.disk.exists())
    for name in ("work", "lib", "log", "loaded", "opt/cni/bin", "etc/cni/net.d", "etc/containerd", "etc/kubernetes"):
        (node.disk / name).mkdir(parents=True)
    for plugin in PLUGINS:
        shutil.copy(f"/usr/lib/cni/{plugin}", node.disk / "opt/cni/bin")
    bridge = {"type": "bridge", "bridge": BRIDGE, "isGateway": True, "hairpinMode": True,
              "ipam": {"type": "host-local", "subnet": node.subnet, "routes": [{"dst": "0.0.0.0/0"}]}}
    files = {"labels": ",".join(f"{key}={value}" for key, value in (labels or {}).items()),
             "etc/cni/net.d/10-pods.conflist": json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}),
             "etc/containerd/config.toml": CONTAINERD, "etc/kubernetes/kubelet.json": json.dumps(KUBELET),
             "etc/kubernetes/resolv.conf": f"nameserver {NODE}\n"}
    for name, content in files.items():
        (node.disk / name).write_text(content, encoding="utf-8")
    node.boot()
    return node


@contextlib.contextmanager
def added(*labels: Labels) -> Iterator[list[Node]]:
    """Adds a node for each argument. At the end, removes all that were not there before."""
    before = every()
    try:
        yield [add(one) for one in labels]
    finally:
        remove_all_but(*before)


def remove_all_but(*kept: Node) -> None:
    gone = [node for node in every() if node not in kept]
    # All die first, or pods would move from one to the next.
    for node in gone:
        node.kill()
    for node in gone:
        node.remove()


def load_image(archive: Path) -> None:
    """Gives the image to all nodes, also to those that boot later. Takes the file."""
    (folder() / "images").mkdir(exist_ok=True)
    Path(shutil.move(archive, folder() / "images" / archive.name)).touch()
    for node in running():
        node.load_images()


if __name__ == "__main__":
    for fixed in images.write_fixed(folder()):
        load_image(fixed)
    add()
