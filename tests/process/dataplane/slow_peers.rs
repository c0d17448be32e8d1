//! Slow and silent clients and endpoints are disconnected at their timeouts, without an effect on a second client.

use std::{fs, time::Duration};

use serde_json::{Value, json};

use crate::support::{
    App, Client, SHORT_TIMEOUT, Sidecar, get,
    http2::Http2,
    ok,
    sidecar::{api, with},
    wait_until, within,
};

/// An application, a sidecar with `limits` for its listeners, and a normal client.
async fn sidecar(limits: Value) -> (App, Sidecar, Client) {
    let app = App::responding(|request| ok(&request.body.data.len().to_string())).await;
    let sidecar = Sidecar::start(with(api(&[app.endpoint()]), json!({ "listeners": limits }))).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    // A connection without any request would be closed, too.
    still_served(&mut client).await;
    (app, sidecar, client)
}

/// Checks that a client with continuous requests gets responses.
async fn still_served(client: &mut Client) {
    assert_eq!(client.get("h", "/other").await.status, 200);
}

#[tokio::test]
async fn a_head_that_drips_in_is_answered_408_at_the_header_timeout() {
    let (_app, sidecar, mut other) = sidecar(json!({ "header_timeout": SHORT_TIMEOUT })).await;
    let mut slow = Client::connect(sidecar.outbound()).await;
    slow.send("GET / HTTP/1.1\r\n").await;
    let slow_sender = async {
        for letter in "x-slow: ".chars().chain(std::iter::repeat('a')) {
            slow.send(letter.to_string()).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
            still_served(&mut other).await;
        }
        unreachable!("the head never ends")
    };
    // Both use the client, so the slow sender stops when the response arrives.
    tokio::select! {
        () = slow_sender => {}
        () = async { sidecar.until_metric("outrigger_http_rejected_total", &["reason=\"header_timeout\""], 1.0).await } => {}
    }
    let response = slow.response().await;
    assert_eq!((response.status, response.flag()), (408, "downstream_timeout"));
    slow.closed().await;
}

#[tokio::test]
#[ignore = "full level: the gate has the same for a first request"]
async fn a_slow_head_of_a_later_request_is_cut_as_well() {
    let (_app, sidecar, mut other) = sidecar(json!({ "header_timeout": SHORT_TIMEOUT })).await;
    let mut slow = Client::connect(sidecar.outbound()).await;
    still_served(&mut slow).await;
    slow.send("GET / HTTP/1.1\r\nhost").await;
    assert_eq!(slow.response().await.status, 408);
    slow.closed().await;
    still_served(&mut other).await;
}

#[tokio::test]
async fn a_silent_connection_is_closed_without_a_response() {
    let (_app, sidecar, mut other) = sidecar(json!({ "header_timeout": SHORT_TIMEOUT })).await;
    let mut silent = Client::connect(sidecar.inbound()).await;
    still_served(&mut other).await;
    silent.closed().await;
    still_served(&mut other).await;
}

#[tokio::test]
async fn the_application_can_use_a_connection_that_it_has_opened_for_later() {
    let (_app, sidecar, _other) = sidecar(json!({ "header_timeout": SHORT_TIMEOUT })).await;
    let mut spare = Client::connect(sidecar.outbound()).await;
    for _ in 0..2 {
        Client::connect(sidecar.inbound()).await.closed().await;
    }
    still_served(&mut spare).await;
}

#[tokio::test]
async fn a_partial_http2_preface_times_out() {
    let (app, sidecar, mut other) = sidecar(json!({ "header_timeout": SHORT_TIMEOUT })).await;
    let mut clients = Vec::new();
    for part in ["P", "PRI * HTTP/2.0\r\n\r\n", "PRI * HTTP/2.0\r\n\r\nSM\r\n\r"] {
        let mut client = Client::connect(sidecar.outbound()).await;
        client.send(part).await;
        clients.push(client);
    }
    for mut client in clients {
        client.rest().await;
        still_served(&mut other).await;
    }
    assert!(app.requests().iter().all(|request| request.target() == "/other"));
}

#[tokio::test]
async fn an_http2_connection_that_never_sends_a_request_is_closed() {
    let (_app, sidecar, _other) =
        sidecar(json!({ "idle_timeout": SHORT_TIMEOUT, "header_timeout": SHORT_TIMEOUT })).await;
    let mut silent = Client::connect(sidecar.outbound()).await;
    silent.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await;
    silent.rest().await;
    assert_eq!(get(sidecar.outbound(), "h", "/other").await.status, 200);
}

#[tokio::test]
async fn an_idle_connection_is_closed_at_the_idle_timeout() {
    let (_app, sidecar, mut idle) = sidecar(json!({ "idle_timeout": SHORT_TIMEOUT })).await;
    still_served(&mut idle).await;
    idle.closed().await;
    assert_eq!(get(sidecar.outbound(), "h", "/other").await.status, 200);
}

#[tokio::test]
async fn an_http2_upload_that_stalls_is_ended_and_its_connection_lives_on() {
    let app = App::responding(|_| ok("whole")).await;
    let sidecar = Sidecar::start(with(
        api(&[app.endpoint()]),
        json!({
            "listeners": { "stream_idle_timeout": SHORT_TIMEOUT },
            "services": { "api": { "protocol": "http1" } },
        }),
    ))
    .await;
    let client = Http2::connect(sidecar.outbound()).await;
    let (response, _body) =
        client.open(http::Request::post("http://h/stalled").body(()).expect("valid")).await;
    match crate::support::http2::Http2Response::read(response).await {
        Ok(response) => assert!(matches!(response.status, 408 | 504), "{response:?}"),
        Err(error) => assert!(error.is_reset(), "{error}"),
    }
    assert_eq!(client.get("h", "/").await.expect("the connection must still serve requests").status, 200);
}

