//! A snapshot of the whole store in one file: saved from a running server, inspected, and restored in place of a log.
//! It has a digest of its content and is not encrypted: protect the file like the data of the store.

use std::{io, path::Path, time::Duration};

use serde::{Deserialize, Serialize};

use super::{
    EmbeddedStore, Kv, Level, Readable as _, Renewed, Revision, Scan, StoreError, StoreId, StoreKeys, Whose,
    backend::digest,
    bootstrap_runner::Memory,
    embedded::Parts,
    files,
    protocol::StoreReply,
    raft::Place,
    recover::{read_replica, renew},
    shown,
};
use crate::{identity::ca::make_directory, rt::clock};

/// Start of the file; the number is the format version.
const MAGIC: &[u8] = b"outrigger store 1\n";

/// Length of the digest at the end: hexadecimal digits, as printed by other programs.
const DIGEST: usize = 64;

/// Timeout for the replica of this node to catch up with the leader.
const LIMIT: Duration = Duration::from_secs(3);

/// Header of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ArchiveHeader {
    pub(super) cluster: String,
    pub(super) store: StoreId,
    pub(super) last: Place,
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
    place: Place,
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
    Foreign,
    /// The digest does not match.
    #[error("the snapshot is truncated or damaged: its digest does not match")]
    Damaged,
    /// The digest matches, but the content is not valid.
    #[error("cannot parse the snapshot: {0}")]
    Contradiction(String),
}

/// Serializes a state with its header.
pub(super) fn written(head: &ArchiveHeader, kv: &Kv) -> Vec<u8> {
    // Writing to memory does not fail. If it did, the bytes would be detected as damaged.
    let mut bytes = postcard::to_extend(head, MAGIC.to_vec()).unwrap_or_default();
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
            return Err(ArchiveError::Foreign);
        }
        let (whole, found) = bytes.split_last_chunk::<DIGEST>().ok_or(ArchiveError::Damaged)?;
        let digest = digest(whole);
        if digest.as_bytes() != found {
            return Err(ArchiveError::Damaged);
        }
        let body = whole.get(MAGIC.len()..).unwrap_or_default();
        let contradiction = |error: &dyn std::fmt::Display| ArchiveError::Contradiction(error.to_string());
        let (head, state) =
            postcard::take_from_bytes::<ArchiveHeader>(body).map_err(|error| contradiction(&error))?;
        let kv = Kv::from_bytes(state).map_err(|error| contradiction(&error))?;
        Ok(Self {
            cluster: head.cluster,
            store: shown(head.store.0),
            epoch: head.store.epoch(),
            last_term: head.last.term(),
            last_index: head.last.index(),
            revision: kv.revision(),
            keys: kv.len(),
            bytes: kv.bytes(),
            taken_ms: head.taken_ms,
            digest,
            place: head.last,
            number: head.store,
            kv,
        })
    }
}

impl EmbeddedStore {
    /// Returns a snapshot file from the replica of this node: with [`Level::Eventual`] of its current state, otherwise
    /// including all earlier writes.
    ///
    /// # Errors
    /// If there is no quorum, or this node has no replica.
    pub async fn archive(&self, level: Level) -> Result<Vec<u8>, StoreError> {
        let Parts { node, fence, cluster, .. } = &*self.parts;
        let (Some(node), Some(store)) = (node, fence.replica().filter(|_| fence.superseded().is_none()))
        else {
            return Err(StoreError::Level(
                "a snapshot (use a server with a replica, see outrigger raft members)",
            ));
        };
        if level != Level::Eventual {
            let all = Scan { limit: 1, ..Scan::default() };
            let revision = self.scan(&all, level).await?.revision;
            node.reached(revision, LIMIT).await.or_else(StoreReply::result)?;
        }
        let (cluster, taken_ms) = (cluster.as_ref().to_owned(), clock::wall_ms());
        let archived = node
            .archived(move |kv, last| written(&ArchiveHeader { cluster, store, last, taken_ms }, kv))
            .await;
        let archived = archived.map_err(|error| StoreError::Failed(error.to_string()))?;
        archived.ok_or_else(|| StoreError::Failed("this server has no log yet".to_owned()))
    }
}

/// Returns whether `directory` contains a log that a restore would replace. Blocks.
///
/// # Errors
/// If the directory cannot be accessed.
pub fn has_log(directory: &Path) -> io::Result<bool> {
    files::log(directory).try_exists()
}

/// Restores the store from `archive`, in a later epoch than those of the archive and of the log in `directory`, with
/// the node `whose` as the only voter. Blocks. No process may have the log open.
///
/// # Errors
/// As for [`super::recover`]; and [`io::ErrorKind::InvalidData`] if the snapshot is of another mesh.
pub fn restore(
    directory: &Path,
    keys: &StoreKeys,
    whose: Whose<'_>,
    archive: &Archive,
) -> io::Result<Renewed> {
    if archive.cluster != whose.cluster {
        let why = format!(
            "the snapshot is of the mesh `{}`, but this sidecar is configured for the mesh `{}` (mesh.cluster)",
            archive.cluster, whose.cluster
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    // The directory does not exist yet on a replacement machine.
    make_directory(directory).map_err(io::Error::other)?;
    let found = if has_log(directory)? { Some(read_replica(directory, keys)?) } else { None };
    let mut own = Memory::open(Some(directory), whose.id)?.store();
    if let Some((Some(label), _)) = &found {
        files::belongs(label, whose.cluster, whose.id)?;
        own = own.max(label.store);
    }
    let latest = own.filter(|own| !own.is_before(archive.number)).unwrap_or(archive.number);
    let replaced = found.as_ref().map(|(_, replica)| replica);
    renew(directory, keys, whose, latest, (&archive.kv, archive.place), replaced)
}

#[cfg(test)]
mod tests;
