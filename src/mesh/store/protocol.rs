//! Calls between nodes other than Raft messages: one path each, with bodies in postcard format.

use std::io;

use http::StatusCode;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{Change, Key, LeaseId, Page, Revision, Scan, StoreError, Versioned};
use outrigger_rpc::{Call, Refusal};
use outrigger_store_core::operator_command::OperatorCommand;

/// A command, with the response `StoreReply<Outcome>`.
pub(super) const COMMAND: &str = "store/command";
/// A query, with the response `StoreReply<QueryResult>`.
pub(super) const QUERY: &str = "store/query";

/// The position of a replica in the log, in any epoch, with the response [`ReplicaPosition`].
pub const POSITION: &str = "store/position";
/// Body of a request for the position that includes the term of the last entry. Older versions ignore it.
pub const WITH_LAST_TERM: &[u8] = b"term";

/// Requests a `CommitFreshness`, with the response `StoreReply<CommitFreshness>`.
pub(super) const FRESHNESS_METHOD: &str = "store/pulse";
/// Method for the request to the leader to readmit a server, a `ReadmissionRequest`, with the response
/// `StoreReply<ReadmittedState>`.
pub(super) const READMIT: &str = "store/renew";

/// The reason with which a server of any release refuses a method of a later one.
pub(super) const UNKNOWN_CALL: &str = "unknown method";

/// Position of a running replica.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicaPosition {
    /// Id of the store of its log, including the epoch.
    pub store: Option<u64>,
    /// Current term.
    pub term: u64,
    /// Index of the last entry.
    pub last_log: u64,
    /// Revision of the state.
    pub revision: Revision,
    /// Term of the last entry, for those who ask for it: older versions reject the additional field, and do not report
    /// it.
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    pub last_term: Option<u64>,
}

impl ReplicaPosition {
    /// Parses the position; `None` if it is not valid.
    pub fn read(body: &[u8]) -> Option<Self> {
        let (position, rest): (Self, _) = postcard::take_from_bytes(body).ok()?;
        Some(Self { last_term: read(rest).flatten(), ..position })
    }

    /// Returns whether its log may have newer entries than one that ends with entry `index` of `term`. As in elections,
    /// the term of the last entry decides, then the index.
    pub fn is_ahead_of(&self, term: u64, index: u64) -> bool {
        // Without the term of its last entry, assume the latest possible one.
        (self.last_term.unwrap_or(self.term), self.last_log) > (term, index)
    }

    /// Returns whether this is a replica of `store`, including the epoch, as shown in
    /// [`StoreStatus`](super::StoreStatus). Always true for `None`, from versions that do not report their store.
    pub fn is_replica_of(&self, store: Option<&str>) -> bool {
        store.is_none_or(|store| self.store.is_some_and(|own| format_id(own) == store))
    }
}

/// A request of an operator to the leader, an [`OperatorRequest`], with the response
/// `StoreReply<Result<OperatorResponse, MembershipError>>`.
pub(super) const OPERATOR_REQUEST: &str = "store/order";

/// A request of an operator to the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum OperatorRequest {
    /// Lists the members, and the nodes that may become members.
    Members,
    /// Changes the members.
    Order(OperatorCommand),
    /// Checks a change, and lists its steps.
    Preview(OperatorCommand),
}

/// Response to [`OperatorRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum OperatorResponse {
    Members(Vec<StoreMember>),
    Done(CommandOutcome),
}

/// Result of a command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct CommandOutcome {
    /// Descriptions of the executed steps.
    pub steps: Vec<String>,
}
/// A member of the store, or a node that may become one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoreMember {
    /// Id of the node.
    pub id: String,
    /// Its name.
    pub node: String,
    /// Address of its store.
    pub address: String,
    /// Its zone, if configured.
    pub zone: Option<String>,
    /// `leader`, `voter`, `standby`, `server` (may keep a replica, but has none), `removed` or `client`.
    pub role: String,
    /// Its state in the mesh: `alive`, `suspect`, `gone`.
    pub state: String,
    /// Number of log entries it is behind, if it has a replica.
    pub lag: Option<u64>,
    /// Time since its last response to the leader, in milliseconds.
    pub heard_ms: Option<u64>,
}

/// A query.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Query {
    Get(Key),
    Scan {
        prefix: String,
        after: Option<Key>,
        limit: u32,
    },
    /// Waits up to `wait_ms` for changes.
    Changes {
        prefix: String,
        after: Revision,
        wait_ms: u32,
    },
    /// Reads the keys as of `revision`.
    Past {
        revision: Revision,
        prefix: String,
        after: Option<Key>,
        limit: u32,
    },
    /// Returns the last revision by this time.
    RevisionAt {
        at_ms: u64,
    },
}

