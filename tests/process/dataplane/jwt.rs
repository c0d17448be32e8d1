//! End user tokens: valid ones are accepted with their claims, others are rejected without details, and key rotation
//! never causes the rejection of a valid token.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt,
    path::Path,
    sync::{Arc, Mutex},
    time::{SystemTime, UNIX_EPOCH},
};

use aws_lc_rs::{
    hmac,
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use bytes::Bytes;
use http::Request;
use serde_json::{Value, json};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{
        ServerConfig,
        crypto::aws_lc_rs::default_provider,
        pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer},
        version::TLS13,
    },
};

use crate::support::{
    App, Response, Sidecar, eventually,
    http2::{self, Http2},
    ok, send,
    sidecar::Directory,
    wire::Wire,
};

pub(crate) const ISSUER: &str = "https://idp.test";
const SECRET: &str = "a secret of more than thirty-two bytes";

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs()
}

fn base64(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = String::new();
    for group in bytes.chunks(3) {
        let bits = group.iter().fold(0_u32, |bits, byte| bits << 8 | u32::from(*byte));
        let bits = bits << (8 * (3 - group.len()));
        for place in 0..=group.len() {
            text.push(char::from(ALPHABET[(bits >> (18 - 6 * place)) as usize & 63]));
        }
    }
    text
}

/// A key of an issuer.
pub(crate) struct Key {
    pair: EcdsaKeyPair,
    id: &'static str,
}

impl Key {
    pub(crate) fn new(id: &'static str) -> Self {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("key generation succeeds");
        Self { pair, id }
    }

    pub(crate) fn jwks(&self) -> String {
        let point = self.pair.public_key().as_ref();
        let (x, y) = point[1..].split_at(32);
        let (x, y) = (base64(x), base64(y));
        json!({ "keys": [{ "kty": "EC", "crv": "P-256", "kid": self.id, "x": x, "y": y }] }).to_string()
    }

    pub(crate) fn token(&self, claims: &Value) -> String {
        let header = json!({ "alg": "ES256", "kid": self.id });
        let message =
            format!("{}.{}", base64(header.to_string().as_bytes()), base64(claims.to_string().as_bytes()));
        let signature = self.pair.sign(&SystemRandom::new(), message.as_bytes()).expect("signing succeeds");
        format!("{message}.{}", base64(signature.as_ref()))
    }
}

pub(crate) fn claims(more: Value) -> Value {
    let mut claims = json!({ "iss": ISSUER, "aud": "web", "sub": "ada", "exp": now() + 300 });
    if let Value::Object(more) = more {
        claims.as_object_mut().expect("an object").extend(more);
    }
    claims
}

/// Replaces a file atomically.
fn write(path: &Path, content: &str) {
    let temporary = path.with_extension("new");
    fs::write(&temporary, content).expect("the temporary file can be written");
    fs::rename(&temporary, path).expect("the temporary file can be renamed");
}

/// A sidecar in front of `app` that accepts tokens of `issuer`; missing settings have defaults for tests.
async fn sidecar(app: &App, issuer: Value) -> Sidecar {
    let mut entry = json!({
        "issuer": ISSUER,
        "audiences": ["web"],
        "required": true,
        "forward_claims": { "sub": "x-user", "realm_access.roles": "x-roles" },
    });
    if let Value::Object(issuer) = issuer {
        entry.as_object_mut().expect("an object").extend(issuer);
    }
    Sidecar::start(json!({
        "service": { "name": "web", "address": app.endpoint() },
        "intentions": { "jwt": [entry] },
    }))
    .await
}

async fn request_with(address: SocketAddr, fields: &str) -> Response {
    send(address, format!("GET / HTTP/1.1\r\nhost: web\r\n{fields}\r\n")).await
}

async fn send_token(sidecar: &Sidecar, token: &str) -> Response {
    request_with(sidecar.inbound(), &format!("authorization: Bearer {token}\r\n")).await
}

async fn until_jwt_result(sidecar: &Sidecar, result: &str) {
    let label = format!("result=\"{result}\"");
    sidecar.until_metric("outrigger_jwt_verifications_total", &[&label], 1.0).await;
}

/// Checks that `response` rejects a token without giving the reason.
fn assert_refused(response: &Response) {
    assert_eq!((response.status, response.flag()), (401, "unauthenticated"), "{}", response.text());
    assert_eq!(response.field("www-authenticate"), Some("Bearer error=\"invalid_token\""));
    assert_eq!(response.field("proxy-status"), Some("outrigger; error=http_request_denied"));
}

