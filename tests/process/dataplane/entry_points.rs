//! Entry points: what visitors reach and what they cannot steer, TLS and redirects, reloads and drains.

use std::net::SocketAddr;

use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::edge_tls::{connect_to, listener, write_cert};
use crate::{
    sidecar::state::outrigger,
    support::{
        App, Client, Sidecar, eventually, get, ok, send,
        sidecar::{Directory, free_address, with},
        wait_until,
    },
};

/// Returns the address of the entry point `name`.
pub(crate) async fn address(sidecar: &Sidecar, name: &str) -> SocketAddr {
    let status = sidecar.status().await;
    status["listeners"]["http"][name].as_str().expect("the status lists it").parse().expect("an address")
}

/// The listener `public`, with `keys`, publishes `/public` of `shop`. The application may call all of it.
fn edge(shop: &App, keys: Value) -> Value {
    json!({
        "listeners": { "http": [with(json!({ "name": "public", "address": "127.0.0.1:0" }), keys)] },
        "routes": [
            { "name": "inside", "match": { "hosts": ["shop"] }, "service": "shop" },
            {
                "name": "published", "listeners": ["public"], "match": { "path_prefix": "/public" }, "service": "shop",
                "fault": { "headers": true },
            },
        ],
        "services": { "shop": { "endpoints": [shop.endpoint()] } },
    })
}

#[tokio::test]
async fn a_visitor_gets_neither_the_routes_nor_the_tunnels_of_the_application() {
    let (shop, db) = (App::with_body("shop").await, App::with_body("db").await);
    let mut config = edge(&shop, json!({}));
    let tunnel = json!({ "match": { "hosts": ["db"], "methods": ["CONNECT"] }, "service": "db" });
    config["routes"].as_array_mut().expect("a list").push(tunnel);
    config["services"]["db"] = json!({ "protocol": "tcp", "endpoints": [db.endpoint()] });
    let sidecar = Sidecar::start(config).await;
    let public = address(&sidecar, "public").await;
    for (start, status) in [
        ("GET /admin", 404),
        ("GET http://shop/admin", 404),
        ("GET /public/../admin", 404),
        ("GET /public/%2e%2e/admin", 404),
        ("GET /public/..%2fadmin", 400),
        ("GET /public/..;/admin", 400),
        ("OPTIONS *", 404),
    ] {
        assert_eq!(
            send(public, format!("{start} HTTP/1.1\r\nhost: shop\r\n\r\n")).await.status,
            status,
            "{start}"
        );
    }
    assert_eq!(send(public, "CONNECT db:1 HTTP/1.1\r\nhost: db:1\r\n\r\n").await.status, 405);
    assert_eq!((shop.requests().len(), db.accepted()), (0, 0));

    assert_eq!(get(public, "shop", "/public/a").await.text(), "shop");
    assert_eq!(get(sidecar.outbound(), "shop", "/admin").await.text(), "shop");
    assert_eq!(get(sidecar.outbound(), "www.example", "/public/a").await.status, 404);
    sidecar
        .until_metric("outrigger_http_requests_total", &["route=\"published\"", "source=\"tested\""], 1.0)
        .await;

    let explained = |url| outrigger(&sidecar, &["explain", "--listener", "public", url]).1;
    assert!(explained("http://shop/admin").contains("no route of this listener matches"));
    assert!(explained("http://shop/public").contains("published"));
}

#[tokio::test]
async fn the_hints_of_a_visitor_neither_act_nor_pass_unless_it_is_trusted() {
    let hints = [
        ("x-request-timeout-ms", "0"),
        ("x_request_timeout_ms", "0"),
        ("grpc-timeout", "1n"),
        ("x-outrigger-priority", "critical"),
        ("x-outrigger-fault-abort", "418"),
        ("x-outrigger-source", "admin"),
        ("x-forwarded-client-cert", "URI=spiffe://mesh/service/admin"),
        ("traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"),
        ("b3", "d"),
        ("x-b3-sampled", "1"),
        ("x-request-id", "chosen"),
        ("cdn-loop", "outrigger; service=shop"),
        ("x-forwarded-for", "192.0.2.1"),
        ("x-forwarded-proto", "https"),
        ("x-real-ip", "192.0.2.1"),
        ("forwarded", "for=192.0.2.1"),
    ];
    let fields = hints.map(|(name, value)| format!("{name}: {value}\r\n")).concat();
    let request = format!("GET /public HTTP/1.1\r\nhost: www.example\r\nidempotency-key: a\r\n{fields}\r\n");
    let shop = App::with_body("shop").await;
    let mut sidecar = Sidecar::start(edge(&shop, json!({}))).await;
    let public = address(&sidecar, "public").await;
    assert_eq!(send(public, &request).await.status, 200);
    let seen = shop.only_request();
    for (name, value) in hints {
        assert_ne!(seen.field(name), Some(value), "{name}");
    }
    let told = ["x-forwarded-for", "x-forwarded-proto", "x-forwarded-host", "idempotency-key"];
    assert_eq!(told.map(|name| seen.field(name)), ["127.0.0.1", "http", "www.example", "a"].map(Some));

    sidecar.edit(edge(&shop, json!({ "clients": "trusted" })));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(send(public, &request).await.status, 418);
    assert_eq!(get(public, "shop", "/admin").await.status, 404);
}

