//! Keys of a service without effect. Those of `retry` are in `calls`.

use std::time::Duration;

use rustc_hash::FxHashMap;

use super::{Cancelled, calls, max_endpoints};
use crate::Config;
use outrigger_policy::{
    balance::HashOn,
    call::CallParams,
    locality::ZoneParams,
    outlier::{ConsecutiveParams, OutlierParams, SuccessRateParams},
    panic_threshold::{PriorityLevel, in_panic},
};
use outrigger_snapshot::{
    ClusterParams, EndpointSource, Protocol, UpstreamTlsParams, listeners::TcpListenerParams,
};
use outrigger_types::Tags;

/// A service, and how it is used.
#[derive(Debug)]
pub(super) struct Service<'a> {
    pub(super) params: &'a ClusterParams,
    /// The timeout and the retries of each way in which requests reach it.
    calls: Vec<CallParams>,
    has_tcp_listener: bool,
    has_subset: bool,
}

/// The services of a file, by name.
pub(super) type Services<'a> = FxHashMap<&'a str, Service<'a>>;

pub(super) fn with_their_use(config: &Config) -> Services<'_> {
    let directory = &config.directory;
    // Shared routes and canaries, and calls by name, use services in ways that the file does not show.
    let is_shared = config.store.is_some();
    let has_other_calls = is_shared || directory.by_name.is_some();
    let mut services = Services::default();
    for params in &directory.clusters {
        let is_authorizer = directory.ext_authz.as_ref().is_some_and(|authz| authz.service == params.name);
        let calls = if has_other_calls || is_authorizer { vec![params.calls.clone()] } else { Vec::new() };
        let mut authorizer = directory.ext_authz.iter().filter(|_| is_authorizer);
        let has_subset = is_shared || authorizer.any(|authz| !authz.subset.is_empty());
        services.insert(&params.name, Service { params, calls, has_tcp_listener: false, has_subset });
    }
    for route in &directory.routes {
        for target in route.targets() {
            let Some(service) = services.get_mut(&*target.service) else { continue };
            service.calls.push(route.calls_to(&service.params.calls));
            service.has_subset |= !target.subset.is_empty();
        }
        for mirror in &route.traffic.mirrors {
            let Some(service) = services.get_mut(&*mirror.service) else { continue };
            service.calls.push(service.params.calls.clone());
            service.has_subset |= !mirror.subset.is_empty();
        }
    }
    for (name, subset) in config.listeners.tcp.iter().flat_map(TcpListenerParams::targets) {
        let Some(service) = services.get_mut(&**name) else { continue };
        service.has_tcp_listener = true;
        service.has_subset |= !subset.is_empty();
    }
    services
}

pub(super) fn cancelled(service: &Service<'_>, config: &Config) -> Cancelled {
    let params = service.params;
    let mut keys = Cancelled::default();
    if params.protocol == Protocol::Tcp || (service.has_tcp_listener && service.calls.is_empty()) {
        byte_stream(params, &mut keys);
    } else {
        requests(service, &mut keys);
    }
    circuit_breaker(params, &mut keys);
    if let Some(outliers) = &params.outlier_detection {
        outlier_detection(outliers, params, &mut keys);
    }
    health_check(params, &mut keys);
    zones(params, config, &mut keys);
    identity(params, config, &mut keys);
    if params.balance.hashing().is_some() {
        keys.add(
            &["slow_start"],
            "has no effect with a `load_balancer` that hashes",
            "choose a policy without `hash_on`, or remove this key",
        );
    }
    if !service.has_subset {
        keys.add(
            &["subset_fallback"],
            "has no effect: no route or listener selects a `subset` of the service",
            "add `subset` to a route, or remove this key",
        );
    }
    keys
}

