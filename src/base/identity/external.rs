//! TLS to services outside of the mesh: trusted roots, client certificate, oldest TLS version. Only creates
//! configurations. `mesh.rs` has the TLS within the mesh.

mod unverified;
mod verifier;

use std::{
    borrow::Cow,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use ::aws_lc_rs::digest::{Context, SHA256};
use rustls::{
    ClientConfig,
    crypto::aws_lc_rs,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName},
};

use self::verifier::Verifier;
use super::{
    Alpn, TlsVersion, Validity,
    bounded_file::{self, FileError, Readers},
    encoded::{self, EncodedError},
    wording,
};
use outrigger_types::EndpointAddress;

/// TLS parameters for a service outside of the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExternalTlsParams {
    /// The server name for SNI and for certificate verification; `None` if the caller supplies it.
    pub server_name: Option<Arc<str>>,
    /// The trusted roots.
    pub roots: Roots,
    /// The client certificate; `None` presents none.
    pub client: Option<ClientFiles>,
    /// The oldest accepted TLS version.
    pub min_version: TlsVersion,
}

impl ExternalTlsParams {
    /// The files that it names.
    pub fn files(&self) -> Vec<&Path> {
        let roots = match &self.roots {
            Roots::System | Roots::Given(_) => None,
            Roots::File(path) => Some(path),
        };
        let client = self.client.iter().flat_map(|client| [&client.certificate, &client.key]);
        roots.into_iter().chain(client).map(PathBuf::as_path).collect()
    }

    /// Checks the files, and returns the validities of the client's chain and of the last root. Blocks.
    ///
    /// # Errors
    /// As [`client_config`].
    pub fn validities(&self) -> Result<Vec<Validity>, ExternalTlsError> {
        client_config(self, &[])?;
        let mut found = Vec::new();
        if let Some(ClientFiles { certificate, key }) = &self.client {
            let chain = encoded::sort_chain(read_certificates(certificate)?, &read_key(key)?);
            found = Validity::of_chain(&chain, &[]);
        }
        if let Roots::File(path) = &self.roots {
            found.extend(Validity::of_bundle(&read_certificates(path)?));
        }
        Ok(found)
    }
}

/// Source of the trusted roots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Roots {
    /// The roots that the operating system trusts.
    System,
    /// Only the roots in this PEM file.
    File(PathBuf),
    /// Only these roots, in PEM.
    Given(Arc<str>),
}

impl Roots {
    /// The validity of the last of the roots that are given as text.
    pub fn given_validity(&self) -> Option<Validity> {
        let Self::Given(pem) = self else { return None };
        Validity::of_bundle(&encoded::certificates(pem.as_bytes()).ok()?)
    }
}

/// A client certificate with its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientFiles {
    /// PEM: the certificate, followed by its intermediates.
    pub certificate: PathBuf,
    /// PEM: the key. Must not be writable by others.
    pub key: PathBuf,
}

/// Reason why there is no configuration. The message names the file and the error.
#[derive(Debug, thiserror::Error)]
pub enum ExternalTlsError {
    /// A file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file does not contain the expected content.
    #[error("{} has no {what}, neither in PEM nor in DER form", .path.display())]
    Empty {
        /// The file.
        path: PathBuf,
        /// The expected content.
        what: &'static str,
    },
    /// The file's content is invalid.
    #[error("{}: invalid {what}: {reason}", .path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The expected content.
        what: &'static str,
        /// The parser's error.
        reason: String,
    },
    /// Certificate and key do not match, or the kind of key is not supported.
    #[error("the certificate {} and the key {} cannot be used together: {reason}", .certificate.display(), .key.display())]
    Mismatch {
        /// The certificate.
        certificate: PathBuf,
        /// The key.
        key: PathBuf,
        /// The library's error.
        reason: String,
    },
    /// The operating system has no trusted roots.
    #[error("the system has no trusted certificate authorities ({0}): install them, or set `ca_file`")]
    NoSystemRoots(String),
    /// The server name is invalid.
    #[error("{0:?} is not a valid server name; set `server_name`")]
    InvalidServerName(String),
    /// The crypto provider does not support the TLS versions.
    #[error("these TLS versions are not supported")]
    Versions(#[source] rustls::Error),
}

