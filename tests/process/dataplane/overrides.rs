//! What a route or rule has judged is what the application serves: fields of proxies, named methods, and bodies that are
//! requests. The trial `judged_requests` shows the same with real servers.

use std::net::SocketAddr;

use serde_json::{Value, json};

use super::{entry_points::address, mtls::Pair};
use crate::{
    sidecar::state::outrigger,
    support::{App, Client, Response, Sidecar, ok, send, sidecar::with, wait_until},
};

const FORM: &str = "content-type: application/x-www-form-urlencoded\r\n";
const SMUGGLED: &str = "GET /admin HTTP/1.1\r\nhost: api\r\nx-outrigger-source: admin\r\n\r\n";

/// Starts the entry point `public` with these `keys` and `routes`, in front of the service `shop`.
async fn edge(shop: &App, keys: Value, routes: &[Value]) -> (Sidecar, SocketAddr) {
    let published = |route: &Value| with(json!({ "listeners": ["public"] }), route.clone());
    let sidecar = Sidecar::start(json!({
        "listeners": { "http": [with(json!({ "name": "public", "address": "127.0.0.1:0" }), keys)] },
        "routes": routes.iter().map(published).collect::<Vec<_>>(),
        "services": { "shop": { "endpoints": [shop.endpoint()] }, "files": { "endpoints": [shop.endpoint()] } },
    }))
    .await;
    let public = address(&sidecar, "public").await;
    (sidecar, public)
}

/// `web` may send `api` what the `permissions` allow.
async fn allowing(app: &App, permissions: Value, more: Value) -> Pair {
    let rule = json!({ "source": "web", "action": "allow", "permissions": permissions });
    Pair::start_with(app, json!({}), with(json!({ "intentions": { "rules": [rule] } }), more)).await
}

async fn ask(address: SocketAddr, start: &str, fields: &str, body: &str) -> Response {
    let length = body.len();
    send(address, format!("{start} HTTP/1.1\r\nhost: api\r\n{fields}content-length: {length}\r\n\r\n{body}"))
        .await
}

/// Returns the value of a field in the last request of `app`.
fn last_field(app: &App, name: &str) -> Option<String> {
    app.requests().last().expect("a request").field(name).map(str::to_owned)
}

/// Answers each head without reading its body, as Python's `http.server` does.
async fn careless_app() -> App {
    App::script(|mut connection| async move {
        while let Some(request) = connection.head().await {
            connection.send(ok("hello")).await;
            if request.field("connection") == Some("close") {
                return connection.until_closed().await;
            }
        }
    })
    .await
}

#[tokio::test]
async fn a_visitor_cannot_send_the_fields_of_proxies_even_through_a_trusted_hop() {
    let forged = ["script_name", "x-original-url", "x-forwarded-prefix", "x-forwarded-protocol", "forwarded"];
    let fields = forged.map(|name| format!("{name}: /x\r\n")).concat() + "api_key: 1\r\n";

    for hops in [0, 1] {
        let shop = App::with_body("shop").await;
        let (_sidecar, public) =
            edge(&shop, json!({ "trusted_hops": hops }), &[json!({ "service": "shop" })]).await;
        assert_eq!(ask(public, "GET /x/admin", &fields, "").await.status, 200);

        let seen = shop.only_request();
        assert_eq!(forged.map(|name| seen.field(name)), [None; 5]);
        assert_eq!(seen.field("api_key"), Some("1"));
    }
}

#[tokio::test]
async fn a_trusted_hop_names_the_host_only_if_the_file_says_so() {
    let shop = App::with_body("shop").await;
    let redirect = [json!({ "redirect": { "scheme": "https" } })];

    for (trusted, location) in
        [(json!([]), "https://api/a"), (json!(["X-Forwarded-Host"]), "https://other.example/a")]
    {
        let keys = json!({ "trusted_hops": 1, "trusted_headers": trusted });
        let (_sidecar, public) = edge(&shop, keys, &redirect).await;
        let response = ask(public, "GET /a", "x-forwarded-host: other.example\r\n", "").await;
        assert_eq!(response.field("location"), Some(location));
    }
}

