//! A file needs `service` and `mtls` only if something uses them, and opens nothing without them.

use outrigger::config::{self, Base, Diff, ProcessEnvironment, SharedFile, Text};

use super::{findings_of, valid, with};

const PROXY: &str = "\
listeners:
  outbound: { address: 127.0.0.1:8080 }
routes:
  - service: api
services:
  api:
    endpoints: [10.0.0.1:80, 10.0.0.2:80, 10.0.0.3:80]
    load_balancer: { policy: round_robin }
    health_check: { path: /healthz, interval: 1s }
    circuit_breaker: { consecutive_errors: 5, open_time: 10s }
";

fn codes(text: &str) -> Vec<String> {
    findings_of(text).iter().map(|finding| finding[..5].to_owned()).collect()
}

fn text(content: &str) -> Text {
    Text::read("outrigger.yaml", content.as_bytes()).unwrap()
}

#[test]
fn a_plain_proxy_needs_only_routes_and_services_and_has_no_inbound_listener() {
    for more in ["", "version: 1", "service: { name: edge }", "service: { tags: { zone: a } }"] {
        let bundle = valid(&format!("{PROXY}{more}"));
        assert_eq!(bundle.listeners.inbound, None, "{more}");
        assert_eq!(bundle.directory.local.address, None, "{more}");
        assert!(!SharedFile::resembles(&text(PROXY)));
        assert_eq!(Diff::between(&bundle, &valid(&config::effective_yaml(&bundle))), Diff::default());
    }
}

#[test]
fn what_accepts_calls_or_joins_a_mesh_still_needs_a_name_and_a_decision_about_mtls() {
    let mesh = format!("mesh: {{ node: a, data_dir: none, gossip_key: '{}' }}", "ab".repeat(32));
    for (file, expected) in [
        (format!("{PROXY}service: {{ name: web, address: 127.0.0.1:80 }}"), &["OR213"][..]),
        (format!("{PROXY}service: {{ name: web }}\n{mesh}"), &["OR213"]),
        (format!("{PROXY}{mesh}"), &["OR106", "OR213"]),
        (format!("{PROXY}intentions: {{ rules: [] }}"), &["OR106", "OR213"]),
        (format!("{PROXY}    tls: {{ mode: mesh }}"), &["OR106", "OR213"]),
        (format!("{PROXY}mtls: {{ ca: {{ cert_file: /a, key_file: /b, ca_file: /c }} }}"), &["OR106"]),
        (PROXY.replace("listeners:", "listeners:\n  inbound: {}"), &["OR106", "OR213"]),
        (PROXY.replace("listeners:", "listeners:\n  transparent: true"), &["OR106", "OR213"]),
        ("version: 1".to_owned(), &["OR106", "OR213"]),
    ] {
        assert_eq!(codes(&file), expected, "{file}");
    }
}

#[test]
fn a_sidecar_that_only_makes_calls_needs_neither_an_address_nor_rules() {
    let identity = "service: { name: job }\nmtls: { ca: { cert_file: /a, key_file: /b, ca_file: /c } }";
    let bundle = valid(&format!("{PROXY}{identity}"));
    assert!(bundle.identity.is_some() && bundle.listeners.inbound.is_none());
}

#[test]
fn a_reload_does_not_turn_a_sidecar_with_an_application_into_a_plain_proxy() {
    let routes = "routes: [{ direct_response: { status: 200 } }]\n";
    let running = Base::load(&text(&with(routes)), &ProcessEnvironment).unwrap();
    let findings = running.reload(&text(routes), &ProcessEnvironment).unwrap_err();
    let messages: Vec<&str> = findings.items().iter().map(|item| item.message.as_str()).collect();
    assert_eq!(messages, ["`service.address` is missing", "`mtls` is missing"]);

    let proxy = Base::load(&text(routes), &ProcessEnvironment).unwrap();
    assert!(proxy.reload(&text(PROXY), &ProcessEnvironment).is_ok());
}
