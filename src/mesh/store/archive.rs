//! A snapshot of the whole store in one file: saved from a running server, inspected, and restored in place of a log.
//! It has a digest of its content and is not encrypted yet: the admin API does that before it hands one out.

use std::{io, path::Path, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    DiskOwner, EmbeddedStore, Kv, Level, NewEpoch, Readable as _, Revision, Scan, StoreError, StoreId,
    StoreKeys,
    backend::digest,
    bootstrap_file::BootstrapFile,
    embedded::StoreInner,
    files, format_id,
    protocol::StoreReply,
    raft::LogPosition,
    records::{RecordAccess, Requester},
    recover::{read_replica, start_next_epoch},
};
use outrigger_identity::ca::make_directory;
use outrigger_rt::clock;

/// Start of the file; the number is the format version.
const MAGIC: &[u8] = b"outrigger store 1\n";

/// Length of the digest at the end: hexadecimal digits, as printed by other programs.
const DIGEST_LENGTH: usize = 64;

/// Timeout for the replica of this node to catch up with the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// Header of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ArchiveHeader {
    pub(super) cluster: String,
    pub(super) store: StoreId,
    pub(super) last: LogPosition,
    /// Time of the snapshot, in milliseconds since 1970.
    pub(super) taken_ms: u64,
}

/// Content of a snapshot file.
#[derive(Clone, Debug, Serialize)]
pub struct Archive {
    /// Name of the mesh.
    pub cluster: String,
    /// Id of the store, and its epoch.
    pub store: String,
    /// See `store`.
    pub epoch: u64,
    /// Term and index of the last log entry in the snapshot.
    pub last_term: u64,
    /// See `last_term`.
    pub last_index: u64,
    /// Revision of the state.
    pub revision: Revision,
    /// Number of keys, and size of keys and values in bytes.
    pub keys: usize,
    /// See `keys`.
    pub bytes: usize,
    /// Time of the snapshot by the clock of the server, in milliseconds since 1970.
    pub taken_ms: u64,
    /// SHA-256 digest of the file, without the digest at its end.
    pub digest: String,
    #[serde(skip)]
    place: LogPosition,
    #[serde(skip)]
    number: StoreId,
    #[serde(skip)]
    kv: Kv,
}

/// A file is not a valid snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    /// The file has another format.
    #[error("not a snapshot of a store, or from a later version of outrigger")]
    UnknownFormat,
    /// The digest does not match.
    #[error("the snapshot is truncated or damaged: its digest does not match")]
    Damaged,
    /// The digest matches, but the content is not valid.
    #[error("cannot parse the snapshot: {0}")]
    Malformed(String),
}

/// Serializes a state with its header.
pub(super) fn encode(header: &ArchiveHeader, kv: &Kv) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    // Writing to memory does not fail. If it did, the bytes would be detected as damaged.
    postcard::to_extend(header, &mut bytes).unwrap_or_default();
    bytes.extend_from_slice(&kv.to_bytes());
    let digest = digest(&bytes);
    bytes.extend_from_slice(digest.as_bytes());
    bytes
}

impl Archive {
    /// Parses a snapshot file.
    ///
    /// # Errors
    /// See [`ArchiveError`]. Invalid bytes never cause a panic.
    pub fn read(bytes: &[u8]) -> Result<Self, ArchiveError> {
        if !bytes.starts_with(MAGIC) {
            return Err(ArchiveError::UnknownFormat);
        }
        let (content, found) = bytes.split_last_chunk::<DIGEST_LENGTH>().ok_or(ArchiveError::Damaged)?;
        let digest = digest(content);
        if digest.as_bytes() != found {
            return Err(ArchiveError::Damaged);
        }
        let body = content.get(MAGIC.len()..).unwrap_or_default();
        let malformed = |error: &dyn std::fmt::Display| ArchiveError::Malformed(error.to_string());
        let (header, state) =
            postcard::take_from_bytes::<ArchiveHeader>(body).map_err(|error| malformed(&error))?;
        let kv = Kv::from_bytes(state).map_err(|error| malformed(&error))?;
        Ok(Self {
            cluster: header.cluster,
            store: format_id(header.store.0),
            epoch: header.store.epoch(),
            last_term: header.last.term(),
            last_index: header.last.index(),
            revision: kv.revision(),
            keys: kv.len(),
            bytes: kv.bytes(),
            taken_ms: header.taken_ms,
            digest,
            place: header.last,
            number: header.store,
            kv,
        })
    }

