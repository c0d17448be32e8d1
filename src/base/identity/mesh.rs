//! The TLS within a mesh, between sidecars and with the certificate authority: configurations, certificates, and the
//! effect of replacing them. The rustls configurations are created once and refer to replaceable certificates, so that
//! a new certificate does not close connections.

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Release},
        },
    },
    time::SystemTime,
};

use data_encoding::HEXLOWER;
use rustls::{
    ClientConfig, ConfigBuilder, ServerConfig, SupportedProtocolVersion,
    client::{Resumption, WantsClientCert},
    pki_types::{CertificateDer, ServerName},
    version,
};

use super::{
    Banned, Material, NewTrust, UnverifiedTls,
    ca::Fingerprint,
    crypto::provider,
    material::unix_time,
    sessions::{ClientSessions, ticketer},
    trust::{Purpose, VerifyError},
    verify::{CertResolver, ClientVerifier, ServerVerifier, no_name},
};
use outrigger_types::{IdentityError, Live, SpiffeId, TrustDomain};

/// Protocol within TLS, negotiated by ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alpn {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2.
    Http2,
    /// Any protocol; the connection is forwarded as bytes.
    Bytes,
    /// A redirected connection to any port of the other machine. It starts with its original destination
    /// (`proxy/upstream/sidecar_tunnel.rs`).
    Tunnel,
    /// Like [`Alpn::Bytes`], but the server first says whether its application has accepted the connection.
    Stream,
    /// A health check: the server says whether its application accepts connections, and closes.
    Check,
    /// HTTP/2 in which a head may be a block at the start of its stream's data (`proxy/message/http2/field_block.rs`).
    Blocks,
    /// Questions about the load of the application, and offers of requests (`policy/queue/wire.rs`).
    Queue,
}

impl Alpn {
    /// The name of the protocol in ALPN.
    pub fn as_bytes(self) -> &'static [u8] {
        match self {
            Self::Http1 => b"http/1.1",
            Self::Http2 => b"h2",
            // No registered names exist for these.
            Self::Bytes => b"outrigger/bytes",
            Self::Tunnel => b"outrigger/onward",
            Self::Stream => b"outrigger/stream",
            Self::Check => b"outrigger/check",
            Self::Blocks => b"outrigger/blocks",
            Self::Queue => b"outrigger/queue",
        }
    }

    /// All protocols, in the order of their declaration.
    const ALL: [Self; 8] = [
        Self::Http1,
        Self::Http2,
        Self::Bytes,
        Self::Tunnel,
        Self::Stream,
        Self::Check,
        Self::Blocks,
        Self::Queue,
    ];

    /// Returns the negotiated protocol; `None` if there is none, or an unknown one.
    pub fn negotiated(protocol: Option<&[u8]>) -> Option<Self> {
        Self::ALL.into_iter().find(|known| Some(known.as_bytes()) == protocol)
    }

    /// Returns what a client offers besides this protocol, for sidecars that do not support it. The certificate of the
    /// server authenticates its choice, so that an attacker on the network cannot force it.
    pub fn fallbacks(self) -> &'static [Self] {
        match self {
            Self::Http1 | Self::Http2 | Self::Bytes => &[],
            Self::Tunnel => &[Self::Http1],
            Self::Stream => &[Self::Bytes],
            Self::Blocks | Self::Queue => &[Self::Http2],

            Self::Check => &[Self::Http1, Self::Http2, Self::Bytes],
        }
    }

    /// Returns the protocols that a client offers.
    fn offered(self) -> Vec<Vec<u8>> {
        [self].iter().chain(self.fallbacks()).map(|alpn| alpn.as_bytes().to_vec()).collect()
    }
}

/// Oldest accepted TLS version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TlsVersion {
    /// TLS 1.2 or 1.3.
    V12,
    /// TLS 1.3 alone.
    #[default]
    V13,
}

impl TlsVersion {
    /// Returns the accepted versions.
    pub fn accepted_versions(self) -> &'static [&'static SupportedProtocolVersion] {
        static ALL: [&SupportedProtocolVersion; 2] = [&version::TLS13, &version::TLS12];
        match self {
            Self::V12 => &ALL,
            Self::V13 => &ALL[..1],
        }
    }
}

/// Creates a server configuration that selects the first of `alpn` that the client offers. Keeps no sessions.
fn server_config(
    version: TlsVersion,
    verifier: ClientVerifier,
    resolver: CertResolver,
    alpn: &[Alpn],
) -> Result<ServerConfig, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(Arc::clone(provider()))
        .with_protocol_versions(version.accepted_versions())?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(Arc::new(resolver));
    config.alpn_protocols = alpn.iter().map(|alpn| alpn.as_bytes().to_vec()).collect();
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    // Early data could be replayed by an attacker.
    config.max_early_data_size = 0;
    Ok(config)
}

