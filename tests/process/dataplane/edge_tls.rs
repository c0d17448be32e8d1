//! TLS on the outbound listener for clients outside of the mesh: certificates by server name, and new certificates
//! without a restart.

use std::{fs, os::unix::fs::PermissionsExt, path::Path, sync::Arc};

use serde_json::json;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{
        ClientConfig, RootCertStore,
        crypto::aws_lc_rs,
        pki_types::{CertificateDer, ServerName, pem::PemObject},
    },
};

use crate::support::{
    App, Client, Sidecar, eventually,
    sidecar::{Directory, api, run, with},
    within,
};

/// Writes a self-signed certificate for `name` and its key; returns the certificate.
pub(crate) fn write_cert(folder: &Path, file: &str, name: &str) -> CertificateDer<'static> {
    let generated = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
    let key = folder.join(format!("{file}.key"));
    fs::write(&key, generated.signing_key.serialize_pem()).expect("the key file is writable");
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("the file mode can be set");
    fs::write(folder.join(format!("{file}.crt")), generated.cert.pem())
        .expect("the certificate file is writable");
    CertificateDer::from_pem_slice(generated.cert.pem().as_bytes()).expect("a certificate")
}

fn config(folder: &Path, app: &App, names: &[&str]) -> serde_json::Value {
    with(api(&[app.endpoint()]), listener(folder, names))
}

/// An outbound listener with the certificates `names`.
pub(crate) fn listener(folder: &Path, names: &[&str]) -> serde_json::Value {
    let files = |name: &&str| {
        let path = |end: &str| folder.join(format!("{name}.{end}"));
        json!({ "cert_file": path("crt"), "key_file": path("key") })
    };
    let tls = json!({ "certificates": names.iter().map(files).collect::<Vec<_>>() });
    json!({ "listeners": { "outbound": { "tls": tls } } })
}

/// Connects with the server name `name`; trusts only `trusted`.
async fn connect(
    sidecar: &Sidecar,
    name: &'static str,
    trusted: &CertificateDer<'static>,
) -> std::io::Result<TlsStream<TcpStream>> {
    connect_as(sidecar, name, trusted, &[]).await
}

/// The same, and offers `protocols` with ALPN.
pub(crate) async fn connect_as(
    sidecar: &Sidecar,
    name: &'static str,
    trusted: &CertificateDer<'static>,
    protocols: &[&[u8]],
) -> std::io::Result<TlsStream<TcpStream>> {
    connect_to(sidecar.outbound(), name, trusted, protocols).await
}

/// The same, to the listener at `address`.
pub(crate) async fn connect_to(
    address: std::net::SocketAddr,
    name: &'static str,
    trusted: &CertificateDer<'static>,
    protocols: &[&[u8]],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(trusted.clone()).expect("a root");
    let mut config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
    let stream = within("connect", TcpStream::connect(address)).await?;
    let name = ServerName::try_from(name).expect("a name");
    within("the handshake", TlsConnector::from(Arc::new(config)).connect(name, stream)).await
}

async fn get(mut stream: TlsStream<TcpStream>) -> String {
    stream
        .write_all(b"GET / HTTP/1.1\r\nhost: shop.example\r\nconnection: close\r\n\r\n")
        .await
        .expect("open");
    let mut answer = Vec::new();
    within("the response", stream.read_to_end(&mut answer)).await.expect("the TLS connection closes cleanly");
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test]
async fn the_certificate_is_selected_by_sni() {
    let (folder, app) = (Directory::new(), App::with_body("hello").await);
    let shop = write_cert(&folder.0, "shop", "shop.example");
    let api = write_cert(&folder.0, "api", "*.api.example");
    let sidecar = Sidecar::start(config(&folder.0, &app, &["shop", "api"])).await;
    for (name, trusted) in [("shop.example", &shop), ("a.api.example", &api)] {
        let answer =
            get(connect(&sidecar, name, trusted).await.expect("the client trusts the certificate")).await;
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("hello"), "{answer}");
    }
    assert!(connect(&sidecar, "a.api.example", &shop).await.is_err());
    // A plaintext request gets a hint, and others still work.
    let mut plain = Client::connect(sidecar.outbound()).await;
    plain.send("GET / HTTP/1.1\r\nhost: shop.example\r\n\r\n").await;
    let hint = plain.response().await;
    assert_eq!(
        (hint.status, &*hint.text()),
        (400, "this port requires TLS; use https:// instead of http://\n")
    );
    assert!(connect(&sidecar, "shop.example", &shop).await.is_ok());
    sidecar.until_metric("outrigger_edge_tls_handshakes_total", &["result=\"ok\""], 3.0).await;
    sidecar.until_metric("outrigger_edge_tls_handshakes_total", &["result=\"plaintext\""], 1.0).await;
}

