//! Watches the members of the mesh and keeps the endpoints that they provide. `build::members` derives the endpoints;
//! the driver publishes the snapshots.

use std::{sync::Arc, time::Duration};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::watch;

use super::{
    DirectoryParams,
    build::addresses::member_addresses,
    build::demand::Demand,
    build::members::{DiscoveredEndpoints, FailedInstances, Mismatch, discover_endpoints, failed_instances},
    build::pods::discover_pods,
    inputs::{Instances, MemberAddresses},
    neighbours::NeighbourWatch,
};
use outrigger_membership::MembershipView;
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, KubernetesServices, MeshSnapshot, Neighbours, ReportedHealth};
use outrigger_types::Mono;

/// Shortest time between two snapshots caused by members. A thousand members that join one by one would otherwise cause
/// a thousand snapshots, each with new hash rings for all services.
const MIN_PUBLISH_INTERVAL: Duration = Duration::from_millis(100);

/// Effect of a new view of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ViewChange {
    /// No change for requests.
    Nothing,
    /// Only the health of endpoints changed, which needs no new snapshot.
    Health,
    /// The endpoints changed.
    Endpoints,
}

/// Endpoints that are discovered in the mesh.
#[derive(Debug, Default)]
pub(super) struct Discovery {
    /// `None` without a mesh, or after its updates ended. The last view stays in use.
    views: Option<watch::Receiver<Arc<MembershipView>>>,
    pub(super) view: Arc<MembershipView>,
    /// The latest Services of Kubernetes, and those that `instances` follow; `None` until the store was read.
    pub(super) latest_services: watch::Sender<Option<Arc<KubernetesServices>>>,
    pub(super) services: Option<Arc<KubernetesServices>>,
    /// The instances of each service that is discovered in the mesh.
    pub(super) instances: FxHashMap<Arc<str>, Instances>,
    /// Empty if no connections are redirected to this sidecar.
    pub(super) addresses: MemberAddresses,
    pub(super) neighbours: Neighbours,
    neighbour_watch: NeighbourWatch,
    /// Addresses of failed instances as of the last snapshot. Empty for the first snapshot: this process has not seen
    /// any of its endpoints fail.
    failed: FailedInstances,
    /// Mismatches that are already logged.
    logged_mismatches: FxHashSet<Mismatch>,
    not_before: Mono,
}

impl Discovery {
    /// Starts with the current view.
    pub(super) fn new(views: Option<watch::Receiver<Arc<MembershipView>>>, params: &DirectoryParams) -> Self {
        let mut discovery = Self { views, ..Self::default() };
        discovery.refresh(params);
        discovery
    }

    /// Whether there is a mesh in which no other member is known yet, or a followed one is not authenticated yet.
    pub(super) fn awaits_members(&self) -> bool {
        self.views.is_some() && (self.view.members.len() <= 1 || self.view.awaits_proofs())
    }

    /// Revision of the view that the endpoints are from.
    pub(super) fn revision(&self) -> u64 {
        self.view.revision
    }

    /// Waits for a new view or new Services; never returns without a mesh. `is_awaited` skips the pause after the last
    /// snapshot. Cancel-safe: yes.
    pub(super) async fn changed(&mut self, is_awaited: bool) {
        if let Some(views) = &mut self.views {
            if !is_awaited {
                tokio::time::sleep_until(clock::instant(self.not_before)).await;
            }
            let mut services = self.latest_services.subscribe();
            let is_open = tokio::select! {
                changed = views.changed() => changed.is_ok(),
                _ = services.wait_for(|latest| !is_same(latest.as_ref(), self.services.as_ref())) => true,
            };
            if is_open {
                return;
            }
            self.views = None;
        }
        std::future::pending::<()>().await;
    }

