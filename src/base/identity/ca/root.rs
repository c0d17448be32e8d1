//! Creates root certificates and loads them for signing. Their keys are encrypted. `authority.rs` stores both.

use std::{ops::RangeInclusive, path::Path, time::Duration};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData as _, SerialNumber,
};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, pem::PemObject as _};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{
    Stamp,
    error::CaError,
    seal::Keys,
    state::{CaState, Root},
};
use crate::{
    certificate::attribute,
    names::{Fingerprint, Serial},
};
use outrigger_types::TrustDomain;

/// Creates a root with its encrypted key: ECDSA P-256. It may sign leaf certificates and revocation lists, but no
/// intermediates. `generations` ends with its own, and begins with its [`Root::oldest_pin`].
pub(super) fn generate(
    keys: &Keys,
    trust_domain: &TrustDomain,
    generations: RangeInclusive<u32>,
    ttl: Duration,
    now: Stamp,
) -> Result<(Root, Vec<u8>), CaError> {
    let failed = |source| CaError::Generate { what: "a root", source };
    let (oldest_pin, generation) = generations.into_inner();
    let (not_before, not_after) = (now.minus(SKEW), now.plus(ttl));
    let mut params = CertificateParams::default();
    params.not_before = not_before.system_time().into();
    params.not_after = not_after.system_time().into();
    params.serial_number = Some(SerialNumber::from_slice(&Serial::random()?.0));
    params.distinguished_name = DistinguishedName::new();
    // The generation makes the names of roots unique, because revocation lists are matched by name.
    params.distinguished_name.push(DnType::CommonName, format!("Outrigger CA {trust_domain} {generation}"));
    if oldest_pin < generation {
        params.distinguished_name.push(DnType::from_oid(OLDEST_PIN), oldest_pin.to_string());
    }
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
    let certificate = params.self_signed(&key).map_err(failed)?;
    let fingerprint = Fingerprint::of(certificate.der());
    let root = Root { generation, not_before, not_after, fingerprint, certificate: certificate.pem() };
    Ok((root, keys.seal(&key_purpose(generation), key.serialized_der())?))
}

/// Returns a root with its decrypted key, for signing. `path` is the key's file, for errors.
pub(super) fn issuer(
    keys: &Keys,
    root: &Root,
    sealed: &[u8],
    path: &Path,
) -> Result<Issuer<'static, KeyPair>, CaError> {
    let damaged = |reason: &str| CaError::Damaged { path: path.to_owned(), reason: reason.to_owned() };
    let failed = |source| CaError::Generate { what: "a signature", source };
    let key = PrivatePkcs8KeyDer::from(keys.open(&key_purpose(root.generation), sealed, path)?);
    let key = KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ECDSA_P256_SHA256)
        .map_err(|_| damaged("it does not contain an ECDSA P-256 private key"))?;
    let der = CertificateDer::from_pem_slice(root.certificate.as_bytes())
        .map_err(|_| damaged("its certificate in the state is invalid"))?;
    let parsed = X509Certificate::from_der(&der);
    let matches_key = parsed.is_ok_and(|(_, root)| root.public_key().raw == key.subject_public_key_info());
    if !matches_key {
        return Err(damaged("the key does not match its certificate in the state"));
    }
    Issuer::from_ca_cert_der(&der, key).map_err(failed)
}

impl Root {
    /// The oldest generation whose join tokens stay usable while this root signs. A root of release 0.5 has ended all
    /// earlier ones. It is in the certificate, because that release rejects a new field of the state.
    pub(super) fn oldest_pin(&self) -> u32 {
        let der = CertificateDer::from_pem_slice(self.certificate.as_bytes()).ok();
        let named = der.and_then(|der| attribute(&X509Certificate::from_der(&der).ok()?.1, OLDEST_PIN));
        named.unwrap_or(self.generation)
    }
}

impl CaState {
    /// [`Root::oldest_pin`] of the signing root.
    pub(super) fn oldest_pin(&self) -> u32 {
        let signing = self.roots.iter().find(|root| root.generation == self.signing);
        signing.map_or(self.signing, Root::oldest_pin)
    }
}

fn key_purpose(generation: u32) -> String {
    format!("private key of root {generation}")
}

/// The attribute `generationQualifier` (RFC 4519 §2.11).
const OLDEST_PIN: &[u64] = &[2, 5, 4, 44];
/// Certificates are backdated by this time, for peers whose clocks are slow.
pub const SKEW: Duration = Duration::from_secs(300);
