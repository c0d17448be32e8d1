//! The route that a service would get if it were called by its name. Publishes, logs and counts nothing.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::{
    DirectoryParams, Inputs,
    build::{canary, demand::Demand, detached_route, members::discover_endpoints, pods::discover_pods},
    names::Called,
};
use outrigger_identity::MeshTls;
use outrigger_membership::MembershipView;
use outrigger_rt::clock;
use outrigger_snapshot::{Destination, MeshSnapshot, Route, RouteAction};
use outrigger_telemetry::metrics::Registry;

/// Builds the route to `service`; `None` without `mesh.route_by_name`. Services that `snapshot` has keep their state.
pub fn preview_named_route(
    service: &Arc<str>,
    params: &DirectoryParams,
    snapshot: &MeshSnapshot,
    view: &MembershipView,
    mesh: Option<&MeshTls>,
) -> Option<Route> {
    let (by_name, kubernetes) = (params.by_name.as_ref()?, snapshot.kubernetes.clone().unwrap_or_default());
    let route = Called::new(service, by_name, &kubernetes).route;
    let (mut built, mut new) = (Vec::new(), Vec::new());
    for name in canary::shares(route.targets(), &params.canaries).iter().map(|share| &share.target.service) {
        let configured = params.clusters.iter().find(|cluster| cluster.name == *name).cloned();
        match snapshot.cluster(name) {
            Some(cluster) => built.push(Arc::clone(cluster)),
            None => new.push(configured.unwrap_or_else(|| Called::new(name, by_name, &kubernetes).service)),
        }
    }
    let demand = Demand { versions: Some(&params.versions), ..Demand::default() };
    let mut members = discover_endpoints(&new, &demand, view).instances;
    members.extend(discover_pods(&new, &kubernetes, view));
    let inputs = Inputs {
        params,
        names: None,
        kubernetes: Some(&kubernetes),
        resolved: &FxHashMap::default(),
        members: &members,
        sidecars: &[],
        claims: &[],
        neighbours: &outrigger_snapshot::Neighbours::default(),
        vacancies: &[],
        awaits_members: false,
        tracing: &snapshot.tracing,
        mesh,
        seed: 0,
        discovered_at: None,
    };
    let route = detached_route(&inputs, &route, built, &new, &Registry::new(usize::MAX, 1));
    if let RouteAction::Forward(forward) = &route.action {
        for Destination { cluster, .. } in &forward.destinations {
            // Only the new services have an entry.
            let Some(instances) = members.get(&cluster.params.name) else { continue };
            for endpoint in &cluster.endpoints {
                endpoint.live.set_reported_health(instances.health(&endpoint.address), clock::wall());
            }
            cluster.update_shares(clock::now());
        }
    }
    Some(route)
}
