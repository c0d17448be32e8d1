//! Open requests and connections end when their caller loses access: after a rule change, a revocation, the expiry of a
//! certificate, or the change to `strict`.

use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};

use crate::{
    mtls::{Pair, proving, serving},
    signing::Desk,
    support::{
        App, Client, Connection, Sidecar,
        authority::{Asked, Authority, Credentials, Folder, HOUR},
        http2::Http2,
        ok,
        sidecar::with,
        streams::granted,
        tls::{Dialer, Secure},
        within,
    },
    tcp::{address, echo, line},
};

/// A WebSocket close frame with the code for a policy violation.
const FORBIDDEN: [u8; 4] = [0x88, 2, 0x03, 0xF0];
const HANDSHAKE: &str = "GET /chat HTTP/1.1\r\nhost: api\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\
                         sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\nsec-websocket-version: 13\r\n\r\n";

/// An application with responses that do not end: `/events`, and a WebSocket at `/chat`.
async fn lasting() -> App {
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
                    connection.send([granted(&request, "").as_bytes(), b"\x81\x02hi"].concat()).await;
                    return connection.until_closed().await;
                }
                _ => connection.send(ok("hello")).await,
            }
        }
    })
    .await
}

/// Open requests and connections of a caller.
struct Open {
    events: Client<Secure>,
    events_h2: Http2,
    stream: h2::RecvStream,
    chat: Client<Secure>,
}

