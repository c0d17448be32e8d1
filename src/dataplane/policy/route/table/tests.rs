//! Tables of precedence, and the compiled table compared with its definition: sort all routes, take the first match.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use regex::Regex;

use super::*;
use crate::{
    cors::{CorsParams, Names},
    route::{
        Action, DirectResponse, HeaderEdits, HeaderMatch, PrecedenceRow, QueryMatch, RouteMatch, ValueMatch,
        shadowed,
    },
    traffic::TrafficParams,
};

fn route(matcher: RouteMatch) -> RouteParams {
    RouteParams {
        name: Arc::from("r"),
        matcher,
        action: Action::Direct(DirectResponse { status: StatusCode::OK, body: Bytes::new() }),
        timeout: None,
        retry: crate::retry::RetryParams::none(),
        own_keys: Vec::new(),
        request_headers: HeaderEdits::default(),
        response_headers: HeaderEdits::default(),
        traffic: TrafficParams::default().into(),
    }
}

fn exact_host(name: &str) -> HostPattern {
    HostPattern::Exact(name.into())
}

fn suffix(name: &str) -> HostPattern {
    HostPattern::Suffix(name.into())
}

fn on(hosts: &[HostPattern], path: PathPattern) -> RouteMatch {
    RouteMatch { hosts: hosts.to_vec(), path, ..RouteMatch::default() }
}

fn exact(path: &str) -> PathPattern {
    PathPattern::Exact(path.into())
}

fn prefix(path: &str) -> PathPattern {
    PathPattern::Prefix(path.into())
}

fn regex(text: &str) -> PathPattern {
    PathPattern::Regex(crate::route::Pattern::compile(text).unwrap())
}

fn has(name: &'static str) -> HeaderMatch {
    HeaderMatch { name: HeaderName::from_static(name), value: ValueMatch::Present(true) }
}

fn has_query(name: &str) -> QueryMatch {
    QueryMatch { name: name.into(), value: ValueMatch::Present(true) }
}

fn compile(matchers: &[RouteMatch]) -> RouteTable {
    RouteTable::compile(&matchers.iter().cloned().map(route).map(Arc::new).collect::<Vec<_>>())
}

fn find(table: &RouteTable, host: &str, path: &str) -> Option<usize> {
    let headers = HeaderMap::new();
    table.find(&RequestView {
        host,
        path,
        query: None,
        method: &Method::GET,
        headers: &headers,
        upgrade: None,
    })
}

#[test]
fn the_most_specific_host_wins_whatever_the_order_of_the_file() {
    let table = compile(&[
        on(&[], PathPattern::Any),
        on(&[suffix(".example.com")], PathPattern::Any),
        on(&[suffix(".eu.example.com")], PathPattern::Any),
        on(&[exact_host("a.eu.example.com")], PathPattern::Any),
    ]);
    assert_eq!(find(&table, "a.eu.example.com", "/"), Some(3));
    assert_eq!(find(&table, "A.EU.Example.com.", "/"), Some(3));
    assert_eq!(find(&table, "b.eu.example.com", "/"), Some(2));
    assert_eq!(find(&table, "x.b.eu.example.com", "/"), Some(2));
    assert_eq!(find(&table, "eu.example.com", "/"), Some(1));
    assert_eq!(find(&table, "example.com", "/"), Some(0));
    assert_eq!(find(&table, ".example.com", "/"), Some(0));
    assert_eq!(find(&table, "xexample.com", "/"), Some(0));
    assert_eq!(find(&table, "", "/"), Some(0));
}

