//! TLS without a check of the server, for probes of the local application: the kubelet makes none either. Also for health
//! checks that ask for it.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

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

    /// Accepts any server, and is otherwise like [`ExternalTls::for_each_host`]. Only for health checks.
    ///
    /// # Errors
    /// [`ExternalTlsError::Versions`].
    pub fn unverified_check() -> Result<Self, ExternalTlsError> {
        let any = Self::unverified(Ipv4Addr::UNSPECIFIED.into())?;
        let offering = |alpn: &[Alpn]| {
            let mut config = ClientConfig::clone(&any.configs[0]);
            config.alpn_protocols = alpn.iter().map(|alpn| alpn.as_bytes().to_vec()).collect();
            Arc::new(config)
        };
        Ok(Self { configs: [offering(&[Alpn::Http1]), offering(&[Alpn::Http2]), offering(&[])], ..any })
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
