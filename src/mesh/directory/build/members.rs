//! Derives the endpoints of services from the members of the mesh. Pure; `directory::discovery` watches the members.

use std::{borrow::Borrow, cmp::Reverse, sync::Arc};

use rustc_hash::{FxHashMap, FxHashSet};

use super::demand::Demand;
use crate::inputs::Instances;
use outrigger_membership::{Facts, Health, Member, MemberId, MemberState, MembershipView, Routable};
use outrigger_snapshot::{ClusterParams, EndpointParams, EndpointSource, ReportedHealth, UpstreamTlsParams};
use outrigger_types::{EndpointAddress, Tags};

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
        found.retain(|candidate| candidate.facts.tags.contains_all(&cluster.subset));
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
            host: None,
            check_port: None,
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
