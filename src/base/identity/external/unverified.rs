//! TLS without a check of the server, for probes of the local application: the kubelet makes none either.

use std::{net::IpAddr, sync::Arc};

use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use super::{ExternalTls, ExternalTlsError};
use crate::{Alpn, TlsVersion, crypto::provider};

impl ExternalTls {
    /// Accepts any server, and offers HTTP/2 and HTTP/1.1. `own` must be an address of this machine.
    ///
    /// # Errors
    /// [`ExternalTlsError::Versions`].
    pub fn unverified(own: IpAddr) -> Result<Self, ExternalTlsError> {
        let mut config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_protocol_versions(TlsVersion::V12.accepted_versions())
            .map_err(ExternalTlsError::Versions)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AnyServer))
            .with_no_client_auth();
        config.alpn_protocols = [Alpn::Http2, Alpn::Http1].map(|alpn| alpn.as_bytes().to_vec()).into();
        let config = Arc::new(config);
        Ok(Self { name: own.into(), configs: std::array::from_fn(|_| Arc::clone(&config)), fingerprint: 0 })
    }
}

/// Does not check signatures either. That would prove nothing, and fail for certificates of X.509 version 1.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
