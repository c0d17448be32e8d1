//! TLS for clients outside of the mesh, which present no certificate and ask for a DNS name (SNI): selects a
//! certificate by that name, and reloads certificates without replacing the configuration. `mesh.rs` has the TLS within
//! the mesh.

use std::{
    ops::RangeInclusive,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::SystemTime,
};

use rustls::{
    ServerConfig, SignatureScheme,
    pki_types::CertificateDer,
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, prelude::FromDer};

use super::{
    Alpn, TlsVersion, Validity,
    bounded_file::{FileError, Readers, read},
    certificate::alternative_names,
    crypto::provider,
    encoded::{self, EncodedError},
    sha256,
};
use outrigger_rt::clock;
use outrigger_types::Live;

/// Certificates of a listener for clients outside of the mesh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeParams {
    /// At least one; the first is the default for clients without SNI.
    pub certificates: Vec<EdgeFiles>,
    /// The oldest accepted TLS version.
    pub version: TlsVersion,
}

/// A certificate with its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeFiles {
    /// PEM: the certificate, followed by its intermediates.
    pub cert: PathBuf,
    /// PEM: the key. Must not be writable by others.
    pub key: PathBuf,
}

/// Reason why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum EdgeError {
    /// A file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// A file does not contain a certificate or a key.
    #[error("{} contains no usable {what}: {reason}", .path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The expected content.
        what: &'static str,
        /// The reason.
        reason: EncodedError,
    },
    /// Certificate and key do not match.
    #[error("the key {} does not match the certificate {}", .key.display(), .cert.display())]
    Mismatch {
        /// The certificate.
        cert: PathBuf,
        /// The key.
        key: PathBuf,
    },
    /// A bug in this program.
    #[error("the TLS library rejected its configuration")]
    Settings(#[source] rustls::Error),
}

/// A certificate and the names that it is valid for.
#[derive(Debug)]
struct ServerCertificate {
    names: Vec<String>,
    /// When all of its chain is valid.
    period: RangeInclusive<SystemTime>,
    certified: Arc<CertifiedKey>,
}

/// What keeps a certificate from being the best for a client. The worst flaw comes first, so the least value wins.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Flaws {
    has_unsupported_key: bool,
    is_for_other_names: bool,
    is_out_of_date: bool,
    needs_wildcard: bool,
}

impl ServerCertificate {
    /// Compares it with what a client has asked for. rustls has limited `schemes` to those of the client's cipher suites.
    fn flaws(&self, requested: Option<&str>, schemes: &[SignatureScheme], now: SystemTime) -> Flaws {
        let is_requested = |name: &&String| requested.is_some_and(|requested| matches_name(name, requested));
        let is_for_other_names = !self.names.iter().any(|name| is_requested(&name));

        Flaws {
            has_unsupported_key: self.certified.key.choose_scheme(schemes).is_none(),
            is_for_other_names,
            // The default stays the first one: a client without a server name expects the addresses in it.
            is_out_of_date: !is_for_other_names && !self.period.contains(&now),
            needs_wildcard: self.names.iter().filter(is_requested).all(|name| name.starts_with('*')),
        }
    }
}

/// Contents of the certificate and key files.
type Contents = Vec<(Vec<u8>, Vec<u8>)>;

/// The TLS of one listener.
#[derive(Debug)]
pub struct EdgeTls {
    params: EdgeParams,
    certificates: Arc<Live<Vec<ServerCertificate>>>,
    /// Digests of the files in use, which avoid a second copy of the keys.
    digests: Mutex<Vec<[u8; 32]>>,
    /// The rustls configuration.
    pub config: Arc<ServerConfig>,
}

#[derive(Debug)]
struct SniResolver(Arc<Live<Vec<ServerCertificate>>>);

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let certificates = self.0.peek();
        let now = clock::wall();
        let flaws = |certificate: &&ServerCertificate| {
            certificate.flaws(hello.server_name(), hello.signature_schemes(), now)
        };

        // A client that asked for another name rejects the certificate itself, with a better error than an alert could
        // give. Of equal certificates, the first wins.
        certificates.iter().min_by_key(flaws).map(|best| Arc::clone(&best.certified))
    }
}

impl EdgeTls {
    /// Reads the certificates. Blocks.
    ///
    /// # Errors
    /// See [`EdgeError`].
    pub fn new(params: &EdgeParams) -> Result<Self, EdgeError> {
        let contents = read_files(params)?;
        let certificates = Arc::new(Live::new(Arc::new(parse_all(params, &contents)?)));
        let mut config = ServerConfig::builder_with_provider(Arc::clone(provider()))
            .with_protocol_versions(params.version.accepted_versions())
            .map_err(EdgeError::Settings)?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SniResolver(Arc::clone(&certificates))));
        config.alpn_protocols = [Alpn::Http2, Alpn::Http1].map(|alpn| alpn.as_bytes().to_vec()).into();
        if let Ok(ticketer) = rustls::crypto::aws_lc_rs::Ticketer::new() {
            config.ticketer = ticketer;
        }
        let digests = Mutex::new(fingerprints(&contents));
        Ok(Self { params: params.clone(), certificates, digests, config: Arc::new(config) })
    }

    /// What it was made from.
    pub fn params(&self) -> &EdgeParams {
        &self.params
    }

    /// Reads the files again. If they have changed and are all valid, uses them and returns `true`. Blocks.
    ///
    /// # Errors
    /// See [`EdgeError`]; the current certificates remain in use.
    pub fn reload_if_changed(&self) -> Result<bool, EdgeError> {
        let contents = read_files(&self.params)?;
        let found = fingerprints(&contents);
        let mut digests = self.digests.lock().unwrap_or_else(PoisonError::into_inner);
        if *digests == found {
            return Ok(false);
        }
        let certificates = parse_all(&self.params, &contents)?;
        drop(self.certificates.swap(Arc::new(certificates)));
        *digests = found;
        Ok(true)
    }

    /// The validities of all chains in use.
    pub fn validities(&self) -> Vec<Validity> {
        self.certificates.load().iter().flat_map(|one| Validity::of_chain(&one.certified.cert, &[])).collect()
    }
}

