//! Bytes that a guard writes between those of the codec, or in their place: interim responses, trailers, probes.

use std::{
    cell::{Cell, RefCell},
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::AsyncWrite;

use crate::message::waker::WakerSlot;

/// Size of the interim responses that may wait for a client; others are dropped.
const MAX_INTERIM_BYTES: usize = 64 * 1024;
/// What hyper writes as soon as the body of a request with `Expect` is polled.
const CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";
/// How every response starts.
const RESPONSE_START: &[u8] = b"HTTP/1.";

/// The writing side of a connection, shared by its guard and the code around its codec.
#[derive(Default)]
pub(crate) struct Inserts {
    /// Written before the next bytes of the codec.
    pending: RefCell<Vec<u8>>,
    /// Number of the codec's next bytes that are left out.
    skipped: Cell<usize>,
    drops_continue: Cell<bool>,
    /// Whether the codec is in the middle of writing: it has not flushed since its last write.
    is_writing: Cell<bool>,
    /// Bytes of a body that hyper got since it last flushed.
    buffered: Cell<usize>,
    flushed: WakerSlot,
    /// Whether hyper holds a body that it has not read to its end.
    pub(crate) has_body: Cell<bool>,
    /// Whether hyper has dropped a body since it last flushed, and so may hold the end of that message.
    pub(crate) has_end: Cell<bool>,
}

impl Inserts {
    /// Adds an interim response, unless it would interrupt the previous response.
    pub(super) fn add_interim(&self, head: &[u8]) {
        let mut pending = self.pending.borrow_mut();
        if !self.is_writing.get() && pending.len() + head.len() <= MAX_INTERIM_BYTES {
            // Its start may have been sent as a probe.
            pending.extend_from_slice(&head[self.skipped.take().min(head.len())..]);
        }
    }

    /// Adds data of a tunnel after its 101, while the codec still reads the request. Returns how much it took: nothing
    /// until everything before was written.
    pub(crate) fn add_switched(&self, bytes: &[u8]) -> usize {
        if self.is_writing.get() || self.has_pending() {
            return 0;
        }
        self.pending.borrow_mut().extend_from_slice(bytes);
        bytes.len()
    }

    /// Adds the next byte of a response that is not known yet. Does nothing within a message, or if all bytes that
    /// responses have in common were sent.
    pub(super) fn add_probe(&self) {
        if let Some(byte) = RESPONSE_START.get(self.skipped.get()).filter(|_| !self.is_writing.get()) {
            self.pending.borrow_mut().push(*byte);
            self.skipped.set(self.skipped.get() + 1);
        }
    }

    /// Writes `bytes` in place of the next `count` bytes of the codec, which must have flushed.
    pub(crate) fn replace(&self, count: usize, bytes: &[u8]) {
        self.pending.borrow_mut().extend_from_slice(bytes);
        self.skipped.set(count);
    }

    /// Leaves out the codec's next message if it is a 100.
    pub(crate) fn drop_continue(&self) {
        self.drops_continue.set(true);
    }

    /// Counts bytes that were given to the codec.
    pub(crate) fn add_buffered(&self, count: usize) {
        self.buffered.set(self.buffered.get() + count);
    }

    /// Completes when the codec holds fewer than `limit` of the counted bytes.
    pub(crate) fn poll_buffered_below(&self, limit: usize, cx: &Context<'_>) -> Poll<()> {
        if self.buffered.get() < limit {
            return Poll::Ready(());
        }
        self.flushed.register(cx);
        Poll::Pending
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.borrow().is_empty()
    }

    /// Writes the inserted bytes.
    pub(super) fn poll_write(
        &self,
        io: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut pending = self.pending.borrow_mut();
        while !pending.is_empty() {
            let count = ready!(Pin::new(&mut *io).poll_write(cx, &pending))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            pending.drain(..count);
        }
        Poll::Ready(Ok(()))
    }

    /// Called for each write of the codec. Returns the number of bytes at its start that must not be written.
    pub(super) fn on_write(&self, slices: &[IoSlice<'_>]) -> usize {
        let first = slices.iter().find(|slice| !slice.is_empty()).map_or(&[][..], |slice| slice);
        if !self.is_writing.replace(true) && self.drops_continue.take() && first.starts_with(CONTINUE) {
            return CONTINUE.len();
        }
        let count = self.skipped.get().min(first.len());
        self.skipped.set(self.skipped.get() - count);
        count
    }

    /// Called when the codec flushes, which it does when it has nothing left to write.
    pub(super) fn on_flush(&self) {
        self.is_writing.set(false);
        self.has_end.set(false);
        if self.buffered.take() > 0 {
            self.flushed.wake();
        }
    }
}
