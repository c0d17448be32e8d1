//! The lasting key of a machine, and the proof with which it asks for certificates (ADR 0079).

use std::{fmt, io, path::Path};

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use data_encoding::HEXLOWER;

use crate::{
    FileError, RandomError,
    bounded_file::{self, Readers},
    names::{MachineId, from_hex},
    random_bytes, sha256,
};
use outrigger_rt::{
    files::{create_private_directory, replace_private},
    unsaved,
};
use outrigger_types::decode_text;

/// An Ed25519 key. Hidden in debug output.
#[derive(Clone, PartialEq, Eq)]
pub struct MachineKey {
    seed: [u8; 32],
    id: MachineId,
}

/// Why the key of a machine cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum MachineKeyError {
    /// The file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// The file has other content.
    #[error("{0} does not contain a key of 64 hexadecimal digits")]
    Damaged(String),
}

impl MachineKey {
    /// The name of its file.
    pub const FILE: &str = "machine.key";

    /// Creates a key.
    ///
    /// # Errors
    /// The operating system provides no random numbers.
    pub fn random() -> Result<Self, RandomError> {
        Ok(Self::of(random_bytes()?))
    }

    /// The key that belongs to a random `secret`, so that a repeated attempt to join is the same machine.
    pub fn from_secret(secret: &str) -> Self {
        Self::of(sha256(format!("outrigger machine key {secret}").as_bytes()))
    }

    /// Reads the key in `directory`; `None` if there is none. Blocks.
    ///
    /// # Errors
    /// See [`MachineKeyError`].
    pub fn read(directory: &Path) -> Result<Option<Self>, MachineKeyError> {
        let path = directory.join(Self::FILE);
        if matches!(path.try_exists(), Ok(false)) {
            return Ok(None);
        }
        let content = bounded_file::read(&path, Readers::AnybodyWithWarning)?;
        let seed = decode_text(&content).ok().and_then(|text| from_hex(text.trim()));
        let seed = seed.ok_or_else(|| MachineKeyError::Damaged(path.display().to_string()))?;
        Ok(Some(Self::of(seed)))
    }

    /// Replaces the key in `directory`. Blocks.
    ///
    /// # Errors
    /// The kernel's error. The old key remains until a running sidecar has [written it again](unsaved).
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let content = format!("{}\n", HEXLOWER.encode(&self.seed));
        let directory = directory.to_owned();
        unsaved::save_with(&directory.join(Self::FILE), move || {
            create_private_directory(&directory)?;
            replace_private(&directory.join(Self::FILE), content.as_bytes())
        })
    }

    /// The ID of its machine.
    pub fn id(&self) -> MachineId {
        self.id
    }

    /// Signs a certificate signing request. Whoever replays the result gets a certificate for a key that they lack.
    pub fn prove(&self, request: &str) -> String {
        let pair = pair_of(&self.seed);
        let signature = pair.sign(&signed_bytes(request));
        format!("{}.{}", HEXLOWER.encode(pair.public_key().as_ref()), HEXLOWER.encode(signature.as_ref()))
    }

    /// The machine that has made `proof` for `request`; `None` if none has.
    pub fn verify(proof: &str, request: &str) -> Option<MachineId> {
        let (key, signature) = proof.split_once('.')?;
        let key: [u8; 32] = from_hex(key)?;
        let signature: [u8; 64] = from_hex(signature)?;
        UnparsedPublicKey::new(&ED25519, key).verify(&signed_bytes(request), &signature).ok()?;
        Some(id_of(&key))
    }

    fn of(seed: [u8; 32]) -> Self {
        Self { seed, id: id_of(pair_of(&seed).public_key().as_ref()) }
    }
}

#[expect(clippy::expect_used, reason = "only the length of a seed can be wrong")]
fn pair_of(seed: &[u8; 32]) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(seed).expect("any 32 bytes are a seed (RFC 8032 §5.1.5)")
}

impl fmt::Debug for MachineKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MachineKey(..)")
    }
}

fn id_of(public_key: &[u8]) -> MachineId {
    let mut id = [0; 16];
    id.copy_from_slice(&sha256(public_key)[..16]);
    MachineId(id)
}

fn signed_bytes(request: &str) -> Vec<u8> {
    format!("outrigger machine request\n{request}").into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_names_its_machine_only_for_its_own_request() {
        let key = MachineKey::random().unwrap();
        let proof = key.prove("a request");
        assert_eq!(MachineKey::verify(&proof, "a request"), Some(key.id()));
        assert_eq!(MachineKey::verify(&proof, "another request"), None);
        let other = MachineKey::random().unwrap().prove("a request");
        let borrowed = format!("{}{}", &proof[..64], &other[64..]);
        assert_eq!(MachineKey::verify(&borrowed, "a request"), None);
    }
}
