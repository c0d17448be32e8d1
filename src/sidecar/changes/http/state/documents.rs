//! Shared configuration and its changes as documents of the admin API.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::{Entries, HistoryEntry};
use outrigger_admin::kv::json;
use outrigger_api::shared::{
    ChangeNote, EntryChange, EntryDifference, SharedDiff, SharedLog, SharedLogItem, SharedState,
};
use outrigger_config::{Record, RecordKind};
use outrigger_store::events::Event;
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

/// The latest changes. `oldest` is the first revision in the history.
pub(super) fn log<'s>(
    now: Revision,
    oldest: Revision,
    events: impl Iterator<Item = &'s HistoryEntry>,
    bundles: &HashMap<Revision, ChangeNote>,
) -> SharedLog {
    let item = |one: &HistoryEntry| match &one.event {
        Some(event) => SharedLogItem {
            key: event.key.clone(),
            change: step(one, bundles),
            action: Some(event.action.clone()),
            values: Some(event.detail.clone()).filter(|detail| !detail.is_empty()).into_iter().collect(),
        },
        None => SharedLogItem {
            key: one.key.as_str().to_owned(),
            change: step(one, bundles),
            action: None,
            values: values(one),
        },
    };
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
    let has_ended = step.event.as_ref().map_or(step.texts[1].is_none(), Event::is_removal);
    EntryChange {
        revision: step.revision.0,
        change: if has_ended { "delete" } else { "put" }.to_owned(),
        state: step.state.clone(),
        at: json::time(step.at_ms),
        author: step.author.to_string(),
        bundle: bundles.get(&step.revision).cloned(),
    }
}

/// The values that a write changes. Canaries and rollouts have their state instead.
fn values(HistoryEntry { key, texts, .. }: &HistoryEntry) -> Vec<String> {
    if texts.iter().flatten().any(|text| text.len() > MAX_COMPARED_BYTES) {
        return Vec::new();
    }
    let [before, after]: [BTreeMap<String, String>; 2] = texts.clone().map(|text| {
        let record = text
            .and_then(|text| Record::from_any_key(key.as_str(), text))
            .filter(|one| one.kind != RecordKind::Canary);
        record.and_then(|one| one.values_by_path()).into_iter().flatten().collect()
    });
    let line = |path: &String| match (before.get(path), after.get(path)) {
        (old, new) if old == new || path == "name" => None,
        _ if path.contains("headers") => Some(path.clone()),
        (Some(old), Some(new)) => Some(format!("{path}: {old} → {new}")),
        (Some(old), None) if texts[1].is_some() => Some(format!("{path}: {old} → unset")),
        (old, new) => Some(format!("{path}: {}", old.or(new)?)),
    };
    let mut lines: Vec<String> =
        before.keys().chain(after.keys()).collect::<BTreeSet<_>>().into_iter().filter_map(line).collect();
    if lines.len() > MAX_VALUES {
        let more = lines.split_off(MAX_VALUES).len();
        lines.push(format!("and {more} more"));
    }
    lines
}

/// A list has hundreds of changes; the comparison of two revisions has all values.
const MAX_VALUES: usize = 4;
const MAX_COMPARED_BYTES: usize = 4096;
