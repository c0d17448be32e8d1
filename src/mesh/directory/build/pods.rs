//! Derives the endpoints of Kubernetes Services. Pure. The cluster says which pods a Service has and whether they are
//! ready; gossip is quicker about those that drain or die, and still works while the cluster's control plane does not.

use std::{
    cell::LazyCell,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use rustc_hash::{FxHashMap, FxHashSet};

use super::addresses;
use crate::inputs::{Instances, SidecarListener};
use outrigger_membership::{Facts, Holding, Member, MemberState, MembershipView, Routable};
use outrigger_snapshot::{
    AnnouncedPorts, ClusterParams, EndpointParams, EndpointSource, KubernetesServices, Redirection,
    ReportedHealth, ServicePort,
};
use outrigger_types::{
    EndpointAddress, PORTS_TAG, Tags, ZONE,
    kubernetes::{Node, Place, Pod, PodState, is_of_cluster},
};

/// Tag of an endpoint with a sidecar: the service that this has to prove.
pub(crate) const IDENTITY_TAG: &str = "outrigger.identity";
/// Tag of an endpoint on a machine outside the cluster: the inbound listener of its sidecar.
pub(crate) const LISTENER_TAG: &str = "outrigger.listener";

/// The instances of those `clusters` that are ports of `services`.
pub(crate) fn discover_pods(
    clusters: &[Arc<ClusterParams>],
    services: &KubernetesServices,
    view: &MembershipView,
) -> Vec<(Arc<str>, Instances)> {
    if services.is_empty() {
        return Vec::new();
    }
    let (sidecars, machines) = (sidecars(view), LazyCell::new(|| machines(view)));
    let instances = |port: ServicePort<'_>, subset: &Tags| {
        let has_machines = port.service.pods.iter().any(|pod| pod.is_machine);
        let machines = if has_machines { machines.as_slice() } else { &[] };
        instances((port, subset), services.node(), &sidecars, machines)
    };
    let discovered = clusters.iter().filter(|cluster| cluster.source == EndpointSource::Mesh);
    let ports = discovered.filter_map(|cluster| Some((services.named(&cluster.name)?, &cluster.subset)));
    ports.map(|(port, subset)| (Arc::clone(port.name), instances(port, subset))).collect()
}

/// Members by their address and service.
type Sidecars<'a> = FxHashMap<(IpAddr, &'a str), (&'a Member, &'a Facts)>;

/// Of several members in one place, a live one counts, and else the last.
fn sidecars(view: &MembershipView) -> Sidecars<'_> {
    let mut found = Sidecars::default();
    let rank = |member: &Member| (member.state.is_live(), member.since);
    for member in &view.members {
        let Some(facts) = member.facts.as_deref() else { continue };
        let known = found.entry((member.address.ip(), &facts.service)).or_insert((member, facts));
        if rank(known.0) < rank(member) {
            *known = (member, facts);
        }
    }
    found
}

/// The inbound listeners of the members outside the cluster. Anybody can start a pod, so what those announce does not count.
fn machines(view: &MembershipView) -> Vec<SidecarListener> {
    let holdings: Vec<&Holding> = view.addresses.iter().map(Arc::as_ref).collect();
    let mut found = addresses::sidecars(view, &holdings);
    found.retain(|(_, service, _)| !is_of_cluster(service));
    let taken: FxHashSet<IpAddr> = found.iter().map(|(listener, ..)| listener.ip()).collect();
    found.extend(
        addresses::claims(&holdings)
            .into_iter()
            .map(|claim| claim.listener)
            .filter(|(listener, ..)| !taken.contains(&listener.ip())),
    );
    // Gossip may be wrong about a death, or a member may not be checked yet. The calls must not be plaintext then.
    let may_be_there =
        |one: &&Arc<Member>| one.state == MemberState::Dead || (one.state.is_live() && !one.is_confirmed);
    for member in view.members.iter().filter(may_be_there) {
        let Some(facts) = member.facts.as_deref().filter(|facts| facts.secured) else { continue };
        let ports: Option<Box<str>> = facts.tags.get(PORTS_TAG).map(Box::from);
        let listener = facts.endpoint.filter(|at| view.is_at(member, at.ip()) || !taken.contains(&at.ip()));
        found.extend(listener.map(|listener| (listener, Arc::clone(&facts.service), ports)));
    }
    found.retain(|(_, service, _)| !is_of_cluster(service));
    found
}

