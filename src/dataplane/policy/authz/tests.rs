//! Tables of decisions, and random rules compared with a simple reference implementation.

mod limits;

use http::{HeaderName, HeaderValue};
use proptest::{prelude::*, sample::select};

use super::{normalise::normalise_path, *};
use crate::route::ValueMatch;
use outrigger_types::TrustDomain;

fn domain() -> TrustDomain {
    "mesh.local".parse().unwrap()
}

fn id(text: &str) -> SpiffeId {
    if text.contains("://") { text.parse().unwrap() } else { domain().service(text).unwrap() }
}

fn source(text: &str) -> RuleSource {
    match (text, text.strip_suffix('*')) {
        ("anonymous", _) => RuleSource::Anonymous,
        (_, Some("")) => RuleSource::Any,
        (_, Some(prefix)) => RuleSource::ServicePrefix(prefix.into()),
        _ if text.contains("://") => RuleSource::Id(id(text)),
        _ => RuleSource::Service(text.into()),
    }
}

fn rule(of: &str, action: Action, scope: Scope) -> RuleParams {
    RuleParams { scope, ..RuleParams::unlimited(format!("{of}-{action:?}").into(), source(of), action) }
}

const PORT: Port = Port::Application(8080);

fn allow(of: &str) -> RuleParams {
    rule(of, Action::Allow, Scope::Everything)
}

fn deny(of: &str) -> RuleParams {
    rule(of, Action::Deny, Scope::Everything)
}

fn claim(name: &str, values: &[&str]) -> ClaimMatch {
    ClaimMatch { name: name.into(), values: values.iter().map(|value| (*value).into()).collect() }
}

fn under(prefix: &str) -> Scope {
    permission(&[], PathPattern::Prefix(prefix.into()), Vec::new())
}

fn permission(methods: &[Method], path: PathPattern, headers: Vec<HeaderMatch>) -> Scope {
    Scope::Permissions([Permission { methods: methods.to_vec(), path, headers, exact: false }].into())
}

fn with(default_action: Action, rules: Vec<RuleParams>) -> Policy {
    let params =
        IntentionsParams { mode: EnforcementMode::Enforce, default_action, roles: Vec::new(), rules };
    Policy::compile(&Intentions::Configured(params), &domain())
}

fn policy(rules: Vec<RuleParams>) -> Policy {
    with(Action::Deny, rules)
}

struct TestRequest<'a> {
    method: Method,
    path: &'a str,
    headers: HeaderMap,
    claims: Option<Claims>,
}

fn get(path: &str) -> TestRequest<'_> {
    TestRequest { method: Method::GET, path, headers: HeaderMap::new(), claims: None }
}

fn decide(policy: &Policy, caller: &str, asked: &TestRequest<'_>) -> Decision {
    let source = (caller != "anonymous").then(|| id(caller));
    let TestRequest { method, path, headers, claims } = asked;
    let none = HeaderValue::from_static("");
    policy.decide(&Request {
        port: PORT,
        source: source.as_ref(),
        method,
        path,
        headers: Some(headers),
        host: headers.get("host").unwrap_or(&none),
        upgrade: headers.get("upgrade"),
        claims: claims.as_ref(),
    })
}

fn passes(policy: &Policy, caller: &str, asked: &TestRequest<'_>) -> bool {
    decide(policy, caller, asked).action == Action::Allow
}

#[test]
fn sources_match_by_name_prefix_wildcard_spiffe_id_or_anonymous() {
    let callers =
        ["web", "web-2", "anonymous", "spiffe://mesh.local/ns/web", "spiffe://other.mesh/service/web"];
    for (source, expected) in [
        ("web", [true, false, false, false, false]),
        ("we*", [true, true, false, false, false]),
        ("*", [true, true, false, true, false]),
        ("anonymous", [false, false, true, false, false]),
        ("spiffe://mesh.local/service/web", [true, false, false, false, false]),
        ("spiffe://mesh.local/ns/web", [false, false, false, true, false]),
        ("spiffe://other.mesh/service/web", [false, false, false, false, true]),
    ] {
        let policy = policy(vec![allow(source)]);
        assert_eq!(callers.map(|caller| passes(&policy, caller, &get("/"))), expected, "{source}");
    }
}

