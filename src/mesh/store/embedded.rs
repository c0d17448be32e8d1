//! The store that the sidecars replicate themselves. A node with a replica of the log reads from it; all others forward
//! requests to such a node. A replica that is not the leader forwards a write to the leader, once.

mod admission;
mod authority_records;
mod liveness;
mod long_history;
mod node_calls;
mod past;
mod request_handler;
mod server_selection;
mod servers;
mod signed_calls;
mod stamping;
mod status;
mod substitute;

use std::{
    collections::HashMap,
    fmt,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    sync::watch,
    time::{timeout, timeout_at},
};

pub use self::servers::OtherServer;
pub(super) use self::{
    admission::Admission,
    long_history::HistoryStore,
    past::HistoryGap,
    server_selection::{Destination, TimeLimit},
};
use super::{
    Change, Command, CommandResult, Key, Kv, Leasable, LeaseId, Level, OpId, OperationResult, Outcome, Page,
    Peers, Progress, Quorum, Readable, Replicated, Request, Revision, Role, Scan, StoreError, StoreStatus,
    Transaction, Transactional, Versioned, Warnings, Watch, Watchable, Writable,
    client_rules::ClientRules,
    fence::Fence,
    freshness::Freshness,
    metrics::StoreMeters,
    millis,
    owners::{Owners, WriteClient},
    protocol::{COMMAND, QUERY, Query, QueryResult, StoreReply},
    raft::Node,
    records::{self, Requester},
    writers::ServerPermissions,
};
use outrigger_rpc::{Caller, Lane, RpcError, transfer_time};
use outrigger_rt::clock;
use outrigger_store_core::{area::Area, command::author};
use outrigger_types::{Credential, Mono};

/// Timeout for one write or strong read, including retries. Shorter than the timeout of the admin API, which would
/// otherwise report an unknown result where this node knows that nothing has happened.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(3500);
/// Pause before the leader is looked up again if there was none.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for one request to one node, in addition to the time that the node may wait.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of changes returned at once.
const MAX_CHANGES: usize = 1000;
/// How long a watch on another node waits for changes before it sends the next request.
const WATCH_WAIT: Duration = Duration::from_secs(10);
/// How late its response may be. Must be below [`REQUEST_TIMEOUT`].
const WATCH_GRACE: Duration = Duration::from_millis(1500);

/// Access to the store of a mesh from this node, for one author. Cheap to clone.
#[derive(Clone)]
pub struct EmbeddedStore {
    pub(super) inner: Arc<StoreInner>,
    pub(super) author: Arc<str>,
    /// What the client has shown as an operator, if anything.
    pub(super) token: Option<Credential>,
    /// Whether the request originates from the store itself.
    pub(super) is_internal: bool,
    /// Whether reads leave the replica of this node while another one is more recent.
    pub(super) reads_newest: bool,
    /// The connection for requests to other nodes.
    pub(super) lane: Lane,
}

/// What this node has learned about the servers from their responses.
#[derive(Default)]
pub(super) struct ServerHints {
    /// Id of the last known leader; 0 if unknown.
    leader: AtomicU64,
    /// Servers that did not respond, and when.
    unresponsive: Mutex<HashMap<u64, Mono>>,
    liveness: liveness::Liveness,
    /// Id of the server to read from while the usual one is behind.
    substitute: watch::Sender<Option<u64>>,
    /// For a node without a replica: when the last server that it asked was up to date.
    pub(super) freshness: Freshness,
    /// Why no server is reachable, if one side rejected the identity of the other.
    trust_error: Mutex<Option<RpcError>>,
    /// Why no server is reachable, if this node is not a member.
    exclusion: OnceLock<node_calls::Exclusion>,
    /// The last warnings of the leader.
    pub(super) warnings: Mutex<Warnings>,
    /// Why this server neither has a store nor starts one.
    obstacle: Mutex<Option<String>>,
    /// Revision of the shared configuration in use; 0 if unknown.
    pub(super) applied_revision: AtomicU64,
    /// Set when this server has given up its log, because the others had lost some of its writes.
    has_lost_writes: AtomicBool,
    last_stamp: stamping::LastStamp,
    /// Set on a server that has the key of the certificate authority.
    rule_key: OnceLock<crate::rule_key::RuleKey>,
}