    /// Returns whether `restored` continues the store of this snapshot. It does not if the disk had another store.
    pub fn is_continued_by(&self, restored: &NewEpoch) -> bool {
        u64::from_str_radix(&restored.store, 16).is_ok_and(|id| self.number.is_same_store(StoreId(id)))
    }
}

/// A snapshot file that was just taken.
#[derive(Debug)]
pub struct Backup {
    /// Its contents.
    pub file: Vec<u8>,
    /// Number of idempotency entries that it lacks, because the requester may not read them.
    pub omitted: usize,
}

impl EmbeddedStore {
    /// Returns a snapshot file from the replica of this node: with [`Level::Eventual`] of its current state, otherwise
    /// including all earlier writes. Only that of the operator has the idempotency records of other services.
    ///
    /// # Errors
    /// If there is no quorum, or this node has no replica.
    pub async fn archive(&self, level: Level) -> Result<Backup, StoreError> {
        let StoreInner { node, fence, cluster, .. } = &*self.inner;
        let (Some(node), Some(store)) = (node, fence.replica().filter(|_| fence.superseded().is_none()))
        else {
            return Err(StoreError::Level(
                "a snapshot (use a server with a replica, see outrigger raft members)",
            ));
        };
        if level != Level::Eventual {
            let all = Scan { limit: 1, ..Scan::default() };
            let revision = self.scan(&all, level).await?.revision;
            node.wait_for_revision(revision, CATCH_UP_TIMEOUT).await.or_else(StoreReply::result)?;
        }
        let (cluster, taken_ms) = (cluster.as_ref().to_owned(), clock::wall_ms());
        let (reader, successor) = (self.requester(), self.inner.owners.ownership.successor);
        let archive = move |kv: &Kv, last| {
            let header = ArchiveHeader { cluster, store, last, taken_ms };
            if reader == Requester::Operator {
                return Backup { file: encode(&header, kv), omitted: 0 };
            }
            let access = RecordAccess::new(kv, successor, &reader);
            let visible = kv.clone().without_records(|key, entry| access.may_see(key, entry));
            Backup { file: encode(&header, &visible), omitted: kv.len() - visible.len() }
        };
        let archived = node.with_state_copy(archive).await;
        let archived = archived.map_err(|error| StoreError::Failed(error.to_string()))?;
        archived.ok_or_else(|| StoreError::Failed("this server has no log yet".to_owned()))
    }
}

/// Returns whether `directory` contains a log that a restore would replace. Blocks.
///
/// # Errors
/// If the directory cannot be accessed.
pub fn has_log(directory: &Path) -> io::Result<bool> {
    files::log_path(directory).try_exists()
}

/// Restores the store from `archive`, in a later epoch than those of the archive and of the log in `directory`, with
/// the node `identity` as the only voter. Blocks. No process may have the log open.
///
/// # Errors
/// As for [`super::recover()`]; and [`io::ErrorKind::InvalidData`] if the snapshot is of another mesh.
pub fn restore(
    directory: &Path,
    keys: &StoreKeys,
    identity: DiskOwner<'_>,
    archive: &Archive,
) -> io::Result<NewEpoch> {
    if archive.cluster != identity.cluster {
        let message = format!(
            "the snapshot is of the mesh `{}`, but this sidecar is configured for the mesh `{}` (mesh.cluster)",
            archive.cluster, identity.cluster
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    // The directory does not exist yet on a replacement machine.
    make_directory(directory).map_err(io::Error::other)?;
    let found = if has_log(directory)? { Some(read_replica(directory, keys)?) } else { None };
    let mut own_store = BootstrapFile::open(Some(directory), identity.id)?.store();
    if let Some((Some(label), _)) = &found {
        files::check_owner(label, identity.cluster, identity.id)?;
        own_store = own_store.max(label.store);
    }
    let latest = own_store.filter(|own_store| !own_store.is_before(archive.number)).unwrap_or(archive.number);
    let replaced = found.as_ref().map(|(_, replica)| replica);
    files::create_quorum_file_if_missing(directory, &files::keys(keys), identity.id)?;
    start_next_epoch(directory, keys, identity, latest, (&archive.kv, archive.place), replaced)
}

#[cfg(test)]
mod tests;
