//! Advances rollouts. The sidecar that leads the store collects the health of their judges, and writes each next ring
//! into the log or withdraws the change. A new leader takes over and restarts the observation of the current ring. For
//! changes outside of rollouts, it adds the outcome of requests before and after each to the history.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

use super::{
    Leader,
    entries::{Entries, Stage, StoredEntry, store_error},
    health::{self, Health},
    judges::Judges,
    progress::Progress,
};
use crate::{
    audience::Audience,
    core::{
        rollout::{
            RequestStats, Rollout, RolloutChange, RolloutState, StatsSummary,
            ring::{Presence, RingMonitor, Sidecar, SidecarReport},
        },
        step_analysis::{Decision, FirstFailure},
    },
    http::{
        canary::ROLLOUTS,
        state::{APPLIED_PREFIX, BUNDLE_KEY, NUMBERS_KEY},
    },
    json::sorted,
    recent_counts::by_route,
};
use outrigger_api::shared::{ChangeNumbers, RequestFilter};
use outrigger_config::Record;
use outrigger_membership::{Facts, MemberState, MembershipView};
use outrigger_rt::clock;
use outrigger_store::{Level, Readable as _, Replicated as _, Role, Store, StoreError, Writable as _};
use outrigger_store_core::{
    command::{Lifetime, Operation, Transaction},
    key::{Key, Revision},
};
use outrigger_types::Mono;

/// Interval of the checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a change. The counts of the last minute, which may cover ten seconds more, then contain only later
/// requests.
const MEASURE_DELAY: Duration = Duration::from_secs(70);
/// Most changes that wait for their counts.
const MAX_PENDING: usize = 100;

/// Advances rollouts while this sidecar leads the store.
pub struct RolloutDriver {
    leader: Leader,
    entries: Entries<Rollout>,
    /// By name.
    watched: BTreeMap<String, (RingMonitor, FirstFailure)>,
}

/// The health of the sidecars by name, for one rollout.
struct Reports<'r> {
    healths: &'r BTreeMap<Arc<str>, Health>,
    /// Position of its filter for sidecars without the change. That for the others follows.
    filter: usize,
    judges: Judges,
}

impl RolloutDriver {
    /// Creates a driver that observes no step yet.
    pub fn new(leader: Leader) -> Self {
        let stage = |rollout: &Rollout| {
            if rollout.state.is_in_progress() { Stage::InProgress } else { Stage::Finished }
        };
        Self { leader, entries: Entries::new(ROLLOUTS, "rollout", stage), watched: BTreeMap::new() }
    }

    /// Checks the current steps regularly, while this sidecar leads the store. Never returns.
    pub async fn run(mut self) {
        let mut change_stats = ChangeStats::default();
        loop {
            clock::next_tick(CHECK_INTERVAL).await;
            let observations = Arc::clone(&self.leader.observations);
            observations.last_minute.sample(|| by_route(&self.leader.registry), clock::now());
            let rollouts = if self.leader.store.role() == Role::Leader {
                change_stats
                    .record_if_due(&self.leader.store, clock::now(), |revision| self.last_minute(revision))
                    .await;
                let Ok(rollouts) = self.entries.in_progress(&self.leader.store).await else { continue };
                rollouts
            } else {
                change_stats = ChangeStats::default();
                Vec::new()
            };
            self.watched.retain(|name, _| rollouts.iter().any(|one| one.name == *name));
            let mut progresses = BTreeMap::new();
            if !rollouts.is_empty() {
                let touched = rollouts.iter().map(|one| one.entry.touched.clone().unwrap_or_default());
                let filters: Vec<_> = touched.flat_map(|touched| [touched.without, touched.with]).collect();
                let mut judges = Vec::new();
                for one in &rollouts {
                    judges.push(self.judges(&one.entry).await);
                }
                let is_concerned = |facts: &Facts| {
                    judges.iter().any(|one| one.include(&facts.service))
                        || rollouts
                            .iter()
                            .any(|one| one.entry.sidecars.iter().any(|node| **node == *facts.node))
                };
                let (view, healths) = self.collect_health(is_concerned, &filters).await;
                for (index, (one, judges)) in rollouts.iter().zip(judges).enumerate() {
                    let reports = Reports { healths: &healths, filter: index * 2, judges };
                    progresses.insert(one.key.to_string(), self.evaluate(one, &view, &reports).await);
                }
            }
            observations.progress.publish(|key| key.starts_with(ROLLOUTS), progresses);
        }
    }

    async fn judges(&self, rollout: &Rollout) -> Judges {
        let Leader { store, calls, state, observations, .. } = &self.leader;
        let changes = rollout.changes.iter().map(|(key, change)| (&**key, change.text.as_deref())).collect();
        Judges::of_changes(changes, store, calls, (state, &observations.callers)).await
    }

