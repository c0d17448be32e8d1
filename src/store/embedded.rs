//! The store that the sidecars replicate themselves. A node with a replica of the log reads from it; all others forward
//! requests to such a node. A replica that is not the leader forwards a write to the leader, once.

mod node_calls;
mod past;
mod request_handler;
mod server_selection;

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{sync::watch, time::timeout};

pub use self::node_calls::{NodeCallError, Others};
pub(super) use self::{past::HistoryGap, server_selection::Whom};
use super::{
    Change, Command, CommandResult, Key, Kv, Leasable, LeaseId, Level, OpId, OperationResult, Outcome, Page,
    Peers, Progress, Quorum, Readable, Replicated, Request, Revision, Role, Scan, StoreError, StoreStatus,
    Transaction, Transactional, Versioned, Watch, Watchable, Writable,
    commit_freshness::Freshness,
    core::command::author,
    fence::Fence,
    long_history::KeptHistory,
    metrics::Meters,
    millis,
    owners::{Owners, Writing},
    protocol::{COMMAND, QUERY, Query, QueryResult, StoreReply},
    raft::Node,
};
use crate::{
    peer::rpc::{Caller, time_for},
    rt::clock,
    types::{Mono, Secret},
};

/// Timeout for one write or strong read, including retries. Shorter than the timeout of the admin API, which would
/// otherwise report an unknown result where this node knows that nothing has happened.
const LIMIT: Duration = Duration::from_millis(3500);
/// Pause before the leader is looked up again if there was none.
const AGAIN: Duration = Duration::from_millis(50);
/// Timeout for one request to one node, in addition to the time that the node may wait.
pub(super) const QUESTION: Duration = Duration::from_secs(2);
/// Maximum number of changes returned at once.
const CHANGES: usize = 1000;
/// How long a watch on another node waits for changes before it sends the next request.
const WAIT: Duration = Duration::from_secs(10);

/// Access to the store of a mesh from this node, for one author. Cheap to clone.
#[derive(Clone)]
pub struct EmbeddedStore {
    pub(super) parts: Arc<Parts>,
    pub(super) author: Arc<str>,
    /// Operator token of the client, if any.
    pub(super) token: Option<Secret>,
    /// Whether the request originates from the store itself.
    pub(super) is_itself: bool,
}

/// What this node has learned about the servers from their responses.
#[derive(Default)]
pub(super) struct Learned {
    /// Id of the last known leader; 0 if unknown.
    leader: AtomicU64,
    /// Servers that did not respond, and when.
    silent: Mutex<HashMap<u64, Mono>>,
    /// For a node without a replica: when the last server that it asked was up to date.
    pub(super) contact: Freshness,
    /// Why no server is reachable, if one side rejected the identity of the other.
    distrust: Mutex<Option<String>>,
}

impl fmt::Debug for EmbeddedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EmbeddedStore").field(&self.parts.own).finish()
    }
}

/// Dependencies of the store on this node.
pub(super) struct Parts {
    /// Author of changes if no other one is given.
    pub(super) author: Arc<str>,
    pub(super) own: u64,
    /// Name of the mesh.
    pub(super) cluster: Arc<str>,
    /// The replica of this node, if any.
    pub(super) node: Option<Node>,
    pub(super) caller: Caller,
    pub(super) peers: Peers,
    /// Id of the store that this node belongs to.
    pub(super) founded: watch::Receiver<Option<u64>>,
    /// The epoch for requests of this node.
    pub(super) fence: Fence,
    pub(super) meters: Arc<Meters>,
    /// The leaderless tier, which has its own keyspaces.
    pub(super) quorum: Quorum,
    /// Rules for writes of entries that concern other services.
    pub(super) owners: Owners,
    /// Long history of such entries. `None` on a node without a replica.
    pub(super) history: Option<Arc<KeptHistory>>,
    /// Handler for calls that do not concern the store.
    pub(super) others: OnceLock<Others>,
    pub(super) learned: Learned,
}

impl EmbeddedStore {
    pub(super) fn new(parts: Parts) -> Self {
        let author = Arc::clone(&parts.author);
        Self { parts: Arc::new(parts), author, token: None, is_itself: false }
    }

    /// Returns the same store with `who` as the author of changes, through this node.
    pub(super) fn on_behalf_of(&self, who: &str) -> Self {
        let author = author(&format!("{who} via {}", self.parts.author));
        Self { author, ..self.clone() }
    }

    /// Returns the author of changes.
    pub(super) fn author(&self) -> &str {
        &self.author
    }

    /// Returns the status of the store, as known to this node.
    pub fn status(&self) -> StoreStatus {
        StoreStatus::of(&self.parts)
    }

    /// Returns the leaderless tier.
    pub fn quorum(&self) -> &Quorum {
        &self.parts.quorum
    }

