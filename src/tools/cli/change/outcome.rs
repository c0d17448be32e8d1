//! What the commands print after a change: its warnings, and the sidecars that have applied it.

use std::time::Duration;

use serde::Serialize;

use super::{access_change::AccessChange, sidecars};
use outrigger_api::{
    Received,
    shared::{SharedChange, SharedEntry, SidecarList},
};
use outrigger_changes::preview;
use outrigger_console::{
    admin::{AdminArgs, printable, printable_lines},
    columns::cell,
    output::{Output, note, note_text},
};
use outrigger_rt::clock;
use outrigger_types::RecordKind;

/// The response to a change as the commands print it: with the sidecars that have applied it.
#[derive(Serialize)]
#[serde(bound = "")]
pub(super) struct Confirmed<'r, T> {
    #[serde(flatten)]
    pub(super) response: &'r Received<T>,
    /// `None` if nothing was written.
    #[serde(flatten)]
    pub(super) applied_by: Option<AppliedBy>,
}

/// The sidecars that have applied a change.
#[derive(Serialize)]
pub(super) struct AppliedBy {
    /// `None` if they were not asked, or the query failed.
    pub(super) sidecars: Option<Received<SidecarList>>,
    /// Whether the query failed.
    #[serde(skip)]
    pub(super) is_unknown: bool,
}

/// Formats the key and the revision of a write.
pub(super) fn format_revision(written: &SharedEntry) -> String {
    format!("{} revision {}\n", cell(&written.key), written.revision)
}

/// Queries which sidecars have applied the change at `revision`, and prints a summary for text output; returns the
/// response.
pub(super) fn check_applied(
    admin: &AdminArgs,
    key: Option<&str>,
    revision: u64,
    (wait, access): (Option<Duration>, &AccessChange),
    output: Output,
) -> AppliedBy {
    if wait == Some(Duration::ZERO) {
        return AppliedBy { sidecars: None, is_unknown: false };
    }
    let end = clock::now().after(wait.unwrap_or(ACCESS_WAIT));
    let mut round = wait.unwrap_or(USUAL_WAIT);
    let response = loop {
        let response = sidecars::query_concerned(admin, key, revision, round);
        let is_awaited = response.as_ref().is_ok_and(|list| list.items.iter().any(|one| access.awaits(one)));
        if !is_awaited || end.since(clock::now()) < 2 * PAUSE {
            break response;
        }
        std::thread::sleep(PAUSE);
        round = end.since(clock::now()).min(USUAL_WAIT);
    };
    if output == Output::Text {
        note(match &response {
            Ok(response) => sidecars::summary(response),
            Err(error) => format!("cannot check which sidecars have applied the change: {error}"),
        });
    }
    AppliedBy { is_unknown: response.is_err(), sidecars: response.ok() }
}

/// Prints the warnings about a change of several entries, and returns the sidecars that have applied it.
pub(super) fn confirm(
    change: &SharedChange,
    admin: &AdminArgs,
    wait: Option<Duration>,
    output: Output,
) -> Option<AppliedBy> {
    print_warnings(change.warnings.as_deref(), change.pending.as_deref());
    note_text(&preview::side_effects(change));
    let is_for_tasks = |key: &str| key.starts_with(RecordKind::Task.prefix());
    change
        .written
        .filter(|_| change.items.iter().any(|item| !is_for_tasks(&item.key)))
        .map(|written| check_applied(admin, None, written, (wait, &AccessChange::of_change(change)), output))
}

/// Prints the warnings about a write, and the parts that the sidecar does not serve yet.
pub(crate) fn print_warnings(warnings: Option<&str>, pending: Option<&str>) {
    note_text(&printable_lines(warnings.unwrap_or_default()));
    if let Some(pending) = pending {
        note(format!("warning: {}", printable(pending)));
    }
}

const USUAL_WAIT: Duration = Duration::from_secs(2);
/// A sidecar that is busy or has just started must not fail the command.
const ACCESS_WAIT: Duration = Duration::from_secs(10);
/// A member that has not proved its identity yet counts as silent at once.
const PAUSE: Duration = Duration::from_millis(250);
