//! The leader is killed at each step of a change of voters. The test makes the change itself, so that it knows the step.

use std::collections::BTreeMap;

use futures_util::{FutureExt as _, future::join_all};
use tokio::time::{sleep, timeout};

use super::*;
use crate::{
    EmbeddedStore, Role, Seeds,
    bootstrap_runner::voter,
    raft::Node,
    recover::tests::{Folder, inspected},
};
use outrigger_testkit::LIMIT;

/// How far a change has come. One that only adds a voter has a single entry, which then counts as the joint one.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// The new voter is a learner.
    Prepared,
    /// The leader has the entry with the old and the new voters, and may not have sent it.
    JointAppended,
    /// All servers have applied that entry.
    JointCommitted,
    /// The leader has the entry with only the new voters, and may not have sent it.
    FinalAppended,
}

const STEPS: [Step; 4] = [Step::Prepared, Step::JointAppended, Step::JointCommitted, Step::FinalAppended];
/// The first leader.
const FIRST: u64 = 1;

#[tokio::test]
async fn a_store_that_grows_gets_three_voters_although_its_leader_restarts() {
    outrigger_testkit::take_cluster_slot();
    let changes: [(&[u64], &[u64]); 2] = [(&[1], &[1, 2]), (&[1, 2], &[1, 2, 3])];
    for (old, new) in changes {
        join_all(STEPS.map(async |step| {
            let mut servers = Servers::start(&format!("grow-{}-{step:?}", old.len()), 3, old).await;
            servers.change_until(new, step).await;
            servers.kill_first().await;
            servers.open(FIRST).await;
            servers.until_three_voters().await;
        }))
        .await;
    }
}

#[tokio::test]
async fn the_next_leader_ends_the_replacement_of_a_voter() {
    outrigger_testkit::take_cluster_slot();
    join_all(STEPS.map(async |step| {
        let mut servers = Servers::start(&format!("replace-{step:?}"), 4, &[1, 2, 3]).await;
        servers.change_until(&[1, 2, 4], step).await;
        servers.kill_first().await;
        servers.until_three_voters().await;
    }))
    .await;
}

#[tokio::test]
async fn a_leader_that_an_interrupted_change_would_demote_keeps_its_vote() {
    outrigger_testkit::take_cluster_slot();
    let servers = Servers::start("demote", 4, &[1, 2, 3]).await;
    servers.change_until(&[2, 3, 4], Step::JointCommitted).await;
    servers.until_three_voters().await;
}

#[tokio::test]
async fn a_leader_that_has_lost_its_vote_hands_over() {
    outrigger_testkit::take_cluster_slot();
    let servers = Servers::start("no-vote", 3, &[1, 2, 3]).await;
    servers.change_until(&[2, 3], Step::FinalAppended).await;
    servers.until_three_voters().await;
}

/// Servers with the ids 1, 2 and so on. Only the first has a disk.
struct Servers {
    name: String,
    running: BTreeMap<u64, (EmbeddedStore, Tasks)>,
    peers: watch::Sender<Arc<Vec<Peer>>>,
    drain: Drain,
    disk: Folder,
}

impl Servers {
    /// Starts `count` servers with these voters. All but the first are suspect, which keeps the autopilot from acting.
    async fn start(name: &str, count: u64, voters: &[u64]) -> Self {
        let mut servers = Self {
            name: name.to_owned(),
            running: BTreeMap::new(),
            peers: watch::channel(Arc::default()).0,
            drain: Drain::default(),
            disk: Folder::new(name),
        };
        servers.open(FIRST).await;
        servers.until("the first server leads", || servers.node(FIRST).role() == Role::Leader).await;
        let founded = servers.running[&FIRST].0.inner.founded.clone();
        servers.until("the store has an id", || founded.borrow().is_some()).await;
        servers.peers.send_modify(|peers| Arc::make_mut(peers)[0].store = *founded.borrow());
        // The autopilot removes a third learner, so further servers wait until some of these vote.
        for id in 2..=3 {
            servers.add_learner(id).await;
        }
        // The call fails if the autopilot writes the second entry first, so only the outcome counts.
        let changed = servers.node(FIRST).set_voters(voters.to_vec()).await;
        let has_voters = || {
            let status = servers.node(FIRST).status();
            !status.is_changing && status.voter_ids().eq(voters.iter().copied())
        };
        servers.until(&format!("the voters are set ({changed:?})"), has_voters).await;
        for id in 4..=count {
            servers.add_learner(id).await;
        }
        servers.until_all_applied().await;
        servers
    }

