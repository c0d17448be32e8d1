//! State of an admin listener that all its requests share.

use std::{sync::Arc, time::Duration};

use http::StatusCode;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::{
    Handlers, Problem, Scope,
    kv::GrantedLeases,
    response::{AdminResponse, json},
    token_auth::TokenAuthenticator,
};
use outrigger_probes::Probes;
use outrigger_rt::run_blocking;
use outrigger_telemetry::metrics::AdminMetrics;

/// State of a listener, shared by its requests.
pub(super) struct Context {
    pub(super) handlers: Arc<Handlers>,
    pub(super) scope: Scope,
    pub(super) hosts: Vec<String>,
    pub(super) auth: TokenAuthenticator,
    /// See `local_users.rs`.
    pub(super) is_restricted: bool,
    pub(super) has_public_targets: bool,
    pub(super) granted_leases: GrantedLeases,
    pub(super) probes: Arc<Probes>,
    pub(super) metrics: AdminMetrics,
    /// Limits large responses to one at a time.
    pub(super) dump_permits: Semaphore,
    /// Timeout for a request head.
    pub(super) head_timeout: Duration,
}

impl Context {
    /// Responds with the document that `build` returns, whose size may grow with the configuration. Only one is built at
    /// a time, so that parallel requests do not multiply the memory.
    pub(super) async fn dump(
        &self,
        build: impl FnOnce() -> Result<Value, Problem>,
    ) -> Result<AdminResponse, Problem> {
        // The semaphore is never closed. If it were, the response would be built all the same.
        let _permit = self.dump_permits.acquire().await;
        run_blocking(|| Ok(json(StatusCode::OK, &build()?)))
    }
}
