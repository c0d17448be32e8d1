//! Operators, and what a sidecar shows to other members when it acts for one.

use std::sync::Arc;

use super::{BYTES, OperatorKey, SignedRequest, sign};
use crate::{Secret, text_enum};

/// The name of the operator whose key is `admin.operator_token`.
pub const INITIAL_OPERATOR: &str = "initial";
/// What precedes the name of an operator in the author of a change.
pub const OPERATOR_AUTHOR: &str = "operator/";

text_enum! {
    /// What an operator may do. The lesser role comes first.
    #[derive(PartialOrd, Ord)]
    pub enum OperatorRole {
        /// Reads, also the requests of all services.
        Reader = "reader",
        /// Changes the mesh.
        Admin = "admin",
    }
}

/// An operator. Times are seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operator {
    /// Several keys may have one name.
    pub name: Arc<str>,
    /// The public key of the token.
    pub key: OperatorKey,
    /// The role.
    pub role: OperatorRole,
    /// When it was added; 0 for `initial`.
    pub added_at: u64,
    /// When the key expires.
    pub expires_at: Option<u64>,
    /// When it was ended.
    pub ended_at: Option<u64>,
}

/// What the client of the admin API has shown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// The verified operator; `None` on a sidecar that knows no operators, and leaves the check to others.
    pub operator: Option<Operator>,
    /// What it has sent.
    pub proof: Proof,
}

/// How a client proves that it has a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// It has sent the token, with which the sidecar signs each message.
    Token(Secret),
    /// It has signed its request. The sidecar passes that on, and the receiver checks that the message follows from it.
    Request(Arc<SignedRequest>),
}

/// The result of [`Credential::endorse`] at its receiver.
#[derive(Debug)]
pub enum Endorsement {
    /// The token of this key has signed the message.
    Message(OperatorKey),
    /// A request, which may have nothing to do with the message.
    Request(Box<SignedRequest>),
}

impl Operator {
    /// Whether it may have this name: 1 to 64 letters, digits and `-_.@`, the first a letter or a digit.
    pub fn is_name(name: &str) -> bool {
        name.len() <= 64
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte))
    }

    /// Whether it is neither ended nor expired. An end does not depend on any clock.
    pub fn is_active(&self, now: u64) -> bool {
        self.ended_at.is_none() && self.expires_at.is_none_or(|end| now < end)
    }

    /// The author of its changes. `user` is the local user or the address, and matters only for the token that several
    /// people may share.
    pub fn author(&self, user: &str) -> String {
        match &*self.name {
            INITIAL_OPERATOR => format!("{user} as {OPERATOR_AUTHOR}{INITIAL_OPERATOR}"),
            name => format!("{OPERATOR_AUTHOR}{name}"),
        }
    }
}

impl Credential {
    /// That of a token which nobody has checked.
    pub fn unchecked(token: Secret) -> Self {
        Self { operator: None, proof: Proof::Token(token) }
    }

    /// Whether it is that of a verified operator who may change the mesh with it.
    pub fn may_change(&self) -> bool {
        self.operator.as_ref().is_some_and(|operator| operator.role == OperatorRole::Admin)
            && !self.is_login()
    }

    /// Whether it is a login for the dashboard.
    pub fn is_login(&self) -> bool {
        matches!(&self.proof, Proof::Request(request) if request.is_login())
    }

    /// Returns what goes with `message` in place of a signature; `None` for a token that is no operator's. Release 0.5
    /// accepts only that of the initial token, and takes the others for wrong signatures.
    pub fn endorse(&self, message: &[u8]) -> Option<Vec<u8>> {
        match &self.proof {
            Proof::Request(request) => Some(request.to_bytes()),
            Proof::Token(token) => {
                let mut signature = sign(token.expose(), message)?;
                let named = self.operator.iter().filter(|operator| &*operator.name != INITIAL_OPERATOR);
                signature.extend(named.flat_map(|operator| operator.key.0));
                Some(signature)
            }
        }
    }
}

impl Endorsement {
    /// Parses what came with `message`; `None` unless its signature is right. One that names no key is of `initial`.
    pub fn verify(bytes: &[u8], message: &[u8], initial: Option<OperatorKey>) -> Option<Self> {
        let (signature, rest) = bytes.split_at_checked(2 * BYTES)?;
        let key = match rest.try_into() {
            Ok(key) => OperatorKey(key),
            Err(_) if rest.is_empty() => initial?,
            Err(_) => return SignedRequest::from_bytes(bytes).map(Box::new).map(Self::Request),
        };
        key.verify(message, signature).then_some(Self::Message(key))
    }

    /// The key that has signed.
    pub fn key(&self) -> OperatorKey {
        match self {
            Self::Message(key) => *key,
            Self::Request(request) => request.key,
        }
    }
}