#[test]
fn a_deny_rule_matches_path_variants_unless_it_is_exact() {
    let denied = |path: &str, exact| {
        let permission =
            Permission { path: PathPattern::Prefix("/Admin".into()), exact, ..Permission::default() };
        let deny = rule("web", Action::Deny, Scope::Permissions([permission].into()));
        !passes(&with(Action::Allow, vec![deny]), "web", &get(path))
    };
    for path in ["/Admin", "/Admin/x"] {
        assert!(denied(path, false) && denied(path, true), "{path}");
    }
    for path in ["/admin", "/ADMIN/", "/%41dmin/x", "//aDMIN"] {
        assert!(denied(path, false), "{path}");
    }
    assert!(!denied("/admin", true) && !denied("/administrator", false));
    let only = permission(&[], PathPattern::Exact("/status".into()), Vec::new());
    let deny = with(Action::Allow, vec![rule("web", Action::Deny, only.clone())]);
    let allow = policy(vec![rule("web", Action::Allow, only)]);
    for path in ["/status/", "/Status"] {
        assert!(!passes(&deny, "web", &get(path)) && !passes(&allow, "web", &get(path)), "{path}");
    }
    assert!(passes(&deny, "web", &get("/status/x")));
}

#[test]
fn conditions_see_the_host_the_protocol_and_each_item_of_a_list() {
    let with_header = |name: &'static str, value: &'static str| {
        let headers =
            HeaderMap::from_iter([(HeaderName::from_static(name), HeaderValue::from_static(value))]);
        TestRequest { headers, ..get("/") }
    };
    for (name, wanted, sent) in [
        ("host", "admin.example", "ADMIN.example:8080"),
        ("host", "admin.example:8080", "admin.example:8080"),
        ("upgrade", "websocket", "WebSocket"),
        ("x-a", "evil", "evil, good"),
        ("x-a", "evil", "good,evil"),
    ] {
        let header =
            HeaderMatch { name: HeaderName::from_static(name), value: ValueMatch::Exact(wanted.into()) };
        let deny = rule("web", Action::Deny, permission(&[], PathPattern::Any, vec![header]));
        let policy = with(Action::Allow, vec![deny]);
        assert!(!passes(&policy, "web", &with_header(name, sent)), "{name}: {sent}");
        assert!(passes(&policy, "web", &with_header(name, "other")), "{name}");
    }
}

#[test]
fn allow_and_deny_ignore_the_final_dot_of_a_host() {
    for (written, sent) in
        [("api.test.", "api.test"), ("api.test", "api.test."), ("api.test:80", "api.test.:80")]
    {
        let headers = HeaderMap::from_iter([(http::header::HOST, HeaderValue::from_static(sent))]);
        let request = TestRequest { headers, ..get("/") };
        let on_host = |action| {
            let host = HeaderMatch { name: http::header::HOST, value: ValueMatch::Exact(written.into()) };
            vec![rule("web", action, permission(&[], PathPattern::Any, vec![host]))]
        };
        assert!(passes(&with(Action::Deny, on_host(Action::Allow)), "web", &request), "{written}");
        assert!(!passes(&with(Action::Allow, on_host(Action::Deny)), "web", &request), "{written}");
    }
}

#[test]
fn one_rule_that_denies_wins_over_all_that_allow() {
    for rules in [vec![allow("web"), deny("*")], vec![deny("*"), allow("web")], vec![allow("*"), deny("we*")]]
    {
        assert!(!passes(&with(Action::Allow, rules), "web", &get("/")));
    }
    assert!(passes(&with(Action::Allow, vec![deny("web")]), "shop", &get("/")));
}

#[test]
fn the_deciding_rule_is_chosen_by_source_specificity_then_file_order() {
    let rules =
        vec![allow("*"), allow("w*"), allow("we*"), allow("web"), allow("spiffe://mesh.local/service/web")];
    let mut left = rules.clone();
    // An identity and its service are equally specific.
    for expected in [3, 3, 2, 1, 0] {
        let decision = decide(&policy(left.clone()), "web", &get("/"));
        assert_eq!(decision, Decision { action: Action::Allow, reason: Reason::Rule(expected) });
        left.remove(expected);
    }
    assert_eq!(decide(&policy(left), "web", &get("/")).reason, Reason::Default);
    assert_eq!(policy(rules).name(2).map(|name| &**name), Some("we*-Allow"));
}

