"""Training stages for protocols and bodies, through sidecars with static endpoints."""

import time
from pathlib import Path

import train_websocket
from train_clients import BROWSER, GRPC, SERVICE, Clients, tls_client
from train_processes import Config, Failure, Sidecar, Site, address, get, run

KIB, MIB = 1 << 10, 1 << 20
REFERENCE = Path(__file__).resolve().parents[2] / "config/reference.yaml"


def common(clients: Clients, port: int, count: int) -> None:
    """Calls of services and browsers: most of what a sidecar carries, and about half of the training. Not the request
    `UNTRAINED` of benches/peers/shapes.py, which shows what others cost."""
    tenth = count // 10
    clients.http(port, 2 * tenth, connections=64)
    clients.http(port, 3 * tenth, "/api/payments/{}?dry=no", connections=64, headers=SERVICE, upload=900, size=2048)
    clients.http(port, tenth, "/api/pages/{}?sort=price", connections=64, headers=BROWSER, size=2048)
    clients.http(port, tenth // 2, connections=1, headers=["Accept: */*"])
    clients.http(port, 2 * tenth, connections=4, streams=16)
    clients.http(port, tenth, "/shop.Orders/List", connections=4, streams=16, headers=GRPC, upload=300, size=517)
    clients.http(port, tenth // 2, "/bytes/1500?item={}", connections=1, streams=8, headers=BROWSER, size=1500)


def bodies(clients: Clients, port: int) -> None:
    for streams, connections, count in ((0, 16, 600), (8, 2, 200)):
        shape: Config = {"streams": streams, "connections": connections}
        clients.http(port, 2 * count, f"/bytes/{64 * KIB}", size=64 * KIB, **shape)
        clients.http(port, count // 10, f"/bytes/{MIB}", size=MIB, **shape)
        clients.http(port, count, "/bytes/9000?chunked", size=9000, **shape)
        clients.http(port, 2 * count, "/echo", upload=700, size=700, headers=["Content-Type: application/json"], **shape)
        clients.http(port, count // 10, "/sink", upload=256 * KIB, size=None, **shape)
        clients.http(port, count // 2, "/status/204", size=0, **shape)
    clients.chunked_uploads(port, 700)


def dripping(clients: Clients, port: int) -> None:
    """Responses that arrive piece by piece: gRPC messages, and the tokens of a language model."""
    clients.http(port, 640, "/shop.Feed/40", connections=2, streams=16, headers=GRPC, upload=300, size=40 * 69)
    clients.http(port, 200, "/tokens/60", connections=50, headers=SERVICE, upload=900, size=None)


def byte_streams(clients: Clients, port: int) -> None:
    clients.http(port, 3000, connections=64)
    clients.http(port, 1500, f"/bytes/{64 * KIB}", size=64 * KIB)
    clients.connections(port, 400)


def calling(web: str, **others: Config) -> Config:
    """Returns the sections that route by host to `others`, and everything else to the endpoint `web`."""
    routes = [{"match": {"hosts": [name]}, "service": name} for name in others if others[name].get("protocol") != "tcp"]
    return {"routes": [*routes, {"match": {"path_prefix": "/"}, "service": "web"}],
            "services": {"web": {"endpoints": [web]}, **others}}


def tcp_listener(port: int) -> Config:
    return {"tcp": [{"name": "db", "address": address(port), "service": "db"}]}


def idle_sidecar(site: Site, clients: Clients) -> None:
    app = site.app()
    # Has each key, so that their parsers are placed with the code of every start.
    run([site.outrigger, "check", "--skip-files", str(REFERENCE)])
    sidecar = Sidecar(site, "shop", app, telemetry={"access_log": {"enabled": True}}, **calling(app)).ready()
    clients.sent += 1
    if not get(sidecar.outbound, "/"):
        raise Failure("the request got no 200 response")
    time.sleep(6)  # longer than the periods of its housekeeping


def one_hop(site: Site, clients: Clients) -> None:
    app, tcp = site.app(), site.port()
    sections = calling(app, h2={"endpoints": [app], "protocol": "http2"}, db={"endpoints": [app], "protocol": "tcp"},
                       chat={"endpoints": [train_websocket.serve(site)]})
    sidecar = Sidecar(site, "shop", app, listeners=tcp_listener(tcp), **sections).ready()
    port = sidecar.outbound
    common(clients, port, 45_000)
    bodies(clients, port)
    dripping(clients, port)
    clients.http(sidecar.inbound, 2000)
    clients.http(port, 8000, host="h2", connections=4, streams=16)
    clients.http(port, 2000, host="h2")
    clients.grpc(port, 2000)
    clients.connections(port, 2500)
    byte_streams(clients, tcp)
    train_websocket.chat(port, clients.scaled(2000))


def two_hops(site: Site, clients: Clients) -> None:
    app, tcp = site.app(), site.port()
    web = Sidecar(site, "web", app, is_mtls=True).ready()
    db = Sidecar(site, "db", app, is_mtls=True, service={"protocol": "tcp"}).ready()
    chat = Sidecar(site, "chat", train_websocket.serve(site), is_mtls=True).ready()
    sections = calling(address(web.inbound), db={"endpoints": [address(db.inbound)], "protocol": "tcp"},
                       chat={"endpoints": [address(chat.inbound)]})
    port = Sidecar(site, "shop", app, is_mtls=True, listeners=tcp_listener(tcp), **sections).ready().outbound
    common(clients, port, 28_000)
    bodies(clients, port)
    dripping(clients, port)
    clients.grpc(port, 2000)
    clients.connections(port, 1500)
    clients.connections(web.inbound, 1000, tls_client(site.certificate("job", "job")))
    byte_streams(clients, tcp)
    train_websocket.chat(port, clients.scaled(2000))


def edge(site: Site, clients: Clients) -> None:
    """TLS from browsers, HTTP/1.1 between the sidecars, and two workers in each."""
    app, certificate = site.app(), site.certificate("www", "www")
    web = Sidecar(site, "web", app, is_mtls=True, workers=2).ready()
    tls = {"certificates": [{key: certificate[key] for key in ("cert_file", "key_file")}]}
    port = Sidecar(site, "edge", app, is_mtls=True, workers=2, listeners={"outbound": {"tls": tls, "clients": "trusted"}},
                   routes=[{"service": "web"}],
                   services={"web": {"endpoints": [address(web.inbound)], "protocol": "http1"}}).ready().outbound
    for streams in (0, 4):
        clients.http(port, 1500, scheme="https", streams=streams, headers=BROWSER)
        clients.http(port, 500, f"/bytes/{64 * KIB}", scheme="https", streams=streams, size=64 * KIB)
    clients.connections(port, 100, tls_client(certificate))
