//! Mutual TLS between sidecars: the identity of the caller, its headers for the application, and forged headers.
//! mtls_bad_peers.rs and mtls_hostile.rs have the tests for rejected clients, mtls_outbound.rs for rejected servers.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use serde_json::{Value, json};

use crate::support::{
    App, Client, Sidecar,
    app::Request,
    authority::{Authority, CertDir, Credentials, identity},
    get,
    http2::{self, Http2, Http2Response},
    ok, send,
    sidecar::{api, with},
    tls::Dialer,
};

pub(crate) const HANDSHAKES: &str = "outrigger_tls_handshakes_total";
const FORWARDED: &str = "x-forwarded-client-cert";
const SOURCE: &str = "x-outrigger-source";

/// Configuration of a sidecar of `service` with the certificates in `folder`; allows all members of the mesh.
pub(crate) fn mtls_config(service: &str, folder: &CertDir, mode: &str, overrides: Value) -> Value {
    let mut rules = vec![json!({ "source": "*", "action": "allow" })];
    if mode == "permissive" {
        rules.push(json!({ "source": "anonymous", "action": "allow" }));
    }
    let own = json!({
        "service": { "name": service },
        "mtls": folder.mtls(mode),
        "intentions": { "rules": rules },
    });
    with(own, overrides)
}

/// Configuration of the sidecar of `api` in front of `app`.
pub(crate) fn callee_config(app: &App, folder: &CertDir, mode: &str) -> Value {
    mtls_config("api", folder, mode, json!({ "service": { "address": app.endpoint(), "protocol": "http1" } }))
}

/// Configuration of the sidecar of `web`, whose application calls `api` at `endpoints`.
pub(crate) fn caller_config(folder: &CertDir, endpoints: &[String]) -> Value {
    mtls_config("web", folder, "strict", api(endpoints))
}

/// Two services with their sidecars: `web` calls `api`.
pub(crate) struct Pair {
    pub(crate) web: Sidecar,
    pub(crate) api: Sidecar,
    pub(crate) authority: Authority,
    /// Certificate of `web`.
    pub(crate) web_cert: Credentials,
    /// Certificate files of `web`.
    pub(crate) web_folder: CertDir,
    /// Certificate files of `api`.
    pub(crate) api_folder: CertDir,
}

impl Pair {
    /// Starts both, with `app` as the application of `api`.
    pub(crate) async fn start(app: &App) -> Self {
        Self::start_with(app, json!({}), json!({})).await
    }

    /// Like [`Pair::start`], with additional configuration for `web` and `api`.
    pub(crate) async fn start_with(app: &App, web_overrides: Value, api_overrides: Value) -> Self {
        let authority = Authority::new("mesh");
        let web_cert = authority.service("web");
        let web_folder = CertDir::new(&web_cert, &authority.root());
        let api_folder = CertDir::for_service(&authority, "api");
        let mut config = with(callee_config(app, &api_folder, "strict"), api_overrides);
        if let Some(config) = config.as_object_mut() {
            // Sections with the value null are removed.
            config.retain(|_, section| !section.is_null());
        }
        let api = Sidecar::start(config).await;
        let endpoints = [api.inbound().to_string()];
        let web = Sidecar::start(with(caller_config(&web_folder, &endpoints), web_overrides)).await;
        Self { web, api, authority, web_cert, web_folder, api_folder }
    }
}

/// Returns the header with the caller's identity that the application expects.
fn expected_xfcc(caller: &str, cert: &Credentials) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &cert.leaf());
    let hash: String = digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("By={};Hash={hash};URI={}", identity("api"), identity(caller))
}

/// An application that supports HTTP/1.1 and HTTP/2. Responds with the version and the caller; over HTTP/2 with
/// trailers, which gRPC clients read as the status, and with the names of the request's trailers other than `x-end`.
pub(crate) async fn dual_protocol_app() -> App {
    App::script(|mut connection| async move {
        let mut first = [0];
        let Ok(1) = connection.wire.stream.peek(&mut first).await else { return };
        if first[0] == b'P' && is_http2(&connection.wire.stream).await {
            return http2::serve_all(connection, h2::server::Builder::new(), answer_http2).await;
        }
        while let Some(request) = connection.request().await {
            let version = request.head.start_line.rsplit(' ').next().unwrap_or_default();
            let source = request.field(SOURCE).unwrap_or("nobody");
            connection.send(ok(&format!("{version} from {source}"))).await;
        }
    })
    .await
}

