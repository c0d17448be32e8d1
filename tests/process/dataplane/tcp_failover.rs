//! TCP services behind sidecars with mutual TLS: applications that are dead or have no declared protocol, subsets, and
//! following a primary.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use serde_json::{Value, json};

use crate::{
    dataplane::{
        mtls::{HANDSHAKES, mtls_config},
        tcp::{address, echo, postgres, tcp_log_entry, unused_endpoint},
    },
    support::{
        App, Client, Sidecar,
        app::responder,
        authority::{Authority, CertDir},
        eventually, get,
        sidecar::{api, with},
    },
};

/// The certificates of the service `postgres`, and of its caller `web`.
struct Services {
    postgres: CertDir,
    web: CertDir,
}

impl Services {
    fn new() -> Self {
        let authority = Authority::new("mesh");
        Self {
            postgres: CertDir::for_service(&authority, "postgres"),
            web: CertDir::for_service(&authority, "web"),
        }
    }

    /// Starts a sidecar in front of `application`, without `service.protocol`.
    async fn instance(&self, application: &str, overrides: Value) -> Sidecar {
        let config = with(json!({ "service": { "address": application } }), overrides);
        Sidecar::start(mtls_config("postgres", &self.postgres, "strict", config)).await
    }

    async fn caller(&self, instances: &[&Sidecar], settings: Value) -> Sidecar {
        let endpoints: Vec<_> = instances.iter().map(|instance| instance.inbound().to_string()).collect();
        let config =
            with(postgres(&endpoints), json!({ "workers": 1, "services": { "postgres": settings } }));
        Sidecar::start(mtls_config("web", &self.web, "strict", config)).await
    }
}

/// Returns a connection to `listener` if it leads to an application that echoes.
async fn echoing(listener: SocketAddr) -> Option<Client> {
    let mut client = Client::connect(listener).await;
    client.send("\0hello").await;
    (client.bytes(6).await == b"\0hello").then_some(client)
}

/// A server of health checks whose result is that of the flag.
async fn role(is_primary: bool) -> (App, Arc<AtomicBool>) {
    let flag = Arc::new(AtomicBool::new(is_primary));
    let read = Arc::clone(&flag);
    let respond = move |_: &_| {
        let status = if read.load(Relaxed) { 200 } else { 503 };
        format!("HTTP/1.2 {status} x\r\ncontent-length: 0\r\n\r\n").into_bytes()
    };
    (App::script(responder(respond)).await, flag)
}

fn follow(role: &App) -> Value {
    let port = role.endpoint().parse::<SocketAddr>().expect("an address").port();
    // No check may time out, even if a process stalls.
    json!({ "only_healthy": true, "health_check": { "port": port, "path": "/primary", "timeout": "2500ms" } })
}

#[tokio::test]
async fn a_connection_that_a_dead_application_does_not_accept_goes_to_another_instance() {
    let (services, app) = (Services::new(), echo().await);
    let dead = services.instance(&unused_endpoint(), json!({})).await;
    let alive = services.instance(&app.endpoint(), json!({})).await;
    let web =
        services.caller(&[&dead, &alive], json!({ "load_balancer": { "policy": "round_robin" } })).await;
    let listener = address(&web, "db").await;
    for _ in 0..10 {
        assert!(echoing(listener).await.is_some());
    }
    tcp_log_entry(&dead, "upstream_connect").await;
    assert_eq!(alive.metric(HANDSHAKES, &["direction=\"inbound\"", "result=\"resumed\""]).await, 9.0);
}

#[tokio::test]
async fn a_connection_finds_the_last_instance_of_a_service_whose_others_have_all_ended() {
    let (app, ended) = (echo().await, super::retries::refusing(60));
    let endpoints: Vec<String> = ended.iter().map(|(_, at)| at.clone()).chain([app.endpoint()]).collect();
    let sidecar = Sidecar::start(postgres(&endpoints)).await;
    for _ in 0..6 {
        assert!(echoing(address(&sidecar, "db").await).await.is_some());
    }
}

