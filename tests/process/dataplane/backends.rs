//! Servers outside the mesh: TLS to endpoints with different names, and checks with a port or a TLS of their own.

use serde_json::json;

use crate::support::{
    App, Sidecar,
    authority::{Authority, CertSpec},
    eventually, get,
    sidecar::Directory,
    tls::TlsTerminator,
};

async fn server(app: &App, authority: &Authority, name: &'static str) -> TlsTerminator {
    TlsTerminator::start(app.address, &authority.issue(&CertSpec::for_dns_name(name)), &["http/1.1"]).await
}

async fn until_state(sidecar: &Sidecar, address: &str, state: &str) {
    let what = format!("{address} is {state}");
    eventually(&what, async || (sidecar.endpoint_state(address).await? == state).then_some(())).await;
}

#[tokio::test]
async fn each_endpoint_must_prove_its_own_name_and_can_get_it_as_its_host() {
    let (folder, authority) = (Directory::new(), Authority::new("public"));
    let ca_file = folder.0.join("ca.pem");
    std::fs::write(&ca_file, authority.root()).expect("a writable directory");
    let apps = [App::with_body("eu").await, App::with_body("us").await, App::with_body("wrong").await];
    let eu = server(&apps[0], &authority, "eu.localhost").await;
    let us = server(&apps[1], &authority, "us.localhost").await;
    let wrong = server(&apps[2], &authority, "eu.localhost").await;
    // The resolver answers for these names itself (RFC 6761).
    let endpoints = [("eu", &eu), ("us", &us), ("asia", &wrong)];
    let endpoints = endpoints.map(|(name, server)| format!("{name}.localhost.:{}", server.address.port()));
    let sidecar = Sidecar::start(json!({
        "routes": [{ "service": "api" }],
        "services": { "api": {
            "endpoints": endpoints,
            "tls": { "ca_file": ca_file },
            "host_header": "endpoint",
            "load_balancer": { "policy": "round_robin" },
        } },
    }))
    .await;
    for _ in 0..9 {
        assert_eq!(get(sidecar.outbound(), "api", "/").await.status, 200);
    }
    let host = |app: &App| Some(app.requests().first()?.field("host")?.to_owned());
    assert_eq!(host(&apps[0]), Some(format!("eu.localhost:{}", eu.address.port())));
    assert_eq!(host(&apps[1]), Some(format!("us.localhost:{}", us.address.port())));
    assert_eq!(host(&apps[2]), None);
}

#[tokio::test]
async fn a_tcp_service_is_checked_with_https_at_the_port_of_each_endpoint() {
    let (folder, authority) = (Directory::new(), Authority::new("cluster"));
    let ca_file = folder.0.join("ca.pem");
    std::fs::write(&ca_file, authority.root()).expect("a writable directory");
    let primary = App::with_body("primary").await;
    let replica = App::responding(|_| b"HTTP/1.1 503 No\r\ncontent-length: 0\r\n\r\n".to_vec()).await;
    let agents =
        [server(&primary, &authority, "db.test").await, server(&replica, &authority, "db.test").await];
    let databases = [App::with_body("").await, App::with_body("").await];
    let endpoints = [0, 1]
        .map(|at| json!({ "address": databases[at].endpoint(), "check_port": agents[at].address.port() }));
    for (tls, state) in [
        (json!("unverified"), "healthy"),
        (json!({ "ca_file": ca_file, "server_name": "db.test" }), "healthy"),
        // The certificate is not for the address.
        (json!({ "ca_file": ca_file }), "unhealthy"),
    ] {
        let before = replica.requests().len();
        let check = json!({ "path": "/primary", "tls": tls, "interval": "200ms" });
        let db =
            json!({ "protocol": "tcp", "endpoints": endpoints, "only_healthy": true, "health_check": check });
        let sidecar = Sidecar::start(json!({ "services": { "db": db } })).await;
        let is_checked = || match state {
            "healthy" => replica.requests().len() > before,
            _ => sidecar.log().contains("TLS handshake failed"),
        };
        eventually("a check has ended", async || is_checked().then_some(())).await;
        until_state(&sidecar, &databases[0].endpoint(), state).await;
        until_state(&sidecar, &databases[1].endpoint(), "unhealthy").await;
    }
    assert_eq!(databases.map(|database| database.accepted()), [0, 0]);
}
