//! Transparent listeners without a firewall: direct connections work as usual, over both IP versions.
//! tests/scripts/transparent.py tests redirected connections in network namespaces.

use std::net::{Ipv6Addr, SocketAddr, TcpListener};

use std::{net::IpAddr, time::Duration};

use outrigger::{
    net::{proxy_protocol::Addresses, routable_address},
    proxy::sidecar_tunnel::{ForwardRequest, ForwardResponse, ForwardResult},
    snapshot::AcceptedPorts,
};
use serde_json::{Value, json};

use crate::{
    mtls::proving,
    support::{
        App, Client, Sidecar,
        authority::{Authority, Folder},
        get, ok,
        sidecar::with,
        tls::{Dialer, Secure},
    },
    tcp::echo,
};

async fn sidecar(app: &App) -> Sidecar {
    Sidecar::start(json!({
        "listeners": { "transparent": true },
        "routes": [{ "match": { "hosts": ["api"] }, "service": "api" }],
        "services": { "api": { "endpoints": [app.endpoint()] } },
    }))
    .await
}

#[tokio::test]
async fn a_direct_request_to_a_transparent_listener_is_routed_without_passthrough() {
    let app = App::saying("api").await;
    let sidecar = sidecar(&app).await;
    assert_eq!(get(sidecar.outbound(), "api", "/").await.text(), "api");
    let answer = get(sidecar.outbound(), "elsewhere", "/").await;
    assert_eq!((answer.status, answer.flag()), (404, "no_route"));
}

#[tokio::test]
async fn a_transparent_listener_on_loopback_listens_in_both_families() {
    if TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_err() {
        return; // This machine has no IPv6.
    }
    let app = App::saying("api").await;
    let sidecar = sidecar(&app).await;
    let twin = SocketAddr::from((Ipv6Addr::LOCALHOST, sidecar.outbound().port()));
    assert_eq!(get(twin, "api", "/").await.text(), "api");
}

#[tokio::test]
async fn non_http_traffic_that_was_not_redirected_is_not_forwarded() {
    let app = App::saying("api").await;
    let sidecar = sidecar(&app).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send(b"\x16\x03\x01\x00\x05hello\r\n\r\n").await;
    let answer = client.try_response().await;
    assert_eq!(answer.map(|answer| answer.status), Some(400));
    assert_eq!(get(sidecar.outbound(), "api", "/").await.text(), "api");
}

/// ALPN protocol of connections that start with their original destination.
const ONWARD: &str = "outrigger/onward";

/// A sidecar with `mtls.mode: strict` in front of `app`, and an allowed caller.
async fn strict(app: &App, over: Value) -> (Sidecar, Dialer) {
    let authority = Authority::new("mesh");
    let folder = Folder::of(&authority, "api");
    let own = json!({ "service": { "address": app.endpoint() }, "listeners": { "transparent": true } });
    let sidecar = Sidecar::start(proving("api", &folder, "strict", with(own, over))).await;
    (sidecar, Dialer::showing(&authority.service("web")).speaking(ONWARD))
}

/// Opens a connection with the original destination `destination`.
async fn go(
    dialer: &Dialer,
    sidecar: &Sidecar,
    destination: SocketAddr,
    is_http: bool,
) -> (ForwardResponse, Client<Secure>) {
    let addresses = Addresses { source: "10.0.0.9:40000".parse().unwrap(), destination };
    let mut client = Client::over(dialer.connect(sidecar.inbound()).await.expect("a handshake"));
    client.send(ForwardRequest::Connect { addresses, is_http }.encode()).await;
    let answer = client.bytes(4).await;
    (ForwardResponse::decode(answer.try_into().unwrap()), client)
}

/// Returns an external address of this machine, if it has one.
fn own() -> Option<IpAddr> {
    routable_address(SocketAddr::from(([0, 0, 0, 0], 0)))
}

#[tokio::test]
async fn a_connection_with_a_destination_header_reaches_the_application() {
    let Some(own) = own() else { return };
    let (requests, bytes) = (App::answering(|_| ok("hello")).await, echo().await);
    let (sidecar, dialer) = strict(&requests, json!({})).await;
    let (answer, mut client) =
        go(&dialer, &sidecar, SocketAddr::new(own, requests.address.port()), true).await;
    let application = Some(requests.address.port());
    assert_eq!(
        answer,
        ForwardResponse {
            result: ForwardResult::Accepted,
            accepted_ports: AcceptedPorts::Ports { application, other_ports: true }
        }
    );
    client.send("GET /onward HTTP/1.1\r\nhost: api\r\n\r\n").await;
    assert_eq!(client.response().await.text(), "hello");
    assert_eq!(sidecar.logged("/onward").await["source"], "web");

    let (sidecar, dialer) = strict(&bytes, json!({})).await;
    let (answer, mut client) = go(&dialer, &sidecar, SocketAddr::new(own, bytes.address.port()), false).await;
    assert_eq!(answer.result, ForwardResult::Accepted);
    client.send(b"\x16\x03bytes").await;
    assert_eq!(client.bytes(7).await, b"\x16\x03bytes");
}

#[tokio::test]
async fn a_destination_header_gives_no_access_to_ports_closed_to_remote_clients() {
    let app = echo().await;
    let (sidecar, dialer) = strict(&app, json!({})).await;
    // This application only listens on loopback, which other machines must not reach.
    let (answer, _) = go(&dialer, &sidecar, app.address, false).await;
    assert_eq!(answer.result, ForwardResult::Bypass);
    let Some(own) = own() else { return };
    let rules = json!({ "intentions": { "rules": [{ "source": "shop", "action": "allow" }] } });
    let (sidecar, dialer) = strict(&app, rules).await;
    for port in [app.address.port(), 9] {
        let (answer, _) = go(&dialer, &sidecar, SocketAddr::new(own, port), false).await;
        assert_eq!(answer.result, ForwardResult::Denied);
    }
}

#[tokio::test]
async fn a_connection_without_a_valid_destination_header_is_closed() {
    let app = echo().await;
    let (sidecar, dialer) = strict(&app, json!({ "listeners": { "header_timeout": "300ms" } })).await;
    for said in
        [&b"GET / HTTP/1.1\r\nhost: api\r\n\r\n"[..], b"\r\n\r\n\0\r\nQUIT\n\x21\x11\xff\xff", b"\r\n"]
    {
        let mut client = Client::over(dialer.connect(sidecar.inbound()).await.expect("a handshake"));
        client.send(said).await;
        client.closed().await;
    }
}

#[tokio::test]
async fn a_client_that_speaks_late_is_served_as_http() {
    let app = App::answering(|_| ok("hello")).await;
    let sidecar = sidecar_before(&app).await;
    let mut client = Client::connect(sidecar.inbound()).await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    client.send("GET /late HTTP/1.1\r\nhost: web\r\n\r\n").await;
    assert_eq!(client.response().await.text(), "hello");
}

/// A sidecar that detects the protocol of clients.
async fn sidecar_before(app: &App) -> Sidecar {
    let listeners = json!({ "inbound": { "detect": true }, "detect_timeout": "50ms" });
    Sidecar::start(json!({ "service": { "address": app.endpoint() }, "listeners": listeners })).await
}
