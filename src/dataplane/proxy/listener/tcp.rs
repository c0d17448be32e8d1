//! Accepts TCP connections: on listeners of their own, or on the inbound listener if the application does not use HTTP.
//! Determines the client's address and the service; `stream::tcp::session` does the rest.

use std::{net::SocketAddr, rc::Rc, sync::Arc};

use rustc_hash::FxHashMap;
use tokio::{io::AsyncReadExt, net::TcpStream, sync::Notify};

use super::proxy_header;
use crate::{
    context::{
        Origin, Worker, caller_address::CallerAddress, security::Caller, sweeper::ConnectionPermission,
    },
    stream::tcp::{
        DetectedProtocol,
        client_hello::HelloReader,
        detect,
        screen::Forbidden,
        session::{self, Arrival},
    },
    upstream::sidecar_tunnel::{ForwardResult, ForwardedConnection},
};
use outrigger_net::Stream;
use outrigger_policy::route::HostPattern;
use outrigger_rt::clock;
use outrigger_snapshot::{
    Cluster, MeshSnapshot, Protocol, SelectionId,
    listeners::{ServerNameRoute, TcpListenerParams},
};
use outrigger_telemetry::metrics::{Registry, TcpMetrics, TcpResult};
use outrigger_types::Direction;

/// Name of the inbound listener in logs.
const INBOUND: &str = "inbound";
/// Service name in metrics if no service matches.
const NO_SERVICE: &str = "none";
/// Size of the first read of a ClientHello; most fit.
const HELLO_READ_SIZE: usize = 2048;

/// A listener whose connections go to TCP services.
#[derive(Debug)]
pub(crate) struct TcpListener {
    pub(super) params: TcpListenerParams,
    names: ServerNames,
    /// Metrics of the routes, by index.
    routed: Vec<Arc<TcpMetrics>>,
    /// Metrics of all other connections.
    unrouted: Arc<TcpMetrics>,
}

impl TcpListener {
    pub(crate) fn new(params: TcpListenerParams, registry: &Registry) -> Self {
        let metrics = |service: &str| TcpMetrics::resolve(registry, Direction::Outbound, service);
        Self {
            names: ServerNames::new(&params.routes),
            routed: params.routes.iter().map(|route| metrics(&route.service)).collect(),
            unrouted: metrics(params.service.as_deref().unwrap_or(NO_SERVICE)),
            params,
        }
    }

    /// Closes a connection above the limit. TCP has no way to send a reason.
    pub(crate) fn refuse(&self, stream: TcpStream) {
        self.unrouted.record_close(TcpResult::Overload);
        drop(stream);
    }

    /// Serves one accepted connection until it closes.
    pub(crate) async fn serve(&self, worker: Rc<Worker>, mut stream: TcpStream, peer: SocketAddr) {
        let started = clock::now();
        let header_timeout = worker.limits.peek().header_timeout;
        let mut origin = Origin { source: peer, destination: None };
        let mut early_data = Vec::new();
        let sni = async {
            if self.params.requires_proxy_header {
                (origin, _) = proxy_header::read(&mut stream, peer, header_timeout).await?;
            }
            if self.params.routes.is_empty() {
                return Ok(None);
            }
            let hello = read_hello(&mut stream, &mut early_data);
            tokio::time::timeout(header_timeout, hello).await.unwrap_or(Err(TcpResult::DownstreamTimeout))
        };
        let sni = sni.await;
        let server_name = sni.as_ref().ok().and_then(Option::as_deref);
        let mut arrival = Arrival {
            abort: None,
            is_silent: false,
            forwarded: None,
            direction: Direction::Outbound,
            listener: &self.params.name,
            origin,
            caller: None,
            server_name: server_name.unwrap_or_default(),
            selection: SelectionId::ALL,
            started,
            early_data: &early_data,
            idle_timeout: self.params.idle_timeout,
            forbidden: None,
            called_port: None,
        };
        if let Err(result) = sni {
            return session::refuse(&worker, arrival, &self.unrouted, result);
        }
        let (service, subset, metrics) = match server_name.and_then(|name| self.names.find(name)) {
            Some(route) => {
                let ServerNameRoute { service, subset, .. } = &self.params.routes[route];
                (Some(service), subset, &self.routed[route])
            }
            None => (self.params.service.as_ref(), &self.params.subset, &self.unrouted),
        };
        let cluster = service.and_then(|service| find_service(&worker.snapshot.load(), service));
        // Without the subset, which a reload may just have removed, the connection would go to any endpoint.
        let cluster =
            cluster.filter(|cluster| cluster.selections.iter().any(|selection| selection.tags == *subset));
        arrival.selection = cluster.as_ref().map_or(SelectionId::ALL, |cluster| cluster.subset(subset));
        session::serve(&worker, arrival, Stream::Tcp(stream), cluster, metrics).await;
    }
}