#[tokio::test]
async fn a_tcp_health_check_asks_the_application_behind_the_sidecar() {
    let services = Services::new();
    let dead = services.instance(&unused_endpoint(), json!({ "service": { "protocol": "tcp" } })).await;
    let check = json!({ "health_check": { "tcp": true, "interval": "1100ms" } });
    let web = services.caller(&[&dead], check).await;
    let endpoint = dead.inbound().to_string();
    eventually("the endpoint is unhealthy", async || {
        web.endpoint_state(&endpoint).await.filter(|state| state == "unhealthy")
    })
    .await;
}

#[tokio::test]
async fn a_byte_stream_does_not_bypass_what_applies_to_requests() {
    let (services, app) = (Services::new(), App::with_body("secret").await);
    let rule = json!({ "source": "web", "action": "allow", "permissions": [{ "methods": ["GET"] }] });
    let only_get = json!({ "intentions": { "rules": [rule] } });
    for overrides in [only_get, json!({ "service": { "protocol": "http1" } })] {
        let instance = services.instance(&app.endpoint(), overrides).await;
        let web = services.caller(&[&instance], json!({})).await;
        let mut client = Client::connect(address(&web, "db").await).await;
        client.send("DELETE /admin HTTP/1.1\r\nhost: postgres\r\n\r\n").await;
        client.closed().await;
    }
    let instance =
        services.instance(&app.endpoint(), json!({ "service": { "max_request_size": "1B" } })).await;
    let web = services.caller(&[&instance], json!({})).await;
    let mut client = Client::connect(address(&web, "db").await).await;
    client.send("DELETE /admin HTTP/1.1\r\nhost: postgres\r\ncontent-length: 2\r\n\r\nab").await;
    assert_eq!(client.response().await.status, 413);
    assert!(app.requests().is_empty());
}

#[tokio::test]
async fn only_healthy_closes_open_connections_and_never_uses_the_last_endpoint() {
    let (services, app, (role, is_primary)) = (Services::new(), echo().await, role(true).await);
    let instance = services.instance(&app.endpoint(), json!({})).await;
    let web = services.caller(&[&instance], follow(&role)).await;
    let listener = address(&web, "db").await;
    let mut open = echoing(listener).await.expect("the first connection waits for the first check");
    is_primary.store(false, Relaxed);
    open.closed().await;
    Client::connect(listener).await.closed().await;
    tcp_log_entry(&web, "no_healthy_endpoint").await;
    assert_eq!(app.accepted(), 1);
    is_primary.store(true, Relaxed);
    let endpoint = instance.inbound().to_string();
    eventually("the endpoint is healthy", async || {
        web.endpoint_state(&endpoint).await.filter(|state| state == "healthy")
    })
    .await;
    assert!(echoing(listener).await.is_some());
}

#[tokio::test]
async fn only_healthy_sends_no_request_before_the_first_check_or_after_a_failed_one() {
    let (app, (role, _)) = (App::with_body("written").await, role(false).await);
    let web =
        Sidecar::start(with(api(&[app.endpoint()]), json!({ "services": { "api": follow(&role) } }))).await;
    assert_eq!(get(web.outbound(), "api", "/").await.status, 503);
    assert_eq!(app.accepted(), 0);
}

#[tokio::test]
async fn a_listener_with_a_subset_uses_only_its_endpoints() {
    let (near, far) = (echo().await, echo().await);
    let endpoints = json!([{ "address": near.endpoint(), "tags": { "zone": "a" } }, far.endpoint()]);
    let web = Sidecar::start(json!({
        "listeners": { "tcp": [{ "name": "db", "address": "127.0.0.1:0", "service": "postgres", "subset": { "zone": "a" } }] },
        "services": { "postgres": { "endpoints": endpoints, "load_balancer": { "policy": "round_robin" } } },
    }))
    .await;
    for _ in 0..4 {
        assert!(echoing(address(&web, "db").await).await.is_some());
    }
    assert_eq!((near.accepted(), far.accepted()), (4, 0));
}
