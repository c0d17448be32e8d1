//! Manages the voters while this node is the leader: passes the current situation to `store_core::autopilot` and executes its
//! steps one at a time. Tombstones of removed nodes are written into the store itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{
    EmbeddedStore, Key, Kv, Lifetime, Peer, PeerState, Peers, Request, Role, Store, Transaction,
    VoterShortage,
    bootstrap_runner::voter,
    format_id,
    owners::TOMBSTONE_PREFIX,
    raft::{Node, ReplicaStatus},
    writers::ServerPermissions,
};
use outrigger_rt::clock;
use outrigger_store_core::autopilot::{
    ClusterState, Liveness, MembershipChange, MembershipStep, NodeState, Thresholds, VoterTarget, decide,
};
use outrigger_types::Mono;

/// Interval of checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a stopping leader waits for its successor.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// A voter that has not answered the leader for this long is reported as missing.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// Manages the voters.
pub(super) struct Voters {
    pub(super) node: Node,
    pub(super) store: EmbeddedStore,
    pub(super) permissions: ServerPermissions,
    pub(super) target: VoterTarget,
    /// With fewer voters, the status warns.
    pub(super) expected: usize,
    /// Whether this node remembers other servers from before its start.
    pub(super) knew_servers: bool,
    pub(super) thresholds: Thresholds,
    /// When this node became the leader; `None` if it is not.
    pub(super) leader_since: Option<Mono>,
    /// Since when each node is alive, and caught up if it has a replica.
    pub(super) stable_since: BTreeMap<u64, Mono>,
    /// When learners were added that have not responded yet.
    pub(super) added_at: BTreeMap<u64, Mono>,
}

/// Maximum number of log entries that a replica may be behind to count as caught up: the same as in `store_core::autopilot`.
const MAX_LAG: u64 = 250;

