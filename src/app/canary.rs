//! Canaries. The sidecar that leads the store collects the outcome of requests from all others and writes each next step
//! into the log. A new leader takes over and restarts the observation of the current step. A step is written only if the
//! previous one is unchanged, so each happens once. `policy::canary` evaluates the counts. Rollouts are advanced in the
//! same way, and use [`Leader`] and [`ProgressBoard`], too.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{
    Members, health,
    rpc_methods::{question, reply},
    state::ProcessState,
};
use crate::{
    config::RecordKind,
    membership::MembershipView,
    peer::rpc::{Call, Refusal},
    policy::{
        canary::{self, Canary, CanaryState},
        step::{Decision, StepMonitor, Tally, Versions},
    },
    rt::clock,
    store::{
        Level, NodeCallError, Readable as _, Replicated as _, Role, Scan, Store, StoreError,
        Transactional as _,
        core::{
            command::{Stay, Transaction},
            key::{Key, Revision},
            outcome::CommandResult,
        },
    },
    telemetry::metrics::Registry,
    types::Mono,
};

/// RPC method of servers of the store: progress of the steps that they observe.
pub(crate) const PROGRESS: &str = "canary/progress";
/// Counting stops if no leader has asked for this long. Longer than a change of leader takes.
const FORGOTTEN: Duration = Duration::from_secs(60);
/// Interval of the checks.
const TICK: Duration = Duration::from_secs(1);
/// Most canaries that are advanced at the same time.
const MOST: usize = 100;
/// RPC method: counts of a sidecar.
pub(crate) const NUMBERS: &str = "canary/numbers";
/// Most services in one response.
const MOST_COUNTED: usize = 200;

/// Progress of a step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// Requests to the old version since the step began.
    pub(crate) old: Tally,
    /// Requests to the new version since the step began.
    pub(crate) new: Tally,
    /// Why the step has not ended.
    pub(crate) waits: Option<String>,
}

impl Progress {
    pub(crate) fn new(Versions { old, new }: Versions, decision: Decision) -> Self {
        let waits = match decision {
            Decision::Wait(why) => Some(why),
            Decision::Advance | Decision::RollBack(_) => None,
        };
        Self { old, new, waits }
    }
}

/// What the leader of the store needs to advance canaries and rollouts.
#[derive(Clone)]
pub(crate) struct Leader {
    pub(crate) store: Store,
    pub(crate) members: Members,
    pub(crate) registry: Arc<Registry>,
    pub(crate) state: Arc<ProcessState>,
}

/// A canary or a rollout in the store.
pub(crate) struct StoredEntry<T> {
    pub(crate) name: String,
    pub(crate) revision: Revision,
    pub(crate) entry: T,
}

impl Leader {
    /// The first `limit` entries below `prefix`, without invalid ones and those that are not `under_way`.
    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        prefix: &str,
        limit: usize,
        under_way: impl Fn(&T) -> bool,
    ) -> Vec<StoredEntry<T>> {
        let scan = Scan { prefix: prefix.to_owned(), after: None, limit };
        let Ok(page) = self.store.scan(&scan, Level::Eventual).await else { return Vec::new() };
        let found = page.entries.into_iter().filter_map(|(key, has)| {
            let entry = serde_json::from_slice(&has.value).ok().filter(&under_way)?;
            let name = key.as_str().strip_prefix(prefix)?.to_owned();
            Some(StoredEntry { name, revision: has.modified, entry })
        });
        found.collect()
    }

    /// Executes `transaction` on behalf of `author`. Returns whether its conditions held.
    pub(crate) async fn write(&self, author: &str, transaction: Transaction) -> Result<bool, StoreError> {
        let store = self.store.on_behalf_of(author).for_itself();
        let outcome = store.transact(Store::next_op()?, transaction).await?;
        Ok(matches!(outcome.result, CommandResult::Transacted { held: true, .. }))
    }
}

/// Reports that an entry cannot be written.
pub(crate) fn failed(error: impl std::fmt::Display) -> StoreError {
    StoreError::Failed(error.to_string())
}

/// Progress of canaries and rollouts that this sidecar advances.
#[derive(Debug, Default)]
pub(crate) struct ProgressBoard {
    /// Observed steps: canaries by service, rollouts by key. Empty unless this sidecar leads the store.
    steps: Mutex<BTreeMap<String, Progress>>,
    /// Last request for the counts of this sidecar, in nanoseconds; 0 if they are not collected.
    asked: AtomicU64,
}

