//! The request body as received from the client. If the response ends before the request, an HTTP/2 client would be
//! told immediately to stop sending, and some clients then lose the response (curl 7.88). So the rest of the body is
//! received and discarded for a moment. On HTTP/1 the same happens when the connection closes
//! (proxy/message/framing/linger.rs).

use std::{
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::Version;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use tokio::time::Sleep;

use super::{
    body_guard::{BodyGuard, Form},
    error::BoxError,
    expectation::Expectation,
    framing::{ConnState, Linger},
    http2_request,
    incoming::{Incoming, PolledFrame},
    interim::InterimSink,
};
use outrigger_policy::{overrides::RequestLine, queue::GO_AHEAD_AFTER};
use outrigger_snapshot::listeners::message::HeaderCase;

/// How long an endpoint has to answer `Expect: 100-continue` before the proxy does. Many ignore it, and clients wait for
/// a second or more.
const CONTINUE_AFTER: Duration = Duration::from_millis(500);

/// Request body from a client.
pub(crate) struct ClientBody {
    incoming: Incoming,
    /// A piece that was taken from `incoming`, and is not passed on yet.
    ahead: Bytes,
    guard: Option<Box<BodyGuard>>,
    is_http2: bool,
    /// Set while the client waits for a 100.
    waiting: Option<Box<Waiting>>,
    /// Set if the client is a sidecar that needs a 100 to go on with a large body.
    go_ahead: Option<InterimSink>,
    /// Bytes that were read while it is set.
    taken: u32,
}

struct Waiting {
    client: InterimSink,
    /// Whether the endpoint decides.
    is_forwarded: bool,
    /// Starts when the endpoint gets the head.
    timer: Option<Pin<Box<Sleep>>>,
}

impl ClientBody {
    /// Returns the body itself.
    pub(crate) fn incoming(&self) -> &Incoming {
        &self.incoming
    }

    pub(crate) fn new(incoming: Incoming, version: Version) -> Self {
        Self {
            incoming,
            ahead: Bytes::new(),
            guard: None,
            is_http2: version == Version::HTTP_2,
            waiting: None,
            go_ahead: None,
            taken: 0,
        }
    }

    /// Records that `client` waits for a 100, which it gets when the body is read.
    pub(crate) fn expect_continue(&mut self, client: InterimSink) {
        if let Some(expectation) = client.expectation().filter(|_| !self.incoming.is_end_stream()) {
            expectation.begin();
            self.waiting = Some(Box::new(Waiting { client, is_forwarded: false, timer: None }));
        }
    }

    /// Lets the client on `connection` get a 100 when [`GO_AHEAD_AFTER`] bytes were read.
    #[inline]
    pub(crate) fn promise_go_ahead(&mut self, connection: &Rc<ConnState>, version: Version) {
        if self.incoming.size_hint().upper().is_none_or(|size| size > GO_AHEAD_AFTER.into()) {
            self.go_ahead = Some(InterimSink::new(connection, HeaderCase::Lower, version, &self.incoming));
        }
    }

    /// Leaves the 100 to the endpoint for a moment. Returns whether the client waits for one.
    pub(crate) fn forward_expectation(&mut self) -> bool {
        self.waiting.as_mut().map(|waiting| waiting.is_forwarded = true).is_some()
    }

    /// Makes the body fail before it has named a method that the judge of `form` does not allow.
    pub(crate) fn judge_form(&mut self, form: Form) {
        self.guard.get_or_insert_default().form = Some(form);
    }

    /// Makes the body fail if it begins like a request.
    pub(crate) fn forbid_request(&mut self) {
        self.guard.get_or_insert_default().start = Some(RequestLine::default());
    }

    /// Reads the first piece of an unread body for [`Self::ahead`]. The body still begins with it.
    pub(crate) fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let announced = self.incoming.size_hint();
        match ready!(Pin::new(&mut self.incoming).poll_frame(cx)) {
            Some(Ok(frame)) if frame.is_data() => self.ahead = frame.into_data().unwrap_or_default(),
            // The body has ended or failed before its first byte. Its reader reports that.
            other => self.incoming.put_back(other.into_iter().collect(), announced, true),
        }
        Poll::Ready(())
    }

    /// Returns the piece that was read ahead.
    pub(crate) fn ahead(&self) -> &[u8] {
        &self.ahead
    }

    #[inline]
    fn poll_next(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        if self.ahead.is_empty() {
            return Pin::new(&mut self.incoming).poll_frame(cx);
        }
        Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.ahead)))))
    }

    /// Like [`Self::poll_next`]. A piece that waits for its verdict, or has failed, stays in `ahead`, so that the body
    /// does not look complete.
    #[inline(never)]
    fn poll_guarded(&mut self, guard: &mut BodyGuard, cx: &mut Context<'_>) -> PolledFrame {
        if guard.is_open() {
            let frame = ready!(self.poll_next(cx));
            let Some(piece) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref()) else {
                return Poll::Ready(frame);
            };
            if !piece.is_empty() {
                guard.inspect(piece);
            }
            if guard.is_open() {
                return Poll::Ready(frame);
            }
            self.ahead = piece.clone();
        }

        match ready!(guard.poll_verdict(cx)) {
            Ok(()) => self.poll_next(cx),
            Err(forbidden) => Poll::Ready(Some(Err(forbidden.into()))),
        }
    }
}