impl Voters {
    /// Runs the autopilot. Never returns.
    pub(super) async fn run_autopilot(mut self) {
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let now = clock::now();
            let status = self.node.status();
            if status.role != Role::Leader {
                self.leader_since = None;
                self.stable_since.clear();
                continue;
            }
            self.store.last_warnings().voters = self.shortage(&status);
            if status.is_changing {
                self.end_interrupted_change().await;
            } else if status.voter_ids().all(|voter| voter != status.id) {
                // A voter can be elected while its demotion is not committed. The autopilot needs a leader that votes.
                step_down(&self.node).await;
                continue;
            }
            for key in self.permissions.unrecorded_services(&self.node) {
                let put = Transaction::put(key, bytes::Bytes::new(), Lifetime::Forever);
                if let Err(error) = change(&self.store, put).await {
                    tracing::debug!(error, "cannot record the service of a server; retrying");
                }
            }
            let cluster_state = self.cluster_state(&status, now);
            if let Some(step) = decide(&cluster_state, now) {
                self.execute_step(step, now).await;
            } else if !status.is_changing && self.node.has_quorum() == Some(true) && self.node.age().is_some()
            {
                self.record_moved_member(&status).await;
            }
        }
    }

    /// The replacement of a voter has two entries. Nobody else writes the second one if the leader has failed in between, or if
    /// the caller has given up.
    async fn end_interrupted_change(&self) {
        match Box::pin(self.node.end_joint_voters()).await {
            Ok(true) => tracing::info!("interrupted change of the store's voters ended"),
            Ok(false) => {}
            Err(error) => tracing::debug!(error, "cannot end a change of the store's voters; retrying"),
        }
    }

    /// Writes the current address of one replica into the log, where `outrigger raft recover` looks for it. A restored
    /// server has none there.
    async fn record_moved_member(&self, status: &ReplicaStatus) {
        let peers = Arc::clone(&self.store.inner.peers.borrow());
        let has_moved = |peer: &&Peer| {
            status.members().any(|(id, known)| *id == peer.id && known.address != peer.address)
        };
        let Some(peer) = peers.iter().filter(|peer| peer.state == PeerState::Alive).find(has_moved) else {
            return;
        };
        if let Err(error) = self.node.update_member(peer.id, voter(peer)).await {
            tracing::debug!(error, "cannot record the address of a server; retrying");
        }
    }

    fn shortage(&self, status: &ReplicaStatus) -> Option<VoterShortage> {
        let peers = Arc::clone(&self.store.inner.peers.borrow());
        let servers = || peers.iter().filter(|peer| peer.is_server && peer.state != PeerState::Gone);
        // Gossip also hears of a server that only other members reach.
        let led_for = self.leader_since.map(|since| clock::now().since(since));
        let answers =
            |id: &u64| status.since_heard(*id).or(led_for).is_none_or(|silence| silence < MAX_SILENCE);
        // An only voter leads before gossip lists it.
        let runs = |id: &u64| *id == status.id || servers().any(|peer| peer.id == *id);
        let present = status.voter_ids().filter(answers).filter(runs).count();
        let excluded = servers().filter(|peer| !self.permissions.permits(peer.id, &self.node));
        let excluded: Vec<String> = excluded.map(|peer| peer.name.as_ref().to_owned()).collect();
        // A store that one server has started is meant to have three voters once others have come,
        // also after it was recovered without them.
        let is_recovered = self.store.inner.fence.replica().is_some_and(|store| store.epoch() > 0);
        let grows = status.voters.len() > 1 || !excluded.is_empty() || (is_recovered && self.knew_servers);
        let expected = if grows { self.expected.max(3) } else { self.expected };
        (present < expected).then_some(VoterShortage { present, expected, excluded })
    }

    fn cluster_state(&mut self, status: &ReplicaStatus, now: Mono) -> ClusterState {
        let leader_since = *self.leader_since.get_or_insert(now);
        let own = self.store.inner.own_id;
        let peers = Arc::clone(&self.store.inner.peers.borrow());
        let replicas: BTreeSet<u64> = status.members().map(|(id, _)| *id).collect();
        let mut nodes = BTreeMap::new();
        for peer in peers.iter() {
            nodes.insert(peer.id, self.node_state(peer, replicas.contains(&peer.id), status, now));
        }
        self.stable_since.retain(|id, _| nodes.contains_key(id));
        ClusterState {
            leader: own,
            leader_since,
            voters: status.voter_ids().collect(),
            learners: status.learners.iter().map(|(id, _)| *id).collect(),
            nodes,
            tombstones: tombstones(&self.node),
            change: if status.is_changing { MembershipChange::InFlight } else { MembershipChange::None },
            target: self.target,
            thresholds: self.thresholds,
        }
    }

    fn node_state(&mut self, peer: &Peer, is_replica: bool, status: &ReplicaStatus, now: Mono) -> NodeState {
        let (follower, lag) = status.follower(peer.id);
        let is_own = peer.id == self.store.inner.own_id;
        let is_stable = peer.state == PeerState::Alive && (!is_replica || is_own || lag <= MAX_LAG);
        if is_stable {
            self.stable_since.entry(peer.id).or_insert(now);
        } else {
            self.stable_since.remove(&peer.id);
        }
        let last_ack =
            follower.since_ack.map(|ago| Mono::ZERO.after(now.since(Mono::ZERO).saturating_sub(ago)));
        NodeState {
            liveness: match peer.state {
                PeerState::Alive => Liveness::Alive,
                PeerState::Suspect => Liveness::Suspect,
                PeerState::Gone => Liveness::Dead,
            },
            last_ack: last_ack.or_else(|| self.added_at.get(&peer.id).copied()),
            lag: if is_own { 0 } else { lag },
            stable_since: self.stable_since.get(&peer.id).copied(),
            zone: (!peer.zone.is_empty()).then(|| Arc::clone(&peer.zone)),
            // A node with the log of another epoch cannot join this one.
            eligible: peer.is_server
                && peer.store.is_none_or(|store| self.store.inner.fence.is_replica_store(store))
                && self.is_permitted(peer),
            draining: peer.is_draining,
        }
    }

    fn is_permitted(&self, peer: &Peer) -> bool {
        let is_permitted = self.permissions.permits(peer.id, &self.node);
        if !is_permitted {
            self.permissions.log_rejection(peer.id, &peer.name);
        }
        is_permitted
    }

    async fn execute_step(&mut self, step: MembershipStep, now: Mono) {
        if let MembershipStep::AddLearner(id) = step {
            self.added_at.insert(id, now);
        }
        let description = describe_step(&self.node, &self.store.inner.peers, step);
        let mut result = execute(&self.node, &self.store.inner.peers, step).await;
        if let (Ok(()), MembershipStep::Tombstone(id)) = (&result, step) {
            result = add_tombstone(&self.store, id, RemovalReason::DeclaredDead).await;
        }
        match result {
            Ok(()) => tracing::info!(step = %description, "store membership changed"),
            Err(error) => {
                tracing::warn!(step = %description, error, "store membership change failed; the step was not completed");
            }
        }
    }
}

/// Executes a step on `node`, the leader, except for the tombstone of a removed node.
pub(super) async fn execute(node: &Node, peers: &Peers, step: MembershipStep) -> Result<(), String> {
    let status = node.status();
    let without = |removed: Option<u64>| status.voter_ids().filter(move |id| Some(*id) != removed);
    match step {
        MembershipStep::AddLearner(id) => {
            let known = peers.borrow().iter().find(|peer| peer.id == id).map(voter);
            node.add_learner(id, known.ok_or("the node has left the mesh")?).await
        }
        MembershipStep::Promote { add, remove } => {
            node.set_voters(without(remove).chain([add]).collect()).await
        }
        MembershipStep::Demote(id) => node.set_voters(without(Some(id)).collect()).await,
        MembershipStep::RemoveLearner(id) | MembershipStep::Tombstone(id) => node.remove_learner(id).await,
        MembershipStep::TransferLeadership(to) => node.transfer(to).await,
    }
}

/// Returns the ids of permanently removed nodes.
pub(super) fn tombstones(node: &Node) -> BTreeSet<u64> {
    node.state().read(tombstones_in)
}

