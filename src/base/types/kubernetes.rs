//! The names that accounts, pods and Services of Kubernetes have in the mesh, and the table of Services in the store. The
//! crate `kubernetes` writes the table, `directory` reads it.

use std::{net::IpAddr, ops::Not};

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

/// Prefix of the table in the store; `NAMESPACE/NAME` follows, and the value is a [`Service`] in JSON.
pub const SERVICES_PREFIX: &str = "outrigger/kubernetes/services/";
/// Prefix of the accounts whose pods may use the keys of applications; `ACCOUNT.NAMESPACE` follows, and any value will do.
pub const WRITERS_PREFIX: &str = "outrigger/kubernetes/writers/";
/// The user of an injected sidecar, as in the chart's sidecar.yaml. Its calls are not captured, so it is one that no image has.
pub const SIDECAR_USER: u32 = 53_719;
/// Takes the place of the namespace in the keys of the table that describe nodes. No namespace has a `_`.
pub const NODES: &str = "_nodes";
/// The same for the keys that describe the networks of ClusterIPs.
pub const NETWORKS: &str = "_networks";
/// The inbound listener of the sidecar of every pod.
pub const INBOUND_PORT: u16 = 15006;
/// Its listener for metrics and probes.
pub const METRICS_PORT: u16 = 15020;

/// A Service. Release 0.3 ignores the fields after `pods`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Its ClusterIPs; none if it is headless.
    pub cluster_ips: Vec<IpAddr>,
    /// Its TCP ports.
    pub ports: Vec<Port>,
    /// Whether it selects a pod with a sidecar, even one that has no address yet. Connections to other Services are left
    /// to the cluster, unless a route applies.
    pub is_meshed: bool,
    /// Whether a client keeps its pod (`sessionAffinity: ClientIP`).
    pub is_sticky: bool,
    /// Its endpoints, also those that are not ready.
    pub pods: Vec<Pod>,
    /// Whether a pod reaches only the endpoints on its own node (`internalTrafficPolicy: Local`).
    #[serde(skip_serializing_if = "Not::not")]
    pub is_node_local: bool,
    /// Whether it only gives the name `NAME.mesh` to a service outside the cluster. It then has no ports.
    #[serde(skip_serializing_if = "Not::not")]
    pub is_alias: bool,
    /// Its addresses besides the ClusterIPs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<Box<External>>,
    /// The only field of an entry in [`NODES`], which release 0.3 takes for a Service without addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<Box<Node>>,
    /// The only field of an entry in [`NETWORKS`]: those of a ServiceCIDR, each with the length of its prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub networks: Option<Box<[(IpAddr, u8)]>>,
}

/// The addresses of a [`Service`] that are meant for clients outside the cluster. kube-proxy serves pods there, too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct External {
    /// Its `externalIPs`. Whoever writes the Service can name any address here.
    pub ips: Vec<IpAddr>,
    /// The addresses that a controller has given its load balancer.
    pub load_balancers: Vec<IpAddr>,
    /// The networks that may call `load_balancers`, each with the length of its prefix; all if there is none.
    pub sources: Vec<(IpAddr, u8)>,
    /// The port on the nodes for each of [`Service::ports`], in that order; 0 if it has none.
    pub node_ports: Vec<u16>,
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    /// Its name.
    pub name: String,
    /// Its label `topology.kubernetes.io/zone`.
    pub zone: Option<String>,
    /// Its addresses, the internal ones first.
    pub ips: Vec<IpAddr>,
}

/// A port of a [`Service`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Port {
    /// Its number at the ClusterIP.
    pub number: u16,
    /// Whether `appProtocol` says that it does not carry plaintext HTTP, so that its connections are forwarded as bytes.
    pub is_opaque: bool,
}

/// An address behind a [`Service`]; it need not be that of a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pod {
    /// Its address. A pod with both IP versions is listed once.
    pub ip: IpAddr,
    /// Its port for each of [`Service::ports`], in that order; 0 if it has none.
    pub ports: Vec<u16>,
    /// Whether it takes requests.
    pub state: PodState,
    /// The service in the certificate of its sidecar ([`account_name`]); `None` if it has no sidecar.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// Whether a member outside the cluster has this address. Gossip tells its service and its listener.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_machine: bool,
    /// Where it runs, and whom it should serve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<Box<Place>>,
}

