//! TLS for tests: a client with any certificate or none, which records what it received, and a server in front of an
//! application. Neither of them verifies certificates, so that only the sidecar rejects connections. The certificates
//! come from authority.rs.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
};

use rustls::{
    AlertDescription, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, HandshakeKind,
    ServerConfig, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
    version,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream},
    task::{JoinHandle, JoinSet},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{Client, authority::Credentials, http2::Http2, within};

/// Client side of a connection.
pub(crate) type ClientTlsStream = tokio_rustls::client::TlsStream<TcpStream>;

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(aws_lc_rs::default_provider()));

/// ALPN protocol of connections that are forwarded as bytes.
pub(crate) const BYTES: &str = "outrigger/bytes";

/// Creates TLS connections. Stores session tickets and resumes sessions.
#[derive(Clone)]
pub(crate) struct Dialer {
    config: ClientConfig,
    source: Option<Ipv4Addr>,
    name: ServerName<'static>,
}

impl Dialer {
    /// Presents `credentials`; sends no server name.
    pub(crate) fn with_cert(credentials: &Credentials) -> Self {
        Self::new(Some(credentials), &[&version::TLS13])
    }

    /// Presents no certificate.
    pub(crate) fn anonymous() -> Self {
        Self::new(None, &[&version::TLS13])
    }

    /// Presents `credentials` over TLS 1.2.
    pub(crate) fn tls12(credentials: &Credentials) -> Self {
        Self::new(Some(credentials), &[&version::TLS12])
    }

    /// Presents a certificate but signs with another key.
    pub(crate) fn with_wrong_key(credentials: &Credentials) -> Self {
        let key = PROVIDER.key_provider.load_private_key(credentials.private_key()).expect("a key");
        let pair = CertifiedKey::new(vec![credentials.leaf()], key);
        let mut dialer = Self::anonymous();
        dialer.config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(pair));
        dialer
    }

    fn new(
        credentials: Option<&Credentials>,
        versions: &[&'static rustls::SupportedProtocolVersion],
    ) -> Self {
        let builder = ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_protocol_versions(versions)
            .expect("the crypto provider must support the TLS versions")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyCert));
        let config = match credentials {
            None => builder.with_no_client_auth(),
            Some(credentials) => builder
                .with_client_auth_cert(vec![credentials.leaf()], credentials.private_key())
                .expect("a pair"),
        };
        Self {
            config,
            source: None,
            name: ServerName::IpAddress(std::net::IpAddr::from([127, 0, 0, 1]).into()),
        }
    }

    /// Connects from this address.
    pub(crate) fn with_source(mut self, source: &str) -> Self {
        self.source = Some(source.parse().expect("the source must be an IPv4 address"));
        self
    }

    /// Sends this server name (SNI).
    pub(crate) fn with_sni(mut self, name: &'static str) -> Self {
        self.name = ServerName::try_from(name).expect("a name");
        self
    }

    /// Offers only this ALPN protocol.
    pub(crate) fn with_alpn(mut self, protocol: &str) -> Self {
        self.config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        self
    }

    /// Connects and completes the handshake. With TLS 1.3, the server may still reject the connection afterwards.
    pub(crate) async fn connect(&self, address: SocketAddr) -> io::Result<ClientTlsStream> {
        let socket = TcpSocket::new_v4()?;
        if let Some(source) = self.source {
            socket.bind((source, 0).into())?;
        }
        let stream = within("connect", socket.connect(address)).await?;
        stream.set_nodelay(true)?;
        let connector = TlsConnector::from(Arc::new(self.config.clone()));
        within("the TLS handshake completes", connector.connect(self.name.clone(), stream)).await
    }

    /// Connects as an HTTP/1.1 client.
    pub(crate) async fn http1(&self, address: SocketAddr) -> Client<ClientTlsStream> {
        let stream = self.clone().with_alpn("http/1.1").connect(address).await;
        Client::from_stream(stream.expect("a handshake"))
    }

    /// Connects as an HTTP/2 client.
    pub(crate) async fn http2(&self, address: SocketAddr) -> Http2 {
        let stream = self.clone().with_alpn("h2").connect(address).await;
        Http2::from_stream(stream.expect("a handshake")).await
    }

    /// Connects as a client of a service that is forwarded as bytes.
    pub(crate) async fn bytes(&self, address: SocketAddr) -> Client<ClientTlsStream> {
        let stream = self.clone().with_alpn(BYTES).connect(address).await;
        Client::from_stream(stream.expect("a handshake"))
    }

    /// Returns the alert with which the connection is rejected; panics if it is accepted or closed without an alert.
    pub(crate) async fn expect_alert(&self, address: SocketAddr) -> AlertDescription {
        let error = match self.connect(address).await {
            Err(error) => error,
            Ok(mut stream) => within("the server sends a TLS alert", stream.read_u8())
                .await
                .expect_err("the server must reject the connection, not send data"),
        };
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
        match inner {
            Some(Error::AlertReceived(alert)) => *alert,
            _ => panic!("the connection failed without a TLS alert: {error}"),
        }
    }
}

