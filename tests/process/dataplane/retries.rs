//! Which failed requests are retried, and which must not be.

use serde_json::json;
use tokio::net::TcpSocket;

use crate::support::{
    App, Client, Connection, Sidecar, get, ok, send,
    sidecar::{api, free_address, with},
};

/// A service with two endpoints in round robin order.
fn round_robin(first: &str, second: &str) -> serde_json::Value {
    round_robin_all(&[first.to_owned(), second.to_owned()])
}

fn round_robin_all(endpoints: &[String]) -> serde_json::Value {
    with(api(endpoints), json!({ "defaults": { "load_balancer": { "policy": "round_robin" } } }))
}

/// An endpoint that reads a request and resets the connection.
async fn resetting() -> App {
    App::script(|mut connection| async move {
        connection.request().await;
        connection.reset();
    })
    .await
}

/// Addresses that refuse connections for as long as their sockets live.
pub(super) fn refusing(count: usize) -> Vec<(TcpSocket, String)> {
    let bound = |_| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        (socket, address)
    };
    (0..count).map(bound).collect()
}

#[tokio::test]
async fn a_get_goes_to_another_endpoint_after_a_refused_connection() {
    let app = App::with_body("alive").await;
    let sidecar = Sidecar::start(round_robin(&free_address().to_string(), &app.endpoint())).await;
    for _ in 0..6 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "alive");
    }
    sidecar.until_metric("outrigger_retries_total", &["reason=\"connect\""], 1.0).await;
}

#[tokio::test]
async fn a_post_goes_to_another_endpoint_after_a_refused_connection_with_its_body() {
    let app = App::with_body("alive").await;
    let sidecar = Sidecar::start(round_robin(&free_address().to_string(), &app.endpoint())).await;
    let request = "POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 5\r\n\r\nhello";
    for _ in 0..6 {
        assert_eq!(send(sidecar.outbound(), request).await.text(), "alive");
    }
    let seen = app.requests();
    assert!(seen.len() == 6 && seen.iter().all(|request| request.body.data == b"hello"), "{seen:?}");
}

#[tokio::test]
async fn a_post_finds_the_last_instance_of_a_service_whose_others_have_all_ended() {
    let app = App::with_body("alive").await;
    let ended = refusing(40);
    let endpoints: Vec<String> = ended.iter().map(|(_, at)| at.clone()).chain([app.endpoint()]).collect();
    let sidecar = Sidecar::start(api(&endpoints)).await;
    let request = "POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 5\r\n\r\nhello";
    for _ in 0..6 {
        assert_eq!(send(sidecar.outbound(), request).await.text(), "alive");
    }
    assert_eq!(app.requests().len(), 6);
}

#[tokio::test]
async fn a_get_is_tried_again_after_a_reset_without_an_answer() {
    let (unhealthy, healthy) = (resetting().await, App::with_body("alive").await);
    let sidecar = Sidecar::start(round_robin(&unhealthy.endpoint(), &healthy.endpoint())).await;
    for _ in 0..6 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "alive");
    }
    assert!(!unhealthy.requests().is_empty());
    sidecar.until_metric("outrigger_retries_total", &["reason=\"reset\""], 1.0).await;
}

#[tokio::test]
async fn a_get_reaches_a_healthy_endpoint_when_half_of_the_endpoints_reset() {
    let (unhealthy, healthy) = (
        [resetting().await, resetting().await],
        [App::with_body("alive").await, App::with_body("alive").await],
    );
    let endpoints: Vec<String> = unhealthy.iter().chain(&healthy).map(App::endpoint).collect();
    let sidecar = Sidecar::start(round_robin_all(&endpoints)).await;
    for _ in 0..4 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "alive");
    }
    assert!(
        unhealthy.iter().all(|app| !app.requests().is_empty()),
        "both resetting endpoints must receive a request"
    );
}

#[tokio::test]
async fn a_put_is_tried_again_with_its_whole_body_or_not_at_all() {
    // A body within the buffer limit is sent completely to the second endpoint; a larger one is not sent at all,
    // because a part could look complete.
    for (size, expected) in [(1000, 200), (60_000, 200), (300_000, 502)] {
        let unhealthy = App::script(move |mut connection| async move {
            connection.head().await;
            connection.wire.read_up_to(size.min(200_000)).await;
            connection.reset();
        })
        .await;
        let healthy = App::responding(|request| ok(&request.body.data.len().to_string())).await;
        // With one worker and round robin, one of two requests reaches the failing endpoint first.
        let sidecar = Sidecar::start(round_robin(&unhealthy.endpoint(), &healthy.endpoint())).await;
        let mut failed_attempts = 0;
        while failed_attempts == 0 {
            let mut client = Client::connect(sidecar.outbound()).await;
            client.send("PUT / HTTP/1.1\r\nhost: h\r\ntransfer-encoding: chunked\r\n\r\n").await;
            for _ in 0..10 {
                client.send(format!("{:x}\r\n{}\r\n", size / 10, "x".repeat(size / 10))).await;
            }
            client.send("0\r\n\r\n").await;
            let answer = client.response().await;
            failed_attempts = unhealthy.requests().len();
            if failed_attempts > 0 {
                assert_eq!(answer.status, expected, "{size} bytes: {answer:?}");
            }
        }
        let is_complete =
            |request: &crate::support::app::Request| request.body.complete && request.body.data.len() == size;
        let seen = healthy.requests();
        assert!(
            seen.iter().all(is_complete),
            "{size} bytes: {:?}",
            seen.iter().map(|r| r.body.data.len()).collect::<Vec<_>>()
        );
    }
}