/// Reads into `early_data` until the server name is known.
async fn read_hello(stream: &mut TcpStream, early_data: &mut Vec<u8>) -> Result<Option<String>, TcpResult> {
    let mut reader = HelloReader::default();
    early_data.reserve(HELLO_READ_SIZE);
    loop {
        let seen = early_data.len();
        let read = stream.read_buf(early_data).await.map_err(|_| TcpResult::DownstreamReset)?;
        if read == 0 {
            return Err(if seen == 0 { TcpResult::Closed } else { TcpResult::BadRequest });
        }
        match reader.push(&early_data[seen..]) {
            Ok(None) => {}
            Ok(Some(hello)) => return Ok(hello.server_name),
            Err(error) => {
                tracing::debug!(%error, "client sent no valid TLS ClientHello");
                return Err(TcpResult::BadRequest);
            }
        }
    }
}

/// Returns the service of this name unless it uses HTTP: a reload changes services slightly before listeners.
fn find_service(snapshot: &MeshSnapshot, name: &str) -> Option<Arc<Cluster>> {
    snapshot
        .cluster(name)
        .filter(|cluster| matches!(cluster.params.protocol, Protocol::Tcp | Protocol::Auto))
        .cloned()
}

/// Origin of a connection to the application.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InboundArrival {
    pub(crate) origin: Origin,
    /// The port of this machine that the client has called, if the application has all of them.
    pub(crate) called: Option<SocketAddr>,
    /// As in [`Arrival`].
    pub(crate) is_silent: bool,
    /// As in [`Arrival`].
    pub(crate) forwarded: Option<ForwardedConnection>,
}

/// Whether connections on `side` are forwarded to the application without parsing them.
pub(crate) fn is_opaque(side: Direction, snapshot: &MeshSnapshot) -> bool {
    side == Direction::Inbound && snapshot.inbound.cluster.params.protocol == Protocol::Tcp
}

/// Serves one accepted connection of `caller`, if it was verified, until it closes. Returns the connection, and what was read
/// from it, if the client has sent HTTP.
pub(crate) async fn serve_inbound(
    worker: &Rc<Worker>,
    mut stream: Stream,
    caller: Option<Rc<Caller>>,
    arrival: InboundArrival,
) -> Option<(Stream, Vec<u8>)> {
    let InboundArrival { origin, called, mut is_silent, forwarded } = arrival;
    let caller_id = caller.as_deref().map(|caller| &caller.id);
    let is_opaque_port = called.is_some_and(|called| worker.snapshot.peek().is_opaque_port(called));
    let called_port = called.map(|called| called.port());
    let port = worker.snapshot.peek().inbound.port_for(called_port);
    let is_http_only = !is_opaque_port && worker.snapshot.peek().inbound.allows_only_http(caller_id, port);
    // Silence is no reason to refuse a client that may send requests: it may have opened the connection for later.
    if let (true, Stream::Tcp(silent)) = (is_silent && is_http_only, &stream) {
        if wait_for_protocol(worker, silent).await? == DetectedProtocol::Http {
            return Some((stream, Vec::new()));
        }
        is_silent = false;
    }
    let snapshot = worker.snapshot.load();
    let application = &snapshot.inbound;
    // If the application's protocol is not configured, it may be HTTP, and requests must not bypass the HTTP
    // checks.
    let may_be_http = application.cluster.params.protocol != Protocol::Tcp && !is_opaque_port;
    let abort = Rc::<Notify>::default();
    if worker.mesh_tls.is_some() {
        let peer = forwarded.map_or(origin.source, |forwarded| forwarded.peer);
        worker.sweeper.watch_opaque(&abort, ConnectionPermission::new(caller.clone(), peer.ip()));
    }
    let arrival = Arrival {
        abort: Some(&abort),
        is_silent,
        forwarded,
        direction: Direction::Inbound,
        listener: INBOUND,
        origin,
        caller: caller.as_deref(),
        server_name: "",
        selection: SelectionId::ALL,
        started: clock::now(),
        early_data: b"",
        idle_timeout: worker.limits.peek().tcp_idle_timeout,
        called_port,
        forbidden: match may_be_http {
            true => Some(Forbidden::Requests),
            false => worker.mesh_tls.as_ref().map(|_| Forbidden::Identities),
        },
    };
    if !application.allows_raw_tcp(caller_id) || !session::may_connect(worker, &arrival) {
        if let Some(forwarded) = forwarded {
            // After `HttpOnly` the caller's sidecar waits for the request of a silent client.
            let refusal = if is_http_only { ForwardResult::HttpOnly } else { ForwardResult::Denied };
            let _ = forwarded.reply(&mut stream, refusal).await;
        }
        session::refuse(worker, arrival, &worker.inbound_tcp, TcpResult::Denied);
        return None;
    }
    let cluster = match application.has_all_ports {
        true => called.map(|address| Arc::new(application.cluster.at(address))),
        false => Some(Arc::clone(&application.cluster)),
    };
    drop(snapshot);
    let address = stream.tcp().and_then(|socket| CallerAddress::of(&worker.limits.peek(), socket));
    let cluster = cluster.map(|shared| address.map(|address| address.application(&shared)).unwrap_or(shared));
    session::serve(worker, arrival, stream, cluster, &worker.inbound_tcp).await
}

