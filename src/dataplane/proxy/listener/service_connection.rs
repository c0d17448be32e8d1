//! Redirected connections to an address that stands for a service: an address of a Kubernetes Service, or a virtual
//! address from the DNS server. Finds out whether they carry HTTP, and forwards the others as bytes to an instance.
//! `request::route::by_name` routes the requests.

use std::{
    net::{IpAddr, SocketAddr},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use tokio::net::TcpStream;

use crate::{
    context::{
        Origin, Worker,
        intercepted::{CalledPort, Intercepted},
    },
    stream::{
        passthrough::{self, FirstBytes},
        server_name,
        tcp::session::{self, Arrival},
    },
};
use outrigger_net::{self as net, Stream};
use outrigger_rt::clock;
use outrigger_snapshot::{
    Cluster, EndpointSource, MESH_DOMAIN, MeshSnapshot, SelectionId, UpstreamTls, listeners::ListenersParams,
};
use outrigger_telemetry::metrics::TcpMetrics;
use outrigger_types::{Direction, Mono};

/// What a connection to a Service carries.
pub(super) enum Carried {
    Http(Intercepted),
    Bytes(ServiceConnection),
}

/// A connection to forward as bytes.
pub(crate) struct ServiceConnection {
    pub(crate) intercepted: Intercepted,
    /// The service of the called port.
    service: Arc<str>,
    /// Whether the client has sent nothing yet, so that it may still send HTTP.
    is_silent: bool,
}

/// Waits until a pod's sidecar knows the Services, and returns whether it does. Without them, a connection for a pod of
/// the mesh would leave in plaintext.
pub(super) async fn until_services_are_known(worker: &Worker) -> bool {
    let started = clock::now();
    while worker.snapshot.peek().awaits_kubernetes() {
        if clock::now().since(started) >= TIMEOUT {
            return false;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Decides about a connection to `destination`; `None` unless that is a port of a Service with pods of the mesh, or
/// stands for a service outside the cluster. Consumes no data. Cancel-safe.
pub(super) async fn admit(
    worker: &Worker,
    limits: &ListenersParams,
    snapshot: &MeshSnapshot,
    stream: &TcpStream,
    destination: SocketAddr,
    client: SocketAddr,
) -> Option<Carried> {
    snapshot.names.as_ref()?;
    if let Some(host) = snapshot.kubernetes.as_ref()?.alias_at(destination.ip()) {
        return Box::pin(admit_host(worker, limits, stream, Arc::clone(host), destination, client)).await;
    }
    let port = snapshot.service_at(destination).filter(|port| port.service.is_meshed)?;
    let mut intercepted = Intercepted::new(destination, client, CalledPort::Service);
    intercepted.service_port =
        port.service.cluster_ips.contains(&destination.ip()).then(|| Arc::clone(port.name));
    let first_bytes = match port.service.ports[port.index].is_opaque {
        true => FirstBytes::Other,
        false => first_bytes(worker, limits, snapshot, stream, destination).await,
    };
    carried(intercepted, Some(Arc::clone(port.name)), first_bytes)
}

/// Decides about a connection to a virtual address, on any port; `None` if it must be rejected. Consumes no data.
/// Cancel-safe.
pub(super) async fn admit_virtual(
    worker: &Worker,
    limits: &ListenersParams,
    stream: &TcpStream,
    destination: SocketAddr,
    peer: SocketAddr,
) -> Option<Carried> {
    let (IpAddr::V4(address), client) = (destination.ip(), net::canonical(peer)) else { return None };
    let host = worker.snapshot.peek().names.as_ref()?.addresses.peek().host(address).cloned()?;
    if worker.is_own_connection(client, destination) {
        // A service whose endpoint is its own name would be a loop.
        tracing::debug!(%host, "connection rejected: the sidecar's own connections cannot use names of the mesh");
        return None;
    }
    admit_host(worker, limits, stream, host, destination, client).await
}

/// Like [`admit_virtual`], for a `destination` that stands for `host`.
async fn admit_host(
    worker: &Worker,
    limits: &ListenersParams,
    stream: &TcpStream,
    host: Arc<str>,
    destination: SocketAddr,
    client: SocketAddr,
) -> Option<Carried> {
    let name = host.strip_suffix(MESH_DOMAIN)?;
    let (snapshot, service, is_tcp) = loop {
        let snapshot = worker.snapshot.load();
        let names = snapshot.names.as_ref()?;
        let port = snapshot.kubernetes.as_ref().and_then(|all| all.behind(&host, destination.port()));
        let (service, is_tcp) = match (port, names.tcp_services.get(name)) {
            (Some(port), _) => (Some(Arc::clone(port.name)), port.service.ports[port.index].is_opaque),
            (None, Some(service)) => (Some(Arc::clone(service)), true),
            (None, None) => (names.services.get(name).map(|found| Arc::clone(&found.service)), false),
        };
        // The client may have the address from the previous process.
        if service.is_some() || snapshot.table.has_host(&host) || clock::now().since(Mono::ZERO) >= START_TIME
        {
            break (snapshot, service, is_tcp);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if service.is_none() && !snapshot.has_routes_for_name(name) && !snapshot.may_be_in_cluster(name) {
        worker.missing.count_call(name, false, clock::now());
    }
    let first_bytes = match is_tcp {
        true => FirstBytes::Other,
        // Only requests can be served, so a silent client gets time.
        false if service.is_none() => {
            passthrough::sniff(stream, &snapshot, None, limits.header_timeout).await
        }
        false => first_bytes(worker, limits, &snapshot, stream, destination).await,
    };
    let mut intercepted = Intercepted::new(destination, client, CalledPort::Service);
    intercepted.host = Some(host);
    carried(intercepted, service, first_bytes)
}

async fn first_bytes(
    worker: &Worker,
    limits: &ListenersParams,
    snapshot: &MeshSnapshot,
    stream: &TcpStream,
    destination: SocketAddr,
) -> FirstBytes {
    if worker.server_first.contains(destination) {
        return FirstBytes::Silence;
    }
    passthrough::sniff(stream, snapshot, limits.detect_timeout, limits.header_timeout).await
}

/// `None` for bytes without a `service`: routes only take requests.
fn carried(intercepted: Intercepted, service: Option<Arc<str>>, first_bytes: FirstBytes) -> Option<Carried> {
    let is_silent = match first_bytes {
        FirstBytes::Http => return Some(Carried::Http(intercepted)),
        FirstBytes::Silence => true,
        // The service is a forward proxy.
        FirstBytes::Other | FirstBytes::ToProxy | FirstBytes::RoutedProxy => false,
    };
    Some(Carried::Bytes(ServiceConnection { intercepted, service: service?, is_silent }))
}

impl ServiceConnection {
    /// Serves `client` until it closes. Returns the connection if the client was silent and then sent HTTP.
    pub(super) async fn serve(
        &self,
        worker: &Rc<Worker>,
        limits: &ListenersParams,
        client: TcpStream,
    ) -> Option<TcpStream> {
        let started = clock::now();
        let cluster = self.instances(worker).await?;
        let resolve = || TcpMetrics::resolve(&worker.registry, Direction::Outbound, &self.service);
        let metrics = match &cluster.tls {
            UpstreamTls::Pods(pods) => &pods.tcp,
            _ if self.intercepted.host.is_some() => cluster.live.tcp_metrics.get_or_init(resolve),
            _ => return None,
        };
        let server_name = server_name::read_if_sent(&client).await;
        let arrival = Arrival {
            direction: Direction::Outbound,
            listener: Direction::Outbound.as_str(),
            origin: Origin {
                source: self.intercepted.client,
                destination: Some(self.intercepted.destination),
            },
            caller: None,
            server_name: &server_name,
            selection: SelectionId::ALL,
            started,
            early_data: b"",
            idle_timeout: limits.tcp_idle_timeout,
            forbidden: None,
            called_port: None,
            abort: None,
            is_silent: self.is_silent,
            forwarded: None,
        };
        match session::serve(worker, arrival, Stream::Tcp(client), Some(Arc::clone(&cluster)), metrics).await
        {
            Some((Stream::Tcp(client), _)) => Some(client),
            _ => None,
        }
    }

    /// Waits until the directory has built the service, which it does at the first call.
    async fn instances(&self, worker: &Worker) -> Option<Arc<Cluster>> {
        let started = clock::now();
        while clock::now().since(started) < TIMEOUT {
            let snapshot = worker.snapshot.load();
            // After a start, the name of a service can be known before its instances are.
            let is_early = self.intercepted.host.is_some() && clock::now().since(Mono::ZERO) < START_TIME;
            let is_pending = |cluster: &Cluster| {
                is_early
                    && cluster.endpoints.is_empty()
                    && cluster.params.source == EndpointSource::Mesh
                    && !matches!(cluster.tls, UpstreamTls::Pods(_))
            };
            if let Some(cluster) = snapshot.cluster(&self.service).filter(|cluster| !is_pending(cluster)) {
                return Some(Arc::clone(cluster));
            }
            // If the queue is full, the next turn asks again.
            drop(snapshot.names.as_ref()?.wanted.try_send(Arc::clone(&self.service)));
            drop(snapshot);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        None
    }
}

/// Covers an election in the store, and a reload that waits for DNS.
const TIMEOUT: Duration = Duration::from_secs(10);
/// After this time, a new process knows the members of its mesh.
const START_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
