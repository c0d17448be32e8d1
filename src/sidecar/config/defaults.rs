//! Default values. config/reference.yaml shows the same values; a test compares them.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::RangeInclusive,
    time::Duration,
};

use crate::ReloadParams;
use outrigger_policy::{
    balance::BalanceParams,
    breaker::{BreakerParams, ErrorRate, SlowCalls},
    classify::CountedErrors,
    concurrency::{ConcurrencyMode, ConcurrencyParams},
    fault::FaultParams,
    idempotency::{IdempotencyParams, KeyScope, OtherCredentials, WhenUnknown, WithoutStore},
    locality::ZoneParams,
    outlier::{ConsecutiveParams, FailurePercentageParams, OutlierParams, SuccessRateParams},
    overload::OverloadParams,
    percent::Percent,
    retry::{Backoff, BudgetParams, HedgeParams, NonIdempotent, RetryOn, RetryParams},
};
use outrigger_rt::ShutdownParams;
use outrigger_snapshot::{
    HealthCheckKind, HealthCheckParams, Limits, SubsetFallback, UpstreamTlsParams,
    listeners::{MtlsMode, MtlsParams},
};

/// `service.name` of a plain proxy, in logs and metrics.
pub(super) const PROXY_NAME: &str = "outrigger";
pub(super) const INBOUND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 15006);
pub(super) const OUTBOUND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 15001);
pub(super) const ADMIN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 15000);
pub(super) const METRICS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 15020);

/// Recommended by the manual of HAProxy: the kernel retransmits a lost first packet after 1 s and again after 2 s more.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Less than the keep-alive timeout of common servers (60 s), so that this side closes first and requests never race
/// with a close.
pub(super) const UPSTREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A handshake takes about a millisecond of work; the rest is for slow networks and for the wait for other handshakes.
/// A thousand unfinished handshakes use half a megabyte of memory.
pub(super) const MTLS: MtlsParams = MtlsParams {
    mode: MtlsMode::Disabled,
    handshake_timeout: Duration::from_secs(5),
    max_handshakes: 1024,
    probes: Vec::new(),
    open_ports: Vec::new(),
};
/// Short enough to limit the use of a stolen certificate, long enough to survive an outage of the CA over night.
pub(super) const LEAF_TTL: Duration = Duration::from_secs(24 * 3600);
/// Covers a machine that is only needed once a quarter.
pub(super) const RENEW_AFTER_EXPIRY: Duration = Duration::from_secs(90 * 24 * 3600);
pub(super) const IDENTITY_DIR: &str = "/var/lib/outrigger/identity";
pub(super) const AUTHORITY_DIR: &str = "/var/lib/outrigger/ca";
pub(super) const AUTHORITY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 15012);
/// Port of serf and Consul.
pub(super) const MESH_BIND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 7946);
pub(super) const MESH_CLUSTER: &str = "default";
pub(super) const MESH_WEIGHT: u16 = 1;
pub(super) const STORE_BIND: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 7947);
pub(super) const STORE_EXPECT: usize = 3;
/// A voter starts an election after three to four of these intervals, about a second. Neither a busy machine nor an
/// intercontinental network delays a message that long.
pub(super) const STORE_ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
pub(super) const ETCD_TIMEOUT: Duration = Duration::from_secs(3);
/// Much longer than servers of one mesh need, and short compared with the timeout of clients.
pub(super) const KEYSPACE_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const STORE_SHORTEST_HEARTBEAT: Duration = Duration::from_millis(10);
/// That of the job in the production guide.
pub(super) const STORE_BACKUP_INTERVAL: Duration = Duration::from_hours(24);
/// After a shorter time, a restarting server would already have been replaced.
pub(super) const STORE_DEAD_AFTER: RangeInclusive<Duration> =
    Duration::from_secs(2)..=Duration::from_secs(60 * 60);
pub(super) const STORE_STABLE_AFTER: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(60 * 60);
/// RFC 7519 §4.1.4: "usually no more than a few minutes".
pub(super) const JWT_LEEWAY: Duration = Duration::from_secs(60);
/// Twice the maximum header size of common web servers.
pub(super) const JWT_MAX_TOKEN: usize = 16 * 1024;
/// Default of Envoy.
pub(super) const EXT_AUTHZ_TIMEOUT: Duration = Duration::from_millis(200);
/// Default of Envoy for remote key sets.
pub(super) const JWKS_REFRESH: Duration = Duration::from_secs(300);

