//! Lets a busy thread ask for fast allocations. Only the binary knows which allocator there is.

use std::sync::OnceLock;

static TUNING: OnceLock<fn(Demand)> = OnceLock::new();

/// What a thread allocates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Demand {
    /// Many small objects.
    Messages,
    /// Also the buffers of requests. Only for a thread that lives as long as the process.
    Requests,
}

/// Sets what [`prepare_for`] does. Only the first call counts.
pub fn set_tuning(tune_this_thread: fn(Demand)) {
    let _ = TUNING.set(tune_this_thread);
}

/// Makes the allocations of this thread faster, for more memory.
pub fn prepare_for(demand: Demand) {
    if let Some(tune_this_thread) = TUNING.get() {
        tune_this_thread(demand);
    }
}
