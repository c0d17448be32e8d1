//! Sends a body on a stream, as fast as flow control permits.

use std::{
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, Waker, ready},
};

use bytes::{Bytes, BytesMut};
use h2::{Reason, SendStream};
use http_body::{Body, Frame};

use super::{
    field_block::Block,
    head_limit::fields_size,
    link::{Link, Outflow},
};
use crate::message::error::{BoxError, http2_error};

/// Pieces that are available at once are joined while they are smaller than this. Each frame costs the peer time, in
/// which the other streams of the connection wait.
const JOIN_BELOW: usize = 4 * 1024;
/// A whole request body up to this size follows its head without waiting for capacity.
const SMALL_BODY: usize = 16 * 1024;

/// Sends a body on a stream. Dropping it before the end resets the stream.
pub(crate) struct Pipe<B> {
    body: B,
    stream: SendStream<Bytes>,
    /// A piece that waits for flow-control capacity, and whether it is the last one.
    pending: Option<(Bytes, bool)>,
    /// What the body returned after that piece, if it was no data.
    ahead: Option<Option<Result<Frame<Bytes>, BoxError>>>,
    has_ended: bool,
    /// Whether the stream is new, and has had no piece yet.
    is_new: bool,
    outflow: Outflow,
}

impl<B> Pipe<B> {
    pub(crate) fn new(body: B, stream: SendStream<Bytes>, link: Rc<Link>) -> Self {
        let outflow = Outflow::new(link);
        Self { body, stream, pending: None, ahead: None, has_ended: false, is_new: false, outflow }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// For the body of a request. h2 gives a stream no capacity before it has written its head, so a small body would need a
    /// task, and leave in a later packet. A peer whose window is closed does not get it early, because no task would then
    /// reset the stream.
    pub(crate) fn on_new_stream(mut self) -> Self {
        self.is_new = true;
        self
    }
}

impl<B: Body<Data = Bytes, Error = BoxError> + Unpin> Pipe<B> {
    /// Sends the head of the message, together with the first piece of the body if that is small and available.
    ///
    /// # Errors
    /// If the stream has closed.
    pub(crate) fn send_block(&mut self, block: Block) -> Result<(), h2::Error> {
        let mut piece = Bytes::new();
        // Whoever polls the pipe next gives the body a waker.
        if !self.body.is_end_stream()
            && let Poll::Ready(mut next) =
                Pin::new(&mut self.body).poll_frame(&mut Context::from_waker(Waker::noop()))
        {
            match next.as_mut().and_then(|frame| frame.as_mut().ok()?.data_mut()) {
                Some(data) if data.len() < JOIN_BELOW => piece = std::mem::take(data),
                _ => self.ahead = Some(next),
            }
        }
        self.has_ended = self.ahead.is_none() && self.body.is_end_stream();
        self.stream.send_data(block.with_body(&piece), self.has_ended)
    }

    /// Sends what is possible without waiting. Returns the result if that was all.
    pub(crate) fn send_available(&mut self) -> Poll<Result<(), BoxError>> {
        Pin::new(self).poll(&mut Context::from_waker(Waker::noop()))
    }

