//! State of an admin listener that all its requests share.

use std::sync::Arc;

use http::StatusCode;
use ipnet::IpNet;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::{
    Handlers, Problem, Scope,
    kv::GrantedLeases,
    response::{AdminResponse, json},
    tickets::Tickets,
    token_auth::TokenAuthenticator,
};
use outrigger_api::params::Access;
use outrigger_identity::operators::Operators;
use outrigger_probes::Probes;
use outrigger_rt::run_blocking;
use outrigger_telemetry::metrics::AdminMetrics;

/// Configuration of a listener.
pub struct ServeParams {
    /// Provides the data and executes commands.
    pub handlers: Arc<Handlers>,
    /// Which paths are served.
    pub scope: Scope,
    /// Required tokens and allowed hosts.
    pub access: Access,
    /// The operators.
    pub operators: Operators,
    /// The probes of the pod, which [`Scope::MetricsOnly`] runs for the kubelet.
    pub probes: Arc<Probes>,
    /// Request counters.
    pub metrics: AdminMetrics,
}

/// State of a listener, shared by its requests.
pub(super) struct Context {
    pub(super) handlers: Arc<Handlers>,
    pub(super) scope: Scope,
    pub(super) hosts: Vec<String>,
    pub(super) auth: TokenAuthenticator,
    pub(super) tickets: Tickets,
    /// See `local_users.rs`.
    pub(super) is_restricted: bool,
    pub(super) has_public_targets: bool,
    /// See `scrapers.rs`.
    pub(super) metrics_clients: Vec<IpNet>,
    pub(super) granted_leases: GrantedLeases,
    pub(super) probes: Arc<Probes>,
    pub(super) metrics: AdminMetrics,
    /// Limits large responses to one at a time.
    pub(super) dump_permits: Semaphore,
}

impl Context {
    pub(super) fn new(params: ServeParams, auth: TokenAuthenticator) -> Self {
        let ServeParams { handlers, scope, access, probes, metrics, .. } = params;
        Self {
            handlers,
            scope,
            hosts: access.hosts,
            auth,
            tickets: Tickets::new(),
            is_restricted: access.is_restricted,
            has_public_targets: access.has_public_targets,
            metrics_clients: access.metrics_clients,
            granted_leases: GrantedLeases::default(),
            probes,
            metrics,
            dump_permits: Semaphore::new(1),
        }
    }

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
