//! Progress of the current step of each canary and rollout, as the leader of the store observes it.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::core::step_analysis::{Decision, Tally, VersionTallies};
use outrigger_api::shared::{StepCounts, StepProgress};
use outrigger_process::calls::MemberCalls;
use outrigger_store::{Store, StoreError};
use outrigger_types::{CollectMap as _, Mono};

/// Question to the servers of the store: progress of the steps that they observe.
pub const PROGRESS_METHOD: &str = "canary/progress";

/// Counting stops if no leader has asked for this long. Longer than a change of leader takes.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Progress of a step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// Requests to the old version since the step began.
    pub(crate) old: Tally,
    /// Requests to the new version since the step began.
    pub(crate) new: Tally,
    /// Why the step has not ended.
    pub(crate) waits: Option<String>,
}

impl Progress {
    pub(crate) fn new(VersionTallies { old, new }: VersionTallies, decision: &Decision) -> Self {
        let waits = match decision {
            Decision::Wait(reason) => Some(reason.clone()),
            Decision::Advance | Decision::RollBack(_) => None,
        };
        Self { old, new, waits }
    }

    /// Shows that `decision` could not be written.
    pub(crate) fn blocked_by(&mut self, decision: &Decision, error: &StoreError) {
        self.waits = Some(match decision {
            Decision::RollBack(reason) => format!("{reason}; cannot go back yet: {error}"),
            Decision::Wait(_) | Decision::Advance => format!("cannot write the next step: {error}"),
        });
    }
}

impl From<Progress> for StepProgress {
    fn from(Progress { old, new, waits }: Progress) -> Self {
        let counts =
            |Tally { requests, errors, refused, slow }| StepCounts { requests, errors, refused, slow };
        Self { old: counts(old), new: counts(new), waits }
    }
}

/// Progress of canaries and rollouts that this sidecar advances.
#[derive(Debug, Default)]
pub struct ProgressBoard {
    /// Observed steps: canaries by service, rollouts by key. Empty unless this sidecar leads the store.
    steps: Mutex<BTreeMap<String, Progress>>,
    /// Last request for the counts of this sidecar, in nanoseconds; 0 if they are not collected.
    last_query: AtomicU64,
}

impl ProgressBoard {
    /// Replaces the progress of the entries that `selects` selects.
    pub(crate) fn publish(&self, selects: fn(&str) -> bool, progress: BTreeMap<String, Progress>) {
        let mut steps = self.steps();
        steps.retain(|name, _| !selects(name));
        steps.extend(progress);
    }

    /// Records that a leader asked for the counts.
    pub fn record_query(&self, now: Mono) {
        self.last_query.store(now.as_nanos().max(1), Relaxed);
    }

    /// Whether no leader has asked for a while. True once per pause.
    pub(super) fn take_idle(&self, now: Mono) -> bool {
        let last = self.last_query.load(Relaxed);
        last != 0
            && now.since(Mono::from_nanos(last)) > IDLE_TIMEOUT
            && self.last_query.compare_exchange(last, 0, Relaxed, Relaxed).is_ok()
    }

    /// The progress, for another sidecar.
    pub fn steps(&self) -> MutexGuard<'_, BTreeMap<String, Progress>> {
        self.steps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Progress of all canaries and rollouts, from this sidecar or from the leader of the store.
    pub async fn fetch(&self, calls: &MemberCalls, store: Option<&Store>) -> BTreeMap<String, StepProgress> {
        let own = self.steps().clone();
        let Some(store) = store.and_then(Store::embedded) else { return BTreeMap::new() };
        if !own.is_empty() {
            return own.into_iter().map(|(name, progress)| (name, progress.into())).collect_map();
        }
        let mut servers = calls.store_users(&calls.view(), |_| true);
        servers.retain(|member| store.is_server(member.id.0));
        let responses = calls.ask_all(servers, PROGRESS_METHOD, &()).await;
        let mut progress = responses.into_iter().filter_map(|(_, _, response)| response.ok());
        // Only the leader reports any.
        progress.find(|steps: &BTreeMap<_, _>| !steps.is_empty()).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_tracking_goes_idle_once_after_a_minute_without_queries() {
        let (work, index) =
            (ProgressBoard::default(), |seconds: u64| Mono::from_nanos(seconds * 1_000_000_000));
        assert!(!work.take_idle(index(1000)), "tracking must not go idle before the first query");
        work.record_query(index(1000));
        assert!(!work.take_idle(index(1060)));
        assert!(work.take_idle(index(1061)) && !work.take_idle(index(1062)), "once");
    }
}
