//! Starts a rollout: the change is not applied to all, but stored where a few sidecars take it from first. The leader
//! advances it; `http::canary` pauses or aborts it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde_json::Value;
use xxhash_rust::xxh64::xxh64;

use super::{
    bundle::BUNDLE_KEY,
    ownership::Conflict,
    plan::{ExtraWrite, Plan, compare, put, transact},
};
use crate::{
    backend::{MinuteCounts, SharedBackend},
    core::rollout::{RequestStats, Ring, Rollout, RolloutChange, RolloutState},
    http::canary::{ROLLOUTS, parse_millis},
    json::sorted,
    preview::ended_line,
    stored::read_all,
};
use outrigger_admin::Problem;
use outrigger_api::shared::{
    ChangeNote, EndedRollout, RolloutRequest, RolloutStart, SharedChange, SidecarTraffic, TouchedRequests,
    Usage,
};
use outrigger_store::{Level, Store};
use outrigger_store_core::{
    command::{Operation, Transaction},
    key::{Key, Revision},
    outcome::Versioned,
};
use outrigger_types::{CollectMap as _, RecordKind};

/// A rollout that is ready to start.
pub(super) struct PreparedRollout {
    key: Key,
    /// Revision of an older rollout with the same name; 0 if there is none.
    prev_revision: Revision,
    rollout: Rollout,
}

/// What to do for a requested rollout.
pub(super) enum RolloutDecision {
    Begin(Box<PreparedRollout>),
    /// The same rollout is already running.
    Running(RolloutStart),
}

/// Rollouts in the store, by key; `None` for a value that is none.
pub(super) struct RolloutsByKey(BTreeMap<Key, (Revision, Option<Rollout>)>);

impl RolloutsByKey {
    pub(super) async fn read(store: &Store) -> Result<Self, Problem> {
        Self::read_at(store, Level::Strong).await
    }

    async fn read_at(store: &Store, level: Level) -> Result<Self, Problem> {
        let entries = read_all(store, ROLLOUTS, level).await?;
        let read = |(key, entry): (Key, Versioned)| {
            (key, (entry.modified, serde_json::from_slice(&entry.value).ok()))
        };
        Ok(Self(entries.into_iter().map(read).collect_map()))
    }

    /// The rollouts that a write of `keys` ends: the leader withdraws one as soon as any of its keys changes.
    pub(super) fn ended_by<'k>(&self, keys: impl Iterator<Item = &'k Key>) -> Vec<EndedRollout> {
        let keys: BTreeSet<&str> = keys.map(Key::as_str).collect();
        let ended = self.in_progress().filter_map(|(own, rollout)| {
            let key = rollout.changes.keys().find(|key| keys.contains(key.as_str()))?;
            Some(EndedRollout { name: name(own).to_owned(), key: key.clone() })
        });
        ended.collect()
    }

    /// The rollout whose place `new` takes.
    pub(super) fn replaced_by(&self, new: &PreparedRollout) -> Vec<EndedRollout> {
        let replaced = self.in_progress().filter(|(key, _)| **key == new.key);
        replaced.map(|(key, _)| EndedRollout { name: name(key).to_owned(), key: key.to_string() }).collect()
    }

    fn in_progress(&self) -> impl Iterator<Item = (&Key, &Rollout)> {
        let valid = self.0.iter().filter_map(|(key, (_, one))| Some((key, one.as_ref()?)));
        valid.filter(|(_, one)| one.state.is_in_progress())
    }

    /// Conflicts between `plan` and running rollouts other than `own`.
    pub(super) fn conflicts(&self, plan: &Plan, own: Option<&Key>) -> Vec<Conflict> {
        let others = self.in_progress().filter(|(key, _)| Some(*key) != own);
        let conflict = |(name, rollout): (&Key, &Rollout)| {
            let touched = plan.keys.iter().filter(|key| rollout.changes.contains_key(key.as_str()));
            let reason = format!("`{name}` is running and changes it, too");
            touched.map(|key| Conflict::new(key.clone(), reason.clone())).collect::<Vec<_>>()
        };
        others.flat_map(conflict).collect()
    }
}

