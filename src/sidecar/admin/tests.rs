//! The admin API over real sockets, with a backend that returns what it was asked.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UnixListener, UnixStream},
    sync::watch,
};

use super::{server::serve_with_head_timeout, testing::*, *};
use outrigger_api::Document as _;
use outrigger_membership::KeyringCommand;
use outrigger_net::bind_unix;
use outrigger_store::{MemoryStore, Store};
use outrigger_telemetry::metrics::{AdminMetrics, Registry};
use outrigger_types::Secret;

#[tokio::test]
async fn the_openapi_document_has_exactly_the_listed_paths_and_methods() {
    let described = start(Scope::Full).await.get("/v1/openapi.json").await.json();
    let described = described["paths"].as_object().unwrap().iter().flat_map(|(path, item)| {
        item.as_object().unwrap().keys().map(move |method| format!("{} {path}", method.to_uppercase()))
    });
    let listed = endpoints::ENDPOINTS.iter().flat_map(|(path, _, methods, _)| {
        methods.split(", ").filter(|method| *method != "HEAD").map(move |method| format!("{method} {path}"))
    });
    assert_eq!(described.collect::<std::collections::BTreeSet<_>>(), listed.collect());
}

#[tokio::test]
async fn a_sidecar_that_starts_reports_nothing_as_missing_or_empty() {
    let api = start_with(|handlers, _| {
        *handlers = Handlers::new(&Arc::new(outrigger_types::Live::new(Arc::new("starting".to_owned()))));
    })
    .await;
    let always_served = ["/", "/livez", "/metrics", "/v1/openapi.json", "/v1/log"];
    let paths = endpoints::ENDPOINTS.iter().filter(|(_, _, methods, _)| methods.contains("GET"));
    for (path, ..) in paths.filter(|(path, ..)| !always_served.contains(path)) {
        assert_eq!(api.get(path).await.status, 503, "{path}");
    }
    for line in
        ["GET /v1/kv?key=a", "DELETE /v1/kv?key=a", "DELETE /v1/routes/a", "POST /v1/raft/transfer-leader"]
    {
        assert_eq!(api.send(line, JSON, "").await.status, 503, "{line}");
    }
}

#[tokio::test]
async fn every_listed_path_answers() {
    let api = start(Scope::Full).await;
    let index = api.get("/").await.json();
    let listed = index["endpoints"].as_array().unwrap();
    assert_eq!(listed.len(), 52);
    for endpoint in listed {
        if endpoint["methods"].as_array().unwrap().contains(&json!("GET")) {
            let path = endpoint["path"].as_str().unwrap();
            let reply = api.get(path).await;
            // The store of the mock has neither leader nor voters.
            assert_eq!(reply.status, if path.starts_with("/v1/raft") { 404 } else { 200 }, "{endpoint}");
            assert!(reply.has("cache-control: no-store"), "{}", reply.head);
        }
    }
    assert_eq!(api.get("/v1/status").await.json(), api.backend.status().to_json());
    assert_eq!(api.get("/v1/config").await.json(), json!({ "token": "***" }));
}

#[tokio::test]
async fn metrics_are_prometheus_text() {
    let api = start(Scope::MetricsOnly).await;
    let reply = api.get("/metrics").await;
    assert_eq!((reply.status, reply.body.as_str()), (200, "# TYPE up gauge\nup 1\n"));
    assert!(reply.has("content-type: text/plain; version=0.0.4; charset=utf-8"), "{}", reply.head);
}

#[tokio::test]
async fn a_head_request_returns_200_without_a_body() {
    let api = start(Scope::Full).await;
    let reply = api.send("HEAD /v1/status", "", "").await;
    assert_eq!((reply.status, reply.body.as_str()), (200, ""));
}

#[tokio::test]
async fn readiness_is_503_while_a_check_fails_and_names_it_when_asked() {
    let api = start(Scope::MetricsOnly).await;
    assert_eq!(api.get("/readyz").await.json(), json!({ "ok": true }));
    api.backend.unready.store(true, Ordering::Relaxed);
    let reply = api.get("/readyz?verbose").await;
    assert_eq!(reply.status, 503);
    assert_eq!(reply.json()["checks"][0]["name"], "listeners");
    assert_eq!(reply.json()["reason"], "inbound on 127.0.0.1:1");
    assert_eq!(reply.json()["conditions"][0]["name"], "application-unreachable");
    assert_eq!(api.get("/livez").await.status, 200);
}

