//! What hides which entry, at a sidecar that has had no requests.

use super::*;
use outrigger_config::{Base, ProcessEnvironment, Text};

/// The reasons for the last of `entries`, if the file has these `listeners`.
fn reasons(listeners: &str, entries: &[(&str, &'static str)]) -> Vec<String> {
    let file = format!(
        "version: 1\nservice: {{ name: web, address: '192.0.2.1:1' }}\nmtls: {{ mode: disabled }}\nlisteners: {{ {listeners} }}\n\
         mesh: {{ node: a, gossip_key: '{}', data_dir: /a, route_by_name: true }}",
        "0123456789abcdef".repeat(4)
    );
    let base = Base::load(&Text::read("a.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment).unwrap();
    let records: Vec<_> =
        entries.iter().map(|(key, text)| Record::from_key(key, (*text).into()).unwrap()).collect();
    let (last, earlier) = records.split_last().unwrap();
    let (current, proposed) = (base.overlay(earlier).bundle, base.overlay(&records));
    assert!(proposed.statuses.iter().all(|status| status.reason().is_none()), "{entries:?}");
    let found = find(&current, (&records, &proposed), &[last.key()].into());
    let joined = total([("web", &found[..])].into_iter());
    joined.iter().map(|one| format!("{}: {}", one.setting.as_deref().unwrap_or("all"), one.reason)).collect()
}

const CAPTURED: &str = "transparent: true, dns: '127.0.0.1:15053'";

#[test]
fn a_route_hides_only_the_changed_keys_of_a_policy_that_it_sets_otherwise() {
    let route =
        ("routes/slow", "{ match: { hosts: [pay] }, service: pay, timeout: 5s, retry: { attempts: 0 } }");
    for (policy, expected) in [
        ("{ timeout: 1s }", &["timeout: the route `slow` sets its own"][..]),
        (
            "{ retry: { attempts: 3, per_try_timeout: 1s } }",
            &["retry.attempts: the route `slow` sets its own"],
        ),
        ("{ timeout: 5s }", &[]),
        ("{ connect_timeout: 1s }", &[]),
    ] {
        assert_eq!(reasons("", &[route, ("policies/pay", policy)]), expected, "{policy}");
    }
    assert!(reasons("", &[route, ("policies/cart", "{ timeout: 1s }")]).is_empty());
}

#[test]
fn a_subset_or_another_service_hides_a_canary() {
    for canary in ["{ to: pay-v2, percent: 5 }", "{ to: version=v2, percent: 5 }"] {
        let with = |route| reasons("", &[("routes/a", route), ("canaries/pay", canary)]);
        assert!(with("{ match: { hosts: [pay] }, service: pay }").is_empty());
        assert_eq!(
            with("{ match: { hosts: [pay] }, service: pay, subset: { version: v1 } }"),
            ["all: the route `a` chooses instances with `subset`"]
        );
        assert_eq!(
            with("{ match: { hosts: [pay, pay.mesh] }, service: old }"),
            ["all: the route `a` sends the calls to another service"]
        );
    }
}

#[test]
fn a_shadowed_route_or_rule_is_told_the_other_one() {
    let route = "{ match: { hosts: [pay] }, service: pay }";
    assert_eq!(
        reasons("", &[("routes/a", route), ("routes/b", route)]),
        ["all: route `a` matches all of its requests"]
    );
    let rules = [
        ("intentions/a", "{ source: anonymous, action: deny, destination: web }"),
        ("intentions/b", "{ source: anonymous, action: allow, destination: web }"),
    ];
    assert_eq!(reasons("", &rules), ["all: rule `a` takes precedence"]);
}

#[test]
fn a_route_for_visitors_hides_only_what_concerns_its_own_requests() {
    let listeners = &format!("{CAPTURED}, http: [{{ name: public, address: '0.0.0.0:80' }}]");
    let published =
        ("routes/a", "{ listeners: [public], match: { hosts: [pay] }, service: pay, timeout: 5s }");
    let inside = ("routes/b", "{ match: { hosts: [pay, pay.mesh] }, service: pay }");
    let diverted = ("routes/a", "{ listeners: [public], match: { hosts: [pay] }, service: old }");
    let policy = ("policies/pay", "{ timeout: 1s }");
    for entries in [&[published][..], &[published, inside], &[diverted, policy]] {
        assert_eq!(reasons(listeners, entries), [""; 0], "{entries:?}");
    }
    assert_eq!(reasons(listeners, &[published, policy]), ["timeout: the route `a` sets its own"]);
    let second = ("routes/b", published.1);
    assert_eq!(reasons(listeners, &[published, second]), ["all: route `a` matches all of its requests"]);
}

#[test]
fn a_new_route_or_rule_is_told_what_it_hides() {
    let (policy, canary) =
        (("policies/pay", "{ timeout: 1s }"), ("canaries/pay", "{ to: version=v2, percent: 5 }"));
    let pinned =
        ("routes/a", "{ match: { hosts: [pay] }, service: pay, subset: { version: v1 }, timeout: 5s }");
    assert_eq!(
        reasons("", &[policy, canary, pinned]),
        ["all: the route `a` chooses instances with `subset`", "timeout: the route `a` sets its own"]
    );
    let unrelated = ("routes/c", "{ match: { hosts: [cart] }, service: cart }");
    assert_eq!(reasons("", &[policy, canary, pinned, ("routes/b", pinned.1), unrelated]), [""; 0]);
    assert_eq!(
        reasons("", &[("routes/b", pinned.1), pinned]),
        ["all: route `a` matches all of its requests"]
    );
    let rules = [
        ("intentions/b", "{ source: anonymous, action: allow, destination: web }"),
        ("intentions/a", "{ source: anonymous, action: deny, destination: web }"),
    ];
    assert_eq!(reasons("", &rules), ["all: rule `a` takes precedence"]);
}

#[test]
fn a_rule_or_limit_for_the_service_of_an_edge_is_not_for_its_visitors() {
    let public = "http: [{ name: public, address: '0.0.0.0:80' }]";
    for entry in [
        ("intentions/a", "{ source: anonymous, action: deny, destination: web }"),
        ("ratelimits/a", "{ destination: web, rate: 1/m }"),
    ] {
        assert_eq!(
            reasons(public, &[entry]),
            ["all: it does not apply to the visitors of the listener `public`"]
        );
        assert_eq!(reasons("", &[entry]), [""; 0]);
    }
}