#[test]
fn a_name_of_a_service_without_routes_gets_those_of_its_other_name() {
    let hosts = ["pay", "cart.mesh", "both", "both.mesh", "a.b"];
    let table = compile(&hosts.map(|host| on(&[exact_host(host)], PathPattern::Any)));
    let route_of_service = |host| find(&table, table.host_of_service(host), "/");

    assert_eq!(["pay", "pay.mesh"].map(route_of_service), [Some(0); 2]);
    assert_eq!(["Cart.", "cart.mesh"].map(route_of_service), [Some(1); 2]);
    assert_eq!(["both", "both.mesh"].map(route_of_service), [Some(2), Some(3)]);
    assert_eq!(find(&table, "cart", "/"), None, "a short name may be a host outside the mesh");
    assert_eq!(find(&table, "a.b.mesh", "/"), None);
}

#[test]
fn the_most_specific_path_of_a_host_wins() {
    let table = compile(&[
        on(&[], PathPattern::Any),
        on(&[], prefix("/")),
        on(&[], prefix("/api")),
        on(&[], prefix("/api/v1/")),
        on(&[], regex("^/api/v[0-9]+/x$")),
        on(&[], exact("/api/v1/x")),
    ]);
    let cases = [
        ("/api/v1/x", 5),
        ("/api/v2/x", 4),
        ("/api/v1/y", 3),
        ("/api/v1", 3),
        ("/api/v1/", 3),
        ("/api/v11", 2),
        ("/api", 2),
        ("/apix", 1),
        ("/", 1),
        ("//", 1),
        ("*", 1),
        ("", 0),
    ];
    for (path, expected) in cases {
        assert_eq!(find(&table, "h", path), Some(expected), "{path}");
    }
}

#[test]
fn a_request_unmatched_on_its_host_falls_back_to_less_specific_hosts() {
    let table = compile(&[
        on(&[exact_host("a.example")], prefix("/only")),
        on(&[suffix(".example")], prefix("/wide")),
        on(&[], exact("/any")),
    ]);
    assert_eq!(find(&table, "a.example", "/only/x"), Some(0));
    assert_eq!(find(&table, "a.example", "/wide"), Some(1));
    assert_eq!(find(&table, "a.example", "/any"), Some(2));
    assert_eq!(find(&table, "a.example", "/none"), None);
}

#[test]
fn ties_are_broken_by_headers_then_query_then_method_then_file_order() {
    let path = prefix("/x");
    let table = compile(&[
        on(&[], path.clone()),
        on(&[], path.clone()),
        RouteMatch { methods: vec![Method::GET], ..on(&[], path.clone()) },
        RouteMatch { query: vec![has_query("q")], ..on(&[], path.clone()) },
        RouteMatch { headers: vec![has("a")], ..on(&[], path.clone()) },
        RouteMatch { headers: vec![has("a"), has("b")], ..on(&[], path) },
    ]);
    let lookup = |fields: &[&'static str], query: Option<&str>, method: &Method| {
        let mut headers = HeaderMap::new();
        for field in fields {
            headers.insert(*field, HeaderValue::from_static("1"));
        }
        table.find(&RequestView { host: "h", path: "/x", query, method, headers: &headers, upgrade: None })
    };
    assert_eq!(lookup(&["a", "b"], Some("q=1"), &Method::GET), Some(5));
    assert_eq!(lookup(&["a"], Some("q=1"), &Method::GET), Some(4));
    assert_eq!(lookup(&[], Some("q=1"), &Method::GET), Some(3));
    assert_eq!(lookup(&[], None, &Method::GET), Some(2));
    assert_eq!(lookup(&[], None, &Method::POST), Some(0));
}

#[test]
fn a_condition_that_fails_passes_the_request_to_the_next_path() {
    let table = compile(&[
        RouteMatch { methods: vec![Method::POST], ..on(&[], exact("/x")) },
        RouteMatch { headers: vec![has("a")], ..on(&[], prefix("/x")) },
        on(&[], prefix("/")),
    ]);
    assert_eq!(find(&table, "h", "/x"), Some(2));
}