/// Starts a client configuration that verifies servers with `verifier`.
fn client_builder(
    version: TlsVersion,
    verifier: ServerVerifier,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    let builder = ClientConfig::builder_with_provider(Arc::clone(provider()))
        .with_protocol_versions(version.accepted_versions())?;
    Ok(builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier)))
}

/// TLS material that can be replaced, and the configurations that use it.
#[derive(Debug)]
pub struct MeshTls {
    own: SpiffeId,
    version: TlsVersion,
    material: Arc<Live<Material>>,
    /// Number of changes of the trusted roots or revocation lists.
    epoch: AtomicU64,
    /// Number of replacements of the material.
    generation: Arc<AtomicU64>,
    inbound: InboundTls,
    members: InboundTls,
}

/// TLS server configuration.
#[derive(Clone, Debug)]
pub struct InboundTls {
    config: Arc<Live<ServerConfig>>,
    /// The trust domain that determines the service of a client.
    pub domain: TrustDomain,
}

impl InboundTls {
    /// The rustls configuration.
    pub fn config(&self) -> Arc<ServerConfig> {
        self.config.load()
    }

    /// Replaces the ticket key, so that older sessions cannot be resumed.
    fn invalidate_sessions(&self) {
        let mut server = ServerConfig::clone(&self.config());
        server.ticketer = ticketer();
        drop(self.config.swap(Arc::new(server)));
    }
}

/// A service of the mesh cannot be called.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The name is invalid.
    #[error("invalid service name")]
    Name(#[from] IdentityError),
    /// A bug in this program.
    #[error("the TLS library rejected its configuration")]
    Tls(#[from] rustls::Error),
}

/// TLS client configuration for one service of the mesh. Only accepts servers with its identity.
#[derive(Clone, Debug)]
pub struct PeerTls {
    name: ServerName<'static>,
    configs: Arc<Live<Configs>>,
    generation: Arc<AtomicU64>,
}

/// TLS client configuration for any member of the mesh.
#[derive(Clone, Debug)]
pub struct AnyMemberTls {
    /// The rustls configurations, by [`Alpn`]. They send no server name.
    pub by_alpn: [Arc<ClientConfig>; Alpn::ALL.len()],
    generation: Arc<AtomicU64>,
    /// The trust domain that determines the service of a member.
    pub domain: TrustDomain,
}

impl AnyMemberTls {
    /// As [`PeerTls::epoch`].
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.generation.load(Acquire)
    }
}

/// Client configurations for one version of the material, with their TLS sessions.
#[derive(Debug)]
struct Configs {
    generation: u64,
    by_alpn: [Arc<ClientConfig>; Alpn::ALL.len()],
}

impl Configs {
    /// Returns the same configurations without sessions.
    fn renewed(&self, generation: u64) -> Self {
        let sessions = Arc::new(ClientSessions::default());
        let by_alpn = self.by_alpn.each_ref().map(|config| {
            let mut config = ClientConfig::clone(config);
            config.resumption = Resumption::store(Arc::clone(&sessions) as _);
            Arc::new(config)
        });
        Self { generation, by_alpn }
    }
}

impl PeerTls {
    /// The server name for SNI.
    pub fn server_name(&self) -> ServerName<'static> {
        self.name.clone()
    }

    /// Returns the same settings with a session store of their own, for one instance of the service. An instance cannot
    /// resume the sessions of another one.
    #[must_use]
    pub fn with_own_sessions(&self) -> Self {
        let configs = self.configs.load().renewed(self.epoch());
        Self { configs: Arc::new(Live::new(Arc::new(configs))), ..self.clone() }
    }

    /// The rustls configuration for `alpn`.
    pub fn config(&self, alpn: Alpn) -> Arc<ClientConfig> {
        let generation = self.generation.load(Acquire);
        let mut configs = self.configs.load();
        if configs.generation != generation {
            // Concurrent callers each create their own session store; the last one is kept.
            configs = Arc::new(configs.renewed(generation));
            drop(self.configs.swap(Arc::clone(&configs)));
        }
        Arc::clone(&configs.by_alpn[alpn as usize])
    }

    /// Number of replacements of the TLS material. A connection from before the last one takes no new requests: it was
    /// opened with the old certificate, or the server's certificate may no longer be trusted.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.generation.load(Acquire)
    }
}