impl Pod {
    /// An address about which nothing else is known.
    #[must_use]
    pub const fn new(ip: IpAddr, ports: Vec<u16>, state: PodState) -> Self {
        Self { ip, ports, state, identity: None, is_machine: false, place: None }
    }
}

/// What an EndpointSlice says about the topology of an endpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Place {
    /// Its node; only if the Service [is local to nodes](Service::is_node_local).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Its zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The nodes whose pods should prefer it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub for_nodes: Vec<String>,
    /// The zones whose pods should prefer it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub for_zones: Vec<String>,
}

/// The conditions of an endpoint in an EndpointSlice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PodState {
    /// It takes requests.
    Ready,
    /// It is being deleted and still serves: it takes requests only if no pod is ready.
    Terminating,
    /// It takes none.
    #[serde(other)]
    NotReady,
}

/// The service in the certificates of the pods of a ServiceAccount: `ACCOUNT.NAMESPACE`.
#[must_use]
pub fn account_name(account: &str, namespace: &str) -> String {
    fit(account, namespace, "")
}

/// The name of a pod as a member: `POD.NAMESPACE`.
#[must_use]
pub fn node_name(pod: &str, namespace: &str) -> String {
    fit(pod, namespace, "")
}

/// The service of the mesh that leads to one port of a Service: `NAME.NAMESPACE_PORT`. Routes for that port have it as their
/// host. No name in Kubernetes has a `_`, so no account has this name.
#[must_use]
pub fn port_name(service: &str, namespace: &str, port: u16) -> String {
    fit(service, namespace, &format!("_{port}"))
}

/// Whether `name` has the form of a [`port_name`].
#[must_use]
pub fn is_port_name(name: &str) -> bool {
    name.rsplit_once('_').is_some_and(|(rest, port)| rest.contains('.') && port.parse::<u16>().is_ok())
}

/// Whether `name` belongs to the cluster, if the mesh has one. Whoever has the namespace at its end can get that name.
#[must_use]
pub fn is_of_cluster(name: &str) -> bool {
    name.contains('.')
}

/// The namespace in an [`account_name`] or a [`node_name`]: an account may have dots, a namespace has none. `None` outside
/// the cluster, and for a name that has lost it by being shortened.
#[must_use]
pub fn namespace_of(name: &str) -> Option<&str> {
    name.rsplit_once('.').filter(|_| shortened_start(name).is_none()).map(|(_, namespace)| namespace)
}

/// What is left of the original if `name` is shortened.
pub(crate) fn shortened_start(name: &str) -> Option<&str> {
    let (start, hash) = name.rsplit_once("_.")?;
    (name.len() == MAX_NAME && hash.len() == 2 * HASH_BYTES).then_some(start)
}

/// `NAME.NAMESPACE` and `suffix`. If that is too long, its end is replaced with `_` and a hash, which nobody can match from
/// another namespace.
fn fit(name: &str, namespace: &str, suffix: &str) -> String {
    let whole = format!("{name}.{namespace}");
    if whole.len() + suffix.len() <= MAX_NAME {
        return whole + suffix;
    }
    let hash = HEXLOWER.encode(&digest(&SHA256, whole.as_bytes()).as_ref()[..HASH_BYTES]);
    let start: String = whole.chars().take(MAX_NAME - suffix.len() - hash.len() - 2).collect();
    format!("{start}_.{hash}{suffix}")
}

/// Longest name of a service or a member.
pub(crate) const MAX_NAME: usize = 64;
const HASH_BYTES: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_their_namespace() {
        assert_eq!(account_name("web", "prod"), "web.prod");
        assert_eq!(port_name("api", "prod", 80), "api.prod_80");
        assert!(is_port_name("api.prod_80"));
        assert!(!is_port_name("api_80") && !is_port_name("api.prod") && !is_port_name("api.prod_70000"));
    }

    #[test]
    fn long_names_are_shortened_and_stay_apart() {
        let long = "a".repeat(63);
        let (one, other) = (port_name(&long, "prod", 8080), port_name(&long, "test", 8080));
        assert_eq!((one.len(), other.len()), (MAX_NAME, MAX_NAME));
        assert_ne!(one, other);
        assert!(is_port_name(&one) && !is_port_name(&account_name(&long, "prod")));
    }
}