#[test]
fn a_higher_precedence_wins_over_more_conditions_but_not_over_a_longer_path() {
    let table = compile(&[
        RouteMatch { methods: vec![Method::GET], ..on(&[], prefix("/a")) },
        RouteMatch { precedence: 1, ..on(&[], prefix("/a")) },
        on(&[], prefix("/a/b")),
    ]);
    assert_eq!([find(&table, "h", "/a"), find(&table, "h", "/a/b")], [Some(1), Some(2)]);
}

#[test]
fn precedence_lists_each_route_under_each_of_its_hosts() {
    let table = compile(&[
        on(&[], prefix("/")),
        RouteMatch {
            methods: vec![Method::GET, Method::HEAD],
            headers: vec![has("a")],
            query: vec![has_query("q")],
            ..on(&[suffix(".b.example"), exact_host("a.example")], exact("/x"))
        },
    ]);
    let rows = table.precedence();
    let lines: Vec<_> = rows.iter().map(|row| (row.rank, row.route, row.host.as_str())).collect();
    assert_eq!(lines, [(1, 1, "a.example"), (2, 1, "*.b.example"), (3, 0, "*")]);
    assert_eq!(rows[0].path, "exact /x");
    assert_eq!(rows[0].conditions, "method GET|HEAD and header a is present and query q is present");
    assert_eq!(rows[2].conditions, "");
}

#[test]
fn a_route_is_shadowed_by_an_earlier_one_that_takes_all_its_requests() {
    let get = |path| RouteMatch { methods: vec![Method::GET], ..on(&[], path) };
    let routes = [
        on(&[exact_host("a"), exact_host("b")], prefix("/x")),
        on(&[exact_host("b")], prefix("/x/")),
        on(&[exact_host("b"), exact_host("c")], prefix("/x")),
        RouteMatch { methods: vec![Method::GET, Method::PUT], ..on(&[], exact("/m")) },
        get(exact("/m")),
        on(&[], exact("/m")),
        RouteMatch { headers: vec![has("h")], ..on(&[], exact("/m")) },
        on(&[], regex("^/r$")),
        on(&[], regex("^/r$")),
    ];
    assert_eq!(shadowed(&routes), [(1, 0), (4, 3), (8, 7)]);
}

#[test]
fn a_route_is_shadowed_by_a_path_that_has_precedence_and_includes_its_own() {
    for (wide, narrow, is_shadowed) in [
        (prefix("/"), PathPattern::Any, true),
        (regex(".*"), PathPattern::Any, true),
        (regex("^/.*$"), prefix("/a"), true),
        (regex("/a.*"), prefix("/ab"), true),
        (regex("/a(/.*)?"), prefix("/a/"), true),
        (regex("/a/.*"), prefix("/a/b"), true),
        (exact("/a"), regex("/a"), true),
        (prefix("/"), prefix("/a"), false),
        (prefix("/a"), PathPattern::Any, false),
        (regex(".*"), exact("/a"), false),
        (regex("/a/.*"), prefix("/a"), false),
        (regex("/a(/.*)?"), prefix("/ab"), false),
        // `OPTIONS *` is left.
        (regex("/.*"), PathPattern::Any, false),
    ] {
        let routes = [RouteMatch { headers: vec![has("h")], ..on(&[], narrow) }, on(&[], wide)];
        assert_eq!(shadowed(&routes).contains(&(0, 1)), is_shadowed, "{routes:?}");
    }
    for (later, is_shadowed) in [("/a/[0-9]+", true), ("/a/?b", false), ("/a/b|/c", false), ("/a/*", false)] {
        let routes = [on(&[], regex("/a/.*")), on(&[], regex(later))];
        assert_eq!(shadowed(&routes).contains(&(1, 0)), is_shadowed, "{later}");
    }
}

