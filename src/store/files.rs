//! The files of a server: opens, closes and replaces them, and never deletes data. An obsolete file is kept next to the
//! new one.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use serde::{Deserialize, Serialize};

use super::{
    Away, StoreId, StoreKeys, StoreMode,
    backend::{self, Alarm, Disk, Guarded, Keys, Plain, SealKey, Sealed, StorageBackend, WriteMetrics},
    bootstrap_runner::{ANOTHER_MEMBER, Memory},
    quorum,
    raft::{self, Label},
    shown,
};
use crate::identity::ca::remove_if_there;

/// File of the log and the snapshot.
const LOG: &str = "raft.redb";
/// Free space in bytes that is required before a full disk is used again: several writes of the log.
const ROOM: usize = 1 << 20;
/// Maximum number of kept files with the same name.
const MOST_KEPT: u32 = 1000;

/// Storage on disk.
pub(super) type SealedDisk = Sealed<Arc<Guarded<Disk>>>;

/// The open storage of a node.
pub(super) struct Files {
    pub(super) memory: Memory,
    pub(super) backend: Arc<dyn StorageBackend>,
    /// Storage of the leaderless tier.
    pub(super) records: Arc<dyn StorageBackend>,
    /// The storages on disk.
    pub(super) kept: Vec<Arc<SealedDisk>>,
    /// The label of `backend`.
    pub(super) label: Label,
    /// Whether the log was just created: it is unknown what this node has done before.
    pub(super) is_blank: bool,
}

/// Open files. All of them are closed when this is dropped, even if others still hold them.
#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    pub(super) alarm: Alarm,
    open: Mutex<Vec<(PathBuf, Arc<Guarded<Disk>>)>>,
}

impl OpenFiles {
    /// Opens or creates a file. Blocks.
    pub(super) fn open(
        &self,
        path: &Path,
        keys: &Keys,
        metrics: &WriteMetrics,
    ) -> io::Result<Arc<SealedDisk>> {
        let guarded = Arc::new(Guarded::new(Disk::open(path)?, &self.alarm, metrics));
        self.lock().push((path.to_owned(), Arc::clone(&guarded)));
        Ok(Arc::new(Sealed::new(guarded, keys.clone())))
    }

