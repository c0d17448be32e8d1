//! Reads the identity and the validity of a certificate, once per handshake. `trust.rs` verifies the certificate.

use std::{fmt, str::FromStr, time::SystemTime};

use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use data_encoding::HEXLOWER;
use rustls::pki_types::CertificateDer;
use x509_parser::{
    certificate::X509Certificate,
    extensions::{GeneralName, ParsedExtension},
    prelude::FromDer,
};

use crate::names::{MachineId, NodeName, TokenId};
use outrigger_types::{IdentityError, SpiffeId, TrustDomain};

/// Reason why a certificate has no identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// Not an X.509 certificate.
    #[error("it is malformed")]
    Malformed,
    /// No URI among its alternative names.
    #[error("it has no identity: no URI SAN")]
    NoIdentity,
    /// Several URIs. The X.509-SVID standard (§2) allows one, since verifiers could choose different ones.
    #[error("it has more than one identity: several URI SANs")]
    SeveralIdentities,
    /// The URI is not a SPIFFE identity.
    #[error("its URI SAN is not a SPIFFE identity: {0}")]
    NotSpiffe(#[source] IdentityError),
}

/// The relevant content of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The identity of its holder.
    pub id: SpiffeId,
    /// The serial number, in hexadecimal digits without separators.
    pub serial: String,
    /// Start of its validity.
    pub not_before: SystemTime,
    /// End of its validity.
    pub not_after: SystemTime,
    /// The machine of its holder, if the built-in authority has named one.
    pub machine: Option<MachineId>,
    /// The name of its holder, if the built-in authority has given one.
    pub node: Option<NodeName>,
    /// Set if its holder is a disposable member.
    pub disposable: Option<Disposable>,
}

/// What the certificate of a disposable member says. Its text is `disposable[ INVITATION[ first]]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disposable {
    /// What has admitted its machine; `None` for a pod.
    pub invitation: Option<TokenId>,
    /// Whether it is the first certificate of a machine, and so the only one on its disk.
    pub is_first: bool,
}

impl fmt::Display for Disposable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.invitation {
            Some(id) if self.is_first => write!(f, "disposable {id} first"),
            Some(id) => write!(f, "disposable {id}"),
            None => f.write_str("disposable"),
        }
    }
}

impl FromStr for Disposable {
    type Err = CertificateError;

    fn from_str(text: &str) -> Result<Self, CertificateError> {
        let mut words = text.split(' ');
        words.next().filter(|word| *word == "disposable").ok_or(CertificateError::Malformed)?;
        let invitation = words.next().map(str::parse).transpose().map_err(|_| CertificateError::Malformed)?;
        Ok(Self { invitation, is_first: words.next() == Some("first") })
    }
}

/// Attributes of the subject: `uid` (RFC 4519 §2.39) has the machine, and `host` (RFC 4524 §2.9) its name.
pub(super) const MACHINE_ATTRIBUTE: &[u64] = &[0, 9, 2342, 19_200_300, 100, 1, 1];
pub(super) const NODE_ATTRIBUTE: &[u64] = &[0, 9, 2342, 19_200_300, 100, 1, 9];
/// `ou` (RFC 4519 §2.20) has the text of [`Disposable`].
pub(super) const DISPOSABLE_ATTRIBUTE: &[u64] = &[2, 5, 4, 11];

impl CertificateInfo {
    /// Reads a leaf certificate. Checks only the names and dates.
    ///
    /// # Errors
    /// See [`CertificateError`].
    pub fn read(der: &CertificateDer<'_>) -> Result<Self, CertificateError> {
        let (rest, certificate) =
            X509Certificate::from_der(der.as_ref()).map_err(|_| CertificateError::Malformed)?;
        if !rest.is_empty() {
            return Err(CertificateError::Malformed);
        }
        Ok(Self {
            id: identity(&certificate)?,
            serial: HEXLOWER.encode(certificate.raw_serial()),
            not_before: certificate.validity().not_before.to_datetime().into(),
            not_after: certificate.validity().not_after.to_datetime().into(),
            machine: attribute(&certificate, MACHINE_ATTRIBUTE),
            node: attribute(&certificate, NODE_ATTRIBUTE),
            disposable: attribute(&certificate, DISPOSABLE_ATTRIBUTE),
        })
    }

