//! A head or trailers that are too large for their receiver fail alone, and leave a shared HTTP/2 connection open.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request};
use serde_json::json;

use crate::{
    dataplane::mtls::Pair,
    support::{
        App, Client, Sidecar,
        frames::{self, DATA, Frames, HEADERS, RST_STREAM},
        http2::{self, Http2},
        ok, send,
        sidecar::{api, with},
        tls::Dialer,
        wait_until,
    },
};

const MAX_HEADER_LIST_SIZE: u16 = 6;

fn large_request(size: usize) -> String {
    format!("GET /large HTTP/1.1\r\nhost: api\r\nx-large: {}\r\n\r\n", "a".repeat(size))
}

#[tokio::test]
async fn a_head_that_only_the_first_sidecar_accepts_gets_431_and_harms_no_other_request() {
    let app = App::script(|mut connection| async move {
        while let Some(request) = connection.head().await {
            if request.target() == "/other" {
                connection.wire.read_up_to(2).await;
            }
            connection.send(ok("done")).await;
        }
    })
    .await;
    let generous = json!({ "listeners": { "max_header_size": "1MiB" } });
    let pair = Pair::start_with(&app, generous, json!({})).await;
    // The first one opens the connection between the sidecars.
    assert_eq!(send(pair.web.outbound(), large_request(700_000)).await.status, 431);
    let mut other = Client::connect(pair.web.outbound()).await;
    other.send("POST /other HTTP/1.1\r\nhost: api\r\ncontent-length: 2\r\n\r\na").await;
    wait_until("the other request has reached the application", || app.requests().len() == 1).await;
    for size in [70_000, 300_000] {
        let response = send(pair.web.outbound(), large_request(size)).await;
        assert_eq!((response.status, response.flag()), (431, "bad_request"), "{size}");
    }
    other.send("b").await;
    assert_eq!(other.response().await.text(), "done");
    assert_eq!(send(pair.web.outbound(), large_request(50_000)).await.status, 200);
}

#[tokio::test]
async fn a_sidecar_that_sends_a_far_too_large_head_keeps_its_connection() {
    let app = App::with_body("done").await;
    let pair = Pair::start(&app).await;
    let caller = Dialer::with_cert(&pair.web_cert).http2(pair.api.inbound()).await;
    assert_eq!(caller.get("api", "/").await.expect("a response").status, 200);
    let large = Request::get("https://api/").header("x-large", "a".repeat(300_000)).body(Bytes::new());
    assert_eq!(caller.send(large.expect("a request")).await.expect("a response").status, 431);
    assert_eq!(caller.get("api", "/").await.expect("a response").status, 200);
}

#[tokio::test]
async fn an_http2_endpoint_gets_no_head_and_no_trailers_above_its_limit() {
    let app = App::script(|connection| {
        let mut settings = h2::server::Builder::new();
        settings.max_header_list_size(2000);
        http2::serve_all(connection, settings, |request, mut respond| async move {
            let mut body = request.into_body();
            while let Some(Ok(_)) = body.data().await {}
            if body.trailers().await.is_ok() {
                http2::reply(&mut respond, "done");
            }
        })
    })
    .await;
    let config = with(api(&[app.endpoint()]), json!({ "services": { "api": { "protocol": "http2" } } }));
    let sidecar = Sidecar::start(config).await;
    let client = Http2::connect(sidecar.outbound()).await;
    assert_eq!(client.get("api", "/").await.expect("a response").status, 200);
    assert_eq!(send(sidecar.outbound(), large_request(30_000)).await.status, 431);
    let large = HeaderValue::try_from("a".repeat(12_000)).expect("a value");
    let trailers = HeaderMap::from_iter([(http::header::ETAG, large)]);
    let request = Request::post("http://api/").body(Bytes::from_static(b"a")).expect("a request");
    let response = http2::Http2Response::read(client.begin(request, Some(trailers)).await).await;
    assert_eq!(response.expect("a response").status, 502);
    assert_eq!(client.get("api", "/").await.expect("a response").status, 200);
    assert_eq!(app.accepted(), 1);
}

#[tokio::test]
async fn a_far_too_large_response_head_of_an_http2_endpoint_fails_alone() {
    let app = App::script(|connection| {
        http2::serve_all(connection, h2::server::Builder::new(), |request, mut respond| async move {
            if request.uri().path() != "/large" {
                return http2::reply(&mut respond, "done");
            }
            let head = http::Response::builder().header("x-large", "~".repeat(700_000)).body(());
            let _ = respond.send_response(head.expect("a response"), true);
        })
    })
    .await;
    // On a busy machine, a debug build decodes this head for so long that the sidecar would count as overloaded.
    let own = json!({ "services": { "api": { "protocol": "http2" } }, "overload": { "max_lag": "1m" } });
    let sidecar = Sidecar::start(with(api(&[app.endpoint()]), own)).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    for (path, status) in [("/", 200), ("/large", 502), ("/", 200)] {
        assert_eq!(client.get("api", path).await.status, status, "{path}");
    }
    assert_eq!(app.accepted(), 1);
}

#[tokio::test]
async fn an_http2_client_gets_no_head_and_no_trailers_above_its_limit() {
    let app = App::responding(|request| {
        let large = format!("x-large: {}\r\n\r\n", "a".repeat(10_000));
        match request.target() {
            "/head" => format!("HTTP/1.1 200 OK\r\ncontent-length: 0\r\n{large}").into_bytes(),
            "/trailers" => {
                format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n0\r\n{large}").into_bytes()
            }
            _ => [format!("HTTP/1.1 103 Early Hints\r\n{large}").into_bytes(), ok("done")].concat(),
        }
    })
    .await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    let mut client = Frames::connect(sidecar.outbound(), &[(MAX_HEADER_LIST_SIZE, 2000)]).await;
    for (stream, path, last) in [(1, "/head", DATA), (3, "/trailers", RST_STREAM), (5, "/interim", DATA)] {
        client.send(frames::get(stream, path)).await;
        loop {
            let frame = client.next().await.expect("an open connection");
            assert!(frame.kind != HEADERS || frame.payload.len() < 2000, "{path}");
            if (frame.kind, frame.stream) == (last, stream) {
                break;
            }
        }
    }
    let line = sidecar.logged("/head").await;
    assert_eq!((&line["status"], &line["reason"]), (&json!(502), &json!("too_large")));
    assert_eq!(sidecar.logged("/interim").await["status"], 200);
}
