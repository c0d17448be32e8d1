//! What would happen to a request that nobody sent, and who may call whom.
//!
//! `explanation` asks the sidecars of the caller, which answer in `outbound`, and then those behind its endpoints, which
//! answer in `inbound`. Both only describe: `proxy::dry_run` decides. `connection` has both answers for TCP.
//! `tree` puts the answers together.

mod access;
mod answer;
mod connection;
mod egress;
mod explanation;
mod inbound;
mod members;
mod outbound;
mod request;
mod service;
mod settings;
mod traffic;
mod tree;

use std::sync::Arc;

use self::{access::Access, inbound::Inbound, members::Sidecar, outbound::Outbound};
use crate::status::conditions::{Conditions, Parts};
use outrigger_admin::Problem;
use outrigger_api::explain::{Explanation, MeshAccess};
use outrigger_process::{reload::ReloadHandle, state::Process};
use outrigger_types::Secret;

/// Asks members, and answers them.
pub struct Explainer(Sidecar);

impl Explainer {
    /// Starts the tasks that answer other members.
    pub fn start(
        parts: Arc<Parts>,
        conditions: Arc<Conditions>,
        reload: ReloadHandle,
        process: &mut Process,
    ) -> Self {
        let sidecar = Sidecar { parts, conditions, reload };
        sidecar.serve::<Outbound>(process);
        sidecar.serve::<Inbound>(process);
        sidecar.serve::<Access>(process);
        Self(sidecar)
    }

    /// Explains the request that `body` describes. `token` may be the operator's. Cancel-safe.
    ///
    /// # Errors
    /// 400 if the body is invalid, 404 if its caller is unknown.
    pub async fn explain(&self, body: &[u8], token: Option<&Secret>) -> Result<Explanation, Problem> {
        explanation::explain(&self.0, body, token).await
    }

    /// Asks all members who may call them. Cancel-safe.
    pub async fn access(&self, token: Option<&Secret>) -> MeshAccess {
        access::collect(&self.0, token).await
    }
}
