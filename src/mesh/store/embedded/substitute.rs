//! Finds another server to read from while the usual one has no quorum. Such a server still responds, but with rules that others
//! may have replaced long ago.

use std::{cmp::Reverse, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;

use super::{EmbeddedStore, liveness::PROBE_TIMEOUT};
use crate::{
    Kv, POSITION, ReplicaPosition, Replicated as _, Revision,
    commit_freshness::CommitFreshness,
    protocol::{self, FRESHNESS_METHOD, StoreReply},
};
use outrigger_rpc::RpcTarget;
use outrigger_rt::clock;
use outrigger_types::Mono;

/// How recent the state of a server is. Greater is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

    /// Completes when the reads of this handle go to another server than at the time of this call.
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
        if self.inner.hints.substitute.send_if_modified(|known| std::mem::replace(known, found) != found)
            && let Some(server) = found
        {
            let server = protocol::format_id(server);
            tracing::info!(
                server,
                "reading from another server of the store, because the usual one is behind"
            );
        }
    }

    async fn find_substitute(&self) -> Option<u64> {
        let (mut servers, mut found) = (self.ranked_servers(None), Vec::new());
        if let Some(node) = self.current_replica() {
            // Any member may claim to be a server, but the log knows.
            let status = node.status();
            servers.retain(|one| status.voters.iter().chain(&status.learners).any(|(id, _)| *id == one.node));
            found.push((self.inner.own_id, Recency::Outdated(node.state().read(Kv::revision))));
        }
        if servers.len() + found.len() < 2 {
            return None;
        }
        let asked = servers.iter().take(MAX_ASKED).map(|server| self.recency_of(server));
        found.extend(join_all(asked).await.into_iter().flatten());
        let (best, _) = found.iter().min_by_key(|(_, recency)| Reverse(*recency))?;
        (*best != found.first()?.0).then_some(*best)
    }

    async fn recency_of(&self, server: &RpcTarget) -> Option<(u64, Recency)> {
        let own_clock = self.inner.fence.encode_as_client(&clock::wall_ms());
        let (position, freshness) = tokio::join!(
            self.call(server, POSITION, Bytes::new(), PROBE_TIMEOUT),
            self.call(server, FRESHNESS_METHOD, own_clock, PROBE_TIMEOUT),
        );
        let position = ReplicaPosition::read(&position.ok()?)?;
        let age = match protocol::read(&freshness.ok()?)? {
            StoreReply::Done(CommitFreshness { age_ms, .. }) => Some(Duration::from_millis(age_ms)),
            _ => None,
        };
        let recency = if is_current(age) { Recency::Current } else { Recency::Outdated(position.revision) };
        self.inner.fence.is_latest(position.store?).then_some((server.node, recency))
    }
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