/// Warnings about the rollouts that a direct write of `key` ends; `None` if none are known.
pub(crate) async fn ended_by_write(store: &Store, key: &str) -> Option<String> {
    store.embedded()?;
    let reading = tokio::time::timeout(LOOKUP_TIMEOUT, RolloutsByKey::read_at(store, Level::Eventual));
    let ended = reading.await.ok()?.ok()?.ended_by([&Key::new(key).ok()?].into_iter());
    (!ended.is_empty()).then(|| ended.iter().map(ended_line).collect())
}

/// A direct write must not wait long for what is only a warning.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(300);

/// The key of the rollout.
pub(super) fn key(request: &RolloutRequest, store: &Store, owner: Option<&str>) -> Result<Key, Problem> {
    if store.embedded().is_none() {
        let detail = "rollouts require the embedded store; this sidecar uses another one";
        return Err(Problem::conflict(detail));
    }
    let name = request
        .name
        .as_deref()
        .or(owner)
        .ok_or_else(|| Problem::bad_request("`rollout` requires a `name` or an `owner`"))?;
    Key::new(&format!("{ROLLOUTS}{name}")).map_err(Problem::bad_request)
}

/// Decides what to do, given the stored `rollouts`. Adds a conflict if the same change was withdrawn under this name
/// before.
pub(super) fn decide(
    request: &RolloutRequest,
    (key, rollouts): (Key, &RolloutsByKey),
    (plan, extra): (&Plan, Option<&ExtraWrite>),
    conflicts: &mut Vec<Conflict>,
) -> Result<RolloutDecision, Problem> {
    let changes = changes(plan, extra)?;
    let texts: Vec<(&String, &Option<String>)> =
        changes.iter().map(|(key, change)| (key, &change.text)).collect();
    let mark = format!("{:016x}", xxh64(sorted(&texts).to_string().as_bytes(), 0));
    let previous = rollouts.0.get(&key);
    if let Some(same) = previous.and_then(|(_, one)| one.as_ref()).filter(|one| one.mark == mark) {
        let reason = same.reason.as_deref().unwrap_or("it failed");
        match same.state {
            RolloutState::Running | RolloutState::Paused => {
                return Ok(RolloutDecision::Running(same.to_start(name(&key), None)));
            }
            RolloutState::Withdrawn => conflicts.push(Conflict::new(
                key.clone(),
                format!("the same change was withdrawn ({reason}); change it, or remove it with `outrigger rollout rm`"),
            )),
            RolloutState::Done => {}
        }
    }
    let rollout = new_rollout(request, changes, mark)?;
    rollout.validate().map_err(Problem::bad_request)?;
    let prev_revision = previous.map_or(Revision(0), |(revision, _)| *revision);
    Ok(RolloutDecision::Begin(Box::new(PreparedRollout { key, prev_revision, rollout })))
}

fn new_rollout(
    request: &RolloutRequest,
    changes: BTreeMap<String, RolloutChange>,
    mark: String,
) -> Result<Rollout, Problem> {
    let as_text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let rings = request.rings.iter().map(|ring| as_text(ring).parse::<Ring>().map_err(Problem::bad_request));
    let rate = as_text(&request.max_error_rate);
    let rate = rate.trim().trim_end_matches('%').trim_end().parse();
    Ok(Rollout {
        changes,
        mark,
        rings: rings.collect::<Result<_, _>>()?,
        ring: 0,
        sidecars: Vec::new(),
        touched: None,
        every_ms: parse_millis("every", &request.every)?,
        max_error_percent: rate
            .map_err(|_| Problem::bad_request("`max_error_rate` must be a percentage, such as `1%`"))?,
        max_p99_ms: request.max_p99.as_deref().map(|text| parse_millis("max_p99", text)).transpose()?,
        min_requests: request.min_requests,
        before: RequestStats::default(),
        passed: Vec::new(),
        state: RolloutState::Running,
        reason: None,
        author: String::new(),
        note: Value::Null,
    })
}

/// Checks the settings of a rollout; the error is the reason.
pub fn check(settings: Value) -> Result<(), String> {
    let request: RolloutRequest = serde_json::from_value(settings).map_err(|error| error.to_string())?;
    new_rollout(&request, BTreeMap::new(), String::new())
        .map_err(|problem| problem.detail().to_owned())?
        .validate()
}

impl PreparedRollout {
    /// The write of the rollout, before it has sidecars.
    pub(super) fn write(&self) -> Result<Operation, Problem> {
        Ok(put(&self.key, serde_json::to_vec(&self.rollout).map_err(Problem::bad_request)?.into()))
    }

