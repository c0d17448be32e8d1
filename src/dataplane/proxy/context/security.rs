//! TLS state of a worker: authenticated clients and their certificates, slots for handshakes, the log of rejected
//! connections. The handshakes themselves are in `listener::tls`.

use std::{
    cell::{Cell, RefCell},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use data_encoding::HEXLOWER;
use http::HeaderValue;
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::Semaphore;

use super::log_throttle::LogThrottle;
use crate::upstream::pool::handshake_metrics;
use outrigger_identity::{CertificateDer, CertificateStatus, MeshTls, TlsRefusal, edge::EdgeTls};
use outrigger_net::tls;
use outrigger_rt::clock;
use outrigger_telemetry::metrics::{CallerLabel, Registry, TlsMetrics};
use outrigger_types::{Direction, SpiffeId};

/// Minimum time between two log lines with the same reason; those in between are counted.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of plaintext clients that are logged.
const MAX_PLAINTEXT_CLIENTS: usize = 1024;
/// Minimum timeout of a handshake: enough for a slow network.
const MIN_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum number of certificates that are verified again in one tick; each takes a tenth of a millisecond.
const VERIFICATIONS_PER_TICK: u32 = 50;
/// Maximum number of callers whose newest certificates are stored.
const MAX_CERTIFICATES: usize = 16_384;

/// A caller with a verified identity, and the headers about it for the application.
#[derive(Debug)]
pub(crate) struct Caller {
    /// Identity.
    pub(crate) id: SpiffeId,
    /// Identity in Envoy's format, for `x-forwarded-client-cert`.
    pub(crate) xfcc: HeaderValue,
    /// Name of its service; the SPIFFE ID if it has none.
    pub(crate) source: HeaderValue,
    /// The same name for metrics.
    pub(crate) label: CallerLabel,
    /// Its certificate, to verify it again when the trust settings change.
    pub(crate) certificate: Arc<PresentedCertificate>,
    /// [`MeshTls::epoch`] at the handshake.
    pub(super) epoch: u64,
    /// The epoch in which the certificate was last verified.
    verified_epoch: Cell<u64>,
}

impl Caller {
    /// Returns the name of its service; the SPIFFE ID if it has none.
    pub(crate) fn name(&self) -> &str {
        self.id.service().unwrap_or(self.id.as_str())
    }

    /// Whether its certificate is still valid: not expired, and neither revoked nor from a removed root. Costs two
    /// comparisons unless the trust settings have changed.
    pub(crate) fn is_valid(&self, mesh: &MeshTls, wall: SystemTime) -> bool {
        if wall > self.certificate.not_after {
            return false;
        }
        let epoch = mesh.epoch();
        if epoch != self.verified_epoch.get() {
            if !mesh.accepts_client(&self.certificate.chain, wall) {
                return false;
            }
            self.verified_epoch.set(epoch);
        }
        true
    }

    pub(crate) fn new(
        accepted: &tls::Accepted,
        own: &SpiffeId,
        epoch: u64,
        registry: &Registry,
    ) -> Option<Self> {
        let id = accepted.caller.id.clone();
        let name = id.service().unwrap_or(id.as_str());
        // SPIFFE IDs contain no characters that need quotes.
        let hash = HEXLOWER.encode(&accepted.fingerprint);
        Some(Self {
            xfcc: HeaderValue::try_from(format!("By={own};Hash={hash};URI={id}")).ok()?,
            source: HeaderValue::from_str(name).ok()?,
            label: CallerLabel::resolve(registry, name),
            certificate: Arc::new(PresentedCertificate {
                not_after: accepted.caller.not_after,
                chain: accepted.chain.clone(),
                fingerprint: accepted.fingerprint,
            }),
            epoch,
            verified_epoch: Cell::new(epoch),
            id,
        })
    }
}

/// TLS state of one worker.
pub(crate) struct MeshTlsAcceptor {
    pub(crate) mesh: Arc<MeshTls>,
    pub(crate) metrics: Arc<TlsMetrics>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) handshakes: Arc<HandshakeSlots>,
    log_throttles: RefCell<[LogThrottle; TlsRefusal::ALL.len()]>,
    plaintext_clients: RefCell<FxHashSet<IpAddr>>,
    pub(crate) verifications: VerificationCache,
    pub(crate) certificates: Arc<CertificateCache>,
}