#[test]
fn a_route_is_shadowed_by_an_earlier_one_with_a_weaker_condition() {
    let (is, starts) =
        (|text: &str| ValueMatch::Exact(text.into()), |text: &str| ValueMatch::Prefix(text.into()));
    let with =
        |value| RouteMatch { headers: vec![HeaderMatch { value, ..has("h") }], ..RouteMatch::default() };
    for (first, second, is_shadowed) in [
        (ValueMatch::Present(true), is("v1"), true),
        (ValueMatch::Present(true), starts("v"), true),
        (starts("v"), is("v1"), true),
        (starts("v"), starts("v1"), true),
        (ValueMatch::Regex(Regex::new("^v[0-9]$").unwrap().into()), is("v1"), true),
        (is("v1"), ValueMatch::Present(true), false),
        (starts("v1"), starts("v"), false),
        (ValueMatch::Present(false), is("v1"), false),
        (ValueMatch::Present(true), ValueMatch::Present(false), false),
    ] {
        let routes = [with(first), with(second)];
        assert_eq!(shadowed(&routes), if is_shadowed { vec![(1, 0)] } else { vec![] }, "{routes:?}");
    }
}

/// Reference implementation of [`RouteTable::find`]: the first match in `precedence`, tried one by one.
fn find_by_definition(
    routes: &[Arc<RouteParams>],
    rows: &[PrecedenceRow],
    request: &RequestView<'_>,
) -> Option<usize> {
    let host = request.host.to_ascii_lowercase();
    let holds = |host_shown: &str, matcher: &RouteMatch| {
        let host_holds = match host_shown.strip_prefix('*') {
            Some("") => true,
            Some(suffix) => host.len() > suffix.len() && host.ends_with(suffix),
            None => host == host_shown,
        };
        let path_holds = match &matcher.path {
            PathPattern::Any => true,
            PathPattern::Exact(path) => request.path == path,
            PathPattern::Regex(regex) => regex.is_match(request.path),
            PathPattern::Prefix(prefix) => {
                let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
                (request.path == prefix && !prefix.is_empty())
                    || request.path.starts_with(&format!("{prefix}/"))
            }
        };
        host_holds && path_holds && conditions::all_match(matcher, request)
    };
    rows.iter().find(|row| holds(&row.host, &routes[row.route].matcher)).map(|row| row.route)
}

fn random_path(rng: &mut fastrand::Rng) -> String {
    let elements = rng.usize(0..4);
    let mut path: String =
        (0..elements).map(|_| ["/a", "/b", "/ab", "/"][rng.usize(0..4)]).collect::<Vec<_>>().concat();
    if path.is_empty() {
        path.push('/');
    }
    path
}

fn random_host(rng: &mut fastrand::Rng) -> String {
    let labels: Vec<&str> = (0..rng.usize(1..4)).map(|_| ["a", "b", "ab"][rng.usize(0..3)]).collect();
    labels.join(".")
}

fn random_match(rng: &mut fastrand::Rng) -> RouteMatch {
    let hosts = (0..rng.usize(0..3)).map(|_| {
        let name = random_host(rng);
        if rng.bool() { HostPattern::Exact(name) } else { HostPattern::Suffix(format!(".{name}")) }
    });
    let hosts = hosts.collect();
    let path = match rng.u8(0..4) {
        0 => PathPattern::Any,
        1 => PathPattern::Exact(random_path(rng)),
        2 => PathPattern::Prefix(random_path(rng)),
        _ => {
            let texts =
                ["^/a.*$", "^/.*b$", "^/[ab]+/?$", "^/a(/.*)?$", "^/a/.*$", "^/.*$", "^/ab?$", "^/a$"];
            regex(texts[rng.usize(0..texts.len())])
        }
    };
    let mut matcher = RouteMatch { hosts, path, precedence: rng.u16(0..2), ..RouteMatch::default() };
    if rng.bool() {
        matcher.methods.push([Method::GET, Method::POST][rng.usize(0..2)].clone());
    }
    if rng.u8(0..4) == 0 {
        matcher.headers.push(has(["x", "y"][rng.usize(0..2)]));
    }
    if rng.u8(0..4) == 0 {
        matcher.query.push(has_query(["x", "y"][rng.usize(0..2)]));
    }
    matcher
}

