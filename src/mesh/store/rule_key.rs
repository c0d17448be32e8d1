//! The key with which servers authenticate the versions of access rules (`store_core::stamps::memory::recall`).

use std::path::Path;

use aws_lc_rs::hmac;

use outrigger_identity::ca::{CaError, MasterKey};
use outrigger_store_core::stamps::{Mac, Stamp};

/// It follows from the master key of the certificate authority, which all servers and their backups have, and no other member.
pub struct RuleKey(hmac::Key);

impl RuleKey {
    /// Derives the key from the master key in `file`. Blocks.
    ///
    /// # Errors
    /// If that cannot be read.
    pub fn read(file: &Path) -> Result<Self, CaError> {
        Ok(Self::derive(MasterKey::read(file)?.reveal().as_bytes()))
    }

    fn derive(secret: &[u8]) -> Self {
        let derived =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), b"outrigger versions of access rules 1");
        Self(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
    }

    /// Returns the MAC for the version of the entry `key` with this stamp and text; `None` as the text is a removal.
    pub fn mac(&self, key: &str, stamp: Stamp, text: Option<&[u8]>) -> Mac {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(&stamp.0.to_be_bytes());
        // The length tells where the key ends and the text begins.
        context.update(&(key.len() as u64).to_be_bytes());
        context.update(key.as_bytes());
        context.update(&[u8::from(text.is_some())]);
        context.update(text.unwrap_or_default());

        let tag = context.sign();
        Mac(u64::from_be_bytes(std::array::from_fn(|at| tag.as_ref()[at])))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn each_part_of_a_version_changes_its_mac() {
        let (key, other_key) = (RuleKey::derive(b"one"), RuleKey::derive(b"other"));
        let macs = [
            key.mac("intentions/a", Stamp(1), Some(b"bc")),
            key.mac("intentions/ab", Stamp(1), Some(b"c")),
            key.mac("intentions/a", Stamp(2), Some(b"bc")),
            key.mac("intentions/a", Stamp(1), Some(b"")),
            key.mac("intentions/a", Stamp(1), None),
            other_key.mac("intentions/a", Stamp(1), Some(b"bc")),
        ];
        assert_eq!(macs.iter().map(|mac| mac.0).collect::<HashSet<_>>().len(), macs.len());
        assert_eq!(macs[0], RuleKey::derive(b"one").mac("intentions/a", Stamp(1), Some(b"bc")));
    }
}
