//! Connects a server in Kubernetes with its cluster, and every sidecar with the table of Services.

#[cfg(not(feature = "kubernetes"))]
mod no_server;
#[cfg(feature = "kubernetes")]
mod server;

use std::sync::Arc;

#[cfg(not(feature = "kubernetes"))]
pub(super) use self::no_server::Kubernetes;
#[cfg(feature = "kubernetes")]
pub(super) use self::server::Kubernetes;
use outrigger_config::Config;
use outrigger_directory::Publisher;
use outrigger_process::state::Process;
use outrigger_rt::Phase;
use outrigger_snapshot::{Location, SnapshotCell};
use outrigger_store::Store;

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