/// Waits for the first bytes of a silent client; `None` if it stays idle, or until clients are asked to close.
async fn wait_for_protocol(worker: &Worker, client: &TcpStream) -> Option<DetectedProtocol> {
    let limits = worker.limits.load();
    tokio::select! {
        detected = detect(client, Some(limits.idle_timeout), limits.header_timeout) => {
            (detected != DetectedProtocol::Silent).then_some(detected)
        }
        () = worker.wait_for_drain(Direction::Inbound) => None,
    }
}

/// Routes by server name. The cost of a lookup depends on the labels of the name, not on the number of routes. If several
/// routes have the same pattern, the first one is used.
#[derive(Debug, Default)]
struct ServerNames {
    exact: FxHashMap<String, usize>,
    /// Suffixes with the leading dot, as in `.db.example`.
    suffix: FxHashMap<String, usize>,
}

impl ServerNames {
    fn new(routes: &[ServerNameRoute]) -> Self {
        let mut names = Self::default();
        for (index, route) in routes.iter().enumerate() {
            for pattern in &route.names {
                match pattern {
                    HostPattern::Exact(name) => names.exact.entry(name.clone()).or_insert(index),
                    HostPattern::Suffix(suffix) => names.suffix.entry(suffix.clone()).or_insert(index),
                };
            }
        }
        names
    }

    /// Returns the index of the route for `name`, which must be in lower case: the exact name first, then the longest
    /// suffix.
    fn find(&self, name: &str) -> Option<usize> {
        let exact = self.exact.get(name).copied();
        exact.or_else(|| {
            // From the left, the first known suffix is the longest.
            let mut dots = name.match_indices('.').filter(|(at, _)| *at > 0);
            dots.find_map(|(at, _)| self.suffix.get(&name[at..]).copied())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exact_name_wins_then_the_longest_suffix_then_the_first_route() {
        let exact = |name: &str| HostPattern::Exact(name.to_owned());
        let suffix = |name: &str| HostPattern::Suffix(name.to_owned());
        let route = |names: Vec<HostPattern>| ServerNameRoute {
            names,
            service: "s".into(),
            subset: outrigger_types::Tags::default(),
        };
        let names = ServerNames::new(&[
            route(vec![suffix(".example")]),
            route(vec![suffix(".db.example"), exact("db.example")]),
            route(vec![exact("a.db.example"), suffix(".example")]),
        ]);
        for (name, expected) in [
            ("a.db.example", Some(2)),
            ("b.db.example", Some(1)),
            ("c.b.db.example", Some(1)),
            ("db.example", Some(1)),
            ("xdb.example", Some(0)),
            ("example", None),
            ("other", None),
            ("", None),
        ] {
            assert_eq!(names.find(name), expected, "{name}");
        }
    }
}