    /// Whether its key must stay off the disk, so that a copy of its holder's files cannot do what the holder can.
    pub fn is_only_for_memory(&self) -> bool {
        self.machine.is_some() && self.disposable.is_some_and(|disposable| !disposable.is_first)
    }

    /// Returns the facts with the service name that the identity has in `domain`.
    pub fn in_domain(self, domain: &TrustDomain) -> Self {
        Self { id: domain.resolve_service(self.id), ..self }
    }
}

/// Whether the key of `root`, a root of the built-in authority, has signed `message`.
pub fn is_signed_by_root(root: &CertificateDer<'_>, message: &[u8], signature: &[u8]) -> bool {
    X509Certificate::from_der(root.as_ref()).is_ok_and(|(_, root)| {
        let key = &root.public_key().subject_public_key.data;
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, key).verify(message, signature).is_ok()
    })
}

pub(super) fn attribute<T: FromStr>(certificate: &X509Certificate<'_>, kind: &[u64]) -> Option<T> {
    let mut attributes = certificate.subject().iter_attributes();
    let found = attributes
        .find(|found| found.attr_type().iter().is_some_and(|arcs| arcs.eq(kind.iter().copied())))?;
    found.as_str().ok()?.parse().ok()
}

/// Returns the validity of any certificate; `None` if it cannot be parsed.
pub(super) fn validity(der: &CertificateDer<'_>) -> Option<(SystemTime, SystemTime)> {
    let (_, certificate) = X509Certificate::from_der(der.as_ref()).ok()?;
    let validity = certificate.validity();
    Some((validity.not_before.to_datetime().into(), validity.not_after.to_datetime().into()))
}

/// Whether the key usage of a certificate includes signing certificates or revocation lists.
pub(super) fn may_sign_others(der: &CertificateDer<'_>) -> bool {
    X509Certificate::from_der(der.as_ref()).is_ok_and(|(_, certificate)| {
        certificate.extensions().iter().any(|extension| {
            matches!(extension.parsed_extension(), ParsedExtension::KeyUsage(usage) if usage.key_cert_sign() || usage.crl_sign())
        })
    })
}

/// Returns the only identity among the alternative names.
fn identity(certificate: &X509Certificate<'_>) -> Result<SpiffeId, CertificateError> {
    let mut uris = alternative_names(certificate).filter_map(uri);
    let found = uris.next().ok_or(CertificateError::NoIdentity)?;
    if uris.next().is_some() {
        return Err(CertificateError::SeveralIdentities);
    }
    found.parse().map_err(CertificateError::NotSpiffe)
}

/// Returns the alternative names of a certificate. All extensions of this kind are read, because a second one could
/// contain another identity.
pub(super) fn alternative_names<'c>(
    certificate: &'c X509Certificate<'_>,
) -> impl Iterator<Item = &'c GeneralName<'c>> {
    certificate.extensions().iter().flat_map(|extension| extension_names(extension.parsed_extension()))
}

/// Returns the alternative names in an extension; none if it is of another kind.
pub(super) fn extension_names<'c>(extension: &'c ParsedExtension<'_>) -> &'c [GeneralName<'c>] {
    match extension {
        ParsedExtension::SubjectAlternativeName(names) => &names.general_names,
        _ => &[],
    }
}

/// Returns a name as URI, if it is one.
pub(super) fn uri<'c>(name: &'c GeneralName<'_>) -> Option<&'c str> {
    match name {
        GeneralName::URI(uri) => Some(uri),
        _ => None,
    }
}
