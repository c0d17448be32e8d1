//! Holds callers back after a start until the shared rules are known.

use std::{
    sync::atomic::{
        AtomicBool,
        Ordering::{Acquire, Release},
    },
    time::Duration,
};

use outrigger_rt::clock;
use outrigger_types::Mono;

/// Closed at the start if there are rules to wait for; open from the moment they are applied.
#[derive(Debug)]
pub struct StartupGate {
    is_open: AtomicBool,
    /// Time until which callers wait instead of being rejected.
    hold_deadline: Mono,
}

/// After a start, connections wait this long for the rules instead of being rejected. The rules usually arrive within a
/// second, and after five seconds a copy from before the start is used.
const HOLD_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl StartupGate {
    /// Creates it closed if `waits` is set.
    pub fn new(waits: bool) -> Self {
        Self { is_open: AtomicBool::new(!waits), hold_deadline: clock::now().after(HOLD_TIMEOUT) }
    }

    /// Admits callers from now on.
    pub fn open(&self) {
        self.is_open.store(true, Release);
    }

    /// Whether callers are admitted.
    #[inline]
    pub fn is_open(&self) -> bool {
        self.is_open.load(Acquire)
    }

    /// Waits until callers are admitted, or until the maximum wait is over.
    pub async fn wait_until_open(&self) {
        while !self.is_open() && clock::now() < self.hold_deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