#[tokio::test]
async fn a_download_that_its_endpoint_stalls_is_broken_off() {
    let app = App::script(|mut connection| async move {
        while let Some(request) = connection.request().await {
            if request.target() == "/stalled" {
                connection.send("HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\nsome").await;
                connection.until_closed().await;
                return;
            }
            connection.send(ok("whole")).await;
        }
    })
    .await;
    let limits =
        json!({ "listeners": { "stream_idle_timeout": SHORT_TIMEOUT }, "defaults": { "timeout": "0s" } });
    let sidecar = Sidecar::start(with(api(&[app.endpoint()]), limits)).await;
    let mut other = Client::connect(sidecar.outbound()).await;
    let response = get(sidecar.outbound(), "h", "/stalled").await;
    assert_eq!((response.text().as_str(), response.is_complete()), ("some", false));
    still_served(&mut other).await;
}

/// Stalls a download after a fast start. Returns how many bytes of the application then wait in the socket of the sidecar.
async fn unread_after_a_stall() -> usize {
    let (stall, mut has_stalled) = tokio::sync::watch::channel(false);
    let app = App::script(move |mut connection| {
        let stall = stall.clone();
        async move {
            connection.request().await;
            connection.send("HTTP/1.1 200 OK\r\ncontent-length: 1000000000\r\n\r\n").await;
            let chunk = vec![b'x'; 100_000];
            loop {
                let sent = tokio::time::timeout(Duration::from_millis(200), connection.send(&chunk)).await;
                stall.send_replace(sent.is_err());
            }
        }
    })
    .await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
    // The kernel enlarges the buffer of a socket that is read fast.
    for _ in 0..100 {
        client.bytes(100_000).await;
    }
    within("the application cannot send", has_stalled.wait_for(|has| *has)).await.expect("it runs");
    let (sockets, peer) = (
        fs::read_to_string("/proc/net/tcp").expect("the list of sockets"),
        format!("0100007F:{:04X}", app.address.port()),
    );
    let rows = sockets.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let unread =
        rows.filter(|row| row[2] == peer).filter_map(|row| usize::from_str_radix(&row[4][9..], 16).ok());
    unread.max().expect("a connection to the application")
}

#[tokio::test]
#[ignore = "full level: takes seconds"]
async fn a_stalled_download_leaves_little_in_the_kernel() {
    // How much the kernel enlarges a buffer depends on timing.
    for _ in 0..15 {
        let unread = unread_after_a_stall().await;
        assert!(unread <= 320 * 1024, "{unread} bytes");
    }
}

#[tokio::test]
async fn a_client_that_does_not_read_its_answer_is_cut_and_its_endpoint_is_freed() {
    let app = App::script(|mut connection| async move {
        while let Some(request) = connection.request().await {
            if request.target() != "/large" {
                connection.send(ok("small")).await;
                continue;
            }
            connection.send("HTTP/1.1 200 OK\r\ncontent-length: 100000000\r\n\r\n").await;
            let chunk = vec![b'x'; 100_000];
            for _ in 0..1000 {
                connection.send(&chunk).await;
            }
        }
    })
    .await;
    let limits =
        json!({ "listeners": { "stream_idle_timeout": SHORT_TIMEOUT }, "defaults": { "timeout": "0s" } });
    let sidecar = Sidecar::start(with(api(&[app.endpoint()]), limits)).await;
    let mut stalled = Client::connect(sidecar.outbound()).await;
    stalled.send("GET /large HTTP/1.1\r\nhost: h\r\n\r\n").await;
    let mut other = Client::connect(sidecar.outbound()).await;
    still_served(&mut other).await;
    let line = sidecar.logged("/large").await;
    assert!(
        line["bytes_out"].as_u64().expect("a number") < 50_000_000,
        "the response must not be buffered: {line}"
    );
    wait_until("the upstream connection of the stalled client is closed", || app.open() <= 1).await;
    still_served(&mut other).await;
}
#[tokio::test]
async fn an_upload_that_stalls_is_answered_408_and_broken_off_at_the_endpoint() {
    for framing in ["content-length: 100", "transfer-encoding: chunked"] {
        let (app, sidecar, mut other) = sidecar(json!({ "stream_idle_timeout": SHORT_TIMEOUT })).await;
        let mut slow = Client::connect(sidecar.outbound()).await;
        slow.send(format!("POST /stalled HTTP/1.1\r\nhost: h\r\n{framing}\r\n\r\n5\r\nfirst\r\n")).await;
        still_served(&mut other).await;
        let response = slow.response().await;
        assert_eq!((response.status, response.flag()), (408, "downstream_timeout"), "{framing}");
        slow.closed().await;
        wait_until("the endpoint records the aborted upload", || app.requests().len() == 3).await;
        let requests = app.requests();
        let stalled = requests
            .iter()
            .find(|request| request.target() == "/stalled")
            .expect("the stalled request must reach the endpoint");
        assert!(!stalled.body.complete, "{framing}: a partial upload must not look complete");
        still_served(&mut other).await;
    }
}
