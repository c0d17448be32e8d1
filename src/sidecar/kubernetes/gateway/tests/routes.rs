//! What a sidecar makes of a rule, and which routes are rejected.

use std::time::Duration;

use super::*;
use crate::gateway::entry::MAX_ENTRIES;
use outrigger_policy::route::{Action, PathRewrite, RequestOrigin, redirect_location};

/// The route that a sidecar has for an HTTPRoute with this rule.
fn params(rule: Value) -> Arc<RouteParams> {
    let sidecar = Sidecar::of(&[route("HTTPRoute", "r", Value::Array(vec![rule]))]);
    Arc::clone(sidecar.find("api.prod_80", "GET /", &[]).unwrap())
}

fn to(name: &str, weight: u32) -> Value {
    json!({ "name": name, "port": 80, "weight": weight })
}

fn weights(route: &RouteParams) -> Vec<(&str, u32)> {
    route.targets().iter().map(|target| (&*target.service, target.weight)).collect()
}

fn direct_status(route: &RouteParams) -> Option<u16> {
    if let Action::Direct(direct) = &route.action { Some(direct.status.as_u16()) } else { None }
}

#[test]
fn only_ports_with_a_route_reply_404_to_other_requests() {
    let mut route = route("HTTPRoute", "r", json!([{ "matches": [{ "path": { "value": "/a" } }] }]));
    route["spec"]["parentRefs"][0]["port"] = json!(80);
    let sidecar = Sidecar::of(&[route]);
    assert_eq!(direct_status(sidecar.find("api.prod_80", "GET /b", &[]).unwrap()), Some(404));
    for host in ["api.prod_90", "api.test_80", "v1.prod_80"] {
        assert!(sidecar.find(host, "GET /a", &[]).is_none(), "{host}");
    }
}

#[test]
fn weights_keep_their_proportions() {
    let split = |one, other| params(json!({ "backendRefs": [to("v1", one), to("v2", other)] }));
    assert_eq!(weights(&split(90, 10)), [("v1.prod_80", 90), ("v2.prod_80", 10)]);
    assert_eq!(weights(&split(900_000, 300_000)), [("v1.prod_80", 1000), ("v2.prod_80", 333)]);
    assert_eq!(weights(&split(1_000_000, 1)), [("v1.prod_80", 1000), ("v2.prod_80", 1)]);
    assert_eq!(weights(&split(0, 5)), [("v2.prod_80", 1)]);
    assert_eq!(direct_status(&split(0, 0)), Some(500));
}

#[test]
fn an_invalid_backend_fails_its_share_and_is_named_in_the_status() {
    let extension = json!([{ "type": "ExtensionRef", "extensionRef": { "kind": "Login" } }]);
    for (backend, reason) in [
        (json!({ "name": "gone", "port": 80 }), "False BackendNotFound"),
        (json!({ "name": "v2", "port": 81 }), "False BackendNotFound"),
        (json!({ "name": "v2", "port": 5432 }), "False UnsupportedProtocol"),
        (json!({ "name": "v2", "port": 80, "kind": "Bucket" }), "False InvalidKind"),
        (json!({ "name": "v2", "port": 80, "filters": extension }), "False InvalidKind"),
    ] {
        let some = params(json!({ "backendRefs": [to("v1", 2), backend] }));
        let fault = some.traffic.fault.as_ref().unwrap();
        assert_eq!((fault.abort.unwrap().as_u16(), fault.percent.get()), (500, 33.3334));
        assert_eq!(weights(&some), [("v1.prod_80", 1)]);
        for (kind, status) in [("HTTPRoute", 500), ("GRPCRoute", 503)] {
            let route = route(kind, "r", json!([{ "backendRefs": [backend] }]));
            let translation = translate([&route], &services());
            let sidecar = Sidecar::new(translation.groups.values());
            assert_eq!(direct_status(sidecar.find("api.prod_80", "POST /", &[]).unwrap()), Some(status));
            assert_eq!(condition(&translation, &route, "Accepted").0, "True Accepted");
            assert_eq!(condition(&translation, &route, "ResolvedRefs").0, reason);
        }
    }
    assert_eq!(
        direct_status(&params(json!({ "filters": extension, "backendRefs": [to("v1", 1)] }))),
        Some(500)
    );
}

