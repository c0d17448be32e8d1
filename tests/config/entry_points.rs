//! Entry points: their findings, and which routes a request can reach on them, whatever the other routes are.

use std::{collections::BTreeMap, sync::Arc};

use http::{Request, request::Parts};
use outrigger::{
    config::{self, Base, Config, ProcessEnvironment, Record, RecordStatus, Style, Text},
    directory::{Directory, dns::Resolver},
    proxy::dry_run::{DryRun, Routing},
    snapshot::MeshSnapshot,
    telemetry::metrics::Registry,
};
use serde_json::{Value, json};

use super::{findings_of, parse, valid, with};

const VISITED: [&str; 2] = ["public", "partners"];
const SERVICES: [&str; 3] = ["shop", "pay", "admin"];
const HOSTS: [&str; 7] = ["shop", "pay", "admin.mesh", "shop.mesh", "www.example", "a.example", "127.0.0.1"];
const PREFIXES: [&str; 4] = ["/", "/api", "/api/private", "/static"];
/// Paths as they are sent, and as a server reads them.
const PATHS: [(&str, &str); 8] = [
    ("/", "/"),
    ("/api/items", "/api/items"),
    ("/api/private/keys", "/api/private/keys"),
    ("/static/a.css", "/static/a.css"),
    ("/apis", "/apis"),
    ("/static/../secret", "/secret"),
    ("/api/%2e%2e/secret", "/secret"),
    ("/static/./../api/private", "/api/private"),
];

fn random_route(rng: &mut fastrand::Rng) -> Value {
    let mut route = json!({ "service": rng.choice(SERVICES), "match": {} });
    let listeners = ["outbound", VISITED[0], VISITED[1]].into_iter().filter(|_| rng.u8(..3) == 0);
    let listeners: Vec<_> = listeners.collect();
    if !listeners.is_empty() {
        route["listeners"] = json!(listeners);
    }
    if rng.bool() {
        route["match"]["hosts"] = json!([rng.choice([&HOSTS[..6], &["*.example", "*.mesh"]].concat())]);
    }
    if rng.u8(..4) > 0 {
        route["match"]["path_prefix"] = json!(rng.choice(PREFIXES));
    }
    if rng.u8(..4) == 0 {
        route["cors"] = json!({ "allow_origins": ["*"] });
    }
    route
}

/// Whether `route` publishes `host` and `path` on `listener`.
fn publishes(route: &Value, listener: &str, host: &str, path: &str) -> bool {
    let fits_host =
        |pattern: &str| pattern.strip_prefix('*').map_or(pattern == host, |end| host.ends_with(end));
    let fits_path = |prefix: &str| prefix == "/" || path == prefix || path.starts_with(&format!("{prefix}/"));
    route["listeners"].as_array().is_some_and(|names| names.contains(&json!(listener)))
        && route["match"]["hosts"][0].as_str().is_none_or(fits_host)
        && route["match"]["path_prefix"].as_str().is_none_or(fits_path)
}

fn base(routes: &[Value]) -> Base {
    let listeners = VISITED.map(|name| json!({ "name": name, "address": "127.0.0.1:0" }));
    let services = SERVICES.map(|name| (name, json!({ "endpoints": ["127.0.0.1:9"] })));
    let file = json!({
        "service": { "name": "edge" },
        "mtls": { "mode": "disabled" },
        "mesh": { "node": "edge", "gossip_key": "ab".repeat(32), "data_dir": "none", "route_by_name": true },
        "listeners": { "http": listeners },
        "services": BTreeMap::from(services),
        "routes": routes,
    });
    let text = Text::read("edge.yaml", file.to_string().as_bytes()).expect("text");
    Base::load(&text, &ProcessEnvironment)
        .map_err(|errors| errors.render_text(Style::Plain))
        .expect("a valid file")
}

fn record(name: &str, route: &Value) -> Record {
    Record::from_key(&format!("routes/{name}"), route.to_string().into()).expect("the key of a route")
}

