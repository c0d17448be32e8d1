//! The shared configuration in the store, and the part that this sidecar applies. A sidecar in the ring of a rollout
//! applies its changes early. Each sidecar decides that by itself, and applies a rollout completely or not at all.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashSet},
};

use bytes::Bytes;

use super::recent_changes::Write;
use crate::{
    core::rollout::{Rollout, RolloutChange},
    http::canary::ROLLOUTS,
};
use outrigger_config::{Record, RecordKind};
use outrigger_process::records::StoredRecord;
use outrigger_store_core::{key::Revision, stamps::memory::Memory};

/// Prefixes of the watched keys.
pub(super) const PREFIXES: [&str; RecordKind::APPLIED.len() + 1] = {
    let [one, two, three, four, five] = RecordKind::APPLIED;
    [one.prefix(), two.prefix(), three.prefix(), four.prefix(), five.prefix(), ROLLOUTS]
};

/// Content of the store.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoredConfig {
    entries: Entries,
    /// By name.
    rollouts: BTreeMap<String, (Revision, Rollout)>,
}

impl StoredConfig {
    /// Updates a key; `value` is `None` if it was deleted. A rollout that is invalid or has ended counts as deleted.
    pub(crate) fn update(&mut self, key: &str, value: Option<(Bytes, Revision)>) {
        if let Some(name) = key.strip_prefix(ROLLOUTS) {
            let read = |(text, revision): (Bytes, _)| Some((revision, serde_json::from_slice(&text).ok()?));
            match value.and_then(read).filter(|(_, rollout): &(_, Rollout)| rollout.state.is_in_progress()) {
                Some(rollout) => drop(self.rollouts.insert(name.to_owned(), rollout)),
                None => drop(self.rollouts.remove(name)),
            }
            return;
        }
        self.entries.set(key, value);
    }

    /// Uses those of `known` that are equal to an entry in its place, so that their texts are not parsed and kept twice.
    pub(super) fn reuse(&mut self, known: &[StoredRecord]) {
        for known in known {
            let list = self.entries.0.entry(known.record.kind.prefix()).or_default();
            if let Some(at) = position(list, &known.record.name).ok().filter(|at| list[*at] == *known) {
                list[at].clone_from(known);
            }
        }
    }

