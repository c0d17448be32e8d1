//! A change of several entries of shared configuration: the differences, written in one transaction that fails if any
//! of the entries has changed meanwhile.

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use http::StatusCode;

use super::{Entries, bundle::BUNDLE_KEY, documents::difference};
use outrigger_admin::{Backend, Problem, await_applied, kv::with_timeout_or};
use outrigger_api::shared::{ChangeNote, SharedChange};
use outrigger_rt::clock;
use outrigger_store::{Store, StoreError, Transactional as _};
use outrigger_store_core::{
    command::{
        Compare, Lifetime, MAX_OPERATIONS, MAX_TRANSACTION, Operand, Operation, Relation, Transaction,
    },
    key::{Key, Revision},
    outcome::CommandResult,
};

/// Current entries, wanted entries, and the keys that differ.
pub(super) struct Plan {
    pub(super) current: Entries,
    pub(super) target: Entries,
    pub(super) keys: Vec<Key>,
}

/// An additional key of the transaction.
pub(super) struct ExtraWrite {
    pub(super) key: Key,
    pub(super) value: Bytes,
    /// Revision of the value that it replaces; 0 if there is none.
    pub(super) prev_revision: Revision,
}

impl Plan {
    /// Checks that one transaction can make the change and write `extra`. `hint` explains in errors how to make a
    /// smaller change.
    pub(super) fn validate(&self, extra: Option<&ExtraWrite>, hint: &str) -> Result<(), Problem> {
        let max = MAX_OPERATIONS - usize::from(extra.is_some());
        if self.keys.len() > max {
            let detail = format!(
                "{} entries differ, but one transaction changes at most {max}; select fewer ({hint})",
                self.keys.len()
            );
            return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
        }
        let leased = |key: &&Key| self.target.items.get(*key).is_some_and(|entry| entry.lease.is_some());
        match self.keys.iter().find(leased) {
            Some(key) => Err(Problem::conflict(format!(
                "`{key}` had a lease, which cannot be restored; select other entries ({hint})"
            ))),
            None => Ok(()),
        }
    }

    /// All entries after the change, and the keys that change.
    pub(super) fn result_entries(&self) -> (Vec<(String, Bytes)>, HashSet<String>) {
        let mut items = self.current.items.clone();
        for key in &self.keys {
            match self.target.items.get(key) {
                Some(entry) => items.insert(key.clone(), entry.clone()),
                None => items.remove(key),
            };
        }
        let entries = items.into_iter().map(|(key, entry)| (key.into(), entry.value)).collect();
        (entries, self.keys.iter().map(|key| key.as_str().to_owned()).collect())
    }

    /// Makes the change in one transaction, together with `extra`, and with `bundle` if there is room. Adds the result
    /// to `document` and returns the revision.
    ///
    /// # Errors
    /// Nothing has changed, except perhaps after a timeout.
    pub(super) async fn commit(
        &self,
        backend: &Arc<dyn Backend>,
        store: &Store,
        document: &mut SharedChange,
        (extra, bundle): (Option<ExtraWrite>, &ChangeNote),
    ) -> Result<Revision, Problem> {
        let started = clock::now();
        let revision = transact(store, self.transaction(extra, bundle)).await?;
        (document.applied, document.written) = (true, Some(revision.0));
        document.pending = await_applied::wait(backend, revision, started).await;
        Ok(revision)
    }

    fn transaction(&self, extra: Option<ExtraWrite>, bundle: &ChangeNote) -> Transaction {
        let prev_revision =
            |key: &Key| self.current.items.get(key).map_or(Revision(0), |entry| entry.modified);
        let operation = |key: &Key| match self.target.items.get(key) {
            Some(entry) => put(key, entry.value.clone()),
            None => Operation::Delete(key.clone()),
        };
        let mut transaction = Transaction {
            compare: self.keys.iter().map(|key| compare(key, prev_revision(key))).collect(),
            then: self.keys.iter().map(operation).collect(),
            otherwise: Vec::new(),
        };
        if let Some(ExtraWrite { key, value, prev_revision }) = extra {
            transaction.compare.push(compare(&key, prev_revision));
            transaction.then.push(put(&key, value));
        }
        // The note is optional, so it must not make a transaction too large.
        if let (Ok(key), Ok(value)) = (Key::new(BUNDLE_KEY), serde_json::to_vec(bundle))
            && !self.keys.is_empty()
            && transaction.then.len() < MAX_OPERATIONS
            && transaction.size() + BUNDLE_KEY.len() + value.len() <= MAX_TRANSACTION
        {
            transaction.then.push(put(&key, value.into()));
        }
        transaction
    }

    /// The differences, as a change that is not applied yet.
    pub(super) fn to_document(&self) -> SharedChange {
        let item = |key: &Key| difference(key, self.current.items.get(key), self.target.items.get(key));
        SharedChange {
            revision: self.current.revision.0,
            items: self.keys.iter().map(item).collect(),
            ..SharedChange::default()
        }
    }
}

/// Carries out a transaction, and fails if its conditions do not hold.
pub(super) async fn transact(store: &Store, transaction: Transaction) -> Result<Revision, Problem> {
    let written = store.transact(Store::next_op()?, transaction);
    let outcome = with_timeout_or(StoreError::TimedOut, written).await?;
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
    Operation::Put { key: key.clone(), value, stay: Lifetime::Forever }
}
