//! Compares two configurations and finds the changes that need a restart. Pure.

use std::sync::Arc;

use rustc_hash::FxHashSet;
use serde_json::Value;

use super::{Config, effective::document, sections::services};
use outrigger_directory::DirectoryParams;
use outrigger_membership::{self as membership};
use outrigger_policy::route::RouteParams;
use outrigger_snapshot::ClusterParams;

/// Keys that are only read at startup.
const RESTART_KEYS: [&str; 20] = [
    "workers",
    "mesh",
    "store",
    "kubernetes",
    "mtls.trust_domain",
    "mtls.service_paths",
    "mtls.federates_with",
    "mtls.ca",
    "mtls.min_version",
    "mtls.max_handshakes",
    "listeners.dns",
    "listeners.inbound",
    "listeners.outbound",
    "listeners.transparent",
    "listeners.preserve_source",
    "admin",
    "service.name",
    "telemetry.access_log.path",
    "telemetry.access_log.format",
    "telemetry.metrics",
];

/// Exceptions from [`RESTART_KEYS`] that are applied immediately.
const HOT_RELOAD_KEYS: [&str; 4] =
    ["mesh.weight", "mesh.route_by_name", "store.backup_recipients", "store.backup_interval"];

/// Paths of changed keys, without values, which may be secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diff {
    /// All changed keys, sorted; `routes` is compared as a whole list.
    pub changed: Vec<String>,
    /// Changed keys that need a restart.
    pub restart_required: Vec<String>,
}

impl Diff {
    /// Returns the keys that differ in `new`.
    pub fn between(old: &Config, new: &Config) -> Self {
        // Canaries are not a key of the file, so the documents do not contain them.
        let canaries_changed = old.directory.canaries != new.directory.canaries
            || old.directory.versions != new.directory.versions
            || old.directory.replaces != new.directory.replaces
            || old.directory.related_services != new.directory.related_services;
        let (mut old, mut new) = without_common(old, new);
        let mut changed: Vec<String> = canaries_changed.then(|| "canaries".to_owned()).into_iter().collect();
        changed.extend(take_added_and_removed(&mut old.directory, &mut new.directory));
        compare("", &document(&old), &document(&new), &mut changed);
        // The documents show defaults only in the routes and services that are written.
        if let (Some(old), Some(new)) = (&old.directory.by_name, &new.directory.by_name)
            && (old.route != new.route || old.service != new.service)
        {
            changed.push("defaults".to_owned());
        }
        changed.sort();
        let restart_required = changed.iter().filter(|path| needs_restart(path)).cloned().collect();
        Self { changed, restart_required }
    }

    /// Returns both configurations in the format of the file, without the routes and services that they share. They have
    /// secrets, so they are for comparison only.
    pub fn documents(old: &Config, new: &Config) -> [Value; 2] {
        <[Config; 2]>::from(without_common(old, new)).map(|config| {
            let mut shown = document(&config);
            if let Some(by_name) = &config.directory.by_name {
                shown["defaults"] = services::show(&by_name.service);
            }
            shown
        })
    }

    /// Returns whether there are no differences.
    pub fn is_empty(&self) -> bool {
        self.changed.is_empty()
    }
}

impl Config {
    /// Replaces the keys that need a restart with the values of `running`; the result can be applied now.
    pub fn with_restart_keys_of(mut self, running: &Self) -> Self {
        self.workers = running.workers;
        self.identity.clone_from(&running.identity);
        self.mesh = match (&running.mesh, self.mesh) {
            (Some(running), Some(new)) => Some(membership::Params { weight: new.weight, ..running.clone() }),
            (running, _) => running.clone(),
        };
        if let Some((new, store)) =
            std::mem::replace(&mut self.store, running.store.clone()).zip(self.store.as_mut())
        {
            store.backup_recipients = new.backup_recipients;
            store.backup_interval = new.backup_interval;
        }
        self.kubernetes.clone_from(&running.kubernetes);
        self.listeners.mtls.max_handshakes = running.listeners.mtls.max_handshakes;
        if self.listeners.inbound.is_none() && running.listeners.inbound.is_some() {
            // Callers still arrive, and the address in the file was not checked for them.
            self.directory.local.address.clone_from(&running.directory.local.address);
            self.directory.local.all_ports = running.directory.local.all_ports;
        }
        self.listeners.inbound.clone_from(&running.listeners.inbound);
        self.listeners.outbound.clone_from(&running.listeners.outbound);
        self.listeners.dns = running.listeners.dns;
        self.listeners.transparent = running.listeners.transparent;
        self.listeners.preserve_source = running.listeners.preserve_source;
        self.directory.passthrough.clone_from(&running.directory.passthrough);
        self.admin.clone_from(&running.admin);
        self.directory.trust_domain.clone_from(&running.directory.trust_domain);
        self.directory.local.name.clone_from(&running.directory.local.name);
        self.telemetry.access_log.sink.clone_from(&running.telemetry.access_log.sink);
        self.telemetry.access_log.format = running.telemetry.access_log.format;
        self.telemetry.max_series_per_metric = running.telemetry.max_series_per_metric;
        let is_restart_key =
            |pointer: &&String| needs_restart(&pointer.trim_start_matches('/').replace('/', "."));
        for pointer in running.masked.iter().filter(is_restart_key) {
            // Avoid duplicates, because this runs for every change of the shared configuration.
            if !self.masked.contains(pointer) {
                self.masked.push(pointer.clone());
            }
        }
        self
    }
}