/// Creates a client configuration that offers the protocols `alpn` in this order. Reads files, and once per process the
/// roots of the system: not for the data plane.
///
/// # Errors
/// See [`ExternalTlsError`].
pub fn client_config(
    params: &ExternalTlsParams,
    alpn: &[&[u8]],
) -> Result<Arc<ClientConfig>, ExternalTlsError> {
    let roots = match &params.roots {
        Roots::System => system_roots()?,
        Roots::File(path) => Arc::new(roots_of(read_certificates(path)?, path)?),
        Roots::Given(pem) => {
            let name = Path::new("`ca`");
            let found =
                encoded::certificates(pem.as_bytes()).map_err(|error| unusable(name, CERTIFICATE, &error))?;
            Arc::new(roots_of(found, name)?)
        }
    };
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(params.min_version.accepted_versions())
        .map_err(ExternalTlsError::Versions)?
        .dangerous()
        .with_custom_certificate_verifier(roots);
    let mut config = match &params.client {
        None => builder.with_no_client_auth(),
        Some(ClientFiles { certificate, key }) => {
            let (chain, secret) = (read_certificates(certificate)?, read_key(key)?);
            builder.with_client_auth_cert(encoded::sort_chain(chain, &secret), secret).map_err(|error| {
                ExternalTlsError::Mismatch {
                    certificate: certificate.clone(),
                    key: key.clone(),
                    reason: wording::tls_error(&error),
                }
            })?
        }
    };
    config.alpn_protocols = alpn.iter().map(|protocol| protocol.to_vec()).collect();
    Ok(Arc::new(config))
}

/// TLS client configurations for one service outside of the mesh.
#[derive(Clone, Debug)]
pub struct ExternalTls {
    /// The server name for SNI and certificate verification.
    pub name: ServerName<'static>,
    configs: [Arc<ClientConfig>; 3],
    /// A hash of configuration and files. Equal as long as neither changes.
    pub fingerprint: u64,
}

impl ExternalTls {
    /// Reads the files of `params`. Blocks.
    ///
    /// # Errors
    /// As [`client_config`]; also if the server name is invalid.
    pub fn new(params: &ExternalTlsParams) -> Result<Self, ExternalTlsError> {
        let name = params.server_name.as_deref().unwrap_or_default();
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| ExternalTlsError::InvalidServerName(name.to_owned()))?;
        Self::named(name, params)
    }

    /// Like [`ExternalTls::new`], for servers that each have a name of their own; see [`ExternalTls::to_host`]. Without
    /// one, no certificate is accepted.
    ///
    /// # Errors
    /// As [`client_config`].
    pub fn for_each_host(params: &ExternalTlsParams) -> Result<Self, ExternalTlsError> {
        Self::named(no_name(), params)
    }

    /// Whether all its servers have the same name.
    pub fn has_name(&self) -> bool {
        self.name != no_name()
    }

    /// Returns the settings for the server `host`, which is a name or an IP address.
    pub fn to_host(&self, host: Option<&str>) -> Cow<'_, Self> {
        match host.filter(|_| !self.has_name()).and_then(|host| ServerName::try_from(host.to_owned()).ok()) {
            Some(name) => Cow::Owned(Self { name, ..self.clone() }),
            None => Cow::Borrowed(self),
        }
    }

    /// Like [`ExternalTls::to_host`]. A server without a `host` must prove its `address`.
    pub fn to_endpoint(&self, host: Option<&str>, address: &EndpointAddress) -> Cow<'_, Self> {
        match (host, address) {
            (None, EndpointAddress::Tcp(address)) if !self.has_name() => {
                Cow::Owned(Self { name: address.ip().to_canonical().into(), ..self.clone() })
            }
            _ => self.to_host(host),
        }
    }

    fn named(name: ServerName<'static>, params: &ExternalTlsParams) -> Result<Self, ExternalTlsError> {
        // First: if the files change meanwhile, the next reading has another one.
        let fingerprint = fingerprint(params)?;
        // Connections that are forwarded as bytes offer no ALPN protocol, since they may carry any.
        let config = |alpn: &[&[u8]]| client_config(params, alpn);
        let http1 = config(&[Alpn::Http1.as_bytes()])?;
        let http2 = config(&[Alpn::Http2.as_bytes()])?;
        Ok(Self { name, configs: [http1, http2, config(&[])?], fingerprint })
    }

    /// Whether it was made from `params` and from what their files contain now. Blocks.
    pub fn is_current(&self, params: &ExternalTlsParams) -> bool {
        fingerprint(params).is_ok_and(|current| current == self.fingerprint)
    }

    /// The rustls configuration for `alpn`.
    pub fn config(&self, alpn: Alpn) -> Arc<ClientConfig> {
        Arc::clone(&self.configs[alpn as usize])
    }
}