impl ProgressBoard {
    /// Replaces the progress of the entries that `is_one` selects.
    pub(crate) fn publish(&self, is_one: fn(&str) -> bool, now: BTreeMap<String, Progress>) {
        let mut steps = self.steps();
        steps.retain(|name, _| !is_one(name));
        steps.extend(now);
    }

    /// Records that a leader asked for the counts.
    pub(crate) fn asked(&self, now: Mono) {
        self.asked.store(now.as_nanos().max(1), Relaxed);
    }

    /// Whether no leader has asked for a while. True once per pause.
    fn is_forgotten(&self, now: Mono) -> bool {
        let last = self.asked.load(Relaxed);
        last != 0
            && now.since(Mono::from_nanos(last)) > FORGOTTEN
            && self.asked.compare_exchange(last, 0, Relaxed, Relaxed).is_ok()
    }

    /// The progress, for another sidecar.
    pub(crate) fn steps(&self) -> MutexGuard<'_, BTreeMap<String, Progress>> {
        self.steps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Progress of all canaries and rollouts, from this sidecar or from the leader of the store.
    pub(crate) async fn ask(&self, view: Option<Arc<MembershipView>>, store: Option<&Store>) -> Value {
        let own = self.steps().clone();
        let (Some(view), Some(store)) = (view, store) else { return json!({}) };
        if !own.is_empty() {
            return json!(own);
        }
        let servers = health::others(&view).filter(|member| {
            let place = member.facts.as_ref().and_then(|facts| facts.store);
            place.is_some_and(|place| place.is_server)
        });
        let answers = health::ask(store, servers, PROGRESS, Bytes::new()).await;
        let told =
            answers.into_iter().filter_map(|(_, _, answer)| serde_json::from_slice(&answer.ok()?).ok());
        let is_leader = |told: &Value| told.as_object().is_some_and(|told| !told.is_empty());
        told.into_iter().find(is_leader).unwrap_or(json!({}))
    }
}

/// Member ID and name of a sidecar, and its counts for all requested services; `None` if it did not respond.
type Heard = (u64, Arc<str>, Option<Vec<Tally>>);

/// Advances canaries while this sidecar leads the store.
pub(crate) struct CanaryDriver {
    leader: Leader,
    /// By service.
    watched: BTreeMap<String, Watched>,
}

/// A canary at one of its steps.
struct Watched {
    revision: Revision,
    step: StepMonitor,
    /// Last counts of each sidecar, by member ID.
    last: HashMap<u64, Versions>,
}

impl CanaryDriver {
    pub(crate) fn new(leader: Leader) -> Self {
        Self { leader, watched: BTreeMap::new() }
    }

    pub(crate) async fn run(mut self) {
        loop {
            tokio::time::sleep(TICK).await;
            let state = Arc::clone(&self.leader.state);
            if state.canaries.is_forgotten(clock::now()) {
                self.leader.registry.unwatch();
            }
            // The shared configuration is in memory, so without canaries the store is not queried.
            let has_some =
                state.running().shared.records.iter().any(|one| one.record.kind == RecordKind::Canary);
            let leads = has_some && self.leader.store.role() == Role::Leader;
            let found = if leads { self.active().await } else { Vec::new() };
            if found.is_empty() {
                if !self.watched.is_empty() {
                    self.watched.clear();
                    state.canaries.publish(is_canary, BTreeMap::new());
                }
                continue;
            }
            let heard = self.collect_counts(&found).await;
            self.watched.retain(|service, _| found.iter().any(|one| one.name == *service));
            let mut progresses = BTreeMap::new();
            for (at, one) in found.into_iter().enumerate() {
                let service = one.name.clone();
                progresses.insert(service, self.evaluate(one, at * 2, &heard).await);
            }
            state.canaries.publish(is_canary, progresses);
        }
    }

    /// Canaries that are running or paused.
    async fn active(&self) -> Vec<StoredEntry<Canary>> {
        let is_active = |canary: &Canary| matches!(canary.state, CanaryState::Running | CanaryState::Paused);
        self.leader.read(RecordKind::Canary.prefix(), MOST, is_active).await
    }

