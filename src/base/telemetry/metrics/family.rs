//! The table of metric families: name, kind, help text, buckets.

/// Kind of a family, as in its `# TYPE` line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Only increases.
    Counter,
    /// Increases and decreases.
    Gauge,
    /// Has buckets with these upper bounds in nanoseconds, ascending; `+Inf` is implied.
    Histogram(&'static [u64]),
}

/// One metric family.
#[derive(Debug)]
pub(super) struct Family {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) help: &'static str,
}

/// Declares metric families, and `FAMILIES`, the list of them:
///
/// ```ignore
/// families! {
///     LOOKUPS: Counter = "outrigger_dns_lookups_total", "DNS lookups of service names, by result.";
///     DURATION: Histogram(REQUEST) = "outrigger_http_request_duration_seconds", "Time from the first byte.";
/// }
/// ```
macro_rules! families {
    ($($family:ident: $kind:ident $(($bounds:expr))? = $name:literal, $help:literal;)+) => {
        $(pub(super) static $family: $crate::metrics::family::Family =
            $crate::metrics::family::Family {
                name: $name,
                kind: $crate::metrics::family::Kind::$kind $(($bounds))?,
                help: $help,
            };)+

        /// All families of this file.
        pub(super) static FAMILIES: &[&$crate::metrics::family::Family] = &[$(&$family),+];
    };
}

pub(super) use families;

/// Converts the bounds of buckets from microseconds.
pub(super) const fn micros<const N: usize>(mut bounds: [u64; N]) -> [u64; N] {
    let mut at = 0;
    while at < N {
        bounds[at] *= 1_000;
        at += 1;
    }
    bounds
}

/// Half a millisecond to ten seconds. Calls within a mesh take a few milliseconds, so larger first buckets would hide
/// all differences.
pub(super) const REQUEST: &[u64] = &micros([
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
    5_000_000, 10_000_000,
]);
const OVERHEAD: &[u64] = &micros([20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000]);
pub(super) const CONNECT: &[u64] = &micros([
    500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000, 1_000_000, 2_500_000,
]);
const PUBLISH: &[u64] = &micros([100, 500, 1_000, 5_000, 10_000, 50_000, 100_000, 500_000, 1_000_000]);