#[test]
fn neither_a_backend_nor_a_mirror_may_be_in_another_namespace() {
    let foreign = json!({ "name": "v1", "namespace": "test", "port": 90 });
    let mirror = json!({ "type": "RequestMirror", "requestMirror": { "backendRef": foreign } });
    for rule in [
        json!({ "backendRefs": [foreign] }),
        json!({ "backendRefs": [{ "name": "api", "port": 80 }], "filters": [mirror] }),
    ] {
        let route = route("HTTPRoute", "r", json!([rule]));
        let translation = translate([&route], &services());
        assert_eq!(condition(&translation, &route, "ResolvedRefs").0, "False RefNotPermitted");
        assert!(!format!("{:?}", translation.groups).contains("v1.test"));
    }
}

#[test]
fn filters_become_the_keys_of_a_route() {
    let set = |value: &str| json!({ "set": [{ "name": "X-A", "value": value }, { "name": "x-a", "value": "second" }] });
    let mirror = |mirror: Value| json!({ "type": "RequestMirror", "requestMirror": mirror });
    let route = params(json!({
        "filters": [
            { "type": "RequestHeaderModifier", "requestHeaderModifier": set("${env:HOME}") },
            { "type": "URLRewrite", "urlRewrite": {
                "hostname": "b.example", "path": { "type": "ReplacePrefixMatch", "replacePrefixMatch": "" },
            } },
            mirror(json!({ "backendRef": { "name": "v1", "port": 80 } })),
            mirror(json!({ "backendRef": { "name": "gone", "port": 80 } })),
            mirror(json!({ "backendRef": { "name": "v2", "port": 80 }, "percent": 5 })),
            mirror(json!({ "backendRef": { "name": "v2", "port": 90 }, "fraction": { "numerator": 1, "denominator": 1_000_000 } })),
            { "type": "CORS", "cors": { "allowOrigins": ["https://*.example"], "allowMethods": ["*"], "maxAge": 60 } },
        ],
        "backendRefs": [{
            "name": "v1", "port": 80, "filters": [{ "type": "ResponseHeaderModifier", "responseHeaderModifier": set("own") }],
        }],
    }));
    assert_eq!(
        route.request_headers.set,
        [(HeaderName::from_static("x-a"), HeaderValue::from_static("${env:HOME}"))]
    );
    assert_eq!(route.targets()[0].headers.as_ref().unwrap().response.set[0].1, "own");
    let Action::Forward { rewrite, .. } = &route.action else { panic!("{route:?}") };
    assert_eq!(rewrite.path, Some(PathRewrite::Prefix("/".into())));
    assert_eq!(rewrite.host.as_ref().unwrap(), "b.example");
    let mirrors: Vec<_> =
        route.traffic.mirrors.iter().map(|one| (&*one.service, one.percent.get())).collect();
    assert_eq!(mirrors, [("v1.prod_80", 100.0), ("v2.prod_80", 5.0), ("v2.prod_90", 0.0001)]);
    assert_eq!(route.traffic.cors.as_ref().unwrap().max_age, Duration::from_secs(60));
}

#[test]
fn a_redirect_to_a_scheme_goes_to_its_port() {
    let redirect = json!({ "scheme": "http", "statusCode": 301, "path": { "type": "ReplaceFullPath", "replaceFullPath": "/b" } });
    let route = params(json!({ "filters": [{ "type": "RequestRedirect", "requestRedirect": redirect }] }));
    let Action::Redirect(to) = &route.action else { panic!("{route:?}") };
    assert_eq!(
        (to.status.as_u16(), to.port, &to.path),
        (301, Some(80), &Some(PathRewrite::Full("/b".into())))
    );
}

#[test]
fn a_redirect_may_have_only_a_status() {
    for status in [303, 307, 308] {
        let filter = json!({ "type": "RequestRedirect", "requestRedirect": { "statusCode": status } });
        let route = params(json!({ "filters": [filter] }));
        let Action::Redirect(to) = &route.action else { panic!("{route:?}") };
        let origin = RequestOrigin { scheme: "http", authority: "api:8080", path_and_query: "/a?b" };
        assert_eq!(redirect_location(to, &route.matcher.path, &origin).unwrap(), "http://api:8080/a?b");
        assert_eq!(to.status.as_u16(), status);
    }
}

