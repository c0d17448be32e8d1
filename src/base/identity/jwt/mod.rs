//! End-user tokens (JWT, RFC 7519, signed as in RFC 7515): parsed with size limits, and verified with the keys of their
//! issuers. The caller rejects requests and loads keys.
//!
//! A token only influences which of the issuer's keys verifies it. Each key is restricted to the algorithms of its
//! type, so that a public key cannot be used as an HMAC secret (RFC 8725 §3.1).

mod cache;
mod json;
mod keys;
mod refusal;
mod token;
mod verified;
mod verifier;

pub use keys::{IssuerKeys, KeySet, KeySetError, KeySource, Update, UrlError, UrlSource, read_keys};
pub use refusal::Refusal;
pub use token::Token;
pub use verified::Verified;
pub use verifier::{Issuer, IssuerParams, JwtParams, Verifier};

#[cfg(test)]
mod tests;