    /// Starts the rollout. The first sidecars apply the change as soon as they see it. `sidecars` has the name of each,
    /// and whether the change affects it. Adds the result to `document` and returns the revision.
    ///
    /// # Errors
    /// Nothing has started, except perhaps after a timeout.
    pub(super) async fn begin(
        self,
        backend: &Arc<dyn SharedBackend>,
        store: &Store,
        (document, sidecars): (&mut SharedChange, &[(String, bool)]),
        bundle: &ChangeNote,
    ) -> Result<Revision, Problem> {
        let Self { key, prev_revision, mut rollout } = self;
        let texts =
            rollout.changes.iter().map(|(key, change)| (key.clone(), change.text.clone())).collect_map();
        let mut traffic = Arc::clone(backend).touched_traffic(texts).await?;
        // Only the services that rules and limits are for have voted on them, and only those say what they touch.
        let mut kinds = rollout.changes.keys().filter_map(|key| RecordKind::from_key(key));
        let is_inbound = kinds.all(|(kind, _)| matches!(kind, RecordKind::Intention | RecordKind::Limit));
        let has_say = |node: &String| !is_inbound || sidecars.iter().any(|(voter, _)| voter == node);
        traffic.retain(|node, _| has_say(node));
        rollout.touched = touched_anywhere(&traffic);
        let filter = rollout.touched.as_ref().map(|touched| touched.without.clone());
        let stats = Arc::clone(backend).request_stats(filter).await?;
        let minutes: BTreeMap<String, RequestStats> = stats
            .into_iter()
            .filter(|(node, _)| has_say(node))
            .map(|(node, MinuteCounts { requests, errors, refused, waits })| {
                (node, RequestStats { requests, errors, refused, waits })
            })
            .collect_map();
        rollout.sidecars = rollout_order(sidecars, (&traffic, &minutes), &rollout.mark);
        rollout.record_baseline(minutes.iter().map(|(node, minute)| (&**node, minute)));
        store.author().clone_into(&mut rollout.author);
        rollout.note = sorted(bundle);
        let value = serde_json::to_vec(&rollout).map_err(Problem::bad_request)?;
        let note = rollout.history_entry(name(&key)).to_string().into_bytes();
        let entries =
            rollout.changes.iter().filter_map(|(key, change)| Some((Key::new(key).ok()?, change.seen)));
        let transaction = Transaction {
            compare: entries
                .map(|(key, prev_revision)| compare(&key, Revision(prev_revision)))
                .chain([compare(&key, prev_revision)])
                .collect(),
            then: vec![
                put(&key, value.into()),
                put(&Key::new(BUNDLE_KEY).map_err(Problem::bad_request)?, note.into()),
            ],
            otherwise: Vec::new(),
        };
        let revision = transact(store, transaction).await?;
        document.rollout = Some(rollout.to_start(name(&key), Some(revision.0)));
        Ok(revision)
    }
}

/// The requests that the change touches at any sidecar; `None` if no sidecar can name any.
fn touched_anywhere(traffic: &BTreeMap<String, SidecarTraffic>) -> Option<TouchedRequests> {
    let mut all = TouchedRequests::default();
    for SidecarTraffic { touched, .. } in traffic.values() {
        all.with.extend(&touched.with);
        all.without.extend(&touched.without);
    }
    (all != TouchedRequests::default()).then_some(all)
}

/// The sidecars that get the change before all do, in order: those that it affects, and of these only the ones with
/// requests that it touches, if there are any.
fn rollout_order(
    sidecars: &[(String, bool)],
    (traffic, minutes): (&BTreeMap<String, SidecarTraffic>, &BTreeMap<String, RequestStats>),
    mark: &str,
) -> Vec<String> {
    let (affected, others): (Vec<_>, Vec<_>) = sidecars.iter().partition(|(_, is_affected)| *is_affected);
    let candidates = if affected.is_empty() { others } else { affected };
    let mut nodes: Vec<String> = candidates.iter().map(|(node, _)| node.clone()).collect();
    let usage = |node: &String| traffic.get(node).map_or(Usage::Unknown, |traffic| traffic.usage);
    if nodes.iter().any(|node| usage(node) < Usage::Unknown) {
        nodes.retain(|node| usage(node) < Usage::Unknown);
    }
    nodes.sort_by_cached_key(|node| {
        let is_idle = minutes.get(node).is_none_or(|minute| minute.requests == 0);
        // Varies by change, so that not always the same sidecar comes first.
        (usage(node), is_idle, xxh64(format!("{mark}{node}").as_bytes(), 0))
    });
    nodes
}