#[test]
fn prefixes_end_at_segments_and_other_paths_are_exact() {
    let pay = policy(vec![rule("web", Action::Allow, under("/pay/"))]);
    for (path, expected) in
        [("/pay", true), ("/pay/", true), ("/pay/x", true), ("/payx", false), ("/", false)]
    {
        assert_eq!(passes(&pay, "web", &get(path)), expected, "{path}");
    }
    let exact =
        policy(vec![rule("web", Action::Allow, permission(&[], PathPattern::Exact("/a".into()), vec![]))]);
    for (path, expected) in [("/a", true), ("/a/", false), ("/A", false), ("/a/b", false)] {
        assert_eq!(passes(&exact, "web", &get(path)), expected, "{path}");
    }
    let regex = PathPattern::Regex(crate::route::Pattern::compile("^(?:/v[0-9]+)$").unwrap());
    let regex = policy(vec![rule("web", Action::Allow, permission(&[], regex, vec![]))]);
    assert!(passes(&regex, "web", &get("/v12")) && !passes(&regex, "web", &get("/v12/x")));
    // A deny regex ignores the case, unless it contains a range of capitals.
    for (text, denied, free) in [("^(?:/Admin/.*)$", "/ADMIN/x", "/x"), ("^(?:/[A-Z]+)$", "/ABC", "/abc")] {
        let regex =
            permission(&[], PathPattern::Regex(crate::route::Pattern::compile(text).unwrap()), vec![]);
        let denying = policy(vec![allow("web"), rule("web", Action::Deny, regex)]);
        assert!(!passes(&denying, "web", &get(denied)) && passes(&denying, "web", &get(free)), "{text}");
    }
}

#[test]
fn a_wildcard_in_a_path_denies_but_never_allows() {
    for (written, denied, free) in [
        ("/admin/*", &["/admin", "/admin/users/7", "/ADMIN/x", "/%61dmin/x"][..], "/administrator"),
        ("/users/{id}/keys", &["/users/7/keys", "/Users/7/keys/", "//users/7;a/keys"], "/users/7"),
        ("/%61/*.php", &["/a/b/c.php", "/%61/c.PHP"], "/a/c.html"),
    ] {
        let scope = || permission(&[], PathPattern::Exact(written.into()), vec![]);
        let denying = policy(vec![allow("web"), rule("web", Action::Deny, scope())]);
        let allowing = policy(vec![rule("web", Action::Allow, scope())]);
        for path in denied {
            assert!(!passes(&denying, "web", &get(path)), "{written} {path}");
            assert!(!passes(&allowing, "web", &get(path)), "{written} {path}");
        }
        assert!(passes(&denying, "web", &get(free)), "{written}");
    }
}

#[test]
fn an_ambiguous_path_is_denied_if_any_variant_matches_and_allowed_only_if_all_do() {
    let denied = with(Action::Allow, vec![rule("web", Action::Deny, under("/admin"))]);
    for path in [
        "/%61dmin",
        "//admin",
        "/admin;x=1",
        "/admin%3bx",
        "/a%64min/x",
        "/x/..%3b/admin",
        "/admin%2fx",
        "/admin;/x",
    ] {
        assert!(!passes(&denied, "web", &get(path)), "{path}");
    }
    for path in ["/x/admin", "/%2561dmin", "/adminx", "/x;/admin=1"] {
        assert!(passes(&denied, "web", &get(path)), "{path}");
    }
    let allowed = policy(vec![rule("web", Action::Allow, under("/pay"))]);
    for (path, expected) in [
        ("/pay/a;v=1", true),
        ("/pay//x", true),
        ("/%70ay", false),
        ("//pay", false),
        ("/pay;x", false),
        ("/pay/..%3b/admin", false),
    ] {
        assert_eq!(passes(&allowed, "web", &get(path)), expected, "{path}");
    }
    let escaped = policy(vec![rule("web", Action::Allow, under("/caf%C3%A9"))]);
    assert!(passes(&escaped, "web", &get("/caf%C3%A9/x")) && !passes(&escaped, "web", &get("/caf%c3%a9/x")));
}

#[test]
fn methods_are_exact_to_allow_and_in_any_case_to_deny() {
    let any = || permission(&[Method::DELETE], PathPattern::Any, vec![]);
    let lower = TestRequest { method: Method::from_bytes(b"delete").unwrap(), ..get("/") };
    let upper = TestRequest { method: Method::DELETE, ..get("/") };
    let allowed = policy(vec![rule("web", Action::Allow, any())]);
    assert!(passes(&allowed, "web", &upper) && !passes(&allowed, "web", &lower));
    let denied = with(Action::Allow, vec![rule("web", Action::Deny, any())]);
    assert!(!passes(&denied, "web", &upper) && !passes(&denied, "web", &lower));
    assert!(passes(&denied, "web", &get("/")));
}