#[tokio::test]
async fn a_valid_token_is_accepted_and_its_claims_are_forwarded_to_the_application() {
    let (app, key, folder) = (App::with_body("hello").await, Key::new("one"), Directory::new());
    write(&folder.0.join("jwks.json"), &key.jwks());
    let sidecar = sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json") })).await;
    let token = key.token(&claims(json!({ "realm_access": { "roles": ["admin", "dev"] } })));
    // The keys are available for the first request.
    assert_eq!(send_token(&sidecar, &token).await.text(), "hello");
    let request = app.only_request();
    assert_eq!((request.field("x-user"), request.field("x-roles")), (Some("ada"), Some("admin,dev")));
    assert_eq!(request.field("authorization"), Some(&*format!("Bearer {token}")));
    until_jwt_result(&sidecar, "accepted").await;
}

#[tokio::test]
async fn client_supplied_claim_headers_are_stripped_in_any_spelling() {
    let (app, key, folder) = (App::with_body("hello").await, Key::new("one"), Directory::new());
    write(&folder.0.join("jwks.json"), &key.jwks());
    let issuer =
        json!({ "jwks_file": folder.0.join("jwks.json"), "required": false, "forward_token": false });
    let sidecar = sidecar(&app, issuer).await;
    let spoof = "X-User: root\r\nx-user: root\r\nx_user: root\r\nx-roles: admin\r\n";
    assert_eq!(request_with(sidecar.inbound(), spoof).await.status, 200);
    let token = key.token(&claims(json!({})));
    let fields = format!("{spoof}authorization: Bearer {token}\r\n");
    assert_eq!(request_with(sidecar.inbound(), &fields).await.status, 200);
    let requests = app.requests();
    for name in ["x-user", "x_user", "x-roles", "authorization"] {
        assert_eq!(requests[0].field(name), None, "{name}");
    }
    assert_eq!(requests[1].head.all("x-user"), ["ada"]);
    for name in ["x_user", "x-roles", "authorization"] {
        assert_eq!(requests[1].field(name), None, "{name}");
    }
}

#[tokio::test]
async fn trailers_cannot_spoof_claim_headers() {
    let (app, key, folder) = (App::with_body("hello").await, Key::new("one"), Directory::new());
    write(&folder.0.join("jwks.json"), &key.jwks());
    let sidecar = sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json"), "required": false })).await;
    let head = "POST / HTTP/1.1\r\nhost: web\r\ntrailer: x-user, x_user, x-sum\r\ntransfer-encoding: chunked\r\n\r\n";
    let body = "1\r\na\r\n0\r\nX-User: root\r\nx_user: root\r\nx-roles: admin\r\nx-sum: 1\r\n\r\n";
    assert_eq!(send(sidecar.inbound(), format!("{head}{body}")).await.status, 200);
    assert_eq!(app.only_request().body.trailers, [("x-sum".to_owned(), "1".to_owned())]);
}

#[tokio::test]
async fn audit_mode_allows_invalid_and_missing_tokens() {
    let (app, key, folder) = (App::with_body("hello").await, Key::new("one"), Directory::new());
    write(&folder.0.join("jwks.json"), &key.jwks());
    let mut sidecar = sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json") })).await;
    sidecar.edit(json!({ "intentions": { "mode": "audit" } }));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(send_token(&sidecar, "a.b.c").await.text(), "hello");
    assert_eq!(request_with(sidecar.inbound(), "x-user: root\r\n").await.text(), "hello");
    assert!(app.requests().iter().all(|request| request.field("x-user").is_none()));
    let would_be = ["action=\"audit_deny\"", "reason=\"token\""];
    assert_eq!(sidecar.metric("outrigger_authz_decisions_total", &would_be).await, 2.0);
}

