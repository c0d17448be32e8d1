//! Metrics per request. Handles are resolved once per route. Counting a request takes no lock and does not allocate,
//! except for the first request with a new combination of method, status and flag.

mod watched;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, OnceLock, PoisonError, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use ::http::Method;
use rustc_hash::FxHashMap;

pub use self::watched::{VersionRequests, WatchedRequests};
use super::{
    CallerLabel, Exemplar, HotCounter, HotGauge, HotHistogram, Registry, RouteLabels,
    failures::{FAILURES, GrpcCalls, LazyCounters},
    family,
    labels::OVERFLOW,
};
use crate::trace::TraceId;
use outrigger_types::{Direction, Flag, GrpcStatus, Hop, Live, text_enum};

/// Maximum combinations of method, status and flag per route and caller. Real routes have a dozen; the limit protects
/// against services that return arbitrary statuses.
const MAX_COMBINATIONS_PER_CALLER: usize = 256;
/// Maximum combinations per route for all callers together.
const MAX_COMBINATIONS_PER_ROUTE: usize = 8192;
/// Key of the combinations above the limit of a caller.
const OVERFLOW_KEY: u32 = u32::MAX;

/// Metrics of one route of one listener.
#[derive(Debug)]
pub struct HttpMetrics {
    registry: Weak<Registry>,
    labels: RouteLabels,
    /// Counters by [`combination`]. The map is replaced when a new combination is added, under the lock `insert_lock`.
    requests: Live<FxHashMap<u64, Arc<HotCounter>>>,
    insert_lock: Mutex<()>,
    overflow_requests: OnceLock<Arc<HotCounter>>,
    duration: Arc<HotHistogram>,
    time_to_first_byte: Arc<HotHistogram>,
    overhead: Arc<HotHistogram>,
    in_flight: Arc<HotGauge>,
    request_bytes: Arc<HotCounter>,
    response_bytes: Arc<HotCounter>,
    /// By [`RetryReason`].
    retries: LazyCounters<&'static str>,
    /// Failed requests by hop and reason.
    failures: LazyCounters<(Hop, &'static str)>,
    /// Created at the first call.
    grpc: OnceLock<Box<GrpcCalls>>,
    /// Whether a canary or a rollout watches the requests now.
    is_watched: AtomicBool,
    /// Created when they are first watched.
    watched: OnceLock<Box<WatchedRequests>>,
}

/// Result of a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestOutcome<'a> {
    /// The caller.
    pub source: &'a CallerLabel,
    /// Method as received.
    pub method: &'a Method,
    /// Status sent to the client; 0 if the client disconnected before.
    pub status: u16,
    /// Why the proxy replied by itself or aborted the request.
    pub flag: Flag,
    /// Time from the first request byte to the last response byte.
    pub duration: Duration,
    /// Time from the first request byte to the first response byte; `None` without a response.
    pub time_to_first_byte: Option<Duration>,
    /// Time spent in the proxy, without the wait for the upstream; `None` if unknown.
    pub overhead: Option<Duration>,
    /// Forwarded bytes of the request body.
    pub request_bytes: u64,
    /// Forwarded bytes of the response body.
    pub response_bytes: u64,
    /// The trace of the request if it is recorded, and the time.
    pub trace: Option<(TraceId, SystemTime)>,
    /// Whether canaries and rollouts count it: not if it was rejected for a cause that all versions share.
    pub is_judged: bool,
}

/// Results of requests, without those of routes that were removed long ago.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Requests with a response.
    pub requests: u64,
    /// Responses with 5xx, and gRPC server errors.
    pub errors: u64,
    /// Responses with 4xx.
    pub rejected: u64,
    /// Requests that were denied, were over a rate limit or had no route. Not counted for watched requests.
    pub blocked: u64,
    /// Sum of the latencies in `latency_buckets`. Not counted for watched requests.
    pub waited: Duration,
    /// Requests that went to another version, because no endpoint was available. They are not among `requests`.
    pub diverted: u64,
    /// Number of responses per histogram bucket, by its upper bound in nanoseconds. The bound of each is the lower
    /// bound of the next one that has responses, so some are empty.
    pub latency_buckets: BTreeMap<u64, u64>,
}

