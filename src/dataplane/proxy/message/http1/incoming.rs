//! A body that hyper receives. hyper passes it through a channel, which its connection fills while it is polled.

use std::{
    error::Error,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

pub(super) type PolledFrame = Poll<Option<hyper::Result<Frame<Bytes>>>>;

/// The connection that a body comes from.
pub(super) trait BodySource {
    /// Returns the next frame of `body`.
    fn poll_frame(&self, body: &mut Incoming, cx: &mut Context<'_>) -> PolledFrame;

    /// The body is no longer read; `unread` is its rest, if there is any.
    fn body_ended(&self, unread: Option<Incoming>);
}

/// A received message body; empty after its end.
pub(crate) struct IncomingBody(Option<(Incoming, Rc<dyn BodySource>)>);

impl IncomingBody {
    pub(super) fn new(body: Incoming, source: &Rc<impl BodySource + 'static>) -> Self {
        Self((!body.is_end_stream()).then(|| (body, Rc::clone(source) as Rc<dyn BodySource>)))
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = self.get_mut();
        let Some((body, source)) = &mut this.0 else { return Poll::Ready(None) };
        let frame = ready!(source.poll_frame(body, cx));
        if body.is_end_stream() || !matches!(&frame, Some(Ok(frame)) if frame.is_data()) {
            source.body_ended(None);
            this.0 = None;
        }
        Poll::Ready(frame).map_err(to_io_error)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or(SizeHint::with_exact(0), |(body, _)| body.size_hint())
    }
}

impl Drop for IncomingBody {
    fn drop(&mut self) {
        if let Some((body, source)) = self.0.take() {
            source.body_ended(Some(body));
        }
    }
}

/// Converts an error, and keeps the kind of its cause: a timeout and a reset have replies of their own.
pub(super) fn to_io_error(error: hyper::Error) -> io::Error {
    let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
    let kind = cause.map_or(io::ErrorKind::UnexpectedEof, io::Error::kind);
    io::Error::new(kind, error)
}