#[tokio::test]
async fn the_reason_for_rejecting_a_token_is_counted_and_hidden_from_the_client() {
    let (app, key, folder) = (App::with_body("hello").await, Key::new("one"), Directory::new());
    write(&folder.0.join("jwks.json"), &key.jwks());
    let sidecar = sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json") })).await;
    let good = key.token(&claims(json!({})));
    let (message, _) = good.rsplit_once('.').expect("a JWT with three parts");
    let none =
        format!("{}.{}.", base64(br#"{"alg":"none"}"#), base64(claims(json!({})).to_string().as_bytes()));
    let hs256 = {
        let message =
            format!("{}.{}", base64(br#"{"alg":"HS256","kid":"one"}"#), good.split('.').nth(1).unwrap());
        let secret = hmac::Key::new(hmac::HMAC_SHA256, key.pair.public_key().as_ref());
        format!("{message}.{}", base64(hmac::sign(&secret, message.as_bytes()).as_ref()))
    };
    let crit = format!("{}.{}.AA", base64(br#"{"alg":"ES256","crit":["x"],"x":1}"#), base64(b"{}"));
    let bomb = format!("{}.{}.AA", base64("[".repeat(9000).as_bytes()), base64(b"{}"));
    for (result, token) in [
        ("signature", format!("{message}.{}", base64(&[7; 64]))),
        ("issuer", key.token(&claims(json!({ "iss": "https://evil.test" })))),
        ("audience", key.token(&claims(json!({ "aud": "shop" })))),
        ("expired", key.token(&claims(json!({ "exp": now() - 100 })))),
        ("not_yet_valid", key.token(&claims(json!({ "nbf": now() + 1000 })))),
        ("algorithm", none),
        ("algorithm", hs256),
        ("unknown_key", Key::new("two").token(&claims(json!({})))),
        ("malformed", "a.b.c".to_owned()),
        ("malformed", crit),
        ("malformed", bomb),
        ("too_large", "x".repeat(20_000)),
    ] {
        let label = format!("result=\"{result}\"");
        let before = sidecar.metric("outrigger_jwt_verifications_total", &[&label]).await;
        assert_refused(&send_token(&sidecar, &token).await);
        sidecar.until_metric("outrigger_jwt_verifications_total", &[&label], before + 1.0).await;
    }
    assert!(app.requests().is_empty());
    assert!(sidecar.log().contains("request rejected: missing or invalid token"));
    assert_eq!(send_token(&sidecar, &good).await.status, 200);
}

#[tokio::test]
async fn a_one_megabyte_token_gets_431_and_later_requests_succeed() {
    let (app, key, folder) = (App::with_body("hello").await, Key::new("one"), Directory::new());
    write(&folder.0.join("jwks.json"), &key.jwks());
    let sidecar = sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json") })).await;
    // Exceeds the maximum size of a request head.
    assert_eq!(send_token(&sidecar, &"x".repeat(1024 * 1024)).await.status, 431);
    assert_eq!(send_token(&sidecar, &key.token(&claims(json!({})))).await.status, 200);
}

#[tokio::test]
async fn two_authorization_headers_are_refused() {
    let (app, key, folder) = (App::with_body("hello").await, Key::new("one"), Directory::new());
    write(&folder.0.join("jwks.json"), &key.jwks());
    let sidecar = sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json") })).await;
    let token = key.token(&claims(json!({})));
    for second in [&*token, "x.y.z"] {
        let fields = format!("authorization: Bearer {token}\r\nauthorization: Bearer {second}\r\n");
        assert_refused(&request_with(sidecar.inbound(), &fields).await);
    }
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn a_request_without_a_token_is_refused_where_one_is_required() {
    let (app, folder) = (App::with_body("hello").await, Directory::new());
    write(&folder.0.join("jwks.json"), &Key::new("one").jwks());
    let sidecar = sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json") })).await;
    for fields in ["", "authorization: Basic YTpi\r\n"] {
        let response = request_with(sidecar.inbound(), fields).await;
        assert_eq!((response.status, response.flag()), (401, "unauthenticated"));
        assert_eq!(response.field("www-authenticate"), Some("Bearer"));
    }
    until_jwt_result(&sidecar, "missing").await;
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn a_preflight_needs_no_token_where_a_rule_lists_its_method() {
    let (app, folder) = (App::with_body("hello").await, Directory::new());
    write(&folder.0.join("jwks.json"), &Key::new("one").jwks());
    let mut sidecar = sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json") })).await;
    sidecar.edit(json!({ "intentions": { "rules": [
        { "name": "all", "source": "anonymous", "action": "allow" },
        { "name": "preflights", "source": "anonymous", "action": "allow",
          "permissions": [{ "methods": ["OPTIONS"], "path_prefix": "/api" }] },
    ] } }));
    let (status, result) = sidecar.reload().await;
    assert_eq!(status, 200, "{result}");
    let asks = "origin: https://shop.example\r\naccess-control-request-method: PUT\r\n";
    for (start, fields, body, status) in [
        ("OPTIONS /api/cart", asks, "", 200),
        ("OPTIONS /admin", asks, "", 401),
        ("OPTIONS /api/cart", "", "", 401),
        ("OPTIONS /api/cart", asks, "data", 401),
        ("GET /api/cart", asks, "", 401),
    ] {
        let length = body.len();
        let request =
            format!("{start} HTTP/1.1\r\nhost: web\r\n{fields}content-length: {length}\r\n\r\n{body}");
        assert_eq!(send(sidecar.inbound(), request).await.status, status, "{start} {fields} {body}");
    }
}

#[tokio::test]
async fn a_rejected_grpc_call_gets_unauthenticated() {
    let (app, folder) = (App::with_body("hello").await, Directory::new());
    write(&folder.0.join("jwks.json"), &Key::new("one").jwks());
    let sidecar = sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json") })).await;
    let client = Http2::connect(sidecar.inbound()).await;
    let call = Request::post("http://web/shop.Cart/Get").header("content-type", "application/grpc");
    let call = call.header("authorization", "Bearer a.b.c").body(Bytes::new()).expect("a valid request");
    let response = client.send(call).await.expect("a response");
    assert_eq!((response.status, response.field("grpc-status")), (200, Some("16")));
    let plain = client.send(http2::get("web", "/")).await.expect("a response");
    assert_eq!((plain.status, plain.field("www-authenticate")), (401, Some("Bearer")));
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn a_secret_file_verifies_hs256_unless_others_can_change_it() {
    let (app, folder) = (App::with_body("hello").await, Directory::new());
    let path = folder.0.join("secret");
    fs::write(&path, format!("\u{feff}{SECRET}\r\n")).expect("the secret file can be written");
    // The mode of files mounted by Kubernetes.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("the secret file's mode can be set");
    let sidecar = sidecar(&app, json!({ "secret_file": path })).await;
    let message =
        format!("{}.{}", base64(br#"{"alg":"HS256"}"#), base64(claims(json!({})).to_string().as_bytes()));
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    let token = format!("{message}.{}", base64(hmac::sign(&key, message.as_bytes()).as_ref()));
    assert_eq!(send_token(&sidecar, &token).await.status, 200);

    let warnings = sidecar.log().matches("secret file is readable by every user of this machine").count();
    assert_eq!(warnings, 1);

    fs::set_permissions(&path, fs::Permissions::from_mode(0o646)).expect("the secret file's mode can be set");
    sidecar.until_metric("outrigger_jwks_refreshes_total", &["result=\"failure\""], 1.0).await;
    assert!(sidecar.log().contains("every user can change"));
    assert!(!sidecar.log().contains(SECRET));
    // The old secret stays in use, because without it all tokens would be rejected.
    assert_eq!(send_token(&sidecar, &token).await.status, 200);
}

#[tokio::test]
async fn a_changed_file_changes_the_keys_and_a_broken_one_does_not() {
    let (app, folder) = (App::with_body("hello").await, Directory::new());
    let (old, new) = (Key::new("old"), Key::new("new"));
    let path = folder.0.join("jwks.json");
    write(&path, &old.jwks());
    let sidecar = sidecar(&app, json!({ "jwks_file": path })).await;
    let (old_token, new_token) = (old.token(&claims(json!({}))), new.token(&claims(json!({}))));
    assert_eq!(send_token(&sidecar, &old_token).await.status, 200);
    assert_refused(&send_token(&sidecar, &new_token).await);

    write(&path, "{\"keys\": [ half");
    sidecar.until_metric("outrigger_jwks_refreshes_total", &["result=\"failure\""], 1.0).await;
    assert_eq!(send_token(&sidecar, &old_token).await.status, 200);

    write(&path, &new.jwks());
    eventually("a token signed with the new key is accepted", async || {
        (send_token(&sidecar, &new_token).await.status == 200).then_some(())
    })
    .await;
    assert_refused(&send_token(&sidecar, &old_token).await);
}

#[tokio::test]
async fn a_key_set_that_cannot_be_read_is_in_the_log_and_in_the_status_until_it_can() {
    let (app, key, folder) = (App::with_body("hello").await, Key::new("one"), Directory::new());
    let path = folder.0.join("jwks.json");
    let sidecar = sidecar(&app, json!({ "jwks_file": path })).await;
    let issuer = sidecar.status().await["token_issuers"][0].clone();
    assert_eq!((issuer["issuer"].as_str(), issuer["keys"].as_u64()), (Some(ISSUER), Some(0)));
    assert!(issuer["problem"].as_str().is_some_and(|problem| problem.contains("jwks.json")), "{issuer}");
    eventually("the sidecar logs the unreadable JWKS file", async || {
        sidecar.log().contains("JWT issuer keys").then_some(())
    })
    .await;

    write(&path, &format!("\u{feff}{}", key.jwks()));
    eventually("the issuer's status shows one key and no problem", async || {
        let issuer = sidecar.status().await["token_issuers"][0].clone();
        (issuer["keys"] == 1 && issuer["problem"].is_null()).then_some(())
    })
    .await;
    assert_eq!(send_token(&sidecar, &key.token(&claims(json!({ "sub": "J\u{f6}rg" })))).await.status, 200);
    assert_eq!(app.only_request().field("x-user"), Some("UTF-8''J%C3%B6rg"));
}

/// Response of a key server, which can be changed while it is running.
type SharedResponse = Arc<Mutex<Vec<u8>>>;

async fn server(first: Vec<u8>) -> (App, SharedResponse) {
    let response: SharedResponse = Arc::new(Mutex::new(first));
    let shared = Arc::clone(&response);
    (App::responding(move |_| shared.lock().expect("the mutex is not poisoned").clone()).await, response)
}

#[tokio::test]
async fn the_jwks_url_is_fetched_again_when_a_token_names_an_unknown_key() {
    let app = App::with_body("hello").await;
    let (old, new) = (Key::new("old"), Key::new("new"));
    let (idp, response) = server(ok(&old.jwks())).await;
    let url = format!("http://{}/keys?a=b", idp.address);
    let sidecar = sidecar(&app, json!({ "jwks_url": url, "jwks_refresh": "1h" })).await;
    let (old_token, new_token) = (old.token(&claims(json!({}))), new.token(&claims(json!({}))));
    eventually("the keys are fetched", async || {
        (send_token(&sidecar, &old_token).await.status == 200).then_some(())
    })
    .await;
    let fetched = idp.requests()[0].clone();
    assert_eq!((fetched.target(), fetched.field("host")), ("/keys?a=b", Some(&*idp.endpoint())));

    *response.lock().expect("the mutex is not poisoned") = ok(&new.jwks());
    let before = idp.requests().len();
    eventually("the new key is fetched", async || {
        (send_token(&sidecar, &new_token).await.status == 200).then_some(())
    })
    .await;
    // Regardless of the number of tokens with an unknown key.
    assert!(idp.requests().len() - before <= 2, "{}", idp.requests().len());
    assert_refused(&send_token(&sidecar, &old_token).await);
}

#[tokio::test]
#[ignore = "full level: waits for eight refreshes"]
async fn cached_keys_survive_any_failure_of_the_jwks_server() {
    let app = App::with_body("hello").await;
    let key = Key::new("one");
    let (idp, response) = server(ok(&key.jwks())).await;
    let url = format!("http://{}/keys", idp.address);
    let sidecar = sidecar(&app, json!({ "jwks_url": url, "jwks_refresh": "1s" })).await;
    let token = key.token(&claims(json!({})));
    eventually("the keys are fetched", async || {
        (send_token(&sidecar, &token).await.status == 200).then_some(())
    })
    .await;
    let huge = ok(&format!("{{\"keys\":[{}", " ".repeat(2 * 1024 * 1024)));
    let redirect = b"HTTP/1.1 302 Found\r\nlocation: http://127.0.0.1:1/\r\ncontent-length: 0\r\n\r\n";
    for fault in [
        b"HTTP/1.1 500 Oops\r\ncontent-length: 0\r\n\r\n".to_vec(),
        redirect.to_vec(),
        ok("<html>maintenance</html>"),
        ok("{\"keys\":[]}"),
        huge,
        b"HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{\"keys\"".to_vec(),
        b"garbage\r\n\r\n".to_vec(),
    ] {
        let failures = sidecar.metric("outrigger_jwks_refreshes_total", &["result=\"failure\""]).await;
        *response.lock().expect("the mutex is not poisoned") = fault;
        sidecar.until_metric("outrigger_jwks_refreshes_total", &["result=\"failure\""], failures + 1.0).await;
        assert_eq!(send_token(&sidecar, &token).await.status, 200);
    }
    // The key server is stopped.
    let failures = sidecar.metric("outrigger_jwks_refreshes_total", &["result=\"failure\""]).await;
    idp.stop().await;
    sidecar.until_metric("outrigger_jwks_refreshes_total", &["result=\"failure\""], failures + 1.0).await;
    assert_eq!(send_token(&sidecar, &token).await.status, 200);
    assert_refused(&send_token(&sidecar, &Key::new("two").token(&claims(json!({})))).await);
}

#[tokio::test]
async fn tokens_are_rejected_until_keys_are_loaded() {
    let app = App::with_body("hello").await;
    let idp = App::script(|mut connection| async move {
        // The key server never responds.
        connection.until_closed().await;
    })
    .await;
    let url = format!("http://{}/keys", idp.address);
    let sidecar = sidecar(&app, json!({ "jwks_url": url })).await;
    assert_refused(&send_token(&sidecar, &Key::new("one").token(&claims(json!({})))).await);
    sidecar.until_metric("outrigger_jwks_refreshes_total", &["result=\"failure\""], 1.0).await;
    assert!(sidecar.log().contains("timed out after 5s"));
    assert!(app.requests().is_empty());
}

/// A key server for `localhost` with a self-signed certificate; returns it with the certificate.
async fn tls_server(jwks: String) -> (App, String) {
    let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()])
        .expect("certificate generation succeeds");
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der()));
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(&[&TLS13])
        .expect("the crypto provider supports TLS 1.3")
        .with_no_client_auth()
        .with_single_cert(vec![generated.cert.der().clone()], key)
        .expect("the key matches the certificate");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let app = App::script(move |connection| {
        let (acceptor, jwks) = (acceptor.clone(), jwks.clone());
        async move {
            let Ok(stream) = acceptor.accept(connection.wire.stream).await else { return };
            let mut wire = Wire::new(stream);
            if wire.head().await.is_some() {
                let _ = wire.write(&ok(&jwks)).await;
            }
        }
    })
    .await;
    (app, generated.cert.pem())
}

#[tokio::test]
async fn the_certificate_of_the_jwks_server_is_verified() {
    let (app, folder, key) = (App::with_body("hello").await, Directory::new(), Key::new("one"));
    let (idp, certificate) = tls_server(key.jwks()).await;
    let (_, other) = tls_server(String::new()).await;
    let (good, bad) = (folder.0.join("good.pem"), folder.0.join("bad.pem"));
    write(&good, &certificate);
    write(&bad, &other);
    let url = format!("https://localhost:{}/keys", idp.address.port());
    let token = key.token(&claims(json!({})));

    let trusting = sidecar(&app, json!({ "jwks_url": url, "ca_file": good })).await;
    eventually("the keys are fetched", async || {
        (send_token(&trusting, &token).await.status == 200).then_some(())
    })
    .await;

    let wrong_ca = sidecar(&app, json!({ "jwks_url": url, "ca_file": bad })).await;
    wrong_ca.until_metric("outrigger_jwks_refreshes_total", &["result=\"failure\""], 1.0).await;
    assert!(wrong_ca.log().contains("TLS handshake failed"), "{}", wrong_ca.log());
    assert_refused(&send_token(&wrong_ca, &token).await);
}

#[tokio::test]
async fn a_reload_applies_jwt_settings_to_open_connections() {
    let (app, folder, key) = (App::with_body("hello").await, Directory::new(), Key::new("one"));
    write(&folder.0.join("jwks.json"), &key.jwks());
    let mut sidecar =
        sidecar(&app, json!({ "jwks_file": folder.0.join("jwks.json"), "required": false })).await;
    let mut client = crate::support::Client::connect(sidecar.inbound()).await;
    assert_eq!(client.get("web", "/").await.status, 200);
    let entry = json!({
        "issuer": ISSUER, "audiences": ["web"], "jwks_file": folder.0.join("jwks.json"), "required": true,
    });
    sidecar.edit(json!({ "intentions": { "jwt": [entry] } }));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(client.get("web", "/").await.status, 401);
    // The issuer has not changed, so its keys stay available.
    assert_eq!(send_token(&sidecar, &key.token(&claims(json!({})))).await.status, 200);
}
