//! Paused time for tests with real sockets. A paused runtime jumps to its next timer whenever it is idle, also while
//! bytes are on their way through the kernel. Tests over in-memory streams need only `start_paused`.

use std::{
    sync::mpsc,
    time::{Duration, Instant},
};

use tokio::{task, time};

use crate::LIMIT;

/// Stops the clock of a current-thread runtime: it moves only by [`FrozenClock::advance`], and runs again on drop.
#[derive(Debug)]
pub struct FrozenClock {
    _thaw: mpsc::Sender<()>,
}

impl FrozenClock {
    /// Stops the clock. A test that still waits after [`LIMIT`] of real time gets its timeouts, so it does not hang.
    #[must_use]
    pub fn start() -> Self {
        time::pause();
        let (thaw, thawed) = mpsc::channel();
        // The runtime does not move its clock while a blocking task runs.
        task::spawn_blocking(move || thawed.recv_timeout(LIMIT));
        Self { _thaw: thaw }
    }

    /// Moves the clock, and lets the tasks run whose timers have expired.
    pub async fn advance(&self, by: Duration) {
        time::advance(by).await;
        task::yield_now().await;
    }

    /// Lets other tasks run until `condition` is true; panics after [`LIMIT`] of real time.
    pub async fn until(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let started = Instant::now();
        while !condition() {
            assert!(started.elapsed() < LIMIT, "timed out waiting for: {what}");
            task::yield_now().await;
        }
    }
}

impl Drop for FrozenClock {
    fn drop(&mut self) {
        time::resume();
    }
}
