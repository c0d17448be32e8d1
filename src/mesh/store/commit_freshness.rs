//! Tracks the age of the state on this node. The node regularly asks the leader for the committed index, and records
//! when it had all entries up to there. A read that permits this age then needs no request. Requests during a read are
//! in embedded.rs. The responses also spread the warnings of the leader.

use std::time::Duration;

use bytes::Bytes;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use super::{
    EmbeddedStore, Role,
    embedded::{CALL_TIMEOUT, Destination, TimeLimit},
    freshness::CommitFreshness,
    millis,
    protocol::{self, FRESHNESS_METHOD, StoreReply},
    raft::Node,
};
use outrigger_rpc::{Call, Refusal};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// Interval of requests from a replica, and from a node without one, because there are many of those.
const REPLICA_INTERVAL: Duration = Duration::from_millis(500);
const CLIENT_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the response, and for applying the entries up to the returned index.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Handles a request to this replica. The request contains the clock of the sender.
pub(super) fn handle(store: &EmbeddedStore, node: &Node, call: &Call) -> Result<Bytes, Refusal> {
    node.record_clock(call.from, protocol::parse_request(call)?);
    let reply = match node.age() {
        Some(age) => StoreReply::Done(CommitFreshness {
            // Everything up to this entry was committed `age` ago.
            committed: node.state().applied().log.map_or(0, |log| log.index),
            age_ms: millis(age).saturating_add(1),
            warnings: store.warnings(),
        }),
        None => StoreReply::NoQuorum,
    };
    Ok(protocol::write(&reply))
}

/// Updates the age of the state, and looks for a more recent server if it grows. Never returns.
pub(super) async fn run(store: EmbeddedStore) {
    let updated = Notify::new();
    // Beside the updates, because it may wait for a silent server.
    let comparing = async {
        loop {
            updated.notified().await;
            store.update_substitute().await;
        }
    };
    let updating = async {
        loop {
            update(&store).await;
            updated.notify_one();
            sleep(if store.replica().is_some() { REPLICA_INTERVAL } else { CLIENT_INTERVAL }).await;
        }
    };
    tokio::join!(updating, comparing);
}

async fn update(store: &EmbeddedStore) {
    // A leader needs no requests for this.
    if store.replica().is_some_and(|node| matches!(node.role(), Role::Leader | Role::Searching)) {
        return;
    }
    let sent_at = clock::now();
    // A node without a replica asks any server.
    let target = if store.replica().is_some() { Destination::Leader } else { Destination::Any };
    let limit = TimeLimit::PerServer(CALL_TIMEOUT);
    let request = Box::pin(store.send_request(target, FRESHNESS_METHOD, clock::wall_ms(), limit));
    let Ok(StoreReply::<CommitFreshness>::Done(freshness)) = timeout(TIMEOUT, request).await else {
        return;
    };
    store.last_warnings().clone_from(&freshness.warnings);
    let Some(at) = valid_at(sent_at, &freshness) else { return };
    match store.replica() {
        Some(node) if node.wait_for_index(freshness.committed, TIMEOUT).await => {
            node.freshness.confirm(at);
        }
        Some(_) => {}
        None => store.inner.hints.freshness.confirm(at),
    }
}

/// Returns the latest time at which `freshness` was certainly valid: the response was created after the request, so its age
/// counts from the time of the request. Returns `None` if that was before this process started.
fn valid_at(sent_at: Mono, freshness: &CommitFreshness) -> Option<Mono> {
    let age = Duration::from_millis(freshness.age_ms);
    let since_start = sent_at.since(Mono::ZERO);
    (age < since_start).then(|| Mono::ZERO.after(since_start - age))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Warnings, freshness::Freshness};

    fn at(seconds: u64) -> Mono {
        Mono::ZERO.after(Duration::from_secs(seconds))
    }

    #[test]
    fn freshness_is_dated_from_the_request_time_minus_the_reported_age() {
        let pulse = |age_ms| CommitFreshness { committed: 7, age_ms, warnings: Warnings::default() };
        assert_eq!(valid_at(at(10), &pulse(2000)), Some(at(8)));
        assert_eq!(valid_at(at(1), &pulse(2000)), None);
        assert_eq!(valid_at(at(1), &pulse(u64::MAX)), None);
    }

    #[test]
    fn warnings_pass_between_releases_without_breaking_the_response() {
        let voters = Some(crate::VoterShortage { present: 2, expected: 3, excluded: vec!["a".to_owned()] });
        let warned =
            CommitFreshness { committed: 7, age_ms: 1, warnings: Warnings { quotas: Vec::new(), voters } };
        assert_eq!(protocol::read(&protocol::write(&warned)), Some(warned.clone()));
        assert_eq!(protocol::read(&protocol::write(&warned)), Some((7_u64, 1_u64)));
        let plain = CommitFreshness { warnings: Warnings::default(), ..warned };
        assert_eq!(protocol::read(&protocol::write(&(7_u64, 1_u64))), Some(plain));
    }

    #[test]
    fn a_late_confirmation_does_not_reduce_freshness() {
        let freshness = Freshness::default();
        assert_eq!(freshness.age(at(5)), None);
        freshness.confirm(at(8));
        freshness.confirm(at(6));
        assert_eq!(freshness.age(at(10)), Some(Duration::from_secs(2)));
    }
}
