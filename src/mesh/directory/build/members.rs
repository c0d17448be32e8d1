//! Derives the endpoints of services from the members of the mesh. Pure; `directory::discovery` watches the members.

use std::{borrow::Borrow, cmp::Reverse, net::SocketAddr, sync::Arc};

use rustc_hash::{FxHashMap, FxHashSet};

use super::demand::Demand;
use crate::inputs::Instances;
use outrigger_membership::{Facts, Health, Member, MemberId, MemberState, MembershipView, Routable};
use outrigger_snapshot::{ClusterParams, EndpointParams, EndpointSource, ReportedHealth, UpstreamTlsParams};
use outrigger_types::{ADDRESS_TAGS, ALT_ADDRESS, EndpointAddress, Mono, PORTS_TAG, Tags};

/// A member that is no endpoint of its service, because only one of the two uses mutual TLS.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Mismatch {
    /// The service.
    pub service: Arc<str>,
    /// Its ID.
    pub member: MemberId,
    /// Its node name.
    pub node: Arc<str>,
    /// Whether the member uses mutual TLS.
    pub is_secured: bool,
}

/// Endpoints of all services among the members of a mesh.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DiscoveredEndpoints {
    /// The instances of each service that is discovered in the mesh, including services without any.
    pub instances: FxHashMap<Arc<str>, Instances>,
    /// Members that are excluded because of a mutual TLS mismatch.
    pub mismatches: Vec<Mismatch>,
}

/// Derives endpoints from the members in `view` that have an instance of one of `clusters`. This node is included: it
/// calls itself like any other.
///
/// Members that are not routable are excluded. Members of last resort, such as those that drain or restart, are used
/// only if a service has no others. A draining member also stays while nobody can take over its part of `demand`.
pub fn discover_endpoints<C: Borrow<ClusterParams>>(
    clusters: &[C],
    demand: &Demand<'_>,
    view: &MembershipView,
) -> DiscoveredEndpoints {
    let mut candidates: FxHashMap<&str, Vec<Candidate<'_>>> = clusters
        .iter()
        .map(Borrow::borrow)
        .filter(|cluster: &&ClusterParams| cluster.source == EndpointSource::Mesh)
        .map(|cluster| (&**cluster.member_service(), Vec::new()))
        .collect();
    if candidates.is_empty() {
        return DiscoveredEndpoints::default();
    }
    for candidate in view.members.iter().chain(&view.restarting).filter_map(|member| Candidate::new(member)) {
        if let Some(of_service) = candidates.get_mut(&*candidate.facts.service) {
            of_service.push(candidate);
        }
    }
    let mut discovered = DiscoveredEndpoints::default();
    for cluster in clusters.iter().map(Borrow::borrow) {
        let of_service =
            candidates.get(&**cluster.member_service()).filter(|_| cluster.source == EndpointSource::Mesh);
        let Some(mut found) = of_service.cloned() else { continue };
        let wants_secured = matches!(cluster.tls, UpstreamTlsParams::Mesh | UpstreamTlsParams::Workload(_));
        found.retain(|candidate| {
            let tls_matches = candidate.facts.secured == wants_secured;
            if !tls_matches {
                discovered.mismatches.push(candidate.mismatch());
            }
            tls_matches
        });
        let is_regular = |candidate: &Candidate<'_>| candidate.member.routable != Routable::LastResort;
        if found.iter().any(is_regular) {
            // A draining member still works, so it is better than those that fail their health checks.
            let healthy = found.iter().filter(|one| is_regular(one) && one.facts.health != Health::Unhealthy);
            let healthy: Vec<&Tags> = healthy.map(|one| &one.facts.tags).collect();
            found.retain(|one| {
                is_regular(one)
                    || (one.facts.is_draining && !demand.is_met(cluster, &one.facts.tags, &healthy))
            });
        }
        // Of several members at one address, use one that was met there; then the best routable one, and the latest.
        found.sort_by_key(|candidate| {
            let Candidate { address, member, facts } = candidate;
            let is_claim = !facts.endpoint.is_some_and(|endpoint| view.is_at(member, endpoint.ip()));
            (address.clone(), is_claim, member.routable, Reverse(member.generation), member.id)
        });
        found.dedup_by(|later, first| later.address == first.address);
        let instances = Instances {
            endpoints: found.iter().map(Candidate::endpoint).collect(),
            reported_health: reported_health(cluster, &found),
        };
        discovered.instances.insert(Arc::clone(&cluster.name), instances);
    }
    discovered
}

