//! Metrics per upstream service: endpoints, connections, limits, health checks.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use super::{
    ConnectionProtocol, HotGauge, HotHistogram, QueueMetrics, Registry,
    family::{self, Family},
};
use outrigger_types::{Circuit, EjectionCause, EndpointState, RetryDenied, text_enum};

/// Metrics of one service.
#[derive(Debug)]
pub struct ClusterMetrics {
    endpoints: [metrics::Gauge; EndpointState::ALL.len()],
    ejections: [metrics::Counter; EjectionCause::ALL.len()],
    circuits: [metrics::Counter; Circuit::ALL.len()],
    panic_mode: metrics::Gauge,
    failover: metrics::Gauge,
    retry_budget: metrics::Gauge,
    connections: [[Arc<HotGauge>; 2]; ConnectionState::ALL.len()],
    connects: [metrics::Counter; ConnectResult::ALL.len()],
    connect_duration: Arc<HotHistogram>,
    pending: Arc<HotGauge>,
    rejections: [metrics::Counter; LimitKind::ALL.len()],
    checks: [metrics::Counter; 2],
    retries_denied: [metrics::Counter; RetryDenied::ALL.len()],
    hedges: [metrics::Counter; HedgeOutcome::ALL.len()],
    registry: Weak<Registry>,
}

text_enum! {
    /// State of a pooled connection.
    pub enum ConnectionState {
        /// Has at least one request in flight.
        Active = "active",
        /// Idle.
        Idle = "idle",
    }
}

text_enum! {
    /// Result of a connection attempt.
    pub enum ConnectResult {
        /// Connected.
        Ok = "ok",
        /// The connection was refused.
        Refused = "refused",
        /// Timed out.
        Timeout = "timeout",
        /// Connected, but the TLS handshake failed.
        Tls = "tls",
        /// Any other error: unreachable, or no file descriptor left.
        Other = "other",
    }
}

text_enum! {
    /// The limit that rejected a request.
    pub enum LimitKind {
        /// Too many requests are waiting for a connection.
        PendingRequests = "pending_requests",
        /// No connection became available in time.
        QueueTimeout = "queue_timeout",
        /// Too many requests are in flight.
        Requests = "max_requests",
        /// Too many retries are in progress; the result of the failed attempt is returned.
        Retries = "max_retries",
    }
}

text_enum! {
    /// Result of hedging: a second attempt for a slow request.
    pub enum HedgeOutcome {
        /// The second attempt's response was used.
        Won = "won",
        /// The first attempt's response was used.
        Lost = "lost",
        /// The second attempt was not made: retry budget exhausted, no other endpoint, or too many retries.
        Denied = "denied",
    }
}

impl ClusterMetrics {
    /// Returns the shared handle of this service. It survives reloads.
    pub fn resolve(registry: &Arc<Registry>, service: &str) -> Arc<Self> {
        let name: Arc<str> = Arc::from(service);
        {
            let mut state = registry.lock();
            state.retention.services.insert(Arc::clone(&name), None);
            if let Some(known) = state.clusters.get(&name) {
                return Arc::clone(known);
            }
        }
        let mut created = Arc::new(Self::new(registry, service));
        let mut state = registry.lock();
        // Each service has a series in each family, so from here on all handles lead to the same overflow series.
        if state.clusters.len() >= registry.max_series {
            created = Arc::clone(state.overflow_cluster.get_or_insert(created));
        }
        Arc::clone(state.clusters.entry(name).or_insert(created))
    }

    /// Notes that instances of `service` belong to the service `instances_of` of the mesh. The series stays when they are gone,
    /// so that an outage can be found under that name.
    pub fn note_instances(registry: &Registry, service: &str, instances_of: &str) {
        registry
            .gauge(&family::SERVICE_INFO, &[("service", service), ("instances_of", instances_of)])
            .set(1.0);
    }

