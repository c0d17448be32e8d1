//! The snapshot, and the cell that holds the current one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use http::HeaderName;

use super::{AdaptiveLimiter, Cluster, Passthrough, RateLimiter, SelectionId, StatusRange};
use crate::{
    identity::jwt::Verifier,
    policy::{
        authz::Policy,
        balance::HashOn,
        fault::FaultParams,
        idempotency::IdempotencyParams,
        retry::RetryParams,
        route::{DirectResponse, HeaderEdits, PathPattern, Redirect, Rewrite, RouteTable, Target},
    },
    telemetry::{
        metrics::{ExtAuthzMetrics, FaultMetrics, HttpMetrics, MirrorMetrics},
        trace::TraceParams,
    },
    types::{Direction, Live},
};

/// The cell through which snapshots reach the data plane.
pub type SnapshotCell = Arc<Live<MeshSnapshot>>;

/// Everything that a request needs to read, consistent in itself. Immutable once published.
#[derive(Debug)]
pub struct MeshSnapshot {
    /// Counts published snapshots from 1.
    pub generation: u64,
    /// Route table of the outbound listener.
    pub table: Arc<RouteTable>,
    /// Routes, by the index that `table` returns.
    pub routes: Vec<Arc<Route>>,
    /// Services, sorted by name.
    pub clusters: Vec<Arc<Cluster>>,
    /// The application behind the inbound listener.
    pub inbound: InboundApp,
    /// Metrics per listener of requests without a route and of requests rejected before routing.
    pub unrouted: Unrouted,
    /// Passthrough of redirected connections that match no service; `None` if no connections are redirected.
    pub passthrough: Option<Passthrough>,
    /// Tracing of requests.
    pub tracing: TraceParams,
}

/// Metrics of requests without a route, by listener.
#[derive(Debug)]
pub struct Unrouted {
    /// Inbound listener.
    pub inbound: Arc<HttpMetrics>,
    /// Outbound listener.
    pub outbound: Arc<HttpMetrics>,
}

impl Unrouted {
    /// Metrics of one listener.
    pub fn for_direction(&self, side: Direction) -> &Arc<HttpMetrics> {
        match side {
            Direction::Inbound => &self.inbound,
            Direction::Outbound => &self.outbound,
        }
    }
}

/// The local application, with one route that matches everything.
#[derive(Debug)]
pub struct InboundApp {
    /// Always [`RouteAction::Forward`] to the application.
    pub route: Arc<Route>,
    /// The application as a service with one endpoint.
    pub cluster: Arc<Cluster>,
    /// Verifies JWTs of end users; `None` disables that.
    pub jwt: Option<Arc<Verifier>>,
    /// External authorization of requests; `None` disables it.
    pub ext_authz: Option<ExtAuthz>,
    /// Adaptive concurrency limit of the application; `None` disables it.
    pub concurrency: Option<Arc<AdaptiveLimiter>>,
    /// Authorization rules for its clients.
    pub authz: Policy,
}

impl InboundApp {
    /// Whether raw connections may reach the application. False if every request must carry something, such as a token,
    /// because that cannot be checked in a byte stream.
    #[must_use]
    pub fn allows_raw_tcp(&self) -> bool {
        self.ext_authz.is_none() && !self.jwt.as_ref().is_some_and(|verifier| verifier.is_required())
    }
}

impl MeshSnapshot {
    /// All services, including the local application.
    pub fn all_clusters(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.clusters.iter().chain(std::iter::once(&self.inbound.cluster))
    }
}

/// One route, with everything resolved that its requests need.
#[derive(Debug)]
pub struct Route {
    /// Unique; a metric label.
    pub name: Arc<str>,
    /// The matched path prefix, for prefix rewrites.
    pub path: PathPattern,
    /// What happens to the requests.
    pub action: RouteAction,
    /// Timeout of the whole request, including retries.
    pub timeout: Option<Duration>,
    /// Retry policy.
    pub retry: RetryParams,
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
    /// Rewrites of path and host.
    pub rewrite: Rewrite,
}

/// A service as the target of a route.
#[derive(Debug)]
pub struct Destination {
    /// The service.
    pub cluster: Arc<Cluster>,
    /// The subset of its endpoints.
    pub selection: SelectionId,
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
    pub mirror: Option<Mirror>,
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
    /// Share of the requests that are mirrored, 0 to 100.
    pub percent: u8,
    /// Counters.
    pub metrics: Arc<MirrorMetrics>,
}

/// External authorization of inbound requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtAuthzParams {
    /// Name of the authorization service: a configured service that speaks HTTP.
    pub service: Arc<str>,
    /// Prefix for the path of a request; empty, or starts with a slash and does not end with one.
    pub path: Box<str>,
    /// Timeout for the whole authorization response.
    pub timeout: Duration,
    /// Statuses that allow the request.
    pub expected: Vec<StatusRange>,
    /// Whether requests are allowed if the service does not respond.
    pub fail_open: bool,
    /// Request headers that are sent to the service.
    pub request_headers: Vec<HeaderName>,
    /// Headers of an allowing response that are passed to the application and replace those of the client.
    pub upstream_headers: Vec<HeaderName>,
    /// Headers of a denying response that are passed to the client.
    pub client_headers: Vec<HeaderName>,
}

/// External authorization with its service and metrics resolved.
#[derive(Debug)]
pub struct ExtAuthz {
    /// Configuration.
    pub params: ExtAuthzParams,
    /// The authorization service.
    pub cluster: Arc<Cluster>,
    /// Counters.
    pub metrics: ExtAuthzMetrics,
}
