//! HTTP/2 with prior knowledge, for clients and endpoints.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use serde_json::{Value, json};
use tokio::sync::Semaphore;

use crate::support::{
    App, Client, Sidecar,
    frames::{
        self, CANCEL, END_HEADERS, END_STREAM, Frames, GOAWAY, HEADERS, INTERNAL_ERROR, NO_ERROR, frame,
        request_fields,
    },
    get,
    http2::{self, Http2, Http2Response, reply},
    ok,
    sidecar::{api, with},
    wait_until,
};

fn http2_config(app: &App) -> Value {
    with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": "http2" } } }))
}

/// An HTTP/2 endpoint that responds when permitted, and counts the waiting requests.
async fn gated(settings: h2::server::Builder) -> (App, Arc<Semaphore>, Arc<AtomicUsize>) {
    let gate = Arc::new(Semaphore::new(0));
    let waiting = Arc::new(AtomicUsize::new(0));
    let shared = (Arc::clone(&gate), Arc::clone(&waiting));
    let app = App::script(move |connection| {
        let (gate, waiting) = shared.clone();
        http2::serve_all(connection, settings.clone(), move |_, mut respond| {
            let (gate, waiting) = (Arc::clone(&gate), Arc::clone(&waiting));
            async move {
                waiting.fetch_add(1, Ordering::SeqCst);
                gate.acquire().await.expect("the semaphore is never closed").forget();
                reply(&mut respond, "at last");
            }
        })
    })
    .await;
    (app, gate, waiting)
}

#[tokio::test]
async fn both_versions_are_served_on_one_port_and_reach_an_http1_endpoint() {
    let app = App::responding(|request| ok(request.field("host").unwrap_or_default())).await;
    let config = with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": "http1" } } }));
    let sidecar = Sidecar::start(config).await;
    let answer = Http2::connect(sidecar.outbound()).await.get("shop.mesh", "/").await.expect("a response");
    assert_eq!((answer.status, answer.data.as_slice()), (200, &b"shop.mesh"[..]));
    assert_eq!(get(sidecar.outbound(), "shop.mesh", "/").await.text(), "shop.mesh");
}

#[tokio::test]
async fn an_http1_request_reaches_an_http2_endpoint() {
    let app = App::script(|connection| {
        http2::serve_all(connection, h2::server::Builder::new(), |request, mut respond| async move {
            assert_eq!(request.uri().to_string(), "http://shop.mesh/path?q");
            assert!(request.headers().get("connection").is_none());
            reply(&mut respond, "two");
        })
    })
    .await;
    let sidecar = Sidecar::start(http2_config(&app)).await;
    assert_eq!(get(sidecar.outbound(), "shop.mesh", "/path?q").await.text(), "two");
}

#[tokio::test]
async fn requests_share_one_connection_to_an_http2_endpoint() {
    let (app, gate, waiting) = gated(h2::server::Builder::new()).await;
    let sidecar = Sidecar::start(http2_config(&app)).await;
    let client = Http2::connect(sidecar.outbound()).await;
    let mut responses = Vec::new();
    for _ in 0..20 {
        responses.push(client.begin(http2::get("h", "/"), None).await);
    }
    wait_until("all 20 requests reach the endpoint", || waiting.load(Ordering::SeqCst) == 20).await;
    gate.add_permits(20);
    for response in responses {
        assert_eq!(Http2Response::read(response).await.expect("a response").data, b"at last");
    }
    assert_eq!(app.accepted(), 1);
}

#[tokio::test]
async fn small_bodies_that_fit_the_window_of_an_endpoint_do_not_make_its_connection_look_congested() {
    let (app, gate, waiting) = gated(h2::server::Builder::new()).await;
    let sidecar = Sidecar::start(http2_config(&app)).await;
    gate.add_permits(1);
    assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "at last");
    let client = Http2::connect(sidecar.outbound()).await;
    let mut responses = Vec::new();
    for _ in 0..20 {
        let post = http::Request::post("http://h/").body(vec![b'x'; 300].into()).expect("valid");
        responses.push(client.begin(post, None).await);
    }
    wait_until("all 20 requests reach the endpoint", || waiting.load(Ordering::SeqCst) == 21).await;
    assert_eq!(app.accepted(), 1);
}

