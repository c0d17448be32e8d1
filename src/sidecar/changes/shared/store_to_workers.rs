//! Brings shared routes, rules and policies from the store to the workers: reads them, watches their changes, and
//! passes each change to the reloader. That merges them with the file, and `directory/publish.rs` swaps the snapshot
//! that the workers read.
//!
//! Each reading passes the sidecar's [`Memory`], which keeps the entries that the store has lost.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{select_all, try_join_all};
use tokio::sync::{mpsc, watch};

use super::{
    as_entries,
    local_copy::Saved,
    loss_check::{self, Expectation},
    recall::{self, Recollection},
    recent_changes::{self, Write},
    rollouts::{PREFIXES, StoredConfig},
};
use outrigger_process::{
    records::{SharedRecords, StoredRecord},
    reload::ReloadHandle,
    state::ProcessState,
};
use outrigger_rt::clock;
use outrigger_store::{
    Level, Readable as _, Replicated as _, Role, Scan, Store, StoreError, StoreWatch, Watch as _,
    Watchable as _,
};
use outrigger_store_core::{
    key::Revision,
    outcome::Change,
    stamps::{
        Journal, STAMPS_PREFIX,
        memory::{Memory, Reading, recall::Told},
    },
};
use outrigger_telemetry::metrics::SharedMetrics;
use outrigger_types::{Backoff, Mono, RecordKind};

/// Changes within this time are applied together.
const BATCH_WINDOW: Duration = Duration::from_millis(5);
/// Delay before a store that did not respond is queried again.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2) };
/// After a start, the shared configuration is read with a quorum. Without a quorum, the state of a single server, which
/// may be outdated, is read after this time.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the quorum read is retried after that.
const QUORUM_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Entries per page.
const PAGE_SIZE: usize = 500;
/// Interval at which the age of the data is measured.
const AGE_INTERVAL: Duration = Duration::from_millis(500);

/// Follows the store.
pub(super) struct Follower {
    store: Store,
    reload: ReloadHandle,
    persist_tx: watch::Sender<Option<Saved>>,
    state: Arc<ProcessState>,
    /// Records that are applied.
    applied: Arc<SharedRecords>,
    /// The same without the changes of rollouts.
    own: Arc<SharedRecords>,
    memory: Arc<Memory>,
    /// What the store has.
    content: Content,
    /// The highest revision that the store has shown since it was last read as a whole.
    highest: Revision,
    started: Mono,
    /// Whether the applied records are a local copy, and the first read has not succeeded yet.
    has_old_copy: bool,
    /// Whether a quorum read has succeeded since the start.
    has_quorum_read: bool,
    /// Set when the authorization rules of the store are applied.
    rules_applied: watch::Sender<bool>,
}

/// The store at one revision.
#[derive(Default)]
struct Content {
    /// The ID of the store with its epoch; `None` while any epoch would answer.
    store_id: Option<u64>,
    revision: Revision,
    entries: StoredConfig,
    journal: Journal,
    /// A server of release 0.6 does not show the journal to a pod.
    has_journal: bool,
}

impl Content {
    fn update(&mut self, key: &str, value: Option<(Bytes, Revision)>) {
        if key.starts_with(STAMPS_PREFIX) {
            self.journal.update(key, value.as_ref().map(|(text, _)| &text[..]));
        } else {
            self.entries.update(key, value);
        }
    }

    fn watches(&self, store: &Store, after: Revision) -> Vec<StoreWatch> {
        let prefixes = PREFIXES.into_iter().chain(self.has_journal.then_some(STAMPS_PREFIX));
        prefixes.map(|prefix| store.watch(prefix, after)).collect()
    }
}

/// Why reading or watching ended.
enum FollowError {
    /// Everything must be read again.
    Resync,
    /// The store does not respond.
    Store(StoreError),
    /// The process is shutting down.
    ShuttingDown,
}

impl From<StoreError> for FollowError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Compacted { .. } => Self::Resync,
            error => Self::Store(error),
        }
    }
}

