//! External authorization: the request to the service, its possible responses, and the result if it does not respond.

use bytes::Bytes;
use http::Request;
use serde_json::{Value, json};

use super::{
    edge_tls::{connect_to, listener, write_cert},
    entry_points::address,
    mtls::Pair,
    tcp::unused_endpoint,
};
use crate::support::{
    App, Response, Sidecar,
    app::{Request as Seen, responder},
    get,
    http2::Http2,
    send,
    sidecar::{Directory, api, with},
};

/// A sidecar in front of `app` that uses `authz` for authorization.
async fn sidecar(app: &App, authz: &App, overrides: Value) -> Sidecar {
    let ext_authz = json!({
        "service": "api",
        "path": "/check",
        "timeout": "10s",
        "request_headers": ["authorization", "cookie"],
        "upstream_headers": ["x-team"],
    });
    Sidecar::start(with(
        with(
            api(&[authz.endpoint()]),
            json!({ "service": { "name": "web", "address": app.endpoint() }, "intentions": { "ext_authz": ext_authz } }),
        ),
        json!({ "intentions": { "ext_authz": overrides } }),
    ))
    .await
}

async fn post(sidecar: &Sidecar, fields: &str) -> Response {
    let head = "POST /cart/1?x=y HTTP/1.1\r\nhost: shop.test\r\ncontent-length: 4\r\n";
    send(sidecar.inbound(), format!("{head}{fields}\r\nbody")).await
}

async fn until_counted(sidecar: &Sidecar, result: &str) {
    sidecar.until_metric("outrigger_ext_authz_total", &[&format!("result=\"{result}\"")], 1.0).await;
}

fn raw_response(status: &str, fields: &str, body: &str) -> Vec<u8> {
    format!("HTTP/1.1 {status}\r\n{fields}content-length: {}\r\n\r\n{body}", body.len()).into_bytes()
}

#[tokio::test]
async fn the_authz_service_gets_the_request_head_and_the_application_gets_the_authz_headers() {
    let app = App::with_body("hello").await;
    let authz =
        App::responding(|_: &Seen| raw_response("200 OK", "x-team: blue\r\nx-other: 1\r\n", "")).await;
    let sidecar = sidecar(&app, &authz, json!({})).await;
    let fields = "authorization: Basic YTpi\r\nx-secret: 1\r\nx-team: red\r\nX-Team: admin\r\nx-forwarded-for: 9.9.9.9\r\n";
    assert_eq!(post(&sidecar, fields).await.text(), "hello");

    let check_request = authz.only_request();
    assert_eq!(check_request.head.start_line, "POST /check/cart/1?x=y HTTP/1.1");
    assert_eq!(check_request.field("host"), Some("shop.test"));
    assert_eq!(check_request.field("authorization"), Some("Basic YTpi"));
    assert_eq!(check_request.head.all("x-forwarded-for"), ["127.0.0.1"]);
    assert_eq!(check_request.field("x-forwarded-uri"), Some("/cart/1?x=y"));
    assert_eq!((check_request.field("x-secret"), check_request.field("x-team")), (None, None));
    assert!(check_request.body.data.is_empty());

    let request = app.only_request();
    assert_eq!(request.head.all("x-team"), ["blue"]);
    assert_eq!((request.field("x-other"), request.field("x-secret")), (None, Some("1")));
    assert_eq!(request.head.all("x-forwarded-for"), ["127.0.0.1"]);
    assert_eq!(request.body.data, b"body");
    until_counted(&sidecar, "allow").await;
}