fn byte_stream(service: &ClusterParams, keys: &mut Cancelled) {
    if service.protocol != Protocol::Tcp {
        // With `protocol: tcp`, the section reports these itself.
        keys.add(
            &["timeout", "retry", "session_affinity"],
            "has no effect: only `listeners.tcp` uses the service",
            "remove this key, which is for requests; `connect_timeout` limits the wait for a connection",
        );
    }
    keys.add(
        &["idle_timeout"],
        "has no effect on a service that gets byte streams (`protocol: tcp`)",
        "set `idle_timeout` of the listener, or `listeners.tcp_idle_timeout`",
    );
    keys.add(
        &[
            "retry_budget",
            "limits.max_requests",
            "limits.max_retries",
            "limits.max_pending_requests",
            "limits.queue_timeout",
            "limits.max_requests_per_connection",
            "limits.max_connection_age",
        ],
        "has no effect on a service that gets byte streams (`protocol: tcp`)",
        "remove this key, which is for requests; `limits.max_connections` limits the connections",
    );
    keys.add(
        &["outlier_detection.consecutive_5xx", "outlier_detection.consecutive_gateway_failure"],
        "has no effect on a service that gets byte streams (`protocol: tcp`)",
        "`consecutive_local_origin_failure` counts failed connections",
    );
    if service.balance.hashing().is_some_and(|hashing| hashing.hash_on != HashOn::SourceAddress) {
        keys.add(
            &["load_balancer.hash_on"],
            "has no effect on a service that gets byte streams (`protocol: tcp`), so endpoints are chosen at random",
            "use `hash_on: { source_address: true }`",
        );
    }
}

fn requests(service: &Service<'_>, keys: &mut Cancelled) {
    let params = service.params;
    let calls = if service.calls.is_empty() { std::slice::from_ref(&params.calls) } else { &service.calls };
    keys.0.extend(calls::cancelled_for_all(calls.iter().map(|call| (call.clone(), params))).0);
    if calls.iter().all(|call| call.retry.attempts == 0) {
        keys.add(
            &["retry_budget", "limits.max_retries"],
            "has no effect with `retry.attempts: 0`",
            "raise `attempts`, which counts the retries, or remove this key",
        );
    }
    let outlasts_timeout =
        |time: Duration| calls.iter().all(|call| call.timeout.is_some_and(|timeout| timeout < time));
    let slow_calls = params.circuit_breaker.and_then(|breaker| breaker.slow_calls);
    for (path, time) in [
        ("retry.per_try_timeout", params.calls.retry.per_try_timeout),
        ("limits.queue_timeout", Some(params.limits.queue_timeout)),
        ("circuit_breaker.slow_calls.duration", slow_calls.map(|slow| slow.duration)),
    ] {
        if time.is_some_and(outlasts_timeout) {
            keys.add(
                &[path],
                "has no effect: `timeout` ends each request earlier",
                "shorten it, or raise `timeout`",
            );
        }
    }
    if params.limits.max_pending_requests == 0 {
        keys.add(
            &["limits.queue_timeout"],
            "has no effect with `limits.max_pending_requests: 0`",
            "let requests wait, or remove this key",
        );
    }
}

fn circuit_breaker(service: &ClusterParams, keys: &mut Cancelled) {
    let Some(breaker) = &service.circuit_breaker else { return };
    if breaker.consecutive_errors == 0 && breaker.error_rate.is_none() && breaker.slow_calls.is_none() {
        keys.add(
            &["circuit_breaker"],
            "cannot open with `consecutive_errors: 0` and `error_rate: none`",
            "set one of them, or write `circuit_breaker: none`",
        );
    }
    // As in `Cluster::openable_circuits`: this share of the reachable endpoints stays in use, rounded up.
    let threshold = usize::from(service.kept_by_breakers_percent());
    let keeps_all = |count: usize| (count * threshold).div_ceil(100) >= count;
    let count = max_endpoints(service);
    if count == Some(1) && threshold > 0 {
        keys.add(
            &["circuit_breaker"],
            "cannot open: `panic_threshold` keeps the only endpoint in use",
            "set `panic_threshold: 0` in the service to fail fast with 503, or add an endpoint; a name with several \
             addresses belongs under `dns`",
        );
    } else if count.map_or(threshold == 100, keeps_all) {
        keys.add(
            &["circuit_breaker"],
            "cannot open for an endpoint that accepts connections: `panic_threshold` keeps all of them in use",
            "lower `panic_threshold`, or add endpoints",
        );
    }
}

