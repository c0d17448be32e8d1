//! Errors of the certificate authority.

use std::{io, path::PathBuf};

use super::state::{Leaf, Token};
use crate::{
    RandomError,
    names::{CopyNumber, KeyId, Serial},
};
use outrigger_types::counted;

/// An error of the certificate authority. Unless stated otherwise, nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum CaError {
    /// A file could not be read or written.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The verb for "cannot ...", such as "read".
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// There is no authority in this directory.
    #[error("there is no certificate authority in {}", .0.display())]
    Absent(PathBuf),
    /// The directory already has an authority.
    #[error("{} already contains a certificate authority", .0.display())]
    Exists(PathBuf),
    /// The directory contains files that do not belong to an authority.
    #[error("{} contains other files", .0.display())]
    NotEmpty(PathBuf),
    /// Another process is making a change and did not finish in time.
    #[error("another process is changing the certificate authority in {}", .0.display())]
    Busy(PathBuf),
    /// A file was truncated or changed, or has an unexpected format.
    #[error("{} is damaged: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The reason.
        reason: String,
    },
    /// The file was written with another key.
    #[error("{} was written with the key {written_with}, but the given key is {given}", path.display())]
    WrongKey {
        /// The file.
        path: PathBuf,
        /// ID of the key that it was written with.
        written_with: KeyId,
        /// ID of the given key.
        given: KeyId,
    },
    /// The master key in this file or environment variable is invalid.
    #[error("{0} does not contain a key of 64 hexadecimal digits")]
    InvalidKey(String),
    /// Other users can read the key.
    #[error("{} is readable by other users than its owner (mode {mode:04o})", path.display())]
    KeyExposed {
        /// The file.
        path: PathBuf,
        /// Its permission bits.
        mode: u32,
    },
    /// Another directory holds the authority now, or this one is an old backup.
    #[error(
        "{} no longer holds the certificate authority: copy {copy} in the store of the mesh was made by another directory, \
         or by a later state of this one",
        directory.display()
    )]
    Superseded {
        /// The directory that was replaced.
        directory: PathBuf,
        /// The copy that showed it.
        copy: CopyNumber,
    },
    /// The store contains a copy of an authority with other roots.
    #[error("the store of the mesh contains copy {0} of another authority with the same key")]
    OtherAuthority(CopyNumber),
    /// The operator has removed the server of this directory.
    #[error("the server of {} was removed from its mesh, and signs nothing", .0.display())]
    Removed(PathBuf),
    /// The file is authentic, but its content cannot be parsed.
    #[error("{what} was written by another version of Outrigger: {reason}")]
    OtherVersion {
        /// The file.
        what: String,
        /// The parser's error.
        reason: String,
    },
    /// A lifetime is too short or too long.
    #[error("the lifetime of a {kind} must be at least {min} and at most {max}")]
    Lifetime {
        /// The kind of object.
        kind: &'static str,
        /// Minimum.
        min: String,
        /// Maximum.
        max: String,
    },
    /// The identity belongs to another trust domain.
    #[error("the identity {identity} does not belong to the trust domain {trust_domain}")]
    ForeignIdentity {
        /// The requested identity.
        identity: String,
        /// The authority's trust domain.
        trust_domain: String,
    },
    /// A certificate signing request was rejected.
    #[error("certificate signing request rejected")]
    Request(#[source] RequestError),
    /// The signing root expires too soon.
    #[error("root {generation} expires at {at}, too soon to sign with it")]
    RootExpired {
        /// Generation of the root.
        generation: u32,
        /// When it expires.
        at: super::Stamp,
    },
    /// No certificate has this serial number, or it expired long ago.
    #[error("no certificate has the serial number {0}")]
    UnknownSerial(Serial),
    /// The old root cannot be removed yet, because all peers would reject these certificates.
    #[error("the old root is still needed by {}", counted(.0.len(), "certificate"))]
    OldRootInUse(Vec<Leaf>),
    /// The new root cannot sign yet, because the holders of these certificates might reject what it signs.
    #[error("the new root has not been fetched yet for {}", counted(.0.len(), "certificate"))]
    NewRootNotFetched(Vec<Leaf>),
    /// The new root cannot sign yet, because the bearers of these tokens know only the old one.
    #[error("this step would end {}, made before the new root", counted(.0.len(), "usable join token"))]
    TokensOfOldRoot(Vec<Token>),
    /// Another machine keeps the name that a candidate asks for.
    #[error("the name `{node}` belongs to another machine, of the service `{service}`")]
    NameTaken {
        /// The name.
        node: String,
        /// The service of that machine.
        service: String,
    },
    /// The certificate cannot be renewed.
    #[error("certificate renewal rejected")]
    Renewal(#[source] RenewalError),
    /// A join token was rejected.
    #[error("join token rejected")]
    Token(#[source] TokenError),
    /// The authority has reached a size limit.
    #[error("there are more than {max} {what}")]
    Full {
        /// The kind of object.
        what: &'static str,
        /// The maximum number.
        max: usize,
    },
    /// The existing file is not an earlier certificate of the same identity.
    #[error("{} is not an earlier certificate of {identity}", path.display())]
    ForeignCertificate {
        /// The existing file.
        path: PathBuf,
        /// The identity of the new certificate.
        identity: String,
    },
    /// A certificate or revocation list could not be created.
    #[error("cannot create {what}")]
    Generate {
        /// The object.
        what: &'static str,
        /// The library's error.
        source: rcgen::Error,
    },
    /// The operating system provides no random numbers.
    #[error("the operating system provides no random numbers")]
    RandomError,
    /// Encryption failed, which only happens for sizes that do not occur.
    #[error("cannot encrypt")]
    Encrypt,
}

impl From<RandomError> for CaError {
    fn from(_: RandomError) -> Self {
        Self::RandomError
    }
}

/// Reason why a certificate signing request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// More than 16 KiB.
    #[error("it is longer than 16 KiB")]
    TooLong,
    /// Not exactly one PEM block with a request.
    #[error("it is not a single certificate signing request in PEM")]
    Malformed,
    /// The signature does not match the key, or uses SHA-1.
    #[error("its signature does not match its key, or is weaker than SHA-256")]
    Signature,
    /// The key is too weak, or not supported by TLS.
    #[error("its key must be ECDSA P-256, ECDSA P-384, Ed25519, or RSA with 2048 to 8192 bits")]
    Key,
    /// The request names an identity that the sender is not authorized for.
    #[error("it requests another identity")]
    Identity,
}

/// Reason why a certificate cannot be renewed. The client only learns that its request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RenewalError {
    /// The authority has no record of it, or not with this identity.
    #[error("it is unknown to the authority")]
    Unknown,
    /// The certificate was revoked.
    #[error("it is revoked")]
    Revoked,
    /// The certificate has expired.
    #[error("it has expired")]
    Expired,
    /// The client was a disposable member, and is not the process that was.
    #[error("its disposable member has ended")]
    Ended,
    /// Another machine has got its name.
    #[error("its name has gone to another machine")]
    Succeeded,
    /// The client renews too often.
    #[error("its instance has too many unexpired certificates")]
    TooMany,
}

/// Reason why a join token was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text is not a join token.
    #[error("it is not of the form ort1.ID.SECRET.FINGERPRINT")]
    Malformed,
    /// The ID or the secret is wrong.
    #[error("it is unknown")]
    Unknown,
    /// The token has expired.
    #[error("it has expired")]
    Expired,
    /// The token was used before.
    #[error("it has already been used")]
    Spent,
    /// The token was revoked.
    #[error("it was revoked")]
    Revoked,
    /// The token names only a root that no longer signs.
    #[error("it is from before a rotation of the root")]
    OldRoot,
    /// The token gives only a certificate.
    #[error("it is from `outrigger ca token create`, and gives only a certificate")]
    NoInvitation,
    /// The name or the key of a task is that of another member.
    #[error("the name or the files of this task are those of another member")]
    OtherMember,
    /// The client expects another service than that of the token.
    #[error("it is for another service")]
    OtherService,
    /// A member with the client's name was removed after the token was made.
    #[error("it is from before the removal of the member with this name")]
    Removed,
}
