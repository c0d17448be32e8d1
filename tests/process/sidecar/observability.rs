//! Metrics, logs and status for operators.

use serde_json::json;

use crate::support::{
    App, Client, Sidecar, eventually, get, send,
    sidecar::{api, with},
};

#[tokio::test]
async fn a_request_is_counted_with_its_labels_and_logged_with_its_timings() {
    let app = App::with_body("hello").await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    assert_eq!(
        send(sidecar.outbound(), "POST /seen HTTP/1.1\r\nhost: h\r\ncontent-length: 3\r\n\r\nabc")
            .await
            .status,
        200
    );
    let labels = [
        "direction=\"outbound\"",
        "service=\"api\"",
        "route=\"all\"",
        "method=\"POST\"",
        "status=\"200\"",
        "flag=\"\"",
    ];
    sidecar.until_metric("outrigger_http_requests_total", &labels, 1.0).await;
    // This gauge changes last.
    eventually("the request is no longer in flight", async || {
        (sidecar.metric("outrigger_http_requests_in_flight", &[]).await == 0.0).then_some(())
    })
    .await;
    assert_eq!(sidecar.metric("outrigger_http_request_body_bytes_total", &["service=\"api\""]).await, 3.0);
    assert_eq!(sidecar.metric("outrigger_http_response_body_bytes_total", &["service=\"api\""]).await, 5.0);
    assert_eq!(
        sidecar.metric("outrigger_http_request_duration_seconds_count", &["route=\"all\""]).await,
        1.0
    );
    assert_eq!(sidecar.metric("outrigger_upstream_connects_total", &["result=\"ok\""]).await, 1.0);
    assert!(sidecar.metric("process_resident_memory_bytes", &[]).await > 0.0);

    let line = sidecar.logged("/seen").await;
    for (key, expected) in [
        ("method", json!("POST")),
        ("host", json!("h")),
        ("route", json!("all")),
        ("service", json!("api")),
        ("endpoint", json!(app.endpoint())),
        ("status", json!(200)),
        ("flag", json!("")),
        ("bytes_in", json!(3)),
        ("bytes_out", json!(5)),
        ("attempts", json!(1)),
        ("protocol", json!("HTTP/1.1")),
    ] {
        assert_eq!(line[key], expected, "{key} in {line}");
    }
    assert!(line["duration_ms"].is_number() && line["request_id"].is_string(), "{line}");
}

#[tokio::test]
async fn gauges_of_connections_go_up_and_down() {
    let app = App::with_body("hello").await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    assert_eq!(client.get("h", "/").await.status, 200);
    sidecar.until_metric("outrigger_downstream_connections", &["outbound", "http1"], 1.0).await;
    sidecar.until_metric("outrigger_upstream_connections", &["state=\"idle\""], 1.0).await;
    drop(client);
    drop(app);
    for name in ["outrigger_downstream_connections", "outrigger_upstream_connections"] {
        eventually(&format!("{name} is 0"), async || (sidecar.metric(name, &[]).await == 0.0).then_some(()))
            .await;
    }
}

#[tokio::test]
async fn a_request_id_is_kept_or_made_and_reaches_the_application() {
    let app = App::with_body("hello").await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    send(sidecar.outbound(), "GET /kept HTTP/1.1\r\nhost: h\r\nx-request-id: mine-1\r\n\r\n").await;
    get(sidecar.outbound(), "h", "/made").await;
    let seen = app.requests();
    assert_eq!(seen[0].field("x-request-id"), Some("mine-1"));
    assert_eq!(sidecar.logged("/kept").await["request_id"], "mine-1");
    let generated = seen[1].field("x-request-id").expect("the sidecar must generate an x-request-id");
    assert_eq!(generated.len(), 36);
    assert_eq!(sidecar.logged("/made").await["request_id"], generated);
}

