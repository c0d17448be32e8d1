//! Counts the requests and TCP connections that wait at this sidecar for a slot or a first instance of a service. Decides
//! nothing about them.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{Cluster, ClusterLive};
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
#[derive(Debug)]
pub(super) struct QueueLive {
    /// `None` if the registry is gone.
    metrics: Option<QueueMetrics>,
    waiting: AtomicU32,
    ended: AtomicU32,
    wait_micros: AtomicU64,
    served: AtomicU32,
    work_micros: AtomicU64,
}

impl Cluster {
    /// Counts a request or TCP connection as waiting for this service, from `now` until the guard is dropped. Only the sidecar
    /// that has the request may call it, so that the gauges of all sidecars can be added.
    #[must_use]
    pub fn begin_wait(&self, now: Mono) -> Waiting {
        self.live.begin_wait(|| self.metrics.resolve_queue(&self.params.name), now)
    }
}

impl ClusterLive {
    /// The waits for this service; `None` if there has never been one.
    pub fn queue(&self) -> Option<QueueReading> {
        self.queue.get().map(|queue| QueueReading {
            waiting: queue.waiting.load(Relaxed),
            ended: queue.ended.load(Relaxed),
            wait_micros: queue.wait_micros.load(Relaxed),
            served: queue.served.load(Relaxed),
            work_micros: queue.work_micros.load(Relaxed),
        })
    }

    /// Records that a request which had to wait was then served in `work`.
    pub fn count_work_after_wait(&self, work: Duration) {
        if let Some(queue) = self.queue.get() {
            queue.served.fetch_add(1, Relaxed);
            queue.work_micros.fetch_add(work.as_micros() as u64, Relaxed);
        }
    }

    fn begin_wait(&self, metrics: impl FnOnce() -> Option<QueueMetrics>, now: Mono) -> Waiting {
        let queue = self.queue.get_or_init(|| {
            Arc::new(QueueLive {
                metrics: metrics(),
                waiting: AtomicU32::new(0),
                ended: AtomicU32::new(0),
                wait_micros: AtomicU64::new(0),
                served: AtomicU32::new(0),
                work_micros: AtomicU64::new(0),
            })
        });
        queue.waiting.fetch_add(1, Relaxed);
        if let Some(metrics) = &queue.metrics {
            metrics.record_begin();
        }
        Waiting { queue: Arc::clone(queue), began: now }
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
        let (live, metrics) = (ClusterLive::default(), ClusterMetrics::resolve(&registry, "render"));
        let has = |line: &str| registry.render(Mono::ZERO).contains(line);
        assert!(live.queue().is_none() && !has("outrigger_queue_"), "a service without waits has no series");

        let [first, _second] =
            [(); 2].map(|()| live.begin_wait(|| metrics.resolve_queue("render"), clock::now()));
        assert!(has("outrigger_queue_waiting{service=\"render\"} 2\n"));
        drop(first);
        assert!(has("outrigger_queue_waiting{service=\"render\"} 1\n"));
        assert!(has("outrigger_queue_wait_seconds_count{service=\"render\"} 1\n"));
        assert_eq!(live.queue().map(|queue| (queue.waiting, queue.ended)), Some((1, 1)));
    }
}