    /// The members, and the health of this sidecar and of those that `is_concerned` selects, by name.
    async fn collect_health(
        &self,
        is_concerned: impl Fn(&Facts) -> bool,
        filters: &[RequestFilter],
    ) -> (Arc<MembershipView>, BTreeMap<Arc<str>, Health>) {
        let Leader { calls, registry, state, observations, .. } = &self.leader;
        let (view, own) = (calls.view(), health::local(state, registry, observations, filters));
        let members = calls.store_users(&view, is_concerned);
        (view, health::collect_all(calls, members, (state, own), filters).await)
    }

    /// Outcome of the requests in the last minute, at the sidecars that the change at `revision` concerns.
    async fn last_minute(&self, revision: Revision) -> StatsSummary {
        let running = self.leader.state.running();
        let audience = Audience::of_revision(&self.leader.store, revision, None, &running.shared).await;
        let (view, mut healths) = self.collect_health(|facts| audience.includes(facts), &[]).await;
        let own = view.own.and_then(|own| view.member(own)?.facts.as_ref());
        if own.is_some_and(|facts| !audience.includes(facts)) {
            healths.remove(running.bundle.node());
        }
        let mut all = RequestStats::default();
        for Health { mut minute, blocked, .. } in healths.into_values() {
            minute.errors = minute.errors.saturating_add(blocked).min(minute.requests);
            all.add(&minute);
        }
        all.figures()
    }

    /// Evaluates the health of the sidecars and decides on the next ring.
    async fn evaluate(
        &mut self,
        stored: &StoredEntry<Rollout>,
        view: &MembershipView,
        reports: &Reports<'_>,
    ) -> Progress {
        let now = clock::now();
        let StoredEntry { name, revision, entry: rollout, .. } = stored;
        let conflict = self.find_conflict(rollout).await;
        let new = || (RingMonitor::new(revision.0, rollout, now), FirstFailure::default());
        let watched = self.watched.entry(name.clone()).or_insert_with(new);
        if watched.0.revision != revision.0 {
            *watched = new();
        }
        let (monitor, failure) = watched;
        let decision = monitor.evaluate(rollout, reports.sidecars(view, rollout), now);
        let decision = failure.or(conflict.map_or(decision, Decision::RollBack));
        let mut progress = Progress::new(monitor.totals(), &decision);
        progress.explain_idle(rollout.min_requests, view, |facts| {
            rollout.applies_to(&facts.node) && rollout.sidecars.iter().any(|node| **node == *facts.node)
        });
        if let Some(mut next) = rollout.apply(&decision, monitor.figures()) {
            if next.state.is_in_progress() {
                // Sidecars that do not respond now are left out of the next ring, so that their failure is not
                // attributed to the change.
                next.sidecars.retain(|node| reports.healths.contains_key(&**node));
                next.record_baseline(reports.sidecars(view, rollout).filter_map(
                    |Sidecar { node, .. }| {
                        Some((node, reports.counts(rollout, node, reports.healths.get(node)?).1))
                    },
                ));
            }
            if let Err(error) = self.write(stored, &next).await {
                progress.blocked_by(&decision, &error);
            }
        }
        progress
    }

    /// Returns why the rollout cannot continue, if one of its entries was changed meanwhile.
    async fn find_conflict(&self, rollout: &Rollout) -> Option<String> {
        for (key, change) in &rollout.changes {
            let Ok(key) = Key::new(key) else { return Some(format!("`{key}` is no key")) };
            if !is_writable(&key) {
                return Some(format!("`{key}` is nothing that a rollout changes"));
            }
            let Ok(stored) = self.leader.store.get(&key, Level::Eventual).await else { continue };
            let revision = stored.map_or(0, |stored| stored.modified.0);
            if revision != change.seen {
                return Some(format!("`{key}` was changed outside of the rollout"));
            }
        }
        None
    }