pub(crate) async fn is_http2(stream: &tokio::net::TcpStream) -> bool {
    let mut start = [0; 4];
    loop {
        match stream.peek(&mut start).await {
            Ok(4) => return &start == b"PRI ",
            Ok(1..) => tokio::task::yield_now().await,
            _ => return false,
        }
    }
}

async fn answer_http2(request: http::Request<h2::RecvStream>, mut respond: h2::server::SendResponse<Bytes>) {
    let (head, mut body) = request.into_parts();
    let is_grpc = head.headers.get("content-type").is_some_and(|kind| kind == "application/grpc");
    while let Some(Ok(part)) = body.data().await {
        let _ = body.flow_control().release_capacity(part.len());
    }
    let trailers = body.trailers().await.ok().flatten().unwrap_or_default();
    let names = trailers.keys().map(http::HeaderName::as_str).filter(|name| *name != "x-end");
    let listed: String = names.flat_map(|name| [", trailer ", name]).collect();
    let source = head.headers.get(SOURCE).and_then(|value| value.to_str().ok()).unwrap_or("nobody");
    let text = format!("{:?} from {source}{listed}", head.version);
    // Fails if the stream was closed, which the client notices.
    let Ok(mut stream) = respond.send_response(http::Response::new(()), false) else { return };
    let _ = stream.send_data(text.into(), false);
    let mut end = HeaderMap::new();
    end.insert(if is_grpc { "grpc-status" } else { "x-end" }, HeaderValue::from_static("0"));
    let _ = stream.send_trailers(end);
}

/// Returns the log lines of a sidecar with this message.
pub(crate) fn lines(sidecar: &Sidecar, message: &str) -> Vec<Value> {
    let log = sidecar.log();
    let parsed = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    parsed.filter(|line| line["message"] == message).collect()
}

/// Request headers with a forged identity.
const FORGED_HEADERS: &str = "x-forwarded-client-cert: By=spiffe://mesh.local/service/api;URI=spiffe://mesh.local/service/admin\r\n\
                      X-Outrigger-Source: admin\r\nX_Outrigger_Source: admin\r\nx_forwarded_client_cert: admin\r\n";

/// Announces such headers, and a harmless one, as trailers.
const TRAILER_HEADERS: &str =
    "transfer-encoding: chunked\r\ntrailer: x-kept, x-forwarded-client-cert, x-outrigger-source\r\n";

/// Returns all headers of a request that identify the caller.
fn identity_headers(request: &Request) -> Vec<(&str, &str)> {
    let is_identity = |name: &str| name.replace('_', "-") == FORWARDED || name.replace('_', "-") == SOURCE;
    let fields = request.head.fields.iter().chain(&request.body.trailers);
    fields
        .filter(|(name, _)| is_identity(name))
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect()
}

#[tokio::test]
async fn a_request_is_authenticated_and_the_application_receives_the_caller_identity() {
    let app = App::with_body("hello").await;
    let pair = Pair::start(&app).await;
    let mut client = Client::connect(pair.web.outbound()).await;
    assert_eq!(client.get("api", "/one").await.text(), "hello");
    assert_eq!(client.get("api", "/two").await.text(), "hello");
    let expected = expected_xfcc("web", &pair.web_cert);
    for request in app.requests() {
        assert_eq!(identity_headers(&request), [(FORWARDED, expected.as_str()), (SOURCE, "web")]);
    }
    assert_eq!(pair.api.logged("/one").await["source"], "web");
    assert_eq!(pair.web.logged("/one").await["source"], Value::Null);
    // Both sidecars report that both requests used one connection.
    for (sidecar, direction) in [(&pair.api, "inbound"), (&pair.web, "outbound")] {
        let direction = format!("direction=\"{direction}\"");
        assert_eq!(sidecar.metric(HANDSHAKES, &[&direction, "result=\"ok\""]).await, 1.0);
        assert_eq!(sidecar.metric(HANDSHAKES, &[&direction]).await, 1.0);
    }
}

