//! Verifies certificate chains against trusted roots, revocation lists and the trust domain. All verification of chains
//! happens here.

use std::{collections::BTreeSet, sync::Arc};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, TrustAnchor, UnixTime};
use webpki::{
    CertRevocationList, EndEntityCert, ExpirationPolicy, KeyUsage, OwnedCertRevocationList,
    RevocationCheckDepth, RevocationOptionsBuilder, UnknownStatusPolicy,
};

use super::{CertificateError, CertificateInfo, PemPart, Validity, names::MachineId};
use outrigger_types::{Live, SpiffeId, TrustDomain};

/// Role of the certificate's holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The holder is the client.
    Client,
    /// The holder is the server.
    Server,
}

/// Reason why a certificate is not trusted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VerifyError {
    /// The chain, its validity, its usage or a revocation.
    #[error("{}", super::wording::chain_error(.0))]
    Chain(webpki::Error),
    /// The key of a leaf may sign certificates or revocation lists (X509-SVID §5.2).
    #[error("its key usage includes keyCertSign or cRLSign, which only an authority may have")]
    SigningLeaf,
    /// A name is outside of what an authority of the chain may sign, or cannot be checked: webpki rejects all
    /// constraints on URIs.
    #[error(
        "an authority of its chain has name constraints that it violates, or constraints on URIs, which are not supported"
    )]
    NameConstraints,
    /// The identity in the certificate is invalid.
    #[error(transparent)]
    Identity(#[from] CertificateError),
    /// The identity belongs to another trust domain.
    #[error("{0} does not belong to the trust domain {1}")]
    Domain(SpiffeId, TrustDomain),
}

/// Certificates that count as revoked, whatever the revocation lists say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Banned {
    /// By their serial numbers, as in [`CertificateInfo`].
    pub serials: BTreeSet<String>,
    /// By the machines that they name.
    pub machines: BTreeSet<MachineId>,
}

impl Banned {
    /// Whether `certificate` is one of them.
    pub fn includes(&self, certificate: &CertificateInfo) -> bool {
        self.serials.contains(&certificate.serial)
            || certificate.machine.is_some_and(|machine| self.machines.contains(&machine))
    }
}

/// Trusted roots with their revocation lists.
pub(crate) struct Trust {
    pub(super) domain: TrustDomain,
    pub(super) roots: Vec<CertificateDer<'static>>,
    anchors: Vec<TrustAnchor<'static>>,
    crls: Vec<CertRevocationList<'static>>,
    /// The same lists in DER.
    lists: Vec<CertificateRevocationListDer<'static>>,
    pub(super) list_validities: Vec<Validity>,
    /// Hash of roots and lists. If it is equal, the trust within the own domain is equal.
    pub(super) fingerprint: Box<[u8]>,
    /// Federated trust domains, each with its own roots.
    federated: Vec<(TrustDomain, Vec<TrustAnchor<'static>>)>,
    /// See [`crate::MeshTls::ban`]. Not part of the fingerprint.
    pub(super) banned: Arc<Live<Banned>>,
}

impl std::fmt::Debug for Trust {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trust")
            .field("domain", &self.domain)
            .field("roots", &self.roots.len())
            .field("lists", &self.crls.len())
            .field("others", &self.federated.len())
            .finish()
    }
}