    fn close(&self, path: &Path) {
        self.lock().extract_if(.., |(of, _)| of == path).for_each(|(_, file)| file.close());
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(PathBuf, Arc<Guarded<Disk>>)>> {
        // Each change is a single step, so the data is consistent even if the lock is poisoned.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for OpenFiles {
    fn drop(&mut self) {
        self.lock().drain(..).for_each(|(_, file)| file.close());
    }
}

/// Owner and location of the files.
#[derive(Clone, Debug)]
pub(super) struct FileLocation {
    /// Directory of the log; `None` keeps it in memory.
    pub(super) directory: Option<PathBuf>,
    /// Directory for the promises of this node; `None` stores none.
    pub(super) promises: Option<PathBuf>,
    pub(super) node: u64,
    pub(super) cluster: Arc<str>,
    pub(super) keys: Keys,
    pub(super) mode: StoreMode,
}

/// Initial state of a node that the others have readmitted without a log. The leader sends it, except for the servers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ReadmittedState {
    /// Id of the store.
    pub(super) store: StoreId,
    /// The term in which the node was readmitted, and its leader: the node votes in no earlier term.
    pub(super) term: u64,
    pub(super) leader: u64,
    /// Whether the store had this node as a member before.
    pub(super) was_known: bool,
    /// Ids of the servers in the mesh.
    #[serde(skip)]
    pub(super) servers: Vec<u64>,
}

/// Returns the keys for sealing records. The id of each key is a byte derived from it.
pub(super) fn keys(params: &StoreKeys) -> Keys {
    let mut known = params.keys.iter().filter_map(|key| SealKey::new(key.id(), &key.bytes()));
    let plain = if params.reads_plain { Plain::Accepted } else { Plain::Refused };
    match known.next() {
        Some(newest) => Keys::Some { newest, older: known.collect(), plain },
        None => Keys::None,
    }
}

/// Returns the path of the log in `directory`.
pub(super) fn log(directory: &Path) -> PathBuf {
    directory.join(LOG)
}

impl FileLocation {
    /// Opens the files. A log of an earlier epoch of the store is replaced and kept. With `beginning`, any log is, and
    /// the node continues with an empty one. Blocks.
    ///
    /// # Errors
    /// If a file cannot be read or written, belongs to another node, or is missing although this node is part of a
    /// store. Nothing has changed then.
    pub(super) fn open(
        &self,
        files: &OpenFiles,
        metrics: &WriteMetrics,
        beginning: Option<&ReadmittedState>,
    ) -> Result<Files, Away> {
        if let Some(directory) = &self.directory {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
            made.map_err(|error| backend::named(directory, &error))?;
        }
        let mut memory = Memory::open(self.promises.as_deref(), self.node)?;
        if let Some(beginning) = beginning {
            if let Some(directory) = &self.directory {
                self.begin_anew(directory, beginning)?;
            }
            memory.remember(beginning.store)?;
        }
        let store = memory.store();
        let Some(directory) = &self.directory else { return self.in_memory(memory, store, beginning) };
        let path = log(directory);
        let has_part = self.mode == StoreMode::Server;
        if let Some(store) = store.filter(|_| has_part && !has_bytes(&path)) {
            return Err(Away::lost(store));
        }
        let kept = files.open(&path, &self.keys, metrics).map_err(|error| Away::from_log(store, error))?;
        let found = Label::read(&kept).map_err(|error| Away::from_log(store, error))?;
        let (kept, label, is_blank) = match (found, store) {
            (None, Some(store)) if has_part => return Err(Away::lost(store)),
            (None, store) => {
                let label = self.label(store);
                label.write(&kept)?;
                (kept, label, true)
            }
            (Some(found), _) => {
                let (kept, label) = self.settle(directory, files, metrics, (kept, found), &mut memory)?;
                let is_blank = label.store.is_none();
                (kept, label, is_blank)
            }
        };
        let records = self.open_records(directory, files, &label)?;
        let (backend, leaderless) = (Arc::clone(&kept) as _, Arc::clone(&records) as _);
        Ok(Files { memory, backend, records: leaderless, kept: vec![kept, records], label, is_blank })
    }

    fn label(&self, store: Option<StoreId>) -> Label {
        Label { cluster: (*self.cluster).to_owned(), node: self.node, store }
    }

    fn in_memory(
        &self,
        memory: Memory,
        store: Option<StoreId>,
        beginning: Option<&ReadmittedState>,
    ) -> Result<Files, Away> {
        if let Some(store) = store.filter(|_| self.mode == StoreMode::Server && beginning.is_none()) {
            return Err(Away::lost(store));
        }
        let in_memory =
            || -> Arc<dyn StorageBackend> { Arc::new(Sealed::new(backend::Memory::default(), Keys::None)) };
        let (backend, records) = (in_memory(), in_memory());
        if let Some(ReadmittedState { term, leader, was_known, servers, .. }) = beginning {
            raft::LogStore::begin_after(&backend, *term, *leader)?;
            if *was_known {
                quorum::begin_again(&records, servers.clone())?;
            }
        }
        let is_blank = beginning.is_none();
        Ok(Files { memory, backend, records, kept: Vec::new(), label: self.label(store), is_blank })
    }

    /// Compares the label `found` in the log with the store that this node belongs to, and replaces an obsolete log.
    fn settle(
        &self,
        directory: &Path,
        files: &OpenFiles,
        metrics: &WriteMetrics,
        (kept, found): (Arc<SealedDisk>, Label),
        memory: &mut Memory,
    ) -> Result<(Arc<SealedDisk>, Label), Away> {
        belongs(&found, &self.cluster, self.node)?;
        let label = self.label(memory.store());
        match (found.store, label.store) {
            (Some(of), Some(latest)) if of.is_before(latest) => {
                drop(kept);
                files.close(&log(directory));
                let aside = replace(directory, &self.keys, |fresh| label.write(fresh))?;
                tracing::warn!(
                    epoch = of.epoch(),
                    latest = latest.epoch(),
                    kept = %aside.unwrap_or_default().display(),
                    "store log belongs to an earlier epoch; old log kept, rejoining with an empty one"
                );
                return Ok((files.open(&log(directory), &self.keys, metrics)?, label));
            }
            // The log was written first, so its store is correct.
            (Some(of), known) if known.is_none_or(|known| known.is_before(of)) => memory.remember(of)?,
            (Some(of), Some(known)) if of != known => {
                let (of, known) = (shown(of.0), shown(known.0));
                let why = format!("the log is of store {of}, but this node belongs to store {known}");
                return Err(refused(&why).into());
            }
            (None, Some(_)) => label.write(&kept)?,
            (Some(_) | None, _) => {}
        }
        Ok((kept, Label { store: memory.store(), ..found }))
    }

