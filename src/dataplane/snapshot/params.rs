//! Configuration of a service: where its endpoints come from and how they are used.

use std::{sync::Arc, time::Duration};

use http::{HeaderName, HeaderValue};

use outrigger_identity::external::ExternalTlsParams;
use outrigger_policy::{
    affinity::AffinityParams,
    balance::BalanceParams,
    breaker::BreakerParams,
    call::CallParams,
    locality::ZoneParams,
    outlier::{ConsecutiveParams, OutlierParams},
    retry::BudgetParams,
};
use outrigger_types::{EndpointAddress, ProxyVersion, SpiffeId, Tags};

/// One service (Envoy: cluster).
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterParams {
    /// Unique; a metric label, `[a-zA-Z0-9._-]{1,64}`.
    pub name: Arc<str>,
    /// Source of its endpoints.
    pub source: EndpointSource,
    /// The service of the mesh whose instances it has, if that has another name.
    pub instances_of: Option<Arc<str>>,
    /// The tags that an instance must have to be an endpoint; empty for all. It does not apply to [`EndpointSource::Dns`].
    pub subset: Tags,
    /// Protocol of its endpoints.
    pub protocol: Protocol,
    /// TLS of its connections.
    pub tls: UpstreamTlsParams,
    /// PROXY protocol header sent at the start of TCP connections; `None` sends none.
    pub send_proxy: Option<ProxyVersion>,
    /// Whether an endpoint that is listed by its name gets that name as the host of requests.
    pub sends_endpoint_host: bool,
    /// Load balancing policy.
    pub balance: BalanceParams,
    /// Timeout and retries of its requests, unless their route sets them.
    pub calls: CallParams,
    /// Timeout of one connection attempt.
    pub connect_timeout: Duration,
    /// A pooled connection that is idle for this long is closed.
    pub idle_timeout: Duration,
    /// Limits on connections and requests of one sidecar.
    pub limits: Limits,
    /// Retry budget.
    pub retry_budget: BudgetParams,
    /// Active health checks; `None` assumes that every endpoint is healthy.
    pub health_check: Option<HealthCheckParams>,
    /// Whether only endpoints that are known to be healthy are used, and connections to the others are closed.
    pub only_healthy: bool,
    /// Circuit breaker; `None` disables it.
    pub circuit_breaker: Option<BreakerParams>,
    /// Outlier detection, which ejects endpoints that do worse than the others; `None` disables it.
    pub outlier_detection: Option<OutlierParams>,
    /// Slow start of endpoints that are discovered later; zero disables it.
    pub slow_start: Duration,
    /// Panic threshold: with a lower share of healthy endpoints, all are used. Percent, 0 to 100; 0 disables panic
    /// mode. With `None`, all are used only if none passes its health check.
    pub panic_threshold_percent: Option<u8>,
    /// How long a request or connection waits while the service has no instance; with zero it fails at once.
    pub wait_for_instance: Duration,
    /// Division of the traffic among the zones of the endpoints.
    pub zones: ZoneParams,
    /// Fallback for routes whose tags match no endpoint.
    pub subset_fallback: SubsetFallback,
    /// Cookie for session affinity; `None` disables it.
    pub affinity: Option<AffinityParams>,
}

impl ClusterParams {
    /// The name under which its instances are members of the mesh, and which their certificates have.
    pub fn member_service(&self) -> &Arc<str> {
        self.instances_of.as_ref().unwrap_or(&self.name)
    }

    /// Whether an excluded endpoint is tried if no other one is left.
    pub fn has_last_resort(&self) -> bool {
        self.panic_threshold_percent != Some(0)
    }

    /// The share of the reachable endpoints that circuit breakers must leave in use, in percent.
    pub fn kept_by_breakers_percent(&self) -> u8 {
        self.panic_threshold_percent.unwrap_or(50)
    }
}

