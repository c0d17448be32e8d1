//! A change of entries of shared configuration: the differences, written in one transaction that fails if any
//! of the entries has changed meanwhile.

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use http::StatusCode;

use super::{Entries, MAX_GENERAL, MAX_READ, bundle::BUNDLE_KEY, documents::difference};
use crate::backend::SharedBackend;
use outrigger_admin::{Problem, STORE_TIMEOUT, await_applied};
use outrigger_api::shared::{ChangeNote, SharedChange};
use outrigger_config::{Record, RecordKind};
use outrigger_rt::clock;
use outrigger_store::{Store, StoreError, Transactional as _, transfer_time};
use outrigger_store_core::{
    command::{
        Compare, Lifetime, MAX_LARGE_OPERATIONS, MAX_OPERATIONS, MAX_TRANSACTION, Operand, Operation,
        Relation, Transaction,
    },
    key::{Key, Revision},
    outcome::{CommandResult, Versioned},
};

/// Most entries in one change. The rest of a transaction is for the list of the owner, a rollout and the note.
const MAX_CHANGES: usize = MAX_LARGE_OPERATIONS - 3;

/// Current entries, wanted entries, and the keys that differ.
pub(super) struct Plan {
    pub(super) current: Entries,
    pub(super) target: Entries,
    pub(super) keys: Vec<Key>,
    pub(super) race: Race,
}

/// What happens if somebody else writes one of the entries between the checks and the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Race {
    /// The change fails with [`RACE_LOST`].
    Fail,
    /// The later write wins.
    Overwrite,
}

/// Why a transaction has changed nothing.
pub(super) const RACE_LOST: &str = "some entries were changed meanwhile; nothing was written. Try again";

/// An additional key of the transaction.
pub(super) struct ExtraWrite {
    pub(super) key: Key,
    /// An empty one deletes the key.
    pub(super) value: Bytes,
    /// Revision of the value that it replaces; 0 if there is none.
    pub(super) prev_revision: Revision,
}

impl Plan {
    /// A plan that changes nothing yet.
    pub(super) fn new(current: Entries) -> Self {
        let target = Entries { revision: current.revision, items: current.items.clone() };
        Self { current, target, keys: Vec::new(), race: Race::Fail }
    }

    /// Whether the entry `key` says the same as `text` already, and will stay.
    pub(super) fn has(&self, backend: &Arc<dyn SharedBackend>, key: &Key, text: &Bytes) -> bool {
        let is_same = |entry: &Versioned| {
            entry.lease.is_none() && backend.is_equivalent(key.as_str(), &entry.value, text)
        };
        self.current.items.get(key).is_some_and(is_same)
    }

    /// Adds the write of an entry, or its deletion.
    pub(super) fn set(&mut self, key: &Key, text: Option<Bytes>) {
        let new = Revision(0);
        match text {
            Some(value) => self.target.items.insert(
                key.clone(),
                Versioned { value, created: new, modified: new, version: 0, lease: None },
            ),
            None => self.target.items.remove(key),
        };
        if let Err(position) = self.keys.binary_search(key) {
            self.keys.insert(position, key.clone());
        }
    }

    /// Checks that one transaction can make the change, and that the result can be read again.
    pub(super) fn validate(&self) -> Result<(), Problem> {
        let too_large = |detail: String| Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
        if self.keys.len() > MAX_CHANGES {
            return too_large(format!(
                "{} entries differ, but one change has at most {MAX_CHANGES}",
                self.keys.len()
            ));
        }
        if let Some((entries, bytes)) = exceeded_limit(self.result_entries().0) {
            let limit = format!("{entries} entries or {} MiB", bytes >> 20);
            return too_large(format!("the shared configuration would have more than {limit}"));
        }
        let leased = |key: &&Key| self.target.items.get(*key).is_some_and(|entry| entry.lease.is_some());
        match self.keys.iter().find(leased) {
            Some(key) => Err(Problem::conflict(format!(
                "`{key}` had a lease, which cannot be restored; select other entries (`only`)"
            ))),
            None => Ok(()),
        }
    }

    /// Whether it changes an entry that sidecars apply.
    pub(super) fn concerns_sidecars(&self) -> bool {
        self.keys.iter().any(|key| RecordKind::from_key(key.as_str()).is_some())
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
        backend: &Arc<dyn SharedBackend>,
        store: &Store,
        document: &mut SharedChange,
        (extra, bundle): (Option<ExtraWrite>, &ChangeNote),
    ) -> Result<Revision, Problem> {
        let started = clock::now();
        let revision = self.write(store, extra.as_ref(), bundle).await?;
        (document.applied, document.written) = (true, Some(revision.0));
        // Sidecars do not follow the list of an owner, nor the entries for tasks.
        if self.concerns_sidecars() {
            document.pending = await_applied::wait(backend.applied_revision(), revision, started).await;
        }
        Ok(revision)
    }

