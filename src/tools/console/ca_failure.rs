//! Errors of the certificate authority for the command line: exit code, causes and hint.

use crate::{exit, failure::Failure};
use outrigger_identity::ca::{CaError, Leaf, NodeName, Token};

impl From<CaError> for Failure {
    fn from(error: CaError) -> Self {
        let (code, hint) = classify(&error);
        let details = match &error {
            CaError::OldRootInUse(leaves) | CaError::NewRootNotFetched(leaves) => format_leaves(leaves),
            CaError::TokensOfOldRoot(tokens) => format_tokens(tokens),
            _ => String::new(),
        };
        // The alternate form has the causes.
        Self::new(code, format!("{:#}{details}", anyhow::Error::new(error))).with_hint(hint)
    }
}

/// Describes the certificates, each on an indented line, up to `MAX_LISTED`.
pub fn format_leaves(leaves: &[Leaf]) -> String {
    let line = |leaf: &Leaf| {
        let node = leaf.node.as_ref().map_or("-", NodeName::as_str);
        format!("\n  {} {node} {} until {}", leaf.identity, leaf.serial, leaf.not_after)
    };
    first_lines(leaves, line)
}

/// Like [`format_leaves`], for join tokens.
pub fn format_tokens(tokens: &[Token]) -> String {
    first_lines(tokens, |token| format!("\n  {} {} until {}", token.id, token.identity, token.expires_at))
}

fn first_lines<T>(items: &[T], line: impl Fn(&T) -> String) -> String {
    let mut lines: String = items.iter().take(MAX_LISTED).map(line).collect();
    if items.len() > MAX_LISTED {
        lines.push_str(&format!("\n  and {} more", items.len() - MAX_LISTED));
    }
    lines
}

/// Returns the exit code and a hint.
fn classify(error: &CaError) -> (u8, Option<&'static str>) {
    let (code, hint) = match error {
        CaError::Absent(_) => (
            exit::NOT_FOUND,
            "create a CA with `outrigger ca init --trust-domain NAME`, or set another directory with --dir",
        ),
        CaError::UnknownSerial(_) => {
            (exit::NOT_FOUND, "`outrigger ca status` lists the certificates that have not expired")
        }
        CaError::WrongKey { .. } => (
            exit::DENIED,
            "pass the key that `outrigger ca init` created with --key-file or OUTRIGGER_CA_KEY",
        ),
        CaError::KeyExposed { .. } => {
            (exit::DENIED, "run `chmod 600` on the file; if others may have read it, create a new CA")
        }
        CaError::Superseded { .. } => (
            exit::CONFLICT,
            "use the machine that runs the CA now, or move the CA here: rename the directory and run \
             `outrigger ca restore`",
        ),
        CaError::Removed(_) => (exit::CONFLICT, "run this command on a current server"),
        CaError::OtherAuthority(_) => (
            exit::CONFLICT,
            "if the other CA is permanently lost, run `outrigger kv rm outrigger/authority` with the operator token",
        ),
        CaError::OldRootInUse(_) => (
            exit::CONFLICT,
            "reissue these certificates, or remove machines that are gone with `outrigger members remove NAME`; \
             with --force the certificates are then rejected",
        ),
        CaError::NewRootNotFetched(_) => (
            exit::CONFLICT,
            "wait until the sidecars have fetched the bundle, and remove machines that are gone with `outrigger members \
             remove NAME`; use --force if they have the bundle from another source",
        ),
        CaError::TokensOfOldRoot(_) => (
            exit::CONFLICT,
            "replace them wherever they are used: new ones of `outrigger invite` outlast the rotation. Then revoke these \
             with `outrigger invite --revoke ID`, or use --force",
        ),
        CaError::ForeignCertificate { .. } => {
            (exit::CONFLICT, "choose another directory with --out, or use --force")
        }
        CaError::Damaged { .. } => (exit::FAILED, "restore a backup of the whole directory"),
        CaError::OtherVersion { .. } => {
            (exit::FAILED, "use the version that wrote the directory, or a later one")
        }
        CaError::RootExpired { .. } => (exit::FAILED, "create a new root with `outrigger ca rotate`"),
        CaError::Token(_) | CaError::Renewal(_) | CaError::NameTaken { .. } => return (exit::DENIED, None),
        CaError::Exists(_) | CaError::NotEmpty(_) | CaError::Busy(_) => return (exit::CONFLICT, None),
        CaError::Lifetime { .. } => return (exit::USAGE, None),
        CaError::File { .. }
        | CaError::InvalidKey { .. }
        | CaError::ForeignIdentity { .. }
        | CaError::Request(_)
        | CaError::Full { .. }
        | CaError::Generate { .. }
        | CaError::RandomError
        | CaError::Encrypt => return (exit::FAILED, None),
    };
    (code, Some(hint))
}

const MAX_LISTED: usize = 20;