/// TLS between this sidecar and the endpoints of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum UpstreamTlsParams {
    /// The mTLS of the mesh: the endpoints are sidecars with a certificate for this service.
    Mesh,
    /// The mTLS of the mesh, with endpoints that prove to be this workload, which may be in another trust domain.
    Workload(SpiffeId),
    /// Plaintext.
    #[default]
    Disabled,
    /// TLS to a server outside of the mesh.
    External(ExternalTlsParams),
}

/// What happens to requests for a subset without endpoints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SubsetFallback {
    /// They fail.
    #[default]
    None,
    /// They go to any endpoint of the service.
    Any,
}

/// Source of endpoints.
#[derive(Clone, Debug, PartialEq)]
pub enum EndpointSource {
    /// A fixed list.
    Static(Vec<EndpointParams>),
    /// A DNS name, resolved again when its TTL ends, but not more often than `min_refresh`.
    Dns {
        /// Absolute name; for SRV the full `_service._proto.name`.
        name: Arc<str>,
        /// Port for A/AAAA records; `None` means that SRV records give port and weight.
        port: Option<u16>,
        /// Shortest time between lookups, however short the TTL is.
        min_refresh: Duration,
    },
    /// A list with at least one host name. Names are resolved like that of [`Self::Dns`].
    Named {
        /// The items that are addresses.
        addresses: Vec<EndpointParams>,
        /// The items that are names.
        names: Vec<NamedEndpoint>,
        /// Shortest time between lookups of one name.
        min_refresh: Duration,
    },
    /// Members of the mesh that announce an instance of the service.
    Mesh,
}

impl EndpointSource {
    /// The endpoints whose addresses are in the file.
    pub fn addresses(&self) -> &[EndpointParams] {
        match self {
            Self::Static(addresses) | Self::Named { addresses, .. } => addresses,
            Self::Dns { .. } | Self::Mesh => &[],
        }
    }

    /// The endpoints that the file lists by name.
    pub fn names(&self) -> &[NamedEndpoint] {
        match self {
            Self::Named { names, .. } => names,
            Self::Static(_) | Self::Dns { .. } | Self::Mesh => &[],
        }
    }

    /// Whether the file lists the endpoints, so that each has a name or an address that its certificate can be checked for.
    /// An address from DNS proves nothing: whoever forges the answer chooses it.
    pub fn is_listed(&self) -> bool {
        matches!(self, Self::Static(_) | Self::Named { .. })
    }

    /// The tags of each endpoint that the file lists.
    pub fn listed_tags(&self) -> impl Iterator<Item = &Tags> {
        let of_addresses = self.addresses().iter().map(|endpoint| &endpoint.tags);
        of_addresses.chain(self.names().iter().map(|endpoint| &endpoint.tags))
    }
}

/// An endpoint that is given by its host name. Each of its addresses gets the weight, the priority and the tags.
#[derive(Clone, Debug, PartialEq)]
pub struct NamedEndpoint {
    /// In lower case.
    pub host: Arc<str>,
    /// Above 0.
    pub port: u16,
    /// As in [`EndpointParams`].
    pub weight: u32,
    /// As in [`EndpointParams`].
    pub priority: u8,
    /// Its tags.
    pub tags: Tags,
    /// As in [`EndpointParams`].
    pub check_port: Option<u16>,
}

/// One endpoint, as configured or discovered.
#[derive(Clone, Debug, PartialEq)]
pub struct EndpointParams {
    /// Its address.
    pub address: EndpointAddress,
    /// An address of the same host with the other IP version, for a second connection attempt.
    pub alternate: Option<EndpointAddress>,
    /// 1 to 1000.
    pub weight: u32,
    /// 0 is used first, [`MAX_PRIORITY`](outrigger_policy::locality::MAX_PRIORITY) last.
    pub priority: u8,
    /// Its tags.
    pub tags: Tags,
    /// Name of its member, or its host name with the port, which identifies it for hashing and affinity; `None` if the
    /// address does.
    pub node: Option<Arc<str>>,
    /// The host name by which the file lists it, without a final dot.
    pub host: Option<Arc<str>>,
    /// Replaces [`HealthCheckParams::port`] for it.
    pub check_port: Option<u16>,
}