#[test]
fn a_repeated_header_is_denied_if_any_value_matches_and_allowed_only_if_all_do() {
    let prod = || {
        let value = ValueMatch::Exact("prod".into());
        permission(&[], PathPattern::Any, vec![HeaderMatch { name: HeaderName::from_static("x-env"), value }])
    };
    let twice = |values: &[&'static str]| {
        let mut request = get("/");
        for value in values {
            request.headers.append("x-env", HeaderValue::from_static(value));
        }
        request
    };
    let allowed = policy(vec![rule("web", Action::Allow, prod())]);
    let denied = with(Action::Allow, vec![rule("web", Action::Deny, prod())]);
    for (values, is_allowed, is_denied) in [
        (&["prod"][..], true, true),
        (&["prod", "test"], false, true),
        (&["test", "prod"], false, true),
        (&["test"], false, false),
        (&[], false, false),
    ] {
        assert_eq!(passes(&allowed, "web", &twice(values)), is_allowed, "{values:?}");
        assert_eq!(!passes(&denied, "web", &twice(values)), is_denied, "{values:?}");
    }
}

#[test]
fn a_header_alias_matches_deny_rules_but_not_allow_rules() {
    let rule_of = |name: &'static str, action, value| {
        let header = HeaderMatch { name: HeaderName::from_static(name), value };
        let scope = permission(&[], PathPattern::Any, vec![header]);
        let default = if action == Action::Deny { Action::Allow } else { Action::Deny };
        with(default, vec![rule("web", action, scope)])
    };
    let with_headers = |fields: &[(&'static str, &'static str)]| {
        let mut request = get("/");
        for (name, value) in fields {
            request.headers.append(*name, HeaderValue::from_static(value));
        }
        request
    };
    let prod = || ValueMatch::Exact("prod".into());
    for (fields, is_allowed, is_denied) in [
        (&[("x_user_env", "prod")][..], false, true),
        (&[("x-user_env", "prod")], false, true),
        (&[("x-user-env", "prod"), ("x_user_env", "test")], false, true),
        (&[("x-user-env", "test"), ("x_user_env", "prod")], false, true),
        (&[("x-user-env", "prod"), ("x_user_env", "prod")], true, true),
        (&[("x_user_env", "test")], false, false),
        (&[("x_user_envy", "prod"), ("x_user", "prod")], false, false),
    ] {
        let request = with_headers(fields);
        let allowed = rule_of("x-user-env", Action::Allow, prod());
        assert_eq!(passes(&allowed, "web", &request), is_allowed, "{fields:?}");
        let denied = rule_of("x-user-env", Action::Deny, prod());
        assert_eq!(!passes(&denied, "web", &request), is_denied, "{fields:?}");
    }
    // A rule may name the field with an underscore as well.
    assert!(!passes(&rule_of("x_env", Action::Deny, prod()), "web", &with_headers(&[("x-env", "prod")])));
    // A field that may be taken for this one is not certainly absent.
    let absent = || ValueMatch::Present(false);
    assert!(!passes(&rule_of("x-env", Action::Allow, absent()), "web", &with_headers(&[("x_env", "1")])));
    assert!(!passes(&rule_of("x-env", Action::Deny, absent()), "web", &with_headers(&[("x_env", "1")])));
}

#[test]
fn underscores_read_as_dashes() {
    assert!(
        is_header_alias("x_user", "x-user")
            && is_header_alias("x-user", "x_user")
            && is_header_alias("x-user", "x-user")
    );
    assert!(!is_header_alias("x_users", "x-user") && !is_header_alias("x_use", "x-user"));
}

#[test]
fn all_claims_must_have_one_of_their_values() {
    let mut wanted = allow("web");
    wanted.claims = vec![claim("role", &["admin", "owner"]), claim("team", &["pay"])];
    let policy = policy(vec![wanted]);
    let bearing = |pairs: &[(&str, &str)]| {
        let claims = pairs.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        TestRequest { claims: Some(claims), ..get("/") }
    };
    assert!(passes(&policy, "web", &bearing(&[("role", "owner"), ("role", "dev"), ("team", "pay")])));
    assert!(!passes(&policy, "web", &bearing(&[("role", "owner")])));
    assert!(!passes(&policy, "web", &bearing(&[("role", "dev"), ("team", "pay")])));
    assert!(!passes(&policy, "web", &get("/")));
}

#[test]
fn an_opaque_connection_matches_request_conditions_only_in_deny_rules() {
    let web = Some(id("web"));
    let unread =
        |rules: Vec<RuleParams>| with(Action::Deny, rules).decide_connection(web.as_ref(), PORT).action;
    assert_eq!(unread(vec![allow("web")]), Action::Allow);
    assert_eq!(unread(vec![rule("web", Action::Allow, under("/"))]), Action::Deny);
    let mut bearing = allow("web");
    bearing.claims = vec![claim("role", &["admin"])];
    assert_eq!(unread(vec![bearing]), Action::Deny);
    assert_eq!(unread(vec![allow("web"), rule("web", Action::Deny, under("/admin"))]), Action::Deny);
    assert_eq!(unread(vec![allow("web"), rule("shop", Action::Deny, under("/admin"))]), Action::Allow);
}

