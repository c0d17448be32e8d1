//! The exit code after a change of access rules, allowed hosts or rate limits: 8 unless each running sidecar that it concerns enforces it.

use std::{collections::BTreeMap, time::Duration};

use super::{
    access_change::AccessChange,
    outcome::{AppliedBy, check_applied},
};
use outrigger_api::shared::{SharedDiff, SharedLog, SharedLogItem, SidecarStanding};
use outrigger_console::{
    admin::{AdminArgs, printable},
    columns::cell,
    exit,
    failure::Failure,
    output::Output,
};

/// Fails if `applied_by` names a sidecar that does not enforce `access`, or could not be found out. With `--wait 0s`, the user
/// has declined to know.
pub(super) fn ensure_enforced(applied_by: Option<&AppliedBy>, access: &AccessChange) -> Result<(), Failure> {
    let Some(applied_by) = applied_by else { return Ok(()) };
    let sidecars = applied_by.sidecars.iter().flat_map(|list| &list.items);
    let line = |one: &SidecarStanding| {
        Some(format!("\n  {}: {}", cell(&one.node), printable(&access.obstacle(one)?)))
    };
    let mut lines: Vec<String> = sidecars.filter_map(line).collect();
    if lines.len() > MAX_NAMED {
        let more = lines.split_off(MAX_NAMED).len();
        lines.push(format!("\n  and {more} more"));
    }
    let error = match (applied_by.is_unknown && !access.keys.is_empty(), lines.is_empty()) {
        (true, _) => "the change is saved, but it is not known whether the sidecars enforce it".to_owned(),
        (false, false) => format!("the change is saved, but not enforced by:{}", lines.concat()),
        (false, true) => return Ok(()),
    };
    Err(Failure::new(exit::TIMED_OUT, error)
        .with_hint("when that is mended, check with the same command, or with `outrigger state sidecars`"))
}

/// For an `apply` that had nothing to do: checks the last change of its rules, which an earlier attempt may have made. `entries`
/// are the texts in its files.
pub(super) fn ensure_last_enforced(
    admin: &AdminArgs,
    entries: &BTreeMap<String, String>,
    owner: Option<&str>,
    wait: Option<Duration>,
) -> Result<(), Failure> {
    // Reading the history is a courtesy: this run has changed nothing.
    let Ok(log) = admin.get::<SharedLog>("/v1/state/log") else { return Ok(()) };
    let is_own = |item: &&SharedLogItem| {
        let by = item.change.bundle.as_ref().and_then(|note| note.owner.as_deref());
        entries.contains_key(&item.key) || (owner.is_some() && by == owner)
    };
    let own = || log.items.iter().filter(is_own);
    let Some(revision) = own().next().map(|item| item.change.revision) else { return Ok(()) };
    let keys: Vec<&String> =
        own().filter(|item| item.change.revision == revision).map(|item| &item.key).collect();

    // Only the earlier texts show that the change has removed or narrowed a rule that allows.
    let path = format!("/v1/state/diff?from={}&to={revision}", revision.saturating_sub(1));
    let access = if let Ok(diff) = admin.get::<SharedDiff>(&path) {
        AccessChange::of_differences(diff.items.iter().filter(|item| keys.contains(&&item.key)))
    } else {
        let mut access = AccessChange::default();
        for key in keys {
            access.add(key, [None, entries.get(key).map(String::as_str)]);
        }
        access
    };

    let applied_by =
        (!access.is_empty()).then(|| check_applied(admin, None, revision, (wait, &access), Output::Json));
    ensure_enforced(applied_by.as_ref(), &access)
}

const MAX_NAMED: usize = 20;