families! {
    REQUESTS: Counter = "outrigger_http_requests_total",
        "Requests, counted when their response has ended. source: the verified calling service, or unknown.";
    REQUEST_DURATION: Histogram(REQUEST) = "outrigger_http_request_duration_seconds",
        "Time from the first byte of the request to the last byte of the response.";
    TIME_TO_FIRST_BYTE: Histogram(REQUEST) = "outrigger_http_time_to_first_byte_seconds",
        "Time from the first byte of the request to the first byte of the response.";
    OVERHEAD_DURATION: Histogram(OVERHEAD) = "outrigger_proxy_overhead_seconds",
        "Time that a request spent in the proxy, without the wait for the upstream.";
    IN_FLIGHT: Gauge = "outrigger_http_requests_in_flight", "Requests in flight.";
    REQUEST_BYTES: Counter = "outrigger_http_request_body_bytes_total", "Bytes of forwarded request bodies.";
    RESPONSE_BYTES: Counter = "outrigger_http_response_body_bytes_total",
        "Bytes of forwarded response bodies.";
    RETRIES: Counter = "outrigger_retries_total", "Retries, by reason.";

    ENDPOINTS: Gauge = "outrigger_endpoints", "Endpoints of a service, by state.";
    SERVICE_INFO: Gauge = "outrigger_service_info",
        "Always 1; the instances of the called service record their side of its requests under the name in instances_of.";
    ENDPOINT_EJECTIONS: Counter = "outrigger_endpoint_ejections_total",
        "Ejections by the outlier detection, by reason.";
    CIRCUIT_TRANSITIONS: Counter = "outrigger_circuit_breaker_transitions_total",
        "State changes of the endpoints' circuit breakers.";
    PANIC_MODE: Gauge = "outrigger_panic_mode",
        "1 while panic mode is active: too few endpoints of the service are healthy, so all of them are \
         used.";
    FAILOVER: Gauge = "outrigger_failover_ratio",
        "Share of the service's traffic, 0 to 1, that goes to fallback endpoints: those with a higher priority number \
         than the preferred ones.";
    RETRY_BUDGET: Gauge = "outrigger_retry_budget_remaining_ratio",
        "Unused share of the service's retry budget, 0 to 1.";
    UPSTREAM_CONNECTIONS: Gauge = "outrigger_upstream_connections", "Open connections to endpoints.";
    UPSTREAM_CONNECTS: Counter = "outrigger_upstream_connects_total",
        "Connection attempts to endpoints, by result.";
    UPSTREAM_CONNECT_DURATION: Histogram(CONNECT) = "outrigger_upstream_connect_duration_seconds",
        "Time to connect to an endpoint, successful attempts only.";
    UPSTREAM_PENDING: Gauge = "outrigger_upstream_pending_requests",
        "Requests waiting for a connection to an endpoint.";
    RETRIES_DENIED: Counter = "outrigger_retries_denied_total",
        "Failed attempts that the route permits to retry, but that were not retried, by reason.";
    HEDGES: Counter = "outrigger_hedges_total",
        "Hedged requests (second attempts for slow ones), by outcome.";
    UPSTREAM_LIMIT_REJECTIONS: Counter = "outrigger_upstream_limit_rejections_total",
        "Requests rejected because a limit of the service was reached.";
    HEALTH_CHECKS: Counter = "outrigger_health_checks_total", "Active health checks, by result.";

    DOWNSTREAM_CONNECTIONS: Gauge = "outrigger_downstream_connections", "Open client connections.";
    DOWNSTREAM_CONNECTIONS_TOTAL: Counter = "outrigger_downstream_connections_total",
        "Client connections, counted when their protocol is known or they are rejected.";
    TCP_BYTES: Counter = "outrigger_tcp_bytes_total",
        "Bytes of TCP connections, received from clients or sent to them.";
    TCP_CONNECTIONS: Gauge = "outrigger_tcp_connections", "Open TCP connections of clients.";
    TCP_CONNECTIONS_TOTAL: Counter = "outrigger_tcp_connections_total",
        "TCP connections of clients, counted when they end.";
    HTTP_REJECTED: Counter = "outrigger_http_rejected_total",
        "Requests rejected before routing because they were malformed, ambiguous or too large.";

    PASSTHROUGH_CONNECTIONS: Gauge = "outrigger_passthrough_connections",
        "Open redirected connections that are forwarded as bytes.";
    PASSTHROUGH_CONNECTIONS_TOTAL: Counter = "outrigger_passthrough_connections_total",
        "Redirected connections that are not HTTP, by result.";
    PASSTHROUGH_BYTES: Counter = "outrigger_passthrough_bytes_total",
        "Bytes of redirected connections that are not HTTP.";

    RELOAD_SUCCESSFUL: Gauge = "outrigger_config_last_reload_successful",
        "1 if the last attempt to load the configuration succeeded, else 0.";
    RELOAD_TIMESTAMP: Gauge = "outrigger_config_last_reload_success_timestamp_seconds",
        "Unix time at which a configuration was last applied.";
    RELOADS: Counter = "outrigger_config_reloads_total", "Attempts to load the configuration.";
    CONFIG_INFO: Gauge = "outrigger_config_info", "Always 1; the hash identifies the active configuration.";
    SNAPSHOT_PUBLISH: Histogram(PUBLISH) = "outrigger_snapshot_publish_duration_seconds",
        "Time from the detection of a change until the threads that handle requests use it.";

    ACCESS_LOG_DROPPED: Counter = "outrigger_access_log_dropped_total",
        "Access log lines that were dropped because the sink was too slow or failed.";
    LOG_DROPPED: Counter = "outrigger_log_dropped_total",
        "Lines of the sidecar's own log that were dropped because standard error was too slow or failed.";
    SERIES_OVERFLOW: Counter = "outrigger_metrics_series_overflow_total",
        "Label sets that were combined under `__overflow__` because the metric had too many.";
    WORKERS: Gauge = "outrigger_runtime_workers", "Threads that handle requests (workers).";
    TASKS: Gauge = "outrigger_runtime_tasks",
        "Asynchronous tasks of the workers and of the mesh. Steady growth under an even load shows a leak.";
    BUILD_INFO: Gauge = "outrigger_build_info", "Always 1; the labels identify the build.";

    PROCESS_CPU: Counter = "process_cpu_seconds_total", "User and system CPU time spent by the process.";
    PROCESS_RESIDENT: Gauge = "process_resident_memory_bytes", "Resident memory of the process.";
    PROCESS_OPEN_FDS: Gauge = "process_open_fds", "Open file descriptors.";
    PROCESS_MAX_FDS: Gauge = "process_max_fds", "Maximum number of open file descriptors.";
    PROCESS_START: Gauge = "process_start_time_seconds", "Unix time at which the process started.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_new_gauge_shares_its_name_with_a_counter_minus_total() {
        let is_known = |name: &str| FAMILIES.iter().any(|family| family.name == name);
        let pairs = FAMILIES.iter().filter(|family| is_known(&format!("{}_total", family.name)));
        let known = [&DOWNSTREAM_CONNECTIONS, &TCP_CONNECTIONS, &PASSTHROUGH_CONNECTIONS];
        assert_eq!(
            pairs.map(|family| family.name).collect::<Vec<_>>(),
            known.map(|family| family.name),
            "OpenMetrics forbids having both `name` and `name_total`"
        );
    }
}
