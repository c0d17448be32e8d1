//! Keys of `service` without effect, and whole sections that no listener leads to.

use super::Cancelled;
use crate::Config;
use outrigger_policy::{authz::Intentions, concurrency::ConcurrencyMode};
use outrigger_snapshot::Protocol;

/// Keys of `service` that apply to inbound requests.
const REQUEST_KEYS: [&str; 5] = ["timeout", "max_request_size", "rate_limit", "concurrency", "idempotency"];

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

pub(super) fn cancelled_sections(config: &Config) -> Cancelled {
    let directory = &config.directory;
    let mut keys = Cancelled::default();
    if config.listeners.outbound.is_none() && !directory.routes.is_empty() {
        keys.add(
            &["routes"],
            "has no effect without `listeners.outbound`",
            "enable the listener, or remove the routes",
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
