"""The case of a node that replaces ClusterIPs inside `connect()`. Cilium does not run: a BPF program of the same kind does, for one
address, in the cgroup of the node."""

import contextlib
import ctypes
import os
import platform
import socket
import struct
import time
from collections.abc import Iterator

from harness.checks import check
from tools.kubernetes import guides, nodes, site
from tools.kubernetes.cluster import until
from tools.kubernetes.site import apply, call, count, expect, get, kubectl, name_of, pod, ready, service, shop

Address = tuple[str, int]
CONDITION, REMEDY = "services-bypassed", "socketLB.hostNamespaceOnly"
# From linux/bpf.h.
PROG_LOAD, LINK_CREATE, CGROUP_SOCK_ADDR, INET4_CONNECT = 5, 28, 18, 10
LOAD, STORE, JUMP_UNLESS_EQUAL, SET, EXIT = 0x61, 0x63, 0x56, 0xB7, 0x95
USER_IP4, USER_PORT = 4, 24
# Longer than the sidecar waits before it looks at the called addresses.
LOOK_SECONDS = 8


def bpf(command: int, attributes: bytes) -> int:
    number = 280 if platform.machine() == "aarch64" else 321
    descriptor = int(ctypes.CDLL(None, use_errno=True).syscall(number, command, attributes, len(attributes)))
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"bpf({command})")
    return descriptor


def program(old: Address, new: Address) -> bytes:
    def fields(address: Address) -> tuple[int, int]:
        return struct.unpack("=i", socket.inet_aton(address[0]))[0], socket.htons(address[1])

    (old_ip, old_port), (new_ip, new_port) = fields(old), fields(new)
    # The operation, the registers to and from, an offset and a number. Register 1 points to the address.
    lines = ((LOAD, 2, 1, USER_IP4, 0), (JUMP_UNLESS_EQUAL, 2, 0, 6, old_ip),
             (LOAD, 2, 1, USER_PORT, 0), (JUMP_UNLESS_EQUAL, 2, 0, 4, old_port),
             (SET, 2, 0, 0, new_ip), (STORE, 1, 2, USER_IP4, 0), (SET, 2, 0, 0, new_port), (STORE, 1, 2, USER_PORT, 0),
             (SET, 0, 0, 0, 1), (EXIT, 0, 0, 0, 0))
    return b"".join(struct.pack("<BBhi", code, to | source << 4, offset, value) for code, to, source, offset, value in lines)


@contextlib.contextmanager
def replaced(old: Address, new: Address) -> Iterator[None]:
    """The program ends with its descriptors, so also with this process."""
    code = program(old, new)
    text, licence = ctypes.create_string_buffer(code), ctypes.create_string_buffer(b"")
    with contextlib.ExitStack() as stack:
        def owned(descriptor: int) -> int:
            stack.callback(os.close, descriptor)
            return descriptor

        loaded = owned(bpf(PROG_LOAD, struct.pack("IIQQ44xI", CGROUP_SOCK_ADDR, len(code) // 8, ctypes.addressof(text),
                                                  ctypes.addressof(licence), INET4_CONNECT)))
        owned(bpf(LINK_CREATE, struct.pack("IIII", loaded, owned(os.open(nodes.FIRST.cgroup, os.O_RDONLY)), INET4_CONNECT, 0)))
        yield


def socket_balancer() -> None:
    shop()
    apply("prod", service("api-pods", "api", clusterIP="None"), *(pod(name, "web") for name in ("by-http", "by-tcp", "ingress")))
    for name in ("by-http", "by-tcp", "ingress"):
        ready("prod", name)
    target = ready("prod", "api", 2)[0]
    address, cluster_ip = target["status"]["podIP"], get("/api/v1/namespaces/prod/services/api")["spec"]["clusterIP"]
    expect("prod/ingress", "http://api-pods:8080/", "200 api/", "a pod calls a headless Service")
    check(count(call("prod/ingress", f"http://{address}:8080/", 5, "host=api.prod.svc.cluster.local"), "200") == 5,
          "  and sends the name of a Service to an endpoint, as an ingress controller does")
    time.sleep(LOOK_SECONDS)
    check((said := site.status_of("prod/ingress")) and CONDITION not in said, "  which is no problem in its status", said)
    # Two ports of the Service lead to 2525, and the sidecar may test either.
    with (replaced((cluster_ip, 80), (address, 8080)), replaced((cluster_ip, 22), (address, 2525)),
          replaced((cluster_ip, 25), (address, 2525))):
        with site.plaintext() as seen:
            expect("prod/by-http", "http://api/", f"200 api/{name_of(target)}", "the node chooses the pod in `connect()`", 40)
            expect("prod/by-tcp", "tcp://api:25", f"200 api/{name_of(target)}", "  also for TCP", 3)
            expect("prod/other", "http://api/", "403", "  and access rules still apply")
        check(not seen, "  as does mutual TLS", seen[:3])
        site.status_says("prod/by-http", REMEDY, "the caller's status names Cilium's setting")
        site.status_says("prod/by-tcp", REMEDY, "  also after TCP alone")
        said = guides.on_server("status --all").stdout
        check(said.count(REMEDY) == 1 and "api.prod" in said, "  and that of the mesh names it once, with the Service", said)
    check(until(lambda: CONDITION not in guides.on_server("status --all -o json").stdout, "the condition ends"),
          "the condition ends with its cause")
    kubectl("delete -n prod pod/by-http pod/by-tcp pod/ingress --wait=false")
