"""The shop: its sidecars, their files, and whether all is well. A new feature is turned on in `ShopSidecar.configuration`.

`web` calls `cart` and `pay`, and `cart` calls `pay`. `pay-v2` is a version of `pay` under another name, which gets
requests only by a canary. The servers of the store run beside three different services."""

import threading
from functools import partial

from harness import testnet
from harness.member import merged
from harness.network_mesh import NetworkMesh
from harness.sidecar import Config
from harness.trial import Trial
from random_operations.applications import Application, Collector
from random_operations.invariants import judge
from random_operations.journal import Journal
from random_operations.members import SHORT_EJECTIONS, Done, JoinedMember, Release
from random_operations.promises import Promise
from random_operations.requests import Requests

# Node, service and version. The first three are servers, and the first one founds the mesh.
LAYOUT = (("web-1", "web", "v1"), ("cart-1", "cart", "v1"), ("pay-1", "pay", "v1"), ("pay-2", "pay", "v2"),
          ("pay-v2-1", "pay-v2", "v1"))
SERVERS = 3
# One more for the collector.
HOSTS = len(LAYOUT) + 1


class ShopSidecar(JoinedMember):
    mesh: "Shop"

    def __init__(self, shop: "Shop", name: str, host: testnet.NetworkHost, service: str, version: str, release: Release) -> None:
        super().__init__(shop, name, host, service, release, is_server=host.index < SERVERS)
        self.version = version
        self.application = Application(name, host, shop.requests)
        self.takes_payments = service.startswith("pay")
        # Held by whoever stops the process, until it runs again.
        self.handling = threading.Lock()

    def configuration(self) -> Config:
        service: Config = {"tags": {"version": self.version}}
        rules: list[Config] = [{"source": "web", "action": "allow"}]
        if self.takes_payments:
            service["idempotency"] = {"wait": "2s", **self.release.idempotency}
            rules += [{"source": "cart", "action": "allow"},
                      {"source": "web", "action": "deny", "permissions": [{"path_prefix": "/refunds"}]}]
        key, *older = self.mesh.store_keys
        encryption = {"store": {"encryption_key": key, "older_encryption_keys": older}} if self.is_server else {}
        return merged(super().configuration(), encryption | {
            "service": service,
            "defaults": SHORT_EJECTIONS,
            "intentions": {"rules": rules},
            "telemetry": {"tracing": {"export": {"endpoint": f"http://{self.mesh.collector.address}", "sample": "1%"}}},
            "shutdown": {"grace": "500ms", "drain_timeout": "10s"},
        })

    def start_application(self) -> None:
        """It runs until the end."""


class Shop(NetworkMesh):
    def __init__(self, trial: Trial, journal: Journal, first: Release, new: Release) -> None:
        super().__init__(trial, trial.directory)
        self.journal = journal
        self.first, self.new = first, new
        self.requests = Requests(partial(judge, journal))
        self.collector = Collector(self.network.hosts[-1])
        # The current one is the first.
        self.store_keys = [trial.key()]
        self.sidecars = [ShopSidecar(self, name, host, service, version, first)
                         for (name, service, version), host in zip(LAYOUT, self.network.hosts)]
        self.api = self.servers = self.sidecars[:SERVERS]
        self.callers = [sidecar for sidecar in self.sidecars if not sidecar.takes_payments]
        # Whether all sidecars run the new release, and know that of each other.
        self.is_upgraded = first is new

    def start(self) -> None:
        founder, *others = self.sidecars
        self.prepare(founder, *founder.init_arguments())
        founder.keep_operator_token()
        founder.start()
        self.journal.until(Promise.RECOVERS, founder.has_store, f"{founder} has started the store")
        for sidecar in others:
            invitation = self.prepare(founder, *sidecar.invite_arguments())
            self.prepare(sidecar, *sidecar.join_arguments(invitation), "--timeout", "60s")
            sidecar.start()

    def prepare(self, sidecar: ShopSidecar, *arguments: object) -> Done:
        done = sidecar.run(*arguments)
        if done.code != 0:
            raise RuntimeError(done)
        return done

    def leader(self) -> ShopSidecar | None:
        return next((server for server in self.servers if (server.get("/v1/raft") or {}).get("role") == "leader"), None)

    def trouble(self) -> str | None:
        """What is wrong with the mesh and its store, if anything."""
        for sidecar in self.sidecars:
            if not sidecar.ready():
                return f"{sidecar} is not ready" if sidecar.is_running else f"{sidecar} has exited with {sidecar.child.poll()}"
        for server in self.servers:
            raft = server.get("/v1/raft") or {}
            if len(raft.get("voters") or []) != SERVERS or raft.get("role") not in ("leader", "voter", "follower"):
                return f"the store does not have {SERVERS} voters; {server} says {raft}"
        if not self.all_alive(self.sidecars):
            return f"members do not see each other:\n{self.picture()}"
        for sidecar in self.sidecars:
            if sidecar.get("/v1/kv?prefix=routes/&limit=1") is None:
                return f"{sidecar} cannot read the store"
        return None
