//! Certificates for tests: an authority that issues valid and invalid ones, and the directory with the certificates of
//! one sidecar. They are valid around the current time. TLS connections are in tls.rs.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose as Usage, IsCa, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
    SanType, SerialNumber,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde_json::{Value, json};

use super::sidecar::Directory;

pub(crate) const HOUR: Duration = Duration::from_secs(3600);

/// Serial numbers of leaf certificates, unique within a process.
static SERIAL: AtomicU64 = AtomicU64::new(0x1000);

/// A certificate authority.
pub(crate) struct Authority(CertifiedIssuer<'static, KeyPair>);

/// Content of a leaf certificate.
pub(crate) struct CertSpec {
    pub(crate) uris: Vec<String>,
    pub(crate) names: Vec<&'static str>,
    pub(crate) addresses: Vec<std::net::IpAddr>,
    pub(crate) not_before: SystemTime,
    pub(crate) not_after: SystemTime,
    pub(crate) usages: Vec<Usage>,
    pub(crate) is_ca: bool,
}

impl CertSpec {
    /// A valid leaf certificate for a service of `mesh.local`.
    pub(crate) fn for_service(service: &str) -> Self {
        let now = SystemTime::now();
        Self {
            uris: vec![identity(service)],
            names: Vec::new(),
            addresses: Vec::new(),
            not_before: now - HOUR,
            not_after: now + HOUR,
            usages: vec![Usage::ServerAuth, Usage::ClientAuth],
            is_ca: false,
        }
    }

    /// A valid leaf certificate for a server outside of the mesh.
    pub(crate) fn for_dns_name(name: &'static str) -> Self {
        Self { uris: Vec::new(), names: vec![name], ..Self::for_service("nobody") }
    }
}

/// The SPIFFE ID of a service of `mesh.local`.
pub(crate) fn identity(service: &str) -> String {
    format!("spiffe://mesh.local/service/{service}")
}

/// A leaf certificate with its key.
#[derive(Clone)]
pub(crate) struct Credentials {
    /// PEM.
    pub(crate) chain: String,
    /// PEM.
    pub(crate) key: String,
    pub(crate) serial: u64,
}

impl Credentials {
    /// The certificate in DER.
    pub(crate) fn leaf(&self) -> CertificateDer<'static> {
        CertificateDer::from_pem_slice(self.chain.as_bytes())
            .expect("the generated certificate must be valid PEM")
    }

    /// The private key.
    pub(crate) fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::from_pem_slice(self.key.as_bytes()).expect("the generated key must be valid PEM")
    }
}

impl Authority {
    pub(crate) fn new(name: &str) -> Self {
        Self::until(name, SystemTime::now() + 24 * HOUR)
    }

    /// A root that expires at `not_after`.
    pub(crate) fn until(name: &str, not_after: SystemTime) -> Self {
        let key = KeyPair::generate().expect("generate the CA key");
        Self(
            CertifiedIssuer::self_signed(Self::params(name, not_after), key)
                .expect("self-sign the CA certificate"),
        )
    }

    /// An authority below this one.
    pub(crate) fn intermediate(&self, name: &str, not_after: SystemTime) -> Self {
        let key = KeyPair::generate().expect("generate the CA key");
        Self(
            CertifiedIssuer::signed_by(Self::params(name, not_after), key, &self.0)
                .expect("sign the CA certificate"),
        )
    }