/// The sidecar in front of `endpoint`, and the address to call. Its own listener leads to its application, also without
/// capture. Other ports are only its business if they are redirected to it.
fn machine_at(endpoint: SocketAddr, machines: &[SidecarListener]) -> Option<(&SidecarListener, SocketAddr)> {
    let ports = |(.., tag): &SidecarListener| AnnouncedPorts::parse(tag.as_deref()?);
    let mut here = machines.iter().filter(|(listener, ..)| listener.ip() == endpoint.ip());
    let owner = here.clone().find(|one| {
        one.0 == endpoint || ports(one).is_some_and(|ports| ports.application == endpoint.port())
    });
    // Release 0.3 does not announce its ports, and tells when it is asked.
    let may_forward =
        |one: &&SidecarListener| ports(one).is_none_or(|ports| ports.redirection != Redirection::Nothing);
    owner.map(|one| (one, one.0)).or_else(|| Some((here.find(may_forward)?, endpoint)))
}

/// Only the pods of the best rank get requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Ready,
    Leaving,
    /// Gossip may be wrong, or know only an earlier pod at this address.
    Gone,
}

/// `node` is that of this sidecar.
fn instances<'a>(
    (port, subset): (ServicePort<'a>, &Tags),
    node: Option<&Node>,
    sidecars: &Sidecars<'_>,
    machines: &[SidecarListener],
) -> Instances {
    let candidate = |pod: &'a Pod| {
        let listed = SocketAddr::new(pod.ip, *pod.ports.get(port.index).filter(|number| **number != 0)?);
        let place = pod.place.as_deref();
        let runs_on = place.and_then(|place| place.node.as_ref());
        if port.service.is_node_local && node.is_some_and(|own| runs_on != Some(&own.name)) {
            return None;
        }
        let (machine, address) = pod.is_machine.then(|| machine_at(listed, machines)).flatten().unzip();
        let identity = machine.map(|(_, service, _)| &**service).or(pod.identity.as_deref());
        let sidecar = identity.and_then(|identity| sidecars.get(&(pod.ip, identity)));
        let rank = match (pod.state, sidecar) {
            (PodState::NotReady, _) => return None,
            (_, Some((member, _))) if !member.state.is_live() => Rank::Gone,
            (_, Some((_, facts))) if facts.is_draining => Rank::Leaving,
            (PodState::Terminating, _) => Rank::Leaving,
            (PodState::Ready, _) => Rank::Ready,
        };
        let tags = [
            (IDENTITY_TAG, identity.map(str::to_owned)),
            (LISTENER_TAG, machine.map(|(listener, ..)| listener.to_string())),
            (ZONE, place.and_then(|place| place.zone.clone())),
        ];
        // The cluster says where a pod is, and its sidecar what runs there.
        let announced = sidecar.into_iter().flat_map(|(_, facts)| facts.tags.iter());
        let announced = announced.filter(|(name, _)| *name != ZONE && !name.starts_with("outrigger."));
        let tags = announced.map(|(name, value)| (name, Some(value.to_owned()))).chain(tags);
        let endpoint = EndpointParams {
            tags: Tags::new(tags.filter_map(|(name, value)| Some((name.to_owned(), value?)))),
            ..EndpointParams::new(EndpointAddress::Tcp(address.unwrap_or(listed)))
        };
        let health = sidecar.map(|(member, _)| ReportedHealth {
            is_unhealthy: false,
            is_suspected: member.routable == Routable::Reduced,
            is_dead: member.state == MemberState::Dead,
        });
        endpoint.tags.contains_all(subset).then(|| (rank, endpoint, health.unwrap_or_default(), place))
    };
    let mut found: Vec<_> = port.service.pods.iter().filter_map(candidate).collect();
    let best = found.iter().map(|(rank, ..)| *rank).min();
    found.retain(|(rank, ..)| Some(*rank) == best);
    if best == Some(Rank::Ready)
        && let Some((hints, own)) =
            node.and_then(|node| preference(node, &found.iter().map(|one| one.3).collect::<Vec<_>>()))
    {
        found.retain(|(.., place)| place.is_some_and(|place| hints(place).contains(own)));
    }
    found.sort_by(|one, other| one.1.address.cmp(&other.1.address));
    found.dedup_by(|one, other| one.1.address == other.1.address);
    let (endpoints, reported_health) = found.into_iter().map(|(_, one, health, _)| (one, health)).unzip();
    Instances { endpoints, reported_health }
}

/// One of the two lists of hints.
type Hints = fn(&Place) -> &[String];

/// The hints that select among the endpoints at `places`, and what they must name. As in kube-proxy, those for nodes come first,
/// and a kind counts only if all endpoints have it and one is meant for `node`.
fn preference<'n>(node: &'n Node, places: &[Option<&Place>]) -> Option<(Hints, &'n String)> {
    let kinds: [(Hints, _); 2] =
        [(|place| &place.for_nodes, Some(&node.name)), (|place| &place.for_zones, node.zone.as_ref())];
    kinds.into_iter().filter_map(|(hints, own)| Some((hints, own?))).find(|(hints, own)| {
        let mut lists = places.iter().map(|place| place.map(hints).unwrap_or_default());
        lists.clone().all(|list| !list.is_empty()) && lists.any(|list| list.contains(own))
    })
}

#[cfg(test)]
mod tests;
