//! Canaries. The sidecar that leads the store collects the outcome of requests from all others and writes each next step
//! into the log. A new leader takes over and restarts the observation of the current step. A step is written only if the
//! previous one is unchanged, so each happens once. `core::canary` evaluates the counts. Rollouts are advanced in the
//! same way, and use [`Leader`] and `ProgressBoard`, too.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::progress::Progress;
use crate::core::{
    canary::{self, Canary, CanaryState},
    step_analysis::{StepMonitor, Tally, VersionTallies},
};
use outrigger_config::RecordKind;
use outrigger_peer::rpc::{Call, Refusal};
use outrigger_process::{
    Members,
    rpc::{self, parse_request, reply},
    state::ProcessState,
};
use outrigger_rt::clock;
use outrigger_store::{
    Level, NodeCallError, Readable as _, Replicated as _, Role, Scan, Store, StoreError, Transactional as _,
};
use outrigger_store_core::{
    command::{Lifetime, Transaction},
    key::{Key, Revision},
    outcome::CommandResult,
};
use outrigger_telemetry::metrics::Registry;

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Most canaries that are advanced at the same time.
const MAX_CANARIES: usize = 100;
/// RPC method: counts of a sidecar.
pub const COUNTS_METHOD: &str = "canary/numbers";
/// Most services in one response.
const MAX_COUNTED_SERVICES: usize = 200;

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
    pub observations: Arc<super::Observations>,
}

/// A canary or a rollout in the store.
pub(crate) struct StoredEntry<T> {
    pub(crate) name: String,
    pub(crate) revision: Revision,
    pub(crate) entry: T,
}

impl Leader {
    /// The first `limit` entries below `prefix`, without invalid ones and those that are not `is_active`.
    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        prefix: &str,
        limit: usize,
        is_active: impl Fn(&T) -> bool,
    ) -> Vec<StoredEntry<T>> {
        let scan = Scan { prefix: prefix.to_owned(), after: None, limit };
        let Ok(page) = self.store.scan(&scan, Level::Eventual).await else { return Vec::new() };
        let found = page.entries.into_iter().filter_map(|(key, stored)| {
            let entry = serde_json::from_slice(&stored.value).ok().filter(&is_active)?;
            let name = key.as_str().strip_prefix(prefix)?.to_owned();
            Some(StoredEntry { name, revision: stored.modified, entry })
        });
        found.collect()
    }

    /// Executes `transaction` on behalf of `author`. Returns whether its conditions held.
    pub(crate) async fn write(&self, author: &str, transaction: Transaction) -> Result<bool, StoreError> {
        let store = self.store.on_behalf_of(author).as_internal();
        let outcome = store.transact(Store::next_op()?, transaction).await?;
        Ok(matches!(outcome.result, CommandResult::Transacted { held: true, .. }))
    }
}

/// Reports that an entry cannot be written.
pub(crate) fn store_error(error: impl std::fmt::Display) -> StoreError {
    StoreError::Failed(error.to_string())
}

/// Member ID and name of a sidecar, and its counts for all requested services; `None` if it did not respond.
type NodeCounts = (u64, Arc<str>, Option<Vec<Tally>>);

/// Advances canaries while this sidecar leads the store.
pub struct CanaryDriver {
    leader: Leader,
    /// By service.
    watched: BTreeMap<String, WatchedCanary>,
}

/// A canary at one of its steps.
struct WatchedCanary {
    revision: Revision,
    step: StepMonitor,
    /// Last counts of each sidecar, by member ID.
    last: HashMap<u64, VersionTallies>,
}

impl CanaryDriver {
    /// Creates a driver that observes no step yet.
    pub fn new(leader: Leader) -> Self {
        Self { leader, watched: BTreeMap::new() }
    }