fn read_files(params: &EdgeParams) -> Result<Contents, EdgeError> {
    let read_pair = |files: &EdgeFiles| {
        Ok((read(&files.cert, Readers::Anybody)?, read(&files.key, Readers::AnybodyWithWarning)?))
    };
    params.certificates.iter().map(read_pair).collect()
}

fn fingerprints(contents: &Contents) -> Vec<[u8; 32]> {
    contents.iter().flat_map(|(cert, key)| [sha256(cert), sha256(key)]).collect()
}

fn parse_all(params: &EdgeParams, contents: &Contents) -> Result<Vec<ServerCertificate>, EdgeError> {
    params.certificates.iter().zip(contents).map(|(files, (cert, key))| parse_one(files, cert, key)).collect()
}

fn parse_one(files: &EdgeFiles, cert: &[u8], key: &[u8]) -> Result<ServerCertificate, EdgeError> {
    let no_certificate =
        |reason| EdgeError::Malformed { path: files.cert.clone(), what: "certificate", reason };
    let no_key = |reason| EdgeError::Malformed { path: files.key.clone(), what: "private key", reason };
    let chain = encoded::certificates(cert).map_err(no_certificate)?;
    let key = encoded::private_key(key).map_err(no_key)?;
    let certified = encoded::certified(chain, key).map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            EdgeError::Mismatch { cert: files.cert.clone(), key: files.key.clone() }
        }
        _ => no_key(EncodedError::Unsupported),
    })?;
    let names = certified.cert.first().and_then(dns_names);
    let names = names.ok_or_else(|| no_certificate(EncodedError::Damaged(1)))?;

    let chain = Validity::of_chain(&certified.cert, &[]);
    let start = chain.iter().map(|link| link.not_before).max().unwrap_or(SystemTime::UNIX_EPOCH);
    let end = chain.iter().map(|link| link.not_after).min().unwrap_or(SystemTime::UNIX_EPOCH);
    Ok(ServerCertificate { names, period: start..=end, certified: Arc::new(certified) })
}

/// Returns the DNS names that a certificate is valid for.
fn dns_names(leaf: &CertificateDer<'_>) -> Option<Vec<String>> {
    let (_, certificate) = X509Certificate::from_der(leaf.as_ref()).ok()?;
    let names = alternative_names(&certificate).filter_map(|name| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase()),
        _ => None,
    });
    Some(names.collect())
}

/// Whether a name in a certificate matches the requested one: the same name, or with `*` one more label (RFC 6125
/// §6.4.3).
fn matches_name(name: &str, requested: &str) -> bool {
    let requested = requested.strip_suffix('.').unwrap_or(requested).to_ascii_lowercase();
    match name.strip_prefix("*.") {
        None => name == requested,
        Some(parent) => {
            requested.split_once('.').is_some_and(|(label, rest)| !label.is_empty() && rest == parent)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_covers_one_label_and_no_more() {
        assert!(matches_name("shop.example", "Shop.Example"));
        assert!(matches_name("*.shop.example", "a.shop.example"));
        assert!(!matches_name("*.shop.example", "shop.example"));
        assert!(!matches_name("*.shop.example", "a.b.shop.example"));
        assert!(!matches_name("*.shop.example", ".shop.example"));
    }

    #[test]
    fn a_wildcard_with_a_key_that_the_client_supports_beats_an_exact_name_without() {
        let certificate = |name: &str, algorithm| {
            let key = rcgen::KeyPair::generate_for(algorithm).unwrap();
            let signed = rcgen::CertificateParams::new([name.to_owned()]).unwrap().self_signed(&key).unwrap();
            let files = EdgeFiles { cert: PathBuf::new(), key: PathBuf::new() };
            parse_one(&files, signed.pem().as_bytes(), key.serialize_pem().as_bytes()).unwrap()
        };
        let exact = certificate("www.example", &rcgen::PKCS_ED25519);
        let wildcard = certificate("*.example", &rcgen::PKCS_ECDSA_P256_SHA256);

        let is_exact_better = |schemes: &[SignatureScheme]| {
            let [exact, wildcard] =
                [&exact, &wildcard].map(|own| own.flaws(Some("www.example"), schemes, clock::wall()));
            exact < wildcard
        };
        assert!(is_exact_better(&[SignatureScheme::ECDSA_NISTP256_SHA256, SignatureScheme::ED25519]));
        assert!(!is_exact_better(&[SignatureScheme::ECDSA_NISTP256_SHA256]));
    }

    #[test]
    fn the_final_dot_of_a_requested_name_is_ignored() {
        assert!(matches_name("shop.example", "shop.example."));
        assert!(matches_name("*.shop.example", "a.shop.example."));
    }
}