text_enum! {
    /// Reason for a retry.
    pub enum RetryReason {
        /// Connecting failed.
        Connect = "connect",
        /// The connection broke before a response.
        Reset = "reset",
        /// The attempt timed out.
        Timeout = "timeout",
        /// The route retries this status.
        Status = "status",
        /// The endpoint signalled that it did not process the request.
        Refused = "refused",
    }
}

impl HttpMetrics {
    /// Returns the shared handle for these labels. It survives reloads. If the registry is full, the series are
    /// combined under `__overflow__`.
    pub fn resolve(registry: &Arc<Registry>, direction: Direction, service: &str, route: &str) -> Arc<Self> {
        let labels = RouteLabels { direction, service: Arc::from(service), route: Arc::from(route) };
        {
            let mut state = registry.lock();
            state.retention.routes.insert(labels.clone(), None);
            if let Some(known) = state.http.get(&labels) {
                return Arc::clone(known);
            }
        }
        let created = Arc::new(Self::new(registry, labels.clone()));
        let mut state = registry.lock();
        if state.is_watching {
            created.watch(&mut Totals::default());
        }
        Arc::clone(state.http.entry(labels).or_insert(created))
    }

    fn new(registry: &Arc<Registry>, labels: RouteLabels) -> Self {
        let direction = ("direction", labels.direction.as_str());
        let service = ("service", &*labels.service);
        let per_route = [direction, service, ("route", &*labels.route)];
        let per_service = [direction, service];
        Self {
            registry: Arc::downgrade(registry),
            requests: Live::new(Arc::default()),
            insert_lock: Mutex::new(()),
            overflow_requests: OnceLock::new(),
            duration: registry.histogram(&family::REQUEST_DURATION, &per_route),
            time_to_first_byte: registry.histogram(&family::TIME_TO_FIRST_BYTE, &per_route),
            overhead: registry.histogram(&family::OVERHEAD_DURATION, &[direction]),
            in_flight: registry.hot_gauge(&family::IN_FLIGHT, &per_service),
            request_bytes: registry.hot_counter(&family::REQUEST_BYTES, &per_service),
            response_bytes: registry.hot_counter(&family::RESPONSE_BYTES, &per_service),
            retries: LazyCounters::new(),
            failures: LazyCounters::new(),
            grpc: OnceLock::new(),
            is_watched: AtomicBool::new(false),
            watched: OnceLock::new(),
            labels,
        }
    }

    /// Counts a finished request.
    pub fn observe(&self, outcome: &RequestOutcome<'_>) {
        self.count(outcome);
        if let Some(watched) = self.watched() {
            watched.observe(outcome);
        }
        self.duration.observe(outcome.duration);
        if let Some((trace, at)) = outcome.trace {
            self.duration.set_exemplar(Exemplar { trace, duration: outcome.duration, at });
        }
        if let Some(elapsed) = outcome.time_to_first_byte {
            self.time_to_first_byte.observe(elapsed);
        }
        if let Some(elapsed) = outcome.overhead {
            self.overhead.observe(elapsed);
        }
        if outcome.request_bytes != 0 {
            self.request_bytes.add(outcome.request_bytes);
        }
        if outcome.response_bytes != 0 {
            self.response_bytes.add(outcome.response_bytes);
        }
    }

    /// Counts a rejected or failed request by hop and reason, which is one of a fixed set of words.
    pub fn record_failure(&self, hop: Hop, reason: &'static str) {
        self.failures.count((hop, reason), &self.registry, |registry| {
            let labels = [
                ("direction", self.labels.direction.as_str()),
                ("service", &*self.labels.service),
                ("hop", hop.as_str()),
                ("reason", reason),
            ];
            registry.counter(&FAILURES, &labels)
        });
    }