    /// Checks the current steps regularly, while this sidecar leads the store. Never returns.
    pub async fn run(mut self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (state, observations) =
                (Arc::clone(&self.leader.state), Arc::clone(&self.leader.observations));
            if observations.progress.take_idle(clock::now()) {
                self.leader.registry.unwatch();
            }
            // The shared configuration is in memory, so without canaries the store is not queried.
            let has_canaries =
                state.running().shared.records.iter().any(|one| one.record.kind == RecordKind::Canary);
            let is_leader = has_canaries && self.leader.store.role() == Role::Leader;
            let canaries = if is_leader { self.active().await } else { Vec::new() };
            if canaries.is_empty() {
                if !self.watched.is_empty() {
                    self.watched.clear();
                    observations.progress.publish(is_canary, BTreeMap::new());
                }
                continue;
            }
            let reports = self.collect_counts(&canaries).await;
            self.watched.retain(|service, _| canaries.iter().any(|one| one.name == *service));
            let mut progresses = BTreeMap::new();
            for (index, one) in canaries.into_iter().enumerate() {
                let service = one.name.clone();
                progresses.insert(service, self.evaluate(one, index * 2, &reports).await);
            }
            observations.progress.publish(is_canary, progresses);
        }
    }

    /// Canaries that are running or paused.
    async fn active(&self) -> Vec<StoredEntry<Canary>> {
        let is_active = |canary: &Canary| matches!(canary.state, CanaryState::Running | CanaryState::Paused);
        self.leader.read(RecordKind::Canary.prefix(), MAX_CANARIES, is_active).await
    }

    /// Collects the outcome of requests from every sidecar that may send any.
    async fn collect_counts(&self, canaries: &[StoredEntry<Canary>]) -> Vec<NodeCounts> {
        let Leader { store, members, registry, state: _, observations } = &self.leader;
        let services: Vec<CountedService> = canaries
            .iter()
            .flat_map(|one| [&one.name, &one.entry.to].map(|service| (service.clone(), one)))
            .map(|(service, one)| CountedService { service, slow_after_ms: one.entry.max_p99_ms })
            .collect();
        observations.progress.record_query(clock::now());
        let request = Bytes::from(serde_json::to_vec(&services).unwrap_or_default());
        let view = Arc::clone(&members.borrow());
        let mut reports = vec![(0, Arc::from("this sidecar"), Some(local_counts(registry, &services)))];
        let others = rpc::queryable_members(&view).take(rpc::MAX_QUERIED);
        for (node, id, response) in rpc::query_members(store, others, COUNTS_METHOD, request).await {
            match response {
                Ok(response) => reports.push((id, node, serde_json::from_slice(&response).ok())),
                // An older version without canaries, which sends no requests to them.
                Err(NodeCallError::Unknown) => {}
                Err(NodeCallError::Unverified | NodeCallError::Failed(_)) => reports.push((id, node, None)),
            }
        }
        reports
    }

    /// Adds the counts in `reports` to the step of a canary, and decides on the next step. The counts of its two services
    /// begin at index `index`.
    async fn evaluate(
        &mut self,
        stored: StoredEntry<Canary>,
        index: usize,
        reports: &[NodeCounts],
    ) -> Progress {
        let now = clock::now();
        let StoredEntry { name: service, revision, entry: canary } = stored;
        let watched = self.watched.entry(service.clone()).or_insert_with(|| WatchedCanary {
            revision,
            step: StepMonitor::new(canary::BASELINE, now),
            last: HashMap::new(),
        });
        if watched.revision != revision {
            (watched.revision, watched.step) = (revision, StepMonitor::new(canary::BASELINE, now));
        }
        let mut unresponsive = None;
        for (id, node, counts) in reports {
            let counts = counts.as_ref().and_then(|counts| {
                Some(VersionTallies { old: *counts.get(index)?, new: *counts.get(index + 1)? })
            });
            match counts {
                Some(counts) => {
                    // Counts from before the first query belong to no step.
                    let last = watched.last.insert(*id, counts).unwrap_or(counts);
                    watched.step.record(
                        VersionTallies { old: counts.old.since(last.old), new: counts.new.since(last.new) },
                        now,
                    );
                }
                None => unresponsive = Some(&**node),
            }
        }
        let decision = watched.step.evaluate(&canary.conditions(), unresponsive, now);
        let counted = watched.step.totals();
        if let Some(next) = canary.apply(&decision) {
            self.write(&service, revision, &next).await;
        }
        Progress::new(counted, decision)
    }

    /// Writes the next step, unless the canary was changed meanwhile.
    async fn write(&self, service: &str, revision: Revision, next: &Canary) {
        let Canary { to, percent, state, reason, .. } = next;
        let write = async {
            let key = Key::new(&format!("{}{service}", RecordKind::Canary.prefix())).map_err(store_error)?;
            let value = serde_json::to_vec(next).map_err(store_error)?.into();
            let put = Transaction::put(key.clone(), value, Lifetime::Forever).if_modified_at(key, revision);
            self.leader.write("canary", put).await
        };
        match write.await {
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
            // The next tick tries again.
            Err(error) => tracing::warn!(service, %error, "cannot write the next canary step; retrying"),
        }
    }
}

/// Whether progress with this name is that of a canary. Canaries are named by service, which has no slash, and rollouts
/// by key, which has one.
fn is_canary(name: &str) -> bool {
    !name.contains('/')
}

/// A service whose requests are counted.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct CountedService {
    service: String,
    /// Responses that begin later count as slow.
    slow_after_ms: Option<u64>,
}

/// Responds to another sidecar, in the order of its request.
pub fn handle_counts_rpc(registry: &Arc<Registry>, call: &Call) -> Result<Bytes, Refusal> {
    reply(&local_counts(registry, &parse_request::<Vec<CountedService>>(call)?))
}

/// Outcome of the requests that this sidecar has sent since the first query.
fn local_counts(registry: &Arc<Registry>, services: &[CountedService]) -> Vec<Tally> {
    let tally = |CountedService { service, slow_after_ms }: &CountedService| {
        let counts = registry.watch(service, slow_after_ms.map(Duration::from_millis));
        Tally {
            requests: counts.requests,
            errors: counts.errors,
            refused: counts.rejected,
            slow: counts.slow,
        }
    };
    services.iter().take(MAX_COUNTED_SERVICES).map(tally).collect()
}