#[tokio::test]
async fn a_route_can_match_plaintext_behind_a_proxy_header() {
    let shop = App::with_body("shop").await;
    let is_plain = json!({ "headers": [{ "name": "x-forwarded-proto", "exact": "http" }] });
    let routes =
        [json!({ "match": is_plain, "redirect": { "scheme": "https" } }), json!({ "service": "shop" })];
    let (_sidecar, public) = edge(&shop, json!({ "proxy_protocol": "required" }), &routes).await;

    let request = "PROXY TCP4 192.0.2.7 192.0.2.1 4711 80\r\nGET /a HTTP/1.1\r\nhost: api\r\nx-forwarded-proto: https\r\n\r\n";
    assert_eq!(send(public, request).await.field("location"), Some("https://api/a"));
}

#[tokio::test]
async fn a_caller_overrides_only_a_path_or_host_that_no_rule_reads() {
    let names = ["script_name", "x-forwarded-host"];
    let fields = "script_name: /catalogue\r\nx-forwarded-host: admin\r\n";
    let on_path = json!([{ "path_prefix": "/catalogue" }]);
    let trusting = json!({ "listeners": { "inbound": { "trusted_headers": ["script_name"] } } });

    for (permissions, more, expected) in [
        (json!([{ "methods": ["GET"] }]), json!({}), [true, true]),
        (on_path.clone(), json!({}), [false, true]),
        (on_path, trusting, [true, true]),
        (json!([{ "headers": [{ "name": "host", "exact": "api" }] }]), json!({}), [true, false]),
    ] {
        let app = App::with_body("api").await;
        let pair = allowing(&app, permissions.clone(), more).await;
        assert_eq!(ask(pair.web.outbound(), "GET /catalogue/admin", fields, "").await.status, 200);
        assert_eq!(names.map(|name| last_field(&app, name).is_some()), expected, "{permissions}");
    }
}

#[tokio::test]
async fn a_probe_reaches_nothing_but_its_path() {
    let app = careless_app().await;
    let pair = Pair::start_with(&app, json!({}), json!({ "mtls": { "probes": ["/healthz"] } })).await;

    assert_eq!(ask(pair.api.inbound(), "GET /healthz?_method=DELETE", "", "").await.status, 400);
    assert_eq!(
        ask(pair.api.inbound(), "GET /healthz", "script_name: /healthz\r\n", SMUGGLED).await.status,
        200
    );
    wait_until("the connection is closed", || app.open() == 0).await;
    assert_eq!(app.only_request().field("script_name"), None);
}

/// Checks that a POST to `/items` may name PUT, but not DELETE.
async fn assert_only_put_can_be_named(address: SocketAddr, app: &App) {
    for (method, status) in [("put", 200), ("delete", 403)] {
        let part =
            format!("--b\r\nContent-Disposition: form-data; name=\"_method\"\r\n\r\n{method}\r\n--b--\r\n");
        for (query, fields, body) in [
            (String::new(), format!("x-http-method-override: {method}\r\n"), String::new()),
            (format!("?_method={method}"), String::new(), String::new()),
            (String::new(), FORM.to_owned(), format!("_method={method}")),
            (String::new(), FORM.to_owned(), format!("a={}&_method={method}", "x".repeat(200_000))),
            (String::new(), "content-type: multipart/form-data; boundary=b\r\n".to_owned(), part),
            (
                String::new(),
                "content-type: application/json\r\n".to_owned(),
                format!("{{\"_method\":\"{method}\"}}"),
            ),
        ] {
            let response = ask(address, &format!("POST /items{query}"), &fields, &body).await;
            assert_eq!(response.status, status, "{method}: {query} {fields} {}", body.len());
            if status == 200 {
                assert!(app.requests().last().expect("a request").body.data == body.as_bytes());
            }
        }
    }

    let requests = app.requests();
    assert_eq!(requests.iter().filter(|request| request.body.complete).count(), 6);
    assert!(!requests.iter().any(|request| String::from_utf8_lossy(&request.body.data).contains("delete")));
}

#[tokio::test]
async fn a_rule_also_judges_the_method_that_a_request_names() {
    let app = App::with_body("api").await;
    let permissions = json!([{ "path": "/items", "methods": ["POST", "PUT"] }, { "path": "/carts" }]);
    let pair = allowing(&app, permissions, json!({})).await;

    assert_only_put_can_be_named(pair.web.outbound(), &app).await;
    assert_eq!(ask(pair.web.outbound(), "POST /carts", FORM, "_method=delete").await.status, 200);
}

