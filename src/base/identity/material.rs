//! TLS material of a sidecar: certificate, key and trusted roots. Parsed from PEM and checked as a whole before use, so
//! that a half-written file never replaces a valid one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use rustls::{
    Error, InconsistentKeys,
    pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime},
    sign::CertifiedKey,
};

use super::{
    CertificateError, CertificateInfo, Validity,
    ca::Fingerprint,
    encoded::{self, EncodedError, PemPart},
    trust::{Purpose, Trust, VerifyError},
    wording,
};
use outrigger_types::{SpiffeId, TrustDomain};

/// Maximum number of certificates in a chain, of roots in a bundle, and of revocation lists.
const MAX_PARTS: usize = 64;

/// The source texts of TLS material.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PemFiles {
    /// The leaf certificate, followed by its intermediates.
    pub chain: Vec<u8>,
    /// Its private key: PKCS#8, SEC1 or PKCS#1.
    pub key: Vec<u8>,
    /// All trusted roots.
    pub roots: Vec<u8>,
    /// Revocation lists; may be empty.
    pub crls: Vec<u8>,
    /// Roots of federated trust domains.
    pub federated: Vec<(TrustDomain, Vec<u8>)>,
}

impl std::fmt::Debug for PemFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The key is secret, and the rest is long.
        f.debug_struct("PemFiles").finish_non_exhaustive()
    }
}

/// Reason why the TLS material is invalid.
#[derive(Debug, thiserror::Error)]
pub enum MaterialError {
    /// A certificate is missing or truncated.
    #[error("{part} contains no complete PEM certificate: {reason}")]
    NoCertificate {
        /// The file.
        part: PemPart,
        /// The reason.
        reason: EncodedError,
    },
    /// The file has too many entries.
    #[error("{0} has more than {MAX_PARTS} entries")]
    TooMany(PemPart),
    /// The private key is missing or of an unsupported kind.
    #[error("the key file contains no usable private key (PKCS#8, SEC1 or PKCS#1): {0}")]
    Key(EncodedError),
    /// The key does not match the certificate.
    #[error("the private key does not match the certificate")]
    KeyMismatch,
    /// The leaf certificate has no valid identity.
    #[error("invalid certificate: {0}")]
    Certificate(#[source] CertificateError),
    /// The certificate is for another identity.
    #[error(
        "the certificate is of {found}, but this sidecar is {expected} (see `service.name`, `mtls.trust_domain`, \
         `mtls.service_paths`)"
    )]
    WrongIdentity {
        /// The identity in the certificate.
        found: SpiffeId,
        /// The expected identity.
        expected: SpiffeId,
    },
    /// The trusted roots do not verify the certificate.
    #[error("invalid certificate: {0}")]
    Chain(String),
    /// The certificate has expired or was revoked.
    #[error("the certificate is no longer valid: {0}")]
    NoLongerValid(String),
    /// The validity of the certificate or of an intermediate has not begun.
    #[error("the certificate is not valid yet: {0}; correct the clock (`timedatectl set-ntp true`), or wait")]
    NotYetValid(String),
    /// The roots of another trust domain are invalid.
    #[error("invalid CA file of the trust domain {domain}: {reason}")]
    FederatedRoots {
        /// The trust domain.
        domain: TrustDomain,
        /// The reason.
        reason: String,
    },
    /// A root or a revocation list is invalid.
    #[error("entry {number} of {part} is invalid: {reason}")]
    Part {
        /// The file.
        part: PemPart,
        /// Counted from 1.
        number: usize,
        /// The reason.
        reason: String,
    },
}

impl MaterialError {
    /// Returns the file that caused the error; `None` for roots of another trust domain.
    pub fn part(&self) -> Option<PemPart> {
        Some(match self {
            Self::NoCertificate { part, .. } | Self::TooMany(part) | Self::Part { part, .. } => *part,
            Self::Key(_) | Self::KeyMismatch => PemPart::Key,
            Self::Certificate(_)
            | Self::WrongIdentity { .. }
            | Self::Chain(_)
            | Self::NoLongerValid(_)
            | Self::NotYetValid(_) => PemPart::Chain,
            Self::FederatedRoots { .. } => return None,
        })
    }
}

/// A leaf certificate with its key.
#[derive(Debug)]
pub struct Leaf {
    pub(super) certified: Arc<CertifiedKey>,
    /// Facts from the certificate.
    pub info: CertificateInfo,
    /// Until then peers accept it: its own end, or the earlier one of an intermediate that it needs.
    pub valid_until: SystemTime,
    pub(super) is_withdrawn: AtomicBool,
}

impl Leaf {
    /// The certificate for a handshake; `None` if its issuer has withdrawn it.
    pub(super) fn presented(&self) -> Option<Arc<CertifiedKey>> {
        (!self.is_withdrawn.load(Relaxed)).then(|| Arc::clone(&self.certified))
    }

