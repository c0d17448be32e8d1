//! The store in an external etcd. No data is kept here: reads, writes, revisions and leases are those of etcd. ADR
//! 0030.

mod connection;
mod layout;
mod link;
mod past;
mod plan;
mod proto;
mod read;
mod service;
#[cfg(test)]
mod tests;
mod watch;
mod write;

use std::{
    collections::{HashSet, VecDeque},
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::time::timeout;
use xxhash_rust::xxh64::Xxh64;

use self::{
    layout::{KeyKind, Layout},
    link::{EtcdFailure, Link, Purpose},
    proto::{LeaseGrant, LeaseKeepAlive, LeaseRevoke, LeaseTimeToLive},
};
pub use self::{service::EtcdService, watch::EtcdWatch};
use super::{
    Command, CommandResult, EtcdParams, Key, Leasable, LeaseId, Level, OpId, Outcome, Page, Progress,
    Readable, Replicated, Request, Revision, Role, Scan, StoreError, Transaction, Transactional, Versioned,
    Watchable, Writable, core::command::author, millis,
};
use crate::types::Mono;

/// Access to a store in etcd from this sidecar, for one author. Cheap to clone.
#[derive(Clone)]
pub struct EtcdStore(Arc<Inner>, Arc<str>);

struct Inner {
    layout: Layout,
    link: Link,
    /// Author of changes if no other one is given.
    author: Arc<str>,
    /// The lease for new notes, and when it was requested. Many notes share one lease: they expire some time after no
    /// repetition of the write is expected any more.
    notes: Mutex<Option<(i64, Mono)>>,
    unsettled: UnknownResults,
}

impl fmt::Debug for EtcdStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EtcdStore").field(&self.0.layout).finish()
    }
}

/// A request to etcd. Boxed, because the futures of nested calls contain each other.
type Work<'w, T> = Pin<Box<dyn Future<Output = Result<T, StoreError>> + Send + 'w>>;

/// Maximum number of remembered writes with an unknown result.
const MAX_UNSETTLED: usize = 4096;

/// Writes of this process with an unknown result.
#[derive(Default)]
struct UnknownResults(Mutex<(HashSet<OpId>, VecDeque<OpId>)>);

impl UnknownResults {
    fn has(&self, op: OpId) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).0.contains(&op)
    }

    fn add(&self, op: OpId) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (set, order) = &mut *known;
        if set.insert(op) {
            order.push_back(op);
        }
        if order.len() > MAX_UNSETTLED
            && let Some(oldest) = order.pop_front()
        {
            set.remove(&oldest);
        }
    }
}

impl EtcdStore {
    /// Returns the store at `params`, which need not be available yet. `author` is the author of its changes.
    pub fn new(author: &str, params: EtcdParams) -> Self {
        let author: Arc<str> = author.into();
        let inner = Inner {
            layout: Layout::new(&params.prefix),
            link: Link::new(params),
            author: Arc::clone(&author),
            notes: Mutex::default(),
            unsettled: UnknownResults::default(),
        };
        Self(Arc::new(inner), author)
    }

    /// Returns the same store with `who` as the author of changes, through this node.
    pub(super) fn on_behalf_of(&self, who: &str) -> Self {
        Self(Arc::clone(&self.0), author(&format!("{who} via {}", self.0.author)))
    }

    /// Returns the author of changes.
    pub(super) fn author(&self) -> &str {
        &self.1
    }

    fn check(&self, op: OpId, request: Request) -> Result<Request, StoreError> {
        let command = Command { op, at_ms: 0, author: Arc::clone(&self.1), request };
        command.check()?;
        Ok(command.request)
    }

    /// Applies the configured timeout to `work`.
    async fn in_time<T>(&self, late: StoreError, work: Work<'_, T>) -> Result<T, StoreError> {
        timeout(self.0.link.params.timeout, work).await.unwrap_or(Err(late))
    }

    /// Grants a lease with this time to live. Repeating the call with the same id returns the same lease.
    async fn lease(&self, id: i64, ttl_ms: u64) -> Result<LeaseId, EtcdFailure> {
        // etcd counts in seconds. Round up, because a key must not expire too early.
        let seconds = layout::number(ttl_ms.div_ceil(1000));
        match self.0.link.call(Purpose::Write, &LeaseGrant { ttl: seconds, id }).await {
            Ok(_) | Err(EtcdFailure::LeaseExists) => Ok(LeaseId(id.cast_unsigned())),
            Err(failure) => Err(failure),
        }
    }

    /// Returns the id for a lease of `op`: always the same for one write, so that a repetition grants no second lease.
    fn lease_number(&self, op: OpId, nth: usize) -> i64 {
        let mut hash = Xxh64::new(0);
        hash.update(&self.0.layout.note(op));
        hash.update(&nth.to_be_bytes());
        // Positive, because etcd uses 0 for no lease.
        layout::number(hash.digest() >> 1).max(1)
    }