    /// Like [`Plan::commit`], but does not wait for this sidecar to apply the change.
    pub(super) async fn write(
        &self,
        store: &Store,
        extra: Option<&ExtraWrite>,
        bundle: &ChangeNote,
    ) -> Result<Revision, Problem> {
        match transact(store, self.transaction(extra, Some(bundle))).await {
            // A full store still takes a change that needs no more room, such as a deletion.
            Err(problem) if problem.document().status == StatusCode::INSUFFICIENT_STORAGE => {
                transact(store, self.transaction(extra, None)).await
            }
            written => written,
        }
    }

    /// Fails as the change would for a lack of permission or for its size, but changes nothing. `rollout` is the write
    /// of the rollout that makes the change, if there is one.
    pub(super) async fn rehearse(
        &self,
        store: &Store,
        extra: Option<&ExtraWrite>,
        rollout: Option<Operation>,
    ) -> Result<(), Problem> {
        let rehearse = |has_note: bool| {
            let mut transaction = self.transaction(extra, has_note.then(ChangeNote::default).as_ref());
            transaction.then.extend(rollout.clone());
            // The store has a deadline of its own, which grows with the size.
            store.rehearse(transaction.enlarged())
        };
        // As in `write`.
        let rehearsed = match rehearse(true).await {
            Err(StoreError::Full) => rehearse(false).await,
            rehearsed => rehearsed,
        };
        rehearsed.map_err(|error| match error {
            // Nothing can have been written.
            StoreError::TimedOut => StoreError::NoQuorum.into(),
            error => error.into(),
        })
    }

    fn transaction(&self, extra: Option<&ExtraWrite>, bundle: Option<&ChangeNote>) -> Transaction {
        let prev_revision =
            |key: &Key| self.current.items.get(key).map_or(Revision(0), |entry| entry.modified);
        let operation = |key: &Key| match self.target.items.get(key) {
            Some(entry) => put(key, entry.value.clone()),
            None => Operation::Delete(key.clone()),
        };
        let mut transaction = Transaction {
            compare: self
                .keys
                .iter()
                .filter(|_| self.race == Race::Fail)
                .map(|key| compare(key, prev_revision(key)))
                .collect(),
            then: self.keys.iter().map(operation).collect(),
            otherwise: Vec::new(),
        };
        if let Some(ExtraWrite { key, value, prev_revision }) = extra {
            transaction.compare.push(compare(key, *prev_revision));
            transaction.then.push(if value.is_empty() {
                Operation::Delete(key.clone())
            } else {
                put(key, value.clone())
            });
        }
        let mut transaction = transaction.enlarged();
        // The note is optional, so it must not make a transaction large, which etcd may refuse.
        if let (Ok(key), Some(Ok(value))) = (Key::new(BUNDLE_KEY), bundle.map(serde_json::to_vec))
            && !self.keys.is_empty()
            && (transaction.is_large()
                || (transaction.then.len() < MAX_OPERATIONS
                    && transaction.size() + BUNDLE_KEY.len() + value.len() <= MAX_TRANSACTION))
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

/// Returns the number of entries and bytes that a whole shared configuration exceeds.
fn exceeded_limit(mut entries: Vec<(String, Bytes)>) -> Option<(usize, usize)> {
    let exceeded = |entries: &[(String, Bytes)], limit: (usize, usize)| {
        let bytes: usize = entries.iter().map(|(key, text)| key.len() + text.len()).sum();
        (entries.len() > limit.0 || bytes > limit.1).then_some(limit)
    };
    // Only a large one is parsed.
    exceeded(&entries, MAX_GENERAL)?;
    exceeded(&entries, MAX_READ).or_else(|| {
        entries.retain(|(key, text)| {
            Record::from_key(key, text.clone()).is_none_or(|one| !one.is_for_cluster())
        });
        exceeded(&entries, MAX_GENERAL)
    })
}

/// Carries out a transaction, and fails if its conditions do not hold.
pub(super) async fn transact(store: &Store, transaction: Transaction) -> Result<Revision, Problem> {
    let timeout = STORE_TIMEOUT + transfer_time(transaction.size());
    let written = store.transact(Store::next_op()?, transaction);
    let outcome = tokio::time::timeout(timeout, written).await.map_err(|_| StoreError::TimedOut)??;
    match outcome.result {
        CommandResult::Transacted { held: true, .. } => Ok(outcome.revision),
        _ => Err(Problem::conflict(RACE_LOST)),
    }
}

/// Requires that the key was last written at `revision`; 0 requires that it does not exist.
pub(super) fn compare(key: &Key, revision: Revision) -> Compare {
    Compare { key: key.clone(), relation: Relation::Equal, with: Operand::Modified(revision) }
}

pub(super) fn put(key: &Key, value: Bytes) -> Operation {
    Operation::Put { key: key.clone(), value, stay: Lifetime::Forever }
}
