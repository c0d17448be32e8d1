"""Two services join as docs/guides/operate/tasks.md says, with the tokens of issuers that others wrote: `web` with those of a
kube-apiserver, and `shop` with those of the npm package oidc-provider. Under load, their tasks are replaced and killed, and the
issuers change their keys and stop. Needs kube-apiserver, etcd, node, npm and openssl."""

import base64
import contextlib
import json
import os
import random
import re
import secrets
import socket
import ssl
import subprocess
import tempfile
import textwrap
import threading
import urllib.request
from collections import Counter
from pathlib import Path
from typing import Any

from harness.checks import check, check_quietly, wait_for
from harness.hosts import LOCAL, free_ports
from harness.joined import ADMIN, AUTHORITY, OUTBOUND, PORTS, Joined, output_of
from harness.needs import need_tools, skip
from harness.processes import end, kill
from harness.programs import TARGET, TRIALS, echo_app, outrigger_binary

GUIDE = (TRIALS.parents[1] / "docs/guides/operate/tasks.md").read_text(encoding="utf-8")
PROVIDER_PACKAGE = "oidc-provider@9.17.0"
# Only a broken program reaches it.
SECONDS = 180

PROVIDER = """
import { generateKeyPairSync, randomUUID } from "node:crypto";
import Provider from "oidc-provider";

const [port, secret] = process.argv.slice(1);
const key = generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" });
const client = (id) => ({
  client_id: id, client_secret: secret, grant_types: ["client_credentials"], redirect_uris: [], response_types: [],
});
const getResourceServerInfo = (_, resource) => ({ scope: "", audience: resource.slice(4), accessTokenFormat: "jwt" });
new Provider(`http://127.0.0.1:${port}`, {
  clients: [client("shop"), client("shop-test")],
  jwks: { keys: [{ ...key, kid: randomUUID() }] },
  features: { clientCredentials: { enabled: true }, resourceIndicators: { enabled: true, getResourceServerInfo } },
}).listen(port, "127.0.0.1");
"""


def fetch(url: str, authorization: str = "", body: bytes | None = None, kind: str = "application/json",
          roots: Path | None = None) -> str:
    """Returns the body of a successful response, and otherwise nothing."""
    headers = {"Content-Type": kind} | ({"Authorization": authorization} if authorization else {})
    try:
        handler = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=roots))
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), handler)
        with opener.open(urllib.request.Request(url, body, headers), timeout=30) as response:
            return response.read().decode()
    except OSError:
        return ""