/// More than most hosts can handle; file descriptors run out earlier and are monitored (`overload`).
pub(super) const MAX_LISTENER_CONNECTIONS: u32 = 100_000;
pub(super) const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than load balancers keep idle connections; those of Google have the longest timeout (600 s). If the sidecar
/// closed first, it would race with their requests.
pub(super) const DOWNSTREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(620);
pub(super) const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Reports, long polls and quiet WebSockets may take long. The kernel detects a lost peer much sooner.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Timeout for TCP connections in Envoy and in the documentation of HAProxy.
pub(super) const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Redirected connections may stay open as long as without a sidecar: database pools can be idle over night. The kernel
/// detects a lost peer within a minute.
pub(super) const REDIRECTED_SILENCE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Longer than common clients keep idle connections; Java has the longest timeout (1200 s).
pub(super) const REDIRECTED_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// For redirected connections only. Same value as in Istio, for protocols in which the server sends first.
pub(super) const DETECT_TIMEOUT: Duration = Duration::from_millis(100);
pub(super) const MAX_HEADER_BYTES: u32 = 60 * 1024;
pub(super) const MAX_HEADERS: u32 = 100;
/// A gRPC client has one connection, and its calls beyond this limit wait without an error.
pub(super) const MAX_CONCURRENT_STREAMS: u32 = 4096;

/// Limits for open and waiting requests. They are high enough for applications with many concurrent requests, such as
/// long polls.
pub(super) const LIMITS: Limits = Limits {
    max_requests: 100_000,
    // The retry budget limits the rate of retries; this value limits concurrent retries.
    max_retries: 1024,
    max_connections: 50_000,
    max_pending_requests: 100_000,
    queue_timeout: Duration::from_secs(30),
    max_requests_per_connection: None,
    max_connection_age: None,
};
/// Percentage of Finagle, with a minimum for services with little traffic.
pub(super) const RETRY_BUDGET: BudgetParams = BudgetParams { percent: 20, min_per_second: 3 };
/// Used if `hedge` is set.
pub(super) const HEDGE: HedgeParams = HedgeParams { percentile: 95, min_delay: Duration::from_millis(10) };
/// Limit of linkerd2-proxy.
const MAX_RETRY_BODY: u32 = 64 * 1024;
/// Needs a few megabytes at most.
pub(super) const MAX_RATE_LIMIT_KEYS: u32 = 100_000;
/// Recommended by Envoy for edge proxies: reduce memory at 95 %, reject requests at 98 %.
pub(super) const OVERLOAD: OverloadParams = OverloadParams {
    enabled: true,
    max_memory: None,
    // Up to this limit, slow responses are better than none.
    max_lag: Duration::from_secs(5),
    thresholds: [95, 95, 98, 99],
};
/// The limit is learned and reported, but not enforced by default.
pub(super) const CONCURRENCY: ConcurrencyParams =
    ConcurrencyParams { limit: None, mode: ConcurrencyMode::Observe, min: 20, max: 1000 };
/// Responses to requests that must not run twice are usually small. A client that times out sends the request again.
pub(super) const IDEMPOTENCY: IdempotencyParams = IdempotencyParams {
    ttl: Duration::from_secs(3600),
    wait: Duration::from_secs(30),
    max_response: 64 * 1024,
    required: false,
    unknown: WhenUnknown::Refuse,
    without_store: WithoutStore::Refuse,
    scope: KeyScope::User,
    credentials: Vec::new(),
    other_credentials: OtherCredentials::RefuseRepetition,
};
pub(super) const FAULT: FaultParams =
    FaultParams { delay: None, abort: None, percent: Percent::ALL, headers: false };
/// Consecutive failures as in linkerd2-proxy; 50 % of at least 20 requests as in Hystrix.
pub(super) const CIRCUIT_BREAKER: BreakerParams = BreakerParams {
    errors: CountedErrors::Gateway,
    consecutive_errors: 7,
    error_rate: Some(ErrorRate { percent: ERROR_PERCENT }),
    slow_calls: None,
    window: Duration::from_secs(10),
    min_requests: 20,
    // With a jitter of up to 50 %, an endpoint is probed at least once per second, so that it returns quickly.
    open_time: Duration::from_millis(500),
    max_open_time: Duration::from_millis(500),
    half_open_requests: 1,
    probe_timeout: Duration::from_secs(1),
};
pub(super) const ERROR_PERCENT: u32 = 50;
/// The duration has no default and must be set.
pub(super) const SLOW_CALLS: SlowCalls = SlowCalls { duration: Duration::ZERO, percent: 80 };
/// Values of Envoy, except for the maximum percentage (ADR 0037) and for consecutive failures, which the circuit
/// breaker counts.
pub(super) const OUTLIER_DETECTION: OutlierParams = OutlierParams {
    errors: CountedErrors::Gateway,
    consecutive: ConsecutiveParams { any_5xx: 0, gateway_failure: 0, local_origin_failure: 0 },
    interval: Duration::from_secs(10),
    base_ejection_time: Duration::from_secs(30),
    max_ejection_time: Duration::from_secs(300),
    max_ejection_time_jitter: Duration::ZERO,
    max_ejection_percent: 30,
    success_rate: Some(SUCCESS_RATE),
    failure_percentage: Some(FAILURE_PERCENTAGE),
};
pub(super) const SUCCESS_RATE: SuccessRateParams =
    SuccessRateParams { minimum_hosts: 5, request_volume: 100, stdev_factor: 1900 };
