//! Counts the requests and TCP connections that wait at this sidecar for a slot or a first instance of a service. Decides
//! nothing about them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use outrigger_rt::clock;
use outrigger_telemetry::metrics::QueueMetrics;
use outrigger_types::Mono;

/// A request or TCP connection that waits. Dropping it ends the wait.
#[derive(Debug)]
pub struct Waiting {
    queue: Arc<QueueLive>,
    began: Mono,
}

/// The waits for one service since its state was created. All sums wrap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueReading {
    /// Those that last.
    pub waiting: u32,
    /// Those that have ended.
    pub ended: u32,
    /// The time of the ended ones, in microseconds.
    pub wait_micros: u64,
    /// Requests that were served after a wait.
    pub served: u32,
    /// The time that these took without their waits, in microseconds.
    pub work_micros: u64,
}

/// The counters behind a [`QueueReading`].
#[derive(Debug, Default)]
pub(super) struct QueueLive {
    /// `None` if the registry is gone.
    metrics: Option<QueueMetrics>,
    waiting: AtomicU32,
    ended: AtomicU32,
    wait_micros: AtomicU64,
    served: AtomicU32,
    work_micros: AtomicU64,
}

impl QueueLive {
    pub(super) fn new(metrics: Option<QueueMetrics>) -> Arc<Self> {
        Arc::new(Self { metrics, ..Self::default() })
    }

    pub(super) fn read(&self) -> QueueReading {
        QueueReading {
            waiting: self.waiting.load(Relaxed),
            ended: self.ended.load(Relaxed),
            wait_micros: self.wait_micros.load(Relaxed),
            served: self.served.load(Relaxed),
            work_micros: self.work_micros.load(Relaxed),
        }
    }

    pub(super) fn count_work(&self, work: Duration) {
        self.served.fetch_add(1, Relaxed);
        self.work_micros.fetch_add(work.as_micros() as u64, Relaxed);
    }

    pub(super) fn begin_wait(self: &Arc<Self>, now: Mono) -> Waiting {
        self.waiting.fetch_add(1, Relaxed);
        if let Some(metrics) = &self.metrics {
            metrics.record_begin();
        }
        Waiting { queue: Arc::clone(self), began: now }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let (queue, duration) = (&self.queue, clock::now().since(self.began));
        queue.ended.fetch_add(1, Relaxed);
        queue.wait_micros.fetch_add(duration.as_micros() as u64, Relaxed);
        queue.waiting.fetch_sub(1, Relaxed);
        if let Some(metrics) = &queue.metrics {
            metrics.record_end(duration);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_telemetry::metrics::{ClusterMetrics, Registry};

    #[test]
    fn a_wait_is_in_the_gauge_while_it_lasts_and_then_in_the_histogram() {
        let registry = Registry::new(100, 1);
        let metrics = ClusterMetrics::resolve(&registry, "render");
        let has = |line: &str| registry.render(Mono::ZERO).contains(line);
        assert!(!has("outrigger_queue_"), "a service without waits has no series");

        let queue = QueueLive::new(metrics.resolve_queue("render"));
        let [first, _second] = [(); 2].map(|()| queue.begin_wait(clock::now()));
        assert!(has("outrigger_queue_waiting{service=\"render\"} 2\n"));
        drop(first);
        assert!(has("outrigger_queue_waiting{service=\"render\"} 1\n"));
        assert!(has("outrigger_queue_wait_seconds_count{service=\"render\"} 1\n"));
        assert_eq!((queue.read().waiting, queue.read().ended), (1, 1));
    }
}