    /// Opens the storage of the leaderless tier.
    fn open_records(
        &self,
        directory: &Path,
        files: &OpenFiles,
        label: &Label,
    ) -> Result<Arc<SealedDisk>, Away> {
        let path = directory.join(quorum::FILE);
        if self.mode == StoreMode::Server && label.store.is_some() && !has_bytes(&path) {
            return Err(Away::lost_records());
        }
        // Use separate metrics: the shared ones measure only writes of the log.
        let kept = files.open(&path, &self.keys, &Arc::default());
        let kept = kept.map_err(Away::from_records)?;
        claim(&kept, label).map_err(Away::from_records)?;
        Ok(kept)
    }

    /// Replaces the lost or damaged file of the leaderless tier by an empty one. The tier receives all records from
    /// `servers` before it serves requests. Returns the path of the old file, if there is one. Blocks.
    pub(super) fn replace_quorum_file(&self, servers: Vec<u64>) -> io::Result<Option<PathBuf>> {
        let Some(directory) = &self.directory else { return Ok(None) };
        let path = directory.join(quorum::FILE);
        // A file without a store was created by this start and is empty.
        let is_worth = has_bytes(&path) && !matches!(self.store_of(&path), Ok(None));
        let kept = if is_worth { Some(keep(&path, "damaged")?) } else { None };
        put_in_place(&path, &self.keys, None, |fresh| quorum::begin_again(fresh, servers))?;
        Ok(kept)
    }

    /// Checks that the disk of the log has free space. Blocks.
    ///
    /// # Errors
    /// If a test file cannot be written.
    pub(super) fn try_room(&self) -> io::Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let path = directory.join("room");
        let written = fs::write(&path, [1; ROOM]).and_then(|()| fs::File::open(&path)?.sync_all());
        remove_if_there(&path).and(written)
    }

    /// Returns the store in the label of a file.
    fn store_of(&self, path: &Path) -> io::Result<Option<StoreId>> {
        Ok(Label::read(&open_log(path, self.keys.clone())?)?.and_then(|label| label.store))
    }

    /// Replaces the present log, whatever its state, by an empty one.
    fn begin_anew(&self, directory: &Path, beginning: &ReadmittedState) -> io::Result<()> {
        let label = self.label(Some(beginning.store));
        let (path, records) = (log(directory), directory.join(quorum::FILE));
        for file in [&path, &records].into_iter().filter(|file| has_bytes(file)) {
            // Change nothing while another process has one of the files open.
            if let Err(error) = self.store_of(file)
                && error.kind() == io::ErrorKind::ResourceBusy
            {
                return Err(error);
            }
        }
        // A file without a store was created by this start and is empty.
        let name = if has_bytes(&path) {
            self.store_of(&path).map_or_else(|_| Some("damaged".to_owned()), |store| store.map(by_epoch))
        } else {
            None
        };
        if beginning.was_known && (!has_bytes(&records) || matches!(self.store_of(&records), Ok(None))) {
            self.replace_quorum_file(beginning.servers.clone())?;
        }
        let aside = put_in_place(&path, &self.keys, name.as_deref(), |fresh| {
            raft::LogStore::begin_after(fresh, beginning.term, beginning.leader)?;
            label.write(fresh)
        })?;
        if let Some(kept) = aside {
            tracing::warn!(kept = %kept.display(), "old store log moved aside; receiving a new one from the other servers");
        }
        Ok(())
    }
}

