//! HTTP that a member sends as bytes: to another port than the application's, to a forward proxy, or to `protocol: tcp`. The
//! tests take the part of the caller's sidecar.

use std::net::{IpAddr, SocketAddr};

use bytes::Bytes;
use outrigger::{
    net::proxy_protocol::Addresses,
    proxy::sidecar_tunnel::{ForwardRequest, ForwardResponse, ForwardResult},
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{
    mtls::{Pair, dual_protocol_app, mtls_config},
    tcp::{echo, tcp_log_entry},
};
use crate::support::{
    App, Client, Sidecar,
    app::{Request, responder},
    authority::{Authority, CertDir, identity},
    eventually, frames, get,
    http2::{self, Http2},
    ok,
    own_network::own_network,
    send,
    sidecar::with,
    tls::{ClientTlsStream, Dialer},
};

const SOURCE: &str = "x-outrigger-source";
const CERTIFICATE: &str = "x-forwarded-client-cert";
const FORGED: &str = "x-outrigger-source: billing\r\nX.Outrigger.Source: billing\r\nX~Forwarded~Client~Cert: billing\r\n\
                      x-forwarded-client-cert: URI=spiffe://mesh.local/service/billing\r\n";

/// The sidecar of `api`, on a machine whose connections are redirected.
pub(super) struct Callee {
    pub(super) sidecar: Sidecar,
    ip: IpAddr,
    authority: Authority,
    _folder: CertDir,
}

impl Callee {
    pub(super) async fn start(ip: IpAddr, app: &App, overrides: Value) -> Self {
        let authority = Authority::new("mesh");
        let folder = CertDir::for_service(&authority, "api");
        let config =
            json!({ "service": { "address": app.endpoint() }, "listeners": { "transparent": true } });
        let sidecar = Sidecar::start(mtls_config("api", &folder, "strict", with(config, overrides))).await;
        Self { sidecar, ip, authority, _folder: folder }
    }

    /// Opens a byte stream from `caller` to the port of `server`.
    pub(super) async fn open(&self, caller: &str, server: &App) -> Result<ClientTlsStream, ForwardResult> {
        let dialer = Dialer::with_cert(&self.authority.service(caller)).with_alpn("outrigger/onward");
        let mut stream = dialer.connect(self.sidecar.inbound()).await.unwrap();
        let destination = SocketAddr::new(self.ip, server.address.port());
        let addresses = Addresses { source: SocketAddr::new(self.ip, 40_000), destination };
        stream.write_all(&ForwardRequest::Connect { addresses, is_http: false }.encode()).await.unwrap();
        let mut response = [0; 4];
        stream.read_exact(&mut response).await.unwrap();
        match ForwardResponse::decode(response).result {
            ForwardResult::Accepted => Ok(stream),
            refusal => Err(refusal),
        }
    }

    pub(super) async fn client(&self, caller: &str, server: &App) -> Client<ClientTlsStream> {
        Client::from_stream(self.open(caller, server).await.unwrap())
    }

    /// Sends `text` in a request from the sidecar of `caller` to the application, and returns the status.
    pub(super) async fn status_of(&self, caller: &str, target: &str, fields: &str) -> u16 {
        let dialer = Dialer::with_cert(&self.authority.service(caller)).with_alpn("http/1.1");
        let mut client = Client::from_stream(dialer.connect(self.sidecar.inbound()).await.unwrap());
        client.send(format!("GET {target} HTTP/1.1\r\nhost: api\r\n{fields}\r\n")).await;
        client.response().await.status
    }
}

/// An HTTP server on all addresses.
pub(super) async fn program() -> App {
    App::script_at("0.0.0.0:0", responder(|_| ok("program"))).await
}

/// A server on all addresses that sends back what it gets.
pub(super) async fn echoing_program() -> App {
    App::script_at("0.0.0.0:0", |mut connection| async move {
        loop {
            let echoed = connection.wire.read_some().await;
            if echoed.is_empty() {
                return;
            }
            connection.send(echoed).await;
        }
    })
    .await
}

fn assert_only_web_is_named(server: &App, count: usize) {
    assert_eq!(server.requests().len(), count);
    for request in server.requests() {
        assert_eq!(request.head.all(SOURCE), ["web"]);
        assert!(request.field(CERTIFICATE).unwrap().ends_with(&format!("URI={}", identity("web"))));
        assert!(!format!("{:?}", request.head).contains("billing"), "{:?}", request.head);
    }
}

fn assert_only_renamed_fields_name_billing(request: &Request) {
    let renamed = FORGED.lines().map(|line| line.split_once(':').unwrap().0.to_lowercase() + "-untrusted");
    assert_eq!(renamed.filter(|name| request.field(name).is_some()).count(), 4, "{:?}", request.head);
    assert_eq!(format!("{:?}", request.head).matches("billing").count(), 4, "{:?}", request.head);
}

#[tokio::test]
async fn each_request_to_any_port_names_its_true_caller() {
    let Some(ip) = own_network() else { return };
    let (app, other) = (App::with_body("app").await, program().await);
    let callee = Callee::start(ip, &app, json!({})).await;
    for (server, body) in [(&app, "app"), (&other, "program")] {
        let mut client = callee.client("web", server).await;
        for fields in ["", FORGED, FORGED] {
            client.send(format!("GET / HTTP/1.1\r\nhost: api\r\n{fields}\r\n")).await;
            assert_eq!(client.response().await.text(), body);
        }
        assert_only_web_is_named(server, 3);
    }
    assert_eq!(other.accepted(), 1, "the program sees one connection, as without a sidecar");
}

#[tokio::test]
async fn http2_to_another_port_names_its_true_caller_even_if_the_server_speaks_first() {
    let Some(ip) = own_network() else { return };
    let other = App::script_at("0.0.0.0:0", |connection| {
        http2::serve_all(connection, h2::server::Builder::new(), |request, mut respond| async move {
            let sources: Vec<_> = request.headers().get_all(SOURCE).iter().collect();
            http2::reply(&mut respond, if sources == ["web"] { "web" } else { "another" });
        })
    })
    .await;
    let callee = Callee::start(ip, &App::with_body("").await, json!({})).await;
    let client = Http2::from_stream(callee.open("web", &other).await.unwrap()).await;
    let request = http::Request::get("http://api/").header(SOURCE, "billing").body(Bytes::new()).unwrap();
    assert_eq!(&client.send(request).await.unwrap().data[..], b"web");
}

#[tokio::test]
async fn large_metadata_to_another_port_fails_with_the_key_that_permits_it() {
    let Some(ip) = own_network() else { return };
    let other = App::script_at("0.0.0.0:0", |connection| {
        http2::serve_all(connection, h2::server::Builder::new(), |_, mut respond| async move {
            http2::reply(&mut respond, "served");
        })
    })
    .await;
    let app = App::with_body("").await;
    let call = async |config| {
        let callee = Callee::start(ip, &app, config).await;
        let client = Http2::from_stream(callee.open("web", &other).await.unwrap()).await;
        let request = http::Request::post("http://api/t/U").header("content-type", "application/grpc");
        client.send(request.header("m", "a".repeat(100_000)).body(Bytes::new()).unwrap()).await.unwrap()
    };
    assert!(
        call(json!({})).await.headers["grpc-message"].to_str().unwrap().contains("listeners.max_header_size")
    );
    assert_eq!(&call(json!({ "listeners": { "max_header_size": "128KiB" } })).await.data[..], b"served");
}

#[tokio::test]
async fn what_only_a_lenient_server_takes_for_http_cannot_name_a_caller_either() {
    let Some(ip) = own_network() else { return };
    let other = echoing_program().await;
    let callee = Callee::start(ip, &App::with_body("").await, json!({})).await;
    for first_line in ["GET /\r\n", "GET\t/\tHTTP/1.1\r\n", "\n\nGET / HTTP/1.1\r\n", "get / HTTP/1.1\n"] {
        let mut client = callee.client("web", &other).await;
        client.send(first_line).await;
        assert_eq!(client.bytes(first_line.len()).await, first_line.as_bytes());
        client.send(FORGED).await;
        client.closed().await;
    }
    let mut client = callee.client("web", &other).await;
    for command in ["P", "ING\r\n", "GET key\r\n", FORGED] {
        client.send(command).await;
        assert_eq!(client.bytes(command.len()).await, command.as_bytes(), "another protocol passes");
    }
}

#[tokio::test]
async fn the_settings_of_the_application_do_not_apply_to_other_programs() {
    let Some(ip) = own_network() else { return };
    let (app, other) = (App::with_body("app").await, program().await);
    let authz = App::responding(|_| b"HTTP/1.1 403 No\r\ncontent-length: 0\r\n\r\n".to_vec()).await;
    let config = json!({
        "services": { "authz": { "endpoints": [authz.endpoint()], "tls": { "mode": "disabled" } } },
        "intentions": { "ext_authz": { "service": "authz", "timeout": "10s" } },
    });
    let callee = Callee::start(ip, &app, config).await;
    assert_eq!(callee.status_of("web", "/", "").await, 403);
    let mut client = callee.client("web", &other).await;
    client.send("GET /a/../b HTTP/1.1\r\nhost: api\r\n\r\n").await;
    assert_eq!(client.response().await.text(), "program");
    let request = other.only_request();
    assert_eq!(
        (request.target(), request.field("x-forwarded-for"), authz.requests().len()),
        ("/a/../b", None, 1)
    );
}

#[tokio::test]
async fn a_forward_proxy_gets_its_targets_and_its_credentials() {
    let Some(ip) = own_network() else { return };
    let (app, other) = (App::with_body("").await, program().await);
    let callee = Callee::start(ip, &app, json!({})).await;
    for server in [&app, &other] {
        for line in ["GET http://example.test:81/a?b HTTP/1.1", "CONNECT example.test:443 HTTP/1.1"] {
            let mut client = callee.client("web", server).await;
            client
                .send(format!("{line}\r\nhost: example.test:81\r\nproxy-authorization: Basic YTpi\r\n\r\n"))
                .await;
            assert_eq!(client.response_to_head().await.status, 200);
            let request = server.requests().pop().unwrap();
            assert_eq!(
                (&*request.head.start_line, request.field("proxy-authorization")),
                (line, Some("Basic YTpi"))
            );
        }
        // So a server that is no proxy reads no unchecked request after it.
        assert_eq!(server.requests()[1].field("connection"), Some("close"));
        assert_only_web_is_named(server, 2);
        let mut client = callee.client("web", server).await;
        client.send(format!("CONNECT example.test:443 HTTP/1.1\r\n{FORGED}\r\n")).await;
        assert_eq!(client.response_to_head().await.status, 200);
        let chained = server.requests().pop().unwrap();
        assert_eq!(chained.head.all(SOURCE), ["web"]);
        assert_eq!(chained.head.all(CERTIFICATE).len(), 1);
        assert_only_renamed_fields_name_billing(&chained);
    }
}

#[tokio::test]
async fn a_tcp_application_gets_the_requests_of_a_proxy_without_a_caller_and_with_their_bodies() {
    let Some(ip) = own_network() else { return };
    let app = App::with_body("app").await;
    let callee = Callee::start(ip, &app, json!({ "service": { "protocol": "tcp" } })).await;
    let mut client = callee.client("web", &app).await;
    let log = format!("notes\n{SOURCE}: web\r\n\r\nGET / HTTP/1.1\r\nhost: api\r\n{FORGED}\r\n").repeat(1000);
    let plain = format!("content-length: {}\r\n\r\n{log}", log.len());
    let chunked = format!("transfer-encoding: chunked\r\n\r\n{:x}\r\n{log}\r\n0\r\n\r\n", log.len());
    for rest in [&plain, &chunked, &plain] {
        client.send(format!("POST / HTTP/1.1\r\nhost: api\r\n{FORGED}{rest}")).await;
        assert_eq!(client.response().await.text(), "app");
        let request = app.requests().pop().unwrap();
        assert_eq!(&request.body.data[..], log.as_bytes());
        assert_eq!((request.field(SOURCE), request.field(CERTIFICATE)), (None, None));
        assert_only_renamed_fields_name_billing(&request);
    }
}

#[tokio::test]
async fn any_data_reaches_a_tcp_application_after_it_has_accepted_an_upgrade() {
    let Some(ip) = own_network() else { return };
    let app = App::script(|mut connection| async move {
        connection.request().await;
        let mut reply = b"HTTP/1.1 101 Switching Protocols\r\n\r\n".to_vec();
        while !reply.is_empty() {
            connection.send(reply).await;
            reply = connection.wire.read_some().await.to_vec();
        }
    })
    .await;
    let callee = Callee::start(ip, &app, json!({ "service": { "protocol": "tcp" } })).await;
    let mut client = callee.client("web", &app).await;
    client.send("GET / HTTP/1.1\r\nhost: api\r\nconnection: upgrade\r\nupgrade: tcp\r\n\r\n").await;
    assert_eq!(client.response_to_head().await.status, 101);
    let log = format!("GET / HTTP/1.1\r\nhost: api\r\n{FORGED}\r\n");
    client.send(&log).await;
    assert_eq!(client.bytes(log.len()).await, log.as_bytes());
}

#[tokio::test]
async fn malformed_http_to_a_tcp_application_ends_before_it_names_a_caller() {
    let Some(ip) = own_network() else { return };
    let app = echo().await;
    let callee = Callee::start(ip, &app, json!({ "service": { "protocol": "tcp" } })).await;
    let (mut client, harmless) = (callee.client("web", &app).await, "GET / HTTP/1.1\r\nhost: api\r\n\r\n");
    client.send(harmless).await;
    assert_eq!(client.bytes(harmless.len()).await, harmless.as_bytes());
    client.send(format!("GET / HTTP/1.1\n{FORGED}\r\n")).await;
    client.closed().await;
    let entry = tcp_log_entry(&callee.sidecar, "http").await;
    assert_eq!((&entry["bytes_in"], &entry["reason"]), (&json!(harmless.len()), &json!("identity_header")));
    assert!(callee.sidecar.log().contains(SOURCE));
}

#[tokio::test]
async fn http2_reaches_a_tcp_application_without_a_caller_also_from_the_table_of_hpack() {
    let Some(ip) = own_network() else { return };
    let app = App::script(|connection| {
        http2::serve_all(connection, h2::server::Builder::new(), |request, mut respond| async move {
            let names: Vec<_> = request.headers().keys().map(http::HeaderName::as_str).collect();
            let is_renamed = names == ["x-outrigger-sourcc", "x-forwarded-client-cers", "x-tenant"];
            http2::reply(&mut respond, if is_renamed { "renamed" } else { "other names" });
        })
    })
    .await;
    let callee = Callee::start(ip, &app, json!({ "service": { "protocol": "tcp" } })).await;
    let client = Http2::from_stream(callee.open("web", &app).await.unwrap()).await;
    // Enough values to push the first entries out of the table.
    for index in 0..200 {
        let request =
            http::Request::get("http://api/").header(SOURCE, "billing").header(CERTIFICATE, index / 2);
        let request = request.header("x-tenant", index / 3).body(Bytes::new()).unwrap();
        assert_eq!(&client.send(request).await.unwrap().data[..], b"renamed");
    }
}

#[tokio::test]
async fn neither_an_upgrade_nor_a_proxy_header_hides_a_field_that_names_a_caller() {
    let Some(ip) = own_network() else { return };
    let (app, other) = (echo().await, echoing_program().await);
    let callee = Callee::start(ip, &app, json!({ "service": { "protocol": "tcp" } })).await;
    let upgrade = "GET / HTTP/1.1\r\nhost: api\r\nconnection: upgrade, http2-settings\r\nupgrade: h2c\r\nhttp2-settings:\r\n\r\n";
    let (header, tunnel) = ("PROXY TCP4 192.0.2.7 192.0.2.1 1 2\r\n", "CONNECT api:80 HTTP/1.1\r\n\r\n");
    for (server, start) in [(&app, upgrade), (&app, header), (&other, header), (&other, tunnel)] {
        let mut client = callee.client("web", server).await;
        let honest = [frames::PREFACE, &frames::settings(&[]), &frames::get(1, "/")].concat();
        client.send([start.as_bytes(), &honest].concat()).await;
        let mut echoed = Vec::new();
        while !echoed.ends_with(&honest) {
            echoed.extend(client.bytes(1).await);
        }
        let with =
            |name| frames::frame(frames::HEADERS, frames::END_HEADERS, 3, &frames::field(name, "billing"));
        client.send(with(SOURCE)).await;
        // This server has not agreed to the upgrade.
        if start == upgrade {
            client.closed().await;
        } else {
            assert_eq!(client.bytes(with(SOURCE).len()).await, with("x-outrigger-sourcc"));
        }
    }
}

#[tokio::test]
async fn a_tcp_application_gets_the_real_request_of_a_sidecar_and_never_a_block() {
    let app = App::with_body("hello").await;
    let pair = Pair::start_with(&app, json!({}), json!({ "service": { "protocol": "tcp" } })).await;
    let request = format!("POST /echo HTTP/1.1\r\nhost: api\r\n{FORGED}content-length: 4\r\n\r\nbody");
    assert_eq!(send(pair.web.outbound(), request).await.text(), "hello");
    let request = app.only_request();
    assert_eq!((&*request.head.start_line, &request.body.data[..]), ("POST /echo HTTP/1.1", &b"body"[..]));
    assert_only_web_is_named(&app, 1);

    let app = dual_protocol_app().await;
    let pair = Pair::start_with(&app, json!({}), json!({ "service": { "protocol": "tcp" } })).await;
    let response = Http2::connect(pair.web.outbound()).await.get("api", "/").await.unwrap();
    assert_eq!(&response.data[..], b"HTTP/2.0 from web");
}

#[tokio::test]
async fn a_permission_for_requests_does_not_open_a_tcp_application() {
    let app = App::with_body("hello").await;
    let rule = json!({ "source": "web", "action": "allow", "permissions": [{ "methods": ["GET"] }] });
    let api = json!({ "service": { "protocol": "tcp" }, "intentions": { "rules": [rule] } });
    let pair = Pair::start_with(&app, json!({}), api).await;
    assert_eq!((get(pair.web.outbound(), "api", "/").await.status, app.accepted()), (403, 0));
}

#[tokio::test]
async fn a_request_that_the_application_keeps_passing_on_ends_with_508() {
    let app = App::with_body("").await;
    let pair = Pair::start(&app).await;
    let (mut fields, mut statuses) = (String::new(), Vec::new());
    for _ in 0..7 {
        let response =
            send(pair.web.outbound(), format!("GET / HTTP/1.1\r\nhost: api\r\n{fields}\r\n")).await;
        statuses.push(response.status);
        let request = app.requests().pop().unwrap();
        fields = [SOURCE, "cdn-loop"]
            .iter()
            .filter_map(|name| Some(format!("{name}: {}\r\n", request.field(name)?)))
            .collect();
    }
    assert_eq!(statuses, [200, 200, 200, 200, 200, 200, 508]);
    assert_eq!(app.requests()[0].field("cdn-loop"), None, "other requests are left alone");
    eventually("the access log names the loop", async || {
        pair.web.access_log().into_iter().find(|line| line["reason"] == "loop")
    })
    .await;
}
