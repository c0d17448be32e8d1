//! What follows a canary to another service.

use bytes::Bytes;

use super::*;
use crate::{MAX_RECORDS, ProcessEnvironment, Text};

fn base(service: &str) -> Base {
    let file = format!(
        "
version: 1
service: {{ name: {service}, address: 192.0.2.1:8080 }}
mtls: {{ mode: disabled }}
mesh: {{ node: one, gossip_key: '{}', data_dir: none }}
routes: [{{ name: db, service: db }}]
services: {{ db: {{ connect_timeout: 7s }} }}
",
        "0123456789abcdef".repeat(4)
    );
    Base::load(&Text::read("outrigger.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment).unwrap()
}

fn record(key: &str, text: &str) -> Record {
    Record::from_key(key, Bytes::copy_from_slice(text.as_bytes())).unwrap()
}

fn canary(service: &str, to: &str, percent: u8) -> Record {
    record(&format!("canaries/{service}"), &format!("{{ to: {to}, percent: {percent} }}"))
}

/// The names of the rules and rate limits at a sidecar of `service`.
fn applied(service: &str, canaries: &[Record]) -> String {
    let entries = [
        record("intentions/allow", "{ source: web, action: allow, destination: pay }"),
        record("intentions/deny", "{ source: cart, action: deny, destination: pay }"),
        record("intentions/only", "{ source: batch, action: deny, only: { services: [pay] } }"),
        record("intentions/torn", "{ source: old, action: deny, destination: pay, what: 1 }"),
        record("ratelimits/limit", "{ rate: 5/s, destination: pay }"),
    ];
    let directory = base(service).overlay(&[&entries, canaries].concat()).bundle.directory;
    let rules = match &directory.intentions {
        Intentions::Configured(params) => &params.rules[..],
        Intentions::Absent(_) => &[],
    };
    let limits = directory.local.traffic.limits.iter().map(|limit| &*limit.name);
    rules.iter().map(|rule| &*rule.name).chain(limits).collect::<Vec<_>>().join(" ")
}

#[test]
fn rules_and_limits_of_a_service_apply_to_its_new_versions() {
    let all = "allow deny only intentions/torn limit";
    assert_eq!(applied("pay-v2", &[]), "");
    assert_eq!(applied("pay-v2", &[canary("pay", "pay-v2", 1)]), all);
    assert_eq!(applied("pay-v3", &[canary("pay", "pay-v2", 100), canary("pay-v2", "pay-v3", 1)]), all);
    assert_eq!(applied("pay-v2", &[canary("pay", "pay-v2", 50), canary("pay-v2", "pay", 50)]), all);
}

#[test]
fn a_canary_opens_no_unrelated_service() {
    assert_eq!(applied("bank", &[canary("pay", "bank", 1)]), "deny only intentions/torn limit");
    assert_eq!(applied("bank", &[canary("pay", "bank", 0)]), "");
}

#[test]
fn rules_about_a_caller_apply_to_its_new_version() {
    let names = applied("pay", &[canary("cart", "basket", 1), canary("web", "web-v2", 1)]);
    assert!(names.contains("canaries/basket/deny canaries/web-v2/allow"), "{names}");
    assert!(!applied("pay", &[canary("web", "bank", 1)]).contains("canaries/"));
}

#[test]
fn rules_follow_a_canary_as_far_as_it_is_approved() {
    let by = |service: &str, who: &str| {
        [record(
            &format!("canaries/{service}"),
            &format!("{{ to: {service}-v2, percent: 5, approved_by: {who} }}"),
        )]
    };
    assert_eq!(applied("pay-v2", &by("pay", "nobody")), "limit");
    assert_eq!(applied("pay-v2", &by("pay", "target")), "allow deny only intentions/torn limit");
    assert!(!applied("pay", &by("web", "target")).contains("canaries/"));
}

#[test]
fn versions_differ_only_in_a_number_at_the_end() {
    for (one, other) in [("pay", "pay-v2"), ("pay-v2", "pay-v3"), ("pay", "pay2"), ("pay", "pay-1.4")] {
        assert!(is_version_of(one, other), "{one} {other}");
    }
    for (one, other) in [("pay", "pay-admin"), ("pay", "payv2"), ("pay", "pay-v"), ("1", "2")] {
        assert!(!is_version_of(one, other), "{one} {other}");
    }
}

#[test]
fn a_caller_follows_a_chain_of_canaries_with_the_settings_of_the_service() {
    let chain = [canary("db", "db-v2", 100), canary("db-v2", "db-v3", 10)];
    let timeouts = |records: &[Record]| {
        let directory = base("web").overlay(records).bundle.directory;
        assert_eq!(directory.canaries.len(), 2);
        directory.clusters.iter().map(|cluster| cluster.connect_timeout.as_secs()).collect::<Vec<_>>()
    };
    assert_eq!(timeouts(&chain), [7, 7, 7]);
    let own = record("policies/db-v2", "{ connect_timeout: 9s }");
    assert_eq!(timeouts(&[&chain[..], &[own]].concat()), [7, 9, 9]);
}

#[test]
fn finished_canaries_displace_no_entry() {
    let finished: Vec<Record> = (0..=MAX_RECORDS).map(|at| canary(&format!("a{at}"), "b", 0)).collect();
    for entry in [record("routes/new", "{ service: db, match: { path: /a } }"), canary("db", "version=v2", 5)]
    {
        base("web").check(&finished, &entry).unwrap();
    }
}
