//! Calls to one node of the store, and the reasons why two nodes cannot communicate.

use std::{sync::PoisonError, time::Duration};

use bytes::Bytes;

use super::EmbeddedStore;
use crate::{StoreError, peers};
use outrigger_rpc::{RpcError, RpcFailure, RpcTarget};

/// Returns why the mesh does not let this node take part, if it does not.
pub(crate) type Exclusion = Box<dyn Fn() -> Option<String> + Send + Sync>;

/// Why a call to another node failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NodeCallError {
    /// One of the two has only just joined, or they have not reached each other yet.
    #[error("the identity of the node is not verified yet")]
    Unverified,
    /// The node did not respond, or rejected the request.
    #[error("{0}")]
    Failed(String),
}

impl EmbeddedStore {
    /// Sets the function that tells why the mesh does not let this node take part. That is then the reason for failed
    /// requests. Only the first call has an effect.
    pub fn set_exclusion(&self, reason: impl Fn() -> Option<String> + Send + Sync + 'static) {
        // Set once, when the process starts.
        let _ = self.inner.hints.exclusion.set(Box::new(reason));
    }

    /// Calls the node with this id.
    ///
    /// # Errors
    /// See [`NodeCallError`].
    pub(crate) async fn call_node(
        &self,
        id: u64,
        method: &'static str,
        body: Bytes,
        limit: Duration,
    ) -> Result<Bytes, NodeCallError> {
        let Some(address) = peers::address(&self.inner.peers, id) else {
            self.inner.caller.request_verification(id);
            return Err(NodeCallError::Unverified);
        };
        let response = self.call(&RpcTarget { node: id, address }, method, body, limit).await;
        response.map_err(|error| match error.failure {
            failure if failure.is_unverified() => NodeCallError::Unverified,
            failure => NodeCallError::Failed(failure.to_string()),
        })
    }

    /// Stores the error if a connection to a server failed because one side rejected the identity of the other.
    pub(super) fn record_trust_error(&self, error: Option<&RpcError>) {
        let mut recorded = self.inner.hints.trust_error.lock().unwrap_or_else(PoisonError::into_inner);
        let was_rejected = recorded.as_ref().is_some_and(|error| error.failure.is_certificate_rejected());
        match error.map(|error| &error.failure) {
            Some(failure) if failure.is_certificate_rejected() || failure.is_unverified() => {
                *recorded = error.cloned();
            }
            // A TCP reset may discard the alert of a server, so a failed connection does not end a rejection.
            Some(RpcFailure::Unreachable(_)) if was_rejected => {}
            _ => *recorded = None,
        }
    }

    /// Returns the reason for a failed write: too few voters, or no connection to any of them.
    pub(crate) fn unavailable_error(&self) -> StoreError {
        if let Some(reason) = self.inner.hints.exclusion.get().and_then(|reason| reason()) {
            return StoreError::Unreachable(reason);
        }
        let trust_error = self.inner.hints.trust_error.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let Some(error) = trust_error else { return StoreError::NoQuorum };
        StoreError::Unreachable(if error.failure.is_certificate_rejected() {
            format!("certificate rejected between this sidecar and a server: {error}")
        } else {
            format!("identities of this sidecar and a server are not verified yet: {error}")
        })
    }
}
