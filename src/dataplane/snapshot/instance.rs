//! What a sidecar knows about its own application, and tells callers: its load, its slots, and whether it can serve (ADR 0085).

use std::sync::{
    Arc, Mutex, MutexGuard, OnceLock, PoisonError,
    atomic::{AtomicBool, Ordering::Relaxed},
};
use std::time::Duration;

use super::{ClusterLive, InboundApp, Slots};
use outrigger_policy::{
    load::Length,
    queue::{Fitness, Load},
    usual::RequestKind,
};
use outrigger_telemetry::metrics::SlotMetrics;
use outrigger_types::Mono;

/// The part of a [`ClusterLive`] that only the local application has.
#[derive(Debug, Default)]
pub(super) struct InstanceLive {
    /// Created with the first limit.
    slots: OnceLock<Arc<Slots>>,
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

    #[inline]
    fn failing(&self) -> Option<&InstanceLive> {
        self.instance.get().map(|instance| &**instance).filter(|instance| instance.has_failed.load(Relaxed))
    }
}

impl InboundApp {
    /// Whether a request of the calling `service` should go to another instance. If not, it must be served.
    #[inline]
    pub fn declines(&self, service: impl FnOnce() -> u64, now: Mono) -> bool {
        !self.is_healthy()
            || self.cluster.live.failing().is_some_and(|one| one.fitness().declines(service(), now))
    }

    /// Whether requests of the calling `service` should rather wait for another instance.
    pub fn is_unfit(&self, service: u64, now: Mono) -> bool {
        !self.is_healthy()
            || self.refuses_connections()
            || self.cluster.live.failing().is_some_and(|one| one.fitness().expects_failure(service, now))
    }

    /// How long a request of this `kind` may have to wait for others in the application; zero if it is idle.
    #[inline]
    pub fn busy_for(&self, kind: impl FnOnce() -> RequestKind, now: Mono) -> Duration {
        let Some(endpoint) = self.cluster.endpoints.first().filter(|one| one.live.in_flight() > 0) else {
            return Duration::ZERO;
        };
        endpoint.live.open_requests().busy_for(self.cluster.live.job_time(kind()), now)
    }

    /// What a request of this `kind` would meet.
    pub fn load(&self, kind: RequestKind) -> Load {
        let (job, slots) = (self.cluster.live.job_time(kind), self.cluster.live.slots());
        let length = if kind == RequestKind::CONNECTION { Length::Long } else { Length::of(job) };
        Load {
            open: self.cluster.endpoints.first().map_or(0, |one| one.live.open_requests().load(length)),
            job: job.unwrap_or_default(),
            is_limited: slots.is_some(),
            is_full: slots.is_some_and(|slots| slots.is_full()),
        }
    }

    #[inline]
    fn is_healthy(&self) -> bool {
        self.cluster.endpoints.first().is_none_or(|endpoint| endpoint.live.is_healthy())
    }
}