#[test]
fn without_rules_every_caller_gets_the_default_action() {
    for (action, open) in [(Action::Allow, true), (Action::Deny, false)] {
        let policy = Policy::compile(&Intentions::Absent(action), &domain());
        for caller in ["web", "anonymous", "spiffe://other.mesh/x"] {
            assert_eq!(decide(&policy, caller, &get("/")), Decision { action, reason: Reason::Default });
        }
        assert_eq!(policy.allows_all(), open);
        // A configured policy is checked and counted, even without rules.
        assert!(!with(action, Vec::new()).allows_all());
    }
}

#[test]
fn a_caller_of_another_trust_domain_is_no_service_of_this_one() {
    let policy = policy(Vec::new());
    assert_eq!(policy.service(&id("web")), Some("web"));
    assert_eq!(policy.service(&id("spiffe://other.mesh/service/web")), None);
    assert_eq!(policy.service(&id("spiffe://mesh.local/ns/web")), None);
}

#[test]
fn deny_rules_that_match_more_widely_than_written_are_detected() {
    let exact = |mut rule: RuleParams| {
        if let Scope::Permissions(permissions) = &mut rule.scope {
            *permissions = permissions.iter().cloned().map(|one| Permission { exact: true, ..one }).collect();
        }
        rule
    };
    let admin = || rule("web", Action::Deny, under("/admin"));
    let wide = |rule: RuleParams| {
        let (mode, default_action) = (EnforcementMode::Enforce, Action::Allow);
        let params = IntentionsParams { mode, default_action, roles: Vec::new(), rules: vec![rule] };
        !overbroad_denials(&Intentions::Configured(params)).is_empty()
    };
    assert!(wide(admin()) && wide(deny("*")));
    assert!(!wide(exact(admin())) && !wide(deny("web")) && !wide(allow("*")));
}

#[test]
fn rules_that_can_never_decide_are_found() {
    let shadowed = |rules: Vec<RuleParams>| shadowed_rules(&rules, &domain());
    let pay = |of: &str, action| rule(of, action, under("/pay"));
    let (yes, no) = (Action::Allow, Action::Deny);
    assert_eq!(shadowed(vec![pay("web", yes), pay("web", yes)]), [(1, 0)]);
    assert_eq!(shadowed(vec![allow("web"), pay("spiffe://mesh.local/service/web", yes)]), [(1, 0)]);
    assert_eq!(shadowed(vec![pay("web", yes), deny("we*")]), [(0, 1)]);
    assert_eq!(shadowed(vec![deny("*"), allow("w*"), allow("anonymous")]), [(1, 0), (2, 0)]);
    assert_eq!(shadowed(vec![deny("*"), allow("spiffe://other.mesh/service/web")]), [(1, 0)]);
    assert_eq!(shadowed(vec![deny("anonymous"), pay("anonymous", yes)]), [(1, 0)]);
    for rules in [
        vec![pay("web", yes), allow("web")],
        vec![pay("web", yes), pay("web", no)],
        vec![pay("web", yes), pay("shop", yes)],
        vec![allow("*"), allow("web")],
        vec![deny("web*"), allow("we*")],
        vec![deny("*"), deny("web")],
        vec![pay("*", no), allow("web")],
    ] {
        assert_eq!(shadowed(rules.clone()), [], "{rules:?}");
    }
}

