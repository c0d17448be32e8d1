//! Invalid handshakes: plaintext instead of TLS and the reverse, old versions, wrong names and protocols, random bytes,
//! silence, floods. Each must be closed in time and counted, without an effect on others.

use rustls::AlertDescription as Alert;
use serde_json::{Value, json};

use crate::{
    dataplane::mtls::{HANDSHAKES, callee_config, lines, mtls_config},
    dataplane::tcp::echo,
    support::{
        App, Client, SHORT_TIMEOUT, Sidecar,
        authority::{Authority, CertDir},
        eventually, get,
        sidecar::with,
        tls::Dialer,
        within,
    },
};

/// The service `api` with a sidecar, and a valid caller.
struct Service {
    app: App,
    sidecar: Sidecar,
    authority: Authority,
    _folder: CertDir,
    valid_caller: Dialer,
}

impl Service {
    async fn start(overrides: Value) -> Self {
        let authority = Authority::new("mesh");
        let folder = CertDir::for_service(&authority, "api");
        let app = App::with_body("hello").await;
        let sidecar = Sidecar::start(with(callee_config(&app, &folder, "strict"), overrides)).await;
        let valid_caller = Dialer::with_cert(&authority.service("web"));
        Self { app, sidecar, authority, _folder: folder, valid_caller }
    }

    /// Checks that a valid caller still works, and that no other request has reached the application.
    async fn assert_still_serves(&self) {
        let mut client = self.valid_caller.http1(self.sidecar.inbound()).await;
        assert_eq!(client.get("api", "/good").await.text(), "hello");
        let paths: Vec<_> = self.app.requests().iter().map(|request| request.target().to_owned()).collect();
        assert!(paths.iter().all(|path| path == "/good"), "{paths:?}");
    }

