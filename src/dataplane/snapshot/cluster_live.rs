//! Live state of a service, which outlives snapshots: requests and retries in flight, the retry budget, panic mode.

mod application;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::waiting::{QueueLive, QueueReading};
use outrigger_policy::{
    latency::Latencies,
    load::JobTimes,
    queue::Asking,
    retry::RetryBudget,
    usual::{Pace, RequestKind, UsualRequests},
};
use outrigger_telemetry::metrics::TcpMetrics;
use outrigger_types::Mono;

/// State of a service that outlives snapshots.
#[derive(Debug, Default)]
pub struct ClusterLive {
    /// Priorities in panic mode, one bit each.
    pub(super) panic: AtomicU16,
    pub(super) failing_over: AtomicBool,
    /// Circuits that may still open before the next count of the endpoints.
    pub(super) openable_circuits: AtomicU32,
    /// Requests in flight from this process to the service, including those that wait for a retry.
    pub(super) requests: AtomicU32,
    retries: AtomicU32,
    /// Attempts that were cancelled before a response, and those that were cancelled after its head.
    cancelled: [AtomicU64; 2],
    /// Requests that have ended, by [`RequestResult`]. The counters wrap.
    results: [AtomicU32; 5],
    budget: RetryBudget,
    /// Created at the first attempt: in a large mesh, a sidecar calls few of the services.
    answers: OnceLock<Box<Answers>>,
    /// Created at the first wait.
    pub(super) queue: OnceLock<Arc<QueueLive>>,
    /// Set for the local application.
    instance: OnceLock<Box<application::InstanceLive>>,
    /// When the service was first configured or discovered.
    known_since: Mono,
    /// When this state was created.
    built_at: Mono,
    /// Metrics of connections to its virtual address. Resolved at the first one, because most services get none.
    pub tcp_metrics: OnceLock<Arc<TcpMetrics>>,
}

/// How a service has answered lately.
#[derive(Debug, Default)]
struct Answers {
    latencies: Latencies,
    usual: UsualRequests,
    jobs: JobTimes,
    asking: Asking,
    /// The second of the last request that could have tested an endpoint without a risk for its client, plus one.
    last_testable: AtomicU64,
}

impl ClusterLive {
    /// Creates the state of a service that is first seen at `now`.
    pub fn new(now: Mono) -> Self {
        Self::known_from(now, now)
    }

    /// Creates the state of a service that has been configured since `known_since`, and is first needed at `now`.
    pub fn known_from(known_since: Mono, now: Mono) -> Self {
        Self { known_since, built_at: now, ..Self::default() }
    }

    /// When its counters began.
    pub fn built_at(&self) -> Mono {
        self.built_at
    }

    /// When the service was first configured or discovered.
    pub fn known_since(&self) -> Mono {
        self.known_since
    }

    /// Whether any priority is in panic mode: too few of its endpoints are healthy, so all of them are used.
    pub fn in_panic(&self) -> bool {
        self.panic.load(Relaxed) != 0
    }

    /// Whether `priority` is in panic mode.
    pub fn in_panic_at(&self, priority: u8) -> bool {
        self.panic.load(Relaxed) & (1 << priority) != 0
    }

    /// Takes one of the circuits that may still open; false if none is left.
    pub(super) fn may_open_circuit(&self) -> bool {
        self.openable_circuits.try_update(Relaxed, Relaxed, |left| left.checked_sub(1)).is_ok()
    }

    /// Attempts that were cancelled when their response was overdue; a counter.
    pub fn cancelled(&self) -> u64 {
        self.cancelled[0].load(Relaxed)
    }

    /// Attempts that were cancelled after the head of their response, so that they have no outcome; a counter.
    pub fn cancelled_after_head(&self) -> u64 {
        self.cancelled[1].load(Relaxed)
    }

    pub(super) fn record_cancelled(&self, has_head: bool) {
        self.cancelled[usize::from(has_head)].fetch_add(1, Relaxed);
    }

    /// Requests that ended with `result`; a counter that wraps.
    pub fn results(&self, result: RequestResult) -> u32 {
        self.results[result as usize].load(Relaxed)
    }

