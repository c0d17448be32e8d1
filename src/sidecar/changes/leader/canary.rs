//! Canaries. The sidecar that leads the store collects the outcome of requests from their judges and writes each next step
//! into the log. A new leader takes over and restarts the observation of the current step. A step is written only if the
//! previous one is unchanged, so each happens once. `core::canary` evaluates the counts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{
    Leader,
    entries::{Entries, Stage, StoredEntry},
    judges::Judges,
    progress::Progress,
};
use crate::{
    core::{
        canary::{
            Canary, CanaryState,
            monitor::{CanaryMonitor, Counts, Report},
        },
        step_analysis::{FirstFailure, RequestStats},
    },
    recent_counts::numbers,
};
use outrigger_config::RecordKind;
use outrigger_membership::{Facts, Member, MemberId};
use outrigger_process::queries::{Question, reply};
use outrigger_rpc::Refusal;
use outrigger_rt::clock;
use outrigger_snapshot::VersionSplit;
use outrigger_store::{Replicated as _, Role, StoreError};
use outrigger_store_core::{command::Transaction, key::Revision};
use outrigger_telemetry::metrics::Registry;
use outrigger_types::{Direction, VersionTags};

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Question to a member: counts of a sidecar.
pub const COUNTS_METHOD: &str = "canary/numbers";
/// Most versions in one response, which is two for each canary. More canaries take several calls.
const MAX_COUNTED: usize = 200;

/// Member ID and name of a sidecar, and its counts for all requested versions; `None` if it did not respond.
type NodeCounts = (u64, Arc<str>, Option<Vec<Counts>>);

/// Advances canaries while this sidecar leads the store.
pub struct CanaryDriver {
    leader: Leader,
    entries: Entries<Canary>,
    /// By service.
    watched: BTreeMap<String, WatchedCanary>,
}

/// A canary at one of its steps.
struct WatchedCanary {
    revision: Revision,
    monitor: CanaryMonitor,
    failure: FirstFailure,
}

impl CanaryDriver {
    /// Creates a driver that observes no step yet.
    pub fn new(leader: Leader) -> Self {
        let entries = Entries::new(RecordKind::Canary.prefix(), "canary", stage);
        Self { leader, entries, watched: BTreeMap::new() }
    }

    /// Checks the current steps regularly, while this sidecar leads the store. Never returns.
    pub async fn run(mut self) {
        loop {
            clock::next_tick(CHECK_INTERVAL).await;
            let Leader { store, registry, state, observations, .. } = self.leader.clone();
            if observations.progress.take_idle(clock::now()) {
                registry.unwatch();
            }
            // The shared configuration is in memory, so without canaries the store is not queried.
            let has_canaries =
                state.running().shared.records.iter().any(|one| one.record.kind == RecordKind::Canary);
            let is_leader = has_canaries && store.role() == Role::Leader;
            let canaries = if is_leader { self.entries.in_progress(&store).await } else { Ok(Vec::new()) };
            let Ok(canaries) = canaries else { continue };
            let progresses = self.check(&canaries).await;
            observations.progress.publish(is_canary, progresses);
        }
    }

    /// Takes the next steps that are due. Returns the progress by service.
    async fn check(&mut self, canaries: &[StoredEntry<Canary>]) -> BTreeMap<String, Progress> {
        let mut known = std::mem::take(&mut self.watched);
        if canaries.is_empty() {
            return BTreeMap::new();
        }
        let watch = |one: &StoredEntry<Canary>| {
            known.remove(&one.name).filter(|watched| watched.revision == one.revision).unwrap_or_else(|| {
                let monitor = CanaryMonitor::new(&one.entry, clock::now());
                WatchedCanary { revision: one.revision, monitor, failure: FirstFailure::default() }
            })
        };
        let watched: Vec<WatchedCanary> = canaries.iter().map(watch).collect();
        let counted: Vec<CountedVersion> = canaries.iter().flat_map(counted_versions).collect();
        let judges: Vec<_> = canaries.iter().map(|one| self.judges(one)).collect();
        let (judges, view) = (join_all(judges).await, self.leader.calls.view());
        let asked = self
            .leader
            .calls
            .store_users(&view, |facts| judges.iter().any(|one| one.include(&facts.service)));
        let queries: Vec<_> =
            counted.chunks(MAX_COUNTED).map(|batch| self.collect_counts(asked.clone(), batch)).collect();
        let batches = join_all(queries).await;
        let mut progresses = BTreeMap::new();
        for (index, (stored, mut watched)) in canaries.iter().zip(watched).enumerate() {
            let (canary, at) = (&stored.entry, index * 2 % MAX_COUNTED);
            let is_judge = |(id, ..): &&NodeCounts| {
                let facts = view.member(MemberId(*id)).and_then(|member| member.facts.as_ref());
                facts.is_some_and(|facts| judges[index].include(&facts.service))
            };
            let reports =
                batches[index * 2 / MAX_COUNTED].iter().filter(is_judge).map(|(id, node, counts)| {
                    let report = match counts.as_ref().and_then(|counts| counts.get(at..at + 2)) {
                        Some([old, new]) => Report::Counts(old, new),
                        _ => Report::Silent,
                    };
                    (*id, &**node, report)
                });
            let decision = watched.failure.or(watched.monitor.evaluate(canary, reports, clock::now()));
            let mut progress = Progress::new(watched.monitor.totals(), &decision);
            progress.explain_idle(canary.min_requests, &view, |facts| is_new_version(stored, facts));
            if let Some(next) = canary.apply(&decision) {
                let before = watched.monitor.old_results(canary).filter(|_| next.state.is_in_progress());
                if let Err(error) = self.write(stored, &Canary { before, ..next }).await {
                    progress.blocked_by(&decision, &error);
                }
            }
            progresses.insert(stored.name.clone(), progress);
            self.watched.insert(stored.name.clone(), watched);
        }
        progresses
    }