#[tokio::test]
async fn the_best_certificate_for_a_name_wins_wherever_it_is_listed() {
    let (folder, app) = (Directory::new(), App::with_body("hello").await);
    let wildcard = write_cert(&folder.0, "wildcard", "*.shop.example");
    let exact = write_cert(&folder.0, "exact", "www.shop.example");

    let key = rcgen::KeyPair::generate().expect("a key");
    let mut expired = rcgen::CertificateParams::new(["old.shop.example".to_owned()]).expect("a valid name");
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired = expired.self_signed(&key).expect("a certificate");
    fs::write(folder.0.join("expired.crt"), expired.pem()).expect("the certificate file is writable");
    fs::write(folder.0.join("expired.key"), key.serialize_pem()).expect("the key file is writable");

    let sidecar = Sidecar::start(config(&folder.0, &app, &["expired", "wildcard", "exact"])).await;
    for (name, best) in
        [("www.shop.example", &exact), ("a.shop.example", &wildcard), ("old.shop.example", &wildcard)]
    {
        assert!(connect(&sidecar, name, best).await.is_ok(), "{name}");
    }
}

#[tokio::test]
async fn new_certificates_are_shown_without_a_restart_and_bad_ones_never_are() {
    let (folder, app) = (Directory::new(), App::with_body("hello").await);
    let first = write_cert(&folder.0, "shop", "shop.example");
    let sidecar = Sidecar::start(config(&folder.0, &app, &["shop"])).await;
    assert!(connect(&sidecar, "shop.example", &first).await.is_ok());
    fs::write(folder.0.join("shop.crt"), "half a certificate").expect("the certificate file is writable");
    eventually("the sidecar logs the invalid certificate", async || {
        sidecar.log().contains("invalid certificate files").then_some(())
    })
    .await;
    assert!(connect(&sidecar, "shop.example", &first).await.is_ok());
    let second = write_cert(&folder.0, "shop", "shop.example");
    eventually("the sidecar presents the new certificate", async || {
        connect(&sidecar, "shop.example", &second).await.ok().map(|_| ())
    })
    .await;
}

#[tokio::test]
async fn a_sidecar_with_a_missing_listener_certificate_does_not_start() {
    let (folder, app) = (Directory::new(), App::with_body("hello").await);
    let text = with(
        json!({
            "version": 1,
            "service": { "name": "edge", "address": "127.0.0.1:9" },
            "mtls": { "mode": "disabled" },
            "listeners": { "inbound": { "address": "127.0.0.1:0" } },
            "admin": { "address": "127.0.0.1:0", "metrics_address": "none" },
        }),
        with(
            config(&folder.0, &app, &["absent"]),
            json!({ "listeners": { "outbound": { "address": "127.0.0.1:0", "clients": "trusted" } } }),
        ),
    );
    let file = folder.0.join("edge.yaml");
    fs::write(&file, text.to_string()).expect("the config file is writable");
    let output = run(&["run", "--config", &file.display().to_string()]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && stderr.contains("absent.crt"), "{stderr}");
}

/// Returns the status of a request with the header `fields`.
async fn get_status(stream: TlsStream<TcpStream>, fields: &str) -> u16 {
    let mut client = Client::from_stream(stream);
    client.send(format!("GET / HTTP/1.1\r\nhost: shop.example\r\n{fields}\r\n")).await;
    client.response().await.status
}

#[tokio::test]
async fn applications_learn_the_address_scheme_and_host_of_clients() {
    let (folder, app) = (Directory::new(), App::with_body("hello").await);
    let shop = write_cert(&folder.0, "shop", "shop.example");
    let strict = config(&folder.0, &app, &["shop"]);
    let trusting = with(strict.clone(), json!({ "listeners": { "outbound": { "trusted_hops": 1 } } }));
    let spoofed =
        "x-forwarded-for: 6.6.6.6, 203.0.113.7\r\nx-forwarded-proto: gopher\r\nforwarded: for=6.6.6.6\r\n";
    for (config, address, scheme) in
        [(strict, "127.0.0.1", "https"), (trusting, "203.0.113.7, 127.0.0.1", "http")]
    {
        let sidecar = Sidecar::start(config).await;
        assert_eq!(
            get_status(
                connect(&sidecar, "shop.example", &shop).await.expect("the client trusts the certificate"),
                spoofed
            )
            .await,
            200
        );
        let requests = app.requests();
        let request = requests.last().expect("a request");
        assert_eq!(request.head.all("x-forwarded-for"), [address]);
        assert_eq!(request.field("x-forwarded-proto"), Some(scheme));
        assert_eq!(request.field("x-forwarded-host"), Some("shop.example"));
        assert_eq!(request.field("forwarded"), None);
    }
}