    /// Reads the next piece of the body, or handles its end.
    fn poll_next_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        let next = match self.ahead.take() {
            Some(next) => next,
            None => ready!(Pin::new(&mut self.body).poll_frame(cx)),
        };
        let frame = match next {
            Some(Ok(frame)) => frame,
            Some(Err(error)) => {
                self.has_ended = true;
                let reason = http2_error(&*error).and_then(h2::Error::reason);
                self.stream.send_reset(reason.unwrap_or(Reason::INTERNAL_ERROR));
                return Poll::Ready(Err(error));
            }
            None => {
                self.has_ended = true;
                return Poll::Ready(self.stream.send_data(Bytes::new(), true).map_err(Into::into));
            }
        };
        match frame.into_data() {
            // Peers limit the number of empty frames.
            Ok(data) if data.is_empty() && !self.body.is_end_stream() => {}
            Ok(data)
                if self.is_new
                    && data.len() <= SMALL_BODY
                    && self.body.is_end_stream()
                    && self.outflow.link().takes_at_once(data.len()) =>
            {
                self.has_ended = true;
                self.stream.send_data(data, true)?;
            }
            Ok(data) => {
                self.is_new = false;
                // Capacity for one byte is enough to pass on the whole piece. Reserving more before there is data would
                // take capacity from other streams.
                self.stream.reserve_capacity(usize::from(!data.is_empty()));
                self.pending = Some((data, self.body.is_end_stream()));
            }
            Err(other) => {
                if let Ok(trailers) = other.into_trailers() {
                    self.has_ended = true;
                    if !self.outflow.link().head_limit.get().admits(&trailers, fields_size(&trailers)) {
                        self.stream.send_reset(Reason::INTERNAL_ERROR);
                        return Poll::Ready(Err("the trailers are larger than the peer accepts".into()));
                    }
                    self.stream.reserve_capacity(0);
                    self.stream.send_trailers(trailers)?;
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Sends the piece as soon as there is capacity. Also pending if the body is then known to wait.
    fn poll_send_chunk(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        let Some((data, _)) = &self.pending else { return Poll::Ready(Ok(())) };
        while !data.is_empty() && self.stream.capacity() == 0 {
            self.outflow.on_blocked();
            match ready!(self.stream.poll_capacity(cx)) {
                Some(capacity) => drop(capacity?),
                None => return Poll::Ready(Err("the stream is closed".into())),
            }
        }
        self.outflow.on_sent();
        let Some((data, is_last)) = self.pending.take() else { return Poll::Ready(Ok(())) };
        let (data, is_last) = if is_last || data.len() >= JOIN_BELOW {
            (data, Poll::Ready(is_last))
        } else {
            self.join(data, cx)
        };
        self.has_ended = is_last == Poll::Ready(true);
        self.stream.send_data(data, self.has_ended)?;
        is_last.map(|_| Ok(()))
    }

    /// Adds the available data to `first`; also returns whether that is the last piece, or that the body waits for more. Only
    /// called when it can be sent, because the stall watchdog takes a poll of the body for progress.
    fn join(&mut self, first: Bytes, cx: &mut Context<'_>) -> (Bytes, Poll<bool>) {
        let (mut joined, mut is_last) = (BytesMut::new(), Poll::Ready(false));
        while joined.len() < JOIN_BELOW && is_last == Poll::Ready(false) {
            let Poll::Ready(next) = Pin::new(&mut self.body).poll_frame(cx) else {
                is_last = Poll::Pending;
                break;
            };
            let Some(data) = next.as_ref().and_then(|next| next.as_ref().ok()?.data_ref()) else {
                self.ahead = Some(next);
                break;
            };
            if joined.is_empty() {
                joined.extend_from_slice(&first);
            }
            joined.extend_from_slice(data);
            is_last = Poll::Ready(self.body.is_end_stream());
        }
        (if joined.is_empty() { first } else { joined.freeze() }, is_last)
    }

    fn poll_pieces(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        while !self.has_ended {
            if self.pending.is_none() {
                ready!(self.poll_next_chunk(cx))?;
            }
            ready!(self.poll_send_chunk(cx))?;
        }
        Poll::Ready(Ok(()))
    }

    /// Fails if the stream was reset. Otherwise `waker` replaces the one that h2 has for this stream.
    fn check_reset(&mut self, waker: &Waker) -> Result<(), BoxError> {
        let Poll::Ready(reset) = self.stream.poll_reset(&mut Context::from_waker(waker)) else {
            return Ok(());
        };
        self.has_ended = true;
        Err(h2::Error::from(reset?).into())
    }
}

impl<B: Body<Data = Bytes, Error = BoxError> + Unpin> Future for Pipe<B> {
    type Output = Result<(), BoxError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        if this.has_ended {
            return Poll::Ready(Ok(()));
        }
        // h2 must not know this task meanwhile: it would wake it whenever it grants capacity, so once for each piece.
        this.check_reset(Waker::noop())?;
        let polled = this.poll_pieces(cx);
        if polled.is_pending() {
            this.check_reset(cx.waker())?;
        }
        polled
    }
}

impl<B> Drop for Pipe<B> {
    fn drop(&mut self) {
        if !self.has_ended {
            self.stream.send_reset(Reason::CANCEL);
        }
    }
}
