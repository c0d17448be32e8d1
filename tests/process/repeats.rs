//! Retries: which responses are retried, how often, at what cost, and what is reported.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use serde_json::{Value, json};

use crate::support::{
    App, Client, Sidecar, get, ok, send,
    sidecar::{api, free_address, with},
    wait_until,
};

fn failing(status: &str, extra: &str) -> Vec<u8> {
    format!("HTTP/1.1 {status}\r\n{extra}content-length: 0\r\n\r\n").into_bytes()
}

/// An application that always sends the same response.
async fn always(status: &'static str, extra: &'static str) -> App {
    App::answering(move |_| failing(status, extra)).await
}

/// Endpoints in round robin order with these `retry` settings, and without a circuit breaker.
fn repeating(endpoints: &[&App], retry: &Value) -> Value {
    let endpoints: Vec<String> = endpoints.iter().map(|app| app.endpoint()).collect();
    with(
        api(&endpoints),
        json!({ "defaults": {
            "load_balancer": { "policy": "round_robin" },
            "circuit_breaker": "none",
            "retry": retry,
        } }),
    )
}

#[tokio::test]
async fn a_status_in_retry_on_is_retried_on_another_endpoint() {
    let (sick, well) = (always("503 Service Unavailable", "").await, App::saying("well").await);
    let sidecar = Sidecar::start(repeating(&[&sick, &well], &json!({ "retry_on": [503] }))).await;
    for _ in 0..4 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "well");
    }
    assert!(!sick.requests().is_empty());
    sidecar.until_metric("outrigger_retries_total", &["reason=\"status\""], 1.0).await;
}

#[tokio::test]
async fn a_post_whose_sidecar_did_not_reach_its_application_goes_to_another_endpoint() {
    let lonely = Sidecar::start(json!({ "service": { "address": free_address().to_string() } })).await;
    let well = App::saying("well").await;
    let config = with(
        api(&[lonely.inbound().to_string(), well.endpoint()]),
        json!({ "defaults": { "load_balancer": { "policy": "round_robin" } } }),
    );
    let sidecar = Sidecar::start(config).await;
    for _ in 0..4 {
        let post = "POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(send(sidecar.outbound(), post).await.text(), "well");
    }
    sidecar.until_metric("outrigger_retries_total", &["reason=\"refused\""], 1.0).await;
}

#[tokio::test]
async fn a_status_not_in_retry_on_is_returned_to_the_client() {
    let (one, two) =
        (always("503 Service Unavailable", "").await, always("503 Service Unavailable", "").await);
    let sidecar = Sidecar::start(repeating(&[&one, &two], &json!({}))).await;
    assert_eq!(get(sidecar.outbound(), "h", "/").await.status, 503);
    assert_eq!(one.accepted() + two.accepted(), 1);
}

#[tokio::test]
async fn a_post_is_not_repeated_for_its_status_unless_the_route_says_so() {
    for (bold, sent, status) in [(false, 1, 503), (true, 2, 200)] {
        let (sick, well) = (always("503 Service Unavailable", "").await, App::saying("well").await);
        let retry = json!({ "retry_on": ["5xx"], "retry_non_idempotent": bold });
        let sidecar = Sidecar::start(repeating(&[&sick, &well], &retry)).await;
        // One of two requests reaches the failing endpoint.
        let mut met = None;
        while met.is_none() {
            let before = sick.requests().len() + well.requests().len();
            let answer =
                send(sidecar.outbound(), "POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\nhi").await;
            if !sick.requests().is_empty() {
                met = Some((sick.requests().len() + well.requests().len() - before, answer.status));
            }
        }
        assert_eq!(met, Some((sent, status)), "retry_non_idempotent: {bold}");
        let denied = sidecar.metric("outrigger_retries_denied_total", &["reason=\"not_idempotent\""]).await;
        assert_eq!(denied, if bold { 0.0 } else { 1.0 });
    }
}

