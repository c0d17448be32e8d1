//! History of shared configuration: its state at a revision, the changes since with their authors, and reverts in one
//! transaction. `documents` builds the responses.

mod after_loss;
mod apply;
mod bundle;
mod documents;
pub(super) mod entry;
mod owned;
mod ownership;
mod plan;
mod proposal;
mod revert;
pub(crate) mod rollout;
#[cfg(test)]
mod tests;

use outrigger_admin::body::Body;
use outrigger_admin::changes::StateOperation;
use outrigger_api::shared::{SharedDiff, SharedLog, SharedState};
use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use http::{Request, StatusCode};

pub use self::{
    bundle::{BUNDLE_KEY, NUMBERS_KEY},
    owned::{NO_ROOM, OwnedChange, apply_owned, vote_on_owned},
    ownership::APPLIED_PREFIX,
};
use super::canary::ROLLOUTS;
use crate::{
    backend::{SharedBackend, SidecarsQuery},
    rule_name,
};
use outrigger_admin::{
    Problem,
    kv::with_timeout,
    query::{Query, parse_flag},
    response::{self, AdminResponse},
};
use outrigger_config::{CLUSTER_FACTOR, MAX_RECORD_BYTES, MAX_RECORDS, closest};
use outrigger_store::{
    Historical as _, Level, Readable as _, Scan, Store, StoreError,
    events::{EVENTS_PREFIX, Event},
};
use outrigger_store_core::{
    key::{Key, Revision},
    outcome::{Change, Versioned},
};
use outrigger_types::RecordKind;

/// A point in the history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Moment {
    Now,
    At(Revision),
    /// A time in milliseconds since 1970.
    Time(u64),
}

