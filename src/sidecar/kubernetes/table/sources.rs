//! What the table needs of Services, EndpointSlices, Pods and Nodes. All else is dropped at receipt.

use std::net::IpAddr;

use serde_json::Value;
use xxhash_rust::xxh64::xxh64;

use crate::{
    aliases,
    objects::{Name, items, text},
};
use outrigger_types::kubernetes::{External, Node, Place, PodState, Port, account_name};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) cluster_ips: Vec<IpAddr>,
    /// Its TCP ports with their names.
    pub(crate) ports: Vec<(String, Port)>,
    pub(super) is_sticky: bool,
    pub(super) is_node_local: bool,
    pub(super) is_alias: bool,
    pub(super) external: Option<Box<External>>,
    selector: Labels,
    pub(super) origin: Origin,
}

/// What the share of a namespace and the events need of a Service.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Origin {
    /// RFC 3339 in UTC, so that the order of the texts is that of the times.
    pub(super) created: String,
    pub(super) uid: String,
    pub(super) has_too_many_ports: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Slice {
    /// The name of its Service, in the same namespace.
    pub(super) service: String,
    /// The TCP ports of its endpoints, by the names that they have in the Service.
    pub(super) ports: Vec<(String, u16)>,
    pub(super) endpoints: Vec<Endpoint>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) ip: IpAddr,
    pub(super) state: PodState,
    /// `None` in most slices that are written by hand.
    pub(super) pod: Option<Name>,
    pub(super) place: Place,
}

/// A pod with a sidecar.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) identity: String,
    /// The addresses that lead to it alone. Its sidecar has the first in the mesh.
    pub(super) ips: Vec<IpAddr>,
    /// Whether its sidecar has passed the startup probe, which needs a mesh, and is not being stopped.
    pub(super) has_joined: bool,
    labels: Labels,
}

/// Those of a ServiceCIDR, from which the cluster takes ClusterIPs.
pub(super) type Networks = Box<[(IpAddr, u8)]>;

/// A hash of each label, which takes a tenth of the memory.
pub(crate) type Labels = Box<[u64]>;

impl Service {
    /// `None` for one that is only a name in DNS.
    pub(crate) fn read(service: &Value) -> Option<Self> {
        let spec = &service["spec"];
        let port = |(name, number, port): (String, u16, &Value)| {
            let is_http = |name: &str| HTTP_PROTOCOLS.iter().any(|http| http.eq_ignore_ascii_case(name));
            (
                name,
                Port { number, is_opaque: port["appProtocol"].as_str().is_some_and(|name| !is_http(name)) },
            )
        };
        let cluster_ips: Vec<IpAddr> = items(&spec["clusterIPs"]).filter_map(ip).collect();
        // kube-proxy ignores the others.
        let is_proxied = !cluster_ips.is_empty() && service["metadata"]["labels"][OTHER_PROXY].is_null();
        (spec["type"] != "ExternalName").then(|| Self {
            is_node_local: !cluster_ips.is_empty() && spec["internalTrafficPolicy"] == "Local",
            is_alias: aliases::is_alias(service),
            external: is_proxied.then(|| external(service)).flatten(),
            cluster_ips,
            ports: tcp_ports(&spec["ports"]).take(MAX_PORTS).map(port).collect(),
            is_sticky: spec["sessionAffinity"] == "ClientIP",
            selector: labels(&spec["selector"]),
            origin: Origin {
                created: text(&service["metadata"]["creationTimestamp"]).to_owned(),
                uid: text(&service["metadata"]["uid"]).to_owned(),
                has_too_many_ports: tcp_ports(&spec["ports"]).nth(MAX_PORTS).is_some(),
            },
        })
    }

    /// Whether the cluster writes its slices. It then has at least one, also without pods.
    pub(super) fn has_selector(&self) -> bool {
        !self.selector.is_empty()
    }

    /// Whether it selects `pod`, which is in its namespace.
    pub(super) fn selects(&self, pod: &Pod) -> bool {
        self.has_selector() && self.selector.iter().all(|label| pod.labels.contains(label))
    }
}

impl Slice {
    /// `None` for one that belongs to no Service.
    pub(super) fn read(slice: &Value) -> Option<Self> {
        let metadata = &slice["metadata"];
        let endpoint = |endpoint: &Value| {
            let target = &endpoint["targetRef"];
            let namespace = target["namespace"].as_str().unwrap_or_else(|| text(&metadata["namespace"]));
            Some(Endpoint {
                // Further addresses have no defined meaning, and kube-proxy ignores them.
                ip: ip(&endpoint["addresses"][0])?,
                state: state(&endpoint["conditions"]),
                pod: (target["kind"] == "Pod").then(|| Name::new(namespace, text(&target["name"]))),
                place: Place {
                    node: name(&endpoint["nodeName"]),
                    zone: name(&endpoint["zone"]),
                    for_nodes: hints(&endpoint["hints"]["forNodes"]),
                    for_zones: hints(&endpoint["hints"]["forZones"]),
                },
            })
        };
        Some(Self {
            service: metadata["labels"]["kubernetes.io/service-name"].as_str()?.to_owned(),
            ports: tcp_ports(&slice["ports"]).map(|(name, number, _)| (name, number)).collect(),
            endpoints: items(&slice["endpoints"]).filter_map(endpoint).collect(),
        })
    }
}

