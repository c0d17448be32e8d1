//! Warns about keys of a valid file that other keys leave without effect. The files beside this one have the rules: each
//! says what the data plane ignores under which condition. This file finds out whether such a key is written, and reports it.
//!
//! Shared entries are not checked, because they reach sidecars whose endpoints and routes differ.

mod application;
mod calls;
mod routes;
mod services;

use std::sync::LazyLock;

use rustc_hash::FxHashMap;
use serde_json::{Value, json};

use super::{
    Config, codes,
    defaults::{Inherited, MAX_RATE_LIMIT_KEYS},
    report::{Report, warning},
    sections::{
        routes::{ROUTE, default_route},
        services::{CLUSTER, SERVICE, default_local, default_service},
    },
    tree::{Content, Entry, Node},
};
use outrigger_policy::limit::RateLimitParams;
use outrigger_snapshot::{ClusterParams, EndpointSource};

/// Reports the keys of `root` that have no effect; `config` is what was read from it.
pub(super) fn warn(root: &Node, config: &Config, report: &mut Report) {
    let directory = &config.directory;
    let services = services::with_their_use(config);
    let written = root.get("services").map_or(&[][..], Node::entries);
    let written: FxHashMap<&str, &Entry> = written.iter().map(|entry| (entry.key.as_str(), entry)).collect();
    // A key of `defaults` has no effect if it has none for any service.
    let mut for_all: Option<Cancelled> = None;
    for cluster in &directory.clusters {
        let Some(service) = services.get(&*cluster.name) else { continue };
        let cancelled = services::cancelled(service, config);
        if let Some(entry) = written.get(&*cluster.name) {
            cancelled.report(&entry.value, &SERVICE_DEFAULTS, report);
        }
        match &mut for_all {
            Some(for_all) => for_all.retain_common(&cancelled),
            None => for_all = Some(cancelled),
        }
    }
    if let Some(defaults) = root.get("defaults") {
        application::cancelled_defaults(config).report(defaults, &SERVICE_DEFAULTS, report);
    }
    if let Some(entry) = written.get(&*directory.local.name) {
        application::cancelled_in_own_service(config).report(&entry.value, &SERVICE_DEFAULTS, report);
    }
    // A mesh has services that the file does not know.
    if let (Some(defaults), Some(mut for_all), None) = (root.get("defaults"), for_all, &config.mesh) {
        if directory.local.address.is_some() {
            for_all.0.retain(|key| !INHERITED_BY_APPLICATION.contains(&key.path));
        }
        for_all.report(defaults, &SERVICE_DEFAULTS, report);
    }
    for (route, node) in directory.routes.iter().zip(root.get("routes").map_or(&[][..], Node::items)) {
        routes::cancelled(route, &services, config).report(node, &ROUTE_DEFAULTS, report);
        warn_on_rate_limits(node, &route.traffic.limits, config, report);
    }
    if let Some(node) = root.get("service") {
        application::cancelled(config).report(node, &APPLICATION_DEFAULTS, report);
        warn_on_rate_limits(node, &directory.local.traffic.limits, config, report);
    }
    application::cancelled_sections(config).report(root, &Value::Null, report);
}

fn warn_on_rate_limits(owner: &Node, limits: &[RateLimitParams], config: &Config, report: &mut Report) {
    let nodes = owner.get("rate_limit").map_or(&[][..], Node::one_or_more);
    for (limit, node) in limits.iter().zip(nodes) {
        let defaults = json!({ "max_keys": MAX_RATE_LIMIT_KEYS });
        routes::cancelled_in_limit(limit, config).report(node, &defaults, report);
    }
}

/// Returns how many endpoints the service can have; `None` if that is only known at run time.
fn max_endpoints(service: &ClusterParams) -> Option<usize> {
    match &service.source {
        EndpointSource::Static(endpoints) => Some(endpoints.len()),
        // A listed name is usually one host; `dns` is for a name that stands for many.
        EndpointSource::Named { addresses, names, .. } => Some(addresses.len() + names.len()),
        EndpointSource::Dns { .. } | EndpointSource::Mesh => None,
    }
}

/// The keys of one mapping that would have no effect, whether or not they are written. The first reason for a key counts.
#[derive(Clone, Debug, Default)]
struct Cancelled(Vec<CancelledKey>);

#[derive(Clone, Copy, Debug)]
struct CancelledKey {
    /// Relative to the mapping, such as `retry.backoff`.
    path: &'static str,
    /// Completes a sentence that begins with the key, and names the key that cancels it.
    verdict: &'static str,
    remedy: &'static str,
}

impl Cancelled {
    fn add(&mut self, paths: &[&'static str], verdict: &'static str, remedy: &'static str) {
        self.0.extend(paths.iter().map(|path| CancelledKey { path, verdict, remedy }));
    }

    /// Keeps the keys that `other` has, too.
    fn retain_common(&mut self, other: &Self) {
        self.0.retain(|key| other.0.iter().any(|known| known.path == key.path));
    }

    /// Warns about those of the keys that `mapping` has. A key that spells out its value in `defaults` asks for nothing, and
    /// `check --print` writes all of them.
    fn report(&self, mapping: &Node, defaults: &Value, report: &mut Report) {
        let mut reported: Vec<&str> = Vec::new();
        for CancelledKey { path, verdict, remedy } in &self.0 {
            let Some(entry) = entry_at(mapping, path) else { continue };
            let default = path.split('.').try_fold(defaults, |section, key| section.get(key));
            let is_default = default.is_some_and(|default| spells_out(&entry.value, default));
            if is_default || reported.iter().any(|outer| is_within(path, outer)) {
                continue;
            }
            reported.push(path);
            warning(codes::NO_EFFECT, entry.key_span, format!("`{path}` {verdict}"))
                .help(*remedy)
                .add_to(report);
        }
    }
}

fn entry_at<'n>(mapping: &'n Node, path: &str) -> Option<&'n Entry> {
    match path.rsplit_once('.') {
        Some((section, key)) => mapping.at(section)?.entry(key),
        None => mapping.entry(path),
    }
}

/// Returns whether `path` is `outer` or one of its keys.
fn is_within(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

/// Returns whether `node` is `value`, with all of its keys.
fn spells_out(node: &Node, value: &Value) -> bool {
    match (&node.content, value) {
        (Content::Scalar(scalar), Value::String(text)) => scalar.text == *text,
        (Content::Scalar(scalar), other) => scalar.text.parse::<Value>().is_ok_and(|parsed| parsed == *other),
        (Content::List(items), Value::Array(values)) => {
            items.len() == values.len()
                && items.iter().zip(values).all(|(item, value)| spells_out(item, value))
        }
        (Content::Map(entries), Value::Object(values)) => {
            let is_same =
                |entry: &Entry| values.get(&entry.key).is_some_and(|value| spells_out(&entry.value, value));
            entries.len() == values.len() && entries.iter().all(is_same)
        }
        (Content::List(_) | Content::Map(_), _) => false,
    }
}

const INHERITED_BY_APPLICATION: [&str; 2] = ["timeout", "idle_timeout"];

static SERVICE_DEFAULTS: LazyLock<Value> =
    LazyLock::new(|| CLUSTER.to_map(&default_service(&Inherited::builtin())).into());
static ROUTE_DEFAULTS: LazyLock<Value> =
    LazyLock::new(|| ROUTE.to_map(&default_route(&Inherited::builtin())).into());
static APPLICATION_DEFAULTS: LazyLock<Value> =
    LazyLock::new(|| SERVICE.to_map(&default_local(&Inherited::builtin())).into());

#[cfg(test)]
mod tests;
