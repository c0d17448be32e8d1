//! Each rule with a file that it is about, and with a similar one that it must leave alone.

use crate::{ProcessEnvironment, Style, effective_yaml, parse};

const ONE: &str = "endpoints: [10.0.0.1:80]";
const TWO: &str = "endpoints: [10.0.0.1:80, 10.0.0.2:80]";
const THREE: &str = "endpoints: [10.0.0.1:80, 10.0.0.2:80, 10.0.0.3:80]";
const ZONED: &str =
    "endpoints: [{ address: 10.0.0.1:80, tags: { zone: a } }, { address: 10.0.0.2:80, tags: { zone: b } }]";
const DNS: &str = "dns: 'api.test:80'";

fn warnings(text: &str) -> Vec<String> {
    match parse("a.yaml", text, &ProcessEnvironment) {
        Ok((_, warnings)) => warnings.items().iter().map(|item| item.message.clone()).collect(),
        Err(errors) => panic!("{}", errors.render_text(Style::Plain)),
    }
}

/// Checks that `text` has one warning, which begins with the first of `names` and has the others; or none without names.
#[track_caller]
fn assert_warns(text: &str, names: &[&str]) {
    let warnings = warnings(text);
    let is_expected = match (warnings.as_slice(), names) {
        ([], []) => true,
        ([message], [key, causes @ ..]) => {
            message.starts_with(&format!("`{key}` ")) && causes.iter().all(|cause| message.contains(cause))
        }
        _ => false,
    };
    assert!(is_expected, "{text}\nexpected {names:?}, found {warnings:#?}");
}

fn proxy(route: &str, endpoints: &str, service: &str) -> String {
    format!("routes: [{{ service: api, {route} }}]\nservices: {{ api: {{ {endpoints}, {service} }} }}\n")
}

#[track_caller]
fn assert_services(cases: &[(&str, &str, &[&str])]) {
    for (endpoints, keys, names) in cases {
        assert_warns(&proxy("", endpoints, keys), names);
    }
}

#[test]
fn a_circuit_breaker_that_cannot_open_names_the_cause() {
    let by_panic = &["circuit_breaker", "panic_threshold"][..];
    assert_services(&[
        (ONE, "circuit_breaker: { consecutive_errors: 3 }", by_panic),
        (ONE, "circuit_breaker: {}", by_panic),
        (ONE, "circuit_breaker: {}, panic_threshold: 0", &[]),
        (ONE, "circuit_breaker: none", &[]),
        (ONE, "", &[]),
        (TWO, "circuit_breaker: {}", &[]),
        (TWO, "circuit_breaker: {}, panic_threshold: 51", by_panic),
        (DNS, "circuit_breaker: {}", &[]),
        (DNS, "circuit_breaker: {}, panic_threshold: 100", by_panic),
        (
            TWO,
            "circuit_breaker: { consecutive_errors: 0, error_rate: none }",
            &["circuit_breaker", "error_rate"],
        ),
    ]);
}

#[test]
fn a_health_check_that_excludes_nothing_names_the_cause() {
    let standby = "endpoints: [10.0.0.1:80, { address: 10.0.0.2:80, priority: 1 }]";
    assert_services(&[
        (ONE, "health_check: { path: / }", &["health_check", "panic_threshold"]),
        (ONE, "health_check: { path: / }, panic_threshold: 0", &[]),
        (ONE, "health_check: { path: / }, only_healthy: true", &[]),
        (TWO, "health_check: { path: / }", &[]),
        (TWO, "health_check: { path: / }, panic_threshold: 60", &["health_check", "panic_threshold"]),
        (standby, "health_check: { path: / }, panic_threshold: 60", &[]),
        (TWO, "only_healthy: true", &["only_healthy", "health_check"]),
    ]);
}