impl Pod {
    pub(super) fn read(pod: &Value) -> Self {
        let (metadata, spec, status) = (&pod["metadata"], &pod["spec"], &pod["status"]);
        let account = spec["serviceAccountName"].as_str().unwrap_or("default");
        // A pod that has ended still shows its address, which another may have by now.
        let has_ended = matches!(text(&status["phase"]), "Succeeded" | "Failed");
        let owns_ips = !has_ended && spec["hostNetwork"] != true;
        let has_started =
            |container: &Value| container["name"] == "outrigger" && container["started"] == true;
        Self {
            has_joined: !has_ended
                && metadata["deletionTimestamp"].is_null()
                && items(&status["initContainerStatuses"]).any(has_started),
            identity: account_name(account, text(&metadata["namespace"])),
            ips: items(&status["podIPs"]).filter(|_| owns_ips).filter_map(|one| ip(&one["ip"])).collect(),
            labels: if has_ended { Labels::default() } else { labels(&metadata["labels"]) },
        }
    }
}

pub(super) fn node(node: &Value) -> Node {
    let of_type = |kind: &'static str| {
        let addresses = items(&node["status"]["addresses"]).filter(move |one| one["type"] == kind);
        addresses.filter_map(|one| ip(&one["address"]))
    };
    Node {
        name: text(&node["metadata"]["name"]).to_owned(),
        zone: name(&node["metadata"]["labels"]["topology.kubernetes.io/zone"]),
        ips: of_type("InternalIP").chain(of_type("ExternalIP")).take(MAX_ADDRESSES).collect(),
    }
}

pub(super) fn networks(service_cidr: &Value) -> Networks {
    items(&service_cidr["spec"]["cidrs"]).map(text).filter_map(network).take(MAX_ADDRESSES).collect()
}

pub(super) fn network(range: &str) -> Option<(IpAddr, u8)> {
    let (first, prefix) = range.trim().split_once('/')?;
    Some((first.parse().ok()?, prefix.parse().ok()?))
}

/// `None` if the Service has only ClusterIPs.
fn external(service: &Value) -> Option<Box<External>> {
    let spec = &service["spec"];
    // With `Proxy`, the load balancer does more than forward, for example TLS, so pods must not bypass it.
    let ingress = items(&service["status"]["loadBalancer"]["ingress"])
        .filter(|one| spec["type"] == "LoadBalancer" && one["ipMode"] != "Proxy");
    let sources: Option<Vec<_>> =
        items(&spec["loadBalancerSourceRanges"]).take(MAX_SOURCES).map(text).map(network).collect();
    let node_port = |(.., port): (String, u16, &Value)| {
        port["nodePort"].as_u64().and_then(|number| u16::try_from(number).ok()).unwrap_or(0)
    };
    let mut node_ports: Vec<u16> = tcp_ports(&spec["ports"]).take(MAX_PORTS).map(node_port).collect();
    if node_ports.iter().all(|port| *port == 0) {
        node_ports.clear();
    }
    let external = External {
        ips: addresses(items(&spec["externalIPs"])),
        // A range that cannot be read must not open the address to all.
        load_balancers: addresses(ingress.filter(|_| sources.is_some()).map(|one| &one["ip"])),
        sources: sources.unwrap_or_default(),
        node_ports,
    };
    (external != External::default()).then(|| external.into())
}

/// Each once, and none that stays in a pod.
fn addresses<'a>(all: impl Iterator<Item = &'a Value>) -> Vec<IpAddr> {
    let usable = all.filter_map(ip).filter(|ip| !ip.is_loopback() && !ip.is_unspecified());
    let mut found: Vec<IpAddr> = usable.take(MAX_ADDRESSES).collect();
    found.sort_unstable();
    found.dedup();
    found
}

fn hints(hints: &Value) -> Vec<String> {
    items(hints).filter_map(|hint| name(&hint["name"])).collect()
}

/// The name of a node or a zone. The API server does not limit that of a zone in a slice.
fn name(name: &Value) -> Option<String> {
    name.as_str().filter(|name| (1..=MAX_NAME).contains(&name.len())).map(str::to_owned)
}

/// Missing conditions mean ready and serving. With `publishNotReadyAddresses` the cluster sets `ready` for all pods.
fn state(conditions: &Value) -> PodState {
    let (is_ready, is_serving) = (conditions["ready"] != false, conditions["serving"] != false);
    match conditions["terminating"] == true {
        true if is_ready || is_serving => PodState::Terminating,
        false if is_ready => PodState::Ready,
        true | false => PodState::NotReady,
    }
}

/// Name, number and all fields of each TCP port.
fn tcp_ports(ports: &Value) -> impl Iterator<Item = (String, u16, &Value)> {
    items(ports).filter(|port| matches!(text(&port["protocol"]), "TCP" | "")).filter_map(|port| {
        Some((text(&port["name"]).to_owned(), u16::try_from(port["port"].as_u64()?).ok()?, port))
    })
}

fn ip(address: &Value) -> Option<IpAddr> {
    text(address).parse().ok()
}

pub(crate) fn labels(labels: &Value) -> Labels {
    let all = labels.as_object().into_iter().flatten();
    all.map(|(key, value)| xxh64(text(value).as_bytes(), xxh64(key.as_bytes(), 0))).collect()
}

/// With this many, an entry of the store still has room for pods.
pub(super) const MAX_PORTS: usize = 1024;
/// Most addresses in one list of a Service or a node, and most source ranges of a load balancer.
const MAX_ADDRESSES: usize = 16;
const MAX_SOURCES: usize = 64;
/// The longest name of a node.
const MAX_NAME: usize = 253;
/// The label of a Service that is meant for another proxy than kube-proxy.
const OTHER_PROXY: &str = "service.kubernetes.io/service-proxy-name";
/// Values of `appProtocol` for plaintext HTTP: those of Kubernetes, and those that other meshes have made common.
const HTTP_PROTOCOLS: [&str; 8] =
    ["http", "kubernetes.io/h2c", "kubernetes.io/ws", "http2", "h2c", "ws", "grpc", "grpc-web"];
