//! Tests of a configuration file with valid and invalid records.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::{Diff, ProcessEnvironment, routes_in_order};
use outrigger_policy::authz::{Action, RuleParams, RuleSource, Scope};

const FILE: &str = "
version: 1
service: { name: web, address: 192.0.2.1:8080 }
mtls: { mode: disabled }
services:
  api: { endpoints: [127.0.0.1:9000] }
  raw: { protocol: tcp, endpoints: [127.0.0.1:9001] }
routes:
  - name: first
    match: { path_prefix: /a }
    service: api
  - name: second
    match: { path_prefix: /b }
    service: api
intentions:
  roles: { read: [{ methods: [GET] }] }
  rules:
    - { name: own, source: shop, action: allow }
";

fn base(text: &str) -> Base {
    let text = Text::read("outrigger.yaml", text.as_bytes()).unwrap();
    Base::load(&text, &ProcessEnvironment).unwrap_or_else(|findings| panic!("{:?}", findings.items()))
}

fn record(key: &str, text: &str) -> Record {
    Record::from_key(key, Bytes::copy_from_slice(text.as_bytes())).unwrap()
}

fn reasons(overlaid: &CombinedConfig) -> Vec<String> {
    let reason = |standing: &RecordStatus| match standing {
        RecordStatus::Applied(_) => "applied".to_owned(),
        RecordStatus::NotApplicable => "elsewhere".to_owned(),
        RecordStatus::Quarantined(_) | RecordStatus::Widened(_) => standing.reason().unwrap_or_default(),
    };
    overlaid.statuses.iter().map(reason).collect()
}

fn names(overlaid: &CombinedConfig) -> Vec<&str> {
    overlaid.bundle.directory.routes.iter().map(|route| &*route.name).collect()
}

fn rules(bundle: &Config) -> Vec<&str> {
    match &bundle.directory.intentions {
        Intentions::Absent(_) => Vec::new(),
        Intentions::Configured(given) => given.rules.iter().map(|rule| &*rule.name).collect(),
    }
}

#[test]
fn a_stored_route_replaces_the_file_route_of_its_name_and_others_are_appended() {
    let records = [
        record("routes/z", "service: api\nmatch: { path_prefix: /z }\n"),
        record("routes/a/canary", "{\"name\": \"a/canary\", \"service\": \"api\"}"),
        record("routes/first", "redirect: { path: /b }\nmatch: { path_prefix: /a }\n"),
    ];
    let overlaid = base(FILE).overlay(&records);
    assert_eq!(reasons(&overlaid), ["applied"; 3]);
    assert_eq!(names(&overlaid), ["first", "second", "a/canary", "z"]);
    let first = &overlaid.bundle.directory.routes[0];
    assert!(matches!(first.action, outrigger_policy::route::Action::Redirect(_)), "{first:?}");
}

#[test]
fn among_equally_specific_routes_those_of_the_file_come_first() {
    let overlaid = base(FILE)
        .overlay(&[record("routes/0", "{ service: api, match: { path_prefix: /a, methods: [GET] } }")]);
    let order = routes_in_order(&overlaid.bundle);
    let rank = |name: &str| order.lines().position(|line| line.contains(name)).unwrap();
    // More specific than the route in the file, so it comes first, as in one file.
    assert!(rank(" 0 ") < rank("first"), "{order}");
    let overlaid = base(FILE).overlay(&[record("routes/0", "{ service: api, match: { path_prefix: /a } }")]);
    let RecordStatus::Applied(warnings) = &overlaid.statuses[0] else { panic!("{:?}", reasons(&overlaid)) };
    assert_eq!(warnings.items()[0].code, codes::SHADOWED);
}

#[test]
fn a_bad_record_is_left_out_with_its_reason_and_the_rest_applies() {
    let records = [
        record("routes/good", "service: api"),
        record("routes/unknown", "service: apu"),
        record("routes/renamed", "{ name: other, service: api }"),
        record("routes/torn", "service: [api"),
        record("routes/empty", " \n"),
        record("routes/list", "[service, api]"),
        record("routes/bytes", "service: raw"),
        record("routes/secret", "direct_response: { status: 200, body: \"${file:/etc/passwd}\" }"),
        record("routes/bad name", "service: api"),
        record("routes/first", "{ service: api, retry: { attempts: many } }"),
        record("intentions/own", "{ source: shop, action: deny }"),
        record("intentions/role", "{ source: shop, action: allow, role: write }"),
        record("intentions/where", "{ source: shop, action: allow, destination: \"a b\" }"),
        record("intentions/fine", "{ source: shop, action: allow, role: read }"),
    ];
    let overlaid = base(FILE).overlay(&records);
    let codes: Vec<String> =
        reasons(&overlaid).iter().map(|reason| reason.split(':').next().unwrap().to_owned()).collect();
    assert_eq!(
        codes,
        [
            "applied", "OR201", "OR250", "OR101", "OR250", "OR107", "OR230", "OR113", "OR112", "OR107",
            "OR250", "OR240", "OR250", "applied"
        ],
        "{:#?}",
        reasons(&overlaid)
    );
    assert_eq!(names(&overlaid), ["first", "second", "good"]);
    // An invalid `deny` rule still denies its source, even if its name is taken.
    assert_eq!(rules(&overlaid.bundle), ["own", "fine", "intentions/own"]);
}

