//! An application without `protocol` that speaks only HTTP/2 answers the callers that use HTTP/2.

use bytes::Bytes;
use http::Request;
use serde_json::json;
use tokio::io::AsyncReadExt;

use crate::support::{
    App, Connection, Sidecar, eventually, get,
    http2::{self, Http2, Http2Response},
    ok,
};

/// Responds with the size of each body, and its trailers as headers.
async fn serve_http2(connection: Connection) {
    http2::serve_all(connection, h2::server::Builder::new(), |request, mut respond| async move {
        let (mut body, mut size) = (request.into_body(), 0);
        while let Some(Ok(data)) = body.data().await {
            size += data.len();
            let _ = body.flow_control().release_capacity(data.len());
        }
        let mut head = http::Response::builder().header("x-size", size).body(()).expect("a response");
        head.headers_mut().extend(body.trailers().await.ok().flatten().unwrap_or_default());
        let _ = respond.send_response(head, true);
    })
    .await;
}

async fn has_preface(connection: &Connection) -> bool {
    let mut start = [0; 4];
    connection.wire.stream.peek(&mut start).await.is_ok() && start == *b"PRI "
}

async fn in_front_of(app: &App) -> (Sidecar, Http2) {
    let sidecar = Sidecar::start(json!({ "service": { "name": "tested", "address": app.endpoint() } })).await;
    let client = Http2::connect(sidecar.inbound()).await;
    (sidecar, client)
}

async fn post(client: &Http2, path: &str, size: usize) -> Http2Response {
    let request = Request::post(format!("http://tested{path}")).header("content-length", size);
    client.send(request.body(Bytes::from(vec![0; size])).expect("a request")).await.expect("a response")
}

#[tokio::test]
async fn the_first_posts_reach_a_server_that_closes_connections_of_http1() {
    let app = App::script(|connection| async move {
        if has_preface(&connection).await {
            serve_http2(connection).await;
        }
    })
    .await;
    let (_sidecar, client) = in_front_of(&app).await;
    let (first, second) = tokio::join!(post(&client, "/", 1000), post(&client, "/", 2000));
    assert_eq!([first.field("x-size"), second.field("x-size")], [Some("1000"), Some("2000")]);
    let connections = app.accepted();
    assert_eq!(post(&client, "/", 1_000_000).await.field("x-size"), Some("1000000"));
    assert_eq!(app.accepted(), connections, "later requests do not try HTTP/1.1");
}

/// A published port of a container accepts and closes connections until its program listens.
#[tokio::test]
async fn the_first_post_reaches_a_server_that_has_started_after_a_failure() {
    let (start, started) = tokio::sync::watch::channel(false);
    let app = App::script(move |connection| {
        let is_started = *started.borrow();
        async move {
            if has_preface(&connection).await && is_started {
                serve_http2(connection).await;
            }
        }
    })
    .await;
    let (_sidecar, client) = in_front_of(&app).await;
    assert_eq!(post(&client, "/", 10).await.status, 502);
    start.send_replace(true);
    assert_eq!(post(&client, "/", 10).await.field("x-size"), Some("10"));
}

/// A server of HTTP/2 that rejects a POST over HTTP/1.1 only after the socket buffers have filled.
async fn reject_slowly(mut connection: Connection, rejection: &str) {
    if has_preface(&connection).await {
        return serve_http2(connection).await;
    }
    if connection.wire.stream.read_u8().await.is_ok_and(|first| first == b'P') {
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    }
    // With unread data, closing resets the connection, which may discard the rejection.
    let _ = connection.wire.stream.try_read(&mut [0; 4096]);
    connection.send(rejection).await;
}

#[tokio::test]
async fn a_first_body_of_any_size_reaches_a_slow_server() {
    for rejection in ["", "HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"] {
        for size in [10, 3_000_000] {
            let app = App::script(move |connection| reject_slowly(connection, rejection)).await;
            let (_sidecar, client) = in_front_of(&app).await;
            assert_eq!(
                post(&client, "/", size).await.field("x-size"),
                Some(&*size.to_string()),
                "{rejection}"
            );
        }
    }
}

#[tokio::test]
async fn a_first_request_keeps_its_trailers() {
    let app = App::script(|connection| reject_slowly(connection, "")).await;
    let (_sidecar, client) = in_front_of(&app).await;
    let request = Request::post("http://tested/").body(Bytes::from_static(b"hi")).expect("a request");
    let mut trailers = http::HeaderMap::new();
    trailers.insert("x-sum", 7.into());
    let response =
        Http2Response::read(client.begin(request, Some(trailers)).await).await.expect("a response");
    assert_eq!([response.field("x-size"), response.field("x-sum")], [Some("2"), Some("7")]);
}