/// The shared configuration at a revision.
#[derive(Debug)]
struct Entries {
    revision: Revision,
    items: BTreeMap<Key, Versioned>,
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct HistoryEntry {
    revision: Revision,
    at_ms: u64,
    author: Arc<str>,
    key: Key,
    /// Its text before and after.
    texts: [Option<Bytes>; 2],
    /// The new state of a canary or a rollout.
    state: Option<String>,
    /// For the key of a server's events, one of them.
    event: Option<Event>,
}

/// Handles a request.
pub(super) async fn handle(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    operation: StateOperation,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    match operation {
        StateOperation::Revert => return revert::handle(backend, store, request).await,
        StateOperation::Apply => return apply::handle(backend, store, request).await,
        StateOperation::At | StateOperation::Diff | StateOperation::Log | StateOperation::Sidecars => {}
    }
    let mut query = Query::parse(request.uri().query())?;
    Ok(match operation {
        StateOperation::At => {
            let at = query.take_as("at", EXPECTED_MOMENT, moment)?.unwrap_or(Moment::Now);
            query.finish()?;
            response::document(&with_timeout(state_at(store, at)).await?)
        }
        StateOperation::Diff => {
            let from = query.take_as("from", EXPECTED_MOMENT, moment)?;
            let to = query.take_as("to", EXPECTED_MOMENT, moment)?.unwrap_or(Moment::Now);
            query.finish()?;
            response::document(&with_timeout(diff(store, from, to)).await?)
        }
        StateOperation::Sidecars => {
            let params = SidecarsQuery {
                key: query.take("key"),
                revision: query.take_as("revision", "a revision", |text| text.parse().ok())?.map(Revision),
                wait: query.take_wait()?.unwrap_or(DEFAULT_WAIT),
                is_for_change: query
                    .take_as("concerned", "`true`, `false` or empty", parse_flag)?
                    .unwrap_or(false),
            };
            query.finish()?;
            response::document(&Arc::clone(backend).sidecars(params).await?)
        }
        StateOperation::Log | StateOperation::Revert | StateOperation::Apply => {
            let limit = query.take_limit()?.unwrap_or(DEFAULT_LOG_LIMIT);
            let after = query.take_as("after", "a revision", |text| text.parse().ok())?.map(Revision);
            query.finish()?;
            response::document(&with_timeout(log(store, after, limit)).await?)
        }
    })
}

async fn state_at(store: &Store, at: Moment) -> Result<SharedState, Problem> {
    let revision = resolve(store, at).await?;
    Ok(documents::state(&entries(store, revision).await?))
}

/// Changes between two revisions; `from` defaults to the first one in the history.
async fn diff(store: &Store, from: Option<Moment>, to: Moment) -> Result<SharedDiff, Problem> {
    let from = match from {
        Some(from) => resolve(store, from).await?,
        None => oldest(store).await?,
    };
    let to = resolve(store, to).await?;
    if from > to {
        return Err(Problem::bad_request(format!("revision {from} is after revision {to}; swap them")));
    }
    let (before, after) = (entries(store, from).await?, entries(store, to).await?);
    let (events, bundles) = (history(store, from, to).await?, bundle::between(store, from, to).await);
    Ok(documents::diff(&before, &after, &events, &bundles))
}

/// The latest changes, newest first. With `after`, the earliest ones after that revision, and of whole revisions; if the history
/// does not have it, from its start.
async fn log(store: &Store, after: Option<Revision>, limit: usize) -> Result<SharedLog, Problem> {
    let mut to = resolve(store, Moment::Now).await?;
    let oldest = oldest(store).await?;
    let from = after.filter(|after| (oldest..=to).contains(after)).unwrap_or(oldest);
    let prefixes = [&RecordKind::ALL.map(RecordKind::prefix)[..], &[ROLLOUTS, EVENTS_PREFIX]].concat();
    let entries = history_of(store, &prefixes, from, to).await?;
    let shown = if after.is_some() {
        to = entries.get(limit - 1).map_or(to, |last| last.revision);
        &entries[..entries.partition_point(|entry| entry.revision <= to)]
    } else {
        &entries[entries.len().saturating_sub(limit)..]
    };
    let before = shown.first().map_or(to, |first| Revision(first.revision.0.saturating_sub(1)));
    let bundles = bundle::between(store, before, to).await;
    Ok(outrigger_rt::run_blocking(|| documents::log(to, oldest, shown.iter().rev(), &bundles)))
}

/// The first revision in the history.
async fn oldest(store: &Store) -> Result<Revision, Problem> {
    match store.changes(RecordKind::ALL[0].prefix(), Revision(0)).await {
        Ok(_) => Ok(Revision(0)),
        Err(StoreError::Compacted { oldest }) => Ok(Revision(oldest.0.saturating_sub(1))),
        Err(error) => Err(error.into()),
    }
}

/// Resolves a moment to a revision. Fails for a revision in the future.
async fn resolve(store: &Store, moment: Moment) -> Result<Revision, Problem> {
    let scan = Scan { limit: 1, ..Scan::default() };
    let now = store.scan(&scan, Level::Strong).await?.revision;
    match moment {
        Moment::Now => Ok(now),
        Moment::At(revision) if revision > now => {
            Err(Problem::not_found(format!("revision {revision} does not exist yet; the store is at {now}")))
        }
        Moment::At(revision) => Ok(revision),
        Moment::Time(at_ms) => Ok(store.revision_at(at_ms).await.map_err(history_error)?.min(now)),
    }
}

async fn entries(store: &Store, revision: Revision) -> Result<Entries, Problem> {
    entries_within(store, revision, MAX_READ).await
}

async fn entries_within(
    store: &Store,
    revision: Revision,
    (max_entries, max_bytes): (usize, usize),
) -> Result<Entries, Problem> {
    let mut entries = Entries { revision, items: BTreeMap::new() };
    let (mut count, mut bytes) = (0, 0);
    for kind in RecordKind::ALL {
        let mut scan = Scan { prefix: kind.prefix().to_owned(), after: None, limit: PAGE_SIZE };
        loop {
            let page = match store.scan_at(revision, &scan).await {
                // A server of release 0.5 keeps no long history of them, so they count as unchanged.
                Err(StoreError::Compacted { .. }) if kind == RecordKind::Task => {
                    store.scan(&scan, Level::Strong).await?
                }
                page => page.map_err(history_error)?,
            };
            // Canaries stay after they have ended, and must not keep anything else from being changed.
            for (key, entry) in page.entries.iter().filter(|_| kind != RecordKind::Canary) {
                (count, bytes) = (count + 1, bytes + key.as_str().len() + entry.value.len());
            }
            entries.items.extend(page.entries);
            if count > max_entries || bytes > max_bytes {
                let detail = format!(
                    "the shared configuration has more than {max_entries} entries or {} MiB",
                    max_bytes >> 20
                );
                return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
            }
            match page.next {
                Some(next) => scan.after = Some(next),
                None => break,
            }
        }
    }
    Ok(entries)
}

/// Changes after `after`, up to and including `to`, oldest first.
async fn history(store: &Store, after: Revision, to: Revision) -> Result<Vec<HistoryEntry>, Problem> {
    history_of(store, &RecordKind::ALL.map(RecordKind::prefix), after, to).await
}

/// Like [`history`], for keys with one of these prefixes.
async fn history_of(
    store: &Store,
    prefixes: &[&str],
    after: Revision,
    to: Revision,
) -> Result<Vec<HistoryEntry>, Problem> {
    let mut events = Vec::new();
    for prefix in prefixes {
        let mut cursor = after;
        while cursor < to {
            let (changes, reached) = match store.changes(prefix, cursor).await {
                // As in `entries_within`.
                Err(StoreError::Compacted { oldest })
                    if [RecordKind::Task.prefix(), EVENTS_PREFIX].contains(prefix)
                        && oldest.0 > cursor.0 + 1 =>
                {
                    (Vec::new(), Revision(oldest.0 - 1))
                }
                changes => changes.map_err(history_error)?,
            };
            if reached <= cursor {
                break;
            }
            cursor = reached;
            events.extend(
                changes.into_iter().filter(|change| change.revision <= to).flat_map(HistoryEntry::all_of),
            );
        }
    }
    events.sort_by(|one, other| (one.revision, &one.key).cmp(&(other.revision, &other.key)));
    Ok(events)
}

impl Entries {
    /// The name of the entry that somebody probably means who writes `name`, which no entry of `kind` has.
    fn similar_name(&self, kind: RecordKind, name: &str) -> Option<&str> {
        let names = self.items.keys().filter_map(|key| key.as_str().strip_prefix(kind.prefix()));
        closest(&rule_name(name.strip_prefix(kind.prefix()).unwrap_or(name)), names, &[])
    }
}

impl HistoryEntry {
    fn all_of(change: Change) -> Vec<Self> {
        if !change.key.as_str().starts_with(EVENTS_PREFIX) {
            return vec![Self::of(change)];
        }
        let entry = |event: Event| Self {
            revision: change.revision,
            at_ms: event.at_ms,
            author: event.author.as_str().into(),
            key: change.key.clone(),
            texts: [None, None],
            state: None,
            event: Some(event),
        };
        Event::in_change(&change).into_iter().map(entry).collect()
    }