fn outlier_detection(outliers: &OutlierParams, service: &ClusterParams, keys: &mut Cancelled) {
    let count = max_endpoints(service);
    if count == Some(1) {
        keys.add(
            &["outlier_detection"],
            "has no effect: `endpoints` has only one, which is never ejected",
            "add an endpoint, or use `circuit_breaker` with `panic_threshold: 0`",
        );
    }
    if panics_at_first_failure(service) {
        keys.add(&["outlier_detection"], KEPT_BY_PANIC, "lower `panic_threshold`, or add endpoints");
    }
    let has_hosts = |minimum: u32| count.is_none_or(|count| count >= minimum as usize);
    // Of n rates, none is farther from their mean than the root of n - 1 standard deviations.
    let can_deviate = |thousandths: u32| {
        count.is_none_or(|count| (count as u64).saturating_sub(1) * 1_000_000 > u64::from(thousandths).pow(2))
    };
    let can_compare =
        |rate: SuccessRateParams| has_hosts(rate.minimum_hosts) && can_deviate(rate.stdev_factor);
    let compares_rates = outliers.success_rate.is_some_and(can_compare);
    let counts_failures =
        outliers.failure_percentage.is_some_and(|failures| has_hosts(failures.minimum_hosts));
    if !compares_rates && !counts_failures && outliers.consecutive == ConsecutiveParams::default() {
        keys.add(
            &["outlier_detection"],
            "cannot eject: `consecutive_5xx` is 0, and the comparisons are off or need more `endpoints`",
            "set `consecutive_5xx`, or `failure_percentage_threshold` with a lower `failure_percentage_minimum_hosts`",
        );
    }
    if outliers.success_rate.is_some() && !compares_rates {
        keys.add(
            &["outlier_detection.success_rate_stdev_factor", "outlier_detection.success_rate_request_volume"],
            "has no effect: there are too few `endpoints` for `success_rate_minimum_hosts`, or to deviate that much",
            "lower `success_rate_minimum_hosts` and `success_rate_stdev_factor`, or add endpoints",
        );
    }
    if outliers.failure_percentage.is_some() && !counts_failures {
        keys.add(
            &[
                "outlier_detection.failure_percentage_threshold",
                "outlier_detection.failure_percentage_request_volume",
            ],
            "has no effect: there are fewer `endpoints` than `failure_percentage_minimum_hosts`",
            "lower `failure_percentage_minimum_hosts`, or add endpoints",
        );
    }
    if outliers.max_ejection_time < outliers.base_ejection_time {
        keys.add(
            &["outlier_detection.max_ejection_time"],
            "has no effect below `base_ejection_time`, which each ejection lasts at least",
            "shorten `base_ejection_time`, too",
        );
    }
    if outliers.max_ejection_percent == 0 {
        keys.add(
            &["outlier_detection.max_ejection_percent"],
            "does not prevent ejections with 0: one of several endpoints can always be ejected",
            "write `outlier_detection: none`",
        );
    }
}

fn health_check(service: &ClusterParams, keys: &mut Cancelled) {
    if panics_at_first_failure(service) {
        keys.add(
            &["health_check"],
            KEPT_BY_PANIC,
            "set `panic_threshold: 0` in the service to fail fast with 503, or add an endpoint",
        );
    }
    // Members of a mesh announce the results of their own checks.
    if service.health_check.is_none() && service.source != EndpointSource::Mesh {
        keys.add(
            &["only_healthy"],
            "excludes no endpoint without `health_check`",
            "add `health_check`, or remove this key",
        );
    }
}

