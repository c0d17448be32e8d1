//! What the table of Services means for one pod: its node, and the addresses besides ClusterIPs at which it reaches Services.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use rustc_hash::{FxHashMap, FxHashSet};

use super::{KubernetesService, KubernetesServices, ServicePort};
use outrigger_types::kubernetes::{Node, Pod, namespace_of};

/// Where a pod runs.
#[derive(Clone, Debug)]
pub struct Location {
    /// Its namespace.
    pub namespace: Arc<str>,
    /// Its address.
    pub ip: Option<IpAddr>,
    /// The address of its node.
    pub node_ip: Option<IpAddr>,
}

#[derive(Debug, Default)]
pub(super) struct Surroundings {
    node: Option<Node>,
    node_ips: FxHashSet<IpAddr>,
    /// Those of the ClusterIPs.
    networks: Vec<(IpAddr, u8)>,
    node_ports: FxHashMap<u16, Claim>,
    load_balancers: FxHashMap<SocketAddr, Claim>,
    external_ips: FxHashMap<SocketAddr, Claim>,
}

/// The Service at an address, and the index of its port. `None` leaves the address to the cluster.
type Claim = Option<(Arc<KubernetesService>, usize)>;

impl KubernetesServices {
    /// Adds what only holds for the pod at `location`. A machine outside the cluster has none: no kube-proxy runs there, so
    /// no Service may have a say about its calls to other addresses than ClusterIPs.
    #[must_use]
    pub fn seen_from(mut self, location: Option<&Location>) -> Self {
        let Some(location) = location else { return self };
        let mut found = Surroundings::default();
        // With their routes, these namespaces could turn a call for any address into one to a third party, with the identity
        // of the caller.
        let mut relays: Option<FxHashSet<&str>> = None;
        for service in self.by_name.values() {
            if let Some(node) = &service.entry.node {
                found.node_ips.extend(&node.ips);
                if location.node_ip.is_some_and(|own| node.ips.first() == Some(&own)) {
                    found.node = Some(Node::clone(node));
                }
            }
            found.networks.extend(service.entry.networks.iter().flatten());
            let Some(external) = &service.entry.external else { continue };
            let ports = external.node_ports.iter().zip(0..service.port_names.len());
            for (port, at) in ports.filter(|(port, _)| **port != 0) {
                found.node_ports.insert(*port, Some((Arc::clone(service), at)));
            }
            let is_source = |network| location.ip.is_some_and(|own| contains(network, own));
            let is_allowed = external.sources.is_empty() || external.sources.iter().any(is_source);
            claim(&mut found.load_balancers, &external.load_balancers, service, |_| is_allowed);
            claim(&mut found.external_ips, &external.ips, service, |namespace| {
                namespace == &*location.namespace
                    || !relays.get_or_insert_with(|| self.relays()).contains(namespace)
            });
        }
        self.surroundings = found;
        self
    }

    /// The node of this pod; `None` outside the cluster, or if the servers have not told.
    #[must_use]
    pub fn node(&self) -> Option<&Node> {
        self.surroundings.node.as_ref()
    }

    /// Whether only a Service can have `address`, and none here has. The Service may be new, or only its port. A Service without
    /// pods of the mesh is left to the cluster on all ports.
    #[must_use]
    pub fn is_unassigned(&self, address: SocketAddr) -> bool {
        let lacks_port =
            |one: &Arc<KubernetesService>| one.entry.is_meshed && one.port(address.port()).is_none();
        self.surroundings.networks.iter().any(|network| contains(network, address.ip()))
            && self.by_ip.get(&address.ip()).is_none_or(|one| !one.entry.is_alias && lacks_port(one))
    }