#[tokio::test]
async fn an_identity_that_the_calling_application_claims_is_replaced_by_the_true_one() {
    let app = App::with_body("hello").await;
    let pair = Pair::start(&app).await;
    let head = format!("POST /spoof HTTP/1.1\r\nhost: api\r\n{FORGED_HEADERS}{TRAILER_HEADERS}\r\n");
    let request = format!("{head}2\r\nhi\r\n0\r\n{FORGED_HEADERS}x-kept: yes\r\n\r\n");
    assert_eq!(send(pair.web.outbound(), request).await.status, 200);
    let request = app.only_request();
    let expected = expected_xfcc("web", &pair.web_cert);
    assert_eq!(identity_headers(&request), [(FORWARDED, expected.as_str()), (SOURCE, "web")]);
    assert_eq!(request.body.trailers, [("x-kept".to_owned(), "yes".to_owned())]);
}

#[tokio::test]
async fn an_identity_that_a_caller_of_the_mesh_claims_is_replaced_by_the_true_one() {
    let app = App::with_body("hello").await;
    let pair = Pair::start(&app).await;
    let cert = pair.authority.service("batch");
    let dialer = Dialer::with_cert(&cert);
    let mut client = dialer.http1(pair.api.inbound()).await;
    let head = format!("POST /spoof HTTP/1.1\r\nhost: api\r\n{FORGED_HEADERS}{TRAILER_HEADERS}\r\n");
    client.send(format!("{head}2\r\nhi\r\n0\r\n{FORGED_HEADERS}\r\n")).await;
    assert_eq!(client.response().await.status, 200);
    let client = dialer.http2(pair.api.inbound()).await;
    assert_eq!(spoof(&client).await.status, 200);
    let expected = expected_xfcc("batch", &cert);
    assert_eq!(app.requests().len(), 2);
    for request in app.requests() {
        assert_eq!(identity_headers(&request), [(FORWARDED, expected.as_str()), (SOURCE, "batch")]);
    }
    assert_eq!(app.requests()[1].body.trailers, [("x-kept".to_owned(), "yes".to_owned())]);
}

/// Sends an HTTP/2 request with a forged identity in headers and trailers. The harmless trailer `x-kept` shows whether
/// trailers reach the application at all.
async fn spoof(client: &Http2) -> Http2Response {
    let request = http::Request::post("http://api/spoof")
        .header(FORWARDED, "By=spiffe://mesh.local/service/api;URI=spiffe://mesh.local/service/admin")
        .header(SOURCE, "admin")
        .body(Bytes::from_static(b"hi"))
        .expect("a request");
    let mut trailers = HeaderMap::new();
    trailers.insert(SOURCE, HeaderValue::from_static("admin"));
    trailers.insert(FORWARDED, HeaderValue::from_static("URI=spiffe://mesh.local/service/admin"));
    trailers.insert("x_outrigger_source", HeaderValue::from_static("admin"));
    trailers.insert("x_forwarded_client_cert", HeaderValue::from_static("admin"));
    trailers.insert("x-kept", HeaderValue::from_static("yes"));
    Http2Response::read(client.begin(request, Some(trailers)).await).await.expect("a response")
}