#[tokio::test]
async fn the_authz_service_sees_a_visitor_as_the_application_does() {
    let (app, authz) = (App::with_body("hello").await, App::with_body("").await);
    let folder = Directory::new();
    let certificate = write_cert(&folder.0, "shop", "shop.example");
    let tls = &listener(&folder.0, &["shop"])["listeners"]["outbound"]["tls"];
    let edge = json!({
        "listeners": { "http": [{ "name": "public", "address": "127.0.0.1:0", "tls": tls, "trusted_hops": 1 }] },
        "routes": [{ "listeners": ["public"], "service": "api", "rewrite": { "host": "api" } }],
    });
    let ext_authz =
        json!({ "service": "authz", "timeout": "10s", "request_headers": ["cookie", "x-tenant"] });
    let asking = json!({
        "services": { "authz": { "endpoints": [authz.endpoint()], "tls": { "mode": "disabled" } } },
        "intentions": { "ext_authz": ext_authz },
    });
    let pair = Pair::start_with(&app, edge, asking).await;

    let public = address(&pair.web, "public").await;
    let stream = connect_to(public, "shop.example", &certificate, &[b"h2"]).await.expect("TLS");
    let request = Request::post("https://shop.example/cart")
        .header("cookie", "a=1")
        .header("cookie", "b=2")
        .header("x-tenant", "mine")
        .header("x_tenant", "other")
        .header("x-forwarded-for", "192.0.2.7");
    let request = request.body(Bytes::new()).expect("a valid request");
    assert_eq!(Http2::from_stream(stream).await.send(request).await.expect("a response").status, 200);

    for seen in [authz.only_request(), app.only_request()] {
        for (name, value) in [
            ("cookie", "a=1; b=2"),
            ("content-length", "0"),
            ("x-forwarded-for", "192.0.2.7, 127.0.0.1"),
            ("x-forwarded-proto", "https"),
            ("x-forwarded-host", "shop.example"),
            ("x-outrigger-source", "web"),
        ] {
            assert_eq!(seen.head.all(name), [value], "{name}");
        }
        assert_eq!(seen.field("x_tenant"), None);
    }
}

#[tokio::test]
async fn a_cookie_that_the_authz_service_renews_reaches_the_client_before_those_of_the_application() {
    let app = App::responding(|_: &Seen| raw_response("200 OK", "set-cookie: own=1\r\n", "hello")).await;
    let renewal = "set-cookie: a=2\r\nset-cookie: b=2\r\ncontent-type: text/x-authz\r\n";
    let authz = App::responding(move |_: &Seen| raw_response("200 OK", renewal, "")).await;

    let response = post(&sidecar(&app, &authz, json!({})).await, "").await;
    assert_eq!(response.head.all("set-cookie"), ["a=2", "b=2", "own=1"]);
    assert_eq!(response.field("content-type"), None);

    let withholding = sidecar(&app, &authz, json!({ "client_headers": ["location"] })).await;
    assert_eq!(post(&withholding, "").await.head.all("set-cookie"), ["own=1"]);
}

#[tokio::test]
async fn a_client_cannot_spoof_a_header_that_the_authz_service_omits() {
    let app = App::with_body("hello").await;
    let authz = App::responding(|_: &Seen| raw_response("200 OK", "", "")).await;
    let sidecar = sidecar(&app, &authz, json!({})).await;
    // For a CGI application, `X_Team` is the same as `x-team`.
    assert_eq!(post(&sidecar, "x-team: admin\r\nX_Team: admin\r\nx-teams: 1\r\n").await.status, 200);
    let request = app.only_request();
    assert_eq!(["x-team", "x_team", "x-teams"].map(|name| request.field(name)), [None, None, Some("1")]);
}

