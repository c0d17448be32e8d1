//! Inspects the disk of a stopped server, and recovers the store from it after most voters are permanently lost. The
//! server becomes the only voter of the next epoch of the store. Its data is kept, and the old log too. The permission,
//! and whether the other voters are really lost, are checked elsewhere.

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use serde::Serialize;

use super::{
    Kv, Revision, StoreId, StoreKeys,
    backend::digest,
    bootstrap_runner::Memory,
    files,
    raft::{self, Label, OfflineReplica, Place, Voter},
    shown,
};

/// Position of a replica on disk.
#[derive(Clone, Debug, Serialize)]
pub struct Position {
    /// Name of the mesh; `None` if it was never recorded.
    pub cluster: Option<String>,
    /// Id of the node.
    pub id: Option<String>,
    /// Id of the store, and its epoch.
    pub store: Option<String>,
    /// See `store`.
    pub epoch: Option<u64>,
    /// Term of its last vote.
    pub vote_term: u64,
    /// Candidate of its last vote.
    pub voted_for: Option<String>,
    /// Term and index of its last entry. Of several replicas, the one with the greatest term has the most data; among
    /// those with the same term, the one with the greatest index.
    pub last_term: u64,
    /// See `last_term`.
    pub last_index: u64,
    /// The last entry known to be committed.
    pub committed: u64,
    /// The last entry of its snapshot.
    pub snapshot: u64,
    /// Revision of its state, with all entries applied.
    pub revision: Revision,
    /// Number of keys, and size of keys and values in bytes.
    pub keys: usize,
    /// See `keys`.
    pub bytes: usize,
    /// SHA-256 digest of the state: equal for two replicas with the same last entry.
    pub digest: String,
    /// The voters, as last known to it.
    pub voters: Vec<Seat>,
    /// The learners, as last known to it.
    pub standbys: Vec<Seat>,
}

/// A member of the store, as recorded by a replica.
#[derive(Clone, Debug, Serialize)]
pub struct Seat {
    /// Id of the node.
    pub id: String,
    /// Its name.
    pub node: String,
    /// Its address when it was added.
    pub address: SocketAddr,
    /// The id as a number.
    #[serde(skip)]
    pub number: u64,
}

/// The expected owner of a disk.
#[derive(Clone, Copy, Debug)]
pub struct Whose<'a> {
    /// Name of the mesh.
    pub cluster: &'a str,
    /// Id of the node.
    pub id: u64,
    /// Its name.
    pub node: &'a str,
}

/// Initial state of the new epoch.
#[derive(Clone, Debug, Serialize)]
pub struct Renewed {
    /// Id of the store, and its epoch.
    pub store: String,
    /// See `store`.
    pub epoch: u64,
    /// The revision from which the new epoch continues.
    pub revision: Revision,
    /// Number of keys.
    pub keys: usize,
    /// Path of the old log; `None` if there was none.
    pub kept: Option<PathBuf>,
}

/// Returns the position of the replica in `directory`. Blocks. Changes nothing.
///
/// # Errors
/// - [`io::ErrorKind::NotFound`] if there is none.
/// - [`io::ErrorKind::ResourceBusy`] if a process has it open.
/// - [`io::ErrorKind::InvalidData`] if it is damaged, [`io::ErrorKind::Unsupported`] if it has the format of another
///   release, [`io::ErrorKind::InvalidInput`] if it is encrypted with a key that is not among `keys`.
pub fn inspect(directory: &Path, keys: &StoreKeys) -> io::Result<Position> {
    let (label, salvage) = read_replica(directory, keys)?;
    let store = label.as_ref().and_then(|label| label.store);
    let seat = |(id, voter): &(u64, Voter)| Seat {
        id: shown(*id),
        node: voter.name.clone(),
        address: voter.address,
        number: *id,
    };
    Ok(Position {
        cluster: label.as_ref().map(|label| label.cluster.clone()),
        id: label.as_ref().map(|label| shown(label.node)),
        store: store.map(|store| shown(store.0)),
        epoch: store.map(StoreId::epoch),
        vote_term: salvage.vote.map_or(0, |(term, _)| term),
        voted_for: salvage.vote.map(|(_, node)| shown(node)),
        last_term: salvage.last.map_or(0, Place::term),
        last_index: salvage.last.map_or(0, Place::index),
        committed: salvage.committed,
        snapshot: salvage.snapshot,
        revision: salvage.kv.revision(),
        keys: salvage.kv.len(),
        bytes: salvage.kv.bytes(),
        digest: digest(&salvage.kv.to_bytes()),
        voters: salvage.voters.iter().map(seat).collect(),
        standbys: salvage.learners.iter().map(seat).collect(),
    })
}

