//! An operator's token, the seed of an Ed25519 key pair. Requests and calls are signed with it and do not contain it, so
//! that their receivers cannot use it; anyone with the public key can verify the signature.

mod credential;
mod signed_request;

use std::{fmt, str::FromStr};

use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};

pub use self::{
    credential::{Credential, Endorsement, INITIAL_OPERATOR, OPERATOR_AUTHOR, Operator, OperatorRole, Proof},
    signed_request::{
        CHALLENGE, CHALLENGE_REQUEST, Challenge, LOGIN_LIFETIME, LOGIN_PREFIX, RequestContent,
        SIGNATURE_SCHEME, SignedRequest,
    },
};

const PREFIX: &str = "ed25519:";
const BYTES: usize = 32;

/// The public key of an operator's token. Not secret: any configuration may contain it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OperatorKey([u8; BYTES]);

/// The text is not a public key of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected `ed25519:` and 64 hexadecimal digits")]
pub struct OperatorKeyError;

impl OperatorKey {
    /// Returns the public key of `token`; `None` if `token` is not a valid operator's token. Other tokens may be short
    /// enough to be guessed.
    pub fn from_token(token: &str) -> Option<Self> {
        key_pair(token)?.public_key().as_ref().try_into().map(Self).ok()
    }

    /// Whether `offered` is the token of this key.
    pub fn matches(&self, offered: &str) -> bool {
        Self::from_token(offered) == Some(*self)
    }

    /// Whether `signature` is the token's signature of `message`.
    pub fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.0).verify(message, signature).is_ok()
    }
}

/// Signs `message` with `token`; `None` if `token` is not a valid operator's token.
fn sign(token: &str, message: &[u8]) -> Option<Vec<u8>> {
    key_pair(token).map(|pair| pair.sign(message).as_ref().to_vec())
}

fn key_pair(token: &str) -> Option<Ed25519KeyPair> {
    Ed25519KeyPair::from_seed_unchecked(&decode_hex(token)?).ok()
}

fn decode_hex(digits: &str) -> Option<[u8; BYTES]> {
    HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?.try_into().ok()
}

impl fmt::Display for OperatorKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", HEXLOWER.encode(&self.0))
    }
}

impl FromStr for OperatorKey {
    type Err = OperatorKeyError;

    fn from_str(text: &str) -> Result<Self, OperatorKeyError> {
        text.strip_prefix(PREFIX).and_then(decode_hex).map(Self).ok_or(OperatorKeyError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // RFC 8032 §7.1, test 1.
    const TOKEN: &str = "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
    const KEY: &str = "ed25519:d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a";

    #[test]
    fn an_operator_key_round_trips_and_matches_only_its_token() {
        let key = OperatorKey::from_token(TOKEN).unwrap();
        assert_eq!((key.to_string().as_str(), KEY.parse()), (KEY, Ok(key)));
        assert!(key.matches(TOKEN) && !key.matches(&TOKEN.replace('9', "8")) && !key.matches("short"));
        for wrong in ["", TOKEN, "ed25519:", &KEY[8..], &KEY[..70], &KEY.replace('b', "g")] {
            assert_eq!(wrong.parse::<OperatorKey>(), Err(OperatorKeyError), "{wrong}");
        }
    }

    #[test]
    fn a_signature_verifies_only_for_its_token_and_message() {
        let (key, signed) = (OperatorKey::from_token(TOKEN).unwrap(), sign(TOKEN, b"an order").unwrap());
        assert!(key.verify(b"an order", &signed) && !key.verify(b"another", &signed));
        let other = sign(&TOKEN.replace('9', "8"), b"an order").unwrap();
        assert!(!key.verify(b"an order", &other) && !key.verify(b"an order", b""));
        assert_eq!(sign("a word that somebody thought of", b"an order"), None);
    }
}