#[test]
fn a_tcp_listener_takes_no_shared_route_away_unless_its_service_is_declared_as_tcp() {
    let (route, policy) = (record("routes/a", "service: pay"), record("policies/pay", "connect_timeout: 1s"));
    for (services, expected) in
        [("{}", "applied"), ("{ pay: {} }", "applied"), ("{ pay: { protocol: tcp } }", "OR230")]
    {
        let base = base(&format!(
            "version: 1\nservice: {{ name: web, address: '192.0.2.1:1' }}\nmtls: {{ mode: disabled }}\nservices: {services}\n\
             listeners: {{ tcp: [{{ name: pay, address: '127.0.0.1:2', service: pay }}] }}\n\
             mesh: {{ node: a, gossip_key: '{}', data_dir: /a, route_by_name: true }}",
            "0123456789abcdef".repeat(4)
        ));
        for records in [&[route.clone()][..], &[route.clone(), policy.clone()]] {
            let overlaid = base.overlay(records);
            let (reasons, pay) = (reasons(&overlaid), &overlaid.bundle.directory.clusters[0]);
            assert!(reasons[0].starts_with(expected), "{services}: {reasons:?}");
            assert_eq!(
                pay.protocol == outrigger_snapshot::Protocol::Tcp,
                expected != "applied",
                "{services}"
            );
        }
    }
}

#[test]
fn an_invalid_deny_rule_still_denies_its_source() {
    for (text, expected) in [
        ("{ source: x, action: deny, role: unknown }", Some(RuleSource::Service("x".into()))),
        ("{ source: x, action: deny, at: night }", Some(RuleSource::Service("x".into()))),
        ("{ source: x, action: block }", Some(RuleSource::Service("x".into()))),
        ("{ source: \"x*\", action: deny, permissions: [{}] }", Some(RuleSource::ServicePrefix("x".into()))),
        ("{ source: [x, y], action: deny }", Some(RuleSource::Any)),
        (
            "{ source: x, action: deny, role: unknown, destination: [web, shop] }",
            Some(RuleSource::Service("x".into())),
        ),
        ("{ source: x, action: deny, role: unknown, destination: shop }", None),
        ("{ source: x, action: allow, role: unknown }", None),
        ("{ service: api }", None),
        ("[x]", None),
        ("x: [", None),
    ] {
        for file in [FILE, FILE.split("intentions:").next().unwrap()] {
            let overlaid = base(file).overlay(&[record("intentions/n", text)]);
            let found = match &overlaid.bundle.directory.intentions {
                Intentions::Absent(_) => None,
                Intentions::Configured(given) => {
                    given.rules.iter().find(|rule| &*rule.name == "intentions/n").cloned()
                }
            };
            let is_whole = |rule: &RuleParams| {
                rule.action == Action::Deny
                    && matches!(rule.scope, Scope::Everything)
                    && rule.claims.is_empty()
            };
            assert!(found.iter().all(is_whole), "{text}");
            assert_eq!(found.map(|rule| rule.source), expected, "{text}");
            assert_eq!(reasons(&overlaid)[0].contains("everything is denied"), expected.is_some(), "{text}");
        }
    }
}

#[test]
fn deny_rules_are_exempt_from_the_record_limit() {
    let mut records: Vec<Record> =
        (0..=MAX_RECORDS).map(|n| record(&format!("routes/{n:04}"), "service: api")).collect();
    let denials = (0..MAX_RECORDS + 9).map(|n| format!("{{ source: s{n}, action: deny }}"));
    records.extend(denials.enumerate().map(|(n, text)| record(&format!("intentions/{n:04}"), &text)));
    let base = base(FILE);
    let overlaid = base.overlay(&records);
    assert_eq!(rules(&overlaid.bundle).len(), MAX_RECORDS + 10);
    assert!(
        base.check(&records, &record("intentions/one-more", "{ source: anonymous, action: deny }")).is_ok()
    );
    assert!(base.check(&records, &record("intentions/allowed", "{ source: x, action: allow }")).is_ok());
}