#[test]
fn outlier_detection_that_cannot_eject_names_the_cause() {
    let cases: [(&str, &str, &[&str]); 10] = [
        (ONE, "consecutive_5xx: 3", &["outlier_detection", "only one"]),
        (TWO, "consecutive_5xx: 3", &[]),
        (THREE, "interval: 1s", &["outlier_detection", "consecutive_5xx"]),
        (DNS, "interval: 1s", &[]),
        (THREE, "failure_percentage_minimum_hosts: 3", &[]),
        (THREE, "success_rate_minimum_hosts: 3", &["outlier_detection", "endpoints"]),
        (THREE, "success_rate_minimum_hosts: 3, success_rate_stdev_factor: 1400", &[]),
        (
            THREE,
            "consecutive_5xx: 3, failure_percentage_threshold: 50",
            &["outlier_detection.failure_percentage_threshold", "failure_percentage_minimum_hosts"],
        ),
        (DNS, "max_ejection_time: 5s", &["outlier_detection.max_ejection_time", "base_ejection_time"]),
        (DNS, "max_ejection_percent: 0", &["outlier_detection.max_ejection_percent"]),
    ];
    for (endpoints, keys, names) in cases {
        assert_warns(&proxy("", endpoints, &format!("outlier_detection: {{ {keys} }}")), names);
    }
}

#[test]
fn a_key_of_defaults_is_reported_only_if_no_service_uses_it() {
    let defaults = "defaults: { circuit_breaker: { consecutive_errors: 3 } }\n";
    assert_warns(&(proxy("", ONE, "") + defaults), &["circuit_breaker", "panic_threshold"]);
    assert_warns(&(proxy("", ONE, "panic_threshold: 0") + defaults), &[]);
    assert_warns(
        &format!("{defaults}routes: [{{ service: a }}]\nservices: {{ a: {{ {ONE} }}, b: {{ {TWO} }} }}"),
        &[],
    );
}

#[test]
fn retries_are_judged_by_what_the_route_and_its_service_set_together() {
    let cases: [(&str, &str, &[&str]); 15] = [
        ("retry: { attempts: 0, retry_on: [5xx] }", "", &["retry.retry_on", "attempts"]),
        ("retry: { attempts: 1, retry_on: [5xx] }", "", &[]),
        ("retry: { attempts: 0, per_try_timeout: 1s }", "", &[]),
        ("retry: { hedge: {} }", "retry: { attempts: 0 }", &["retry.hedge", "attempts"]),
        ("retry: { attempts: 0 }", "retry: { max_body: 1MiB }", &["retry.max_body", "attempts"]),
        ("retry: { attempts: 1 }", "retry: { attempts: 0, retry_on: [5xx] }", &[]),
        ("retry: { attempts: 0 }", "retry_budget: { percent: 50 }", &["retry_budget", "attempts"]),
        ("retry: { attempts: 3, retry_on: [] }", "", &["retry.attempts", "retry_on"]),
        ("retry: { attempts: 3 }", "limits: { max_retries: 0 }", &["retry.attempts", "max_retries"]),
        (
            "retry: { attempts: 3 }",
            "retry_budget: { percent: 0, min_per_second: 0 }",
            &["retry.attempts", "budget"],
        ),
        ("timeout: 1s", "retry: { per_try_timeout: 2s }", &["retry.per_try_timeout", "`timeout`"]),
        ("retry: { hedge: { min_delay: 2s } }", "timeout: 1s", &["retry.hedge", "`timeout`"]),
        ("timeout: 1s, retry: { backoff: { min: 1s } }", "", &["retry.backoff.min", "`timeout`"]),
        ("match: { methods: [POST] }, retry: { retry_on: [503] }", "", &["retry.retry_on", "methods"]),
        (
            "match: { methods: [POST] }, retry: { retry_on: [503] }",
            "retry: { retry_non_idempotent: true }",
            &[],
        ),
    ];
    for (route, service, names) in cases {
        assert_warns(&proxy(route, TWO, service), names);
    }
    assert_warns(&proxy("retry: { hedge: {} }", ONE, ""), &["retry.hedge", "endpoints"]);
}

#[test]
fn other_keys_of_a_service_name_what_cancels_them() {
    let hash = "load_balancer: { policy: maglev, hash_on: { path: true } }";
    assert_services(&[
        (TWO, &format!("{hash}, slow_start: 5s"), &["slow_start", "load_balancer"]),
        (TWO, &format!("{hash}, session_affinity: {{ cookie: a }}"), &[]),
        (TWO, "subset_fallback: any", &["subset_fallback", "subset"]),
        (TWO, "instances_of: shop", &["instances_of", "endpoints"]),
        (TWO, "timeout: 1s, limits: { queue_timeout: 2s }", &["limits.queue_timeout", "`timeout`"]),
        (
            TWO,
            "limits: { queue_timeout: 2s, max_pending_requests: 0 }",
            &["limits.queue_timeout", "max_pending"],
        ),
        (
            TWO,
            "timeout: 1s, circuit_breaker: { slow_calls: { duration: 2s } }",
            &["circuit_breaker.slow_calls.duration"],
        ),
    ]);
    let plaintext = "service: { name: web }\nmtls: { mode: disabled }";
    assert_warns(&(proxy("", TWO, "tls: { mode: mesh }") + plaintext), &["tls.mode", "mtls.mode"]);
}