#[test]
fn the_host_can_be_matched_and_set() {
    let rule = |host: &str| json!({ "matches": [{ "headers": [{ "name": "Host", "value": host }] }] });
    let sidecar = Sidecar::of(&[route("HTTPRoute", "r", json!([rule("api.prod_80"), rule("api")]))]);
    assert_eq!(sidecar.winner("GET /", &[]), "r/1.0");
    let edits = json!({ "set": [{ "name": "Host", "value": "b:81" }] });
    let filter = json!({ "type": "RequestHeaderModifier", "requestHeaderModifier": edits });
    let route = params(json!({ "filters": [filter], "backendRefs": [to("v1", 1)] }));
    let Action::Forward { rewrite, .. } = &route.action else { panic!("{route:?}") };
    assert_eq!(rewrite.host.as_ref().unwrap(), "b:81");
}

#[test]
fn the_timeout_of_a_backend_ends_the_request_unless_the_rule_retries() {
    let seconds = |seconds| Some(Duration::from_secs(seconds));
    let mut rule =
        json!({ "backendRefs": [to("v1", 1)], "timeouts": { "request": "1m", "backendRequest": "0s" } });
    assert_eq!(params(rule.clone()).timeout, seconds(60));
    assert_eq!(
        params(json!({ "backendRefs": [to("v1", 1)], "timeouts": { "request": "9999h" } })).timeout,
        None
    );
    rule["timeouts"]["backendRequest"] = json!("2s");
    assert_eq!(params(rule.clone()).timeout, seconds(2));
    rule["retry"] = json!({ "codes": [503], "attempts": 4, "backoff": "1s" });
    let route = params(rule);
    assert_eq!((route.timeout, route.retry.per_try_timeout), (seconds(60), seconds(2)));
    assert_eq!((route.retry.attempts, Some(route.retry.backoff.min)), (4, seconds(1)));
    assert!(format!("{:?}", route.retry.retry_on).contains("503"));
}

#[test]
fn a_route_that_cannot_be_expressed_is_rejected_with_its_cause_and_the_others_stay() {
    let rewrite = json!({ "type": "URLRewrite", "urlRewrite": { "hostname": "b" } });
    let host = json!({ "type": "RequestHeaderModifier", "requestHeaderModifier": { "remove": ["Host"] } });
    let redirect = json!({ "type": "RequestRedirect", "requestRedirect": { "port": 1 } });
    let good = simple("good");
    for (rule, cause) in [
        (
            json!({ "matches": [{ "path": { "type": "RegularExpression", "value": "(?=a)" } }] }),
            "does not compile",
        ),
        (json!({ "matches": [{ "path": { "type": "Glob" } }] }), "`Glob`"),
        (json!({ "matches": [{ "method": "CONNECT" }] }), "CONNECT"),
        (json!({ "filters": [{ "type": "ExternalAuth" }] }), "`ExternalAuth`"),
        (json!({ "filters": [host] }), "cannot be edited"),
        (json!({ "filters": [rewrite, rewrite] }), "repeated"),
        (json!({ "filters": [rewrite, redirect] }), "redirect"),
        (
            json!({ "backendRefs": [{ "name": "v1", "port": 80, "filters": [rewrite] }] }),
            "only modify headers",
        ),
        (json!({ "backendRefs": [to("v1", 1)], "retry": { "attempts": 11 } }), "0 to 10"),
        (json!({ "sessionPersistence": {} }), "sessionPersistence"),
        (json!({ "ofTomorrow": 1 }), "`ofTomorrow`"),
    ] {
        let bad = route("HTTPRoute", "bad", json!([{}, rule]));
        let translation = translate([&bad, &good], &services());
        assert_eq!(translation.groups, translate([&good], &services()).groups, "{cause}");
        let (status, message) = condition(&translation, &bad, "Accepted");
        assert!(status.starts_with("False") && message.starts_with("spec.rules[1]: "), "{status}: {message}");
        assert!(message.contains(cause), "{message}");
    }
}

