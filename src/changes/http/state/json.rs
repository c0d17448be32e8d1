//! Shared configuration and its changes as JSON.

use std::collections::{BTreeMap, HashMap};

use serde_json::{Value, json};

use super::{Entries, HistoryEntry, bundle::ChangeNote};
use outrigger_admin::kv::json;
use outrigger_api::API;
use outrigger_store_core::{
    key::{Key, Revision},
    outcome::Versioned,
};

/// All entries.
pub(super) fn state(entries: &Entries) -> Value {
    json!({
        "apiVersion": API,
        "kind": "SharedState",
        "revision": entries.revision,
        "items": entries.items.iter().map(|(key, entry)| json::item(key, entry)).collect::<Vec<_>>(),
    })
}

/// Each changed entry, with the author; includes entries that were changed back.
pub(super) fn diff(
    before: &Entries,
    after: &Entries,
    events: &[HistoryEntry],
    bundles: &HashMap<Revision, ChangeNote>,
) -> Value {
    let mut by_key: BTreeMap<&Key, Vec<Value>> = BTreeMap::new();
    for one in events {
        by_key.entry(&one.key).or_default().push(step(one, bundles));
    }
    let items = by_key.into_iter().map(|(key, changes)| {
        let mut item = difference(key, before.items.get(key), after.items.get(key));
        item["changes"] = changes.into();
        item
    });
    json!({
        "apiVersion": API,
        "kind": "SharedDiff",
        "from": before.revision,
        "to": after.revision,
        "items": items.collect::<Vec<_>>(),
    })
}

/// Changes without their values. `oldest` is the first revision in the history.
pub(super) fn log<'s>(
    now: Revision,
    oldest: Revision,
    events: impl Iterator<Item = &'s HistoryEntry>,
    bundles: &HashMap<Revision, ChangeNote>,
) -> Value {
    let item = |one: &HistoryEntry| {
        let mut item = step(one, bundles);
        item["key"] = one.key.as_str().into();
        item
    };
    json!({
        "apiVersion": API,
        "kind": "SharedLog",
        "revision": now,
        "oldest": oldest,
        "items": events.map(item).collect::<Vec<_>>(),
    })
}

/// What became of an entry.
pub(super) fn difference(key: &Key, before: Option<&Versioned>, after: Option<&Versioned>) -> Value {
    let what = match (before, after) {
        // Created and deleted again.
        (None, None) => "same",
        (None, _) => "added",
        (_, None) => "removed",
        (Some(before), Some(after)) if before.value == after.value => "same",
        (Some(_), Some(_)) => "changed",
    };
    json!({ "key": key, "what": what, "before": before.map(json::value_fields), "after": after.map(json::value_fields) })
}

fn step(step: &HistoryEntry, bundles: &HashMap<Revision, ChangeNote>) -> Value {
    json!({
        "revision": step.revision,
        "change": if step.is_put { "put" } else { "delete" },
        "at": json::time(step.at_ms),
        "author": step.author,
        "bundle": bundles.get(&step.revision),
    })
}
