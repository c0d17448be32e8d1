//! Entries for tasks, as `check` and `apply` judge them.

use super::*;
use crate::{Style, findings_of, parse_document, shared_yaml};

const GOOD: &str = "issuer: https://id.example/a/\naudience: mesh\nservice: web\nclaims: { sub: web }\n";

fn record(text: &str) -> Record {
    Record::new(RecordKind::Task, "web".into(), text.to_owned().into())
}

#[test]
fn an_entry_has_its_conditions_and_finds_its_keys_by_discovery() {
    let text =
        GOOD.replace("{ sub: web }", "{ id: 007, ok: true, job: [a, { pattern: 'b*' }] }\ntags: { zone: a }");
    let entry = record(&text).task_entry().unwrap();
    let exact = |text: &str| Expected::Exact(text.into());
    let values: Vec<_> = entry.claims.into_iter().map(|condition| condition.any_of).collect();
    assert_eq!(
        values,
        [vec![exact("007")], vec![exact("true")], vec![exact("a"), Expected::Pattern("b*".into())]]
    );
    let KeyPlace::Discovery(url) = entry.issuer.keys else { panic!("no discovery") };
    assert_eq!(url.to_string(), "https://id.example/a/.well-known/openid-configuration");
    assert_eq!((&*entry.issuer.name, entry.tags.get("zone")), ("https://id.example/a/", Some("a")));
}

#[test]
fn an_invalid_entry_admits_nobody_and_says_why() {
    for (old, new, expected) in [
        ("claims: { sub: web }", "", "claims"),
        ("{ sub: web }", "{}", "would admit anybody"),
        ("{ sub: web }", "{ sub: { pattern: '*' } }", "would admit anybody"),
        ("https://id.example/a/", "https://Gitlab.com:443/", "`project_id`"),
        ("{ sub: web }", "{ sub: web, ref: }", "empty"),
        ("{ sub: web }", "{ sub: web, ref: [] }", "empty"),
        ("{ sub: web }", "{ sub: web, a: { b: c } }", "with dots"),
        ("{ sub: web }", "{ sub: { regex: 'web.*' } }", "pattern"),
        ("{ sub: web }", "{ sub: '${env:HOME}' }", "${"),
        ("audience: mesh", "", "audience"),
        ("https://", "http://", "expected `https`"),
        ("/a/", "/.well-known/openid-configuration", "`iss`"),
        ("service: web", "service: mesh-server", "cannot become a server"),
        ("service: web", "service: web\nonly: { zones: [a] }", "only"),
        ("service: web", "service: web\nca: /etc/ca.pem", "PEM"),
        ("service: web", "service: web\ntags: { outrigger.metrics: '1' }", "reserved"),
        (GOOD, "", "error"),
    ] {
        let record = record(&GOOD.replace(old, new));
        let (entry, findings) = read(&record);
        let text = findings.render_text(Style::Plain);
        assert!(entry.is_none() && text.contains(expected), "{new}: {text}");
        assert!(findings_of(&[record])[0].errors > 0, "{new}");
    }
}

#[test]
fn a_star_without_pattern_gets_a_warning() {
    let (entry, findings) = read(&record(&GOOD.replace("sub: web", "sub: 'web-*'")));
    assert!(entry.is_some() && findings.render_text(Style::Plain).contains("matches only a `*`"));
}

#[test]
fn a_file_has_them_below_tasks_and_the_store_among_the_keys_of_the_operator() {
    let text = shared_yaml(&[record(GOOD)]);
    let read = parse_document("file", &text).unwrap().records;
    assert!(text.starts_with("tasks:") && read[0].has_same_content(&record(GOOD)), "{text}");
    assert_eq!(read[0].key(), "outrigger/tasks/web");
    assert!(Record::from_key(&read[0].key(), GOOD.into()).is_none(), "sidecars do not apply it");
}
