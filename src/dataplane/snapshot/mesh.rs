//! The snapshot, and the cell that holds the current one.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use http::HeaderName;
use tokio::sync::mpsc;

use super::{
    AdaptiveLimiter, Cluster, KubernetesServices, Passthrough, Protocol, RateLimiter, ServiceNames,
    StatusRange, route::Route,
};
use outrigger_identity::jwt::Verifier;
use outrigger_policy::{
    authz::{Action, EnforcementMode, Exceptions, Policy, Port},
    route::RouteTable,
};
use outrigger_telemetry::{
    metrics::{ExtAuthzMetrics, HttpMetrics},
    trace::TraceParams,
};
use outrigger_types::{Direction, EndpointAddress, Live, SpiffeId, Tags};

/// The cell through which snapshots reach the data plane.
pub type SnapshotCell = Arc<Live<MeshSnapshot>>;

/// Everything that a request needs to read, consistent in itself. Immutable once published.
#[derive(Debug)]
pub struct MeshSnapshot {
    /// Counts published snapshots from 1.
    pub generation: u64,
    /// Route table of the outbound listener.
    pub table: Arc<RouteTable>,
    /// Routes, by the index that `table` or `names` returns. A shared route is `None` until its first request.
    pub routes: Vec<Option<Arc<Route>>>,
    /// Takes the names of the shared routes that requests wait for.
    pub wanted_routes: mpsc::Sender<Arc<str>>,
    /// The rate limits with the scope `mesh` of the routes that are not built. Their shares are ready at the first request.
    pub uncalled_limits: Vec<RateLimiter>,
    /// Services for requests that `table` has no route for; `None` without `mesh.route_by_name`.
    pub names: Option<Arc<ServiceNames>>,
    /// The Services of Kubernetes; `None` until the store was read.
    pub kubernetes: Option<Arc<KubernetesServices>>,
    /// Services, sorted by name.
    pub clusters: Vec<Arc<Cluster>>,
    /// The services that are not in the file of this sidecar, and are only here because they were called. Sorted.
    pub on_demand: Vec<Arc<str>>,
    /// Services that get no requests because of a canary: replaced by another one, or rolled back. Sorted.
    pub retired: Vec<Arc<str>>,
    /// The application behind the inbound listener.
    pub inbound: InboundApp,
    /// Metrics per listener of requests without a route and of requests rejected before routing.
    pub unrouted: Unrouted,
    /// Passthrough of redirected connections that match no service; `None` if no connections are redirected.
    pub passthrough: Option<Passthrough>,
    /// Tracing of requests.
    pub tracing: TraceParams,
}

/// Metrics of requests without a route, by listener.
#[derive(Debug)]
pub struct Unrouted {
    /// Inbound listener.
    pub inbound: Arc<HttpMetrics>,
    /// Outbound listener.
    pub outbound: Arc<HttpMetrics>,
}

impl Unrouted {
    /// Metrics of one listener.
    pub fn for_direction(&self, side: Direction) -> &Arc<HttpMetrics> {
        match side {
            Direction::Inbound => &self.inbound,
            Direction::Outbound => &self.outbound,
        }
    }
}

/// The local application, with one route that matches everything.
#[derive(Debug)]
pub struct InboundApp {
    /// Always [`super::RouteAction::Forward`] to the application.
    pub route: Arc<Route>,
    /// The application as a service with one endpoint.
    pub cluster: Arc<Cluster>,
    /// Whether every port of this machine is the application's. Then a client names the port, and the address of that
    /// endpoint is never called.
    pub has_all_ports: bool,
    /// The other sidecars on this machine.
    pub neighbours: super::Neighbours,
    /// Verifies JWTs of end users; `None` disables that.
    pub jwt: Option<Arc<Verifier>>,
    /// External authorization of requests; `None` disables it.
    pub ext_authz: Option<ExtAuthz>,
    /// Adaptive concurrency limit of the application; `None` disables it.
    pub concurrency: Option<Arc<AdaptiveLimiter>>,
    /// Authorization rules for its clients.
    pub authz: Policy,
    /// The services whose shared rules apply here because of canaries; `None` if no shared rules do.
    pub replaces: Option<Vec<Arc<str>>>,
    /// The services that canaries make earlier or later versions of this one. They share rate limits with it.
    pub related_services: Vec<Arc<str>>,
}

