//! Metrics of rate limits, fault injection, mirroring, the concurrency limit and overload protection.

use std::sync::Arc;

use super::{HotCounter, HotGauge, Registry, family::families};
use outrigger_types::{Priority, text_enum};

families! {
    RATE_LIMIT_DECISIONS: Counter = "outrigger_rate_limit_decisions_total",
        "Rate limit decisions. overflow: rejected by the one counter that all new keys share once max_keys is reached; \
         would_deny: over the limit, but allowed because of shadow mode.";
    RATE_LIMIT_KEYS: Gauge = "outrigger_rate_limit_keys", "Keys that a rate limit tracks.";
    FAULTS: Counter = "outrigger_faults_injected_total",
        "Requests that were delayed or aborted by fault injection.";
    MIRRORED: Counter = "outrigger_mirrored_requests_total", "Mirrored requests, by outcome.";
    CONCURRENCY_LIMIT: Gauge = "outrigger_concurrency_limit",
        "Adaptive concurrency limit: requests that the application can handle at once, learned from its \
         latency.";
    CONCURRENCY_IN_FLIGHT: Gauge = "outrigger_concurrency_in_flight",
        "Requests in flight to the application.";
    CONCURRENCY_BEYOND: Counter = "outrigger_concurrency_rejections_total",
        "Requests over the adaptive concurrency limit. would_reject: allowed because the limit is not \
         enforced.";
    OVERLOAD_PRESSURE: Gauge = "outrigger_overload_pressure",
        "Used share of a resource of the process; 1 is the limit.";
    OVERLOAD_ACTIVE: Gauge = "outrigger_overload_active", "1 while this overload action is active.";
    OVERLOAD_SHEDS: Counter = "outrigger_overload_sheds_total", "Requests rejected because of overload.";
}

text_enum! {
    /// Result of a rate limit check.
    pub enum LimitDecision {
        /// Allowed.
        Allow = "allow",
        /// Rejected.
        Deny = "deny",
        /// Rejected by the shared bucket for keys that do not fit into the table.
        Overflow = "overflow",
        /// Over the limit, but allowed because of shadow mode.
        WouldDeny = "would_deny",
    }
}

/// Metrics of one rate limit.
#[derive(Debug)]
pub struct RateLimitMetrics {
    decisions: [Arc<HotCounter>; LimitDecision::ALL.len()],
    keys: metrics::Gauge,
}

impl RateLimitMetrics {
    /// Returns the shared handle of the rate limit `limit`.
    pub fn resolve(registry: &Registry, limit: &str) -> Arc<Self> {
        let limit = ("limit", limit);
        let decision = |decision: LimitDecision| {
            registry.hot_counter(&RATE_LIMIT_DECISIONS, &[limit, ("decision", decision.as_str())])
        };
        let decisions = LimitDecision::ALL.map(decision);
        Arc::new(Self { decisions, keys: registry.gauge(&RATE_LIMIT_KEYS, &[limit]) })
    }

    /// Counts a request.
    pub fn record_decision(&self, decision: LimitDecision) {
        self.decisions[decision as usize].add(1);
    }

    /// Sets the number of tracked keys.
    pub fn set_keys(&self, keys: usize) {
        self.keys.set(keys as f64);
    }
}

/// Injected faults of one route.
#[derive(Debug)]
pub struct FaultMetrics {
    delays: Arc<HotCounter>,
    aborts: metrics::Counter,
}

impl FaultMetrics {
    /// Returns the shared handle of the route `route`.
    pub fn resolve(registry: &Registry, route: &str) -> Arc<Self> {
        let labels = |kind| [("route", route), ("kind", kind)];
        let delays = registry.hot_counter(&FAULTS, &labels("delay"));
        Arc::new(Self { delays, aborts: registry.counter(&FAULTS, &labels("abort")) })
    }

    /// Counts a delayed request.
    pub fn record_delay(&self) {
        self.delays.add(1);
    }

    /// The requests whose delay has begun, since the start of the process.
    pub fn delays(&self) -> u64 {
        self.delays.value()
    }

