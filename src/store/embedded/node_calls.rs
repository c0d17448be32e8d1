//! Calls between nodes that do not concern the store, on its port, because all nodes know that port. Also the reasons
//! why two nodes cannot communicate.

use std::{pin::Pin, sync::PoisonError, time::Duration};

use bytes::Bytes;
use http::StatusCode;

use super::EmbeddedStore;
use crate::{
    peer::rpc::{Call, Refusal, RpcError, RpcFailure, RpcTarget},
    store::{StoreError, peers},
};

/// Handles calls of other nodes that do not concern the store. They use its port, because all nodes know it.
pub type Others =
    Box<dyn Fn(Call) -> Pin<Box<dyn Future<Output = Result<Bytes, Refusal>> + Send>> + Send + Sync>;

/// Why a call to another node failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeCallError {
    /// The node does not support the method.
    #[error("the version of the node does not support this request")]
    Unknown,
    /// One of the two has only just joined, or they have not reached each other yet.
    #[error("the identity of the node is not verified yet")]
    Unverified,
    /// The node did not respond, or rejected the request.
    #[error("{0}")]
    Failed(String),
}

impl EmbeddedStore {
    /// Sets the handler for calls that do not concern the store. Only the first call has an effect.
    pub fn answer_others_by(&self, others: Others) {
        // Set once, when the process starts.
        let _ = self.parts.others.set(others);
    }

    /// Returns the handler for `call` if the call does not concern the store.
    pub(in crate::store) fn others(&self, call: &Call) -> Option<&Others> {
        let method = call.method.as_str();
        let is_ours = ["store/", "raft/", "quorum/"].iter().any(|kind| method.starts_with(kind));
        self.parts.others.get().filter(|_| !is_ours)
    }

    /// Calls the node with this id with a method that does not concern the store.
    ///
    /// # Errors
    /// See [`NodeCallError`].
    pub async fn ask_node(
        &self,
        id: u64,
        method: &'static str,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, NodeCallError> {
        let Some(address) = peers::address(&self.parts.peers, id) else {
            self.parts.caller.request_verification(id);
            return Err(NodeCallError::Unverified);
        };
        let answer = self.call(&RpcTarget { node: id, address }, method, body, limit).await;
        answer.map_err(|error| match error.failure {
            RpcFailure::Refused { status: StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST, .. } => {
                NodeCallError::Unknown
            }
            failure if failure.is_unproved() => NodeCallError::Unverified,
            failure => NodeCallError::Failed(failure.to_string()),
        })
    }

    /// Stores the error if a connection to a server failed because one side rejected the identity of the other.
    pub(super) fn note_distrust(&self, error: Option<&RpcError>) {
        let why = error.and_then(|error| {
            if error.failure.is_distrust() {
                Some(format!("certificate rejected between this sidecar and a server: {error}"))
            } else if error.failure.is_unproved() {
                Some(format!("identities of this sidecar and a server are not verified yet: {error}"))
            } else {
                None
            }
        });
        *self.parts.learned.distrust.lock().unwrap_or_else(PoisonError::into_inner) = why;
    }

    /// Returns the reason for a failed write: too few voters, or no connection to any of them.
    pub(super) fn undecided(&self) -> StoreError {
        let distrust = self.parts.learned.distrust.lock().unwrap_or_else(PoisonError::into_inner).clone();
        distrust.map_or(StoreError::NoQuorum, StoreError::Unreachable)
    }
}
