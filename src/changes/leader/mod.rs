//! The leader of the store advances canaries and rollouts, by the counts that all sidecars report to it.

pub mod canary;
pub mod health;
pub mod progress;
mod recent_counts;
pub mod rollout;

/// What a sidecar keeps for canaries and rollouts between two checks.
#[derive(Debug, Default)]
pub struct Observations {
    /// Progress of the canaries and rollouts that this sidecar advances.
    pub progress: progress::ProgressBoard,
    /// Counts of recent requests.
    last_minute: recent_counts::LastMinute,
}
