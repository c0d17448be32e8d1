//! Open requests and connections end when their caller loses access: after a rule change, a revocation, the expiry of a
//! certificate, or the change to `strict`.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::{
    dataplane::mtls::{HANDSHAKES, Pair, callee_config, caller_config, dual_protocol_app, mtls_config},
    dataplane::tcp::{address, echo, tcp_log_entry},
    mesh::ca_server::TestCa,
    support::{
        App, Client, Connection, Sidecar,
        authority::{Authority, CertDir, CertSpec, Credentials, HOUR},
        eventually, get,
        http2::Http2,
        ok,
        sidecar::with,
        streams::upgrade_response,
        tls::{ClientTlsStream, Dialer, TlsTerminator},
        within,
    },
};

/// A WebSocket close frame with the code for a policy violation.
const FORBIDDEN: [u8; 4] = [0x88, 2, 0x03, 0xF0];
const HANDSHAKE: &str = "GET /chat HTTP/1.1\r\nhost: api\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\
                         sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\nsec-websocket-version: 13\r\n\r\n";

/// An application with responses that do not end: `/events`, and a WebSocket at `/chat`.
async fn streaming_app() -> App {
    App::script(|mut connection: Connection| async move {
        while let Some(request) = connection.head().await {
            match request.target() {
                "/events" => {
                    connection
                        .send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nfirst\r\n")
                        .await;
                    return connection.until_closed().await;
                }
                "/chat" => {
                    connection
                        .send([upgrade_response(&request, "").as_bytes(), b"\x81\x02hi"].concat())
                        .await;
                    return connection.until_closed().await;
                }
                _ => connection.send(ok("hello")).await,
            }
        }
    })
    .await
}

/// Open requests and connections of a caller.
struct OpenStreams {
    events: Client<ClientTlsStream>,
    events_h2: Http2,
    stream: h2::RecvStream,
    chat: Client<ClientTlsStream>,
}

impl OpenStreams {
    async fn start(sidecar: &Sidecar, dialer: &Dialer) -> Self {
        let mut events = dialer.clone().http1(sidecar.inbound()).await;
        events.send("GET /events HTTP/1.1\r\nhost: api\r\n\r\n").await;
        assert_eq!(events.head().await.expect("a head").start_line, "HTTP/1.1 200 OK");
        assert_eq!(events.bytes(10).await, b"5\r\nfirst\r\n");
        let events_h2 = dialer.clone().http2(sidecar.inbound()).await;
        let head = http::Request::get("http://api/events").body(()).expect("a request");
        let (response, mut body) = events_h2.open(head).await;
        body.send_data(bytes::Bytes::new(), true).expect("an open stream");
        let mut stream =
            within("the response headers arrive", response).await.expect("a response").into_body();
        assert_eq!(
            within("the first event arrives", stream.data()).await.expect("data").expect("data"),
            "first"
        );
        let mut chat = dialer.clone().http1(sidecar.inbound()).await;
        chat.send(HANDSHAKE).await;
        assert_eq!(chat.head().await.expect("a head").start_line, "HTTP/1.1 101 Switching Protocols");
        assert_eq!(chat.bytes(4).await, b"\x81\x02hi");
        Self { events, events_h2, stream, chat }
    }

    /// Waits until all of them have ended; returns the last frame on the WebSocket.
    async fn ended(mut self) -> Vec<u8> {
        assert_eq!(
            self.events.rest().await,
            b"",
            "the stream must close without more events or a last chunk"
        );
        assert!(within("the HTTP/2 stream ends", self.stream.data()).await.is_none_or(|data| data.is_err()));
        drop(self.events_h2);
        self.chat.rest().await
    }

    async fn is_open(&mut self) -> bool {
        let pause = Duration::from_millis(50);
        tokio::time::timeout(pause, self.events.bytes(1)).await.is_err()
            && tokio::time::timeout(pause, self.stream.data()).await.is_err()
            && tokio::time::timeout(pause, self.chat.bytes(1)).await.is_err()
    }
}

fn denying(source: &str) -> Value {
    let rules = json!([{ "source": source, "action": "deny" }, { "source": "*", "action": "allow" }]);
    json!({ "intentions": { "rules": rules } })
}

