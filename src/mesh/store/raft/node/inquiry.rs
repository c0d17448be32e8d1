//! Asks the other replicas whether the disk of this one went back in time, and answers their questions. The decisions are in
//! `store_core::rollback`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use http::StatusCode;
use openraft::storage::RaftLogReader as _;
use tokio::{task::JoinSet, time::sleep_until};

use super::{Node, elections};
use crate::{
    DiskUnavailable, PeerState,
    backend::StorageBackend,
    protocol::{self, UNKNOWN_CALL},
    raft::{
        blocking,
        marks::{Marks, Past, position, term},
        network::{Network, STANDING},
    },
};
use outrigger_rpc::{Call, Lane, Refusal, RpcError, RpcFailure};
use outrigger_rt::clock;
use outrigger_store_core::rollback::{Answer, Position, Standing, Term};

/// Interval of questions and new marks. A snapshot that is younger than this may go unnoticed.
const INTERVAL: Duration = Duration::from_millis(500);
/// The same while the replica takes no part, or has not caught up.
const URGENT_INTERVAL: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

impl Node {
    /// Exchanges marks with the other replicas. A replica that starts from its disk takes no part without this. Returns only
    /// if its log cannot be continued, and must be replaced.
    pub(crate) async fn guard_against_rollback(&self, network: Network, backend: Arc<dyn StorageBackend>) {
        if let Some(past) = self.past() {
            let saved = past.lock().marks.clone();
            let mut inquiry =
                Inquiry { node: self, past, network, backend, saved, marked: None, is_reported: false };
            if inquiry.run().await.is_some() {
                return;
            }
        }
        // The replica has stopped, which others notice.
        std::future::pending::<()>().await;
    }

    /// Notes the mark of another replica, and tells it the standing of this one.
    pub(super) async fn answer_inquiry(&self, past: &Past, call: &Call) -> Result<Bytes, Refusal> {
        let told: u64 = protocol::parse_request(call)?;
        let stopped = || Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "the replica has stopped");
        let standing = self.standing().await.ok_or_else(stopped)?;
        let mut mark = 0;
        if self.has_replica(call.from) {
            let mut past = past.lock();
            let seen = past.marks.seen.entry(call.from).or_default();
            *seen = told.max(*seen);
            mark = *seen;
        }
        Ok(protocol::write(&Answer { mark, standing }))
    }

    /// Returns whether this replica is the only voter, and follows nobody.
    pub(super) fn stands_alone(&self) -> bool {
        self.with_metrics(|metrics| {
            metrics.vote.leader_id.node_id == self.id
                && metrics.membership_config.membership().voter_ids().eq([self.id])
        }) == Some(true)
    }

    /// Not from the metrics, which lack a vote that is being written. `None` if the replica has stopped.
    async fn standing(&self) -> Option<Standing> {
        let raft = self.raft()?;
        let promised = raft.with_raft_state(|state| {
            let members = &state.membership_state;
            let sets = [members.effective(), members.committed()];
            (term(state.vote_ref()), sets.map(|stored| stored.membership().get_joint_config().clone()))
        });
        let (vote, [voters, committed_voters]) = promised.await.ok()?;
        let applied = self.state().applied().log.map(position);
        let last = self.log()?.view().last().map(position);
        Some(Standing { vote, last, applied, voters, committed_voters })
    }

    /// Returns whether the log never had this entry. One that may have been purged counts as present.
    async fn lacks(&self, entry: Position) -> bool {
        let Some(mut log) = self.log() else { return false };
        if log.view().last().is_none_or(|last| last.index < entry.index) {
            return true;
        }
        let found = log.try_get_log_entries(entry.index..=entry.index).await.unwrap_or_default();
        found.first().is_some_and(|found| position(found.log_id) != entry)
    }
}

struct Inquiry<'a> {
    node: &'a Node,
    past: Past,
    network: Network,
    backend: Arc<dyn StorageBackend>,
    /// The marks on disk.
    saved: Marks,
    /// The vote and the end of the log at the last mark of this process.
    marked: Option<(Term, Option<Position>)>,
    /// Whether the status says that the disk went back.
    is_reported: bool,
}