#[test]
fn the_rules_of_one_service_displace_neither_routes_nor_the_rules_of_another() {
    let rule = |name: &str, to: &str| {
        record(
            &format!("intentions/{name}"),
            &format!("{{ source: s{name}, destination: {to}, action: allow }}"),
        )
    };
    let base = base(FILE);
    let own = "web";
    let mut records: Vec<Record> = (0..MAX_RECORDS).map(|n| rule(&n.to_string(), own)).collect();
    assert!(base.check(&records, &rule("more", own)).is_err());
    assert!(base.check(&records, &rule("more", "other")).is_ok());
    let route = record("routes/z", "service: api");
    assert!(base.check(&records, &route).is_ok());
    records.push(route);
    assert!(base.overlay(&records).statuses.iter().all(|status| status.reason().is_none()));
}

#[test]
fn no_number_of_entries_of_one_service_displaces_those_of_another_or_of_the_operator() {
    let limit = |name: &str, to: &str, padding: usize| {
        record(
            &format!("ratelimits/{name}"),
            &format!("{{ rate: 1/s, destination: '{to}' }} #{}", "x".repeat(padding)),
        )
    };
    // More than sidecars parse, and all that they take.
    let foreign = (0..17).map(|n| limit(&format!("a{n}"), "other", MAX_RECORD_BYTES - 100));
    let own = [limit("b", "web", MAX_RECORD_BYTES - 40), limit("c", "*", 0)];
    let overlaid = base(FILE).overlay(&foreign.chain(own).collect::<Vec<_>>());
    assert_eq!(reasons(&overlaid)[16..], ["elsewhere", "applied", "applied"]);

    let policy = |name: &str, size| {
        record(&format!("policies/{name}"), &format!("slow_start: 1s #{}", "x".repeat(size)))
    };
    let base = base(&FILE.replace("services:", "services:\n  a: { endpoints: [127.0.0.1:9] }"));
    let overlaid = base.overlay(&[policy("a", MAX_RECORD_BYTES - 20), policy("api", 0)]);
    assert_eq!(reasons(&overlaid)[1], "applied");
}

#[test]
fn the_entries_for_a_cluster_have_larger_limits_and_displace_no_others() {
    let limit = |name: &str, to: &str| {
        let padding = "x".repeat(MAX_RECORD_BYTES - 100);
        record(&format!("ratelimits/{name}"), &format!("{{ rate: 1/s, destination: '{to}' }} #{padding}"))
    };
    let overlaid = base(FILE).overlay(&[limit("a", "*.*"), limit("b", "*.*"), limit("c", "*")]);
    assert_eq!(reasons(&overlaid), ["applied"; 3]);
    for (key, text, expected) in [
        ("routes/a", "match: { hosts: [api.prod_80] }", true),
        ("routes/a", "{ match: { hosts: [example.org], path_prefix: /a }, service: api_80 }", false),
        ("policies/api.prod_80", "slow_start: 1s", true),
        ("intentions/a", "destination: api", false),
    ] {
        assert_eq!(record(key, text).is_for_cluster(), expected, "{key}: {text}");
    }
}

#[test]
fn the_name_of_a_rule_in_the_file_is_free_for_other_services() {
    let rule = |to: &str| {
        record("intentions/own", &format!("{{ name: own, source: x, action: allow, destination: {to} }}"))
    };
    assert!(base(FILE).check(&[], &rule("other")).is_ok());
    assert!(base(FILE).check(&[], &rule("web")).is_err());
}

#[test]
fn a_finding_points_into_the_text_of_its_record_and_names_other_places() {
    let base = base(FILE);
    let text = "# ü\nmatch: { path_prefix: /x }\nservice: apu\n";
    let errors = base.check(&[], &record("routes/x", text)).unwrap_err();
    let item = &errors.items()[0];
    assert_eq!((item.line, item.column, item.path.as_str()), (3, 10, "service"));
    assert_eq!((item.file.as_str(), item.help.as_deref()), ("routes/x", Some("did you mean `api`?")));
    assert!(item.notes.iter().any(|note| note.ends_with("outrigger.yaml:6")), "{:?}", item.notes);
}

#[test]
fn a_rule_applies_only_to_its_destination_services() {
    let records = [
        record("intentions/a", "{ source: x, action: allow, destination: web }"),
        record("intentions/b", "{ source: x, action: allow, destination: shop }"),
        record("intentions/c", "{ source: x, action: deny, destination: \"we*\" }"),
        record("intentions/d", "{ source: y, action: deny, destination: \"*\" }"),
    ];
    let overlaid = base(FILE).overlay(&records);
    assert_eq!(reasons(&overlaid), ["applied", "elsewhere", "applied", "applied"]);
    assert_eq!(rules(&overlaid.bundle), ["own", "a", "c", "d"]);
}

#[test]
fn a_rule_for_another_service_is_validated_except_for_its_roles() {
    let base = base(FILE);
    let check = |text: &str| base.check(&[], &record("intentions/x", text)).is_ok();
    assert!(check("{ source: x, action: allow, destination: shop, role: theirs }"));
    assert!(!check("{ source: x, action: allow, role: theirs }"));
    assert!(!check("{ source: x, action: alow, destination: shop }"));
}