pub(super) const FAILURE_PERCENTAGE: FailurePercentageParams =
    FailurePercentageParams { threshold: 85, minimum_hosts: 5, request_volume: 50 };
/// Minimum for short TTLs; same rate as in Envoy.
pub(super) const DNS_REFRESH: Duration = Duration::from_secs(5);
/// Minimum for zone-aware routing in Envoy.
pub(super) const ZONES_MIN_ENDPOINTS: u32 = 6;

pub(super) const HEALTH_INTERVAL: Duration = Duration::from_secs(10);
/// The application is local and its health is announced to others, so it is checked more often.
pub(super) const LOCAL_HEALTH_INTERVAL: Duration = Duration::from_secs(5);
/// A check that names no kind opens a connection, as in HAProxy.
pub(super) const HEALTH_CHECK: HealthCheckParams = HealthCheckParams {
    kind: HealthCheckKind::Tcp,
    port: None,
    tls: None,
    interval: HEALTH_INTERVAL,
    timeout: Duration::from_secs(1),
    healthy_threshold: 2,
    unhealthy_threshold: 3,
};
/// With `only_healthy`, callers follow a change of roles within 3 s, and one lost check closes no connection.
pub(super) const STRICT_HEALTH_CHECK: HealthCheckParams = HealthCheckParams {
    kind: HealthCheckKind::Tcp,
    port: None,
    tls: None,
    interval: Duration::from_secs(1),
    timeout: Duration::from_millis(900),
    healthy_threshold: 1,
    unhealthy_threshold: 2,
};

pub(super) const LOG_LEVEL: &str = "info";
pub(super) const SLOW: Duration = Duration::from_secs(1);
pub(super) const MAX_SERIES: usize = 2000;
/// Default of the OpenTelemetry SDKs.
pub(super) const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) const RELOAD: ReloadParams = ReloadParams { watch: true, interval: Duration::from_secs(1) };
pub(super) const SHUTDOWN: ShutdownParams =
    ShutdownParams { grace: Duration::from_secs(5), drain_timeout: Duration::from_secs(30) };

/// Settings that routes and services inherit from `defaults`.
#[derive(Clone, Debug)]
pub(super) struct Inherited {
    pub(super) timeout: Option<Duration>,
    pub(super) connect_timeout: Duration,
    pub(super) idle_timeout: Duration,
    pub(super) balance: BalanceParams,
    pub(super) retry: RetryParams,
    pub(super) retry_budget: BudgetParams,
    pub(super) circuit_breaker: Option<BreakerParams>,
    pub(super) outlier_detection: Option<OutlierParams>,
    pub(super) slow_start: Duration,
    pub(super) zones: ZoneParams,
    pub(super) limits: Limits,
    pub(super) panic_threshold_percent: Option<u8>,
    pub(super) subset_fallback: SubsetFallback,
    pub(super) tls: UpstreamTlsParams,
}

impl Inherited {
    /// Returns the built-in values, used if `defaults` is not set.
    pub(super) fn builtin() -> Self {
        Self {
            timeout: None,
            connect_timeout: CONNECT_TIMEOUT,
            idle_timeout: UPSTREAM_IDLE_TIMEOUT,
            balance: BalanceParams::PeakEwma,
            retry: RetryParams {
                attempts: 2,
                retry_on: RetryOn::builtin(),
                per_try_timeout: None,
                backoff: Backoff {
                    min: Duration::ZERO,
                    base: Duration::from_millis(25),
                    max: Duration::from_millis(250),
                },
                max_body: MAX_RETRY_BODY,
                retry_non_idempotent: NonIdempotent::Never,
                hedge: None,
            },
            retry_budget: RETRY_BUDGET,
            circuit_breaker: Some(CIRCUIT_BREAKER),
            outlier_detection: Some(OUTLIER_DETECTION),
            slow_start: Duration::ZERO,
            zones: ZoneParams::None,
            limits: LIMITS,
            panic_threshold_percent: None,
            subset_fallback: SubsetFallback::None,
            tls: UpstreamTlsParams::Disabled,
        }
    }
}

/// Returns the heartbeat interval of a leader: four or five heartbeats fit into the time before an election. It is also
/// the timeout for their responses, which matters on slow links.
pub(super) fn heartbeat(election_timeout: Duration) -> Duration {
    election_timeout * 2 / 3
}
