//! Keys of `service` without effect, and whole sections that no listener leads to.

use super::Cancelled;
use crate::Config;
use outrigger_policy::{authz::Intentions, concurrency::ConcurrencyMode};
use outrigger_snapshot::{Protocol, listeners::TcpListenerParams};

/// Keys of `service` that apply to inbound requests.
const REQUEST_KEYS: [&str; 5] = ["timeout", "max_request_size", "rate_limit", "concurrency", "idempotency"];
const LIMIT_APPLICATION: &str =
    "`service.concurrency.limit` limits the requests and connections that the application gets";

pub(super) fn cancelled(config: &Config) -> Cancelled {
    let local = &config.directory.local;
    let mut keys = Cancelled::default();
    if config.listeners.inbound.is_none() {
        keys.add(
            &REQUEST_KEYS,
            "has no effect without `listeners.inbound`: it applies to calls of the application",
            "set it in a route for outbound calls, or open the listener for an application at `service.address`",
        );
    }
    if local.protocol == Protocol::Tcp {
        keys.add(
            &[
                "timeout",
                "max_request_size",
                "rate_limit",
                "idempotency",
                "concurrency.mode",
                "concurrency.min",
                "concurrency.max",
            ],
            "has no effect with `protocol: tcp`",
            "remove this key, which is for requests; `service.concurrency.limit` limits the connections",
        );
    }
    if local.all_ports && !config.listeners.transparent {
        keys.add(
            &["all_ports"],
            "leaves callers no port without `listeners.transparent`",
            "set `listeners.transparent: true`, or remove this key",
        );
    }
    if local.concurrency.mode == ConcurrencyMode::Off {
        keys.add(
            &["concurrency.min", "concurrency.max"],
            "has no effect with `mode: off`",
            "set `mode: enforce`, or remove this key; `concurrency.limit` is a fixed limit that holds in every mode",
        );
    }
    keys
}

/// Keys of `defaults` in the file of a sidecar that calls no service. Its author has meant the application.
pub(super) fn cancelled_defaults(config: &Config) -> Cancelled {
    let directory = &config.directory;
    let has_other_calls =
        config.listeners.outbound.is_some() && (directory.by_name.is_some() || config.store.is_some());
    let mut keys = Cancelled::default();
    if directory.clusters.is_empty() && !has_other_calls {
        keys.add(
            &["limits"],
            "has no effect: it is for the services that the application calls, and there are none",
            LIMIT_APPLICATION,
        );
        keys.add(
            &[
                "load_balancer",
                "retry",
                "retry_budget",
                "circuit_breaker",
                "outlier_detection",
                "slow_start",
                "zones",
                "panic_threshold",
                "subset_fallback",
            ],
            "has no effect: it is for the services that the application calls, and there are none",
            "set it at the callers, or in a shared policy; `service.concurrency.limit` protects the application itself",
        );
    }
    keys
}

/// Keys under `services` for the name of the application, unless the file sends something there.
pub(super) fn cancelled_in_own_service(config: &Config) -> Cancelled {
    let (directory, own) = (&config.directory, &config.directory.local.name);
    let of_routes = directory.routes.iter().flat_map(|route| {
        let mirrors = route.traffic.mirrors.iter().map(|mirror| &mirror.service);
        route.targets().iter().map(|target| &target.service).chain(mirrors)
    });
    let of_listeners = config.listeners.tcp.iter().flat_map(TcpListenerParams::targets).map(|(name, _)| name);
    let mut called =
        of_routes.chain(of_listeners).chain(directory.ext_authz.iter().map(|authz| &authz.service));
    let mut keys = Cancelled::default();
    if config.listeners.inbound.is_some() && !called.any(|name| name == own) {
        keys.add(
            &["limits"],
            "has no effect on the requests that this instance gets, only on its own calls to the service",
            LIMIT_APPLICATION,
        );
    }
    keys
}

pub(super) fn cancelled_sections(config: &Config) -> Cancelled {
    let directory = &config.directory;
    let mut keys = Cancelled::default();
    let has_outbound_routes = directory.routes.iter().any(|route| route.matcher.listeners.is_empty());
    let has_local_port = config.listeners.http.iter().any(|listener| !listener.has_own_routes());
    if config.listeners.outbound.is_none() && has_outbound_routes && !has_local_port {
        keys.add(
            &["routes"],
            "has no effect without `listeners.outbound`",
            "enable the listener, or remove the routes that have no `listeners`",
        );
    }
    if config.listeners.inbound.is_none() {
        let verdict = "has no effect without `listeners.inbound`: it applies to calls of the application";
        let remedy = "open the listener for an application at `service.address`; the outbound listener checks no caller";
        keys.add(&["intentions.jwt", "intentions.ext_authz"], verdict, remedy);
        if matches!(&directory.intentions, Intentions::Configured(params) if !params.rules.is_empty()) {
            keys.add(&["intentions.rules"], verdict, remedy);
        }
    }
    let is_routed = !directory.routes.is_empty() || !config.listeners.tcp.is_empty() || config.mesh.is_some();
    if !is_routed && directory.local.address.is_none() && !directory.clusters.is_empty() {
        keys.add(
            &["services"],
            "gets no traffic without `routes` or `listeners.tcp`",
            "add a route, such as `routes: [{ service: api }]`",
        );
    }
    keys
}
