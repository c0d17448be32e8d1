//! An endpoint is judged by what its clients get: by the end of a response, and not by long polls or by clients that leave.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use bytes::Bytes;
use http::{HeaderMap, Request};
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::support::{
    App, Client, Sidecar, eventually,
    http2::{Http2, serve_all},
    ok, send,
    sidecar::{api, with},
    wait_until,
};

const OPENED: (&str, &[&str]) = ("outrigger_circuit_breaker_transitions_total", &["to=\"open\""]);
const GET: &str = "GET / HTTP/1.1\r\nhost: h\r\n\r\n";
const POST: &str = "POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 0\r\n\r\n";
const PART: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5000\r\n\r\nhello";

/// What an instance sends, and whether it then closes the connection or leaves it open for ever.
#[derive(Clone, Copy)]
enum Sickness {
    Closes(&'static str),
    Stalls(&'static str),
}

async fn sick(sickness: Sickness) -> App {
    App::script(move |mut connection| async move {
        if connection.request().await.is_some() {
            let (Sickness::Closes(bytes) | Sickness::Stalls(bytes)) = sickness;
            connection.send(bytes).await;
            if matches!(sickness, Sickness::Stalls(_)) {
                connection.until_closed().await;
            }
        }
    })
    .await
}

/// Takes the endpoints in turn, so that only the outcomes keep requests away from one.
async fn in_turn(endpoints: &[String], service: Value) -> Sidecar {
    let service = with(json!({ "load_balancer": { "policy": "round_robin" } }), service);
    let sidecar = Sidecar::start(with(api(endpoints), json!({ "services": { "api": service } }))).await;
    let healthy = ["service=\"api\"", "state=\"healthy\""];
    sidecar.until_metric("outrigger_endpoints", &healthy, endpoints.len() as f64).await;
    sidecar
}

fn stays_open() -> Value {
    json!({ "circuit_breaker": { "open_time": "1m" } })
}

async fn is_served(sidecar: &Sidecar, request: &str) -> bool {
    let response = send(sidecar.outbound(), request).await;
    response.status == 200 && response.is_complete()
}

#[tokio::test]
async fn an_endpoint_that_breaks_off_its_responses_is_taken_out() {
    for bytes in [PART, "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n"] {
        let (bad, good) = (sick(Sickness::Closes(bytes)).await, App::with_body("fine").await);
        // After three losses the endpoint rests, and the circuit breaker would see no more.
        let breaker = json!({ "circuit_breaker": { "errors": "gateway", "consecutive_errors": 3 } });
        let sidecar = in_turn(&[bad.endpoint(), good.endpoint()], with(stays_open(), breaker)).await;
        let mut broken = 0;
        for _ in 0..30 {
            broken += usize::from(!is_served(&sidecar, POST).await);
        }
        assert_eq!((broken, sidecar.metric(OPENED.0, OPENED.1).await), (3, 1.0));
    }
}

#[tokio::test]
async fn an_endpoint_that_has_lost_three_requests_gets_none_that_cannot_be_repeated() {
    let (bad, good) = (sick(Sickness::Closes(PART)).await, App::with_body("fine").await);
    let sidecar = in_turn(&[bad.endpoint(), good.endpoint()], json!({ "circuit_breaker": "none" })).await;
    let mut broken = 0;
    for _ in 0..16 {
        broken += usize::from(!is_served(&sidecar, POST).await);
    }
    assert_eq!(broken, 3);
}

#[tokio::test]
async fn an_endpoint_that_fails_in_the_trailers_is_taken_out_by_the_default_balancer() {
    let failed = Arc::new(AtomicUsize::new(0));
    let instance = |status: &'static str| {
        let failed = Arc::clone(&failed);
        App::script(move |connection| {
            let failed = Arc::clone(&failed);
            serve_all(connection, h2::server::Builder::new(), move |_, mut respond| {
                failed.fetch_add(usize::from(status != "0"), SeqCst);
                let head = http::Response::builder().header("content-type", "application/grpc").body(());
                let mut stream = respond.send_response(head.unwrap(), false).unwrap();
                stream.send_data(Bytes::from_static(&[0; 5]), false).unwrap();
                let trailers =
                    HeaderMap::from_iter([("grpc-status".parse().unwrap(), status.parse().unwrap())]);
                stream.send_trailers(trailers).unwrap();
                async {}
            })
        })
    };
    let apps = [instance("14").await, instance("0").await];
    let config = api(&apps.each_ref().map(App::endpoint));
    let sidecar =
        Sidecar::start(with(config, json!({ "services": { "api": { "circuit_breaker": "none" } } }))).await;
    let client = Http2::connect(sidecar.outbound()).await;
    for _ in 0..200 {
        let call = Request::post("http://h/shop.Cart/Get").header("content-type", "application/grpc");
        client.send(call.body(Bytes::new()).unwrap()).await.unwrap();
    }
    assert!((1..=10).contains(&failed.load(SeqCst)), "{failed:?} of 200 calls failed");
}

#[tokio::test]
async fn clients_that_leave_count_against_no_endpoint() {
    let (first, second) = (sick(Sickness::Stalls(PART)).await, sick(Sickness::Stalls(PART)).await);
    let sidecar = in_turn(&[first.endpoint(), second.endpoint()], stays_open()).await;
    for _ in 0..30 {
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send(GET).await;
        assert!(client.head().await.is_some());
        client.reset();
    }
    sidecar.until_metric("outrigger_http_requests_total", &["flag=\"downstream_closed\""], 30.0).await;
    assert_eq!(sidecar.metric(OPENED.0, OPENED.1).await, 0.0);
}

#[tokio::test]
async fn after_two_failures_other_endpoints_answer_the_requests_that_test_a_sick_one() {
    for bytes in [PART, "HTTP/1.1 503 Down\r\n\r\n", "HTTP/1.1 500 Oops\r\n\r\n"] {
        let (bad, good) = (sick(Sickness::Closes(bytes)).await, App::with_body("fine").await);
        let sidecar = in_turn(&[bad.endpoint(), good.endpoint()], json!({ "circuit_breaker": "none" })).await;
        let mut failed = 0;
        for request in [GET; 12].into_iter().chain([POST; 12]) {
            failed += usize::from(!is_served(&sidecar, request).await);
        }
        let tried: Vec<_> = bad.requests().into_iter().map(|one| one.head.start_line).collect();
        assert_eq!(failed, 2, "{bytes}");
        assert!(tried.len() > 2 && tried.iter().all(|line| line.starts_with("GET")), "{tried:?}");
    }
}

#[tokio::test]
async fn a_request_that_tests_a_stalled_endpoint_is_answered_by_another_one() {
    let test = async |bytes| {
        let (bad, good) = (sick(Sickness::Stalls(bytes)).await, App::with_body("fine").await);
        let sidecar = in_turn(&[bad.endpoint(), good.endpoint()], json!({})).await;
        let mut clients = Vec::new();
        eventually("an attempt is given up", async || {
            let mut client = Client::connect(sidecar.outbound()).await;
            client.send(GET).await;
            clients.push(client);
            (sidecar.metric("outrigger_retries_total", &[]).await > 0.0).then_some(())
        })
        .await;
        for _ in 0..2 {
            assert!(is_served(&sidecar, GET).await);
        }
    };
    tokio::join!(test(""), test(PART));
}

#[tokio::test]
async fn long_polls_take_no_requests_from_their_endpoint_and_are_no_hang() {
    let news = Arc::new(Notify::new());
    let instance = || {
        let news = Arc::clone(&news);
        App::script(move |mut connection| {
            let news = Arc::clone(&news);
            async move {
                while let Some(request) = connection.request().await {
                    if request.target() == "/poll" {
                        news.notified().await;
                    }
                    connection.send(ok("fine")).await;
                }
            }
        })
    };
    let apps = [instance().await, instance().await];
    let sidecar = Sidecar::start(api(&apps.each_ref().map(App::endpoint))).await;
    let mut poller = Client::connect(sidecar.outbound()).await;
    poller.send("GET /poll HTTP/1.1\r\nhost: h\r\n\r\n").await;
    wait_until("the poll has arrived", || apps.iter().any(|app| !app.requests().is_empty())).await;
    // The subject of the test is a request that takes this long.
    tokio::time::sleep(std::time::Duration::from_secs(7)).await;
    let status = sidecar.status().await.to_string();
    assert!(!status.contains("hang"), "{status}");
    news.notify_waiters();
    assert_eq!(poller.response().await.status, 200);
    for _ in 0..200 {
        assert_eq!(poller.get("h", "/").await.status, 200);
    }
    let counts = apps.each_ref().map(|app| app.requests().len());
    assert!(counts.iter().all(|count| *count > 20), "{counts:?}");
}

#[tokio::test]
async fn copies_that_fail_cause_no_condition_at_the_caller() {
    let good = App::with_body("fine").await;
    let bad = App::responding(|_| b"HTTP/1.1 500 Oops\r\ncontent-length: 0\r\n\r\n".to_vec()).await;
    let endpoint = |app: &App, version| json!({ "address": app.endpoint(), "tags": { "version": version } });
    let mirror = json!({ "service": "api", "subset": { "version": "v2" } });
    let sidecar = Sidecar::start(json!({
        "routes": [{ "service": "api", "subset": { "version": "v1" }, "mirror": mirror }],
        "services": { "api": { "endpoints": [endpoint(&good, "v1"), endpoint(&bad, "v2")] } },
    }))
    .await;
    for _ in 0..20 {
        assert!(is_served(&sidecar, GET).await);
    }
    wait_until("copies have failed", || bad.requests().len() >= 5).await;
    // The conditions are checked once a second.
    tokio::time::sleep(std::time::Duration::from_millis(2500)).await;
    let conditions = sidecar.status().await["conditions"].to_string();
    assert!(conditions.starts_with('[') && !conditions.contains("`api`"), "{conditions}");
}

#[tokio::test]
async fn an_application_hangs_only_if_its_callers_have_waited_for_it() {
    let app = App::script(async |mut connection| while connection.request().await.is_some() {}).await;
    let sidecar =
        Sidecar::start(json!({ "service": { "address": app.endpoint(), "protocol": "http1" } })).await;
    let give_up_after = async |millis| {
        let mut client = Client::connect(sidecar.inbound()).await;
        client.send(GET).await;
        tokio::time::sleep(std::time::Duration::from_millis(millis)).await;
    };
    let hangs = async || sidecar.status().await["conditions"].to_string().contains("application-hanging");
    // The subject of the test is a silence of more than 5 s.
    for _ in 0..45 {
        give_up_after(150).await;
    }
    assert!(app.requests().len() >= 5 && !hangs().await);
    eventually("the hang is found", async || {
        give_up_after(1500).await;
        hangs().await.then_some(())
    })
    .await;
}