#[tokio::test]
async fn a_new_rule_closes_only_the_open_streams_that_it_denies() {
    let (app, authority) = (streaming_app().await, Authority::new("mesh"));
    let folder = CertDir::for_service(&authority, "api");
    let mut sidecar = Sidecar::start(callee_config(&app, &folder, "strict")).await;
    let [batch, web] = ["batch", "web"].map(|name| Dialer::with_cert(&authority.service(name)));
    let open = OpenStreams::start(&sidecar, &batch).await;
    let mut other = OpenStreams::start(&sidecar, &web).await;
    sidecar.edit(denying("batch"));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(open.ended().await, FORBIDDEN);
    assert!(other.is_open().await);
    // The connection of the stream stays usable for allowed requests.
    sidecar.edit(denying("nobody"));
    assert_eq!(sidecar.reload().await.0, 200);
    OpenStreams::start(&sidecar, &batch).await;
}

#[tokio::test]
#[ignore = "full level: the gate has another rule that closes streams"]
async fn a_rule_with_conditions_closes_only_matching_streams() {
    let (app, authority) = (streaming_app().await, Authority::new("mesh"));
    let folder = CertDir::for_service(&authority, "api");
    let mut sidecar = Sidecar::start(callee_config(&app, &folder, "strict")).await;
    let mut open = OpenStreams::start(&sidecar, &Dialer::with_cert(&authority.service("batch"))).await;
    let permission =
        json!({ "path_prefix": "/chat", "headers": [{ "name": "upgrade", "exact": "websocket" }] });
    let rules = json!([
        { "source": "batch", "action": "deny", "permissions": [permission] },
        { "source": "*", "action": "allow" },
    ]);
    sidecar.edit(json!({ "intentions": { "rules": rules } }));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(open.chat.rest().await, FORBIDDEN);
    let pause = Duration::from_millis(50);
    assert!(
        tokio::time::timeout(pause, open.events.bytes(1)).await.is_err(),
        "the /events stream must stay open"
    );
}

#[tokio::test]
#[ignore = "full level: the gate has another rule that closes streams"]
async fn a_rule_on_a_header_closes_the_streams_that_were_opened_with_it() {
    let app = streaming_app().await;
    let by_key = |action: &str, key: &str| {
        let permission = json!({ "headers": [{ "name": "x-api-key", "exact": key }] });
        json!({ "source": "anonymous", "action": action, "permissions": [permission] })
    };
    let rules = |rules: Value| json!({ "intentions": { "rules": rules } });
    let all = json!({ "source": "anonymous", "action": "allow" });
    let run = async |before: Value, after: Value| {
        let mut sidecar =
            Sidecar::start(with(json!({ "service": { "address": app.endpoint() } }), before)).await;
        let mut streams = Vec::new();
        for key in ["old", "new"] {
            let mut events = Client::connect(sidecar.inbound()).await;
            events.send(format!("GET /events HTTP/1.1\r\nhost: api\r\nx-api-key: {key}\r\n\r\n")).await;
            assert_eq!(events.head().await.expect("a head").start_line, "HTTP/1.1 200 OK");
            assert_eq!(events.bytes(10).await, b"5\r\nfirst\r\n");
            streams.push(events);
        }
        sidecar.edit(after);
        assert_eq!(sidecar.reload().await.0, 200);
        assert_eq!(streams[0].rest().await, b"");
        let other = tokio::time::timeout(Duration::from_millis(50), streams[1].bytes(1)).await;
        assert!(other.is_err(), "the stream with the other key must stay open");
    };
    tokio::join!(
        run(json!({}), rules(json!([by_key("deny", "old"), all]))),
        run(
            rules(json!([by_key("allow", "old"), by_key("allow", "new")])),
            rules(json!([by_key("allow", "new")]))
        ),
    );
}

#[tokio::test]
async fn a_sidecar_whose_certificate_expires_closes_its_connections_and_gets_no_more_requests() {
    let (app, authority) = (streaming_app().await, Authority::new("mesh"));
    let not_after = SystemTime::now() + Duration::from_secs(6);
    let expiring = authority.issue(&CertSpec { not_after, ..CertSpec::for_service("api") });
    let (api_folder, web_folder) =
        (CertDir::new(&expiring, &authority.root()), CertDir::for_service(&authority, "web"));
    let api = Sidecar::start(callee_config(&app, &api_folder, "strict")).await;
    let web = Sidecar::start(caller_config(&web_folder, &[api.inbound().to_string()])).await;
    assert_eq!(get(web.outbound(), "api", "/").await.status, 200);
    OpenStreams::start(&api, &Dialer::with_cert(&authority.service("batch"))).await.ended().await;
    assert!(SystemTime::now() > not_after);
    assert_eq!(get(web.outbound(), "api", "/").await.status, 502);
}

