//! Finds another server to read from while the usual one has no quorum. Such a server still responds, but with rules that others
//! may have replaced long ago.

use std::{cmp::Reverse, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;

use super::{
    EmbeddedStore,
    liveness::{MAX_PROBE_TIMEOUT, PROBE_TIMEOUT},
};
use crate::{
    Kv, POSITION, ReplicaPosition, Replicated as _, Revision,
    freshness::CommitFreshness,
    protocol::{self, FRESHNESS_METHOD, StoreReply},
};
use outrigger_rpc::RpcTarget;
use outrigger_rt::clock;
use outrigger_types::Mono;

/// How recent the state of a server is. Greater is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Recency {
    Outdated(Revision),
    /// Revisions are not compared, because they change between two responses.
    Current,
}

impl EmbeddedStore {
    /// Returns the server that is more recent than the usual one, which may be the replica of this node.
    pub(super) fn substitute(&self) -> Option<u64> {
        *self.inner.hints.substitute.borrow()
    }

    /// Whether the reads of this handle pass over the replica of this node.
    pub(super) fn bypasses_replica(&self) -> bool {
        self.reads_newest && self.substitute().is_some() && !is_current(self.progress().since_contact)
    }

    /// Completes when a new substitute takes the reads of this handle, from the time of this call.
    pub(crate) fn substitute_changed(&self) -> impl Future<Output = ()> + use<> {
        let mut changes = self.inner.hints.substitute.subscribe();
        let is_affected = self.reads_newest || self.current_replica().is_none();
        async move {
            if !is_affected || changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Compares the servers, unless the usual one is current.
    pub(crate) async fn update_substitute(&self) {
        if clock::now().since(Mono::ZERO) < FIRST_COMPARISON {
            return;
        }
        let is_needless = is_current(self.progress().since_contact)
            && (self.current_replica().is_some() || self.substitute().is_none());
        let found = if is_needless { None } else { Box::pin(self.find_substitute()).await };
        // The way back is not urgent, so waiting watches are not disturbed by it.
        let is_new = |known: &mut Option<u64>| std::mem::replace(known, found) != found && found.is_some();
        if self.inner.hints.substitute.send_if_modified(is_new) {
            let server = found.map(protocol::format_id);
            tracing::info!(
                server,
                "reading from another server of the store, because the usual one is behind"
            );
        }
    }

    async fn find_substitute(&self) -> Option<u64> {
        let (mut servers, mut found) = (self.ranked_servers(None), Vec::new());
        if let Some(node) = self.current_replica() {
            if !self.server_services().is_restricted() {
                // Any member may claim to be a server, but the log knows.
                let status = node.status();
                servers.retain(|one| {
                    status.voters.iter().chain(&status.learners).any(|(id, _)| *id == one.node)
                });
            }
            found.push((self.inner.own_id, Some(Recency::Outdated(node.state().read(Kv::revision)))));
        }
        if servers.len() + found.len() < 2 {
            return None;
        }
        let asked =
            servers.iter().take(MAX_ASKED).map(|one| async { (one.node, self.recency_of(one).await) });
        found.extend(join_all(asked).await);
        choose(&found, self.substitute())
    }

    async fn recency_of(&self, server: &RpcTarget) -> Option<Recency> {
        let limit =
            if clock::now().since(Mono::ZERO) < START_TIME { PROBE_TIMEOUT } else { MAX_PROBE_TIMEOUT };
        let own_clock = self.inner.fence.encode_as_client(&clock::wall_ms());
        let (position, freshness) = tokio::join!(
            self.call(server, POSITION, Bytes::new(), limit),
            self.call(server, FRESHNESS_METHOD, own_clock, limit),
        );
        let position = ReplicaPosition::read(&position.ok()?)?;
        let age = match protocol::read(&freshness.ok()?)? {
            StoreReply::Done(CommitFreshness { age_ms, .. }) => Some(Duration::from_millis(age_ms)),
            _ => None,
        };
        let recency = if is_current(age) { Recency::Current } else { Recency::Outdated(position.revision) };
        self.inner.fence.is_latest(position.store?).then_some(recency)
    }
}

/// Returns the substitute for the first of `servers`. The `present` one stays if it is only late, because each change makes all
/// watches begin again. Those give it up if it has failed.
fn choose(servers: &[(u64, Option<Recency>)], present: Option<u64>) -> Option<u64> {
    let (usual, _) = servers.first().filter(|(_, recency)| *recency != Some(Recency::Current))?;
    if servers.iter().any(|(id, recency)| Some(*id) == present && recency.is_none()) {
        return present;
    }
    let (best, _) = servers.iter().min_by_key(|(id, recency)| (Reverse(*recency), Some(*id) != present))?;
    (best != usual).then_some(*best)
}

/// A process that has just started needs what was committed before its start.
fn is_current(age: Option<Duration>) -> bool {
    age.is_some_and(|age| age < MAX_AGE.min(clock::now().since(Mono::ZERO)))
}

/// Longer than an election, and than the pause after a single request without a response.
const MAX_AGE: Duration = Duration::from_secs(4);
/// Before this time, even the state of a healthy follower may date from before the start of this process.
const FIRST_COMPARISON: Duration = Duration::from_secs(1);
/// Bounds the requests of each node in a mesh with many standby servers.
const MAX_ASKED: usize = 9;
/// During this time, a sidecar holds back its callers for newer rules, so a silent server must not delay the comparison.
const START_TIME: Duration = Duration::from_secs(4);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_move_only_to_a_server_that_has_shown_to_be_better() {
        let [old, newer] = [1, 2].map(|revision| Some(Recency::Outdated(Revision(revision))));
        let current = Some(Recency::Current);
        for (answers, present, expected) in [
            ([old, old, old], None, None),
            ([None, None, None], None, None),
            ([old, None, newer], None, Some(2)),
            ([newer, current, current], None, Some(1)),
            ([None, current, old], None, Some(1)),
            ([old, current, current], Some(2), Some(2)),
            ([old, current, None], Some(2), Some(2)),
            ([old, current, newer], Some(2), Some(1)),
            ([current, current, None], Some(2), None),
            ([old, old, old], Some(7), None),
        ] {
            let servers: Vec<_> = (0..).zip(answers).collect();
            assert_eq!(choose(&servers, present), expected, "{answers:?} with {present:?}");
        }
    }
}