impl Inquiry<'_> {
    /// Returns when the log has forked; `None` if the replica has stopped.
    async fn run(&mut self) -> Option<()> {
        let (mut calls, mut asked, mut due) = (JoinSet::new(), BTreeSet::new(), clock::now());
        while !self.past.lock().has_forked {
            let own = self.node.standing().await?;
            let servers = self.servers();
            self.advance(&own, &servers).await?;
            if clock::now() >= due {
                self.save_marks(&own).await;
                let body = self.network.fence.encode_as_replica(&self.saved.own);
                for (id, address) in servers.into_iter().filter(|(id, _)| asked.insert(*id)) {
                    let route = (Lane::Heartbeat, STANDING);
                    let call = self.network.call(id, address, route, body.clone(), CALL_TIMEOUT);
                    calls.spawn(async move { (id, call.await) });
                }
                let is_current = self.past.lock().guard.is_current();
                due = clock::now().after(if is_current { INTERVAL } else { URGENT_INTERVAL });
            }
            tokio::select! {
                Some(Ok((id, response))) = calls.join_next() => {
                    asked.remove(&id);
                    self.hear(id, response).await;
                }
                () = sleep_until(clock::instant(due)) => {}
            }
        }
        Some(())
    }

    /// Returns whom to ask: the replicas in the log, and all servers where that log may be too old to name them.
    fn servers(&self) -> BTreeMap<u64, SocketAddr> {
        let status = self.node.status();
        let mut servers: BTreeMap<_, _> =
            status.members().map(|(id, member)| (*id, member.address)).collect();
        if self.past.floor().is_none() || self.node.stands_alone() {
            let peers = Arc::clone(&self.network.peers.borrow());
            let running = peers.iter().filter(|peer| peer.is_server && peer.state != PeerState::Gone);
            let of_store =
                running.filter(|peer| peer.store.is_some_and(|id| self.network.fence.is_replica_store(id)));
            servers.extend(of_store.map(|peer| (peer.id, peer.address)));
        }
        servers.remove(&self.node.id);
        servers
    }

    async fn hear(&self, from: u64, response: Result<Bytes, RpcError>) {
        let answer = match response.map_err(|error| error.failure) {
            Ok(body) => match protocol::read::<Answer>(&body) {
                Some(answer) => Some(answer),
                None => return,
            },
            Err(RpcFailure::Refused { text, .. }) if text == UNKNOWN_CALL => None,
            Err(_) => return,
        };
        // An only voter has every committed entry. It may have led since its start, so its log is of no use.
        if let Some(applied) = answer.as_ref().and_then(|answer| answer.standing.applied)
            && self.node.stands_alone()
            && self.node.lacks(applied).await
        {
            self.past.lock().has_forked = true;
        }
        self.past.lock().guard.hear(from, answer);
    }

    async fn advance(&mut self, own: &Standing, servers: &BTreeMap<u64, SocketAddr>) -> Option<()> {
        if self.past.lock().guard.is_current() {
            return Some(());
        }
        let peers = Arc::clone(&self.network.peers.borrow());
        let gone = peers.iter().filter(|peer| peer.state == PeerState::Gone).map(|peer| peer.id).collect();
        let was_silent = self.past.floor().is_none();
        self.report();
        self.past.lock().guard.advance(own, &servers.keys().copied().collect(), &gone, clock::now());
        self.report();
        if was_silent && self.past.floor().is_some() {
            elections::enable_unless_outdated(&self.node.raft()?, self.node.id).await;
        }
        Some(())
    }

    fn report(&mut self) {
        let is_rolled_back = self.past.lock().guard.is_rolled_back();
        if std::mem::replace(&mut self.is_reported, is_rolled_back) == is_rolled_back {
            return;
        }
        self.node.meters.set_disk_problem(is_rolled_back.then(DiskUnavailable::rolled_back));
        if is_rolled_back {
            tracing::warn!("disk of the store went back in time; catching up with the other servers");
        } else {
            tracing::info!("store has caught up after its disk went back in time");
        }
    }

    /// Writes a new mark if the log or the vote has changed, and the marks of the others if they have.
    async fn save_marks(&mut self, own: &Standing) {
        let (progress, replicas) = (Some((own.vote, own.last)), self.node.replicas());
        let marks = {
            let mut past = self.past.lock();
            past.marks.seen.retain(|id, _| replicas.contains(id));
            let next = if self.marked == progress { None } else { past.guard.next_mark() };
            Marks { own: next.unwrap_or(self.saved.own), seen: past.marks.seen.clone() }
        };
        if marks == self.saved {
            return;
        }
        let backend = Arc::clone(&self.backend);
        // A failed write raises the alarm of the disk.
        if let Ok(marks) = blocking(move || marks.write(&backend).map(|()| marks)).await {
            if marks.own != self.saved.own {
                self.marked = progress;
            }
            self.saved = marks;
        }
    }
}
