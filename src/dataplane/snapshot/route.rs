//! A route as the data plane sees it: its action, its services and its traffic features.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use http::HeaderName;

use super::{Cluster, RateLimiter, SelectionId};
use outrigger_policy::{
    balance::HashOn,
    call::CallParams,
    cors::CorsParams,
    fault::FaultParams,
    idempotency::IdempotencyParams,
    percent::Percent,
    route::{DirectResponse, HeaderEdits, PathPattern, Redirect, Rewrite, Target},
};
use outrigger_telemetry::metrics::{FaultMetrics, HttpMetrics, MirrorMetrics};

/// One route, with everything resolved that its requests need.
#[derive(Debug)]
pub struct Route {
    /// Unique; a metric label.
    pub name: Arc<str>,
    /// The matched path prefix, for prefix rewrites.
    pub path: PathPattern,
    /// What happens to the requests.
    pub action: RouteAction,
    /// The longest timeout of its destinations, for the time before one of them is chosen.
    pub timeout: Option<Duration>,
    /// Header changes of requests.
    pub request_headers: HeaderEdits,
    /// Header changes of responses.
    pub response_headers: HeaderEdits,
    /// Rate limits, faults, mirroring, sticky splits.
    pub traffic: Traffic,
    /// Headers that only a JWT or external authorization may set. They are removed from trailers too.
    pub reserved_headers: Arc<[HeaderName]>,
    /// Requests of this route, for the route table of the admin API.
    pub hits: Arc<AtomicU64>,
}

impl Route {
    /// Counts a request.
    pub fn record_hit(&self) {
        self.hits.fetch_add(1, Relaxed);
    }
}

/// Action of a route.
#[derive(Debug)]
pub enum RouteAction {
    /// Forwards the request to one of the targets.
    Forward(Forward),
    /// Replies with a redirect.
    Redirect(Redirect, Arc<HttpMetrics>),
    /// Replies with a fixed response.
    Direct(DirectResponse, Arc<HttpMetrics>),
}

/// Targets of a route.
#[derive(Debug)]
pub struct Forward {
    /// Names and weights, to choose from.
    pub shares: Vec<Target>,
    /// The services, by the same index.
    pub destinations: Vec<Destination>,
    /// Sum of the weights; above zero.
    pub total_weight: u32,
    /// Whether the other targets with a weight take the requests that one of them cannot.
    pub failover: bool,
    /// Rewrites of path and host.
    pub rewrite: Rewrite,
}

impl Forward {
    /// The destination that the route names, from which canaries have split `chosen` off.
    #[must_use]
    pub fn original(&self, chosen: usize) -> Option<&Destination> {
        let mut current = self.destinations.get(chosen)?;
        while let Some(previous) = current.fallback {
            current = self.destinations.get(..chosen)?.get(previous)?;
        }
        Some(current)
    }
}

/// A service as the target of a route.
#[derive(Debug)]
pub struct Destination {
    /// The service.
    pub cluster: Arc<Cluster>,
    /// The subset of its endpoints.
    pub selection: SelectionId,
    /// Timeout and retries: those of the route, and else those of the service.
    pub calls: CallParams,
    /// Metrics of this route with this service.
    pub metrics: Arc<HttpMetrics>,
    /// Index of the fallback target if no endpoint of this one is available: for a canary, the previous version.
    pub fallback: Option<usize>,
}

/// Traffic tools of one route. The default has none.
#[derive(Debug, Default)]
pub struct Traffic {
    /// Rate limits; all of them must allow a request.
    pub limits: Vec<RateLimiter>,
    /// Injected faults.
    pub fault: Option<Fault>,
    /// Targets of mirrored requests.
    pub mirrors: Box<[Mirror]>,
    /// What pages of other origins may do.
    pub cors: Option<Box<CorsParams>>,
    /// Key of a request that chooses among the services of a split.
    pub sticky: Option<HashOn>,
    /// Largest request body in bytes; zero means no limit.
    pub max_request_bytes: u64,
    /// Handling of requests with an idempotency key.
    pub idempotency: Option<IdempotencyParams>,
}

impl Traffic {
    /// Whether a request may be delayed or rejected before it is sent.
    #[must_use]
    pub fn has_admission_checks(&self) -> bool {
        !self.limits.is_empty() || self.fault.is_some() || self.max_request_bytes > 0
    }
}

/// Injected faults of a route, and their counters.
#[derive(Debug)]
pub struct Fault {
    /// Configuration.
    pub params: FaultParams,
    /// Counters.
    pub metrics: Arc<FaultMetrics>,
}

/// Target of mirrored requests.
#[derive(Debug)]
pub struct Mirror {
    /// The service.
    pub cluster: Arc<Cluster>,
    /// The subset of its endpoints.
    pub selection: SelectionId,
    /// Timeout of a copy: that of the route, or else that of this service.
    pub timeout: Option<Duration>,
    /// Share of the requests that are mirrored.
    pub percent: Percent,
    /// Counters.
    pub metrics: Arc<MirrorMetrics>,
}
