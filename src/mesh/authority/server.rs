//! The certificate authority as a network service: accepts connections, renews its own certificate, and follows changes
//! by the command line. `server/handlers.rs` handles the requests.

mod handlers;
mod orders;
mod sources;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{Notify, Semaphore, watch},
    task::JoinSet,
    time::timeout,
};

pub use self::orders::{Decision, NotAdmitted, Orders, PodOrder};
use self::{
    orders::OrderSender,
    sources::{Source, Sources},
};
use super::{
    schedule::{is_due, renew_at},
    token_bucket::TokenBucket,
};
use outrigger_identity::{
    AuthorityTls, CertificateInfo, HostedAuthority, Material, PemFiles, TlsSetupError,
    ca::{Authority, CaError, CertificateSpec, MasterKey, Presented, Published, Terms},
};
use outrigger_net::{self as net, BindError, Stream, tls::Hello};
use outrigger_rt::{DrainWatch, Phase, clock};
use outrigger_telemetry::metrics::{CaMetrics, CaRequest, CaResult, Registry};
use outrigger_trust::Trust;
use outrigger_types::{Live, Mono};

/// Maximum number of connections. Each has one request.
const MAX_CONNECTIONS: usize = 64;
/// Time limit for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time limit from the end of the handshake to the end of the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of queued requests for certificates. Each takes some milliseconds, so the last one waits up to a
/// second.
const QUEUE_CAPACITY: usize = 32;
/// Rate limit and burst for requests for certificates: a tenth of what one core can sign. Clients with a certificate
/// have a limit of their own, so that unknown clients cannot use it up.
const RATE_PER_SECOND: u32 = 20;
const BURST: u32 = 40;
/// Maximum number of pods and tasks that wait for their review or the store. The other connections stay free for renewals.
const MAX_OPEN_PODS: usize = MAX_CONNECTIONS / 2;
/// Rate limit and burst for token reviews, each a request to the API server. Three servers admit 450 pods at once.
const REVIEWS_PER_SECOND: u32 = 50;
const REVIEW_BURST: u32 = 150;
/// Maximum size of a request head.
const MAX_HEAD: usize = 16 * 1024;
/// Interval at which the state on disk is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the state is read although it has not changed, because revocation lists expire.
const READ_INTERVAL: Duration = Duration::from_secs(60);
/// Pause before accepting again when the process is out of descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Parameters of the service.
#[derive(Clone, Debug)]
pub struct ServiceParams {
    /// The authority's directory and address.
    pub location: HostedAuthority,
    /// Maximum lifetime of the certificates that it signs.
    pub leaf_ttl: Duration,
    /// What this sidecar knows beyond the directory.
    pub terms: Terms,
    /// Its record of trust, which clients exchange on this port too.
    pub trust: Trust,
}

