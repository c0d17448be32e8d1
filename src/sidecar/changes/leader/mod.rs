//! The leader of the store advances canaries and rollouts, by the counts that the sidecars report to it.

pub mod canary;
mod entries;
pub mod health;
mod idle;
pub mod judges;
pub mod progress;
pub mod rollout;
mod shared_rules;
pub mod touched;

use std::sync::Arc;

use crate::recent_counts::LastMinute;
use outrigger_process::{calls::MemberCalls, state::ProcessState};
use outrigger_store::Store;
use outrigger_telemetry::metrics::Registry;

/// What the leader of the store needs to advance canaries and rollouts.
#[derive(Clone)]
pub struct Leader {
    /// The replicated store.
    pub store: Store,
    /// Asks the members of the mesh.
    pub calls: MemberCalls,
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
    pub(crate) last_minute: Arc<LastMinute>,
    /// Who may call which service.
    pub callers: judges::KnownCallers,
    /// Lets one survey of a change run at a time, because each builds a whole configuration.
    survey: tokio::sync::Mutex<()>,
}
