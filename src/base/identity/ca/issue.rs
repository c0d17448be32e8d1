//! Issues certificates to services: ordered by an operator, or for the sidecar of the authority. Their
//! content does not depend on the signing request, except for the key.

use std::{
    path::Path,
    time::{Duration, SystemTime},
};

use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SerialNumber,
};

use super::{
    Mode, Stamp,
    authority::{Authority, MINUTE, check_lifetime},
    csr::{self, PrivateKeyPem},
    error::CaError,
    files::{self},
    kind::{FIRST_TTL, Kind, Subject},
    root::SKEW,
    state::{CaState, Leaf},
};
use crate::{
    CertificateInfo, Disposable,
    certificate::{DISPOSABLE_ATTRIBUTE, MACHINE_ATTRIBUTE, NODE_ATTRIBUTE},
    inspect,
    names::{Fingerprint, MachineId, NodeName, Serial},
};
use outrigger_types::SpiffeId;

/// Parameters of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateSpec {
    /// The only identity in it, in the authority's trust domain.
    pub identity: SpiffeId,
    /// The instance. A later certificate for the same instance replaces this one.
    pub node: Option<NodeName>,
    /// Its lifetime, at least a minute; without one, the authority's default. Ends with the root at the latest.
    pub ttl: Option<Duration>,
}

/// A signed certificate, and the data to verify peers with.
#[derive(Clone, Debug, PartialEq)]
pub struct Signed {
    /// The authority's record of the certificate.
    pub leaf: Leaf,
    /// The certificate in PEM, without a chain, since roots sign leaf certificates directly.
    pub certificate: String,
    /// The trusted roots in PEM.
    pub bundle: String,
    /// The revocation lists in PEM, one for each root.
    pub crl: String,
}

/// A certificate with a new private key.
#[derive(Debug)]
pub struct Issued {
    /// Everything but the key.
    pub signed: Signed,
    /// The key, which the authority does not keep.
    pub key: PrivateKeyPem,
}

/// A certificate whose possession a client has proved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Presented {
    pub(super) serial: Serial,
    pub(super) identity: SpiffeId,
    pub(super) machine: Option<MachineId>,
    pub(super) disposable: Option<Disposable>,
    node: Option<NodeName>,
    /// The name that its holder has in the mesh, if it wants that in the next one.
    pub(super) wanted: Option<NodeName>,
    not_before: Stamp,
    not_after: Stamp,
}

impl Presented {
    /// Wraps a verified certificate. `None` if its serial number is not from this authority.
    pub fn of(info: &CertificateInfo) -> Option<Self> {
        Some(Self {
            serial: info.serial.parse().ok()?,
            identity: info.id.clone(),
            machine: info.machine,
            disposable: info.disposable,
            node: info.node.clone(),
            wanted: None,
            not_before: info.not_before.into(),
            not_after: info.not_after.into(),
        })
    }

    /// The same for a holder that has the name `wanted` in the mesh.
    #[must_use]
    pub fn asking_for(self, wanted: Option<NodeName>) -> Self {
        Self { wanted, ..self }
    }

    /// What the certificate itself says, for an authority that has no record of it. The roots are unknown.
    pub fn to_leaf(&self) -> Leaf {
        let invitation = self.disposable.and_then(|disposable| disposable.invitation);
        let claim = invitation.and_then(|id| Kind::Disposable(id).claim(self.machine, None));
        Leaf {
            serial: self.serial,
            identity: self.identity.clone(),
            node: self.node.clone(),
            root: 0,
            newest_root: 0,
            unconfirmed: false,
            issued_at: self.not_before.plus(SKEW),
            not_after: self.not_after,
            revoked: None,
            claim: claim.or(self.machine.map(|machine| machine.in_claim(None))),
            renews: None,
        }
    }

    pub(super) fn matches(&self, leaf: &Leaf) -> bool {
        leaf.serial == self.serial && leaf.identity == self.identity
    }
}

impl Authority {
    /// Creates a key and signs a certificate for it.
    ///
    /// # Errors
    /// [`CaError::ForeignIdentity`], [`CaError::Lifetime`], [`CaError::RootExpired`], [`CaError::Full`], and as
    /// [`Authority::open`].
    pub fn issue(&self, spec: &CertificateSpec, now: SystemTime) -> Result<Issued, CaError> {
        let failed = |source| CaError::Generate { what: "a key", source };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let signed = self.sign_key(&key, spec, now)?;
        Ok(Issued { signed, key: PrivateKeyPem(key.serialize_pem()) })
    }

