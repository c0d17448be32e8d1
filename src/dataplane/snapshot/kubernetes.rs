//! The Services of a Kubernetes cluster, by their names and addresses. `directory` builds the endpoints of a port when it
//! is first called.

mod surroundings;
mod unassigned;

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use rustc_hash::{FxHashMap, FxHashSet};

use self::surroundings::Surroundings;
pub use self::{
    surroundings::Location,
    unassigned::{Behind, Unassigned, UnassignedCalls},
};
use super::{MESH_DOMAIN, Sidecar};
use outrigger_telemetry::metrics::TcpMetrics;
use outrigger_types::kubernetes::{Service, port_name};

/// A Service with its names.
#[derive(Debug)]
pub struct KubernetesService {
    /// `NAME.NAMESPACE`.
    name: Arc<str>,
    /// The service of the mesh for each of its ports.
    port_names: Vec<Arc<str>>,
    /// What the store has.
    pub entry: Service,
}

impl KubernetesService {
    /// Names the Service `name` of `namespace`.
    #[must_use]
    pub fn new(namespace: &str, name: &str, mut entry: Service) -> Self {
        // Every sidecar holds all Services, and most have one address and few pods.
        entry.cluster_ips.shrink_to_fit();
        entry.pods.shrink_to_fit();
        let port_names = entry.ports.iter().map(|port| port_name(name, namespace, port.number).into());
        Self { name: format!("{name}.{namespace}").into(), port_names: port_names.collect(), entry }
    }

    fn opaque_ports(&self) -> impl Iterator<Item = SocketAddr> {
        let declared = self.entry.ports.iter().enumerate().filter(|(_, port)| port.is_opaque);
        declared.flat_map(move |(at, _)| {
            self.entry.pods.iter().filter_map(move |pod| Some(SocketAddr::new(pod.ip, *pod.ports.get(at)?)))
        })
    }

    fn port(&self, number: u16) -> Option<ServicePort<'_>> {
        let index = self.entry.ports.iter().position(|port| port.number == number)?;
        Some(self.port_at(index))
    }

    fn port_at(&self, index: usize) -> ServicePort<'_> {
        ServicePort { name: &self.port_names[index], service: &self.entry, index }
    }
}

/// One port of a Service.
#[derive(Clone, Copy, Debug)]
pub struct ServicePort<'a> {
    /// Its service in the mesh, and the host of its routes.
    pub name: &'a Arc<str>,
    /// The Service.
    pub service: &'a Service,
    /// Its place among the ports of `service`.
    pub index: usize,
}

/// All Services.
#[derive(Debug, Default)]
pub struct KubernetesServices {
    by_name: FxHashMap<Arc<str>, Arc<KubernetesService>>,
    by_ip: FxHashMap<IpAddr, Arc<KubernetesService>>,
    by_port_name: FxHashMap<Arc<str>, (Arc<KubernetesService>, usize)>,
    /// By the address of a pod without a sidecar: its headless Services, each with its index there.
    headless: FxHashMap<IpAddr, Vec<(Arc<KubernetesService>, usize)>>,
    /// By namespace: the ports of pods that its Services declare as not HTTP.
    opaque: FxHashMap<Box<str>, FxHashSet<SocketAddr>>,
    /// Empty outside of a pod.
    surroundings: Surroundings,
    unassigned: Arc<Unassigned>,
}