#[tokio::test]
async fn another_connection_is_opened_when_the_streams_of_one_are_used_up() {
    let mut settings = h2::server::Builder::new();
    settings.max_concurrent_streams(2);
    let (app, gate, waiting) = gated(settings).await;
    // Without a timeout, requests wait for a stream indefinitely.
    let sidecar = Sidecar::start(with(http2_config(&app), json!({ "defaults": { "timeout": "0s" } }))).await;
    let client = Http2::connect(sidecar.outbound()).await;
    // The endpoint's settings are known after the first responses.
    gate.add_permits(2);
    for _ in 0..2 {
        assert_eq!(client.get("h", "/").await.expect("a response").status, 200);
    }
    let mut responses = Vec::new();
    for number in 1..=6 {
        responses.push(client.begin(http2::get("h", "/"), None).await);
        wait_until("the next concurrent request reaches the endpoint", || {
            waiting.load(Ordering::SeqCst) == 2 + number
        })
        .await;
    }
    assert_eq!(app.accepted(), 3);
    gate.add_permits(6);
    for response in responses {
        assert_eq!(Http2Response::read(response).await.expect("a response").status, 200);
    }
}

#[tokio::test]
async fn a_connection_at_its_request_limit_frees_its_slot_for_a_new_one() {
    let (app, gate, waiting) = gated(h2::server::Builder::new()).await;
    let limits = json!({ "max_requests_per_connection": 1, "max_connections": 1 });
    let config = with(http2_config(&app), json!({ "services": { "api": { "limits": limits } } }));
    let sidecar = Sidecar::start(config).await;
    let client = Http2::connect(sidecar.outbound()).await;
    let mut responses = Vec::new();
    for number in 1..=4 {
        responses.push(client.begin(http2::get("h", "/"), None).await);
        wait_until("the next concurrent request reaches the endpoint", || {
            waiting.load(Ordering::SeqCst) == number
        })
        .await;
    }
    gate.add_permits(8);
    for response in responses {
        assert_eq!(Http2Response::read(response).await.expect("a response").status, 200);
    }
    for _ in 0..4 {
        assert_eq!(client.get("h", "/").await.expect("a response").status, 200);
    }
    assert_eq!(app.accepted(), 8);
    wait_until("upstream connections at their request limit are closed", || app.open() <= 1).await;
}

#[tokio::test]
async fn an_orderly_goaway_costs_no_request() {
    // Each connection accepts three requests and then sends GOAWAY.
    let app = App::script(|connection| async move {
        let Some(mut streams) = http2::serve(connection, &h2::server::Builder::new()).await else { return };
        for accepted in 1.. {
            let Some(Ok((_, mut respond))) = streams.accept().await else { return };
            reply(&mut respond, "served");
            if accepted == 3 {
                streams.graceful_shutdown();
            }
        }
    })
    .await;
    let sidecar = Sidecar::start(http2_config(&app)).await;
    let client = Http2::connect(sidecar.outbound()).await;
    for number in 0..30 {
        let answer = client.get("h", "/").await.expect("a response");
        assert_eq!(answer.status, 200, "request {number}");
    }
    assert!(app.accepted() > 1);
}

#[tokio::test]
async fn an_authority_that_contradicts_host_is_refused() {
    let app = App::with_body("served").await;
    let config = with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": "http1" } } }));
    let sidecar = Sidecar::start(config).await;
    let client = Http2::connect(sidecar.outbound()).await;
    let mut request = http2::get("public", "/");
    request.headers_mut().insert("host", http::HeaderValue::from_static("internal"));
    match client.send(request).await {
        Ok(answer) => {
            assert_eq!((answer.status, answer.field("x-outrigger-flag")), (400, Some("bad_request")));
        }
        Err(error) => assert!(error.is_reset(), "{error}"),
    }
    assert!(app.requests().is_empty());
    assert_eq!(client.get("public", "/").await.expect("a response").status, 200);
}

