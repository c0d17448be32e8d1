//! Names of certificates, keys, tokens and instances: random numbers, hashes, and names from configuration or requests.

use std::{fmt, str::FromStr};

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::{Deserialize, Serialize};

use crate::{RandomError, random_bytes, sha256};

/// Serial number of a certificate: positive, 128 bits, 126 of them random, so that it is unpredictable and unique (RFC
/// 5280 §4.1.2.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Serial(pub(super) [u8; 16]);

impl Serial {
    pub(super) fn random() -> Result<Self, RandomError> {
        let mut bytes: [u8; 16] = random_bytes()?;
        // Positive in DER, and always of full length: a serial number with leading zeros has several notations.
        bytes[0] = bytes[0] & 0x3f | 0x40;
        Ok(Self(bytes))
    }
}

/// Reason why a text could not be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {0}")]
pub struct NameError(&'static str);

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

/// Accepts digits of either case, with or without colons between the bytes, as other tools print them.
impl FromStr for Serial {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let invalid = NameError("a serial number of 32 hexadecimal digits");
        let digits = if text.contains(':') {
            let bytes: Vec<&str> = text.split(':').collect();
            if bytes.iter().any(|byte| byte.len() != 2) {
                return Err(invalid);
            }
            bytes.concat()
        } else {
            text.to_owned()
        };
        from_hex(&digits).map(Self).ok_or(invalid)
    }
}

/// SHA-256 hash of a certificate in DER, as printed by `openssl x509 -fingerprint -sha256`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub(super) [u8; 32]);

impl Fingerprint {
    /// Computes the fingerprint of a certificate.
    pub fn of(der: &[u8]) -> Self {
        Self(sha256(der))
    }
}

impl Fingerprint {
    /// The machine in a claim that [`MachineId::in_claim`] has made.
    pub(super) fn machine(self) -> Option<MachineId> {
        let id = self.0.strip_prefix(&MACHINE_MARK)?.first_chunk()?;
        Some(MachineId(*id))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl FromStr for Fingerprint {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        from_hex(text).map(Self).ok_or(NameError("a fingerprint of 64 hexadecimal digits"))
    }
}

/// The lasting name of a machine: half of the SHA-256 hash of its public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MachineId(pub(super) [u8; 16]);

impl MachineId {
    /// Packs it into the claim of a certificate's record, before the last twelve bytes of `attempt`. Release 0.4 rejects
    /// a record with a new field, but passes the claim on to renewals.
    pub(super) fn in_claim(self, attempt: Option<Fingerprint>) -> Fingerprint {
        let mut claim = attempt.map_or([0; 32], |attempt| attempt.0);
        claim[..4].copy_from_slice(&MACHINE_MARK);
        claim[4..20].copy_from_slice(&self.0);
        Fingerprint(claim)
    }
}

impl fmt::Display for MachineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl FromStr for MachineId {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        from_hex(text).map(Self).ok_or(NameError("a machine ID of 32 hexadecimal digits"))
    }
}

/// Begins a claim that has a machine. Other claims are hashes.
const MACHINE_MARK: [u8; 4] = *b"mach";

const ENTRY_MARK: [u8; 4] = *b"oidc";

/// ID of a join token; not a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TokenId(pub(super) [u8; 8]);

impl TokenId {
    pub(super) fn random() -> Result<Self, RandomError> {
        random_bytes().map(Self)
    }

    /// What stands for an invitation in the certificates of the tasks that the entry `name` admits as `service`.
    pub(super) fn of_entry(name: &str, service: &str) -> Self {
        let mut id = [0; 8];
        id.copy_from_slice(&sha256(format!("{service} {name}").as_bytes())[..8]);
        id[..ENTRY_MARK.len()].copy_from_slice(&ENTRY_MARK);
        Self(id)
    }

    /// Whether it stands for an entry that admits tasks. So does one random ID in 2³².
    pub fn is_of_entry(self) -> bool {
        self.0.starts_with(&ENTRY_MARK)
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl FromStr for TokenId {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        from_hex(text).map(Self).ok_or(NameError("a token ID of 16 hexadecimal digits"))
    }
}

/// Name of the instance that a certificate is for. Distinguishes the instances of a service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeName(String);

impl NodeName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for NodeName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
        if text.is_empty() || text.len() > MAX_NODE || !text.bytes().all(allowed) {
            return Err(NameError("a node name of 1 to 253 letters, digits, `.`, `-`, `_` and `:`"));
        }
        Ok(Self(text.to_owned()))
    }
}

/// Decodes exactly `N` bytes from hexadecimal digits of either case.
pub(super) fn from_hex<const N: usize>(digits: &str) -> Option<[u8; N]> {
    HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?.try_into().ok()
}

/// Maximum length of a host name (RFC 1035).
const MAX_NODE: usize = 253;

/// Number of a copy. Later copies have greater numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CopyNumber {
    /// Number of times the authority was restored.
    pub term: u64,
    /// Counts from 1 over the lifetime of the authority.
    pub number: u64,
}

impl fmt::Display for CopyNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.number)
    }
}

/// ID of a master key in files and messages. Reveals nothing about the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyId(pub(super) [u8; 8]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn serials_are_positive_of_full_length_and_never_equal() {
        let serials: HashSet<Serial> = (0..1000).map(|_| Serial::random().unwrap()).collect();
        assert_eq!(serials.len(), 1000);
        assert!(serials.iter().all(|serial| (0x40..0x80).contains(&serial.0[0])));
    }

    #[test]
    fn a_serial_is_read_in_the_spellings_of_other_tools() {
        let serial: Serial = "4af0000000000000000000000000000f".parse().unwrap();
        assert_eq!(serial.to_string(), "4af0000000000000000000000000000f");
        let colons = "4A:F0:00:00:00:00:00:00:00:00:00:00:00:00:00:0F";
        assert_eq!(colons.parse::<Serial>().unwrap(), serial);
        assert_eq!("4AF0000000000000000000000000000F".parse::<Serial>().unwrap(), serial);
        for invalid in ["", "4af", ":4af0000000000000000000000000000f", &colons.replace("00:00", "0:000")] {
            assert!(invalid.parse::<Serial>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn the_name_of_a_node_is_one_word() {
        assert!("api-1.example:2".parse::<NodeName>().is_ok());
        for invalid in ["", "a b", "a/b", "a\n", "é", &"x".repeat(254)] {
            assert!(invalid.parse::<NodeName>().is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn hex_round_trips_and_invalid_hex_is_rejected() {
        let bytes: [u8; 4] = [0, 0x7f, 0xa5, 0xff];
        assert_eq!(HEXLOWER.encode(&bytes), "007fa5ff");
        assert_eq!(from_hex("007FA5ff"), Some(bytes));
        for text in ["", "007fa5f", "007fa5fff", "007fa5fg", "+07fa5ff", "00 fa5ff", "éé7fa5"] {
            assert_eq!(from_hex::<4>(text), None, "{text:?}");
        }
    }
}
