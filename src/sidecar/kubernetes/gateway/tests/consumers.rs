//! Routes for the Service of another namespace.

use super::*;

/// A route in `test` for port 80 of `api` in `prod`.
fn consumer(kind: &str, rules: Value) -> Value {
    let mut route = route(kind, "own", rules);
    route["metadata"]["namespace"] = json!("test");
    route["spec"]["parentRefs"][0]["namespace"] = json!("prod");
    route["spec"]["parentRefs"][0]["port"] = json!(80);
    route
}

#[test]
fn the_routes_of_a_consumer_replace_those_of_the_producer_for_its_own_pods() {
    let exact = json!([{ "path": { "type": "Exact", "value": "/a/b" } }, { "path": { "value": "/c" } }]);
    let producer = route("GRPCRoute", "grpc", json!([{}]));
    let exact = route("HTTPRoute", "exact", json!([{ "matches": exact }]));
    let backend = json!({ "name": "v2", "namespace": "prod", "port": 80 });
    let own = consumer(
        "HTTPRoute",
        json!([{ "matches": [{ "path": { "value": "/a" } }], "backendRefs": [backend] }]),
    );
    // Sidecars read many routes in another way than few.
    let paths: Vec<Value> = (0..100).map(|at| json!({ "path": { "value": format!("/{at}") } })).collect();
    let many = route("HTTPRoute", "many", json!([{ "matches": paths }]));
    let translation = translate([&exact, &many, &own], &services());
    assert_eq!(condition(&translation, &own, "ResolvedRefs").0, "True ResolvedRefs");
    for (namespace, host, request, winner) in [
        ("test", "api.prod_80", "GET /a/b", "_consumer/test/api.prod/own/0.0"),
        ("test", "api.prod_80", "GET /c", "_consumer/test/api.prod/unmatched"),
        ("test", "api.prod_90", "GET /a/b", "api.prod/exact/0.0"),
        ("prod", "api.prod_80", "GET /a/b", "api.prod/exact/0.0"),
        ("third", "api.prod_80", "GET /a", "api.prod/unmatched"),
    ] {
        let sidecar = Sidecar::in_namespace(namespace, translation.groups.values());
        assert_eq!(&*sidecar.find(host, request, &[]).unwrap().name, winner, "{namespace}: {host} {request}");
    }
    // Neither conflicts with the other.
    assert_eq!(condition(&translate([&producer, &own], &services()), &own, "Accepted").0, "True Accepted");
    let grpc = consumer("GRPCRoute", json!([{}]));
    assert_eq!(
        condition(&translate([&exact, &grpc], &services()), &exact, "Accepted").1,
        "in use at port 80, 90"
    );
}

#[test]
fn a_route_that_also_has_a_parent_of_its_own_gets_no_foreign_backend() {
    let mut both = consumer(
        "HTTPRoute",
        json!([{ "backendRefs": [{ "name": "v2", "namespace": "prod", "port": 80 }] }]),
    );
    both["spec"]["parentRefs"]
        .as_array_mut()
        .unwrap()
        .push(json!({ "group": "", "kind": "Service", "name": "api" }));
    let translation = translate([&both], &services());
    assert_eq!(condition(&translation, &both, "ResolvedRefs").0, "False RefNotPermitted");
    let owners: Vec<&String> = translation.groups.keys().collect();
    assert_eq!(owners, ["kubernetes/routes/test/api", "kubernetes/routes/test/api.prod"]);
}