/// What the mesh reports about the instances of `service`. If only healthy ones may be used, and this sidecar has no check
/// of its own, a report must be recent: an instance that is dead, or has no result while others have, counts as unhealthy.
fn reported_health(service: &ClusterParams, instances: &[Candidate<'_>]) -> Vec<ReportedHealth> {
    let is_unchecked = |one: &Candidate<'_>| one.facts.health == Health::Unchecked;
    let needs_report =
        service.only_healthy && service.health_check.is_none() && !instances.iter().all(is_unchecked);
    let report = |one: &Candidate<'_>| {
        let mut health = one.health();
        health.is_unhealthy |= needs_report && (health.is_dead || is_unchecked(one));
        health
    };
    instances.iter().map(report).collect()
}

/// Inbound listeners of the sidecars that use mutual TLS and were met or heard at that IP address, with the service in their
/// certificate. Sorted by address, and then the latest first: a member that was killed seems alive for some seconds after
/// another has got its address.
pub(crate) fn sidecars(view: &MembershipView) -> Vec<crate::inputs::SidecarListener> {
    let entry = |member: &Member, (facts, endpoint): (&Facts, SocketAddr)| {
        let ports: Option<Box<str>> = facts.tags.get(PORTS_TAG).map(Box::from);
        (endpoint, (member.state, Reverse(member.since)), Arc::clone(&facts.service), ports)
    };
    let mut found = Vec::new();
    for member in view.members.iter().chain(&view.restarting) {
        let listener = secured_listener(member).filter(|(_, at)| view.is_at(member, at.ip()));
        found.extend(listener.map(|listener| entry(member, listener)));
    }
    // Calls to these succeed with mutual TLS, or fail. They displace no sidecar that has proved its identity.
    for member in view.only_heard.iter().filter_map(|id| view.member(*id)) {
        if found.iter().all(|(at, ..)| at.ip() != member.address.ip()) {
            let listener = unproved_listener(member, view).filter(|(_, at)| at.ip() == member.address.ip());
            found.extend(listener.map(|listener| entry(member, listener)));
        }
    }
    found.sort();
    found.into_iter().map(|(at, _, service, ports)| (at, service, ports)).collect()
}

/// The same listeners at all other addresses that their members announce. Nobody has proved these. Sorted.
pub(crate) fn claims(view: &MembershipView) -> Vec<crate::inputs::SidecarListener> {
    let mut found = Vec::new();
    for member in view.members.iter().chain(&view.restarting) {
        let Some((facts, endpoint)) = secured_listener(member).or_else(|| unproved_listener(member, view))
        else {
            continue;
        };
        let further = ADDRESS_TAGS
            .into_iter()
            .chain([ALT_ADDRESS])
            .filter_map(|name| facts.tags.get(name)?.parse().ok());
        let main = Some(endpoint.ip()).filter(|ip| !view.is_at(member, *ip));
        for ip in main.into_iter().chain(further) {
            let ports: Option<Box<str>> = facts.tags.get(PORTS_TAG).map(Box::from);
            found.push((SocketAddr::new(ip, endpoint.port()), Arc::clone(&facts.service), ports));
        }
    }
    found.sort();
    found.dedup_by(|later, first| later.0 == first.0 && later.1 == first.1);
    found
}

/// The facts and the inbound listener of `member`, if it can be reached with mutual TLS.
fn secured_listener(member: &Member) -> Option<(&Facts, SocketAddr)> {
    let facts = member.facts.as_deref().filter(|facts| facts.secured)?;
    // Connections are still redirected to a sidecar that is draining.
    let is_reachable = member.routable != Routable::No || (facts.is_draining && member.is_confirmed);
    Some((facts, facts.endpoint.filter(|_| is_reachable && member.state != MemberState::Left)?))
}

/// The same for a live member that this sidecar calls, and that has failed its check.
fn unproved_listener<'a>(member: &'a Member, view: &MembershipView) -> Option<(&'a Facts, SocketAddr)> {
    if !member.state.is_live() || !view.failed_checks.contains(&member.id) || !view.follows(member) {
        return None;
    }
    let facts = member.facts.as_deref().filter(|facts| facts.secured)?;
    Some((facts, facts.endpoint?))
}

