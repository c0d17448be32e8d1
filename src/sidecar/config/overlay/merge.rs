//! Merges the result of reading records into the configuration of the file. Everything that the records do not affect
//! stays the same object in memory, so that it needs no comparison.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};

use super::{
    Base, RecordKind,
    index::{ParseScope, Uses, count_uses},
    record::Candidate,
};
use crate::Config;
use outrigger_directory::{ByNameParams, DirectoryParams, InFile};
use outrigger_policy::route::RouteParams;
use outrigger_snapshot::{ClusterParams, Protocol};
use outrigger_types::CollectMap as _;

impl Base {
    /// Returns the effective configuration: the parts that records affect from `composed` (the file with `live`, read
    /// to `scope`), and the rest from the file. `None` if `scope` was not sufficient.
    pub(super) fn merge(&self, composed: Config, live: &[Candidate], scope: ParseScope) -> Option<Config> {
        let base = self.bundle().clone();
        let has_kind = |kind: RecordKind| live.iter().any(|candidate| candidate.kind == kind);
        let DirectoryParams { intentions, routes, clusters, local: with_limits, by_name, .. } =
            composed.directory;
        let mut local = base.directory.local;
        let file_limits = local.traffic.limits.len();
        local.traffic.limits = with_limits.traffic.limits;
        // The limits of the file are named by position. They must keep their names, or they would lose their counters.
        let added = local.traffic.limits.iter_mut().skip(file_limits);
        for (limit, candidate) in added.zip(live.iter().filter(|one| one.kind == RecordKind::Limit)) {
            limit.name = Arc::clone(&candidate.name);
        }
        let by_name = match (base.directory.by_name, by_name) {
            (Some(file), Some(new)) if live.iter().any(Candidate::is_default) => {
                Some(Arc::new(ByNameParams { service: new.service.clone(), ..ByNameParams::clone(&file) }))
            }
            (file, _) => file,
        };
        let clusters = self.merged_clusters(&clusters, live, scope)?;
        let services = clusters.iter().take_while(|one| self.knows_service(&one.name)).count();
        let directory = DirectoryParams {
            in_file: InFile { services, ..base.directory.in_file },
            by_name,
            intentions: if has_kind(RecordKind::Intention) { intentions } else { base.directory.intentions },
            clusters,
            routes: self.merged_routes(routes, live),
            local,
            canaries: live.iter().filter_map(Candidate::canary).collect(),
            versions: live.iter().filter_map(Candidate::version_split).collect_map(),
            ..base.directory
        };
        Some(Config { directory, masked: composed.masked, ..base })
    }

    fn merged_routes(&self, composed: Vec<Arc<RouteParams>>, live: &[Candidate]) -> Vec<Arc<RouteParams>> {
        let stored: FxHashSet<&str> = names(live, RecordKind::Route).collect();
        let mut routes = self.bundle().directory.routes.clone();
        for route in composed.into_iter().filter(|route| stored.contains(&*route.name)) {
            match self.index().routes.get(&route.name).and_then(|position| routes.get_mut(*position)) {
                Some(slot) => *slot = route,
                None => routes.push(route),
            }
        }
        routes
    }

    /// Services with settings in the file are unchanged, unless a policy affects them. Other services exist as long as
    /// something refers to them, with the protocol that the references need.
    fn merged_clusters(
        &self,
        composed: &[Arc<ClusterParams>],
        live: &[Candidate],
        scope: ParseScope,
    ) -> Option<Vec<Arc<ClusterParams>>> {
        let (index, file_clusters) = (self.index(), &self.bundle().directory.clusters);
        let policies: FxHashSet<&str> = names(live, RecordKind::Policy).collect();
        let (replaced, has_default) = (self.replaced_uses(live), live.iter().any(Candidate::is_default));
        let by_name: FxHashMap<&str, &Arc<ClusterParams>> =
            composed.iter().map(|cluster| (&*cluster.name, cluster)).collect();
        let mut clusters = Vec::with_capacity(file_clusters.len() + live.len());
        for cluster in file_clusters {
            let new = by_name.get(&*cluster.name).copied();
            if has_default || policies.contains(&*cluster.name) {
                clusters.extend(new.cloned());
                continue;
            }
            if index.describes(&cluster.name) {
                clusters.push(Arc::clone(cluster));
                continue;
            }
            let Uses { requests, tunnels } = match scope {
                ParseScope::Needed => index.uses(&cluster.name, &replaced),
                // All references have been read.
                ParseScope::Whole => Uses::default(),
            };
            if new.is_none() && requests + tunnels == 0 {
                continue;
            }
            let is_http = requests > 0 || new.is_some_and(|new| new.protocol != Protocol::Tcp);
            let fits = |one: &&Arc<ClusterParams>| (one.protocol != Protocol::Tcp) == is_http;
            clusters.push(Arc::clone([cluster].into_iter().chain(new).find(fits)?));
        }
        clusters.extend(composed.iter().filter(|one| !index.clusters.contains_key(&one.name)).cloned());
        Some(clusters)
    }

    /// Returns the references from routes of the file that records replace.
    fn replaced_uses(&self, live: &[Candidate]) -> FxHashMap<Arc<str>, Uses> {
        let mut uses = FxHashMap::default();
        let routes = &self.bundle().directory.routes;
        let positions = names(live, RecordKind::Route).filter_map(|name| self.index().routes.get(name));
        positions.filter_map(|position| routes.get(*position)).for_each(|route| count_uses(route, &mut uses));
        uses
    }
}

fn names(live: &[Candidate], kind: RecordKind) -> impl Iterator<Item = &str> {
    live.iter().filter(move |candidate| candidate.kind == kind).map(|candidate| &*candidate.name)
}