impl Follower {
    pub(super) fn new(
        store: Store,
        reload: ReloadHandle,
        (state, first): (Arc<ProcessState>, Saved),
        persist_tx: watch::Sender<Option<Saved>>,
        rules_applied: watch::Sender<bool>,
    ) -> Self {
        let revision = first.records.revision;
        if let Some(store) = store.embedded() {
            store.record_applied_revision(revision);
        }

        // The operator has moved this sidecar from the built-in store to etcd, which has lost nothing.
        let has_moved = store.embedded().is_none() && first.memory.store().is_some();
        let Saved { records: own, memory, .. } = if has_moved { Saved::default() } else { first.clone() };
        state.update(|running| running.memory = Arc::clone(&memory));

        Self {
            store,
            reload,
            persist_tx,
            state,
            applied: first.records,
            content: Content { store_id: memory.store(), revision: own.revision, ..Content::default() },
            highest: own.revision,
            own,
            memory,
            started: clock::now(),
            has_old_copy: first.exists,
            has_quorum_read: false,
            rules_applied,
        }
    }

    /// Follows the store until the reloader ends. `recollections` has a sender only on a server with an application.
    pub(super) async fn run(mut self, mut recollections: mpsc::Receiver<Recollection>) {
        let (mut retries, mut is_logged) = (0_u32, false);
        loop {
            let Err(error) = match self.read(&mut recollections).await {
                Ok(()) => {
                    (retries, is_logged) = (0, false);
                    self.watch(&mut recollections).await
                }
                Err(error) => Err(error),
            };
            match error {
                FollowError::ShuttingDown => return,
                FollowError::Resync => continue,
                // A store has no quorum yet during its bootstrap.
                FollowError::Store(error)
                    if is_logged || clock::now().since(self.started) < QUORUM_TIMEOUT =>
                {
                    tracing::debug!(%error, "store unavailable; retrying");
                }
                FollowError::Store(error) => {
                    tracing::warn!(%error, "shared configuration unavailable; using last known version");
                    is_logged = true;
                }
            }
            tokio::time::sleep(BACKOFF.delay(retries)).await;
            retries = retries.saturating_add(1);
        }
    }

    /// Replaces the local copy with what a single server has, if that is newer. Without a quorum, clients are accepted with
    /// these rules while the quorum read still waits.
    async fn update_copy(
        &mut self,
        recollections: &mut mpsc::Receiver<Recollection>,
    ) -> Result<(), FollowError> {
        let content = tokio::select! {
            scanned = self.scan(Level::Eventual) => scanned?,
            Some(recollection) = recollections.recv() => return self.recall_without_quorum(recollection).await.map(drop),
        };
        if content.revision <= self.content.revision {
            return Ok(());
        }
        self.replace(content, 0).await
    }

    /// Applies the whole content of the store. `at` is the time of the changes in it, or 0 if that is unknown.
    async fn replace(&mut self, mut content: Content, at: u64) -> Result<(), FollowError> {
        content.entries.reuse(&self.applied.items);
        let mut writes = content.entries.writes_since(&self.content.entries, self.content.revision, at);
        if self.state.tenants.is_pod(&self.state.running().bundle.directory.local.name) {
            // A pod also loses the routes and policies of services that it may no longer call.
            writes.retain(|write| !matches!(&write.states, [Some(old), None] if matches!(old.kind, RecordKind::Route | RecordKind::Policy)));
        }

        let is_kept = |known: &StoredRecord| self.memory.kept().contains_key(&known.record.key());
        let has_older_entry =
            self.own.items.iter().any(|known| content.entries.has_older(known) && !is_kept(known));
        if !content.has_journal {
            // Otherwise all of its records would count as lost.
            content.journal = self.memory.journal().clone();
        }

        self.highest = content.revision;
        self.content = content;
        self.remember(has_older_entry);
        self.apply(writes).await
    }