impl Trust {
    /// Trusts `roots`, except for certificates revoked by `crls`.
    ///
    /// # Errors
    /// The invalid root or list, counted from 0.
    pub(crate) fn new(
        domain: TrustDomain,
        roots: Vec<CertificateDer<'static>>,
        crls: &[CertificateRevocationListDer<'static>],
    ) -> Result<Self, (PemPart, usize, webpki::Error)> {
        let anchors = anchors(&roots).map_err(|(index, error)| (PemPart::Roots, index, error))?;
        let mut parsed = Vec::with_capacity(crls.len());
        for (index, list) in crls.iter().enumerate() {
            let list = OwnedCertRevocationList::from_der(list.as_ref());
            let list = list.map_err(|error| (PemPart::Lists, index, error))?;
            parsed.push(CertRevocationList::Owned(list));
        }
        let mut digest = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
        for part in roots.iter().map(AsRef::<[u8]>::as_ref).chain(crls.iter().map(AsRef::as_ref)) {
            digest.update(&(part.len() as u64).to_be_bytes());
            digest.update(part);
        }
        let fingerprint = digest.finish().as_ref().into();
        let banned = Arc::new(Live::new(Arc::default()));
        let (lists, list_validities) = (crls.to_vec(), Validity::of_lists(crls));
        Ok(Self {
            domain,
            roots,
            anchors,
            crls: parsed,
            lists,
            list_validities,
            fingerprint,
            federated: Vec::new(),
            banned,
        })
    }

    /// Returns the same with other roots for the own trust domain; `None` if one is invalid.
    pub(crate) fn with_roots(&self, roots: Vec<CertificateDer<'static>>) -> Option<Self> {
        let trust = Self::new(self.domain.clone(), roots, &self.lists).ok()?;
        Some(Self { federated: self.federated.clone(), ..trust })
    }

    /// Also trusts workloads of `domain` whose certificates `roots` verify.
    ///
    /// # Errors
    /// The index of the invalid root, counted from 0.
    pub(crate) fn with_federated(
        mut self,
        domain: TrustDomain,
        roots: &[CertificateDer<'static>],
    ) -> Result<Self, (usize, webpki::Error)> {
        self.federated.push((domain, anchors(roots)?));
        Ok(self)
    }

    /// Whether both trust the same certificates.
    pub(crate) fn equals(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
            && self.domain == other.domain
            && self.federated == other.federated
    }

    /// Verifies the certificate `leaf` with its `intermediates` at `now`: chain, validity, usage, revocation, and that
    /// its only identity belongs to the trust domain. A revocation list that is expired or from another issuer does not
    /// cause a rejection: short lifetimes are the main protection, and an expired list must not stop the mesh.
    ///
    /// # Errors
    /// The reason why the certificate is not trusted.
    pub(crate) fn check_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        purpose: Purpose,
    ) -> Result<CertificateInfo, VerifyError> {
        let crls: Vec<&CertRevocationList<'_>> = self.crls.iter().collect();
        verify(leaf, intermediates, now, purpose, &self.anchors, &crls)?;
        if crls.len() > 1 {
            // webpki consults only one list of an issuer.
            let holder = EndEntityCert::try_from(leaf).map_err(VerifyError::Chain)?;
            for list in crls.iter().filter(|list| matches!(list.find_serial(holder.serial()), Ok(Some(_)))) {
                if let Err(revoked @ VerifyError::Chain(webpki::Error::CertRevoked)) =
                    verify(leaf, intermediates, now, purpose, &self.anchors, &[list])
                {
                    return Err(revoked);
                }
            }
        }
        let info = CertificateInfo::read(leaf)?.in_domain(&self.domain);
        if self.banned.peek().includes(&info) {
            return Err(VerifyError::Chain(webpki::Error::CertRevoked));
        }
        if !info.id.belongs_to(&self.domain) {
            return Err(VerifyError::Domain(info.id, self.domain.clone()));
        }
        Ok(info)
    }

    /// As [`Trust::check_chain`], but also accepts federated trust domains. Revocation lists do not apply to them,
    /// because their issuer may have the same name as ours.
    ///
    /// # Errors
    /// As [`Trust::check_chain`].
    pub(crate) fn check_federated_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        purpose: Purpose,
    ) -> Result<CertificateInfo, VerifyError> {
        if !self.federated.is_empty() {
            let info = CertificateInfo::read(leaf)?.in_domain(&self.domain);
            if let Some((_, anchors)) = self.federated.iter().find(|(domain, _)| info.id.belongs_to(domain)) {
                verify(leaf, intermediates, now, purpose, anchors, &[])?;
                return Ok(info);
            }
        }
        self.check_chain(leaf, intermediates, now, purpose)
    }
}

/// Verifies chain, validity, usage and revocation of the certificate `leaf`.
fn verify(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
    purpose: Purpose,
    anchors: &[TrustAnchor<'static>],
    crls: &[&CertRevocationList<'_>],
) -> Result<(), VerifyError> {
    let algorithms = super::crypto::provider().signature_verification_algorithms.all;
    let end_entity = EndEntityCert::try_from(leaf).map_err(VerifyError::Chain)?;
    let revocation = RevocationOptionsBuilder::new(crls).ok().map(|options| {
        options
            .with_depth(RevocationCheckDepth::EndEntity)
            .with_status_policy(UnknownStatusPolicy::Allow)
            .with_expiration_policy(ExpirationPolicy::Ignore)
            .build()
    });
    let usage = match purpose {
        Purpose::Client => KeyUsage::client_auth(),
        Purpose::Server => KeyUsage::server_auth(),
    };
    let verified =
        end_entity.verify_for_usage(algorithms, anchors, intermediates, now, usage, revocation, None);
    match verified {
        Ok(_) if super::certificate::may_sign_others(leaf) => Err(VerifyError::SigningLeaf),
        Ok(_) => Ok(()),
        Err(webpki::Error::NameConstraintViolation) => Err(VerifyError::NameConstraints),
        Err(error) => Err(VerifyError::Chain(error)),
    }
}

/// Converts `roots` to trust anchors.
fn anchors(roots: &[CertificateDer<'static>]) -> Result<Vec<TrustAnchor<'static>>, (usize, webpki::Error)> {
    let anchor = |(index, root)| match webpki::anchor_from_trusted_cert(root) {
        Ok(anchor) => Ok(anchor.to_owned()),
        Err(error) => Err((index, error)),
    };
    roots.iter().enumerate().map(anchor).collect()
}