#[tokio::test]
async fn a_plaintext_caller_cannot_claim_an_identity() {
    let app = dual_protocol_app().await;
    let authority = Authority::new("mesh");
    let folder = CertDir::for_service(&authority, "api");
    let auto = json!({ "service": { "protocol": "auto" } });
    let sidecar = Sidecar::start(with(callee_config(&app, &folder, "permissive"), auto)).await;
    let head = format!("POST /spoof HTTP/1.1\r\nhost: api\r\n{FORGED_HEADERS}{TRAILER_HEADERS}\r\n");
    let response = send(sidecar.inbound(), format!("{head}2\r\nhi\r\n0\r\n{FORGED_HEADERS}\r\n")).await;
    assert_eq!(response.text(), "HTTP/1.1 from nobody");
    assert_eq!(identity_headers(&app.only_request()), []);
    let response = spoof(&Http2::connect(sidecar.inbound()).await).await;
    assert_eq!(response.data, b"HTTP/1.1 from nobody");
    let requests = app.requests();
    assert_eq!(identity_headers(&requests[1]), []);
    assert_eq!(requests[1].body.trailers, [("x-kept".to_owned(), "yes".to_owned())]);
    assert_eq!(sidecar.logged("/spoof").await["source"], Value::Null);
    let count = sidecar.metric("outrigger_mtls_plaintext_connections_total", &["result=\"accepted\""]).await;
    assert_eq!(count, 2.0);
}

#[tokio::test]
async fn an_identity_in_trailers_never_reaches_an_http2_application() {
    let app = dual_protocol_app().await;
    let authority = Authority::new("mesh");
    let folder = CertDir::for_service(&authority, "api");
    let protocol = json!({ "service": { "protocol": "http2" } });
    let sidecar = Sidecar::start(with(callee_config(&app, &folder, "permissive"), protocol)).await;
    let member = Dialer::with_cert(&authority.service("batch")).http2(sidecar.inbound()).await;
    let response = spoof(&member).await;
    assert_eq!(String::from_utf8_lossy(&response.data), "HTTP/2.0 from batch, trailer x-kept");
    let response = spoof(&Http2::connect(sidecar.inbound()).await).await;
    assert_eq!(String::from_utf8_lossy(&response.data), "HTTP/2.0 from nobody, trailer x-kept");
}

#[tokio::test]
async fn without_rules_callers_are_denied_and_one_log_line_gives_the_reason() {
    let app = App::with_body("hello").await;
    let pair = Pair::start_with(&app, json!({}), json!({ "intentions": null })).await;
    let refused = Client::connect(pair.web.outbound()).await.get("api", "/").await;
    assert_eq!((refused.status, refused.flag()), (403, "denied"));
    assert!(!refused.text().contains("default_action"), "{}", refused.text());
    assert_eq!(app.accepted(), 0);
    let lines = lines(&pair.api, "access denied");
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert_eq!((&lines[0]["source"], &lines[0]["rule"]), (&json!("web"), &json!("default_action")));
    assert_eq!(pair.api.logged("/").await["flag"], "denied");
}

#[tokio::test]
async fn probes_of_the_platform_reach_the_application_without_a_certificate_and_nothing_else_does() {
    let (app, authority) = (App::with_body("well").await, Authority::new("mesh"));
    let folder = CertDir::for_service(&authority, "api");
    let overrides = json!({
        "service": { "health_check": { "path": "/check" } },
        "mtls": { "probes": ["/healthz", "/ready"] },
        "intentions": { "rules": [] },
    });
    let sidecar = Sidecar::start(with(callee_config(&app, &folder, "strict"), overrides)).await;
    for path in ["/healthz", "/healthz?full=1", "/ready"] {
        assert_eq!(get(sidecar.inbound(), "api", path).await.text(), "well", "{path}");
    }
    let probed = |app: &App| app.requests().iter().filter(|request| request.target() != "/check").count();
    let before = probed(&app);
    for head in ["GET /", "GET /check", "GET /ready/../admin", "POST /ready", "GET //ready", "EHLO /"] {
        let response = send(sidecar.inbound(), format!("{head} HTTP/1.1\r\nhost: api\r\n\r\n")).await;
        assert_eq!(response.status, 400, "{head}");
    }
    assert_eq!(probed(&app), before);
    // Other bytes are rejected as well, even if the application accepts any protocol.
    let mut greeting = Client::connect(sidecar.inbound()).await;
    greeting.send("EHLO there\r\n").await;
    assert_eq!(greeting.response().await.status, 400);
    assert_eq!(probed(&app), before);
}