    /// Executes `request` on the leader, wherever it is.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub(super) async fn execute(&self, op: OpId, request: Request) -> Result<Outcome, StoreError> {
        let operation = request.operation();
        let result = self.have_decided(op, request).await;
        self.parts.meters.asked(operation, &result);
        result
    }

    async fn have_decided(&self, op: OpId, request: Request) -> Result<Outcome, StoreError> {
        let command = Command { op, at_ms: clock::wall_ms(), author: Arc::clone(&self.author), request };
        command.check()?;
        self.parts.quorum.refuse_request(&command.request)?;
        let way = match &command.request {
            Request::Transact(transaction) => time_for(transaction.size()),
            Request::Grant { .. } | Request::KeepAlive(_) | Request::Revoke(_) | Request::Expire => {
                Duration::ZERO
            }
        };
        let limit = LIMIT + way;
        let deciding = Box::pin(self.decide(&command, limit));
        // The request may have been committed: only a repetition with the same operation id tells.
        timeout(limit, deciding).await.unwrap_or(Err(StoreError::TimedOut))
    }

    async fn decide(&self, command: &Command, limit: Duration) -> Result<Outcome, StoreError> {
        let began = clock::now();
        let mut may_have_happened = false;
        loop {
            let answer = match self.leads() {
                Some(node) => {
                    let owners = &self.parts.owners;
                    let who = Writing {
                        caller: owners.own.as_ref(),
                        is_operator: self.is_itself || owners.is_operator(self.token.as_ref()),
                    };
                    self.propose(node, command.clone(), who).await
                }
                None => self.ask(Whom::Leader, COMMAND, command.clone(), QUESTION + limit).await,
            };
            match answer {
                StoreReply::Elsewhere(leader) => self.record_leader(leader),
                StoreReply::NoQuorum => self.record_leader(None),
                // The new leader may already be known.
                StoreReply::TimedOut => may_have_happened = true,
                other => return other.result()?.checked(),
            }
            if clock::now().since(began) + AGAIN >= limit {
                return Err(if may_have_happened { StoreError::TimedOut } else { self.undecided() });
            }
            tokio::time::sleep(AGAIN).await;
        }
    }

    /// Returns the replica of this node if it is running.
    pub(super) fn replica(&self) -> Option<&Node> {
        self.parts.node.as_ref().filter(|node| node.runs())
    }

    /// Records the leader reported by another node, if any.
    pub(super) fn record_leader(&self, leader: Option<u64>) {
        self.parts.learned.leader.store(leader.unwrap_or(0), Relaxed);
    }

    pub(super) fn leads(&self) -> Option<&Node> {
        self.parts.node.as_ref().filter(|node| node.role() == Role::Leader)
    }

    async fn query(&self, query: Query, level: Level, wait: Duration) -> Result<QueryResult, StoreError> {
        let operation = query.operation();
        let result = self.find(query, level, wait).await;
        self.parts.meters.asked(operation, &result);
        result
    }

    async fn find(&self, query: Query, level: Level, wait: Duration) -> Result<QueryResult, StoreError> {
        self.parts.quorum.refuse_query(&query)?;
        let limit = LIMIT + wait;
        let asked = (query.clone(), level);
        let mut whom = match level {
            Level::Strong | Level::Lease => Whom::Leader,
            Level::AtLeast(_) | Level::Eventual | Level::Within(_) => Whom::Any,
        };
        let answering = async {
            loop {
                let mut answer = match &self.parts.node {
                    Some(node) if node.role() != Role::Searching => {
                        self.answer_query(node, &query, level).await
                    }
                    _ => self.ask(whom, QUERY, &asked, QUESTION + wait).await,
                };
                if let StoreReply::Elsewhere(Some(leader)) = answer
                    && leader != self.parts.own
                {
                    self.record_leader(Some(leader));
                    answer = self.ask(Whom::Leader, QUERY, &asked, QUESTION + wait).await;
                }
                if level == Level::Eventual
                    && matches!(answer, StoreReply::NoQuorum | StoreReply::Elsewhere(_))
                    && let Some(node) = self.parts.node.as_ref().filter(|node| !node.runs() && node.has_log())
                {
                    // The disk of this node has failed, and no other server responds: use the last state in memory.
                    answer = self.answer_query(node, &query, level).await;
                }
                match answer {
                    // Reads may be repeated.
                    StoreReply::Elsewhere(_) | StoreReply::NoQuorum | StoreReply::TimedOut => {
                        // The server that was asked may be behind the others.
                        whom = Whom::Leader;
                        tokio::time::sleep(AGAIN).await;
                    }
                    answer => return answer.result(),
                }
            }
        };
        timeout(limit, Box::pin(answering)).await.unwrap_or_else(|_| Err(self.undecided()))
    }
}

