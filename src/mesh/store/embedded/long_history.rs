//! Long history of the shared configuration (routes, rules, policies, limits) on one server. Reads changes from the
//! state before they are dropped there, requests missing ones from other servers after a long absence, and stores them
//! on disk.

use std::{
    io,
    path::Path,
    sync::{
        Arc, PoisonError, RwLock, RwLockReadGuard,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use super::HistoryGap;
use crate::{
    Change, Compacted, EmbeddedStore, Kv, Level, Page, Revision, Scan,
    backend::{Batch, Durability, Keys, Span, StorageBackend, Table},
    files::{OpenFiles, SealedDisk},
    owners::EVENTS_PREFIX,
    protocol::{self, Query, QueryResult},
    raft::Node,
};
use outrigger_store_core::kv::long_history::LongHistory;
use outrigger_types::{Live, RecordKind};

/// Name of the file.
pub(crate) const FILE: &str = "history.redb";
/// Interval of reading new changes. The state keeps thousands of them.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The position is written to disk after this many revisions even without relevant changes. So after a restart, the
/// file is at most this far behind the state.
const MAX_UNWRITTEN: u64 = 1_000;
/// Number of attempts to request missing changes while a server does not respond: several minutes.
const MAX_FETCH_ATTEMPTS: u32 = 100;
/// Number of changes read from disk or requested from another server at once.
const PAGE_SIZE: usize = 1_000;

/// The history of keys with one of these `prefixes`.
#[derive(Debug)]
pub(crate) struct HistoryStore {
    prefixes: &'static [&'static str],
    history: RwLock<LongHistory>,
    /// `None` keeps the history in memory only.
    disk: Live<Option<Arc<dyn StorageBackend>>>,
    /// A write has failed: the next one must write everything again.
    needs_rewrite: AtomicBool,
}

impl HistoryStore {
    /// Returns an empty history in memory.
    pub(crate) fn new(prefixes: &'static [&'static str]) -> Self {
        let disk = Live::new(None.into());
        Self { prefixes, history: RwLock::default(), disk, needs_rewrite: AtomicBool::default() }
    }

    /// Loads the history from `directory`, and returns its file. If the file cannot be read, logs an error and leaves
    /// it unchanged: the store does not need it, and the history is then kept in memory. Blocks.
    pub(crate) fn load(&self, directory: &Path, keys: &Keys, files: &OpenFiles) -> Option<Arc<SealedDisk>> {
        let disk = files.open(&directory.join(FILE), keys, &Arc::default());
        let found = disk.and_then(|disk| Ok((read(&disk)?.unwrap_or_default(), disk)));
        let disk = match found {
            Ok((history, disk)) => {
                *self.history.write().unwrap_or_else(PoisonError::into_inner) = history;
                Some(disk)
            }
            Err(error) => {
                tracing::error!(
                    %error, file = FILE,
                    "cannot read the history of the shared configuration; keeping it in memory until the file is moved away"
                );
                None
            }
        };
        self.needs_rewrite.store(false, Relaxed);
        self.disk.swap(Arc::new(disk.clone().map(|disk| disk as Arc<dyn StorageBackend>)));
        disk
    }

    fn history(&self) -> RwLockReadGuard<'_, LongHistory> {
        self.history.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn covers(&self, prefix: &str) -> bool {
        self.prefixes.iter().any(|own| prefix.starts_with(own))
    }

    /// Returns a page of keys as of a revision that the state of `node` no longer has.
    pub(crate) fn scan(&self, node: &Node, revision: Revision, scan: &Scan) -> Result<Page, Compacted> {
        let history = self.history();
        node.state().read(|kv| match self.covers(&scan.prefix) {
            true => kv.at_with_history(&history, &scan.prefix, revision).map(|past| past.scan(scan)),
            false => Err(Compacted { oldest: kv.oldest() }),
        })
    }

    /// Returns the changes after a revision that the state no longer has, according to `compacted`.
    pub(crate) fn changes(
        &self,
        after: Revision,
        prefix: &str,
        compacted: Compacted,
    ) -> Result<(Vec<Change>, Revision), Compacted> {
        let history = self.history();
        // The history may be behind if the state has dropped changes before they were read.
        if self.covers(prefix) && after < history.seen {
            history.changes(after, prefix, PAGE_SIZE)
        } else {
            Err(compacted)
        }
    }

    /// Returns the last revision of these keys by a time that the state no longer covers, according to `compacted`.
    pub(crate) fn revision_at(&self, at_ms: u64, compacted: Compacted) -> Result<Revision, Compacted> {
        if self.prefixes.is_empty() { Err(compacted) } else { self.history().history.revision_at(at_ms) }
    }

    /// Adds the changes of the state of `node` while it is running.
    pub(crate) async fn follow(self: Arc<Self>, node: Node, store: EmbeddedStore) {
        let mut applied = node.state().watch();
        let (mut written, mut is_logged, mut attempts) = (self.history().seen, false, 0);
        loop {
            applied.mark_unchanged();
            let seen = self.history().seen;
            let found = node.state().read(|kv| kv.changes_among(self.prefixes, seen));
            let found = match found {
                Ok((changes, to)) => Some(HistoryUpdate { changes, to, restart_at: None }),
                Err(Compacted { oldest }) => {
                    let until = Revision(oldest.0.saturating_sub(1));
                    let missing = self.fetch_missing(&store, seen, until).await;
                    attempts += 1;
                    // A server that has the changes may return.
                    missing.or_else(|| (attempts > MAX_FETCH_ATTEMPTS).then(|| HistoryUpdate::restart(until)))
                }
            };
            let Some(found) = found else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            attempts = 0;
            let oldest = node.state().read(Kv::oldest);
            let is_due = !found.changes.is_empty()
                || found.restart_at.is_some()
                || is_position_due(written, oldest, found.to);
            if is_due {
                written = found.to;
            }
            match self.append(found, is_due).await {
                Ok(()) => is_logged = false,
                Err(_) if is_logged => {}
                Err(error) => {
                    tracing::error!(%error, "cannot write the history of the shared configuration ({FILE})");
                    is_logged = true;
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    /// Requests the changes after `seen` up to `until`, which the state of this server no longer has, from other
    /// servers. If no server has all of them, the history restarts with those available. Returns `None` if one of the
    /// servers does not respond.
    async fn fetch_missing(
        &self,
        store: &EmbeddedStore,
        seen: Revision,
        until: Revision,
    ) -> Option<HistoryUpdate> {
        let mut from = seen;
        loop {
            match self.fetch_changes(store, from, until).await {
                Ok(changes) => {
                    return Some(HistoryUpdate {
                        changes,
                        to: until,
                        restart_at: (from != seen).then_some(from),
                    });
                }
                Err(HistoryGap::Before(oldest)) if oldest.0 > from.0 + 1 && oldest <= until => {
                    from = Revision(oldest.0 - 1);
                }
                Err(HistoryGap::Before(_)) => return Some(HistoryUpdate::restart(until)),
                Err(HistoryGap::Unknown) => return None,
            }
        }
    }

    async fn fetch_changes(
        &self,
        store: &EmbeddedStore,
        from: Revision,
        until: Revision,
    ) -> Result<Vec<Change>, HistoryGap> {
        let mut all = Vec::new();
        for prefix in self.prefixes {
            let mut after = from;
            while after < until {
                let query = Query::Changes { prefix: (*prefix).to_owned(), after, wait_ms: 0 };
                let (changes, to) = match store.query_other_servers(&query, Level::AtLeast(until)).await {
                    Ok(QueryResult::Changes(changes, to)) => (changes, to),
                    Ok(_) => return Err(HistoryGap::Unknown),
                    // Servers of release 0.5 keep none of these, which must not end the history of all others.
                    Err(HistoryGap::Before(_))
                        if [RecordKind::Task.prefix(), EVENTS_PREFIX].contains(prefix) =>
                    {
                        break;
                    }
                    Err(gap) => return Err(gap),
                };
                if to <= after {
                    break;
                }
                after = to;
                all.extend(changes.into_iter().filter(|change| change.revision <= until));
            }
        }
        all.sort_by(|one, other| (one.revision, &one.key).cmp(&(other.revision, &other.key)));
        Ok(all)
    }

    /// Adds changes, and writes them to disk if `is_due`.
    async fn append(&self, found: HistoryUpdate, is_due: bool) -> io::Result<()> {
        let HistoryUpdate { changes, to, restart_at } = found;
        let batch = {
            let mut history = self.history.write().unwrap_or_else(PoisonError::into_inner);
            if let Some(from) = restart_at {
                *history = LongHistory::after(from);
            }
            let before = history.seen;
            history.append(changes, to);
            let from =
                if restart_at.is_some() || self.needs_rewrite.load(Relaxed) { None } else { Some(before) };
            is_due.then(|| batch(&history, from))
        };
        let (Some(disk), Some(batch)) = (Option::clone(&self.disk.load()), batch) else { return Ok(()) };
        self.needs_rewrite.store(true, Relaxed);
        let batch = batch?;
        let writing = move || disk.apply(batch, Durability::Durable);
        outrigger_rt::spawn_blocking(writing).await.map_err(io::Error::other)??;
        self.needs_rewrite.store(false, Relaxed);
        Ok(())
    }
}

/// Whether to write the position `to` although no relevant key changed since `written`. A restart continues from the
/// written position, so it must stay among the revisions from `oldest` on, which the state still has. The state drops
/// them by the number and size of their changes, so after large transactions there are only a few.
fn is_position_due(written: Revision, oldest: Revision, to: Revision) -> bool {
    let unwritten = to.0.saturating_sub(written.0);
    unwritten >= MAX_UNWRITTEN || unwritten > written.0.saturating_sub(oldest.0)
}

/// New changes, and the revision up to which they are complete.
struct HistoryUpdate {
    changes: Vec<Change>,
    to: Revision,
    /// The new start of the history, if it does not continue the present one.
    restart_at: Option<Revision>,
}

impl HistoryUpdate {
    fn restart(revision: Revision) -> Self {
        Self { changes: Vec::new(), to: revision, restart_at: Some(revision) }
    }
}

const TABLE: Table = Table::Log;
const RANGE_KEY: &[u8] = b"range";
/// Version of the value format.
const FORMAT: u8 = 1;

/// Reads the history; `None` if there is none.
fn read(disk: &impl StorageBackend) -> io::Result<Option<LongHistory>> {
    let damaged =
        || io::Error::new(io::ErrorKind::InvalidData, "the record is damaged or has another format version");
    let Some(range) = disk.get(Table::Meta, RANGE_KEY)? else { return Ok(None) };
    let (compacted, seen): (Revision, Revision) =
        protocol::read_record(FORMAT, &range).ok_or_else(damaged)?;
    let (mut changes, mut from) = (Vec::<Change>::new(), Vec::new());
    loop {
        let page = disk.range(TABLE, Span { from: &from, before: None }, PAGE_SIZE)?;
        let is_last = page.len() < PAGE_SIZE;
        for (name, value) in page {
            changes.push(protocol::read_record(FORMAT, &value).ok_or_else(damaged)?);
            from = name;
            from.push(0);
        }
        if is_last {
            break;
        }
    }
    LongHistory::restore(compacted, seen, changes).map(Some).ok_or_else(damaged)
}

/// Returns a batch with the changes after `from`, or with the whole history: the key of each change is its revision and
/// its position within that.
fn batch(history: &LongHistory, from: Option<Revision>) -> io::Result<Batch> {
    let mut batch = Batch::default();
    if from.is_none() {
        batch.delete_span(TABLE, Span::ALL);
    }
    let (mut last, mut index) = (Revision::default(), 0_u32);
    for change in history.history.since(from.unwrap_or_default()) {
        index = if change.revision == last { index + 1 } else { 0 };
        last = change.revision;
        let name = [&last.0.to_be_bytes()[..], &index.to_be_bytes()].concat();
        batch.put(TABLE, name, protocol::write_record(FORMAT, change)?);
    }
    let first = (history.history.compacted.0 + 1).to_be_bytes();
    batch.delete_span(TABLE, Span { from: &[], before: Some(&first) });
    let range = (history.history.compacted, history.seen);
    batch.put(Table::Meta, RANGE_KEY, protocol::write_record(FORMAT, &range)?);
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use bytes::Bytes;

    use super::*;
    use crate::backend::{self, Records};
    use outrigger_store_core::{key::Key, outcome::Versioned};

    #[test]
    fn the_written_position_stays_within_a_state_that_keeps_few_revisions() {
        // The state has room for 78 transactions of 128 keys.
        let (mut written, mut writes) = (Revision(500), 0);
        for to in 501..2000 {
            let oldest = Revision(to - 77);
            assert!(written >= oldest, "a restart at {to} would lose the history");
            if is_position_due(written, oldest, Revision(to)) {
                (written, writes) = (Revision(to), writes + 1);
            }
        }
        assert!(writes < 50, "{writes} writes");
    }

    /// A disk that can be full.
    #[derive(Debug, Default)]
    struct Full(backend::Memory, AtomicBool);

    impl StorageBackend for Full {
        fn get(&self, table: Table, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
            self.0.get(table, key)
        }

        fn range(&self, table: Table, span: Span<'_>, limit: usize) -> io::Result<Records> {
            self.0.range(table, span, limit)
        }

        fn apply(&self, batch: Batch, durability: Durability) -> io::Result<()> {
            if self.1.load(Relaxed) {
                Err(io::ErrorKind::StorageFull.into())
            } else {
                self.0.apply(batch, durability)
            }
        }
    }

    fn change(revision: u64) -> Change {
        let after = Versioned {
            value: Bytes::from_static(b"service: shop"),
            created: Revision(1),
            modified: Revision(revision),
            version: revision,
            lease: None,
        };
        let key = Key::new("routes/a").unwrap();
        Change {
            revision: Revision(revision),
            at_ms: 7,
            author: "me".into(),
            key,
            before: None,
            after: Some(after),
        }
    }

    #[tokio::test]
    async fn history_that_failed_to_write_on_a_full_disk_is_written_later() {
        let disk = Arc::new(Full::default());
        let history = HistoryStore::new(&["routes/"]);
        history.disk.swap(Arc::new(Some(Arc::clone(&disk) as _)));
        let append = async |changes: Vec<Change>, to: u64, restart_at: Option<u64>| {
            history
                .append(
                    HistoryUpdate { changes, to: Revision(to), restart_at: restart_at.map(Revision) },
                    true,
                )
                .await
        };
        append(vec![change(1), change(1), change(3)], 5, None).await.unwrap();
        assert_eq!(read(&disk).unwrap().as_ref(), Some(&*history.history()));
        disk.1.store(true, Relaxed);
        assert!(append(vec![change(6)], 6, None).await.is_err());
        assert_eq!(read(&disk).unwrap().unwrap().seen, Revision(5));
        disk.1.store(false, Relaxed);
        append(vec![change(8)], 9, None).await.unwrap();
        assert_eq!(read(&disk).unwrap().as_ref(), Some(&*history.history()));
        assert_eq!(history.history().history.since(Revision(0)).count(), 5);

        // A new start replaces the whole history.
        append(vec![change(30)], 31, Some(20)).await.unwrap();
        let found = read(&disk).unwrap().unwrap();
        assert_eq!((found.history.compacted, found.history.since(Revision(0)).count()), (Revision(20), 1));
        // Beyond the history, the result of the state is returned.
        let compacted = Compacted { oldest: Revision(99) };
        assert_eq!(history.changes(Revision(31), "routes/", compacted), Err(compacted));
        assert_eq!(history.changes(Revision(25), "other/", compacted), Err(compacted));
        assert_eq!(history.changes(Revision(25), "routes/a", compacted).unwrap().1, Revision(31));
    }
}