    /// Counts a request that has ended.
    pub fn count(&self, result: RequestResult) {
        self.results[result as usize].fetch_add(1, Relaxed);
    }

    /// The waits for a slot or a first instance; `None` if there has never been one.
    pub fn queue(&self) -> Option<QueueReading> {
        self.queue.get().map(|queue| queue.read())
    }

    /// Records that a request which had to wait was then served in `work`.
    pub fn count_work_after_wait(&self, work: Duration) {
        if let Some(queue) = self.queue.get() {
            queue.count_work(work);
        }
    }

    /// Retries in flight.
    pub fn retries(&self) -> u32 {
        self.retries.load(Relaxed)
    }

    /// Counts a retry as in flight until the guard is dropped.
    #[must_use]
    pub fn begin_retry(self: &Arc<Self>) -> ActiveRetry {
        self.retries.fetch_add(1, Relaxed);
        ActiveRetry(Arc::clone(self))
    }

    /// The retry budget.
    pub fn budget(&self) -> &RetryBudget {
        &self.budget
    }

    /// A percentile of the recent latencies of its endpoints; `None` while there are too few.
    pub fn latency(&self, percent: u8, now: Mono) -> Option<Duration> {
        self.answers.get()?.latencies.percentile(percent, now)
    }

    /// Records the latency of a response.
    pub fn observe_latency(&self, latency: Duration, now: Mono) {
        self.answers().latencies.observe(latency, now);
    }

    /// Whether the service usually answers such a request promptly.
    pub fn is_usual(&self, kind: RequestKind) -> bool {
        self.answers().usual.contains(kind)
    }

    pub(super) fn observe_answer(&self, kind: RequestKind, pace: Pace) {
        self.answers().usual.observe(kind, pace);
    }

    /// How long such a request takes from its start to the end of its response; `None` before the first has ended.
    #[inline]
    pub fn job_time(&self, kind: RequestKind) -> Option<Duration> {
        self.answers.get()?.jobs.usual(kind)
    }

    #[inline]
    pub(super) fn observe_job(&self, kind: RequestKind, took: Duration) {
        self.answers().jobs.observe(kind, took);
    }

    /// When requests ask its instances for their load.
    #[inline]
    pub fn asking(&self) -> &Asking {
        &self.answers().asking
    }

    /// Records a request that could test an endpoint without a risk for its client.
    pub fn note_testable_request(&self, now: Mono) {
        let (last, second) = (&self.answers().last_testable, now.since(Mono::ZERO).as_secs() + 1);
        if last.load(Relaxed) != second {
            last.store(second, Relaxed);
        }
    }

    /// Whether there was such a request in the last ten seconds, so that other requests need not test endpoints.
    pub fn has_testable_requests(&self, now: Mono) -> bool {
        let last = self.answers().last_testable.load(Relaxed);
        last != 0 && now.since(Mono::ZERO).as_secs() < last + 10
    }

    fn answers(&self) -> &Answers {
        self.answers.get_or_init(Box::default)
    }

    /// Records that an attempt begins.
    pub(super) fn mark_used(&self) {
        self.answers();
    }

    /// Whether there has been any attempt at one of its endpoints.
    pub fn was_used(&self) -> bool {
        self.answers.get().is_some()
    }
}

/// What became of a request, after all its attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestResult {
    /// The service responded, or the fault is the client's.
    Served,
    /// A 5xx, or no whole response.
    Failed,
    /// Access control of the service rejected it.
    Denied,
    /// A rate limit of the service rejected it.
    Limited,
    /// The client left before a response began.
    Cancelled,
}

/// A request in flight to a service. Dropping it ends the request.
#[derive(Debug)]
pub struct ActiveRequest(pub(super) Arc<ClusterLive>);

impl ActiveRequest {
    /// The state of its service.
    pub fn service(&self) -> &ClusterLive {
        &self.0
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(1, Relaxed);
    }
}

/// A retry in flight. Dropping it ends the retry.
#[derive(Debug)]
pub struct ActiveRetry(Arc<ClusterLive>);

impl Drop for ActiveRetry {
    fn drop(&mut self) {
        self.0.retries.fetch_sub(1, Relaxed);
    }
}
