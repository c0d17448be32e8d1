//! State of the strong tier on this node, for readers and for tasks that wait for changes.

use std::sync::{PoisonError, RwLock};

use openraft::EntryPayload;
use tokio::sync::watch;

use super::types::{Entry, LogId, Outcomes, SnapshotMeta, StoredMembership};
use crate::{Kv, Revision};

/// State of the strong tier. Only the state machine of this node changes it.
#[derive(Debug, Default)]
pub struct ReplicatedState {
    data: RwLock<StateData>,
    applied: watch::Sender<Applied>,
}

/// Progress of a state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Its revision.
    pub revision: Revision,
    /// The last applied entry; `None` before the first.
    pub log: Option<LogId>,
}

/// The state and its metadata, which a snapshot must contain together.
#[derive(Clone, Debug, Default)]
pub(super) struct StateData {
    pub(super) kv: Kv,
    pub(super) meta: SnapshotMeta,
}

impl StateData {
    fn applied(&self) -> Applied {
        Applied { revision: self.kv.revision(), log: self.meta.last_log_id }
    }
}

impl ReplicatedState {
    pub(super) fn new(data: StateData) -> Self {
        Self { applied: watch::Sender::new(data.applied()), data: RwLock::new(data) }
    }

    /// Calls `read` with the state. Keep it short: no entries are applied meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&Kv) -> T) -> T {
        read(&self.data.read().unwrap_or_else(PoisonError::into_inner).kv)
    }

    /// Returns the current progress.
    pub fn applied(&self) -> Applied {
        *self.applied.borrow()
    }

    /// Reports each progress of the state: after readers can see the change, and before its proposer is notified.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Applied> {
        self.applied.subscribe()
    }

    pub(super) fn copy(&self) -> StateData {
        self.data.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn meta(&self) -> SnapshotMeta {
        self.data.read().unwrap_or_else(PoisonError::into_inner).meta.clone()
    }

    pub(super) fn replace(&self, data: StateData) {
        let applied = data.applied();
        let before = std::mem::replace(&mut *self.data.write().unwrap_or_else(PoisonError::into_inner), data);
        self.applied.send_replace(applied);
        // Freeing a large state takes a while; do it after releasing the lock.
        drop(before);
    }

    /// Applies an entry of the log.
    pub(super) fn apply_entry(&self, entry: &Entry) -> Outcomes {
        let log = Some(entry.log_id);
        let (outcomes, applied) = {
            let mut data = self.data.write().unwrap_or_else(PoisonError::into_inner);
            data.meta.last_log_id = log;
            let outcomes = match &entry.payload {
                EntryPayload::Blank => Vec::new(),
                EntryPayload::Normal(proposal) => {
                    proposal.0.iter().map(|command| data.kv.apply(command)).collect()
                }
                EntryPayload::Membership(membership) => {
                    data.meta.last_membership = StoredMembership::new(log, membership.clone());
                    Vec::new()
                }
            };
            (Outcomes(outcomes), data.applied())
        };
        self.applied.send_replace(applied);
        outcomes
    }
}
