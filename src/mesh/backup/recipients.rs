//! The public keys for which a backup is encrypted. Whatever parses here can be encrypted for, so a mistake shows when the
//! configuration is checked, and not at the next backup.

use std::{io::Write as _, str::FromStr};

use age::{Encryptor, pq, x25519};
use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use data_encoding::Specification;

/// A public key from `age-keygen`, with or without `-pq`.
pub struct Recipient(Kind);

enum Kind {
    Classic(x25519::Recipient),
    PostQuantum(Box<pq::Recipient>),
}

/// At least one recipient, and all of the same kind.
pub struct Recipients(Vec<Recipient>);

/// Why no backup can be encrypted for a text, or for a list. No message quotes the text, which may be a secret key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecipientError {
    /// The list is empty.
    #[error("there is no recovery key")]
    Missing,
    /// It begins like a key that is supported.
    #[error("its checksum or its length is wrong: a character is mistyped or missing")]
    Mistyped,
    /// It is well formed, but no secret key belongs to it.
    #[error("no secret key belongs to it")]
    Unusable,
    /// It begins with `AGE-SECRET-KEY-` or `AGE-PLUGIN-`.
    #[error("it is a secret key, which must never be on a server")]
    Secret,
    /// It begins with `ssh-`.
    #[error("it is an SSH key, with which `raft snapshot restore` cannot open a backup")]
    Ssh,
    /// It begins with `age1NAME1`.
    #[error(
        "it belongs to a plug-in or a hardware token, with which `raft snapshot restore` cannot open a backup"
    )]
    Plugin,
    /// Anything else.
    #[error("a public key of age begins with `age1`")]
    Unknown,
    /// The `age` program refuses such a list, too.
    #[error("a post-quantum key is listed with a classic one, which would undo its protection")]
    Mixed,
}

/// The library has failed, although the recipients are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the backup cannot be encrypted")]
pub struct EncryptError;

impl FromStr for Recipient {
    type Err = RecipientError;

    fn from_str(text: &str) -> Result<Self, RecipientError> {
        if text.starts_with("AGE-SECRET-KEY-") || text.starts_with("AGE-PLUGIN-") {
            return Err(RecipientError::Secret);
        }
        if text.starts_with("ssh-") {
            return Err(RecipientError::Ssh);
        }
        let data = text.strip_prefix("age1").ok_or(RecipientError::Unknown)?;

        if data.starts_with("pq1") {
            let key = text.parse().map_err(|_| RecipientError::Mistyped)?;
            return Ok(Self(Kind::PostQuantum(Box::new(key))));
        }

        // Bech32 has no `1` in its data, so one ends the name of a plug-in. At this length it is rather a mistyped `l`.
        if data.contains('1') && data.len() != KEY_DIGITS + CHECKSUM_DIGITS {
            return Err(RecipientError::Plugin);
        }

        let key = text.parse().map_err(|_| RecipientError::Mistyped)?;
        if !has_secret_key(data) {
            return Err(RecipientError::Unusable);
        }
        Ok(Self(Kind::Classic(key)))
    }
}

impl Recipient {
    const fn is_post_quantum(&self) -> bool {
        matches!(self.0, Kind::PostQuantum(_))
    }

    fn key(&self) -> &dyn age::Recipient {
        match &self.0 {
            Kind::Classic(key) => key,
            Kind::PostQuantum(key) => &**key,
        }
    }
}

impl Recipients {
    /// Parses the list `store.backup_recipients`.
    ///
    /// # Errors
    /// That of the first invalid text, or of the list.
    pub fn parse(texts: &[String]) -> Result<Self, RecipientError> {
        let recipients = texts.iter().map(|text| text.parse()).collect::<Result<Vec<Recipient>, _>>()?;
        let first = recipients.first().ok_or(RecipientError::Missing)?;

        if recipients.iter().any(|other| other.is_post_quantum() != first.is_post_quantum()) {
            return Err(RecipientError::Mixed);
        }
        Ok(Self(recipients))
    }

    /// The number of recipients.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns a file that the key of any recipient opens. Takes time in proportion to the size of `backup`.
    ///
    /// # Errors
    /// See [`EncryptError`].
    pub fn encrypt(&self, backup: &[u8]) -> Result<Vec<u8>, EncryptError> {
        let encryptor =
            Encryptor::with_recipients(self.0.iter().map(Recipient::key)).map_err(|_| EncryptError)?;

        let mut writer = encryptor.wrap_output(Vec::new()).map_err(|_| EncryptError)?;
        writer.write_all(backup).map_err(|_| EncryptError)?;
        writer.finish().map_err(|_| EncryptError)
    }
}

/// Whether the X25519 key in the Bech32 `data` is no point of small order (RFC 7748 §6.1). The library parses such a point, and
/// panics when it encrypts for it.
fn has_secret_key(data: &str) -> bool {
    let mut bech32 = Specification::new();
    bech32.symbols.push_str(BECH32_DIGITS);
    let (Ok(bech32), Some(digits)) = (bech32.encoding(), data.get(..KEY_DIGITS)) else { return false };
    let Ok(point) = bech32.decode(digits.as_bytes()) else { return false };

    // With such a point, the agreement fails for every secret key.
    let Ok(any_key) = PrivateKey::from_private_key(&X25519, &[1; 32]) else { return false };
    agreement::agree(&any_key, UnparsedPublicKey::new(&X25519, point), (), |_| Ok(())).is_ok()
}

/// BIP 173.
const BECH32_DIGITS: &str = "qpzry9x8gf2tvdw0s3jn54khce6mua7l";
/// 32 bytes, at five bits for each digit.
const KEY_DIGITS: usize = 52;
const CHECKSUM_DIGITS: usize = 6;