    async fn judges(&self, stored: &StoredEntry<Canary>) -> Judges {
        let other = (!stored.entry.is_by_tags()).then(|| stored.entry.to.clone());
        let services = other.into_iter().chain([stored.name.clone()]).collect();
        let Leader { store, calls, state, observations, .. } = &self.leader;
        Judges::of_calls_to(services, store, calls, (state, &observations.callers)).await
    }

    /// Collects the outcome of requests from this sidecar and `members`.
    async fn collect_counts(
        &self,
        members: Vec<Arc<Member>>,
        versions: &[CountedVersion],
    ) -> Vec<NodeCounts> {
        let Leader { calls, registry, observations, .. } = &self.leader;
        observations.progress.record_query(clock::now());
        let own = calls.view().own.unwrap_or_default().0;
        let mut reports = vec![(own, Arc::from("this sidecar"), Some(local_counts(registry, versions)))];
        for (node, id, response) in calls.ask_all(members, COUNTS_METHOD, versions).await {
            reports.push((id, node, response.ok()));
        }
        reports
    }

    /// Writes the next step, unless the canary was changed meanwhile. After an error the next check tries again.
    async fn write(&self, stored: &StoredEntry<Canary>, next: &Canary) -> Result<(), StoreError> {
        let (Canary { to, percent, state, reason, .. }, service) = (next, &stored.name);
        let (store, nothing) = (&self.leader.store, Transaction::default());
        let written = if *state == CanaryState::RolledBack {
            self.entries.go_back(store, (stored, next), nothing).await
        } else {
            self.entries.advance(store, (stored, next), nothing).await
        };
        match &written {
            Ok(true) if *state == CanaryState::RolledBack => {
                tracing::warn!(service, to, reason, "canary rolled back; all requests go to the old version");
            }
            Ok(true) => tracing::info!(
                service,
                to,
                percent,
                state = state.as_str(),
                "canary moved to its next step or state"
            ),
            Ok(false) => {}
            Err(error) => tracing::warn!(service, %error, "cannot write the next canary step; retrying"),
        }
        written.map(drop)
    }
}

fn is_new_version(StoredEntry { name, entry: canary, .. }: &StoredEntry<Canary>, facts: &Facts) -> bool {
    match canary.is_by_tags() {
        true => *facts.service == **name && canary.version_tags().is_new(&facts.tags),
        false => *facts.service == *canary.to,
    }
}

fn stage(canary: &Canary) -> Stage {
    match canary.state {
        CanaryState::Running | CanaryState::Paused => Stage::InProgress,
        CanaryState::RolledBack if canary.version_tags() == VersionTags::default() => Stage::Finished,
        CanaryState::RolledBack | CanaryState::Promoted => Stage::Kept,
    }
}

/// Whether progress with this name is that of a canary. Canaries are named by service, which has no slash, and rollouts
/// by key, which has one.
fn is_canary(name: &str) -> bool {
    !name.contains('/')
}

/// A version whose requests are counted.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct CountedVersion {
    service: String,
    /// For a canary by tags: its step, and whether the new version is meant. Otherwise the whole service is.
    #[serde(default)]
    instances: Option<(String, bool)>,
}

/// The old version of a canary, and the new one.
fn counted_versions(stored: &StoredEntry<Canary>) -> [CountedVersion; 2] {
    let StoredEntry { name, entry: canary, .. } = stored;
    let step = || VersionSplit::step_name(canary.started_ms.unwrap_or_default(), canary.percent);
    [false, true].map(|is_new| CountedVersion {
        service: if is_new && !canary.is_by_tags() { canary.to.clone() } else { name.clone() },
        instances: canary.is_by_tags().then(|| (step(), is_new)),
    })
}

/// Responds to another sidecar, in the order of its request.
pub fn answer_counts(registry: &Registry, question: &Question) -> Result<Bytes, Refusal> {
    reply(&local_counts(registry, &question.parse::<Vec<CountedVersion>>()?))
}

/// Outcome of the requests that this sidecar has sent: to a service since the first query, to instances since the step
/// began.
fn local_counts(registry: &Registry, versions: &[CountedVersion]) -> Vec<Counts> {
    let counts = |CountedVersion { service, instances }: &CountedVersion| {
        let totals = match instances {
            Some((step, is_new)) => {
                let [old, new] = registry.version_totals(service, step);
                if *is_new { new } else { old }
            }
            None => {
                registry.watch(|route| route.direction == Direction::Outbound && *route.service == **service)
            }
        };
        let (diverted, stats) = (totals.diverted, numbers(totals));
        let RequestStats { requests, errors, refused, waits } = stats;
        Counts { requests, errors, refused, diverted, waits }
    };
    versions.iter().take(MAX_COUNTED).map(counts).collect()
}
