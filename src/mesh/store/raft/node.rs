//! One replica of the log: starts and stops it, proposes commands, performs linearizable reads, and reports the age of its
//! state. Messages of other replicas are handled in `node/inbox.rs`.

mod compaction;
mod elections;
pub(super) mod inbox;
mod inquiry;
mod status;
mod voters;

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use openraft::{
    Instant as _, LinearizerOption, Raft, RaftMetrics, ReadPolicy, ServerState,
    async_runtime::WatchReceiver as _,
    errors::{ClientWriteError, LinearizableReadError, RaftError},
    storage::RaftLogReader as _,
};

pub(crate) use self::{compaction::CompactionProgress, status::ReplicaStatus};
use super::{
    log::LogReader,
    machine::{self, StateMachine},
    marks::{Marks, Origin, Past},
    network::{Links, Network},
    offline_replica::LogPosition,
    state::ReplicatedState,
    timing::{self, HeartbeatPause, LeasePromise},
    types::{LogId, Proposal, TypeConfig},
};
#[cfg(feature = "planted-bugs")]
use crate::planted;
use crate::{
    Command, Kv, Outcome, Revision, Role, Timing, backend::StorageBackend, format_id, freshness::Freshness,
    metrics::StoreMeters, protocol::StoreReply,
};
use inbox::Incoming;
use outrigger_rt::clock;
use outrigger_store_core::log_time::Clocks;
use outrigger_types::{Live, Mono};

/// Timeout for a write, and for a read that contacts the other voters. Longer than an election takes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The replica of this node, whether it is running or not. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Node {
    id: u64,
    latest: Arc<Live<Option<Replica>>>,
    /// Age of the state.
    pub(crate) freshness: Arc<Freshness>,
    pub(crate) meters: Arc<StoreMeters>,
    clocks: Arc<Mutex<PeerClocks>>,
    /// The snapshot being received, and its sender.
    pub(super) incoming: Arc<Mutex<Option<Incoming>>>,
}

/// The running replica, or the last one that ran.
struct Replica {
    raft: Raft<TypeConfig, StateMachine>,
    state: Arc<ReplicatedState>,
    log: LogReader,
    promise: LeasePromise,
    past: Past,
}

/// Interval for checking the applied index.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How a leader verifies that it still leads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeadershipCheck {
    /// It asks the other voters (ReadIndex).
    ReadIndex,
    /// It relies on its lease, which assumes that no clock runs much too fast.
    Lease,
}

impl Node {
    /// Returns the replica `id`, which is not running yet.
    pub(crate) fn new(id: u64, meters: Arc<StoreMeters>) -> Self {
        Self {
            id,
            latest: Arc::new(Live::new(Arc::new(None))),
            freshness: Arc::default(),
            meters,
            clocks: Arc::default(),
            incoming: Arc::default(),
        }
    }

    /// Starts the replica with the data in `backend`. It is passive until it is a voter or a learner. The previous one
    /// must have stopped. With a log that was found on the disk, it needs [`Node::guard_against_rollback`].
    ///
    /// # Errors
    /// If the log cannot be read. Nothing has changed then.
    pub(crate) async fn open(
        &self,
        timing: Timing,
        network: Network,
        backend: &Arc<dyn StorageBackend>,
        origin: Origin,
    ) -> io::Result<()> {
        let backend = Arc::clone(backend);
        let opening = outrigger_rt::spawn_blocking(move || {
            Ok::<_, io::Error>((Marks::read(&backend)?, super::open(&backend)?))
        });
        let (marks, (log, machine, state)) = opening.await.map_err(io::Error::other)??;
        let reader = log.reader.clone();
        let config = timing::config(timing).validate().map_err(io::Error::other)?;
        let has_voted = reader.clone().read_vote().await?.is_some();
        let promise = LeasePromise::new(timing, has_voted, clock::now());
        let has_past = has_voted || reader.view().last().is_some();
        let past = Past::new(self.id, marks, if has_past { origin } else { Origin::Created });
        let heartbeat_pause = HeartbeatPause::new(timing);
        let links = Links {
            network,
            lease_promise: promise,
            heartbeat_pause: heartbeat_pause.clone(),
            past: past.clone(),
        };
        let raft =
            Raft::new(self.id, Arc::new(config), links, log, machine).await.map_err(io::Error::other)?;
        heartbeat_pause.set_metrics(raft.metrics());
        if past.floor().is_some() {
            elections::enable_unless_outdated(&raft, self.id).await;
        }
        let replica = Replica { raft, state, log: reader, promise, past };
        self.latest.swap(Arc::new(Some(replica)));
        Ok(())
    }

