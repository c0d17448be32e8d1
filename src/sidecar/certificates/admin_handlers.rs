//! Answers the paths of the admin API that show and renew certificates, remove a member, and change the operators.

use std::sync::Arc;

use http::StatusCode;

use crate::{
    RenewHandle, Signer,
    identity::Identity,
    operators::OperatorChanges,
    removal::{RemovalError, Remover},
};
use outrigger_admin::{Handlers, Problem, require_mesh};
use outrigger_api::{
    rfc3339,
    sidecar::{RemovalReport, RemovalRequest, Renewal},
};
use outrigger_membership as membership;
use outrigger_process::state::ProcessState;
use outrigger_store::Store;
use outrigger_types::Credential;

/// The parts of a running sidecar that these paths need.
pub struct CertificateHandlers {
    /// `None` without mTLS.
    pub identity: Option<Identity>,
    /// Requests a renewal.
    pub renewal: RenewHandle,
    /// `None` unless this sidecar runs the certificate authority.
    pub signer: Option<Signer>,
    /// `None` without a mesh.
    pub membership: Option<membership::Handle>,
    /// The state of the process.
    pub state: Arc<ProcessState>,
}

impl CertificateHandlers {
    /// Registers the handlers.
    pub fn register(self, handlers: &mut Handlers) {
        let own = &Arc::new(self);
        handlers.certificates.register(own, |own| {
            let none = || Problem::not_found("the sidecar has no certificates: mTLS is disabled");
            Ok(own.identity.as_ref().ok_or_else(none)?.certificates())
        });
        handlers.renew.register(own, |own, ()| own.renew());
        handlers.remove_member.register(own, Self::remove_member);
        handlers.change_operators.register(own, |own, order| async move {
            let signer = own.signer.clone().ok_or_else(|| Problem::conflict(NO_SERVER))?;
            OperatorChanges { signer, state: Arc::clone(&own.state), members: own.membership.clone() }
                .change(order)
                .await
        });
    }

    async fn renew(self: Arc<Self>) -> Result<Renewal, Problem> {
        let renewed = self.renewal.renew().await;
        let renewed = renewed.map_err(|detail| Problem::new(StatusCode::BAD_GATEWAY, detail))?;
        Ok(Renewal {
            changed: renewed.changed,
            serial: renewed.serial,
            not_after: rfc3339(renewed.not_after),
        })
    }

    async fn remove_member(
        self: Arc<Self>,
        (request, store, token): (RemovalRequest, Option<Store>, Option<Credential>),
    ) -> Result<RemovalReport, Problem> {
        let members = require_mesh(self.membership.as_ref())?.clone();
        let signer = self.signer.clone().ok_or_else(|| Problem::conflict(NO_SERVER))?;
        let remover = Remover {
            authority: Arc::clone(signer.authority()),
            signer,
            members,
            absent: self.state.running().absent_machines,
            store,
            renewal: self.renewal.clone(),
            token,
        };
        remover.remove(&request).await.map_err(|error| match error {
            RemovalError::Unknown(_) => Problem::not_found(error),
            RemovalError::Refused(_) => Problem::conflict(error),
            RemovalError::Unfinished(_) => Problem::new(StatusCode::GATEWAY_TIMEOUT, error.to_string()),
        })
    }
}

const NO_SERVER: &str = "this sidecar does not run the built-in certificate authority: run the command on a server \
                         (`outrigger raft status` names them)";