#[tokio::test]
async fn the_trace_context_is_propagated_through_the_sidecar() {
    let app = App::with_body("hello").await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    send(
        sidecar.outbound(),
        format!("GET /traced HTTP/1.1\r\nhost: h\r\ntraceparent: 00-{trace}-00f067aa0ba902b7-01\r\ntracestate: a=b\r\n\r\n"),
    )
    .await;
    let seen = app.only_request();
    assert!(seen.field("traceparent").is_some_and(|parent| parent.contains(trace)), "{seen:?}");
    assert_eq!(seen.field("tracestate"), Some("a=b"));
    assert_eq!(sidecar.logged("/traced").await["trace_id"], trace);
}

#[tokio::test]
async fn the_level_of_the_log_changes_while_it_runs() {
    let dead_endpoint = crate::support::sidecar::free_address().to_string();
    let config = with(api(&[dead_endpoint]), json!({ "telemetry": { "log": { "level": "error" } } }));
    let sidecar = Sidecar::start(config).await;
    // Failed requests are logged at level debug.
    assert_eq!(get(sidecar.outbound(), "h", "/").await.status, 502);
    assert!(!sidecar.log().contains("request failed"));
    let changed = sidecar
        .admin_request("PUT", "/v1/log", "{\"level\": \"debug\"}")
        .await
        .expect("an admin API response");
    assert_eq!(changed.status, 200);
    let level = sidecar.admin_json("/v1/log").await;
    assert!(level["level"].to_string().contains("debug"), "{level}");
    eventually("a failed request is logged at debug level", async || {
        get(sidecar.outbound(), "h", "/").await;
        sidecar.log().contains("request failed").then_some(())
    })
    .await;
    let refused = sidecar
        .admin_request("PUT", "/v1/log", "{\"level\": \"nonsense=;\"}")
        .await
        .expect("an admin API response");
    assert!(refused.status >= 400, "{refused:?}");
}

#[tokio::test]
async fn secrets_of_the_configuration_are_not_shown() {
    let directory = crate::support::sidecar::Directory::new();
    let secret = directory.0.join("secret");
    std::fs::write(&secret, "hunter2-hunter2\n").expect("the secret file can be written");
    let app = App::with_body("hello").await;
    let secret_ref = format!("${{file:{}}}", secret.display());
    let edits = json!({ "request": { "set": { "x-key": secret_ref } } });
    let with_key = json!({ "headers": [{ "name": "x-other-key", "exact": secret_ref }] });
    let config = with(
        api(&[app.endpoint()]),
        json!({ "routes": [
            { "name": "all", "service": "api", "headers": edits },
            { "name": "keyed", "match": with_key, "service": "api" },
        ] }),
    );
    let sidecar = Sidecar::start(config).await;
    get(sidecar.outbound(), "h", "/").await;
    assert_eq!(
        app.only_request().field("x-key"),
        Some("hunter2-hunter2"),
        "the application must receive the secret in x-key"
    );
    let body = sidecar.admin_get("/v1/config").await.text();
    assert!(!body.contains("hunter2") && body.contains("x-key"), "{body}");
    let body = sidecar.admin_get("/v1/routes").await.text();
    assert!(!body.contains("hunter2") && body.contains("\"keyed\""), "{body}");
}

#[tokio::test]
async fn services_and_routes_are_listed_with_their_state() {
    let app = App::with_body("hello").await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    get(sidecar.outbound(), "h", "/").await;
    assert_eq!(sidecar.endpoint_state(&app.endpoint()).await.as_deref(), Some("healthy"));
    let routes = sidecar.admin_json("/v1/routes").await;
    assert_eq!((&routes["items"][0]["name"], &routes["items"][0]["hits"]), (&json!("all"), &json!(1)));
    let status = sidecar.status().await;
    assert_eq!((&status["state"], &status["service"]), (&json!("ready"), &json!("tested")));
}