/// Inbound listeners at the gossip addresses of the members that use mutual TLS and are not among `sidecars`, after the time
/// of their last change of state. Sorted.
pub(crate) fn vacancies(
    view: &MembershipView,
    sidecars: &[crate::inputs::SidecarListener],
) -> Vec<(Mono, SocketAddr)> {
    let listener = |member: &Arc<Member>| {
        let endpoint = member.facts.as_deref().filter(|facts| facts.secured)?.endpoint?;
        (endpoint.ip() == member.address.ip()).then_some((member.since, endpoint))
    };
    let mut found: Vec<_> = view.members.iter().filter_map(listener).collect();
    found.retain(|(_, address)| sidecars.binary_search_by_key(address, |(at, ..)| *at).is_err());
    found.sort_unstable();
    found
}

/// Addresses of failed instances, by service.
pub(crate) type FailedInstances = FxHashMap<Arc<str>, FxHashSet<EndpointAddress>>;

/// Addresses in `view` where an instance died and none has taken requests since. The next endpoint there counts as
/// recovered, not as new. `instances` are those of `view`. `previous` is the previous result: a restarted member stays in
/// it until it is authenticated and takes requests again.
///
/// Dead members stay in the view for a day, so no other memory is needed, and this one is bounded by the view.
/// Instances are identified by address, because without a data directory each start creates a new member.
pub(crate) fn failed_instances(
    view: &MembershipView,
    instances: &FxHashMap<Arc<str>, Instances>,
    previous: &FailedInstances,
) -> FailedInstances {
    // Of several members at one address, the one with the latest change of state counts.
    let mut latest: FxHashMap<_, (&Member, &Facts)> = FxHashMap::default();
    for member in &view.members {
        let member: &Member = member;
        let Some(facts) = member.facts.as_deref() else { continue };
        let Some(address) = facts.endpoint else { continue };
        let newest = latest.entry((&facts.service, address)).or_insert((member, facts));
        if newest.0.since < member.since {
            *newest = (member, facts);
        }
    }
    let mut failed = FailedInstances::default();
    for ((service, address), (member, facts)) in latest {
        let Some(known) = instances.get(service) else { continue };
        let address = EndpointAddress::Tcp(address);
        let has_failed = match member.state {
            // A draining member did not fail, even if it was killed before it could leave.
            MemberState::Dead => !facts.is_draining,
            MemberState::Left => false,
            MemberState::Alive | MemberState::Suspect => {
                previous.get(service).is_some_and(|previous| previous.contains(&address))
            }
        };
        // Members of last resort take requests although they are dead.
        if has_failed && known.index_of(&address).is_none() {
            failed.entry(Arc::clone(service)).or_default().insert(address);
        }
    }
    failed
}

/// A member that takes requests.
#[derive(Clone)]
struct Candidate<'a> {
    member: &'a Member,
    facts: &'a Facts,
    address: EndpointAddress,
}

impl<'a> Candidate<'a> {
    fn new(member: &'a Member) -> Option<Self> {
        let facts = member.facts.as_deref().filter(|_| member.routable != Routable::No)?;
        let address = EndpointAddress::Tcp(facts.endpoint?);
        Some(Self { member, facts, address })
    }

    fn endpoint(&self) -> EndpointParams {
        EndpointParams {
            address: self.address.clone(),
            alternate: None,
            weight: u32::from(self.facts.weight).clamp(1, MAX_WEIGHT),
            priority: 0,
            tags: self.facts.tags.clone(),
            node: Some(Arc::clone(&self.facts.node)),
        }
    }

    fn health(&self) -> ReportedHealth {
        ReportedHealth {
            is_unhealthy: self.facts.health == Health::Unhealthy,
            is_suspected: self.member.routable == Routable::Reduced,
            is_dead: self.member.state == MemberState::Dead,
        }
    }

    fn mismatch(&self) -> Mismatch {
        Mismatch {
            service: Arc::clone(&self.facts.service),
            member: self.member.id,
            node: Arc::clone(&self.facts.node),
            is_secured: self.facts.secured,
        }
    }
}

/// Highest weight that a member can announce; the same limit as in the configuration file.
const MAX_WEIGHT: u32 = 1000;

#[cfg(test)]
pub(crate) mod tests;