/// Reference implementation of [`Policy`]: checks the rules one by one.
fn naive(
    rules: &[RuleParams],
    default: Action,
    caller: Option<&SpiffeId>,
    asked: Option<&TestRequest<'_>>,
) -> Decision {
    let specificity = |source: &RuleSource| match source {
        RuleSource::Service(_) | RuleSource::Id(_) => 1000,
        RuleSource::InNamespace(_) => 999,
        RuleSource::ServicePrefix(prefix) => prefix.len(),
        RuleSource::Anonymous => 1,
        RuleSource::Any => 0,
    };
    let is_from = |rule: &RuleParams| match (&rule.source, caller) {
        (RuleSource::Any, _) if rule.action == Action::Deny => true,
        (RuleSource::Anonymous, caller) => caller.is_none(),
        (_, None) => false,
        (RuleSource::Service(name), Some(caller)) => {
            caller.as_str() == format!("spiffe://mesh.local/service/{name}")
        }
        (RuleSource::ServicePrefix(prefix), Some(caller)) => {
            caller.as_str().starts_with(&format!("spiffe://mesh.local/service/{prefix}"))
                && caller.service().is_some()
        }
        (RuleSource::InNamespace(pattern), Some(caller)) => {
            caller.trust_domain() == "mesh.local" && caller.service().is_some_and(|name| pattern.covers(name))
        }
        (RuleSource::Any, Some(caller)) => caller.trust_domain() == "mesh.local",
        (RuleSource::Id(id), Some(caller)) => id == caller,
    };
    let path_is = |path: &PathPattern, text: &str| match path {
        PathPattern::Any => true,
        PathPattern::Exact(exact) => exact == text,
        PathPattern::Prefix(prefix) => {
            let prefix = prefix.trim_end_matches('/');
            (text == prefix && !text.is_empty())
                || text.starts_with(&format!("{prefix}/"))
                || (prefix.is_empty() && text == "*")
        }
        PathPattern::Regex(regex) => regex.is_match(text),
    };
    let fits = |rule: &RuleParams, permission: &Permission| {
        let Some(asked) = asked else { return rule.action == Action::Deny };
        let (sent, free) =
            (path_is(&permission.path, asked.path), path_is(&permission.path, &normalise_path(asked.path)));
        let insensitive = |path: &str| {
            let wanted = match &permission.path {
                PathPattern::Exact(path) if path.len() > 1 => {
                    PathPattern::Exact(path.trim_end_matches('/').to_lowercase())
                }
                other => other.clone(),
            };
            let path = if path.len() > 1 { path.strip_suffix('/').unwrap_or(path) } else { path };
            path_is(&wanted, &path.to_lowercase())
        };
        let path = match rule.action {
            Action::Allow => sent && free,
            Action::Deny => {
                sent || free || insensitive(asked.path) || insensitive(&normalise_path(asked.path))
            }
        };
        path && (permission.methods.is_empty() || permission.methods.contains(&asked.method))
    };
    let best = |action| {
        let matching = rules.iter().enumerate().filter(|(_, rule)| {
            let in_scope = match &rule.scope {
                Scope::Everything => true,
                Scope::Permissions(all) | Scope::Role(_, all) => all.iter().any(|one| fits(rule, one)),
            };
            rule.action == action && is_from(rule) && in_scope
        });
        matching
            .min_by_key(|(index, rule)| (usize::MAX - specificity(&rule.source), *index))
            .map(|(index, _)| index)
    };
    match (best(Action::Deny), best(Action::Allow)) {
        (Some(rule), _) => Decision { action: Action::Deny, reason: Reason::Rule(rule) },
        (None, Some(rule)) => Decision { action: Action::Allow, reason: Reason::Rule(rule) },
        (None, None) => {
            let is_foreign = caller.is_some_and(|id| id.trust_domain() != "mesh.local");
            Decision { action: if is_foreign { Action::Deny } else { default }, reason: Reason::Default }
        }
    }
}

const CALLERS: &[&str] = &[
    "a",
    "ab",
    "abc",
    "b",
    "anonymous",
    "spiffe://mesh.local/ns/a",
    "spiffe://other.mesh/service/a",
    "spiffe://mesh.local/service/a/b",
];
const PATHS: &[&str] = &["/", "/a", "/a/", "/a/b", "/ab", "/%61", "//a/b", "/a;x/b", "/A", "/a%2fb", "*", ""];

fn actions() -> impl Strategy<Value = Action> {
    select(vec![Action::Allow, Action::Deny])
}

