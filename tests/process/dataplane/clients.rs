//! Behind a load balancer, all features agree on the address, scheme and host of a client, and clients cannot forge them.

use serde_json::{Value, json};

use crate::support::{
    App, Response, Sidecar, send,
    sidecar::{api, with},
};

async fn edge(app: &App, listener: Value) -> Sidecar {
    let limit = json!({ "rate": "1/h", "burst": 1, "key": "source_address" });
    Sidecar::start(with(
        api(&[app.endpoint()]),
        json!({
            "listeners": { "outbound": listener },
            "routes": [
                { "name": "moved", "match": { "path": "/old" }, "redirect": { "path": "/new" } },
                { "name": "limited", "match": { "path": "/limited" }, "service": "api", "rate_limit": limit },
                { "name": "all", "service": "api" },
            ],
            "services": { "api": { "session_affinity": { "cookie": "sid" } } },
        }),
    ))
    .await
}

/// Sends a request as a load balancer forwards it for a `client` that claims to be another one.
async fn forwarded(sidecar: &Sidecar, path: &str, client: &str) -> Response {
    let fields = format!(
        "x-forwarded-for: 6.6.6.6, {client}\r\nx-forwarded-proto: https\r\nx-forwarded-host: shop.example"
    );
    send(sidecar.outbound(), format!("GET {path} HTTP/1.1\r\nhost: inner\r\n{fields}\r\n\r\n")).await
}

#[tokio::test]
async fn limits_logs_redirects_and_cookies_follow_a_trusted_load_balancer() {
    let app = App::with_body("hello").await;
    let sidecar = edge(&app, json!({ "trusted_hops": 1, "trusted_headers": ["x-forwarded-host"] })).await;
    for (client, status) in [("192.0.2.1", 200), ("192.0.2.1", 429), ("192.0.2.2", 200)] {
        assert_eq!(forwarded(&sidecar, "/limited", client).await.status, status);
    }
    assert_eq!(
        forwarded(&sidecar, "/old", "192.0.2.3").await.field("location"),
        Some("https://shop.example/new")
    );
    assert_eq!(sidecar.logged("/old").await["client"], "192.0.2.3");
    assert!(forwarded(&sidecar, "/", "192.0.2.4").await.field("set-cookie").unwrap().contains("; Secure"));
}

#[tokio::test]
async fn without_trusted_hops_forwarding_fields_change_nothing() {
    let app = App::with_body("hello").await;
    let sidecar = edge(&app, json!({})).await;
    for (client, status) in [("192.0.2.1", 200), ("192.0.2.2", 429)] {
        assert_eq!(forwarded(&sidecar, "/limited", client).await.status, status);
    }
    assert_eq!(forwarded(&sidecar, "/old", "192.0.2.3").await.field("location"), Some("http://inner/new"));
    assert_eq!(sidecar.logged("/old").await["client"], "127.0.0.1");
    assert!(!forwarded(&sidecar, "/", "192.0.2.4").await.field("set-cookie").unwrap().contains("Secure"));
}

#[tokio::test]
async fn a_proxy_header_tells_the_address_and_the_scheme() {
    let app = App::with_body("hello").await;
    let sidecar = edge(&app, json!({ "proxy_protocol": "required" })).await;
    let header =
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x14\xc0\0\x02\x09\x0a\0\0\x01\x04\xd2\x01\xbb\x20\0\x05\x01\0\0\0\0";
    let request = b"GET /old HTTP/1.1\r\nhost: shop.example\r\nx-forwarded-for: 6.6.6.6\r\n\r\n";
    let response = send(sidecar.outbound(), [&header[..], request].concat()).await;
    assert_eq!(response.field("location"), Some("https://shop.example/new"));
    assert_eq!(sidecar.logged("/old").await["client"], "192.0.2.9");
}

#[tokio::test]
async fn external_authorization_learns_the_client_from_a_trusted_load_balancer() {
    let (app, authz) = (App::with_body("hello").await, App::with_body("").await);
    let sidecar = Sidecar::start(with(
        api(&[authz.endpoint()]),
        json!({
            "service": { "name": "web", "address": app.endpoint() },
            "listeners": { "inbound": { "trusted_hops": 1 } },
            "intentions": { "ext_authz": { "service": "api", "timeout": "10s" } },
        }),
    ))
    .await;
    let request = "GET / HTTP/1.1\r\nhost: web\r\nx-forwarded-for: 6.6.6.6, 192.0.2.1\r\nx-forwarded-proto: https\r\n\r\n";
    assert_eq!(send(sidecar.inbound(), request).await.text(), "hello");
    let check = authz.only_request();
    assert_eq!(
        (check.field("x-forwarded-for"), check.field("x-forwarded-proto")),
        (Some("192.0.2.1"), Some("https"))
    );
}
