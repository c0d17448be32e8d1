//! Endpoints with a wrong identity or invalid TLS must not receive any part of a request. Also tests services outside
//! of the mesh, which are verified by DNS name.

use std::time::SystemTime;

use serde_json::{Value, json};

use crate::{
    dataplane::mtls::{HANDSHAKES, caller_config, dual_protocol_app, lines, mtls_config},
    support::{
        App, Client, SHORT_TIMEOUT, Sidecar,
        authority::{Authority, CertDir, CertSpec, Credentials, HOUR},
        get, http2, send,
        sidecar::{api, with},
        tls::TlsTerminator,
    },
};

const PROTOCOLS: [&str; 2] = ["h2", "http/1.1"];

/// The sidecar of `web`, not started yet.
struct Caller {
    authority: Authority,
    folder: CertDir,
    app: App,
}

impl Caller {
    async fn new() -> Self {
        let authority = Authority::new("mesh");
        let folder = CertDir::for_service(&authority, "web");
        Self { authority, folder, app: dual_protocol_app().await }
    }

    /// Starts an endpoint with these `credentials`.
    async fn endpoint(&self, credentials: &Credentials) -> TlsTerminator {
        TlsTerminator::start(self.app.address, credentials, &PROTOCOLS).await
    }

    /// Checks that calls to the endpoint at `address` fail with `status`, are counted as `reason` and logged once, and
    /// that another endpoint is used as soon as there is one.
    async fn assert_avoids(&self, address: String, status: u16, reason: &str) {
        let connect_timeout = if reason == "timeout" { SHORT_TIMEOUT } else { "1m" };
        let limits = json!({ "defaults": { "connect_timeout": connect_timeout } });
        let config = with(caller_config(&self.folder, std::slice::from_ref(&address)), limits);
        let mut sidecar = Sidecar::start(config).await;
        let post = "POST /secret HTTP/1.1\r\nhost: api\r\ncontent-length: 6\r\n\r\nsecret";
        let answer = send(sidecar.outbound(), post).await;
        assert_eq!((answer.status, answer.flag()), (status, "upstream_connect"), "{}", answer.text());
        let labels = ["direction=\"outbound\"", &format!("result=\"{reason}\"")];
        let handshakes = sidecar.metric(HANDSHAKES, &labels).await;
        assert!(handshakes >= 1.0 && handshakes == sidecar.metric(HANDSHAKES, &[]).await, "{handshakes}");
        let lines = lines(&sidecar, "upstream TLS handshake failed");
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert_eq!((&lines[0]["reason"], &lines[0]["endpoint"]), (&json!(reason), &json!(address)));
        assert_eq!(self.app.requests().len(), 0);

        let good = self.endpoint(&self.authority.service("api")).await;
        sidecar.edit(json!({ "services": { "api": { "endpoints": [address, good.endpoint()] } } }));
        assert_eq!(sidecar.reload().await.0, 200);
        let mut client = Client::connect(sidecar.outbound()).await;
        for _ in 0..4 {
            client.send(post).await;
            assert_eq!(client.response().await.text(), "HTTP/2.0 from nobody");
        }
        assert_eq!(good.client_certs()[0], tls_leaf(&self.folder));
    }
}

fn tls_leaf(folder: &CertDir) -> rustls::pki_types::CertificateDer<'static> {
    use rustls::pki_types::pem::PemObject;
    rustls::pki_types::CertificateDer::from_pem_file(folder.path("tls.pem"))
        .expect("tls.pem contains a certificate")
}

#[tokio::test]
async fn an_endpoint_that_is_another_service_gets_no_request() {
    let caller = Caller::new().await;
    let other = caller.endpoint(&caller.authority.service("billing")).await;
    caller.assert_avoids(other.endpoint(), 502, "wrong_service").await;
    assert_eq!(other.connections_with_data(), 0);
}