#[test]
fn a_stored_rule_does_not_change_the_default_action() {
    let text = FILE.split("intentions:").next().unwrap();
    let overlaid = base(text).overlay(&[record("intentions/x", "{ source: anonymous, action: deny }")]);
    let Intentions::Configured(given) = &overlaid.bundle.directory.intentions else {
        panic!("intentions must be configured")
    };
    assert_eq!(given.default_action, outrigger_policy::authz::Action::Allow);
}

#[test]
fn a_record_that_conflicts_with_the_file_is_found_among_many() {
    let text = FILE.replace("services:", "mesh: { node: a, gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef', data_dir: none }\nservices:\n  db: { retry: { per_try_timeout: 5s } }");
    let base = base(&text);
    let mut records: Vec<Record> =
        (0..20).map(|n| record(&format!("routes/r{n:02}"), &format!("service: other{n}"))).collect();
    records.insert(7, record("policies/db", "timeout: 1s"));
    let overlaid = base.overlay(&records);
    let found: Vec<usize> =
        (0..records.len()).filter(|at| overlaid.statuses[*at].reason().is_some()).collect();
    assert_eq!(found, [7], "{:?}", reasons(&overlaid));
    assert!(reasons(&overlaid)[7].contains("outrigger.yaml:"), "{}", reasons(&overlaid)[7]);
}

#[test]
fn file_secrets_stay_masked_only_in_routes_that_are_not_replaced() {
    let text = FILE.replace(
        "    service: api\n",
        "    service: api\n    headers: { request: { set: { x-a: \"${env:PATH}\" } } }\n",
    );
    let overlaid = base(&text).overlay(&[record("routes/first", "service: api")]);
    assert_eq!(overlaid.bundle.masked, ["/routes/1/headers/request/set/x-a"]);
}

#[test]
fn the_number_and_size_of_records_are_limited() {
    let many: Vec<Record> =
        (0..=MAX_RECORDS).map(|n| record(&format!("routes/{n:04}"), "service: api")).collect();
    let base = base(FILE);
    let overlaid = base.overlay(&many);
    let left: Vec<usize> = (0..many.len()).filter(|at| overlaid.statuses[*at].reason().is_some()).collect();
    assert_eq!(left, [MAX_RECORDS]);
    assert!(base.check(&many[..MAX_RECORDS], &many[MAX_RECORDS]).is_err());
    assert!(base.check(&many[..MAX_RECORDS], &many[0]).is_ok());
    let large = record("routes/large", &format!("service: api # {}", "x".repeat(MAX_RECORD_BYTES)));
    assert!(base.check(&[], &large).is_err());
}

const MESH: &str = "mesh: { node: a, gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef', data_dir: none }\n";

fn cluster<'o>(overlaid: &'o CombinedConfig, name: &str) -> &'o outrigger_snapshot::ClusterParams {
    let clusters = &overlaid.bundle.directory.clusters;
    clusters.iter().find(|cluster| *cluster.name == *name).unwrap_or_else(|| panic!("no {name}"))
}

#[test]
fn each_key_of_a_policy_replaces_that_key_of_the_service() {
    let text = FILE.replace(
        "api: { endpoints: [127.0.0.1:9000] }",
        "api: { endpoints: [127.0.0.1:9000], connect_timeout: 3s, slow_start: 5s, limits: { max_requests: 7, max_retries: 3 } }",
    );
    let base = base(&text);
    let policy = "{ name: api, slow_start: 9s, limits: { max_requests: 8 }, idle_timeout: 20s }";
    let overlaid = base.overlay(&[record("policies/api", policy)]);
    assert_eq!(reasons(&overlaid), ["applied"]);
    let (api, raw) = (cluster(&overlaid, "api"), cluster(&overlaid, "raw"));
    let seconds = [api.connect_timeout, api.slow_start, api.idle_timeout].map(|time| time.as_secs());
    assert_eq!(seconds, [3, 9, 20]);
    // A record replaces a key as a whole: missing fields get their defaults.
    let usual = cluster(&base.overlay(&[]), "raw").limits.clone();
    assert_eq!((api.limits.max_requests, api.limits.max_retries), (8, usual.max_retries));
    assert_eq!(raw.limits, usual);
    assert_eq!(api.source, base.bundle().directory.clusters[0].source);
}