    /// The leaf certificate and its intermediates, as DER.
    pub fn chain(&self) -> impl Iterator<Item = &[u8]> {
        self.certified.cert.iter().map(AsRef::as_ref)
    }
}

/// Everything that a sidecar needs to authenticate itself and its peers.
#[derive(Debug)]
pub struct Material {
    /// This sidecar's certificate.
    pub leaf: Leaf,
    pub(super) trust: Trust,
    /// The intermediates and the root of the leaf, and the last root of each federated trust domain.
    pub issuers: Vec<Validity>,
}

/// Trusted roots and revocation lists, without a certificate.
#[derive(Debug)]
pub struct NewTrust {
    trust: Trust,
    /// The last root of each federated trust domain.
    federated: Vec<Validity>,
}

impl NewTrust {
    /// Parses roots and revocation lists, and ignores the other texts.
    ///
    /// # Errors
    /// As [`Material::read`], for these two.
    pub fn read(files: &PemFiles, domain: &TrustDomain) -> Result<Self, MaterialError> {
        let roots = certificates(&files.roots, PemPart::Roots)?;
        let trust = Trust::new(domain.clone(), roots, &parse_crls(&files.crls)?);
        let mut trust = trust.map_err(|(part, index, error)| MaterialError::Part {
            part,
            number: index + 1,
            reason: wording::chain_error(&error),
        })?;
        let mut federated = Vec::new();
        for (domain, roots) in &files.federated {
            let unusable = |reason: String| MaterialError::FederatedRoots { domain: domain.clone(), reason };
            let roots = encoded::certificates(roots).map_err(|error| unusable(error.to_string()))?;
            trust = trust.with_federated(domain.clone(), &roots).map_err(|(index, error)| {
                unusable(format!("entry {}: {}", index + 1, wording::chain_error(&error)))
            })?;
            federated.extend(Validity::of_bundle(&roots));
        }
        Ok(Self { trust, federated })
    }

    fn with_leaf(self, leaf: Leaf) -> Material {
        let own = Validity::of_chain(&leaf.certified.cert, &self.trust.roots).into_iter().skip(1);
        Material { issuers: own.chain(self.federated).collect(), leaf, trust: self.trust }
    }
}

impl Material {
    /// Returns the same certificate with new roots and lists.
    pub(super) fn with_trust(&self, trust: NewTrust) -> Self {
        let Leaf { certified, info, valid_until, is_withdrawn } = &self.leaf;
        let is_withdrawn = is_withdrawn.load(Relaxed).into();
        trust.with_leaf(Leaf {
            certified: Arc::clone(certified),
            info: info.clone(),
            valid_until: *valid_until,
            is_withdrawn,
        })
    }

    /// Returns the same certificate and lists with other roots; `None` if one is invalid.
    pub(super) fn with_roots(&self, roots: Vec<CertificateDer<'static>>) -> Option<Self> {
        let own = Validity::of_chain(&self.leaf.certified.cert, &self.trust.roots).len().saturating_sub(1);
        let federated = self.issuers.iter().skip(own).cloned().collect();
        Some(self.with_trust(NewTrust { trust: self.trust.with_roots(roots)?, federated }))
    }

    /// Like [`Material::read`], for a certificate that may have expired or been revoked. No peer accepts it for requests.
    ///
    /// # Errors
    /// As [`Material::read`].
    pub fn read_former(
        files: &PemFiles,
        domain: &TrustDomain,
        own: &SpiffeId,
    ) -> Result<Self, MaterialError> {
        let chain = certificates(&files.chain, PemPart::Chain)?;
        let leaf = chain.first().ok_or_else(|| no_certificate(PemPart::Chain, EncodedError::Missing))?;
        let end = CertificateInfo::read(leaf).map_err(MaterialError::Certificate)?.not_after;
        Self::read(&PemFiles { crls: Vec::new(), ..files.clone() }, domain, own, end)
    }

