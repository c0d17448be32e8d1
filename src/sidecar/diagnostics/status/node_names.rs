//! The names and versions of the members at the addresses of endpoints.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use rustc_hash::FxHashMap;

use outrigger_membership::{Facts, Handle};
use outrigger_snapshot::MeshSnapshot;

/// Finds the member behind an address.
#[derive(Debug, Default)]
pub(crate) struct NodeNames {
    by_endpoint: FxHashMap<SocketAddr, Arc<Facts>>,
    /// In Kubernetes an endpoint is any port of a pod.
    by_pod: FxHashMap<IpAddr, Arc<Facts>>,
}

impl NodeNames {
    /// Indexes the members that this sidecar knows.
    pub(crate) fn of(mesh: Option<&Handle>, snapshot: &MeshSnapshot) -> Self {
        let mut names = Self::default();
        let Some(mesh) = mesh else { return names };
        let (view, has_pods) = (mesh.view(), snapshot.kubernetes.as_ref().is_some_and(|all| !all.is_empty()));
        let mut members: Vec<_> = view.members.iter().collect();
        // A live member replaces one that had the address before, and one that only claims it.
        members.sort_by_key(|member| {
            let endpoint = member.facts.as_ref().and_then(|facts| facts.endpoint);
            (member.state.is_live(), view.is_at(member, endpoint.unwrap_or(member.address).ip()))
        });
        for (member, facts) in members.into_iter().filter_map(|member| Some((member, member.facts.as_ref()?)))
        {
            names.by_endpoint.extend(facts.endpoint.map(|address| (address, Arc::clone(facts))));
            names.by_pod.extend(has_pods.then(|| (member.address.ip(), Arc::clone(facts))));
        }
        names
    }

    /// The name of the member that takes the requests to `address`.
    pub(crate) fn at(&self, address: &str) -> Option<&str> {
        self.facts_at(address).map(|facts| &*facts.node)
    }

    /// The tag `version` of that member.
    pub(crate) fn version_at(&self, address: &str) -> Option<&str> {
        self.facts_at(address)?.tags.version()
    }

    fn facts_at(&self, address: &str) -> Option<&Arc<Facts>> {
        let address: SocketAddr = address.parse().ok()?;
        self.by_endpoint.get(&address).or_else(|| self.by_pod.get(&address.ip()))
    }
}
