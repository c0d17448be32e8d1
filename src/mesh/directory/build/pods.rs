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
    let instances = |port: ServicePort<'_>| {
        let has_machines = port.service.pods.iter().any(|pod| pod.is_machine);
        instances(port, services.node(), &sidecars, if has_machines { machines.as_slice() } else { &[] })
    };
    let discovered = clusters.iter().filter(|cluster| cluster.source == EndpointSource::Mesh);
    let ports = discovered.filter_map(|cluster| services.named(&cluster.name));
    ports.map(|port| (Arc::clone(port.name), instances(port))).collect()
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
    port: ServicePort<'a>,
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
        let endpoint = EndpointParams {
            tags: Tags::new(tags.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)))),
            ..EndpointParams::new(EndpointAddress::Tcp(address.unwrap_or(listed)))
        };
        let health = sidecar.map(|(member, _)| ReportedHealth {
            is_unhealthy: false,
            is_suspected: member.routable == Routable::Reduced,
            is_dead: member.state == MemberState::Dead,
        });
        Some((rank, endpoint, health.unwrap_or_default(), place))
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
mod tests {
    use super::*;
    use crate::build::members::tests::{facts, member, of_mesh, view};
    use outrigger_snapshot::{KubernetesService, Location};
    use outrigger_types::kubernetes::{NODES, Port, Service};

    fn pod(last: u8, state: PodState) -> Pod {
        let identity = Some("api.prod".to_owned());
        Pod { identity, ..Pod::new([10, 0, 0, last].into(), vec![8080, 0], state) }
    }

    fn sidecar(last: u8, state: MemberState, is_draining: bool) -> Member {
        let facts = Facts { is_draining, ..facts("api.prod", 15006) };
        let address = SocketAddr::from(([10, 0, 0, last], 7946));
        Member { address, state, ..member(last.into(), Routable::Yes, facts) }
    }

    fn addresses(name: &str, pods: Vec<Pod>, members: Vec<Member>) -> Vec<String> {
        let ports = [80, 81].map(|number| Port { number, is_opaque: false }).to_vec();
        let service = KubernetesService::new("prod", "api", Service { ports, pods, ..Service::default() });
        let services = KubernetesServices::new([&Arc::new(service)]);
        let found = discover_pods(&[Arc::new(of_mesh(name))], &services, &view(members));
        found[0].1.endpoints.iter().map(|endpoint| endpoint.address.to_string()).collect()
    }

    /// The endpoints of port 80 for a pod on the node `here` in the zone `near`.
    fn endpoints(service: Service, members: Vec<Member>) -> Vec<EndpointParams> {
        let (ports, ip) = (vec![Port { number: 80, is_opaque: false }], IpAddr::from([192, 0, 2, 1]));
        let node = Node { name: "here".to_owned(), zone: Some("near".to_owned()), ips: vec![ip] };
        let entries = [
            KubernetesService::new("prod", "api", Service { ports, ..service }),
            KubernetesService::new(NODES, "here", Service { node: Some(node.into()), ..Service::default() }),
        ];
        let location = Location { namespace: "prod".into(), ip: None, node_ip: Some(ip) };
        let services = KubernetesServices::new(&entries.map(Arc::new)).seen_from(Some(&location));
        discover_pods(&[Arc::new(of_mesh("api.prod_80"))], &services, &view(members)).remove(0).1.endpoints
    }

    /// The numbers of the pods that get requests. Each has its node, its hints for nodes and for zones, and its state.
    fn chosen(is_node_local: bool, pods: &[(&str, &str, &str, PodState)]) -> Vec<usize> {
        let words = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        let placed = |(&(node, nodes, zones, state), last): (&(&str, &str, &str, PodState), u8)| {
            let (node, for_nodes, for_zones) = (Some(node.to_owned()), words(nodes), words(zones));
            Pod { place: Some(Place { node, zone: None, for_nodes, for_zones }.into()), ..pod(last, state) }
        };
        let service =
            Service { is_node_local, pods: pods.iter().zip(0..).map(placed).collect(), ..Service::default() };
        let found = endpoints(service, Vec::new());
        (0..pods.len())
            .filter(|at| found.iter().any(|one| one.address.to_string() == format!("10.0.0.{at}:8080")))
            .collect()
    }

    #[test]
    fn a_local_service_has_only_the_pods_of_this_node_even_if_they_leave_or_are_missing() {
        let remote = ("there", "", "", PodState::Ready);
        assert_eq!(chosen(true, &[remote, ("here", "", "", PodState::Ready)]), [1]);
        assert_eq!(chosen(true, &[remote, ("here", "", "", PodState::Terminating)]), [1]);
        assert_eq!(chosen(true, &[remote]), [0; 0]);
    }

