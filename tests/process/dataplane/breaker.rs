//! Circuit breakers and outlier detection: a failing endpoint only gets probes, one that is worse than the others is
//! ejected, and both recover. The last endpoint of a service always gets requests, unless `panic_threshold` is 0.

use std::sync::{
    Arc,
    atomic::{AtomicU16, Ordering::SeqCst},
};

use serde_json::{Value, json};

use crate::dataplane::tcp::unused_endpoint;
use crate::support::{
    App, Client, Sidecar, eventually, get, ok, send,
    sidecar::{api, with},
    wait_until,
};

const TRANSITIONS: &str = "outrigger_circuit_breaker_transitions_total";
/// Status that makes the application hang.
const HANGS: u16 = 0;

/// An application that responds with a configurable status.
async fn with_status(status: u16) -> (App, Arc<AtomicU16>) {
    let shared = Arc::new(AtomicU16::new(status));
    let status = Arc::clone(&shared);
    let app = App::script(move |mut connection| {
        let status = Arc::clone(&status);
        async move {
            while connection.request().await.is_some() {
                match status.load(SeqCst) {
                    HANGS => return connection.until_closed().await,
                    status => {
                        let answer = format!("HTTP/1.1 {status} Scripted\r\ncontent-length: 0\r\n\r\n");
                        connection.send(answer).await;
                    }
                }
            }
        }
    })
    .await;
    (app, shared)
}

fn api_with(endpoints: &[&App], settings: &Value) -> Value {
    let endpoints: Vec<String> = endpoints.iter().map(|app| app.endpoint()).collect();
    with(
        api(&endpoints),
        json!({
            "defaults": { "load_balancer": { "policy": "round_robin" } },
            "services": { "api": settings },
        }),
    )
}

/// Settings in which every 5xx counts, and the breaker can open for the last endpoint.
fn strict(open_time: &str) -> Value {
    json!({ "circuit_breaker": { "open_time": open_time, "errors": "5xx" }, "panic_threshold": 0 })
}

/// Waits until the endpoints were counted once; before, no breaker opens.
async fn until_breaker_armed(sidecar: &Sidecar) {
    sidecar.until_metric("outrigger_endpoints", &["service=\"api\"", "state=\"healthy\""], 1.0).await;
}

