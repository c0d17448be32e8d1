//! Connects a server in Kubernetes with its cluster, and every sidecar with the table of Services.

use std::sync::Arc;

use super::startup::RunError;
use outrigger_certificates::{TokenReviewer, identity::Identity};
use outrigger_changes::Changes;
use outrigger_config::Config;
use outrigger_directory::Publisher;
use outrigger_kubernetes::{Cluster, Server};
use outrigger_process::state::Process;
use outrigger_rt::Phase;
use outrigger_snapshot::{Location, SnapshotCell};
use outrigger_store::Store;

/// The cluster of this server, and the namespace of the servers; empty without `kubernetes` in the configuration.
pub(super) struct Kubernetes(Option<(Cluster, Arc<str>)>);

impl Kubernetes {
    /// Sends nothing yet, so a server also starts while the API server is away.
    pub(super) fn open(bundle: &Config) -> Result<Self, RunError> {
        let Some(params) = &bundle.kubernetes else { return Ok(Self(None)) };
        let cluster = if bundle.admin.access.operator.is_none() {
            Err("set `admin.operator_token`; without it every pod could change the routes of all namespaces"
                .into())
        } else if bundle.store.is_none() || bundle.identity.is_none() {
            Err("it needs `store` and `mtls`".into())
        } else {
            connect()
        };
        let cluster = cluster.map_err(RunError::start("cannot use `kubernetes`"))?;
        Ok(Self(Some((cluster, Arc::clone(&params.namespace)))))
    }

    pub(super) fn reviewer(&self) -> Option<Arc<dyn TokenReviewer>> {
        let (cluster, _) = self.0.as_ref()?;
        Some(Arc::new(cluster.clone()))
    }

    pub(super) fn start(self, changes: Arc<Changes>, identity: Option<Identity>, process: &mut Process) {
        let Some(((cluster, namespace), store)) = self.0.zip(changes.store.clone()) else { return };
        let state = Arc::clone(&process.state);
        let (membership, cell) = (changes.membership.clone(), Arc::clone(&changes.cell));
        let server =
            Server { cluster, namespace, store, backend: changes, identity, membership, cell, state };
        process.spawn_until(Phase::Stopped, "kubernetes", server.run());
    }
}

/// Only the embedded store can have the table.
pub(super) fn follow_services(
    store: Option<&Store>,
    publisher: &Publisher,
    cell: &SnapshotCell,
    process: &mut Process,
) {
    if let Some(store) = store.filter(|store| store.embedded().is_some()) {
        let store = store.clone().reading_newest();
        let data_dir = process.state.running().bundle.mesh.as_ref().and_then(|mesh| mesh.data_dir.clone());
        let (published, location) = (publisher.kubernetes.clone(), location(&process.state.running().bundle));
        let following = outrigger_kubernetes::follow_services(store.clone(), published, data_dir, location);
        process.spawn_until(Phase::Stopped, "table of Services", following);
        let (table, state) = (publisher.kubernetes.subscribe(), Arc::clone(&process.state));
        let following = outrigger_kubernetes::follow_tenants(store, table, Arc::clone(cell), state);
        process.spawn_until(Phase::Stopped, "tenants", following);
    }
}

/// `None` unless this is the sidecar of a pod.
fn location(bundle: &Config) -> Option<Location> {
    Some(Location {
        namespace: bundle.directory.namespace()?.into(),
        ip: bundle.mesh.as_ref()?.advertise.map(|address| address.ip()),
        node_ip: std::env::var(outrigger_probes::NODE_VARIABLE).ok().and_then(|ip| ip.parse().ok()),
    })
}

type Cause = Box<dyn std::error::Error + Send + Sync>;

#[cfg(feature = "kubernetes")]
fn connect() -> Result<Cluster, Cause> {
    Ok(outrigger_kubernetes::in_cluster()?)
}

#[cfg(not(feature = "kubernetes"))]
fn connect() -> Result<Cluster, Cause> {
    Err("this binary lacks it; use a package or the image, or build with `--features kubernetes`".into())
}
