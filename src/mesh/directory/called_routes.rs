//! The shared routes that have had a request. Until then a shared route is only an entry in the route table: it has no
//! metrics here, and its services have no endpoints, no health checks and no part in the status.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::mpsc;

use super::{DirectoryParams, reuse};
use outrigger_policy::route::RouteParams;
use outrigger_snapshot::{Route, RouteAction};

/// Decides which written routes are built.
#[derive(Debug)]
pub struct CalledRoutes {
    /// By name, with the number of requests at the last sweep.
    hits: FxHashMap<Arc<str>, Option<u64>>,
    /// The services of called routes that were removed since the last sweep. They keep their connections and their health
    /// for a route that replaces those under another name.
    pub(super) left_services: FxHashSet<Arc<str>>,
    /// Takes the names of the routes that requests wait for.
    pub(super) sender: mpsc::Sender<Arc<str>>,
}

impl CalledRoutes {
    pub(super) fn new(sender: mpsc::Sender<Arc<str>>) -> Self {
        Self { hits: FxHashMap::default(), left_services: FxHashSet::default(), sender }
    }

    /// Changes whenever a call or a sweep changes what has to be built.
    pub(super) fn count(&self) -> usize {
        self.hits.len() + self.left_services.len()
    }

    /// Whether the written route at `index` of `params` is built.
    pub(super) fn includes(&self, params: &DirectoryParams, index: usize) -> bool {
        index < params.in_file.routes
            || params.routes.get(index).is_some_and(|route| self.hits.contains_key(&route.name))
    }

    pub(super) fn call(&mut self, route: Arc<str>) {
        self.hits.entry(route).or_default();
    }

    /// Forgets the routes that are only among those `before` a change.
    pub(super) fn follow(&mut self, before: &[Arc<RouteParams>], after: &[Arc<RouteParams>]) {
        let mut removed = std::mem::take(&mut self.hits);
        self.hits.extend(after.iter().filter_map(|route| removed.remove_entry(&route.name)));
        let removed = before.iter().filter(|route| removed.contains_key(&route.name));
        self.left_services.extend(removed.flat_map(|route| reuse::services(route)).cloned());
    }

    /// Forgets the routes among `built` that are not [in use](is_in_use).
    pub(super) fn sweep(&mut self, built: &FxHashMap<&Arc<str>, &Arc<Route>>) {
        self.hits.retain(|name, hits| built.get(name).is_some_and(|route| is_in_use(route, hits)));
        self.left_services.clear();
    }
}

/// Whether `route` has instances, or has had requests since its count was `last_hits`. Notes the present count there.
pub(super) fn is_in_use(route: &Route, last_hits: &mut Option<u64>) -> bool {
    let hits = route.hits.load(Relaxed);
    let has_instances = match &route.action {
        RouteAction::Forward(forward) => {
            forward.destinations.iter().any(|one| !one.cluster.endpoints.is_empty())
        }
        RouteAction::Redirect(..) | RouteAction::Direct(..) => false,
    };
    last_hits.replace(hits) != Some(hits) || has_instances
}