    /// Returns this content with the entries that `memory` keeps in place of those of the store.
    pub(super) fn with_kept(&self, memory: &Memory) -> Cow<'_, Self> {
        let mut overlaid = Cow::Borrowed(self);
        for (key, kept) in memory.differences() {
            let text = kept.version.text.as_ref().map(|text| Bytes::copy_from_slice(text.as_bytes()));
            overlaid.to_mut().entries.set(key, text.map(|text| (text, kept.revision)));
        }
        overlaid
    }

    /// Whether the entry of `known` has an earlier revision here.
    pub(super) fn has_older(&self, known: &StoredRecord) -> bool {
        let list = self.entries.0.get(known.record.kind.prefix()).map(Vec::as_slice).unwrap_or_default();
        position(list, &known.record.name).is_ok_and(|at| list[at].revision < known.revision)
    }

    /// The shared configuration of all sidecars, by key.
    pub(super) fn shared(&self) -> Vec<StoredRecord> {
        self.entries.to_vec()
    }

    /// The shared configuration, with the changes of rollouts that include the sidecar `node`.
    pub(crate) fn effective_for(&self, node: &str) -> Vec<StoredRecord> {
        let mut effective = Cow::Borrowed(&self.entries);
        for (_, (revision, rollout)) in self.rollouts_at(node) {
            for (key, change) in &rollout.changes {
                let text = change.text.as_ref().map(|text| Bytes::copy_from_slice(text.as_bytes()));
                effective.to_mut().set(key, text.map(|text| (text, *revision)));
            }
        }
        effective.to_vec()
    }

    /// The entry with this key, without the changes of rollouts.
    pub(super) fn record(&self, key: &str) -> Option<Record> {
        self.entries.get(key).map(|stored| stored.record.clone())
    }

    /// What rollouts change at the sidecar `node`, as seen at the time `at`.
    pub(super) fn writes_of_rollouts(&self, node: &str, at: u64) -> Vec<Write> {
        let writes = self.rollouts_at(node).flat_map(|(name, (revision, rollout))| {
            rollout.changes.iter().map(move |(key, change)| Write {
                states: [
                    self.record(key),
                    change.text.clone().and_then(|text| Record::from_key(key, text.into())),
                ],
                revision: *revision,
                at,
                rollout: Some(format!("{ROLLOUTS}{name}")),
            })
        });
        writes.collect()
    }

    /// The writes that lead here from `old`, the content at the revision `seen`. A deletion gets the first revision that it
    /// can have, so that a revert to the one before undoes it.
    pub(super) fn writes_since(&self, old: &Self, seen: Revision, at: u64) -> Vec<Write> {
        let written = self.entries.0.values().flatten().filter_map(|StoredRecord { record, revision }| {
            let states = [old.record(&record.key()), Some(record.clone())];
            let at = if *revision > seen { at } else { 0 };
            (states[0] != states[1]).then_some(Write { states, revision: *revision, at, rollout: None })
        });
        let deleted =
            old.entries.0.values().flatten().filter(|one| self.entries.get(&one.record.key()).is_none());
        let revision = Revision(seen.0.saturating_add(1));
        written
            .chain(deleted.map(|one| Write {
                states: [Some(one.record.clone()), None],
                revision,
                at,
                rollout: None,
            }))
            .collect()
    }

    /// The rollouts that the sidecar `node` applies, by name.
    fn rollouts_at(&self, node: &str) -> impl Iterator<Item = (&String, &(Revision, Rollout))> {
        let mut touched: HashSet<&String> = HashSet::new();
        self.rollouts.iter().filter(move |&(_, (_, rollout))| {
            let fits = |(key, change): (&String, &RolloutChange)| {
                !touched.contains(key) && self.is_applicable(key, change)
            };
            let applies = rollout.applies_to(node) && rollout.changes.iter().all(fits);
            touched.extend(rollout.changes.keys().filter(|_| applies));
            applies
        })
    }

    /// Whether `change` still applies to the current entry. Keys that are not entries are checked at the end of the
    /// rollout.
    fn is_applicable(&self, key: &str, change: &RolloutChange) -> bool {
        let revision = self.entries.get(key).map_or(0, |entry| entry.revision.0);
        Record::from_key(key, Bytes::new()).is_none() || revision == change.seen
    }
}

