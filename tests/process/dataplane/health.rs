//! Active health checks: endpoints that fail them get no requests, and return when they succeed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use serde_json::{Value, json};

use crate::support::{
    App, Client, Sidecar,
    app::responder,
    eventually, get, ok, send,
    sidecar::{api, free_address, with},
    wait_until,
};

/// An endpoint that responds to health checks with a configurable status.
async fn app_with_health(name: &'static str) -> (App, Arc<AtomicU16>) {
    let health = Arc::new(AtomicU16::new(200));
    let shared = Arc::clone(&health);
    let app = App::responding(move |request| {
        if request.target() == "/healthz" {
            let status = shared.load(Ordering::SeqCst);
            return format!("HTTP/1.1 {status} Checked\r\ncontent-length: 0\r\n\r\n").into_bytes();
        }
        ok(name)
    })
    .await;
    (app, health)
}

fn check(kind: Value) -> Value {
    // A stalled process misses a check or two; that must not make a good endpoint unhealthy.
    with(
        json!({ "interval": "300ms", "timeout": "290ms", "healthy_threshold": 2, "unhealthy_threshold": 4 }),
        kind,
    )
}

async fn until_state(sidecar: &Sidecar, app: &App, state: &str) {
    let endpoint = app.endpoint();
    eventually(&format!("{endpoint} is {state}"), async || {
        (sidecar.endpoint_state(&endpoint).await.as_deref() == Some(state)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_endpoint_that_fails_its_checks_gets_no_requests_until_it_passes_them_again() {
    let ((one, health), (two, _)) = (app_with_health("one").await, app_with_health("two").await);
    let config = with(
        api(&[one.endpoint(), two.endpoint()]),
        json!({
            "defaults": { "load_balancer": { "policy": "round_robin" } },
            // Without slow start, because the test only checks whether the endpoint gets requests.
            "services": { "api": {
                "slow_start": "1ms",
                "health_check": check(json!({ "path": "/healthz", "host": "checked" })),
            } },
        }),
    );
    let sidecar = Sidecar::start(config).await;
    health.store(503, Ordering::SeqCst);
    until_state(&sidecar, &one, "unhealthy").await;
    let mut client = Client::connect(sidecar.outbound()).await;
    for _ in 0..10 {
        assert_eq!(client.get("h", "/").await.text(), "two");
    }
    assert_eq!(sidecar.metric("outrigger_endpoints", &["state=\"unhealthy\"", "\"api\""]).await, 1.0);
    assert!(sidecar.log().contains("endpoint is unhealthy"));

    health.store(204, Ordering::SeqCst);
    until_state(&sidecar, &one, "healthy").await;
    let mut answered_by = Vec::new();
    for _ in 0..4 {
        answered_by.push(client.get("h", "/").await.text());
    }
    assert!(answered_by.contains(&"one".to_owned()), "{answered_by:?}");
    let checks = one.requests().into_iter().filter(|request| request.target() == "/healthz");
    assert!(
        checks.clone().count() > 2 && checks.into_iter().all(|check| check.field("host") == Some("checked"))
    );
}

#[tokio::test]
async fn a_tcp_check_asks_only_whether_connections_are_accepted() {
    let one = App::with_body("one").await;
    let two = App::with_body("two").await;
    let config = with(
        api(&[one.endpoint(), two.endpoint()]),
        json!({ "services": { "api": { "health_check": check(json!({ "tcp": true })) } } }),
    );
    let sidecar = Sidecar::start(config).await;
    sidecar.until_metric("outrigger_health_checks_total", &["result=\"success\""], 4.0).await;
    let address = one.endpoint();
    one.stop().await;
    eventually("the stopped endpoint is unhealthy", async || {
        (sidecar.endpoint_state(&address).await.as_deref() == Some("unhealthy")).then_some(())
    })
    .await;
    for _ in 0..5 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "two");
    }
    let again = App::script_at(&address, responder(|_| ok("again"))).await;
    until_state(&sidecar, &again, "healthy").await;
}

#[tokio::test]
async fn when_no_endpoint_is_healthy_all_are_used() {
    let ((one, first), (two, second)) = (app_with_health("one").await, app_with_health("two").await);
    let config = with(
        api(&[one.endpoint(), two.endpoint()]),
        json!({ "services": { "api": { "health_check": check(json!({ "path": "/healthz" })) } } }),
    );
    let sidecar = Sidecar::start(config).await;
    first.store(500, Ordering::SeqCst);
    second.store(500, Ordering::SeqCst);
    until_state(&sidecar, &one, "unhealthy").await;
    until_state(&sidecar, &two, "unhealthy").await;
    sidecar.until_metric("outrigger_panic_mode", &["service=\"api\""], 1.0).await;
    assert_eq!(get(sidecar.outbound(), "h", "/").await.status, 200);
}

#[tokio::test]
async fn without_panic_a_service_whose_endpoints_are_all_unhealthy_is_answered_503() {
    let (app, health) = app_with_health("one").await;
    let config = with(
        api(&[app.endpoint()]),
        json!({ "services": { "api": {
            "panic_threshold": 0,
            "health_check": check(json!({ "path": "/healthz" })),
        } } }),
    );
    let sidecar = Sidecar::start(config).await;
    health.store(500, Ordering::SeqCst);
    until_state(&sidecar, &app, "unhealthy").await;
    let response = get(sidecar.outbound(), "h", "/").await;
    assert_eq!((response.status, response.flag()), (503, "no_healthy_endpoint"));
    assert_eq!(response.field("proxy-status"), Some("outrigger; error=destination_unavailable"));
    health.store(200, Ordering::SeqCst);
    until_state(&sidecar, &app, "healthy").await;
    assert_eq!(get(sidecar.outbound(), "h", "/").await.status, 200);
}

#[tokio::test]
async fn a_check_that_hangs_is_a_failed_check() {
    let app = App::script(|mut connection| async move {
        while let Some(request) = connection.request().await {
            if request.target() == "/healthz" {
                connection.until_closed().await;
                return;
            }
            connection.send(ok("served")).await;
        }
    })
    .await;
    let config = with(
        api(&[app.endpoint()]),
        json!({ "services": { "api": { "health_check": check(json!({ "path": "/healthz" })) } } }),
    );
    let sidecar = Sidecar::start(config).await;
    until_state(&sidecar, &app, "unhealthy").await;
}

const POST: &str = "POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\nhi";

/// Who answers 30 requests, each name once.
async fn responders(sidecar: &Sidecar) -> Vec<String> {
    let mut names = std::collections::BTreeSet::new();
    for _ in 0..30 {
        names.insert(send(sidecar.outbound(), POST).await.text());
    }
    names.into_iter().collect()
}

/// An endpoint whose health checks pass after `delay`.
async fn app_with_slow_check(name: &'static str, delay: Duration) -> App {
    App::script(move |mut connection| async move {
        while let Some(request) = connection.request().await {
            if request.target() == "/healthz" {
                tokio::time::sleep(delay).await;
            }
            connection.send(ok(name)).await;
        }
    })
    .await
}

fn with_patient_check(endpoints: &Value, keys: Value) -> Value {
    let check = json!({ "path": "/healthz", "interval": "1h", "timeout": "10m" });
    let service = json!({ "endpoints": endpoints, "health_check": check, "load_balancer": { "policy": "round_robin" } });
    with(api(&[]), json!({ "services": { "api": with(service, keys) } }))
}

#[tokio::test]
async fn endpoints_that_fail_their_checks_get_nothing_while_one_passes_unless_a_threshold_is_set() {
    let apps = [app_with_health("good").await, app_with_health("sick").await, app_with_health("sick").await];
    apps[1..].iter().for_each(|(_, health)| health.store(503, Ordering::SeqCst));
    let endpoints: Value = apps.iter().map(|(app, _)| app.endpoint()).collect();
    let mut sidecar = Sidecar::start(with_patient_check(&endpoints, json!({}))).await;
    assert_eq!(responders(&sidecar).await, ["good"]);
    assert!(!sidecar.log().contains("panic mode"));

    sidecar.edit(json!({ "services": { "api": { "panic_threshold": 50 } } }));
    assert_eq!(sidecar.reload().await.0, 200);
    let says_so =
        async || sidecar.status().await.to_string().contains("`panic_threshold` of 50 %").then_some(());
    eventually("the status names the threshold", says_so).await;
    assert_eq!(responders(&sidecar).await, ["good", "sick"]);
}

#[tokio::test]
async fn a_failing_endpoint_is_tried_if_the_one_that_passed_is_unreachable() {
    let ((good, _), (sick, health)) = (app_with_health("good").await, app_with_health("sick").await);
    health.store(503, Ordering::SeqCst);
    let sidecar =
        Sidecar::start(with_patient_check(&json!([good.endpoint(), sick.endpoint()]), json!({}))).await;
    until_state(&sidecar, &good, "healthy").await;
    until_state(&sidecar, &sick, "unhealthy").await;
    good.stop().await;
    assert_eq!(responders(&sidecar).await, ["sick"]);
}

#[tokio::test]
async fn an_ejected_endpoint_that_passes_its_check_comes_before_one_that_fails_it() {
    let (sick, health) = app_with_health("sick").await;
    health.store(503, Ordering::SeqCst);
    let ejected = App::responding(|request| match request.target() {
        "/fail" => b"HTTP/1.1 500 No\r\ncontent-length: 0\r\n\r\n".to_vec(),
        _ => ok("ejected"),
    })
    .await;
    let keys = json!({ "outlier_detection": { "consecutive_5xx": 1, "base_ejection_time": "5m" } });
    let sidecar =
        Sidecar::start(with_patient_check(&json!([ejected.endpoint(), sick.endpoint()]), keys)).await;
    assert_eq!(get(sidecar.outbound(), "h", "/fail").await.status, 500);
    until_state(&sidecar, &ejected, "ejected").await;
    assert_eq!(responders(&sidecar).await, ["ejected"]);
}

#[tokio::test]
async fn an_added_endpoint_gets_nothing_before_its_first_check_has_passed() {
    let (old, new) =
        (App::with_body("old").await, app_with_slow_check("new", Duration::from_secs(600)).await);
    let mut sidecar = Sidecar::start(with_patient_check(&json!([old.endpoint()]), json!({}))).await;
    until_state(&sidecar, &old, "healthy").await;
    sidecar.edit(json!({ "services": { "api": { "endpoints": [old.endpoint(), new.endpoint()] } } }));
    assert_eq!(sidecar.reload().await.0, 200);
    wait_until("its check has begun", || !new.requests().is_empty()).await;
    assert_eq!(responders(&sidecar).await, ["old"]);
    assert!(!sidecar.status().await.to_string().contains("endpoints-out"));
}

#[tokio::test]
async fn the_first_requests_wait_for_the_checks_and_reach_neither_a_backup_nor_a_failing_endpoint() {
    let slow = app_with_slow_check("primary", Duration::from_secs(1)).await;
    let (backup, (sick, health)) = (App::with_body("backup").await, app_with_health("sick").await);
    health.store(503, Ordering::SeqCst);
    for other in [json!({ "address": backup.endpoint(), "priority": 1 }), json!(sick.endpoint())] {
        let keys = json!({ "connect_timeout": "1m" });
        let sidecar = Sidecar::start(with_patient_check(&json!([slow.endpoint(), other]), keys)).await;
        assert_eq!(responders(&sidecar).await, ["primary"]);
        assert!(!sidecar.log().contains("too few healthy"), "{}", sidecar.log());
    }
}

#[tokio::test]
async fn a_first_check_that_does_not_end_holds_requests_only_for_the_connect_timeout() {
    let app = app_with_slow_check("served", Duration::from_secs(600)).await;
    let endpoints = json!([app.endpoint(), free_address().to_string()]);
    let sidecar = Sidecar::start(with_patient_check(&endpoints, json!({ "connect_timeout": "1s" }))).await;
    assert_eq!(responders(&sidecar).await, ["served"]);
}

#[tokio::test]
async fn a_session_stays_through_a_restart_at_an_endpoint_that_takes_no_new_ones() {
    let (home, other) =
        (app_with_slow_check("home", Duration::from_millis(500)).await, App::with_body("other").await);
    let keys = json!({ "session_affinity": { "cookie": "s" } });
    let first = Sidecar::start(with_patient_check(&json!([home.endpoint()]), keys.clone())).await;
    let response = get(first.outbound(), "h", "/").await;
    let cookie = response.field("set-cookie").and_then(|all| all.split(';').next()).expect("a cookie");
    let request = format!("GET / HTTP/1.1\r\nhost: h\r\ncookie: {cookie}\r\n\r\n");
    let endpoints = json!([{ "address": home.endpoint(), "priority": 1 }, other.endpoint()]);
    let second = Sidecar::start(with_patient_check(&endpoints, keys)).await;
    until_state(&second, &other, "healthy").await;
    assert_eq!(send(second.outbound(), &request).await.text(), "home");
    until_state(&second, &home, "healthy").await;
    assert_eq!(send(second.outbound(), &request).await.text(), "home");
    assert_eq!(responders(&second).await, ["other"]);
}
