//! Settings that do not do what they say: a file with one is invalid, an entry with one cannot be written, and a stored one allows no
//! more than it did.

use outrigger::config::{
    self, Base, KnownServices, ProcessEnvironment, Record, RecordStatus, Style, Text, UnknownNames,
};

use super::{findings_of, parse, valid, with};

const MEMBER: &str = "
version: 1
service: { name: shop, address: 127.0.0.1:8080 }
mtls: { ca: { cert_file: /a, key_file: /b, ca_file: /c } }
mesh: { node: a, gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef', data_dir: none }
";

fn member(more: &str) -> Base {
    let text = Text::read("a.yaml", format!("{MEMBER}{more}").as_bytes()).unwrap();
    Base::load(&text, &ProcessEnvironment)
        .unwrap_or_else(|errors| panic!("{}", errors.render_text(Style::Plain)))
}

fn record(key: &str, text: &str) -> Record {
    Record::from_key(key, text.to_owned().into()).unwrap()
}

/// The errors with which adding `new` to `before` is refused; empty if it is accepted.
fn refusal(before: &[Record], new: &[Record]) -> String {
    let after = [before, new].concat();
    let is_new = |record: &Record| new.contains(record);
    let checked =
        member("").check_change((before, &after), is_new, &KnownServices::default(), UnknownNames::Accepted);
    checked.err().into_iter().flatten().map(|findings| findings.render_text(Style::Plain)).collect()
}

fn codes(text: &str) -> Vec<String> {
    findings_of(text).iter().map(|finding| finding[..5].to_owned()).collect()
}

#[test]
fn a_rule_that_cannot_work_is_an_error_in_a_file_and_at_a_write_and_a_fault_once_stored() {
    for (keys, code) in [
        ("source: web, action: deny, permissions: [{ path: /a/../b }]", "OR242"),
        ("source: web, action: deny, permissions: [{ path_regex: 'admin/.*' }]", "OR242"),
        ("source: web, action: deny, permissions: [{ path_regex: '/admin/*' }]", "OR242"),
        ("source: web, action: deny, permissions: [{ methods: ['*'] }]", "OR242"),
        ("source: web, action: deny, permissions: [{ headers: [{ name: host, exact: '*.test' }] }]", "OR242"),
        (
            "source: web, action: deny, permissions: [{ headers: [{ name: x-request-id, present: false }] }]",
            "OR242",
        ),
        ("source: web, action: deny, except: { permissions: [{ path: /public/* }] }", "OR243"),
        ("source: web, action: allow, permissions: [{ path: '/users/{id}' }]", "OR243"),
        ("source: web, action: deny, except: { sources: ['w*'] }", "OR244"),
        (
            "source: web, action: deny, permissions: [{ path: /a/b }], except: { permissions: [{ path_prefix: /a }] }",
            "OR244",
        ),
        ("source: web, action: deny, claims: { sub: eve }", "OR246"),
        ("source: 'spiffe://mesh.locl/service/web', action: deny", "OR246"),
    ] {
        let file = format!("{MEMBER}intentions: {{ rules: [{{ {keys} }}] }}");
        assert!(parse(&file).is_err(), "{keys}");
        assert_eq!(codes(&file), [code], "{keys}");

        let stored = [record("intentions/a", &format!("{{ destination: shop, {keys} }}"))];
        assert!(refusal(&[], &stored).contains(code), "{keys}");
        assert!(member("").overlay(&stored).statuses[0].fault().unwrap().starts_with(code), "{keys}");
        assert_eq!(refusal(&stored, &[record("intentions/b", "{ source: cart, action: allow }")]), "");
    }
}

#[test]
fn only_a_rule_that_denies_may_name_a_character_that_paths_encode() {
    let file = |action: &str| {
        let rule = format!("source: web, action: {action}, permissions: [{{ path_regex: '/.*<script>.*' }}]");
        format!("{MEMBER}intentions: {{ rules: [{{ {rule} }}] }}")
    };
    valid(&file("deny"));
    assert_eq!(codes(&file("allow")), ["OR242"]);
}

#[test]
fn a_wildcard_is_valid_wherever_it_denies() {
    for keys in [
        "action: deny, permissions: [{ path: /admin/* }]",
        "action: allow, except: { permissions: [{ path_prefix: '/users/{id}/keys' }] }",
    ] {
        valid(&format!("{MEMBER}intentions: {{ rules: [{{ source: web, {keys} }}] }}"));
    }
}

#[test]
fn a_denial_that_the_sidecar_never_sees_is_an_error_in_a_file() {
    let ports = format!("{MEMBER}intentions: {{ rules: [{{ source: web, action: deny, ports: [9100] }}] }}");
    assert_eq!(codes(&ports), ["OR246"]);
    valid(&format!("{ports}\nlisteners: {{ transparent: true }}"));

    let proxy = with("listeners: { inbound: { enabled: false } }\nintentions:\n  ");
    for keys in [
        "rules: [{ source: '*', action: deny }]",
        "rules: [{ source: anonymous, action: allow, permissions: [{ methods: [GET] }] }]",
        "jwt: [{ issuer: a, audiences: [a], required: true, jwks_file: /a }]",
    ] {
        assert_eq!(codes(&format!("{proxy}{keys}")), ["OR246"], "{keys}");
    }
}

#[test]
fn a_denial_of_claims_is_refused_only_by_the_one_service_that_it_is_for() {
    for destination in ["'*'", "cart"] {
        let rule =
            format!("{{ source: web, destination: {destination}, action: deny, claims: {{ sub: eve }} }}");
        assert_eq!(refusal(&[], &[record("intentions/a", &rule)]), "", "{destination}");
    }
}

#[test]
fn a_rule_about_requests_at_a_tcp_service_says_that_it_closes_all_connections() {
    let rule = "rules: [{ source: web, action: deny, permissions: [{ methods: [POST] }] }]";
    let file =
        format!("{}intentions: {{ {rule} }}", MEMBER.replace("name: shop,", "name: shop, protocol: tcp,"));
    assert!(parse(&file).is_ok());
    assert_eq!(codes(&file), ["OR330"]);
}

#[test]
fn jwt_must_say_which_audiences_it_accepts_and_whether_a_token_is_required() {
    let issuer =
        |keys: &str| with(&format!("intentions: {{ jwt: [{{ issuer: a, jwks_file: /a, {keys} }}] }}"));
    for open in ["required: true", "audiences: [web]", "audiences: [], required: true"].map(issuer) {
        assert!(parse(&open).is_err());
        assert_eq!(codes(&open), ["OR247"], "{open}");
    }
    assert_eq!(codes(&with("intentions: { jwt: [] }")), ["OR247"]);

    let shown = config::effective_json(&valid(&issuer("audiences: any, required: false")));
    assert_eq!(shown["intentions"]["jwt"][0]["audiences"], "any");
}

#[test]
fn credentials_are_not_allowed_to_every_origin_and_a_stored_route_loses_only_them() {
    let route = |origin: &str| {
        format!("{{ service: api, cors: {{ allow_origins: ['{origin}'], allow_credentials: true }} }}")
    };
    for origin in ["*", "https://*", "https://*.com"] {
        assert_eq!(
            codes(&format!("{MEMBER}intentions: {{ rules: [] }}\nroutes: [{}]", route(origin))),
            ["OR248"]
        );

        // With this many routes, a sidecar reads each only once.
        let other = |number| {
            record(
                &format!("routes/b{number}"),
                &format!("{{ service: api, match: {{ hosts: [h{number}] }} }}"),
            )
        };
        let stored: Vec<Record> =
            [record("routes/a", &route(origin))].into_iter().chain((0..100).map(other)).collect();
        assert!(refusal(&[], &stored[..1]).contains("OR248"), "{origin}");
        let combined = member("").overlay(&stored);
        assert!(combined.statuses[0].fault().is_some());
        assert_eq!(config::effective_json(&combined.bundle)["routes"][0]["cors"]["allow_credentials"], false);
    }
    assert_eq!(refusal(&[], &[record("routes/a", &route("https://*.shop.com"))]), "");
}

fn routes_with(regex: &str, count: usize) -> Vec<Record> {
    let text = |number| format!("{{ service: api, match: {{ path_regex: '/r{number}/{regex}' }} }}");
    (0..count).map(|number| record(&format!("routes/r{number}"), &text(number))).collect()
}

#[test]
fn as_many_ordinary_expressions_as_there_may_be_routes_fit_the_budget() {
    let bytes = routes_with(r"\w{1,16}", 1)[0].regex_bytes();
    assert!(bytes * config::MAX_RECORDS < 32 << 20, "{bytes}");
}

#[test]
fn expressions_beyond_the_budget_are_refused_before_they_are_compiled() {
    let large = routes_with(".{1,4096}", 1000);
    assert!(refusal(&[], &large).contains("OR249"));
    assert!(refusal(&large[1..], &large[..1]).contains("OR249"));

    let route = |number| {
        format!(
            "- {{ direct_response: {{ status: 200 }}, match: {{ path_regex: '/{number}.{{1,4096}}' }} }}\n"
        )
    };
    assert_eq!(codes(&with(&format!("routes:\n{}", (0..1000).map(route).collect::<String>()))), ["OR249"]);
}

#[test]
fn a_stored_route_with_a_wildcard_stays_in_use() {
    let stored = [record("routes/a", "{ match: { path: /admin/* }, direct_response: { status: 403 } }")];
    assert!(refusal(&[], &stored).contains("write `path_prefix: /admin`"));
    assert!(matches!(member("").overlay(&stored).statuses[0], RecordStatus::Applied(_)));
}
