//! Runs hyper behind its guard on bytes in memory, and reports what it read. For tests; the proxy does not use it. The
//! argument of type [`Http1Codec`] has no effect.

use std::{
    cell::RefCell,
    future::poll_fn,
    io,
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response};
use http_body_util::{BodyExt, Empty};
use hyper::ext::ReasonPhrase;
use tokio::io::{AsyncRead, ReadBuf};

use super::{Client, IncomingBody, Settings, serve};
use crate::message::framing::{CoarseClock, ConnState, Detected, EndpointIo, GuardedIo, HeadLimits};
use outrigger_snapshot::listeners::message::{HeaderCase, Http1Codec};

const LIMITS: HeadLimits = HeadLimits { max_bytes: 8192, max_headers: 100 };
const SETTINGS: Settings = Settings { max_headers: LIMITS.max_headers, header_case: HeaderCase::Title };

/// A message as hyper read it.
#[derive(Debug, PartialEq, Eq)]
pub struct Message {
    /// The request line or the status line, in a form of its own.
    pub start: String,
    /// Its fields.
    pub headers: HeaderMap,
    /// Data and trailers; `None` if the body is malformed or incomplete.
    pub body: Option<(Bytes, HeaderMap)>,
}

/// Returns the requests in `input`, which arrives in pieces of `piece` bytes.
pub fn requests(_: Http1Codec, input: &[u8], piece: usize) -> Vec<Message> {
    let (state, messages) = (ConnState::new(CoarseClock::default()), RefCell::new(Vec::new()));
    let mut io = GuardedIo::new(socket(input, piece, End::Silence), Rc::clone(&state), Rc::new(LIMITS));
    let service = |request: Request<IncomingBody>| {
        let (active, messages) = (state.begin_request(), &messages);
        Box::pin(async move {
            let (head, body) = request.into_parts();
            let start = format!("{} {} {:?}", head.method, head.uri, head.version);
            let message = Message { start, headers: head.headers, body: read(body).await };
            messages.borrow_mut().push(message);
            drop(active);
            // Not a success, which would turn a CONNECT into a tunnel.
            let mut response = Response::new(Empty::<Bytes>::new());
            *response.status_mut() = http::StatusCode::NOT_FOUND;
            response
        })
    };
    run(input, async {
        if io.detect().await.is_ok_and(|detected| detected == Detected::Http1) {
            // A connection that fails is a valid result.
            let _ = serve(&mut io, SETTINGS, service).await;
        }
    });
    messages.take()
}

/// Returns the interim responses and the final one in `input`, which responds to `method`.
pub fn responses(_: Http1Codec, method: Method, input: &[u8], piece: usize) -> Vec<Message> {
    let client = Client::new(EndpointIo::new(socket(input, piece, End::Close)), SETTINGS);
    let (mut head, ()) = Request::new(()).into_parts();
    head.method = method;
    client.begin(&head, &[], Empty::<Bytes>::new());
    let messages = RefCell::new(Vec::new());
    let add = |head: http::response::Parts, body| {
        let start = format!("{} {:?}", head.status, head.extensions.get::<ReasonPhrase>());
        messages.borrow_mut().push(Message { start, headers: head.headers, body });
    };
    run(input, async {
        let on_interim = |interim: Response<()>| add(interim.into_parts().0, None);
        if let Ok(response) = poll_fn(|cx| client.poll_response(on_interim, cx)).await {
            let (head, body) = response.into_parts();
            add(head, read(body).await);
        }
    });
    messages.take()
}

async fn read(body: IncomingBody) -> Option<(Bytes, HeaderMap)> {
    let collected = body.collect().await.ok()?;
    let trailers = collected.trailers().cloned().unwrap_or_default();
    Some((collected.to_bytes(), trailers))
}

/// Polls until `work` is done, or has had a turn for each byte.
fn run(input: &[u8], work: impl Future<Output = ()>) {
    let mut work = pin!(work);
    for _ in 0..2 * input.len() + 16 {
        if work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
            return;
        }
    }
}

/// Returns a connection that discards what is written.
fn socket(input: &[u8], piece: usize, end: End) -> tokio::io::Join<Pieces, tokio::io::Sink> {
    tokio::io::join(
        Pieces { rest: Bytes::copy_from_slice(input), piece: piece.max(1), end },
        tokio::io::sink(),
    )
}

struct Pieces {
    rest: Bytes,
    piece: usize,
    end: End,
}

/// What follows the input. A client stays, because its close would cancel requests.
#[derive(PartialEq)]
enum End {
    Close,
    Silence,
}

impl AsyncRead for Pieces {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.rest.is_empty() && self.end == End::Silence {
            return Poll::Pending;
        }
        let count = self.piece.min(self.rest.len()).min(buf.remaining());
        buf.put_slice(&self.rest.split_to(count));
        Poll::Ready(Ok(()))
    }
}