#[tokio::test]
async fn an_endpoint_of_another_trust_domain_gets_no_request() {
    let caller = Caller::new().await;
    let uris = vec!["spiffe://other.mesh/service/api".to_owned()];
    let other =
        caller.endpoint(&caller.authority.issue(&CertSpec { uris, ..CertSpec::for_service("api") })).await;
    caller.assert_avoids(other.endpoint(), 502, "identity").await;
    assert_eq!(other.connections_with_data(), 0);
}

#[tokio::test]
async fn an_endpoint_of_another_authority_gets_no_request() {
    let caller = Caller::new().await;
    let other = caller.endpoint(&Authority::new("another").service("api")).await;
    caller.assert_avoids(other.endpoint(), 502, "unknown_issuer").await;
    assert_eq!(other.connections_with_data(), 0);
}

#[tokio::test]
async fn an_endpoint_whose_certificate_has_expired_gets_no_request() {
    let caller = Caller::new().await;
    let now = SystemTime::now();
    let spec = CertSpec { not_before: now - 3 * HOUR, not_after: now - HOUR, ..CertSpec::for_service("api") };
    let other = caller.endpoint(&caller.authority.issue(&spec)).await;
    caller.assert_avoids(other.endpoint(), 502, "expired").await;
    assert_eq!(other.connections_with_data(), 0);
}

#[tokio::test]
async fn an_endpoint_with_a_dns_name_instead_of_an_identity_gets_no_request() {
    let caller = Caller::new().await;
    let other = caller.endpoint(&caller.authority.issue(&CertSpec::for_dns_name("api.mesh.local"))).await;
    caller.assert_avoids(other.endpoint(), 502, "identity").await;
    assert_eq!(other.connections_with_data(), 0);
}

#[tokio::test]
async fn an_endpoint_that_agrees_on_no_protocol_gets_no_request() {
    let caller = Caller::new().await;
    let good = caller.authority.service("api");
    let other = TlsTerminator::start(caller.app.address, &good, &[]).await;
    caller.assert_avoids(other.endpoint(), 502, "alpn").await;
    assert_eq!(other.connections_with_data(), 0);
}

