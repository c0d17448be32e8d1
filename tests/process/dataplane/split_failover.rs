//! `failover` of a route: the other targets of a split take what one of them cannot.

use serde_json::{Value, json};

use crate::{
    dataplane::tcp::echo,
    support::{
        App, Client, Response, Sidecar, eventually, send,
        sidecar::{free_address, with},
    },
};

/// A route with equal shares for the services `a` and `b`, and none for `idle`.
fn split(a: &str, b: &str, idle: &str) -> Value {
    let side = |name: &str, weight: u32| {
        let headers =
            json!({ "request": { "set": { name: "secret" } }, "response": { "set": { "side": name } } });
        json!({ "service": name, "weight": weight, "headers": headers })
    };
    json!({
        "routes": [{ "name": "shop", "split": [side("a", 1), side("b", 1), side("idle", 0)], "failover": true }],
        "services": { "a": { "endpoints": [a] }, "b": { "endpoints": [b] }, "idle": { "endpoints": [idle] } },
    })
}

async fn posts(sidecar: &Sidecar) -> Vec<Response> {
    let mut responses = Vec::new();
    for _ in 0..40 {
        responses.push(
            send(sidecar.outbound(), "POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\nhi").await,
        );
    }
    responses
}

async fn failing() -> App {
    App::responding(|_| b"HTTP/1.1 503 No\r\ncontent-length: 0\r\n\r\n".to_vec()).await
}

#[tokio::test]
async fn the_other_side_takes_the_requests_of_one_that_is_unreachable_or_unhealthy_with_its_own_headers() {
    let (idle, sick) = (App::with_body("idle").await, failing().await);
    for (address, keys) in [
        (free_address().to_string(), json!({})),
        (free_address().to_string(), json!({ "retry": { "attempts": 0 } })),
        (free_address().to_string(), json!({ "wait_for_instance": "10m" })),
        (sick.endpoint(), json!({ "health_check": { "path": "/healthz" } })),
    ] {
        let b = App::with_body("b").await;
        let config =
            with(split(&address, &b.endpoint(), &idle.endpoint()), json!({ "services": { "a": keys } }));
        let sidecar = Sidecar::start(config).await;
        for response in posts(&sidecar).await {
            assert_eq!((response.text().as_str(), response.field("side")), ("b", Some("b")), "{keys}");
        }
        assert_eq!(b.requests().len(), 40);
        for request in b.requests() {
            assert_eq!((request.field("a"), request.field("b")), (None, Some("secret")));
        }
    }
}

#[tokio::test]
async fn a_request_that_was_processed_does_not_run_again_and_a_side_without_weight_gets_nothing() {
    let (a, idle) = (failing().await, App::with_body("idle").await);
    let sidecar = Sidecar::start(split(&a.endpoint(), &free_address().to_string(), &idle.endpoint())).await;
    assert!(posts(&sidecar).await.iter().all(|response| response.status == 503));
    assert_eq!((a.requests().len(), idle.requests().len()), (40, 0));
    a.stop().await;
    assert!(posts(&sidecar).await.iter().all(|response| response.status == 502));
    assert!(idle.requests().is_empty());
}

#[tokio::test]
async fn subsets_of_one_service_take_over_from_each_other_once_the_key_that_the_status_names_is_set() {
    let app = App::with_body("v1").await;
    let side = |version: &str| json!({ "service": "api", "subset": { "version": version }, "weight": 1 });
    let route = json!({ "name": "shop", "split": [side("v1"), side("v2"), side("v3")] });
    let endpoints = json!([
        { "address": app.endpoint(), "tags": { "version": "v1" } },
        { "address": free_address().to_string(), "tags": { "version": "v2" } },
    ]);
    let mut sidecar =
        Sidecar::start(json!({ "routes": [route], "services": { "api": { "endpoints": endpoints } } })).await;
    eventually("the status names the key", async || {
        assert!(posts(&sidecar).await.iter().any(|response| response.status != 200));
        sidecar.status().await.to_string().contains("`failover: true` in the route `shop`").then_some(())
    })
    .await;
    sidecar.edit(json!({ "routes": [with(route, json!({ "failover": true }))] }));
    assert_eq!(sidecar.reload().await.0, 200);
    assert!(posts(&sidecar).await.iter().all(|response| response.text() == "v1"));
}

#[tokio::test]
async fn a_tunnel_goes_to_the_side_that_accepts_it() {
    let database = echo().await;
    let sides = json!([{ "service": "a", "weight": 9 }, { "service": "b", "weight": 1 }]);
    let sidecar = Sidecar::start(json!({
        "routes": [{ "match": { "methods": ["CONNECT"] }, "split": sides, "failover": true }],
        "services": {
            "a": { "protocol": "tcp", "endpoints": [free_address().to_string()] },
            "b": { "protocol": "tcp", "endpoints": [database.endpoint()] },
        },
    }))
    .await;
    for _ in 0..10 {
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send("CONNECT db:5432 HTTP/1.1\r\nhost: db:5432\r\n\r\n").await;
        assert_eq!(client.head().await.expect("a response").start_line, "HTTP/1.1 200 OK");
        client.send("hello").await;
        assert_eq!(client.bytes(5).await, b"hello");
    }
}