#[tokio::test]
async fn the_metrics_listener_serves_metrics_and_readiness_but_not_the_admin_api() {
    let metrics = crate::support::sidecar::free_address();
    let sidecar = Sidecar::start(json!({ "admin": { "metrics_address": metrics.to_string() } })).await;
    let answer = get(metrics, "prometheus", "/metrics").await;
    assert!(answer.status == 200 && answer.text().contains("outrigger_build_info"));
    assert_eq!(get(metrics, "prometheus", "/readyz").await.status, 200);
    for private in ["/v1/config", "/v1/status", "/v1/reload"] {
        assert_eq!(get(metrics, "prometheus", private).await.status, 404, "{private}");
    }
    assert_eq!(sidecar.admin_get("/v1/config").await.status, 200);
}

#[tokio::test]
async fn the_access_log_is_opened_anew_on_sigusr1() {
    let app = App::with_body("hello").await;
    let directory = crate::support::sidecar::Directory::new();
    let path = directory.0.join("access.log");
    let log = json!({ "telemetry": { "access_log": { "path": path, "only": "all" } } });
    let sidecar = Sidecar::start(with(api(&[app.endpoint()]), log)).await;
    let contains = |file: &std::path::Path, what: &str| {
        std::fs::read_to_string(file).is_ok_and(|text| text.contains(what))
    };
    get(sidecar.outbound(), "h", "/before").await;
    crate::support::wait_until("/before appears in the access log", || contains(&path, "/before")).await;
    let moved = directory.0.join("access.log.1");
    std::fs::rename(&path, &moved).expect("the access log can be renamed");
    sidecar.signal("USR1");
    crate::support::wait_until("the access log file is recreated", || path.exists()).await;
    get(sidecar.outbound(), "h", "/after").await;
    crate::support::wait_until("/after appears in the new access log", || contains(&path, "/after")).await;
    assert!(!contains(&moved, "/after"));
}

#[tokio::test]
async fn a_request_that_waits_at_the_instance_has_that_time_apart_from_work_and_overhead() {
    let (release, released) = tokio::sync::watch::channel(false);
    let app = App::script(move |mut connection| {
        let mut released = released.clone();
        async move {
            while connection.request().await.is_some() && released.wait_for(|is| *is).await.is_ok() {
                connection.send(crate::support::app::ok("done")).await;
            }
        }
    })
    .await;
    let service = json!({ "address": app.endpoint(), "protocol": "http1", "concurrency": { "limit": 1 } });
    let sidecar = Sidecar::start(json!({ "service": service })).await;
    let first = tokio::spawn(get(sidecar.inbound(), "h", "/first"));
    sidecar.until_metric("outrigger_slots_taken", &[], 1.0).await;
    let second = tokio::spawn(get(sidecar.inbound(), "h", "/second"));
    sidecar.until_metric("outrigger_queue_waiting", &[], 1.0).await;
    assert_eq!(sidecar.admin_json("/v1/mesh/traffic").await["queues"][0]["waiting"], 1);
    let session = sidecar.admin_json("/v1/mesh/tap?path=/second").await["session"].clone();
    release.send_replace(true);
    assert_eq!([first.await.unwrap().status, second.await.unwrap().status], [200; 2]);

    assert!(sidecar.logged("/first").await["queue_ms"].is_null());
    let line = sidecar.logged("/second").await;
    let [queue, upstream, overhead, ttfb] =
        ["queue_ms", "upstream_ms", "overhead_us", "ttfb_ms"].map(|key| line[key].as_f64().unwrap());
    assert!(queue > 0.0 && (queue + upstream + overhead / 1e3 - ttfb).abs() < 0.01, "{line}");
    let tapped =
        sidecar.admin_json(&format!("/v1/mesh/tap?path=/second&session={}", session.as_str().unwrap())).await;
    assert_eq!(tapped["items"][0]["queue_ms"], line["queue_ms"], "{tapped}");
    assert_eq!(sidecar.metric("outrigger_queue_waiting", &[]).await, 0.0);
    assert_eq!(sidecar.metric("outrigger_queue_wait_seconds_count", &[]).await, 1.0);
}
