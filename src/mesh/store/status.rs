//! Status of the store, as known to this node: for operators, tools and metrics.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::{DiskUnavailable, Revision, Role};

/// Status of the store, as known to this node.
#[derive(Clone, Debug, Default, Serialize)]
pub struct StoreStatus {
    /// Id of this node.
    pub id: String,
    /// Role of this node.
    pub role: Role,
    /// Id of the store that it belongs to, once it has joined one.
    pub store: Option<String>,
    /// Epoch of the store: how often it was recovered from one disk (`outrigger raft recover`).
    pub epoch: Option<u64>,
    /// Id of the leader, if any.
    pub leader: Option<String>,
    /// Current term.
    pub term: u64,
    /// The last entry of its log, the last committed one, and the last applied one.
    pub last_log: u64,
    /// See `last_log`.
    pub committed: u64,
    /// See `last_log`.
    pub applied: u64,
    /// The last entry of its snapshot; 0 without one.
    pub snapshot: u64,
    /// Revision of its state.
    pub revision: Revision,
    /// Number of keys, and size of keys and values in bytes.
    pub keys: usize,
    /// See `keys`.
    pub bytes: usize,
    /// Whether most voters follow one leader, according to messages of the last seconds. Writes require this. `None` on
    /// a node without a replica.
    pub has_quorum: Option<bool>,
    /// Time since the last contact to a quorum in milliseconds; only on the leader.
    pub quorum_heard_ms: Option<u64>,
    /// Maximum age of its state in milliseconds: it has everything committed before that. `None` if unknown.
    pub age_ms: Option<u64>,
    /// Whether records on its disk may need an older encryption key; `None` if there is none.
    pub needs_older_keys: Option<bool>,
    /// Whether a membership change is in progress.
    pub is_changing: bool,
    /// The voters.
    pub voters: Vec<Replica>,
    /// The learners.
    pub standbys: Vec<Replica>,
    /// Error that has permanently stopped its replica; a restart may help.
    pub failure: Option<String>,
    /// Why its disk and its replica are unavailable at the moment; the node retries by itself.
    pub away: Option<DiskUnavailable>,
    /// Why this server neither has a store nor starts one.
    pub obstacle: Option<String>,
    /// The quotas that its state uses; empty on a node without a replica.
    pub quotas: Vec<QuotaUse>,
    /// What the leader last warned about.
    pub warnings: Warnings,
}

/// Problems that the leader sees. All nodes learn them, so that each `outrigger status` can name them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warnings {
    /// The quotas that are low or full.
    pub quotas: Vec<QuotaUse>,
    /// `None` if there are enough voters.
    pub voters: Option<VoterShortage>,
}

/// A quota, and what counts towards it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUse {
    /// `applications`, `mesh`, `idempotency`, `idempotency/SERVICE` or `total`.
    pub name: String,
    /// Number of keys.
    pub keys: u64,
    /// Size of keys and values.
    pub bytes: u64,
    /// Maximum number of keys, if there is one.
    pub max_keys: Option<u64>,
    /// Maximum size.
    pub max_bytes: u64,
    /// Whether it has rejected a write recently, and no space was freed since. Only the leader knows.
    pub has_rejected: bool,
}

impl QuotaUse {
    /// Returns whether writes are rejected, or all but the smallest would be.
    pub fn is_full(&self) -> bool {
        self.has_rejected || self.has_reached(99)
    }

    /// Returns whether it is full, or at most a fifth is left.
    pub fn is_low(&self) -> bool {
        self.has_rejected || self.has_reached(80)
    }

    fn has_reached(&self, percent: u128) -> bool {
        let has_reached = |used: u64, max: u64| u128::from(used) * 100 >= u128::from(max) * percent;
        has_reached(self.bytes, self.max_bytes)
            || self.max_keys.is_some_and(|max| has_reached(self.keys, max))
    }
}

/// The store has fewer voters than it was founded with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterShortage {
    /// Number of voters that answer the leader, and that the mesh does not consider gone.
    pub present: usize,
    /// `store.bootstrap_expect` of the leader, or three if the store grows from one server.
    pub expected: usize,
    /// Names of the servers whose service may not keep a replica.
    pub excluded: Vec<String>,
}

/// A member of the store.
#[derive(Clone, Debug, Serialize)]
pub struct Replica {
    /// Id of the node.
    pub id: String,
    /// Its name.
    pub node: String,
    /// Its address in the mesh, or the one that it was added with if it is unknown there.
    pub address: SocketAddr,
    /// Its zone, if configured.
    pub zone: Option<String>,
    /// Number of log entries it is behind, as known to the leader.
    pub lag: Option<u64>,
    /// Time since its last response to the leader, in milliseconds.
    pub heard_ms: Option<u64>,
}
