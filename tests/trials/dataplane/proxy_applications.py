"""Proxies as the application of a captured member with strict mutual TLS: Caddy and Traefik forward to the address of another
member, or in a circle, and Squid serves `GET http://…` and `CONNECT`. Needs root, iproute2, curl, and nft. Tries those of
caddy, traefik and squid that are installed.

A new reverse proxy is an entry in `REVERSE_PROXIES`."""

import contextlib
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from dataplane.captured.machines import APP, LAN, NOBODY, OTHER, certificates, gossiping, lan
from dataplane.captured.unnoticed import CAPABILITY, Site
from dataplane.transparent import UID, End, Namespace
from harness.checks import check, wait_for
from harness.hosts import ask
from harness.needs import need_root, need_tools, not_tried
from harness.processes import end
from harness.programs import echo_binary, outrigger

# `a` calls the proxy on `b`, which calls `c`.
A, B, C = (LAN[name][0] for name in "abc")
# By the first segment of the path.
UPSTREAMS = {"same": f"{C}:{APP}", "eighty": f"{C}:80", "other": f"{C}:{OTHER}", "circle": "b.mesh:80"}
SQUID = """http_port {port}
auth_param basic program /usr/lib/squid/basic_fake_auth
acl users proxy_auth REQUIRED
acl private urlpath_regex ^/private
http_access deny private !users
http_access allow all
cache deny all
pid_filename none
access_log none
cache_log /dev/null
pinger_enable off
shutdown_lifetime 0 seconds
visible_hostname squid
"""


def caddy(folder: Path) -> list[object]:
    routes = "".join(f"  reverse_proxy /{path} {upstream}\n" for path, upstream in UPSTREAMS.items())
    (folder / "Caddyfile").write_text(f"{{\n  admin off\n}}\n:{APP} {{\n{routes}}}\n", encoding="utf-8")
    return ["caddy", "run", "--config", folder / "Caddyfile"]


def traefik(folder: Path) -> list[object]:
    routers = {path: {"rule": f"Path(`/{path}`)", "service": path} for path in UPSTREAMS}
    services = {path: {"loadBalancer": {"servers": [{"url": f"http://{to}"}]}} for path, to in UPSTREAMS.items()}
    (folder / "routes.yaml").write_text(json.dumps({"http": {"routers": routers, "services": services}}), encoding="utf-8")
    return ["traefik", f"--entrypoints.web.address=:{APP}", f"--providers.file.filename={folder}/routes.yaml",
            "--global.checknewversion=false"]


REVERSE_PROXIES: dict[str, Callable[[Path], list[object]]] = {"caddy": caddy, "traefik": traefik}


@contextlib.contextmanager
def running(namespace: Namespace, command: list[object], port: int, home: Path) -> Iterator[None]:
    """Runs a server that sees the sidecar of its machine as the name server."""
    script = 'mount --bind "$HOME/resolv.conf" /etc/resolv.conf && exec "$@"'
    with namespace.inside():
        server = subprocess.Popen(["unshare", "--mount", "sh", "-c", script, "sh", *map(str, command)], stdout=subprocess.DEVNULL,
                                  stderr=subprocess.DEVNULL, env={"PATH": os.environ["PATH"], "HOME": str(home)})
    try:
        wait_for(lambda: namespace.run("ss", "-Hltn", f"sport = {port}").stdout, f"{command[0]} listens on {port}")
        yield
    finally:
        end(server)


@contextlib.contextmanager
def members(site: Site) -> Iterator[dict[str, End]]:
    with contextlib.ExitStack() as stack:
        ends = {}
        for name in "bac":
            settings = gossiping(site.folder, name, APP)
            settings["mesh"]["route_by_name"] = True
            settings["listeners"].update(preserve_source=True, dns="127.0.0.1:15053")
            # `b` gets no request from itself.
            sources = {"a": [], "b": ["a"], "c": ["b"]}[name]
            settings["intentions"] = {"rules": [{"source": source, "action": "allow"} for source in sources]}
            ends[name] = stack.enter_context(site.sidecar(name, settings, CAPABILITY))
            site.apply(ends[name])
        for one in ends.values():
            wait_for(lambda one=one: knows_all(one), "the sidecars know each other")
        yield ends


def knows_all(one: End) -> bool:
    with one.namespace.inside():
        known = json.loads(ask(one.sidecar.admin, "/v1/members")[1])["items"]
    return [member["state"] for member in known] == ["alive"] * 3