#[test]
fn zones_need_the_tags_of_both_sides() {
    let cases: [(&str, &str, &str, &[&str]); 8] = [
        (ZONED, "local", "zone: a", &[]),
        (TWO, "local", "zone: a", &["zones", "no endpoint has"]),
        (DNS, "local", "zone: a", &["zones", "no endpoint has"]),
        (ZONED, "local", "", &["zones", "service.tags"]),
        (ZONED, "local", "zone: c", &["zones", "service.tags"]),
        (ZONED, "aware", "zone: a", &["zones", "min_endpoints"]),
        (ZONED, "{ mode: weighted, weights: { a: 3 } }", "", &[]),
        (ZONED, "{ mode: weighted, weights: { c: 3 } }", "", &["zones.weights", "tags"]),
    ];
    for (endpoints, zones, tags, names) in cases {
        let service = proxy("", endpoints, &format!("zones: {zones}"));
        assert_warns(&format!("{service}service: {{ tags: {{ {tags} }} }}"), names);
    }
}

#[test]
fn keys_for_requests_have_no_effect_on_byte_streams() {
    let cases: [(&str, &[&str]); 7] = [
        ("protocol: tcp, idle_timeout: 30s", &["idle_timeout", "protocol"]),
        ("protocol: tcp, limits: { max_requests: 5 }", &["limits.max_requests", "protocol"]),
        ("protocol: tcp, limits: { max_connections: 5 }", &[]),
        ("protocol: tcp, outlier_detection: { consecutive_5xx: 5 }", &["outlier_detection.consecutive_5xx"]),
        ("load_balancer: { policy: maglev, hash_on: { header: a } }", &["load_balancer.hash_on"]),
        ("load_balancer: { policy: maglev, hash_on: { source_address: true } }", &[]),
        ("timeout: 5s", &["timeout", "listeners.tcp"]),
    ];
    for (keys, names) in cases {
        let listeners = "listeners: { tcp: [{ name: db, address: 127.0.0.1:5432, service: db }] }";
        assert_warns(&format!("{listeners}\nservices: {{ db: {{ {TWO}, {keys} }} }}"), names);
    }
    let connect = "match: { methods: [CONNECT] }";
    assert_warns(&proxy(connect, TWO, "protocol: tcp"), &[]);
    assert_warns(&proxy(connect, TWO, ""), &["service", "protocol: tcp"]);
    let limited = format!("{connect}, rate_limit: {{ rate: 1/s }}");
    assert_warns(&proxy(&limited, TWO, "protocol: tcp"), &["rate_limit", "CONNECT"]);
}

#[test]
fn other_keys_of_a_route_name_what_cancels_them() {
    let reply = "direct_response: { status: 200 }";
    let cors = "service: api, cors: { allow_origins: ['*'] }";
    let cases: [(&str, &[&str]); 10] = [
        (&format!("{reply}, timeout: 1s"), &["timeout", "direct_response"]),
        ("redirect: { scheme: https }, retry: { attempts: 1 }", &["retry", "redirect"]),
        (&format!("{reply}, headers: {{ request: {{ remove: [a] }} }}"), &["headers.request"]),
        (&format!("{reply}, headers: {{ response: {{ remove: [a] }} }}, rate_limit: {{ rate: 1/s }}"), &[]),
        ("split: [{ service: api, weight: 1 }], sticky: { header: a }", &["sticky", "split"]),
        ("split: [{ service: api, weight: 1 }, { service: api, weight: 0 }], sticky: { header: a }", &[]),
        ("service: api, fault: { headers: true, percent: 5 }", &["fault.percent", "delay"]),
        ("service: api, rate_limit: [{ rate: 1/s }, { rate: 9/m, max_keys: 5 }]", &["max_keys", "`key`"]),
        (
            &format!("{cors}, headers: {{ response: {{ set: {{ Access-Control-Max-Age: '9' }} }} }}"),
            &["headers.response.set", "cors"],
        ),
        (&format!("{cors}, headers: {{ response: {{ set: {{ server: a }} }} }}"), &[]),
    ];
    for (route, names) in cases {
        assert_warns(&format!("routes: [{{ {route} }}]\nservices: {{ api: {{ {TWO} }} }}"), names);
    }
}