    async fn add_learner(&mut self, id: u64) {
        self.open(id).await;
        let fence = &self.running[&id].0.inner.fence;
        self.until("a server is admitted", || fence.replica().is_some()).await;
        let peer = voter(self.peers.borrow().last().unwrap());
        self.node(FIRST).add_learner(id, peer).await.unwrap();
    }

    async fn open(&mut self, id: u64) {
        let second = Duration::from_secs(1);
        let store = Params {
            data_dir: (id == FIRST).then(|| self.disk.0.clone()),
            timing: Timing { heartbeat: Duration::from_millis(100), election_timeout: second / 2 },
            thresholds: Thresholds { dead_after: second, stable_after: Duration::ZERO },
            ..params(StoreMode::Server, usize::from(id == FIRST), &[])
        };
        let service = StoreService::open(ServiceParams {
            concerns: OwnershipRules::NONE,
            operators: outrigger_identity::operators::Operators::default(),
            id,
            node: "node".into(),
            cluster: "tests".into(),
            seeds: Seeds::default().fixed(),
            mesh: None,
            peers: self.peers.subscribe(),
            promise_dir: None,
            store,
        });
        let service = service.await.unwrap();
        let state = if id == FIRST { PeerState::Alive } else { PeerState::Suspect };
        let own = Peer { state, ..peer(id, StoreMode::Server, service.local_address()) };
        self.peers.send_modify(|peers| {
            Arc::make_mut(peers).retain(|known| known.id != id);
            Arc::make_mut(peers).push(own);
        });
        let store = service.embedded();
        let mut tasks = Tasks::default();
        tasks.spawn("store", service.run(self.drain.watch()));
        self.running.insert(id, (store, tasks));
    }

    fn node(&self, id: u64) -> &Node {
        self.running[&id].0.inner.node.as_ref().unwrap()
    }

    /// Changes the voters up to `step`.
    async fn change_until(&self, voters: &[u64], step: Step) {
        let leader = self.node(FIRST);
        let before = leader.status().last_log;
        let mut change = Box::pin(leader.set_voters(voters.to_vec()));
        let appended = async |entries| {
            while leader.status().last_log < before + entries {
                tokio::task::yield_now().await;
            }
        };
        match step {
            Step::Prepared => {}
            Step::JointAppended | Step::JointCommitted => {
                // Polled only once, it never writes its second entry.
                assert!(change.as_mut().now_or_never().is_none());
                timeout(LIMIT, appended(1)).await.unwrap();
                if matches!(step, Step::JointCommitted) {
                    self.until_all_applied().await;
                }
            }
            Step::FinalAppended => tokio::select! {
                () = appended(2) => {}
                changed = change => if let Err(error) = changed {
                    // The autopilot may have written the second entry.
                    timeout(LIMIT, appended(2)).await.expect(&error);
                },
            },
        }
    }

    /// Stops the first server without a transfer of its leadership.
    async fn kill_first(&mut self) {
        let node = self.node(FIRST).clone();
        self.running.remove(&FIRST);
        node.shut_down().await;
        inspected(&self.disk, &StoreKeys::default()).await;
    }

    async fn until_all_applied(&self) {
        let last = self.node(FIRST).status().last_log;
        let has_applied = |id: &u64| self.node(*id).status().applied >= last;
        self.until("all servers have the log", || self.running.keys().all(has_applied)).await;
    }

    /// Lets the autopilot act, and waits until exactly three running servers vote.
    async fn until_three_voters(&self) {
        let runs = |id: u64| self.running.contains_key(&id);
        self.peers.send_modify(|peers| {
            for peer in Arc::make_mut(peers) {
                peer.state = if runs(peer.id) { PeerState::Alive } else { PeerState::Gone };
            }
        });
        let leads_three = |id: &u64| {
            let status = self.node(*id).status();
            let has_three = status.voters.len() == 3 && status.voter_ids().all(runs);
            status.role == Role::Leader && !status.is_changing && has_three
        };
        self.until("the store has three voters", || self.running.keys().any(leads_three)).await;
    }

    async fn until(&self, what: &str, holds: impl Fn() -> bool) {
        let waiting = async {
            while !holds() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let statuses = || self.running.keys().map(|id| self.node(*id).status()).collect::<Vec<_>>();
        assert!(timeout(LIMIT, waiting).await.is_ok(), "{}: {what}: {:?}", self.name, statuses());
    }
}