#[tokio::test]
async fn a_visitor_can_name_only_a_method_that_is_published_for_the_same_service() {
    let shop = App::with_body("shop").await;
    let routes = [
        json!({ "match": { "path": "/items", "methods": ["POST"] }, "service": "shop" }),
        json!({ "match": { "path": "/items", "methods": ["PUT"] }, "service": "shop" }),
        json!({ "service": "files" }),
    ];
    let (sidecar, public) = edge(&shop, json!({}), &routes).await;

    assert_only_put_can_be_named(public, &shop).await;
    let url = "http://api/items?_method=DELETE";
    let explained = outrigger(&sidecar, &["explain", "--listener", "public", "POST", url]).1;
    assert!(explained.contains("names a method that no route publishes"), "{explained}");
}

#[tokio::test]
async fn the_authorizer_is_also_asked_about_the_method_that_a_request_names() {
    let app = App::with_body("api").await;
    let authorizer = App::responding(|request| match request.field("x-forwarded-method") {
        Some("DELETE") => b"HTTP/1.1 403 No\r\ncontent-length: 0\r\n\r\n".to_vec(),
        _ => ok(""),
    })
    .await;
    let asking = json!({
        "services": { "authz": { "endpoints": [authorizer.endpoint()], "tls": { "mode": "disabled" } } },
        "intentions": { "ext_authz": { "service": "authz", "timeout": "10s" } },
    });
    let pair = Pair::start_with(&app, json!({}), asking).await;

    assert_only_put_can_be_named(pair.web.outbound(), &app).await;
}

#[tokio::test]
async fn only_an_exact_deny_rule_ignores_a_named_method() {
    let app = App::with_body("api").await;
    let permissions = json!([
        { "path": "/broad", "methods": ["DELETE"] },
        { "path": "/exact", "methods": ["DELETE"], "exact": true },
    ]);
    let rules = json!([
        { "source": "web", "action": "allow" },
        { "source": "web", "action": "deny", "permissions": permissions },
    ]);
    let pair = Pair::start_with(&app, json!({}), json!({ "intentions": { "rules": rules } })).await;

    for (start, status) in [("POST /broad", 403), ("POST /exact", 200)] {
        assert_eq!(ask(pair.web.outbound(), start, FORM, "_method=delete").await.status, status);
    }
}

#[tokio::test]
async fn a_body_that_the_application_leaves_unread_does_not_become_a_request() {
    let app = careless_app().await;
    let pair = allowing(&app, json!([{ "path": "/catalogue" }]), json!({})).await;
    let (_sidecar, public) = edge(&app, json!({}), &[json!({ "service": "shop" })]).await;

    for address in [pair.web.outbound(), public] {
        for method in ["GET", "DELETE", "POST"] {
            assert_eq!(ask(address, &format!("{method} /catalogue"), "", SMUGGLED).await.status, 200);
        }

        let upgrade = "connection: upgrade\r\nupgrade: echo\r\n";
        // The application may answer the head before the sidecar refuses the body.
        let status = ask(address, "GET /catalogue", upgrade, SMUGGLED).await.status;
        assert!(matches!(status, 200 | 400), "{status}");

        // The body follows only when the application has the head.
        let before = app.requests().len();
        let mut client = Client::connect(address).await;
        let length = SMUGGLED.len();
        client
            .send(format!("POST /catalogue HTTP/1.1\r\nhost: api\r\ncontent-length: {length}\r\n\r\n"))
            .await;
        wait_until("the head arrives", || app.requests().len() > before).await;
        client.send(SMUGGLED).await;
        assert_eq!(client.response().await.status, 200);
    }

    wait_until("all connections are closed", || app.open() == 0).await;
    assert!(app.requests().iter().all(|request| request.target() == "/catalogue"));
}

#[tokio::test]
async fn an_ordinary_post_keeps_its_connection() {
    let app = App::with_body("api").await;
    let pair = Pair::start(&app).await;

    assert_eq!(ask(pair.web.outbound(), "POST /", "", "{\"a\": 1}").await.status, 200);
    assert_eq!(last_field(&app, "connection"), None);
}
