//! `outrigger ca status`: prints the state of the CA as text or JSON.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::CaLocation;
use outrigger_console::{
    failure::Failure,
    output::{Output, note},
};
use outrigger_identity::ca::{CaStatus, CopyStatus, Leaf, NodeName, RootStatus, Stamp};
use outrigger_rt::{self as rt};

#[derive(clap::Args, Debug)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    place: CaLocation,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

pub(super) fn status(args: &StatusArgs) -> Result<String, Failure> {
    let now = rt::clock::wall();
    let status = args.place.open()?.status(now)?;
    for path in &status.stale_exports {
        let path = path.display();
        note(format!(
            "warning: {path} differs from the data of the certificate authority; the next change rewrites it"
        ));
    }
    Ok(args.output.format(&to_json(&status), |_| text(&status, now.into())))
}

fn to_json(status: &CaStatus) -> Value {
    let root = |root: &RootStatus| {
        json!({
            "generation": root.generation,
            "signing": root.is_signing,
            "fingerprint_sha256": root.fingerprint.to_string(),
            "not_before": root.not_before.to_string(),
            "not_after": root.not_after.to_string(),
            "live_certificates": root.live_leaves,
        })
    };
    json!({
        "apiVersion": "v1",
        "kind": "CertificateAuthority",
        "trust_domain": status.trust_domain.to_string(),
        "phase": status.phase.as_str(),
        "ttl_seconds": status.leaf_ttl.as_secs(),
        "roots": status.roots.iter().map(root).collect::<Vec<_>>(),
        "crl": {
            "number": status.crl_number,
            "next_update": status.crl_next_update.to_string(),
            "entries": status.crl_entries,
        },
        "usable_tokens": status.usable_tokens,
        "copy": status.copy.map(|copy| json!({
            "number": copy.last.to_string(),
            "kept": copy.is_stored,
            "current": copy.is_current,
            "superseded_by": copy.superseded_by.map(|by| by.to_string()),
        })),
        "certificates": status.leaves.iter().map(leaf).collect::<Vec<_>>(),
    })
}

fn leaf(leaf: &Leaf) -> Value {
    let revoked = leaf.revoked.map(
        |revocation| json!({ "at": revocation.at.to_string(), "reason": revocation.reason.to_string() }),
    );
    json!({
        "serial": leaf.serial.to_string(),
        "identity": leaf.identity.as_str(),
        "node": leaf.node.as_ref().map(NodeName::as_str),
        "root": leaf.root,
        "issued_at": leaf.issued_at.to_string(),
        "not_after": leaf.not_after.to_string(),
        "revoked": revoked,
    })
}

fn text(status: &CaStatus, now: Stamp) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: String| {
        let _ = writeln!(text, "{name:<13} {value}");
    };
    line("trust domain", status.trust_domain.to_string());
    line("rotation", status.phase.as_str().to_owned());
    for root in &status.roots {
        let (role, left) =
            (if root.is_signing { "signs" } else { "trusted" }, format_remaining(root.not_after, now));
        let state = format!("{role}, {} live certificate(s), until {}", root.live_leaves, root.not_after);
        line(&format!("root {}", root.generation), format!("{state} ({left})"));
        line("", format!("sha256 {}", root.fingerprint));
    }
    let CaStatus { crl_entries, crl_number, crl_next_update, .. } = status;
    line("revocations", format!("{crl_entries} in list {crl_number}, valid until {crl_next_update}"));
    line("join tokens", format!("{} usable", status.usable_tokens));
    if let Some(copy) = status.copy {
        line("copy", describe_copy(copy));
    }
    line("certificates", format!("{} not expired", status.leaves.len()));
    for leaf in &status.leaves {
        let node = leaf.node.as_ref().map_or("-", NodeName::as_str);
        let end = match leaf.revoked {
            Some(revocation) => format!("REVOKED at {} ({})", revocation.at, revocation.reason),
            None => format_remaining(leaf.not_after, now),
        };
        let _ = writeln!(text, "  {} {} {node} root {}, {end}", leaf.serial, leaf.identity, leaf.root);
    }
    text
}

fn describe_copy(copy: CopyStatus) -> String {
    let last = copy.last;
    let stored = format!("{last} is in the store of the mesh");
    match (copy.superseded_by, copy.is_stored, copy.is_current) {
        (Some(by), ..) => {
            format!("SUPERSEDED by copy {by}: the CA runs from another directory; this one no longer signs")
        }
        (None, true, true) => stored + " and up to date",
        (None, true, false) => stored + ", but OUTDATED: the certificate authority has changed",
        (None, false, _) => format!("{last} is NOT CONFIRMED in the store of the mesh yet"),
    }
}

/// Formats the remaining time to the minute: `3h 20m left`.
pub(crate) fn format_remaining(end: Stamp, now: Stamp) -> String {
    if end <= now {
        return "EXPIRED".to_owned();
    }
    let left = end.since(now);
    let minutes = std::time::Duration::from_secs(left.as_secs() / 60 * 60);
    format!("{} left", humantime::format_duration(if minutes.is_zero() { left } else { minutes }))
}