    /// Reads everything and applies it.
    async fn read(&mut self, recollections: &mut mpsc::Receiver<Recollection>) -> Result<(), FollowError> {
        let server_changed = self.store.server_changed();
        if self.has_old_copy {
            self.update_copy(recollections).await?;
        }

        let level = if self.has_quorum_read { Level::Eventual } else { Level::Strong };
        let scanned = tokio::select! {
            scanned = self.scan(level) => scanned,
            Some(recollection) = recollections.recv(), if !self.has_quorum_read => {
                return self.recall_without_quorum(recollection).await.map(drop);
            }
            () = server_changed, if !self.has_quorum_read => return Err(FollowError::Resync),
        };
        let mut content = match scanned {
            Err(FollowError::Store(_))
                if !self.has_quorum_read && clock::now().since(self.started) >= QUORUM_TIMEOUT =>
            {
                self.scan(Level::Eventual).await?
            }
            scanned => {
                let scanned = scanned?;
                (self.has_quorum_read, self.has_old_copy) = (true, false);
                scanned
            }
        };
        if content.revision < self.content.revision {
            // A single isolated replica may lag behind for any time. A quorum read confirms that the store is really
            // behind.
            content = self.scan(Level::Strong).await?;
        } else if content.revision < self.highest
            && let Ok(confirmed) = self.scan(Level::Strong).await
        {
            if confirmed.revision < self.highest && confirmed.store_id == self.content.store_id {
                // Only the keys of applications may be affected, which the journal does not show.
                Arc::make_mut(&mut self.memory).note_loss();
            }
            content = confirmed;
        }
        self.has_old_copy = false;

        let mut at = if *self.rules_applied.borrow() { clock::wall_ms() / 1000 } else { 0 };
        let is_other_epoch = self.content.store_id.is_some() && self.content.store_id != content.store_id;
        if content.revision < self.content.revision || is_other_epoch {
            recent_changes::forget(&self.state);
            self.content.entries = StoredConfig::default();
            at = 0;
        }
        self.replace(content, at).await?;

        // Even an empty configuration is saved, because the next start may happen without a quorum.
        if self.is_complete() && self.persist_tx.borrow().is_none() {
            self.persist();
        }
        Ok(())
    }

    /// Whether the content can be relied on. The state of another server can be trusted like one's own. An own replica may be
    /// incomplete shortly after its creation.
    fn is_complete(&self) -> bool {
        self.has_quorum_read
            || (self.store.role() == Role::Watcher && self.content.revision > Revision::default())
    }

    /// Reads all entries as they were at one revision.
    async fn scan(&self, level: Level) -> Result<Content, FollowError> {
        let mut content =
            Content { store_id: self.store.asked_id(), has_journal: true, ..Content::default() };
        let mut revisions = BTreeSet::new();
        for prefix in PREFIXES.into_iter().chain([STAMPS_PREFIX]) {
            let mut scan = Scan { prefix: prefix.to_owned(), after: None, limit: PAGE_SIZE };
            loop {
                let page = match self.store.scan(&scan, level).await {
                    Err(StoreError::Denied(_)) if prefix == STAMPS_PREFIX => {
                        content.has_journal = false;
                        break;
                    }
                    page => page?,
                };
                revisions.insert(page.revision);
                for (key, entry) in page.entries {
                    content.update(key.as_str(), Some((entry.value, entry.modified)));
                }
                match page.next {
                    Some(next) => scan.after = Some(next),
                    None => break,
                }
            }
        }

        let [oldest, newest] =
            [revisions.first(), revisions.last()].map(|end| end.copied().unwrap_or_default());
        content.revision = newest;
        if oldest != newest {
            // Some pages may have a transaction that others lack. Its changes complete it.
            let mut watches = content.watches(&self.store, oldest);
            for Change { key, after, .. } in align_watches(&mut watches, newest).await? {
                content.update(key.as_str(), after.map(|entry| (entry.value, entry.modified)));
            }
            content.revision = watches.iter().map(StoreWatch::seen).min().unwrap_or(newest);
        }

        // Otherwise the pages may be from two epochs.
        if content.store_id == self.store.asked_id() { Ok(content) } else { Err(FollowError::Resync) }
    }

