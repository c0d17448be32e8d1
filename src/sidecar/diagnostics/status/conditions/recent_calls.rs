//! Which services the application has called lately. A sidecar reports the problems of those and of the services in its file.
//! Any other service is the business of its own callers.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use rustc_hash::FxHashMap;

use outrigger_snapshot::{
    Cluster, MeshSnapshot,
    RequestResult::{Cancelled, Denied, Failed, Limited, Served},
    RouteAction,
};
use outrigger_types::Mono;

/// The calls up to the last check.
#[derive(Debug, Default)]
pub(super) struct RecentCalls {
    /// The number of requests, by route.
    hits: FxHashMap<Arc<str>, u64>,
    /// The number of ended requests and the check that last saw a call, by service.
    services: FxHashMap<Arc<str>, (u32, Option<Mono>)>,
}

impl RecentCalls {
    /// Adds the calls since the last check. `connected` are the services to which connections were just forwarded as bytes.
    pub(super) fn update<'c>(
        &mut self,
        snapshot: &MeshSnapshot,
        connected: impl Iterator<Item = &'c str>,
        now: Mono,
    ) {
        let before = std::mem::take(self);
        for cluster in snapshot.on_demand.iter().filter_map(|name| snapshot.cluster(name)) {
            let name = &cluster.params.name;
            let called_at = if before.has_new_calls(cluster) { Some(now) } else { before.called_at(name) };
            self.services.insert(Arc::clone(name), (ended_requests(cluster), called_at));
        }
        connected.for_each(|service| self.note(service, now));
        // A new version without instances counts no requests, because the old one serves them.
        for route in snapshot.built_routes() {
            let (RouteAction::Forward(forward), hits @ 1..) = (&route.action, route.hits.load(Relaxed))
            else {
                continue;
            };
            self.hits.insert(Arc::clone(&route.name), hits);
            if before.hits.get(&route.name) != Some(&hits) {
                forward
                    .shares
                    .iter()
                    .filter(|share| share.weight > 0)
                    .for_each(|share| self.note(&share.service, now));
            }
        }
    }

    /// Whether the problems of `cluster` concern this sidecar.
    pub(super) fn concerns(&self, snapshot: &MeshSnapshot, cluster: &Cluster, now: Mono) -> bool {
        let name = &cluster.params.name;
        snapshot.on_demand.binary_search(name).is_err()
            || self.has_new_calls(cluster)
            || self.called_at(name).is_some_and(|at| now.since(at) < MEMORY)
    }

    fn has_new_calls(&self, cluster: &Cluster) -> bool {
        self.services.get(&cluster.params.name).map_or(0, |(ended, _)| *ended) != ended_requests(cluster)
            || cluster.endpoints.iter().any(|endpoint| endpoint.live.in_flight() > 0)
    }

    fn called_at(&self, service: &str) -> Option<Mono> {
        self.services.get(service)?.1
    }

    fn note(&mut self, service: &str, now: Mono) {
        if let Some((_, called_at)) = self.services.get_mut(service) {
            *called_at = Some(now);
        }
    }
}

fn ended_requests(cluster: &Cluster) -> u32 {
    let counts = [Served, Failed, Denied, Limited, Cancelled].map(|result| cluster.live.results(result));
    counts.into_iter().fold(0, u32::wrapping_add)
}

/// How long a call counts. A client that tries once a minute keeps its problem on the screen.
const MEMORY: Duration = Duration::from_secs(70);
