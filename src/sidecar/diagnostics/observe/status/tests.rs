//! The diagnosis of small meshes.

use serde_json::{Value, json};

use super::*;
use crate::observe::members::Answer;

/// `conditions` are `SEVERITY NAME`, with the called service as a third word.
fn member(node: &str, conditions: &[&str], mut report: Value) -> Answer<Report> {
    let condition = |text: &&str| {
        let words: Vec<_> = text.split(' ').collect();
        let concern = if words.len() > 2 {
            "outbound"
        } else if words[1].starts_with("store") || words[1].starts_with("rate") {
            "shared"
        } else {
            "inbound"
        };
        json!({ "severity": words[0], "name": words[1], "text": words[1], "subject": words.get(2), "concerns": [concern] })
    };
    report["conditions"] = conditions.iter().map(condition).collect();
    report["member"] = json!({ "certificate_expires_at": "" });
    let service = node.split('-').next().unwrap().to_owned();
    Answer { node: node.to_owned(), service, body: serde_json::from_value(report).unwrap() }
}

/// A sidecar that fails `inbound` of 100 requests, and whose calls of `service` end `count` times as `fate`.
fn calling(inbound: u32, service: &str, fate: &str, count: u32) -> Value {
    let call =
        json!({ "service": service, "is_discovered": true, "requests": { "total": 100, fate: count } });
    json!({ "inbound": { "total": 100, "failed": inbound }, "calls": [call] })
}

fn lines(reports: &[Answer<Report>], silent: &[Cause]) -> Vec<String> {
    let line = |cause: &Cause| {
        let effects: String =
            cause.effects.iter().map(|one| format!("; {} {} {}", one.from, one.to, one.text)).collect();
        let effects = cause.consequences.iter().fold(effects, |all, one| format!("{all}; {}", one.text));
        format!("{} {}: {}{effects}", cause.severity, cause.nodes.join(" "), cause.text)
    };
    diagnosis::causes(&reports[0].node, reports, silent, &["store-1", "store-2"].into())
        .iter()
        .map(line)
        .collect()
}

#[test]
fn a_cause_is_followed_through_services_that_report_nothing() {
    let reports = [
        member("web-1", &["error store-no-quorum"], calling(0, "cart", "failed", 6)),
        member("cart-1", &["error store-no-quorum"], calling(6, "pay", "failed", 6)),
        member("pay-2", &["error application-hanging"], json!({})),
    ];
    let expected = [
        "error pay-2: application-hanging; cart pay fails 6 %; web cart fails 6 %",
        "error cart-1 web-1: store-no-quorum",
    ];
    assert_eq!(lines(&reports, &[]), expected);
}

#[test]
fn an_effect_stands_below_the_call_that_it_follows_from() {
    let pay = || member("pay-1", &["warning application-failing"], json!({}));
    for called in ["a", "b"] {
        let callers = [("a-1", "pay"), ("b-1", "pay"), ("web-1", called)];
        let mut reports = Vec::from(callers.map(|(node, to)| member(node, &[], calling(6, to, "failed", 6))));
        reports.push(pay());
        assert!(lines(&reports, &[])[0].contains(&format!("{called} pay fails 6 %; web {called} fails")));
    }
}

#[test]
fn a_denial_explains_neither_a_timeout_nor_the_calls_of_a_service_to_itself() {
    let pay = || member("pay-1", &[], json!({ "denials": [["cart", "no rule allows"]] }));
    let expected = ["note pay-1: no rule allows cart → pay; cart pay is denied 8 %"];
    let mut timed_out = calling(0, "pay", "denied", 8);
    timed_out["inbound"]["cancelled"] = 1.into();
    let web = member("web-1", &[], calling(0, "cart", "failed", 1));
    assert_eq!(lines(&[member("cart-1", &[], timed_out), pay(), web], &[]), expected);
    let mut both = calling(1, "pay", "denied", 8);
    let own = json!({ "service": "cart_80", "requests": { "total": 2, "failed": 1 }, "endpoints": [["cart-1", null]] });
    both["calls"].as_array_mut().unwrap().push(own);
    assert_eq!(lines(&[member("cart-1", &[], both), pay()], &[]), expected);
}

#[test]
fn a_drained_instance_explains_failures_only_if_it_is_the_last() {
    let reports = [
        member("cart-1", &[], calling(0, "pay", "failed", 2)),
        member("pay-1", &["warning drained"], json!({})),
        member("pay-2", &[], json!({})),
    ];
    assert_eq!(lines(&reports, &[]), ["warning pay-1: drained"]);
    assert_eq!(lines(&reports[..2], &[]), ["warning pay-1: drained; cart pay fails 2 %"]);
}