/// The same request in the forms that a client can give it.
fn forms(host: &str, path: &str) -> [Parts; 4] {
    let origin = || Request::get(path);
    let preflight = Request::options(path).header("origin", "https://a.example");
    [
        origin().header("host", host),
        origin().header("host", format!("{}.:80", host.to_uppercase())).header("x-forwarded-host", "admin"),
        Request::get(format!("http://{host}{path}"))
            .header("host", host)
            .header("x-outrigger-called", "admin"),
        preflight.header("access-control-request-method", "PUT").header("host", host),
    ]
    .map(|request| request.body(()).expect("a request").into_parts().0)
}

/// The name of the route that takes the request; `None` if it is rejected.
fn taken(snapshot: &MeshSnapshot, config: &Config, listener: &str, head: Parts) -> Option<Arc<str>> {
    let entry = config.listeners.entry_point(listener).expect("a listener of the file");
    match DryRun::at_entry_point(snapshot, &config.listeners, entry, head).ok()?.route() {
        Routing::Route(route) => Some(Arc::clone(&route.name)),
        Routing::UncalledRoute(route) => Some(Arc::clone(&route.name)),
        Routing::Uncalled(service) => Some(format!("mesh:{service}").into()),
        Routing::UnknownService(_) | Routing::Outside => Some("a name".into()),
        Routing::NoRoute => None,
    }
}

/// Returns the configuration with random routes in the file and in the store, and the routes in force by their names.
fn random_routes(rng: &mut fastrand::Rng) -> (Config, BTreeMap<String, Value>) {
    let mut routes = BTreeMap::new();
    for number in 0..rng.usize(1..8) {
        let mut route = random_route(rng);
        route["name"] = json!(format!("r{number}"));
        routes.insert(format!("r{number}"), route);
    }
    let base = base(&Vec::from_iter(routes.values().cloned()));
    // Some have the name of a route in the file.
    let names = (0..16).filter(|_| rng.bool()).map(|number| format!("r{number}")).collect::<Vec<_>>();
    let shared: Vec<_> = names.into_iter().map(|name| (name, random_route(rng))).collect();
    let combined = base.overlay(&shared.iter().map(|(name, route)| record(name, route)).collect::<Vec<_>>());
    let is_on = |route: &Value, listener| {
        route["listeners"].as_array().is_some_and(|all| all.contains(&json!(listener)))
    };
    for ((name, route), status) in shared.into_iter().zip(&combined.statuses) {
        if matches!(status, RecordStatus::Applied(_))
            && let Some(replaced) = routes.insert(name.clone(), route.clone())
        {
            let is_kept = |listener| !is_on(&replaced, listener) || is_on(&route, listener);
            assert!(VISITED.into_iter().all(is_kept), "{route} has displaced {replaced}");
        }
    }
    (combined.bundle, routes)
}

#[tokio::test]
async fn a_visitor_reaches_exactly_what_is_published_on_its_listener() {
    let resolver = Arc::new(Resolver::new().expect("a resolver"));
    let (mut served, mut refused) = (0, 0);
    for seed in
        outrigger_testkit::seeds(50).into_iter().flat_map(|seed| (0..10).map(move |at| seed * 10 + at))
    {
        let (config, routes) = random_routes(&mut fastrand::Rng::with_seed(seed));
        let (params, tracing) = (config.directory.clone(), config.telemetry.tracing());
        let registry = Registry::new(1000, 1);
        let (_, cell, _) =
            Directory::start(params, tracing, registry, Arc::clone(&resolver), None, None, 0).await;
        let snapshot = cell.load();
        for (listener, host) in VISITED.into_iter().flat_map(|listener| HOSTS.map(|host| (listener, host))) {
            for (head, path) in
                PATHS.into_iter().flat_map(|(sent, path)| forms(host, sent).map(|head| (head, path)))
            {
                let case = format!("seed {seed}, {listener}: {} {} at {host}", head.method, head.uri);
                let is_published = |route: &Value| publishes(route, listener, host, path);
                if let Some(name) = taken(&snapshot, &config, listener, head) {
                    assert!(
                        routes.get(&*name).is_some_and(is_published),
                        "{case} reaches {name}: {routes:?}"
                    );
                    served += 1;
                } else {
                    assert!(!routes.values().any(is_published), "{case} is rejected: {routes:?}");
                    refused += 1;
                }
            }
        }
    }
    assert!(served > 1000 && refused > 1000, "{served} served, {refused} refused");
}