impl fmt::Debug for EmbeddedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EmbeddedStore").field(&self.inner.own_id).finish()
    }
}

/// Dependencies of the store on this node.
pub(super) struct StoreInner {
    /// Author of changes if no other one is given.
    pub(super) author: Arc<str>,
    pub(super) own_id: u64,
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
    pub(super) meters: Arc<StoreMeters>,
    /// The leaderless tier, which has its own keyspaces.
    pub(super) quorum: Quorum,
    /// Rules for writes of entries that concern other services.
    pub(super) owners: Owners,
    /// Who may be a server.
    pub(super) permissions: ServerPermissions,
    pub(super) admission: Admission,
    /// Long history of such entries. `None` on a node without a replica.
    pub(super) history: Option<Arc<HistoryStore>>,
    /// Where its events wait. `None` on a node without a replica or a disk.
    pub(super) events_dir: Option<std::path::PathBuf>,
    /// What this server gives to nodes that are no servers.
    pub(super) client_rules: OnceLock<Arc<ClientRules>>,
    pub(super) hints: ServerHints,
}

impl EmbeddedStore {
    pub(super) fn new(inner: StoreInner) -> Self {
        let author = Arc::clone(&inner.author);
        Self {
            inner: Arc::new(inner),
            author,
            token: None,
            is_internal: false,
            reads_newest: false,
            lane: Lane::Log,
        }
    }

    /// Returns the same store with `client` as the author of changes, through this node.
    pub(super) fn on_behalf_of(&self, client: &str) -> Self {
        let author = author(&format!("{client} via {}", self.inner.author));
        Self { author, ..self.clone() }
    }

    /// Returns the author of changes.
    pub(super) fn author(&self) -> &str {
        &self.author
    }

    /// Returns the status of the store, as known to this node.
    pub fn status(&self) -> StoreStatus {
        StoreStatus::of(self)
    }