#[test]
fn a_route_attaches_only_to_http_ports_of_a_service() {
    for (key, value, reason) in [
        ("namespace", json!("gone"), "False NoMatchingParent"),
        ("name", json!("headless"), "False UnsupportedValue"),
        ("port", json!(5432), "False UnsupportedValue"),
        ("name", json!("gone"), "False NoMatchingParent"),
        ("port", json!(81), "False NoMatchingParent"),
        ("sectionName", json!("admin"), "False NoMatchingParent"),
        ("namespace", json!("prod"), "True Accepted"),
        ("group", json!("core"), "True Accepted"),
    ] {
        let mut route = simple("r");
        route["spec"]["parentRefs"][0][key] = value;
        let translation = translate([&route], &services());
        assert_eq!(condition(&translation, &route, "Accepted").0, reason, "{route}");
        assert_eq!(translation.groups.is_empty(), reason.starts_with("False"), "{route}");
    }
}

#[test]
fn long_names_give_valid_and_distinct_entries() {
    let routes = ["a", "b"].map(|end| {
        let mut route = simple(&format!("{}{end}", "r".repeat(200)));
        route["spec"]["parentRefs"][0]["name"] = json!("l".repeat(63));
        route
    });
    assert_eq!(Sidecar::of(&routes).config.directory.routes.len(), 2);
}

#[test]
fn a_namespace_cannot_use_all_entries_of_the_mesh() {
    let rules = |count: usize| json!([{ "matches": vec![json!({ "method": "GET" }); count] }]);
    let (first, second) =
        (route("HTTPRoute", "a", rules(MAX_ENTRIES - 1)), route("HTTPRoute", "b", rules(1)));
    let mut elsewhere = second.clone();
    elsewhere["metadata"]["namespace"] = json!("test");
    let translation = translate([&first, &second, &elsewhere], &services());
    assert_eq!(translation.groups.values().map(Entries::len).collect::<Vec<_>>(), [MAX_ENTRIES, 2]);
    assert_eq!(condition(&translation, &second, "Accepted").0, "False QuotaExceeded");
}

#[test]
fn a_namespace_has_a_share_of_regular_expressions_and_of_routes_that_are_read() {
    let matches = vec![json!({ "path": { "type": "RegularExpression", "value": "/.{1,4096}" } }); 40];
    let large = route("HTTPRoute", "a", json!([{ "matches": matches }]));
    let (status, message) = condition(&translate([&large], &services()), &large, "Accepted");
    assert!(
        status == "False QuotaExceeded" && message.contains("regular expressions"),
        "{status}: {message}"
    );

    let broken =
        (0..4 * MAX_ENTRIES).map(|at| route("HTTPRoute", &format!("a{at}"), json!([{ "ofTomorrow": 1 }])));
    let routes: Vec<Value> = broken.chain([simple("z")]).collect();
    let (translation, last) = (translate(&routes, &services()), &routes[4 * MAX_ENTRIES]);
    assert_eq!(condition(&translation, last, "Accepted").0, "False QuotaExceeded");
    assert_eq!(condition(&translation, last, "ResolvedRefs").0, "Unknown QuotaExceeded");
}

#[test]
fn what_a_service_keeps_because_of_an_error_counts_for_its_namespace() {
    let wrong = json!([{ "matches": [{ "path": { "type": "RegularExpression", "value": "(" } }] }]);
    let (broken, sibling, mut other) = (route("HTTPRoute", "b", wrong), simple("c"), simple("a"));
    other["spec"]["parentRefs"][0]["name"] = json!("v2");
    let translate = |count: usize| {
        let entries = (0..count).map(|at| (format!("routes/api.prod/b/{at}.0"), String::new())).collect();
        let stored = BTreeMap::from([("kubernetes/routes/prod/api".to_owned(), entries)]);
        crate::gateway::translate_after([&other, &broken, &sibling], &services(), &stored)
    };
    let states =
        |count: usize| [&other, &broken, &sibling].map(|one| condition(&translate(count), one, "Accepted").0);
    assert_eq!(states(0), ["True Accepted", "False UnsupportedValue", "True Accepted"]);
    assert_eq!(states(249), ["True Accepted", "False UnsupportedValue", "Unknown Pending"]);
    assert_eq!(states(250), ["False QuotaExceeded", "False UnsupportedValue", "Unknown Pending"]);
}