    /// Applies each change, until an error occurs.
    async fn watch(
        &mut self,
        recollections: &mut mpsc::Receiver<Recollection>,
    ) -> Result<Infallible, FollowError> {
        let mut watches = self.content.watches(&self.store, self.content.revision);
        let timeout = if self.has_quorum_read { Duration::MAX } else { QUORUM_RETRY_INTERVAL };
        let known_id = self.store.id();
        loop {
            if self.content.store_id != self.store.asked_id() {
                return Err(FollowError::Resync);
            }
            if self.is_complete() && !self.memory.awaits_proof() {
                self.rules_applied.send_if_modified(|is_applied| !std::mem::replace(is_applied, true));
            }

            let expected = Expectation { head: self.content.journal.head(), complete: self.content.revision };
            let result = tokio::select! {
                result = tokio::time::timeout(timeout, next_changes(&mut watches)) => result,
                () = self.store.id_changed(known_id) => return Err(FollowError::Resync),
                Some(recollection) = recollections.recv() => {
                    if !self.has_quorum_read {
                        return self.recall_without_quorum(recollection).await;
                    }
                    if self.recall(&recollection.told).is_none() {
                        continue;
                    }
                    self.recall_if_lost(&recollection.told).await?;
                    return Err(FollowError::Resync);
                }
                () = loss_check::until_loss(&self.store, expected, &mut self.highest) => {
                    // The loss of a restore is no surprise.
                    if self.content.store_id == self.store.asked_id() {
                        Arc::make_mut(&mut self.memory).note_loss();
                    }
                    return Err(FollowError::Resync);
                }
            };
            let mut changes = result.map_err(|_| FollowError::Resync)??;
            tokio::time::sleep(BATCH_WINDOW).await;
            changes.extend(align_watches(&mut watches, self.content.revision).await?);

            if !self.continues_journal(&changes) {
                return Err(FollowError::Resync);
            }
            let writes = changes.into_iter().filter_map(|change| self.record_change(change)).collect();
            self.remember(false);
            self.apply(writes).await?;
        }
    }

    /// Applies the access rules that members have `told`, if the store has really lost them. A server that is only behind must not
    /// apply them before the rest of their change.
    async fn recall_if_lost(&mut self, told: &[Told]) -> Result<(), FollowError> {
        let Ok(confirmed) = self.scan(Level::Strong).await else { return Ok(()) };
        if confirmed.store_id != self.content.store_id || confirmed.revision < self.content.revision {
            // The next reading deals with that, and the members are asked again.
            return Ok(());
        }
        self.replace(confirmed, clock::wall_ms() / 1000).await?;

        self.apply_recalled(told).await
    }

    /// Applies the access rules that members have told to a server that has had no quorum since its start. It may have gone back, or
    /// only be behind. Either way, it would serve callers by older rules. Always ends the present reading.
    async fn recall_without_quorum(&mut self, recollection: Recollection) -> Result<Infallible, FollowError> {
        // The replica may show nothing until there is a leader, so the saved entries stand in for it.
        // Without them it serves nobody, and must not save a copy that has only the recalled rules.
        if self.has_old_copy || !self.own.items.is_empty() {
            self.content.entries = StoredConfig::default();
            for StoredRecord { record, revision } in &self.own.items {
                self.content.entries.update(&record.key(), Some((record.text.clone(), *revision)));
            }
            self.apply_recalled(&recollection.told).await?;
        }
        Err(FollowError::Resync)
    }

    async fn apply_recalled(&mut self, told: &[Told]) -> Result<(), FollowError> {
        let Some(memory) = self.recall(told) else { return Ok(()) };
        tracing::warn!(
            "members know newer access rules than this server; applying those that let no new caller in"
        );
        self.memory = Arc::new(memory);
        self.apply(Vec::new()).await
    }

    fn recall(&self, told: &[Told]) -> Option<Memory> {
        recall::recall(
            self.store.embedded()?,
            &self.memory,
            told,
            &as_entries(&self.content.entries.shared()),
        )
    }

    /// Whether the new records among `changes` follow those that this sidecar has. They do not if the store went back, and has passed
    /// the revision of the watches again.
    fn continues_journal(&self, changes: &[Change]) -> bool {
        let mut journal = self.content.journal.clone();
        for Change { key, after, .. } in changes.iter().filter(|change| change.after.is_some()) {
            journal.update(key.as_str(), after.as_ref().map(|entry| &entry.value[..]));
        }
        journal.continues(&self.content.journal)
    }

    /// Returns `None` for a change of the journal.
    fn record_change(&mut self, change: Change) -> Option<Write> {
        let Change { revision, key, after, .. } = change;
        let is_record = key.as_str().starts_with(STAMPS_PREFIX);
        if is_record && after.is_none() {
            Arc::make_mut(&mut self.memory).forget_record(key.as_str());
        }

        self.content.revision = self.content.revision.max(revision);
        let before = self.content.entries.record(key.as_str());
        self.content.update(key.as_str(), after.map(|entry| (entry.value, entry.modified)));

        // By the clock of this sidecar, which also has the times of its calls.
        (!is_record).then(|| Write {
            states: [before, self.content.entries.record(key.as_str())],
            revision,
            at: clock::wall_ms() / 1000,
            rollout: None,
        })
    }