    /// Counts a finished gRPC call, with its status if there was one.
    pub fn record_grpc_call(&self, status: Option<GrpcStatus>) {
        self.grpc.get_or_init(Box::default).count(&self.registry, &self.labels, status);
        if let Some(watched) = self.watched().filter(|_| status.is_some_and(GrpcStatus::is_server_fault)) {
            watched.record_server_fault();
        }
    }

    /// The counters of a canary or a rollout, while one watches these requests.
    pub fn watched(&self) -> Option<&WatchedRequests> {
        if self.is_watched.load(Relaxed) { self.watched.get().map(Box::as_ref) } else { None }
    }

    /// Adds the results of the watched requests to `totals`. From now on all requests are watched.
    pub(super) fn watch(&self, totals: &mut Totals) {
        self.watched.get_or_init(Box::default).add_to(totals);
        self.is_watched.store(true, Relaxed);
    }

    /// Stops watching.
    pub(super) fn unwatch(&self) {
        self.is_watched.store(false, Relaxed);
    }

    pub(super) const fn labels(&self) -> &RouteLabels {
        &self.labels
    }

    /// Adds the results of all requests to `totals`.
    pub(super) fn add_to(&self, totals: &mut Totals) {
        for (combination, counter) in self.requests.load().iter() {
            let count = counter.value();
            match combination & u64::from(u16::MAX) {
                0 => continue,
                400..=499 => totals.rejected += count,
                500..=599 => totals.errors += count,
                _ => {}
            }
            totals.requests += count;
            let has_flag = |flag: Flag| (combination >> 16) as u8 == flag as u8;
            if [Flag::Denied, Flag::RateLimited, Flag::NoRoute].into_iter().any(has_flag) {
                totals.blocked += count;
            }
        }
        totals.errors += self.grpc.get().map_or(0, |calls| calls.server_faults());
        let (latencies, mut previous) = (self.time_to_first_byte.snapshot(), 0);
        totals.waited += Duration::from_secs_f64(latencies.sum_seconds);
        for (bound, cumulative) in latencies.cumulative {
            *totals.latency_buckets.entry(bound.unwrap_or(u64::MAX)).or_default() += cumulative - previous;
            previous = cumulative;
        }
    }

    /// Counts the request as in flight until the guard is dropped. The guard dereferences to the metrics, so one
    /// reference serves for both.
    #[must_use]
    #[inline]
    pub fn begin_request(self: &Arc<Self>) -> InFlight {
        self.in_flight.increment();
        InFlight(Arc::clone(self))
    }

    /// Counts a retry.
    pub fn record_retry(&self, reason: RetryReason) {
        self.retries.count(reason.as_str(), &self.registry, |registry| {
            let RouteLabels { service, route, .. } = &self.labels;
            let labels = [("service", &**service), ("route", &**route), ("reason", reason.as_str())];
            registry.counter(&family::RETRIES, &labels)
        });
    }

    fn count(&self, outcome: &RequestOutcome<'_>) {
        let combination = combination(outcome);
        let known = self.requests.peek();
        match known.get(&combination) {
            Some(counter) => counter.add(1),
            None => self.count_unknown(&known, combination, outcome),
        }
    }

    #[cold]
    fn count_unknown(
        &self,
        known: &FxHashMap<u64, Arc<HotCounter>>,
        combination: u64,
        outcome: &RequestOutcome<'_>,
    ) {
        match known.get(&(combination | u64::from(OVERFLOW_KEY))) {
            Some(others) => others.add(1),
            None if known.len() >= MAX_COMBINATIONS_PER_ROUTE => self.overflow_requests().add(1),
            None => self.add_combination(combination, outcome).add(1),
        }
    }

