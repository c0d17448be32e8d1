//! The paths that change the mesh. This crate authenticates their requests; the crate `changes` answers them.

use std::sync::Arc;

use http::Request;

use crate::body::Body;
use outrigger_store::Store;
use outrigger_types::RecordKind;

/// An authenticated request.
pub struct ChangeRequest {
    /// Its path.
    pub path: ChangePath,
    /// The part of the path that names an entry, still percent-encoded; empty if there is none.
    pub name: String,
    /// The request, with its body unread.
    pub request: Request<Body>,
    /// The store, which records the client as the author of writes.
    pub store: Store,
    /// Set if a member has handed the request to this server.
    pub relayed_by: Option<RelayingMember>,
}

/// A member that hands over the signed request of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RelayingMember {
    /// Its proved service.
    pub service: Arc<str>,
    /// The ID that it claims.
    pub id: u64,
}

/// A path that shows or changes what all sidecars share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangePath {
    /// One shared entry.
    Shared(RecordKind),
    /// The list of canaries.
    Canaries,
    /// One canary.
    Canary,
    /// The list of rollouts.
    Rollouts,
    /// One rollout.
    Rollout,
    /// All shared entries, and their history.
    State(StateOperation),
}

/// Operation on all shared entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateOperation {
    /// Show a revision.
    At,
    /// Show the changes between two revisions.
    Diff,
    /// List the latest changes.
    Log,
    /// List the status of the sidecars.
    Sidecars,
    /// Revert to a revision.
    Revert,
    /// Change several entries atomically.
    Apply,
}
