//! Detects that the backups of the mesh have stopped. A mesh that has never tried one gets no warning.

use crate::diagnosis::{
    catalogue::Kind::{BackupFailed, BackupOverdue},
    finding::{Fact, Findings},
};

pub(super) fn detect(found: &mut Findings<'_>) {
    let seen = found.seen;
    let Some(backups) = &seen.backups else { return };

    // The failure says more than its consequence.
    if backups.failure.is_some() {
        found.add_errors(BackupFailed, &backups.failure);
        return;
    }

    let Some(last) = backups.saved.or(backups.restored) else { return };
    // Half an interval more, because a job neither starts on the minute nor ends at once.
    let due = last.saturating_add(backups.interval_seconds.saturating_mul(3) / 2);
    if seen.at > due {
        found.add(BackupOverdue, Fact::LastBackup(backups.saved)).since = Some(due);
    }
}
