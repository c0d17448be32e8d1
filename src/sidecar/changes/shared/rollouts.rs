//! The shared configuration in the store, and the part that this sidecar applies. A sidecar in the ring of a rollout
//! applies its changes early. Each sidecar decides that by itself, and applies a rollout completely or not at all.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashSet},
};

use bytes::Bytes;

use crate::{
    core::rollout::{Rollout, RolloutChange},
    http::canary::ROLLOUTS,
};
use outrigger_config::{Record, RecordKind};
use outrigger_process::records::StoredRecord;
use outrigger_store_core::key::Revision;

/// Prefixes of the watched keys.
pub(super) const PREFIXES: [&str; RecordKind::ALL.len() + 1] = {
    let [one, two, three, four, five] = RecordKind::ALL;
    [one.prefix(), two.prefix(), three.prefix(), four.prefix(), five.prefix(), ROLLOUTS]
};

/// Content of the store.
#[derive(Debug, Default)]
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

    /// The shared configuration of all sidecars, by key.
    pub(super) fn shared(&self) -> Vec<StoredRecord> {
        self.entries.to_vec()
    }

    /// The shared configuration, with the changes of rollouts that include the sidecar `node`.
    pub(crate) fn effective_for(&self, node: &str) -> Vec<StoredRecord> {
        let mut effective = Cow::Borrowed(&self.entries);
        let mut touched: HashSet<&str> = HashSet::new();
        for (revision, rollout) in self.rollouts.values().filter(|(_, rollout)| rollout.applies_to(node)) {
            let fits = |(key, change): (&String, &RolloutChange)| {
                !touched.contains(&**key) && self.is_applicable(key, change)
            };
            if !rollout.changes.iter().all(fits) {
                continue;
            }
            for (key, change) in &rollout.changes {
                touched.insert(key);
                let text = change.text.as_ref().map(|text| Bytes::copy_from_slice(text.as_bytes()));
                effective.to_mut().set(key, text.map(|text| (text, *revision)));
            }
        }
        effective.to_vec()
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
