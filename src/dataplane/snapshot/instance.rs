//! What a sidecar tells callers about its own application: its load, and whether it can serve (ADR 0085).

use std::time::Duration;

use super::InboundApp;
use outrigger_policy::{load::Length, queue::Load, usual::RequestKind};
use outrigger_types::Mono;

impl InboundApp {
    /// Whether a request of the calling `service` should go to another instance. If not, it must be served.
    #[inline]
    pub fn declines(&self, service: impl FnOnce() -> u64, now: Mono) -> bool {
        !self.is_healthy() || self.cluster.live.declines(service, now)
    }

    /// Whether requests of the calling `service` should rather wait for another instance.
    pub fn is_unfit(&self, service: u64, now: Mono) -> bool {
        !self.is_healthy() || self.refuses_connections() || self.cluster.live.expects_failure(service, now)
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