    /// Like [`Self::issue`], for the sidecar that runs this authority. The certificate names its machine.
    ///
    /// # Errors
    /// As [`Self::issue`].
    pub fn issue_own(&self, spec: &CertificateSpec, now: SystemTime) -> Result<Issued, CaError> {
        let now = Stamp::from(now);
        let failed = |source| CaError::Generate { what: "a key", source };
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(failed)?;
        let machine = self.terms().machine;
        let signed = self.sign_and_record(now, |state| {
            let (leaf, certificate) =
                self.make_leaf(state, &key, spec, Subject { machine, disposable: None }, now)?;
            // The certificate of the authority's port is not one with which the machine returns.
            let is_service = spec.identity != state.trust_domain.authority();
            let claim = if is_service { machine.map(|machine| machine.in_claim(None)) } else { None };
            Ok((Leaf { claim, ..leaf }, certificate))
        })?;
        Ok(Issued { signed, key: PrivateKeyPem(key.serialize_pem()) })
    }

    /// Signs a certificate for the key of a request in PEM. Ignores the rest of the request.
    ///
    /// # Errors
    /// [`CaError::Request`], and as [`Self::issue`].
    pub fn sign(&self, request: &str, spec: &CertificateSpec, now: SystemTime) -> Result<Signed, CaError> {
        let key = csr::public_key(request, None).map_err(CaError::Request)?;
        self.sign_key(&key, spec, now)
    }

    fn sign_key(
        &self,
        key: &impl PublicKeyData,
        spec: &CertificateSpec,
        now: SystemTime,
    ) -> Result<Signed, CaError> {
        let now = Stamp::from(now);
        self.sign_and_record(now, |state| self.make_leaf(state, key, spec, Subject::default(), now))
    }

    /// Records that a certificate is in use, and that its holder has the newest trust bundle.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn acknowledge(&self, presented: &Presented, now: SystemTime) -> Result<(), CaError> {
        let is_acknowledged = |state: &CaState| {
            let newest = state.newest_root();
            let is_acknowledged = |leaf: &Leaf| leaf.newest_root == newest && !leaf.unconfirmed;
            state.leaves.iter().all(|leaf| !presented.matches(leaf) || is_acknowledged(leaf))
        };
        if is_acknowledged(&self.state()?) {
            return Ok(());
        }
        let changed = self.update(Stamp::from(now), |state| {
            let newest = state.newest_root();
            for leaf in state.leaves.iter_mut().filter(|leaf| presented.matches(leaf)) {
                leaf.newest_root = newest;
                leaf.unconfirmed = false;
            }
            Ok(())
        });
        changed.map(drop)
    }

    /// Records the certificate that `make` signs.
    pub(super) fn sign_and_record(
        &self,
        now: Stamp,
        make: impl FnOnce(&mut CaState) -> Result<(Leaf, String), CaError>,
    ) -> Result<Signed, CaError> {
        let ((leaf, certificate), state) = self.update(now, |state| {
            let (leaf, certificate) = make(state)?;
            state.leaves.push(leaf.clone());
            Ok((leaf, certificate))
        })?;
        Ok(Signed { leaf, certificate, bundle: state.bundle(), crl: state.crl.pem })
    }

    /// Signs the first certificate of a member with this `claim`. Returns its record and the certificate in PEM.
    pub(super) fn make_first_leaf(
        &self,
        state: &CaState,
        key: &impl PublicKeyData,
        spec: &CertificateSpec,
        claim: Option<Fingerprint>,
        now: Stamp,
    ) -> Result<(Leaf, String), CaError> {
        let mut subject = Subject::of(claim);
        let mut spec = spec.clone();
        if let Some(disposable) = subject.disposable.as_mut().filter(|_| subject.machine.is_some()) {
            disposable.is_first = true;
            spec.ttl = Some(spec.ttl.unwrap_or(state.leaf_ttl()).min(FIRST_TTL));
        }
        let (leaf, certificate) = self.make_leaf(state, key, &spec, subject, now)?;
        // Not seen in use yet: the response may be lost.
        Ok((Leaf { unconfirmed: true, claim, ..leaf }, certificate))
    }

    /// Signs a certificate. Returns its record and the certificate in PEM.
    pub(super) fn make_leaf(
        &self,
        state: &CaState,
        key: &impl PublicKeyData,
        spec: &CertificateSpec,
        subject: Subject,
        now: Stamp,
    ) -> Result<(Leaf, String), CaError> {
        if !spec.identity.belongs_to(&state.trust_domain) {
            let (identity, trust_domain) = (spec.identity.to_string(), state.trust_domain.to_string());
            return Err(CaError::ForeignIdentity { identity, trust_domain });
        }
        let ttl = spec.ttl.unwrap_or(state.leaf_ttl());
        check_lifetime("certificate", ttl, MINUTE, Duration::from_secs(state.root_ttl_s))?;
        // `CaState::check` has verified that the root exists.
        let root = state.roots.iter().find(|root| root.generation == state.signing);
        let root = root.ok_or_else(|| CaError::Absent(self.directory.clone()))?;
        if root.not_after < now.plus(MINUTE) {
            return Err(CaError::RootExpired { generation: root.generation, at: root.not_after });
        }
        let leaf = Leaf {
            serial: Serial::random()?,
            identity: spec.identity.clone(),
            node: spec.node.clone(),
            root: root.generation,
            newest_root: state.newest_root(),
            unconfirmed: false,
            issued_at: now,
            not_after: now.plus(ttl).min(root.not_after),
            revoked: None,
            claim: None,
            renews: None,
        };
        let failed = |source| CaError::Generate { what: "a certificate", source };
        let certificate = params(&leaf, subject).map_err(failed)?;
        let certificate = certificate.signed_by(key, &self.issuer(root)?).map_err(failed)?.pem();
        Ok((leaf, certificate))
    }
}

