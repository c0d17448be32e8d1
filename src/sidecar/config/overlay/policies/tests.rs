//! Which of a route, a policy, the file and the policy for `*` gives a call its settings.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::{Base, CombinedConfig, Diff, ProcessEnvironment, Record, RecordStatus, Text, effective_json};
use outrigger_policy::locality::ZoneParams;

const FILE: &str = "
version: 1
service: { name: web, address: 192.0.2.1:8080 }
mtls: { mode: disabled }
mesh:
  node: a
  gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef'
  data_dir: none
  route_by_name: true
defaults: { timeout: 9s, retry: { attempts: 9 } }
services: { filed: { timeout: 4s }, db: { protocol: tcp } }
routes:
  - { name: plain, match: { hosts: [a] }, service: pay }
  - { name: own, match: { hosts: [b] }, service: pay, timeout: 0s, retry: { per_try_timeout: 20s } }
  - { name: filed, match: { hosts: [c] }, service: filed }
  - { name: other, match: { hosts: [d] }, service: other }
  - { name: split, match: { hosts: [e] }, split: [{ service: pay, weight: 1 }, { service: other, weight: 1 }] }
";

fn base(text: &str) -> Base {
    let text = Text::read("outrigger.yaml", text.as_bytes()).unwrap();
    Base::load(&text, &ProcessEnvironment).unwrap_or_else(|findings| panic!("{:?}", findings.items()))
}

fn combined(entries: &[(&str, &'static str)]) -> CombinedConfig {
    let records = entries.iter().map(|(key, text)| Record::from_key(key, (*text).into()).unwrap());
    base(FILE).overlay(&records.collect::<Vec<_>>())
}

/// The value at `pointer` in each route of the effective configuration.
fn of_routes(entries: &[(&str, &'static str)], pointer: &str) -> Value {
    let CombinedConfig { bundle, statuses } = combined(entries);
    assert!(statuses.iter().all(|status| matches!(status, RecordStatus::Applied(_))), "{statuses:?}");
    let shown = effective_json(&bundle);
    shown["routes"].as_array().unwrap().iter().map(|route| route.pointer(pointer).cloned()).collect()
}

#[test]
fn the_order_is_route_policy_service_of_the_file_default_of_the_mesh_defaults_of_the_file() {
    let (pay, all) = (("policies/pay", "timeout: 1s"), ("policies/*", "timeout: 2s"));
    assert_eq!(of_routes(&[], "/timeout"), json!(["9s", "0s", "4s", "9s", "9s"]));
    assert_eq!(of_routes(&[all], "/timeout"), json!(["2s", "0s", "4s", "2s", "2s"]));
    assert_eq!(of_routes(&[pay, all], "/timeout"), json!(["1s", "0s", "4s", "2s", null]));
    assert_eq!(of_routes(&[("policies/filed", "timeout: 3s"), all], "/timeout")[2], "3s");
}

#[test]
fn each_key_of_retry_is_inherited_on_its_own() {
    let entries =
        [("policies/pay", "retry: { attempts: 1 }"), ("policies/*", "retry: { per_try_timeout: 1s }")];
    // The policy for `*` replaces the whole `retry` of `defaults`.
    assert_eq!(of_routes(&entries, "/retry/attempts"), json!([1, 1, 2, 2, null]));
    assert_eq!(of_routes(&entries, "/retry/per_try_timeout"), json!(["1s", "20s", "1s", "1s", "1s"]));
}

#[test]
fn the_default_reaches_services_that_are_called_by_name_but_not_the_local_application() {
    let text = "{ timeout: 2s, connect_timeout: 1s, zones: local, limits: { max_requests: 7 } }";
    let directory = combined(&[("policies/*", text)]).bundle.directory;
    let by_name = directory.by_name.unwrap();
    for service in directory.clusters.iter().map(|one| &**one).chain([&by_name.service]) {
        assert_eq!(
            (&service.zones, service.limits.max_requests),
            (&ZoneParams::Local, 7),
            "{}",
            service.name
        );
    }
    assert_eq!(by_name.service.calls.timeout.unwrap().as_secs(), 2);
    assert_eq!(
        (directory.local.timeout.unwrap().as_secs(), directory.local.connect_timeout.as_secs()),
        (9, 5)
    );
}

#[test]
fn another_change_rebuilds_nothing_that_has_the_default() {
    let all = ("policies/*", "timeout: 2s");
    let before = combined(&[all]).bundle;
    let mut now = combined(&[all, ("policies/new", "timeout: 1s")]).bundle;
    now.reuse(&before);
    let (before, now) = (before.directory, now.directory);
    assert!(before.clusters.iter().zip(&now.clusters).all(|(one, other)| Arc::ptr_eq(one, other)));
    assert!(Arc::ptr_eq(&before.by_name.unwrap(), &now.by_name.unwrap()));
}

#[test]
fn what_depends_on_the_application_has_no_default() {
    for (key, text, reason) in [
        ("policies/*", "health_check: { path: /healthz }", "cannot be set for all services"),
        ("policies/*", "session_affinity: { cookie: a }", "cannot be set for all services"),
        ("policies/*", "dns: a.example:80", "cannot be set in a shared policy"),
        ("policies/*", "endpoints: [a.example:80]", "cannot be set in a shared policy"),
        ("policies/*", "timeot: 1s", "unknown key"),
        ("policies/pay*", "timeout: 1s", "name"),
        ("policies/pay", "{ timeout: 1s, retry: { per_try_timeout: 2s } }", "OR210"),
    ] {
        let found = combined(&[(key, text)]).statuses[0].reason().unwrap_or_default();
        assert!(found.contains(reason), "{text}: {found}");
    }
}

#[test]
fn a_route_that_stops_inheriting_is_a_change() {
    let before = base(FILE);
    let mut now = base(&FILE.replace("service: filed }", "service: filed, timeout: 9s }")).bundle().clone();
    now.reuse(before.bundle());
    assert_eq!(Diff::between(before.bundle(), &now).changed, ["routes"]);
}

#[test]
fn an_attempt_that_outlasts_the_timeout_of_its_service_is_only_a_warning() {
    let file = base(&FILE.replace("timeout: 0s, ", ""));
    assert!(file.findings().items().iter().any(|item| item.code.id() == "OR210"));
}
