//! Reuses unchanged services and routes of the last snapshot, so that the cost of a route change does not depend on the
//! number of services. Pure.

use std::sync::Arc;

use rustc_hash::FxHashMap;

use crate::CanaryShare;
use outrigger_policy::route::{RouteParams, RouteTable};
use outrigger_snapshot::{Cluster, ClusterParams, EndpointParams, Route, UpstreamTlsParams, Versions};
use outrigger_types::Tags;

/// Services and routes of the last snapshot, by name, with the params that they were built from.
#[derive(Debug, Default)]
pub(crate) struct SnapshotCache {
    clusters: FxHashMap<Arc<str>, (Arc<ClusterParams>, Arc<Cluster>)>,
    routes: FxHashMap<Arc<str>, (Arc<RouteParams>, Arc<Route>)>,
    table: Arc<RouteTable>,
    pub(super) canaries: Vec<CanaryShare>,
}

impl SnapshotCache {
    /// The service of the last snapshot, if it was built from the same `params` in memory. `None` if it reads
    /// certificate files, because these may have changed.
    pub(super) fn cluster(&self, params: &Arc<ClusterParams>) -> Option<Arc<Cluster>> {
        let (cached_params, cluster) = self.clusters.get(&params.name)?;
        let reads_files = matches!(params.tls, UpstreamTlsParams::External(_));
        (Arc::ptr_eq(cached_params, params) && !reads_files).then(|| Arc::clone(cluster))
    }

    /// The route of the last snapshot, if it was built from the same `params` in memory and none of its services
    /// `is_new`.
    pub(super) fn route(
        &self,
        params: &Arc<RouteParams>,
        is_new: impl Fn(&Arc<str>) -> bool,
    ) -> Option<Arc<Route>> {
        let (cached_params, route) = self.routes.get(&params.name)?;
        (Arc::ptr_eq(cached_params, params) && !services(params).any(is_new)).then(|| Arc::clone(route))
    }

    /// The table of `routes`; that of the last snapshot if they are the same in memory.
    pub(super) fn table(&mut self, routes: &[Arc<RouteParams>]) -> Arc<RouteTable> {
        if !self.table.is_compiled_from(routes) {
            self.table = Arc::new(RouteTable::compile(routes));
        }
        Arc::clone(&self.table)
    }

    /// Replaces the remembered services and routes by those of the next snapshot, each with its params.
    pub(super) fn store(
        &mut self,
        clusters: impl Iterator<Item = (Arc<ClusterParams>, Arc<Cluster>)>,
        routes: impl Iterator<Item = (Arc<RouteParams>, Arc<Route>)>,
    ) {
        self.clusters.clear();
        self.clusters.extend(clusters.map(|entry| (Arc::clone(&entry.0.name), entry)));
        self.routes.clear();
        self.routes.extend(routes.map(|entry| (Arc::clone(&entry.0.name), entry)));
    }
}

/// Every service that a route refers to.
pub(super) fn services(route: &RouteParams) -> impl Iterator<Item = &Arc<str>> {
    route
        .targets()
        .iter()
        .map(|target| &target.service)
        .chain(route.traffic.mirrors.iter().map(|mirror| &mirror.service))
}

/// Whether `cluster` has exactly the endpoints `found`, in the same order, and exactly the `subsets`.
pub(super) fn is_unchanged(cluster: &Cluster, found: Option<&[EndpointParams]>, subsets: &[Tags]) -> bool {
    let same_endpoints = found.is_none_or(|found| {
        let is_same = |(known, current): (&Arc<outrigger_snapshot::Endpoint>, &EndpointParams)| {
            (&known.address, known.weight, known.priority, &known.tags, &known.node)
                == (&current.address, current.weight, current.priority, &current.tags, &current.node)
                && (&known.alternate, &known.host, known.check_port)
                    == (&current.alternate, &current.host, current.check_port)
        };
        cluster.endpoints.len() == found.len() && cluster.endpoints.iter().zip(found).all(is_same)
    });
    let of_routes =
        cluster.selections.iter().count() - cluster.versions.as_ref().map_or(0, |_| Versions::SELECTIONS);
    same_endpoints
        && cluster.selections.iter().take(of_routes).skip(1).map(|selection| &selection.tags).eq(subsets)
}
