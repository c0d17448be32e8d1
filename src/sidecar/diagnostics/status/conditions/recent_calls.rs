//! Which services the application has called lately. A sidecar reports the problems of those and of the services in its file.
//! Any other service is the business of its own callers.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use rustc_hash::FxHashMap;

use outrigger_snapshot::{
    Cluster, LastCall, MeshSnapshot,
    RequestResult::{Cancelled, Denied, Failed, Limited, Served},
    RouteAction,
};
use outrigger_types::{Mono, kubernetes::is_port_name};

/// The calls up to the last check.
#[derive(Debug, Default)]
pub(super) struct RecentCalls {
    /// The number of requests, by route.
    hits: FxHashMap<Arc<str>, u64>,
    services: FxHashMap<Arc<str>, Calls>,
}

/// Those of one service.
#[derive(Clone, Copy, Debug, Default)]
struct Calls {
    ended: u32,
    /// The check that last saw a call.
    at: Option<LastCall>,
    failed: u32,
    failed_at: Option<LastCall>,
    is_in_file: bool,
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
        for cluster in &snapshot.clusters {
            let name = &cluster.params.name;
            let (last, failed) = (before.of(name), cluster.live.results(Failed));
            let calls = Calls {
                ended: ended_requests(cluster),
                at: if before.has_new_calls(cluster) { Some(LastCall::after(last.at, now)) } else { last.at },
                is_in_file: snapshot.on_demand.binary_search(name).is_err(),
                failed,
                failed_at: if failed == last.failed {
                    last.failed_at
                } else {
                    Some(LastCall::after(last.failed_at, now))
                },
            };
            self.services.insert(Arc::clone(name), calls);
        }
        connected.for_each(|service| self.note(service, &before, now));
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
                    .for_each(|share| self.note(&share.service, &before, now));
            }
        }
        // A service is removed from the file on purpose. That is a problem only for those who call it afterwards.
        for (name, calls) in &mut self.services {
            if before.of(name).is_in_file {
                (calls.at, calls.failed_at) = (None, None);
            }
        }
    }

    /// Whether the problems of `cluster` concern this sidecar.
    pub(super) fn concerns(&self, snapshot: &MeshSnapshot, cluster: &Cluster, now: Mono) -> bool {
        let name = &cluster.params.name;
        let (last, is_recent) = (self.of(name), |call: LastCall| call.is_recent(now));
        if snapshot.on_demand.binary_search(name).is_err() {
            return true;
        }
        // A Service is deleted on purpose. That is a problem only for those who still call it.
        if is_deleted(snapshot, cluster) {
            return last.failed != cluster.live.results(Failed) || last.failed_at.is_some_and(is_recent);
        }
        self.has_new_calls(cluster) || last.at.is_some_and(is_recent)
    }

    fn has_new_calls(&self, cluster: &Cluster) -> bool {
        self.of(&cluster.params.name).ended != ended_requests(cluster)
            || cluster.endpoints.iter().any(|endpoint| endpoint.live.in_flight() > 0)
            || cluster.live.queue().is_some_and(|queue| queue.waiting > 0)
    }

    fn of(&self, service: &str) -> Calls {
        self.services.get(service).copied().unwrap_or_default()
    }

    fn note(&mut self, service: &str, before: &Self, now: Mono) {
        if let Some(calls) = self.services.get_mut(service) {
            calls.at = Some(LastCall::after(before.of(service).at, now));
        }
    }
}

/// Whether `cluster` is the port of a Service that Kubernetes does not have.
pub(super) fn is_deleted(snapshot: &MeshSnapshot, cluster: &Cluster) -> bool {
    let name = &cluster.params.name;
    cluster.endpoints.is_empty()
        && is_port_name(name)
        && snapshot.kubernetes.as_ref().is_some_and(|services| services.named(name).is_none())
}

fn ended_requests(cluster: &Cluster) -> u32 {
    let counts = [Served, Failed, Denied, Limited, Cancelled].map(|result| cluster.live.results(result));
    counts.into_iter().fold(0, u32::wrapping_add)
}
