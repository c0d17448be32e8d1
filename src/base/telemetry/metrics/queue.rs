//! Metrics of requests that wait for a slot or a first instance, and of the slots of the application.

use std::{sync::Arc, time::Duration};

use super::{
    HotGauge, HotHistogram, Registry,
    family::{families, micros},
};

/// A millisecond to ten minutes: a wait lasts about as long as the jobs before it, and those may be long.
const WAIT: &[u64] = &micros([
    1_000,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    30_000_000,
    120_000_000,
    600_000_000,
]);

families! {
    WAITING: Gauge = "outrigger_queue_waiting",
        "Requests and TCP connections that wait for a slot or for a first instance of the service. Exactly one sidecar \
         counts each.";
    WAIT_DURATION: Histogram(WAIT) = "outrigger_queue_wait_seconds",
        "Time of each wait for a slot or a first instance, however it ended. Requests that did not wait are not counted.";
    SLOTS_TAKEN: Gauge = "outrigger_slots_taken", "Slots of the application that are in use or promised to a caller.";
    SLOTS_LIMIT: Gauge = "outrigger_slots_limit", "Slots of the application: its concurrency.limit.";
}

/// Metrics of the requests that wait at this sidecar for one service.
#[derive(Debug)]
pub struct QueueMetrics {
    waiting: Arc<HotGauge>,
    duration: Arc<HotHistogram>,
}

impl QueueMetrics {
    pub(super) fn resolve(registry: &Registry, service: &str) -> Self {
        let labels = [("service", service)];
        Self {
            waiting: registry.hot_gauge(&WAITING, &labels),
            duration: registry.histogram(&WAIT_DURATION, &labels),
        }
    }

    /// Counts a request as waiting.
    pub fn record_begin(&self) {
        self.waiting.increment();
    }

    /// Counts the end of a wait that has lasted for `duration`.
    pub fn record_end(&self, duration: Duration) {
        self.waiting.decrement();
        self.duration.observe(duration);
    }
}

/// Metrics of the slots of the local application.
#[derive(Debug)]
pub struct SlotMetrics {
    taken: metrics::Gauge,
    limit: metrics::Gauge,
}

impl SlotMetrics {
    /// Returns the shared handle. The series exist from the first call on.
    pub fn resolve(registry: &Arc<Registry>) -> Arc<Self> {
        Arc::new(Self { taken: registry.gauge(&SLOTS_TAKEN, &[]), limit: registry.gauge(&SLOTS_LIMIT, &[]) })
    }

    /// Sets both gauges, with two atomic stores.
    pub fn set(&self, taken: u32, limit: u32) {
        self.taken.set(f64::from(taken));
        self.limit.set(f64::from(limit));
    }
}
