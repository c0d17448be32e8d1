//! Encrypts and decrypts a backup in the age format (ADR 0096). The library parses all input; this file touches no other file.
//!
//! Errors have texts of their own. Those of the library speak of its command line, and some quote a key.

#![expect(deprecated, reason = "the `age` program of Debian has no post-quantum keys")]

use std::io::{Read as _, Write as _};

use age::{DecryptError, Decryptor, Encryptor, Identity, IdentityFile, x25519};

/// The public keys for which a backup is encrypted; at least one.
pub(crate) struct Recipients(Vec<x25519::Recipient>);

/// The secret keys in a file of `outrigger init --recovery-key` or `age-keygen`.
pub(crate) struct RecoveryKey(Vec<Box<dyn Identity + Send + Sync>>);

/// Why a backup cannot be encrypted or decrypted.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EncryptionError {
    #[error("{0:?} is not an age recipient")]
    Recipient(String),
    #[error("the backup cannot be encrypted")]
    Unencrypted,
    #[error("it has no age key; that is a line which begins with AGE-SECRET-KEY-1")]
    NoKey,
    #[error("this recovery key does not open it: the backup is encrypted for other keys, or damaged")]
    OtherKey,
    #[error("the backup is truncated or damaged: it cannot be decrypted")]
    Damaged,
}

/// The start of every file in the age format.
pub(crate) const ENCRYPTED: &[u8] = b"age-encryption.org/";

impl Recipients {
    /// Returns `None` if there are no `texts`.
    pub(crate) fn parse(texts: &[String]) -> Result<Option<Self>, EncryptionError> {
        let parse = |text: &String| text.parse().map_err(|_| EncryptionError::Recipient(text.clone()));
        let all = texts.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        Ok((!all.is_empty()).then_some(Self(all)))
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns a file that the key of any recipient opens.
    pub(crate) fn encrypt(&self, backup: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        let encryptor = Encryptor::with_recipients(self.0.iter().map(|one| one as &dyn age::Recipient));
        let encryptor = encryptor.map_err(|_| EncryptionError::Unencrypted)?;
        let written = encryptor.wrap_output(Vec::new()).and_then(|mut writer| {
            writer.write_all(backup)?;
            writer.finish()
        });
        written.map_err(|_| EncryptionError::Unencrypted)
    }
}

impl RecoveryKey {
    pub(crate) fn parse(text: &str) -> Result<Self, EncryptionError> {
        let keys = IdentityFile::from_buffer(text.trim().as_bytes())
            .ok()
            .and_then(|file| file.into_identities().ok());
        keys.filter(|keys| !keys.is_empty()).map(Self).ok_or(EncryptionError::NoKey)
    }

    /// Returns the content of `file` only after all of it is verified. It is shorter than `file`.
    pub(crate) fn decrypt(&self, file: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        let keys = self.0.iter().map(|key| &**key as &dyn Identity);
        let opened = Decryptor::new_buffered(file).and_then(|decryptor| decryptor.decrypt(keys));
        let mut reader = opened.map_err(|error| match error {
            DecryptError::NoMatchingKeys => EncryptionError::OtherKey,
            _ => EncryptionError::Damaged,
        })?;
        let mut backup = Vec::with_capacity(file.len());
        reader.read_to_end(&mut backup).map_err(|_| EncryptionError::Damaged)?;
        Ok(backup)
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    fn pair() -> (RecoveryKey, String) {
        let key = x25519::Identity::generate();
        let file = format!("# a comment\r\n{}\r\n", key.to_string().expose_secret());
        (RecoveryKey::parse(&file).unwrap(), key.to_public().to_string())
    }

    #[test]
    fn each_recipient_opens_a_backup_and_nobody_else() {
        let [(first, one), (second, other), (stranger, _)] = [pair(), pair(), pair()];
        let file = Recipients::parse(&[one, other]).unwrap().unwrap().encrypt(b"keys").unwrap();
        assert!(file.starts_with(ENCRYPTED));
        assert_eq!([&first, &second].map(|key| key.decrypt(&file).unwrap()), [b"keys", b"keys"]);
        assert_eq!(stranger.decrypt(&file), Err(EncryptionError::OtherKey));
    }

    #[test]
    fn a_file_that_ends_after_a_whole_chunk_or_has_one_bit_changed_is_refused() {
        const CHUNK: usize = 64 * 1024;
        const TAG: usize = 16;
        let (key, recipient) = pair();
        let file = Recipients::parse(&[recipient]).unwrap().unwrap().encrypt(&[7; CHUNK + 1]).unwrap();
        assert_eq!(key.decrypt(&file[..file.len() - 1 - TAG]), Err(EncryptionError::Damaged));
        for at in [30, 100, file.len() / 2, file.len() - 1] {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(key.decrypt(&changed).is_err(), "{at}");
        }
    }

    #[test]
    fn a_recipient_is_no_key_and_a_typing_error_in_one_is_found() {
        let (_, recipient) = pair();
        assert!(["", "# only a comment", &recipient].iter().all(|text| RecoveryKey::parse(text).is_err()));
        let other = if recipient.ends_with('q') { 'p' } else { 'q' };
        assert!(Recipients::parse(&[format!("{}{other}", &recipient[..recipient.len() - 1])]).is_err());
    }
}