#[tokio::test]
async fn the_metrics_listener_returns_404_for_admin_paths() {
    let api = start(Scope::MetricsOnly).await;
    for path in ["/v1/status", "/v1/config", "/v1/log", "/v1/members/targets", "/metrics/", "/Metrics", "/x"]
    {
        let reply = api.get(path).await;
        assert_eq!(reply.status, 404, "{path}");
        assert!(reply.has("content-type: application/problem+json"), "{}", reply.head);
        assert_eq!(reply.json()["status"], 404);
    }
    assert_eq!(api.send("POST /v1/reload", "X-Outrigger: 1\r\n", "").await.status, 404);
    assert_eq!(api.get("/").await.json()["endpoints"].as_array().unwrap().len(), 4);
}

#[tokio::test]
async fn a_wrong_method_returns_405_with_an_allow_header() {
    let api = start(Scope::Full).await;
    let reply = api.send("POST /v1/status", "X-Outrigger: 1\r\n", "").await;
    assert!(reply.status == 405 && reply.has("allow: GET, HEAD"), "{}", reply.head);
    let reply = api.get("/v1/reload").await;
    assert!(reply.status == 405 && reply.has("allow: POST"), "{}", reply.head);
}

#[tokio::test]
async fn a_reload_reports_its_outcome() {
    let api = start(Scope::Full).await;
    let own = "X-Outrigger: 1\r\n";
    let report = |applied| {
        json!({
            "apiVersion": "v1", "kind": "Reload", "applied": applied,
            "changed": [], "restart_required": [], "warnings": "", "hash": "",
        })
    };
    assert_eq!(api.send("POST /v1/reload", own, "").await.json(), report(true));
    assert_eq!(api.send("POST /v1/reload?dry_run", own, "").await.json(), report(false));
    assert_eq!(*api.backend.reloads.lock().unwrap(), [ReloadMode::Apply, ReloadMode::DryRun]);

    api.backend.unready.store(true, Ordering::Relaxed);
    let reply = api.send("POST /v1/reload", own, "").await;
    assert_eq!((reply.status, &reply.json()["findings"]["errors"]), (422, &json!(1)));
}