    /// Returns this node, or the client for which it acts, as the sender of a request.
    fn as_sender(&self) -> WriteClient<'_> {
        let owners = &self.inner.owners;
        let is_operator = self.is_internal || self.token.as_ref().is_some_and(Credential::may_change);
        WriteClient {
            node: self.inner.own_id,
            caller: owners.identity.as_ref(),
            is_operator,
            is_server: self.inner.node.is_some(),
        }
    }

    /// Returns who makes the requests of this handle.
    pub(super) fn requester(&self) -> Requester {
        self.inner.owners.requester(self.as_sender(), &self.author)
    }

    /// Returns the same store for requests about the key or prefix `name`. Those about idempotency records have a
    /// connection of their own, so that however many of them wait, changes of the mesh and their watches do not.
    fn for_key(&self, name: Option<&str>) -> Self {
        let lane = if name.map(Area::of) == Some(Area::Records) { Lane::Bulk } else { Lane::Log };
        Self { lane, ..self.clone() }
    }

    /// Returns the service that this node writes for, if the mesh has identities but no operator token. Then nobody may
    /// write what controls the access to several services.
    pub fn service_without_operator(&self) -> Option<&str> {
        self.inner.owners.service_without_operator()
    }

    /// Returns the leaderless tier.
    pub fn quorum(&self) -> &Quorum {
        &self.inner.quorum
    }

    /// Executes `request` on the leader, wherever it is.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub(super) async fn execute(&self, op: OpId, request: Request) -> Result<Outcome, StoreError> {
        let operation = crate::metrics::operation_of(&request);
        let first =
            if let Request::Transact(transaction) = &request { transaction.then.first() } else { None };
        let store = self.for_key(first.map(crate::Operation::name));
        let result = store.validate_and_commit(op, request).await;
        self.inner.meters.record_request(operation, &result);
        result
    }

    async fn validate_and_commit(&self, op: OpId, request: Request) -> Result<Outcome, StoreError> {
        let command = Command { op, at_ms: clock::wall_ms(), author: Arc::clone(&self.author), request };
        command.check()?;
        self.inner.quorum.refuse_request(&command.request)?;
        if let Some(why) =
            authority_records::refuse_request(&command.request).filter(|_| self.hides_authority())
        {
            return Err(StoreError::Denied(why));
        }
        let transfer_time = match &command.request {
            Request::Transact(transaction) | Request::Admitted(transaction) => {
                transfer_time(transaction.size())
            }
            Request::Grant { .. } | Request::KeepAlive(_) | Request::Revoke(_) | Request::Expire => {
                Duration::ZERO
            }
        };
        let deadline = clock::now().after(REQUEST_TIMEOUT + transfer_time);
        Box::pin(self.commit_with_retries(&command, deadline)).await
    }

    /// Each attempt enforces the deadline itself, because only it knows whether the command has been sent by then.
    async fn commit_with_retries(&self, command: &Command, deadline: Mono) -> Result<Outcome, StoreError> {
        let mut may_be_applied = false;
        loop {
            let reply = match self.as_leader() {
                Some(node) => {
                    let proposal = self.propose(node, command.clone(), self.as_sender());
                    timeout_at(clock::instant(deadline), proposal).await.unwrap_or(StoreReply::TimedOut)
                }
                None => {
                    let limit = TimeLimit::Until(deadline);
                    self.send_request(Destination::Leader, COMMAND, command.clone(), limit).await
                }
            };
            match reply {
                StoreReply::Elsewhere(leader) => self.record_leader(leader),
                StoreReply::NoQuorum => self.record_leader(None),
                // The new leader may already be known.
                StoreReply::TimedOut => may_be_applied = true,
                other => return crate::error::accepted(other.result()?),
            }
            if clock::now().after(RETRY_DELAY) >= deadline {
                return Err(if may_be_applied { StoreError::TimedOut } else { self.unavailable_error() });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns the replica of this node if it is running.
    pub(super) fn replica(&self) -> Option<&Node> {
        self.inner.node.as_ref().filter(|node| node.is_running())
    }

    /// Records the leader reported by another node, if any.
    pub(super) fn record_leader(&self, leader: Option<u64>) {
        self.inner.hints.leader.store(leader.unwrap_or(0), Relaxed);
    }

    pub(super) fn as_leader(&self) -> Option<&Node> {
        self.inner.node.as_ref().filter(|node| node.role() == Role::Leader)
    }

    async fn query(&self, query: Query, level: Level, wait: Duration) -> Result<QueryResult, StoreError> {
        let operation = query.operation();
        let mut result = self.for_key(query.name()).query_with_retries(&query, level, wait).await;
        if let (Ok(found), Requester::Client(service)) = (&mut result, self.requester())
            && let Err(why) = records::redact(&query, found, &service)
        {
            result = Err(StoreError::Denied(why));
        }
        if let Ok(found) = &mut result
            && self.hides_authority()
        {
            authority_records::redact(found);
        }
        self.inner.meters.record_request(operation, &result);
        result
    }

    async fn query_with_retries(
        &self,
        query: &Query,
        level: Level,
        wait: Duration,
    ) -> Result<QueryResult, StoreError> {
        self.inner.quorum.refuse_query(query)?;
        if let Some(why) = authority_records::refuse_query(query).filter(|_| self.hides_authority()) {
            return Err(StoreError::Denied(why));
        }
        let reader = self.requester();
        let limit = REQUEST_TIMEOUT + wait;
        let call_limit = TimeLimit::PerServer(CALL_TIMEOUT + wait);
        let request = (query.clone(), level);
        let mut destination = match level {
            Level::Strong | Level::Lease => Destination::Leader,
            Level::AtLeast(_) | Level::Eventual | Level::Within(_) => Destination::Any,
        };
        let attempts = async {
            loop {
                let mut reply = match &self.inner.node {
                    Some(node) if node.role() != Role::Searching && !self.bypasses_replica() => {
                        self.execute_query(node, query, level, &reader, None).await
                    }
                    _ => self.send_request(destination, QUERY, &request, call_limit).await,
                };
                if let StoreReply::Elsewhere(Some(leader)) = reply
                    && leader != self.inner.own_id
                {
                    self.record_leader(Some(leader));
                    reply = self.send_request(Destination::Leader, QUERY, &request, call_limit).await;
                }
                if level == Level::Eventual
                    && matches!(reply, StoreReply::NoQuorum | StoreReply::Elsewhere(_))
                    && let Some(node) =
                        self.inner.node.as_ref().filter(|node| !node.is_running() && node.has_log())
                {
                    // The disk of this node has failed, and no other server responds: use the last state in memory.
                    reply = self.execute_query(node, query, level, &reader, None).await;
                }
                match reply {
                    // Reads may be repeated.
                    StoreReply::Elsewhere(_) | StoreReply::NoQuorum | StoreReply::TimedOut => {
                        // The server that was asked may be behind the others.
                        destination = Destination::Leader;
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                    reply => return reply.result(),
                }
            }
        };
        timeout(limit, Box::pin(attempts)).await.unwrap_or_else(|_| Err(self.unavailable_error()))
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
        self.inner.node.as_ref().map_or(Role::Watcher, Node::role)
    }

    fn progress(&self) -> Progress {
        let revision = self.inner.node.as_ref().map_or(Revision(0), |node| node.state().read(Kv::revision));
        let age = match self.replica() {
            Some(node) => node.age(),
            None => self.inner.hints.freshness.age(clock::now()),
        };
        Progress { revision, since_contact: age }
    }
}

impl Watchable for EmbeddedStore {
    type Watch = EmbeddedWatch;

    fn watch(&self, prefix: &str, after: Revision) -> EmbeddedWatch {
        EmbeddedWatch { store: self.clone(), prefix: prefix.to_owned(), after, had_changes: false }
    }
}

/// A watch through the replica of this node or of another one.
#[derive(Debug)]
pub struct EmbeddedWatch {
    store: EmbeddedStore,
    prefix: String,
    after: Revision,
    /// Whether the last call returned changes and was not cancelled.
    had_changes: bool,
}

impl Watch for EmbeddedWatch {
    async fn next(&mut self) -> Result<Vec<Change>, StoreError> {
        // Unless the last call returned changes, the first request does not wait: if the caller cancels this call too,
        // `seen` nevertheless has the latest revision.
        let mut wait = if std::mem::take(&mut self.had_changes) { WATCH_WAIT } else { Duration::ZERO };
        loop {
            // Each response must be at least as recent as the previous one.
            let limit = if wait.is_zero() { Duration::MAX } else { wait + WATCH_GRACE };
            let substitute_changed = self.store.substitute_changed();
            let fetched = tokio::select! {
                fetched = timeout(limit, self.fetch_changes(self.after, wait)) => fetched,
                () = substitute_changed => continue,
            };
            let Ok(changes) = fetched else {
                // A request that was sent again waits anew, and would outlast its deadline. After that error, all sidecars
                // would read everything again.
                wait = Duration::ZERO;
                continue;
            };
            let changes = changes?;
            if !changes.is_empty() {
                self.had_changes = true;
                return Ok(changes);
            }
            wait = WATCH_WAIT;
        }
    }

    async fn catch_up(&mut self, revision: Revision) -> Result<Vec<Change>, StoreError> {
        if self.after >= revision {
            Ok(Vec::new())
        } else {
            self.fetch_changes(revision, Duration::ZERO).await
        }
    }

    fn seen(&self) -> Revision {
        self.after
    }
}

impl EmbeddedWatch {
    /// Returns the changes since the last response, from a replica that has reached `min_revision`. Waits up to `wait` if
    /// there are none.
    async fn fetch_changes(
        &mut self,
        min_revision: Revision,
        wait: Duration,
    ) -> Result<Vec<Change>, StoreError> {
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let query = Query::Changes { prefix: self.prefix.clone(), after: self.after, wait_ms };
        let QueryResult::Changes(changes, to) =
            self.store.query(query, Level::AtLeast(min_revision), wait).await?
        else {
            return Err(StoreError::unexpected());
        };
        self.after = self.after.max(to);
        Ok(changes)
    }
}