impl Readable for EmbeddedStore {
    async fn get(&self, key: &Key, level: Level) -> Result<Option<Versioned>, StoreError> {
        let found = self.query(Query::Get(key.clone()), level, Duration::ZERO).await?;
        if let QueryResult::Got(got) = found { Ok(got) } else { Err(StoreError::unexpected()) }
    }

    async fn scan(&self, scan: &Scan, level: Level) -> Result<Page, StoreError> {
        let found = self.query(scan.into(), level, Duration::ZERO).await?;
        if let QueryResult::Page(page) = found { Ok(page) } else { Err(StoreError::unexpected()) }
    }
}

impl Writable for EmbeddedStore {
    async fn delete(&self, op: OpId, key: Key) -> Result<bool, StoreError> {
        match self.transact(op, Transaction::delete(key)).await?.result {
            CommandResult::Transacted { results, .. } => {
                Ok(matches!(results.first(), Some(OperationResult::Deleted(1..))))
            }
            _ => Err(StoreError::unexpected()),
        }
    }
}

impl Transactional for EmbeddedStore {
    async fn transact(&self, op: OpId, transaction: Transaction) -> Result<Outcome, StoreError> {
        self.execute(op, Request::Transact(transaction)).await
    }
}

impl Leasable for EmbeddedStore {
    async fn grant(&self, op: OpId, ttl: Duration) -> Result<LeaseId, StoreError> {
        let ttl_ms = millis(ttl);
        match self.execute(op, Request::Grant { ttl_ms }).await?.result {
            CommandResult::Leased { lease, .. } => Ok(lease),
            _ => Err(StoreError::unexpected()),
        }
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<Duration, StoreError> {
        // Needs no operation id: renewing a lease twice is harmless.
        let op = OpId { client: 0, sequence: 0 };
        match self.execute(op, Request::KeepAlive(lease)).await?.result {
            CommandResult::Leased { ttl_ms, .. } => Ok(Duration::from_millis(ttl_ms)),
            _ => Err(StoreError::unexpected()),
        }
    }

    async fn revoke(&self, op: OpId, lease: LeaseId) -> Result<u64, StoreError> {
        let result = self.execute(op, Request::Revoke(lease)).await?.result;
        if let CommandResult::Ended { keys } = result { Ok(keys) } else { Err(StoreError::unexpected()) }
    }
}

impl Replicated for EmbeddedStore {
    fn role(&self) -> Role {
        self.parts.node.as_ref().map_or(Role::Watcher, Node::role)
    }

    fn progress(&self) -> Progress {
        let revision = self.parts.node.as_ref().map_or(Revision(0), |node| node.state().read(Kv::revision));
        let heard = match self.replica() {
            Some(node) => node.age(),
            None => self.parts.learned.contact.age(clock::now()),
        };
        Progress { revision, heard }
    }
}

impl Watchable for EmbeddedStore {
    type Watch = EmbeddedWatch;

    fn watch(&self, prefix: &str, after: Revision) -> EmbeddedWatch {
        EmbeddedWatch { store: self.clone(), prefix: prefix.to_owned(), after, is_fresh: false }
    }
}

/// A watch through the replica of this node or of another one.
#[derive(Debug)]
pub struct EmbeddedWatch {
    store: EmbeddedStore,
    prefix: String,
    after: Revision,
    /// Whether the last call returned changes and was not cancelled.
    is_fresh: bool,
}

impl Watch for EmbeddedWatch {
    async fn next(&mut self) -> Result<Vec<Change>, StoreError> {
        // Unless the last call returned changes, the first request does not wait: if the caller cancels this call too,
        // `seen` nevertheless has the latest revision.
        let mut wait = if std::mem::take(&mut self.is_fresh) { WAIT } else { Duration::ZERO };
        loop {
            // Each response must be at least as recent as the previous one.
            let changes = self.ask(self.after, wait).await?;
            if !changes.is_empty() {
                self.is_fresh = true;
                return Ok(changes);
            }
            wait = WAIT;
        }
    }

    async fn reach(&mut self, revision: Revision) -> Result<Vec<Change>, StoreError> {
        if self.after >= revision { Ok(Vec::new()) } else { self.ask(revision, Duration::ZERO).await }
    }

    fn seen(&self) -> Revision {
        self.after
    }
}

impl EmbeddedWatch {
    /// Returns the changes since the last response, from a replica that has reached `least`. Waits up to `wait` if
    /// there are none.
    async fn ask(&mut self, least: Revision, wait: Duration) -> Result<Vec<Change>, StoreError> {
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let query = Query::Changes { prefix: self.prefix.clone(), after: self.after, wait_ms };
        let QueryResult::Changes(changes, to) = self.store.query(query, Level::AtLeast(least), wait).await?
        else {
            return Err(StoreError::unexpected());
        };
        self.after = self.after.max(to);
        Ok(changes)
    }
}
