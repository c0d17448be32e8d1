//! A version of the record as it is stored and sent, its signatures, and the file `trust.json`.

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use crate::core::{
    record::{Endorsement, Record, Root},
    versions::Version,
};
use outrigger_identity::{
    CertificateDer,
    ca::{Authority, CaError, Fingerprint},
    is_signed_by_root, parse_certificates,
};
use outrigger_rt::{
    files::{create_private_directory, replace_private},
    unsaved,
};

/// A version of the record with a signature that may be wrong.
#[derive(Clone, Debug)]
pub struct Signed {
    envelope: Envelope,
    record: Record,
    id: Fingerprint,
}

/// The record stays text, so that it is passed on with the fields that a later release has added.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Envelope {
    record: String,
    root: Fingerprint,
    signature: String,
}

#[derive(Serialize, Deserialize)]
struct File {
    format: u32,
    versions: Vec<Signed>,
}

impl Signed {
    /// Signs `record` with the last of `roots`, those of `authority`, and endorses that root with the first. Blocks.
    ///
    /// # Errors
    /// As [`Authority::sign_message`].
    pub fn new(mut record: Record, authority: &Authority, roots: &[Fingerprint]) -> Result<Self, CaError> {
        let sign = |root, message: Vec<u8>| {
            Ok::<_, CaError>(HEXLOWER.encode(&authority.sign_message(root, &message)?))
        };
        if let &[by, successor] = roots
            && let Some(root) = record.roots.get_mut(&successor).filter(|root| root.endorsement.is_none())
        {
            root.endorsement = Some(Endorsement { by, signature: sign(by, endorsed_bytes(successor))? });
        }
        let root = roots.last().copied().unwrap_or(Fingerprint::of(b""));
        // Cannot fail: the buffer is in memory, and all keys of maps are text.
        let text = serde_json::to_string(&record).unwrap_or_default();
        let signature = sign(root, signed_bytes(&text))?;
        Ok(Self::of(Envelope { record: text, root, signature }, record))
    }

    fn of(envelope: Envelope, record: Record) -> Self {
        // Without the signature: anybody can turn one of ECDSA into a second valid one.
        let id = Fingerprint::of(format!("{} {}", envelope.root, envelope.record).as_bytes());
        Self { envelope, record, id }
    }
}

impl Version for Signed {
    fn record(&self) -> &Record {
        &self.record
    }

    fn id(&self) -> Fingerprint {
        self.id
    }

    fn signer(&self) -> Option<Fingerprint> {
        let Envelope { record, root, signature } = &self.envelope;
        has_signed(&self.record.roots, *root, &signed_bytes(record), signature).then_some(*root)
    }

    fn endorser(&self, root: Fingerprint) -> Option<Fingerprint> {
        endorser(&self.record.roots, root)
    }
}

impl Serialize for Signed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.envelope.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Signed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let envelope = Envelope::deserialize(deserializer)?;
        let record = serde_json::from_str(&envelope.record).map_err(D::Error::custom)?;
        Ok(Self::of(envelope, record))
    }
}

/// Reads the versions in `directory`; none if it has no file. Blocks.
///
/// # Errors
/// The file cannot be read, or is damaged.
pub fn read_file(directory: &Path) -> io::Result<Vec<Arc<Signed>>> {
    let content = match std::fs::read(directory.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        content => content?,
    };
    let file: File = serde_json::from_slice(&content)?;
    if file.format != FORMAT {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a later release has written it"));
    }
    Ok(file.versions.into_iter().map(Arc::new).collect())
}

/// Replaces the versions in `directory`. Blocks.
///
/// # Errors
/// The kernel's error. The old file remains until a running sidecar has [written it again](unsaved).
pub fn write_file(directory: &Path, versions: Vec<Signed>) -> io::Result<()> {
    let content = serde_json::to_vec(&File { format: FORMAT, versions })?;
    let directory = directory.to_owned();
    unsaved::save_with(&directory.join(FILE), move || {
        create_private_directory(&directory)?;
        replace_private(&directory.join(FILE), &content)
    })
}

/// The certificate of a root of `record`, if it has the fingerprint under which it is listed.
pub(crate) fn root_certificate(record: &Record, root: Fingerprint) -> Option<CertificateDer<'static>> {
    certificate_in(&record.roots, root)
}

/// The one of `roots` that has endorsed `root`, if its signature is right.
pub(crate) fn endorser(roots: &BTreeMap<Fingerprint, Root>, root: Fingerprint) -> Option<Fingerprint> {
    let Endorsement { by, signature } = roots.get(&root)?.endorsement.as_ref()?;
    has_signed(roots, *by, &endorsed_bytes(root), signature).then_some(*by)
}

fn has_signed(
    roots: &BTreeMap<Fingerprint, Root>,
    root: Fingerprint,
    message: &[u8],
    signature: &str,
) -> bool {
    let signature = HEXLOWER.decode(signature.as_bytes()).ok();
    certificate_in(roots, root)
        .zip(signature)
        .is_some_and(|(root, signature)| is_signed_by_root(&root, message, &signature))
}

fn certificate_in(roots: &BTreeMap<Fingerprint, Root>, root: Fingerprint) -> Option<CertificateDer<'static>> {
    let parsed = parse_certificates(roots.get(&root)?.certificate.as_bytes()).ok()?;
    parsed.into_iter().find(|certificate| Fingerprint::of(certificate) == root)
}

// Neither is DER, so no signature here is also one of a certificate or a revocation list.
fn signed_bytes(record: &str) -> Vec<u8> {
    format!("outrigger trust record 1\n{record}").into_bytes()
}

fn endorsed_bytes(root: Fingerprint) -> Vec<u8> {
    format!("outrigger next root 1\n{root}").into_bytes()
}

const FILE: &str = "trust.json";
const FORMAT: u32 = 1;
