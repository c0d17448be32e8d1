//! The exit code of `outrigger ca revoke`: 8 unless each member that may run has the revocation.

use std::path::Path;

use outrigger_api::mesh::Unanswered;
use outrigger_certificates::deliver_record;
use outrigger_console::{admin::printable, columns::cell, exit, failure::Failure};
use outrigger_identity::ca::Authority;

/// Checks nothing unless `authority`, in `directory`, is the replica of a sidecar that can tell.
pub(super) fn ensure_enforced(authority: &Authority, directory: &Path) -> Result<(), Failure> {
    // Sidecars before release 0.6 leave that list out.
    if authority.replica_note().is_none_or(|note| note.older.is_none()) {
        return Ok(());
    }
    let failed = deliver_record(directory).map_err(|error| {
        Failure::new(
            exit::TIMED_OUT,
            format!("the change is saved, but it is not known whether the members enforce it: {error}"),
        )
    })?;
    let leaves = authority.leaves()?;
    // Nobody trusts a revoked member, whatever it accepts.
    let is_revoked = |member: &Unanswered| {
        let latest = leaves
            .iter()
            .rev()
            .find(|leaf| leaf.node.as_ref().is_some_and(|node| node.as_str() == member.node));
        latest.is_some_and(|leaf| leaf.revoked.is_some())
    };
    let line = |member: &Unanswered| format!("\n  {}: {}", cell(&member.node), printable(&member.reason));
    let lines: String = failed.iter().filter(|member| !is_revoked(member)).map(line).collect();
    if lines.is_empty() {
        return Ok(());
    }
    Err(Failure::new(exit::TIMED_OUT, format!("the change is saved, but not enforced by:{lines}"))
        .with_hint("each gets it from the first member that it reaches; check with the same command"))
}
