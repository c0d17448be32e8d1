//! The live state that only the local application has: its slots, and its latest failures.

use std::sync::{
    Arc, Mutex, MutexGuard, OnceLock, PoisonError,
    atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
};

use super::ClusterLive;
use crate::slots::Slots;
use outrigger_policy::queue::Fitness;
use outrigger_telemetry::metrics::SlotMetrics;
use outrigger_types::Mono;

/// The part of a [`ClusterLive`] that only the local application has.
#[derive(Debug, Default)]
pub(super) struct InstanceLive {
    /// Created with the first limit.
    slots: OnceLock<Arc<Slots>>,
    max_connections: AtomicU32,
    /// Whether `fitness` has any failure, so that other requests need no lock.
    has_failed: AtomicBool,
    fitness: Mutex<Fitness>,
}

impl InstanceLive {
    fn fitness(&self) -> MutexGuard<'_, Fitness> {
        self.fitness.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClusterLive {
    /// Makes this the state of the local application, with `limit` slots. `seed` is random.
    pub fn set_limit(&self, limit: Option<u32>, metrics: impl FnOnce() -> Arc<SlotMetrics>, seed: u64) {
        let slots = &self.instance.get_or_init(Box::default).slots;
        if limit.is_some() || slots.get().is_some() {
            slots.get_or_init(|| Arc::new(Slots::new(metrics(), seed))).set_limit(limit);
        }
    }

    /// Sets the limit of connections to the local application. Call it before [`Self::set_limit`], which may start requests.
    pub fn set_max_connections(&self, max: u32) {
        self.instance.get_or_init(Box::default).max_connections.store(max, Relaxed);
    }

    /// That limit, if this is the local application. A request that has waited for a slot may have an older one in its snapshot.
    pub fn max_connections(&self) -> Option<u32> {
        self.instance.get().map(|instance| instance.max_connections.load(Relaxed))
    }

    /// Whether this is the state of the local application.
    pub fn is_application(&self) -> bool {
        self.instance.get().is_some()
    }

    /// The slots, if this is the local application and it has a limit.
    #[inline]
    pub fn slots(&self) -> Option<&Arc<Slots>> {
        self.instance.get()?.slots.get().filter(|slots| slots.is_limited())
    }

    /// The application has failed a request of the calling `service`.
    pub fn note_failure(&self, service: u64, now: Mono) {
        if let Some(instance) = self.instance.get() {
            instance.fitness().note_failure(service, now);
            instance.has_failed.store(true, Relaxed);
        }
    }

    /// The application has served a request, or may have been replaced.
    #[inline]
    pub fn forget_failures(&self) {
        if let Some(instance) = self.failing() {
            instance.has_failed.store(false, Relaxed);
            *instance.fitness() = Fitness::default();
        }
    }

    /// See [`Fitness::declines`].
    #[inline]
    pub(crate) fn declines(&self, service: impl FnOnce() -> u64, now: Mono) -> bool {
        self.failing().is_some_and(|instance| instance.fitness().declines(service(), now))
    }

    /// See [`Fitness::expects_failure`].
    pub(crate) fn expects_failure(&self, service: u64, now: Mono) -> bool {
        self.failing().is_some_and(|instance| instance.fitness().expects_failure(service, now))
    }

    #[inline]
    fn failing(&self) -> Option<&InstanceLive> {
        self.instance.get().map(|instance| &**instance).filter(|instance| instance.has_failed.load(Relaxed))
    }
}