    /// Updates the endpoints of the services in `params` from the latest view.
    pub(super) fn refresh(&mut self, params: &DirectoryParams) -> ViewChange {
        let was_awaiting = self.awaits_members();
        if let Some(views) = &mut self.views {
            self.view = Arc::clone(&views.borrow_and_update());
        }
        let demand = Demand {
            routes: &params.routes,
            tcp_subsets: &params.tcp_subsets,
            authorizer: params.ext_authz.as_ref(),
            versions: Some(&params.versions),
        };
        let DiscoveredEndpoints { mut instances, mismatches } =
            discover_endpoints(&params.clusters, &demand, &self.view);
        let before = std::mem::replace(&mut self.services, self.latest_services.borrow().clone());
        if let Some(services) = &self.services {
            instances.extend(discover_pods(&params.clusters, services, &self.view));
        }
        self.log_mismatches(mismatches);
        let mut change = if instances == self.instances { ViewChange::Nothing } else { ViewChange::Health };
        for (service, found) in &instances {
            let known =
                self.instances.get(service).map(|known| known.endpoints.as_slice()).unwrap_or_default();
            if known != found.endpoints {
                let (before, now) = (known.len(), found.endpoints.len());
                tracing::info!(%service, before, now, "mesh endpoints of the service changed");
                change = ViewChange::Endpoints;
            }
        }
        self.instances = instances;
        let addresses =
            params.passthrough.as_ref().map(|_| member_addresses(&self.view, self.services.as_deref()));
        let addresses = addresses.unwrap_or_default();
        if !is_same(before.as_ref(), self.services.as_ref()) {
            change = ViewChange::Endpoints;
        }
        let neighbours = self.neighbour_watch.update(&self.view);
        if addresses != self.addresses
            || neighbours != self.neighbours
            || (params.passthrough.is_some() && was_awaiting != self.awaits_members())
        {
            (self.addresses, self.neighbours) = (addresses, neighbours);
            change = ViewChange::Endpoints;
        }
        change
    }

    /// Records that a snapshot was built from the latest view.
    pub(super) fn on_published(&mut self, now: Mono) {
        self.not_before = now.after(MIN_PUBLISH_INTERVAL);
        // After the build, which needed the old addresses to distinguish recovered endpoints from new ones.
        self.failed = failed_instances(&self.view, &self.instances, &self.failed);
    }

    /// Applies the reported health to the endpoints of `snapshot`, where requests read it.
    pub(super) fn apply(&self, snapshot: &MeshSnapshot, now: Mono) {
        for cluster in &snapshot.clusters {
            self.apply_to(cluster, now);
        }
    }

    fn apply_to(&self, cluster: &Cluster, now: Mono) {
        let instances = self.instances.get(&cluster.params.name);
        let failed = self.failed.get(&cluster.params.name);
        let mut needs_recount = false;
        for endpoint in &cluster.endpoints {
            if failed.is_some_and(|failed| failed.contains(&endpoint.address)) {
                endpoint.live.replace_failed();
                needs_recount = true;
            }
            // Services that are not discovered in the mesh have no reports.
            let health = instances.map(|of| of.health(&endpoint.address)).unwrap_or_default();
            let before = endpoint.live.set_reported_health(health, clock::wall());
            // A new endpoint has to be counted once; otherwise its recovery from a failure would not be detected.
            needs_recount |= before != health || endpoint.live.is_new();
            log_health_change(cluster, &endpoint.label, before, health);
        }
        if needs_recount {
            cluster.refresh(now);
        }
    }

    /// Logs each excluded member once, and again if it is excluded again later.
    fn log_mismatches(&mut self, mismatches: Vec<Mismatch>) {
        for Mismatch { service, node, is_secured, .. } in
            mismatches.iter().filter(|one| !self.logged_mismatches.contains(one))
        {
            let reason = if *is_secured {
                "the member uses mutual TLS, the service is configured without it"
            } else {
                "the member does not use mutual TLS, the service requires it"
            };
            tracing::info!(%service, %node, reason, "mesh member not used as an endpoint: mutual TLS mismatch");
        }
        self.logged_mismatches = mismatches.into_iter().collect();
    }
}

fn is_same(one: Option<&Arc<KubernetesServices>>, other: Option<&Arc<KubernetesServices>>) -> bool {
    one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
}

fn log_health_change(cluster: &Cluster, endpoint: &str, before: ReportedHealth, now: ReportedHealth) {
    let service = &cluster.params.name;
    match (before.is_unhealthy, now.is_unhealthy) {
        (false, true) => {
            tracing::warn!(%service, endpoint, reason = "reported by its sidecar", "endpoint is unhealthy");
        }
        (true, false) => {
            tracing::info!(%service, endpoint, "endpoint is healthy, reported by its sidecar");
        }
        (true, true) | (false, false) => {}
    }
}