/// The records by the prefix of their kind, sorted by name. Every sidecar holds thousands, and a map would need four times the
/// memory.
#[derive(Clone, Debug, Default)]
struct Entries(BTreeMap<&'static str, Vec<StoredRecord>>);

impl Entries {
    fn get(&self, key: &str) -> Option<&StoredRecord> {
        let (kind, name) = RecordKind::from_key(key)?;
        let list = self.0.get(kind.prefix())?;
        list.get(position(list, name).ok()?)
    }

    /// Ignores keys that are not those of records.
    fn set(&mut self, key: &str, value: Option<(Bytes, Revision)>) {
        let Some((kind, name)) = RecordKind::from_key(key) else { return };
        let list = self.0.entry(kind.prefix()).or_default();
        let stored = value
            .map(|(text, revision)| StoredRecord { record: Record::new(kind, name.into(), text), revision });
        match (position(list, name), stored) {
            (Ok(at), Some(stored)) => list[at] = stored,
            (Ok(at), None) => drop(list.remove(at)),
            (Err(at), Some(stored)) => list.insert(at, stored),
            (Err(_), None) => {}
        }
    }

    /// Sorted by key.
    fn to_vec(&self) -> Vec<StoredRecord> {
        self.0.values().map(Vec::as_slice).collect::<Vec<_>>().concat()
    }
}

fn position(list: &[StoredRecord], name: &str) -> Result<usize, usize> {
    list.binary_search_by(|one| (*one.record.name).cmp(name))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Entries in the form `routes/a=text`.
    fn effective(found: &StoredConfig, node: &str) -> Vec<String> {
        let text = |stored: &StoredRecord| String::from_utf8_lossy(&stored.record.text).into_owned();
        let effective = found.effective_for(node);
        effective.iter().map(|stored| format!("{}={}", stored.record.key(), text(stored))).collect()
    }

    fn put(found: &mut StoredConfig, key: &str, text: &str, revision: u64) {
        found.update(key, Some((Bytes::copy_from_slice(text.as_bytes()), Revision(revision))));
    }

    fn rollout(changes: &serde_json::Value) -> String {
        json!({
            "changes": changes, "mark": "m", "rings": ["1", "100%"], "ring": 0, "sidecars": ["web-1", "web-2"],
            "every_ms": 1, "max_error_percent": 1.0, "max_p99_ms": null, "min_requests": 0, "author": "alice",
            "before": { "requests": 0, "errors": 0, "refused": 0, "waits": {} }, "state": "running",
        })
        .to_string()
    }

    #[test]
    fn a_deletion_that_was_missed_follows_the_last_revision_that_had_the_entry() {
        let [mut old, mut new] = <[StoredConfig; 2]>::default();
        put(&mut old, "routes/same", "1", 1);
        put(&mut old, "routes/gone", "1", 2);
        put(&mut new, "routes/same", "1", 1);
        put(&mut new, "routes/new", "1", 9);
        let writes = new.writes_since(&old, Revision(4), 0);
        assert!(
            writes.iter().map(|one| (one.revision.0, one.states[1].is_some())).eq([(9, true), (5, false)])
        );
    }

    #[test]
    fn sidecars_in_the_ring_apply_all_changes_and_others_none() {
        let mut found = StoredConfig::default();
        put(&mut found, "routes/a", "1", 1);
        put(&mut found, "routes/b", "1", 2);
        let changes = json!({
            "routes/a": { "text": "2", "seen": 1 }, "routes/b": { "text": null, "seen": 2 },
            "routes/c": { "text": "2", "seen": 0 }, "outrigger/applied/team": { "text": "[]", "seen": 9 },
        });
        put(&mut found, "rollouts/x", &rollout(&changes), 3);
        assert_eq!(effective(&found, "web-1"), ["routes/a=2", "routes/c=2"]);
        assert_eq!(effective(&found, "web-2"), ["routes/a=1", "routes/b=1"]);
        assert_eq!(found.shared().len(), 2, "the shared records (and disk copy) must exclude the rollout");
        let writes = |node| {
            found
                .writes_of_rollouts(node, 0)
                .into_iter()
                .filter(|one| one.states != [None, None])
                .map(|one| one.rollout.unwrap())
        };
        assert!(writes("web-1").eq(["rollouts/x"; 3]) && writes("web-2").count() == 0);
        found.update("rollouts/x", None);
        assert_eq!(effective(&found, "web-1"), ["routes/a=1", "routes/b=1"]);
    }

    #[test]
    fn a_rollout_whose_entries_were_overwritten_is_not_applied() {
        let mut found = StoredConfig::default();
        put(&mut found, "routes/a", "1", 1);
        let changes =
            json!({ "routes/a": { "text": "2", "seen": 1 }, "routes/b": { "text": "2", "seen": 0 } });
        put(&mut found, "rollouts/x", &rollout(&changes), 2);
        // Another rollout that changes the same entry.
        let changes =
            json!({ "routes/b": { "text": "3", "seen": 0 }, "routes/c": { "text": "3", "seen": 0 } });
        put(&mut found, "rollouts/y", &rollout(&changes), 3);
        assert_eq!(effective(&found, "web-1"), ["routes/a=2", "routes/b=2"]);
        put(&mut found, "routes/a", "5", 4);
        assert_eq!(effective(&found, "web-1"), ["routes/a=5", "routes/b=3", "routes/c=3"]);
        put(&mut found, "rollouts/y", "torn", 5);
        assert_eq!(effective(&found, "web-1"), ["routes/a=5"]);
    }
}
