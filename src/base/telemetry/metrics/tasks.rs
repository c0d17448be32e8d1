//! Counts the tasks of the runtimes of this process, at each scrape.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::runtime::{Handle, RuntimeMetrics};

use super::{
    exposition::{header, sample},
    family,
};

static RUNTIMES: Mutex<Vec<Weak<RuntimeMetrics>>> = Mutex::new(Vec::new());

/// Includes a runtime in `outrigger_runtime_tasks` until it is dropped.
#[must_use]
pub struct CountedTasks {
    _runtime: Arc<RuntimeMetrics>,
}

impl CountedTasks {
    /// Starts to count the tasks of `runtime`.
    pub fn of(runtime: &Handle) -> Self {
        let runtime = Arc::new(runtime.metrics());
        RUNTIMES.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::downgrade(&runtime));
        Self { _runtime: runtime }
    }
}

pub(super) fn render(out: &mut String) {
    let runtimes = RUNTIMES.lock().unwrap_or_else(PoisonError::into_inner);
    let tasks: usize =
        runtimes.iter().filter_map(Weak::upgrade).map(|runtime| runtime.num_alive_tasks()).sum();
    header(out, &family::TASKS);
    sample(out, family::TASKS.name, [], tasks);
}