fn tombstones_in(kv: &Kv) -> BTreeSet<u64> {
    let ids =
        kv.with_prefix(TOMBSTONE_PREFIX).filter_map(|(key, _)| key.as_str().strip_prefix(TOMBSTONE_PREFIX));
    ids.filter_map(|id| u64::from_str_radix(id, 16).ok()).collect()
}

/// Why a node was removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RemovalReason {
    /// It was dead, or an older release did not record the reason.
    DeclaredDead,
    /// An operator removed it.
    ByOperator,
}

/// Value of the tombstone for a node removed by an operator.
const REMOVED_BY_OPERATOR: &[u8] = b"removed by order";

/// Returns why the node was removed; `None` if it was not.
pub(super) fn removal_reason(node: &Node, id: u64) -> Option<RemovalReason> {
    let entry = node.state().read(|kv| kv.get(&tombstone_key(id).ok()?).cloned())?;
    Some(if entry.value[..] == *REMOVED_BY_OPERATOR {
        RemovalReason::ByOperator
    } else {
        RemovalReason::DeclaredDead
    })
}

fn tombstone_key(id: u64) -> Result<Key, String> {
    Key::new(&format!("{TOMBSTONE_PREFIX}{}", format_id(id))).map_err(|error| error.to_string())
}

/// Adds a tombstone for a removed node: the data on its disk is obsolete. May be repeated.
pub(super) async fn add_tombstone(
    store: &EmbeddedStore,
    id: u64,
    reason: RemovalReason,
) -> Result<(), String> {
    let value = if reason == RemovalReason::ByOperator { REMOVED_BY_OPERATOR } else { b"" };
    change(store, Transaction::put(tombstone_key(id)?, value.into(), Lifetime::Forever)).await
}

/// Removes the tombstone of a node that no longer has obsolete data on its disk.
pub(super) async fn remove_tombstone(store: &EmbeddedStore, id: u64) -> Result<(), String> {
    change(store, Transaction::delete(tombstone_key(id)?)).await
}

async fn change(store: &EmbeddedStore, change: Transaction) -> Result<(), String> {
    let op = Store::next_op().map_err(|error| error.to_string())?;
    let store = EmbeddedStore { is_internal: true, ..store.clone() };
    store.execute(op, Request::Transact(change)).await.map(|_| ()).map_err(|error| error.to_string())
}

/// The name of a node; its ID if neither the mesh nor the log knows it.
pub(super) fn node_name(status: &ReplicaStatus, peers: &[Peer], id: u64) -> String {
    let in_log = || status.members().find(|(known, _)| *known == id).map(|(_, member)| member.name.clone());
    let in_mesh = peers.iter().find(|peer| peer.id == id).map(|peer| peer.name.to_string());
    in_mesh.or_else(in_log).unwrap_or_else(|| format_id(id))
}

/// Call it before the step, which may remove the name of its node.
pub(super) fn describe_step(node: &Node, peers: &Peers, step: MembershipStep) -> String {
    let status = node.status();
    let name = |id| node_name(&status, &peers.borrow(), id);
    match step {
        MembershipStep::AddLearner(id) => format!("{} added as a standby", name(id)),
        MembershipStep::Promote { add, remove: Some(remove) } => {
            format!("{} replaced {} as a voter", name(add), name(remove))
        }
        MembershipStep::Promote { add, remove: None } => format!("{} promoted to voter", name(add)),
        MembershipStep::Demote(id) => format!("{} demoted to standby", name(id)),
        MembershipStep::RemoveLearner(id) => format!("{} removed from the standbys", name(id)),
        MembershipStep::Tombstone(id) => format!("{} permanently removed", name(id)),
        MembershipStep::TransferLeadership(to) => format!("leadership transferred to {}", name(to)),
    }
}

/// Transfers leadership if this node is the leader, so that its shutdown causes no election timeout.
pub(super) async fn step_down(node: &Node) {
    let status = node.status();
    let others = status.voters.iter().filter(|(id, _)| *id != status.id);
    let best = others.max_by_key(|(id, _)| status.followers.get(id).and_then(|one| one.match_index));
    let (Role::Leader, Some((to, _))) = (status.role, best) else { return };
    if let Err(error) = node.transfer(*to).await {
        tracing::debug!(error, "cannot transfer leadership of the store");
        return;
    }
    has_stepped_down(node, TRANSFER_TIMEOUT).await;
}

/// Waits until `node` is no longer the leader. Returns whether that happened in time.
pub(super) async fn has_stepped_down(node: &Node, limit: Duration) -> bool {
    let stepped_down = async {
        while node.role() == Role::Leader {
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(limit, stepped_down).await.is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, OpId};

    #[test]
    fn all_tombstones_count_however_many_there_are() {
        let mut kv = Kv::default();
        for id in 1..=1500 {
            let put = Transaction::put(tombstone_key(id).unwrap(), "".into(), Lifetime::Forever);
            let op = OpId { client: 1, sequence: id };
            kv.apply(&Command { op, at_ms: 1, author: "a".into(), request: Request::Transact(put) });
        }
        assert_eq!(tombstones_in(&kv).len(), 1500);
    }
}