/// Returns the server's certificate.
pub(crate) fn server_cert(stream: &ClientTlsStream) -> CertificateDer<'static> {
    let certificates = stream.get_ref().1.peer_certificates().expect("the server must present a certificate");
    certificates[0].clone().into_owned()
}

/// Whether the session was resumed.
pub(crate) fn is_resumed(stream: &ClientTlsStream) -> bool {
    stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed)
}

/// A TLS server that forwards the decrypted bytes to an application, and the responses back.
pub(crate) struct TlsTerminator {
    pub(crate) address: SocketAddr,
    recorded: Arc<Recorded>,
    task: JoinHandle<()>,
}

#[derive(Default)]
struct Recorded {
    /// Number of successful handshakes.
    handshakes: AtomicUsize,
    client_certs: Mutex<Vec<CertificateDer<'static>>>,
    /// Number of connections with application data.
    connections_with_data: AtomicUsize,
}

impl TlsTerminator {
    /// Starts a server that accepts any of `protocols` or no ALPN. Requests a client certificate and accepts any.
    pub(crate) async fn start(app: SocketAddr, credentials: &Credentials, protocols: &[&str]) -> Self {
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
            .with_safe_default_protocol_versions()
            .expect("the crypto provider must support the TLS versions")
            .with_client_cert_verifier(Arc::new(AcceptAnyCert))
            .with_single_cert(vec![credentials.leaf()], credentials.private_key())
            .expect("a pair");
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind the listener of the TLS server");
        let address = listener.local_addr().expect("get the local address of the listener");
        let recorded = Arc::new(Recorded::default());
        let (acceptor, shared) = (TlsAcceptor::from(Arc::new(config)), Arc::clone(&recorded));
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(serve(stream, acceptor.clone(), app, Arc::clone(&shared)));
                while connections.try_join_next().is_some() {}
            }
        });
        Self { address, recorded, task }
    }

    /// Its address in the format of the configuration.
    pub(crate) fn endpoint(&self) -> String {
        self.address.to_string()
    }

    /// Number of connections that received application data.
    pub(crate) fn connections_with_data(&self) -> usize {
        self.recorded.connections_with_data.load(Ordering::SeqCst)
    }

    /// Number of handshakes that succeeded on the server side.
    pub(crate) fn handshakes(&self) -> usize {
        self.recorded.handshakes.load(Ordering::SeqCst)
    }

    /// The client certificates, in the order of the connections.
    pub(crate) fn client_certs(&self) -> Vec<CertificateDer<'static>> {
        self.recorded.client_certs.lock().expect("the lock must not be poisoned").clone()
    }
}

impl Drop for TlsTerminator {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(stream: TcpStream, acceptor: TlsAcceptor, app: SocketAddr, recorded: Arc<Recorded>) {
    // The counters below show whether the handshake succeeded.
    let Ok(mut stream) = acceptor.accept(stream).await else { return };
    recorded.handshakes.fetch_add(1, Ordering::SeqCst);
    if let Some(client_cert) = stream.get_ref().1.peer_certificates().and_then(<[_]>::first) {
        let mut client_certs = recorded.client_certs.lock().expect("the lock must not be poisoned");
        client_certs.push(client_cert.clone().into_owned());
    }
    let mut first = vec![0; 16 * 1024];
    let Ok(count @ 1..) = stream.read(&mut first).await else { return };
    recorded.connections_with_data.fetch_add(1, Ordering::SeqCst);
    let Ok(mut inner) = TcpStream::connect(app).await else { return };
    if inner.write_all(&first[..count]).await.is_ok() {
        let _ = tokio::io::copy_bidirectional(&mut stream, &mut inner).await;
    }
}

/// Accepts any certificate; only verifies that the peer has its private key.
#[derive(Debug)]
struct AcceptAnyCert;

impl AcceptAnyCert {
    fn verify_tls12(
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
    }

    fn verify_tls13(
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
    }

    fn schemes() -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for AcceptAnyCert {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Self::verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Self::verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        Self::schemes()
    }
}

impl ClientCertVerifier for AcceptAnyCert {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Self::verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Self::verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        Self::schemes()
    }
}