#[tokio::test]
async fn one_port_redirects_to_others_whose_certificates_are_renewed() {
    let (folder, shop) = (Directory::new(), App::with_body("shop").await);
    let first = write_cert(&folder.0, "shop", "shop.example");
    let tls = &listener(&folder.0, &["shop"])["listeners"]["outbound"]["tls"];
    let secure = |name| json!({ "name": name, "address": "127.0.0.1:0", "tls": tls });
    let sidecar = Sidecar::start(json!({
        "listeners": { "http": [{ "name": "plain", "address": "127.0.0.1:0" }, secure("one"), secure("two")] },
        "routes": [
            { "listeners": ["plain"], "redirect": { "scheme": "https", "status": 308 } },
            { "listeners": ["one", "two"], "service": "shop" },
        ],
        "services": { "shop": { "endpoints": [shop.endpoint()] } },
    }))
    .await;
    let redirect = get(address(&sidecar, "plain").await, "shop.example:80", "/a?b").await;
    assert_eq!((redirect.status, redirect.field("location")), (308, Some("https://shop.example/a?b")));
    let stream = connect_to(address(&sidecar, "one").await, "shop.example", &first, &[]).await.expect("TLS");
    assert_eq!(Client::from_stream(stream).get("shop.example", "/").await.text(), "shop");
    assert_eq!(shop.only_request().field("x-forwarded-proto"), Some("https"));

    let second = write_cert(&folder.0, "shop", "shop.example");
    for name in ["one", "two"] {
        let address = address(&sidecar, name).await;
        eventually(name, async || connect_to(address, "shop.example", &second, &[]).await.ok()).await;
    }
}

#[tokio::test]
async fn a_reload_opens_and_closes_entry_points_or_changes_nothing() {
    let (shop, first, second) = (App::with_body("shop").await, free_address(), free_address());
    let mut sidecar = Sidecar::start(edge(&shop, json!({ "address": first }))).await;
    let mut visitor = Client::connect(first).await;
    let absent = json!({ "certificates": [{ "cert_file": "/absent.crt", "key_file": "/absent.key" }] });
    // The outbound listener keeps its port until a restart, and must not get a share of the visitors.
    for keys in [json!({ "address": second, "tls": absent }), json!({ "address": sidecar.outbound() })] {
        sidecar.edit(edge(&shop, keys));
        let (status, problem) = sidecar.reload().await;
        assert!(status != 200 && problem.to_string().contains("listener"), "{problem}");
        assert_eq!(visitor.get("h", "/public").await.status, 200);
    }
    sidecar.edit(edge(&shop, json!({ "address": second })));
    let (status, report) = sidecar.reload().await;
    assert_eq!((status, &report["restart_required"]), (200, &json!([])), "{report}");
    assert_eq!(get(second, "h", "/public").await.status, 200);
    visitor.closed().await;
    eventually("the old port is closed", async || TcpStream::connect(first).await.err()).await;
}

#[tokio::test]
async fn visitors_have_limits_of_their_own_and_leave_first_in_a_shutdown() {
    let release = std::sync::Arc::new(tokio::sync::Notify::new());
    let released = std::sync::Arc::clone(&release);
    let shop = App::script(move |mut connection| {
        let released = std::sync::Arc::clone(&released);
        async move {
            while let Some(request) = connection.request().await {
                if request.target() == "/public/slow" {
                    released.notified().await;
                }
                connection.send(ok("shop")).await;
            }
        }
    })
    .await;
    let limits = json!({ "listeners": { "max_requests": 1 } });
    let mut sidecar = Sidecar::start(with(edge(&shop, json!({})), limits)).await;
    let public = address(&sidecar, "public").await;
    let (mut slow, mut idle) = (Client::connect(public).await, Client::connect(public).await);
    slow.send("GET /public/slow HTTP/1.1\r\nhost: h\r\n\r\n").await;
    wait_until("the request has arrived", || shop.requests().len() == 1).await;
    assert_eq!(idle.get("h", "/public").await.status, 503);
    assert_eq!(get(sidecar.outbound(), "shop", "/").await.status, 200);

    sidecar.signal("TERM");
    eventually("visitors are refused", async || TcpStream::connect(public).await.err()).await;
    idle.closed().await;
    assert_eq!(get(sidecar.outbound(), "shop", "/").await.status, 200);
    release.notify_one();
    assert_eq!(slow.response().await.text(), "shop");
    drop((slow, idle));
    assert!(sidecar.wait_for_exit().await.success());
}

#[tokio::test]
async fn visitors_who_ask_for_unpublished_paths_or_leave_early_cause_no_condition() {
    let shop = App::script(async |mut connection| while connection.request().await.is_some() {}).await;
    let sidecar = Sidecar::start(edge(&shop, json!({}))).await;
    let public = address(&sidecar, "public").await;
    let until_status = async |text| {
        eventually(text, async || {
            Some(sidecar.status().await["conditions"].to_string()).filter(|all| all.contains(text))
        })
        .await
    };
    // The subject of the test is a silence of more than 5 s, in which no visitor waits for long.
    for _ in 0..40 {
        assert_eq!(get(public, "shop", "/wp-login.php").await.status, 404);
        let mut visitor = Client::connect(public).await;
        visitor.send("GET /public HTTP/1.1\r\nhost: shop\r\n\r\n").await;
        tokio::time::sleep(std::time::Duration::from_millis(180)).await;
    }
    assert_eq!(get(sidecar.outbound(), "typo", "/").await.status, 404);
    let all = until_status("typo").await;
    assert!(!all.contains("`shop`"), "{all}");

    let mut patient = Client::connect(public).await;
    patient.send("GET /public HTTP/1.1\r\nhost: shop\r\n\r\n").await;
    until_status("endpoint-hanging").await;
}
