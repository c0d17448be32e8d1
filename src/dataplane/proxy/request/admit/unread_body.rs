//! Keeps a body from becoming a request. An HTTP/1 server that answers without reading the body reads it as the next
//! request of the connection, which no route or rule has seen, and which can name any caller.
//!
//! It is not enough to stop using the connection, because the server has the bytes already. So a request whose body may
//! be such a one says `Connection: close`. All other requests keep their connection.

use std::{
    future::poll_fn,
    task::{Context, Poll, Waker},
    time::Duration,
};

use http::{Method, header};
use http_body::Body as _;

use crate::request::client_request::ClientRequest;
use outrigger_policy::overrides::RequestLine;
use outrigger_types::Direction;

/// How long a head waits for the start of its body. Many clients write the two separately, but without a pause.
const PATIENCE: Duration = Duration::from_millis(50);

/// Decides whether `request` is the last on its connection to the endpoint. Returns false if that depends on the start of
/// its body, which [`wait_for_start`] then waits for.
#[inline]
pub(super) fn try_decide(request: &mut ClientRequest) -> bool {
    let downstream = &request.record.downstream;
    // The application has no reason to deceive its own sidecar.
    let is_from_application =
        || downstream.side == Direction::Outbound && downstream.trusted_hops().is_none();

    request.body.is_end_stream() || is_from_application() || decide_with_body(request)
}

/// Decides by the start of the body. A client that holds it back costs a connection, and nothing else.
pub(super) async fn wait_for_start(request: &mut ClientRequest) {
    let reading = poll_fn(|cx| request.body.poll_read_ahead(cx));
    let has_started = tokio::time::timeout(PATIENCE, reading).await.is_ok();
    request.closes_connection = !has_started || may_be_request(request);
}

fn decide_with_body(request: &mut ClientRequest) -> bool {
    if request.info.upgrade.is_some() {
        // It must say `Connection: upgrade`, and servers overlook a `close` beside that.
        request.body.forbid_request();
        request.closes_connection = true;
        return true;
    }

    // Few servers expect a body with another method, and whatever they leave would spoil the request of the next client.
    if !matches!(request.head.method, Method::POST | Method::PUT | Method::PATCH) {
        request.closes_connection = true;
        return true;
    }

    // A chunked body begins with the size of a chunk.
    if !request.head.headers.contains_key(header::CONTENT_LENGTH) {
        return true;
    }

    // The client sends nothing before the endpoint has the head.
    if request.info.expects_continue {
        request.closes_connection = true;
        return true;
    }

    // Whoever reads the body next gives it a waker.
    match request.body.poll_read_ahead(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(()) => {
            request.closes_connection = may_be_request(request);
            true
        }
        Poll::Pending => false,
    }
}

fn may_be_request(request: &ClientRequest) -> bool {
    let start = request.body.ahead();
    let is_whole = request.body.size_hint().exact() == Some(start.len() as u64);
    RequestLine::default().feed(start).unwrap_or(!is_whole)
}