impl EndpointParams {
    /// Creates an endpoint with default weight and priority, and without tags.
    pub fn new(address: EndpointAddress) -> Self {
        Self {
            address,
            alternate: None,
            weight: 1,
            priority: 0,
            tags: Tags::default(),
            node: None,
            host: None,
            check_port: None,
        }
    }
}

/// Protocol of an endpoint.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// The protocol of the client: HTTP/2 requests are sent as HTTP/2 (h2c), HTTP/1 requests as HTTP/1.1.
    #[default]
    Auto,
    /// HTTP/1.1.
    Http1,
    /// HTTP/2 with prior knowledge.
    Http2,
    /// A raw byte stream, forwarded unchanged.
    Tcp,
}

/// Limits on the connections and requests of one sidecar for one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Requests in flight, including those that wait for a retry.
    pub max_requests: u32,
    /// Retries in flight.
    pub max_retries: u32,
    /// Connections per endpoint, of all workers together.
    pub max_connections: u32,
    /// Requests per endpoint that may wait for a connection.
    pub max_pending_requests: u32,
    /// Longest wait for a connection once `max_connections` is reached.
    pub queue_timeout: Duration,
    /// A connection is closed after this many requests; `None` means no limit.
    pub max_requests_per_connection: Option<u32>,
    /// A connection takes no new request after this age; `None` means no limit.
    pub max_connection_age: Option<Duration>,
}

/// Active health checks of the endpoints of one service.
#[derive(Clone, Debug, PartialEq)]
pub struct HealthCheckParams {
    /// The probe.
    pub kind: HealthCheckKind,
    /// The port that is asked on the machine of the endpoint; `None` asks the endpoint itself.
    pub port: Option<u16>,
    /// The TLS of a check; `None` uses that of the service.
    pub tls: Option<CheckTls>,
    /// Time between checks of one endpoint, with a jitter of ±10 %.
    pub interval: Duration,
    /// Timeout of one check, including the connection.
    pub timeout: Duration,
    /// Consecutive successes that make an unhealthy endpoint healthy.
    pub healthy_threshold: u32,
    /// Consecutive failures that make a healthy endpoint unhealthy.
    pub unhealthy_threshold: u32,
}

/// TLS of a health check that differs from that of its service. Such a check connects directly, never through a sidecar.
#[derive(Clone, Debug, PartialEq)]
pub enum CheckTls {
    /// Plaintext.
    Disabled,
    /// TLS with any certificate.
    Unverified,
    /// Without a `server_name`, the certificate must be for the host name of the endpoint, or else for its address.
    Verified(Box<ExternalTlsParams>),
}

/// Probe of a health check.
#[derive(Clone, Debug, PartialEq)]
pub enum HealthCheckKind {
    /// A GET over the protocol of the service (HTTP/1.1 where that is `auto`).
    Http {
        /// Path and query.
        path: String,
        /// Host header; `None` sends the name of the service.
        host: Option<String>,
        /// Additional headers.
        headers: Vec<(HeaderName, HeaderValue)>,
        /// Statuses that count as success.
        expected: Vec<StatusRange>,
    },
    /// A TCP connection that is accepted.
    Tcp,
    /// `grpc.health.v1.Health/Check` over h2c.
    Grpc {
        /// Name of the gRPC service to check; empty checks the whole server.
        service: String,
    },
}

/// Statuses from `first` to `last`, both included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusRange {
    /// Lowest status.
    pub first: u16,
    /// Highest status.
    pub last: u16,
}

impl StatusRange {
    /// Whether the range contains `status`.
    pub fn contains(&self, status: u16) -> bool {
        (self.first..=self.last).contains(&status)
    }
}

/// Configuration that limits the traffic of a failing endpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct FailureProtection {
    /// Its circuit breaker; `None` disables it.
    pub breaker: Option<BreakerParams>,
    /// Thresholds of consecutive failures for outlier detection.
    pub consecutive: ConsecutiveParams,
    /// Length of the slow start. With zero, new endpoints have none, and endpoints that were excluded warm up for a
    /// built-in time.
    pub slow_start: Duration,
}
