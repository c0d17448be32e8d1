//! Everything that a snapshot is built from.

use std::{net::SocketAddr, sync::Arc};

use rustc_hash::FxHashMap;

use super::{CalledRoutes, DirectoryParams};
use outrigger_identity::MeshTls;
use outrigger_snapshot::{EndpointParams, KubernetesServices, Neighbours, ReportedHealth, ServiceNames};
use outrigger_telemetry::trace::TraceParams;
use outrigger_types::{EndpointAddress, Mono};

/// The inbound listener of a member, its service, and what it announces about its ports.
pub type SidecarListener = (SocketAddr, Arc<str>, Option<Box<str>>);

/// An address that a member announces, but at which it was not met.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// Its inbound listener there.
    pub listener: SidecarListener,
    /// The listener at its own address, if it is strict. The claim then counts until it is refuted.
    pub main: Option<SocketAddr>,
}

/// Where members with mutual TLS are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberAddresses {
    /// Their inbound listeners, at the addresses that get no plaintext.
    pub sidecars: Vec<SidecarListener>,
    /// The other addresses that they announce.
    pub claims: Vec<Claim>,
    /// Inbound listeners of those that have gone or are not proved yet, with the time of their last change; the latest last.
    pub vacancies: Vec<(Mono, SocketAddr)>,
    /// The open ports of strict members that are away.
    pub open: Vec<SocketAddr>,
}

/// The last known addresses of each name that has had any, sorted.
pub type Resolved = FxHashMap<Query, Vec<EndpointParams>>;

/// A DNS name that a service needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Query {
    /// The service.
    pub service: Arc<str>,
    /// The name, as in the file.
    pub name: Arc<str>,
    /// `None` for SRV records.
    pub port: Option<u16>,
}

impl Query {
    pub(super) fn new(service: &Arc<str>, name: &Arc<str>, port: Option<u16>) -> Self {
        Self { service: Arc::clone(service), name: Arc::clone(name), port }
    }
}

/// Inputs of a snapshot.
#[derive(Debug)]
pub struct Inputs<'a> {
    /// Routes and services.
    pub params: &'a DirectoryParams,
    /// Which of the routes are built.
    pub called: &'a CalledRoutes,
    /// Services that can be called by their name.
    pub names: Option<&'a Arc<ServiceNames>>,
    /// The Services of Kubernetes; `None` until the store was read.
    pub kubernetes: Option<&'a Arc<KubernetesServices>>,
    /// Endpoints from DNS.
    pub resolved: &'a Resolved,
    /// Endpoints from the mesh, by service.
    pub members: &'a FxHashMap<Arc<str>, Instances>,
    /// Where members with mutual TLS are.
    pub addresses: &'a MemberAddresses,
    /// The other sidecars on this machine.
    pub neighbours: &'a Neighbours,
    /// Whether gossip may still discover more members.
    pub awaits_members: bool,
    /// Tracing of requests.
    pub tracing: &'a TraceParams,
    /// TLS of the mesh; `None` if its traffic is plaintext.
    pub mesh: Option<&'a MeshTls>,
    /// Start of round robin. It differs between processes, so that they do not send to the same endpoint at the same
    /// time.
    pub seed: u64,
    /// Discovery time of new endpoints, which start their warm-up then. `None` when the process starts, because
    /// everything is new and a warm-up of all endpoints would have no effect.
    pub discovered_at: Option<Mono>,
}

/// The instances of one service among the members of the mesh.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Instances {
    /// Sorted by address, each address once.
    pub endpoints: Vec<EndpointParams>,
    /// Reported health of each of `endpoints`, in the same order.
    pub reported_health: Vec<ReportedHealth>,
}

impl Instances {
    /// Reported health of the endpoint at `address`; the default if it is unknown.
    pub fn health(&self, address: &EndpointAddress) -> ReportedHealth {
        self.index_of(address).and_then(|index| self.reported_health.get(index)).copied().unwrap_or_default()
    }

    pub(super) fn index_of(&self, address: &EndpointAddress) -> Option<usize> {
        self.endpoints.binary_search_by(|endpoint| endpoint.address.cmp(address)).ok()
    }
}
