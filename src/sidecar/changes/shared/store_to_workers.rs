//! Brings shared routes, rules and policies from the store to the workers: reads them, watches their changes, and
//! passes each change to the reloader. That merges them with the file, and `directory/publish.rs` swaps the snapshot
//! that the workers read.

use std::{collections::BTreeSet, convert::Infallible, sync::Arc, time::Duration};

use futures_util::future::{select_all, try_join_all};
use tokio::sync::watch;

use super::{
    recent_changes::{self, Write},
    rollouts::{PREFIXES, StoredConfig},
};
use outrigger_process::{records::SharedRecords, reload::ReloadHandle, state::ProcessState};
use outrigger_rt::clock;
use outrigger_store::{
    Level, Readable as _, Replicated as _, Role, Scan, Store, StoreError, StoreWatch, Watch as _,
    Watchable as _,
};
use outrigger_store_core::{key::Revision, outcome::Change};
use outrigger_telemetry::metrics::SharedMetrics;
use outrigger_types::{Backoff, Mono, RecordKind};

/// Changes within this time are applied together.
const BATCH_WINDOW: Duration = Duration::from_millis(5);
/// Delay before a store that did not respond is queried again.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(2) };
/// How long a store may be behind the known revision. After that it counts as another store, or one restored from a
/// backup, and its content is applied.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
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
    persist_tx: watch::Sender<Option<Arc<SharedRecords>>>,
    state: Arc<ProcessState>,
    /// Records that are applied.
    applied: Arc<SharedRecords>,
    /// Content of the store.
    stored: StoredConfig,
    revision: Revision,
    /// The store that `revision` belongs to, with its epoch.
    store_id: Option<u64>,
    /// Whether the last complete read began while any epoch of the store would have answered. The store's id ends that with a new read.
    is_epoch_unknown: bool,
    /// Since when the store is behind the known revision.
    behind_since: Option<Mono>,
    /// How long it may be behind.
    pub(super) catch_up_timeout: Duration,
    started: Mono,
    /// Whether the applied records are a local copy, and the first read has not succeeded yet.
    pub(super) has_old_copy: bool,
    /// Whether a quorum read has succeeded since the start.
    has_quorum_read: bool,
    /// Set when the authorization rules of the store are applied.
    rules_applied: watch::Sender<bool>,
}

