//! Delays the response to a write of shared configuration until this sidecar applies it, so that the client can read
//! its own write.

use std::{sync::Arc, time::Duration};

use serde_json::Value;

use super::{Backend, SharedKind, timeouts::PATIENCE};
use crate::{
    rt::clock,
    store::core::{command::Operation, key::Revision, outcome::OperationResult},
    types::Mono,
};

/// Shortest wait, for writes that already took long. Together they are shorter than the timeout of the command line.
const LAST_WAIT: Duration = Duration::from_millis(500);

/// Waits until this sidecar applies `revision`, written by a request that began at `began`. After a timeout, adds
/// `pending` with the reason to `told`.
pub(super) async fn wait(backend: &Arc<dyn Backend>, revision: Revision, began: Mono, told: &mut Value) {
    let mut served = backend.served();
    let limit = PATIENCE.saturating_sub(clock::now().since(began)).max(LAST_WAIT);
    let is_far_enough = |served: &Revision| *served >= revision;
    // An error means that this sidecar shuts down, so no update will follow.
    let is_served = matches!(tokio::time::timeout(limit, served.wait_for(is_far_enough)).await, Ok(Ok(_)));
    if !is_served {
        let served = *served.borrow();
        told["pending"] = format!(
            "written at revision {revision}, but this sidecar still applies revision {served}: it has not received the change \
             from the store yet"
        )
        .into();
    }
}

/// Whether `operations` changed shared configuration.
pub(super) fn is_about_shared(operations: &[Operation], results: &[OperationResult]) -> bool {
    let is_shared = |key: &str| SharedKind::of_key(key).is_some();
    operations.iter().zip(results).any(|(operation, result)| match (operation, result) {
        (Operation::Put { key, .. }, _) => is_shared(key.as_str()),
        (Operation::Delete(key), OperationResult::Deleted(1..)) => is_shared(key.as_str()),
        (Operation::DeletePrefix(prefix), OperationResult::Deleted(1..)) => is_shared(prefix),
        (Operation::Get(_) | Operation::Delete(_) | Operation::DeletePrefix(_), _) => false,
    })
}