/// Removes the routes and services that are the same objects in both configurations. After a change of shared entries
/// that is most of them, and comparing their documents would be expensive.
fn without_common(old: &Config, new: &Config) -> (Config, Config) {
    let (mut old, mut new) = (old.clone(), new.clone());
    let (before, after) = (&mut old.directory, &mut new.directory);
    // Shared routes are in the order of their names.
    let shared = |side: &DirectoryParams| -> FxHashSet<_> {
        side.routes.iter().skip(side.in_file.routes).map(Arc::as_ptr).collect()
    };
    let (old_shared, new_shared) = (shared(before), shared(after));
    before.routes.retain(|route| !new_shared.contains(&Arc::as_ptr(route)));
    after.routes.retain(|route| !old_shared.contains(&Arc::as_ptr(route)));
    // The order of the other routes matters, so only a common start and a common end are removed.
    let is_same = |(one, other): &(&Arc<RouteParams>, &Arc<RouteParams>)| Arc::ptr_eq(one, other);
    let prefix_len = before.routes.iter().zip(&after.routes).take_while(is_same).count();
    before.routes.drain(..prefix_len);
    after.routes.drain(..prefix_len);
    let suffix_len = before.routes.iter().rev().zip(after.routes.iter().rev()).take_while(is_same).count();
    before.routes.truncate(before.routes.len() - suffix_len);
    after.routes.truncate(after.routes.len() - suffix_len);
    let addresses =
        |clusters: &[Arc<ClusterParams>]| clusters.iter().map(Arc::as_ptr).collect::<FxHashSet<_>>();
    let (old_clusters, new_clusters) = (addresses(&before.clusters), addresses(&after.clusters));
    before.clusters.retain(|cluster| !new_clusters.contains(&Arc::as_ptr(cluster)));
    after.clusters.retain(|cluster| !old_clusters.contains(&Arc::as_ptr(cluster)));
    (old, new)
}

/// If the number of routes differs, removes them and the services that only one side has, and returns their paths. The first
/// shared configuration of a large mesh brings thousands of both.
fn take_added_and_removed(old: &mut DirectoryParams, new: &mut DirectoryParams) -> Vec<String> {
    if old.routes.len() == new.routes.len() {
        return Vec::new();
    }
    let names = |side: &DirectoryParams| -> FxHashSet<_> {
        side.clusters.iter().map(|one| Arc::clone(&one.name)).collect()
    };
    let on_one_side = &names(old) ^ &names(new);
    for side in [old, new] {
        side.routes.clear();
        side.clusters.retain(|cluster| !on_one_side.contains(&cluster.name));
    }
    on_one_side.iter().map(|name| format!("services.{name}")).chain(["routes".to_owned()]).collect()
}

fn needs_restart(path: &str) -> bool {
    let is_in = |keys: &[&str]| {
        keys.iter()
            .any(|key| path.strip_prefix(key).is_some_and(|rest| rest.is_empty() || rest.starts_with('.')))
    };
    is_in(&RESTART_KEYS) && !is_in(&HOT_RELOAD_KEYS)
}