async fn until_state(sidecar: &Sidecar, app: &App, state: &str) {
    let endpoint = app.endpoint();
    eventually(&format!("{endpoint} is {state}"), async || {
        (sidecar.endpoint_state(&endpoint).await.as_deref() == Some(state)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_failing_service_gets_only_probes_and_its_circuit_closes_when_it_recovers() {
    let (app, status) = with_status(503).await;
    let config = with(
        api_with(
            &[&app],
            &json!({
                "circuit_breaker": { "open_time": "100ms", "max_open_time": "200ms" },
                "panic_threshold": 0,
            }),
        ),
        json!({ "defaults": { "retry": { "attempts": 3, "retry_on": ["5xx"] } } }),
    );
    let sidecar = Sidecar::start(config).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    let mut requests = 0;
    // One opening, and at least three failed probes.
    while sidecar.metric(TRANSITIONS, &["to=\"open\""]).await < 4.0 {
        let answer = client.get("h", "/").await;
        assert_eq!(answer.status, 503);
        requests += 1;
    }
    let probes = sidecar.metric(TRANSITIONS, &["to=\"half_open\""]).await;
    let attempts = app.requests().len();
    assert!(attempts as f64 <= 7.0 + probes, "{attempts} attempts, {probes} probes");
    assert!(
        attempts as f64 <= f64::from(requests) * 1.25 + 30.0,
        "{attempts} attempts for {requests} requests"
    );
    status.store(200, SeqCst);
    eventually("the circuit closes", async || (client.get("h", "/").await.status == 200).then_some(())).await;
    assert_eq!(sidecar.metric(TRANSITIONS, &["to=\"closed\""]).await, 1.0);
    assert_eq!(
        sidecar.metric(TRANSITIONS, &["to=\"open\""]).await,
        sidecar.metric(TRANSITIONS, &["to=\"half_open\""]).await
    );
    until_state(&sidecar, &app, "healthy").await;
    assert!(sidecar.log().contains("consecutive_errors") && sidecar.log().contains("probe_failed"));
}

#[tokio::test]
async fn an_open_circuit_is_reported_to_clients_and_operators_with_its_reason() {
    let (app, _) = with_status(500).await;
    let config = api_with(&[&app], &strict("30s"));
    let sidecar = Sidecar::start(config).await;
    until_breaker_armed(&sidecar).await;
    for _ in 0..7 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.status, 500);
    }
    let refused = get(sidecar.outbound(), "h", "/refused").await;
    assert_eq!((refused.status, refused.flag()), (503, "circuit_open"));
    let wait: u64 = refused.field("retry-after").and_then(|text| text.parse().ok()).unwrap_or_default();
    assert!((25..=45).contains(&wait), "retry-after is {wait}");
    let call = "POST /shop.Cart/Get HTTP/1.1\r\nhost: h\r\ncontent-type: application/grpc\r\ncontent-length: 0\r\n\r\n";
    let refused = send(sidecar.outbound(), call).await;
    assert_eq!(refused.field("grpc-status"), Some("14"));
    let wait: u64 =
        refused.field("grpc-retry-pushback-ms").and_then(|text| text.parse().ok()).unwrap_or_default();
    assert!((25_000..=45_000).contains(&wait), "grpc-retry-pushback-ms is {wait}");
    assert_eq!(app.requests().len(), 7);
    assert_eq!(sidecar.logged("/refused").await["flag"], "circuit_open");
    let services = sidecar.admin_json("/v1/services").await;
    let endpoint = &services["items"][0]["endpoints"][0];
    assert_eq!((&endpoint["state"], &endpoint["reason"]), (&json!("open"), &json!("consecutive_errors")));
    assert!(endpoint["since"].is_string(), "{endpoint}");
    assert_eq!(sidecar.status().await["endpoints"]["open"], 1);
    sidecar.until_metric("outrigger_endpoints", &["state=\"open\""], 1.0).await;
}

#[tokio::test]
async fn only_one_request_at_a_time_probes_and_one_that_is_cancelled_makes_room() {
    let (app, status) = with_status(500).await;
    let config = api_with(&[&app], &strict("50ms"));
    let sidecar = Sidecar::start(config).await;
    until_breaker_armed(&sidecar).await;
    for _ in 0..7 {
        get(sidecar.outbound(), "h", "/").await;
    }
    status.store(HANGS, SeqCst);
    until_state(&sidecar, &app, "half_open").await;
    let mut probe = Client::connect(sidecar.outbound()).await;
    probe.send("GET /probe HTTP/1.1\r\nhost: h\r\n\r\n").await;
    wait_until("the probe reaches the endpoint", || app.requests().len() == 8).await;
    for _ in 0..5 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.flag(), "circuit_open");
    }
    assert_eq!(app.requests().len(), 8);
    status.store(200, SeqCst);
    // The client of the probe disconnects, so the probe has no result, and the next request is the probe.
    drop(probe);
    eventually("the circuit closes", async || {
        (get(sidecar.outbound(), "h", "/").await.status == 200).then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_endpoint_that_fails_is_steered_around_and_throttling_is_no_failure() {
    let ((failing, status), healthy) = (with_status(500).await, App::with_body("well").await);
    let config = api_with(&[&failing, &healthy], &strict("30s"));
    let sidecar = Sidecar::start(config).await;
    status.store(429, SeqCst);
    for _ in 0..40 {
        get(sidecar.outbound(), "h", "/").await;
    }
    assert_eq!(sidecar.endpoint_state(&failing.endpoint()).await.as_deref(), Some("healthy"));
    status.store(500, SeqCst);
    for _ in 0..40 {
        get(sidecar.outbound(), "h", "/").await;
    }
    until_state(&sidecar, &failing, "open").await;
    let before = failing.requests().len();
    for _ in 0..10 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "well");
    }
    assert_eq!(failing.requests().len(), before);
}

#[tokio::test]
async fn a_disabled_breaker_rejects_nothing_and_a_reload_enables_it() {
    let (app, _) = with_status(500).await;
    let settings = json!({ "circuit_breaker": "none", "panic_threshold": 0 });
    let mut sidecar = Sidecar::start(api_with(&[&app], &settings)).await;
    for _ in 0..30 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.status, 500);
    }
    sidecar.edit(json!({ "services": { "api": { "circuit_breaker": { "consecutive_errors": 2 } } } }));
    assert_eq!(sidecar.reload().await.0, 200);
    for _ in 0..2 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.status, 500);
    }
    assert_eq!(get(sidecar.outbound(), "h", "/").await.flag(), "circuit_open");
    // The state of the breaker survives the next reload.
    sidecar.edit(json!({ "services": { "api": { "connect_timeout": "2s" } } }));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(get(sidecar.outbound(), "h", "/").await.flag(), "circuit_open");
}

#[tokio::test]
async fn a_failing_local_application_gets_all_inbound_requests() {
    for status in [500, 503] {
        let (app, _) = with_status(status).await;
        let config = with(api(&[app.endpoint()]), json!({ "service": { "address": app.endpoint() } }));
        let sidecar = Sidecar::start(config).await;
        for _ in 0..30 {
            assert_eq!(send(sidecar.inbound(), "GET / HTTP/1.1\r\nhost: h\r\n\r\n").await.status, status);
        }
        assert_eq!(app.requests().len(), 30);
    }
}

