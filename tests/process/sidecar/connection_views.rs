//! TCP connections in the status, in the traffic, in taps, in explanations and in the metrics.

use serde_json::{Value, json};

use crate::{
    dataplane::tcp::{address, echo, postgres},
    support::{Client, Sidecar, eventually, sidecar::with},
};

async fn explain(sidecar: &Sidecar, url: &str) -> Value {
    let body = json!({ "method": "GET", "url": url }).to_string();
    let response = sidecar.admin_request("POST", "/v1/explain", &body).await.expect("a response");
    serde_json::from_str(&response.text()).expect("JSON")
}

#[tokio::test]
async fn a_connection_is_in_every_view_while_it_is_open() {
    let app = echo().await;
    let sidecar = Sidecar::start(postgres(&[app.endpoint()])).await;
    let mut client = Client::connect(address(&sidecar, "db").await).await;
    client.send("12345").await;
    client.bytes(5).await;
    sidecar.until_metric("outrigger_peer_bytes_total", &["peer=\"postgres\"", "side=\"sent\""], 5.0).await;

    let row = json!({ "to": "postgres", "open": 1 });
    for (path, list) in
        [("/v1/status", "connections"), ("/v1/mesh/status", "connections"), ("/v1/mesh/traffic", "items")]
    {
        let first = sidecar.admin_json(path).await[list][0].clone();
        assert_eq!(json!({ "to": first["to"], "open": first["open"] }), row, "{path}");
    }
    let tapped = sidecar.admin_json("/v1/mesh/tap").await;
    assert_eq!(
        tapped["items"][0]["connection"],
        json!({ "port": null, "state": "open", "bytes_in": 5, "bytes_out": 5 })
    );
    assert_eq!(explain(&sidecar, "tcp://postgres").await["outcome"], "forwarded");
    assert_eq!(explain(&sidecar, "tcp://other").await["outcome"], "rejected");
}

#[tokio::test]
async fn one_denied_connection_is_reported_with_its_port_until_a_rule_allows_it() {
    let app = echo().await;
    let config = json!({ "service": { "address": app.endpoint(), "protocol": "tcp" } });
    let mut sidecar =
        Sidecar::start(with(config, json!({ "intentions": { "default_action": "deny" } }))).await;
    let _client = Client::connect(sidecar.inbound()).await;
    let cause = eventually("the denial is a cause", async || {
        let status = sidecar.admin_json("/v1/mesh/status").await;
        status["causes"].as_array()?.iter().find(|cause| cause["condition"] == "calls-denied").cloned()
    })
    .await;
    let (text, endpoint) = (cause["text"].as_str().expect("a text"), app.endpoint());
    let port = endpoint.rsplit(':').next().expect("a port");
    assert!(
        text.starts_with("no rule allows anonymous") && text.ends_with(&format!("on port {port}")),
        "{cause}"
    );

    sidecar.edit(json!({ "intentions": { "rules": [{ "source": "anonymous", "action": "allow" }] } }));
    assert_eq!(sidecar.reload().await.0, 200);
    let conditions = sidecar.status().await["conditions"].to_string();
    assert!(!conditions.contains("callers-denied"), "{conditions}");
}