    fn of(change: Change) -> Self {
        let Change { revision, at_ms, author, key, before, after } = change;
        let has_state = ["canaries/", "rollouts/"].iter().any(|prefix| key.as_str().starts_with(prefix));
        let state = after.as_ref().filter(|_| has_state).and_then(|entry| {
            Some(
                serde_json::from_slice::<serde_json::Value>(&entry.value).ok()?["state"].as_str()?.to_owned(),
            )
        });
        Self {
            revision,
            at_ms,
            author,
            key,
            texts: [before, after].map(|entry| Some(entry?.value)),
            state,
            event: None,
        }
    }
}

/// Parses a revision or an RFC 3339 time.
fn moment(text: &str) -> Option<Moment> {
    if text.bytes().all(|byte| byte.is_ascii_digit()) {
        return text.parse().ok().map(|revision| Moment::At(Revision(revision)));
    }
    let at = humantime::parse_rfc3339_weak(text).ok()?;
    let at_ms = at.duration_since(UNIX_EPOCH).ok()?.as_millis();
    u64::try_from(at_ms).ok().map(Moment::Time)
}

/// Reports that a revision is no longer in the history, with the first one that is.
fn history_error(error: StoreError) -> Problem {
    let StoreError::Compacted { oldest } = error else { return error.into() };
    let first = oldest.0.saturating_sub(1);
    let detail = format!("the history no longer has this revision; it starts at revision {first}");
    Problem::new(StatusCode::GONE, detail).with_oldest(first)
}

/// Default wait for the sidecars to apply a revision.
const DEFAULT_WAIT: Duration = Duration::from_secs(2);
const EXPECTED_MOMENT: &str = "a revision, or a time such as 2026-01-31T14:02:00Z";
/// Entries per page.
const PAGE_SIZE: usize = 500;
/// Most entries and bytes, apart from those for a Kubernetes cluster; sidecars apply fewer.
const MAX_GENERAL: (usize, usize) = (4000, 4 << 20);
/// Most entries and bytes up to which the objects of a cluster may add more.
const MAX_OF_CLUSTER: (usize, usize) = (CLUSTER_FACTOR * MAX_RECORDS, CLUSTER_FACTOR * MAX_RECORD_BYTES);
/// Most entries and bytes that are read. A full cluster leaves room for the operator.
const MAX_READ: (usize, usize) = (MAX_GENERAL.0 + MAX_OF_CLUSTER.0, MAX_GENERAL.1 + MAX_OF_CLUSTER.1);
/// Default number of changes in a list.
const DEFAULT_LOG_LIMIT: usize = 50;
