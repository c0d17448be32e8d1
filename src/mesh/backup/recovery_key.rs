//! The secret keys that open a backup: how one is made, and how its file is read.

use std::io::Read as _;

use age::{Decryptor, Identity, IdentityFile, secrecy::ExposeSecret as _, x25519};

use super::{ARMORED, ENCRYPTED};

/// The secret keys in a file from Outrigger or from `age-keygen`.
pub struct RecoveryKey(Vec<Box<dyn Identity + Send + Sync>>);

/// A key that was just made. It is a classic one, which every `age` program reads.
pub struct NewKey(x25519::Identity);

/// Why a file has no recovery key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// It is itself a file in the age format.
    #[error("the key is encrypted; pass the output of `age --decrypt FILE` instead")]
    Encrypted,
    /// It has a line `AGE-PLUGIN-…`, or an SSH key.
    #[error(
        "only the `age` program can use this kind of key; pipe the output of `age --decrypt` into this command"
    )]
    Unsupported,
    /// It has a line that begins like a key.
    #[error("a character of the key is mistyped or missing, or a line is neither a key nor a comment")]
    Mistyped,
    /// Anything else.
    #[error("it has no age key; that is a line which begins with AGE-SECRET-KEY-")]
    Missing,
}

/// Why a backup cannot be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// No key fits.
    #[error("this recovery key does not open it: the backup is encrypted for other keys, or damaged")]
    OtherKey,
    /// It is from `age --passphrase`.
    #[error("it is encrypted with a passphrase; pipe the output of `age --decrypt` into this command")]
    Passphrase,
    /// It is from `age --armor`.
    #[error("it has the text form of `age --armor`; pipe the output of `age --decrypt` into this command")]
    Armored,
    /// Its header or its content fails the verification.
    #[error("the backup is truncated or damaged: it cannot be decrypted")]
    Damaged,
}

impl NewKey {
    /// Makes a key from the randomness of the system.
    pub fn generate() -> Self {
        Self(x25519::Identity::generate())
    }

    /// The public half.
    pub fn recipient(&self) -> String {
        self.0.to_public().to_string()
    }

    /// The content of its file, as `age-keygen` writes it. It is secret.
    pub fn expose_file(&self) -> String {
        format!("# public key: {}\n{}\n", self.recipient(), self.0.to_string().expose_secret())
    }
}

impl From<NewKey> for RecoveryKey {
    fn from(key: NewKey) -> Self {
        Self(vec![Box::new(key.0)])
    }
}

impl RecoveryKey {
    /// Parses the content of a file.
    ///
    /// # Errors
    /// See [`KeyError`].
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let text = text.trim();
        if let Ok(file) = IdentityFile::from_buffer(text.as_bytes())
            && let Ok(keys) = file.into_identities()
            && !keys.is_empty()
        {
            return Ok(Self(keys));
        }

        if text.as_bytes().starts_with(ENCRYPTED) || text.as_bytes().starts_with(ARMORED) {
            Err(KeyError::Encrypted)
        } else if text.contains("AGE-PLUGIN-") || text.contains("PRIVATE KEY-----") {
            Err(KeyError::Unsupported)
        } else if text.contains("AGE-SECRET-KEY-") {
            Err(KeyError::Mistyped)
        } else {
            Err(KeyError::Missing)
        }
    }

    /// Returns the content of `file`, which is shorter than `file`, after all of it is verified.
    ///
    /// # Errors
    /// See [`DecryptError`].
    pub fn decrypt(&self, file: &[u8]) -> Result<Vec<u8>, DecryptError> {
        if file.starts_with(ARMORED) {
            return Err(DecryptError::Armored);
        }
        let decryptor = Decryptor::new_buffered(file).map_err(|_| DecryptError::Damaged)?;
        if decryptor.is_scrypt() {
            return Err(DecryptError::Passphrase);
        }

        let keys = self.0.iter().map(|key| &**key as &dyn Identity);
        let mut reader = decryptor.decrypt(keys).map_err(|error| match error {
            age::DecryptError::NoMatchingKeys => DecryptError::OtherKey,
            _ => DecryptError::Damaged,
        })?;

        let mut backup = Vec::with_capacity(file.len());
        reader.read_to_end(&mut backup).map_err(|_| DecryptError::Damaged)?;
        Ok(backup)
    }
}
