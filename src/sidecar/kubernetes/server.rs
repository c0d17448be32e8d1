//! Runs the watches while this server leads the store, and shows their problems in its status.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::{aliases, cluster::Cluster, entries, placement, roots, table};
use outrigger_certificates::identity::Identity;
use outrigger_changes::SharedBackend;
use outrigger_membership::Handle;
use outrigger_process::state::ProcessState;
use outrigger_rt::{Tasks, clock};
use outrigger_snapshot::SnapshotCell;
use outrigger_store::{Replicated as _, Role, Store};

/// A server of the mesh in a cluster.
pub struct Server {
    /// The cluster.
    pub cluster: Cluster,
    /// The namespace of the servers.
    pub namespace: Arc<str>,
    /// The replicated store.
    pub store: Store,
    /// The running sidecar, which validates entries and collects votes.
    pub backend: Arc<dyn SharedBackend>,
    /// Its certificates, which include the roots.
    pub identity: Option<Identity>,
    /// The members of the mesh.
    pub membership: Option<Handle>,
    /// Its snapshot, which has the names of the services.
    pub cell: SnapshotCell,
    /// The state of the process.
    pub state: Arc<ProcessState>,
}

impl Server {
    /// Never returns. Dropping it ends the watches.
    pub async fn run(self) {
        let (mut tasks, mut shown) = (None, Vec::new());
        let (outsiders, mut found) = watch::channel(Vec::new());
        let (crowding, mut crowded) = watch::channel(None);
        loop {
            let is_leader = self.store.role() == Role::Leader;
            if is_leader != tasks.is_some() {
                tracing::info!(is_leader, "the server that leads the store watches the Kubernetes cluster");
                tasks = is_leader.then(|| self.lead(outsiders.clone(), crowding.clone()));
                crowding.send_replace(None);
                outsiders.send_replace(Vec::new());
            }
            if found.has_changed().unwrap_or(false) {
                let pods = found.borrow_and_update().clone();
                self.state.update(|running| running.pods_outside = pods);
            }
            if crowded.has_changed().unwrap_or(false) {
                let place = crowded.borrow_and_update().clone();
                self.state.update(|running| running.crowded_servers = place);
            }
            let problems = self.cluster.problems.current(clock::now());
            if problems != shown {
                if problems.is_empty() {
                    tracing::info!("no more problems with the Kubernetes cluster");
                }
                self.state.update(|running| running.kubernetes_problems.clone_from(&problems));
                shown = problems;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn lead(&self, outsiders: watch::Sender<Vec<String>>, crowding: watch::Sender<Option<String>>) -> Tasks {
        // The store grants this only to its leader, so one that was deposed unawares changes nothing.
        let store = self.store.as_internal().on_behalf_of(AUTHOR);
        let mut tasks = Tasks::default();
        let mesh = (Arc::clone(&self.backend), store.clone());
        tasks.spawn(
            "routes and rules",
            entries::keep(self.cluster.clone(), Arc::clone(&self.namespace), mesh),
        );
        let members = table::Members::new(self.membership.clone(), outsiders);
        tasks.spawn("table of Services", table::keep(self.cluster.clone(), store, members));
        let own = self.store.clone();
        let voters =
            move || own.status().into_iter().flat_map(|status| status.voters).map(|one| one.node).collect();
        tasks.spawn("places of the servers", placement::keep(self.cluster.clone(), voters, crowding));
        let cell = Arc::clone(&self.cell);
        tasks.spawn(
            "names of machines",
            aliases::keep(self.cluster.clone(), move || aliases::wanted(&cell.load())),
        );
        let identity = self.identity.clone();
        let roots = move || identity.as_ref().map(|own| own.certificates().roots_pem);
        tasks.spawn(
            "roots in namespaces",
            roots::keep(self.cluster.clone(), Arc::clone(&self.namespace), roots),
        );
        tasks
    }
}

/// A new leader begins to watch within this time.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The author of changes in the history of the store.
const AUTHOR: &str = "kubernetes";
