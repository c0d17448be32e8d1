//! The data of one stream that was taken from h2 and waits for its reader.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};

/// DATA frames below this size are small. The others are not copied: megabytes of them may wait, and hold up the worker.
pub(super) const LARGE_FRAME: usize = 16 * 1024;
/// Maximum size of a piece of joined frames.
const MAX_PIECE: usize = 64 * 1024;

/// A queue of frames, in which small ones are joined.
#[derive(Default)]
pub(super) struct Backlog {
    pieces: VecDeque<Bytes>,
    /// The small frames that follow `pieces`.
    tail: BytesMut,
}

impl Backlog {
    pub(super) fn push(&mut self, frame: Bytes) {
        let is_large = frame.len() >= LARGE_FRAME;
        if is_large || self.tail.len() + frame.len() > MAX_PIECE {
            let tail = self.take_tail();
            self.pieces.extend(tail);
        }
        if is_large {
            self.pieces.push_back(frame);
        } else {
            self.tail.extend_from_slice(&frame);
        }
    }

    pub(super) fn pop(&mut self) -> Option<Bytes> {
        self.pieces.pop_front().or_else(|| self.take_tail())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pieces.is_empty() && self.tail.is_empty()
    }

    fn take_tail(&mut self) -> Option<Bytes> {
        (!self.tail.is_empty()).then(|| std::mem::take(&mut self.tail).freeze())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_frames_are_joined_in_order_and_large_ones_are_not_copied() {
        let sizes = [1, 0, 2, LARGE_FRAME].into_iter().chain([1000; 70]);
        let frames: Vec<Bytes> = sizes.zip(0_u8..).map(|(size, byte)| vec![byte; size].into()).collect();
        let mut backlog = Backlog::default();
        for frame in &frames {
            backlog.push(frame.clone());
            assert!(!backlog.is_empty());
        }
        let pieces: Vec<Bytes> = std::iter::from_fn(|| backlog.pop()).collect();
        assert_eq!(pieces.iter().map(Bytes::len).collect::<Vec<_>>(), [3, LARGE_FRAME, 65_000, 5000]);
        assert_eq!(pieces[1].as_ptr(), frames[3].as_ptr());
        assert_eq!(pieces.concat(), frames.concat());
        assert!(backlog.is_empty());
    }
}
