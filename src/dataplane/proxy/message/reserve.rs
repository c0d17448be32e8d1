//! Memory in which a request body is kept beyond `retry.max_body`, in case its endpoint turns out to speak only HTTP/2.
//!
//! All requests share it. A body claims its share before it is sent, so that other uploads cannot take it halfway.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use http::HeaderMap;

/// The share of one body, which is returned when this is dropped.
#[derive(Default)]
pub(super) struct Reserve {
    claimed: usize,
    used: usize,
    is_closed: bool,
    trailers: Option<HeaderMap>,
}

impl Reserve {
    /// Claims the memory for `bytes`, or the largest share if their number is unknown. Returns whether it was free.
    pub(super) fn claim(&mut self, bytes: Option<u64>) -> bool {
        self.raise_claim(bytes.map_or(MAX_SHARE, |bytes| bytes.min(MAX_SHARE as u64) as usize))
    }

    fn raise_claim(&mut self, total: usize) -> bool {
        let more = total.saturating_sub(self.claimed);
        let is_free = more == 0 || FREE.fetch_update(Relaxed, Relaxed, |free| free.checked_sub(more)).is_ok();
        if is_free {
            self.claimed += more;
        }
        is_free
    }

    /// Returns whether another piece of `bytes` may be kept.
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let used = self.used + bytes;
        let fits = !self.is_closed && used <= MAX_SHARE && self.raise_claim(used);
        if fits {
            self.used = used;
        }
        fits
    }

    /// Trailers are not counted, because their size has its own limit.
    pub(super) fn keep_trailers(&mut self, trailers: &HeaderMap) {
        self.trailers = Some(trailers.clone());
    }

    pub(super) fn trailers(&self) -> Option<&HeaderMap> {
        self.trailers.as_ref()
    }

    pub(super) fn is_used(&self) -> bool {
        self.used > 0 || self.trailers.is_some()
    }

    /// Keeps no further pieces, and returns the unused part of the claim.
    pub(super) fn close(&mut self) {
        FREE.fetch_add(self.claimed - self.used, Relaxed);
        (self.claimed, self.is_closed) = (self.used, true);
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        FREE.fetch_add(self.claimed, Relaxed);
    }
}

/// Such an endpoint reads little, so only the socket buffers fill. By default, Linux allows 4 MiB for sending (tcp(7)).
const MAX_SHARE: usize = 5 << 20;
/// For the whole process.
static FREE: AtomicUsize = AtomicUsize::new(4 * MAX_SHARE);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_share_and_their_sum_are_limited_and_a_claim_holds() {
        let [mut first, mut second, mut third, mut fourth, mut late] = <[Reserve; 5]>::default();
        assert!(
            first.claim(None) && second.claim(Some(u64::MAX)) && third.grow(MAX_SHARE) && fourth.claim(None)
        );
        assert!(late.claim(Some(0)) && !late.claim(Some(1)) && !late.grow(1));
        assert!(first.grow(MAX_SHARE) && !first.grow(1));
        second.close();
        assert!(!second.grow(1));
        assert!(late.grow(MAX_SHARE));
        drop(first);
        assert!(Reserve::default().claim(None));
    }
}
