//! Memory in which a request body is kept beyond `retry.max_body`, in case its endpoint turns out to speak only HTTP/2.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

/// The share of one body, which is returned when this is dropped.
#[derive(Default)]
pub(super) struct Reserve {
    bytes: u32,
}

impl Reserve {
    /// Returns whether there was room for another piece of `bytes`.
    pub(super) fn grow(&mut self, bytes: usize) -> bool {
        let bytes = bytes + PIECE_COST;
        let Some(bytes) = u32::try_from(bytes).ok().filter(|bytes| *bytes <= MAX_SHARE - self.bytes) else {
            return false;
        };
        let has_room = FREE.fetch_update(Relaxed, Relaxed, |free| free.checked_sub(bytes)).is_ok();
        if has_room {
            self.bytes += bytes;
        }
        has_room
    }

    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }
}

impl Drop for Reserve {
    fn drop(&mut self) {
        FREE.fetch_add(self.bytes, Relaxed);
    }
}

/// For its handle and its allocation. A client may send each byte in a frame of its own.
const PIECE_COST: usize = 128;
/// Such an endpoint reads little, so only the socket buffers fill. By default, Linux allows 4 MiB for sending (tcp(7)).
const MAX_SHARE: u32 = 5 << 20;
/// For the whole process.
static FREE: AtomicU32 = AtomicU32::new(3 * MAX_SHARE);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_share_and_their_sum_are_limited() {
        let [mut first, mut second, mut third, mut last] = <[Reserve; 4]>::default();
        let share = MAX_SHARE as usize - PIECE_COST;
        assert!(first.grow(share) && !first.grow(1));
        assert!(second.grow(share) && third.grow(share) && !last.grow(1));
        drop(first);
        assert_eq!((0..share).take_while(|_| last.grow(1)).count(), 40_642);
    }
}
