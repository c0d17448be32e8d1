//! Lets the pool end a connection to an endpoint whose machine has vanished, which the kernel would notice only after a
//! minute or more, or to an endpoint that must not be used any more.

use std::{
    borrow::BorrowMut,
    cell::Cell,
    io::{self, IoSlice},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    abandoned::{self, Occupied},
    waker::WakerSlot,
};
use outrigger_net::{
    AfterEnd, Stream,
    peer_watch::{self, Cut, Opener},
};

/// What a connection shares with its pool.
#[derive(Default)]
pub(crate) struct Lifeline {
    /// The number of reads that have returned. Wraps.
    pub(crate) reads: Cell<u32>,
    /// Whether closing the connection cancels a request. It is then reset, because a close looks like a half-close.
    pub(crate) has_request: Cell<bool>,
    /// Set from the start of a request that has a slot until its connection is idle again.
    pub(crate) occupied: Cell<Option<Occupied>>,
    /// Set if the next write may go through [`Stream::queue`].
    pub(crate) may_queue: Cell<Option<AfterEnd>>,
    /// [`Stream::has_lost_message`], as of the end of the stream.
    pub(crate) has_lost_message: Cell<bool>,
    is_cut: Cell<bool>,
    reader: WakerSlot,
    writer: WakerSlot,
}

impl Lifeline {
    /// Lets reads and writes fail as soon as they would wait.
    pub(crate) fn cut(&self) {
        self.is_cut.set(true);
        self.reader.wake();
        self.writer.wake();
    }

    /// Whether it was cut.
    pub(crate) fn is_cut(&self) -> bool {
        self.is_cut.get()
    }

    fn check<T>(
        &self,
        task: &WakerSlot,
        cx: &Context<'_>,
        polled: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if polled.is_pending() {
            if self.is_cut.get() {
                let reason = "the peer was given up";
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, reason)));
            }
            task.register(cx);
        }
        polled
    }
}

impl Cut for Lifeline {
    fn cut(&self) {
        Self::cut(self);
    }
}

const HAS_STREAM: &str = "only `into_stream` takes the stream, and it consumes `self`";

/// A connection on a lifeline.
pub(crate) struct Tethered<S: BorrowMut<Stream> = Stream> {
    /// `None` only after [`Tethered::into_stream`], since nothing can be moved out of a type with `Drop`.
    stream: Option<S>,
    line: Rc<Lifeline>,
    /// Takes the stream if its request has a slot and is cancelled.
    see_off: Option<fn(S, Occupied)>,
}

impl Tethered {
    /// For an HTTP/1 connection in a pool.
    pub(crate) fn pooled(stream: Stream, line: Rc<Lifeline>) -> Self {
        let mut pooled = Self::new(stream, line);
        pooled.see_off = Some(abandoned::see_off);
        pooled
    }
}

impl<S: BorrowMut<Stream>> Tethered<S> {
    pub(crate) fn new(stream: S, line: Rc<Lifeline>) -> Self {
        peer_watch::add(stream.borrow(), Opener::Own, Rc::<Lifeline>::downgrade(&line));
        Self { stream: Some(stream), line, see_off: None }
    }

    /// For the connection of a client, which is only cut if its machine vanishes.
    pub(crate) fn accepted(stream: S) -> Self {
        let line = Rc::default();
        peer_watch::add(stream.borrow(), Opener::Peer, Rc::<Lifeline>::downgrade(&line));
        Self { stream: Some(stream), line, see_off: None }
    }

    #[expect(clippy::expect_used, reason = "see the message")]
    pub(crate) fn stream(&self) -> &S {
        self.stream.as_ref().expect(HAS_STREAM)
    }

    /// Takes the connection off its lifeline; `None` if that was cut, which closes it.
    pub(crate) fn into_stream(mut self) -> Option<S> {
        if self.line.is_cut() { None } else { self.stream.take() }
    }

    pub(crate) fn line(&self) -> &Rc<Lifeline> {
        &self.line
    }

    fn queue(&mut self, message: &[IoSlice<'_>]) -> Option<usize> {
        let after_end = self.line.may_queue.take()?;
        self.io().queue(message, after_end)
    }

    #[expect(clippy::expect_used, reason = "see the message")]
    fn io(&mut self) -> Pin<&mut Stream> {
        let stream = self.stream.as_mut().expect(HAS_STREAM);
        Pin::new(S::borrow_mut(stream))
    }
}

impl<S: BorrowMut<Stream>> Drop for Tethered<S> {
    fn drop(&mut self) {
        let occupied =
            self.line.occupied.take().filter(|_| self.line.has_request.get() && !self.line.is_cut());
        if let (Some(occupied), Some(see_off)) = (occupied, self.see_off)
            && let Some(stream) = self.stream.take()
        {
            return see_off(stream, occupied);
        }
        if self.stream.is_some() && (self.line.has_request.get() || self.line.is_cut.get()) {
            // If that fails, the connection is already gone.
            let _ = self.io().reset_on_close();
        }
    }
}

impl<S: BorrowMut<Stream> + Unpin> AsyncRead for Tethered<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = self.io().poll_read(cx, buf);
        if read.is_ready() {
            self.line.reads.set(self.line.reads.get().wrapping_add(1));
            if buf.filled().len() == before && self.io().has_lost_message() {
                self.line.has_lost_message.set(true);
            }
        }
        self.line.check(&self.line.reader, cx, read)
    }
}

impl<S: BorrowMut<Stream> + Unpin> AsyncWrite for Tethered<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if let Some(queued) = self.queue(&[IoSlice::new(bytes)]) {
            return Poll::Ready(Ok(queued));
        }
        let written = self.io().poll_write(cx, bytes);
        self.line.check(&self.line.writer, cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(queued) = self.queue(slices) {
            return Poll::Ready(Ok(queued));
        }
        let written = self.io().poll_write_vectored(cx, slices);
        self.line.check(&self.line.writer, cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = self.io().poll_flush(cx);
        self.line.check(&self.line.writer, cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = self.io().poll_shutdown(cx);
        self.line.check(&self.line.writer, cx, closed)
    }
}
