//! Status of the embedded store.

use serde::{Deserialize, Serialize};

use crate::Document;

/// Status of the store, as known to this node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct StoreStatus {
    /// ID of this node.
    pub id: String,
    /// `leader`, `follower`, `candidate`, `standby` (has a replica, but no vote), `watcher` (has no replica) or `searching`
    /// (has not found the store yet).
    pub role: String,
    /// ID of the store, once this node has joined one.
    pub store: Option<String>,
    /// How often the store was recovered from one disk.
    pub epoch: Option<u64>,
    /// ID of the leader, if any.
    pub leader: Option<String>,
    /// Current term.
    pub term: u64,
    /// Last entry of the log.
    pub last_log: u64,
    /// Last committed entry.
    pub committed: u64,
    /// Last applied entry.
    pub applied: u64,
    /// Last entry of the snapshot; 0 without one.
    pub snapshot: u64,
    /// Revision of the state.
    pub revision: u64,
    /// Number of keys.
    pub keys: usize,
    /// Size of keys and values in bytes.
    pub bytes: usize,
    /// Whether most voters follow one leader; writes require this. Null on a node without a replica.
    pub has_quorum: Option<bool>,
    /// Time since the last contact to a quorum in milliseconds; only on the leader.
    pub quorum_heard_ms: Option<u64>,
    /// Maximum age of the state in milliseconds, if known.
    pub age_ms: Option<u64>,
    /// Whether records on disk may need an older encryption key; null if no older keys are configured.
    pub needs_older_keys: Option<bool>,
    /// Whether a membership change is in progress.
    pub is_changing: bool,
    /// The voters.
    pub voters: Vec<StoreReplica>,
    /// The learners.
    pub standbys: Vec<StoreReplica>,
    /// Error that has permanently stopped the replica; a restart may help.
    pub failure: Option<String>,
    /// Why the disk and the replica are unavailable at the moment; the node retries by itself.
    pub away: Option<DiskOutage>,
    /// The quotas that are in use; empty on a node without a replica.
    pub quotas: Vec<StoreQuota>,
}

impl Document for StoreStatus {
    const KIND: Option<&'static str> = Some("StoreStatus");
}

/// A quota, and what counts towards it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct StoreQuota {
    /// `applications`, `mesh`, `idempotency` or `idempotency/SERVICE`.
    pub name: String,
    /// Number of keys.
    pub keys: u64,
    /// Size of keys and values in bytes.
    pub bytes: u64,
    /// Maximum number of keys; null if only the size is limited.
    pub max_keys: Option<u64>,
    /// Maximum size in bytes.
    pub max_bytes: u64,
}

/// A voter or a learner.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct StoreReplica {
    /// ID of the node.
    pub id: String,
    /// Its name.
    pub node: String,
    /// Its current address, or the one that it was added with if the mesh does not know it.
    pub address: String,
    /// Its zone, if configured.
    pub zone: Option<String>,
    /// Number of log entries it is behind, as known to the leader.
    pub lag: Option<u64>,
    /// Time since its last response to the leader, in milliseconds.
    pub heard_ms: Option<u64>,
}

/// Why a node has no access to its disk.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct DiskOutage {
    /// Kind of the problem, such as `full`.
    pub trouble: String,
    /// Description of the problem, with the affected file.
    pub why: String,
}
