//! Reads the shared configuration from the store, and then watches its changes.

use std::{convert::Infallible, sync::Arc, time::Duration};

use futures_util::future::{select_all, try_join_all};
use tokio::sync::watch;

use super::{
    SharedRecords,
    rollouts::{PREFIXES, StoredRollouts},
};
use crate::{
    app::reload::ReloadHandle,
    rt::clock,
    store::{
        Level, Readable as _, Replicated as _, Role, Scan, Store, StoreError, StoreWatch, Watch as _,
        Watchable as _,
        core::{key::Revision, outcome::Change},
    },
    telemetry::metrics::SharedMetrics,
    types::Mono,
};

/// Changes within this time are applied together.
const BURST: Duration = Duration::from_millis(5);
/// First and longest delay before a store that did not respond is queried again.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// How long a store may be behind the known revision. After that it counts as another store, or one restored from a
/// backup, and its content is applied.
const CATCHING_UP: Duration = Duration::from_secs(5);
/// After a start, the shared configuration is read with a quorum. Without a quorum, the state of a single server, which
/// may be outdated, is read after this time.
const WITHOUT_QUORUM: Duration = Duration::from_secs(5);
/// Interval at which the quorum read is retried after that.
const ASK_AGAIN: Duration = Duration::from_secs(2);
/// Entries per page.
const PAGE: usize = 500;
/// Interval at which the age of the data is measured.
const LOOK: Duration = Duration::from_millis(500);

/// Follows the store.
pub(super) struct Follower {
    store: Store,
    reload: ReloadHandle,
    keep: watch::Sender<Option<Arc<SharedRecords>>>,
    /// Name of this sidecar.
    node: Arc<str>,
    /// Records that are applied.
    given: Arc<SharedRecords>,
    /// Content of the store.
    found: StoredRollouts,
    revision: Revision,
    /// Since when the store is behind the known revision.
    behind: Option<Mono>,
    /// How long it may be behind.
    pub(super) catching_up: Duration,
    began: Mono,
    /// Whether a quorum read has succeeded since the start.
    is_sure: bool,
    /// Set when the authorization rules of the store are applied.
    is_read: watch::Sender<bool>,
}

/// Why reading or watching ended.
enum FollowError {
    /// Everything must be read again.
    Again,
    /// The store does not respond.
    Store(StoreError),
    /// The store is behind the known revision.
    Behind,
    /// The process is shutting down.
    Leaving,
}

impl From<StoreError> for FollowError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Compacted { .. } => Self::Again,
            error => Self::Store(error),
        }
    }
}

impl Follower {
    pub(super) fn new(
        store: Store,
        reload: ReloadHandle,
        (node, given): (Arc<str>, Arc<SharedRecords>),
        keep: watch::Sender<Option<Arc<SharedRecords>>>,
        is_read: watch::Sender<bool>,
    ) -> Self {
        let revision = given.revision;
        Self {
            store,
            reload,
            keep,
            node,
            given,
            found: StoredRollouts::default(),
            revision,
            behind: None,
            catching_up: CATCHING_UP,
            began: clock::now(),
            is_sure: false,
            is_read,
        }
    }