#[test]
fn a_policy_cannot_set_endpoints_protocol_or_tls() {
    let records = [
        record("policies/api", "{ endpoints: [10.0.0.1:1] }"),
        record("policies/raw", "{ protocol: http1, tls: { mode: disabled } }"),
        record("policies/a/b", "{ slow_start: 1s }"),
        record("policies/none", "[slow_start]"),
        record("policies/other", "{ slow_start: 1s }"),
    ];
    let overlaid = base(FILE).overlay(&records);
    let codes: Vec<String> =
        reasons(&overlaid).iter().map(|reason| reason.split(':').next().unwrap().to_owned()).collect();
    assert_eq!(codes, ["OR250", "OR250", "OR112", "OR250", "elsewhere"], "{:#?}", reasons(&overlaid));
}

#[test]
fn a_bad_policy_is_left_out_and_its_service_stays_as_it_was() {
    let base = base(FILE);
    for (text, code) in [
        ("{ circuit_braker: { consecutive_errors: 3 } }", "OR104"),
        ("{ slow_start: 5 }", "OR108"),
        ("slow_start: ${env:HOME}", "OR113"),
        ("{ name: raw, slow_start: 5s }", "OR250"),
    ] {
        let overlaid = base.overlay(&[record("policies/api", text), record("routes/good", "service: api")]);
        let reason = overlaid.statuses[0].reason().unwrap_or_default();
        assert!(reason.starts_with(code), "{text}: {reason}");
        assert_eq!(names(&overlaid), ["first", "second", "good"]);
        let good = base.overlay(&[record("routes/good", "service: api")]);
        assert!(Diff::between(&good.bundle, &overlaid.bundle).is_empty());
    }
    let errors = base.check(&[], &record("policies/api", "{ limits: { max_requests: 0 } }")).unwrap_err();
    assert_eq!((errors.items()[0].line, errors.items()[0].column), (1, 27), "{:?}", errors.items());
}

#[test]
fn a_policy_applies_to_any_called_service_including_those_of_stored_routes() {
    let text = FILE.replace("services:\n", &format!("{MESH}services:\n"))
        + "listeners: { tcp: [{ name: db, address: 127.0.0.1:0, service: db }] }\n";
    let base = base(&text);
    let policy = |name: &str| record(&format!("policies/{name}"), "{ slow_start: 9s }");
    let records = [
        record("routes/x", "split: [{ service: one, weight: 1 }, { service: two, weight: 1 }]"),
        record("routes/y", "{ service: api, match: { path: /y }, mirror: { service: three } }"),
        policy("one"),
        policy("two"),
        policy("three"),
        policy("db"),
        policy("nobody"),
    ];
    let overlaid = base.overlay(&records);
    assert_eq!(reasons(&overlaid)[2..], ["applied", "applied", "applied", "applied", "elsewhere"]);
    for name in ["one", "two", "three", "db"] {
        assert_eq!(cluster(&overlaid, name).slow_start.as_secs(), 9, "{name}");
    }
    // The protocol still follows from where the file refers to the service.
    assert_eq!(cluster(&overlaid, "db").protocol, outrigger_snapshot::Protocol::Tcp);
    assert!(overlaid.bundle.directory.clusters.iter().all(|cluster| &*cluster.name != "nobody"));
    // The check reports errors even for services that this sidecar does not use.
    assert!(base.check(&[], &policy("nobody")).is_ok());
    assert!(base.check(&[], &record("policies/nobody", "{ slow_start: soon }")).is_err());
}

#[test]
fn a_secret_that_a_policy_replaces_leaves_the_mask_list() {
    let health = "health_check: { path: /h, headers: { x-a: \"${env:PATH}\" } }";
    let text =
        FILE.replace("endpoints: [127.0.0.1:9000] }", &format!("endpoints: [127.0.0.1:9000], {health} }}"));
    let base = base(&text);
    assert_eq!(base.bundle().masked, ["/services/api/health_check/headers/x-a"]);
    let other = base.overlay(&[record("policies/api", "{ slow_start: 1s }")]);
    assert_eq!(other.bundle.masked, base.bundle().masked);
    assert!(
        base.overlay(&[record("policies/api", "{ health_check: { tcp: true } }")]).bundle.masked.is_empty()
    );
}

fn limits(overlaid: &CombinedConfig) -> Vec<String> {
    let limits = overlaid.bundle.directory.local.traffic.limits.iter();
    limits.map(|limit| format!("{} {}", limit.name, limit.rate.count)).collect()
}

