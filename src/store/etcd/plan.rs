//! Computes the effect of a transaction on a state that was read: its result, the writes, and the keys that must not
//! change until then. etcd cannot execute a transaction directly if it writes a key twice or reads its own writes, and
//! cannot compare the value of a missing key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::layout::PENDING;
use crate::store::{
    CommandResult, Key, LeaseId, Operation, OperationResult, Revision, Stay, Transaction, Versioned,
    core::command::{Operand, Relation},
};

/// Data to read before a transaction can be planned.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Wanted {
    /// The keys, and whether their values are needed.
    pub(super) keys: BTreeMap<Key, Reading>,
    /// The prefixes whose keys must be counted.
    pub(super) prefixes: BTreeSet<String>,
}

/// Which parts of a key to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reading {
    /// Only its revisions, not the value.
    Metadata,
    /// Revisions and value.
    Value,
}

impl Wanted {
    pub(super) fn of(transaction: &Transaction) -> Self {
        let mut wanted = Self::default();
        for compare in &transaction.compare {
            let reading = match compare.with {
                Operand::Value(_) => Reading::Value,
                Operand::Modified(_) | Operand::Created(_) | Operand::Version(_) => Reading::Metadata,
            };
            wanted.key(&compare.key, reading);
        }
        for branch in [&transaction.then, &transaction.otherwise] {
            // The previous state of a written key is needed only if the transaction may read its own writes.
            let looks = branch.iter().any(|one| !matches!(one, Operation::Put { .. }));
            for operation in branch {
                match operation {
                    Operation::Get(key) => wanted.key(key, Reading::Value),
                    Operation::Delete(key) => wanted.key(key, Reading::Metadata),
                    Operation::Put { key, .. } if looks => wanted.key(key, Reading::Metadata),
                    Operation::Put { .. } => {}
                    Operation::DeletePrefix(prefix) => drop(wanted.prefixes.insert(prefix.clone())),
                }
            }
        }
        wanted
    }

    fn key(&mut self, key: &Key, reading: Reading) {
        let known = self.keys.entry(key.clone()).or_insert(reading);
        *known = reading.max(*known);
    }
}

/// Data read at one revision.
#[derive(Debug, Default)]
pub(super) struct ReadSet {
    pub(super) revision: Revision,
    /// The existing keys. Those read with [`Reading::Metadata`] have no value.
    pub(super) keys: BTreeMap<Key, Versioned>,
    /// Number of keys with each prefix.
    pub(super) counts: BTreeMap<String, u64>,
}

/// Effect of a transaction.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The result, with [`PENDING`] for the revision of the transaction.
    pub(super) result: CommandResult,
    /// Required revision of the last change of each key; 0 for a key that must not exist.
    pub(super) unchanged: BTreeMap<Key, Revision>,
    pub(super) puts: BTreeMap<Key, (Bytes, Stay)>,
    pub(super) deletes: BTreeSet<Key>,
    /// Prefixes whose keys are removed, except for those in `puts`. None of them may have been written since the read.
    pub(super) clears: BTreeSet<String>,
    /// Whether it changes anything.
    pub(super) has_effect: bool,
}

impl Plan {
    /// Returns the effect of `transaction` if nothing has changed since `seen`.
    pub(super) fn new(transaction: &Transaction, seen: &ReadSet) -> Self {
        let failed = transaction.compare.iter().find(|compare| !compare.holds(seen.keys.get(&compare.key)));
        let branch = if failed.is_none() { &transaction.then } else { &transaction.otherwise };
        let mut run = Run { seen, written: BTreeMap::new(), cleared: Vec::new(), has_effect: false };
        let results = branch.iter().map(|operation| run.execute(operation)).collect();
        // One comparison that fails is sufficient.
        let compared = transaction.compare.iter().filter(|one| failed.is_none_or(|failed| *one == failed));
        let looked_at = branch.iter().filter_map(|operation| match operation {
            Operation::Get(key) | Operation::Delete(key) => Some(key),
            Operation::Put { .. } | Operation::DeletePrefix(_) => None,
        });
        let modified = |key: &Key| seen.keys.get(key).map_or(Revision(0), |found| found.modified);
        let keys = compared.map(|compare| &compare.key).chain(looked_at);
        let unchanged = keys.map(|key| (key.clone(), modified(key))).collect();
        let Run { written, cleared, has_effect, .. } = run;
        let clears: BTreeSet<String> = cleared.iter().map(|one| (*one).to_owned()).collect();
        let (mut puts, mut deletes) = (BTreeMap::new(), BTreeSet::new());
        for (key, state) in written {
            match state {
                PlannedWrite::Put { value, stay, .. } => drop(puts.insert(key, (value, stay))),
                PlannedWrite::Gone if clears.iter().any(|prefix| key.as_str().starts_with(prefix)) => {}
                PlannedWrite::Gone => drop(deletes.insert(key)),
            }
        }
        let result = CommandResult::Transacted { held: failed.is_none(), results };
        Self { result, unchanged, puts, deletes, clears, has_effect }
    }