#[tokio::test]
async fn uploads_that_wait_for_another_service_cost_no_first_request() {
    first_uploads_with_memory_used_up(App::script(|connection| reject_slowly(connection, "")).await).await;
}

#[tokio::test]
async fn a_body_that_cannot_be_kept_waits_for_a_paused_server_and_is_never_sent_over_http1() {
    let (resumes, asked) =
        (std::sync::Arc::new(std::sync::OnceLock::new()), tokio::sync::watch::Sender::new(0));
    let options_requests = asked.subscribe();
    let app = App::script(move |mut connection| {
        let asked = asked.clone();
        let resumes =
            *resumes.get_or_init(|| tokio::time::Instant::now() + std::time::Duration::from_millis(1500));
        async move {
            tokio::time::sleep_until(resumes).await;
            if has_preface(&connection).await {
                return serve_http2(connection).await;
            }
            match connection.wire.stream.read_u8().await {
                Ok(b'P') => connection.send(ok("sent over HTTP/1.1")).await,
                Ok(b'O') => asked.send_modify(|count| *count += 1),
                _ => {}
            }
        }
    });
    first_uploads_with_memory_used_up(app.await).await;
    assert!(*options_requests.borrow() <= 2, "the uploads share one wait and one test");
}

#[tokio::test]
async fn a_body_that_cannot_be_kept_reaches_a_server_that_takes_one_connection_and_ignores_the_preface() {
    tokio::join!(
        first_uploads_with_memory_used_up(ignoring_the_preface(204).await),
        first_uploads_with_memory_used_up(ignoring_the_preface(400).await),
    );
}

async fn ignoring_the_preface(status_for_options: u16) -> App {
    let turn = std::sync::Arc::new(tokio::sync::Mutex::new(()));
    let app = App::script(move |mut connection| {
        let turn = std::sync::Arc::clone(&turn);
        async move {
            let _turn = turn.lock().await;
            if has_preface(&connection).await {
                let _ = connection.wire.stream.read_to_end(&mut Vec::new()).await;
            } else if let Some(request) = connection.request().await {
                let size = request.body.data.len();
                let status = if request.target() == "*" { status_for_options } else { 204 };
                connection
                    .send(format!("HTTP/1.1 {status} \r\nconnection: close\r\nx-size: {size}\r\n\r\n"))
                    .await;
            }
        }
    });
    app.await
}

/// A server of HTTP/2 that takes longer for each connection than a quick test waits.
async fn always_stalling() -> App {
    App::script(|mut connection| async move {
        tokio::time::sleep(std::time::Duration::from_millis(1200)).await;
        if has_preface(&connection).await {
            return serve_http2(connection).await;
        }
        let _ = connection.wire.stream.read_u8().await;
    })
    .await
}

#[tokio::test]
async fn a_body_that_cannot_be_kept_reaches_a_server_that_stalls_in_every_test() {
    first_uploads_with_memory_used_up(always_stalling().await).await;
}

#[tokio::test]
#[ignore = "full level: waits for slow connections"]
async fn a_rejected_request_reaches_a_server_that_stalls_in_every_test() {
    for method in ["POST", "GET"] {
        let app = always_stalling().await;
        let (_sidecar, client) = in_front_of(&app).await;
        let request = Request::builder().method(method).uri("http://tested/").body(Bytes::new());
        assert_eq!(
            client.send(request.expect("a request")).await.expect("a response").status,
            200,
            "{method}"
        );
        let connections = app.accepted();
        assert_eq!(post(&client, "/", 10).await.field("x-size"), Some("10"));
        assert_eq!(app.accepted(), connections, "the result of the test is kept");
    }
}

#[tokio::test]
async fn a_body_that_cannot_be_kept_reaches_a_server_that_has_just_replaced_one_of_http1() {
    let is_replaced = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let app = App::script(move |mut connection| {
        let is_replaced = is_replaced.swap(true, std::sync::atomic::Ordering::Relaxed);
        async move {
            if is_replaced {
                return reject_slowly(connection, "").await;
            }
            connection.request().await;
            connection.send("HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").await;
        }
    });
    let responses = with_memory_used_up(app.await, "1m", async |client| {
        [post(client, "/", 1).await.status, post(client, "/", 3_000_000).await.status]
    });
    assert_eq!(responses.await, [204, 200]);
}

