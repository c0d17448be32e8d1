//! Manages the voters while this node is the leader: passes the current situation to core/autopilot.rs and executes its
//! steps one at a time. Tombstones of removed nodes are written into the store itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{
    EmbeddedStore, Key, Peer, PeerState, Peers, Request, Role, Scan, Stay, Store, Transaction,
    bootstrap_runner::voter,
    core::autopilot::{
        Liveness, MembershipChange, MembershipStep, NodeState, Patience, Situation, VoterTarget, decide,
    },
    raft::{Node, Status},
    shown,
    writers::ServerPermissions,
};
use crate::{rt::clock, types::Mono};

/// Interval of checks.
const LOOK: Duration = Duration::from_secs(1);
/// Key prefix of the tombstones of permanently removed nodes.
const TOMBSTONES: &str = "outrigger/tombstones/";
/// How long a stopping leader waits for its successor.
const HAND_OVER: Duration = Duration::from_secs(2);

/// Manages the voters.
pub(super) struct Voters {
    pub(super) node: Node,
    pub(super) store: EmbeddedStore,
    pub(super) keepers: ServerPermissions,
    pub(super) target: VoterTarget,
    pub(super) patience: Patience,
    /// When this node became the leader; `None` if it is not.
    pub(super) led_since: Option<Mono>,
    /// Since when each node is alive, and caught up if it has a replica.
    pub(super) stable: BTreeMap<u64, Mono>,
    /// When learners were added that have not responded yet.
    pub(super) added: BTreeMap<u64, Mono>,
}

/// Maximum number of log entries that a replica may be behind to count as caught up: the same as in core/autopilot.rs.
const CAUGHT_UP: u64 = 250;

impl Voters {
    /// Runs the autopilot. Never returns.
    pub(super) async fn run_autopilot(mut self) {
        let mut ticks = interval(LOOK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let now = clock::now();
            let status = self.node.status();
            if status.role != Role::Leader {
                self.led_since = None;
                self.stable.clear();
                continue;
            }
            let situation = self.situation(&status, now);
            if let Some(step) = decide(&situation, now) {
                self.execute_step(step, now).await;
            }
        }
    }

    fn situation(&mut self, status: &Status, now: Mono) -> Situation {
        let led_since = *self.led_since.get_or_insert(now);
        let own = self.store.parts.own;
        let peers = Arc::clone(&self.store.parts.peers.borrow());
        let replicas: BTreeSet<u64> = status.members().map(|(id, _)| *id).collect();
        let mut nodes = BTreeMap::new();
        for peer in peers.iter() {
            nodes.insert(peer.id, self.seen(peer, replicas.contains(&peer.id), status, now));
        }
        self.stable.retain(|id, _| nodes.contains_key(id));
        Situation {
            leader: own,
            led_since,
            voters: status.voter_ids().collect(),
            learners: status.learners.iter().map(|(id, _)| *id).collect(),
            nodes,
            tombstones: tombstones(&self.node),
            change: if status.is_changing { MembershipChange::InFlight } else { MembershipChange::None },
            target: self.target,
            patience: self.patience,
        }
    }

    fn seen(&mut self, peer: &Peer, is_replica: bool, status: &Status, now: Mono) -> NodeState {
        let (follower, lag) = status.follower(peer.id);
        let is_own = peer.id == self.store.parts.own;
        let is_stable = peer.standing == PeerState::Alive && (!is_replica || is_own || lag <= CAUGHT_UP);
        if is_stable {
            self.stable.entry(peer.id).or_insert(now);
        } else {
            self.stable.remove(&peer.id);
        }
        let heard = follower.heard.map(|ago| Mono::ZERO.after(now.since(Mono::ZERO).saturating_sub(ago)));
        NodeState {
            liveness: match peer.standing {
                PeerState::Alive => Liveness::Alive,
                PeerState::Suspect => Liveness::Suspect,
                PeerState::Gone => Liveness::Dead,
            },
            last_ack: heard.or_else(|| self.added.get(&peer.id).copied()),
            lag: if is_own { 0 } else { lag },
            stable_since: self.stable.get(&peer.id).copied(),
            zone: (!peer.zone.is_empty()).then(|| Arc::clone(&peer.zone)),
            // A node with the log of another epoch cannot join this one.
            eligible: peer.is_server
                && peer.founded.is_none_or(|store| self.store.parts.fence.is_replicas(store))
                && self.is_keeper(peer),
            draining: peer.is_draining,
        }
    }

    fn is_keeper(&self, peer: &Peer) -> bool {
        let is_keeper = self.keepers.include(peer.id, &self.node);
        if !is_keeper {
            self.keepers.log_rejection(peer.id, &peer.name);
        }
        is_keeper
    }