/// Returns whether a single unhealthy or ejected endpoint starts panic mode, in which it is used again.
fn panics_at_first_failure(service: &ClusterParams) -> bool {
    let Some(count) = max_endpoints(service) else { return false };
    let of_addresses = service.source.addresses().iter().map(|endpoint| endpoint.priority);
    let priorities: Vec<u8> =
        of_addresses.chain(service.source.names().iter().map(|named| named.priority)).collect();
    let has_failover = priorities.windows(2).any(|pair| pair[0] != pair[1]);
    if service.only_healthy || has_failover {
        return false;
    }
    let total = u32::try_from(count).unwrap_or(u32::MAX);
    let levels = [PriorityLevel { total, healthy: total.saturating_sub(1) }];
    service
        .panic_threshold_percent
        .map_or(count == 1, |percent| in_panic(&levels, percent).any(|panics| panics))
}

fn zones(service: &ClusterParams, config: &Config, keys: &mut Cancelled) {
    // Only the members of a mesh may be in any zone.
    let has_endpoint = |is_in: &dyn Fn(&str) -> bool| {
        service.source == EndpointSource::Mesh
            || service.source.listed_tags().filter_map(Tags::zone).any(is_in)
    };
    if service.zones.groups_by_zone() && !has_endpoint(&|_| true) {
        keys.add(
            &["zones"],
            "has no effect: no endpoint has a `zone` in its `tags`",
            "list the endpoints with their zones: `{ address: 10.0.0.1:80, tags: { zone: a } }`",
        );
    }
    match &service.zones {
        ZoneParams::None => {}
        ZoneParams::Weighted(weights) => {
            if weights.iter().any(|(name, _)| !has_endpoint(&|zone| zone == &**name)) {
                keys.add(
                    &["zones.weights"],
                    "names a zone that no endpoint has in its `tags`",
                    "correct the name, or remove it",
                );
            }
        }
        ZoneParams::Aware { min_endpoints }
            if max_endpoints(service).is_some_and(|count| count < *min_endpoints as usize) =>
        {
            keys.add(
                &["zones"],
                "has no effect: there are fewer `endpoints` than `zones.min_endpoints`",
                "lower `min_endpoints`, or use `mode: local`",
            );
        }
        ZoneParams::Aware { .. } | ZoneParams::Local => match config.directory.local.tags.zone() {
            Some(own) if !has_endpoint(&|zone| zone == own) => keys.add(
                &["zones"],
                "has no effect: no endpoint is in the zone of `service.tags`",
                "correct the tag `zone` of this sidecar or of the endpoints",
            ),
            None if !is_in_kubernetes(config) => keys.add(
                &["zones"],
                "has no effect without a `zone` in `service.tags`",
                "name the zone of this sidecar: `service: { tags: { zone: a } }`",
            ),
            Some(_) | None => {}
        },
    }
}

/// A pod without the tag has the zone of its node.
fn is_in_kubernetes(config: &Config) -> bool {
    let has_namespace = config.directory.by_name.as_ref().is_some_and(|by_name| by_name.namespace.is_some());
    has_namespace || config.kubernetes.is_some()
}

fn identity(service: &ClusterParams, config: &Config, keys: &mut Cancelled) {
    if service.tls == UpstreamTlsParams::Mesh && config.identity.is_none() {
        keys.add(
            &["tls.mode"],
            "has no effect with `mtls.mode: disabled`, so the connections are in plaintext",
            "enable `mtls`, or use `mode: simple`",
        );
    }
    if matches!(service.source, EndpointSource::Dns { .. }) {
        keys.add(
            &["subset"],
            "has no effect with `dns`, whose endpoints have no tags",
            "remove this key, or list the names with their tags under `endpoints`",
        );
    }
    if service.tls != UpstreamTlsParams::Mesh && service.source != EndpointSource::Mesh {
        keys.add(
            &["instances_of"],
            "has no effect with `endpoints` or `dns`, unless they prove their service by mutual TLS",
            "remove this key, or remove the addresses to discover the instances in the mesh",
        );
    }
}

const KEPT_BY_PANIC: &str =
    "takes no endpoint out of use: after the first failure, `panic_threshold` brings all of them back";
