//! Reports of conditions, and that the documentation lists all of them.

use serde_json::json;

use super::*;

const PAGE: &str = include_str!("../../../../../docs/reference/status.md");

fn condition(kind: &'static Kind) -> ActiveCondition {
    let finding = Finding {
        subject: String::new(),
        text: "it is so".to_owned(),
        since: None,
        concerns: None,
        remedy: None,
    };
    ActiveCondition { kind, finding, since: SystemTime::UNIX_EPOCH, checks: 0 }
}

fn kind(name: &str) -> &'static Kind {
    ALL.iter().find(|kind| kind.name == name).unwrap()
}

#[test]
fn each_condition_has_one_name_and_a_row_in_the_docs() {
    for (at, kind) in ALL.iter().enumerate() {
        assert!(ALL.iter().skip(at + 1).all(|other| other.name != kind.name), "{}", kind.name);
        let row = format!("| `{}` | {} |", kind.name, kind.severity.as_str());
        assert!(PAGE.contains(&row), "docs/reference/status.md lacks `{row}`");
    }
    assert_eq!(PAGE.lines().filter(|line| line.starts_with("| `")).count(), ALL.len());
}

#[test]
fn each_area_reports_the_worst_condition_that_affects_it() {
    let [slow, down, restart] =
        ["application-slow", "service-down", "restart-awaited"].map(|name| condition(kind(name)));
    let areas = |all: &[&ActiveCondition], has_store| {
        let all: Vec<ActiveCondition> = all.iter().copied().cloned().collect();
        json!(answers(&all, has_store))
    };
    assert_eq!(areas(&[&restart], true), json!({ "inbound": "yes", "outbound": "yes", "shared": "yes" }));
    let expected = json!({ "inbound": "partly", "outbound": "no", "shared": null });
    assert_eq!(areas(&[&slow, &down], false), expected);
}

#[test]
fn the_restricted_view_of_a_condition_has_only_name_severity_and_start() {
    let restricted = names(&[condition(kind("disk-full"))]);
    let expected = json!([{ "name": "disk-full", "severity": "error", "since": "1970-01-01T00:00:00Z" }]);
    assert_eq!(json!(restricted), expected);
}