impl InboundApp {
    /// Whether the application may get requests that a canary has taken from `service`.
    #[must_use]
    pub fn stands_in_for(&self, service: &[u8]) -> bool {
        self.replaces.as_ref().is_none_or(|names| names.iter().any(|name| name.as_bytes() == service))
    }

    /// The port of the application; `None` if it has a Unix socket, or all ports of a pod.
    #[must_use]
    pub fn port(&self) -> Option<u16> {
        match &self.cluster.endpoints.first()?.address {
            EndpointAddress::Tcp(address) if !self.has_all_ports => Some(address.port()),
            EndpointAddress::Tcp(_) | EndpointAddress::Unix(_) => None,
        }
    }

    /// Where a call to the application ends. `called` is the port that the client has named, which counts in a pod.
    #[must_use]
    #[inline]
    pub fn port_for(&self, called: Option<u16>) -> Port {
        match self.has_all_ports {
            true => called.map_or(Port::Undecided, Port::Application),
            false => self.port().map_or(Port::Socket, Port::Application),
        }
    }

    /// Where a connection to the port `number` of this machine ends.
    #[must_use]
    pub fn port_at(&self, number: u16) -> Port {
        match self.port() {
            Some(own) if own != number => Port::Program(number),
            Some(_) | None => self.port_for(Some(number)),
        }
    }

    /// Whether the application has not accepted the last connection. The mesh is told, because callers without mutual TLS, and
    /// those of older releases, would lose requests and connections to find that out.
    #[must_use]
    pub fn refuses_connections(&self) -> bool {
        !self.has_all_ports && self.cluster.endpoints.iter().any(|endpoint| !endpoint.live.is_reachable())
    }

    /// Whether raw connections of `caller` may reach the application. False if every request must carry something, such as a token,
    /// because that cannot be checked in a byte stream.
    #[must_use]
    pub fn allows_raw_tcp(&self, caller: Option<&SpiffeId>) -> bool {
        (self.ext_authz.is_none() || self.authz.is_exempt_source(caller))
            && !self.jwt.as_ref().is_some_and(|verifier| verifier.is_required())
    }

    /// Whether `caller` may send requests, or some of them, to `port`, but no raw connection. Counts and logs nothing.
    #[must_use]
    pub fn allows_only_http(&self, caller: Option<&SpiffeId>, port: Port) -> bool {
        let is_enforced = self.authz.mode() == EnforcementMode::Enforce;
        let is_raw_denied = is_enforced && self.authz.decide_connection(caller, port).action == Action::Deny;
        let needs_requests = match port {
            Port::Program(_) => is_raw_denied,
            Port::Application(_) | Port::Socket | Port::Undecided => {
                self.cluster.params.protocol != Protocol::Tcp
                    && (is_raw_denied || !self.allows_raw_tcp(caller))
            }
        };
        needs_requests && (!is_enforced || self.authz.may_allow_requests(caller, port))
    }
}

impl MeshSnapshot {
    /// The route at `index`, if it is built.
    #[must_use]
    pub fn route(&self, index: usize) -> Option<&Arc<Route>> {
        self.routes.get(index)?.as_ref()
    }

    /// The outbound routes that are built.
    pub fn built_routes(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.routes.iter().flatten()
    }

    /// The indices of the shared routes that wait for their first request.
    pub fn uncalled_routes(&self) -> impl Iterator<Item = usize> {
        self.routes.iter().enumerate().filter(|(_, route)| route.is_none()).map(|(index, _)| index)
    }

    /// Asks for a snapshot in which the route at `index` of `table` is built. If too many have asked, nothing happens, so
    /// whoever waits for it asks again.
    pub fn ask_for_route(&self, index: usize) {
        if let Some(route) = self.table.route(index) {
            drop(self.wanted_routes.try_send(Arc::clone(&route.name)));
        }
    }

    /// The rate limits of the outbound routes.
    pub fn outbound_limits(&self) -> impl Iterator<Item = &RateLimiter> {
        self.built_routes().flat_map(|route| &route.traffic.limits).chain(&self.uncalled_limits)
    }

    /// Whether a Service says that `port` of this pod does not carry HTTP.
    #[must_use]
    pub fn is_opaque_port(&self, port: SocketAddr) -> bool {
        let namespace = self.names.as_ref().and_then(|names| names.namespace.as_deref());
        self.kubernetes.as_ref().zip(namespace).is_some_and(|(all, namespace)| all.is_opaque(namespace, port))
    }