impl Body for ClientBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        let this = self.get_mut();
        let mut polled = match this.guard.take() {
            None => this.poll_next(cx),
            Some(mut guard) => {
                let polled = this.poll_guarded(&mut guard, cx);
                this.guard = Some(guard);
                polled
            }
        };
        if this.is_http2
            && let Poll::Ready(Some(Ok(frame))) = &mut polled
            && let Some(trailers) = frame.trailers_mut()
        {
            http2_request::check_trailers(trailers)?;
        }
        if let (Some(client), Poll::Ready(Some(Ok(frame)))) = (&this.go_ahead, &polled) {
            this.taken = this.taken.saturating_add(frame.data_ref().map_or(0, Bytes::len) as u32);
            if this.taken > GO_AHEAD_AFTER {
                client.send_go_ahead();
                this.go_ahead = None;
            }
        }
        let Some(waiting) = &mut this.waiting else { return polled };
        if polled.is_ready() {
            waiting.client.expectation().into_iter().for_each(Expectation::on_body);
        } else {
            if waiting.is_forwarded {
                let timer = waiting.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(CONTINUE_AFTER)));
                if timer.as_mut().poll(cx).is_pending() {
                    return Poll::Pending;
                }
            }
            waiting.client.send_continue();
        }
        this.waiting = None;
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.ahead.is_empty() && self.incoming.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.incoming.size_hint();
        if self.ahead.is_empty() {
            return rest;
        }
        rest.exact()
            .map_or_else(SizeHint::default, |rest| SizeHint::with_exact(rest + self.ahead.len() as u64))
    }
}

impl Drop for ClientBody {
    #[expect(
        clippy::disallowed_methods,
        reason = "discards the rest of a body on the worker's runtime, bounded in size and time"
    )]
    fn drop(&mut self) {
        if self.is_http2 && !self.incoming.is_end_stream() {
            tokio::task::spawn_local(discard(std::mem::replace(&mut self.incoming, Incoming::Empty)));
        }
    }
}

async fn discard(mut incoming: Incoming) {
    let reading = async {
        let mut remaining = Linger::BRIEF.max_bytes;
        while remaining > 0
            && let Some(Ok(frame)) = incoming.frame().await
        {
            remaining = remaining.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
        }
    };
    // In any case the client has had enough time.
    let _ = tokio::time::timeout(Linger::BRIEF.timeout, reading).await;
}