    /// Returns the plan for a transaction that needs no reads: it assumes that all comparisons hold, and etcd checks
    /// them. Returns `None` if reads are needed.
    pub(super) fn guessed(transaction: &Transaction) -> Option<Self> {
        // Otherwise a lease could be created for a key that is then not written.
        let is_sure = transaction.compare.is_empty();
        let is_put = |one: &Operation| match one {
            Operation::Put { stay, .. } => is_sure || !matches!(stay, Stay::Ttl(_)),
            Operation::Get(_) | Operation::Delete(_) | Operation::DeletePrefix(_) => false,
        };
        if !transaction.then.iter().all(is_put) || transaction.then.is_empty() {
            return None;
        }
        let mut unchanged = BTreeMap::new();
        for compare in &transaction.compare {
            let (Relation::Equal, Operand::Modified(revision)) = (compare.relation, &compare.with) else {
                return None;
            };
            let other = unchanged.insert(compare.key.clone(), *revision);
            if other.is_some_and(|other| other != *revision) {
                return None;
            }
        }
        let certain = Transaction { compare: Vec::new(), ..transaction.clone() };
        Some(Self { unchanged, ..Self::new(&certain, &ReadSet::default()) })
    }

    /// Returns a plan that only writes a note with this result.
    pub(super) fn alone(result: CommandResult) -> Self {
        Self { result, ..Self::new(&Transaction::default(), &ReadSet::default()) }
    }

    /// Returns the lease that one of the keys refers to, if any.
    pub(super) fn lease(&self) -> Option<LeaseId> {
        self.puts.values().find_map(|(_, stay)| lease(*stay))
    }
}

/// State of a transaction being planned.
struct Run<'t> {
    seen: &'t ReadSet,
    written: BTreeMap<Key, PlannedWrite>,
    /// Prefixes of removed keys; none of them is a prefix of another.
    cleared: Vec<&'t str>,
    has_effect: bool,
}

#[derive(Clone)]
enum PlannedWrite {
    Gone,
    Put { value: Bytes, stay: Stay, created: Revision, version: u64 },
}

impl<'t> Run<'t> {
    fn execute(&mut self, operation: &'t Operation) -> OperationResult {
        match operation {
            Operation::Get(key) => OperationResult::Got(self.find(key)),
            Operation::Put { key, value, stay } => {
                let (created, version) = match self.find(key) {
                    Some(found) => (found.created, found.version + 1),
                    None => (PENDING, 1),
                };
                let put = PlannedWrite::Put { value: value.clone(), stay: *stay, created, version };
                self.written.insert(key.clone(), put);
                self.has_effect = true;
                OperationResult::Put
            }
            Operation::Delete(key) => {
                let was_there = self.find(key).is_some();
                if was_there {
                    self.written.insert(key.clone(), PlannedWrite::Gone);
                    self.has_effect = true;
                }
                OperationResult::Deleted(u64::from(was_there))
            }
            Operation::DeletePrefix(prefix) => OperationResult::Deleted(self.clear(prefix)),
        }
    }

    /// Returns the state of `key` at this point of the transaction.
    fn find(&self, key: &Key) -> Option<Versioned> {
        match self.written.get(key) {
            Some(PlannedWrite::Gone) => None,
            Some(PlannedWrite::Put { value, stay, created, version }) => Some(Versioned {
                value: value.clone(),
                created: *created,
                modified: PENDING,
                version: *version,
                lease: lease(*stay),
            }),
            None if self.cleared.iter().any(|prefix| key.as_str().starts_with(prefix)) => None,
            None => self.seen.keys.get(key).cloned(),
        }
    }

    /// Removes all keys with this prefix. Returns their number: those that existed before and were not removed since,
    /// and those that were added.
    fn clear(&mut self, prefix: &'t str) -> u64 {
        let of = |prefix: &str| self.seen.counts.get(prefix).copied().unwrap_or_default();
        let mut count = if self.cleared.iter().any(|outer| prefix.starts_with(outer)) {
            0
        } else {
            let inner = self.cleared.iter().filter(|inner| inner.starts_with(prefix));
            of(prefix).saturating_sub(inner.map(|inner| of(inner)).sum())
        };
        let is_cleared = |key: &Key| self.cleared.iter().any(|outer| key.as_str().starts_with(outer));
        for (key, state) in self.written.iter().filter(|(key, _)| key.as_str().starts_with(prefix)) {
            let was_counted = self.seen.keys.contains_key(key) && !is_cleared(key);
            match state {
                PlannedWrite::Gone if was_counted => count = count.saturating_sub(1),
                PlannedWrite::Put { .. } if !was_counted => count += 1,
                PlannedWrite::Gone | PlannedWrite::Put { .. } => {}
            }
        }
        // Keys written under the prefix earlier in the transaction need no delete of their own: the prefix covers them.
        self.written.retain(|key, _| !key.as_str().starts_with(prefix));
        self.cleared.retain(|inner| !inner.starts_with(prefix));
        if !self.cleared.iter().any(|outer| prefix.starts_with(outer)) {
            self.cleared.push(prefix);
        }
        self.has_effect |= count > 0;
        count
    }
}

fn lease(stay: Stay) -> Option<LeaseId> {
    if let Stay::Lease(lease) = stay { Some(lease) } else { None }
}

/// Splits the keys with `prefix` into the ranges between the `kept` ones, because etcd rejects a transaction that
/// removes and writes the same key. The end of each range is exclusive; `None` is the end of the prefix.
pub(super) fn gaps<'k>(prefix: &str, kept: impl Iterator<Item = &'k Key>) -> Vec<(String, Option<String>)> {
    let mut gaps = Vec::new();
    let mut from = prefix.to_owned();
    for key in kept.filter(|key| key.as_str().starts_with(prefix)) {
        if *from < *key.as_str() {
            gaps.push((from, Some(key.as_str().to_owned())));
        }
        // The next key in byte order.
        from = format!("{key}\0");
    }
    gaps.push((from, None));
    gaps
}

#[cfg(test)]
mod tests;
