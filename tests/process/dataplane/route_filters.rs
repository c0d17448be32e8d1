//! CORS, several mirrors, and headers for one service of a split.

use serde_json::{Value, json};

use crate::support::{App, Sidecar, get, send, sidecar::with, wait_until};

/// A sidecar with one route, and the services `s0`, `s1` and so on.
async fn sidecar(route: Value, apps: &[&App]) -> Sidecar {
    let service = |(at, app): (usize, &&App)| (format!("s{at}"), json!({ "endpoints": [app.endpoint()] }));
    let services: Value = apps.iter().enumerate().map(service).collect();
    Sidecar::start(json!({ "routes": [with(json!({ "name": "all" }), route)], "services": services })).await
}

const SHOP: &str = "https://shop.example";

fn from_origin(origin: &str) -> String {
    format!("GET / HTTP/1.1\r\nhost: h\r\norigin: {origin}\r\n\r\n")
}

fn preflight(origin: &str) -> String {
    format!("OPTIONS / HTTP/1.1\r\nhost: h\r\norigin: {origin}\r\naccess-control-request-method: PUT\r\n\r\n")
}

#[tokio::test]
async fn the_sidecar_answers_preflights_and_forwards_other_options_requests() {
    let app = App::with_body("yes").await;
    let cors = json!({ "allow_origins": [SHOP], "allow_methods": ["PUT", "DELETE"], "max_age": "1h" });
    let sidecar = sidecar(json!({ "service": "s0", "cors": cors }), &[&app]).await;
    let allowed = send(sidecar.outbound(), preflight(SHOP)).await;
    assert_eq!((allowed.status, allowed.field("access-control-allow-origin")), (204, Some(SHOP)));
    assert_eq!(allowed.field("access-control-allow-methods"), Some("PUT, DELETE"));
    assert_eq!(allowed.field("access-control-max-age"), Some("3600"));
    let other = send(sidecar.outbound(), preflight("https://other.example")).await;
    assert_eq!((other.status, other.field("access-control-allow-origin")), (204, None));
    assert!(app.requests().is_empty());
    assert_eq!(send(sidecar.outbound(), "OPTIONS / HTTP/1.1\r\nhost: h\r\n\r\n").await.text(), "yes");
}

#[tokio::test]
async fn a_route_answers_the_preflights_for_its_methods() {
    let app = App::with_body("yes").await;
    let cors = json!({ "allow_origins": [SHOP], "allow_methods": ["PUT"] });
    let route = json!({ "service": "s0", "match": { "methods": ["GET", "PUT"] }, "cors": cors });
    let sidecar = sidecar(route, &[&app]).await;
    assert_eq!(send(sidecar.outbound(), preflight(SHOP)).await.status, 204);
    assert_eq!(send(sidecar.outbound(), "OPTIONS / HTTP/1.1\r\nhost: h\r\n\r\n").await.status, 404);
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn only_an_allowed_origin_may_read_responses_and_replies_of_the_sidecar() {
    let open = b"HTTP/1.1 200 OK\r\naccess-control-allow-origin: *\r\ncontent-length: 0\r\n\r\n";
    let app = App::responding(|_| open.to_vec()).await;
    let route = json!({ "service": "s0", "cors": { "allow_origins": [SHOP] }, "rate_limit": { "rate": "1/h", "burst": 2 } });
    let sidecar = sidecar(route, &[&app]).await;
    for (request, status, origin) in [
        (from_origin(SHOP), 200, Some(SHOP)),
        (from_origin("https://other.example"), 200, None),
        (from_origin(SHOP), 429, Some(SHOP)),
        (preflight(SHOP), 204, Some(SHOP)),
    ] {
        let response = send(sidecar.outbound(), &request).await;
        assert_eq!(
            (response.status, response.field("access-control-allow-origin")),
            (status, origin),
            "{request}"
        );
        assert!(response.field("vary").unwrap().starts_with("origin"));
    }
}

#[tokio::test]
async fn each_selected_mirror_gets_the_whole_body() {
    let apps = [App::with_body("real").await, App::with_body("").await, App::with_body("").await];
    let mirrors = json!([{ "service": "s1" }, { "service": "s0", "percent": 0 }, { "service": "s2" }]);
    let sidecar = sidecar(json!({ "service": "s0", "mirror": mirrors }), &apps.each_ref()).await;
    let sized = "POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 5\r\n\r\nhello";
    let chunked =
        "POST / HTTP/1.1\r\nhost: h\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n";
    for post in [sized, chunked] {
        assert_eq!(send(sidecar.outbound(), post).await.text(), "real");
    }
    wait_until("each service has both requests", || apps.iter().all(|app| app.requests().len() == 2)).await;
    assert!(apps.iter().flat_map(App::requests).all(|request| request.body.data == b"hello"));
}

#[tokio::test]
async fn headers_of_a_split_follow_those_of_the_route_and_reach_only_their_service() {
    let apps = [App::with_body("edited").await, App::with_body("plain").await, App::with_body("").await];
    let edits = |value: &str| json!({ "request": { "set": { "x-by": value } }, "response": { "set": { "x-by": value } } });
    let split = json!([{ "service": "s0", "weight": 1, "headers": edits("edited") }, { "service": "s1", "weight": 1 }]);
    let route = json!({ "split": split, "headers": edits("plain"), "mirror": { "service": "s2" } });
    let sidecar = sidecar(route, &apps.each_ref()).await;
    for _ in 0..40 {
        let response = get(sidecar.outbound(), "h", "/").await;
        assert_eq!(response.field("x-by").unwrap(), response.text());
    }
    wait_until("the mirror has all copies", || apps[2].requests().len() == 40).await;
    for (app, expected) in apps.iter().zip(["edited", "plain", "plain"]) {
        let requests = app.requests();
        assert!(
            !requests.is_empty() && requests.iter().all(|request| request.field("x-by") == Some(expected))
        );
    }
}