#[test]
fn an_endpoint_in_the_file_of_one_caller_explains_only_its_calls() {
    let mut own_list = calling(0, "pay", "failed", 4);
    own_list["calls"][0]["is_discovered"] = false.into();
    own_list["calls"][0]["endpoints"] =
        json!([["10.0.0.9:80", { "condition": "endpoint-failing", "text": "fails" }]]);
    let reports = [
        member("batch-1", &[], own_list),
        member("cart-1", &[], calling(0, "pay", "failed", 9)),
        member("pay-1", &[], json!({})),
    ];
    assert_eq!(lines(&reports, &[]), ["warning 10.0.0.9:80: it fails; batch pay fails 4 %"]);
}

#[test]
fn a_small_failure_further_on_does_not_hide_a_large_one() {
    let mesh = |failed_calls| {
        let cart =
            member("cart-1", &["warning application-failing"], calling(90, "pay", "failed", failed_calls));
        lines(&[cart, member("pay-1", &["warning application-unhealthy"], json!({}))], &[])
    };
    assert_eq!(mesh(90), ["warning pay-1: application-unhealthy; cart pay fails 90 %"]);
    assert_eq!(mesh(2)[1], "warning cart-1: application-failing");
}

#[test]
fn services_that_blame_each_other_still_have_a_cause() {
    let reports = [
        member(
            "a-1",
            &["warning application-failing", "warning service-failing b"],
            calling(50, "b", "failed", 50),
        ),
        member(
            "b-1",
            &["warning application-failing", "warning service-failing a"],
            calling(50, "a", "failed", 50),
        ),
    ];
    assert_eq!(lines(&reports, &[]), ["warning a-1: application-failing; b a fails 50 %; a b fails 50 %"]);
}

#[test]
fn a_denial_is_placed_at_the_called_sidecar_and_is_a_note_while_rare() {
    let pay = || {
        member(
            "pay-1",
            &[],
            json!({ "denials": [["web", "no rule allows"], ["cart", "the rule `x` denies"]] }),
        )
    };
    let cart = member(
        "cart-1",
        &["error calls-denied pay", "warning application-failing"],
        calling(99, "pay", "denied", 99),
    );
    assert_eq!(
        lines(&[cart, pay()], &[]),
        ["error pay-1: the rule `x` denies cart → pay; cart pay is denied 99 %"]
    );
    assert!(
        lines(&[member("cart-1", &[], calling(0, "pay", "denied", 1)), pay()], &[])[0]
            .starts_with("note pay-1")
    );
}

#[test]
fn a_wrong_name_at_the_caller_is_not_blamed_on_the_service() {
    let mut call = calling(100, "pay", "failed", 100);
    call["calls"][0]["is_discovered"] = false.into();
    let reports = [
        member("cart-2", &["error service-unknown pay"], call),
        member("pay-1", &["warning application-slow"], json!({})),
    ];
    assert_eq!(
        lines(&reports, &[]),
        ["error cart-2: service-unknown; cart pay fails 100 %", "warning pay-1: application-slow"]
    );
}

#[test]
fn two_callers_confirm_what_one_only_suspects() {
    let cart = |node| {
        let mut call = calling(0, "pay", "failed", 0);
        call["calls"][0]["endpoints"] =
            json!([["pay-2", { "condition": "endpoint-late", "text": "is slow" }]]);
        member(node, &["note endpoint-late pay"], call)
    };
    assert_eq!(
        lines(&[cart("cart-1")], &[]),
        ["note pay-2: it is slow; cart pay depends on the other instances"]
    );
    assert!(lines(&[cart("cart-1"), cart("cart-2")], &[])[0].starts_with("warning pay-2"));
}

#[test]
fn a_sidecar_without_a_valid_certificate_does_not_blame_the_others() {
    let silent = [Cause {
        severity: "warning".into(),
        nodes: vec!["pay-1".into()],
        text: "silent".into(),
        ..Cause::default()
    }];
    assert_eq!(lines(&[member("web-1", &[], json!({}))], &silent), ["warning pay-1: silent"]);
    assert_eq!(
        lines(&[member("web-1", &["error certificate-revoked"], json!({}))], &silent),
        ["error web-1: certificate-revoked"]
    );
}

/// A member of `redis` whose connections to the cluster bus of the others are denied, and which has denied theirs.
fn redis(node: &str, conditions: &[&str]) -> Answer<Report> {
    let row = |direction| json!({ "direction": direction, "from": "redis", "to": "redis", "port": 16379, "total": 48, "denied": 48 });
    let mut member = member(node, conditions, json!({ "connections": [row("inbound"), row("outbound")] }));
    member.body.conditions[0].subject = Some("redis (TCP)".to_owned());
    member
}

#[test]
fn denied_connections_have_one_cause_at_the_called_sidecars_until_a_rule_allows_them() {
    let denying = ["redis-1", "redis-2"]
        .map(|node| redis(node, &["error calls-denied redis", "warning callers-denied redis"]));
    assert_eq!(
        lines(&denying, &[]),
        ["error redis-1 redis-2: callers-denied; redis redis is denied 96 of 96 connections"]
    );
    assert_eq!(diagnosis::causes("redis-1", &denying, &[], &[].into())[0].condition, "calls-denied");
    let allowing = ["redis-1", "redis-2"].map(|node| redis(node, &["error calls-denied redis"]));
    assert_eq!(lines(&allowing, &[]), [""; 0]);
}

