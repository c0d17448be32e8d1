//! Rules with ports and exceptions.

use super::*;

const METRICS: Port = Port::Program(9100);

fn at(ports: &[u16], rule: RuleParams) -> RuleParams {
    RuleParams { ports: ports.to_vec(), ..rule }
}

fn excepting(sources: &[&str], prefixes: &[&str]) -> Exceptions {
    let under =
        |prefix: &&str| Permission { path: PathPattern::Prefix((*prefix).into()), ..Permission::default() };
    Exceptions {
        sources: sources.iter().map(|one| source(one)).collect(),
        permissions: prefixes.iter().map(under).collect(),
    }
}

fn with_request<T>(caller: &str, port: Port, path: &str, ask: impl FnOnce(&Request<'_>) -> T) -> T {
    let (source, headers) = ((caller != "anonymous").then(|| id(caller)), HeaderMap::new());
    let (method, host) = (&Method::GET, &HeaderValue::from_static("shop"));
    ask(&Request {
        source: source.as_ref(),
        port,
        method,
        path,
        headers: Some(&headers),
        host,
        upgrade: None,
        claims: None,
    })
}

fn allows(policy: &Policy, caller: &str, port: Port, path: &str) -> bool {
    with_request(caller, port, path, |request| policy.decide(request).action == Action::Allow)
}

fn connects(policy: &Policy, caller: &str, port: Port) -> bool {
    policy.decide_connection(Some(&id(caller)), port).action == Action::Allow
}

#[test]
fn a_rule_with_ports_counts_only_there_for_requests_and_connections() {
    let allowing = policy(vec![at(&[9100], allow("web"))]);
    let denying = policy(vec![allow("web"), at(&[9100], deny("web"))]);
    for (port, is_named) in [
        (METRICS, true),
        (Port::Application(9100), true),
        (PORT, false),
        (Port::Program(1), false),
        (Port::Socket, false),
    ] {
        assert_eq!(
            [allows(&allowing, "web", port, "/"), connects(&allowing, "web", port)],
            [is_named; 2],
            "{port:?}"
        );
        assert_eq!(
            [allows(&denying, "web", port, "/"), connects(&denying, "web", port)],
            [!is_named; 2],
            "{port:?}"
        );
    }
    assert!(
        [allowing, denying].iter().all(|policy| policy.may_allow_requests(Some(&id("web")), Port::Undecided))
    );
}

#[test]
fn permissions_open_the_port_of_another_program_only_if_the_rule_names_it() {
    let public = rule("web", Action::Allow, under("/public"));
    assert!(!allows(&policy(vec![public.clone()]), "web", METRICS, "/public"));
    let named = policy(vec![at(&[9100], public)]);
    assert!(allows(&named, "web", METRICS, "/public"));
    assert!(!allows(&named, "web", METRICS, "/") && !connects(&named, "web", METRICS));
}

#[test]
fn a_denied_claim_closes_the_ports_at_which_no_token_is_read() {
    let rules =
        policy(vec![allow("web"), RuleParams { claims: vec![claim("sub", &["eve"])], ..deny("web") }]);
    assert!(allows(&rules, "web", PORT, "/") && !allows(&rules, "web", METRICS, "/"));
}

#[test]
fn an_exception_from_a_denial_matches_strictly_and_allows_nothing_by_itself() {
    let denial = RuleParams {
        except: excepting(&["ops-*"], &["/admin/help"]),
        ..rule("*", Action::Deny, under("/admin"))
    };
    let rules = with(Action::Allow, vec![denial.clone()]);
    assert!(allows(&rules, "ops-1", PORT, "/admin") && connects(&rules, "ops-1", PORT));
    assert!(allows(&rules, "web", PORT, "/admin/help") && !connects(&rules, "web", PORT));
    for path in ["/admin", "/Admin/help", "/admin/%68elp", "/admin/help/../users"] {
        assert!(!allows(&rules, "web", PORT, path), "{path}");
    }
    assert!(!allows(&rules, "anonymous", PORT, "/admin"));
    assert!(!allows(&policy(vec![denial]), "ops-1", PORT, "/admin"));
}

#[test]
fn an_exception_from_a_permission_matches_broadly_and_denies_nothing_by_itself() {
    let most = RuleParams { except: excepting(&["batch"], &["/admin"]), ..allow("*") };
    let rules = policy(vec![most, rule("batch", Action::Allow, under("/jobs"))]);
    assert!(
        allows(&rules, "web", PORT, "/")
            && !connects(&rules, "web", PORT)
            && rules.reads_path(Some(&id("web")))
    );
    for path in ["/admin", "/Admin/", "/%61dmin", "//admin;x"] {
        assert!(!allows(&rules, "web", PORT, path), "{path}");
        assert_eq!(
            rules.decide_target(Some(&id("web")), PORT, &Method::GET, path),
            Some(Action::Deny),
            "{path}"
        );
    }
    assert!(!allows(&rules, "batch", PORT, "/") && allows(&rules, "batch", PORT, "/jobs"));
}

#[test]
fn no_namespace_escapes_a_denial_or_the_authorizer_by_naming_its_account() {
    let except = excepting(&["ops-*"], &["/healthz"]);
    let denial = RuleParams { except: except.clone(), ..deny("*") };
    let rules = with(Action::Allow, vec![denial]).exempting(&except).confined_to(Some("prod"));
    for (caller, path, expected) in [
        ("ops-1.prod", "/", true),
        ("ops-1.other", "/", false),
        ("ops-1.other", "/healthz", true),
        ("anonymous", "/healthz", true),
        ("anonymous", "/Healthz", false),
    ] {
        let is_exempt = with_request(caller, PORT, path, |request| rules.is_exempt(request));
        assert_eq!([allows(&rules, caller, PORT, path), is_exempt], [expected; 2], "{caller} {path}");
    }
}

#[test]
fn a_rule_with_ports_or_exceptions_shadows_no_wider_one() {
    for narrow in [at(&[9100], deny("*")), RuleParams { except: excepting(&["web"], &[]), ..deny("*") }] {
        assert_eq!(shadowed_rules(&[narrow, at(&[9200], deny("*")), allow("web")], &domain()), []);
    }
}