#[test]
fn the_table_matches_the_same_route_as_the_reference_implementation() {
    for seed in 0..200 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let matchers: Vec<_> = (0..rng.usize(1..40)).map(|_| random_match(&mut rng)).collect();
        let routes: Vec<_> = matchers.into_iter().map(route).map(Arc::new).collect();
        let table = RouteTable::compile(&routes);
        let never = shadowed(routes.iter().map(|route| &route.matcher));
        let rows = table.precedence();
        for _ in 0..100 {
            let (host, path) = (random_host(&mut rng), random_path(&mut rng));
            let mut headers = HeaderMap::new();
            if rng.bool() {
                headers.insert(["x", "y"][rng.usize(0..2)], HeaderValue::from_static("1"));
            }
            let request = RequestView {
                host: &host,
                path: &path,
                query: [None, Some("x=1"), Some("x&y")][rng.usize(0..3)],
                method: &[Method::GET, Method::POST][rng.usize(0..2)],
                headers: &headers,
                upgrade: None,
            };
            let expected = find_by_definition(&routes, &rows, &request);
            assert_eq!(table.find(&request), expected, "seed {seed}: {request:?}");
            assert!(!never.iter().any(|(route, _)| Some(*route) == expected), "seed {seed}: {request:?}");
        }
    }
}

fn reads_path(routes: &[RouteParams], host: &str) -> bool {
    let routes: Vec<_> = routes.iter().cloned().map(Arc::new).collect();
    let (method, headers) = (&Method::GET, &HeaderMap::new());
    let request = RequestView { host, path: "/x/../y", query: None, method, headers, upgrade: None };
    RouteTable::compile(&routes).reads_path(&request)
}

#[test]
fn a_path_is_read_only_if_a_route_with_a_path_condition_could_take_the_request() {
    for path in [exact("/a"), prefix("/a"), regex("/a.*")] {
        let routes = [
            route(on(&[suffix(".shop")], path.clone())),
            route(on(&[exact_host("all.shop")], prefix("/"))),
            route(RouteMatch { headers: vec![has("x")], ..on(&[exact_host("some.shop")], PathPattern::Any) }),
            route(RouteMatch { methods: vec![Method::POST], ..on(&[], path) }),
        ];
        for (host, expected) in [("A.shop", true), ("some.shop", true), ("all.shop", false), ("other", false)]
        {
            assert_eq!(reads_path(&routes, host), expected, "{host}");
        }
    }
}

#[test]
fn a_route_that_rewrites_the_path_reads_it() {
    use crate::route::{PathRewrite, Rewrite};
    for path in [None, Some(PathRewrite::Prefix("/v1".into()))] {
        let expected = path.is_some();
        let action = Action::Forward { targets: Vec::new(), rewrite: Rewrite { path, host: None } };
        assert_eq!(reads_path(&[RouteParams { action, ..route(on(&[], prefix("/"))) }], "a"), expected);
    }
}

fn with_cors(matcher: RouteMatch) -> RouteParams {
    let cors = CorsParams {
        allow_origins: Vec::new(),
        allow_methods: Names::Any,
        allow_headers: Names::Any,
        expose_headers: Names::None,
        allow_credentials: false,
        max_age: std::time::Duration::ZERO,
    };
    RouteParams {
        traffic: Arc::new(TrafficParams { cors: Some(cors), ..TrafficParams::default() }),
        ..route(matcher)
    }
}

fn put(path: &str, headers: &[HeaderMatch]) -> RouteMatch {
    RouteMatch { methods: vec![Method::GET, Method::PUT], headers: headers.to_vec(), ..on(&[], prefix(path)) }
}

