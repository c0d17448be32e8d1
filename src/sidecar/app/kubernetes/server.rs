//! Connects a server with its cluster, in a build with the feature `kubernetes`.

use std::sync::Arc;

use crate::startup::RunError;
use outrigger_certificates::{TokenReviewer, identity::Identity};
use outrigger_changes::Changes;
use outrigger_config::Config;
use outrigger_kubernetes::{Cluster, Server};
use outrigger_process::state::Process;
use outrigger_rt::Phase;

/// The cluster of this server, and the namespace of the servers; empty without `kubernetes` in the configuration.
pub(crate) struct Kubernetes(Option<(Cluster, Arc<str>)>);

impl Kubernetes {
    /// Sends nothing yet, so a server also starts while the API server is away.
    pub(crate) fn open(bundle: &Config) -> Result<Self, RunError> {
        let Some(params) = &bundle.kubernetes else { return Ok(Self(None)) };
        let cluster: Result<Cluster, Box<dyn std::error::Error + Send + Sync>> = if bundle
            .admin
            .access
            .operator
            .is_none()
        {
            Err("set `admin.operator_token`; without it every pod could change the routes of all namespaces"
                .into())
        } else if bundle.store.is_none() || bundle.identity.is_none() {
            Err("it needs `store` and `mtls`".into())
        } else {
            outrigger_kubernetes::in_cluster().map_err(Into::into)
        };
        let cluster = cluster.map_err(RunError::start("cannot use `kubernetes`"))?;
        Ok(Self(Some((cluster, Arc::clone(&params.namespace)))))
    }

    pub(crate) fn reviewer(&self) -> Option<Arc<dyn TokenReviewer>> {
        let (cluster, _) = self.0.as_ref()?;
        Some(Arc::new(cluster.clone()))
    }

    pub(crate) fn start(self, changes: Arc<Changes>, identity: Option<Identity>, process: &mut Process) {
        let Some(((cluster, namespace), store)) = self.0.zip(changes.store.clone()) else { return };
        let state = Arc::clone(&process.state);
        let (membership, cell) = (changes.membership.clone(), Arc::clone(&changes.cell));
        let server =
            Server { cluster, namespace, store, backend: changes, identity, membership, cell, state };
        process.spawn_until(Phase::Stopped, "kubernetes", server.run());
    }
}