#[test]
fn requests_to_an_address_are_reported_by_the_sidecar_that_denies_them() {
    let denied = json!({ "denied_callers": [{ "from": "web", "text": "no rule", "is_frequent": true }] });
    assert_eq!(
        lines(&[member("web-1", &[], json!({})), member("etcd-1", &[], denied)], &[]),
        ["warning etcd-1: no rule"]
    );
}

#[test]
fn all_callers_that_exceed_a_rate_limit_have_one_cause_with_its_name() {
    let mut named = calling(0, "pay", "limited", 50);
    named["calls"][0]["limit"] = "pay/all".into();
    let reports = [
        member("cart-1", &["warning calls-limited pay"], named),
        member("web-1", &["warning calls-limited pay"], calling(0, "pay", "limited", 30)),
        member("pay-1", &[], json!({})),
    ];
    let cause = "warning pay-1: the rate limit `pay/all` of `pay` rejects requests";
    assert_eq!(
        lines(&reports, &[]),
        [format!("{cause}; cart pay is rate-limited 50 %; web pay is rate-limited 30 %")]
    );
}

#[test]
fn a_dead_member_is_the_cause_of_what_the_store_and_its_rate_limits_lack() {
    let dead = |node: &str, service: &str| Cause {
        severity: "warning".into(),
        nodes: vec![node.into()],
        service: service.into(),
        text: "silent".into(),
        since: Some(String::new()),
        ..Cause::default()
    };
    let reports = [
        member("store-1", &["error store-no-quorum"], json!({})),
        member("pay-1", &["error store-unreachable", "warning rate-limit-cut-off"], json!({})),
    ];
    assert_eq!(
        lines(&reports, &[dead("store-2", "store"), dead("pay-2", "pay")]),
        [
            "error store-2: silent; store-no-quorum; store-unreachable",
            "warning pay-2: silent; rate-limit-cut-off"
        ]
    );
    assert_eq!(
        lines(&reports, &[dead("web-2", "web")]).len(),
        4,
        "a client of another service explains none of it"
    );
}

#[test]
fn an_instance_that_passes_failures_on_is_only_affected() {
    let states = |failed_calls| {
        let reports = [
            member("cart-1", &["warning application-failing"], calling(90, "pay", "failed", failed_calls)),
            member("pay-1", &["warning application-failing"], json!({})),
        ];
        let service = |name| json!({ "name": name, "instances": [{ "name": format!("{name}-1"), "state": "degraded" }] });
        let mut services: Vec<_> = serde_json::from_value(json!([service("cart"), service("pay")])).unwrap();
        instances::mark_affected(
            &mut services,
            &reports,
            &diagnosis::causes("cart-1", &reports, &[], &[].into()),
        );
        services.iter().map(|service| service.instances[0].state.clone()).collect::<Vec<_>>()
    };
    assert_eq!(states(90), ["affected", "degraded"]);
    assert_eq!(states(2), ["degraded", "degraded"]);
}

#[test]
fn a_connection_that_another_instance_took_has_not_failed() {
    let row = |direction, total, failed| json!({ "port": 5432, "connections": [{ "direction": direction, "from": "web", "to": "db", "total": total, "failed": failed }] });
    let reports = [
        member("web-1", &[], row("outbound", 10, 0)),
        member("db-1", &[], row("inbound", 10, 0)),
        member("db-2", &[], row("inbound", 4, 4)),
    ];
    let counts: Vec<_> =
        connections::of_mesh(&reports).iter().map(|one| (one.port, one.total, one.failed)).collect();
    assert_eq!(counts, [(Some(5432), 10, 0)]);
}

#[test]
fn a_service_without_instances_is_one_problem_for_callers_of_all_services() {
    let caller = |node| member(node, &["error service-down pay"], calling(0, "pay", "failed", 100));
    let expected = ["error cart-1 web-1: service-down; cart pay fails 100 %; web pay fails 100 %"];
    assert_eq!(lines(&[caller("cart-1"), caller("web-1")], &[]), expected);
}

#[test]
fn a_member_without_the_store_is_outdated_only_if_another_applies_a_later_change() {
    let at = |node, revision, entries: (usize, u64)| {
        let mut member = member(node, &["error store-unreachable"], json!({ "entries": entries }));
        member.body.member.shared_revision = revision;
        member
    };
    for (other, entries, is_outdated) in
        [("pay-2", (3, 5), false), ("pay-2", (2, 5), true), ("web-1", (2, 5), false), ("web-1", (3, 8), true)]
    {
        let causes = outdated::causes(&[at("pay-1", 7, (3, 5)), at(other, 9, entries)]);
        let nodes: Vec<_> = causes.into_iter().flat_map(|cause| cause.nodes).collect();
        assert_eq!(nodes, Vec::from_iter(is_outdated.then_some("pay-1")), "{other} {entries:?}");
    }
}
