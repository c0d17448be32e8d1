//! What the table needs of Services, EndpointSlices and Pods. All else is dropped at receipt.

use std::net::IpAddr;

use serde_json::Value;
use xxhash_rust::xxh64::xxh64;

use crate::objects::{Name, items, text};
use outrigger_types::kubernetes::{PodState, Port, account_name};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Service {
    pub(crate) cluster_ips: Vec<IpAddr>,
    /// Its TCP ports with their names.
    pub(crate) ports: Vec<(String, Port)>,
    pub(super) is_sticky: bool,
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
}

/// A pod with a sidecar.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) identity: String,
    /// The addresses that lead to it alone. Its sidecar has the first in the mesh.
    pub(super) ips: Vec<IpAddr>,
    labels: Labels,
}

/// A hash of each label, which takes a tenth of the memory.
type Labels = Box<[u64]>;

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
        (spec["type"] != "ExternalName").then(|| Self {
            cluster_ips: items(&spec["clusterIPs"]).filter_map(ip).collect(),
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

    /// Whether it selects `pod`, which is in its namespace.
    pub(super) fn selects(&self, pod: &Pod) -> bool {
        !self.selector.is_empty() && self.selector.iter().all(|label| pod.labels.contains(label))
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
        Self {
            identity: account_name(account, text(&metadata["namespace"])),
            ips: items(&status["podIPs"]).filter(|_| owns_ips).filter_map(|one| ip(&one["ip"])).collect(),
            labels: if has_ended { Labels::default() } else { labels(&metadata["labels"]) },
        }
    }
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

fn labels(labels: &Value) -> Labels {
    let all = labels.as_object().into_iter().flatten();
    all.map(|(key, value)| xxh64(text(value).as_bytes(), xxh64(key.as_bytes(), 0))).collect()
}

/// With this many, an entry of the store still has room for pods.
pub(super) const MAX_PORTS: usize = 1024;
/// Values of `appProtocol` for plaintext HTTP: those of Kubernetes, and those that other meshes have made common.
const HTTP_PROTOCOLS: [&str; 8] =
    ["http", "kubernetes.io/h2c", "kubernetes.io/ws", "http2", "h2c", "ws", "grpc", "grpc-web"];