/// Checks whether a certificate of `identity` may be written to a directory: it must contain no `tls.crt`, or an earlier
/// one of the same identity. Prevents overwriting the certificate of another service by mistake.
///
/// # Errors
/// [`CaError::ForeignCertificate`], [`CaError::File`].
pub fn check_output(directory: &Path, identity: &SpiffeId, now: SystemTime) -> Result<(), CaError> {
    let certificate = directory.join(CERTIFICATE);
    if !certificate.exists() {
        return Ok(());
    }
    let found = files::read(&certificate, inspect::MAX_FILE_BYTES)?;
    let found = inspect::describe(&found, Stamp::from(now)).unwrap_or_default();
    if found.first().is_some_and(|found| found.identity.as_ref() == Some(identity)) {
        return Ok(());
    }
    Err(CaError::ForeignCertificate { path: certificate, identity: identity.to_string() })
}

impl Issued {
    /// Writes `ca.crt`, `crl.pem`, `tls.key` and `tls.crt` to a directory, which is created if needed. Each file is
    /// replaced atomically. The certificate is written last, so that a process that waits for it finds the other files.
    /// Between the last two files, key and certificate do not match.
    ///
    /// # Errors
    /// [`CaError::File`]: some of the files may have been written.
    pub fn write(&self, directory: &Path) -> Result<(), CaError> {
        files::make_directory(directory)?;
        write_public(&directory.join("ca.crt"), &self.signed.bundle)?;
        write_public(&directory.join("crl.pem"), &self.signed.crl)?;
        files::write(&directory.join("tls.key"), self.key.reveal().as_bytes(), Mode::Private)?;
        write_public(&directory.join(CERTIFICATE), &self.signed.certificate)
    }
}

/// Replaces a file atomically. Every user can read the new one.
///
/// # Errors
/// [`CaError::File`]; the file is unchanged.
pub fn write_public(path: &Path, content: &str) -> Result<(), CaError> {
    files::write(path, content.as_bytes(), Mode::Public)
}

fn params(leaf: &Leaf, subject: Subject) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::default();
    params.not_before = leaf.issued_at.minus(SKEW).system_time().into();
    params.not_after = leaf.not_after.system_time().into();
    params.serial_number = Some(SerialNumber::from_slice(&leaf.serial.0));
    params.subject_alt_names = vec![SanType::URI(leaf.identity.as_str().try_into()?)];
    params.distinguished_name = DistinguishedName::new();
    // For people who inspect certificates; this program does not use it.
    let name = leaf.identity.path().rsplit('/').next().unwrap_or_default();
    if name.len() <= MAX_COMMON_NAME {
        params.distinguished_name.push(DnType::CommonName, name);
    }
    let attributes = [
        (MACHINE_ATTRIBUTE, subject.machine.map(|machine| machine.to_string())),
        (NODE_ATTRIBUTE, leaf.node.as_ref().map(ToString::to_string)),
        (DISPOSABLE_ATTRIBUTE, subject.disposable.map(|disposable| disposable.to_string())),
    ];
    for (kind, value) in attributes.into_iter().filter_map(|(kind, value)| Some((kind, value?))) {
        params.distinguished_name.push(DnType::from_oid(kind), value);
    }
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Maximum length of a common name (RFC 5280, appendix A.1).
const MAX_COMMON_NAME: usize = 64;

/// Maximum number of unexpired certificates of one instance. A healthy instance has four; one that renews in a loop must
/// not use up the authority's capacity.
pub(super) const MAX_LIVE_PER_INSTANCE: usize = 32;

const CERTIFICATE: &str = "tls.crt";
