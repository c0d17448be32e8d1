//! Memory in which a request body is kept beyond `retry.max_body`, in case its endpoint turns out to speak only HTTP/2.
//!
//! All requests share it. A body that finds it used up keeps one more piece, and is not read further until its endpoint has been
//! tested. If that speaks only HTTP/2, the body waits for the rejection, or for the one [`SpareShare`]. Uploads to other
//! kinds of endpoints cannot take that.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    task::{Context, Poll},
};

use http::HeaderMap;
use tokio::sync::{Mutex, MutexGuard};

use super::waker::WakerSlot;

/// The share of one body, which is returned when this is dropped.
#[derive(Default)]
pub(super) struct Reserve {
    bytes: usize,
    /// With it, `bytes` are not taken from the common memory.
    spare: Option<SpareShare>,
    state: State,
    is_used: bool,
    trailers: Option<HeaderMap>,
    reader: WakerSlot,
    tester: WakerSlot,
}

/// The right to keep one more body when the common memory is used up.
pub(super) struct SpareShare {
    _turn: MutexGuard<'static, ()>,
}

impl SpareShare {
    /// Cancel-safe.
    pub(super) async fn acquire() -> Self {
        static SPARE: Mutex<()> = Mutex::const_new(());
        Self { _turn: SPARE.lock().await }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Open,
    Paused,
    Closed,
}

impl Reserve {
    /// Returns whether another piece of `bytes` may be kept.
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let bytes = bytes + PIECE_COST;
        if self.state != State::Open || self.bytes + bytes > MAX_SHARE {
            return false;
        }
        if self.spare.is_some() || FREE.fetch_update(Relaxed, Relaxed, |free| free.checked_sub(bytes)).is_ok()
        {
            self.bytes += bytes;
        } else {
            self.state = State::Paused;
            self.tester.wake();
        }
        self.is_used = true;
        true
    }

    /// Trailers are not counted, because their size has its own limit.
    pub(super) fn keep_trailers(&mut self, trailers: &HeaderMap) {
        self.trailers = Some(trailers.clone());
        self.is_used = true;
    }

    pub(super) fn trailers(&self) -> Option<&HeaderMap> {
        self.trailers.as_ref()
    }

    pub(super) fn is_used(&self) -> bool {
        self.is_used
    }

    /// Ready if the body may be read.
    pub(super) fn poll_resumed(&self, cx: &Context<'_>) -> Poll<()> {
        self.reader.register(cx);
        if self.state == State::Paused { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Ready if the body waits for [`Self::resume`] or [`Self::close`].
    pub(super) fn poll_paused(&self, cx: &Context<'_>) -> Poll<()> {
        self.tester.register(cx);
        if self.state == State::Paused { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Ends a pause, and goes on keeping pieces.
    pub(super) fn resume(&mut self, spare: SpareShare) {
        if self.state == State::Paused {
            FREE.fetch_add(self.bytes, Relaxed);
            (self.state, self.spare) = (State::Open, Some(spare));
            self.reader.wake();
        }
    }

    /// Ends a pause, and keeps no further pieces.
    pub(super) fn close(&mut self) {
        if std::mem::replace(&mut self.state, State::Closed) == State::Paused {
            self.reader.wake();
        }
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        if self.spare.is_none() {
            FREE.fetch_add(self.bytes, Relaxed);
        }
    }
}

/// For its handle and its allocation. A client may send each byte in a frame of its own.
const PIECE_COST: usize = 128;
/// Such an endpoint reads little, so only the socket buffers fill. By default, Linux allows 4 MiB for sending (tcp(7)).
const MAX_SHARE: usize = 5 << 20;
/// For the whole process.
static FREE: AtomicUsize = AtomicUsize::new(3 * MAX_SHARE);

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn each_share_and_their_sum_are_limited() {
        let cx = Context::from_waker(Waker::noop());
        let [mut first, mut second, mut third, mut late, mut last] = <[Reserve; 5]>::default();
        let share = MAX_SHARE - PIECE_COST;
        assert!(first.grow(share) && !first.grow(1));
        assert!(second.grow(share) && third.grow(share) && third.poll_resumed(&cx).is_ready());
        assert!(late.grow(1) && late.poll_resumed(&cx).is_pending() && late.poll_paused(&cx).is_ready());
        drop(first);
        late.close();
        assert!(late.poll_resumed(&cx).is_ready() && !late.grow(1));
        assert_eq!((0..share).take_while(|_| last.grow(1)).count(), 40_642);
    }
}
