//! The certificate authority as a network service: accepts connections, renews its own certificate, and follows changes
//! by the command line. `server/answer.rs` handles the requests.

mod handlers;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    task::JoinSet,
    time::timeout,
};

use super::{
    schedule::{is_due, renew_at},
    token_bucket::TokenBucket,
};
use crate::{
    identity::{
        AuthorityPlace, AuthorityTls, Facts, Material, PemFiles, TlsSetupError,
        ca::{Authority, CaError, CertificateSpec, MasterKey, Presented, Published},
    },
    net::{self, BindError, Stream, tls},
    rt::{DrainWatch, Phase, clock},
    telemetry::metrics::{CaMetrics, CaRequest, CaResult, Registry},
    types::Live,
};

/// Maximum number of connections. Each has one request.
const MAX_CONNECTIONS: usize = 64;
/// Time limit for a TLS handshake.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(5);
/// Time limit from the end of the handshake to the end of the response.
const REQUEST_LIMIT: Duration = Duration::from_secs(10);
/// Maximum number of queued requests for certificates. Each takes some milliseconds, so the last one waits up to a
/// second.
const QUEUE: usize = 32;
/// Rate limit and burst for requests for certificates: a tenth of what one core can sign. Clients with a certificate
/// have a limit of their own, so that unknown clients cannot use it up.
const PER_SECOND: u32 = 20;
const BURST: u32 = 40;
/// Maximum size of a request head.
const MAX_HEAD: usize = 16 * 1024;
/// Interval at which the state on disk is checked.
const LOOK: Duration = Duration::from_secs(1);
/// Number of checks after which the state is read although it has not changed, because revocation lists expire.
const LOOKS_PER_READ: u32 = 60;
/// Pause before accepting again when the process is out of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Parameters of the service.
#[derive(Clone, Debug)]
pub struct ServiceParams {
    /// The authority's directory and address.
    pub place: AuthorityPlace,
    /// Maximum lifetime of the certificates that it signs.
    pub leaf_ttl: Duration,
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
    Own(String),
    /// A bug in this program.
    #[error("the TLS library rejected its configuration")]
    Tls(#[from] TlsSetupError),
    /// The process is shutting down.
    #[error("the process is shutting down")]
    Leaving,
}

/// The certificate authority, ready to serve requests.
pub struct CaService {
    shared: Arc<CaServerState>,
    listener: TcpListener,
    own: Own,
}

/// State that all connections share.
struct CaServerState {
    authority: Arc<Authority>,
    tls: AuthorityTls,
    published: Live<Published>,
    leaf_ttl: Duration,
    queue: Arc<Semaphore>,
    turn: Arc<Semaphore>,
    joins: Mutex<TokenBucket>,
    renewals: Mutex<TokenBucket>,
    metrics: CaMetrics,
}

impl CaService {
    /// Opens the authority, signs its own certificate, and binds its address.
    ///
    /// # Errors
    /// See [`ServiceError`]; no socket stays open.
    pub async fn start(params: ServiceParams, registry: &Arc<Registry>) -> Result<Self, ServiceError> {
        let ServiceParams { place, leaf_ttl } = params;
        let AuthorityPlace { dir, key_file, address } = place;
        let opened = tokio::task::spawn_blocking(move || {
            if Authority::is_absent(&dir) {
                return Err(ServiceError::from(CaError::Absent(dir)));
            }
            let authority = Authority::open(&dir, &MasterKey::read(&key_file)?)?;
            let (own, material, published) = Own::make(&authority, clock::wall())?;
            Ok((Arc::new(authority), own, material, published))
        });
        let (authority, own, material, published) = opened.await.map_err(|_| ServiceError::Leaving)??;
        let socket = net::bind(address, 1)?.into_iter().next().ok_or(ServiceError::Leaving)?;
        let listener = TcpListener::from_std(socket).map_err(|_| ServiceError::Leaving)?;
        let now = clock::now();
        let shared = CaServerState {
            authority,
            tls: AuthorityTls::new(material)?,
            published: Live::new(Arc::new(published)),
            leaf_ttl,
            queue: Arc::new(Semaphore::new(QUEUE)),
            turn: Arc::new(Semaphore::new(1)),
            joins: Mutex::new(TokenBucket::new(PER_SECOND, BURST, now)),
            renewals: Mutex::new(TokenBucket::new(PER_SECOND, BURST, now)),
            metrics: CaMetrics::resolve(registry),
        };
        Ok(Self { shared: Arc::new(shared), listener, own })
    }

    /// Returns the authority, for the sidecar that hosts it.
    pub fn authority(&self) -> Arc<Authority> {
        Arc::clone(&self.shared.authority)
    }