    fn params(name: &str, not_after: SystemTime) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.not_before = (SystemTime::now() - 24 * HOUR).into();
        params.not_after = not_after.into();
        params
    }

    /// The authority's own certificate in PEM.
    pub(crate) fn root(&self) -> String {
        self.0.pem()
    }

    /// Issues a certificate with this content.
    pub(crate) fn issue(&self, spec: &CertSpec) -> Credentials {
        let serial = SERIAL.fetch_add(1, Ordering::Relaxed);
        let key = KeyPair::generate().expect("generate the leaf key");
        let mut params = CertificateParams::default();
        let uris = spec.uris.iter().map(|uri| SanType::URI(uri.as_str().try_into().expect("ASCII")));
        let names = spec.names.iter().map(|name| SanType::DnsName((*name).try_into().expect("ASCII")));
        let addresses = spec.addresses.iter().copied().map(SanType::IpAddress);
        params.subject_alt_names = uris.chain(names).chain(addresses).collect();
        params.not_before = spec.not_before.into();
        params.not_after = spec.not_after.into();
        params.extended_key_usages.clone_from(&spec.usages);
        params.serial_number = Some(SerialNumber::from(serial));
        if spec.is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        let leaf = params.signed_by(&key, &self.0).expect("sign the leaf certificate");
        Credentials { chain: leaf.pem(), key: key.serialize_pem(), serial }
    }

    /// Issues a valid certificate for a service.
    pub(crate) fn service(&self, name: &str) -> Credentials {
        self.issue(&CertSpec::for_service(name))
    }

    /// Returns a revocation list with `serials` in PEM.
    pub(crate) fn revoke(&self, serials: &[u64]) -> String {
        self.revoke_until(serials, SystemTime::now() + HOUR)
    }

    /// The same with a list that is valid until `end`.
    pub(crate) fn revoke_until(&self, serials: &[u64], end: SystemTime) -> String {
        let hour_ago = SystemTime::now() - HOUR;
        let revoked = |serial: &u64| RevokedCertParams {
            serial_number: SerialNumber::from(*serial),
            revocation_time: hour_ago.into(),
            reason_code: None,
            invalidity_date: None,
        };
        let params = CertificateRevocationListParams {
            this_update: hour_ago.into(),
            next_update: end.into(),
            crl_number: SerialNumber::from(1_u64),
            issuing_distribution_point: None,
            revoked_certs: serials.iter().map(revoked).collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.0).and_then(|list| list.pem()).expect("sign and encode the CRL")
    }
}

/// Directory with the certificate files of one sidecar; removed when dropped.
pub(crate) struct CertDir(Directory);

impl CertDir {
    /// Creates one with these credentials and roots, and no revocation list.
    pub(crate) fn new(credentials: &Credentials, roots: &str) -> Self {
        let dir = Self(Directory::new());
        dir.put(credentials);
        dir.write("ca.pem", roots);
        dir
    }

    /// Creates one for a service, with all files from one authority.
    pub(crate) fn for_service(authority: &Authority, service: &str) -> Self {
        Self::new(&authority.service(service), &authority.root())
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.0.join(name)
    }

    /// Replaces a file atomically; only its owner can read it.
    pub(crate) fn write(&self, name: &str, text: &str) {
        let temp_path = self.path(&format!("{name}.new"));
        fs::write(&temp_path, text).expect("write the temporary file");
        fs::set_permissions(&temp_path, fs::Permissions::from_mode(0o600))
            .expect("set the file mode to 0600");
        fs::rename(&temp_path, self.path(name)).expect("rename the temporary file into place");
    }

    /// Replaces certificate and key.
    pub(crate) fn put(&self, credentials: &Credentials) {
        self.write("tls.pem", &credentials.chain);
        self.write("tls.key", &credentials.key);
    }

    /// Replaces the revocation list. The first one must exist before the sidecar starts.
    pub(crate) fn revoke(&self, list: &str) {
        self.write("crl.pem", list);
    }

    /// The `mtls` section with these files.
    pub(crate) fn mtls(&self, mode: &str) -> Value {
        let mut ca = json!({
            "mode": "files",
            "cert_file": self.path("tls.pem"),
            "key_file": self.path("tls.key"),
            "ca_file": self.path("ca.pem"),
        });
        if self.path("crl.pem").exists() {
            ca["crl_file"] = json!(self.path("crl.pem"));
        }
        json!({ "mode": mode, "ca": ca })
    }
}