#[test]
fn a_shared_route_for_another_listener_neither_applies_nor_displaces_a_route() {
    let closed = json!({ "name": "closed", "listeners": ["public"], "direct_response": { "status": 403 } });
    let base = base(&[closed]);
    let status = |name, route| base.overlay(&[record(name, &route)]).statuses.remove(0);
    let elsewhere = status("other", json!({ "listeners": ["intranet"], "service": "shop" }));
    assert!(matches!(elsewhere, RecordStatus::NotApplicable), "{elsewhere:?}");
    let reason = status("closed", json!({ "service": "shop" })).reason().unwrap_or_default();
    assert!(reason.contains("on the listener `public`"), "{reason}");
    let replacing = status("closed", json!({ "listeners": ["public"], "service": "shop" }));
    assert!(matches!(replacing, RecordStatus::Applied(_)), "{replacing:?}");
}

fn proxy(listeners: &str, routes: &str) -> String {
    with(&format!(
        "services: {{ web: {{ endpoints: [127.0.0.1:9000] }} }}\nlisteners: {{ {listeners} }}\nroutes: [{routes}]"
    ))
}

#[test]
fn mistakes_about_entry_points_have_one_finding_each() {
    let public = "http: [{ name: public, address: \"0.0.0.0:80\" }]";
    let local = "http: [{ name: web, address: 127.0.0.1:81, service: web }]";
    let published = "{ listeners: [public], service: web }";
    for (listeners, routes, expected) in [
        (public, published, ""),
        // The routes of different listeners do not shadow each other.
        (public, &format!("{{ service: web }}, {published}"), ""),
        (public, &format!("{{ listeners: [outbound, public], service: web }}, {published}"), "OR310"),
        (public, "{ service: web }", "OR304"),
        (public, &format!("{published}, {{ listeners: [pubic], service: web }}"), "OR231"),
        (public, "{ listeners: [], service: web }", "OR106"),
        (local, "{ match: { hosts: [web] }, service: web }", ""),
        (local, "{ match: { hosts: [other] }, service: web }", "OR304"),
        (local, "{ service: web }, { listeners: [web], service: web }", "OR231"),
        ("http: [{ name: public, address: 127.0.0.1:9000 }]", published, "OR215"),
        ("http: [{ name: public, address: 127.0.0.1:15001 }]", published, "OR207"),
    ] {
        let found = findings_of(&proxy(listeners, routes));
        let codes: Vec<_> = found.iter().filter_map(|finding| finding.split(' ').next()).collect();
        assert_eq!(codes.join(" "), expected, "{listeners} {routes}");
    }
    let exposed = proxy("http: [{ name: all, address: \"0.0.0.0:81\", service: web }]", "{ service: web }");
    let text = parse(&exposed).map(drop).unwrap_err().render_text(Style::Plain);
    assert!(text.contains("{ listeners: [all], service: web }"), "{text}");
    let narrowed =
        proxy(&local.replace("service: web", "service: web, subset: { v: 2 }"), "{ service: web }");
    let text = parse(&narrowed).map(drop).unwrap_err().render_text(Style::Plain);
    assert!(text.contains("move it to a route") && findings_of(&narrowed).len() == 1, "{text}");
}

#[test]
fn the_printed_configuration_keeps_entry_points_and_their_routes() {
    let listeners = "http: [{ name: public, address: \"0.0.0.0:80\", trusted_hops: 1, clients: trusted }, \
                     { name: web, address: 127.0.0.1:81, service: web }]";
    let read = valid(&proxy(listeners, "{ listeners: [public, outbound], service: web }"));
    let printed = valid(&config::effective_yaml(&read));
    assert_eq!(printed.listeners, read.listeners);
    assert_eq!(printed.directory.routes[0].matcher, read.directory.routes[0].matcher);
}
