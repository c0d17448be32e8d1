//! What this crate asks of the API server, in plain JSON. `client` talks to a real one.

use futures_util::{future::BoxFuture, stream::BoxStream};
use serde_json::Value;

/// The API server of a cluster.
pub trait ApiServer: Send + Sync {
    /// Sends one request within a deadline, and returns the object in the response.
    fn send(&self, path: String, action: Action) -> BoxFuture<'_, Result<Value, ApiError>>;

    /// Lists the selected objects, and then reports their changes. Must not be used after an error.
    fn watch(&self, kind: Kind) -> BoxStream<'static, Result<WatchEvent, ApiError>>;
}

/// What a request does with its path.
#[derive(Clone, PartialEq, Eq)]
pub enum Action {
    /// Reads the object.
    Get,
    /// Creates an object.
    Create(Value),
    /// Creates or changes the object by server-side apply, also fields that others have set.
    Apply(Value),
    /// Changes the object by a merge patch (RFC 7386).
    Merge(Value),
    /// Deletes the object.
    Delete,
}

/// The objects of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// `GROUP/VERSION`, or only the version for the core group.
    pub api_version: &'static str,
    /// Such as `Pod`.
    pub name: &'static str,
    /// Such as `pods`.
    pub plural: &'static str,
    /// Which of them.
    pub selector: Selector,
}

/// Selects objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selector {
    /// All of them.
    All,
    /// By a label selector.
    Labels(&'static str),
    /// By a label selector, in the namespace of this pod.
    OwnNamespace(&'static str),
    /// Those with this name.
    Name(&'static str),
}

/// An event of a watch. Objects have their `kind` and `apiVersion`.
#[derive(Clone, Debug)]
pub enum WatchEvent {
    /// An object of the list.
    Listed(Value),
    /// The list is complete.
    ListEnded,
    /// An object was created or changed.
    Applied(Value),
    /// An object was deleted, or is no longer selected.
    Deleted(Value),
}

/// Why a request failed. The texts contain nothing of its body.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// There was no response, or not a whole one.
    #[error("cannot reach the API server: {0}")]
    Unreachable(String),
    /// The response is an error.
    #[error("the API server responds with {status}: {message}")]
    Refused {
        /// Its HTTP status.
        status: u16,
        /// Its reason.
        message: String,
    },
}

impl ApiError {
    /// The HTTP status of the response, if there is one.
    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Unreachable(_) => None,
            Self::Refused { status, .. } => Some(*status),
        }
    }
}