    fn add_combination(&self, combination: u64, outcome: &RequestOutcome<'_>) -> Arc<HotCounter> {
        let _guard = self.insert_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let known = self.requests.load();
        if let Some(counter) = known.get(&combination) {
            return Arc::clone(counter);
        }
        let source = outcome.source.name();
        let is_same_caller = |other: &u64| other >> 32 == combination >> 32;
        let is_full =
            known.keys().filter(|other| is_same_caller(other)).count() >= MAX_COMBINATIONS_PER_CALLER;
        let (combination, counter) = if is_full {
            (
                combination | u64::from(OVERFLOW_KEY),
                self.request_counter(source, OVERFLOW, OVERFLOW, OVERFLOW),
            )
        } else {
            let status = match counted_status(outcome.status) {
                OTHER_STATUS => "other".to_owned(),
                status => status.to_string(),
            };
            let (method, flag) = (method_label(outcome.method), outcome.flag.as_str());
            (combination, self.request_counter(source, method, &status, flag))
        };
        let mut updated = FxHashMap::clone(&known);
        updated.insert(combination, Arc::clone(&counter));
        self.requests.swap(Arc::new(updated));
        counter
    }

    #[cold]
    fn overflow_requests(&self) -> &HotCounter {
        self.overflow_requests.get_or_init(|| self.request_counter(OVERFLOW, OVERFLOW, OVERFLOW, OVERFLOW))
    }

    fn request_counter(&self, source: &str, method: &str, status: &str, flag: &str) -> Arc<HotCounter> {
        let labels = [
            ("direction", self.labels.direction.as_str()),
            ("source", source),
            ("service", &*self.labels.service),
            ("route", &*self.labels.route),
            ("method", method),
            ("status", status),
            ("flag", flag),
        ];
        Registry::weak_hot_counter(&self.registry, &family::REQUESTS, &labels)
    }
}

/// A request in flight; ends when it is dropped.
#[derive(Debug)]
pub struct InFlight(Arc<HttpMetrics>);

impl std::ops::Deref for InFlight {
    type Target = HttpMetrics;

    fn deref(&self) -> &HttpMetrics {
        &self.0
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.in_flight.decrement();
    }
}

/// Number for a status outside of 100 to 599, and `other` as the value of the label `status`.
const OTHER_STATUS: u16 = u16::MAX;

/// The status by which a request is counted. 0 means that no response was sent, as in Envoy and Istio.
const fn counted_status(status: u16) -> u16 {
    match status {
        0 | 100..=599 => status,
        _ => OTHER_STATUS,
    }
}

/// Packs caller, method, status and flag into one number; equal if and only if all four labels are.
fn combination(outcome: &RequestOutcome<'_>) -> u64 {
    let low_bits = u32::from(counted_status(outcome.status))
        | u32::from(outcome.flag as u8) << 16
        | u32::from(method_number(outcome.method)) << 24;
    u64::from(low_bits) | u64::from(outcome.source.number()) << 32
}

/// Methods that have a label value of their own; clients may send any other.
const METHODS: [&str; 11] =
    ["_OTHER", "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH", "QUERY"];

fn method_number(method: &Method) -> u8 {
    // Matching the text compiles to comparisons of lengths and words; comparing `Method` is not faster.
    match method.as_str() {
        "GET" => 1,
        "HEAD" => 2,
        "POST" => 3,
        "PUT" => 4,
        "DELETE" => 5,
        "CONNECT" => 6,
        "OPTIONS" => 7,
        "TRACE" => 8,
        "PATCH" => 9,
        "QUERY" => 10,
        _ => 0,
    }
}

fn method_label(method: &Method) -> &'static str {
    METHODS[usize::from(method_number(method))]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_is_counted_under_its_own_name() {
        for name in METHODS.iter().skip(1) {
            assert_eq!(method_label(&Method::from_bytes(name.as_bytes()).unwrap()), *name);
        }
        for other in ["get", "PROPFIND", "X"] {
            assert_eq!(method_label(&Method::from_bytes(other.as_bytes()).unwrap()), "_OTHER");
        }
    }
}