    async fn assert_rejected(&self, reason: &str, times: f64) {
        let labels = ["direction=\"inbound\"", &format!("result=\"{reason}\"")];
        self.sidecar.until_metric(HANDSHAKES, &labels, times).await;
        assert_eq!(self.sidecar.metric(HANDSHAKES, &labels).await, times);
        eventually(&format!("a rejection for {reason} is logged"), async || {
            let lines = lines(&self.sidecar, "inbound TLS connection rejected");
            lines.iter().any(|line| line["reason"] == reason).then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn plaintext_to_a_strict_port_gets_400_if_it_is_http_and_is_otherwise_closed() {
    let service = Service::start(json!({})).await;
    let mut client = Client::connect(service.sidecar.inbound()).await;
    let answer = client.get("api", "/bad").await;
    assert_eq!(answer.status, 400);
    assert_eq!(answer.text(), "this port requires mutual TLS; connect through a sidecar\n");
    assert_eq!(answer.field("connection"), Some("close"));
    assert_eq!(answer.field("x-outrigger-flag"), Some("bad_request"));
    client.closed().await;
    service.assert_rejected("plaintext", 1.0).await;

    let mut client = Client::connect(service.sidecar.inbound()).await;
    client.send(b"\0\x01\x02 what is this?").await;
    assert_eq!(client.rest().await, b"");
    service.assert_rejected("plaintext", 2.0).await;
    let refused = ["result=\"refused\""];
    assert_eq!(service.sidecar.metric("outrigger_mtls_plaintext_connections_total", &refused).await, 2.0);
    service.assert_still_serves().await;
}

#[tokio::test]
async fn plaintext_of_http2_to_a_strict_port_is_not_served() {
    let service = Service::start(json!({})).await;
    let mut client = Client::connect(service.sidecar.inbound()).await;
    client.send("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
    assert!(client.rest().await.starts_with(b"HTTP/1.1 400 "));
    service.assert_rejected("plaintext", 1.0).await;
    service.assert_still_serves().await;
}

#[tokio::test]
async fn tls_to_a_plaintext_port_ends_without_a_handshake() {
    let app = App::with_body("hello").await;
    let sidecar = Sidecar::start(json!({ "service": { "address": app.endpoint() } })).await;
    let dialer = Dialer::with_cert(&Authority::new("mesh").service("web"));
    assert!(dialer.with_alpn("h2").connect(sidecar.inbound()).await.is_err());
    assert_eq!(get(sidecar.inbound(), "api", "/").await.text(), "hello");
    assert_eq!(app.requests().len(), 1);
}

#[tokio::test]
async fn tls_1_2_is_refused_unless_it_is_asked_for() {
    let service = Service::start(json!({})).await;
    let tls12 = Dialer::tls12(&service.authority.service("web"));
    let alert = tls12.clone().with_alpn("http/1.1").expect_alert(service.sidecar.inbound()).await;
    assert_eq!(alert, Alert::ProtocolVersion);
    service.assert_rejected("protocol", 1.0).await;
    service.assert_still_serves().await;

    let service = Service::start(json!({ "mtls": { "min_version": "1.2" } })).await;
    let tls12 = Dialer::tls12(&service.authority.service("web"));
    assert_eq!(tls12.http1(service.sidecar.inbound()).await.get("api", "/good").await.text(), "hello");
    // A certificate that is rejected with TLS 1.3 is also rejected with TLS 1.2.
    let foreign = Dialer::tls12(&Authority::new("another").service("web"));
    assert_eq!(foreign.expect_alert(service.sidecar.inbound()).await, Alert::UnknownCA);
    service.assert_rejected("unknown_issuer", 1.0).await;
    service.assert_still_serves().await;
}

#[tokio::test]
async fn a_client_with_the_sni_of_another_service_is_refused() {
    let service = Service::start(json!({})).await;
    let wrong_sni = service.valid_caller.clone().with_sni("billing.mesh.local");
    assert_eq!(wrong_sni.expect_alert(service.sidecar.inbound()).await, Alert::AccessDenied);
    service.assert_rejected("server_name", 1.0).await;
    for name in ["api", "api.mesh.local", "API.mesh.local"] {
        let mut client = service.valid_caller.clone().with_sni(name).http1(service.sidecar.inbound()).await;
        assert_eq!(client.get("api", "/good").await.text(), "hello", "{name}");
    }
    service.assert_still_serves().await;
}

#[tokio::test]
async fn without_a_protocol_in_common_there_is_no_connection() {
    let service = Service::start(json!({})).await;
    let wrong_alpn = service.valid_caller.clone().with_alpn("smtp");
    assert_eq!(wrong_alpn.expect_alert(service.sidecar.inbound()).await, Alert::NoApplicationProtocol);
    service.assert_rejected("alpn", 1.0).await;
    // Without ALPN, the protocol is HTTP/1.1.
    let stream = service.valid_caller.connect(service.sidecar.inbound()).await.expect("a handshake");
    assert_eq!(Client::from_stream(stream).get("api", "/good").await.text(), "hello");
    service.assert_still_serves().await;
}

#[tokio::test]
async fn a_client_with_the_tcp_alpn_cannot_bypass_the_http_checks() {
    let service = Service::start(json!({})).await;
    let mut client = service.valid_caller.bytes(service.sidecar.inbound()).await;
    client.send("GET /bad HTTP/1.1\r\nhost: api\r\n\r\n").await;
    assert_eq!(client.rest().await, b"");
    service.assert_rejected("alpn", 1.0).await;
    assert_eq!(service.app.accepted(), 0);
    service.assert_still_serves().await;
}

#[tokio::test]
async fn a_tcp_application_gets_the_raw_bytes_regardless_of_alpn() {
    let app = echo().await;
    let authority = Authority::new("mesh");
    let folder = CertDir::for_service(&authority, "api");
    let tcp = json!({ "service": { "address": app.endpoint(), "protocol": "tcp" } });
    let sidecar = Sidecar::start(mtls_config("api", &folder, "strict", tcp)).await;
    let dialer = Dialer::with_cert(&authority.service("web"));
    for protocol in ["http/1.1", "h2", "outrigger/bytes"] {
        let stream = dialer.clone().with_alpn(protocol).connect(sidecar.inbound()).await;
        let mut client = Client::from_stream(stream.expect("a handshake"));
        client.send("\0hello").await;
        assert_eq!(client.bytes(6).await, b"\0hello", "{protocol}");
    }
}

#[tokio::test]
async fn a_handshake_that_stalls_is_closed_in_time() {
    let limits = json!({
        "mtls": { "handshake_timeout": "4s" },
        "listeners": { "header_timeout": SHORT_TIMEOUT },
    });
    let service = Service::start(limits).await;
    let mut silent = Client::connect(service.sidecar.inbound()).await;
    let mut stalled = Client::connect(service.sidecar.inbound()).await;
    // The start of a TLS record that is never completed.
    stalled.send(b"\x16\x03\x01\x02\x00\x01").await;
    stalled.closed().await;
    silent.closed().await;
    service.assert_rejected("timeout", 2.0).await;
    service.assert_still_serves().await;
}

#[tokio::test]
async fn all_workers_share_the_limit_on_handshakes() {
    let limits = json!({ "workers": 8, "mtls": { "handshake_timeout": "60s", "max_handshakes": 1 } });
    let service = Service::start(limits).await;
    let mut stalled = Vec::new();
    for _ in 0..2 {
        let mut client = Client::connect(service.sidecar.inbound()).await;
        client.send(b"\x16\x03\x01\x02\x00\x01").await;
        stalled.push(client);
        // Two that arrive at once would both see a free slot, and get the long timeout.
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    }
    service.sidecar.until_metric(HANDSHAKES, &["direction=\"inbound\"", "result=\"overflow\""], 1.0).await;
}

#[tokio::test]
async fn a_flood_of_stalled_handshakes_is_bounded_and_passes() {
    let limits = json!({ "mtls": { "handshake_timeout": SHORT_TIMEOUT, "max_handshakes": 4 } });
    let service = Service::start(limits).await;
    let mut open = service.valid_caller.http1(service.sidecar.inbound()).await;
    assert_eq!(open.get("api", "/good").await.text(), "hello");
    let mut flood = Vec::new();
    for _ in 0..40 {
        let mut client = Client::connect(service.sidecar.inbound()).await;
        client.send(b"\x16\x03\x01\x02\x00\x01").await;
        flood.push(client);
    }
    // Existing connections are not affected.
    assert_eq!(open.get("api", "/good").await.text(), "hello");
    for client in &mut flood {
        client.closed().await;
    }
    let count = async |result: &str| {
        let labels = ["direction=\"inbound\"", &format!("result=\"{result}\"")];
        service.sidecar.metric(HANDSHAKES, &labels).await
    };
    eventually("all 40 handshakes are counted as timeout or overflow", async || {
        let (timeouts, overflows) = (count("timeout").await, count("overflow").await);
        (timeouts >= 4.0 && overflows >= 1.0 && timeouts + overflows == 40.0).then_some(())
    })
    .await;
    // One line per reason and second, not one per connection.
    assert!(lines(&service.sidecar, "inbound TLS connection rejected").len() < 10);
    service.assert_still_serves().await;
}

#[tokio::test]
async fn garbage_that_begins_like_tls_is_refused() {
    let service = Service::start(json!({})).await;
    let handshake = |length: u16, rest: &[u8]| {
        let [high, low] = length.to_be_bytes();
        [&[0x16, 3, 1, high, low], rest].concat()
    };
    // A handshake message of 16 MiB in many records, until one side closes the connection.
    let mut oversized = handshake(0x4000, &[&[1, 0xff, 0xff, 0xff][..], &[0; 0x3ffc]].concat());
    for _ in 0..8 {
        oversized.extend(handshake(0x4000, &[0; 0x4000]));
    }
    let cases = [
        ("a record that is longer than any", handshake(0xffff, &[1; 0x8000])),
        ("no ClientHello", handshake(4, &[2, 0, 0, 0])),
        ("a ClientHello of noise", handshake(0x40, &[&[1, 0, 0, 0x3c][..], &[0xaa; 0x3c]].concat())),
        ("an empty record", handshake(0, &[])),
        ("text", [&b"\x16"[..], &[b'x'; 4096]].concat()),
        ("a hello of 16 MiB", oversized),
    ];
    let mut times = 0.0;
    for (what, bytes) in cases {
        let mut client = Client::connect(service.sidecar.inbound()).await;
        client.send(&bytes).await;
        client.half_close().await;
        let rest = client.rest().await;
        // No data, or an alert.
        assert!(rest.is_empty() || rest[0] == 0x15, "{what}: {rest:?}");
        times += 1.0;
        eventually(what, async || {
            let count = async |result: &str| {
                let labels = ["direction=\"inbound\"", &format!("result=\"{result}\"")];
                service.sidecar.metric(HANDSHAKES, &labels).await
            };
            (count("protocol").await + count("closed").await == times).then_some(())
        })
        .await;
    }
    service.assert_still_serves().await;
}

#[tokio::test]
async fn a_client_that_goes_away_within_the_handshake_is_counted() {
    let service = Service::start(json!({})).await;
    let mut half = Client::connect(service.sidecar.inbound()).await;
    half.send(b"\x16\x03\x01\x02\x00\x01").await;
    half.half_close().await;
    half.closed().await;
    service.assert_rejected("closed", 1.0).await;
    let mut gone = Client::connect(service.sidecar.inbound()).await;
    gone.send(b"\x16\x03\x01\x02\x00\x01").await;
    gone.reset();
    service.assert_rejected("closed", 2.0).await;
    let unused = within("connect", tokio::net::TcpStream::connect(service.sidecar.inbound())).await;
    drop(unused);
    service.assert_rejected("closed", 3.0).await;
    service.assert_still_serves().await;
}