    fn new(registry: &Arc<Registry>, service: &str) -> Self {
        let service = ("service", service);
        // The counter of the service with this value of the label `name`.
        let counter =
            |family: &'static Family, name, value| registry.counter(family, &[service, (name, value)]);
        let connections = |state: ConnectionState| {
            ["http1", "http2"].map(|protocol| {
                let labels = [service, ("state", state.as_str()), ("protocol", protocol)];
                registry.hot_gauge(&family::UPSTREAM_CONNECTIONS, &labels)
            })
        };
        Self {
            endpoints: EndpointState::ALL
                .map(|state| registry.gauge(&family::ENDPOINTS, &[service, ("state", state.as_str())])),
            ejections: EjectionCause::ALL
                .map(|cause| counter(&family::ENDPOINT_EJECTIONS, "reason", cause.as_str())),
            circuits: Circuit::ALL.map(|to| counter(&family::CIRCUIT_TRANSITIONS, "to", to.as_str())),
            panic_mode: registry.gauge(&family::PANIC_MODE, &[service]),
            failover: registry.gauge(&family::FAILOVER, &[service]),
            retry_budget: registry.gauge(&family::RETRY_BUDGET, &[service]),
            connections: ConnectionState::ALL.map(connections),
            connects: ConnectResult::ALL
                .map(|result| counter(&family::UPSTREAM_CONNECTS, "result", result.as_str())),
            connect_duration: registry.histogram(&family::UPSTREAM_CONNECT_DURATION, &[service]),
            pending: registry.hot_gauge(&family::UPSTREAM_PENDING, &[service]),
            rejections: LimitKind::ALL
                .map(|kind| counter(&family::UPSTREAM_LIMIT_REJECTIONS, "limit", kind.as_str())),
            checks: ["success", "failure"].map(|result| counter(&family::HEALTH_CHECKS, "result", result)),
            retries_denied: RetryDenied::ALL
                .map(|reason| counter(&family::RETRIES_DENIED, "reason", reason.as_str())),
            hedges: HedgeOutcome::ALL.map(|outcome| counter(&family::HEDGES, "outcome", outcome.as_str())),
            registry: Arc::downgrade(registry),
        }
    }

    /// Creates the series of the requests that wait for `service`, which most services never need. Takes the name, because
    /// services beyond the limit of series share one handle. Returns `None` if the registry was dropped.
    pub fn resolve_queue(&self, service: &str) -> Option<QueueMetrics> {
        self.registry.upgrade().map(|registry| QueueMetrics::resolve(&registry, service))
    }

    /// Sets the number of endpoints in each state, in the order of [`EndpointState::ALL`]. Too slow for the request
    /// path.
    pub fn set_endpoints(&self, counts: [usize; EndpointState::ALL.len()]) {
        self.endpoints.iter().zip(counts).for_each(|(gauge, count)| gauge.set(count as f64));
    }

    /// Counts an ejection by the outlier detection.
    pub fn record_ejection(&self, cause: EjectionCause) {
        self.ejections[cause as usize].increment(1);
    }

    /// Counts a state change of an endpoint's circuit breaker.
    pub fn record_circuit_change(&self, to: Circuit) {
        self.circuits[to as usize].increment(1);
    }

    /// Sets whether panic mode is active. Too slow for the request path.
    pub fn set_panic_mode(&self, panicking: bool) {
        self.panic_mode.set(f64::from(u8::from(panicking)));
    }

    /// Sets the share of the traffic that goes to priorities after the first, 0 to 1. Too slow for the request path.
    pub fn set_failover(&self, ratio: f64) {
        self.failover.set(ratio);
    }

    /// Sets the unused share of the retry budget, 0 to 1. Too slow for the request path.
    pub fn set_retry_budget(&self, ratio: f64) {
        self.retry_budget.set(ratio);
    }

    /// Returns the gauge of open connections in this state.
    pub fn connections(&self, state: ConnectionState, protocol: ConnectionProtocol) -> &Arc<HotGauge> {
        let protocol = match protocol {
            ConnectionProtocol::Http1 | ConnectionProtocol::Unknown => 0,
            ConnectionProtocol::Http2 => 1,
        };
        &self.connections[state as usize][protocol]
    }

    /// Counts a connection attempt; `duration` is recorded for successful ones.
    pub fn record_connect(&self, result: ConnectResult, duration: Duration) {
        self.connects[result as usize].increment(1);
        if result == ConnectResult::Ok {
            self.connect_duration.observe(duration);
        }
    }

    /// Returns the gauge of requests that are waiting for a connection.
    pub fn pending(&self) -> &Arc<HotGauge> {
        &self.pending
    }

    /// Counts a request that a limit rejected.
    pub fn record_rejection(&self, kind: LimitKind) {
        self.rejections[kind as usize].increment(1);
    }

    /// Counts an attempt that was not retried although the route permits it.
    pub fn record_retry_denied(&self, reason: RetryDenied) {
        self.retries_denied[reason as usize].increment(1);
    }

    /// Counts a hedged request.
    pub fn record_hedge(&self, outcome: HedgeOutcome) {
        self.hedges[outcome as usize].increment(1);
    }

    /// Counts an active health check.
    pub fn record_health_check(&self, succeeded: bool) {
        self.checks[usize::from(!succeeded)].increment(1);
    }
}