#[test]
fn a_stored_limit_is_added_to_those_of_the_file_and_keeps_its_name() {
    let records = [
        record("ratelimits/b", "{ rate: 2/s }"),
        record("ratelimits/a", "{ name: a, rate: 1/s, key: { header: x-tenant }, destination: web }"),
        record("ratelimits/far", "{ rate: 3/s, destination: shop }"),
        record("ratelimits/bad", "{ rate: 3 }"),
        record("ratelimits/list", "[rate, 3/s]"),
        record("ratelimits/where", "{ rate: 3/s, destination: [web] }"),
    ];
    let service = "service: { name: web, address: 192.0.2.1:8080";
    for (more, of_the_file) in [
        ("", &[][..]),
        (", rate_limit: { rate: 9/s }", &["inbound#1 9"]),
        (", rate_limit: [{ rate: 9/s }, { rate: 8/m }]", &["inbound#1 9", "inbound#2 8"]),
    ] {
        let overlaid = base(&FILE.replace(service, &format!("{service}{more}"))).overlay(&records);
        let applied: Vec<bool> =
            overlaid.statuses.iter().map(|standing| matches!(standing, RecordStatus::Applied(_))).collect();
        assert_eq!(applied, [true, true, false, false, false, false], "{:?}", reasons(&overlaid));
        assert_eq!(reasons(&overlaid)[2], "elsewhere");
        assert_eq!(limits(&overlaid), [of_the_file, &["a 1", "b 2"]].concat());
    }
}

fn text() -> impl Strategy<Value = String> {
    let fits = ["service: api", "{ service: api, match: { path_prefix: /q } }", "redirect: { path: /x }"];
    let rules =
        ["{ source: a, action: allow }", "{ source: '*', action: deny, destination: web }", "{ rate: 7/s }"];
    let policies = ["{ slow_start: 1s }", "{ load_balancer: { policy: random }, zones: { mode: none } }"];
    let wrong =
        ["service: nobody", "{", "a: &a 1", "service: raw", "name: \u{e9}", "- - -", "service: ${env:PATH}"];
    let known =
        fits.into_iter().chain(rules).chain(policies).chain(wrong).map(str::to_owned).collect::<Vec<_>>();
    prop_oneof![prop::sample::select(known), any::<String>()]
}

fn records() -> impl Strategy<Value = BTreeMap<String, String>> {
    let key = prop_oneof![
        "(routes|intentions|ratelimits)/(first|own|[a-c]{1,2})",
        "policies/(api|raw|[a-c])",
        "(routes|intentions|policies|ratelimits)/.{0,4}"
    ];
    prop::collection::btree_map(key, text(), 0..8)
}