#[tokio::test]
async fn a_misspelt_dry_run_does_not_reload() {
    let api = start(Scope::Full).await;
    for query in ["dryrun", "dry_run=maybe", "dry_run&x", "x=1"] {
        let reply = api.send(&format!("POST /v1/reload?{query}"), "X-Outrigger: 1\r\n", "").await;
        assert_eq!(reply.status, 400, "{query}");
    }
    assert!(api.backend.reloads.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_reload_continues_after_its_client_disconnects() {
    let api = start(Scope::Full).await;
    api.backend.slow.store(true, Ordering::Relaxed);
    let head = format!("POST /v1/reload HTTP/1.1\r\nHost: {}\r\nX-Outrigger: 1\r\n\r\n", api.address);
    let mut stream = TcpStream::connect(api.address).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    api.backend.waiting.notified().await;
    drop(stream);
    // Gives the server time to notice the disconnect.
    assert_eq!(api.get("/livez").await.status, 200);
    api.backend.go_on.notify_one();
    let reloaded = async {
        while api.backend.reloads.lock().unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(SOON, reloaded).await.expect("the reload must finish after the client disconnects");
}

#[tokio::test]
async fn the_log_level_can_be_read_and_changed() {
    let api = start(Scope::Full).await;
    let kind = "Content-Type: application/json\r\n";
    let reply = api.send("PUT /v1/log", kind, r#"{"level":"debug"}"#).await;
    assert_eq!((reply.status, reply.json()), (200, json!({ "level": "debug" })));
    assert_eq!(api.get("/v1/log").await.json(), json!({ "level": "debug" }));
    for (body, status) in [(r#"{"level":"loud"}"#, 422), (r#"{"lvl":"info"}"#, 400), ("", 400), ("[", 400)] {
        assert_eq!(api.send("PUT /v1/log", kind, body).await.status, status, "{body}");
    }
    assert_eq!(api.backend.log_level(), "debug");
}

#[tokio::test]
async fn a_mutating_request_without_json_or_the_x_outrigger_header_returns_415() {
    let api = start(Scope::Full).await;
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    assert_eq!(api.send("POST /v1/reload", form, "a=b").await.status, 415);
    assert_eq!(api.send("POST /v1/reload", "", "").await.status, 415);
    assert!(api.backend.reloads.lock().unwrap().is_empty());
}

#[tokio::test]
async fn a_foreign_host_or_origin_is_refused() {
    let api = start(Scope::Full).await;
    let all = api.raw(b"GET /v1/config HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n").await;
    assert!(all.starts_with("HTTP/1.1 403 ") && !all.contains("***"), "{all}");
    assert_eq!(api.send("GET /v1/config", "Origin: http://evil.example\r\n", "").await.status, 403);
}

#[tokio::test]
async fn a_configured_token_is_required_on_all_paths_but_health_checks() {
    let api = start_guarded(Scope::Full).await;
    for path in ["/livez", "/readyz?verbose"] {
        assert_eq!(api.get(path).await.status, 200, "{path}");
    }
    let bearer = format!("Authorization: Bearer {TOKEN}\r\n");
    for path in ["/", "/metrics", "/v1/status", "/v1/config", "/v1/certificates", "/nothing"] {
        let reply = api.get(path).await;
        assert_eq!(reply.status, 401, "{path}");
        assert!(reply.has("www-authenticate: Bearer realm=\"outrigger\""), "{}", reply.head);
        let with_it = api.send(&format!("GET {path}"), &bearer, "").await;
        assert_ne!(with_it.status, 401, "{path}");
    }
    let reply = api.send("GET /v1/config", "Authorization: Bearer 0123456789abcdeF\r\n", "").await;
    assert_eq!(reply.status, 401);
    assert!(reply.head.contains("error=\"invalid_token\""), "{}", reply.head);
    assert!(!reply.body.contains("***") && !reply.body.contains(TOKEN), "{}", reply.body);
    // Health can be read without the token, and nothing else is possible there.
    assert_eq!(api.send("POST /livez", "X-Outrigger: 1\r\n", "").await.status, 401);
    // Two for health, five with the token; one of those is a 404.
    let counts = ["ok", "unauthenticated", "refused", "failed"].map(|result| api.counted(result));
    assert_eq!(counts, [7.0, 8.0, 1.0, 0.0]);
}

#[tokio::test]
async fn a_change_without_the_token_does_nothing() {
    let api = start_guarded(Scope::Full).await;
    assert_eq!(api.send("POST /v1/reload", "X-Outrigger: 1\r\n", "").await.status, 401);
    assert!(api.backend.reloads.lock().unwrap().is_empty());
    let fields = format!("X-Outrigger: 1\r\nAuthorization: Bearer {TOKEN}\r\n");
    assert_eq!(api.send("POST /v1/reload", &fields, "").await.status, 200);
}

#[tokio::test]
async fn the_token_does_not_replace_the_checks_against_browsers() {
    let api = start_guarded(Scope::Full).await;
    let bearer = format!("Authorization: Bearer {TOKEN}\r\n");
    let foreign = api.send("GET /v1/config", &format!("{bearer}Origin: http://evil.example\r\n"), "").await;
    assert_eq!(foreign.status, 403);
    let form = format!("{bearer}Content-Type: text/plain\r\n");
    assert_eq!(api.send("POST /v1/reload", &form, "x").await.status, 415);
}

#[tokio::test]
async fn the_dashboard_needs_no_token_but_the_admin_listener_and_its_origin() {
    let api = start_guarded(Scope::Full).await;
    for (path, kind) in [("/ui", "html"), ("/ui/", "html"), ("/ui/main.js", "javascript")] {
        let reply = api.get(path).await;
        assert!(reply.has(&format!("content-type: text/{kind}; charset=utf-8")), "{}", reply.head);
        assert!(reply.has("content-security-policy: default-src 'self'; frame-ancestors 'none'"));
    }
    assert_eq!(api.get("/ui/../v1/status").await.status, 401);
    assert_eq!(api.send("POST /ui", "X-Outrigger: 1\r\n", "").await.status, 401);
    assert_eq!(api.send("GET /ui", "Origin: http://other.test\r\n", "").await.status, 403);
    assert_eq!(start(Scope::MetricsOnly).await.get("/ui").await.status, 404);
}

#[tokio::test]
async fn the_metrics_listener_asks_for_no_token() {
    let api = start_guarded(Scope::MetricsOnly).await;
    assert_eq!(api.get("/metrics").await.status, 200);
}

#[tokio::test]
async fn a_configured_host_name_is_accepted() {
    let access = Access { token: None, hosts: vec!["admin.test".to_owned()], ..Access::default() };
    let api = start_for(access, Scope::Full, SOON).await;
    let request =
        |host: &str| format!("GET /v1/status HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    assert!(api.raw(request("Admin.test:15000").as_bytes()).await.starts_with("HTTP/1.1 200 "));
    assert!(api.raw(request("other.test").as_bytes()).await.starts_with("HTTP/1.1 403 "));
}

#[tokio::test]
async fn a_unix_socket_needs_no_token_and_is_removed_when_its_server_stops() {
    let folder = std::env::temp_dir().join(format!("outrigger-admin-{}", std::process::id()));
    std::fs::create_dir(&folder).unwrap();
    let path = folder.join("admin.sock");
    let (socket, socket_file) = bind_unix(&path).unwrap();
    let listener = Listener::Unix(UnixListener::from_std(socket).unwrap(), Arc::new(socket_file));
    let store = Store::Memory(MemoryStore::new("node/web"));
    let backend = Arc::new(Fake { store: Some(store), ..Fake::default() });
    let serving = ServeParams {
        operators: outrigger_identity::operators::Operators::default(),
        handlers: Arc::new(backend.handlers()),
        scope: Scope::Full,
        access: Access { token: Some(Secret::new(TOKEN)), ..Access::default() },
        probes: Arc::default(),
        metrics: AdminMetrics::resolve(&Registry::new(100, 1)),
    };
    let (drain, draining) = watch::channel(false);
    let server = tokio::spawn(serve_with_head_timeout(listener, serving, draining, SOON));
    let request = b"POST /v1/reload HTTP/1.1\r\nHost: any\r\nX-Outrigger: 1\r\nConnection: close\r\n\r\n";
    let answer = converse(UnixStream::connect(&path).await.unwrap(), request).await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    assert_eq!(*backend.reloads.lock().unwrap(), [ReloadMode::Apply]);
    // The author of a write is the user at the other end of the socket.
    let head = "HTTP/1.1\r\nHost: any\r\nX-Outrigger: 1\r\nConnection: close\r\nContent-Length: 23\r\n\r\n";
    let put = format!("PUT /v1/kv {head}{{\"key\":\"a\",\"value\":\"1\"}}");
    let answer = converse(UnixStream::connect(&path).await.unwrap(), put.as_bytes()).await;
    assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
    let watch = b"GET /v1/kv?watch=a&after=0 HTTP/1.1\r\nHost: any\r\nConnection: close\r\n\r\n";
    let answer = converse(UnixStream::connect(&path).await.unwrap(), watch).await;
    let author = answer.lines().find(|line| line.contains("\"author\"")).unwrap_or_default();
    let is_user = author.contains("\"user/") || author.contains("\"uid/");
    assert!(is_user && author.contains(" via node/web\""), "{answer}");
    drain.send(true).unwrap();
    tokio::time::timeout(SOON, server).await.expect("the server must stop after draining").unwrap();
    assert!(!path.exists());
    std::fs::remove_dir(&folder).unwrap();
}

#[tokio::test]
async fn without_a_mesh_members_and_keyring_return_404() {
    let api = start(Scope::Full).await;
    api.backend.alone.store(true, Ordering::Relaxed);
    for path in ["/v1/members", "/v1/keyring"] {
        let reply = api.get(path).await;
        assert_eq!(
            (reply.status, &reply.json()["detail"]),
            (404, &json!("the sidecar is in no mesh")),
            "{path}"
        );
    }
    let reply = api.send("POST /v1/keyring", JSON, r#"{"use":"0a1b2c3d"}"#).await;
    assert_eq!(reply.status, 404);
}

#[tokio::test]
async fn a_keyring_command_is_executed_and_reported_by_key_id() {
    let api = start(Scope::Full).await;
    let key = "0f".repeat(32);
    let body = json!({ "install": key }).to_string();
    let reply = api.send("POST /v1/keyring", JSON, &body).await;
    let command =
        api.backend.orders.lock().unwrap().pop().expect("the backend must receive a keyring command");
    assert_eq!((reply.status, &reply.json()["mark"]), (200, &json!(command_mark(&command).to_string())));
    assert!(matches!(&command, KeyringCommand::Install(installed) if installed.expose() == key));
    assert!(!reply.body.contains(&key), "{}", reply.body);

    let refused = api.send("POST /v1/keyring", JSON, r#"{"remove":"0a1b2c3d"}"#).await;
    assert_eq!(refused.status, 409);
    assert!(refused.body.contains("web-1"), "{}", refused.body);
}

#[tokio::test]
async fn an_invalid_keyring_command_is_rejected_and_not_executed() {
    let api = start(Scope::Full).await;
    for (body, status) in
        [("", 400), (r#"{"use":1}"#, 400), (r#"{"use":"x"}"#, 422), (r#"{"install":"ab"}"#, 422)]
    {
        assert_eq!(api.send("POST /v1/keyring", JSON, body).await.status, status, "{body}");
    }
    assert_eq!(api.send("POST /v1/keyring?use=0a1b2c3d", JSON, r#"{"use":"0a1b2c3d"}"#).await.status, 400);
    let long = format!("{{\"use\":\"{}\"}}", "0".repeat(1 << 20));
    assert_eq!(api.send("POST /v1/keyring", JSON, &long).await.status, 413);
    assert_eq!(*api.backend.orders.lock().unwrap(), []);
}

#[tokio::test]
async fn the_keyring_has_the_same_access_checks_as_other_mutating_paths() {
    let api = start_guarded(Scope::Full).await;
    let bearer = format!("Authorization: Bearer {TOKEN}\r\n");
    let body = r#"{"use":"0a1b2c3d"}"#;
    let statuses = [
        (JSON.to_owned(), 401),
        (format!("{bearer}Content-Type: text/plain\r\n"), 415),
        (format!("{bearer}{JSON}Origin: http://evil.example\r\n"), 403),
    ];
    for (fields, status) in statuses {
        assert_eq!(api.send("POST /v1/keyring", &fields, body).await.status, status, "{fields}");
    }
    assert_eq!(*api.backend.orders.lock().unwrap(), []);
    for path in ["/v1/members", "/v1/keyring"] {
        assert_eq!(api.get(path).await.status, 401, "{path}");
    }
    assert_eq!(api.send("POST /v1/keyring", &format!("{bearer}{JSON}"), body).await.status, 200);
    assert_eq!(start(Scope::MetricsOnly).await.get("/v1/members").await.status, 404);
}

#[tokio::test]
async fn a_body_that_is_too_long_is_refused() {
    let api = start(Scope::Full).await;
    let long = " ".repeat((1 << 20) + 1);
    let reply = api.send("PUT /v1/log", "Content-Type: application/json\r\n", &long).await;
    assert_eq!(reply.status, 413);
}

#[tokio::test]
async fn connections_beyond_the_cap_are_refused_until_slots_are_released() {
    let api = start(Scope::Full).await;
    let mut held = Vec::new();
    let (mut served, mut refused) = (0, 0);
    for _ in 0..70 {
        let mut stream = TcpStream::connect(api.address).await.unwrap();
        let head = format!("GET /livez HTTP/1.1\r\nHost: {}\r\n\r\n", api.address);
        let _ = stream.write_all(head.as_bytes()).await;
        let mut start = [0; 12];
        match stream.read_exact(&mut start).await {
            Ok(_) if &start[9..] == b"200" => served += 1,
            // Rejected with a reply, or by a reset that arrived before it.
            _ => refused += 1,
        }
        held.push(stream);
    }
    assert_eq!((served, refused), (64, 6));
    held.clear();
    let again = async {
        while api
            .raw(
                format!("GET /livez HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", api.address)
                    .as_bytes(),
            )
            .await
            .get(9..12)
            != Some("200")
        {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(SOON, again).await.expect("a connection slot must become free");
}

#[tokio::test]
async fn a_client_that_does_not_finish_its_head_is_cut_off() {
    let api = start_within(Scope::Full, Duration::from_millis(20)).await;
    for unfinished in [&b""[..], b"GET / HT", b"GET / HTTP/1.1\r\nHost: x\r\n"] {
        let all = api.raw(unfinished).await;
        assert!(!all.contains(" 200 "), "{all}");
    }
}

#[tokio::test]
async fn draining_completes_in_flight_requests_and_closes_the_listener() {
    let api = start(Scope::Full).await;
    api.backend.slow.store(true, Ordering::Relaxed);
    let head = format!("POST /v1/reload HTTP/1.1\r\nHost: {}\r\nX-Outrigger: 1\r\n\r\n", api.address);
    let mut in_flight = TcpStream::connect(api.address).await.unwrap();
    in_flight.write_all(head.as_bytes()).await.unwrap();
    let idle = TcpStream::connect(api.address).await.unwrap();
    tokio::time::timeout(SOON, api.backend.waiting.notified())
        .await
        .expect("the request must reach the backend");

    api.drain.send(true).unwrap();
    api.backend.go_on.notify_one();
    let mut all = Vec::new();
    tokio::time::timeout(SOON, in_flight.read_to_end(&mut all)).await.expect("closed").unwrap();
    assert!(all.starts_with(b"HTTP/1.1 200 "), "{}", String::from_utf8_lossy(&all));
    drop(idle);
    tokio::time::timeout(SOON, api.server).await.expect("the server must stop after draining").unwrap();
    assert!(TcpStream::connect(api.address).await.is_err());
}