/// Starts the next epoch of the store from the replica in `directory`, with its node as the only voter. Blocks.
///
/// # Errors
/// As for [`inspect`]; and [`io::ErrorKind::InvalidInput`] if the disk has another owner or is not part of a store. The
/// old log still exists then, and remains in use unless the error occurred after it was replaced.
pub fn recover(directory: &Path, keys: &StoreKeys, whose: Whose<'_>) -> io::Result<Renewed> {
    let (label, salvage) = read_replica(directory, keys)?;
    if let Some(label) = &label {
        files::belongs(label, whose.cluster, whose.id)?;
    }
    let own = label.and_then(|label| label.store);
    let known = Memory::open(Some(directory), whose.id)?.store();
    if let (Some(own), Some(known)) = (own, known)
        && own.is_before(known)
    {
        return Err(refused(&format!(
            "the store is already in epoch {}, but this log is of epoch {}: it is obsolete. Start the sidecar to rejoin the store",
            known.epoch(),
            own.epoch()
        )));
    }
    let (Some(store), Some(last)) = (own.or(known), salvage.last) else {
        return Err(refused("nothing to recover: this server was never part of a store"));
    };
    renew(directory, keys, whose, store, (&salvage.kv, last), Some(&salvage))
}

pub(super) fn read_replica(
    directory: &Path,
    keys: &StoreKeys,
) -> io::Result<(Option<Label>, OfflineReplica)> {
    let path = files::log(directory);
    if !path.try_exists()? {
        let why = format!("{} not found: there is no log of a server in this directory", path.display());
        return Err(io::Error::new(io::ErrorKind::NotFound, why));
    }
    let backend = files::open_log(&path, files::keys(keys))?;
    Ok((Label::read(&backend)?, raft::read(&backend)?))
}

/// Starts the next epoch of `store` with this state, whose last entry is `last`, and the node `whose` as the only voter.
/// All revisions of the new epoch are later than those of the state and of the `replaced` log.
pub(super) fn renew(
    directory: &Path,
    keys: &StoreKeys,
    whose: Whose<'_>,
    store: StoreId,
    (kv, last): (&Kv, Place),
    replaced: Option<&OfflineReplica>,
) -> io::Result<Renewed> {
    let next = store.next_epoch().ok_or_else(|| refused("the store has reached its last epoch"))?;
    let told = replaced.map_or(kv.revision(), |log| log.kv.revision().max(kv.revision()));
    let kv = kv.clone().renewed(told).ok_or_else(|| refused("the store has reached its last revision"))?;
    let mut seats = replaced.into_iter().flat_map(|log| log.voters.iter().chain(&log.learners));
    let own = seats.find(|(id, _)| *id == whose.id).map(|(_, voter)| voter.clone());
    let own = Voter { name: whose.node.to_owned(), ..own.unwrap_or_default() };
    let label = Label { cluster: whose.cluster.to_owned(), node: whose.id, store: Some(next) };
    let kept = files::replace(directory, &files::keys(keys), |fresh| {
        raft::begin(fresh, &kv, last, (whose.id, own))?;
        label.write(fresh)
    })?;
    // If this write fails, the next start repeats it: the log takes precedence.
    Memory::open(Some(directory), whose.id)?.remember(next)?;
    Ok(Renewed { store: shown(next.0), epoch: next.epoch(), revision: kv.revision(), keys: kv.len(), kept })
}

fn refused(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
pub(super) mod tests;