#[tokio::test]
async fn a_host_header_without_an_authority_must_be_a_valid_authority() {
    let app = App::responding(|request| ok(request.field("host").unwrap_or_default())).await;
    let config = with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": "http1" } } }));
    let sidecar = Sidecar::start(config).await;
    let client = Http2::connect(sidecar.outbound()).await;
    // A request with only a path has no `:authority`.
    let with_host = |host: &'static str| {
        http::Request::get("/").header("host", host).body(bytes::Bytes::new()).expect("a valid request")
    };
    for host in ["u@a", "a b", "", "a:b:c"] {
        let answer = client.send(with_host(host)).await.expect("a response");
        assert_eq!((answer.status, answer.field("x-outrigger-flag")), (400, Some("bad_request")), "{host:?}");
    }
    assert!(app.requests().is_empty());
    assert_eq!(client.send(with_host("shop.mesh")).await.expect("a response").data, b"shop.mesh");
}

#[tokio::test]
async fn a_cookie_that_the_client_splits_is_one_field_for_an_http1_endpoint() {
    let app = App::with_body("served").await;
    let config = with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": "http1" } } }));
    let sidecar = Sidecar::start(config).await;
    let client = Http2::connect(sidecar.outbound()).await;
    let mut request = http2::get("h", "/");
    for crumb in ["a=1", "b=2"] {
        request.headers_mut().append("cookie", http::HeaderValue::from_static(crumb));
    }
    assert_eq!(client.send(request).await.expect("a response").status, 200);
    assert_eq!(app.only_request().head.all("cookie"), ["a=1; b=2"]);
}