#[tokio::test]
async fn the_only_endpoint_gets_requests_even_when_it_is_unhealthy() {
    let (app, status) = with_status(503).await;
    let config = api_with(
        &[&app],
        &json!({ "health_check": {
            "path": "/healthz", "interval": "50ms", "timeout": "40ms",
            "healthy_threshold": 1, "unhealthy_threshold": 1,
        } }),
    );
    let sidecar = Sidecar::start(config).await;
    sidecar.until_metric("outrigger_panic_mode", &["service=\"api\""], 1.0).await;
    for _ in 0..40 {
        let answer = get(sidecar.outbound(), "h", "/").await;
        assert_eq!(
            (answer.status, answer.flag()),
            (503, ""),
            "the 503 must come from the application, not the sidecar"
        );
    }
    status.store(200, SeqCst);
    assert_eq!(
        get(sidecar.outbound(), "h", "/").await.status,
        200,
        "the first request after recovery must succeed"
    );
}

#[tokio::test]
async fn one_url_that_returns_500_does_not_open_the_circuit() {
    let answer = |request: &crate::support::app::Request| {
        if request.target() == "/broken" {
            b"HTTP/1.1 500 Broken\r\ncontent-length: 0\r\n\r\n".to_vec()
        } else {
            ok("fine")
        }
    };
    let (one, two) = (App::responding(answer).await, App::responding(answer).await);
    let sidecar = Sidecar::start(api(&[one.endpoint(), two.endpoint()])).await;
    for _ in 0..10 {
        for _ in 0..10 {
            assert_eq!(get(sidecar.outbound(), "h", "/broken").await.status, 500);
        }
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "fine");
    }
    assert_eq!(sidecar.metric(TRANSITIONS, &[]).await, 0.0, "no circuit breaker may change state");
}

#[tokio::test]
async fn a_majority_of_endpoints_is_never_excluded_at_once() {
    let mut apps = Vec::new();
    for _ in 0..4 {
        apps.push(with_status(503).await.0);
    }
    let endpoints: Vec<&App> = apps.iter().collect();
    let config = api_with(&endpoints, &json!({ "circuit_breaker": { "open_time": "60s" } }));
    let sidecar = Sidecar::start(config).await;
    for _ in 0..200 {
        assert_eq!(
            get(sidecar.outbound(), "h", "/").await.flag(),
            "",
            "the response must come from an endpoint, not the sidecar"
        );
    }
    sidecar.until_metric("outrigger_endpoints", &["service=\"api\"", "state=\"open\""], 2.0).await;
    let before: usize = apps.iter().map(|app| app.requests().len()).sum();
    for _ in 0..100 {
        get(sidecar.outbound(), "h", "/").await;
    }
    let after: usize = apps.iter().map(|app| app.requests().len()).sum();
    assert_eq!(after - before, 100);
    let open = sidecar.metric("outrigger_endpoints", &["service=\"api\"", "state=\"open\""]).await;
    assert_eq!(open, 2.0, "only half of the circuits may be open");
}

#[tokio::test]
async fn an_endpoint_that_fails_is_left_out_also_while_another_one_is_down() {
    let ((good, _), (failing, status)) = (with_status(200).await, with_status(200).await);
    let (down, failing) = (unused_endpoint(), failing.endpoint());
    let config = with(
        api(&[good.endpoint(), failing.clone(), down.clone()]),
        json!({ "defaults": { "load_balancer": { "policy": "round_robin" } } }),
    );
    let sidecar = Sidecar::start(config).await;
    let until_open = async |endpoint: &str| {
        eventually(&format!("the circuit of {endpoint} opens"), async || {
            get(sidecar.outbound(), "h", "/").await;
            (sidecar.endpoint_state(endpoint).await.as_deref() == Some("open")).then_some(())
        })
        .await;
    };
    until_open(&down).await;
    status.store(503, SeqCst);
    until_open(&failing).await;
}