    /// Writes the next state of the rollout, unless it was changed meanwhile. When the rollout is done, all its changes
    /// are written in the same transaction.
    async fn write(&self, stored: &StoredEntry<Rollout>, next: &Rollout) -> Result<(), StoreError> {
        let (name, state, store) = (&stored.name, next.state, &self.leader.store);
        let reason = next.reason.as_deref().unwrap_or_default();
        let key = |text: &str| Key::new(text).map_err(store_error);
        let put =
            |key: Key, value: String| Operation::Put { key, value: value.into(), stay: Lifetime::Forever };
        let then = vec![put(key(BUNDLE_KEY)?, next.history_entry(name).to_string())];
        let mut more = Transaction { then, ..Transaction::default() };
        if state == RolloutState::Done {
            for (name, RolloutChange { text, seen }) in &stored.entry.changes {
                let key = key(name)?;
                more.then.push(match text {
                    Some(text) => put(key.clone(), text.clone()),
                    None => Operation::Delete(key.clone()),
                });
                more = more.if_modified_at(key, Revision(*seen));
            }
        }
        let written = if state == RolloutState::Withdrawn {
            self.entries.go_back(store, (stored, next), more).await
        } else {
            self.entries.advance(store, (stored, next), more).await
        };
        match &written {
            Ok(true) if state == RolloutState::Withdrawn => {
                tracing::warn!(
                    rollout = name,
                    reason,
                    "rollout withdrawn; its changes are reverted on all sidecars"
                );
            }
            Ok(true) => {
                let ring = next.rings.get(next.ring).map(ToString::to_string);
                tracing::info!(
                    rollout = name,
                    state = state.as_str(),
                    ring,
                    "rollout moved to its next ring or state"
                );
            }
            Ok(false) => {}
            // The next tick tries again.
            Err(error) => {
                tracing::warn!(rollout = name, %error, "cannot start the next ring of the rollout; retrying");
            }
        }
        written.map(drop)
    }
}