    /// Parses and checks `files` as a whole. `own` is the expected identity; `now` is the wall clock.
    ///
    /// # Errors
    /// See [`MaterialError`]. The message names the file and the reason, and contains no secrets.
    pub fn read(
        files: &PemFiles,
        domain: &TrustDomain,
        own: &SpiffeId,
        now: SystemTime,
    ) -> Result<Self, MaterialError> {
        let chain = certificates(&files.chain, PemPart::Chain)?;
        let new_trust = NewTrust::read(files, domain)?;
        let trust = &new_trust.trust;
        let key = encoded::private_key(&files.key).map_err(MaterialError::Key)?;
        let chain = encoded::sort_chain(chain, &key);
        let (leaf, intermediates) =
            chain.split_first().ok_or_else(|| no_certificate(PemPart::Chain, EncodedError::Missing))?;
        let info = CertificateInfo::read(leaf).map_err(MaterialError::Certificate)?.in_domain(domain);
        if !own.is_satisfied_by(&info.id) {
            return Err(MaterialError::WrongIdentity { found: info.id, expected: own.clone() });
        }
        let at = unix_time(now);
        for purpose in [Purpose::Server, Purpose::Client] {
            trust.check_chain(leaf, intermediates, at, purpose).map_err(|cause| match &cause {
                VerifyError::Identity(error) => MaterialError::Certificate(error.clone()),
                VerifyError::Chain(webpki::Error::CertExpired { .. } | webpki::Error::CertRevoked) => {
                    MaterialError::NoLongerValid(cause.to_string())
                }
                VerifyError::Chain(webpki::Error::CertNotValidYet { .. }) => {
                    MaterialError::NotYetValid(cause.to_string())
                }
                other => MaterialError::Chain(other.to_string()),
            })?;
        }
        // Verification decides, since a chain may have spare certificates whose end changes nothing.
        let is_fatal = |end: &SystemTime| {
            let after = unix_time(*end + Duration::from_secs(1));
            trust.check_chain(leaf, intermediates, after, Purpose::Client).is_err()
        };
        let ends = intermediates.iter().filter_map(super::certificate::validity).map(|(_, end)| end);
        let earlier = ends.filter(|end| unix_time(*end) >= at && *end < info.not_after);
        let valid_until = earlier.filter(is_fatal).min().unwrap_or(info.not_after);
        let certified =
            CertifiedKey::from_der(chain, key, super::crypto::provider()).map_err(|error| match error {
                Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => MaterialError::KeyMismatch,
                _ => MaterialError::Key(EncodedError::Unsupported),
            })?;
        Ok(new_trust.with_leaf(Leaf {
            certified: Arc::new(certified),
            info,
            valid_until,
            is_withdrawn: false.into(),
        }))
    }

    /// Returns start and end of the validity of the root or issuer that expires first; `None` if none can be parsed.
    pub fn roots_validity(&self) -> Option<(SystemTime, SystemTime)> {
        let validities = self.trust.roots.iter().filter_map(super::certificate::validity);
        let issuers = self.issuers.iter().map(|issuer| (issuer.not_before, issuer.not_after));
        validities.chain(issuers).min_by_key(|(_, until)| *until)
    }

    /// The validity of the latest revocation list of each issuer.
    pub fn lists(&self) -> &[Validity] {
        &self.trust.list_validities
    }

    /// Whether the root with this fingerprint verifies the leaf certificate at `now`.
    pub fn is_signed_by(&self, root: &Fingerprint, now: SystemTime) -> bool {
        let found = self.trust.roots.iter().find(|one| Fingerprint::of(one.as_ref()) == *root);
        let Some((leaf, intermediates)) = self.leaf.certified.cert.split_first() else { return false };
        let trust =
            found.and_then(|root| Trust::new(self.trust.domain.clone(), vec![root.clone()], &[]).ok());
        trust.is_some_and(|trust| {
            trust.check_chain(leaf, intermediates, unix_time(now), Purpose::Client).is_ok()
        })
    }

    /// The trusted roots, as DER.
    pub fn roots(&self) -> impl Iterator<Item = &[u8]> {
        self.trust.roots.iter().map(AsRef::as_ref)
    }
}

/// Converts the wall clock for rustls. Times before 1970 become 1970, when no certificate was valid.
pub(super) fn unix_time(now: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

fn certificates(pem: &[u8], part: PemPart) -> Result<Vec<CertificateDer<'static>>, MaterialError> {
    match encoded::certificates(pem) {
        Ok(found) if found.len() > MAX_PARTS => Err(MaterialError::TooMany(part)),
        Ok(found) => Ok(found),
        Err(reason) => Err(no_certificate(part, reason)),
    }
}

fn no_certificate(part: PemPart, reason: EncodedError) -> MaterialError {
    MaterialError::NoCertificate { part, reason }
}

fn parse_crls(pem: &[u8]) -> Result<Vec<CertificateRevocationListDer<'static>>, MaterialError> {
    let part = PemPart::Lists;
    // An existing but empty file revokes nothing, which is the responsibility of its author. Other text that is not a
    // list is an error.
    if pem.iter().all(u8::is_ascii_whitespace) {
        return Ok(Vec::new());
    }
    match encoded::revocation_lists(pem) {
        Ok(found) if found.len() > MAX_PARTS => Err(MaterialError::TooMany(part)),
        Ok(found) => Ok(found),
        Err(error) => Err(MaterialError::Part { part, number: 1, reason: error.to_string() }),
    }
}