#[tokio::test]
async fn a_denial_is_relayed_to_the_client_and_the_application_gets_no_request() {
    let app = App::with_body("hello").await;
    let authz = App::responding(|request: &Seen| match request.field("cookie") {
        Some("go=login") => raw_response("302 Found", "location: https://login.test/\r\nx-inner: 1\r\n", ""),
        Some("go=away") => {
            raw_response("401 No", "www-authenticate: Basic\r\ncontent-type: text/html\r\n", "<b>no</b>")
        }
        _ => raw_response("403 No", "", &"x".repeat(200_000)),
    })
    .await;
    let sidecar = sidecar(&app, &authz, json!({})).await;
    let to_login = post(&sidecar, "cookie: go=login\r\n").await;
    assert_eq!((to_login.status, to_login.flag()), (302, "denied"));
    assert_eq!((to_login.field("location"), to_login.field("x-inner")), (Some("https://login.test/"), None));
    let unauthorized = post(&sidecar, "cookie: go=away\r\n").await;
    assert_eq!((unauthorized.status, unauthorized.field("content-type")), (401, Some("text/html")));
    assert_eq!((unauthorized.field("www-authenticate"), &*unauthorized.text()), (Some("Basic"), "<b>no</b>"));
    let long = post(&sidecar, "").await;
    assert_eq!((long.status, long.body.data.len(), long.is_complete()), (403, 64 * 1024, true));
    assert!(app.requests().is_empty());
    until_counted(&sidecar, "deny").await;
}

#[tokio::test]
async fn only_200_lets_a_request_in() {
    let app = App::with_body("hello").await;
    let authz = App::responding(|request: &Seen| {
        let status = request.field("cookie").expect("a status").to_owned();
        raw_response(&status, "x-team: blue\r\nset-cookie: a=b\r\n", "")
    })
    .await;
    let sidecar = sidecar(&app, &authz, json!({})).await;
    for status in ["201 Created", "202 Accepted", "206 Partial Content", "299 Fine"] {
        let answer = post(&sidecar, &format!("cookie: {status}\r\n")).await;
        assert_eq!(
            (answer.status, answer.flag(), answer.field("set-cookie")),
            (403, "denied", None),
            "{status}"
        );
    }
    assert!(app.requests().is_empty());
    assert_eq!(post(&sidecar, "cookie: 200 OK\r\n").await.text(), "hello");
}

