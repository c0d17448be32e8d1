//! A change of several entries of shared configuration: the differences, written in one transaction that fails if any
//! of the entries has changed meanwhile.

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};

use super::{
    Entries,
    bundle::{BUNDLE, Bundle},
    json::difference,
};
use crate::{
    admin::{API, Backend, Problem, await_applied, kv::in_time_or},
    rt::clock,
    store::{
        Store, StoreError, Transactional as _,
        core::{
            command::{
                Compare, MAX_OPERATIONS, MAX_TRANSACTION, Operand, Operation, Relation, Stay, Transaction,
            },
            key::{Key, Revision},
            outcome::CommandResult,
        },
    },
};

/// Current entries, wanted entries, and the keys that differ.
pub(super) struct Plan {
    pub(super) now: Entries,
    pub(super) then: Entries,
    pub(super) keys: Vec<Key>,
}

/// An additional key of the transaction.
pub(super) struct Note {
    pub(super) key: Key,
    pub(super) value: Bytes,
    /// Revision of the value that it replaces; 0 if there is none.
    pub(super) seen: Revision,
}

impl Plan {
    /// Checks that one transaction can make the change and write `note`. `less` explains in errors how to make a
    /// smaller change.
    pub(super) fn check(&self, note: Option<&Note>, less: &str) -> Result<(), Problem> {
        let most = MAX_OPERATIONS - usize::from(note.is_some());
        if self.keys.len() > most {
            let detail = format!(
                "{} entries differ, but one transaction changes at most {most}; select fewer ({less})",
                self.keys.len()
            );
            return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
        }
        let leased = |key: &&Key| self.then.items.get(*key).is_some_and(|had| had.lease.is_some());
        match self.keys.iter().find(leased) {
            Some(key) => Err(Problem::conflict(format!(
                "`{key}` had a lease, which cannot be restored; select other entries ({less})"
            ))),
            None => Ok(()),
        }
    }

    /// All entries after the change, and the keys that change.
    pub(super) fn outcome(&self) -> (Vec<(String, Bytes)>, HashSet<String>) {
        let mut items = self.now.items.clone();
        for key in &self.keys {
            match self.then.items.get(key) {
                Some(had) => items.insert(key.clone(), had.clone()),
                None => items.remove(key),
            };
        }
        let entries = items.into_iter().map(|(key, has)| (key.into(), has.value)).collect();
        (entries, self.keys.iter().map(|key| key.as_str().to_owned()).collect())
    }

    /// Makes the change in one transaction, together with `note`, and with `bundle` if there is room. Adds the result
    /// to `told` and returns the revision.
    ///
    /// # Errors
    /// Nothing has changed, except perhaps after a timeout.
    pub(super) async fn commit(
        &self,
        backend: &Arc<dyn Backend>,
        store: &Store,
        told: &mut Value,
        (note, bundle): (Option<Note>, &Bundle),
    ) -> Result<Revision, Problem> {
        let began = clock::now();
        let revision = transact(store, self.transaction(note, bundle)).await?;
        told["applied"] = true.into();
        told["written"] = revision.0.into();
        await_applied::wait(backend, revision, began, told).await;
        Ok(revision)
    }

    fn transaction(&self, note: Option<Note>, bundle: &Bundle) -> Transaction {
        let seen = |key: &Key| self.now.items.get(key).map_or(Revision(0), |has| has.modified);
        let operation = |key: &Key| match self.then.items.get(key) {
            Some(had) => put(key, had.value.clone()),
            None => Operation::Delete(key.clone()),
        };
        let mut transaction = Transaction {
            compare: self.keys.iter().map(|key| compare(key, seen(key))).collect(),
            then: self.keys.iter().map(operation).collect(),
            otherwise: Vec::new(),
        };
        if let Some(Note { key, value, seen }) = note {
            transaction.compare.push(compare(&key, seen));
            transaction.then.push(put(&key, value));
        }
        // The note is optional, so it must not make a transaction too large.
        if let (Ok(key), Ok(value)) = (Key::new(BUNDLE), serde_json::to_vec(bundle))
            && !self.keys.is_empty()
            && transaction.then.len() < MAX_OPERATIONS
            && transaction.size() + BUNDLE.len() + value.len() <= MAX_TRANSACTION
        {
            transaction.then.push(put(&key, value.into()));
        }
        transaction
    }

    pub(super) fn to_json(&self, kind: &str) -> Value {
        let item = |key: &Key| difference(key, self.now.items.get(key), self.then.items.get(key));
        json!({
            "apiVersion": API,
            "kind": kind,
            "revision": self.now.revision,
            "applied": false,
            "items": self.keys.iter().map(item).collect::<Vec<_>>(),
        })
    }
}

/// Carries out a transaction, and fails if its conditions do not hold.
pub(super) async fn transact(store: &Store, transaction: Transaction) -> Result<Revision, Problem> {
    let written = store.transact(Store::next_op()?, transaction);
    let outcome = in_time_or(StoreError::TimedOut, written).await?;
    match outcome.result {
        CommandResult::Transacted { held: true, .. } => Ok(outcome.revision),
        _ => Err(Problem::conflict("some entries were changed meanwhile; nothing was written. Try again")),
    }
}

/// Requires that the key was last written at `revision`; 0 requires that it does not exist.
pub(super) fn compare(key: &Key, revision: Revision) -> Compare {
    Compare { key: key.clone(), relation: Relation::Equal, with: Operand::Modified(revision) }
}

pub(super) fn put(key: &Key, value: Bytes) -> Operation {
    Operation::Put { key: key.clone(), value, stay: Stay::Forever }
}