fn rules() -> impl Strategy<Value = Vec<RuleParams>> {
    let sources =
        ["a", "ab", "a*", "ab*", "*", "anonymous", "spiffe://mesh.local/service/a", CALLERS[5], CALLERS[6]];
    let paths = vec![
        PathPattern::Any,
        PathPattern::Exact("/a".into()),
        PathPattern::Prefix("/".into()),
        PathPattern::Prefix("/a".into()),
        PathPattern::Prefix("/a/b/".into()),
        PathPattern::Regex(crate::route::Pattern::compile("^(?:/a/?[b;]*)$").unwrap()),
    ];
    let permission = (select(paths), prop::option::of(select(vec![Method::GET, Method::POST]))).prop_map(
        |(path, method)| Permission { path, methods: method.into_iter().collect(), ..Permission::default() },
    );
    let scope = prop::option::of(prop::collection::vec(permission, 1..3))
        .prop_map(|some| some.map_or(Scope::Everything, |some| Scope::Permissions(some.into())));
    let rule =
        (select(sources.to_vec()), actions(), scope).prop_map(|(of, action, scope)| rule(of, action, scope));
    prop::collection::vec(rule, 0..8)
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(2000) })]

    #[test]
    fn decisions_are_those_of_the_naive_evaluator(
        rules in rules(),
        default in actions(),
        caller in select(CALLERS),
        path in select(PATHS),
        method in select(vec![Method::GET, Method::POST]),
    ) {
        let policy = with(default, rules.clone());
        let caller = (caller != "anonymous").then(|| id(caller));
        let input = TestRequest { method, ..get(path) };
        let request = Request {
 port: PORT,
            source: caller.as_ref(),
            method: &input.method,
            path,
            headers: Some(&input.headers),
            host: &HeaderValue::from_static("h"),
            upgrade: None,
            claims: None,
        };
        prop_assert_eq!(policy.decide(&request), naive(&rules, default, caller.as_ref(), Some(&input)));
        prop_assert_eq!(policy.decide_connection(caller.as_ref(), PORT), naive(&rules, default, caller.as_ref(), None));
    }

    #[test]
    fn a_rule_reported_as_shadowed_never_decides(
        rules in rules(),
        caller in select(CALLERS),
        path in select(PATHS),
    ) {
        let dead: Vec<usize> = shadowed_rules(&rules, &domain()).into_iter().map(|(rule, _)| rule).collect();
        if let Reason::Rule(rule) = decide(&policy(rules), caller, &get(path)).reason {
            prop_assert!(!dead.contains(&rule));
        }
    }

    #[test]
    fn deciding_on_any_path_does_not_panic(path in "\\PC{0,40}") {
        decide(&policy(vec![rule("web", Action::Deny, under("/a%"))]), "web", &get(&path));
    }
}

#[test]
fn requests_may_be_allowed_unless_the_source_alone_decides_against_them() {
    let some = |action| rule("web", action, under("/a"));
    for (default_action, rules, expected) in [
        (Action::Deny, vec![some(Action::Allow)], true),
        (Action::Deny, vec![allow("web"), some(Action::Deny)], true),
        (Action::Allow, vec![some(Action::Deny)], true),
        (Action::Deny, vec![some(Action::Deny)], false),
        (Action::Deny, vec![allow("shop")], false),
        (Action::Allow, vec![some(Action::Allow), deny("*")], false),
    ] {
        let policy = with(default_action, rules.clone());
        assert_eq!(policy.may_allow_requests(Some(&id("web")), PORT), expected, "{rules:?}");
    }
}

#[test]
fn the_path_is_read_only_for_callers_with_a_rule_on_it() {
    let policy = policy(vec![
        rule("web", Action::Allow, under("/cart")),
        rule("batch-*", Action::Deny, under("/admin")),
        rule("shop", Action::Allow, under("/")),
        rule("*", Action::Allow, permission(&[Method::GET], PathPattern::Any, Vec::new())),
    ]);
    for (caller, expected) in [("web", true), ("batch-1", true), ("shop", false), ("other", false)] {
        assert_eq!(policy.reads_path(Some(&id(caller))), expected, "{caller}");
    }
    assert!(!policy.reads_path(None));
}

#[test]
fn a_path_with_dot_segments_meets_every_denial_and_no_permission_of_a_path() {
    let denying = with(Action::Allow, vec![rule("web", Action::Deny, under("/a/admin"))]);
    let allowing = policy(vec![rule("web", Action::Allow, under("/a"))]);
    let allowing_all = policy(vec![rule("web", Action::Allow, under("/"))]);
    for path in ["/a/x/../admin", "/a//../admin", "/a/./admin", "/a/%2e%2E/b", "/a/x\\..\\admin", "/a/..;x/b"]
    {
        assert_eq!(decide(&denying, "web", &get(path)).action, Action::Deny, "{path}");
        assert_eq!(decide(&allowing, "web", &get(path)).action, Action::Deny, "{path}");
        assert_eq!(decide(&allowing_all, "web", &get(path)).action, Action::Allow, "{path}");
    }
    assert_eq!(decide(&allowing, "web", &get("/a/.b/.../..c")).action, Action::Allow);
}

/// Writes the letters of `text` in the cases that the bits of `cases` choose.
fn recased(text: &str, cases: u32) -> String {
    let case = |(at, letter): (usize, char)| {
        if cases >> (at % 32) & 1 == 1 { letter.to_ascii_uppercase() } else { letter.to_ascii_lowercase() }
    };
    text.chars().enumerate().map(case).collect()
}

