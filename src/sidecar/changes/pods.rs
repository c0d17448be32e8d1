//! Keeps the shared entries of other namespaces from a pod: in what the servers of the store give it, and in what members
//! ask it. `config` says which entries concern it. Of routes and policies it gets those for Services that it may be able to call.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use xxhash_rust::xxh64::xxh64;

use crate::{
    core::rollout::{RequestStats, Rollout, RolloutChange},
    http::canary::ROLLOUTS,
};
use outrigger_config::{PodNeeds, Record, RecordKind, Succession};
use outrigger_process::state::ProcessState;
use outrigger_store::{EntryView, Level, PodEntries, Readable as _, Scan, Store};
use outrigger_store_core::{
    key::{Key, Revision},
    kv::Kv,
    outcome::{Change, Versioned},
};
use outrigger_types::{
    CollectMap as _,
    kubernetes::{Pod, SERVICES_PREFIX, Service, is_of_cluster, namespace_of},
};

/// What the servers of the store give to pods.
#[derive(Debug, Default)]
pub struct EntriesForPods {
    records: Parsed<Record>,
    /// For Services: whether only a rule lets a caller in.
    guarded: Parsed<bool>,
}

/// Each pod asks about the same values, on the thread of the heartbeats, so they are parsed once.
pub(crate) type Parsed<T> = Mutex<HashMap<(Key, Revision), (u64, T)>>;

/// The entries that the pods of one account get.
pub(crate) struct PodView<'a> {
    needs: PodNeeds<'a>,
    /// The namespaces into which a rule may allow them, once a route or policy has asked.
    open: OnceCell<BTreeSet<String>>,
    rules: Box<dyn Fn() -> Vec<Record> + 'a>,
    is_guarded: Box<dyn Fn(&str) -> bool + 'a>,
}

impl<'a> PodView<'a> {
    /// For a question to a pod, with these `records`. Takes every Service for guarded, so it may leave out a route that the
    /// pod has.
    pub(crate) fn new(service: &'a str, records: &'a [Record]) -> Self {
        let (needs, rules) = (PodNeeds::new(service, records), Box::new(|| records.to_vec()));
        Self { needs, open: OnceCell::new(), rules, is_guarded: Box::new(|_| true) }
    }

    pub(crate) fn includes(&self, record: &Record) -> bool {
        let is_closed = |(namespace, name): &(&str, &str)| {
            let opened = || (self.rules)().iter().filter_map(|rule| self.needs.opened_by(rule)).collect();
            let open = self.open.get_or_init(opened);
            !open.contains("*")
                && !open.contains(*namespace)
                && (self.is_guarded)(&format!("{SERVICES_PREFIX}{namespace}/{name}"))
        };
        self.needs.includes(record)
            && !self.needs.foreign_services(record).is_some_and(|all| all.iter().all(is_closed))
    }

    fn includes_text(&self, key: &str, text: &str) -> bool {
        Record::from_key(key, Bytes::copy_from_slice(text.as_bytes()))
            .is_some_and(|record| self.includes(&record))
    }
}

/// Returns which entries a question to a member of `service` may have, among `records` and their changes.
pub(crate) fn entries_of<'a>(
    state: &ProcessState,
    service: &'a str,
    records: &'a [Record],
) -> Box<dyn Fn(&Record) -> bool + 'a> {
    if state.tenants.is_pod(service) {
        let view = PodView::new(service, records);
        return Box::new(move |record| view.includes(record));
    }
    let succession = Succession::of(records);
    Box::new(move |record| record.is_readable_by(service, &succession))
}