/// The changes: the entries, and the list of the owner.
fn changes(plan: &Plan, extra: Option<&ExtraWrite>) -> Result<BTreeMap<String, RolloutChange>, Problem> {
    let text = |value: &[u8]| {
        String::from_utf8(value.to_vec()).map_err(|_| Problem::bad_request("an entry is not valid UTF-8"))
    };
    let mut changes = BTreeMap::new();
    for key in &plan.keys {
        let text = plan.target.items.get(key).map(|entry| text(&entry.value)).transpose()?;
        let seen = plan.current.items.get(key).map_or(0, |entry| entry.modified.0);
        changes.insert(key.as_str().to_owned(), RolloutChange { text, seen });
    }
    if let Some(ExtraWrite { key, value, prev_revision }) = extra {
        changes.insert(
            key.as_str().to_owned(),
            RolloutChange { text: Some(text(value)?), seen: prev_revision.0 },
        );
    }
    Ok(changes)
}

fn name(key: &Key) -> &str {
    key.as_str().strip_prefix(ROLLOUTS).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::parsed;
    use outrigger_api::shared::Vote;

    #[test]
    fn a_rollout_starts_with_affected_sidecars_that_have_traffic() {
        let minute = |requests| RequestStats { requests, ..RequestStats::default() };
        let minutes = [("busy", 9), ("idle", 0), ("far", 99)]
            .map(|(node, requests)| (node.to_owned(), minute(requests)));
        let votes = [
            json!({ "node": "far", "concerned": false }),
            json!({ "node": "idle", "concerned": true }),
            json!({ "node": "silent" }),
            json!({ "node": "busy", "concerned": true }),
        ];
        let votes = votes.map(|vote| parsed::<Vote>(&vote)).map(|vote| (vote.node, vote.concerned));
        let minutes = minutes.into();
        let nodes = rollout_order(&votes, (&BTreeMap::new(), &minutes), "m");
        assert_eq!((&*nodes[0], nodes.len()), ("busy", 3));
        assert_eq!(
            rollout_order(&votes[..1], (&BTreeMap::new(), &minutes), "m"),
            ["far"],
            "an unaffected sidecar must go first if it is the only one"
        );
    }

    #[test]
    fn the_rings_have_only_sidecars_with_requests_that_the_change_touches() {
        let usages = [("cart", Usage::Never), ("batch", Usage::Likely), ("web", Usage::Recent)];
        let traffic = usages
            .map(|(node, usage)| (node.to_owned(), SidecarTraffic { usage, ..SidecarTraffic::default() }));
        let sidecars = ["cart", "old", "batch", "web"].map(|node| (node.to_owned(), true));
        let known = (&traffic.into(), &BTreeMap::new());
        assert_eq!(rollout_order(&sidecars, known, "m"), ["web", "batch"]);
        assert_eq!(rollout_order(&sidecars[..2], known, "m"), ["old", "cart"]);
    }

    #[test]
    fn a_rollout_request_is_parsed_with_defaults_counts_and_percentages() {
        let read = |value: Value| -> Result<Rollout, String> {
            let candidates: RolloutRequest =
                serde_json::from_value(value).map_err(|error| error.to_string())?;
            new_rollout(&candidates, BTreeMap::new(), String::new())
                .map_err(|problem| problem.detail().to_owned())
        };
        let usual = read(json!({})).unwrap();
        assert_eq!((usual.every_ms, usual.max_error_percent, usual.rings.len()), (300_000, 1.0, 4));
        let all = json!({ "rings": [1, "20 %"], "every": "5s", "max_error_rate": 0.5, "max_p99": "300ms", "min_requests": 0 });
        let read_all = read(all).unwrap();
        assert_eq!(read_all.rings, [Ring::Count(1), Ring::Percent(20)]);
        assert_eq!((read_all.max_error_percent, read_all.max_p99_ms), (0.5, Some(300)));
        for wrong in [
            json!({ "rings": [0] }),
            json!({ "every": "soon" }),
            json!({ "max_error_rate": "x" }),
            json!({ "ring": 1 }),
        ] {
            assert!(read(wrong.clone()).is_err(), "{wrong}");
        }
    }
}
