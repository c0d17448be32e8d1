//! Whom an idempotency key belongs to: users and calling services are kept apart, versions of a service are not. Also
//! `outrigger idempotency`. src/sidecar/idempotency/credentials/ tests what identifies a user.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
};

use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use crate::{
    dataplane::jwt::{ISSUER, Key, claims},
    dataplane::mtls::mtls_config,
    mesh::store::{KEY, kv},
    sidecar::state::{outrigger, parse_json, until_current},
    support::{
        App, Connection, Response, Sidecar,
        authority::{Authority, CertDir},
        eventually, get, ok, send,
        sidecar::{Directory, free_address, with},
    },
};

/// A mesh with mutual TLS, whose store has one server.
struct Shop {
    authority: Authority,
    gossip: String,
    certificates: Vec<CertDir>,
    server: Sidecar,
    _data: Directory,
}

impl Shop {
    async fn start() -> Self {
        let (authority, gossip, data) =
            (Authority::new("mesh"), free_address().to_string(), Directory::new());
        let certificate = CertDir::for_service(&authority, "keeper");
        let config = json!({
            "mesh": { "node": "keeper", "bind": gossip, "gossip_key": KEY, "profile": "local", "data_dir": data.0.join("mesh") },
            "store": { "mode": "server", "bind": "127.0.0.1:0", "bootstrap_expect": 1, "data_dir": data.0.join("store") },
        });
        let server = Sidecar::start(mtls_config("keeper", &certificate, "strict", config)).await;
        Self { authority, gossip, certificates: vec![certificate], server, _data: data }
    }

    /// Starts a sidecar of `service`, and waits until it reaches the store.
    async fn join(&mut self, service: &str, overrides: Value) -> Sidecar {
        let (authority, node) = (&self.authority, format!("{service}-{}", self.certificates.len()));
        let certificate = CertDir::for_service(authority, service);
        let config = json!({
            "mesh": {
                "node": node, "bind": "127.0.0.1:0", "join": [self.gossip], "gossip_key": KEY, "profile": "local", "data_dir": "none",
            },
            "store": { "bind": "127.0.0.1:0" },
        });
        let sidecar =
            Sidecar::start(mtls_config(service, &certificate, "permissive", with(config, overrides))).await;
        self.certificates.push(certificate);
        eventually("a store", async || (kv(&sidecar, &["get", "nothing"]).0 == Some(5)).then_some(())).await;
        sidecar
    }

    async fn callee(&mut self, service: &str, app: &App, overrides: Value) -> Sidecar {
        let config = json!({ "service": { "address": app.endpoint(), "idempotency": {} } });
        self.join(service, with(config, overrides)).await
    }

    /// Starts a sidecar of `service` that calls `pay`, and waits until it can.
    async fn caller(&mut self, service: &str) -> Sidecar {
        let config = json!({ "services": { "pay": {} }, "routes": [{ "name": "pay", "service": "pay" }] });
        let sidecar = self.join(service, config).await;
        eventually("pay responds", async || {
            (get(sidecar.outbound(), "pay", "/").await.status == 200).then_some(())
        })
        .await;
        sidecar
    }
}