impl MeshTlsAcceptor {
    pub(crate) fn new(
        mesh: Arc<MeshTls>,
        registry: Arc<Registry>,
        handshakes: Arc<HandshakeSlots>,
        certificates: Arc<CertificateCache>,
    ) -> Self {
        Self {
            mesh,
            metrics: handshake_metrics(&registry, Direction::Inbound),
            registry,
            handshakes,
            log_throttles: RefCell::default(),
            plaintext_clients: RefCell::default(),
            verifications: VerificationCache::default(),
            certificates,
        }
    }

    /// Counts and logs a rejected connection.
    pub(crate) fn refuse(
        &self,
        reason: TlsRefusal,
        elapsed: Duration,
        peer: SocketAddr,
        detail: &dyn std::fmt::Display,
    ) {
        self.metrics.record_handshake(reason.as_str(), elapsed);
        let throttle = &mut self.log_throttles.borrow_mut()[reason as usize];
        if let Some(left_out) = throttle.check(clock::now(), LOG_INTERVAL) {
            tracing::warn!(%peer, reason = reason.as_str(), %detail, left_out, "inbound TLS connection rejected");
        }
    }

    /// Counts and logs a plaintext connection that is rejected.
    pub(crate) fn refuse_plaintext(&self, peer: SocketAddr) {
        self.metrics.record_plaintext_refused();
        self.refuse(TlsRefusal::Plaintext, Duration::ZERO, peer, &"the listener requires mutual TLS");
    }

    /// Logs, once per address, clients that use plaintext on a listener that accepts both.
    pub(crate) fn log_plaintext_client(&self, peer: SocketAddr) {
        let mut known = self.plaintext_clients.borrow_mut();
        if known.len() < MAX_PLAINTEXT_CLIENTS && known.insert(peer.ip()) {
            tracing::info!(client = %peer.ip(), "plaintext client; `mtls.mode: strict` would reject it");
        }
    }
}

/// TLS state of one worker for clients outside of the mesh.
pub(crate) struct Edge {
    pub(crate) tls: Arc<EdgeTls>,
    pub(crate) metrics: Arc<TlsMetrics>,
    pub(crate) handshakes: Arc<HandshakeSlots>,
}

impl Edge {
    pub(crate) fn new(tls: Arc<EdgeTls>, registry: &Arc<Registry>, handshakes: Arc<HandshakeSlots>) -> Self {
        // Callers of the mesh never use the outbound direction, so the metrics do not mix.
        let metrics = handshake_metrics(registry, Direction::Outbound);
        Self { tls, metrics, handshakes }
    }
}

/// Slots for the concurrent handshakes of all workers.
pub(crate) struct HandshakeSlots {
    pub(crate) free: Semaphore,
    capacity: usize,
}

impl HandshakeSlots {
    pub(crate) fn new(max: u32) -> Self {
        let capacity = max.max(1) as usize;
        Self { free: Semaphore::new(capacity), capacity }
    }

    /// Returns the timeout of a new handshake. The fewer slots are free, the shorter it is, so that idle connections
    /// cannot block them: with 1024 slots and 5 s, it takes more than 4000 silent connections per second until a client
    /// has to wait.
    pub(crate) fn timeout(&self, limit: Duration) -> Duration {
        let share = self.free.available_permits() as f64 / self.capacity as f64;
        limit.mul_f64(share.clamp(0.0, 1.0)).max(MIN_HANDSHAKE_TIMEOUT.min(limit))
    }
}

