//! The encryption of backups, in the age format (ADR 0096). The content of a backup is in `store` and in the command line.
//!
//! A *recovery key* is a secret key of age, which opens a backup. A *recipient* is its public half. Servers know only recipients,
//! so neither a server nor the job that saves a backup can open one. Nothing here touches a file.
//!
//! Errors have texts of their own. Those of the library speak of its command line, and some quote a key.

#![expect(deprecated, reason = "the `age` program of Debian has no post-quantum keys")]

mod recipients;
mod recovery_key;
#[cfg(test)]
mod tests;

pub use self::{
    recipients::{EncryptError, Recipient, RecipientError, Recipients},
    recovery_key::{DecryptError, KeyError, NewKey, RecoveryKey},
};

/// The start of every file in the age format.
pub const ENCRYPTED: &[u8] = b"age-encryption.org/";

/// The start of such a file in the text form of `age --armor`.
pub const ARMORED: &[u8] = b"-----BEGIN AGE ENCRYPTED FILE-----";

/// The command that gives a server its first recipient, for messages.
pub const NEW_KEY_COMMAND: &str = "outrigger raft snapshot new-key recovery.key";
