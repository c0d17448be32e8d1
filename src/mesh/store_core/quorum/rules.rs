//! Inputs and outputs of the state machine of one server, and its timeouts and limits.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{clock::Stamp, hints::Hint, message::Packet, record::Record, session::Floor};
use crate::{
    key::{Key, OpId},
    quorum_failure::QuorumFailure,
};
use outrigger_types::Mono;

/// Replication of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spec {
    /// Number of replicas.
    pub replicas: usize,
    /// Number of replicas that a quorum read needs.
    pub reads: usize,
    /// Number of replicas that a quorum write needs.
    pub writes: usize,
    /// Time limit for a read.
    pub read_timeout: Duration,
    /// Time limit for a write.
    pub write_timeout: Duration,
}

impl Default for Spec {
    fn default() -> Self {
        let second = Duration::from_secs(1);
        Self { replicas: 3, reads: 2, writes: 2, read_timeout: second, write_timeout: second }
    }
}

/// Replication of all keyspaces, by name.
pub type Specs = BTreeMap<String, Spec>;

/// Timeouts and limits of the protocol: the same on all servers.
#[derive(Clone, Debug)]
pub struct Rules {
    /// Interval of background work.
    pub tick: Duration,
    /// Interval for comparing records with each other server.
    pub compare_interval: Duration,
    /// Delay before the next comparison after a difference was found, and before a hint is sent again.
    pub retry_delay: Duration,
    /// A server counts as reachable for this long after its last message.
    pub contact_timeout: Duration,
    /// Minimum time for which differing rings count together: no node uses the old one for longer.
    pub handover: Duration,
    /// Time to live of a hint.
    pub hint_ttl: Duration,
    /// Maximum size of all hints, in bytes.
    pub max_hint_bytes: usize,
    /// Age from which a tombstone may be deleted. A server that was away for longer has to ask others about its
    /// records. A server that is unreachable for this long is removed from the ring.
    pub tombstone_age: Duration,
    /// The ring must have been unchanged for this long before tombstones are deleted.
    pub ring_stable: Duration,
    /// How long writes are remembered.
    pub op_ttl: Duration,
    /// Maximum size of all records, in bytes.
    pub max_bytes: usize,
    /// A planted bug, for tests and trials that must find it.
    #[cfg(any(test, feature = "planted-bugs"))]
    pub planted: Option<Planted>,
}

/// Bugs that tests must find; trials use only the first.
#[cfg(any(test, feature = "planted-bugs"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// A hint counts as a replica that has the record.
    HintsCount,
    /// Tombstones are deleted at once.
    ForgetsAtOnce,
    /// The token of a session is ignored.
    IgnoresSession,
    /// A server that was away for too long keeps its old records.
    KeepsOld,
}

impl Default for Rules {
    fn default() -> Self {
        let (second, hour) = (Duration::from_secs(1), Duration::from_secs(3600));
        Self {
            tick: second,
            compare_interval: 10 * second,
            retry_delay: second,
            contact_timeout: 60 * second,
            handover: 60 * second,
            hint_ttl: 3 * hour,
            max_hint_bytes: 64 << 20,
            tombstone_age: 24 * hour,
            ring_stable: hour,
            op_ttl: 600 * second,
            max_bytes: 256 << 20,
            #[cfg(any(test, feature = "planted-bugs"))]
            planted: None,
        }
    }
}

/// The current time.
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// Monotonic time, for timeouts.
    pub mono: Mono,
    /// Milliseconds since 1970, for stamps.
    pub wall_ms: u64,
}

/// Consistency level of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Level {
    /// As many replicas as configured for the keyspace.
    Quorum,
    /// Never older than what the session has seen; writes are as with `Quorum`.
    Session(Floor),
    /// Any single replica.
    Eventual,
}

/// A request of a client.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum QuorumRequest {
    /// Reads a key.
    Get(Key),
    /// Sets or removes a key.
    Put(Key, OpId, Option<Bytes>),
    /// Lists keys in order.
    List {
        /// Prefix of the keys, which begins with the full name of the keyspace.
        prefix: String,
        /// Only keys after this one.
        after: Option<Key>,
        /// Maximum number of keys.
        limit: usize,
    },
}

/// Response to a client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum QuorumReply {
    /// The record of the key; for a removed key, the tombstone with its stamp.
    Got(Option<Record>),
    /// The write succeeded. Contains its stamp, and whether there was a value before, if known.
    Written(Stamp, bool),
    /// The keys, and the key after which the next page begins.
    Listed(Vec<(Key, Record)>, Option<Key>),
    /// The request failed.
    Failed(QuorumFailure),
}

/// An input of the state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// The servers known from gossip, including this one.
    Peers(Vec<(u64, Reachability)>),
    /// A packet from another server.
    Received(u64, Packet),
    /// A request of a client, with a number chosen by the caller.
    Request(u64, QuorumRequest, Level),
    /// All batches up to this one are on disk.
    Synced(u64),
}

/// Reachability of a server according to gossip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reachability {
    /// It is alive or suspect.
    Reachable,
    /// It is dead or has left.
    #[default]
    Unreachable,
}

/// An output of the state machine.
#[derive(Clone, Debug)]
pub enum Output {
    /// A packet for another server.
    Send(u64, Packet),
    /// The response to a client request.
    Reply(u64, QuorumReply),
}

/// A change to write to disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskChange {
    /// A record; `None` deletes it.
    Record(Key, Option<Record>),
    /// A hint; `None` deletes it.
    Hint(u64, Option<Hint>),
    /// An applied write with its stamp and time; `None` deletes it.
    Op(OpId, Option<(Stamp, u64)>),
    /// The ring.
    Ring(Vec<u64>),
    /// When this server was last in contact with most others, in milliseconds since 1970.
    MajorityContact(u64),
}

/// Event counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Records sent to outdated replicas during reads.
    pub read_repairs: u64,
    /// Hints created.
    pub hints_queued: u64,
    /// Hints delivered.
    pub hints_replayed: u64,
    /// Hints dropped because of their age or the size limit.
    pub hints_dropped: u64,
    /// Records received through comparisons.
    pub differences: u64,
    /// Tombstones deleted.
    pub tombstones_collected: u64,
    /// Records rejected because of their stamps.
    pub clock_rejections: u64,
    /// Records rejected because the server was full.
    pub full_rejections: u64,
    /// Completed checks of old records after a long absence.
    pub purges: u64,
}

/// Status of this tier, as seen by a server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumStatus {
    /// Event counters since the start.
    pub counts: Counts,
    /// Number of records, including tombstones.
    pub records: usize,
    /// Number of tombstones.
    pub tombstones: usize,
    /// Size of all records in bytes, including tombstones.
    pub bytes: usize,
    /// Size of all tombstones in bytes.
    pub removed_bytes: usize,
    /// Maximum size of all records in bytes; 0 until it is known.
    pub max_bytes: usize,
    /// Number of hints.
    pub hints: usize,
    /// The servers that keep records.
    pub members: Vec<u64>,
}

impl QuorumStatus {
    /// Returns how full this server is, in percent.
    pub fn percent_full(&self) -> usize {
        (self.bytes * 100).checked_div(self.max_bytes).unwrap_or(0)
    }
}

/// State read from disk.
#[derive(Clone, Debug, Default)]
pub struct Loaded(pub Vec<DiskChange>);