/// The service cannot start.
#[derive(Debug, thiserror::Error)]
pub enum ServiceError {
    /// The authority on disk cannot be opened.
    #[error(transparent)]
    Authority(#[from] CaError),
    /// The address cannot be bound.
    #[error("cannot listen")]
    Bind(#[from] BindError),
    /// The authority cannot use its own certificate.
    #[error("the authority's own certificate cannot be used: {0}")]
    OwnCertificate(String),
    /// A bug in this program.
    #[error("the TLS library rejected its configuration")]
    Tls(#[from] TlsSetupError),
    /// The process is shutting down.
    #[error("the process is shutting down")]
    ShuttingDown,
}

/// The certificate authority, ready to serve requests.
pub struct CaService {
    shared: Arc<CaServerState>,
    listener: TcpListener,
    certificate: ServerCertificate,
}

/// State that all connections share.
struct CaServerState {
    authority: Arc<Authority>,
    tls: AuthorityTls,
    trust: Trust,
    published: Live<Published>,
    /// When the last finished check of the directory began.
    checked: watch::Sender<Mono>,
    /// Asks for a check of the directory now.
    check: Notify,
    is_replicated: bool,
    orders: OrderSender,
    leaf_ttl: Duration,
    queue: Arc<Semaphore>,
    signer: Arc<Semaphore>,
    joins: Mutex<TokenBucket>,
    renewals: Mutex<TokenBucket>,
    reviews: Mutex<TokenBucket>,
    open_pods: Semaphore,
    metrics: CaMetrics,
}

impl CaServerState {
    /// Waits until `published` has what is in the directory now.
    async fn catch_up(&self) {
        let (now, mut checked) = (clock::now(), self.checked.subscribe());
        self.check.notify_one();
        // Cannot fail: `self` has the sender.
        let _ = checked.wait_for(|began| *began >= now).await;
    }
}

impl CaService {
    /// Opens the authority, signs its own certificate, and binds its address. The caller carries out the orders.
    ///
    /// # Errors
    /// See [`ServiceError`]; no socket stays open.
    pub async fn start(
        params: ServiceParams,
        registry: &Arc<Registry>,
    ) -> Result<(Self, Orders), ServiceError> {
        let ServiceParams { location, leaf_ttl, terms, trust } = params;
        let HostedAuthority { dir, key_file, address, is_replicated, advertise: _ } = location;
        let opened = outrigger_rt::spawn_blocking(move || {
            if Authority::is_absent(&dir) {
                return Err(ServiceError::from(CaError::Absent(dir)));
            }
            let authority = Authority::open(&dir, &MasterKey::read(&key_file)?)?;
            authority.apply_terms(terms);
            if authority.replica_note().is_some() != is_replicated {
                authority.write_replica_note(is_replicated.then(Default::default).as_ref())?;
            }
            let (certificate, material, published) = ServerCertificate::issue(&authority, clock::wall())?;
            Ok((Arc::new(authority), certificate, material, published))
        });
        let (authority, certificate, material, published) =
            opened.await.map_err(|_| ServiceError::ShuttingDown)??;
        let socket = net::bind(address, 1)?.into_iter().next().ok_or(ServiceError::ShuttingDown)?;
        let listener = TcpListener::from_std(socket).map_err(|_| ServiceError::ShuttingDown)?;
        let now = clock::now();
        let (sender, orders) = OrderSender::new(MAX_CONNECTIONS);
        let shared = CaServerState {
            checked: watch::Sender::new(Mono::ZERO),
            check: Notify::new(),
            is_replicated,
            orders: sender,
            authority,
            tls: AuthorityTls::new(material)?,
            trust,
            published: Live::new(Arc::new(published)),
            leaf_ttl,
            queue: Arc::new(Semaphore::new(QUEUE_CAPACITY)),
            signer: Arc::new(Semaphore::new(1)),
            joins: Mutex::new(TokenBucket::new(RATE_PER_SECOND, BURST, now)),
            renewals: Mutex::new(TokenBucket::new(RATE_PER_SECOND, BURST, now)),
            reviews: Mutex::new(TokenBucket::new(REVIEWS_PER_SECOND, REVIEW_BURST, now)),
            open_pods: Semaphore::new(MAX_OPEN_PODS),
            metrics: CaMetrics::resolve(registry),
        };
        Ok((Self { shared: Arc::new(shared), listener, certificate }, orders))
    }

    /// The bound address.
    pub fn address(&self) -> Option<SocketAddr> {
        self.listener.local_addr().ok()
    }

    /// Returns the authority, for the sidecar that hosts it.
    pub fn authority(&self) -> Arc<Authority> {
        Arc::clone(&self.shared.authority)
    }

    /// Serves until the process stops, then aborts the requests in progress.
    pub async fn run(self, mut drain: DrainWatch) {
        let Self { shared, listener, certificate } = self;
        let address = listener.local_addr().ok();
        tracing::info!(address = address.map(tracing::field::display), "certificate authority listening");
        tokio::select! {
            () = drain.reached(Phase::Stopped) => {}
            () = accept(Arc::clone(&shared), listener) => {}
            () = watch_state(shared, certificate) => {}
        }
    }
}

async fn accept(shared: Arc<CaServerState>, listener: TcpListener) {
    let (mut connections, mut sources) = (JoinSet::new(), Sources::default());
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            Ok((stream, peer)) => match sources.connect(peer.ip(), clock::now()) {
                Some(source) if connections.len() < MAX_CONNECTIONS => {
                    connections.spawn(handle_connection(Arc::clone(&shared), stream, peer, source));
                }
                // Closed without a response, since a handshake would cost the resources that the limit protects.
                Some(_) | None => shared.metrics.record_request(CaRequest::Connect, CaResult::Overflow),
            },
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

async fn handle_connection(
    shared: Arc<CaServerState>,
    stream: TcpStream,
    peer: SocketAddr,
    source: Arc<Source>,
) {
    // A failure only costs latency.
    let _ = stream.set_nodelay(true);
    let accepted = match Hello::read(Stream::Tcp(stream), HANDSHAKE_TIMEOUT).await {
        Ok(hello) if hello.is_exchange() => {
            if let Err(error) = shared.trust.answer(hello).await {
                tracing::debug!(%peer, %error, "exchange of the record of trust failed");
            }
            return;
        }
        Ok(hello) => hello.accept_joiner(&shared.tls).await,
        Err(error) => Err(error),
    };
    let (stream, caller) = match accepted {
        Ok(accepted) => accepted,
        Err(error) => {
            shared.metrics.record_request(CaRequest::Connect, CaResult::Handshake);
            tracing::info!(%peer, reason = error.reason.as_str(), error = %error.source, "TLS handshake with a client of the certificate authority failed");
            return;
        }
    };
    let service = service_fn(|request| handlers::handle(&shared, caller.as_ref(), peer, &source, request));
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_TIMEOUT)
        .max_buf_size(MAX_HEAD)
        // One request per connection, so that a revoked client cannot send more on an old connection.
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    if timeout(REQUEST_TIMEOUT, serving).await.is_err() {
        shared.metrics.record_request(CaRequest::Connect, CaResult::Timeout);
        tracing::info!(%peer, "certificate request timed out");
    }
}

/// Follows the state on disk, and renews the authority's own certificate.
async fn watch_state(shared: Arc<CaServerState>, certificate: ServerCertificate) {
    let mut certificate = Arc::new(certificate);
    let mut last_version = None;
    let mut next_read = Mono::ZERO;
    let mut problem = None;
    loop {
        let (authority, current) = (Arc::clone(&shared.authority), Arc::clone(&certificate));
        let began = clock::now();
        let is_due = began >= next_read;
        if is_due {
            next_read = began.after(READ_INTERVAL);
        }
        let checked = outrigger_rt::spawn_blocking(move || {
            let now = clock::wall();
            // The state of a superseded authority does not change, so this must be checked separately.
            authority.check_holder()?;
            let version = authority.version().ok();
            if version.is_some() && version == last_version && !is_due && !current.is_due(now) {
                return Ok(None);
            }
            // The state is at least as new as the observed version. If it is newer, it is read once more.
            current.refresh(&authority, now).map(|refreshed| Some((version, refreshed)))
        });
        match checked.await {
            Ok(Ok(None)) => {}
            Ok(Ok(Some((version, (changed, published))))) => {
                last_version = version;
                problem = None;
                if let Some((next, material)) = changed {
                    certificate = Arc::new(next);
                    shared.tls.replace(material);
                }
                // Published after the certificate was replaced: a sidecar that learns of a new signing root can request
                // a certificate from it at once.
                drop(shared.published.swap(Arc::new(published)));
            }
            Ok(Err(error @ ServiceError::Authority(CaError::Superseded { .. }))) => {
                tracing::error!(
                    error = error.to_string(),
                    "this certificate authority was replaced and has stopped; set its successor in `mtls.ca.servers`"
                );
                return;
            }
            Ok(Err(ServiceError::Authority(CaError::Removed(_)))) => {
                tracing::error!(
                    "this server was removed from the mesh; its certificate authority has stopped"
                );
                return;
            }
            Ok(Err(error)) => {
                let text = error.to_string();
                if problem.as_ref() != Some(&text) {
                    tracing::error!(
                        error = text,
                        "cannot read the certificate authority; using its last known state"
                    );
                    problem = Some(text);
                }
            }
            Err(_) => return,
        }
        shared.checked.send_replace(began);
        // Either is a reason to check.
        let _ = timeout(CHECK_INTERVAL, shared.check.notified()).await;
    }
}

/// The certificate in use, and the data that it depends on.
#[derive(Clone, Debug)]
struct ServerCertificate {
    files: PemFiles,
    facts: CertificateInfo,
    /// Fingerprint of the root that signed the certificate.
    signed_by: String,
}

impl ServerCertificate {
    /// Signs the first certificate. Blocks.
    fn issue(authority: &Authority, now: SystemTime) -> Result<(Self, Material, Published), ServiceError> {
        let spec = CertificateSpec { identity: authority.trust_domain().authority(), node: None, ttl: None };
        let issued = authority.issue_own(&spec, now)?;
        let published = authority.published(now)?;
        // A joining client has a fingerprint of the root, and needs the root itself to compare.
        let chain = format!("{}{}", issued.signed.certificate, published.signing_root);
        let files = PemFiles {
            chain: chain.into_bytes(),
            key: issued.key.reveal().as_bytes().to_vec(),
            roots: published.bundle.clone().into_bytes(),
            crls: published.crl.clone().into_bytes(),
            federated: Vec::new(),
        };
        let material = parse_material(&files, authority, now)?;
        let certificate =
            Self { files, facts: material.leaf.info.clone(), signed_by: published.signing.clone() };
        Ok((certificate, material, published))
    }

    /// Whether the certificate must be renewed.
    fn is_due(&self, now: SystemTime) -> bool {
        is_due(self.facts.not_before, renew_at(&self.facts, 0.0), now)
    }

    /// Reads the state of the authority. Also returns new TLS material, if it has changed. Blocks.
    fn refresh(
        &self,
        authority: &Authority,
        now: SystemTime,
    ) -> Result<(Option<(Self, Material)>, Published), ServiceError> {
        let published = authority.published(now)?;
        if self.is_due(now) || published.signing != self.signed_by {
            let (certificate, material, published) = Self::issue(authority, now)?;
            return Ok((Some((certificate, material)), published));
        }
        if published.bundle.as_bytes() == self.files.roots && published.crl.as_bytes() == self.files.crls {
            return Ok((None, published));
        }
        let mut certificate = self.clone();
        certificate.files.roots = published.bundle.clone().into_bytes();
        certificate.files.crls = published.crl.clone().into_bytes();
        let material = parse_material(&certificate.files, authority, now)?;
        if let Some(presented) = Presented::of(&certificate.facts) {
            authority.acknowledge(&presented, now)?;
        }
        Ok((Some((certificate, material)), published))
    }
}

fn parse_material(
    files: &PemFiles,
    authority: &Authority,
    now: SystemTime,
) -> Result<Material, ServiceError> {
    let domain = authority.trust_domain();
    let read = Material::read(files, domain, &domain.authority(), now);
    read.map_err(|error| ServiceError::OwnCertificate(error.to_string()))
}
