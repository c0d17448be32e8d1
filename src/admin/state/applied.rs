//! Ownership of applied entries: each owner has a list of entries in the store. An owner owns the entries of its list
//! that no one else has written since its last apply.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{Entries, plan::Note, steps};
use crate::{
    admin::Problem,
    store::{
        Level, Readable as _, Scan, Store,
        core::key::{Key, Revision},
    },
};

/// Prefix of the keys of the lists.
pub const APPLIED: &str = "outrigger/applied/";
const PAGE: usize = 100;

/// The list of an owner.
#[derive(Debug, Default)]
struct List {
    entries: BTreeSet<String>,
    /// Revision of its last apply; 0 if there was none.
    written: Revision,
}

/// The lists of all owners, from the point of view of one of them.
#[derive(Debug)]
pub(super) struct EntryOwnership {
    owner: String,
    key: Key,
    own: List,
    others: BTreeMap<String, List>,
}

/// Why an owner must not change an entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    key: Key,
    why: String,
}

impl EntryOwnership {
    pub(super) async fn read(store: &Store, owner: &str) -> Result<Self, Problem> {
        let key = Key::new(&format!("{APPLIED}{owner}")).map_err(Problem::bad_request)?;
        let mut others = BTreeMap::new();
        let mut scan = Scan { prefix: APPLIED.to_owned(), after: None, limit: PAGE };
        loop {
            let page = store.scan(&scan, Level::Strong).await?;
            others.extend(page.entries.into_iter().map(|(key, has)| {
                let name = key.as_str().strip_prefix(APPLIED).unwrap_or_default().to_owned();
                // An invalid list counts as empty, so no entry is deleted because of it.
                let entries = serde_json::from_slice(&has.value).unwrap_or_default();
                (name, List { entries, written: has.modified })
            }));
            match page.next {
                Some(next) => scan.after = Some(next),
                None => break,
            }
        }
        let own = others.remove(owner).unwrap_or_default();
        Ok(Self { owner: owner.to_owned(), key, own, others })
    }

    /// Existing entries of the own list that are not `wanted` any more, except those of another owner.
    pub(super) fn dropped(&self, wanted: &BTreeSet<&str>, now: &Entries) -> Vec<Key> {
        let is_dropped = |key: &&Key| {
            self.own.entries.contains(key.as_str())
                && !wanted.contains(key.as_str())
                && self.holder(key, now).is_none()
        };
        now.items.keys().filter(is_dropped).cloned().collect()
    }

    /// Entries to be `dropped` or `changed` that belong to another owner or were changed since.
    pub(super) async fn conflicts(
        &self,
        store: &Store,
        now: &Entries,
        (dropped, changed): (&[Key], &[Key]),
    ) -> Vec<Conflict> {
        let held = changed.iter().filter_map(|key| {
            let why = format!("also applied by `{}`", self.holder(key, now)?);
            Some(Conflict { key: key.clone(), why })
        });
        let mut conflicts: Vec<Conflict> = held.collect();
        let others: Vec<&Key> = dropped.iter().filter(|key| modified(now, key) > self.own.written).collect();
        if others.is_empty() {
            return conflicts;
        }
        // The author is included if the history still has the change.
        let steps = steps(store, self.own.written, now.revision).await.unwrap_or_default();
        conflicts.extend(others.into_iter().map(|key| {
            let by = steps.iter().rev().find(|step| step.key == *key);
            let by = by.map_or_else(String::new, |step| format!(" by {}", step.author));
            let why = format!(
                "changed at revision {}{by}, after the last apply of `{}`",
                modified(now, key),
                self.owner
            );
            Conflict { key: key.clone(), why }
        }));
        conflicts
    }

    /// The new list of the owner. `None` if its entries are the same and were not written since.
    pub(super) fn note(&self, wanted: &BTreeSet<&str>, now: &Entries, is_changed: bool) -> Option<Note> {
        let is_same = self.own.entries.iter().map(String::as_str).eq(wanted.iter().copied());
        let is_newer = |(key, has): (&Key, _)| has > self.own.written && wanted.contains(key.as_str());
        let mut written = now.items.iter().map(|(key, has)| (key, has.modified));
        if is_same && !is_changed && !written.any(is_newer) {
            return None;
        }
        let value = Value::from_iter(wanted.iter().copied()).to_string();
        Some(Note { key: self.key.clone(), value: value.into(), seen: self.own.written })
    }

    /// Another owner of the entry.
    fn holder(&self, key: &Key, now: &Entries) -> Option<&str> {
        let has = |list: &List| list.entries.contains(key.as_str()) && modified(now, key) <= list.written;
        self.others.iter().find(|(_, list)| has(list)).map(|(name, _)| &**name)
    }
}

fn modified(now: &Entries, key: &Key) -> Revision {
    now.items.get(key).map_or(Revision(0), |has| has.modified)
}

impl Conflict {
    pub(super) fn new(key: Key, why: String) -> Self {
        Self { key, why }
    }

    pub(super) fn to_json(&self) -> Value {
        json!({ "key": self.key, "reason": self.why })
    }

    /// Text for the response and the audit log; does not quote the entry.
    pub(super) fn line(&self) -> String {
        format!("{}: {}", self.key, self.why)
    }
}