    async fn ended(&self, op: OpId, lease: LeaseId) -> Result<u64, StoreError> {
        let id = lease.0.cast_signed();
        let keys = match self.noted(op).await? {
            Some(outcome) => match outcome.result {
                CommandResult::Ended { keys } => keys,
                _ => return Err(StoreError::mismatch()),
            },
            None => {
                let found = self.0.link.call(Purpose::Read, &LeaseTimeToLive { id, keys: true }).await?;
                if found.ttl <= 0 {
                    return Err(StoreError::NoLease(lease));
                }
                let bound = found
                    .keys
                    .iter()
                    .filter(|key| matches!(self.0.layout.place(key), KeyKind::Kv(_)))
                    .count();
                let keys = u64::try_from(bound).unwrap_or(u64::MAX);
                self.note_alone(op, &CommandResult::Ended { keys }).await?;
                keys
            }
        };
        match self.0.link.call(Purpose::Write, &LeaseRevoke { id }).await {
            Ok(ended) => drop(self.0.link.learn(ended.header.as_ref())),
            // The lease has ended meanwhile, or an earlier attempt has ended it.
            Err(EtcdFailure::NoLease) => {}
            Err(failure) => return Err(failure.into()),
        }
        Ok(keys)
    }
}

impl Readable for EtcdStore {
    async fn get(&self, key: &Key, level: Level) -> Result<Option<Versioned>, StoreError> {
        self.in_time(late_read(level), Box::pin(self.read_key(key, level))).await
    }

    async fn scan(&self, scan: &Scan, level: Level) -> Result<Page, StoreError> {
        self.in_time(late_read(level), Box::pin(self.read_page(scan, level))).await
    }
}

impl Writable for EtcdStore {}

impl Transactional for EtcdStore {
    async fn transact(&self, op: OpId, transaction: Transaction) -> Result<Outcome, StoreError> {
        let Request::Transact(transaction) = self.check(op, Request::Transact(transaction))? else {
            return Err(StoreError::mismatch());
        };
        let outcome = self.in_time(StoreError::TimedOut, Box::pin(self.execute(op, &transaction))).await;
        if matches!(outcome, Err(StoreError::TimedOut)) {
            self.0.unsettled.add(op);
        }
        match outcome? {
            outcome @ Outcome { result: CommandResult::Transacted { .. }, .. } => Ok(outcome),
            _ => Err(StoreError::mismatch()),
        }
    }
}

impl Leasable for EtcdStore {
    async fn grant(&self, op: OpId, ttl: Duration) -> Result<LeaseId, StoreError> {
        let ttl_ms = millis(ttl);
        self.check(op, Request::Grant { ttl_ms })?;
        let work = async {
            match self.noted(op).await? {
                Some(_) => Err(StoreError::mismatch()),
                None => Ok(self.lease(self.lease_number(op, 0), ttl_ms).await?),
            }
        };
        self.in_time(StoreError::TimedOut, Box::pin(work)).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<Duration, StoreError> {
        let kept = LeaseKeepAlive { id: lease.0.cast_signed() };
        let work = async {
            match self.0.link.call(Purpose::Write, &kept).await {
                Ok(kept) if kept.ttl > 0 => Ok(Duration::from_secs(kept.ttl.unsigned_abs())),
                Ok(_) | Err(EtcdFailure::NoLease) => Err(StoreError::NoLease(lease)),
                Err(failure) => Err(failure.into()),
            }
        };
        self.in_time(StoreError::TimedOut, Box::pin(work)).await
    }

    async fn revoke(&self, op: OpId, lease: LeaseId) -> Result<u64, StoreError> {
        self.in_time(StoreError::TimedOut, Box::pin(self.ended(op, lease))).await
    }
}

impl Watchable for EtcdStore {
    type Watch = EtcdWatch;

    fn watch(&self, prefix: &str, after: Revision) -> EtcdWatch {
        EtcdWatch::new(self.clone(), prefix, after)
    }
}

impl Replicated for EtcdStore {
    fn role(&self) -> Role {
        Role::Watcher
    }

    fn progress(&self) -> Progress {
        Progress { revision: self.0.link.revision(), heard: self.0.link.since_quorum() }
    }
}

/// Returns the error for a read that timed out: without a quorum, etcd does not respond to linearizable reads.
fn late_read(level: Level) -> StoreError {
    match level {
        Level::Strong | Level::Lease | Level::Within(_) => StoreError::NoQuorum,
        Level::AtLeast(_) | Level::Eventual => StoreError::TimedOut,
    }
}