#[tokio::test]
async fn an_endpoint_without_tls_gets_no_request() {
    let caller = Caller::new().await;
    let plain = App::script(|mut connection| async move {
        // Records a request if the sidecar falls back to plaintext. TLS begins with a handshake record.
        let mut first = [0];
        if connection.wire.stream.peek(&mut first).await.is_ok() && first != [0x16] {
            connection.request().await;
        } else {
            connection.wire.read_some().await;
        }
        connection.send("HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await;
    })
    .await;
    caller.assert_avoids(plain.endpoint(), 502, "plaintext").await;
    assert_eq!(plain.requests().len(), 0);
}

#[tokio::test]
#[ignore = "full level: waits for three connect timeouts"]
async fn an_endpoint_that_stalls_in_the_handshake_is_given_up_in_time() {
    let caller = Caller::new().await;
    let stalling = App::script(|mut connection| async move { connection.until_closed().await }).await;
    caller.assert_avoids(stalling.endpoint(), 504, "timeout").await;
}

#[tokio::test]
async fn an_endpoint_that_closes_in_the_handshake_gets_no_request() {
    let caller = Caller::new().await;
    let closing = App::script(|mut connection| async move {
        connection.wire.read_some().await;
    })
    .await;
    caller.assert_avoids(closing.endpoint(), 502, "closed").await;
}

#[tokio::test]
async fn an_endpoint_that_rejects_the_client_certificate_gets_no_request() {
    let app = App::with_body("hello").await;
    let authority = Authority::new("mesh");
    // Its certificate is valid, but its revocation list contains that of the caller.
    let folder = CertDir::for_service(&authority, "api");
    let client_cert = authority.service("web");
    folder.revoke(&authority.revoke(&[client_cert.serial]));
    let server = Sidecar::start(crate::dataplane::mtls::callee_config(&app, &folder, "strict")).await;
    let folder = CertDir::new(&client_cert, &authority.root());
    let sidecar = Sidecar::start(caller_config(&folder, &[server.inbound().to_string()])).await;
    assert_eq!(get(sidecar.outbound(), "api", "/").await.status, 502);
    server.until_metric(HANDSHAKES, &["result=\"revoked\""], 1.0).await;
    assert_eq!(app.accepted(), 0);
}

#[tokio::test]
#[ignore = "full level: takes more than ten seconds"]
async fn enabling_mtls_for_a_service_stops_the_reuse_of_plaintext_connections() {
    let caller = Caller::new().await;
    let plain = json!({ "services": { "api": { "tls": { "mode": "disabled" }, "protocol": "http1" } } });
    let config = with(caller_config(&caller.folder, &[caller.app.endpoint()]), plain);
    let mut sidecar = Sidecar::start(config).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    assert_eq!(client.get("api", "/").await.text(), "HTTP/1.1 from nobody");
    sidecar.edit(json!({ "services": { "api": { "tls": { "mode": "mesh" } } } }));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(client.get("api", "/").await.flag(), "upstream_connect");
    assert_eq!(caller.app.requests().len(), 1);
}

#[tokio::test]
async fn a_reload_with_unchanged_external_tls_settings_keeps_connections() {
    let caller = Caller::new().await;
    let public = Authority::new("public");
    let front = caller.endpoint(&public.issue(&CertSpec::for_dns_name("pay.example"))).await;
    caller.folder.write("public.pem", &public.root());
    let ca = caller.folder.path("public.pem");
    let tls = json!({ "mode": "simple", "ca_file": ca, "server_name": "pay.example" });
    let mut sidecar = Sidecar::start(external_config(&caller.folder, &front, &tls)).await;
    let mut client = Client::connect(sidecar.outbound()).await;
    assert_eq!(client.get("api", "/").await.status, 200);
    sidecar.edit(json!({ "defaults": { "connect_timeout": "1m" } }));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(client.get("api", "/").await.status, 200);
    assert_eq!(front.handshakes(), 1);
    // The path is the same, but it has other roots now.
    caller.folder.write("public.pem", &Authority::new("public").root());
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(client.get("api", "/").await.status, 502);
}

/// The sidecar of `web`, whose application calls a service outside of the mesh with this `tls` section.
fn external_config(folder: &CertDir, front: &TlsTerminator, tls: &Value) -> Value {
    let service = json!({ "services": { "api": { "tls": tls } } });
    mtls_config("web", folder, "strict", with(api(&[front.endpoint()]), service))
}

#[tokio::test]
async fn an_external_service_is_verified_by_its_name() {
    let caller = Caller::new().await;
    let public = Authority::new("public");
    let front = caller.endpoint(&public.issue(&CertSpec::for_dns_name("pay.example"))).await;
    caller.folder.write("public.pem", &public.root());
    let ca = caller.folder.path("public.pem");
    let simple = |name: &str| json!({ "mode": "simple", "ca_file": ca, "server_name": name });
    let mut sidecar = Sidecar::start(external_config(&caller.folder, &front, &simple("pay.example"))).await;
    assert_eq!(get(sidecar.outbound(), "api", "/").await.text(), "HTTP/1.1 from nobody");
    // The sidecar does not present its own certificate to external services.
    assert_eq!((front.handshakes(), front.client_certs().len()), (1, 0));

    sidecar.edit(json!({ "services": { "api": { "tls": simple("bank.example") } } }));
    assert_eq!(sidecar.reload().await.0, 200);
    let conns_with_data = front.connections_with_data();
    let answer = get(sidecar.outbound(), "api", "/").await;
    assert_eq!((answer.status, answer.flag()), (502, "upstream_connect"));
    assert_eq!((front.connections_with_data(), caller.app.requests().len()), (conns_with_data, 1));
    let labels = ["direction=\"outbound\"", "result=\"wrong_service\""];
    assert!(sidecar.metric(HANDSHAKES, &labels).await >= 1.0);
}

#[tokio::test]
async fn an_external_endpoint_without_a_name_is_verified_by_its_address() {
    let caller = Caller::new().await;
    let public = Authority::new("public");
    caller.folder.write("public.pem", &public.root());
    let tls = json!({ "ca_file": caller.folder.path("public.pem") });

    for (address, status) in [("127.0.0.1", 200), ("127.0.0.2", 502)] {
        let mut spec = CertSpec::for_dns_name("pay.example");
        spec.addresses = vec![address.parse().expect("an address")];
        let front = caller.endpoint(&public.issue(&spec)).await;
        let sidecar = Sidecar::start(external_config(&caller.folder, &front, &tls)).await;
        assert_eq!(get(sidecar.outbound(), "api", "/").await.status, status, "{address}");

        let file = sidecar.directory().join("outrigger.yaml");
        let checked = crate::support::sidecar::run(&["check", file.to_str().expect("a path in UTF-8")]);
        assert!(checked.status.success(), "{checked:?}");
    }
}

#[tokio::test]
async fn the_mesh_ca_is_not_trusted_for_an_external_service() {
    let caller = Caller::new().await;
    let front = caller.endpoint(&caller.authority.issue(&CertSpec::for_dns_name("pay.example"))).await;
    let public = Authority::new("public");
    caller.folder.write("public.pem", &public.root());
    let tls = json!({
        "mode": "simple", "ca_file": caller.folder.path("public.pem"), "server_name": "pay.example",
    });
    let sidecar = Sidecar::start(external_config(&caller.folder, &front, &tls)).await;
    let answer = get(sidecar.outbound(), "api", "/").await;
    assert_eq!((answer.status, answer.flag()), (502, "upstream_connect"));
    assert_eq!(front.connections_with_data(), 0);
}

#[tokio::test]
async fn an_external_service_gets_its_configured_client_certificate() {
    let caller = Caller::new().await;
    let public = Authority::new("public");
    let front = caller.endpoint(&public.issue(&CertSpec::for_dns_name("pay.example"))).await;
    let client_cert = public.issue(&CertSpec::for_dns_name("client.example"));
    caller.folder.write("public.pem", &public.root());
    caller.folder.write("client.pem", &client_cert.chain);
    caller.folder.write("client.key", &client_cert.key);
    let tls = json!({
        "mode": "mutual",
        "ca_file": caller.folder.path("public.pem"),
        "server_name": "pay.example",
        "cert_file": caller.folder.path("client.pem"),
        "key_file": caller.folder.path("client.key"),
    });
    let sidecar = Sidecar::start(external_config(&caller.folder, &front, &tls)).await;
    assert_eq!(get(sidecar.outbound(), "api", "/").await.text(), "HTTP/1.1 from nobody");
    assert_eq!(front.client_certs(), [client_cert.leaf()]);
}

#[tokio::test]
async fn an_http2_endpoint_gets_the_scheme_of_its_connection() {
    let caller = Caller::new().await;
    let app = App::script(|connection| {
        http2::serve_all(connection, h2::server::Builder::new(), |request, mut respond| async move {
            let is_https = request.uri().scheme_str() == Some("https");
            http2::reply(&mut respond, if is_https { "https" } else { "http" });
        })
    })
    .await;
    let front = TlsTerminator::start(
        app.address,
        &caller.authority.issue(&CertSpec::for_dns_name("pay.example")),
        &["h2"],
    )
    .await;
    caller.folder.write("public.pem", &caller.authority.root());
    let ca = caller.folder.path("public.pem");
    let tls = json!({ "mode": "simple", "ca_file": ca, "server_name": "pay.example" });
    let http2 = json!({ "services": { "api": { "protocol": "http2" } } });
    let encrypted = Sidecar::start(with(external_config(&caller.folder, &front, &tls), http2.clone())).await;
    assert_eq!(get(encrypted.outbound(), "api", "/").await.text(), "https");
    let plain = Sidecar::start(with(api(&[app.endpoint()]), http2)).await;
    assert_eq!(get(plain.outbound(), "api", "/").await.text(), "http");
}
