//! Holds callers back after a start until the shared rules are known.

use std::{
    sync::atomic::{
        AtomicU8,
        Ordering::{Acquire, Release},
    },
    time::Duration,
};

use outrigger_rt::clock;
use outrigger_types::Mono;

/// Closed at the start if there are rules to wait for; open from the moment they are applied.
#[derive(Debug)]
pub struct StartupGate {
    state: AtomicU8,
    /// Time until which callers wait instead of being rejected.
    hold_deadline: Mono,
}

/// After a start, connections wait this long for the rules instead of being rejected. The rules usually arrive within a
/// second, and after five seconds a copy from before the start is used.
const HOLD_TIMEOUT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const OPEN: u8 = 0;
/// No member has reported any rules so far.
const UNDECIDED: u8 = 1;
/// There are rules, or it is still unknown whether there are.
const AWAITED: u8 = 2;

impl StartupGate {
    /// Creates it closed if `waits` is set.
    pub fn new(waits: bool) -> Self {
        Self {
            state: AtomicU8::new(if waits { AWAITED } else { OPEN }),
            hold_deadline: clock::now().after(HOLD_TIMEOUT),
        }
    }

    /// Admits callers from now on.
    pub fn open(&self) {
        self.state.store(OPEN, Release);
    }

    /// Sets whether any rules are known to exist. Callers have to wait in both cases.
    pub fn set_rules_expected(&self, has_rules: bool) {
        self.state.store(if has_rules { AWAITED } else { UNDECIDED }, Release);
    }

    /// Whether callers are admitted.
    pub fn is_open(&self) -> bool {
        self.state.load(Acquire) == OPEN
    }

    /// Waits until callers are admitted, or until the maximum wait is over.
    pub async fn wait_until_open(&self) {
        while !self.is_open() && clock::now() < self.hold_deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the sidecar counts as not ready until the rules arrive. This is only the case if rules are known to
    /// exist: otherwise members could wait for each other's readiness before any of them learns of rules.
    pub fn is_awaited(&self) -> bool {
        self.state.load(Acquire) == AWAITED
    }
}
