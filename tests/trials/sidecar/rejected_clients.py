"""Clients without a certificate of the mesh call a strict sidecar, with and without capture. `status` must name the client and
the port that it has called. Connections that send nothing, and probes that are allowed, leave no trace."""

import contextlib
import functools
import socket
import ssl
import tempfile
from collections.abc import Callable
from pathlib import Path

from dataplane.captured.machines import APP, LAN, OTHER, certificates, config, lan
from dataplane.transparent import UID, Namespace, sidecar
from harness.checks import check, wait_for
from harness.needs import need_root, need_tools
from harness.network_mesh import INBOUND_PORT
from harness.programs import outrigger

SERVER, STRANGER, HARMLESS = (LAN[name][0] for name in "bca")
TIMES = 3

Client = Callable[[socket.socket], None]


def send(text: bytes, connection: socket.socket) -> None:
    connection.sendall(text)
    connection.recv(1024)


def tls(verify: ssl.VerifyMode, certificate: Path | None, connection: socket.socket) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, verify
    if certificate:
        context.load_cert_chain(certificate / "tls.crt", certificate / "tls.key")
    with context.wrap_socket(connection) as secure:
        secure.recv(1024)


def webhook_caller(connection: socket.socket) -> None:
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_socket(connection, server_hostname="hook.shop.svc").close()


def call(machine: Namespace, port: int, client: Client) -> None:
    for _ in range(TIMES):
        with machine.inside(), contextlib.suppress(OSError), socket.create_connection((SERVER, port), 10) as connection:
            client(connection)


def try_client(machines: dict[str, Namespace], folder: Path, port: int, name: str, client: Client) -> None:
    settings = config(folder, "b")
    settings["listeners"]["transparent"] = is_captured = port != INBOUND_PORT
    del settings["mtls"]["open_ports"]
    with sidecar(machines["b"], settings) as server:
        if is_captured:
            server.iptables("apply", "-c", server.sidecar.path, "--uid", str(UID))
        call(machines["a"], port, lambda _: None)
        if port != OTHER:
            call(machines["a"], port, functools.partial(send, b"GET /headers HTTP/1.1\r\nhost: b\r\n\r\n"))
        call(machines["c"], port, client)
        with machines["b"].inside():
            text = wait_for(lambda: server.sidecar.condition("clients-rejected"), f"{name} at port {port} is noted")
            notes = [one for one in server.sidecar.get("/v1/status")["conditions"] if one["name"] == "clients-rejected"]
        check(STRANGER in text and str(port) in text and HARMLESS not in str(notes), f"{name} at port {port}: {text}", notes)


def main() -> None:
    need_root("create network namespaces")
    need_tools("ip", "unshare", "nft")
    with tempfile.TemporaryDirectory(prefix="outrigger-") as directory, lan() as machines:
        folder = Path(directory)
        certificates(folder)
        outrigger("ca", "init", "--dir", folder / "other-ca", "--trust-domain", "other.local")
        outrigger("ca", "issue", "c", "--dir", folder / "other-ca", "--node", "c", "--out", folder / "c")
        clients: dict[str, Client] = {
            "HTTP": functools.partial(send, b"GET / HTTP/1.1\r\nhost: b\r\n\r\n"),
            "TCP": functools.partial(send, b"*1\r\n$4\r\nPING\r\n"),
            "TLS without a certificate": functools.partial(tls, ssl.CERT_NONE, None),
            "TLS with a foreign certificate": functools.partial(tls, ssl.CERT_NONE, folder / "c"),
            "TLS that does not trust the mesh": functools.partial(tls, ssl.CERT_REQUIRED, None),
            "TLS for another name": webhook_caller,
        }
        for port in (INBOUND_PORT, APP, OTHER):
            for name, client in clients.items():
                try_client(machines, folder, port, name, client)


if __name__ == "__main__":
    main()
