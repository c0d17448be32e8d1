//! The first handshake of a client that knows its mesh only by pins. If the authority has another root by now, the
//! handshake still completes, so that the client can ask for the roots in between (ADR 0088).

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    version::TLS13,
};

use super::{
    AuthorityClientTls, CertificateInfo,
    ca::Fingerprint,
    crypto::provider,
    verify::{ServerVerifier, signature_checks},
};
use outrigger_types::TrustDomain;

/// The configuration for one handshake, and its outcome.
#[derive(Debug)]
pub struct FirstContact {
    /// For one connection, on which nothing secret may be sent unless [`FirstContact::is_pinned`].
    pub tls: AuthorityClientTls,
    verifier: Arc<Verifier>,
}

impl FirstContact {
    /// Accepts what [`AuthorityClientTls::pinned`] accepts, and whoever claims to be an authority with another root.
    ///
    /// # Errors
    /// As [`AuthorityClientTls::joining`].
    pub fn new(domain: Option<&TrustDomain>, pins: &[Fingerprint]) -> Result<Self, Error> {
        let strict = ServerVerifier::Authority(domain.cloned(), pins.to_vec());
        let verifier = Arc::new(Verifier { strict, is_pinned: AtomicBool::new(false) });
        let config = ClientConfig::builder_with_provider(Arc::clone(provider()))
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&verifier) as _)
            .with_no_client_auth();
        Ok(Self { tls: AuthorityClientTls::from_config(config), verifier })
    }

    /// After a complete handshake: whether a pinned root has signed the certificate of the authority.
    pub fn is_pinned(&self) -> bool {
        self.verifier.is_pinned.load(Relaxed)
    }
}

#[derive(Debug)]
struct Verifier {
    strict: ServerVerifier,
    is_pinned: AtomicBool,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.strict.verify_server_cert(end_entity, intermediates, name, ocsp, now);
        self.is_pinned.store(verified.is_ok(), Relaxed);
        match verified {
            Err(Error::InvalidCertificate(CertificateError::UnknownIssuer))
                if claims_authority(end_entity) =>
            {
                Ok(ServerCertVerified::assertion())
            }
            other => other,
        }
    }

    signature_checks!();
}

fn claims_authority(certificate: &CertificateDer<'_>) -> bool {
    CertificateInfo::read(certificate).is_ok_and(|CertificateInfo { id, .. }| {
        id.trust_domain().parse::<TrustDomain>().is_ok_and(|domain| domain.authority() == id)
    })
}