impl PodEntries for EntriesForPods {
    fn view<'a>(&'a self, kv: &'a Kv, service: &'a str) -> EntryView<'a> {
        let rules = move || {
            let entries = kv.with_prefix(RecordKind::Intention.prefix()).chain(kv.with_prefix(ROLLOUTS));
            entries.flat_map(|(key, entry)| self.records_in(key, entry)).collect()
        };
        let is_guarded = move |key: &str| {
            Key::new(key).is_ok_and(|key| kv.get(&key).is_some_and(|entry| self.is_guarded(&key, entry)))
        };
        let view = PodView {
            needs: self.needs(kv, service),
            open: OnceCell::new(),
            rules: Box::new(rules),
            is_guarded: Box::new(is_guarded),
        };
        Box::new(move |key, entry| {
            if key.as_str().starts_with(ROLLOUTS) {
                return self.part_of_rollout(kv, &view, entry);
            }
            view.includes(&self.record(key, entry)?).then(|| entry.value.clone())
        })
    }

    fn changes_view(&self, kv: &Kv, service: &str, Change { key, before, after, .. }: &Change) -> bool {
        let states = [before, after].map(Option::as_ref);
        let for_callers =
            || kv.with_prefix(RecordKind::Route.prefix()).chain(kv.with_prefix(RecordKind::Policy.prefix()));
        if let Some((namespace, name)) =
            key.as_str().strip_prefix(SERVICES_PREFIX).and_then(|rest| rest.split_once('/'))
        {
            let [old, new] = states.map(|entry| entry.is_some_and(|entry| self.is_guarded(key, entry)));
            let port = format!("{name}.{namespace}_");
            let names_it = |(key, entry): (&Key, &Versioned)| {
                key.as_str().contains(&port) || String::from_utf8_lossy(&entry.value).contains(&port)
            };
            return old != new && for_callers().any(names_it);
        }
        if let Some(from) = key.as_str().strip_prefix(RecordKind::Canary.prefix()) {
            let [old, new] = states.map(|entry| self.record(key, entry?)?.field("to"));
            return old != new && old.iter().chain(&new).any(|to| is_of_cluster(from) || is_of_cluster(to));
        }
        let needs = self.needs(kv, service);
        let [old, new]: [BTreeSet<String>; 2] = states.map(|entry| {
            let records = entry.into_iter().flat_map(|entry| self.records_in(key, entry));
            records.filter_map(|rule| needs.opened_by(&rule)).collect()
        });
        old != new && for_callers().next().is_some()
    }
}

impl EntriesForPods {
    fn needs<'a>(&self, kv: &Kv, service: &'a str) -> PodNeeds<'a> {
        let canaries = kv.with_prefix(RecordKind::Canary.prefix());
        PodNeeds::new(
            service,
            &canaries.filter_map(|(key, entry)| self.record(key, entry)).collect::<Vec<_>>(),
        )
    }

    fn record(&self, key: &Key, entry: &Versioned) -> Option<Record> {
        let record = Record::from_key(key.as_str(), entry.value.clone())?;
        Some(parse_once(&self.records, key, entry, || record))
    }

    /// The entry itself, or those that a rollout brings.
    fn records_in(&self, key: &Key, entry: &Versioned) -> Vec<Record> {
        if !key.as_str().starts_with(ROLLOUTS) {
            return self.record(key, entry).into_iter().collect();
        }
        let changes =
            serde_json::from_slice::<Rollout>(&entry.value).into_iter().flat_map(|rollout| rollout.changes);
        changes.filter_map(|(key, change)| Record::from_key(&key, change.text?.into())).collect()
    }

    /// Whether all pods of a Service have a sidecar, and are in its namespace.
    fn is_guarded(&self, key: &Key, entry: &Versioned) -> bool {
        parse_once(&self.guarded, key, entry, || {
            let namespace =
                key.as_str().strip_prefix(SERVICES_PREFIX).and_then(|rest| rest.split('/').next());
            let is_own = |pod: &Pod| pod.identity.as_deref().and_then(namespace_of) == namespace;
            serde_json::from_slice::<Service>(&entry.value)
                .is_ok_and(|one| one.is_meshed && one.pods.iter().all(is_own))
        })
    }

    /// Returns the rollout with the changes as the pod would see them, and without its figures and notes.
    fn part_of_rollout(&self, kv: &Kv, view: &PodView<'_>, entry: &Versioned) -> Option<Bytes> {
        let rollout: Rollout = serde_json::from_slice(&entry.value).ok()?;
        let part = |(name, RolloutChange { text, seen }): (String, RolloutChange)| {
            let key = Key::new(&name).ok()?;
            let has_old =
                kv.get(&key).and_then(|old| self.record(&key, old)).is_some_and(|old| view.includes(&old));
            let text = text.filter(|text| view.includes_text(&name, text));
            (has_old || text.is_some())
                .then_some((name, RolloutChange { text, seen: if has_old { seen } else { 0 } }))
        };
        let rollout = Rollout {
            changes: rollout.changes.into_iter().filter_map(part).collect_map(),
            mark: String::new(),
            touched: None,
            before: RequestStats::default(),
            passed: Vec::new(),
            reason: None,
            author: String::new(),
            note: serde_json::Value::Null,
            ..rollout
        };
        serde_json::to_vec(&rollout).ok().map(Bytes::from)
    }
}

