//! What the limits of one listener count: its requests in flight, and the rate of its connections.

use std::sync::{
    Arc, Mutex, PoisonError,
    atomic::{AtomicU32, Ordering::Relaxed},
};

use outrigger_policy::limit::{FullAt, LimitResult};
use outrigger_snapshot::listeners::ListenersParams;
use outrigger_types::Mono;

/// Counts per listener, over all workers.
#[derive(Debug, Default)]
pub(crate) struct ListenerLoad {
    requests: AtomicU32,
    rate: Mutex<Option<FullAt>>,
}

/// A request in flight on a listener; dropping it ends the count.
pub(crate) struct ListenerPermit(Arc<ListenerLoad>);

impl ListenerLoad {
    /// Whether a new connection is within the rate limit.
    pub(crate) fn allows_connection(&self, limits: &ListenersParams, now: Mono) -> bool {
        let Some(rate) = &limits.connection_rate else { return true };
        let mut state = self.rate.lock().unwrap_or_else(PoisonError::into_inner);
        matches!(rate.check(&mut state, now), LimitResult::Allowed { .. })
    }

    /// Counts a request. Returns the reason if the limit is reached.
    pub(crate) fn try_acquire(self: &Arc<Self>, max: u32) -> Result<Option<ListenerPermit>, &'static str> {
        if max == 0 {
            return Ok(None);
        }
        // Counted first, then checked: if two requests compete for the last slot, only one may get it.
        let before = self.requests.fetch_add(1, Relaxed);
        let permit = ListenerPermit(Arc::clone(self));
        if before < max { Ok(Some(permit)) } else { Err("max_requests") }
    }
}

impl Drop for ListenerPermit {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Relaxed);
    }
}
