//! What a change of an entry or of the file is about.

use super::*;
use outrigger_config::{Base, ProcessEnvironment, Text};

fn summary(Change { edit, topics, services, callers, route, settings, .. }: &Change) -> String {
    format!(
        "{edit:?} {topics:?} {}>{} @{route} {}",
        callers.join(","),
        services.join(","),
        settings.join(",")
    )
}

#[test]
fn a_change_of_an_entry_names_only_what_differs() {
    for (key, texts, expected) in [
        ("policies/pay", ["", "timeout: 1s"], "Added [Timeout] >pay @ timeout"),
        (
            "policies/pay",
            ["timeout: 1s", "{ timeout: 1s, health_check: { timeout: 1s } }"],
            "Changed [HealthCheck] >pay @ health_check.timeout",
        ),
        ("intentions/a", ["{ source: web, action: allow }", ""], "Removed [Access] web>cart @ action,source"),
        ("ratelimits/a", ["rate: 9/s", "rate: 1/s"], "Changed [RateLimit] >cart @a rate"),
        (
            "routes/r",
            ["service: a", "{ service: b, match: { hosts: [c.mesh, '*.d'] } }"],
            "Changed [Route] >a,b,c @r match.hosts,service",
        ),
        ("canaries/pay", ["{ percent: 5, state: running }", "{ percent: 5, state: paused }"], ""),
    ] {
        let states = texts.map(|text| Record::from_key(key, text.into()).filter(|_| !text.is_empty()));
        let change = Change::of_entry(states.each_ref().map(Option::as_ref), "cart");
        assert_eq!(change.as_ref().map(summary).unwrap_or_default(), expected);
    }
}

#[test]
fn a_reload_gives_one_change_for_each_part_of_the_file() {
    let file = "
version: 1
service: { name: web, address: 192.0.2.1:8080, rate_limit: { rate: 9/s } }
mtls: { mode: disabled }
services: { pay: { endpoints: [127.0.0.1:9000], timeout: 5s } }
routes: [{ name: pay, service: pay }]
intentions: { rules: [{ source: a, action: allow }, { source: b, action: allow }] }
";
    let text = |text: &str| Text::read("a.yaml", text.as_bytes()).unwrap();
    let old = Base::load(&text(file), &ProcessEnvironment).unwrap();
    for (from, to, expected) in [
        ("5s", "5s", ""),
        ("5s", "1s", "Changed [Timeout] >pay @ services.pay.timeout"),
        ("8080", "8081", "Changed [Endpoints] >web @ service.address"),
        ("9/s", "1/s", "Changed [RateLimit] >web @inbound#1 service.rate_limit"),
        ("service: pay", "service: pay, timeout: 1s", "Changed [Timeout] >pay @pay routes.pay.timeout"),
        ("{ source: a, action: allow }, ", "", "Changed [Access] a>web @ intentions.rules"),
    ] {
        let new = old.reload(&text(&file.replace(from, to)), &ProcessEnvironment).unwrap();
        assert_eq!(
            Change::of_file(old.bundle(), new.bundle(), 1).iter().map(summary).collect::<String>(),
            expected
        );
    }
}
