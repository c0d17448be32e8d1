//! Shared configuration and its changes as documents of the admin API.

use std::collections::{BTreeMap, HashMap};

use super::{Entries, HistoryEntry};
use outrigger_admin::kv::json;
use outrigger_api::shared::{
    ChangeNote, EntryChange, EntryDifference, SharedDiff, SharedLog, SharedLogItem, SharedState,
};
use outrigger_store_core::{
    key::{Key, Revision},
    outcome::Versioned,
};

/// All entries.
pub(super) fn state(entries: &Entries) -> SharedState {
    let items = entries.items.iter().map(|(key, entry)| json::item(key, entry)).collect();
    SharedState { revision: entries.revision.0, items }
}

/// Each changed entry, with the author; includes entries that were changed back.
pub(super) fn diff(
    before: &Entries,
    after: &Entries,
    events: &[HistoryEntry],
    bundles: &HashMap<Revision, ChangeNote>,
) -> SharedDiff {
    let mut by_key: BTreeMap<&Key, Vec<EntryChange>> = BTreeMap::new();
    for one in events {
        by_key.entry(&one.key).or_default().push(step(one, bundles));
    }
    let items = by_key.into_iter().map(|(key, changes)| EntryDifference {
        changes: Some(changes),
        ..difference(key, before.items.get(key), after.items.get(key))
    });
    SharedDiff { from: before.revision.0, to: after.revision.0, items: items.collect() }
}

/// Changes without their values. `oldest` is the first revision in the history.
pub(super) fn log<'s>(
    now: Revision,
    oldest: Revision,
    events: impl Iterator<Item = &'s HistoryEntry>,
    bundles: &HashMap<Revision, ChangeNote>,
) -> SharedLog {
    let item =
        |one: &HistoryEntry| SharedLogItem { key: one.key.as_str().to_owned(), change: step(one, bundles) };
    SharedLog { revision: now.0, oldest: oldest.0, items: events.map(item).collect() }
}

/// What became of an entry.
pub(super) fn difference(
    key: &Key,
    before: Option<&Versioned>,
    after: Option<&Versioned>,
) -> EntryDifference {
    let what = match (before, after) {
        // Created and deleted again.
        (None, None) => "same",
        (None, _) => "added",
        (_, None) => "removed",
        (Some(before), Some(after)) if before.value == after.value => "same",
        (Some(_), Some(_)) => "changed",
    };
    EntryDifference {
        key: key.as_str().to_owned(),
        what: what.to_owned(),
        before: before.map(json::value_fields),
        after: after.map(json::value_fields),
        changes: None,
    }
}

fn step(step: &HistoryEntry, bundles: &HashMap<Revision, ChangeNote>) -> EntryChange {
    EntryChange {
        revision: step.revision.0,
        change: if step.is_put { "put" } else { "delete" }.to_owned(),
        state: step.state.clone(),
        at: json::time(step.at_ms),
        author: step.author.to_string(),
        bundle: bundles.get(&step.revision).cloned(),
    }
}