    /// Counts an aborted request.
    pub fn record_abort(&self) {
        self.aborts.increment(1);
    }
}

text_enum! {
    /// Result of a mirrored request.
    pub enum MirrorOutcome {
        /// The service responded, with any status.
        Answered = "answered",
        /// Failed or timed out.
        Failed = "failed",
        /// Not sent: too many mirrored requests in flight.
        Overflow = "overflow",
        /// Not sent: the body is too large to be buffered, or incomplete.
        Body = "body",
    }
}

/// Mirrored requests to one service.
#[derive(Debug)]
pub struct MirrorMetrics([metrics::Counter; MirrorOutcome::ALL.len()]);

impl MirrorMetrics {
    /// Returns the shared handle of the service `service`.
    pub fn resolve(registry: &Registry, service: &str) -> Arc<Self> {
        let outcomes = MirrorOutcome::ALL.map(MirrorOutcome::as_str);
        Arc::new(Self(registry.counters(&MIRRORED, &[("service", service)], "outcome", outcomes)))
    }

    /// Counts a mirrored request.
    pub fn record_outcome(&self, outcome: MirrorOutcome) {
        self.0[outcome as usize].increment(1);
    }
}

/// Metrics of the adaptive concurrency limit.
#[derive(Debug)]
pub struct ConcurrencyMetrics {
    limit: metrics::Gauge,
    in_flight: Arc<HotGauge>,
    /// Counters by priority, then by whether the request was rejected.
    over_limit: [[metrics::Counter; 2]; Priority::ALL.len()],
}

impl ConcurrencyMetrics {
    /// Returns the shared handle.
    pub fn resolve(registry: &Registry) -> Arc<Self> {
        let over_limit = |priority: Priority| {
            let outcomes = ["would_reject", "rejected"];
            registry.counters(&CONCURRENCY_BEYOND, &[("priority", priority.as_str())], "outcome", outcomes)
        };
        Arc::new(Self {
            limit: registry.gauge(&CONCURRENCY_LIMIT, &[]),
            in_flight: registry.hot_gauge(&CONCURRENCY_IN_FLIGHT, &[]),
            over_limit: Priority::ALL.map(over_limit),
        })
    }

    /// Sets the limit.
    pub fn set_limit(&self, limit: u32) {
        self.limit.set(f64::from(limit));
    }

    /// Returns the gauge of requests in flight.
    pub fn in_flight(&self) -> &Arc<HotGauge> {
        &self.in_flight
    }

    /// Counts a request over the limit.
    pub fn record_over_limit(&self, priority: Priority, rejected: bool) {
        self.over_limit[priority as usize][usize::from(rejected)].increment(1);
    }
}

/// Metrics of the overload protection. Indices are those of `policy::overload`, which telemetry cannot import.
#[derive(Clone, Debug)]
pub struct OverloadMetrics {
    pressure: [metrics::Gauge; 3],
    active: [metrics::Gauge; 4],
    sheds: [metrics::Counter; 4],
}

const RESOURCES: [&str; 3] = ["memory", "descriptors", "loop_lag"];
const ACTIONS: [&str; 4] = ["stop_keep_alive", "shed_low_priority", "refuse_requests", "stop_accepting"];

impl OverloadMetrics {
    /// Returns the shared handle.
    pub fn resolve(registry: &Registry) -> Self {
        Self {
            pressure: RESOURCES.map(|resource| registry.gauge(&OVERLOAD_PRESSURE, &[("resource", resource)])),
            active: ACTIONS.map(|action| registry.gauge(&OVERLOAD_ACTIVE, &[("action", action)])),
            sheds: registry.counters(&OVERLOAD_SHEDS, &[], "action", ACTIONS),
        }
    }

    /// Sets the usage of a resource.
    pub fn set_pressure(&self, resource: usize, used: f64) {
        self.pressure[resource].set(used);
    }

    /// Sets whether an action is active.
    pub fn set_active(&self, action: usize, active: bool) {
        self.active[action].set(f64::from(u8::from(active)));
    }

    /// Counts a request that an action rejected.
    pub fn record_shed(&self, action: usize) {
        self.sheds[action].increment(1);
    }
}