/// An application whose receipts have its `name` and a number. It responds to `authorization: STATUS` with that status.
async fn payments(name: &'static str) -> App {
    let count = AtomicUsize::new(0);
    App::responding(move |request| {
        if request.target() != "/pay" {
            return ok(name);
        }
        let status = request.field("authorization").and_then(|field| field.parse().ok()).unwrap_or(201);
        let body = format!("{name} {}", count.fetch_add(1, Relaxed));
        format!(
            "HTTP/1.1 {status} X\r\nset-cookie: login={body}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
        .into_bytes()
    })
    .await
}

fn executions(app: &App) -> usize {
    app.requests().iter().filter(|request| request.target() == "/pay").count()
}

/// `field` is one more line of the head.
async fn pay(address: SocketAddr, key: &str, field: &str) -> Response {
    send(address, format!("POST /pay HTTP/1.1\r\nhost: pay\r\nidempotency-key: {key}\r\n{field}\r\ncontent-length: 2\r\n\r\n10")).await
}

/// `ada:x` and `bob:x`.
const ADA: &str = "authorization: Basic YWRhOng=";
const BOB: &str = "authorization: Basic Ym9iOng=";

#[tokio::test(flavor = "multi_thread")]
async fn each_user_of_each_calling_service_gets_a_response_of_its_own_and_no_cookie_twice() {
    let (mut shop, app) = (Shop::start().await, payments("paid").await);
    let _pay = shop.callee("pay", &app, json!({})).await;
    let callers = [shop.caller("cart").await, shop.caller("web").await];
    let users = [ADA, BOB, "cookie: session=ada", "x-api-key: ada", "x-user-id: eve"];
    for is_repeated in [false, true] {
        let clients = callers.iter().flat_map(|caller| users.map(|user| (caller.outbound(), user)));
        for (number, (address, user)) in clients.enumerate() {
            let response = pay(address, "order-1", user).await;
            assert_eq!((response.status, response.text()), (201, format!("paid {number}")), "{user}");
            assert_eq!(response.field("idempotent-replayed").is_some(), is_repeated);
            assert_eq!(response.field("set-cookie").is_none(), is_repeated);
        }
    }
    let renewed = pay(callers[0].outbound(), "order-1", "cookie: session=renewed").await;
    assert_eq!(parse_json(&renewed.text())["reason"], "idempotency_credentials_changed");
    assert_eq!((renewed.status, executions(&app)), (409, 10));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_wider_scope_shares_the_response_but_neither_cookies_nor_denials() {
    let (mut shop, app) = (Shop::start().await, payments("paid").await);
    let sidecar =
        shop.callee("pay", &app, json!({ "service": { "idempotency": { "scope": "service" } } })).await;
    for status in [401, 403] {
        assert_eq!(pay(sidecar.inbound(), "a", &format!("authorization: {status}")).await.status, status);
    }
    assert_eq!(pay(sidecar.inbound(), "a", ADA).await.field("set-cookie"), Some("login=paid 2"));
    let shared = pay(shop.caller("cart").await.outbound(), "a", BOB).await;
    assert_eq!((&*shared.text(), shared.field("set-cookie")), ("paid 2", None));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn the_keys_of_a_route_belong_to_a_user_of_the_calling_service() {
    let (mut shop, app) = (Shop::start().await, payments("paid").await);
    let config = json!({
        "services": { "bank": { "endpoints": [app.endpoint()], "tls": { "mode": "disabled" } } },
        "routes": [{ "name": "bank", "service": "bank", "idempotency": {} }],
    });
    let mut receipts = Vec::new();
    for service in ["cart", "web", "cart"] {
        let caller = shop.join(service, config.clone()).await;
        for user in [ADA, BOB] {
            receipts.push(pay(caller.outbound(), "a", user).await.text());
        }
    }
    assert_eq!(receipts, ["paid 0", "paid 1", "paid 2", "paid 3", "paid 0", "paid 1"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_request_with_a_refreshed_token_does_not_run_again() {
    let (mut shop, app, key, folder) =
        (Shop::start().await, payments("paid").await, Key::new("1"), Directory::new());
    let jwks = folder.0.join("jwks.json");
    std::fs::write(&jwks, key.jwks()).expect("the file is writable");
    let issuer = json!({ "issuer": ISSUER, "audiences": ["web"], "required": false, "jwks_file": jwks, "forward_token": false });
    let verifying = shop.callee("pay", &app, json!({ "intentions": { "jwt": [issuer] } })).await;
    let trusting = shop.callee("ship", &app, json!({})).await;
    let token = |sub: &str, id: u8| {
        format!("authorization: Bearer {}", key.token(&claims(json!({ "sub": sub, "jti": id }))))
    };

    assert_eq!(pay(verifying.inbound(), "a", &token("ada", 1)).await.text(), "paid 0");
    assert_eq!(pay(verifying.inbound(), "a", &token("ada", 2)).await.text(), "paid 0");
    assert_eq!(pay(verifying.inbound(), "a", &token("bob", 3)).await.text(), "paid 1");

    // This sidecar cannot tell a refreshed token from a forged one.
    assert_eq!(pay(trusting.inbound(), "a", &token("ada", 1)).await.text(), "paid 2");
    let refused = pay(trusting.inbound(), "a", &token("ada", 2)).await;
    assert_eq!(
        (refused.status, &parse_json(&refused.text())["reason"]),
        (409, &json!("idempotency_credentials_changed"))
    );
    assert_eq!(pay(trusting.inbound(), "a", &token("bob", 3)).await.text(), "paid 3");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_key_with_an_unknown_outcome_is_explained_shown_and_released() {
    let mut shop = Shop::start().await;
    let app = App::script(|mut connection: Connection| async move {
        while let Some(request) = connection.request().await {
            if request.field("x-crash").is_some() {
                return connection.reset();
            }
            connection.send(ok("paid")).await;
        }
    })
    .await;
    let sidecar = shop.callee("pay", &app, json!({})).await;
    let command = |arguments: &[&str]| outrigger(&sidecar, &[&["idempotency"], arguments].concat());
    assert_eq!(command(&["show", "a"]).0, Some(5));
    let first = pay(sidecar.inbound(), "a", &format!("{ADA}\r\nx-crash: 1")).await;
    assert_eq!(first.status, 502);
    assert_eq!(pay(sidecar.inbound(), "a", &format!("{BOB}\r\nx-crash: 1")).await.status, 502);

    let refused = pay(sidecar.inbound(), "a", ADA).await;
    assert_eq!((refused.status, refused.field("content-type")), (409, Some("application/problem+json")));
    let problem = parse_json(&refused.text());
    assert_eq!(
        (&problem["status"], &problem["reason"]),
        (&json!(409), &json!("idempotency_outcome_unknown"))
    );
    let record = problem["record"].as_str().expect("the ID of the record");
    let shown = parse_json(&command(&["show", "a", "--record", record, "-o", "json"]).1);
    let item = &shown["items"][0];
    assert_eq!(
        (item["state"].as_str(), item["request_id"].as_str()),
        (Some("unknown"), first.field("x-request-id"))
    );

    let (code, output) = command(&["release", "a"]);
    assert!(code == Some(7) && output.contains(record) && output.contains("--record"), "{output}");
    assert_eq!(command(&["release", "a", "--record", record]).0, Some(0));
    assert_eq!(pay(sidecar.inbound(), "a", BOB).await.status, 409);
    assert_eq!(pay(sidecar.inbound(), "a", ADA).await.text(), "paid");

    let (code, output) = command(&["show", "a"]);
    assert!(code == Some(0) && output.contains("answered  200") && !output.contains("paid"), "{output}");
    assert_eq!(command(&["release", "a", "--record", record]).0, Some(7));
    assert_eq!(pay(sidecar.inbound(), "a", ADA).await.field("idempotent-replayed"), Some("true"));
    assert_eq!(command(&["release", "a", "--record", record, "--force"]).0, Some(0));
    assert_eq!(pay(sidecar.inbound(), "a", ADA).await.field("idempotent-replayed"), None);
    assert_eq!(executions(&app), 4);
}

/// Sends each of `keys` three times, two of them at once, while half of the requests go to `to`, a new version of `pay`
/// that is the service `service`.
async fn keys_run_once_during_a_canary(keys: usize, service: &str, to: &str) {
    let (mut shop, old, new) = (Shop::start().await, payments("old").await, payments("new").await);
    let tags = |version| json!({ "service": { "tags": { "version": version } } });
    let pay_v1 = shop.callee("pay", &old, tags("v1")).await;
    let cart = shop.caller("cart").await;
    let address = cart.outbound();
    let before = pay(address, "before", ADA).await.text();
    let _pay_v2 = shop.callee(service, &new, tags("v2")).await;
    until_current(&shop.server, 4).await;
    // Forced, because this sidecar may not know the new instance yet.
    let start = ["canary", "start", "pay", "--to", to, "--steps", "50%", "--max-p99", "1m", "--force"];
    let (code, output) = outrigger(&pay_v1, &start);
    assert_eq!(code, Some(0), "{output}");
    eventually("the new version responds", async || {
        (get(address, "pay", "/").await.text() == "new").then_some(())
    })
    .await;

    let send_thrice = async |number: usize| {
        let key = format!("order-{number}");
        let (one, two) = tokio::join!(pay(address, &key, ADA), pay(address, &key, ADA));
        let all =
            [one, two, pay(address, &key, ADA).await].map(|response| (response.status, response.text()));
        assert!(all.iter().all(|one| one.0 == 201 && *one == all[0]), "{key}: {all:?}");
        all[0].1.clone()
    };
    let receipts: BTreeSet<String> =
        stream::iter(0..keys).map(send_thrice).buffer_unordered(16).collect().await;
    for _ in 0..20 {
        assert_eq!(pay(address, "before", ADA).await.text(), before);
    }
    assert_eq!((receipts.len(), executions(&old) + executions(&new) - 1), (keys, keys));
    assert!(executions(&old) > 1 && executions(&new) > 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn keys_run_once_during_a_canary_to_another_service() {
    keys_run_once_during_a_canary(50, "pay-v2", "pay-v2").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: 3000 requests with a key"]
async fn a_thousand_keys_run_once_during_a_canary_to_another_service() {
    keys_run_once_during_a_canary(1000, "pay-v2", "pay-v2").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: 3000 requests with a key"]
async fn a_thousand_keys_run_once_during_a_canary_by_tags() {
    keys_run_once_during_a_canary(1000, "pay", "version=v2").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn keys_that_a_full_quota_rejects_count_for_neither_version_of_a_canary() {
    let (mut shop, old, new) = (Shop::start().await, payments("old").await, payments("new").await);
    let tags = |version| json!({ "service": { "tags": { "version": version } } });
    let pay_v1 = shop.callee("pay", &old, tags("v1")).await;
    let _pay_v2 = shop.callee("pay", &new, tags("v2")).await;
    let cart = shop.caller("cart").await;
    until_current(&shop.server, 4).await;
    let succeed = |arguments: &[&str]| assert_eq!(outrigger(&pay_v1, arguments).0, Some(0), "{arguments:?}");
    succeed(&["kv", "put", "outrigger/quotas", r#"{"idempotency_per_service": 65536}"#]);
    let mut keys = (0..1000).map(|number| format!("order-{number}"));
    while pay(cart.outbound(), &keys.next().expect("the quota fills"), ADA).await.status != 503 {}
    succeed(&[
        "canary",
        "start",
        "pay",
        "--to",
        "version=v2",
        "--steps",
        "50%",
        "--max-p99",
        "1m",
        "--force",
    ]);
    until_current(&pay_v1, 4).await;
    for key in keys.take(40) {
        assert_eq!(pay(cart.outbound(), &key, ADA).await.status, 503);
    }
    assert_eq!(get(cart.outbound(), "pay", "/").await.status / 100, 2);
    let counts = eventually("the canary has counted", async || {
        let progress = shop.server.admin_json("/v1/canaries").await["items"][0]["progress"].take();
        let sum = |name: &str| Some(progress["old"][name].as_u64()? + progress["new"][name].as_u64()?);
        Some((sum("requests")?, sum("errors")?)).filter(|(requests, _)| *requests > 0)
    });
    assert_eq!(counts.await, (1, 0));
}
