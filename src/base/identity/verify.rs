//! Callbacks of rustls during a handshake: verify the peer's certificate, and select our own.

use std::sync::Arc;

use rustls::{
    CertificateError as Tls, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme,
    client::{
        ResolvesClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        ClientHello, ResolvesServerCert,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
};

use super::{
    CertificateInfo, Material,
    ca::Fingerprint,
    crypto::provider,
    refusal::to_tls,
    trust::{Purpose, Trust},
};
use outrigger_types::{Live, SpiffeId, TrustDomain};

/// The part that is the same in all verifiers: a handshake must be signed with the key of the certificate.
macro_rules! signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, cert, dss, &provider().signature_verification_algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, cert, dss, &provider().signature_verification_algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            provider().signature_verification_algorithms.supported_schemes()
        }
    };
}
pub(crate) use signature_checks;

/// Verifies client certificates against the current roots.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) material: Arc<Live<Material>>,
    /// Whether clients of federated trust domains are accepted.
    pub(super) accepts_federated: bool,
    /// Whether clients without a certificate are rejected. Invalid certificates always are.
    pub(super) is_mandatory: bool,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    /// No hints: roots change, and a client that follows outdated hints would present no certificate.
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let material = self.material.load();
        let verified = match self.accepts_federated {
            true => material.trust.check_federated_chain(end_entity, intermediates, now, Purpose::Client),
            false => material.trust.check_chain(end_entity, intermediates, now, Purpose::Client),
        };
        verified.map(|_| ClientCertVerified::assertion()).map_err(|error| to_tls(&error))
    }

    signature_checks!();
}

/// The servers that a client accepts.
#[derive(Debug)]
pub(super) enum ServerVerifier {
    /// Any member of the mesh.
    Member(Arc<Live<Material>>),
    /// The workload with this identity, which may be in a federated trust domain.
    Workload(Arc<Live<Material>>, SpiffeId),
    /// The certificate authority, if its chain contains a root with one of these fingerprints. Without a trust domain, the
    /// one that this root has signed counts.
    Authority(Option<TrustDomain>, Vec<Fingerprint>),
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = match self {
            Self::Member(material) => {
                material.load().trust.check_chain(end_entity, intermediates, now, Purpose::Server)
            }
            Self::Workload(material, _) => {
                material.load().trust.check_federated_chain(end_entity, intermediates, now, Purpose::Server)
            }
            Self::Authority(domain, pins) => {
                let unknown = || Error::InvalidCertificate(Tls::UnknownIssuer);
                let is_pinned = |root: &&CertificateDer<'_>| pins.contains(&Fingerprint::of(root));
                let root = intermediates.iter().find(is_pinned).ok_or_else(unknown)?;
                let claimed = || CertificateInfo::read(end_entity).ok()?.id.trust_domain().parse().ok();
                let domain = domain.clone().or_else(claimed).ok_or_else(unknown)?;
                let trust = Trust::new(domain.clone(), vec![root.clone().into_owned()], &[]);
                let verified =
                    trust.map_err(|_| unknown())?.check_chain(end_entity, &[], now, Purpose::Server);
                if verified.as_ref().is_ok_and(|presented| presented.id != domain.authority()) {
                    return Err(Error::InvalidCertificate(Tls::NotValidForName));
                }
                verified
            }
        };
        let presented = verified.map_err(|error| to_tls(&error))?.id;
        match self {
            Self::Workload(_, expected) if !expected.is_satisfied_by(&presented) => {
                // The identity is decisive, not the DNS name, because the server at this address may be any workload.
                Err(Error::InvalidCertificate(Tls::NotValidForNameContext {
                    expected: ServerName::try_from(expected.service().unwrap_or("service").to_owned())
                        .unwrap_or_else(|_| no_name()),
                    presented: vec![presented.to_string()],
                }))
            }
            Self::Member(_) | Self::Workload(..) | Self::Authority(..) => Ok(ServerCertVerified::assertion()),
        }
    }

    signature_checks!();
}

/// Presents the current certificate.
#[derive(Debug)]
pub(super) struct CertResolver {
    pub(super) material: Arc<Live<Material>>,
    /// Server names (SNI) that clients may use.
    pub(super) names: Vec<String>,
}

impl ResolvesClientCert for CertResolver {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.material.peek().leaf.presented()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ResolvesServerCert for CertResolver {
    /// `None`, and an alert, for another server name: the client has reached the wrong server and should learn that
    /// before it sends data.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let known = |requested: &str| {
            let requested = requested.strip_suffix('.').unwrap_or(requested);
            self.names.iter().any(|name| name.eq_ignore_ascii_case(requested))
        };
        hello.server_name().is_none_or(known).then(|| self.material.peek().leaf.presented())?
    }
}

/// Placeholder if no server name is sent.
pub fn no_name() -> ServerName<'static> {
    ServerName::IpAddress(std::net::IpAddr::from([0, 0, 0, 0]).into())
}
