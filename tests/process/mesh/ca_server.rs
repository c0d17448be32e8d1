//! The built-in certificate authority as a network service: who gets a certificate, who does not, and sidecars during
//! an outage of the authority.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use outrigger::{
    identity::{
        AuthorityClientTls, Material, PemFiles,
        ca::{JoinToken, KeyRequest},
    },
    net::{
        self, Stream,
        tls::{self, TlsTarget},
    },
    peer::{CertificateRequest, CertificateSource, Credential},
    types::{EndpointAddress, SpiffeId, TrustDomain},
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::sidecar::conditions::{until_cleared, until_condition};
use crate::support::{
    Sidecar, eventually,
    sidecar::{Directory, free_address, run, with},
    wait_until, within,
};

const LIMIT: Duration = Duration::from_secs(20);
const REQUESTS: &str = "outrigger_ca_requests_total";

/// An authority on disk, and the address of its service when a sidecar runs it.
pub(crate) struct TestCa {
    directory: Directory,
    pub(crate) address: SocketAddr,
}

impl TestCa {
    pub(crate) fn new() -> Self {
        let ca = Self { directory: Directory::new(), address: free_address() };
        ca.cli(&["init", "--trust-domain", "mesh.local"]);
        ca
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.0.join(name)
    }

    pub(crate) fn cli(&self, arguments: &[&str]) -> String {
        let dir = self.path("ca");
        let dir = dir.to_string_lossy();
        let arguments = [&["ca"], arguments, &["--dir", &*dir]].concat();
        let output = run(&arguments);
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn token(&self, service: &str) -> JoinToken {
        self.cli(&["token", "create", service]).trim().parse().unwrap()
    }

    fn status(&self) -> Value {
        serde_json::from_str(&self.cli(&["status", "-o", "json"])).unwrap()
    }

    /// Configuration of the sidecar that runs the authority.
    pub(crate) fn server_config(&self) -> Value {
        let authority = json!({ "dir": self.path("ca"), "address": self.address.to_string() });
        json!({
            "service": { "name": "desk" },
            "mtls": {
                "mode": "strict",
                "ca": { "mode": "builtin", "authority": authority, "dir": self.path("desk"), "node": "desk-1" },
            },
        })
    }

    /// Configuration of a sidecar that gets its certificate from the authority.
    pub(crate) fn client_config(&self, service: &str) -> Value {
        json!({
            "service": { "name": service },
            "mtls": {
                "mode": "strict",
                "ca": {
                    "mode": "builtin",
                    "servers": [self.address.to_string()],
                    "token_file": self.path(&format!("{service}.token")),
                    "dir": self.path(service),
                    "node": format!("{service}-1"),
                },
            },
        })
    }

    pub(crate) fn write_token(&self, service: &str, text: &str) {
        let path = self.path(&format!("{service}.token"));
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    }

    fn servers(&self) -> Vec<EndpointAddress> {
        vec![EndpointAddress::Tcp(self.address)]
    }

    /// Opens a connection and verifies the identity of the authority.
    async fn client_tls(&self, client_tls: &AuthorityClientTls) -> Option<Stream> {
        let stream = net::dial(&EndpointAddress::Tcp(self.address), LIMIT).await.ok()?;
        tls::connect(stream, TlsTarget::Authority(client_tls), outrigger::identity::Alpn::Http1, LIMIT)
            .await
            .ok()
    }

    /// Sends these bytes; returns status and body of the response.
    async fn raw(&self, token: &JoinToken, bytes: &[u8]) -> (u16, String) {
        let client_tls = AuthorityClientTls::joining(&TrustDomain::default(), token.pins()).unwrap();
        let mut stream =
            self.client_tls(&client_tls).await.expect("the TLS connection to the CA must succeed");
        // The authority may respond before it has read everything.
        let _ = stream.write_all(bytes).await;
        read_response(&mut stream).await
    }

    async fn post(&self, token: &JoinToken, body: &str) -> (u16, String) {
        let head =
            format!("POST /v1/certificates HTTP/1.1\r\nhost: ca\r\ncontent-length: {}\r\n\r\n", body.len());
        self.raw(token, format!("{head}{body}").as_bytes()).await
    }
}

async fn read_response(stream: &mut Stream) -> (u16, String) {
    let mut bytes = Vec::new();
    let _ = within("the CA closes the connection", stream.read_to_end(&mut bytes)).await;
    let text = String::from_utf8_lossy(&bytes).into_owned();
    let status = text.split(' ').nth(1).and_then(|status| status.parse().ok()).unwrap_or_default();
    (status, text.split_once("\r\n\r\n").map(|(_, body)| body.to_owned()).unwrap_or_default())
}

fn identity(service: &str) -> SpiffeId {
    TrustDomain::default().service(service).unwrap()
}

fn request(service: &str, token: &str) -> String {
    let csr = KeyRequest::new(&identity(service)).unwrap().request;
    json!({ "csr": csr, "node": "x", "token": token }).to_string()
}

fn cert_request(service: &str) -> CertificateRequest {
    CertificateRequest {
        machine: None,
        domain: TrustDomain::default(),
        own: identity(service),
        node: Some("x".parse().unwrap()),
        is_member: false,
        ttl: Duration::from_secs(3600),
    }
}

fn material(files: &PemFiles, service: &str) -> Arc<Material> {
    let result = Material::read(files, &TrustDomain::default(), &identity(service), SystemTime::now());
    Arc::new(result.unwrap())
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn a_sidecar_joins_with_a_token_and_keeps_its_certificate_over_restarts() {
    let ca = TestCa::new();
    let server = Sidecar::start(ca.server_config()).await;
    ca.write_token("api", &ca.token("api").reveal());
    let first = Sidecar::start(ca.client_config("api")).await;
    assert_eq!(first.admin_json("/v1/config").await["mtls"]["ca"]["mode"], "builtin");
    assert_eq!(mode(&ca.path("api/current/tls.key")), 0o600);
    let original = fs::read(ca.path("api/current/tls.crt")).unwrap();
    drop(first);
    fs::remove_file(ca.path("api.token")).unwrap();
    let restarted = Sidecar::start(ca.client_config("api")).await;
    assert_eq!(
        fs::read(ca.path("api/current/tls.crt")).unwrap(),
        original,
        "a restart without the token must reuse the certificate"
    );
    let admin = restarted.admin().to_string();
    let renewed = run(&["cert", "renew", "--admin", &admin]);
    assert!(renewed.status.success(), "{renewed:?}");
    assert_ne!(fs::read(ca.path("api/current/tls.crt")).unwrap(), original);
    server.until_metric(REQUESTS, &["request=\"join\"", "result=\"ok\""], 1.0).await;
    server.until_metric(REQUESTS, &["request=\"renew\"", "result=\"ok\""], 1.0).await;
    let leaves = ca.status()["certificates"].as_array().unwrap().clone();
    let api_leaves = leaves.iter().filter(|leaf| leaf["identity"] == identity("api").as_str());
    assert!(
        api_leaves.clone().count() == 2 && api_leaves.clone().all(|leaf| leaf["node"] == "api-1"),
        "{leaves:?}"
    );
}

#[tokio::test]
async fn invalid_used_and_wrong_service_tokens_get_the_same_rejection() {
    let ca = TestCa::new();
    let server = Sidecar::start(ca.server_config()).await;
    let token = ca.token("api");
    let text = token.reveal();
    let secret = text.split('.').nth(2).unwrap();
    let forged = text.replace(secret, &"00".repeat(32));
    let refused = (403, "{}".to_owned());
    for bad in [&forged, "ort1.x", ""] {
        assert_eq!(ca.post(&token, &request("api", bad)).await, refused, "{bad:?}");
    }
    assert_eq!(
        ca.post(&token, &request("web", &text)).await,
        refused,
        "a token for another service must be rejected"
    );
    let (status, body) = ca.post(&token, &request("api", &text)).await;
    assert_eq!(status, 200, "rejected requests must not consume the token: {body}");
    assert_eq!(ca.post(&token, &request("api", &text)).await, refused, "a token must be single-use");
    let no_token = json!({ "csr": KeyRequest::new(&identity("api")).unwrap().request }).to_string();
    assert_eq!(
        ca.post(&token, &no_token).await,
        refused,
        "a request without a token or certificate must be rejected"
    );
    let response = ca.raw(&token, b"GET /v1/bundle HTTP/1.1\r\nhost: ca\r\n\r\n").await;
    assert_eq!(response, refused, "the trust bundle must require a client certificate");
    for (result, count) in [("token", 4.0), ("csr", 1.0), ("certificate", 2.0)] {
        server.until_metric(REQUESTS, &[&format!("result=\"{result}\"")], count).await;
    }
    assert!(!server.log().contains(secret), "the token secret must not be logged");
    assert!(server.log().contains("it has already been used"), "the log must report the token reuse");
}

#[tokio::test]
async fn a_join_token_is_sent_only_to_the_pinned_ca() {
    let ca = TestCa::new();
    let other = TestCa::new();
    let _server = Sidecar::start(ca.server_config()).await;
    let foreign = other.token("api");
    let client_tls = AuthorityClientTls::joining(&TrustDomain::default(), foreign.pins()).unwrap();
    assert!(ca.client_tls(&client_tls).await.is_none());
    // A service of the mesh is not accepted as the authority, although the same root signed its certificate.
    let token = ca.token("api");
    ca.write_token("web", &ca.token("web").reveal());
    let web = Sidecar::start(ca.client_config("web")).await;
    let client_tls = AuthorityClientTls::joining(&TrustDomain::default(), token.pins()).unwrap();
    let stream = net::dial(&EndpointAddress::Tcp(web.inbound()), LIMIT).await.unwrap();
    let alpn = outrigger::identity::Alpn::Http1;
    assert!(tls::connect(stream, TlsTarget::Authority(&client_tls), alpn, LIMIT).await.is_err());
}

#[tokio::test]
async fn a_certificate_is_renewed_until_it_is_revoked() {
    let ca = TestCa::new();
    let server = Sidecar::start(ca.server_config()).await;
    let source = CertificateSource::Remote(ca.servers());
    let token = ca.token("api");
    let files = source.certificate(Credential::Token(&token), &cert_request("api")).await.unwrap().files;
    let first = material(&files, "api");
    let files = source.certificate(Credential::Member(&first), &cert_request("api")).await.unwrap().files;
    assert_ne!(material(&files, "api").leaf.info.serial, first.leaf.info.serial);
    let bundle = source.check_in(&first, &files.roots).await.unwrap();
    assert_eq!(bundle.bundle.bundle.as_bytes(), files.roots);
    let error = source.certificate(Credential::Member(&first), &cert_request("web")).await.unwrap_err();
    assert!(error.is_refused(), "a request for another identity must be rejected: {error}");
    ca.cli(&["revoke", &first.leaf.info.serial]);
    let refused = source.certificate(Credential::Member(&first), &cert_request("api")).await.unwrap_err();
    assert!(refused.is_refused(), "a revoked certificate must be rejected immediately: {refused}");
    eventually("the CA rejects the revoked certificate in the handshake", async || {
        let is_refused = source.check_in(&first, &files.roots).await.is_err_and(|error| error.is_refused());
        (is_refused && server.metric(REQUESTS, &["result=\"handshake\""]).await >= 1.0).then_some(())
    })
    .await;
}

#[tokio::test]
async fn oversized_and_malformed_signing_requests_are_rejected() {
    let ca = TestCa::new();
    let _server = Sidecar::start(ca.server_config()).await;
    let token = ca.token("api");
    let text = token.reveal();
    let long = json!({ "csr": "x".repeat(40_000), "token": text }).to_string();
    assert_eq!(ca.post(&token, &long).await.0, 413);
    for garbage in
        ["", "{", "[]", "\u{0}", "{\"csr\": 1}", &format!("{}{}", "[".repeat(9000), "]".repeat(9000))]
    {
        assert_eq!(ca.post(&token, garbage).await.0, 400, "{garbage:.20?}");
    }
    let unknown = json!({ "csr": "", "token": text, "validity": "forever" }).to_string();
    assert_eq!(ca.post(&token, &unknown).await.0, 400, "an unknown field must be rejected");
    let node = json!({ "csr": "", "token": text, "node": "a b" }).to_string();
    assert_eq!(ca.post(&token, &node).await.0, 400);
    for csr in ["", "-----BEGIN CERTIFICATE REQUEST-----\nMAAA\n-----END CERTIFICATE REQUEST-----\n"] {
        let body = json!({ "csr": csr, "token": text }).to_string();
        assert_eq!(ca.post(&token, &body).await.0, 403, "{csr:?}");
    }
    assert_eq!(ca.raw(&token, b"GET / HTTP/1.1\r\nhost: ca\r\n\r\n").await.0, 404);
    assert_eq!(ca.raw(&token, b"\x00\x01\x02\r\n\r\n").await.0, 400);
    assert_eq!(ca.post(&token, &request("api", &text)).await.0, 200);
}

#[tokio::test]
#[ignore = "full level: takes more than ten seconds"]
async fn clients_that_stall_are_left_behind_while_others_are_served() {
    let ca = TestCa::new();
    let server = Sidecar::start(ca.server_config()).await;
    let token = ca.token("api");
    let mut silent = tokio::net::TcpStream::connect(ca.address).await.unwrap();
    let client_tls = AuthorityClientTls::joining(&TrustDomain::default(), token.pins()).unwrap();
    let mut slow = ca.client_tls(&client_tls).await.unwrap();
    slow.write_all(b"POST /v1/certificates HTTP/1.1\r\nhost: ca\r\ncontent-length: 9\r\n\r\n{")
        .await
        .unwrap();
    assert_eq!(ca.post(&token, &request("api", &token.reveal())).await.0, 200);
    let mut buffer = Vec::new();
    let _ = within("the CA closes the idle connection", silent.read_to_end(&mut buffer)).await;
    assert_eq!(
        read_response(&mut slow).await,
        (0, String::new()),
        "the slow connection must be closed without a response"
    );
    for result in ["handshake", "timeout"] {
        server.until_metric(REQUESTS, &[&format!("result=\"{result}\"")], 1.0).await;
    }
}

#[tokio::test]
async fn a_sidecar_that_finds_no_authority_waits_and_says_why() {
    let ca = TestCa::new();
    let mut api = Sidecar::launch(ca.client_config("api"));
    let until_unready = async |api: &Sidecar, part: &str| {
        eventually(&format!("readiness says {part}"), async || {
            tokio::net::TcpStream::connect(api.admin()).await.ok()?;
            let response = api.admin_request("GET", "/readyz?verbose", "").await?;
            (response.status == 503 && response.text().contains(part)).then_some(())
        })
        .await;
    };
    until_unready(&api, "api.token").await;
    assert_eq!(api.status().await["state"], "waiting");
    ca.write_token("api", "no token");
    until_unready(&api, "does not contain a join token").await;
    ca.write_token("api", &ca.token("api").reveal());
    until_unready(&api, "connection failed").await;
    let _server = Sidecar::start(ca.server_config()).await;
    api.until_ready().await;
    let mut web = Sidecar::launch(ca.client_config("web"));
    until_unready(&web, "web.token").await;
    web.signal("TERM");
    assert!(web.wait_for_exit().await.success(), "SIGTERM must stop a sidecar that waits for a certificate");
}

#[tokio::test]
async fn a_sidecar_stays_ready_during_a_ca_outage_and_reconnects_afterwards() {
    let ca = TestCa::new();
    let server = Sidecar::start(ca.server_config()).await;
    ca.write_token("api", &ca.token("api").reveal());
    let api = Sidecar::start(ca.client_config("api")).await;
    drop(server);
    let (status, _) = renew(&api).await;
    assert_eq!(status, 502);
    assert!(api.metric("outrigger_certificate_renewals_total", &["result=\"failed\""]).await >= 1.0);
    assert_eq!(api.admin_get("/readyz").await.status, 200, "the sidecar must stay ready during a CA outage");
    until_condition(&api, "certificate-renewal-failed").await;
    let _server = Sidecar::start(ca.server_config()).await;
    until_cleared(&api, "certificate-renewal-failed").await;
    eventually("renewal succeeds after the CA restarts", async || (renew(&api).await.0 == 200).then_some(()))
        .await;
}

#[tokio::test]
async fn unreadable_roots_of_another_domain_are_reported_until_they_are_back() {
    let (ca, other) = (TestCa::new(), TestCa::new());
    let (file, away) = (other.path("ca/bundle.pem"), other.path("away"));
    let federation = json!({ "mtls": { "federates_with": { "other.local": file } } });
    let server = Sidecar::start(with(ca.server_config(), federation)).await;
    fs::rename(&file, &away).unwrap();
    until_condition(&server, "certificate-renewal-failed").await;
    fs::rename(&away, &file).unwrap();
    until_cleared(&server, "certificate-renewal-failed").await;
}

#[tokio::test]
async fn a_revoked_sidecar_says_so_and_the_others_show_it_until_it_has_a_new_certificate() {
    let (ca, seed) = (TestCa::new(), free_address().to_string());
    let mesh = |node: &str, bind: &str, join: &[&str]| json!({ "mesh": { "node": node, "bind": bind, "join": join, "gossip_key": "0123456789abcdef".repeat(4), "profile": "local" } });
    let server = Sidecar::start(with(ca.server_config(), mesh("desk-1", &seed, &[]))).await;
    ca.write_token("api", &ca.token("api").reveal());
    let api = Sidecar::start(with(ca.client_config("api"), mesh("api-1", "127.0.0.1:0", &[&seed]))).await;
    for (revoked, name, observer) in [(&api, "api-1", &server), (&server, "desk-1", &api)] {
        let shows = |state: &str, routable: &str| {
            let output = run(&["members", "-o", "wide", "--admin", &observer.admin().to_string()]);
            let table = String::from_utf8(output.stdout).unwrap();
            table.lines().any(|row| row.starts_with(name) && row.contains(state) && row.contains(routable))
        };
        let advice = ca.cli(&["revoke", revoked.status().await["identity"]["serial"].as_str().unwrap()]);
        assert!(advice.contains("sidecars fetch it by themselves"), "{advice}");
        until_condition(revoked, "certificate-revoked").await;
        let ready = revoked.admin_get("/readyz?verbose").await;
        assert!(ready.status == 503 && ready.text().contains("is revoked"), "{}", ready.text());
        wait_until("the other shows it", || shows(" certificate-revoked ", " no ")).await;

        ca.write_token("api", &ca.token("api").reveal());
        assert_eq!(renew(revoked).await.0, 200);
        assert_eq!(revoked.admin_get("/readyz").await.status, 200);
        wait_until("the other shows the end", || shows(" alive ", " yes ")).await;
    }
}

async fn renew(sidecar: &Sidecar) -> (u16, String) {
    let response = sidecar
        .admin_request("POST", "/v1/certificates/renew", "")
        .await
        .expect("the admin API must respond");
    (response.status, response.text())
}

#[tokio::test]
async fn an_authority_that_cannot_be_opened_stops_the_start_with_its_reason() {
    let ca = TestCa::new();
    fs::remove_file(ca.path("ca.key")).unwrap();
    let mut server = Sidecar::launch(ca.server_config());
    assert!(!server.wait_for_exit().await.success());
    assert!(server.log().contains("ca.key"), "{}", server.log());
}

#[tokio::test]
async fn certificate_files_are_reloaded_immediately_on_a_renew_request() {
    let ca = TestCa::new();
    let tls = ca.path("tls");
    let issue = || ca.cli(&["issue", "api", "--out", &tls.to_string_lossy()]);
    issue();
    let files = json!({ "cert_file": tls.join("tls.crt"), "key_file": tls.join("tls.key"), "ca_file": tls.join("ca.crt") });
    let config = json!({ "service": { "name": "api" }, "mtls": { "mode": "strict", "ca": files } });
    let api = Sidecar::start(config).await;
    assert!(renew(&api).await.1.contains("\"changed\": false"));
    issue();
    let (status, body) = renew(&api).await;
    let serial = ca.status()["certificates"][1]["serial"].as_str().unwrap().to_owned();
    assert!(status == 200 && body.contains(&serial), "{body}");
    fs::write(tls.join("tls.crt"), "half").unwrap();
    assert_eq!(renew(&api).await.0, 502);
    wait_until("the log reports the invalid PEM file", || {
        api.log().contains("contains no complete PEM certificate")
    })
    .await;
}