/// The key that sidecars of all releases read to find the leader.
pub(super) const LEADER_PROBE: &str = "-";

impl Query {
    /// Returns its key or prefix.
    pub(super) fn name(&self) -> Option<&str> {
        match self {
            Self::Get(key) => Some(key.as_str()),
            Self::Scan { prefix, .. } | Self::Changes { prefix, .. } | Self::Past { prefix, .. } => {
                Some(prefix)
            }
            Self::RevisionAt { .. } => None,
        }
    }
}

/// Result of a query.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum QueryResult {
    Got(Option<Versioned>),
    Page(Page),
    /// Changes, and the revision up to which they are complete.
    Changes(Vec<Change>, Revision),
    Revision(Revision),
}

/// Response to a command or query.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum StoreReply<T> {
    Done(T),
    /// Another node is the leader, if any. Nothing has happened.
    Elsewhere(Option<u64>),
    NoQuorum,
    /// The request may be executed, or may have been.
    TimedOut,
    NoLease(LeaseId),
    Full,
    Compacted(Revision),
    /// The request is for another store, or exceeds a limit.
    Refused(String),
    Failed(String),
    /// The client lacks the permission.
    Denied(String),
}

impl<T> StoreReply<T> {
    /// Converts the response for the client. `Elsewhere` then means that there is no leader.
    pub(super) fn result(self) -> Result<T, StoreError> {
        Err(match self {
            Self::Done(done) => return Ok(done),
            Self::Elsewhere(_) | Self::NoQuorum => StoreError::NoQuorum,
            Self::TimedOut => StoreError::TimedOut,
            Self::NoLease(lease) => StoreError::NoLease(lease),
            Self::Full => StoreError::Full,
            Self::Compacted(oldest) => StoreError::Compacted { oldest },
            Self::Refused(reason) | Self::Failed(reason) => StoreError::Failed(reason),
            Self::Denied(reason) => StoreError::Denied(reason),
        })
    }
}

impl From<&Scan> for Query {
    fn from(scan: &Scan) -> Self {
        Self::Scan {
            prefix: scan.prefix.clone(),
            after: scan.after.clone(),
            limit: u32::try_from(scan.limit).unwrap_or(u32::MAX),
        }
    }
}

/// Serializes a message. This does not fail for messages created by this process.
pub(super) fn write<T: Serialize>(value: &T) -> bytes::Bytes {
    postcard::to_vec(value).unwrap_or_default().into()
}

/// Serializes a record on disk, after a byte for the version of its format.
pub(super) fn write_record(format: u8, value: &impl Serialize) -> io::Result<Vec<u8>> {
    postcard::to_vec(&(format, value)).map_err(io::Error::other)
}

/// Parses a record on disk; `None` if it is not valid or has another format.
pub(super) fn read_record<T: DeserializeOwned>(format: u8, record: &[u8]) -> Option<T> {
    let (found, rest) = record.split_first()?;
    if *found == format { read(rest) } else { None }
}

/// Parses the body of a request.
pub(super) fn parse_request<T: DeserializeOwned>(call: &Call) -> Result<T, Refusal> {
    let parse_error = || Refusal::new(StatusCode::BAD_REQUEST, "this version cannot parse the request");
    read(&call.body).ok_or_else(parse_error)
}

/// Parses a message; `None` if it is not valid. Ignores additional data of later releases at the end.
pub(super) fn read<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    postcard::from_bytes(body).ok()
}

/// Returns the id of a node in the form shown to operators, as for members of the mesh.
pub(super) fn format_id(id: u64) -> String {
    format!("{id:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_are_compared_by_term_and_then_by_index_also_with_older_versions() {
        let position = ReplicaPosition {
            store: Some(7),
            term: 9,
            last_log: 100,
            revision: Revision(50),
            last_term: Some(4),
        };
        let read = ReplicaPosition::read(&write(&position)).unwrap();
        assert_eq!((read.last_log, read.last_term), (100, Some(4)));
        // A shorter log of a later term is newer.
        assert!(read.is_ahead_of(3, 200) && read.is_ahead_of(4, 99));
        assert!(!read.is_ahead_of(4, 100) && !read.is_ahead_of(5, 1));

        let older = write(&(Some(7_u64), 9_u64, 100_u64, Revision(50)));
        assert_eq!(write(&ReplicaPosition { last_term: None, ..position.clone() }), older);
        let read = ReplicaPosition::read(&older).unwrap();
        assert_eq!((read.last_log, read.last_term), (100, None));
        assert!(read.is_ahead_of(8, 200) && !read.is_ahead_of(9, 100));
    }
}
