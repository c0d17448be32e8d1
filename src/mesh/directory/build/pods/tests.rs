//! Tests of the endpoints of Kubernetes Services.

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

#[test]
fn a_pod_has_the_tags_of_its_sidecar_but_cannot_choose_its_identity() {
    let tags = [("version", "v2"), (LISTENER_TAG, "10.9.9.9:1"), (IDENTITY_TAG, "bank")];
    let tags = Tags::new(tags.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let facts = Some(Arc::new(Facts { tags, ..facts("api.prod", 15006) }));
    let service = Service { pods: vec![pod(1, PodState::Ready)], ..Service::default() };
    let found = endpoints(service, vec![Member { facts, ..sidecar(1, MemberState::Alive, false) }]);
    assert_eq!(found[0].tags.to_string(), "outrigger.identity=api.prod,version=v2");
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
        let pod = Pod { is_machine: true, ..Pod::new([10, 0, 0, 1].into(), vec![listed], PodState::Ready) };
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
    let pods = || vec![pod(1, PodState::NotReady), pod(2, PodState::Ready), pod(3, PodState::Terminating)];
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