class ApiServer:
    """A kube-apiserver without a cluster. Each start has a new key for tokens."""

    child: subprocess.Popen[bytes]

    def __init__(self, folder: Path, processes: contextlib.ExitStack) -> None:
        self.folder, self.processes, self.secret = folder, processes, secrets.token_hex()
        self.port, self.etcd, peer = free_ports(3)
        self.url, self.roots = f"https://127.0.0.1:{self.port}", folder / "certs/apiserver.crt"
        (folder / "tokens.csv").write_text(f"{self.secret},admin,1,system:masters\n", encoding="utf-8")
        etcd = ["etcd", f"--data-dir={folder}/etcd", f"--listen-client-urls=http://127.0.0.1:{self.etcd}",
                f"--advertise-client-urls=http://127.0.0.1:{self.etcd}", f"--listen-peer-urls=http://127.0.0.1:{peer}"]
        processes.callback(kill, LOCAL.spawn(etcd, log=folder / "etcd.log"))
        self.start()
        self.post("/api/v1/namespaces", {"metadata": {"name": "prod"}})
        for account in ("web", "batch"):
            self.post("/api/v1/namespaces/prod/serviceaccounts", {"metadata": {"name": account}})

    def start(self) -> None:
        key, log = self.folder / "accounts.key", self.folder / "apiserver.log"
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], capture_output=True, check=True)
        self.child = LOCAL.spawn([
            "kube-apiserver", f"--etcd-servers=http://127.0.0.1:{self.etcd}", f"--cert-dir={self.roots.parent}",
            "--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", f"--secure-port={self.port}",
            "--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/24", "--authorization-mode=RBAC",
            f"--token-auth-file={self.folder}/tokens.csv", f"--service-account-issuer={self.url}",
            f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"], log=log)
        self.processes.callback(kill, self.child)
        wait_for(lambda: fetch(f"{self.url}/readyz", f"Bearer {self.secret}", roots=self.roots), "the API server is ready",
                 SECONDS, log.read_text, pause=0.5)

    def post(self, path: str, document: dict[str, Any]) -> str:
        answer = fetch(self.url + path, f"Bearer {self.secret}", json.dumps(document).encode(), roots=self.roots)
        check_quietly(answer, f"POST {path}")
        return answer

    def publish_keys(self) -> None:
        """What the guide's `kubectl create clusterrolebinding` sends."""
        found = re.search(r"clusterrolebinding (\S+)\s.*?--clusterrole (\S+)\s.*?--group (\S+)", GUIDE, re.DOTALL)
        check_quietly(found, "the guide has the binding")
        name, role, group = found.groups() if found else ()
        self.post("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", {
            "metadata": {"name": name}, "roleRef": {"kind": "ClusterRole", "name": role},
            "subjects": [{"kind": "Group", "name": group}]})

    def token(self, account: str = "web", audience: str = "outrigger") -> str:
        answer = self.post(f"/api/v1/namespaces/prod/serviceaccounts/{account}/token", {"spec": {"audiences": [audience]}})
        return json.loads(answer)["status"]["token"]


class Provider:
    """An oidc-provider. Each start has a new key."""

    child: subprocess.Popen[bytes]

    def __init__(self, folder: Path, processes: contextlib.ExitStack) -> None:
        self.log, self.processes, self.secret = folder / "provider.log", processes, secrets.token_hex()
        self.packages, (self.port,) = TARGET / PROVIDER_PACKAGE, free_ports(1)
        self.url = f"http://127.0.0.1:{self.port}"
        install = ["npm", "install", "--silent", "--ignore-scripts", "--no-audit", f"--prefix={self.packages}", PROVIDER_PACKAGE]
        if not (self.packages / "node_modules/oidc-provider").exists() and subprocess.run(install, check=False).returncode:
            skip("npm", f"cannot install {PROVIDER_PACKAGE}")
        self.start()

    def start(self) -> None:
        command = ["env", "-C", self.packages, "node", "--input-type=module", "-e", PROVIDER, str(self.port), self.secret]
        self.child = LOCAL.spawn(command, log=self.log)
        self.processes.callback(kill, self.child)
        wait_for(lambda: fetch(f"{self.url}/jwks"), "the provider is ready", SECONDS, self.log.read_text, pause=0.2)

    def token(self, client: str = "shop", audience: str = "outrigger") -> str:
        """Its whole answer, as `curl` would save it."""
        basic = base64.b64encode(f"{client}:{self.secret}".encode()).decode()
        body = f"grant_type=client_credentials&resource=urn:{audience}".encode()
        answer = fetch(f"{self.url}/token", f"Basic {basic}", body, "application/x-www-form-urlencoded")
        check_quietly(answer, "the provider issues a token", self.log.read_text())
        return answer


def free_offset() -> int:
    """For all ports of a sidecar, below those that the kernel hands out."""
    while True:
        offset = random.randrange(1000, 17000)
        with contextlib.ExitStack() as sockets, contextlib.suppress(OSError):
            for port in PORTS:
                sockets.enter_context(socket.socket()).bind(("127.0.0.1", port + offset))
            return offset


class Task:
    """`outrigger run` with the variables of the guide, and an empty directory."""

    def __init__(self, site: "Site", token: str | None, **more: str) -> None:
        self.folder, self.offset = Path(tempfile.mkdtemp(prefix="task-", dir=site.folder)), free_offset()
        self.log, self.token_file = self.folder / "log", self.folder / "token"
        if token:
            self.token_file.write_text(token, encoding="utf-8")
        known = {"JOIN": f"127.0.0.1:{site.server.ports[AUTHORITY]}", "JOIN_PIN": site.pin, "JOIN_TOKEN_FILE": self.token_file,
                 "APP": site.app}
        values = {name: known[name] for name in re.findall(r"^OUTRIGGER_(\w+)=", GUIDE, re.MULTILINE)}
        values |= {"ADDRESS": "127.0.0.1", "PORT_OFFSET": self.offset, "SETTINGS": "workers: 1"} | more
        self.variables = os.environ | {f"OUTRIGGER_{name}": str(value) for name, value in values.items()}
        self.processes = site.processes
        self.start()

    def start(self) -> None:
        self.child = LOCAL.spawn([outrigger_binary(), "run", "--dir", self.folder / "state"], log=self.log, env=self.variables)
        self.processes.callback(kill, self.child)

    def ready(self) -> "Task":
        wait_for(lambda: LOCAL.ask(f"127.0.0.1:{ADMIN + self.offset}", "/readyz")[0] == 200, "a task is ready", SECONDS,
                 self.log.read_text)
        return self

    def name(self) -> str:
        return json.loads((self.folder / "state/member.json").read_text(encoding="utf-8"))["node"]

    def fails(self, code: int, text: str, what: str) -> None:
        found = self.child.wait(SECONDS)
        check(found == code and text in self.log.read_text() and not (self.folder / "state/identity").exists(), what,
              f"{found}: {self.log.read_text()}")


class Site:
    """A server that calls both services without a pause."""

    def __init__(self, folder: Path, processes: contextlib.ExitStack) -> None:
        self.folder, self.processes, self.app = folder, processes, processes.enter_context(echo_app())
        self.server = Joined(folder, "s1", ["init"])
        self.server.start(processes)
        self.server.wait_until_ready()
        self.pin = self.command("ca", "status").split("sha256 ")[1].split()[0]
        self.results: Counter[tuple[str, int, str]] = Counter()
        self.has_ended = threading.Event()

    def command(self, *arguments: object) -> str:
        variables = {"OUTRIGGER_DIR": str(self.server.folder), "OUTRIGGER_ADMIN": self.server.admin}
        return output_of(*arguments, env=os.environ | variables)

    def apply(self, api: ApiServer, provider: Provider) -> None:
        text = GUIDE.split("```yaml\n")[1].split("```")[0]
        text = text.replace("https://k8s.example.com:6443", api.url).replace("https://id.example.com", provider.url)
        text = re.sub(r"( +)-----BEGIN.*-----\n", lambda found: textwrap.indent(api.roots.read_text(), found[1]), text,
                      flags=re.DOTALL)
        (self.folder / "tasks.yaml").write_text(text, encoding="utf-8")
        print(self.command("apply", "-f", self.folder / "tasks.yaml", "--owner", "tasks"), end="")
        for source, service in (("mesh-server", "web"), ("mesh-server", "shop"), ("web", "shop")):
            self.server.allow(source, service)

    def call(self, service: str) -> tuple[int, str]:
        return LOCAL.ask(f"127.0.0.1:{self.server.ports[OUTBOUND]}", "/", "GET", {"Host": service})

    def begin_load(self) -> None:
        def load(service: str) -> None:
            while not self.has_ended.wait(0.02):
                status, text = self.call(service)
                self.results[service, status, "" if status == 200 else text] += 1

        self.processes.callback(self.has_ended.set)
        for service in ("web", "shop"):
            wait_for(lambda: self.call(service)[0] == 200, f"{service} answers", SECONDS)
            threading.Thread(target=load, args=(service,), daemon=True).start()

    def check_load(self, what: str) -> None:
        before = self.results.total()
        wait_for(lambda: self.results.total() > before + 100, "the load goes on", SECONDS)
        results = self.results.copy()
        check(all(status == 200 for _, status, _ in results), f"{what}: none of {results.total()} requests has failed", results)


def strangers(site: Site, api: ApiServer, provider: Provider) -> None:
    Task(site, api.token("batch")).fails(6, "`sub` is `system:serviceaccount:prod:batch`", "another account is refused")
    Task(site, provider.token("shop-test")).fails(6, "`sub` is `shop-test`", "another client is refused")
    Task(site, provider.token(), SERVICE="web").fails(6, "for the service `shop`", "a token of shop does not become web")
    Task(site, api.token(audience="vault")).fails(6, "another audience", "a token of Kubernetes for another audience is refused")
    Task(site, provider.token(audience="vault")).fails(6, "another audience", "so is one of the provider")


def main(folder: Path, processes: contextlib.ExitStack) -> None:
    api, provider, site = ApiServer(folder, processes), Provider(folder, processes), Site(folder, processes)
    issuers: dict[str, ApiServer | Provider] = {"web": api, "shop": provider}
    site.apply(api, provider)
    Task(site, api.token(), JOIN_TIMEOUT="1s").fails(8, "anonymous clients", "an issuer that hides its keys is named")
    api.publish_keys()

    late = Task(site, None)
    wait_for(lambda: "cannot read" in late.log.read_text(), "a task waits for its token", SECONDS)
    late.token_file.write_text(api.token(), encoding="utf-8")
    tasks = {"web": [late, Task(site, api.token())], "shop": [Task(site, provider.token()) for _ in range(2)]}
    names = {task.ready().name() for both in tasks.values() for task in both}
    check(len(names) == 4, "four tasks of one host have four names", names)
    print(site.command("members"), end="")
    proxy = f"127.0.0.1:{OUTBOUND + late.offset}"
    wait_for(lambda: LOCAL.ask(proxy, "/", "GET", {"Host": "shop"})[0] == 200, "web calls shop", SECONDS)
    site.begin_load()

    def replace_all() -> None:
        for service, both in tasks.items():
            for at, old in enumerate(both):
                both[at] = Task(site, issuers[service].token()).ready()
                end(old.child, seconds=SECONDS)

    replace_all()
    site.check_load("a rolling replacement")
    for service, both in tasks.items():
        kill(both[0].child)
        both[0] = Task(site, issuers[service].token()).ready()
    site.check_load("killed tasks")

    again, name = tasks["shop"][0], tasks["shop"][0].name()
    end(again.child, seconds=SECONDS)
    (again.folder / "state/identity/current").unlink()
    again.start()
    check(again.ready().name() == name, "a task with a volume joins again under its name")
    strangers(site, api, provider)

    old_tokens = [api.token(), provider.token()]
    for issuer in issuers.values():
        kill(issuer.child)
    site.check_load("both issuers are down")
    for issuer in issuers.values():
        issuer.start()
    replace_all()
    site.check_load("new keys at both issuers")
    for token in old_tokens:
        Task(site, token).fails(6, "no current key", "a token of a withdrawn key is refused")
    wait_for(lambda: "no problems" in site.command("status", "--all"), "status --all is clean", SECONDS,
             lambda: site.command("status", "--all"), pause=1)
    site.check_load("status --all is clean")


if __name__ == "__main__":
    need_tools("kube-apiserver", "etcd", "node", "npm", "openssl")
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        main(Path(directory), stack)
