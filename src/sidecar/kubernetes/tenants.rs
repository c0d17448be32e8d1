//! Tells every sidecar of a mesh with pods that it has them, and which names of the cluster are those of servers.

use std::{convert::Infallible, sync::Arc, time::Duration};

use tokio::{sync::watch, time::sleep};

use crate::stored::read_all;
use outrigger_process::{state::ProcessState, tenants::Tenants};
use outrigger_snapshot::{KubernetesServices, SnapshotCell};
use outrigger_store::{Level, SERVICES_PREFIX, Store, StoreError, Watch as _, Watchable as _};
use outrigger_store_core::key::Revision;

/// Runs until the process stops. Costs nothing until there is a `table` of Services.
pub async fn follow_tenants(
    store: Store,
    mut table: watch::Receiver<Option<Arc<KubernetesServices>>>,
    cell: SnapshotCell,
    state: Arc<ProcessState>,
) {
    if !state.tenants.has_namespaces() {
        if table.wait_for(Option::is_some).await.is_err() {
            return;
        }
        // Only the snapshot with the table confines the patterns of rules, and clients are admitted after this.
        while cell.load().kubernetes.is_none() {
            sleep(SNAPSHOT_INTERVAL).await;
        }
        state.tenants.found_cluster();
    }
    let mut seen = Revision::default();
    loop {
        let Err(error) = follow_servers(&store, &state.tenants, &mut seen).await;
        tracing::debug!(%error, "cannot follow the services of the servers; retrying");
        sleep(RETRY_DELAY).await;
    }
}

async fn follow_servers(
    store: &Store,
    tenants: &Tenants,
    seen: &mut Revision,
) -> Result<Infallible, StoreError> {
    loop {
        let (services, revision) = match read_all(store, SERVICES_PREFIX, Level::Eventual).await? {
            // Only a quorum can tell a restored store from a server that is behind.
            (_, revision) if revision < *seen => read_all(store, SERVICES_PREFIX, Level::Strong).await?,
            read => read,
        };
        *seen = revision;
        // A replica that is still empty must not undo what another has told.
        if !services.is_empty() {
            tenants.record_servers(services.into_keys().map(Arc::from).collect());
        }
        store.watch(SERVICES_PREFIX, revision).next().await?;
    }
}

const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);