impl KubernetesServices {
    /// Indexes `services`.
    pub fn new<'a>(services: impl IntoIterator<Item = &'a Arc<KubernetesService>>) -> Self {
        let mut all = Self::default();
        for service in services {
            all.by_name.insert(Arc::clone(&service.name), Arc::clone(service));
            all.by_ip.extend(service.entry.cluster_ips.iter().map(|ip| (*ip, Arc::clone(service))));
            let ports = service.port_names.iter().zip(0..);
            all.by_port_name.extend(ports.map(|(name, at)| (Arc::clone(name), (Arc::clone(service), at))));
            if service.entry.cluster_ips.is_empty() {
                for (at, pod) in
                    service.entry.pods.iter().enumerate().filter(|(_, pod)| pod.identity.is_none())
                {
                    let services = all.headless.entry(pod.ip).or_default();
                    if services.len() < MAX_HEADLESS_PER_POD {
                        services.reserve_exact(1);
                        services.push((Arc::clone(service), at));
                    }
                }
            }
            let mut opaque = service.opaque_ports().peekable();
            if let (Some(_), Some((_, namespace))) = (opaque.peek(), service.name.rsplit_once('.')) {
                all.opaque.entry(namespace.into()).or_default().extend(opaque);
            }
        }
        all
    }

    /// Whether there is none, as outside of Kubernetes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// All Services with their `NAME.NAMESPACE`, in any order.
    pub fn by_name(&self) -> impl Iterator<Item = (&str, &Service)> {
        self.by_name.iter().map(|(name, service)| (&**name, &service.entry))
    }

    /// The names of all ports, in any order.
    pub fn port_names(&self) -> impl ExactSizeIterator<Item = &Arc<str>> {
        self.by_port_name.keys()
    }

    /// The port that is the service `name` of the mesh.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<ServicePort<'_>> {
        self.by_port_name.get(name).map(|(service, index)| service.port_at(*index))
    }

    /// The port at `address`, whose IP address is a ClusterIP.
    #[must_use]
    pub fn at(&self, address: SocketAddr) -> Option<ServicePort<'_>> {
        self.by_ip.get(&address.ip())?.port(address.port())
    }

    /// Whether a headless Service has a pod without a sidecar at `ip`. Any namespace can list any address, so this decides
    /// nothing about a call.
    pub(crate) fn has_headless_pod(&self, ip: IpAddr) -> bool {
        self.headless.contains_key(&ip)
    }

    /// The port of a headless Service that leads to `address` of such a pod.
    pub(crate) fn headless_at(&self, address: SocketAddr) -> Option<ServicePort<'_>> {
        self.headless.get(&address.ip())?.iter().find_map(|(service, pod)| {
            let mut ports = service.entry.pods[*pod].ports.iter().take(service.port_names.len());
            Some(service.port_at(ports.position(|port| *port == address.port())?))
        })
    }

    /// The host, such as `billing.mesh`, of the service outside the cluster that the ClusterIP `ip` stands for.
    #[must_use]
    pub fn alias_at(&self, ip: IpAddr) -> Option<&Arc<str>> {
        self.by_ip.get(&ip).filter(|service| service.entry.is_alias).map(|service| &service.name)
    }

    /// Whether the Service `NAME.NAMESPACE` exists, and has a port in the mesh.
    #[must_use]
    pub fn has_ports(&self, name: &str) -> bool {
        self.by_name.get(name).is_some_and(|service| !service.port_names.is_empty())
    }

    /// What a connection to `port` at the virtual address of `host`, such as `api.prod.mesh`, is for. The URL may have had no
    /// port, so 80 also means the only one.
    #[must_use]
    pub fn behind(&self, host: &str, port: u16) -> Option<ServicePort<'_>> {
        let service = self.by_name.get(host.strip_suffix(MESH_DOMAIN)?)?;
        let only = || (port == HTTP_PORT && service.port_names.len() == 1).then(|| service.port_at(0));
        service.port(port).or_else(only)
    }

    /// Whether a Service declares `port` of a pod in `namespace` as not HTTP. Those of other namespaces have no say, because
    /// that turns off the checks of requests.
    #[must_use]
    pub fn is_opaque(&self, namespace: &str, port: SocketAddr) -> bool {
        self.opaque.get(namespace).is_some_and(|ports| ports.contains(&port))
    }

    /// The port that a URL names. `host` is in lower case: a ClusterIP, `NAME` in `namespace`, or `NAME.NAMESPACE`, which
    /// `.mesh`, `.svc` or `.svc.cluster.local` may follow. A URL without `port` means 80, or the only one.
    #[must_use]
    pub fn resolve(&self, host: &str, port: Option<u16>, namespace: Option<&str>) -> Option<ServicePort<'_>> {
        let service = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
            Ok(ip) => self.by_ip.get(&ip),
            Err(_) => match host.match_indices('.').nth(1).map(|(at, _)| host.split_at(at)) {
                Some((name, ".mesh" | ".svc" | ".svc.cluster.local")) => self.by_name.get(name),
                Some(_) => None,
                None if host.contains('.') => self.by_name.get(host),
                None => self.by_name.get(&*format!("{host}.{}", namespace?)),
            },
        }?;
        let only = || (port.is_none() && service.port_names.len() == 1).then(|| service.port_at(0));
        service.port(port.unwrap_or(HTTP_PORT)).or_else(only)
    }
}

/// The way to the endpoints of a Service's port. They are the addresses of the applications; connections go through their
/// sidecars.
#[derive(Debug)]
pub struct Pods {
    /// The sidecars, by their endpoints. An endpoint without one is called in plaintext.
    pub sidecars: FxHashMap<SocketAddr, Arc<Sidecar>>,
    /// Stands for the address of a client on loopback, which would be the same at every sidecar.
    pub own_key: u64,
    /// Metrics of the connections that are not HTTP.
    pub tcp: Arc<TcpMetrics>,
}