#[tokio::test]
async fn a_target_that_http1_would_not_allow_is_refused_on_http2_too() {
    let app = App::with_body("served").await;
    let config = with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": "http1" } } }));
    let routes = json!([{ "match": { "path_prefix": "/admin" }, "service": "api" }, { "service": "api" }]);
    let sidecar = Sidecar::start(with(config, json!({ "routes": routes }))).await;
    let client = Http2::connect(sidecar.outbound()).await;
    for target in ["/%00", "/a/../../b", "/%zz"] {
        let answer = client.get("h", target).await.expect("a response");
        assert_eq!(answer.status, 400, "{target}");
    }
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn local_responses_to_head_have_no_body() {
    let sidecar = Sidecar::start(json!({
        "routes": [{ "match": { "path": "/own" }, "direct_response": { "status": 200, "body": "text" } }],
    }))
    .await;
    for (target, status, length) in [("/own", 200, Some("4")), ("/nowhere", 404, None)] {
        let mut frames = Frames::connect(sidecar.outbound(), &[]).await;
        let fields = request_fields("HEAD", target);
        frames.send(frame(HEADERS, END_HEADERS | END_STREAM, 1, &fields)).await;
        let head = frames.until(HEADERS, 1).await.expect("a response");
        assert_eq!(
            head.flags & END_STREAM,
            END_STREAM,
            "{target}: the HTTP/2 response to HEAD must have no body"
        );

        let mut client = Client::connect(sidecar.outbound()).await;
        client.send(format!("HEAD {target} HTTP/1.1\r\nhost: h\r\nconnection: close\r\n\r\n")).await;
        let head = client.head().await.expect("a response");
        assert!(head.start_line.contains(&status.to_string()), "{}", head.start_line);
        assert!(length.is_none_or(|length| head.field("content-length") == Some(length)));
        assert!(client.rest().await.is_empty(), "{target}: the HTTP/1.1 response to HEAD must have no body");
    }
}

#[tokio::test]
async fn a_slow_stream_does_not_hold_up_the_others_of_its_connection() {
    let app = App::responding(|request| match request.target() {
        "/large" => {
            let mut answer = b"HTTP/1.1 200 OK\r\ncontent-length: 4000000\r\n\r\n".to_vec();
            answer.resize(answer.len() + 4_000_000, b'x');
            answer
        }
        _ => ok("small"),
    })
    .await;
    let config = with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": "http1" } } }));
    let sidecar = Sidecar::start(config).await;
    let client = Http2::connect(sidecar.outbound()).await;
    // The client does not read this body, so the flow-control window is soon used up.
    let unread = client.begin(http2::get("h", "/large"), None).await.await.expect("a head");
    for _ in 0..10 {
        assert_eq!(client.get("h", "/").await.expect("a response").data, b"small");
    }
    drop(unread);
}

#[tokio::test]
async fn a_flood_of_resets_ends_the_connection_that_sends_it_and_no_other() {
    let app = App::script(|mut connection| async move {
        while let Some(request) = connection.request().await {
            if request.target() == "/slow" {
                connection.until_closed().await;
                return;
            }
            connection.send(ok("served")).await;
        }
    })
    .await;
    let config = with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": "http1" } } }));
    let sidecar = Sidecar::start(with(config, json!({ "listeners": { "header_timeout": "10m" } }))).await;
    let mut other = Client::connect(sidecar.outbound()).await;
    let cancelled = |stream: u32| [frames::get(stream, "/slow"), frames::reset(stream, CANCEL)].concat();
    let requests = |count: u32| (0..count).flat_map(|number| cancelled(2 * number + 1)).collect::<Vec<u8>>();
    // More than the 20 that the HTTP/2 library allows in one read by default, and within the budget.
    let mut short = Frames::connect(sidecar.outbound(), &[]).await;
    short.send([requests(190), frames::get(381, "/")].concat()).await;
    assert_eq!(short.until(frames::HEADERS, 381).await.and_then(|frame| frame.status()), Some(200));
    let mut long = Frames::connect(sidecar.outbound(), &[]).await;
    long.send(requests(2000)).await;
    long.closed().await;
    assert_eq!(other.get("h", "/").await.text(), "served");
    wait_until("the upstream connections of the reset streams are closed", || app.open() <= 1).await;
}

#[tokio::test]
async fn a_request_that_its_endpoint_refuses_unprocessed_is_tried_again_even_a_post() {
    let app = App::script(|connection| {
        let first = connection.number == 0;
        let seen = Arc::new(AtomicUsize::new(0));
        http2::serve_all(connection, h2::server::Builder::new(), move |_, mut respond| {
            let number = seen.fetch_add(1, Ordering::SeqCst);
            async move {
                if first && number == 0 {
                    respond.send_reset(h2::Reason::REFUSED_STREAM);
                } else {
                    reply(&mut respond, "taken");
                }
            }
        })
    })
    .await;
    let sidecar = Sidecar::start(http2_config(&app)).await;
    let client = Http2::connect(sidecar.outbound()).await;
    let post = http::Request::post("http://h/").body(bytes::Bytes::new()).expect("valid");
    assert_eq!(client.send(post).await.expect("a response").data, b"taken");
    sidecar.until_metric("outrigger_retries_total", &["reason=\"refused\""], 1.0).await;
}

#[tokio::test]
async fn a_post_that_its_endpoint_refuses_unprocessed_is_tried_again_with_its_whole_body() {
    let attempts = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&attempts);
    let app = App::script(move |connection| {
        let count = Arc::clone(&count);
        http2::serve_all(connection, h2::server::Builder::new(), move |request, mut respond| {
            let count = Arc::clone(&count);
            async move {
                if count.fetch_add(1, Ordering::SeqCst) == 0 {
                    respond.send_reset(h2::Reason::REFUSED_STREAM);
                    return;
                }
                let mut upload = request.into_body();
                let mut data = Vec::new();
                while let Some(Ok(part)) = upload.data().await {
                    data.extend_from_slice(&part);
                }
                reply(&mut respond, if data == b"the whole body" { "whole" } else { "not whole" });
            }
        })
    })
    .await;
    let sidecar = Sidecar::start(http2_config(&app)).await;
    let client = Http2::connect(sidecar.outbound()).await;
    let post = http::Request::post("http://h/").body("the whole body".into()).expect("valid");
    assert_eq!(client.send(post).await.expect("a response").data, b"whole");
    assert_eq!(attempts.load(Ordering::SeqCst), 2);
    sidecar.until_metric("outrigger_retries_total", &["reason=\"refused\""], 1.0).await;
}

