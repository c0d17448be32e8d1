//! A received message body, from a client or an endpoint, on either version of HTTP.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

use super::{error::BoxError, http1::IncomingBody, http2::StreamBody};

/// The next part of a message body.
pub(crate) type PolledFrame = Poll<Option<Result<Frame<Bytes>, BoxError>>>;

/// A received message body.
pub(crate) enum Incoming {
    /// From an HTTP/1 connection.
    Http1(IncomingBody),
    /// From an HTTP/2 stream.
    Http2(StreamBody),
    /// Already read completely.
    Buffered(Option<Bytes>),
    /// Partly read in advance.
    Held(Box<Held>),
    /// No body.
    Empty,
}

/// A body whose first frames were read in advance.
pub(crate) struct Held {
    frames: VecDeque<Result<Frame<Bytes>, BoxError>>,
    /// Remaining bytes of the announced length.
    remaining: Option<u64>,
    rest: Incoming,
    /// Whether `rest` has ended.
    is_ended: bool,
}

impl Incoming {
    /// Lets the body begin again with `frames`, which were read from it while it had the size `announced`.
    pub(crate) fn put_back(
        &mut self,
        frames: VecDeque<Result<Frame<Bytes>, BoxError>>,
        announced: SizeHint,
        is_ended: bool,
    ) {
        let rest = std::mem::replace(self, Self::Empty);
        *self = Self::Held(Box::new(Held { frames, remaining: announced.exact(), rest, is_ended }));
    }

    /// Whether its next frame was read in advance.
    pub(crate) fn is_held(&self) -> bool {
        matches!(self, Self::Held(held) if !held.frames.is_empty())
    }
}

impl Held {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> PolledFrame {
        let polled = match self.frames.pop_front() {
            None if !self.is_ended => Pin::new(&mut self.rest).poll_frame(cx),
            frame => Poll::Ready(frame),
        };
        if let (Poll::Ready(Some(Ok(frame))), Some(remaining)) = (&polled, &mut self.remaining) {
            *remaining = remaining.saturating_sub(frame.data_ref().map_or(0, |data| data.len() as u64));
        }
        polled
    }
}

impl Body for Incoming {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PolledFrame {
        match self.get_mut() {
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Http2(body) => Pin::new(body).poll_frame(cx).map_err(Into::into),
            Self::Buffered(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Held(held) => held.poll_frame(cx),
            Self::Empty => Poll::Ready(None),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2(body) => body.is_end_stream(),
            Self::Buffered(bytes) => bytes.as_ref().is_none_or(Bytes::is_empty),
            Self::Held(held) => held.frames.is_empty() && (held.is_ended || held.rest.is_end_stream()),
            Self::Empty => true,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(body) => body.size_hint(),
            Self::Http2(body) => body.size_hint(),
            Self::Buffered(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            Self::Held(held) => held.remaining.map_or_else(SizeHint::default, SizeHint::with_exact),
            Self::Empty => SizeHint::with_exact(0),
        }
    }
}
