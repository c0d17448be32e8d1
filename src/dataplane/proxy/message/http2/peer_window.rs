//! How much of the connection window of an endpoint is open. h2 tells a stream only after it has written its head. Pure.

use std::cell::Cell;

/// The window of a connection or stream until the peer changes it (RFC 9113 §6.9.2).
pub(super) const DEFAULT: u32 = 65_535;

/// Closed until [`Self::grant`] opens it.
#[derive(Default)]
pub(super) struct PeerWindow {
    /// As the peer counts it.
    open: Cell<i64>,
    /// What h2 has got since it was last polled.
    promised: Cell<u32>,
}

impl PeerWindow {
    pub(super) fn grant(&self, bytes: u32) {
        self.open.set(self.open.get().saturating_add(bytes.into()));
    }

    pub(super) fn on_written(&self, bytes: u32) {
        self.open.set(self.open.get().saturating_sub(bytes.into()));
    }

    /// Takes room for `bytes` in the next poll of the connection, if there is any.
    pub(super) fn try_promise(&self, bytes: u32) -> bool {
        let promised = self.promised.get().saturating_add(bytes);
        let fits = i64::from(promised) <= self.open.get();
        if fits {
            self.promised.set(promised);
        }
        fits
    }

    pub(super) fn after_poll(&self) {
        self.promised.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_more_is_promised_than_the_peer_has_granted() {
        let window = PeerWindow::default();
        assert!(!window.try_promise(1));
        window.grant(100);
        assert_eq!([60, 60, 40].map(|bytes| window.try_promise(bytes)), [true, false, true]);
        // The stream with the 40 bytes was reset.
        window.on_written(60);
        window.after_poll();
        assert_eq!([41, 40].map(|bytes| window.try_promise(bytes)), [false, true]);
    }
}
