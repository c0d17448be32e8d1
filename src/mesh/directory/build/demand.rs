//! Which instances of a service the requests of this sidecar need, and so who can take over from one that drains.

use std::{collections::BTreeMap, sync::Arc};

use outrigger_policy::route::RouteParams;
use outrigger_snapshot::{ClusterParams, ExtAuthzParams, SubsetFallback, VersionSplit};
use outrigger_types::Tags;

/// What selects among the instances of services. The default selects nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand<'a> {
    /// The routes, with their subsets.
    pub routes: &'a [Arc<RouteParams>],
    /// The subsets of TCP listeners, each with its service.
    pub tcp_subsets: &'a [(Arc<str>, Tags)],
    /// External authorization, with its subset.
    pub authorizer: Option<&'a ExtAuthzParams>,
    /// The canaries by tags, by service.
    pub versions: Option<&'a BTreeMap<Arc<str>, VersionSplit>>,
}

impl Demand<'_> {
    /// Whether the instances with the tags `others` can take all requests of the one with the tags `leaving`.
    pub(super) fn is_met(&self, service: &ClusterParams, leaving: &Tags, others: &[&Tags]) -> bool {
        // Only the checks of this sidecar will tell whether another instance can take over.
        if service.only_healthy && service.health_check.is_some() {
            return false;
        }
        let split = self.versions.and_then(|versions| versions.get(&service.name));
        // Neither a version on trial nor one that was rolled back may get the requests of another.
        let is_trusted = |tags: &Tags| {
            split.is_none_or(|split| {
                split.tags.may_replace_old(tags) || (split.tags.is_new(tags) && split.percent == 100)
            })
        };
        let targets = self.routes.iter().flat_map(|route| route.targets());
        let of_listeners = self.tcp_subsets.iter().filter(|(name, _)| *name == service.name);
        let mut subsets = targets
            .filter(|target| target.service == service.name && target.weight > 0)
            .map(|target| &target.subset)
            .chain(of_listeners.map(|(_, subset)| subset))
            .chain(self.authorizer.filter(|authz| authz.service == service.name).map(|authz| &authz.subset))
            .filter(|subset| service.subset_fallback == SubsetFallback::None && leaving.contains_all(subset));
        others.iter().any(|other| is_trusted(other) || !is_trusted(leaving))
            && subsets.all(|subset| others.iter().any(|other| other.contains_all(subset)))
    }
}