#[tokio::test]
async fn a_check_that_passes_ends_the_pause_of_an_open_circuit_at_once() {
    let status = Arc::new(AtomicU16::new(503));
    let shared = Arc::clone(&status);
    let failing = App::responding(move |request| match (request.target(), shared.load(SeqCst)) {
        ("/healthz", _) | (_, 200) => ok("well again"),
        _ => b"HTTP/1.1 503 Sick\r\ncontent-length: 0\r\n\r\n".to_vec(),
    })
    .await;
    let healthy = App::with_body("well").await;
    let config = api_with(
        &[&failing, &healthy],
        &json!({
            "circuit_breaker": { "open_time": "10m" },
            "health_check": { "path": "/healthz", "interval": "200ms", "timeout": "100ms" },
        }),
    );
    let sidecar = Sidecar::start(config).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    eventually("the circuit of the failing endpoint opens", async || {
        client.get("h", "/").await;
        (sidecar.metric(TRANSITIONS, &["to=\"open\""]).await >= 1.0).then_some(())
    })
    .await;
    status.store(200, SeqCst);
    eventually("the recovered endpoint serves requests again", async || {
        (client.get("h", "/").await.text() == "well again").then_some(())
    })
    .await;
}

#[tokio::test]
async fn below_the_panic_threshold_all_endpoints_are_used_and_every_request_is_answered() {
    let mut apps = Vec::new();
    for _ in 0..5 {
        apps.push(App::with_body("alive").await);
    }
    let endpoints: Vec<&App> = apps.iter().collect();
    let config = with(
        api_with(
            &endpoints,
            &json!({ "health_check": {
                "tcp": true, "interval": "50ms", "timeout": "40ms",
                "healthy_threshold": 1, "unhealthy_threshold": 1,
            } }),
        ),
        json!({ "defaults": { "retry": { "attempts": 4 }, "panic_threshold": 50 } }),
    );
    let sidecar = Sidecar::start(config).await;
    for app in apps.drain(..3) {
        app.stop().await;
    }
    sidecar.until_metric("outrigger_panic_mode", &["service=\"api\""], 1.0).await;
    for _ in 0..20 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "alive");
    }
    // Some requests went to failed endpoints first, as intended by panic mode.
    assert!(sidecar.metric("outrigger_retries_total", &["reason=\"connect\""]).await >= 1.0);
}

#[tokio::test]
async fn an_outlier_is_ejected_comes_back_and_is_ejected_longer_the_second_time() {
    let (outlier, status) = with_status(500).await;
    let (one, two) = (App::responding(|_| ok("")).await, App::responding(|_| ok("")).await);
    let config = api_with(
        &[&outlier, &one, &two],
        &json!({
            "circuit_breaker": "none",
            // Without slow start, so that an interval has enough requests for the detection.
            "slow_start": "1ms",
            "outlier_detection": {
                "interval": "300ms",
                "base_ejection_time": "400ms",
                "failure_percentage_minimum_hosts": 3,
                "failure_percentage_request_volume": 3,
            },
        }),
    );
    let sidecar = Sidecar::start(config).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    let ejected =
        async || sidecar.metric("outrigger_endpoint_ejections_total", &["\"failure_percentage\""]).await;
    let ejections = |log: &str| -> Vec<String> {
        log.lines().filter(|line| line.contains("endpoint is ejected")).map(str::to_owned).collect()
    };
    // An interval in which a stalled client sent too few requests counts as a good one, and the time starts anew.
    let log = eventually("the outlier is ejected for twice the time", async || {
        for _ in 0..10 {
            client.get("h", "/").await;
        }
        Some(sidecar.log()).filter(|log| ejections(log).iter().any(|line| line.contains("\"800ms\"")))
    })
    .await;
    assert!(ejections(&log)[0].contains("\"400ms\""), "{log}");
    assert!(ejected().await >= 2.0);
    assert!(log.contains("endpoint is no longer ejected"));
    status.store(200, SeqCst);
    until_state(&sidecar, &outlier, "healthy").await;
    let before = outlier.requests().len();
    eventually("the former outlier gets requests again", async || {
        client.get("h", "/").await;
        (outlier.requests().len() > before).then_some(())
    })
    .await;
}

#[tokio::test]
async fn failures_in_a_row_eject_where_that_is_configured_but_never_more_than_the_cap() {
    let ((one, _), (two, _)) = (with_status(502).await, with_status(502).await);
    let config = api_with(
        &[&one, &two],
        &json!({
            "circuit_breaker": "none",
            "panic_threshold": 0,
            "outlier_detection": { "consecutive_gateway_failure": 3, "base_ejection_time": "60s" },
        }),
    );
    let sidecar = Sidecar::start(config).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    eventually("one of the two endpoints is ejected", async || {
        assert_eq!(client.get("h", "/").await.status, 502);
        (sidecar.metric("outrigger_endpoints", &["state=\"ejected\""]).await == 1.0).then_some(())
    })
    .await;
    for _ in 0..20 {
        assert_eq!(client.get("h", "/").await.status, 502, "the second endpoint must not be ejected");
    }
    let reasons = sidecar.admin_json("/v1/services").await.to_string();
    assert!(reasons.contains("consecutive_gateway_failure"), "{reasons}");
}
