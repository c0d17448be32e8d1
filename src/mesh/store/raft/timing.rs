//! Timeouts between replicas, and the guarantees that a leader derives from them. Configured by `store.heartbeat` and
//! `store.election_timeout`.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use openraft::{
    Config, Instant as _, RaftMetrics, SnapshotPolicy, alias::WatchReceiverOf,
    async_runtime::WatchReceiver as _,
};

use super::types::{Ballot, TypeConfig};
#[cfg(feature = "planted-bugs")]
use crate::planted;
use crate::{Timing, millis};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// Number of log entries after which a snapshot is created at the latest (`Node::compact` requests most earlier), and
/// number of entries kept before it for replicas that are behind.
const SNAPSHOT_THRESHOLD: u64 = 200_000;
const TRAILING_LOGS: u64 = 1000;

/// How long a leader may assume, without asking, that there is no other leader. Each replica guarantees this for twice
/// its own `election_timeout`. Servers of a release with a default of 150 ms may take part in this log, so the lease is
/// not longer than theirs.
pub(super) const LEASE: Duration = Duration::from_millis(300);

/// Returns the settings of openraft. A replica becomes a candidate after three to four times `election_timeout` without
/// a message: its promise to the leader lasts for two of them, and then it waits for one to two more.
pub(super) fn config(timing: Timing) -> Config {
    let shortest = millis(timing.election_timeout);
    Config {
        cluster_name: "outrigger".to_owned(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: shortest,
        election_timeout_max: 2 * shortest,
        // Until the replica has checked its membership: see node/elections.rs.
        enable_elect: false,
        // A candidate that cannot win must not disturb a working leader.
        enable_pre_vote: Some(true),
        // `HeartbeatPause` does this instead, and later.
        quorum_loss_probe_interval: None,
        // A leader that restarts must be elected again. Otherwise it would continue in its term without knowing which
        // entries it had acknowledged, and linearizable reads could return an older state (openraft #1511).
        #[cfg(not(feature = "planted-bugs"))]
        enable_leader_restore: Some(false),
        #[cfg(feature = "planted-bugs")]
        enable_leader_restore: Some(planted::is_active(planted::Bug::LeaderRestore)),
        // A follower whose disk went back in time gets its entries again. `store_core::rollback` makes that safe.
        allow_log_reversion: Some(true),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_THRESHOLD),
        max_in_snapshot_log_to_keep: TRAILING_LOGS,
        install_snapshot_timeout: 60_000,
        ..Config::default()
    }
}

/// A leader without a quorum pauses its heartbeats from time to time, so that voters with a quorum among themselves can
/// elect another one (openraft #2080). openraft has this feature too, but starts it after one or two late responses: on
/// a slow link, every leader that sends something large would lose its leadership.
#[derive(Clone)]
pub(super) struct HeartbeatPause {
    metrics: Arc<OnceLock<Metrics>>,
    /// How long heartbeats continue after the contact to the quorum is lost.
    grace: Duration,
    /// Length of each pause, and of each phase of heartbeats after it: longer than the promises to this leader, and
    /// long enough for a candidate to start an election.
    phase: Duration,
}

type Metrics = WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;

impl HeartbeatPause {
    pub(super) fn new(timing: Timing) -> Self {
        Self {
            metrics: Arc::default(),
            grace: 8 * timing.election_timeout,
            phase: 4 * timing.election_timeout + timing.heartbeat,
        }
    }

    /// Uses the metrics of a replica once it exists.
    pub(super) fn set_metrics(&self, metrics: Metrics) {
        // Set only once for each replica.
        let _ = self.metrics.set(metrics);
    }

    /// Returns whether a leader since `since` must pause its heartbeats now.
    pub(super) fn is_due(&self, since: Mono) -> bool {
        let leader_for = clock::now().since(since);
        let acked = self.metrics.get().and_then(|metrics| {
            let acked = metrics.borrow_watched().last_quorum_acked;
            acked.map(|acked| acked.elapsed())
        });
        self.is_paused_after(acked.map_or(leader_for, |acked| acked.min(leader_for)))
    }

    fn is_paused_after(&self, since_ack: Duration) -> bool {
        let over = since_ack.saturating_sub(self.grace);
        over > Duration::ZERO && (over.as_nanos() / self.phase.as_nanos()).is_multiple_of(2)
    }
}

/// Promise of a replica to its leader before a restart, which it does not remember: not to elect another node for a
/// while. The leader relies on this promise for lease reads.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeasePromise(Option<Mono>);

impl LeasePromise {
    /// Returns the promise of a replica that starts `now`. A replica that never took part in the log has made none.
    pub(super) fn new(timing: Timing, has_voted: bool, now: Mono) -> Self {
        let longest = (2 * timing.election_timeout).max(LEASE);
        Self(has_voted.then(|| now.after(longest)))
    }

    /// Waits until taking part in this election does not break the promise. A leadership transfer requested by the
    /// leader never breaks it.
    pub(super) async fn wait_for_expiry(self, ballot: &Ballot) {
        if let Some(end) =
            self.0.filter(|end| ballot.leadership_transfer_from.is_none() && clock::now() < *end)
        {
            tokio::time::sleep_until(clock::instant(end)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_without_a_quorum_periodically_pauses_heartbeats_to_allow_an_election() {
        let ms = Duration::from_millis;
        let silence = HeartbeatPause::new(Timing { heartbeat: ms(200), election_timeout: ms(300) });
        let silent: Vec<u64> =
            (0..80).map(|at| at * 100).filter(|at| silence.is_paused_after(ms(*at))).collect();
        assert_eq!(silent, (25..38).chain(52..66).map(|at| at * 100).collect::<Vec<_>>());
    }
}