const HTTP_PORT: u16 = 80;
const MAX_HEADLESS_PER_POD: usize = 8;

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_types::kubernetes::{Pod, PodState, Port};

    fn services() -> KubernetesServices {
        let service = |namespace, name, ip: &str, ports: &[u16]| {
            let ports = ports.iter().map(|&number| Port { number, is_opaque: false }).collect();
            let entry = Service { cluster_ips: vec![ip.parse().unwrap()], ports, ..Service::default() };
            Arc::new(KubernetesService::new(namespace, name, entry))
        };
        KubernetesServices::new(&[
            service("prod", "api", "10.96.0.1", &[9090, 80]),
            service("test", "api", "fd00::1", &[8080]),
        ])
    }

    #[test]
    fn a_url_names_a_port_as_it_does_in_the_cluster() {
        let services = services();
        for (host, port, namespace, expected) in [
            ("api", None, Some("prod"), Some("api.prod_80")),
            ("api", Some(9090), Some("prod"), Some("api.prod_9090")),
            ("api", None, Some("test"), Some("api.test_8080")),
            ("api", Some(80), Some("test"), None),
            ("api", None, None, None),
            ("api.prod", None, Some("test"), Some("api.prod_80")),
            ("api.prod.svc", None, None, Some("api.prod_80")),
            ("api.prod.mesh", None, None, Some("api.prod_80")),
            ("api.prod.svc.cluster.local", Some(9090), None, Some("api.prod_9090")),
            ("api.prod.example.com", None, Some("prod"), None),
            ("api.prod.svc.other.example", None, Some("prod"), None),
            ("10.96.0.1", None, None, Some("api.prod_80")),
            ("[fd00::1]", Some(8080), None, Some("api.test_8080")),
        ] {
            let found = services.resolve(host, port, namespace).map(|port| &**port.name);
            assert_eq!(found, expected, "{host}:{port:?} from {namespace:?}");
        }
    }

    #[test]
    fn only_its_own_namespace_declares_a_port_of_a_pod_as_not_http() {
        let ports =
            [(80, false), (6379, true)].map(|(number, is_opaque)| Port { number, is_opaque }).to_vec();
        let pod = Pod::new([10, 0, 0, 1].into(), vec![8080, 7000], PodState::NotReady);
        let entry = Service { ports, pods: vec![pod], ..Service::default() };
        let services = KubernetesServices::new(&[Arc::new(KubernetesService::new("prod", "db", entry))]);
        let is_opaque = |namespace, port: &str| services.is_opaque(namespace, port.parse().unwrap());
        assert!(is_opaque("prod", "10.0.0.1:7000"));
        assert!(!is_opaque("test", "10.0.0.1:7000"));
        assert!(!is_opaque("prod", "10.0.0.1:8080") && !is_opaque("prod", "10.0.0.2:7000"));
    }

    #[test]
    fn only_a_headless_service_has_the_ports_of_its_pods() {
        let service = |name, last, port, cluster_ips| {
            let pods = vec![Pod::new([10, 0, 0, last].into(), vec![port], PodState::NotReady)];
            let ports = vec![Port { number: port, is_opaque: false }];
            Arc::new(KubernetesService::new(
                "prod",
                name,
                Service { cluster_ips, ports, pods, ..Service::default() },
            ))
        };
        let services = KubernetesServices::new(&[
            service("db", 1, 5432, vec![]),
            service("metrics", 1, 9187, vec![]),
            service("api", 2, 80, vec![[10, 96, 0, 1].into()]),
        ]);
        let found = ["10.0.0.1:5432", "10.0.0.1:9187", "10.0.0.1:80", "10.0.0.2:80"].map(|text| {
            let address: SocketAddr = text.parse().unwrap();
            (services.has_headless_pod(address.ip()), services.headless_at(address).map(|port| &**port.name))
        });
        assert_eq!(
            found,
            [(true, Some("db.prod_5432")), (true, Some("metrics.prod_9187")), (true, None), (false, None)]
        );
    }

    #[test]
    fn a_name_of_the_mesh_has_the_ports_of_its_service() {
        let services = services();
        let behind = |host, port| services.behind(host, port).map(|port| &**port.name);
        assert_eq!(behind("api.prod.mesh", 9090), Some("api.prod_9090"));
        assert_eq!(behind("api.test.mesh", 80), Some("api.test_8080"));
        assert_eq!([behind("api.test.mesh", 81), behind("api.mesh", 80)], [None, None]);
    }

    #[test]
    fn a_cluster_ip_has_only_the_ports_of_its_service() {
        let services = services();
        let at = |address: &str| services.at(address.parse().unwrap()).map(|port| port.index);
        assert_eq!([at("10.96.0.1:80"), at("10.96.0.1:81"), at("10.96.0.2:80")], [Some(1), None, None]);
    }
}