#[tokio::test]
async fn a_denied_grpc_call_gets_permission_denied() {
    let app = App::with_body("hello").await;
    let authz =
        App::responding(|_: &Seen| raw_response("403 No", "content-type: text/html\r\n", "<b>no</b>")).await;
    let sidecar = sidecar(&app, &authz, json!({ "client_headers": ["content-type"] })).await;
    let call = Request::post("http://web/shop.Cart/Get").header("content-type", "application/grpc");
    let client = Http2::connect(sidecar.inbound()).await;
    let answer = client.send(call.body(Bytes::new()).expect("a valid request")).await.expect("a response");
    assert_eq!((answer.status, answer.field("grpc-status")), (200, Some("7")));
    assert_eq!((answer.field("content-type"), answer.data.len()), (Some("application/grpc"), 0));
    // The service was called over HTTP/1.1, and denied the request.
    until_counted(&sidecar, "deny").await;
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn without_an_answer_requests_are_refused() {
    let app = App::with_body("hello").await;
    let broken = App::responding(|_: &Seen| raw_response("500 Oops", "x-team: admin\r\n", "")).await;
    let sidecar = sidecar(&app, &broken, json!({})).await;
    let refused = post(&sidecar, "").await;
    assert_eq!((refused.status, refused.flag()), (403, "denied"));
    until_counted(&sidecar, "error").await;
    broken.stop().await;
    assert_eq!(post(&sidecar, "").await.status, 403);
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn a_check_goes_to_another_instance_only_if_that_is_harmless() {
    let (app, good) = (App::with_body("hello").await, App::with_body("").await);
    let (dead, refusing) = (unused_endpoint(), unused_endpoint());
    let without_application =
        Sidecar::start(json!({ "service": { "name": "api", "address": refusing } })).await;
    let authz = json!({ "ext_authz": { "service": "api", "timeout": "10s" } });
    let asking = async |endpoints: &[String]| {
        let own = json!({ "service": { "name": "web", "address": app.endpoint() }, "intentions": authz });
        let in_turn = json!({ "services": { "api": { "load_balancer": { "policy": "round_robin" } } } });
        Sidecar::start(with(with(api(endpoints), in_turn), own)).await
    };
    let sidecar = asking(&[dead, without_application.inbound().to_string(), good.endpoint()]).await;
    for _ in 0..9 {
        assert_eq!(post(&sidecar, "").await.text(), "hello");
    }
    assert_eq!(good.requests().len(), 9);

    let failing = App::responding(|_: &Seen| raw_response("503 Busy", "", "")).await;
    let (sidecar, mut denied) = (asking(&[failing.endpoint(), good.endpoint()]).await, 0);
    for _ in 0..8 {
        denied += usize::from(post(&sidecar, "").await.status == 403);
    }
    assert!(denied > 0 && denied == failing.requests().len(), "{denied}");

    let crashing = App::script(|mut connection| async move {
        connection.request().await;
        connection.reset();
    })
    .await;
    let endpoints = [crashing.endpoint(), good.endpoint()];
    let (for_gets, for_posts) = (asking(&endpoints).await, asking(&endpoints).await);
    for _ in 0..4 {
        assert_eq!(get(for_gets.inbound(), "h", "/").await.text(), "hello");
    }
    assert!(!crashing.requests().is_empty());
    let statuses = [post(&for_posts, "").await.status, post(&for_posts, "").await.status];
    assert!(statuses.contains(&403), "a POST must not be repeated: {statuses:?}");
}

#[tokio::test]
async fn requests_pass_as_soon_as_the_service_is_back() {
    let app = App::with_body("hello").await;
    let authz = App::responding(|_: &Seen| raw_response("200 OK", "", "")).await;
    let (address, sidecar) = (authz.endpoint(), sidecar(&app, &authz, json!({})).await);
    authz.stop().await;
    for _ in 0..20 {
        assert_eq!(post(&sidecar, "").await.status, 403);
    }
    let _back = App::script_at(&address, responder(|_: &Seen| raw_response("200 OK", "", ""))).await;
    assert_eq!(post(&sidecar, "").await.text(), "hello");
}

#[tokio::test]
async fn audit_mode_allows_requests_that_the_authz_service_denies() {
    let app = App::with_body("hello").await;
    let authz = App::responding(|_: &Seen| raw_response("403 No", "", "")).await;
    let sidecar = sidecar(&app, &authz, json!({})).await;
    let mut audited = sidecar;
    audited.edit(json!({ "intentions": { "mode": "audit" } }));
    assert_eq!(audited.reload().await.0, 200);
    assert_eq!(post(&audited, "").await.text(), "hello");
    authz.stop().await;
    assert_eq!(post(&audited, "").await.text(), "hello");
    let labels = ["action=\"audit_deny\"", "reason=\"ext_authz\""];
    assert_eq!(audited.metric("outrigger_authz_decisions_total", &labels).await, 2.0);
    assert_eq!(audited.logged("/cart/1").await["rule"], "ext_authz");
}

#[tokio::test]
async fn an_authz_timeout_denies_the_request() {
    let app = App::with_body("hello").await;
    let silent = App::script(|mut connection| async move { connection.until_closed().await }).await;
    let sidecar = sidecar(&app, &silent, json!({ "timeout": "100ms" })).await;
    assert_eq!(post(&sidecar, "").await.status, 403);
    until_counted(&sidecar, "timeout").await;
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn fail_open_allows_requests_on_an_authz_error_but_not_on_a_denial() {
    let app = App::with_body("hello").await;
    let authz = App::responding(|request: &Seen| match request.field("cookie") {
        Some(_) => raw_response("403 No", "", ""),
        None => raw_response("503 Down", "", ""),
    })
    .await;
    let sidecar = sidecar(&app, &authz, json!({ "fail_open": true })).await;
    assert_eq!(post(&sidecar, "").await.text(), "hello");
    assert_eq!(post(&sidecar, "cookie: a=b\r\n").await.status, 403);
    until_counted(&sidecar, "failed_open").await;
    authz.stop().await;
    assert_eq!(post(&sidecar, "cookie: a=b\r\nx-team: admin\r\n").await.text(), "hello");
    assert!(app.requests().iter().all(|request| request.field("x-team").is_none()));
}
