"""A sidecar that is a member of a mesh."""

from typing import TYPE_CHECKING, Any, Self

from harness.hosts import free_addresses
from harness.sidecar import Config, Sidecar
from harness.trial import certificate_files

if TYPE_CHECKING:
    from harness.mesh import Mesh

# If a name has several generations, the state that matters most comes first.
STATES = ["alive", "suspect", "left", "dead"]


class Member(Sidecar):
    """Has addresses on loopback and a certificate of the trial's authority, and allows all callers. Each start writes
    `configuration()` with `settings` merged into it. The member ends with its mesh."""

    has_mtls = True

    def __init__(self, mesh: "Mesh", name: str, service: str = "api", *, app_address: str = "127.0.0.1:9",
                 settings: Config | None = None, directory: str = "", **options: Any) -> None:
        """`directory` is for a second member of the same name. `options` are those of `Sidecar`."""
        super().__init__({}, mesh.directory / (directory or name), name=name, **options)
        self.mesh, self.service, self.app_address = mesh, service, app_address
        self.settings = settings or {}
        self.store_directory = self.directory / "store"
        self.choose_addresses()
        mesh.nodes[directory or name] = self

    def choose_addresses(self) -> None:
        (self.inbound, self.outbound, self.admin, self.metrics_address,
         self.gossip_address, self.store_address) = free_addresses(6)

    def certificate(self) -> dict[str, str]:
        return certificate_files(self.mesh.trial.certificate(self.service, self.name))

    def configuration(self) -> Config:
        config = {
            "version": 1,
            "service": {"name": self.service, "address": self.app_address},
            "workers": 1,
            "listeners": {"inbound": {"address": self.inbound}, "outbound": {"address": self.outbound}},
            "mtls": {"mode": "disabled"},
            "mesh": {"node": self.name, "bind": self.gossip_address, "join": self.mesh.seeds(), "gossip_key": self.mesh.key,
                     "data_dir": str(self.directory / "data")},
            "admin": {"address": self.admin, "metrics_address": self.metrics_address},
        }
        if self.has_mtls:
            config |= {"mtls": {"ca": self.certificate()}, "intentions": {"rules": [{"source": "*", "action": "allow"}]}}
        return config

    def store_client(self) -> Config:
        """Returns the section `store` of a member without a replica."""
        return {"mode": "client", "bind": self.store_address}

    def store_server(self, servers: int, **settings: Any) -> Config:
        """Returns the section `store` of one of so many servers."""
        section = {"mode": "server", "bind": self.store_address, "data_dir": str(self.store_directory)}
        return merged({**section, "bootstrap_expect": servers}, settings)

    def start(self) -> Self:
        self.config = merged(self.configuration(), self.settings)
        return super().start()

    def membership(self) -> Any:
        """Returns the response of /v1/members; None if there is none."""
        return self.get("/v1/members", self.poll_seconds)

    def members(self) -> dict[str, Any]:
        """Returns all members that it knows: {name: the generation that matters}."""
        found: dict[str, Any] = {}
        for item in (self.membership() or {"items": []})["items"]:
            # The name of a member may be known later than its ID.
            name = item["node"] or item["id"]
            known = found.get(name)
            if known is None or STATES.index(item["state"]) < STATES.index(known["state"]):
                found[name] = item
        return found

    def view(self) -> dict[str, str]:
        """Returns its view of the members' states: {name: state}."""
        return {name: item["state"] for name, item in self.members().items()}

    def alive(self) -> int:
        """Returns the number of members that it considers alive."""
        return sum(item["state"] == "alive" for item in (self.membership() or {"items": []})["items"])

    def raft(self) -> Any:
        """Returns the status of its store; None without a response."""
        return self.get("/v1/raft", self.poll_seconds)

    def leads(self) -> bool:
        return (self.raft() or {}).get("role") == "leader"

    def has_store(self) -> bool:
        """Whether a linearizable read succeeds, which shows that the state is complete."""
        status, text = self.host.ask(self.admin, "/v1/kv?key=routes/nothing&level=strong", timeout=self.answer_seconds)
        return status == 404 and "there is no key" in text


def merged(config: Config, changes: Config) -> Config:
    """Returns `config` with these changes. Mappings are merged, other values are replaced, and None removes a key."""
    result = dict(config)
    for key, value in changes.items():
        if value is None:
            result.pop(key, None)
        elif isinstance(value, dict) and isinstance(result.get(key), dict):
            result[key] = merged(result[key], value)
        else:
            result[key] = value
    return result