#[tokio::test]
async fn a_caller_stops_using_a_connection_when_the_certificate_of_its_endpoint_expires() {
    let (app, authority) = (dual_protocol_app().await, Authority::new("mesh"));
    let not_after = SystemTime::now() + Duration::from_secs(5);
    let expiring = authority.issue(&CertSpec { not_after, ..CertSpec::for_service("api") });
    let endpoint = TlsTerminator::start(app.address, &expiring, &["h2", "http/1.1"]).await;
    let folder = CertDir::for_service(&authority, "web");
    let call_until_refused = async |protocol: &str| {
        let protocol = json!({ "services": { "api": { "protocol": protocol } } });
        let web = Sidecar::start(with(caller_config(&folder, &[endpoint.endpoint()]), protocol)).await;
        assert_eq!(get(web.outbound(), "api", "/").await.status, 200);
        let is_refused = async || (get(web.outbound(), "api", "/").await.status == 502).then_some(());
        eventually("the endpoint is refused", is_refused).await;
        assert!(web.metric(HANDSHAKES, &["result=\"expired\""]).await >= 1.0);
    };
    tokio::join!(call_until_refused("http1"), call_until_refused("http2"));
}

#[tokio::test]
async fn a_sidecar_whose_certificate_is_revoked_closes_its_connections() {
    let (app, authority) = (streaming_app().await, Authority::new("mesh"));
    let own = authority.service("api");
    let folder = CertDir::new(&own, &authority.root());
    folder.revoke(&authority.revoke(&[]));
    let sidecar = Sidecar::start(callee_config(&app, &folder, "strict")).await;
    let open = OpenStreams::start(&sidecar, &Dialer::with_cert(&authority.service("web"))).await;
    folder.revoke(&authority.revoke(&[own.serial]));
    open.ended().await;
}

#[tokio::test]
async fn all_streams_of_a_revoked_caller_are_closed_within_ten_seconds() {
    let (app, authority) = (streaming_app().await, Authority::new("mesh"));
    let folder = CertDir::for_service(&authority, "api");
    folder.revoke(&authority.revoke(&[]));
    let sidecar = Sidecar::start(callee_config(&app, &folder, "strict")).await;
    let [revoked, good] = [(); 2].map(|()| authority.service("web"));
    let open = OpenStreams::start(&sidecar, &Dialer::with_cert(&revoked)).await;
    let mut other = OpenStreams::start(&sidecar, &Dialer::with_cert(&good)).await;
    folder.revoke(&authority.revoke(&[revoked.serial]));
    open.ended().await;
    assert!(other.is_open().await, "streams with the unrevoked certificate must stay open");
}

#[tokio::test]
async fn a_tcp_connection_closes_when_its_certificate_rule_or_mtls_mode_no_longer_allows_it() {
    let (app, authority) = (echo().await, Authority::new("mesh"));
    let folder = CertDir::for_service(&authority, "api");
    folder.revoke(&authority.revoke(&[]));
    let config = json!({ "service": { "address": app.endpoint(), "protocol": "tcp" } });
    let mut sidecar = Sidecar::start(mtls_config("api", &folder, "permissive", config)).await;
    let [revoked, denied] = ["web", "batch"].map(|name| authority.service(name));
    let mut revoked_client = Dialer::with_cert(&revoked).bytes(sidecar.inbound()).await;
    let mut denied_client = Dialer::with_cert(&denied).bytes(sidecar.inbound()).await;
    let mut plain = Client::connect(sidecar.inbound()).await;
    for client in [&mut revoked_client, &mut denied_client] {
        client.send("x").await;
        assert_eq!(client.bytes(1).await, b"x");
    }
    plain.send("x").await;
    assert_eq!(plain.bytes(1).await, b"x");
    folder.revoke(&authority.revoke(&[revoked.serial]));
    revoked_client.closed().await;
    denied_client.send("y").await;
    assert_eq!(denied_client.bytes(1).await, b"y");
    sidecar.edit(with(denying("batch"), json!({ "mtls": { "mode": "strict" } })));
    assert_eq!(sidecar.reload().await.0, 200);
    denied_client.closed().await;
    plain.closed().await;
    assert_eq!(tcp_log_entry(&sidecar, "denied").await["direction"], "inbound");
}