    /// Follows the store until the reloader ends.
    pub(super) async fn run(mut self) {
        let (mut pause, mut is_told) = (FIRST_PAUSE, false);
        loop {
            let Err(came) = match self.read().await {
                Ok(()) => {
                    (pause, is_told) = (FIRST_PAUSE, false);
                    self.watch().await
                }
                Err(why) => Err(why),
            };
            match came {
                FollowError::Leaving => return,
                FollowError::Again => continue,
                FollowError::Behind => {}
                // A store has no quorum yet during its bootstrap.
                FollowError::Store(error) if is_told || clock::now().since(self.began) < WITHOUT_QUORUM => {
                    tracing::debug!(%error, "store unavailable; retrying");
                }
                FollowError::Store(error) => {
                    tracing::warn!(%error, "shared configuration unavailable; using last known version");
                    is_told = true;
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// Reads everything and applies it.
    async fn read(&mut self) -> Result<(), FollowError> {
        let level = if self.is_sure { Level::Eventual } else { Level::Strong };
        let (mut found, mut revision) = match self.scan(level).await {
            Err(_) if !self.is_sure && clock::now().since(self.began) >= WITHOUT_QUORUM => {
                self.scan(Level::Eventual).await?
            }
            scanned => {
                let scanned = scanned?;
                self.is_sure = true;
                scanned
            }
        };
        if revision < self.revision {
            if self.is_catching_up() {
                return Err(FollowError::Behind);
            }
            // A single isolated replica may lag behind for any time. A quorum read confirms that the store is really
            // behind.
            (found, revision) = self.scan(Level::Strong).await?;
        }
        (self.found, self.revision, self.behind) = (found, revision, None);
        self.hand_over().await?;
        // The state of another server can be trusted like one's own. An own replica may be incomplete shortly after its
        // creation.
        let is_of_others = self.store.role() == Role::Watcher && revision > Revision::default();
        if self.is_sure || is_of_others {
            self.is_read.send_replace(true);
            if self.keep.borrow().is_none() {
                // Even an empty configuration is saved, because the next start may happen without a quorum.
                self.keep();
            }
        }
        Ok(())
    }

    /// Reads all entries, with their revision.
    async fn scan(&self, level: Level) -> Result<(StoredRollouts, Revision), StoreError> {
        let mut found = StoredRollouts::default();
        let mut revision: Option<Revision> = None;
        for prefix in PREFIXES {
            let mut scan = Scan { prefix: prefix.to_owned(), after: None, limit: PAGE };
            loop {
                let page = self.store.scan(&scan, level).await?;
                // Use the lowest revision of several pages; the watch provides the changes since then.
                revision = Some(revision.map_or(page.revision, |known| known.min(page.revision)));
                for (key, has) in page.entries {
                    found.take(key.as_str(), Some((has.value, has.modified)));
                }
                match page.next {
                    Some(next) => scan.after = Some(next),
                    None => break,
                }
            }
        }
        Ok((found, revision.unwrap_or_default()))
    }

    /// Whether the store may still catch up.
    fn is_catching_up(&mut self) -> bool {
        if self.store.progress().heard.is_none() {
            // It has not heard from any other server, so it may be behind for any time.
            return true;
        }
        let now = clock::now();
        let since = *self.behind.get_or_insert(now);
        now.since(since) < self.catching_up
    }

    /// Applies each change, until an error occurs.
    async fn watch(&mut self) -> Result<Infallible, FollowError> {
        let mut watches = PREFIXES.map(|prefix| self.store.watch(prefix, self.revision));
        let patience = if self.is_sure { Duration::MAX } else { ASK_AGAIN };
        loop {
            let came = tokio::time::timeout(patience, next(&mut watches)).await;
            let mut changes = came.map_err(|_| FollowError::Again)??;
            tokio::time::sleep(BURST).await;
            changes.extend(together(&mut watches).await?);
            changes.into_iter().for_each(|change| self.take(change));
            self.hand_over().await?;
        }
    }

    fn take(&mut self, change: Change) {
        let Change { revision, key, after, .. } = change;
        self.revision = self.revision.max(revision);
        self.found.take(key.as_str(), after.map(|has| (has.value, has.modified)));
    }

    /// Applies the records and saves them.
    async fn hand_over(&mut self) -> Result<(), FollowError> {
        let items = self.found.served_by(&self.node);
        let records = Arc::new(SharedRecords { revision: self.revision, items });
        if *records == *self.given {
            return Ok(());
        }
        // Also if only the revision has changed, because a client may wait for it.
        self.reload.share(Arc::clone(&records)).await.map_err(|_| FollowError::Leaving)?;
        self.given = records;
        self.keep();
        Ok(())
    }

    /// Saves the shared configuration without the changes of running rollouts: a change that crashes sidecars must not
    /// be applied again when they restart.
    fn keep(&self) {
        let records = SharedRecords { revision: self.revision, items: self.found.shared() };
        self.keep.send_replace(Some(Arc::new(records)));
    }
}

/// The next changes of any of the watches.
async fn next(watches: &mut [StoreWatch]) -> Result<Vec<Change>, StoreError> {
    select_all(watches.iter_mut().map(|watch| Box::pin(watch.next()))).await.0
}

/// Reads further changes until all watches are at the same revision, so that no transaction is applied in part.
async fn together(watches: &mut [StoreWatch]) -> Result<Vec<Change>, StoreError> {
    let mut changes = Vec::new();
    loop {
        let newest = watches.iter().map(StoreWatch::seen).max().unwrap_or_default();
        let came = try_join_all(watches.iter_mut().map(|watch| watch.reach(newest))).await?.concat();
        // Another watch may have advanced meanwhile, so check again.
        if came.is_empty() {
            return Ok(changes);
        }
        changes.extend(came);
    }
}

/// Measures how long ago the store was last known to be up to date. Never returns.
pub(super) async fn age(store: Store, metrics: SharedMetrics) {
    let started = clock::now();
    loop {
        let age = store.progress().heard.unwrap_or_else(|| clock::now().since(started));
        metrics.staleness(age);
        tokio::time::sleep(LOOK).await;
    }
}
