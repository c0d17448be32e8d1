//! Responses of the store, and the changes that watches receive.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::key::{Key, LeaseId, Revision};

/// Value and revisions of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned {
    /// Its value.
    pub value: Bytes,
    /// Revision that created the key.
    pub created: Revision,
    /// Revision of its last change.
    pub modified: Revision,
    /// Number of writes since it was created: 1 after the first.
    pub version: u64,
    /// Lease that the key is bound to.
    pub lease: Option<LeaseId>,
}

/// Outcome of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Revision after the command.
    pub revision: Revision,
    /// Result of the command.
    pub result: CommandResult,
}

/// Result of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandResult {
    /// A transaction was executed.
    Transacted {
        /// Whether the comparisons held, so that `then` was executed and not `otherwise`.
        held: bool,
        /// One result for each executed operation.
        results: Vec<OperationResult>,
    },
    /// A lease was granted or renewed. It lasts this long after the time of the command.
    Leased {
        /// Id of the lease.
        lease: LeaseId,
        /// Time to live, in milliseconds.
        ttl_ms: u64,
    },
    /// Leases have ended.
    Ended {
        /// Number of keys removed with them.
        keys: u64,
    },
    /// The lease does not exist, or no longer. Nothing has changed.
    NoLease(LeaseId),
    /// The store is full. Nothing has changed.
    Full,
    /// The transaction would remove too many keys by prefix. Nothing has changed.
    TooMany,
}

/// Result of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResult {
    /// Value of the key, if it exists.
    Got(Option<Versioned>),
    /// The key was set.
    Put,
    /// This many keys were removed.
    Deleted(u64),
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Revision of the change; all changes of one command have the same.
    pub revision: Revision,
    /// Time of the change, in milliseconds since 1970.
    pub at_ms: u64,
    /// Author of the change.
    pub author: Arc<str>,
    /// The key.
    pub key: Key,
    /// Its state before.
    pub before: Option<Versioned>,
    /// Its state after.
    pub after: Option<Versioned>,
}

impl Change {
    /// Whether it only tells a watch the revision of changes that the watcher may not see.
    pub fn is_placeholder(&self) -> bool {
        self.before.is_none() && self.after.is_none()
    }
}

/// Changes in order, and the revision up to which they are complete.
pub type Changes = (Vec<Change>, Revision);

/// A page of keys, in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Revision at which they were read.
    pub revision: Revision,
    /// The keys and their values.
    pub entries: Vec<(Key, Versioned)>,
    /// The next page begins after this key; `None` for the last page.
    pub next: Option<Key>,
}

/// Selects the keys to read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// Prefix of the keys; empty for all.
    pub prefix: String,
    /// Only keys after this one: the `next` of the previous page.
    pub after: Option<Key>,
    /// Maximum number of keys. A page never has more than 1000 keys, nor more than 1 MiB and one entry.
    pub limit: usize,
}