    async fn execute_step(&mut self, step: MembershipStep, now: Mono) {
        if let MembershipStep::AddLearner(id) = step {
            self.added.insert(id, now);
        }
        let mut done = execute(&self.node, &self.store.parts.peers, step).await;
        if let (Ok(()), MembershipStep::Tombstone(id)) = (&done, step) {
            done = add_tombstone(&self.store, id, RemovalReason::DeclaredDead).await;
        }
        match done {
            Ok(()) => tracing::info!(step = %describe_step(step), "store membership changed"),
            Err(error) => {
                tracing::warn!(step = %describe_step(step), error, "store membership change failed; the step was not completed");
            }
        }
    }
}

/// Executes a step on `node`, the leader, except for the tombstone of a removed node.
pub(super) async fn execute(node: &Node, peers: &Peers, step: MembershipStep) -> Result<(), String> {
    let status = node.status();
    let without = |gone: Option<u64>| status.voter_ids().filter(move |id| Some(*id) != gone);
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
    let scan = Scan { prefix: TOMBSTONES.to_owned(), after: None, limit: 1000 };
    let page = node.state().read(|kv| kv.scan(&scan));
    let ids = page.entries.iter().filter_map(|(key, _)| key.as_str().strip_prefix(TOMBSTONES));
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
const ORDERED: &[u8] = b"removed by order";

/// Returns why the node was removed; `None` if it was not.
pub(super) fn removal_reason(node: &Node, id: u64) -> Option<RemovalReason> {
    let stone = node.state().read(|kv| kv.get(&tombstone(id).ok()?).cloned())?;
    Some(if stone.value[..] == *ORDERED { RemovalReason::ByOperator } else { RemovalReason::DeclaredDead })
}

fn tombstone(id: u64) -> Result<Key, String> {
    Key::new(&format!("{TOMBSTONES}{}", shown(id))).map_err(|error| error.to_string())
}

/// Adds a tombstone for a removed node: the data on its disk is obsolete. May be repeated.
pub(super) async fn add_tombstone(store: &EmbeddedStore, id: u64, why: RemovalReason) -> Result<(), String> {
    let said = if why == RemovalReason::ByOperator { ORDERED } else { b"" };
    change(store, Transaction::put(tombstone(id)?, said.into(), Stay::Forever)).await
}

/// Removes the tombstone of a node that no longer has obsolete data on its disk.
pub(super) async fn remove_tombstone(store: &EmbeddedStore, id: u64) -> Result<(), String> {
    change(store, Transaction::delete(tombstone(id)?)).await
}

async fn change(store: &EmbeddedStore, change: Transaction) -> Result<(), String> {
    let op = Store::next_op().map_err(|error| error.to_string())?;
    store.execute(op, Request::Transact(change)).await.map(|_| ()).map_err(|error| error.to_string())
}

pub(super) fn describe_step(step: MembershipStep) -> String {
    match step {
        MembershipStep::AddLearner(id) => format!("{} added as a learner", shown(id)),
        MembershipStep::Promote { add, remove: Some(remove) } => {
            format!("{} replaced {} as a voter", shown(add), shown(remove))
        }
        MembershipStep::Promote { add, remove: None } => format!("{} promoted to voter", shown(add)),
        MembershipStep::Demote(id) => format!("{} demoted to learner", shown(id)),
        MembershipStep::RemoveLearner(id) => format!("{} removed from the learners", shown(id)),
        MembershipStep::Tombstone(id) => format!("{} permanently removed", shown(id)),
        MembershipStep::TransferLeadership(to) => format!("leadership transferred to {}", shown(to)),
    }
}

/// Transfers leadership if this node is the leader, so that its shutdown causes no election timeout.
pub(super) async fn step_down(node: &Node) {
    let status = node.status();
    let others = status.voters.iter().filter(|(id, _)| *id != status.id);
    let best = others.max_by_key(|(id, _)| status.followers.get(id).and_then(|one| one.matching));
    let (Role::Leader, Some((to, _))) = (status.role, best) else { return };
    if let Err(error) = node.transfer(*to).await {
        tracing::debug!(error, "cannot transfer leadership of the store");
        return;
    }
    has_stepped_down(node, HAND_OVER).await;
}

/// Waits until `node` is no longer the leader. Returns whether that happened in time.
pub(super) async fn has_stepped_down(node: &Node, limit: Duration) -> bool {
    let gone = async {
        while node.role() == Role::Leader {
            sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(limit, gone).await.is_ok()
}
