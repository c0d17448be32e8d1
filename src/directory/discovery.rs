//! Watches the members of the mesh and keeps the endpoints that they provide. `build::members` derives the endpoints;
//! the driver publishes the snapshots.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::watch;

use super::{
    DirectoryParams,
    build::members::{DiscoveredEndpoints, FailedInstances, Instances, Mismatch, fallen, gather, sidecars},
};
use crate::{
    membership::{Member, MemberState, MembershipView},
    rt::clock,
    snapshot::{Cluster, MeshSnapshot, ReportedHealth},
    types::Mono,
};

/// Shortest time between two snapshots caused by members. A thousand members that join one by one would otherwise cause
/// a thousand snapshots, each with new hash rings for all services.
const PAUSE: Duration = Duration::from_millis(100);

/// Effect of a new view of the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ViewChange {
    /// No change for requests.
    Nothing,
    /// Only the health of endpoints changed, which needs no new snapshot.
    Standings,
    /// The endpoints changed.
    Endpoints,
}

/// Endpoints that are discovered in the mesh.
#[derive(Debug, Default)]
pub(super) struct Discovery {
    /// `None` without a mesh, or after its updates ended. The last view stays in use.
    views: Option<watch::Receiver<Arc<MembershipView>>>,
    view: Arc<MembershipView>,
    /// The instances of each service that is discovered in the mesh.
    pub(super) instances: FxHashMap<Arc<str>, Instances>,
    /// Inbound listeners of the sidecars of the mesh, with their services; empty if no connections are redirected to
    /// this one.
    pub(super) sidecars: Vec<(SocketAddr, Arc<str>)>,
    /// Addresses of failed instances as of the last snapshot. Empty for the first snapshot: this process has not seen
    /// any of its endpoints fail.
    fallen: FailedInstances,
    /// Mismatches that are already logged.
    told: FxHashSet<Mismatch>,
    not_before: Mono,
}

impl Discovery {
    /// Starts with the current view.
    pub(super) fn new(views: Option<watch::Receiver<Arc<MembershipView>>>, params: &DirectoryParams) -> Self {
        let mut discovery = Self { views, ..Self::default() };
        discovery.look(params);
        discovery
    }

    /// Whether there is a mesh in which no other member is known yet, or some member is not authenticated yet.
    pub(super) fn awaits_members(&self) -> bool {
        let is_new = |member: &Arc<Member>| member.state == MemberState::Alive && !member.is_confirmed;
        self.views.is_some() && (self.view.members.len() <= 1 || self.view.members.iter().any(is_new))
    }

    /// Waits for a new view; never returns without a mesh. Cancel-safe: yes.
    pub(super) async fn changed(&mut self) {
        if let Some(views) = &mut self.views {
            tokio::time::sleep_until(clock::instant(self.not_before)).await;
            if views.changed().await.is_ok() {
                return;
            }
            self.views = None;
        }
        std::future::pending::<()>().await;
    }

    /// Updates the endpoints of the services in `params` from the latest view.
    pub(super) fn look(&mut self, params: &DirectoryParams) -> ViewChange {
        let awaited = self.awaits_members();
        if let Some(views) = &mut self.views {
            self.view = Arc::clone(&views.borrow_and_update());
        }
        let DiscoveredEndpoints { instances, mismatches } = gather(&params.clusters, &self.view);
        self.log_mismatches(mismatches);
        let mut seen = if instances == self.instances { ViewChange::Nothing } else { ViewChange::Standings };
        for (service, found) in &instances {
            let known =
                self.instances.get(service).map(|known| known.endpoints.as_slice()).unwrap_or_default();
            if known != found.endpoints {
                let (before, now) = (known.len(), found.endpoints.len());
                tracing::info!(%service, before, now, "mesh endpoints of the service changed");
                seen = ViewChange::Endpoints;
            }
        }
        self.instances = instances;
        let sidecars = if params.passthrough.is_some() { sidecars(&self.view) } else { Vec::new() };
        if sidecars != self.sidecars || (params.passthrough.is_some() && awaited != self.awaits_members()) {
            self.sidecars = sidecars;
            seen = ViewChange::Endpoints;
        }
        seen
    }

    /// Records that a snapshot was built from the latest view.
    pub(super) fn published(&mut self, now: Mono) {
        self.not_before = now.after(PAUSE);
        // After the build, which needed the old addresses to distinguish recovered endpoints from new ones.
        self.fallen = fallen(&self.view, &self.instances, &self.fallen);
    }

    /// Applies the reported health to the endpoints of `snapshot`, where requests read it.
    pub(super) fn apply(&self, snapshot: &MeshSnapshot, now: Mono) {
        for cluster in &snapshot.clusters {
            self.apply_to(cluster, now);
        }
    }

    fn apply_to(&self, cluster: &Cluster, now: Mono) {
        let instances = self.instances.get(&cluster.params.name);
        let fallen = self.fallen.get(&cluster.params.name);
        let mut is_due = false;
        for endpoint in &cluster.endpoints {
            if fallen.is_some_and(|fallen| fallen.contains(&endpoint.address)) {
                endpoint.live.replace_failed();
                is_due = true;
            }
            // Services that are not discovered in the mesh have no reports.
            let standing = instances.map(|of| of.standing(&endpoint.address)).unwrap_or_default();
            let before = endpoint.live.heed(standing, clock::wall());
            // A new endpoint has to be counted once; otherwise its recovery from a failure would not be detected.
            is_due |= before != standing || endpoint.live.is_new();
            tell_health(cluster, &endpoint.label, before, standing);
        }
        if is_due {
            cluster.recount(now);
        }
    }

    /// Logs each excluded member once, and again if it is excluded again later.
    fn log_mismatches(&mut self, mismatches: Vec<Mismatch>) {
        for Mismatch { service, node, is_secured, .. } in
            mismatches.iter().filter(|one| !self.told.contains(one))
        {
            let reason = if *is_secured {
                "the member uses mutual TLS, the service is configured without it"
            } else {
                "the member does not use mutual TLS, the service requires it"
            };
            tracing::info!(%service, %node, reason, "mesh member not used as an endpoint: mutual TLS mismatch");
        }
        self.told = mismatches.into_iter().collect();
    }
}

fn tell_health(cluster: &Cluster, endpoint: &str, before: ReportedHealth, now: ReportedHealth) {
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