#[tokio::test]
async fn the_timeout_of_the_route_ends_the_wait_for_a_server_that_hangs() {
    let app = App::script(|mut connection| async move {
        let _ = connection.wire.stream.read_to_end(&mut Vec::new()).await;
    });
    assert_eq!(uploads_with_memory_used_up(app.await, "100ms").await.map(|one| one.status), [504; 2]);
}

async fn first_uploads_with_memory_used_up(app: App) {
    let [first, second] = uploads_with_memory_used_up(app, "1m").await;
    assert_eq!([first.field("x-size"), second.field("x-size")], [Some("3000000"); 2]);
}

async fn uploads_with_memory_used_up(app: App, timeout: &str) -> [Http2Response; 2] {
    with_memory_used_up(app, timeout, async |client| {
        tokio::join!(post(client, "/", 3_000_000), post(client, "/", 3_000_000)).into()
    })
    .await
}

async fn with_memory_used_up<T>(app: App, timeout: &str, call: impl AsyncFnOnce(&Http2) -> T) -> T {
    let (received, mut uploads) = tokio::sync::mpsc::channel(1);
    let silent = App::script(move |mut connection| {
        let received = received.clone();
        async move {
            if !has_preface(&connection).await && connection.request().await.is_some() {
                let _ = received.send(()).await;
                received.closed().await;
            }
        }
    })
    .await;
    let services = json!({ "silent": { "endpoints": [silent.endpoint()] }, "tested": { "endpoints": [app.endpoint()] } });
    let routes = [("silent", "5m"), ("tested", timeout)]
        .map(|(name, timeout)| json!({ "match": { "hosts": [name] }, "service": name, "timeout": timeout }));
    let sidecar = Sidecar::start(json!({ "services": services, "routes": routes })).await;
    let (greedy, client) =
        (Http2::connect(sidecar.outbound()).await, Http2::connect(sidecar.outbound()).await);
    let mut waiting = Vec::new();
    // The last one finds the memory used up, and must arrive all the same.
    for _ in 0..5 {
        let request = Request::post("http://silent/").body(Bytes::from(vec![0; 5_100_000]));
        waiting.push(greedy.begin(request.expect("a request"), None).await);
        eventually("the upload arrives", async || uploads.try_recv().ok()).await;
    }
    call(&client).await
}

#[tokio::test]
async fn a_server_of_both_versions_that_fails_every_request_does_not_get_a_post_again() {
    let bad_request = "HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    for (response, status) in [("", 502), (bad_request, 400)] {
        let app = App::script(move |mut connection| async move {
            if has_preface(&connection).await {
                return serve_http2(connection).await;
            }
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let Ok(byte) = connection.wire.stream.read_u8().await else { return };
                head.push(byte);
            }
            connection.send(response).await;
        })
        .await;
        let (_sidecar, client) = in_front_of(&app).await;
        assert_eq!(post(&client, "/", 0).await.status, status);
    }
}

#[tokio::test]
async fn a_server_of_both_versions_does_not_get_a_failed_post_again() {
    let app = App::script(|mut connection| async move {
        if has_preface(&connection).await {
            return serve_http2(connection).await;
        }
        while connection.request().await.is_some_and(|request| request.target() != "/crash") {
            connection.send(ok("over HTTP/1.1")).await;
        }
    })
    .await;
    let (_sidecar, client) = in_front_of(&app).await;
    assert_eq!(post(&client, "/crash", 10).await.status, 502);
    assert_eq!(post(&client, "/", 100_000).await.data, b"over HTTP/1.1");
}

#[tokio::test]
async fn status_names_the_protocol_when_callers_use_http1() {
    let app = App::script(|mut connection| async move {
        if connection.request().await.is_some() {
            // An empty SETTINGS frame.
            connection.send("\0\0\0\x04\0\0\0\0\0").await;
        }
    })
    .await;
    let (sidecar, _client) = in_front_of(&app).await;
    eventually("the remedy names the key", async || {
        assert_ne!(get(sidecar.inbound(), "tested", "/").await.status, 200);
        let conditions = sidecar.admin_json("/v1/status").await["conditions"].to_string();
        conditions.contains("`service.protocol`").then_some(())
    })
    .await;
}