impl MeshTls {
    /// Creates the TLS configurations for a workload with `material`.
    ///
    /// # Errors
    /// If the TLS library rejects its configuration, which would be a bug in this program.
    pub fn new(material: Material, version: TlsVersion) -> Result<Self, rustls::Error> {
        let own = material.leaf.info.id.clone();
        let domain = material.trust.domain.clone();
        let material = Arc::new(Live::new(Arc::new(material)));
        let inbound_tls = |accepts_federated: bool| {
            let verifier =
                ClientVerifier { material: Arc::clone(&material), accepts_federated, is_mandatory: true };
            let resolver = CertResolver { material: Arc::clone(&material), names: server_names(&own) };
            let alpn = [
                Alpn::Queue,
                Alpn::Tunnel,
                Alpn::Stream,
                Alpn::Check,
                Alpn::Blocks,
                Alpn::Http2,
                Alpn::Http1,
                Alpn::Bytes,
            ];
            let mut server = server_config(version, verifier, resolver, &alpn)?;
            server.ticketer = ticketer();
            // A sidecar resumes one session per connection.
            server.send_tls13_tickets = 1;
            let config = Arc::new(Live::new(Arc::new(server)));
            Ok::<_, rustls::Error>(InboundTls { config, domain: domain.clone() })
        };
        let (inbound, members) = (inbound_tls(true)?, inbound_tls(false)?);
        Ok(Self {
            own,
            version,
            material,
            epoch: AtomicU64::default(),
            generation: Arc::default(),
            inbound,
            members,
        })
    }

    /// This sidecar's identity.
    pub fn own(&self) -> &SpiffeId {
        &self.own
    }

    /// The trust domain of the mesh.
    pub fn domain(&self) -> &TrustDomain {
        &self.members.domain
    }

    /// The current TLS material.
    pub fn material(&self) -> Arc<Material> {
        self.material.load()
    }

    /// A short hash of trusted roots and revocation lists, to compare them between sidecars.
    pub fn trust_fingerprint(&self) -> String {
        HEXLOWER.encode(&self.material.load().trust.fingerprint[..8])
    }

    /// Server configuration for calls to the application, from this and all federated trust domains.
    pub fn inbound(&self) -> &InboundTls {
        &self.inbound
    }

    /// Server configuration for other sidecars of the mesh.
    pub fn members(&self) -> &InboundTls {
        &self.members
    }

