//! Keys of a route, and of a rate limit, without effect. Those of `retry` are in `calls`.

use http::{Method, StatusCode};

use super::{Cancelled, calls, services::Services};
use crate::Config;
use outrigger_policy::{
    fault::FaultParams,
    limit::{LimitKey, RateLimitParams},
    percent::Percent,
    retry::{Failure, NonIdempotent, RetryParams},
    route::RouteParams,
};
use outrigger_snapshot::{ClusterParams, Protocol};

pub(super) fn cancelled(route: &RouteParams, services: &Services<'_>, config: &Config) -> Cancelled {
    let targets = route.targets().iter().filter_map(|target| services.get(&*target.service));
    let targets: Vec<&ClusterParams> = targets.map(|service| service.params).collect();
    let mut keys = Cancelled::default();
    if route.matcher.methods == [Method::CONNECT] {
        tunnel(&targets, &mut keys);
    } else if targets.is_empty() {
        own_reply(route, &mut keys);
    } else {
        keys = calls::cancelled_for_all(
            targets.iter().map(|service| (route.calls_to(&service.calls), *service)),
        );
        unsafe_methods(route, &targets, &mut keys);
    }
    // A canary also divides the requests by `sticky`.
    if targets.len() == 1 && config.store.is_none() {
        keys.add(
            &["sticky"],
            "has no effect on a `split` with one item",
            "to keep a user at one endpoint, use `session_affinity` or `load_balancer.hash_on` of the service",
        );
    }
    if let Some(FaultParams { delay: None, abort: None, percent, .. }) = route.traffic.fault
        && percent != Percent::ALL
    {
        keys.add(
            &["fault.percent"],
            "has no effect without `delay` or `abort`: it does not apply to faults that `headers` ask for",
            "add one of them, or remove this key",
        );
    }
    if route.traffic.cors.is_some() {
        let edits = &route.response_headers;
        for (path, headers) in [("headers.response.set", &edits.set), ("headers.response.add", &edits.add)] {
            if headers.iter().any(|(name, _)| CORS_HEADERS.contains(&name.as_str())) {
                keys.add(
                    &[path],
                    "has an `Access-Control-*` header that `cors` replaces",
                    "set the value in `cors`, and remove the header",
                );
            }
        }
    }
    keys
}

pub(super) fn cancelled_in_limit(limit: &RateLimitParams, config: &Config) -> Cancelled {
    let mut keys = Cancelled::default();
    if limit.key == LimitKey::Route {
        keys.add(
            &["max_keys"],
            "has no effect without a `key`: all requests are counted together",
            "set `key`, such as `source_address`, or remove this key",
        );
    }
    if limit.key == LimitKey::SourceService && config.identity.is_none() {
        keys.add(
            &["key"],
            "cannot tell services apart with `mtls.mode: disabled`",
            "enable `mtls`, or use `key: source_address`",
        );
    }
    keys
}

fn tunnel(targets: &[&ClusterParams], keys: &mut Cancelled) {
    if targets.iter().all(|service| service.protocol != Protocol::Tcp) {
        keys.add(
            &["service", "split", "redirect", "direct_response"],
            "has no effect with `methods: [CONNECT]`, which needs a service with `protocol: tcp`",
            "set `protocol: tcp` in the service of this route, or match other methods",
        );
    }
    keys.add(
        &[
            "timeout",
            "retry",
            "rewrite",
            "headers",
            "rate_limit",
            "fault",
            "mirror",
            "cors",
            "sticky",
            "max_request_size",
            "idempotency",
        ],
        "has no effect with `methods: [CONNECT]`: the route opens tunnels",
        "remove this key; `connect_timeout` and `limits.max_connections` of the service apply to tunnels",
    );
}

fn own_reply(route: &RouteParams, keys: &mut Cancelled) {
    let verdict = "has no effect with `redirect` or `direct_response`";
    let remedy = "remove this key: the route does not forward to a service";
    keys.add(&["retry", "headers.request"], verdict, remedy);
    // The timeout limits the delay of a fault.
    if route.traffic.fault.is_none() {
        keys.add(&["timeout"], verdict, remedy);
    }
}

/// Adds the keys that need a request which may be processed twice, if the route matches none.
fn unsafe_methods(route: &RouteParams, targets: &[&ClusterParams], keys: &mut Cancelled) {
    let methods = &route.matcher.methods;
    if methods.is_empty() || methods.iter().any(Method::is_idempotent) || route.traffic.idempotency.is_some()
    {
        return;
    }
    let is_allowed = |service: &&ClusterParams| {
        route.calls_to(&service.calls).retry.retry_non_idempotent != NonIdempotent::Never
    };
    if targets.iter().any(is_allowed) {
        return;
    }
    let remedy = "set `retry_non_idempotent` if the service may process a request twice";
    keys.add(&["retry.hedge"], "has no effect: none of `match.methods` is idempotent", remedy);
    if retries_a_status(&route.retry) {
        keys.add(&["retry.retry_on"], "retries no status: none of `match.methods` is idempotent", remedy);
    }
}

fn retries_a_status(retry: &RetryParams) -> bool {
    let mut statuses = (400..600).filter_map(|status| StatusCode::from_u16(status).ok());
    statuses.any(|status| retry.retry_on.matches(Failure::Status(status)))
}

/// The headers that `cors` removes from every response before it sets its own.
const CORS_HEADERS: [&str; 6] = [
    "access-control-allow-origin",
    "access-control-allow-credentials",
    "access-control-allow-methods",
    "access-control-allow-headers",
    "access-control-expose-headers",
    "access-control-max-age",
];
