//! `outrigger inject` as a filter, and the sidecar that runs the probes which it has rewritten.

use serde_json::json;

use crate::support::{
    App, Client, Sidecar,
    app::responder,
    get, ok,
    sidecar::{free_address, run},
};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/kubernetes");

#[test]
fn a_pod_that_cannot_be_injected_fails_the_others_only_with_strict() {
    let (good, bad) = (format!("{FIXTURES}/injected/bare.yaml"), format!("{FIXTURES}/rejected/port.yaml"));
    let both = run(&["inject", "-f", &good, "-f", &good]);
    assert_eq!(String::from_utf8_lossy(&both.stdout).matches("---\napiVersion").count(), 2);
    let skipped = run(&["inject", "-f", &good, "-f", &bad]);
    assert!(skipped.status.success() && String::from_utf8_lossy(&skipped.stdout).contains("outrigger-rules"));
    assert!(String::from_utf8_lossy(&skipped.stderr).contains("port.yaml:2: Pod `port` is skipped"));
    let failed = run(&["inject", "--strict", "-f", &good, "-f", &bad]);
    assert_eq!((failed.status.code(), &*failed.stdout), (Some(3), &b""[..]));
    assert!(String::from_utf8_lossy(&failed.stderr).contains("port.yaml:2: Pod `port`"));
}

#[tokio::test]
async fn probes_tell_the_truth_on_the_metrics_listener_while_the_sidecar_drains() {
    // Probes go to the address at which the kubelet has reached the sidecar.
    let metrics = free_address();
    let app = App::script_at(&format!("{}:0", metrics.ip()), responder(|_| ok("secret"))).await;
    let port = app.endpoint().parse::<std::net::SocketAddr>().expect("an address").port();
    let probes = [("app/livenessProbe", "TCP"), ("app/preStop", "HTTP")].map(|(name, protocol)| {
        json!({ "name": name, "protocol": protocol, "port": port, "target": "/", "headers": [], "timeout_seconds": 30 })
    });
    let config = json!({ "admin": { "metrics_address": metrics.to_string() } });
    let probes = json!(probes).to_string();
    let variables = [("OUTRIGGER_PROBES", &*probes), ("OUTRIGGER_NODE_ADDRESS", "127.0.0.1")];
    let sidecar = Sidecar::start_with_environment(config, &variables).await;
    assert!(run(&["drain", "-a", &sidecar.admin().to_string()]).status.success());
    assert_eq!(get(metrics, "pod", "/readyz").await.status, 503);
    assert_eq!(get(metrics, "pod", "/probes/app/livenessProbe").await.status, 200);
    assert_eq!(get(metrics, "pod", "/probes/app/preStop").await.text(), "passed\n");
    assert_eq!(get(metrics, "pod", "/probes/app/readinessProbe").await.status, 404);
    app.stop().await;
    assert_eq!(get(metrics, "pod", "/probes/app/livenessProbe").await.status, 503);
    let mut kubelet = Client::connect(metrics).await;
    kubelet.send("GET /probes/app/preStop HTTP/1.1\r\nhost: pod\r\n\r\n").await;
    assert!(kubelet.try_response().await.is_none());
}