    /// Lets the memory decide which entries are kept against the present content.
    fn remember(&mut self, has_older_entry: bool) {
        let Content { store_id, revision, entries, journal, .. } = &self.content;
        let reading = Reading { store: *store_id, revision: *revision, journal, has_older_entry };
        let both_sides = || (as_entries(&self.own.items), as_entries(&entries.shared()));
        let memory = Arc::make_mut(&mut self.memory);
        memory.follow(reading, both_sides);

        // The change that this sidecar could not save is not in the store either.
        if self.has_quorum_read && memory.awaits_proof() {
            memory.note_loss();
        }
    }

    /// Applies the records, and remembers the `writes` that have led to them.
    async fn apply(&mut self, mut writes: Vec<Write>) -> Result<(), FollowError> {
        let (node, previous) = (Arc::clone(self.state.running().bundle.node()), self.state.running().shared);
        self.publish(&node).await?;

        // The store's word on a kept entry has changed nothing here.
        let kept = self.memory.kept();
        writes.retain(|write| {
            kept.is_empty() || write.states.iter().flatten().all(|record| !kept.contains_key(&record.key()))
        });
        writes.extend(self.content.entries.writes_of_rollouts(&node, clock::wall_ms() / 1000));
        recent_changes::record(&self.state, &previous, writes);
        Ok(())
    }

    /// Passes the records for the sidecar `node` to the reloader, and saves them.
    async fn publish(&mut self, node: &str) -> Result<(), FollowError> {
        let revision = self.content.revision;
        let entries = self.content.entries.with_kept(&self.memory);
        let records = Arc::new(SharedRecords { revision, items: entries.effective_for(node) });
        let own = SharedRecords { revision, items: entries.shared() };

        // Also if only the revision has changed, because a client may wait for it.
        let is_new = *records != *self.applied;
        if is_new {
            self.reload.apply_shared(Arc::clone(&records)).await.map_err(|_| FollowError::ShuttingDown)?;
            self.applied = records;
            if let Some(store) = self.store.embedded() {
                store.record_applied_revision(revision);
            }
        }

        // Without a rollout they are the applied ones, which need not be in memory twice.
        self.own = if own == *self.applied { Arc::clone(&self.applied) } else { Arc::new(own) };
        if is_new || self.state.running().memory != self.memory {
            self.state.update(|running| running.memory = Arc::clone(&self.memory));
            if is_new || self.is_complete() {
                self.persist();
            }
        }
        Ok(())
    }

    /// Saves the shared configuration without the changes of running rollouts: a change that crashes sidecars must not
    /// be applied again when they restart.
    fn persist(&self) {
        let saved = Saved { records: Arc::clone(&self.own), memory: Arc::clone(&self.memory), exists: true };
        self.persist_tx.send_replace(Some(saved));
    }
}

/// The next changes of any of the watches.
async fn next_changes(watches: &mut [StoreWatch]) -> Result<Vec<Change>, StoreError> {
    select_all(watches.iter_mut().map(|watch| Box::pin(watch.next()))).await.0
}

/// Reads further changes until all watches are at the same revision, `least` or later, so that no transaction is
/// applied in part.
async fn align_watches(watches: &mut [StoreWatch], least: Revision) -> Result<Vec<Change>, StoreError> {
    let mut changes = Vec::new();
    loop {
        let newest = watches.iter().map(StoreWatch::seen).fold(least, Revision::max);
        let batch = try_join_all(watches.iter_mut().map(|watch| watch.catch_up(newest))).await?.concat();
        // Another watch may have advanced meanwhile, so check again.
        if batch.is_empty() {
            return Ok(changes);
        }
        changes.extend(batch);
    }
}

/// Measures how long ago the store was last known to be up to date. Never returns.
pub(super) async fn report_staleness(store: Store, metrics: SharedMetrics) {
    let started = clock::now();
    loop {
        let age = store.progress().since_contact.unwrap_or_else(|| clock::now().since(started));
        metrics.set_staleness(age);
        clock::next_tick(AGE_INTERVAL).await;
    }
}
