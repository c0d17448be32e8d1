//! Errors of the store.

use super::{CommandResult, LeaseId, Outcome, RequestError, Revision};
use outrigger_store_core::quorum_failure::QuorumFailure;

/// Reason for a failed request to the store. Unless the variant says otherwise, nothing has changed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Too few voters are reachable to commit anything.
    #[error("the store has no quorum: too few of its voters take part (see outrigger raft status)")]
    NoQuorum,
    /// No server is reachable, and nothing has changed.
    #[error("the store is unreachable: {0}")]
    Unreachable(String),
    /// The request was not committed in time. A write may still be applied: repeat it with the same operation id, which
    /// applies it only once.
    #[error("the store did not respond in time; a write may have been applied, or may still be")]
    TimedOut,
    /// The request exceeds a limit.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The lease does not exist, or no longer.
    #[error("lease {} not found: it has ended or never existed", .0.0)]
    NoLease(LeaseId),
    /// The client lacks the permission.
    #[error("{0}")]
    Denied(String),
    /// The write would exceed a quota of the store.
    #[error("the store is full: a quota is used up (`outrigger status` names it)")]
    Full,
    /// The requested changes are no longer in the history.
    #[error("the history of changes begins at revision {oldest}; read the current state instead")]
    Compacted {
        /// The first revision in the history.
        oldest: Revision,
    },
    /// This store does not support the requested operation.
    #[error("not available from this store: {0}")]
    Level(&'static str),
    /// The keyspace belongs to the leaderless tier, which does not support the operation.
    #[error(
        "the keyspace `{keyspace}` is kept by quorum (`store.keyspaces`) and does not support {what}: use a key of another keyspace"
    )]
    Keyspace {
        /// Name of the keyspace.
        keyspace: String,
        /// The unsupported operation.
        what: &'static str,
    },
    /// Error of the leaderless tier.
    #[error(transparent)]
    Quorum(#[from] QuorumFailure),
    /// Any other error, of this or another node or of an external store.
    #[error("the store failed: {0}")]
    Failed(String),
    /// The store of this node has stopped or is shutting down.
    #[error("the store of this node is shutting down")]
    ShuttingDown,
}

impl StoreError {
    /// Returns the error for an operation id that was already used for a write of another kind.
    pub(super) fn mismatch() -> Self {
        Self::Failed("the operation id was already used for a write of another kind".to_owned())
    }

    /// Returns the error for a response of another type than requested.
    pub(super) fn unexpected() -> Self {
        Self::Failed("unexpected response".to_owned())
    }
}

/// Converts a rejected command to an error.
pub(super) fn accepted(outcome: Outcome) -> Result<Outcome, StoreError> {
    match outcome.result {
        CommandResult::NoLease(lease) => Err(StoreError::NoLease(lease)),
        CommandResult::Full => Err(StoreError::Full),
        CommandResult::TooMany => Err(RequestError::Removed.into()),
        CommandResult::Transacted { .. } | CommandResult::Leased { .. } | CommandResult::Ended { .. } => {
            Ok(outcome)
        }
    }
}
