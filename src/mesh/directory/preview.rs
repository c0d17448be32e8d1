//! Routes that have had no request yet, as they would be built. Publishes, logs and counts nothing.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::mpsc;

use super::{
    CalledRoutes, DirectoryParams, Inputs,
    build::{canary, demand::Demand, detached_route, members::discover_endpoints, pods::discover_pods},
    names::Called,
};
use outrigger_identity::MeshTls;
use outrigger_membership::{MembershipView, Routable};
use outrigger_policy::route::{RouteParams, Target};
use outrigger_rt::clock;
use outrigger_snapshot::{Destination, MeshSnapshot, Route, RouteAction};
use outrigger_telemetry::metrics::Registry;

/// Builds the route to `service`; `None` without `mesh.route_by_name`. Otherwise like [`preview_route`].
pub fn preview_named_route(
    service: &Arc<str>,
    params: &DirectoryParams,
    snapshot: &MeshSnapshot,
    view: &MembershipView,
    mesh: Option<&MeshTls>,
) -> Option<Route> {
    let (by_name, kubernetes) = (params.by_name.as_ref()?, snapshot.kubernetes.clone().unwrap_or_default());
    Some(preview_route(&Called::new(service, by_name, &kubernetes).route, params, snapshot, view, mesh))
}

/// The targets of `route`, after the canaries of `params` are applied.
pub fn preview_targets(route: &RouteParams, params: &DirectoryParams) -> Vec<Target> {
    canary::shares(route.targets(), &params.canaries).into_iter().map(|share| share.target).collect()
}

/// Builds `route`. Services that `snapshot` has keep their state.
pub fn preview_route(
    route: &RouteParams,
    params: &DirectoryParams,
    snapshot: &MeshSnapshot,
    view: &MembershipView,
    mesh: Option<&MeshTls>,
) -> Route {
    let kubernetes = snapshot.kubernetes.clone().unwrap_or_default();
    let targets = preview_targets(route, params).into_iter().map(|target| target.service);
    let mirrors = route.traffic.mirrors.iter().map(|mirror| Arc::clone(&mirror.service));
    let (mut built, mut new) = (Vec::new(), Vec::new());
    for name in targets.chain(mirrors).collect::<FxHashSet<_>>() {
        let configured = params.clusters.iter().find(|cluster| cluster.name == name).cloned();
        let by_name = || Some(Called::new(&name, params.by_name.as_ref()?, &kubernetes).service);
        match snapshot.cluster(&name) {
            Some(cluster) => built.push(Arc::clone(cluster)),
            None => new.extend(configured.or_else(by_name)),
        }
    }
    let demand = Demand { versions: Some(&params.versions), ..Demand::default() };
    let view = &after_checks(view);
    let mut members = discover_endpoints(&new, &demand, view).instances;
    members.extend(discover_pods(&new, &kubernetes, view));
    let inputs = Inputs {
        params,
        called: &CalledRoutes::new(mpsc::channel(1).0),
        names: None,
        kubernetes: Some(&kubernetes),
        resolved: &FxHashMap::default(),
        members: &members,
        addresses: &crate::MemberAddresses::default(),
        neighbours: &outrigger_snapshot::Neighbours::default(),
        awaits_members: false,
        tracing: &snapshot.tracing,
        mesh,
        seed: 0,
        discovered_at: None,
    };
    let route = detached_route(&inputs, route, built, &new, &Registry::new(usize::MAX, 1));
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
    route
}

/// `view` as it will be if the checks succeed that a first request starts.
fn after_checks(view: &MembershipView) -> MembershipView {
    let mut expected = view.clone();
    for member in expected.members.iter_mut().filter(|member| view.is_unchecked_instance(member)) {
        let member = Arc::make_mut(member);
        let is_draining = member.facts.as_ref().is_some_and(|facts| facts.is_draining);
        member.routable = if is_draining { Routable::LastResort } else { Routable::Yes };
    }
    expected
}
