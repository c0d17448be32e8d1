//! A message body received on an HTTP/2 stream, and what the body of a request shares with the task that responds.

use std::{
    cell::RefCell,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, Response, header};
use http_body::{Body, Frame, SizeHint};

use super::{head_limit::PeerLimit, link::Inflow};
use crate::message::{expectation::Expectation, stall_watchdog::Flow};

/// Maximum number of queued interim responses; more than a few would be a flood.
const MAX_INTERIMS: usize = 16;

/// A received body. Flow control stops the peer while the body is not read.
pub(crate) struct StreamBody {
    receive: Inflow,
    /// Remaining bytes of the announced length.
    remaining: Option<u64>,
    /// Whether only trailers can follow.
    data_ended: bool,
    client: Option<Rc<ClientStream>>,
}

impl StreamBody {
    /// Creates the body of a message with these headers.
    pub(crate) fn new(receive: Inflow, headers: &HeaderMap) -> Self {
        let announced =
            headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        let remaining = if announced.is_none() && receive.is_end_stream() { Some(0) } else { announced };
        Self { receive, remaining, data_ended: false, client: None }
    }

    /// Creates the body of a request from `client`.
    pub(crate) fn for_request(receive: Inflow, headers: &HeaderMap, client: Rc<ClientStream>) -> Self {
        Self { client: Some(client), ..Self::new(receive, headers) }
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
            match ready!(this.receive.poll_data(cx)) {
                Some(Ok(data)) => {
                    this.remaining =
                        this.remaining.map(|remaining| remaining.saturating_sub(data.len() as u64));
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => this.data_ended = true,
            }
        }
        let trailers = ready!(this.receive.poll_trailers(cx))?;
        Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.receive.is_end_stream()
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
}

impl ClientStream {
    /// Creates the state of a stream whose response may stall for at most `limit`.
    pub(crate) fn new(limit: Duration, head_limit: PeerLimit) -> Self {
        Self {
            flow: Flow::with_timeout(limit),
            interims: RefCell::default(),
            expectation: Expectation::default(),
            head_limit,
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