#[tokio::test]
#[ignore = "full level: waits for a certificate to expire"]
async fn a_connection_outlives_its_certificate_if_its_caller_has_another_one() {
    let app = echo().await;
    let listener = json!([{ "name": "db", "address": "127.0.0.1:0", "service": "api" }]);
    let overrides = json!({
        "routes": [], "services": { "api": { "protocol": "tcp" } }, "listeners": { "tcp": listener },
    });
    let config = json!({ "service": { "protocol": "tcp" } });
    let pair = Pair::start_with(&app, overrides, config).await;
    let expiring_in = |seconds| {
        let until = SystemTime::now() + Duration::from_secs(seconds);
        pair.authority.issue(&CertSpec { not_after: until, ..CertSpec::for_service("web") })
    };
    // The sidecar of `web` has a certificate that expires soon, and gets a new one before that.
    let short = expiring_in(8);
    pair.web_folder.put(&short);
    pair.web.until_metric("outrigger_certificate_renewals_total", &["result=\"ok\""], 1.0).await;
    let mut via_sidecar = Client::connect(address(&pair.web, "db").await).await;
    via_sidecar.send("x").await;
    assert_eq!(via_sidecar.bytes(1).await, b"x");
    // A client at another address has the same certificate, and never gets a new one.
    let mut unrenewed = Dialer::with_cert(&short).with_source("127.0.0.2").bytes(pair.api.inbound()).await;
    unrenewed.send("x").await;
    assert_eq!(unrenewed.bytes(1).await, b"x");
    pair.web_folder.put(&expiring_in(3600));
    // Only the end of its certificate can close it: the idle timeout is an hour.
    unrenewed.closed().await;
    via_sidecar.send("y").await;
    assert_eq!(via_sidecar.bytes(1).await, b"y");
}

#[tokio::test]
async fn a_connection_outlives_its_root_if_its_caller_has_a_certificate_of_the_next() {
    let (app, old, new) = (echo().await, Authority::new("old"), Authority::new("new"));
    let folder = CertDir::new(&new.service("api"), &(old.root() + &new.root()));
    let config = json!({ "service": { "address": app.endpoint(), "protocol": "tcp" } });
    let sidecar = Sidecar::start(mtls_config("api", &folder, "strict", config)).await;
    let web = Dialer::with_cert(&old.service("web"));
    let mut renewed = web.bytes(sidecar.inbound()).await;
    let mut unrenewed = web.clone().with_source("127.0.0.2").bytes(sidecar.inbound()).await;
    for client in [&mut renewed, &mut unrenewed] {
        client.send("x").await;
        assert_eq!(client.bytes(1).await, b"x");
    }
    let next =
        new.issue(&CertSpec { not_after: SystemTime::now() + 2 * HOUR, ..CertSpec::for_service("web") });
    let mut new_client = Dialer::with_cert(&next).bytes(sidecar.inbound()).await;
    new_client.send("x").await;
    assert_eq!(new_client.bytes(1).await, b"x");
    folder.write("ca.pem", &new.root());
    unrenewed.closed().await;
    renewed.send("y").await;
    assert_eq!(renewed.bytes(1).await, b"y");
}

#[tokio::test]
#[ignore = "full level: takes more than ten seconds"]
async fn a_revocation_at_the_ca_closes_connections_at_sidecars_that_use_it() {
    let (app, ca) = (echo().await, TestCa::new());
    let _server = Sidecar::start(ca.server_config()).await;
    ca.write_token("api", &ca.cli(&["token", "create", "api"]));
    let config = json!({
        "service": { "address": app.endpoint(), "protocol": "tcp" },
        "intentions": { "rules": [{ "source": "web", "action": "allow" }] },
    });
    let api = Sidecar::start(with(ca.client_config("api"), config)).await;
    let folder = ca.path("web");
    let issue = |node: &[&str]| {
        ca.cli(&[&["issue", "web", "--out", &folder.to_string_lossy()], node].concat());
        let read = |name: &str| {
            std::fs::read_to_string(folder.join(name)).expect("the issued file must be readable")
        };
        Credentials { chain: read("tls.crt"), key: read("tls.key"), serial: 0 }
    };
    // The second caller has a new certificate by now, and that one is revoked.
    for (node, renews) in [(&[][..], false), (&["--node", "web-1"][..], true)] {
        let mut web = Dialer::with_cert(&issue(node)).bytes(api.inbound()).await;
        web.send("x").await;
        assert_eq!(web.bytes(1).await, b"x");
        if renews {
            issue(node);
        }
        ca.cli(&["revoke", "--cert", &folder.join("tls.crt").to_string_lossy()]);
        web.closed().await;
    }
}
