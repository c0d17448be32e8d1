"""The path to an application of the trial `apps` through two sidecars, that of the client and that of the application, in
plaintext or with mutual TLS. They are started like those of the trial `troubles`; only addresses and protocols other than
HTTP/1.1 are configured."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from dataplane.proxy_trial import MTLS, PLAIN, Ports, ProxyTrial

PLAINTEXT, MUTUAL_TLS = MODES = ("plaintext", "mTLS")
Protocol = Literal["auto", "http2", "tcp"]


class TwoSidecars(ProxyTrial):
    """The two sidecars in front of an application. Use as a context manager."""

    def __init__(self, mode: str, directory: Path, ports: Ports, protocol: Protocol = "auto",
                 edge: dict[str, Any] | None = None) -> None:
        """Creates `directory`, next to the certificates of `issue_certificates`. `protocol` is that of the application,
        `edge` the `tls` section of a listener for clients outside of the mesh."""
        directory.mkdir()
        super().__init__(PLAIN if mode == PLAINTEXT else MTLS, directory, ports, is_quick=True)
        self.protocol = protocol
        self.edge = edge

    def way_to(self, application: str) -> str:
        """Starts the sidecars; returns the address for clients."""
        self.port = self.ports.take()
        self.sidecar_of_caller(self.sidecars_beside([application], by_name=False))
        return f"127.0.0.1:{self.port}"

    def mtls(self, service: str) -> dict[str, Any]:
        return {"mode": "disabled"} if self.kind == PLAIN else super().mtls(service)

    def sidecar(self, name: str, config: dict[str, Any]) -> None:
        listeners = config["listeners"]
        if self.protocol != "auto":
            config["service"]["protocol"] = config["services"]["app"]["protocol"] = self.protocol
        if self.protocol == "tcp":
            config["routes"] = []
            if name == "caller":
                # TCP listeners instead of HTTP listeners.
                listeners["tcp"] = [{"name": "app", "service": "app", **listeners["outbound"]}]
                listeners["outbound"] = {"enabled": False}
        elif name == "caller" and self.edge:
            listeners["outbound"] |= {"tls": self.edge, "clients": "trusted"}
        super().sidecar(name, config)


@dataclass(frozen=True)
class Place:
    """Address of an application, and address for its clients: the same, or that of a sidecar."""
    application: str
    entrance: str

    @property
    def is_proxy(self) -> bool:
        return self.application != self.entrance