    /// Stops the replica. Its data stays on disk.
    pub(crate) async fn shut_down(&self) {
        let Some(raft) = self.with_replica(|replica| replica.raft.clone()) else { return };
        if let Err(error) = raft.shutdown().await {
            tracing::error!(%error, "store replica did not stop cleanly");
        }
    }

    /// Reads the metrics of the replica; `None` if there never was one.
    pub(super) fn with_metrics<T>(&self, read: impl FnOnce(&RaftMetrics<TypeConfig>) -> T) -> Option<T> {
        self.with_replica(|replica| read(&replica.raft.metrics().borrow_watched()))
    }

    /// Reads the running replica, or the last one that ran; `None` if there never was one.
    fn with_replica<T>(&self, read: impl FnOnce(&Replica) -> T) -> Option<T> {
        Option::as_ref(&self.latest.peek()).map(read)
    }

    /// Returns the replica if it is running.
    pub(super) fn raft(&self) -> Option<Raft<TypeConfig, StateMachine>> {
        if self.is_running() { self.with_replica(|replica| replica.raft.clone()) } else { None }
    }

    /// Returns the promise that the replica made before its restart; `None` if there never was a replica.
    pub(super) fn promise(&self) -> Option<LeasePromise> {
        self.with_replica(|replica| replica.promise)
    }

    /// Returns what it knows about its past; `None` if there never was a replica.
    pub(super) fn past(&self) -> Option<Past> {
        self.with_replica(|replica| replica.past.clone())
    }

    /// Returns whether it is running. It is stopped while its disk is unavailable.
    pub(crate) fn is_running(&self) -> bool {
        self.with_metrics(|metrics| metrics.running_state.is_ok()) == Some(true)
    }

    /// Returns an additional reader of the log.
    pub(super) fn log(&self) -> Option<LogReader> {
        self.with_replica(|replica| replica.log.clone())
    }

    /// Returns the term of the last entry; `None` without entries.
    pub(crate) fn last_term(&self) -> Option<u64> {
        self.log()?.view().last().map(|last| last.leader_id.term)
    }

    /// Returns the state of the running or last replica; an empty state if there never was one.
    pub(crate) fn state(&self) -> Arc<ReplicatedState> {
        self.with_replica(|replica| Arc::clone(&replica.state)).unwrap_or_default()
    }