    /// Number of changes of the trusted roots or revocation lists. Older connections should be closed soon.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Acquire)
    }

    /// Uses `material`, which must be for the same workload, from the next handshake on. Open connections continue.
    /// Older sessions cannot be resumed, because that would skip the verification of certificates. If trusted roots or
    /// revocation lists have changed, increments [`MeshTls::epoch`] and returns `true`.
    pub fn replace(&self, mut material: Material) -> bool {
        material.trust.banned = Arc::clone(&self.material.peek().trust.banned);
        let old = self.material.swap(Arc::new(material));
        let changed = !old.trust.equals(&self.material.peek().trust);
        // After the swap. A handshake that started earlier may still issue a ticket, but this ticket is encrypted with
        // the old key and will be rejected.
        self.retire_sessions();
        if changed {
            self.epoch.fetch_add(1, Release);
        }
        changed
    }

    /// Sets the certificates that count as revoked, whatever the revocation lists say.
    pub fn ban(&self, banned: Banned) {
        let banned = Arc::new(banned);
        if self.material().trust.banned.swap(Arc::clone(&banned)) != banned {
            self.retire_sessions();
            self.epoch.fetch_add(1, Release);
        }
    }

    /// Trusts `roots` for the own trust domain, also if the own certificate is of none of them.
    pub fn replace_roots(&self, roots: Vec<CertificateDer<'static>>) {
        let material = self.material();
        if material.trust.roots != roots
            && let Some(material) = material.with_roots(roots)
        {
            self.replace(material);
        }
    }

    /// Creates the configurations for peers that may not accept each other's certificates.
    ///
    /// # Errors
    /// As [`MeshTls::new`].
    pub fn unverified(&self) -> Result<UnverifiedTls, rustls::Error> {
        UnverifiedTls::new(&self.material)
    }

    /// Presents no certificate until the next [`MeshTls::replace`], because its issuer has withdrawn the identity.
    pub fn withdraw(&self) {
        self.material.peek().leaf.is_withdrawn.store(true, Release);
        self.retire_sessions();
    }

    /// Whether the identity is withdrawn.
    #[inline]
    pub fn is_withdrawn(&self) -> bool {
        self.material.peek().leaf.is_withdrawn.load(Acquire)
    }

    /// Keeps older sessions from being resumed, and older connections to others from taking new requests.
    fn retire_sessions(&self) {
        self.inbound.invalidate_sessions();
        self.members.invalidate_sessions();
        self.generation.fetch_add(1, Release);
    }

    /// Uses new roots and revocation lists, but keeps the current certificate, for when it has expired or was revoked
    /// and there is no new one. Returns the same as [`MeshTls::replace`].
    pub fn replace_trust(&self, trust: NewTrust) -> bool {
        self.replace(self.material().with_trust(trust))
    }

    /// Creates a client configuration for any member of the mesh, whose identity is determined by the handshake. For
    /// calls between members.
    ///
    /// # Errors
    /// As [`MeshTls::new`].
    pub fn any_member(&self) -> Result<AnyMemberTls, rustls::Error> {
        let verifier = ServerVerifier::Member(Arc::clone(&self.material));
        // The identity must be proved in each handshake.
        let by_alpn = self.client_configs(verifier, &no_name(), Resumption::disabled())?;
        Ok(AnyMemberTls { by_alpn, generation: Arc::clone(&self.generation), domain: self.domain().clone() })
    }

    /// Creates a client configuration for the service `name` of the mesh.
    ///
    /// # Errors
    /// If the name is invalid, or as [`MeshTls::new`].
    pub fn peer(&self, name: &str) -> Result<PeerTls, PeerError> {
        let expected = self.domain().service(name)?;
        let server_name = server_name(&expected);
        Ok(self.peer_tls(expected, server_name)?)
    }

    /// Creates a client configuration that only accepts the workload `id`, which may be in another trust domain. Sends
    /// no server name, since the form of names is only known in the workload's own mesh.
    ///
    /// # Errors
    /// As [`MeshTls::new`].
    pub fn workload(&self, id: &SpiffeId) -> Result<PeerTls, rustls::Error> {
        self.peer_tls(id.without_service(), no_name())
    }

    fn peer_tls(
        &self,
        expected: SpiffeId,
        server_name: ServerName<'static>,
    ) -> Result<PeerTls, rustls::Error> {
        let generation = self.generation.load(Acquire);
        let verifier = ServerVerifier::Workload(Arc::clone(&self.material), expected);
        let sessions = Resumption::store(Arc::new(ClientSessions::default()));
        let by_alpn = self.client_configs(verifier, &server_name, sessions)?;
        Ok(PeerTls {
            configs: Arc::new(Live::new(Arc::new(Configs { generation, by_alpn }))),
            generation: Arc::clone(&self.generation),
            name: server_name,
        })
    }

    /// Creates a client configuration for each protocol, in the order of [`Alpn::ALL`].
    fn client_configs(
        &self,
        verifier: ServerVerifier,
        name: &ServerName<'_>,
        resumption: Resumption,
    ) -> Result<[Arc<ClientConfig>; Alpn::ALL.len()], rustls::Error> {
        let resolver = CertResolver { material: Arc::clone(&self.material), names: Vec::new() };
        let mut config =
            client_builder(self.version, verifier)?.with_client_cert_resolver(Arc::new(resolver));
        config.resumption = resumption;
        config.enable_sni = matches!(name, ServerName::DnsName(_));
        Ok(Alpn::ALL.map(|alpn| {
            config.alpn_protocols = alpn.offered();
            Arc::new(config.clone())
        }))
    }

    /// Whether a client with `chain` would still be accepted at `now`.
    pub fn accepts_client(&self, chain: &[CertificateDer<'_>], now: SystemTime) -> bool {
        self.verify_client(chain, now) == CertificateStatus::Good
    }

    /// Verifies the `chain` of a client again, at `now`.
    pub fn verify_client(&self, chain: &[CertificateDer<'_>], now: SystemTime) -> CertificateStatus {
        let Some((leaf, intermediates)) = chain.split_first() else { return CertificateStatus::Untrusted };
        match self.material().trust.check_federated_chain(
            leaf,
            intermediates,
            unix_time(now),
            Purpose::Client,
        ) {
            Ok(_) => CertificateStatus::Good,
            Err(VerifyError::Chain(webpki::Error::CertRevoked)) => CertificateStatus::Revoked,
            Err(_) => CertificateStatus::Untrusted,
        }
    }

    /// Verifies this sidecar's own certificate at `now`, as peers with the same trusted roots would.
    pub fn verify_own(&self, now: SystemTime) -> CertificateStatus {
        self.verify_client(&self.material().leaf.certified.cert, now)
    }
}

/// Current status of a certificate that was valid at its handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CertificateStatus {
    /// Still valid.
    Good,
    /// Revoked.
    Revoked,
    /// Expired, or no longer signed by a trusted root.
    Untrusted,
}

