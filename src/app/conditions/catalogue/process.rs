//! Problems with the process itself, its certificate, its configuration and its machine.

use super::{of, one};
use crate::{
    app::{
        backend::rfc3339,
        conditions::{ConditionInput, Finding, disk::Space},
    },
    identity::CertificateStatus,
    peer::validity_period,
};

/// Share of a certificate's lifetime that is left when a missing renewal is reported: one part in this many.
const LAST_PART: u32 = 5;
/// Most lines of configuration errors that are shown.
const LINES: usize = 12;

pub(super) fn overloaded(input: &ConditionInput<'_>) -> Option<Finding> {
    let text = "all requests are rejected: the sidecar is out of memory, or a worker is stuck";
    input.running.overloaded.then(|| one(text))
}

/// Disks whose free space is judged like this.
pub(super) fn disks(input: &ConditionInput<'_>, is_it: fn(&Space) -> bool) -> Vec<Finding> {
    let finding = |space: &Space| {
        let free = bytesize::ByteSize(space.free).display().si();
        let directory = space.directory.display().to_string();
        of(&directory, format!("{free} of disk space left for {directory}"))
    };
    input.seen.disks.iter().filter(|space| is_it(space)).map(finding).collect()
}

pub(super) fn configuration_refused(input: &ConditionInput<'_>) -> Option<Finding> {
    let (since, text) = match (&input.running.unreadable, &input.running.last_reload) {
        (Some((since, why)), _) => (*since, why.clone()),
        (None, last) => last.as_ref().and_then(|last| Some((last.at, beginning(last.error.as_ref()?))))?,
    };
    Some(Finding { since: Some(since), ..one(text) })
}

/// The first lines of a long text.
fn beginning(error: &str) -> String {
    let mut lines: Vec<&str> = error.trim_end().lines().take(LINES + 1).collect();
    if lines.len() > LINES {
        lines[LINES] = "... and more; run `outrigger check` for all errors";
    }
    lines.join("\n")
}

pub(super) fn restart_awaited(input: &ConditionInput<'_>) -> Option<Finding> {
    let keys = &input.running.pending_restart;
    (!keys.is_empty()).then(|| one(format!("these changed keys require a restart: {}", keys.join(", "))))
}

pub(super) fn certificate_invalid(input: &ConditionInput<'_>) -> Option<Finding> {
    input.parts.identity.as_ref()?.invalidity(input.wall).map(one)
}

/// Whether other members judge the certificate of this sidecar like this although it is within its validity.
fn counts_as(status: CertificateStatus, input: &ConditionInput<'_>) -> bool {
    let identity = input.parts.identity.as_ref().filter(|own| own.invalidity(input.wall).is_none());
    identity.is_some_and(|identity| identity.mesh.verify_own(input.wall) == status)
}

pub(super) fn certificate_revoked(input: &ConditionInput<'_>) -> Option<Finding> {
    let text = "the certificate of this sidecar is revoked; other members reject it";
    counts_as(CertificateStatus::Revoked, input).then(|| one(text))
}

pub(super) fn certificate_untrusted(input: &ConditionInput<'_>) -> Option<Finding> {
    let text = "the certificate of this sidecar is not signed by any of its own trusted roots";
    counts_as(CertificateStatus::Unfounded, input).then(|| one(text))
}

pub(super) fn certificate_expiring(input: &ConditionInput<'_>) -> Option<Finding> {
    let (from, life) = validity_period(&input.parts.identity.as_ref()?.mesh.material().leaf.facts);
    let left = (from + life).duration_since(input.wall).unwrap_or_default();
    let is_late = !left.is_zero() && left <= life / LAST_PART;
    is_late.then(|| one(format!("the certificate expires at {} and was not renewed", rfc3339(from + life))))
}

pub(super) fn certificate_renewal_failed(input: &ConditionInput<'_>) -> Option<Finding> {
    let (since, text) = input.parts.identity.as_ref()?.problem.last()?;
    Some(Finding { since: Some(since), ..one(format!("certificate renewal failed: {text}")) })
}