#[tokio::test]
async fn a_post_that_may_have_been_processed_is_never_sent_twice() {
    // The endpoint reads this many bytes of the request before it breaks the connection; `None`: the whole request, and
    // it sends half a response.
    for read in [Some(1), Some(20), Some(60), Some(200), None] {
        let script = move |mut connection: Connection| async move {
            match read {
                Some(count) => drop(connection.wire.read_up_to(count).await),
                None => {
                    connection.request().await;
                    connection.send("HTTP/1.1 200 O").await;
                }
            }
            connection.reset();
        };
        let (one, two) = (App::script(script).await, App::script(script).await);
        let sidecar = Sidecar::start(round_robin(&one.endpoint(), &two.endpoint())).await;
        let body = "x".repeat(150);
        let request = format!("POST / HTTP/1.1\r\nhost: h\r\ncontent-length: 150\r\n\r\n{body}");
        let answer = send(sidecar.outbound(), request).await;
        assert_eq!(
            (answer.status, answer.flag()),
            (502, "upstream_reset"),
            "a reset after {read:?} bytes must give 502 upstream_reset"
        );
        assert_eq!(
            one.accepted() + two.accepted(),
            1,
            "the POST must not be retried on a reset after {read:?} bytes"
        );
    }
}

#[tokio::test]
async fn nothing_is_tried_again_once_an_answer_has_begun() {
    let script = |mut connection: Connection| async move {
        connection.request().await;
        connection.send("HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhalf").await;
    };
    let (one, two) = (App::script(script).await, App::script(script).await);
    let sidecar = Sidecar::start(round_robin(&one.endpoint(), &two.endpoint())).await;
    let answer = get(sidecar.outbound(), "h", "/").await;
    assert_eq!((answer.text().as_str(), answer.is_complete()), ("half", false));
    assert_eq!(one.accepted() + two.accepted(), 1);
}

#[tokio::test]
async fn there_are_at_most_three_attempts() {
    let (one, two) = (resetting().await, resetting().await);
    let sidecar = Sidecar::start(round_robin(&one.endpoint(), &two.endpoint())).await;
    assert_eq!(get(sidecar.outbound(), "h", "/thrice").await.status, 502);
    assert_eq!(one.requests().len() + two.requests().len(), 3);
    assert_eq!(sidecar.logged("/thrice").await["attempts"], 3);
}

/// An endpoint that responds to the first request on each connection, and closes the connection at the second one.
async fn closing_when_reused() -> App {
    App::script(|mut connection| async move {
        connection.request().await;
        connection.send(ok("first")).await;
        connection.head().await;
        connection.reset();
    })
    .await
}

#[tokio::test]
async fn a_get_on_a_pooled_connection_that_breaks_is_answered_by_another() {
    let app = closing_when_reused().await;
    // Half of the attempts fail, which would open the circuit breaker.
    let no_breaker = json!({ "services": { "api": { "circuit_breaker": "none" } } });
    let sidecar = Sidecar::start(with(api(&[app.endpoint()]), no_breaker)).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    for round in 0..20 {
        assert_eq!(client.get("h", "/").await.text(), "first", "request {round}");
    }
}

#[tokio::test]
async fn a_post_on_a_pooled_connection_that_breaks_fails_rather_than_being_sent_twice() {
    let app = closing_when_reused().await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    let mut statuses = Vec::new();
    for number in 0..10 {
        client.send(format!("POST /{number} HTTP/1.1\r\nhost: h\r\ncontent-length: 2\r\n\r\nhi")).await;
        statuses.push(client.response().await.status);
    }
    assert!(statuses.iter().all(|status| matches!(status, 200 | 502)), "{statuses:?}");
    let mut targets: Vec<String> = app.requests().iter().map(|seen| seen.target().to_owned()).collect();
    targets.sort();
    let sent = targets.len();
    targets.dedup();
    assert_eq!(targets.len(), sent, "no POST may be sent twice");
}

#[tokio::test]
async fn connections_that_their_endpoint_closed_while_idle_cost_no_request() {
    // Closes the connection after each response, without `Connection: close`.
    let app = App::script(|mut connection| async move {
        connection.request().await;
        connection.send(ok("once")).await;
    })
    .await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    for round in 0..50 {
        assert_eq!(client.get("h", "/").await.text(), "once", "request {round}");
    }
}