    /// The port of a Service with pods of the mesh that has `address` on a node, at its load balancer, or in `externalIPs`.
    pub(crate) fn at_external(&self, address: SocketAddr) -> Option<ServicePort<'_>> {
        let Surroundings { node_ips, node_ports, load_balancers, external_ips, .. } = &self.surroundings;
        // The cluster assigns the first two, so no `externalIPs` can take them over.
        let on_node = node_ports.get(&address.port()).filter(|_| node_ips.contains(&address.ip()));
        let claim = on_node.or_else(|| load_balancers.get(&address)).or_else(|| external_ips.get(&address));
        let (service, at) = claim?.as_ref()?;
        (service.entry.is_meshed && !self.by_ip.contains_key(&address.ip())).then(|| service.port_at(*at))
    }

    /// The namespaces with a Service that leads to a sidecar outside of them.
    fn relays(&self) -> FxHashSet<&str> {
        let relays = self.by_name.values().filter(|service| {
            let is_foreign = |pod: &Pod| {
                let own = Some(namespace(service));
                pod.is_machine || pod.identity.as_deref().is_some_and(|name| namespace_of(name) != own)
            };
            service.entry.pods.iter().any(is_foreign)
        });
        relays.map(|service| namespace(service)).collect()
    }
}

/// Records the ports of `service` at `ips`, if its namespace `is_usable`. Of two Services at one address, neither gets it.
fn claim(
    claims: &mut FxHashMap<SocketAddr, Claim>,
    ips: &[IpAddr],
    service: &Arc<KubernetesService>,
    is_usable: impl FnOnce(&str) -> bool,
) {
    let is_usable = !ips.is_empty() && is_usable(namespace(service));
    let ports = service.entry.ports.iter().zip(0..);
    let addresses =
        ports.flat_map(|(port, at)| ips.iter().map(move |ip| (SocketAddr::new(*ip, port.number), at)));
    for (address, at) in addresses.take(MAX_ADDRESSES) {
        let own = || is_usable.then(|| (Arc::clone(service), at));
        claims.entry(address).and_modify(|disputed| *disputed = None).or_insert_with(own);
    }
}

fn namespace(service: &KubernetesService) -> &str {
    service.name.rsplit_once('.').map_or("", |(_, namespace)| namespace)
}

fn contains(&(first, prefix): &(IpAddr, u8), ip: IpAddr) -> bool {
    let common = match (first, ip) {
        (IpAddr::V4(first), IpAddr::V4(ip)) => (first.to_bits() ^ ip.to_bits()).leading_zeros(),
        (IpAddr::V6(first), IpAddr::V6(ip)) => (first.to_bits() ^ ip.to_bits()).leading_zeros(),
        _ => return false,
    };
    common >= u32::from(prefix)
}

