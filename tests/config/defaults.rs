//! A default never makes a file invalid: where two keys limit each other, the one that is not written adapts.

use outrigger::config;
use serde_json::{Value, json};

use super::{findings_of, valid, with};

/// Returns the effective configuration, after checking that it is valid itself.
fn effective(text: &str) -> Value {
    let bundle = valid(text);
    assert!(super::parse(&config::effective_yaml(&bundle)).is_ok(), "{text}");
    config::effective_json(&bundle)
}

fn service(defaults: &str, keys: &str) -> Value {
    let services = format!("services: {{ api: {{ endpoints: [10.0.0.1:80, 10.0.0.2:80], {keys} }} }}");
    effective(&with(&format!("defaults: {{ {defaults} }}\n{services}")))["services"]["api"].clone()
}

#[test]
fn the_timeout_and_the_interval_of_a_health_check_adapt_to_each_other() {
    for (keys, interval, timeout) in [
        ("interval: 1s", "1s", "900ms"),
        ("interval: 15ms", "15ms", "13ms"),
        ("interval: 1001ms", "1001ms", "1s"),
        ("timeout: 10s", "11s", "10s"),
        ("timeout: 9s", "10s", "9s"),
    ] {
        let adapted = service("", &format!("health_check: {{ path: /, {keys} }}"));
        let written =
            service("", &format!("health_check: {{ path: /, interval: {interval}, timeout: {timeout} }}"));
        assert_eq!(adapted, written, "{keys}");
    }
}

#[test]
fn a_written_timeout_must_be_shorter_than_a_written_interval() {
    let text = with("services: { a: { dns: 'a:1', health_check: { interval: 1s, timeout: 1s } } }");
    assert_eq!(findings_of(&text), ["OR211 4:69"]);
}

#[test]
fn a_health_check_without_a_kind_connects_unless_it_has_keys_of_http() {
    assert_eq!(service("", "health_check: { interval: 1s }")["health_check"]["tcp"], true);
    assert_eq!(service("", "health_check: { expected_statuses: [204] }")["health_check"]["path"], "/");
}

#[test]
fn a_written_maximum_lowers_a_built_in_or_inherited_minimum() {
    let breaker = "/circuit_breaker/open_time";
    for (defaults, keys, pointer, expected) in [
        ("", "circuit_breaker: { max_open_time: 100ms }", breaker, "100ms"),
        ("circuit_breaker: { open_time: 9s }", "circuit_breaker: { max_open_time: 2s }", breaker, "2s"),
        ("", "retry: { backoff: { max: 10ms } }", "/retry/backoff/base", "10ms"),
        (
            "retry: { backoff: { base: 1s } }",
            "retry: { backoff: { max: 50ms } }",
            "/retry/backoff/base",
            "50ms",
        ),
    ] {
        assert_eq!(service(defaults, keys).pointer(pointer), Some(&json!(expected)), "{keys}");
    }
    let text = with("").replace("name: web,", "name: web, concurrency: { max: 10 },");
    assert_eq!(effective(&text)["service"]["concurrency"]["min"], 10);
}

#[test]
fn the_keys_of_a_mode_select_it() {
    assert_eq!(service("", "send_proxy_protocol: v2")["protocol"], "tcp");
    let etcd = with("store: { etcd: { endpoints: ['http://10.0.0.1:2379'] } }");
    assert_eq!(effective(&etcd)["store"]["backend"], "etcd");
    for (keys, mode) in [("servers: ['10.0.0.1:15012']", "builtin"), ("socket: 'unix:/agent.sock'", "spiffe")]
    {
        let text = with("intentions: { rules: [] }").replace("mode: disabled", &format!("ca: {{ {keys} }}"));
        assert_eq!(effective(&text)["mtls"]["ca"]["mode"], mode);
    }
}

#[test]
fn the_default_name_of_a_route_avoids_the_written_names() {
    let text = with(
        "services: { api: { endpoints: [10.0.0.1:80] } }
routes: [{ name: api-2, match: { path: /a }, service: api }, { match: { path: /b }, service: api }, { service: api }]",
    );
    let routes = valid(&text).directory.routes;
    assert_eq!(routes.iter().map(|route| &*route.name).collect::<Vec<_>>(), ["api-2", "api-5", "api-3"]);
}