#[tokio::test]
async fn in_with_key_mode_a_post_is_retried_only_if_it_has_an_idempotency_key() {
    let breaks = App::script(|mut connection| async move {
        connection.request().await;
        connection.reset();
    })
    .await;
    let well = App::saying("well").await;
    let sidecar =
        Sidecar::start(repeating(&[&breaks, &well], &json!({ "retry_non_idempotent": "with_key" }))).await;
    for (key, status) in [("idempotency-key: 4711\r\n", 200), ("", 502)] {
        let before = breaks.requests().len();
        let mut answers = Vec::new();
        // One of two requests reaches the endpoint that breaks the connection.
        while breaks.requests().len() == before {
            let post = format!("POST / HTTP/1.1\r\nhost: h\r\n{key}content-length: 2\r\n\r\nhi");
            answers.push(send(sidecar.outbound(), post).await.status);
        }
        assert_eq!(answers.last(), Some(&status), "{key:?}");
    }
}

#[tokio::test]
async fn an_attempt_that_times_out_is_retried_on_another_endpoint() {
    let hanging = App::script(|mut connection| async move {
        connection.request().await;
        connection.until_closed().await;
    })
    .await;
    let well = App::saying("well").await;
    let sidecar = Sidecar::start(repeating(&[&hanging, &well], &json!({ "per_try_timeout": "100ms" }))).await;
    for _ in 0..2 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "well");
    }
    sidecar.until_metric("outrigger_retries_total", &["reason=\"timeout\""], 1.0).await;
    wait_until("the slow attempt is cancelled", || hanging.open() == 0).await;
}

#[tokio::test]
async fn retries_to_a_failing_service_stay_within_the_retry_budget() {
    let (one, two) =
        (always("500 Internal Server Error", "").await, always("500 Internal Server Error", "").await);
    let retry = json!({ "attempts": 3, "retry_on": ["5xx"], "backoff": { "base": "1ms", "max": "1ms" } });
    let sidecar = Sidecar::start(repeating(&[&one, &two], &retry)).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    for _ in 0..300 {
        let answer = client.get("h", "/").await;
        assert!(answer.status >= 500, "{answer:?}");
    }
    // Retry budget: 20 % of the requests, and 3 per second for 10 seconds.
    let sent = one.requests().len() + two.requests().len();
    assert!(sent <= 300 + 60 + 30, "{sent} attempts for 300 requests");
    sidecar.until_metric("outrigger_retries_denied_total", &["reason=\"budget\""], 1.0).await;
}

#[tokio::test]
async fn a_retry_after_beyond_the_deadline_returns_the_response_without_a_retry() {
    let limited = always("429 Too Many Requests", "retry-after: 60\r\n").await;
    let sidecar = Sidecar::start(repeating(&[&limited], &json!({ "retry_on": [429] }))).await;
    let answer = get(sidecar.outbound(), "h", "/").await;
    assert_eq!((answer.status, answer.field("retry-after")), (429, Some("60")));
    assert_eq!(limited.requests().len(), 1);
    sidecar.until_metric("outrigger_retries_denied_total", &["reason=\"deadline\""], 1.0).await;
}

#[tokio::test]
async fn retries_carry_their_attempt_number_and_are_not_retried_by_the_next_hop() {
    let number = |request: &crate::support::app::Request| {
        request.field("x-outrigger-attempt").unwrap_or("1").to_owned()
    };
    let seen = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&seen);
    let app = App::answering(move |request| match count.fetch_add(1, Ordering::SeqCst) {
        0 => failing("503 Service Unavailable", ""),
        _ => ok(&number(request)),
    })
    .await;
    let sidecar = Sidecar::start(repeating(&[&app], &json!({ "retry_on": [503] }))).await;
    assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "2");
    seen.store(0, Ordering::SeqCst);
    let repeated = "GET / HTTP/1.1\r\nhost: h\r\nx-outrigger-attempt: 2\r\n\r\n";
    assert_eq!(send(sidecar.outbound(), repeated).await.status, 503);
    assert_eq!(seen.load(Ordering::SeqCst), 1);
    sidecar.until_metric("outrigger_retries_denied_total", &["reason=\"attempts\""], 1.0).await;
}