/// Server names (SNI) that clients may use for this sidecar.
fn server_names(own: &SpiffeId) -> Vec<String> {
    let service = own.service().unwrap_or_default();
    vec![service.to_owned(), format!("{service}.{}", own.trust_domain())]
}

/// The server name for SNI, if the service has a valid DNS name.
fn server_name(expected: &SpiffeId) -> ServerName<'static> {
    let service = expected.service().unwrap_or_default();
    ServerName::try_from(format!("{service}.{}", expected.trust_domain())).unwrap_or_else(|_| no_name())
}

/// TLS server configuration of the certificate authority. Clients present a certificate if they have one. Sessions are
/// never resumed, so that each request is made with a certificate that was just verified.
#[derive(Clone, Debug)]
pub struct AuthorityTls {
    material: Arc<Live<Material>>,
    /// The rustls configuration.
    pub config: Arc<ServerConfig>,
}

impl AuthorityTls {
    /// Presents the chain of `material`, which must have the authority's identity and should end with its root, because
    /// a joining client only knows the fingerprint of the root.
    ///
    /// # Errors
    /// If the TLS library rejects its configuration, which would be a bug in this program.
    pub fn new(material: Material) -> Result<Self, rustls::Error> {
        let material = Arc::new(Live::new(Arc::new(material)));
        let resolver = CertResolver { material: Arc::clone(&material), names: Vec::new() };
        let verifier =
            ClientVerifier { material: Arc::clone(&material), accepts_federated: false, is_mandatory: false };
        let mut config = server_config(TlsVersion::V13, verifier, resolver, &[Alpn::Http1])?;
        config.send_tls13_tickets = 0;
        Ok(Self { material, config: Arc::new(config) })
    }

    /// Uses `material` from the next handshake on.
    pub fn replace(&self, material: Material) {
        drop(self.material.swap(Arc::new(material)));
    }
}

/// TLS client configuration for calls to the authority. Sends no server name.
#[derive(Clone, Debug)]
pub struct AuthorityClientTls(pub Arc<ClientConfig>);

impl AuthorityClientTls {
    /// For a client without a certificate, which knows the roots of `domain` by the fingerprints in a join token.
    ///
    /// # Errors
    /// If the TLS library rejects its configuration, which would be a bug in this program.
    pub fn joining(domain: &TrustDomain, pins: &[Fingerprint]) -> Result<Self, rustls::Error> {
        let verifier = ServerVerifier::Authority(Some(domain.clone()), pins.to_vec());
        Ok(Self::from_config(client_builder(TlsVersion::V13, verifier)?.with_no_client_auth()))
    }

    /// Like [`AuthorityClientTls::joining`], for a client that does not know the trust domain yet.
    ///
    /// # Errors
    /// As [`AuthorityClientTls::joining`].
    pub fn pinned(pins: &[Fingerprint]) -> Result<Self, rustls::Error> {
        let verifier = ServerVerifier::Authority(None, pins.to_vec());
        Ok(Self::from_config(client_builder(TlsVersion::V13, verifier)?.with_no_client_auth()))
    }

    /// For a client with a certificate and the trust bundle of the mesh.
    ///
    /// # Errors
    /// As [`AuthorityClientTls::joining`].
    pub fn member(material: &Arc<Material>) -> Result<Self, rustls::Error> {
        let expected = material.trust.domain.authority();
        let material = Arc::new(Live::new(Arc::clone(material)));
        let resolver = Arc::new(CertResolver { material: Arc::clone(&material), names: Vec::new() });
        let verifier = ServerVerifier::Workload(material, expected);
        Ok(Self::from_config(client_builder(TlsVersion::V13, verifier)?.with_client_cert_resolver(resolver)))
    }

    /// For a client whose certificate would fail the handshake, and which trusts what `material` trusts.
    ///
    /// # Errors
    /// As [`AuthorityClientTls::joining`].
    pub fn returning(material: &Arc<Material>) -> Result<Self, rustls::Error> {
        let expected = material.trust.domain.authority();
        let verifier = ServerVerifier::Workload(Arc::new(Live::new(Arc::clone(material))), expected);
        Ok(Self::from_config(client_builder(TlsVersion::V13, verifier)?.with_no_client_auth()))
    }

    pub(super) fn from_config(mut config: ClientConfig) -> Self {
        config.alpn_protocols = vec![Alpn::Http1.as_bytes().to_vec()];
        config.resumption = Resumption::disabled();
        config.enable_sni = false;
        Self(Arc::new(config))
    }
}
