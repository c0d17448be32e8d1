//! Ownership of applied entries: each owner has a list of entries in the store. An owner owns the entries of its list
//! that no one else has written since its last apply.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Entries, history, plan::ExtraWrite};
use crate::json::sorted;
use outrigger_admin::Problem;
use outrigger_api::shared::{AppliedFiles, EntryConflict};
use outrigger_store::{Level, Readable as _, Scan, Store};
use outrigger_store_core::key::{Key, Revision};

/// Prefix of the keys of the lists.
pub const APPLIED_PREFIX: &str = "outrigger/applied/";
/// Prefix of the items of a list that name a file with entries. Earlier releases take them for keys that do not exist.
const FILE_PREFIX: &str = "file:";
/// A cluster has a list for each Service with routes.
const PAGE_SIZE: usize = 1000;

/// The list of an owner.
#[derive(Debug, Default)]
struct OwnedEntries {
    entries: BTreeSet<String>,
    /// Revision of its last apply; 0 if there was none.
    applied_at: Revision,
}

impl OwnedEntries {
    /// Whether the entry exists, and did when the list was written. Anybody may list a key that does not exist.
    fn has_seen(&self, key: &Key, current: &Entries) -> bool {
        current.items.get(key).is_some_and(|entry| entry.created <= self.applied_at)
    }
}

/// The lists of all owners, from the point of view of one of them.
#[derive(Debug)]
pub(super) struct EntryOwnership {
    owner: String,
    key: Key,
    own: OwnedEntries,
    others: BTreeMap<String, OwnedEntries>,
}

/// Why an owner must not change an entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    key: Key,
    reason: String,
}

impl EntryOwnership {
    pub(super) async fn read(store: &Store, owner: &str) -> Result<Self, Problem> {
        if owner.trim().is_empty() {
            // All pipelines whose variable is not set would be one owner, and delete each other's entries.
            return Err(Problem::bad_request("`owner` is empty"));
        }
        let key = Key::new(&format!("{APPLIED_PREFIX}{owner}")).map_err(Problem::bad_request)?;
        let mut others = BTreeMap::new();
        let mut scan = Scan { prefix: APPLIED_PREFIX.to_owned(), after: None, limit: PAGE_SIZE };
        loop {
            let page = store.scan(&scan, Level::Strong).await?;
            others.extend(page.entries.into_iter().map(|(key, entry)| {
                let name = key.as_str().strip_prefix(APPLIED_PREFIX).unwrap_or_default().to_owned();
                // An invalid list counts as empty, so no entry is deleted because of it.
                let entries = serde_json::from_slice(&entry.value).unwrap_or_default();
                (name, OwnedEntries { entries, applied_at: entry.modified })
            }));
            match page.next {
                Some(next) => scan.after = Some(next),
                None => break,
            }
        }
        let own = others.remove(owner).unwrap_or_default();
        Ok(Self { owner: owner.to_owned(), key, own, others })
    }

    /// Takes the point of view of `owner`.
    pub(super) fn turn_to(&mut self, owner: &str) -> Result<(), Problem> {
        self.key = Key::new(&format!("{APPLIED_PREFIX}{owner}")).map_err(Problem::bad_request)?;
        let before = std::mem::replace(&mut self.owner, owner.to_owned());
        self.others.insert(before, std::mem::take(&mut self.own));
        self.own = self.others.remove(owner).unwrap_or_default();
        Ok(())
    }

    /// Whether the entry belongs to an owner whose name is the same up to its last `/`.
    pub(super) fn is_of_sibling(&self, key: &Key, current: &Entries) -> bool {
        fn parent(owner: &str) -> Option<&str> {
            Some(owner.rsplit_once('/')?.0)
        }
        self.other_owner(key, current)
            .and_then(parent)
            .is_some_and(|other| Some(other) == parent(&self.owner))
    }

    /// The keys in the own list.
    pub(super) fn listed(&self) -> impl Iterator<Item = Key> {
        self.own.entries.iter().filter_map(|key| Key::new(key).ok())
    }

    /// The deletion of the own list, if there is one.
    pub(super) fn list_deletion(&self) -> Option<ExtraWrite> {
        let prev_revision = self.own.applied_at;
        (prev_revision > Revision(0)).then(|| ExtraWrite {
            key: self.key.clone(),
            value: Bytes::new(),
            prev_revision,
        })
    }

    /// Existing entries of the own list that are not `desired` any more, except those of another owner.
    pub(super) fn dropped(&self, desired: &BTreeSet<&str>, current: &Entries) -> Vec<Key> {
        let is_dropped = |key: &&Key| {
            self.own.entries.contains(key.as_str())
                && !desired.contains(key.as_str())
                && self.own.has_seen(key, current)
                && self.other_owner(key, current).is_none()
        };
        current.items.keys().filter(is_dropped).cloned().collect()
    }