/// Returns whether the file exists and is not empty.
fn has_bytes(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|about| about.len() > 0)
}

/// Checks that the storage of the leaderless tier belongs to this node and its store, in any epoch, because it is kept
/// when the log is replaced (docs/adr/0029). Then updates its label. Blocks.
fn claim(records: &Arc<SealedDisk>, label: &Label) -> io::Result<()> {
    let found = Label::read(records)?;
    if let Some(found) = &found {
        belongs(found, &label.cluster, label.node)?;
    }
    let of = found.as_ref().and_then(|found| found.store);
    if let (Some(of), Some(own)) = (of, label.store)
        && !of.is_same_store(own)
    {
        return Err(refused(&format!(
            "the file of the leaderless tier ({}) is of store {}, but this node belongs to store {}: move the file away",
            quorum::FILE,
            shown(of.0),
            shown(own.0)
        )));
    }
    let now = Label { store: label.store.or(of), ..label.clone() };
    if found.as_ref() == Some(&now) { Ok(()) } else { now.write(records) }
}

/// Opens a log, or creates an empty one. Blocks.
pub(super) fn open_log(path: &Path, keys: Keys) -> io::Result<Arc<dyn StorageBackend>> {
    Ok(Arc::new(Sealed::new(Disk::open(path)?, keys)))
}

/// Checks that the files belong to node `id` of `cluster`.
pub(super) fn belongs(label: &Label, cluster: &str, id: u64) -> io::Result<()> {
    if label.cluster != cluster {
        return Err(refused(&format!(
            "store.data_dir is of the mesh `{}`, but this sidecar is configured for the mesh `{cluster}` (mesh.cluster)",
            label.cluster
        )));
    }
    if label.node != id {
        return Err(refused(ANOTHER_MEMBER));
    }
    Ok(())
}

/// Replaces the log in `directory` atomically by a new one, which `fill` initializes. Returns the path of the old log,
/// if there was one. Blocks. No process may have the old log open.
pub(super) fn replace(
    directory: &Path,
    keys: &Keys,
    fill: impl FnOnce(&Arc<dyn StorageBackend>) -> io::Result<()>,
) -> io::Result<Option<PathBuf>> {
    let path = log(directory);
    let name = if path.try_exists()? {
        let old = open_log(&path, keys.clone())?;
        Some(by_epoch(Label::read(&old)?.and_then(|label| label.store).unwrap_or(StoreId(0))))
    } else {
        None
    };
    put_in_place(&path, keys, name.as_deref(), fill)
}

/// Returns the suffix for a kept log of `store`.
fn by_epoch(store: StoreId) -> String {
    format!("epoch-{}", store.epoch())
}

/// Replaces the file at `path` atomically by a new one. The old file is kept with the suffix `name`, if there is one.
fn put_in_place(
    path: &Path,
    keys: &Keys,
    name: Option<&str>,
    fill: impl FnOnce(&Arc<dyn StorageBackend>) -> io::Result<()>,
) -> io::Result<Option<PathBuf>> {
    let fresh = path.with_extension("redb.new");
    remove_if_there(&fresh)?;
    let backend = open_log(&fresh, keys.clone())?;
    fill(&backend)?;
    drop(backend);
    fs::File::open(&fresh)?.sync_all()?;
    let kept = name.map(|name| keep(path, name)).transpose()?;
    fs::rename(&fresh, path)?;
    if let Some(directory) = path.parent() {
        fs::File::open(directory)?.sync_all()?;
    }
    Ok(kept)
}

/// Adds a hard link to the file, so that it is kept when the original name is reused.
fn keep(path: &Path, name: &str) -> io::Result<PathBuf> {
    for number in 1..=MOST_KEPT {
        let again = if number == 1 { String::new() } else { format!("-{number}") };
        let kept = path.with_extension(format!("redb.{name}{again}"));
        match fs::hard_link(path, &kept) {
            Ok(()) => return Ok(kept),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => return Err(error),
        }
    }
    Err(refused("too many old files in store.data_dir: remove some (*.redb.epoch-*, *.redb.damaged-*)"))
}

/// Returns the error for an intact file that does not match the configuration.
fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}

#[cfg(test)]
mod tests;
