//! The leader of the store advances canaries and rollouts, by the counts that all sidecars report to it.

pub mod canary;
mod entries;
pub mod health;
pub mod judges;
pub mod progress;
mod recent_counts;
pub mod rollout;
mod shared_rules;
pub mod touched;

use std::sync::Arc;

use bytes::Bytes;

use outrigger_membership::{Member, MembershipView};
use outrigger_process::{Members, rpc, state::ProcessState};
use outrigger_store::{NodeCallError, Store};
use outrigger_telemetry::metrics::Registry;

/// What the leader of the store needs to advance canaries and rollouts.
#[derive(Clone)]
pub struct Leader {
    /// The replicated store.
    pub store: Store,
    /// The members of the mesh.
    pub members: Members,
    /// The metrics.
    pub registry: Arc<Registry>,
    /// The state of the process.
    pub state: Arc<ProcessState>,
    /// What is kept between two checks.
    pub observations: Arc<Observations>,
}

/// What a sidecar keeps for canaries and rollouts between two checks.
#[derive(Debug, Default)]
pub struct Observations {
    /// Progress of the canaries and rollouts that this sidecar advances.
    pub progress: progress::ProgressBoard,
    /// Counts of recent requests.
    last_minute: recent_counts::LastMinute,
    /// Who may call which service.
    pub callers: judges::KnownCallers,
    /// Lets one survey of a change run at a time, because each builds a whole configuration.
    survey: tokio::sync::Mutex<()>,
}

/// Sends `request` to all other sidecars that use the store, in batches. Returns their names, member IDs and responses.
async fn query_all(
    store: &Store,
    view: &MembershipView,
    method: &'static str,
    request: Bytes,
) -> Vec<(Arc<str>, u64, Result<Bytes, NodeCallError>)> {
    query_each(store, &Vec::from_iter(rpc::queryable_members(view)), method, request).await
}

/// The same for these sidecars.
async fn query_each(
    store: &Store,
    members: &[&Arc<Member>],
    method: &'static str,
    request: Bytes,
) -> Vec<(Arc<str>, u64, Result<Bytes, NodeCallError>)> {
    let mut responses = Vec::new();
    for batch in members.chunks(rpc::MAX_QUERIED) {
        responses.extend(rpc::query_members(store, batch.iter().copied(), method, request.clone()).await);
    }
    responses
}