/// An HTTP/2 endpoint whose first connection leaves out its first request, by a GOAWAY with the error `code`. It does
/// not close that connection, so only the GOAWAY can cause a retry. Other connections respond.
async fn going_away(code: u32) -> App {
    App::script(move |connection| async move {
        if connection.number > 0 {
            http2::serve_all(connection, h2::server::Builder::new(), |_, mut respond| async move {
                reply(&mut respond, "served");
            })
            .await;
            return;
        }
        let Some(mut frames) = Frames::accept(connection, &[]).await else { return };
        frames.next_of(&[HEADERS]).await.expect("a request");
        let no_stream_and_code = [[0; 4], code.to_be_bytes()].concat();
        frames.send(frame(GOAWAY, 0, 0, &no_stream_and_code)).await;
        // Not `closed`, whose time limit would close the connection.
        std::future::pending::<()>().await;
    })
    .await
}

#[tokio::test]
async fn a_post_that_an_orderly_goaway_leaves_out_is_tried_again_on_another_connection() {
    let app = going_away(NO_ERROR).await;
    let sidecar = Sidecar::start(http2_config(&app)).await;
    let client = Http2::connect(sidecar.outbound()).await;
    let post = http::Request::post("http://h/").body(bytes::Bytes::new()).expect("valid");
    assert_eq!(client.send(post).await.expect("a response").data, b"served");
}

#[tokio::test]
async fn streams_that_an_abrupt_goaway_leaves_out_are_tried_again_on_another_connection() {
    let app = going_away(INTERNAL_ERROR).await;
    let sidecar = Sidecar::start(http2_config(&app)).await;
    let client = Http2::connect(sidecar.outbound()).await;
    for _ in 0..3 {
        assert_eq!(client.get("h", "/").await.expect("a response").data, b"served");
    }
}

#[tokio::test]
async fn requests_that_an_orderly_goaway_leaves_out_do_not_count_against_the_endpoint() {
    // Many more than a circuit breaker needs to open.
    const CONCURRENT: usize = 30;
    // The first connection responds to one request, and then sends GOAWAY with a last stream ID below all requests in
    // progress.
    let app = App::script(|connection| async move {
        if connection.number > 0 {
            http2::serve_all(connection, h2::server::Builder::new(), |_, mut respond| async move {
                reply(&mut respond, "served");
            })
            .await;
            return;
        }
        let Some(mut frames) = Frames::accept(connection, &[]).await else { return };
        let first = frames.next_of(&[HEADERS]).await.expect("a request").stream;
        // The first entry with a status in the HPACK static table is 200 (RFC 7541, appendix A).
        frames.send(frame(HEADERS, END_STREAM | END_HEADERS, first, &[0x88])).await;
        for _ in 0..CONCURRENT {
            frames.next_of(&[HEADERS]).await.expect("a request");
        }
        let last_and_no_error = [first.to_be_bytes(), [0; 4]].concat();
        frames.send(frame(GOAWAY, 0, 0, &last_and_no_error)).await;
        frames.closed().await;
    })
    .await;
    // By default, the circuit of the only endpoint never opens.
    let may_open = json!({ "services": { "api": { "panic_threshold": 0 } } });
    let sidecar = Sidecar::start(with(http2_config(&app), may_open)).await;
    let client = Arc::new(Http2::connect(sidecar.outbound()).await);
    assert_eq!(client.get("h", "/").await.expect("a response").status, 200);
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..CONCURRENT {
        let client = Arc::clone(&client);
        tasks.spawn(async move { client.get("h", "/").await.expect("a response").data });
    }
    for data in tasks.join_all().await {
        assert_eq!(data, b"served");
    }
    assert_eq!(sidecar.metric("outrigger_circuit_breaker_transitions_total", &["to=\"open\""]).await, 0.0);
}