/// Why reading or watching ended.
enum FollowError {
    /// Everything must be read again.
    Resync,
    /// The store does not respond.
    Store(StoreError),
    /// The store is behind the known revision.
    Behind,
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
        (state, applied): (Arc<ProcessState>, Arc<SharedRecords>),
        persist_tx: watch::Sender<Option<Arc<SharedRecords>>>,
        rules_applied: watch::Sender<bool>,
    ) -> Self {
        let revision = applied.revision;
        if let Some(store) = store.embedded() {
            store.record_applied_revision(revision);
        }
        Self {
            store_id: store.id(),
            is_epoch_unknown: false,
            store,
            reload,
            persist_tx,
            state,
            applied,
            stored: StoredConfig::default(),
            revision,
            behind_since: None,
            catch_up_timeout: CATCH_UP_TIMEOUT,
            started: clock::now(),
            has_old_copy: false,
            has_quorum_read: false,
            rules_applied,
        }
    }

    /// Follows the store until the reloader ends.
    pub(super) async fn run(mut self) {
        let (mut retries, mut is_logged) = (0_u32, false);
        loop {
            let Err(error) = match self.read().await {
                Ok(()) => {
                    (retries, is_logged) = (0, false);
                    self.watch().await
                }
                Err(error) => Err(error),
            };
            match error {
                FollowError::ShuttingDown => return,
                FollowError::Resync => continue,
                FollowError::Behind => {}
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
    async fn update_copy(&mut self) -> Result<(), FollowError> {
        let (mut stored, revision) = self.scan(Level::Eventual).await?;
        if revision <= self.revision {
            return Ok(());
        }
        stored.reuse(&self.applied.items);
        self.replace(stored, revision, 0).await
    }

    /// Applies the whole content of the store. `at` is the time of the changes in it, or 0 if that is unknown.
    async fn replace(
        &mut self,
        stored: StoredConfig,
        revision: Revision,
        at: u64,
    ) -> Result<(), FollowError> {
        let mut writes = stored.writes_since(&self.stored, self.revision, at);
        if self.state.tenants.is_pod(&self.state.running().bundle.directory.local.name) {
            // A pod also loses the routes and policies of services that it may no longer call.
            writes.retain(|write| !matches!(&write.states, [Some(old), None] if matches!(old.kind, RecordKind::Route | RecordKind::Policy)));
        }
        (self.stored, self.revision) = (stored, revision);
        self.apply(writes).await
    }

    /// Reads everything and applies it.
    async fn read(&mut self) -> Result<(), FollowError> {
        let server_changed = self.store.server_changed();
        let store_id = self.store.id();
        self.is_epoch_unknown = self.store.embedded().is_some() && self.store.asked_id().is_none();
        if self.has_old_copy {
            self.update_copy().await?;
        }
        let level = if self.has_quorum_read { Level::Eventual } else { Level::Strong };
        let scanned = tokio::select! {
            scanned = self.scan(level) => scanned,
            () = server_changed, if !self.has_quorum_read => return Err(FollowError::Resync),
        };
        let (mut stored, mut revision) = match scanned {
            Err(_) if !self.has_quorum_read && clock::now().since(self.started) >= QUORUM_TIMEOUT => {
                self.scan(Level::Eventual).await?
            }
            scanned => {
                let scanned = scanned?;
                (self.has_quorum_read, self.has_old_copy) = (true, false);
                scanned
            }
        };
        let is_other_epoch = self.store_id.is_some() && self.store_id != store_id;
        if revision < self.revision {
            // Another epoch will not catch up: the clock of its server was behind.
            if !is_other_epoch && self.is_catching_up() {
                return Err(FollowError::Behind);
            }
            // A single isolated replica may lag behind for any time. A quorum read confirms that the store is really
            // behind.
            (stored, revision) = self.scan(Level::Strong).await?;
        }
        self.has_old_copy = false;
        stored.reuse(&self.applied.items);
        let mut at = if *self.rules_applied.borrow() { clock::wall_ms() / 1000 } else { 0 };
        if revision < self.revision || is_other_epoch {
            recent_changes::forget(&self.state);
            (self.stored, at) = (StoredConfig::default(), 0);
        }
        (self.store_id, self.behind_since) = (store_id, None);
        self.replace(stored, revision, at).await?;
        // The state of another server can be trusted like one's own. An own replica may be incomplete shortly after its
        // creation.
        let is_remote = self.store.role() == Role::Watcher && revision > Revision::default();
        if self.has_quorum_read || is_remote {
            self.rules_applied.send_replace(true);
            if self.persist_tx.borrow().is_none() {
                // Even an empty configuration is saved, because the next start may happen without a quorum.
                self.persist();
            }
        }
        Ok(())
    }

    /// Reads all entries as they were at one revision.
    async fn scan(&self, level: Level) -> Result<(StoredConfig, Revision), StoreError> {
        let (mut stored, mut revisions) = (StoredConfig::default(), BTreeSet::new());
        for prefix in PREFIXES {
            let mut scan = Scan { prefix: prefix.to_owned(), after: None, limit: PAGE_SIZE };
            loop {
                let page = self.store.scan(&scan, level).await?;
                revisions.insert(page.revision);
                for (key, entry) in page.entries {
                    stored.update(key.as_str(), Some((entry.value, entry.modified)));
                }
                match page.next {
                    Some(next) => scan.after = Some(next),
                    None => break,
                }
            }
        }
        let [oldest, newest] =
            [revisions.first(), revisions.last()].map(|one| one.copied().unwrap_or_default());
        if oldest == newest {
            return Ok((stored, newest));
        }
        // Some pages may have a transaction that others lack. Its changes complete it.
        let mut watches = PREFIXES.map(|prefix| self.store.watch(prefix, oldest));
        for Change { key, after, .. } in align_watches(&mut watches, newest).await? {
            stored.update(key.as_str(), after.map(|entry| (entry.value, entry.modified)));
        }
        Ok((stored, watches.iter().map(StoreWatch::seen).min().unwrap_or(newest)))
    }

    /// Whether the store may still catch up.
    fn is_catching_up(&mut self) -> bool {
        if self.store.progress().since_contact.is_none() {
            // It has not heard from any other server, so it may be behind for any time.
            return true;
        }
        let now = clock::now();
        let since = *self.behind_since.get_or_insert(now);
        now.since(since) < self.catch_up_timeout
    }

    /// Applies each change, until an error occurs.
    async fn watch(&mut self) -> Result<Infallible, FollowError> {
        let mut watches = PREFIXES.map(|prefix| self.store.watch(prefix, self.revision));
        let timeout = if self.has_quorum_read { Duration::MAX } else { QUORUM_RETRY_INTERVAL };
        loop {
            let result = tokio::select! {
                result = tokio::time::timeout(timeout, next_changes(&mut watches)) => result,
                () = self.store.id_changed(self.store_id) => return Err(FollowError::Resync),
            };
            let mut changes = result.map_err(|_| FollowError::Resync)??;
            tokio::time::sleep(BATCH_WINDOW).await;
            changes.extend(align_watches(&mut watches, self.revision).await?);
            let writes = changes.into_iter().map(|change| self.record_change(change)).collect();
            self.apply(writes).await?;
        }
    }

    fn record_change(&mut self, change: Change) -> Write {
        let Change { revision, key, after, .. } = change;
        self.revision = self.revision.max(revision);
        let before = self.stored.record(key.as_str());
        self.stored.update(key.as_str(), after.map(|entry| (entry.value, entry.modified)));
        // By the clock of this sidecar, which also has the times of its calls.
        Write {
            states: [before, self.stored.record(key.as_str())],
            revision,
            at: clock::wall_ms() / 1000,
            rollout: None,
        }
    }

    /// Applies the records, and remembers the `writes` that have led to them.
    async fn apply(&mut self, mut writes: Vec<Write>) -> Result<(), FollowError> {
        let (node, previous) = (Arc::clone(self.state.running().bundle.node()), self.state.running().shared);
        self.publish(&node).await?;
        writes.extend(self.stored.writes_of_rollouts(&node, clock::wall_ms() / 1000));
        recent_changes::record(&self.state, &previous, writes);
        Ok(())
    }

    /// Passes the records for the sidecar `node` to the reloader, and saves them.
    async fn publish(&mut self, node: &str) -> Result<(), FollowError> {
        let items = self.stored.effective_for(node);
        let records = Arc::new(SharedRecords { revision: self.revision, items });
        if *records == *self.applied {
            return Ok(());
        }
        // Also if only the revision has changed, because a client may wait for it.
        self.reload.apply_shared(Arc::clone(&records)).await.map_err(|_| FollowError::ShuttingDown)?;
        self.applied = records;
        if let Some(store) = self.store.embedded() {
            store.record_applied_revision(self.revision);
        }
        self.persist();
        Ok(())
    }

    /// Saves the shared configuration without the changes of running rollouts: a change that crashes sidecars must not
    /// be applied again when they restart.
    fn persist(&self) {
        // They may be from after a restore, and would replace the copy that has to be set aside.
        if self.is_epoch_unknown {
            return;
        }
        let records = SharedRecords { revision: self.revision, items: self.stored.shared() };
        // Without a rollout they are the applied ones, which need not be in memory twice.
        let records = if records == *self.applied { Arc::clone(&self.applied) } else { Arc::new(records) };
        self.persist_tx.send_replace(Some(records));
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