    /// Calls `read` with a copy of the state and its last entry, on a thread where it may take long. Returns `None`
    /// before the first entry.
    pub(crate) async fn with_state_copy<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Kv, LogPosition) -> T + Send + 'static,
    ) -> io::Result<Option<T>> {
        let data = self.state().copy();
        let Some(last) = data.meta.last_log_id else { return Ok(None) };
        machine::blocking(move || Ok(read(&data.kv, LogPosition(last)))).await.map(Some)
    }

    /// Proposes `command` and waits until it is committed. This leader sets its time. Cancel-safe, but the command may
    /// be committed nevertheless.
    pub(crate) async fn propose(&self, command: Command) -> StoreReply<Outcome> {
        let Some(raft) = self.raft() else { return StoreReply::Elsewhere(None) };
        if matches!(&command.request, crate::Request::Transact(transaction) | crate::Request::Admitted(transaction) if transaction.is_rehearsal())
        {
            // It has passed all checks, and needs no entry in the log.
            let result = crate::CommandResult::Transacted { held: false, results: Vec::new() };
            return match self.read_barrier(LeadershipCheck::ReadIndex).await {
                Ok(()) => StoreReply::Done(Outcome { revision: self.state().applied().revision, result }),
                Err(reply) => reply,
            };
        }
        let command = Command { at_ms: self.log_time(), ..command };
        // Boxed, because these futures are large and callers nest them.
        let write = Box::pin(raft.client_write(Proposal(vec![command])));
        let started = clock::now();
        let Ok(written) = tokio::time::timeout(REQUEST_TIMEOUT, write).await else {
            return StoreReply::TimedOut;
        };
        if let (Ok(_), Some(metrics)) = (&written, self.meters.replica.get()) {
            metrics.record_commit(clock::now().since(started));
        }
        match written {
            Ok(written) => match written.data.0.into_iter().next() {
                Some(outcome) => StoreReply::Done(outcome),
                None => StoreReply::Failed("no outcome for the command".to_owned()),
            },
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
                StoreReply::Elsewhere(forward.leader_id)
            }
            Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => StoreReply::TimedOut,
            Err(error) => StoreReply::Failed(error.to_string()),
        }
    }

    /// Waits until the state has reached `revision`.
    pub(crate) async fn wait_for_revision<T>(
        &self,
        revision: Revision,
        limit: Duration,
    ) -> Result<(), StoreReply<T>> {
        let mut applied = self.state().watch();
        let reached = applied.wait_for(|applied| applied.revision >= revision);
        let reached = tokio::time::timeout(limit, reached).await;
        if matches!(reached, Ok(Ok(_))) { Ok(()) } else { Err(StoreReply::NoQuorum) }
    }

    /// Waits until the state of this leader contains all earlier writes.
    pub(crate) async fn read_barrier<T>(&self, check: LeadershipCheck) -> Result<(), StoreReply<T>> {
        #[cfg(feature = "planted-bugs")]
        if planted::is_active(planted::Bug::StaleRead) {
            return Ok(());
        }
        let policy = match check {
            LeadershipCheck::ReadIndex => ReadPolicy::ReadIndex.into(),
            // Asks the other voters when the lease is over.
            LeadershipCheck::Lease => LinearizerOption::new(Some(timing::LEASE), true),
        };
        let raft = self.raft().ok_or(StoreReply::Elsewhere(None))?;
        let barrier = async {
            let linearizer = raft.get_read_linearizer(policy).await?;
            linearizer.try_await_ready(&raft, Some(REQUEST_TIMEOUT)).await.map_err(RaftError::Fatal)
        };
        Err(match tokio::time::timeout(REQUEST_TIMEOUT, Box::pin(barrier)).await {
            Ok(Ok(Ok(_))) => return Ok(()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                StoreReply::Elsewhere(forward.leader_id)
            }
            Ok(Err(RaftError::Fatal(error))) => StoreReply::Failed(error.to_string()),
            Err(_) | Ok(Ok(Err(_)) | Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => {
                StoreReply::NoQuorum
            }
        })
    }

    /// Waits until the state has all entries that are in the log now, committed or not.
    pub(crate) async fn wait_until_applied<T>(&self) -> Result<(), StoreReply<T>> {
        let last_log = self.status().last_log;
        let reached = async {
            while self.status().applied < last_log {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(REQUEST_TIMEOUT, reached).await.map_err(|_| StoreReply::NoQuorum)
    }
}

/// Interval for repeating the warning about a wrong clock.
const CLOCK_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// A quorum counts as lost after this time without contact: several times the duration of an election.
const QUORUM_LOSS_TIMEOUT: Duration = Duration::from_secs(5);

/// Clocks of the other nodes, and the time of the last warning.
#[derive(Default)]
struct PeerClocks {
    clocks: Clocks,
    warned_at: Option<Mono>,
}

/// Log time.
impl Node {
    /// Records the clock of another node. Only those of replicas count, and there are many other nodes.
    pub(crate) fn record_clock(&self, node: u64, wall_ms: u64) {
        if !self.has_replica(node) {
            return;
        }
        let mut peer_clocks = self.clocks.lock().unwrap_or_else(PoisonError::into_inner);
        peer_clocks.clocks.record(node, wall_ms, clock::now());
    }

    /// Returns the time that a leader writes into the log: see `store_core::log_time`.
    pub(crate) fn log_time(&self) -> u64 {
        let (id, voters): (u64, Vec<u64>) = self
            .with_metrics(|metrics| {
                (metrics.id, metrics.membership_config.membership().voter_ids().collect())
            })
            .unwrap_or_default();
        let now = clock::now();
        let mut peer_clocks = self.clocks.lock().unwrap_or_else(PoisonError::into_inner);
        let stamp = peer_clocks.clocks.stamp(id, clock::wall_ms(), &voters, now);
        if let Some(ahead) = stamp.ahead
            && peer_clocks.warned_at.is_none_or(|last| now.since(last) >= CLOCK_WARNING_INTERVAL)
        {
            peer_clocks.warned_at = Some(now);
            tracing::warn!(
                node = %format_id(id),
                ahead_s = ahead.as_secs(),
                "clock of this node is far ahead of most voters; using their time for the store"
            );
        }
        stamp.at_ms
    }
}

/// Age of the state.
impl Node {
    /// Returns how long ago the state contained all committed entries; `None` if unknown.
    pub(crate) fn age(&self) -> Option<Duration> {
        let freshness = self.freshness.age(clock::now());
        self.with_metrics(|metrics| age(metrics, freshness)).flatten()
    }

    /// Returns whether most voters follow one leader, according to recent messages; `None` if it takes no part in the
    /// log.
    pub(crate) fn has_quorum(&self) -> Option<bool> {
        let role = self.role();
        let is_member = matches!(role, Role::Leader | Role::Follower | Role::Candidate | Role::Standby);
        let now = clock::now();
        // Not the age of the state, which a leader does not know between a commit and its application.
        let silence = self.with_metrics(since_acknowledgement).flatten().or_else(|| self.freshness.age(now));
        // After a start, the replica may not have received any message yet.
        is_member.then(|| silence.unwrap_or_else(|| now.since(Mono::ZERO)) <= QUORUM_LOSS_TIMEOUT)
    }

    /// Waits until the entry is applied. Returns whether that happened in time.
    pub(crate) async fn wait_for_index(&self, entry: u64, limit: Duration) -> bool {
        let mut applied = self.state().watch();
        let reached = applied.wait_for(|applied| applied.log.map_or(0, |log| log.index) >= entry);
        matches!(tokio::time::timeout(limit, reached).await, Ok(Ok(_)))
    }
}

/// Returns the maximum age of the state; `freshness` is the value for a replica that is not the leader.
fn age(metrics: &RaftMetrics<TypeConfig>, freshness: Option<Duration>) -> Option<Duration> {
    if metrics.state != ServerState::Leader {
        return freshness;
    }
    // Until an entry of its own term is committed, a leader does not know which entries of earlier leaders are
    // committed (Raft dissertation §6.4). Entries that are not applied are not in the state.
    let is_current_term = |id: &Option<LogId>| {
        id.as_ref().is_some_and(|id| id.committed_leader_id().term == metrics.current_term)
    };
    let is_current =
        is_current_term(&metrics.local_committed) && metrics.last_applied >= metrics.local_committed;
    if is_current { since_acknowledgement(metrics) } else { None }
}

/// Returns how long ago a quorum has confirmed this node as its leader; `None` on other nodes.
fn since_acknowledgement(metrics: &RaftMetrics<TypeConfig>) -> Option<Duration> {
    if metrics.state != ServerState::Leader {
        return None;
    }
    if metrics.membership_config.membership().voter_ids().eq([metrics.id]) {
        return Some(Duration::ZERO);
    }
    metrics.last_quorum_acked.map(|acked| acked.elapsed())
}

/// Elections.
impl Node {
    /// Waits until a node other than `others` is known as the leader. It may be this node.
    pub(crate) async fn wait_for_new_leader(&self, others: &[u64]) -> u64 {
        let Some(raft) = self.raft() else { return std::future::pending().await };
        let mut metrics = raft.server_metrics();
        loop {
            let leader = metrics.borrow_and_update().current_leader;
            if let Some(leader) = leader.filter(|leader| !others.contains(leader)) {
                return leader;
            }
            if metrics.changed().await.is_err() {
                // The replica has stopped and receives no more updates.
                return std::future::pending().await;
            }
        }
    }
}