/// Returns the part of the `proposed` entries that a member of `service` would have, and the `changed` keys that it would notice.
pub(crate) fn part_of_ballot(
    state: &ProcessState,
    service: &str,
    proposed: &[Record],
    changed: &HashSet<String>,
) -> (Vec<(String, Bytes)>, HashSet<String>) {
    let includes = entries_of(state, service, proposed);
    let shared = state.running().shared;
    let entries = proposed.iter().filter(|record| includes(record));
    let entries: Vec<_> = entries.map(|record| (record.key(), record.text.clone())).collect();
    let present = shared.records.iter().filter(|one| includes(&one.record)).map(|one| one.record.key());
    let keys = entries.iter().map(|(key, _)| key.clone()).chain(present);
    let changed = keys.filter(|key| changed.contains(key)).collect();
    (entries, changed)
}

/// Returns the `changes` as a member of `service` would see them; `None` deletes an entry.
pub(crate) fn part_of_changes(
    state: &ProcessState,
    service: &str,
    changes: &BTreeMap<String, Option<String>>,
) -> BTreeMap<String, Option<String>> {
    let present: Vec<Record> = state.running().shared.records.iter().map(|one| one.record.clone()).collect();
    let includes = entries_of(state, service, &present);
    let has: HashSet<String> = present.iter().filter(|record| includes(record)).map(Record::key).collect();
    let part = |(key, text): (&String, &Option<String>)| {
        let is_included =
            |text: &String| Record::from_key(key, text.clone().into()).is_some_and(|new| includes(&new));
        let text = text.clone().filter(is_included);
        (text.is_some() || has.contains(key)).then(|| (key.clone(), text))
    };
    changes.iter().filter_map(part).collect_map()
}

/// Waits until this sidecar knows whether the mesh has pods. Before that, the patterns of its rules would reach too far.
pub(crate) async fn until_tenants_are_known(store: &Store, state: &ProcessState) {
    let scan = Scan { prefix: SERVICES_PREFIX.to_owned(), after: None, limit: 1 };
    while store.embedded().is_some() && !state.tenants.has_namespaces() {
        if store.scan(&scan, Level::Eventual).await.is_ok_and(|page| page.entries.is_empty()) {
            return;
        }
        tokio::time::sleep(TENANTS_INTERVAL).await;
    }
}

pub(crate) fn parse_once<T: Clone>(
    parsed: &Parsed<T>,
    key: &Key,
    entry: &Versioned,
    parse: impl FnOnce() -> T,
) -> T {
    let (mut parsed, at) =
        (parsed.lock().unwrap_or_else(PoisonError::into_inner), (key.clone(), entry.modified));
    // A store that was restored uses its revisions again.
    let hash = xxh64(&entry.value, 0);
    if let Some((_, known)) = parsed.get(&at).filter(|(known, _)| *known == hash) {
        return known.clone();
    }
    if parsed.len() >= MAX_PARSED {
        parsed.clear();
    }
    let new = parse();
    parsed.insert(at, (hash, new.clone()));
    new
}

/// Twice the entries that a cluster may have.
const MAX_PARSED: usize = 2 * outrigger_config::CLUSTER_FACTOR * outrigger_config::MAX_RECORDS;
const TENANTS_INTERVAL: Duration = Duration::from_millis(50);