fn compare(path: &str, old: &Value, new: &Value, changed: &mut Vec<String>) {
    let (Value::Object(old), Value::Object(new)) = (old, new) else {
        if old != new {
            changed.push(path.to_owned());
        }
        return;
    };
    let keys: std::collections::BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    for key in keys {
        let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
        compare(&path, old.get(key).unwrap_or(&Value::Null), new.get(key).unwrap_or(&Value::Null), changed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ProcessEnvironment, parse};

    const BASE: &str = "
version: 1
workers: 2
service: { name: web, address: 192.0.2.1:8080 }
services: { api: { endpoints: [127.0.0.1:9000] } }
routes: [{ service: api, match: { path_regex: /a.* } }]
mtls: { mode: disabled }
";

    fn bundle(text: &str) -> Config {
        parse("test", text, &ProcessEnvironment).unwrap().0
    }

    #[test]
    fn equal_configurations_do_not_differ() {
        assert!(Diff::between(&bundle(BASE), &bundle(BASE)).is_empty());
    }

    #[test]
    fn reloadable_and_restart_keys_are_distinguished_and_restart_keys_can_be_deferred() {
        let text = BASE
            .replace("9000", "9001")
            .replace("workers: 2", "workers: 3")
            .replace("name: web", "name: shop")
            + "listeners: { inbound: { enabled: false }, max_headers: 7 }\n";
        let (old, new) = (bundle(BASE), bundle(&text));
        let diff = Diff::between(&old, &new);
        assert_eq!(
            diff.restart_required,
            [
                "listeners.inbound.address",
                "listeners.inbound.connection_balance",
                "listeners.inbound.enabled",
                "listeners.inbound.passthrough",
                "listeners.inbound.proxy_protocol",
                "listeners.inbound.trusted_hops",
                "service.name",
                "workers",
            ]
        );
        let applied = Diff::between(&old, &new.with_restart_keys_of(&old));
        assert_eq!(applied.changed, ["listeners.max_headers", "services.api.endpoints"]);
        assert!(applied.restart_required.is_empty());
    }

    #[test]
    fn an_inbound_listener_that_stays_until_the_restart_leads_to_no_other_listener() {
        let running = bundle(BASE);
        let at_admin = BASE.replace(":8080", ":15000") + "listeners: { inbound: { enabled: false } }";
        let effective = bundle(&at_admin).with_restart_keys_of(&running);
        assert_eq!(effective.directory.local.address, running.directory.local.address);

        let with_tcp = BASE.replace("services: {", "services: { db: { endpoints: [127.0.0.1:5432] },")
            + "listeners: { inbound: { enabled: false }, tcp: [{ name: db, address: 192.0.2.1:8080, service: db }] }";
        assert_eq!(bundle(&with_tcp).listener_at_application(), None);
        assert_eq!(bundle(&with_tcp).with_restart_keys_of(&running).listener_at_application(), Some("db"));
    }

    #[test]
    fn a_deferred_value_stays_masked() {
        let mut old = bundle(BASE);
        old.masked = vec!["/workers".to_owned(), "/routes/0/name".to_owned()];
        let mut new = bundle(BASE);
        new.masked = vec!["/workers".to_owned()];
        for new in [bundle(BASE), new] {
            assert_eq!(new.with_restart_keys_of(&old).masked, ["/workers"]);
        }
    }

    #[test]
    fn unchanged_routes_and_services_are_left_out_of_the_comparison() {
        let old = bundle(
            &BASE.replace("routes: [", "routes: [{ name: a, service: api }, { name: b, service: api }, "),
        );
        let mut new = old.clone();
        let (before, after) = without_common(&old, &new);
        assert!(before.directory.routes.is_empty() && after.directory.clusters.is_empty());
        new.directory.routes.swap(1, 2);
        assert_eq!(without_common(&old, &new).0.directory.routes.len(), 2);
        assert_eq!(Diff::between(&old, &new).changed, ["routes"]);
        new.directory.clusters.clear();
        assert_eq!(Diff::between(&old, &new).changed, ["routes", "services.api"]);
        new.directory.routes.truncate(1);
        assert_eq!(Diff::between(&new, &old).changed, ["routes", "services.api"]);
    }

    #[test]
    fn a_changed_regex_is_a_change_of_the_routes() {
        let diff = Diff::between(&bundle(BASE), &bundle(&BASE.replace("/a.*", "/b.*")));
        assert_eq!(diff, Diff { changed: vec!["routes".to_owned()], restart_required: Vec::new() });
    }
}
