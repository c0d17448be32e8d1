//! Common access to all kinds of stores. Cheap to clone; a clone provides all operations of the traits.

use std::{
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::{
    Change, EmbeddedStore, EmbeddedWatch, EtcdStore, EtcdWatch, Historical, Key, Leasable, LeaseId, Level,
    OpId, Outcome, Page, Progress, Quorum, Readable, Replicated, Revision, Role, Scan, StoreError,
    StoreStatus, Transaction, Transactional, Versioned, Watch, Watchable, Writable,
};
use outrigger_identity::{self as identity};
use outrigger_types::Credential;

/// A store of any kind.
#[derive(Clone, Debug)]
pub enum Store {
    /// In the memory of this process, without persistence.
    #[cfg(any(test, feature = "test-util"))]
    Memory(super::MemoryStore),
    /// Replicated by the sidecars of the mesh.
    Embedded(EmbeddedStore),
    /// In an external etcd.
    Etcd(EtcdStore),
}

/// A watch on a [`Store`].
#[derive(Debug)]
pub enum StoreWatch {
    /// A watch on a [`Store::Memory`].
    #[cfg(any(test, feature = "test-util"))]
    Memory(super::MemoryWatch),
    /// A watch on a [`Store::Embedded`].
    Embedded(EmbeddedWatch),
    /// A watch on a [`Store::Etcd`]. Boxed, because it is much larger than the others.
    Etcd(Box<EtcdWatch>),
}

/// Does the same with each kind of store or watch.
macro_rules! each {
    ($any:expr, $one:ident => $call:expr) => {
        match $any {
            #[cfg(any(test, feature = "test-util"))]
            Self::Memory($one) => $call,
            Self::Embedded($one) => $call,
            Self::Etcd($one) => $call,
        }
    };
}

impl Store {
    /// Returns a unique operation id for a write. To repeat a write with an unknown result, use the same id again.
    ///
    /// # Errors
    /// [`StoreError::Failed`] if the system provides no random numbers.
    pub fn next_op() -> Result<OpId, StoreError> {
        static CLIENT: OnceLock<u64> = OnceLock::new();
        static SEQUENCE: AtomicU64 = AtomicU64::new(1);
        let client = match CLIENT.get() {
            Some(client) => *client,
            None => {
                // Not `rt::random`, which can be seeded: two nodes with the same seed would count as one writer, and
                // writes of one would be ignored as repetitions of the other.
                let random =
                    identity::random_bytes().map_err(|error| StoreError::Failed(error.to_string()))?;
                *CLIENT.get_or_init(|| u64::from_be_bytes(random))
            }
        };
        Ok(OpId { client, sequence: SEQUENCE.fetch_add(1, Relaxed) })
    }

    /// Returns the same store with `client` as the author of changes, through this node. Characters that are not valid in
    /// the name of an author are removed, and long names are cut.
    pub fn on_behalf_of(&self, client: &str) -> Self {
        match self {
            #[cfg(any(test, feature = "test-util"))]
            Self::Memory(store) => Self::Memory(store.on_behalf_of(client)),
            Self::Embedded(store) => Self::Embedded(store.on_behalf_of(client)),
            Self::Etcd(store) => Self::Etcd(store.on_behalf_of(client)),
        }
    }

    /// Returns the same store for a client that has shown an operator's credential. Only the embedded store checks it.
    pub fn with_token(&self, token: Credential) -> Self {
        match self {
            Self::Embedded(store) => Self::Embedded(EmbeddedStore { token: Some(token), ..store.clone() }),
            other => other.clone(),
        }
    }

    /// Returns the same store for writes that its leader decides by itself: the leader may write entries that concern
    /// any service. Has no effect on other nodes and in other kinds of stores.
    pub fn as_internal(&self) -> Self {
        match self {
            Self::Embedded(store) => Self::Embedded(EmbeddedStore { is_internal: true, ..store.clone() }),
            other => other.clone(),
        }
    }

    /// Returns the same store for a reader that needs the newest entries it can get. While the replica of this node has no
    /// quorum and another one is ahead, it reads from that one. A node without a replica always does so.
    pub fn reading_newest(self) -> Self {
        match self {
            Self::Embedded(store) => Self::Embedded(EmbeddedStore { reads_newest: true, ..store }),
            other => other,
        }
    }

    /// Completes when reads without a quorum move to a more recent server, from the time of this call.
    pub fn server_changed(&self) -> impl Future<Output = ()> + use<> {
        let changed = self.embedded().map(EmbeddedStore::substitute_changed);
        async move {
            match changed {
                Some(changed) => changed.await,
                None => std::future::pending().await,
            }
        }
    }

    /// Returns the id of the embedded store with its epoch, once this node belongs to one.
    pub fn id(&self) -> Option<u64> {
        *self.embedded()?.inner.founded.borrow()
    }

    /// Returns the id with the only epoch that answers this node; with `None`, any epoch does. It changes before [`Store::id`], which
    /// waits for the disk, and at a server with an obsolete log for a restart.
    pub fn asked_id(&self) -> Option<u64> {
        Some(self.embedded()?.inner.fence.latest()?.0)
    }

    /// Waits until [`Store::id`] is no longer `known`. Cancel-safe.
    pub async fn id_changed(&self, known: Option<u64>) {
        if let Some(mut id) = self.embedded().map(|store| store.inner.founded.clone())
            && id.wait_for(|id| *id != known).await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }

    /// Fails as `transaction` would for a lack of permission or for its size, but changes nothing.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub async fn rehearse(&self, transaction: Transaction) -> Result<(), StoreError> {
        match self {
            Self::Etcd(store) => store.rehearse(Self::next_op()?, transaction).await,
            other => other.transact(Self::next_op()?, transaction.into_rehearsal()).await.map(drop),
        }
    }

    /// Returns the author of changes.
    pub fn author(&self) -> &str {
        each!(self, store => store.author())
    }

    /// Returns the leaderless tier, if this store has one.
    pub fn quorum(&self) -> Option<&Quorum> {
        self.embedded().map(EmbeddedStore::quorum)
    }

    /// Returns the embedded store, if it is of that kind.
    pub fn embedded(&self) -> Option<&EmbeddedStore> {
        if let Self::Embedded(store) = self { Some(store) } else { None }
    }

    /// Returns the status, as known to this node; `None` for kinds of stores without one.
    pub fn status(&self) -> Option<StoreStatus> {
        self.embedded().map(EmbeddedStore::status)
    }

    /// Returns why an external store fails, in its own words; `None` if it works, and for the embedded one.
    pub fn external_failure(&self) -> Option<String> {
        if let Self::Etcd(store) = self { store.last_failure() } else { None }
    }
}