    /// The port of a Kubernetes Service that a connection to `address` is for. No Service can take the address of a member.
    #[must_use]
    pub fn service_at(&self, address: SocketAddr) -> Option<crate::ServicePort<'_>> {
        let services = self.kubernetes.as_ref()?;
        let is_member =
            || self.passthrough.as_ref().is_some_and(|all| !all.sidecars.known_at(address.ip()).is_empty());
        services.at(address).or_else(|| services.at_external(address).filter(|_| !is_member()))
    }

    /// The name under which problems with calls to `address` are reported, if that is a ClusterIP or a pod of a headless Service.
    /// It is the `text` of the address if no Service has that port.
    #[must_use]
    pub fn name_in_cluster<'a>(&'a self, address: SocketAddr, text: &'a str) -> Option<&'a str> {
        let services = self.kubernetes.as_ref()?;
        match self.service_at(address).or_else(|| services.headless_at(address)) {
            Some(port) => Some(port.name),
            None => {
                (services.is_unassigned(address) || services.has_headless_pod(address.ip())).then_some(text)
            }
        }
    }

    /// Whether `address` is a ClusterIP whose Service or port is not known here.
    #[must_use]
    pub fn is_unassigned(&self, address: SocketAddr) -> bool {
        self.kubernetes.as_ref().is_some_and(|services| services.is_unassigned(address))
    }

    /// Whether the sidecar at `ip` is one of `service`.
    #[must_use]
    pub fn has_sidecar(&self, ip: IpAddr, service: &str) -> bool {
        self.passthrough
            .as_ref()
            .is_some_and(|all| all.sidecars.known_at(ip).iter().any(|one| *one.service == *service))
    }

    /// The service `name`.
    #[must_use]
    pub fn cluster(&self, name: &str) -> Option<&Arc<Cluster>> {
        let at = self.clusters.binary_search_by(|cluster| (*cluster.params.name).cmp(name)).ok()?;
        self.clusters.get(at)
    }

    /// Whether this is the sidecar of a pod, and does not know the Services of its cluster yet.
    #[must_use]
    pub fn awaits_kubernetes(&self) -> bool {
        self.kubernetes.is_none() && self.names.as_ref().is_some_and(|names| names.namespace.is_some())
    }

    /// The services that are not [retired](Self::retired).
    pub fn clusters_in_use(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.clusters.iter().filter(|cluster| self.retired.binary_search(&cluster.params.name).is_err())
    }

    /// All services, including the local application.
    pub fn all_clusters(&self) -> impl Iterator<Item = &Arc<Cluster>> {
        self.clusters.iter().chain(std::iter::once(&self.inbound.cluster))
    }
}

/// External authorization of inbound requests.
#[derive(Clone, Debug)]
pub struct ExtAuthzParams {
    /// Name of the authorization service: a configured service that speaks HTTP.
    pub service: Arc<str>,
    /// The tags of the instances that are asked; empty for all.
    pub subset: Tags,
    /// Prefix for the path of a request; empty, or starts with a slash and does not end with one.
    pub path: Box<str>,
    /// Timeout for the whole authorization response.
    pub timeout: Duration,
    /// Statuses that allow the request.
    pub expected: Vec<StatusRange>,
    /// Whether requests are allowed if the service does not respond.
    pub fail_open: bool,
    /// Request headers that are sent to the service.
    pub request_headers: Vec<HeaderName>,
    /// Headers of an allowing response that are passed to the application and replace those of the client.
    pub upstream_headers: Vec<HeaderName>,
    /// Headers of a denying response that are passed to the client. `Set-Cookie` also counts for an allowing one.
    pub client_headers: Vec<HeaderName>,
    /// What the service is not asked about.
    pub except: Exceptions,
}

/// External authorization with its service and metrics resolved.
#[derive(Debug)]
pub struct ExtAuthz {
    /// Configuration.
    pub params: ExtAuthzParams,
    /// The authorization service.
    pub cluster: Arc<Cluster>,
    /// The subset of its endpoints.
    pub selection: super::SelectionId,
    /// Counters.
    pub metrics: ExtAuthzMetrics,
}