#[tokio::test]
async fn a_hedge_answers_for_a_slow_endpoint_and_the_slow_attempt_is_cancelled() {
    let hanging = App::script(|mut connection| async move {
        connection.request().await;
        connection.until_closed().await;
    })
    .await;
    let well = App::saying("well").await;
    let retry = json!({ "hedge": { "percentile": 90, "min_delay": "20ms" } });
    let sidecar = Sidecar::start(repeating(&[&hanging, &well], &retry)).await;
    for _ in 0..4 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "well");
    }
    sidecar.until_metric("outrigger_hedges_total", &["outcome=\"won\""], 1.0).await;
    wait_until("the slow attempt is cancelled", || hanging.open() == 0).await;
    // Requests that cannot be repeated are not hedged: the slow endpoint keeps them until the client disconnects.
    let before = hanging.requests().len();
    let mut clients = Vec::new();
    while hanging.requests().len() == before {
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send("POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 0\r\n\r\n").await;
        clients.push(client);
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn more_requests_than_a_service_may_have_in_flight_are_refused() {
    let hanging = App::script(|mut connection| async move {
        connection.request().await;
        connection.until_closed().await;
    })
    .await;
    let config = with(
        api(&[hanging.endpoint()]),
        json!({ "services": { "api": { "limits": { "max_requests": 2 } } } }),
    );
    let sidecar = Sidecar::start(config).await;
    let mut held = Vec::new();
    for _ in 0..2 {
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
        held.push(client);
    }
    wait_until("both requests reach the endpoint", || hanging.requests().len() == 2).await;
    let answer = get(sidecar.outbound(), "h", "/").await;
    assert_eq!((answer.status, answer.flag()), (503, "upstream_overflow"));
    sidecar.until_metric("outrigger_upstream_limit_rejections_total", &["limit=\"max_requests\""], 1.0).await;
    // A slot that becomes free is used for the next request.
    drop(held);
    let mut next = Client::connect(sidecar.outbound()).await;
    wait_until("the two in-flight requests are cancelled", || hanging.open() == 0).await;
    next.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
    wait_until("the next request reaches the endpoint", || hanging.requests().len() == 3).await;
}

#[tokio::test]
async fn a_post_is_never_sent_twice_wherever_the_connection_breaks() {
    const REQUEST: &str = "POST /p HTTP/1.1\r\nhost: h\r\ncontent-length: 20\r\n\r\n01234567890123456789";
    const ANSWER: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\ndone";
    let place = Arc::new(AtomicUsize::new(1));
    let read = Arc::new(AtomicUsize::new(0));
    let (here, reads) = (Arc::clone(&place), Arc::clone(&read));
    // The proxy adds header fields, so the first request measures how long a request is at the endpoint.
    let whole = Arc::new(AtomicUsize::new(0));
    let (length, measured) = (Arc::clone(&whole), Arc::clone(&whole));
    let app = App::script(move |mut connection| {
        let (place, reads) = (here.load(Ordering::SeqCst), Arc::clone(&reads));
        let (whole, measured) = (length.load(Ordering::SeqCst), Arc::clone(&measured));
        async move {
            if whole == 0 {
                let request = connection.request().await.expect("a request");
                let fields = request.head.fields.iter().map(|(name, value)| name.len() + value.len() + 4);
                let head = request.head.start.len() + 2 + fields.sum::<usize>() + 2;
                measured.store(head + request.body.data.len(), Ordering::SeqCst);
                connection.send(ANSWER).await;
                return;
            }
            if place < whole {
                connection.wire.exactly(place).await;
                reads.fetch_add(1, Ordering::SeqCst);
            } else {
                connection.request().await;
                reads.fetch_add(1, Ordering::SeqCst);
                connection.send(&ANSWER[..place - whole]).await;
            }
            connection.reset();
        }
    })
    .await;
    let config = with(
        api(&[app.endpoint()]),
        json!({ "defaults": { "retry": { "attempts": 5, "retry_on": ["5xx", "reset", "connect-failure"] } } }),
    );
    // Every attempt fails, which would open the circuit breaker.
    let config = with(config, json!({ "services": { "api": { "circuit_breaker": "none" } } }));
    let sidecar = Sidecar::start(config).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send(REQUEST).await;
    assert_eq!(client.response().await.status, 200);
    let whole = whole.load(Ordering::SeqCst);
    assert!(whole > REQUEST.len(), "the forwarded request ({whole} bytes) must exceed the original");
    // The connection breaks after this many bytes of the request, and then of the response.
    for at in 1..whole + ANSWER.len() {
        place.store(at, Ordering::SeqCst);
        read.store(0, Ordering::SeqCst);
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send(REQUEST).await;
        // If the response breaks very early, the client's connection may close before any of it was sent.
        if let Some(answer) = client.try_response().await {
            assert!(answer.status == 502 || !answer.is_complete(), "byte {at}: {answer:?}");
        }
        assert_eq!(read.load(Ordering::SeqCst), 1, "reset at byte {at}: the POST must be sent exactly once");
    }
}