    /// Collects the outcome of requests from every sidecar that may send any.
    async fn collect_counts(&self, found: &[StoredEntry<Canary>]) -> Vec<Heard> {
        let Leader { store, members, registry, state } = &self.leader;
        let asked: Vec<CountedService> = found
            .iter()
            .flat_map(|one| [&one.name, &one.entry.to].map(|service| (service.clone(), one)))
            .map(|(service, one)| CountedService { service, slow_after_ms: one.entry.max_p99_ms })
            .collect();
        state.canaries.asked(clock::now());
        let question = Bytes::from(serde_json::to_vec(&asked).unwrap_or_default());
        let view = Arc::clone(&members.borrow());
        let mut heard = vec![(0, Arc::from("this sidecar"), Some(numbers(registry, &asked)))];
        let others = health::others(&view).take(health::MAX_ASKED);
        for (node, id, answer) in health::ask(store, others, NUMBERS, question).await {
            match answer {
                Ok(answer) => heard.push((id, node, serde_json::from_slice(&answer).ok())),
                // An older version without canaries, which sends no requests to them.
                Err(NodeCallError::Unknown) => {}
                Err(NodeCallError::Unverified | NodeCallError::Failed(_)) => heard.push((id, node, None)),
            }
        }
        heard
    }

    /// Adds the counts in `heard` to the step of a canary, and decides on the next step. The counts of its two services
    /// begin at index `at`.
    async fn evaluate(&mut self, found: StoredEntry<Canary>, at: usize, heard: &[Heard]) -> Progress {
        let now = clock::now();
        let StoredEntry { name: service, revision, entry: canary } = found;
        let watched = self.watched.entry(service.clone()).or_insert_with(|| Watched {
            revision,
            step: StepMonitor::new(canary::BASELINE, now),
            last: HashMap::new(),
        });
        if watched.revision != revision {
            (watched.revision, watched.step) = (revision, StepMonitor::new(canary::BASELINE, now));
        }
        let mut unheard = None;
        for (id, node, told) in heard {
            let told = told
                .as_ref()
                .and_then(|told| Some(Versions { old: *told.get(at)?, new: *told.get(at + 1)? }));
            match told {
                Some(told) => {
                    // Counts from before the first query belong to no step.
                    let last = watched.last.insert(*id, told).unwrap_or(told);
                    watched.step.count(
                        Versions { old: told.old.since(last.old), new: told.new.since(last.new) },
                        now,
                    );
                }
                None => unheard = Some(&**node),
            }
        }
        let decision = watched.step.evaluate(&canary.conditions(), unheard, now);
        let counted = watched.step.counted();
        if let Some(next) = canary.after(&decision) {
            self.write(&service, revision, &next).await;
        }
        Progress::new(counted, decision)
    }

    /// Writes the next step, unless the canary was changed meanwhile.
    async fn write(&self, service: &str, before: Revision, next: &Canary) {
        let Canary { to, percent, state, reason, .. } = next;
        let writing = async {
            let key = Key::new(&format!("{}{service}", RecordKind::Canary.prefix())).map_err(failed)?;
            let value = serde_json::to_vec(next).map_err(failed)?.into();
            let put = Transaction::put(key.clone(), value, Stay::Forever).if_modified_at(key, before);
            self.leader.write("canary", put).await
        };
        match writing.await {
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
pub(crate) fn answer_numbers(registry: &Arc<Registry>, call: &Call) -> Result<Bytes, Refusal> {
    reply(&numbers(registry, &question::<Vec<CountedService>>(call)?))
}

/// Outcome of the requests that this sidecar has sent since the first query.
fn numbers(registry: &Arc<Registry>, asked: &[CountedService]) -> Vec<Tally> {
    let tally = |CountedService { service, slow_after_ms }: &CountedService| {
        let ended = registry.watch(service, slow_after_ms.map(Duration::from_millis));
        Tally { requests: ended.requests, errors: ended.errors, refused: ended.refused, slow: ended.slow }
    };
    asked.iter().take(MOST_COUNTED).map(tally).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_until_nobody_has_asked_for_a_while() {
        let (work, at) = (ProgressBoard::default(), |seconds: u64| Mono::from_nanos(seconds * 1_000_000_000));
        assert!(!work.is_forgotten(at(1000)), "nobody has ever asked");
        work.asked(at(1000));
        assert!(!work.is_forgotten(at(1060)));
        assert!(work.is_forgotten(at(1061)) && !work.is_forgotten(at(1062)), "once");
    }
}