/// Stands for a name that each server supplies: the unspecified address, which is no server's.
fn no_name() -> ServerName<'static> {
    IpAddr::V4(Ipv4Addr::UNSPECIFIED).into()
}

fn fingerprint(params: &ExternalTlsParams) -> Result<u64, FileError> {
    let mut digest = Context::new(&SHA256);
    // Names and paths; the file contents follow.
    digest.update(format!("{params:?}").as_bytes());
    let ExternalTlsParams { roots, client, .. } = params;
    if let Roots::File(path) = roots {
        digest.update(&bounded_file::read(path, Readers::Anybody)?);
    }
    if let Some(ClientFiles { certificate, key }) = client {
        digest.update(&bounded_file::read(certificate, Readers::Anybody)?);
        digest.update(&bounded_file::read(key, Readers::AnybodyWithWarning)?);
    }
    let first = digest
        .finish()
        .as_ref()
        .iter()
        .take(8)
        .fold(0, |fingerprint, byte| fingerprint << 8 | u64::from(*byte));
    Ok(first)
}

/// Failures are not cached, so that installing the roots does not require a restart.
fn system_roots() -> Result<Arc<Verifier>, ExternalTlsError> {
    static LOADED: OnceLock<Arc<Verifier>> = OnceLock::new();
    if let Some(roots) = LOADED.get() {
        return Ok(Arc::clone(roots));
    }
    let found = rustls_native_certs::load_native_certs();
    let mut roots = Verifier::empty();
    // Roots that cannot be parsed are skipped.
    let ignored = found.certs.into_iter().filter_map(|certificate| roots.add(certificate).err()).count();
    if roots.is_empty() {
        let reason = found.errors.first().map_or_else(|| format!("{ignored} unusable"), ToString::to_string);
        return Err(ExternalTlsError::NoSystemRoots(reason));
    }
    Ok(Arc::clone(LOADED.get_or_init(|| Arc::new(roots))))
}

fn roots_of(certificates: Vec<CertificateDer<'static>>, path: &Path) -> Result<Verifier, ExternalTlsError> {
    let mut roots = Verifier::empty();
    for certificate in certificates {
        // The operator chose each of these certificates, so an unusable one is an error.
        roots.add(certificate).map_err(|error| malformed(path, CERTIFICATE, &wording::tls_error(&error)))?;
    }
    Ok(roots)
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ExternalTlsError> {
    let content = bounded_file::read(path, Readers::Anybody)?;
    encoded::certificates(&content).map_err(|error| unusable(path, CERTIFICATE, &error))
}

fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, ExternalTlsError> {
    let content = bounded_file::read(path, Readers::AnybodyWithWarning)?;
    encoded::private_key(&content).map_err(|error| unusable(path, KEY, &error))
}

fn unusable(path: &Path, what: &'static str, error: &EncodedError) -> ExternalTlsError {
    match error {
        EncodedError::Missing => ExternalTlsError::Empty { path: path.to_owned(), what },
        error => malformed(path, what, error),
    }
}

fn malformed(path: &Path, what: &'static str, reason: &dyn std::fmt::Display) -> ExternalTlsError {
    ExternalTlsError::Malformed { path: path.to_owned(), what, reason: reason.to_string() }
}

const CERTIFICATE: &str = "certificate";
const KEY: &str = "private key";

#[cfg(test)]
mod tests;