#[test]
fn keys_of_the_application_need_inbound_requests() {
    let closed = "listeners: { inbound: { enabled: false } }";
    let cases: [(&str, &str, &[&str]); 10] = [
        ("protocol: tcp, concurrency: { limit: 4 }", "", &[]),
        ("protocol: tcp, concurrency: { limit: 4, mode: enforce }", "", &["concurrency.mode", "protocol"]),
        ("rate_limit: { rate: 1/s }", "", &[]),
        ("rate_limit: { rate: 1/s }", closed, &["rate_limit", "listeners.inbound"]),
        ("rate_limit: { rate: 1/s, key: source_service }", "", &["key", "mtls.mode"]),
        ("protocol: tcp, timeout: 1s", "", &["timeout", "protocol"]),
        ("all_ports: true", "", &["all_ports", "transparent"]),
        ("concurrency: { mode: 'off', max: 50 }", "", &["concurrency.max", "mode"]),
        ("", &format!("{closed}\nintentions: {{ rules: [] }}"), &[]),
        (
            "",
            &format!("{closed}\nintentions: {{ rules: [{{ source: anonymous, action: allow }}] }}"),
            &["intentions.rules"],
        ),
    ];
    for (keys, more, names) in cases {
        let service = format!("service: {{ name: web, address: 192.0.2.1:80, {keys} }}");
        assert_warns(&format!("{service}\nmtls: {{ mode: disabled }}\n{more}"), names);
    }
}

#[test]
fn a_limit_that_misses_the_application_names_the_key_that_reaches_it() {
    let limits = "limits: { max_connections: 4 }";
    let service = |name: &str, keys: &str| format!("services: {{ {name}: {{ {TWO}, {keys} }} }}\n");
    let route = |name: &str| format!("routes: [{{ service: {name} }}]\n");
    for (more, is_reported) in [
        (format!("defaults: {{ {limits} }}"), true),
        ("defaults: { circuit_breaker: { consecutive_errors: 3 } }".to_owned(), true),
        ("defaults: { timeout: 1s }".to_owned(), false),
        (format!("{}{}defaults: {{ {limits} }}", route("api"), service("api", "")), false),
        (service("web", limits), true),
        (route("web") + &service("web", limits), false),
        (route("api") + &service("api", "concurrency: { limit: 4 }"), true),
    ] {
        let text =
            format!("service: {{ name: web, address: 192.0.2.1:80 }}\nmtls: {{ mode: disabled }}\n{more}");
        let (_, found) = parse("a.yaml", &text, &ProcessEnvironment).unwrap();
        let names_key = |help: &String| help.contains("`service.concurrency.limit`");
        let found: Vec<bool> =
            found.items().iter().map(|item| item.help.as_ref().is_some_and(names_key)).collect();
        assert_eq!(found, vec![true; usize::from(is_reported)], "{more}");
    }
}

#[test]
fn routes_and_services_need_something_that_leads_to_them() {
    assert_warns(&format!("services: {{ api: {{ {TWO} }} }}"), &["services", "routes"]);
    let closed = "listeners: { outbound: { enabled: false } }";
    assert_warns(&(proxy("", TWO, "") + closed), &["routes", "listeners.outbound"]);
}

#[test]
fn the_defaults_that_are_printed_get_no_warning() {
    let text = format!(
        "routes:
  - {{ match: {{ methods: [CONNECT] }}, service: db }}
  - {{ match: {{ path: /a }}, redirect: {{ scheme: https }} }}
  - {{ service: api, retry: {{ attempts: 0 }}, rate_limit: {{ rate: 1/s }}, fault: {{ headers: true }} }}
services: {{ api: {{ {ONE} }}, db: {{ {ONE}, protocol: tcp }} }}"
    );
    let (config, _) = parse("a.yaml", &text, &ProcessEnvironment).unwrap();
    assert_warns(&effective_yaml(&config), &[]);
}