impl Open {
    async fn at(sidecar: &Sidecar, dialer: &Dialer) -> Self {
        let mut events = dialer.clone().http1(sidecar.inbound()).await;
        events.send("GET /events HTTP/1.1\r\nhost: api\r\n\r\n").await;
        assert_eq!(events.head().await.expect("a head").start, "HTTP/1.1 200 OK");
        assert_eq!(events.bytes(10).await, b"5\r\nfirst\r\n");
        let events_h2 = dialer.clone().http2(sidecar.inbound()).await;
        let head = http::Request::get("http://api/events").body(()).expect("a request");
        let (answer, mut body) = events_h2.open(head).await;
        body.send_data(bytes::Bytes::new(), true).expect("an open stream");
        let mut stream = within("the response headers arrive", answer).await.expect("a response").into_body();
        assert_eq!(
            within("the first event arrives", stream.data()).await.expect("data").expect("data"),
            "first"
        );
        let mut chat = dialer.clone().http1(sidecar.inbound()).await;
        chat.send(HANDSHAKE).await;
        assert_eq!(chat.head().await.expect("a head").start, "HTTP/1.1 101 Switching Protocols");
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
    let (app, authority) = (lasting().await, Authority::new("mesh"));
    let folder = Folder::of(&authority, "api");
    let mut sidecar = Sidecar::start(serving(&app, &folder, "strict")).await;
    let [batch, web] = ["batch", "web"].map(|name| Dialer::showing(&authority.service(name)));
    let open = Open::at(&sidecar, &batch).await;
    let mut other = Open::at(&sidecar, &web).await;
    sidecar.edit(denying("batch"));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(open.ended().await, FORBIDDEN);
    assert!(other.is_open().await);
    // The connection of the stream stays usable for allowed requests.
    sidecar.edit(denying("nobody"));
    assert_eq!(sidecar.reload().await.0, 200);
    Open::at(&sidecar, &batch).await;
}

#[tokio::test]
async fn a_rule_with_conditions_closes_only_matching_streams() {
    let (app, authority) = (lasting().await, Authority::new("mesh"));
    let folder = Folder::of(&authority, "api");
    let mut sidecar = Sidecar::start(serving(&app, &folder, "strict")).await;
    let mut open = Open::at(&sidecar, &Dialer::showing(&authority.service("batch"))).await;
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
async fn all_streams_of_a_revoked_caller_are_closed_within_ten_seconds() {
    let (app, authority) = (lasting().await, Authority::new("mesh"));
    let folder = Folder::of(&authority, "api");
    folder.revoke(&authority.revoke(&[]));
    let sidecar = Sidecar::start(serving(&app, &folder, "strict")).await;
    let [revoked, good] = [(); 2].map(|()| authority.service("web"));
    let open = Open::at(&sidecar, &Dialer::showing(&revoked)).await;
    let mut other = Open::at(&sidecar, &Dialer::showing(&good)).await;
    folder.revoke(&authority.revoke(&[revoked.serial]));
    open.ended().await;
    assert!(other.is_open().await, "streams with the unrevoked certificate must stay open");
}

#[tokio::test]
async fn a_tcp_connection_closes_when_its_certificate_rule_or_mtls_mode_no_longer_allows_it() {
    let (app, authority) = (echo().await, Authority::new("mesh"));
    let folder = Folder::of(&authority, "api");
    folder.revoke(&authority.revoke(&[]));
    let own = json!({ "service": { "address": app.endpoint(), "protocol": "tcp" } });
    let mut sidecar = Sidecar::start(proving("api", &folder, "permissive", own)).await;
    let [revoked, denied] = ["web", "batch"].map(|name| authority.service(name));
    let mut of_revoked = Dialer::showing(&revoked).bytes(sidecar.inbound()).await;
    let mut of_denied = Dialer::showing(&denied).bytes(sidecar.inbound()).await;
    let mut plain = Client::connect(sidecar.inbound()).await;
    for client in [&mut of_revoked, &mut of_denied] {
        client.send("x").await;
        assert_eq!(client.bytes(1).await, b"x");
    }
    plain.send("x").await;
    assert_eq!(plain.bytes(1).await, b"x");
    folder.revoke(&authority.revoke(&[revoked.serial]));
    of_revoked.closed().await;
    of_denied.send("y").await;
    assert_eq!(of_denied.bytes(1).await, b"y");
    sidecar.edit(with(denying("batch"), json!({ "mtls": { "mode": "strict" } })));
    assert_eq!(sidecar.reload().await.0, 200);
    of_denied.closed().await;
    plain.closed().await;
    assert_eq!(line(&sidecar, "denied").await["direction"], "inbound");
}

#[tokio::test]
async fn a_connection_outlives_its_certificate_if_its_caller_has_another_one() {
    let app = echo().await;
    let listener = json!([{ "name": "db", "address": "127.0.0.1:0", "service": "api" }]);
    let over = json!({
        "routes": [], "services": { "api": { "protocol": "tcp" } }, "listeners": { "tcp": listener },
    });
    let own = json!({ "service": { "protocol": "tcp" } });
    let pair = Pair::start_with(&app, over, own).await;
    let soon = |seconds| {
        let until = SystemTime::now() + Duration::from_secs(seconds);
        pair.authority.issue(&Asked { until, ..Asked::of("web") })
    };
    // The sidecar of `web` has a certificate that expires soon, and gets a new one before that.
    let short = soon(8);
    pair.web_folder.put(&short);
    pair.web.until_metric("outrigger_certificate_renewals_total", &["result=\"ok\""], 1.0).await;
    let mut through = Client::connect(address(&pair.web, "db").await).await;
    through.send("x").await;
    assert_eq!(through.bytes(1).await, b"x");
    // A client at another address has the same certificate, and never gets a new one.
    let mut alone = Dialer::showing(&short).from("127.0.0.2").bytes(pair.api.inbound()).await;
    alone.send("x").await;
    assert_eq!(alone.bytes(1).await, b"x");
    pair.web_folder.put(&soon(3600));
    let began = Instant::now();
    alone.closed().await;
    assert!(began.elapsed() < Duration::from_secs(20));
    through.send("y").await;
    assert_eq!(through.bytes(1).await, b"y");
}

#[tokio::test]
async fn a_connection_outlives_its_root_if_its_caller_has_a_certificate_of_the_next() {
    let (app, old, new) = (echo().await, Authority::new("old"), Authority::new("new"));
    let folder = Folder::new(&new.service("api"), &(old.root() + &new.root()));
    let own = json!({ "service": { "address": app.endpoint(), "protocol": "tcp" } });
    let sidecar = Sidecar::start(proving("api", &folder, "strict", own)).await;
    let web = Dialer::showing(&old.service("web"));
    let mut renewed = web.bytes(sidecar.inbound()).await;
    let mut alone = web.clone().from("127.0.0.2").bytes(sidecar.inbound()).await;
    for client in [&mut renewed, &mut alone] {
        client.send("x").await;
        assert_eq!(client.bytes(1).await, b"x");
    }
    let next = new.issue(&Asked { until: SystemTime::now() + 2 * HOUR, ..Asked::of("web") });
    let mut shown = Dialer::showing(&next).bytes(sidecar.inbound()).await;
    shown.send("x").await;
    assert_eq!(shown.bytes(1).await, b"x");
    folder.write("ca.pem", &new.root());
    alone.closed().await;
    renewed.send("y").await;
    assert_eq!(renewed.bytes(1).await, b"y");
}

#[tokio::test]
async fn a_revocation_at_the_ca_closes_connections_at_sidecars_that_use_it() {
    let (app, desk) = (echo().await, Desk::new());
    let _holder = Sidecar::start(desk.holder()).await;
    desk.write_token("api", &desk.ca(&["token", "create", "api"]));
    let own = json!({
        "service": { "address": app.endpoint(), "protocol": "tcp" },
        "intentions": { "rules": [{ "source": "web", "action": "allow" }] },
    });
    let api = Sidecar::start(with(desk.member("api"), own)).await;
    let folder = desk.path("web");
    let issue = |node: &[&str]| {
        desk.ca(&[&["issue", "web", "--out", &folder.to_string_lossy()], node].concat());
        let read = |name: &str| {
            std::fs::read_to_string(folder.join(name)).expect("the issued file must be readable")
        };
        Credentials { chain: read("tls.crt"), key: read("tls.key"), serial: 0 }
    };
    // The second caller has a new certificate by now, and that one is revoked.
    for (node, renews) in [(&[][..], false), (&["--node", "web-1"][..], true)] {
        let mut web = Dialer::showing(&issue(node)).bytes(api.inbound()).await;
        web.send("x").await;
        assert_eq!(web.bytes(1).await, b"x");
        if renews {
            issue(node);
        }
        desk.ca(&["revoke", "--cert", &folder.join("tls.crt").to_string_lossy()]);
        web.closed().await;
    }
}
