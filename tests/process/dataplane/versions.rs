//! The tag `version` in metrics and in the access log, and the places where a subset can be named.

use serde_json::{Value, json};

use crate::support::{App, Sidecar, get, sidecar::with, wait_until};

const REQUESTS: &str = "outrigger_version_requests_total";

/// A sidecar with the service `api`, whose endpoints have the versions `v0`, `v1` and so on.
async fn sidecar(apps: &[App], config: Value) -> Sidecar {
    let endpoint = |(at, app): (usize, &App)| json!({ "address": app.endpoint(), "tags": { "version": format!("v{at}") } });
    let endpoints: Value = apps.iter().enumerate().map(endpoint).collect();
    Sidecar::start(with(json!({ "services": { "api": { "endpoints": endpoints } } }), config)).await
}

async fn two_versions() -> [App; 2] {
    [App::with_body("v0").await, App::with_body("v1").await]
}

#[tokio::test]
async fn a_mirror_copies_only_to_its_subset_and_copies_are_no_requests_of_that_version() {
    let apps = two_versions().await;
    let mirror = json!({ "service": "api", "subset": { "version": "v1" } });
    let route = json!({ "service": "api", "subset": { "version": "v0" }, "mirror": mirror });
    let sidecar = sidecar(&apps, json!({ "routes": [route] })).await;
    for _ in 0..30 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "v0");
    }
    wait_until("v1 has all copies", || apps[1].requests().len() == 30).await;
    assert_eq!(apps[0].requests().len(), 30);
    sidecar.until_metric(REQUESTS, &["outbound", "\"v0\"", "served"], 30.0).await;
    assert_eq!(sidecar.metric(REQUESTS, &["\"v1\""]).await, 0.0);
    assert_eq!(sidecar.logged("/").await["version"], "v0");
}

#[tokio::test]
async fn a_service_and_external_authorization_use_only_their_subsets() {
    let (apps, own) = (two_versions().await, App::with_body("own").await);
    let subset = json!({ "version": "v1" });
    let authz = json!({ "ext_authz": { "service": "api", "subset": subset, "timeout": "10s" } });
    let config = json!({ "service": { "name": "web", "address": own.endpoint() }, "intentions": authz });
    let guarded = sidecar(&apps, config).await;
    let config = json!({ "services": { "api": { "subset": subset } }, "routes": [{ "service": "api" }] });
    let caller = sidecar(&apps, config).await;
    for _ in 0..20 {
        assert_eq!(get(guarded.inbound(), "h", "/").await.text(), "own");
        assert_eq!(get(caller.outbound(), "h", "/").await.text(), "v1");
    }
    assert_eq!(apps.each_ref().map(|app| app.requests().len()), [0, 40]);
}

#[tokio::test]
async fn a_local_port_reaches_a_subset_through_the_route_for_its_name() {
    let port = json!({ "name": "new", "address": "127.0.0.1:0", "service": "api-v1" });
    let route = json!({ "match": { "hosts": ["api-v1"] }, "service": "api", "subset": { "version": "v1" } });
    let apps = two_versions().await;
    let sidecar = sidecar(&apps, json!({ "listeners": { "http": [port] }, "routes": [route] })).await;
    let port = super::entry_points::address(&sidecar, "new").await;
    for _ in 0..20 {
        assert_eq!(get(port, "h", "/").await.text(), "v1");
    }
}

#[tokio::test]
async fn an_instance_counts_under_its_new_version_after_a_reload_and_the_other_series_go_on() {
    let own = App::with_body("own").await;
    let service = json!({ "name": "web", "address": own.endpoint(), "tags": { "version": "old" } });
    let mut sidecar = Sidecar::start(json!({ "service": service })).await;
    get(sidecar.inbound(), "h", "/before").await;
    sidecar.edit(json!({ "service": { "tags": { "version": "new" } } }));
    assert_eq!(sidecar.reload().await.0, 200);
    get(sidecar.inbound(), "h", "/after").await;
    assert_eq!(sidecar.logged("/after").await["version"], "new");
    for version in ["\"old\"", "\"new\""] {
        assert_eq!(sidecar.metric(REQUESTS, &["inbound", version, "served"]).await, 1.0);
    }
    assert_eq!(sidecar.metric("outrigger_http_requests_total", &["inbound"]).await, 2.0);
}
