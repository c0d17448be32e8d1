//! Interim responses (1xx) from an application to its client, including 100 Continue.

use std::{future::poll_fn, sync::Arc};

use bytes::Bytes;
use h2::client::ResponseFuture;
use http::{Request, Response};
use serde_json::json;
use tokio::sync::Notify;

use crate::{
    mtls::Pair,
    support::{
        App, Client, Sidecar,
        http2::{self, Answer, Http2},
        ok,
        sidecar::{api, with},
        within,
    },
};

const HINTS: &str = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n";
const LINK: &str = "</a.css>; rel=preload";

/// Sends 103 Early Hints, and the page only after `go_on`.
async fn application(go_on: &Arc<Notify>) -> App {
    let go_on = Arc::clone(go_on);
    App::script(move |mut connection| {
        let go_on = Arc::clone(&go_on);
        async move {
            while connection.request().await.is_some() {
                connection.send(HINTS).await;
                go_on.notified().await;
                connection.send(ok("page")).await;
            }
        }
    })
    .await
}

/// The same over HTTP/2.
async fn http2_application(go_on: &Arc<Notify>) -> App {
    let go_on = Arc::clone(go_on);
    App::script(move |connection| {
        let go_on = Arc::clone(&go_on);
        http2_connection(connection, go_on)
    })
    .await
}

async fn http2_connection(connection: crate::support::Connection, go_on: Arc<Notify>) {
    http2::serve_all(connection, h2::server::Builder::new(), move |_, mut respond| {
        let go_on = Arc::clone(&go_on);
        async move {
            let hints = Response::builder().status(103).header("link", LINK).body(()).expect("a valid head");
            respond.send_informational(hints).expect("an open stream");
            go_on.notified().await;
            let mut stream = respond.send_response(Response::new(()), false).expect("an open stream");
            stream.send_data(Bytes::from_static(b"page"), true).expect("an open stream");
        }
    })
    .await;
}

/// Returns the next interim response on a stream; `None` after the final one.
async fn interim(response: &mut ResponseFuture) -> Option<Response<()>> {
    let next = within("an interim or final response", poll_fn(|cx| response.poll_informational(cx))).await;
    next.map(|interim| interim.expect("an open stream"))
}

#[tokio::test]
async fn early_hints_reach_the_client_before_the_page() {
    let go_on = Arc::new(Notify::new());
    let (app, http2_app) = (application(&go_on).await, http2_application(&go_on).await);
    let speaks_http2 = json!({ "services": { "api": { "protocol": "http2" } } });
    let alone = Sidecar::start(api(&[app.endpoint()])).await;
    let before_http2 = Sidecar::start(with(api(&[http2_app.endpoint()]), speaks_http2)).await;
    let pair = Pair::start(&app).await;
    for outbound in [alone.outbound(), before_http2.outbound(), pair.web.outbound()] {
        let mut client = Client::connect(outbound).await;
        // Two requests on one connection.
        for _ in 0..2 {
            client.send("GET / HTTP/1.1\r\nhost: h\r\n\r\n").await;
            let hints = client.head().await.expect("hints");
            assert_eq!((hints.start.as_str(), hints.field("link")), ("HTTP/1.1 103 Early Hints", Some(LINK)));
            go_on.notify_one();
            let page = client.response().await;
            assert_eq!((page.status, page.text().as_str()), (200, "page"));
        }
        let client = Http2::connect(outbound).await;
        let mut response = client.begin(http2::get("h", "/"), None).await;
        let hints = interim(&mut response).await.expect("hints");
        assert_eq!(
            (hints.status().as_u16(), &hints.headers()["link"]),
            (103, &LINK.parse().expect("a value"))
        );
        go_on.notify_one();
        let page = Answer::read(response).await.expect("a page");
        assert_eq!((page.status, page.data.as_slice()), (200, &b"page"[..]));
    }
}

#[tokio::test]
async fn http10_clients_get_no_interim_responses() {
    let app = App::answering(|_| [HINTS.as_bytes(), &ok("page")].concat()).await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    client.send("GET / HTTP/1.0\r\nhost: h\r\n\r\n").await;
    let page = client.head().await.expect("a page");
    assert!(page.start.ends_with(" 200 OK"), "{}", page.start);
}

#[tokio::test]
async fn a_client_that_waits_for_100_gets_it_on_http2() {
    let app = App::answering(|request| ok(&request.body.data.len().to_string())).await;
    let (alone, pair) = (Sidecar::start(api(&[app.endpoint()])).await, Pair::start(&app).await);
    for outbound in [alone.outbound(), pair.web.outbound()] {
        let client = Http2::connect(outbound).await;
        let head = Request::post("http://h/").header("expect", "100-continue").header("content-length", "5");
        let (mut response, mut body) = client.open(head.body(()).expect("valid")).await;
        assert_eq!(interim(&mut response).await.expect("a word").status(), 100);
        body.send_data(Bytes::from_static(b"hello"), true).expect("an open stream");
        assert_eq!(Answer::read(response).await.expect("a response").data, b"5");
        // A rejected request gets no 100 Continue.
        let head = Request::builder().method("TRACE").uri("http://h/").header("expect", "100-continue");
        let (mut response, _body) = client.open(head.body(()).expect("valid")).await;
        assert!(interim(&mut response).await.is_none());
        assert_eq!(Answer::read(response).await.expect("a response").status, 405);
    }
}
