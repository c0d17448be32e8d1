//! The paths of the admin API that change the mesh: single entries, `apply` and `revert`, canaries and rollouts.

pub(crate) mod canary;
#[cfg(test)]
mod fake;
mod shared;
pub(crate) mod state;

use std::sync::Arc;

use crate::backend::SharedBackend;
use outrigger_admin::{
    Problem,
    changes::{ChangePath, ChangeRequest},
    response::AdminResponse,
};

pub(crate) async fn handle(
    backend: Arc<dyn SharedBackend>,
    change: ChangeRequest,
) -> Result<AdminResponse, Problem> {
    let ChangeRequest { path, name, request, store, .. } = change;
    match path {
        ChangePath::Shared(kind) => shared::handle(&backend, &store, kind, &name, request).await,
        ChangePath::Canaries => canary::canaries(&backend).await,
        ChangePath::Canary => canary::handle_canary(&backend, &store, &name, request).await,
        ChangePath::Rollouts => canary::rollouts(&backend).await,
        ChangePath::Rollout => canary::handle_rollout(&backend, &store, &name, request).await,
        ChangePath::State(operation) => state::handle(&backend, &store, operation, request).await,
    }
}