/// Returns one of the spellings of the value that `word` has in the field `name`.
fn spelled(name: &str, word: &str, cases: u32) -> String {
    match name {
        "host" | "x-forwarded-host" | "upgrade" | "content-type" | "expect" => recased(word, cases),
        "authorization" => {
            format!("{}{}{word}", recased("bearer", cases), " ".repeat(1 + cases as usize % 2))
        }
        "cookie" => [format!("id={word}"), format!("id = \"{word}\"")][cases as usize % 2].clone(),
        _ => word.to_owned(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(1000) })]

    #[test]
    fn a_header_is_denied_however_rule_and_request_spell_it_and_allowed_only_as_written(
        (name, before, after) in select(vec![
            ("host", "", ".:8080"),
            ("x-forwarded-host", "x.test, ", "."),
            ("upgrade", "x, ", "/13"),
            ("content-type", "", " ;charset=x"),
            ("expect", "", ""),
            ("authorization", "", ""),
            ("cookie", "x=1; ", ";y=2"),
            ("x-key", "x,", " , y"),
        ]),
        word in "[a-wA-W][a-zA-Z0-9]{0,8}",
        (rule_cases, request_cases, is_decorated, is_removed) in any::<(u32, u32, bool, bool)>(),
        kind in 0..3,
        end in select(vec!["", "\n", "\r\n"]),
    ) {
        // A regex has one spelling of what is not a matter of case.
        let rule_cases = if kind == 2 && matches!(name, "authorization" | "cookie") { 0 } else { rule_cases };
        let written = spelled(name, &word, rule_cases) + end;
        let value = match kind {
            0 => ValueMatch::Exact(written.clone()),
            1 => ValueMatch::Prefix(written.clone()),
            _ => ValueMatch::Regex(crate::route::Pattern::compile(&written).unwrap()),
        };
        let scope = permission(&[], PathPattern::Any, vec![HeaderMatch { name: name.parse().unwrap(), value }]);
        let decide = |action, otherwise, value: &str| {
            let sent = HeaderMap::from_iter([(name.parse().unwrap(), value.parse().unwrap())]);
            let headers = if is_removed { HeaderMap::new() } else { sent.clone() };
            let request = Request {
 port: PORT,
                source: None,
                method: &Method::GET,
                path: "/",
                headers: Some(&headers),
                host: headers.get("host").unwrap_or(&NO_HOST),
                upgrade: headers.get("upgrade"),
                claims: None,
            };
            with(otherwise, vec![rule("anonymous", action, scope.clone())]).decide_as_sent(&request, Some(&sent)).action
        };
        let (before, after) = if is_decorated { (before, after) } else { ("", "") };
        let same = format!("{before}{}{after}", spelled(name, &word, request_cases));
        let other = spelled(name, &format!("0{word}"), request_cases);
        prop_assert_eq!(decide(Action::Deny, Action::Allow, &same), Action::Deny, "{:?}", same);
        prop_assert_eq!(decide(Action::Deny, Action::Allow, &other), Action::Allow, "{:?}", other);
        if decide(Action::Allow, Action::Deny, &same) == Action::Allow {
            let is_lowered = matches!(name, "host" | "upgrade") && same.to_ascii_lowercase().starts_with(&written);
            prop_assert!(!is_removed && (same.starts_with(&written) || is_lowered), "{:?}", same);
        }
    }
}

static NO_HOST: HeaderValue = HeaderValue::from_static("");

#[test]
fn method_and_path_decide_unless_a_matching_rule_reads_more() {
    let header = HeaderMatch { name: HeaderName::from_static("x-debug"), value: ValueMatch::Present(true) };
    let policy = policy(vec![
        rule("web", Action::Allow, under("/shop")),
        rule("web", Action::Deny, under("/shop/admin")),
        rule("web", Action::Deny, permission(&[Method::POST], PathPattern::Any, vec![header])),
        RuleParams { claims: vec![claim("role", &["staff"])], ..rule("web", Action::Allow, under("/staff")) },
    ]);
    for (method, path, expected) in [
        (Method::GET, "/shop", Some(Action::Allow)),
        (Method::POST, "/shop", None),
        (Method::POST, "/shop/admin", Some(Action::Deny)),
        (Method::GET, "/staff", None),
        (Method::POST, "/other", Some(Action::Deny)),
    ] {
        assert_eq!(policy.decide_target(Some(&id("web")), PORT, &method, path), expected, "{method} {path}");
    }
}