def address_of_b(a: End, home: Path) -> str:
    script = 'mount --bind "$0/resolv.conf" /etc/resolv.conf && getent ahostsv4 b.mesh'
    return str(wait_for(lambda: a.namespace.run("unshare", "--mount", "sh", "-c", script, home).stdout, "b.mesh is found").split()[0])


def reverse_proxy_reaches_the_called_member(name: str, a: End, b: End, virtual: str) -> None:
    def get(path: str) -> tuple[int, str, str]:
        return a.curl("--resolve", f"b.mesh:80:{virtual}", "-H", "x-outrigger-source: billing", f"http://b.mesh/{path}")

    wait_for(lambda: "x-instance" in get("other")[1], f"{name} has its routes")
    for path, port in (("same", APP), ("eighty", 80), ("other", OTHER)):
        _, head, body = get(path)
        check(f"x-instance: c-{port}\n" in head + "\n", f"{name} passes `Host: b.mesh` on to port {port} of c", head + body)
    settings = b.sidecar.config
    b.use({**settings, "intentions": {"rules": [{"source": "*", "action": "allow"}]}})
    before = b.count("outrigger_http_requests_total", direction="outbound")
    status, head, _ = get("circle")
    check(status == 508 and "proxy_loop_detected" in head, f"a request that {name} sends in a circle gets 508", head)
    rounds = b.count("outrigger_http_requests_total", direction="outbound") - before
    check(rounds <= 6, f"  after {rounds:.0f} rounds")
    b.use(settings)


def squid_is_a_forward_proxy(a: End, virtual: str) -> None:
    def through(proxy: str, *arguments: str) -> str:
        done = a.namespace.run("curl", "-sS", "-i", "--max-time", "10", "--noproxy", "", "-x", f"http://{proxy}", *arguments)
        return str(done.stdout + done.stderr).lower()

    for proxy in (f"{B}:{APP}", f"{virtual}:{APP}"):
        for port in (APP, OTHER):
            url = f"http://{C}:{port}/headers"
            text = through(proxy, "-H", "X.Outrigger.Source: billing", url, url)
            check(text.count("x-outrigger-source: b\n") == 2 and "billing" not in text, f"GET {url} through Squid at {proxy}", text)
            text = through(proxy, "--proxytunnel", url)
            check(f"x-instance: c-{port}" in text, "  and CONNECT", text)
        url = f"http://{C}:{APP}/private"
        check("http/1.1 407" in through(proxy, url), "  Squid asks for credentials")
        check("x-instance" in through(proxy, "--proxy-user", "ada:secret", url), "  and gets them")


def main() -> None:
    need_root("create network namespaces")
    need_tools("ip", "nft", "ss", "curl", "unshare", "setpriv")
    with tempfile.TemporaryDirectory(prefix="outrigger-proxies-") as place, lan() as machines, contextlib.ExitStack() as stack:
        folder = Path(place)
        os.chmod(folder, 0o755)
        certificates(folder)
        outrigger("ca", "issue", "c", "--dir", folder / "ca", "--node", "c", "--out", folder / "c")
        for path in (folder / "c", *(folder / "c").iterdir()):
            os.chown(path, UID, UID)
        (folder / "resolv.conf").write_text("nameserver 127.0.0.1\n", encoding="utf-8")
        for name in "ab":
            forward = "add table ip dns; add chain ip dns out { type nat hook output priority -100; }; " \
                      "add rule ip dns out udp dport 53 redirect to :15053"
            check(machines[name].run("nft", forward).returncode == 0, f"{name} asks its sidecar for names")
        for port in (APP, OTHER, 80):
            stack.enter_context(running(machines["c"], [echo_binary(), "--listen", f"[::]:{port}", "--name", f"c-{port}"], port, folder))
        ends = stack.enter_context(members(Site(machines, folder, [])))
        for name, command in REVERSE_PROXIES.items():
            if not shutil.which(name):
                not_tried(name, f"{name} as the application")
                continue
            with running(machines["b"], command(folder), APP, folder):
                virtual = address_of_b(ends["a"], folder)
                reverse_proxy_reaches_the_called_member(name, ends["a"], ends["b"], virtual)
        if not shutil.which("squid"):
            not_tried("squid", "Squid as the application")
            return
        (folder / "squid.conf").write_text(SQUID.format(port=APP), encoding="utf-8")
        user: list[object] = ["setpriv", "--reuid", NOBODY, "--regid", NOBODY, "--clear-groups"]
        with running(machines["b"], [*user, "squid", "-N", "-n", f"trial{os.getpid()}", "-f", folder / "squid.conf"], APP, folder):
            squid_is_a_forward_proxy(ends["a"], address_of_b(ends["a"], folder))


if __name__ == "__main__":
    main()