    /// Entries to be `dropped` or `changed` that belong to another owner or were changed since.
    pub(super) async fn conflicts(
        &self,
        store: &Store,
        current: &Entries,
        (dropped, changed): (&[Key], &[Key]),
    ) -> Vec<Conflict> {
        let held = changed.iter().filter_map(|key| {
            let reason = format!("also applied by `{}`", self.other_owner(key, current)?);
            Some(Conflict { key: key.clone(), reason })
        });
        let mut conflicts: Vec<Conflict> = held.collect();
        let others: Vec<&Key> =
            dropped.iter().filter(|key| modified(current, key) > self.own.applied_at).collect();
        if others.is_empty() {
            return conflicts;
        }
        // The author is included if the history still has the change.
        let events = history(store, self.own.applied_at, current.revision).await.unwrap_or_default();
        conflicts.extend(others.into_iter().map(|key| {
            let by = events.iter().rev().find(|event| event.key == *key);
            let by = by.map_or_else(String::new, |event| format!(" by {}", event.author));
            let reason = format!(
                "changed at revision {}{by}, after the last apply of `{}`",
                modified(current, key),
                self.owner
            );
            Conflict { key: key.clone(), reason }
        }));
        conflicts
    }

    /// Entries to be `dropped` that may be missing only because a file was skipped.
    pub(super) fn skipped(&self, dropped: &[Key], files: &AppliedFiles) -> Vec<Conflict> {
        let earlier = self.own.entries.iter().filter_map(|item| item.strip_prefix(FILE_PREFIX));
        let missing: Vec<&str> = earlier.filter(|file| !files.read.contains(*file)).collect();
        let emptied = files.empty.iter().find(|empty| missing.iter().any(|file| stands_for(empty, file)));
        let conflict = |key: &Key| {
            let reason = match files.skipped.get(key.as_str()) {
                Some(file) => format!(
                    "would be deleted, but is in `{file}`, which is skipped; rename or remove that file"
                ),
                None => format!(
                    "would be deleted, and `{}` has become empty or invalid; remove it, or add --allow-empty",
                    emptied?
                ),
            };
            Some(Conflict { key: key.clone(), reason })
        };
        dropped.iter().filter_map(conflict).collect()
    }

    /// The new list of the owner. `None` if its entries are the same and were not written since.
    pub(super) fn list_update(
        &self,
        (desired, files): (&BTreeSet<&str>, &AppliedFiles),
        current: &Entries,
        is_changed: bool,
    ) -> Option<ExtraWrite> {
        let files = files.read.iter().map(|file| format!("{FILE_PREFIX}{file}"));
        let list: BTreeSet<String> = desired.iter().map(|key| (*key).to_owned()).chain(files).collect();
        let is_same = self.own.entries == list;
        let is_newer =
            |(key, revision): (&Key, _)| revision > self.own.applied_at && desired.contains(key.as_str());
        let mut revisions = current.items.iter().map(|(key, entry)| (key, entry.modified));
        if is_same && !is_changed && !revisions.any(is_newer) {
            return None;
        }
        let value = sorted(&list).to_string();
        Some(ExtraWrite { key: self.key.clone(), value: value.into(), prev_revision: self.own.applied_at })
    }

    /// Another owner of the entry.
    fn other_owner(&self, key: &Key, current: &Entries) -> Option<&str> {
        let owns = |list: &OwnedEntries| {
            list.entries.contains(key.as_str())
                && list.has_seen(key, current)
                && modified(current, key) <= list.applied_at
        };
        self.others.iter().find(|(_, list)| owns(list)).map(|(name, _)| &**name)
    }
}

/// Whether `empty` is the directory of `file`, or that file under another path or with a longer name.
fn stands_for(empty: &str, file: &str) -> bool {
    fn name(path: &str) -> &str {
        path.rsplit('/').next().unwrap_or(path)
    }
    if empty.ends_with('/') {
        return file.starts_with(empty);
    }
    name(empty).trim_start_matches(['.', '#']).starts_with(name(file))
}

fn modified(current: &Entries, key: &Key) -> Revision {
    current.items.get(key).map_or(Revision(0), |entry| entry.modified)
}

impl Conflict {
    pub(super) fn new(key: Key, reason: String) -> Self {
        Self { key, reason }
    }

    pub(super) fn to_document(&self) -> EntryConflict {
        EntryConflict { key: self.key.as_str().to_owned(), reason: self.reason.clone() }
    }

    /// Text for the response and the audit log; does not quote the entry.
    pub(super) fn describe(&self) -> String {
        format!("{}: {}", self.key, self.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_directory_stands_for_the_files_that_were_in_it() {
        assert!(stands_for("team/", "team/deep/a.yaml"));
        assert!(!stands_for("team/", "teams/a.yaml") && !stands_for("ba.yaml", "a.yaml"));
    }
}