/// A file that refers to services without defining them: for HTTP, for TCP, and for both.
const NAMING: &str = "
version: 1
service: { name: web, address: 192.0.2.1:8080 }
mtls: { mode: disabled }
mesh: { node: a, gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef', data_dir: none }
listeners: { tcp: [{ name: db, address: 127.0.0.1:0, service: db }] }
services:
  api: { endpoints: [127.0.0.1:9000] }
  raw: { protocol: tcp, endpoints: [127.0.0.1:9001] }
  other: { endpoints: [127.0.0.1:9002], health_check: { path: /, headers: { x-a: \"${env:PATH}\" } } }
routes:
  - { name: first, match: { path_prefix: /a }, service: one }
  - { name: second, match: { path_prefix: /b }, service: api, mirror: { service: two } }
  - { name: tunnel, match: { methods: [CONNECT], hosts: [one] }, service: one }
  - { name: bytes, match: { methods: [CONNECT], hosts: [two] }, split: [{ service: two, weight: 1 }, { service: c, weight: 1 }] }
  - { name: secret, match: { path: /s }, service: api, headers: { request: { set: { x-a: \"${env:PATH}\" } } } }
intentions: { rules: [{ name: own, source: shop, action: allow }] }
";

/// The records that are valid on their own for `base`, in order.
fn candidates(base: &Base, stored: &BTreeMap<String, String>) -> Vec<Candidate> {
    let (mut live, mut offset) = (Vec::new(), base.parsed.sources.end() + GAP);
    for (key, text) in stored {
        if let Ok(candidate) =
            Candidate::read(&record(key, text), (live.len(), offset), base, &Succession::default())
        {
            offset += text.len() + GAP;
            live.push(candidate);
        }
    }
    live
}

fn naming_records() -> impl Strategy<Value = BTreeMap<String, String>> {
    let service = "(api|raw|other|one|two|db|a|b|c)";
    let text = prop_oneof![
        service.prop_map(|service| format!("service: {service}")),
        service.prop_map(|service| format!("{{ service: {service}, match: {{ path_prefix: /b }} }}")),
        service.prop_map(|service| format!("{{ service: {service}, match: {{ methods: [CONNECT] }} }}")),
        service.prop_map(|service| format!("{{ service: api, mirror: {{ service: {service} }} }}")),
        Just("redirect: { path: /x }".to_owned()),
        text(),
    ];
    let key = prop_oneof![
        3 => "routes/(first|second|tunnel|bytes|secret|[a-c])",
        1 => "policies/(api|raw|other|one|two|db|[a-c])",
        1 => "(intentions|ratelimits)/[a-c]"
    ];
    prop::collection::btree_map(key, text, 0..6)
}

#[test]
fn only_the_parts_of_a_large_file_that_records_name_are_parsed_again() {
    let (mut services, mut routes) = (String::new(), String::new());
    for number in 0..1000 {
        services += &format!("  s{number}: {{ endpoints: [127.0.0.1:9000] }}\n");
        routes +=
            &format!("  - {{ name: r{number}, match: {{ hosts: [h{number}] }}, service: s{number} }}\n");
    }
    let text = FILE.replace("services:\n", &format!("services:\n{services}"));
    let base = base(&text.replace("routes:\n", &format!("routes:\n{routes}")));
    let stored = [("routes/r7", "service: s8"), ("routes/x", "{ service: s8, match: { hosts: [h9] } }")];
    let stored = stored.map(|(key, text)| (key.to_owned(), text.to_owned())).into();
    let (root, _) = base.tree(&candidates(&base, &stored), ParseScope::Needed);
    let count = |key| root.get(key).map_or(0, |node: &Node| node.entries().len() + node.items().len());
    assert_eq!((count("services"), count("routes")), (1, 2));
    // Parts that were not read again are the same objects.
    let overlaid = base.overlay(&stored.iter().map(|(key, text)| record(key, text)).collect::<Vec<_>>());
    let (before, now) = (&base.bundle().directory, &overlaid.bundle.directory);
    let same = before.routes.iter().zip(&now.routes).filter(|(one, other)| Arc::ptr_eq(one, other)).count();
    assert_eq!((same, now.routes.len()), (before.routes.len() - 1, before.routes.len() + 1));
    assert!(before.clusters.iter().zip(&now.clusters).all(|(one, other)| Arc::ptr_eq(one, other)));
    // The warning about the route in the file for the same host is still reported.
    let RecordStatus::Applied(warnings) = &overlaid.statuses[1] else { panic!("{:?}", reasons(&overlaid)) };
    assert_eq!(warnings.items()[0].code, codes::SHADOWED);
}

#[test]
fn a_reload_reuses_exactly_the_unchanged_routes_and_services() {
    let file = FILE.replace("path_prefix: /b", "path_regex: /b+");
    let before = base(&file);
    for (old, new, expected) in [
        ("9000", "9000", "first second api raw"),
        ("9000", "9002", "first second raw"),
        ("/b+", "/b*", "first api raw"),
        ("routes:\n", "routes:\n  - { name: new, service: api }\n", "first second api raw"),
        ("routes:", "defaults: { timeout: 3s }\nroutes:", ""),
        ("routes:", "defaults: { connect_timeout: 3s }\nroutes:", "first second"),
    ] {
        let text = Text::read("outrigger.yaml", file.replace(old, new).as_bytes()).unwrap();
        let now = before.reload(&text, &ProcessEnvironment).unwrap();
        let (before, now) = (&before.bundle().directory, &now.bundle().directory);
        let routes = now.routes.iter().filter(|one| before.routes.iter().any(|old| Arc::ptr_eq(old, one)));
        let services =
            now.clusters.iter().filter(|one| before.clusters.iter().any(|old| Arc::ptr_eq(old, one)));
        let names: Vec<&str> = routes.map(|one| &*one.name).chain(services.map(|one| &*one.name)).collect();
        assert_eq!(names.join(" "), expected, "{new}");
    }
}

#[test]
fn applied_objects_are_reused_while_their_records_are_unchanged() {
    let base = base(NAMING);
    let apply_records = |records: &[(&str, &str)]| {
        base.overlay(&records.iter().map(|(key, text)| record(key, text)).collect::<Vec<_>>())
    };
    let before = apply_records(&[
        ("routes/a", "service: a"),
        ("routes/b", "service: api"),
        ("policies/a", "slow_start: 1s"),
    ]);
    let mut now = apply_records(&[
        ("routes/a", "service: a"),
        ("routes/b", "service: b"),
        ("policies/a", "slow_start: 2s"),
    ]);
    now.bundle.reuse(&before.bundle);
    let (before, now) = (&before.bundle.directory, &now.bundle.directory);
    let is_same = |name: &str| {
        let route = |routes: &[Arc<outrigger_policy::route::RouteParams>]| {
            routes.iter().find(|route| *route.name == *name).map(Arc::as_ptr)
        };
        route(&before.routes) == route(&now.routes)
    };
    assert_eq!(["first", "a", "b"].map(is_same), [true, true, false]);
    let slow_start =
        |name: &str| now.clusters.iter().find(|one| *one.name == *name).unwrap().slow_start.as_secs();
    assert_eq!(slow_start("a"), 2);
}

proptest! {
    #[test]
    fn a_partial_parse_of_the_file_equals_a_full_parse(stored in naming_records()) {
        let base = base(NAMING);
        let live = candidates(&base, &stored);
        let (needed, whole) = (base.compose(&live, ParseScope::Needed), base.compose(&live, ParseScope::Whole));
        // If the needed part is not enough, everything is read.
        prop_assert!(needed.bundle.is_none() || whole.bundle.is_some());
        if let (Some(one), Some(other)) = (&needed.bundle, &whole.bundle) {
            prop_assert_eq!(Diff::between(one, other), Diff::default());
            prop_assert_eq!(&one.masked, &other.masked);
        }
    }

    #[test]
    fn an_empty_overlay_equals_the_file(more in "[a-z]{1,8}") {
        let base = base(&FILE.replace("second", &format!("second-{more}")));
        let overlaid = base.overlay(&[]);
        prop_assert!(Diff::between(base.bundle(), &overlaid.bundle).is_empty());
    }

    #[test]
    fn any_records_yield_a_valid_configuration_that_contains_the_applied_ones(stored in records()) {
        let base = base(FILE);
        let records: Vec<Record> = stored.iter().map(|(key, text)| record(key, text)).collect();
        let overlaid = base.overlay(&records);
        prop_assert_eq!(overlaid.statuses.len(), records.len());
        let (mut routes, mut applied) = (vec!["first".to_owned(), "second".to_owned()], Vec::new());
        for (record, status) in records.iter().zip(&overlaid.statuses) {
            match status {
                RecordStatus::Applied(_) if record.kind == RecordKind::Route => applied.push(record.name.to_string()),
                RecordStatus::Applied(_) if record.kind == RecordKind::Intention => {
                    prop_assert!(rules(&overlaid.bundle).contains(&&*record.name));
                }
                RecordStatus::Applied(_) if record.kind == RecordKind::Limit => {
                    let applied = format!("{} 7", record.name);
                    prop_assert!(limits(&overlaid).contains(&applied));
                }
                // The policy for `*` names no service.
                RecordStatus::Applied(_) if record.is_default() => {}
                RecordStatus::Applied(_) => {
                    prop_assert!(overlaid.bundle.directory.clusters.iter().any(|one| one.name == record.name));
                }
                RecordStatus::NotApplicable => {}
                RecordStatus::Widened(_) => {
                    prop_assert!(rules(&overlaid.bundle).contains(&&*record.key()));
                }
                RecordStatus::Quarantined(_) => prop_assert!(status.reason().is_some()),
            }
        }
        applied.retain(|name| !routes.contains(name));
        routes.extend(applied);
        prop_assert_eq!(names(&overlaid), routes);
        prop_assert!(rules(&overlaid.bundle).contains(&"own"));
    }

    #[test]
    fn the_order_of_records_does_not_matter(stored in records(), seed in any::<usize>()) {
        let base = base(FILE);
        let records: Vec<Record> = stored.iter().map(|(key, text)| record(key, text)).collect();
        let mut rotated = records.clone();
        if !rotated.is_empty() {
            rotated.rotate_left(seed % records.len());
        }
        let (one, other) = (base.overlay(&records), base.overlay(&rotated));
        prop_assert!(Diff::between(&one.bundle, &other.bundle).is_empty());
        for (record, status) in records.iter().zip(&one.statuses) {
            let at = rotated.iter().position(|other| other == record).unwrap_or_default();
            prop_assert_eq!(status.reason(), other.statuses[at].reason());
        }
    }
}

#[test]
fn a_canary_gives_part_of_the_requests_to_a_service_of_the_file_or_the_mesh() {
    let canary = |key: &str, text: &str| {
        let overlaid = base(FILE).overlay(&[record(key, text)]);
        let shares = overlaid.bundle.directory.canaries.iter();
        let shares =
            shares.map(|one| format!("{} {} {}", one.service, one.to, one.percent)).collect::<Vec<_>>();
        let changed = Diff::between(base(FILE).bundle(), &overlaid.bundle).changed;
        assert_eq!(shares.is_empty(), !changed.contains(&"canaries".to_owned()), "{changed:?}");
        (reasons(&overlaid).remove(0), shares)
    };
    let (applied, none) = ("applied".to_owned(), Vec::<String>::new());
    let more = "{ \"to\": \"raw\", \"percent\": 5, \"state\": \"running\", \"of_tomorrow\": [] }";
    assert_eq!(canary("canaries/api", more), (applied, vec!["api raw 5".to_owned()]));
    assert_eq!(canary("canaries/shop", more), ("elsewhere".to_owned(), none.clone()));
    for (text, why) in [
        ("{ to: api, percent: 5 }", "cannot be a new version of itself"),
        ("{ percent: 5 }", "no target service"),
        ("{ to: raw, percent: 101 }", "a number from 0 to 100"),
        // Without a mesh, the service has no endpoints.
        ("{ to: api-v2, percent: 5 }", "endpoints"),
    ] {
        let (reason, shares) = canary("canaries/api", text);
        assert!(reason.contains(why) && shares == none, "{text}: {reason}");
    }
}