impl Readable for Store {
    async fn get(&self, key: &Key, level: Level) -> Result<Option<Versioned>, StoreError> {
        each!(self, store => store.get(key, level).await)
    }

    async fn scan(&self, scan: &Scan, level: Level) -> Result<Page, StoreError> {
        each!(self, store => store.scan(scan, level).await)
    }
}

impl Writable for Store {
    async fn delete(&self, op: OpId, key: Key) -> Result<bool, StoreError> {
        each!(self, store => store.delete(op, key).await)
    }
}

impl Transactional for Store {
    async fn transact(&self, op: OpId, transaction: Transaction) -> Result<Outcome, StoreError> {
        each!(self, store => store.transact(op, transaction).await)
    }
}

impl Historical for Store {
    async fn scan_at(&self, revision: Revision, scan: &Scan) -> Result<Page, StoreError> {
        each!(self, store => store.scan_at(revision, scan).await)
    }

    async fn changes(&self, prefix: &str, after: Revision) -> Result<(Vec<Change>, Revision), StoreError> {
        each!(self, store => store.changes(prefix, after).await)
    }

    async fn revision_at(&self, at_ms: u64) -> Result<Revision, StoreError> {
        each!(self, store => store.revision_at(at_ms).await)
    }
}

impl Watchable for Store {
    type Watch = StoreWatch;

    fn watch(&self, prefix: &str, after: Revision) -> StoreWatch {
        match self {
            #[cfg(any(test, feature = "test-util"))]
            Self::Memory(store) => StoreWatch::Memory(store.watch(prefix, after)),
            Self::Embedded(store) => StoreWatch::Embedded(store.watch(prefix, after)),
            Self::Etcd(store) => StoreWatch::Etcd(Box::new(store.watch(prefix, after))),
        }
    }
}

impl Watch for StoreWatch {
    async fn next(&mut self) -> Result<Vec<Change>, StoreError> {
        each!(self, watch => watch.next().await)
    }

    async fn catch_up(&mut self, revision: Revision) -> Result<Vec<Change>, StoreError> {
        each!(self, watch => watch.catch_up(revision).await)
    }

    fn seen(&self) -> Revision {
        each!(self, watch => watch.seen())
    }
}

impl Leasable for Store {
    async fn grant(&self, op: OpId, ttl: Duration) -> Result<LeaseId, StoreError> {
        each!(self, store => store.grant(op, ttl).await)
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<Duration, StoreError> {
        each!(self, store => store.keep_alive(lease).await)
    }

    async fn revoke(&self, op: OpId, lease: LeaseId) -> Result<u64, StoreError> {
        each!(self, store => store.revoke(op, lease).await)
    }
}

impl Replicated for Store {
    fn role(&self) -> Role {
        each!(self, store => store.role())
    }

    fn progress(&self) -> Progress {
        each!(self, store => store.progress())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_write_of_a_process_has_a_unique_operation_id() {
        let (first, second) = (Store::next_op().unwrap(), Store::next_op().unwrap());
        assert_eq!(first.client, second.client);
        assert!(second.sequence > first.sequence, "{first:?} {second:?}");
    }
}