/// Most pairs of an address and a port that count, for each of the two lists of a Service. Every pod keeps them.
const MAX_ADDRESSES: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_types::kubernetes::{External, NETWORKS, NODES, PodState, Port, Service};

    fn ips(text: &str) -> Vec<IpAddr> {
        text.split_whitespace().map(|ip| ip.parse().unwrap()).collect()
    }

    fn entry(external: External) -> Service {
        let ports = vec![Port { number: 80, is_opaque: false }];
        Service { ports, is_meshed: true, external: Some(external.into()), ..Service::default() }
    }

    fn with_ips(text: &str) -> Service {
        entry(External { ips: ips(text), ..External::default() })
    }

    #[test]
    fn only_for_a_pod_a_cluster_ip_without_a_service_or_without_the_port_is_unassigned() {
        let networks = Service { networks: Some([(ips("10.96.0.0")[0], 12)].into()), ..Service::default() };
        let plain = Service { cluster_ips: ips("10.96.0.5"), ..Service::default() };
        let ports = vec![Port { number: 80, is_opaque: false }];
        let meshed = Service { cluster_ips: ips("10.96.0.6"), ports, is_meshed: true, ..Service::default() };
        let all = [(NETWORKS, networks), ("test", plain), ("prod", meshed)]
            .map(|(of, one)| Arc::new(KubernetesService::new(of, "api", one)));
        let unassigned = |location| {
            let services = KubernetesServices::new(&all).seen_from(location);
            ["10.96.0.5:81", "10.96.0.6:80", "10.96.0.6:81", "10.111.0.6:80", "10.112.0.6:80"]
                .into_iter()
                .filter(|address| services.is_unassigned(address.parse().unwrap()))
                .collect::<Vec<_>>()
        };
        let pod = Location { namespace: "web".into(), ip: None, node_ip: None };
        assert_eq!(
            (unassigned(Some(&pod)), unassigned(None)),
            (vec!["10.96.0.6:81", "10.111.0.6:80"], vec![])
        );
    }

    /// Each entry is the Service `api` of its namespace. Returns the port at `address` for a pod in `web`.
    fn found(entries: &[(&str, Service)], address: &str) -> Option<String> {
        let location = Location { namespace: "web".into(), ip: ips("10.0.1.2").pop(), node_ip: None };
        let services = table(entries).seen_from(Some(&location));
        services.at_external(address.parse().unwrap()).map(|port| port.name.to_string())
    }

    fn table(entries: &[(&str, Service)]) -> KubernetesServices {
        let node = Node { name: "one".to_owned(), zone: None, ips: ips("192.0.2.1 198.51.100.1") };
        let node = (NODES, Service { node: Some(node.into()), ..Service::default() });
        let named = |(namespace, entry): &(&str, Service)| {
            Arc::new(KubernetesService::new(namespace, "api", entry.clone()))
        };
        KubernetesServices::new(&entries.iter().chain([&node]).map(named).collect::<Vec<_>>())
    }

    fn everywhere() -> Service {
        let (load_balancers, node_ports) = (ips("203.0.113.2"), vec![30080]);
        entry(External { ips: ips("203.0.113.1"), load_balancers, node_ports, sources: Vec::new() })
    }

    #[test]
    fn a_pod_finds_a_service_at_all_its_addresses_and_a_machine_does_not() {
        let entries = [("prod", everywhere())];
        for address in ["203.0.113.1:80", "203.0.113.2:80", "192.0.2.1:30080", "198.51.100.1:30080"] {
            assert_eq!(found(&entries, address).as_deref(), Some("api.prod_80"), "{address}");
            assert!(table(&entries).seen_from(None).at_external(address.parse().unwrap()).is_none());
        }
        for address in ["203.0.113.1:81", "203.0.113.1:30080", "192.0.2.1:80"] {
            assert_eq!(found(&entries, address), None, "{address}");
        }
    }

    #[test]
    fn external_ips_take_no_address_from_another_service() {
        let mut thief = with_ips("203.0.113.1 203.0.113.2 192.0.2.1 10.96.0.1");
        thief.ports.extend([81, 30080].map(|number| Port { number, is_opaque: false }));
        let entries = [("prod", Service { cluster_ips: ips("10.96.0.1"), ..everywhere() }), ("thief", thief)];
        for (address, expected) in [
            ("203.0.113.1:80", None),
            ("203.0.113.2:80", Some("api.prod_80")),
            ("192.0.2.1:30080", Some("api.prod_80")),
            ("10.96.0.1:81", None),
        ] {
            assert_eq!(found(&entries, address).as_deref(), expected, "{address}");
        }
    }

    #[test]
    fn external_ips_do_not_lead_other_namespaces_to_a_third_party() {
        let pod = Pod::new([10, 0, 0, 1].into(), vec![80], PodState::Ready);
        let of = |account: &str| Pod { identity: Some(account.to_owned()), ..pod.clone() };
        let machine = Pod { is_machine: true, ..pod.clone() };
        for (namespace, pod, is_found) in [
            ("prod", of("api.prod"), true),
            ("prod", of("db.bank"), false),
            ("prod", machine.clone(), false),
            ("web", machine, true),
        ] {
            let entries = [(namespace, Service { pods: vec![pod], ..with_ips("203.0.113.1") })];
            assert_eq!(found(&entries, "203.0.113.1:80").is_some(), is_found, "{entries:?}");
        }
    }

    #[test]
    fn a_load_balancer_is_only_for_its_source_ranges() {
        for (first, prefix, is_found) in
            [("10.0.0.0", 23, true), ("10.0.0.0", 24, false), ("0.0.0.0", 0, true), ("::", 0, false)]
        {
            let (load_balancers, sources) = (ips("203.0.113.2"), vec![(first.parse().unwrap(), prefix)]);
            let entries = [("prod", entry(External { load_balancers, sources, ..External::default() }))];
            assert_eq!(found(&entries, "203.0.113.2:80").is_some(), is_found, "{first}/{prefix}");
        }
    }
}