impl<'r> Reports<'r> {
    /// All sidecars that use the store, with their current state.
    fn sidecars(&self, view: &'r MembershipView, rollout: &Rollout) -> impl Iterator<Item = Sidecar<'r>> {
        view.members.iter().filter(move |member| !view.is_replaced(member)).filter_map(move |member| {
            let facts = member.facts.as_ref().filter(|facts| {
                facts.store.is_some()
                    && rollout.is_judged_by(&facts.service)
                    && self.judges.include(&facts.service)
            })?;
            let presence = match member.state {
                MemberState::Alive | MemberState::Suspect => Presence::Alive,
                MemberState::Left => Presence::Left,
                MemberState::Dead => Presence::Dead,
            };
            let report = self.healths.get(&facts.node).map(|health| SidecarReport {
                totals: self.counts(rollout, &facts.node, health).0,
                revision: health.revision,
                ignored: &health.left_out,
            });
            Some(Sidecar { node: &facts.node, incarnation: member.generation, presence, report })
        })
    }

    /// The requests at `node` by which `rollout` is judged: their totals, and those of the last minute.
    fn counts(
        &self,
        rollout: &Rollout,
        node: &str,
        health: &'r Health,
    ) -> (&'r RequestStats, &'r RequestStats) {
        static NONE: RequestStats =
            RequestStats { requests: 0, errors: 0, refused: 0, waits: BTreeMap::new() };
        let filtered = health.filtered.get(self.filter + usize::from(rollout.applies_to(node)));
        match (&rollout.touched, filtered) {
            (Some(_), Some(filtered)) => (&filtered.watched, &filtered.minute),
            (Some(_), None) => (&NONE, &NONE),
            (None, _) => (&health.all, &health.minute),
        }
    }
}

/// Whether a rollout may write this key. The leader writes on behalf of the author, whose permission was only checked
/// for such keys.
fn is_writable(key: &Key) -> bool {
    Record::from_any_key(key.as_str(), Bytes::new()).is_some() || key.as_str().starts_with(APPLIED_PREFIX)
}

/// Changes that wait for their counts.
#[derive(Debug, Default)]
struct ChangeStats {
    /// Last known change; `None` before the first check.
    last: Option<Revision>,
    pending: VecDeque<PendingChange>,
}

/// What tells the note of a rollout from that of another change, whatever its other fields are.
#[derive(Default, serde::Deserialize)]
struct NoteKind {
    rollout: Option<serde::de::IgnoredAny>,
}

#[derive(Debug)]
struct PendingChange {
    revision: Revision,
    due: Mono,
    before: StatsSummary,
}

impl ChangeStats {
    /// Checks for a new change, and writes the result of one that is due. `minute` returns the counts of the last
    /// minute for a change.
    async fn record_if_due<F: Future<Output = StatsSummary>>(
        &mut self,
        store: &Store,
        now: Mono,
        minute: impl Fn(Revision) -> F,
    ) {
        let Ok(key) = Key::new(BUNDLE_KEY) else { return };
        if let Ok(note) = store.get(&key, Level::Eventual).await {
            let revision = note.as_ref().map_or(Revision(0), |note| note.modified);
            // For changes before this sidecar became the leader, the counts from before are gone.
            let is_new = self.last.replace(revision).is_some_and(|last| revision > last);
            let note: NoteKind =
                note.and_then(|note| serde_json::from_slice(&note.value).ok()).unwrap_or_default();
            // Rollouts record their own counts.
            if is_new && note.rollout.is_none() && self.pending.len() < MAX_PENDING {
                self.pending.push_back(PendingChange {
                    revision,
                    due: now.after(MEASURE_DELAY),
                    before: minute(revision).await,
                });
            }
        }
        if self.pending.front().is_some_and(|pending| pending.due <= now)
            && let Some(PendingChange { revision, before, .. }) = self.pending.pop_front()
        {
            let after = minute(revision).await;
            if before.requests + after.requests > 0
                && let Err(error) = write_stats(store, revision, before, after).await
            {
                tracing::debug!(revision = revision.0, %error, "cannot store the request statistics of a shared configuration change");
            }
        }
    }
}

async fn write_stats(
    store: &Store,
    revision: Revision,
    before: StatsSummary,
    after: StatsSummary,
) -> Result<(), StoreError> {
    let numbers =
        ChangeNumbers { revision: revision.0, before: Some(before.into()), after: Some(after.into()) };
    let key = Key::new(NUMBERS_KEY).map_err(store_error)?;
    let store = store.on_behalf_of("numbers").as_internal();
    store.put(Store::next_op()?, key, sorted(&numbers).to_string().into(), Lifetime::Forever).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use serde_json::Value;

    use super::*;
    use outrigger_membership::{AppProtocol, Facts, Member, MemberId, Routable, StoreRole};
    use outrigger_store::MemoryStore;
    use outrigger_types::Tags;

    fn failed_member(id: u64, service: &str) -> Arc<Member> {
        let address = ([127, 0, 0, 1], 7946).into();
        let facts = Facts {
            node: format!("{service}-1").into(),
            service: service.into(),
            endpoint: None,
            speaks: AppProtocol::Auto,
            secured: true,
            weight: 1,
            tags: Tags::default(),
            health: outrigger_membership::Health::Healthy,
            store: Some(StoreRole { address, is_server: false, founded: None, keyspaces: 0 }),
            is_draining: false,
            load: 0,
            version: "".into(),
            keys: Vec::new(),
        };
        Arc::new(Member {
            id: MemberId(id),
            generation: 1,
            incarnation: 0,
            address,
            state: MemberState::Dead,
            since: Mono::ZERO,
            is_identified: true,
            is_confirmed: true,
            routable: Routable::No,
            facts: Some(Arc::new(facts)),
            accusers: Vec::new(),
            round_trip: None,
        })
    }

    #[test]
    fn only_the_failure_of_a_judge_withdraws_a_rollout() {
        let rollout = serde_json::json!({
            "changes": {}, "mark": "", "rings": ["100%"], "ring": 0, "sidecars": ["batch-1"], "every_ms": 1000,
            "max_error_percent": 1.0, "min_requests": 1, "before": RequestStats::default(), "state": "running", "author": "",
        });
        let rollout: Rollout = serde_json::from_value(rollout).unwrap();
        let view = MembershipView { members: vec![failed_member(1, "batch")], ..MembershipView::default() };
        for (judge, is_withdrawn) in [("web", false), ("batch", true)] {
            let judges = Judges(Some([judge.to_owned()].into()));
            let reports = Reports { healths: &BTreeMap::new(), filter: 0, judges };
            let mut monitor = RingMonitor::new(1, &rollout, Mono::ZERO);
            let decision = monitor.evaluate(&rollout, reports.sidecars(&view, &rollout), Mono::ZERO);
            assert_eq!(matches!(decision, Decision::RollBack(_)), is_withdrawn, "{judge}");
        }
    }

    #[tokio::test]
    async fn request_stats_before_and_after_are_recorded_once_per_change() {
        let store = Store::Memory(MemoryStore::new("tests"));
        let put = async |key: &str, text: &'static str| {
            let key = Key::new(key).unwrap();
            store.put(Store::next_op().unwrap(), key, text.into(), Lifetime::Forever).await.unwrap()
        };
        let requests = Cell::new(0);
        let minute = |_| {
            requests.set(requests.get() + 5);
            std::future::ready(StatsSummary { requests: requests.get(), ..StatsSummary::default() })
        };
        let at = |seconds: u64| Mono::from_nanos(seconds * 1_000_000_000);
        let mut change_stats = ChangeStats::default();
        put(BUNDLE_KEY, "{}").await;
        change_stats.record_if_due(&store, at(0), minute).await;
        put(BUNDLE_KEY, "{ \"rollout\": { \"name\": \"x\" } }").await;
        change_stats.record_if_due(&store, at(1), minute).await;
        put(BUNDLE_KEY, "{}").await;
        for second in 2..200 {
            change_stats.record_if_due(&store, at(second), minute).await;
        }
        let noted = store.get(&Key::new(NUMBERS_KEY).unwrap(), Level::Eventual).await.unwrap().unwrap();
        let report: Value = serde_json::from_slice(&noted.value).unwrap();
        assert_eq!((noted.version, &report["revision"]), (1, &Value::from(3)));
        assert_eq!((&report["before"]["requests"], &report["after"]["requests"]), (&5.into(), &10.into()));
    }
}