    /// Serves until the process stops, then aborts the requests in progress.
    pub async fn run(self, mut drain: DrainWatch) {
        let Self { shared, listener, own } = self;
        let address = listener.local_addr().ok();
        tracing::info!(address = address.map(tracing::field::display), "certificate authority listening");
        tokio::select! {
            () = drain.reached(Phase::Stopped) => {}
            () = accept(Arc::clone(&shared), listener) => {}
            () = follow(shared, own) => {}
        }
    }
}

async fn accept(shared: Arc<CaServerState>, listener: TcpListener) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            // Closed without a response, since a handshake would cost the resources that the limit protects.
            Ok(_) if connections.len() >= MAX_CONNECTIONS => {
                shared.metrics.answered(CaRequest::Connect, CaResult::Overflow);
            }
            Ok((stream, peer)) => {
                connections.spawn(connection(Arc::clone(&shared), stream, peer));
            }
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn connection(shared: Arc<CaServerState>, stream: TcpStream, peer: SocketAddr) {
    // A failure only costs latency.
    let _ = stream.set_nodelay(true);
    let accepted = tls::accept_joiner(Stream::Tcp(stream), &shared.tls, HANDSHAKE_LIMIT).await;
    let (stream, caller) = match accepted {
        Ok(accepted) => accepted,
        Err(error) => {
            shared.metrics.answered(CaRequest::Connect, CaResult::Handshake);
            tracing::info!(%peer, reason = error.reason.as_str(), error = %error.source, "TLS handshake with a client of the certificate authority failed");
            return;
        }
    };
    let service = service_fn(|request| handlers::answer(&shared, caller.as_ref(), peer, request));
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_LIMIT)
        .max_buf_size(MAX_HEAD)
        // One request per connection, so that a revoked client cannot send more on an old connection.
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    if timeout(REQUEST_LIMIT, serving).await.is_err() {
        shared.metrics.answered(CaRequest::Connect, CaResult::Timeout);
        tracing::info!(%peer, "certificate request timed out");
    }
}

/// Follows the state on disk, and renews the authority's own certificate.
async fn follow(shared: Arc<CaServerState>, own: Own) {
    let mut own = Arc::new(own);
    let mut seen = None;
    let mut looks: u32 = 0;
    let mut problem = None;
    loop {
        let (authority, current) = (Arc::clone(&shared.authority), Arc::clone(&own));
        let is_due = looks.is_multiple_of(LOOKS_PER_READ);
        looks = looks.wrapping_add(1);
        let looked = tokio::task::spawn_blocking(move || {
            let now = clock::wall();
            // The state of a superseded authority does not change, so this must be checked separately.
            authority.is_holder()?;
            let version = authority.version().ok();
            if version.is_some() && version == seen && !is_due && !current.is_due(now) {
                return Ok(None);
            }
            // The state is at least as new as the observed version. If it is newer, it is read once more.
            current.follow(&authority, now).map(|followed| Some((version, followed)))
        });
        match looked.await {
            Ok(Ok(None)) => {}
            Ok(Ok(Some((version, (changed, published))))) => {
                seen = version;
                problem = None;
                if let Some((next, material)) = changed {
                    own = Arc::new(next);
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
        tokio::time::sleep(LOOK).await;
    }
}

/// The certificate in use, and the data that it depends on.
#[derive(Clone, Debug)]
struct Own {
    files: PemFiles,
    facts: Facts,
    /// Fingerprint of the root that signed the certificate.
    signed_by: String,
}

impl Own {
    /// Signs the first certificate. Blocks.
    fn make(authority: &Authority, now: SystemTime) -> Result<(Self, Material, Published), ServiceError> {
        let order = CertificateSpec { identity: authority.trust_domain().authority(), node: None, ttl: None };
        let issued = authority.issue(&order, now)?;
        let published = authority.published(now)?;
        // A joining client has a fingerprint of the root, and needs the root itself to compare.
        let chain = format!("{}{}", issued.signed.certificate, published.signing_root);
        let files = PemFiles {
            chain: chain.into_bytes(),
            key: issued.key.reveal().as_bytes().to_vec(),
            roots: published.bundle.clone().into_bytes(),
            lists: published.crl.clone().into_bytes(),
            others: Vec::new(),
        };
        let material = read(&files, authority, now)?;
        let own = Self { files, facts: material.leaf.facts.clone(), signed_by: published.signing.clone() };
        Ok((own, material, published))
    }

    /// Whether the certificate must be renewed.
    fn is_due(&self, now: SystemTime) -> bool {
        is_due(self.facts.not_before, renew_at(&self.facts, 0.0), now)
    }

    /// Reads the state of the authority. Also returns new TLS material, if it has changed. Blocks.
    fn follow(
        &self,
        authority: &Authority,
        now: SystemTime,
    ) -> Result<(Option<(Self, Material)>, Published), ServiceError> {
        let published = authority.published(now)?;
        if self.is_due(now) || published.signing != self.signed_by {
            let (own, material, published) = Self::make(authority, now)?;
            return Ok((Some((own, material)), published));
        }
        if published.bundle.as_bytes() == self.files.roots && published.crl.as_bytes() == self.files.lists {
            return Ok((None, published));
        }
        let mut own = self.clone();
        own.files.roots = published.bundle.clone().into_bytes();
        own.files.lists = published.crl.clone().into_bytes();
        let material = read(&own.files, authority, now)?;
        if let Some(presented) = Presented::of(&own.facts) {
            authority.acknowledge(&presented, now)?;
        }
        Ok((Some((own, material)), published))
    }
}

fn read(files: &PemFiles, authority: &Authority, now: SystemTime) -> Result<Material, ServiceError> {
    let domain = authority.trust_domain();
    let read = Material::read(files, domain, &domain.authority(), now);
    read.map_err(|error| ServiceError::Own(error.to_string()))
}