fn is(name: &'static str, value: &str) -> HeaderMatch {
    HeaderMatch { name: HeaderName::from_static(name), value: ValueMatch::Exact(value.into()) }
}

/// The route of a preflight for `/api/x`, which must be the same in a short table and in one with an index.
fn preflight(routes: &[RouteParams], method: &str, announced: &str) -> Option<usize> {
    let mut headers = HeaderMap::new();
    headers.insert("origin", HeaderValue::from_static("https://shop.example"));
    headers.insert("access-control-request-method", method.parse().unwrap());
    headers.insert("access-control-request-headers", announced.parse().unwrap());
    let method = &Method::OPTIONS;
    let request =
        RequestView { host: "a", path: "/api/x", query: None, method, headers: &headers, upgrade: None };
    let mut routes: Vec<_> = routes.iter().cloned().map(Arc::new).collect();
    let short = RouteTable::compile(&routes);
    let is_answered = short.find(&request).is_some_and(|route| routes[route].traffic.cors.is_some());
    assert!(!is_answered || short.reads_path(&request));
    routes.extend((0..FEW).map(|_| Arc::new(route(put("/other", &[])))));
    assert_eq!(RouteTable::compile(&routes).find(&request), short.find(&request));
    short.find(&request)
}

#[test]
fn a_preflight_matches_a_route_with_cors_by_the_method_that_it_asks_about() {
    assert_eq!(preflight(&[with_cors(put("/api", &[]))], "PUT", ""), Some(0));
    assert_eq!(preflight(&[with_cors(put("/api", &[]))], "DELETE", ""), None);
    assert_eq!(preflight(&[with_cors(put("/shop", &[]))], "PUT", ""), None);
    assert_eq!(preflight(&[route(put("/api", &[])), with_cors(put("/shop", &[]))], "PUT", ""), None);
}

#[test]
fn a_preflight_meets_conditions_on_the_headers_that_its_request_may_have() {
    let on_header =
        |condition, announced| preflight(&[with_cors(put("/api", &[condition]))], "PUT", announced);
    assert_eq!(on_header(is("x-version", "2"), "authorization, X-Version"), Some(0));
    assert_eq!(on_header(is("x-version", "2"), "authorization"), None);
    assert_eq!(on_header(has("cookie"), ""), Some(0));
    assert_eq!(on_header(is("origin", "https://other.example"), ""), None);
    let absent = HeaderMatch { value: ValueMatch::Present(false), ..has("x-debug") };
    assert_eq!(on_header(absent, "x-debug"), None);
}

#[test]
fn a_route_for_all_requests_gets_only_the_preflights_that_no_route_with_cors_answers() {
    let routes = [with_cors(put("/api", &[])), route(on(&[], prefix("/")))];
    assert_eq!(preflight(&routes, "PUT", ""), Some(0));
    assert_eq!(preflight(&routes, "DELETE", ""), Some(1));
}

#[test]
fn a_route_that_lists_options_keeps_a_preflight() {
    let options = RouteMatch { methods: vec![Method::OPTIONS], ..on(&[], prefix("/api")) };
    assert_eq!(preflight(&[with_cors(put("/api/x", &[])), route(options)], "PUT", ""), Some(1));
}

#[test]
fn no_preflight_is_answered_for_a_request_that_may_reach_a_route_without_cors() {
    assert_eq!(preflight(&[with_cors(put("/api", &[])), route(put("/api/x", &[]))], "PUT", ""), None);
    assert_eq!(preflight(&[with_cors(put("/api/x", &[])), route(put("/api", &[]))], "PUT", ""), Some(0));
    let by_value = [with_cors(put("/api", &[is("x-version", "2")])), route(put("/api", &[]))];
    assert_eq!(preflight(&by_value, "PUT", "x-version"), None);
    let by_name = [with_cors(put("/api", &[has("x-version")])), route(put("/api", &[]))];
    assert_eq!(preflight(&by_name, "PUT", "x-version"), Some(0));
}
