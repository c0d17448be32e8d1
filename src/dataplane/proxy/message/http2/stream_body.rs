//! A message body received on an HTTP/2 stream, and what the body of a request shares with the task that responds.

use std::{
    cell::{Cell, RefCell},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Response, StatusCode, header};
use http_body::{Body, Frame, SizeHint};

use super::{
    field_block::{self, Malformed},
    head_limit::PeerLimit,
    link::Inflow,
};
use crate::message::{
    arena, expectation::Expectation, framing::decimal, hints::UsualHints, stall_watchdog::Flow,
};

/// Maximum number of queued interim responses; more than a few would be a flood.
const MAX_INTERIMS: usize = 16;

/// Why a stream has no block.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BlockError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Stream(#[from] h2::Error),
}

/// A received body. Flow control stops the peer while the body is not read.
pub(crate) struct StreamBody {
    receive: Inflow,
    /// Data that was received with a block.
    first: Bytes,
    /// Remaining bytes of the announced length.
    remaining: Option<u64>,
    /// Whether only trailers can follow.
    data_ended: bool,
    /// Whether that length was in a block, so that h2 does not compare it with the data.
    checks_length: bool,
    client: Option<Rc<ClientStream>>,
}

impl StreamBody {
    /// Creates the body of a message with these headers.
    pub(crate) fn new(receive: Inflow, headers: &HeaderMap) -> Self {
        let mut body = Self::before_block(receive, None);
        body.take_length(headers);
        body
    }

    /// Creates the body of a request from `client`.
    pub(crate) fn for_request(receive: Inflow, headers: &HeaderMap, client: Rc<ClientStream>) -> Self {
        Self { client: Some(client), ..Self::new(receive, headers) }
    }

    /// Creates a body that begins with its head. It is for [`Self::poll_block`], and then for [`Self::after_block`].
    pub(crate) fn before_block(receive: Inflow, client: Option<Rc<ClientStream>>) -> Self {
        Self {
            receive,
            first: Bytes::new(),
            remaining: None,
            data_ended: false,
            checks_length: false,
            client,
        }
    }

    /// Reads the [block](field_block) with which the data begins.
    pub(crate) fn poll_block(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, BlockError>> {
        loop {
            let data = ready!(self.receive.poll_data(cx)).ok_or(Malformed)??;
            self.first = if self.first.is_empty() {
                data
            } else {
                let mut joined = BytesMut::from(std::mem::take(&mut self.first));
                joined.extend_from_slice(&data);
                joined.freeze()
            };
            if let Some(size) = field_block::size(&self.first)? {
                let block = arena::copy(&self.first[..size]);
                self.first = if size == self.first.len() { Bytes::new() } else { self.first.slice(size..) };
                return Poll::Ready(Ok(block));
            }
        }
    }

    /// Takes the length from the `headers` in the block. That of a 304 is not its own (RFC 9110 §8.6).
    ///
    /// # Errors
    /// If the stream has ended without the announced body.
    pub(crate) fn after_block(
        &mut self,
        headers: &HeaderMap,
        status: Option<StatusCode>,
    ) -> Result<(), Malformed> {
        self.take_length(headers);
        let has_ended = self.is_end_stream();
        self.checks_length = !has_ended;
        let is_missing = has_ended && self.remaining != Some(0) && status != Some(StatusCode::NOT_MODIFIED);
        if is_missing { Err(Malformed) } else { Ok(()) }
    }

    fn take_length(&mut self, headers: &HeaderMap) {
        let announced = headers.get(header::CONTENT_LENGTH).and_then(|length| decimal(length.as_bytes()));
        self.remaining = announced.or_else(|| self.is_end_stream().then_some(0));
    }

    /// Whether a length that h2 has not seen promises more data.
    fn owes_data(&self) -> bool {
        self.checks_length && self.remaining.is_some_and(|remaining| remaining > 0)
    }

    /// Returns the stream of the response; `None` for the body of a response.
    pub(crate) fn client(&self) -> Option<&Rc<ClientStream>> {
        self.client.as_ref()
    }
}

impl Body for StreamBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let this = self.get_mut();
        if !this.data_ended {
            let next = if this.first.is_empty() {
                ready!(this.receive.poll_data(cx))
            } else {
                Some(Ok(std::mem::take(&mut this.first)))
            };
            let wrong_length = || Poll::Ready(Some(Err(h2::Reason::PROTOCOL_ERROR.into())));
            match next {
                Some(Ok(data)) => {
                    let length = data.len() as u64;
                    if this.checks_length && this.remaining.is_some_and(|remaining| length > remaining) {
                        // The body must not look complete afterwards.
                        this.remaining = Some(1);
                        return wrong_length();
                    }
                    this.remaining = this.remaining.map(|remaining| remaining.saturating_sub(length));
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                None if this.owes_data() => return wrong_length(),
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => this.data_ended = true,
            }
        }
        let trailers = ready!(this.receive.poll_trailers(cx))?;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.first.is_empty() && !self.owes_data() && self.receive.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

/// One request on a client's HTTP/2 connection.
pub(crate) struct ClientStream {
    flow: Flow,
    interims: RefCell<Vec<Response<()>>>,
    pub(crate) expectation: Expectation,
    pub(crate) head_limit: PeerLimit,
    /// From the block of the request.
    pub(crate) hints: Cell<UsualHints>,
}

impl ClientStream {
    /// Creates the state of a stream whose response may stall for at most `limit`.
    pub(crate) fn new(limit: Duration, head_limit: PeerLimit) -> Self {
        Self {
            flow: Flow::with_timeout(limit),
            interims: RefCell::default(),
            expectation: Expectation::default(),
            head_limit,
            hints: Cell::default(),
        }
    }

    /// Returns the progress of the response.
    pub(crate) fn flow(&self) -> &Flow {
        &self.flow
    }

    /// Sends an interim response, unless the final one has begun or the client would not accept its size.
    pub(crate) fn send_interim(&self, head: Response<()>) {
        let mut interims = self.interims.borrow_mut();
        if interims.len() < MAX_INTERIMS && self.head_limit.admits_response(head.headers()) {
            interims.push(head);
            self.flow.wake();
        }
    }

    pub(crate) fn take_interims(&self) -> Vec<Response<()>> {
        self.interims.take()
    }
}

impl AsRef<Flow> for ClientStream {
    fn as_ref(&self) -> &Flow {
        &self.flow
    }
}