/// A certificate that a caller has presented.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PresentedCertificate {
    /// When it expires.
    pub(super) not_after: SystemTime,
    /// The certificate and its chain.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// SHA-256 of the certificate.
    pub(super) fingerprint: [u8; 32],
}

/// Cached results since the last change of the trust settings, so that each certificate is verified once, however many
/// connections use it.
#[derive(Default)]
pub(crate) struct VerificationCache {
    trust_epoch: Cell<u64>,
    statuses: RefCell<FxHashMap<[u8; 32], CertificateStatus>>,
    budget: Cell<u32>,
}

impl VerificationCache {
    /// Permits some more verifications.
    pub(crate) fn tick(&self) {
        self.budget.set(VERIFICATIONS_PER_TICK);
    }

    pub(crate) fn verify(
        &self,
        certificate: &PresentedCertificate,
        mesh: &MeshTls,
        trust_epoch: u64,
        wall: SystemTime,
    ) -> Option<CertificateStatus> {
        let mut statuses = self.statuses.borrow_mut();
        if self.trust_epoch.replace(trust_epoch) != trust_epoch {
            statuses.clear();
        }
        if let Some(status) = statuses.get(&certificate.fingerprint) {
            return Some(*status);
        }
        self.budget.set(self.budget.get().checked_sub(1)?);
        // Only revocation matters here: an expired certificate may have been renewed.
        let status = mesh.verify_client(&certificate.chain, wall.min(certificate.not_after));
        statuses.insert(certificate.fingerprint, status);
        Some(status)
    }
}

/// The newest certificate that each caller has presented from its address. A caller that renews its certificate
/// presents it to all peers with open connections, which then stay open.
#[derive(Debug, Default)]
pub(crate) struct CertificateCache(Mutex<FxHashMap<(SpiffeId, IpAddr), Arc<PresentedCertificate>>>);

impl CertificateCache {
    /// Stores the certificate of a verified caller.
    pub(crate) fn insert(
        &self,
        id: &SpiffeId,
        peer: IpAddr,
        certificate: &Arc<PresentedCertificate>,
        wall: SystemTime,
    ) {
        // Each entry is complete, even after a panic in another thread.
        let mut certificates = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if certificates.len() >= MAX_CERTIFICATES {
            certificates.retain(|_, certificate| certificate.not_after > wall);
            if certificates.len() >= MAX_CERTIFICATES {
                certificates.clear();
            }
        }
        let newest = certificates.entry((id.clone(), peer)).or_insert_with(|| Arc::clone(certificate));
        if certificate.not_after > newest.not_after {
            newest.clone_from(certificate);
        }
    }

    pub(crate) fn newest(&self, id: &SpiffeId, peer: IpAddr) -> Option<Arc<PresentedCertificate>> {
        let certificates = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        certificates.get(&(id.clone(), peer)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_certificate_is_cached_per_address() {
        let (certificates, wall) = (CertificateCache::default(), SystemTime::UNIX_EPOCH);
        let at = |seconds| {
            let not_after = wall + Duration::from_secs(seconds);
            Arc::new(PresentedCertificate { not_after, chain: Vec::new(), fingerprint: [0; 32] })
        };
        let id: SpiffeId = "spiffe://mesh.local/service/web".parse().unwrap();
        let (one, other) = ("10.0.0.1".parse().unwrap(), "10.0.0.2".parse().unwrap());
        certificates.insert(&id, one, &at(20), wall);
        certificates.insert(&id, one, &at(10), wall);
        assert_eq!((certificates.newest(&id, one), certificates.newest(&id, other)), (Some(at(20)), None));
        for number in 0..2 * MAX_CERTIFICATES as u32 {
            certificates.insert(&id, IpAddr::from(number.to_be_bytes()), &at(1), at(5).not_after);
        }
        assert!(certificates.0.lock().unwrap().len() <= MAX_CERTIFICATES);
        assert_eq!(
            certificates.newest(&id, one),
            Some(at(20)),
            "valid certificates are kept longer than expired ones"
        );
    }
}