    #[test]
    fn hints_count_if_all_ready_pods_have_them_and_one_is_for_this_place() {
        let ready = |nodes, zones| ("", nodes, zones, PodState::Ready);
        assert_eq!(chosen(false, &[ready("", "far"), ready("", "far near")]), [1]);
        assert_eq!(chosen(false, &[ready("here", "near"), ready("there", "near")]), [0]);
        assert_eq!(chosen(false, &[ready("other", "far"), ready("there", "near")]), [1]);
        assert_eq!(chosen(false, &[ready("", ""), ready("", "near")]), [0, 1]);
        assert_eq!(chosen(false, &[ready("", "far"), ("", "", "near", PodState::Terminating)]), [0]);
    }

    #[test]
    fn an_endpoint_at_a_machine_of_the_mesh_goes_through_its_sidecar() {
        for (service, ports, listed, called, identity) in [
            ("billing", "none 8080", 8080, 15106, Some("billing")),
            ("billing", "none 8080", 15106, 15106, Some("billing")),
            ("billing", "none 8080", 5432, 5432, None),
            ("billing", "all 8080", 5432, 5432, Some("billing")),
            ("liar.test", "all 8080", 8080, 8080, None),
        ] {
            let tags = Tags::new([(PORTS_TAG.to_owned(), ports.to_owned())]);
            let machine = member(1, Routable::Yes, Facts { secured: true, tags, ..facts(service, 15106) });
            let pod =
                Pod { is_machine: true, ..Pod::new([10, 0, 0, 1].into(), vec![listed], PodState::Ready) };
            let found = endpoints(Service { pods: vec![pod], ..Service::default() }, vec![machine]).remove(0);
            assert_eq!(found.address.to_string(), format!("10.0.0.1:{called}"), "{ports} {listed}");
            assert_eq!(found.tags.get(IDENTITY_TAG), identity, "{ports} {listed}");
            assert_eq!(found.tags.get(LISTENER_TAG), identity.and(Some("10.0.0.1:15106")));
        }
    }

    #[test]
    fn a_member_that_claims_the_address_of_a_machine_does_not_get_its_calls() {
        let machine = |id, service, ports: &str| {
            let tags = Tags::new([(PORTS_TAG.to_owned(), ports.to_owned())]);
            member(id, Routable::Yes, Facts { secured: true, tags, ..facts(service, 15006) })
        };
        let claimant = Member { address: ([10, 0, 0, 66], 7946).into(), ..machine(2, "batch", "all 5432") };
        let pod = Pod { is_machine: true, ..Pod::new([10, 0, 0, 1].into(), vec![5432], PodState::Ready) };
        let members = vec![machine(1, "billing", "all 8080"), claimant];
        let found = endpoints(Service { pods: vec![pod], ..Service::default() }, members);
        assert_eq!(found[0].tags.get(IDENTITY_TAG), Some("billing"));
    }

    #[test]
    fn a_machine_that_seems_dead_is_not_called_in_plaintext() {
        let facts = Facts { secured: true, ..facts("billing", 15006) };
        let machine = Member { state: MemberState::Dead, ..member(1, Routable::No, facts) };
        let pod = Pod { is_machine: true, ..Pod::new([10, 0, 0, 1].into(), vec![8080], PodState::Ready) };
        let found = endpoints(Service { pods: vec![pod], ..Service::default() }, vec![machine]);
        assert_eq!(found[0].tags.get(IDENTITY_TAG), Some("billing"));
    }

    #[test]
    fn only_ready_pods_with_the_port_get_requests() {
        let pods =
            || vec![pod(1, PodState::NotReady), pod(2, PodState::Ready), pod(3, PodState::Terminating)];
        assert_eq!(addresses("api.prod_80", pods(), Vec::new()), ["10.0.0.2:8080"]);
        assert_eq!(addresses("api.prod_81", pods(), Vec::new()), [""; 0]);
    }

    #[test]
    fn pods_that_leave_are_the_last_resort_and_those_that_are_not_ready_never() {
        let pods = vec![pod(1, PodState::NotReady), pod(2, PodState::Terminating), pod(3, PodState::Ready)];
        let members = vec![sidecar(3, MemberState::Dead, false)];
        assert_eq!(addresses("api.prod_80", pods, members), ["10.0.0.2:8080"]);
    }

    #[test]
    fn gossip_takes_a_pod_out_before_the_cluster_does() {
        let pods = (1..=3).map(|last| pod(last, PodState::Ready)).collect();
        let members = vec![sidecar(1, MemberState::Alive, true), sidecar(2, MemberState::Dead, false)];
        assert_eq!(addresses("api.prod_80", pods, members), ["10.0.0.3:8080"]);
    }

    #[test]
    fn an_earlier_member_at_its_address_does_not_take_a_pod_out() {
        let pods = vec![pod(1, PodState::Ready), pod(2, PodState::Ready)];
        let members = vec![sidecar(1, MemberState::Alive, false), sidecar(1, MemberState::Left, true)];
        assert_eq!(addresses("api.prod_80", pods, members), ["10.0.0.1:8080", "10.0.0.2:8080"]);
    }
}
