//! Decides what happens to redirected connections, by their original destination: those that a firewall redirected to a
//! listener, and those that other sidecars forward (proxy/upstream/sidecar_tunnel.rs). They are served as HTTP, forwarded as
//! bytes, or rejected. proxy/stream/passthrough.rs copies the bytes, tools/iptables sets up the firewall; the reasons are in
//! ADR 0014.

use std::{
    io,
    net::SocketAddr,
    rc::Rc,
    sync::{Arc, Once, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::{io::AsyncReadExt, net::TcpStream};

use super::{
    service_connection::{self, Carried, ServiceConnection},
    tcp::{self, InboundArrival},
};
use crate::{
    context::{
        Origin, Worker,
        intercepted::{CalledPort, Intercepted},
        security::Caller,
    },
    stream::{
        observed,
        passthrough::{self, DEFAULT_HTTP_PORT, FirstBytes, PassthroughPlan},
    },
    upstream::sidecar_tunnel::{
        self, ForwardedConnection, NEW_MEMBER_POLL_INTERVAL, NEW_MEMBER_TIMEOUT,
        wire::{self, ForwardRequest, ForwardResult},
    },
};
use outrigger_net::{self as net, Stream};
use outrigger_rt::{self as rt, clock};
use outrigger_snapshot::{
    AcceptedPorts, MeshSnapshot, Onward, Passthrough, PassthroughSide, Protocol, Sidecar, Sidecars,
    listeners::ListenersParams,
};
use outrigger_telemetry::metrics::PassthroughResult;
use outrigger_types::{BYPASS_SOURCE_PORTS, Direction, EndpointAddress, Mono};

/// Never forwarded through a sidecar: SSH is needed when something is broken, and is not redirected either.
const SSH_PORT: u16 = 22;
/// Maximum wait after the start for the other members of the mesh; seeds respond within a second.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long after a member came or went connections to its address look for a sidecar that is not known yet.
const VACANCY_TIME: Duration = Duration::from_secs(60);
/// Timeout of that look, which a firewall may leave unanswered.
const VACANCY_PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// Clients that speak first send data immediately. After this time, a destination without a sidecar is connected,
/// although the client may still send HTTP.
const EARLY_CONNECT_DELAY: Duration = Duration::from_millis(10);

/// How to handle an accepted connection.
pub(crate) enum InterceptAction {
    /// Serve it with the listener's protocol; `None` if it was not redirected, or is for the local application.
    Http(Option<Intercepted>),
    /// For the local application, whose protocol is not configured and has to be detected. With the called port,
    /// if the application has all of them.
    Detect(Option<Intercepted>),
    /// Forward it as bytes to an instance of the service that its address stands for.
    Service(ServiceConnection),
    /// Forward it as bytes to its original destination.
    Raw(PassthroughPlan),
    /// Close it: the original destination is not permitted.
    Refused,
}

/// Decides how to handle a connection on a transparent listener. Consumes no data, but may wait for the first bytes, at
/// most for the header timeout, and query the sidecar of the destination machine. Cancel-safe.
pub(crate) async fn admit(
    worker: &Worker,
    limits: &ListenersParams,
    stream: &TcpStream,
    peer: SocketAddr,
    side: Direction,
) -> InterceptAction {
    let Some(destination) = original_destination(limits, stream, peer, side) else {
        return InterceptAction::Http(None);
    };
    admit_to(worker, limits, stream, peer, side, destination).await
}

/// Like [`admit`], for a connection whose `destination` is known.
pub(super) async fn admit_to(
    worker: &Worker,
    limits: &ListenersParams,
    stream: &TcpStream,
    peer: SocketAddr,
    side: Direction,
    destination: SocketAddr,
) -> InterceptAction {
    if side == Direction::Outbound && limits.is_virtual(destination) {
        return match service_connection::admit_virtual(worker, limits, stream, destination, peer).await {
            Some(Carried::Http(intercepted)) => InterceptAction::Http(Some(intercepted)),
            Some(Carried::Bytes(connection)) => InterceptAction::Service(connection),
            None => {
                observed::no_route(worker, destination.port());
                InterceptAction::Refused
            }
        };
    }
    if side == Direction::Outbound {
        if !service_connection::until_services_are_known(worker).await {
            tracing::debug!(%destination, "redirected connection rejected: the Services of Kubernetes are not known");
            return InterceptAction::Refused;
        }
        wait_for_members(worker).await;
        wait_for_new_member(worker, destination).await;
    }
    let snapshot = worker.snapshot.load();
    let Some(passthrough) = &snapshot.passthrough else { return InterceptAction::Http(None) };
    let client = net::canonical(peer);
    let action = match side {
        Direction::Inbound => admit_inbound(limits, &snapshot, passthrough, destination, client),
        Direction::Outbound if worker.is_own_connection(client, destination) => {
            log_routing_loop(destination);
            InterceptAction::Refused
        }
        Direction::Outbound => admit_outbound(worker, limits, &snapshot, stream, destination, client).await,
    };
    if let InterceptAction::Refused = action {
        passthrough.for_direction(side).metrics.record_result(PassthroughResult::Forbidden);
        let reason = match (passthrough.for_direction(side).allowed, side) {
            (false, _) => "passthrough_off",
            (true, Direction::Inbound) => "mtls_required",
            (true, Direction::Outbound) => "routing_loop",
        };
        observed::deny(worker, side, None, destination.port(), reason);
        tracing::debug!(%destination, %peer, "redirected connection rejected");
    }
    action
}

/// Waits until the other members of the mesh are known, at most during the first seconds of the process. Otherwise
/// connections to them would be sent in plaintext.
async fn wait_for_members(worker: &Worker) {
    let are_awaited =
        || worker.snapshot.peek().passthrough.as_ref().is_some_and(|known| known.sidecars.is_discovering);
    while are_awaited() && clock::now().since(Mono::ZERO) < MEMBERS_TIMEOUT {
        tokio::time::sleep(NEW_MEMBER_POLL_INTERVAL).await;
    }
}

/// Waits until the sidecar of `destination` is known, if one listens where a member has just come or gone. Addresses of
/// containers are reused at once, and the connection would be sent in plaintext.
async fn wait_for_new_member(worker: &Worker, destination: SocketAddr) {
    let ip = destination.ip();
    let find = || {
        let snapshot = worker.snapshot.load();
        let known = &snapshot.passthrough.as_ref()?.sidecars;
        known.vacancies.get(&ip).filter(|_| known.at(ip).is_empty()).cloned()
    };
    // Wrong firewall rules lead the look itself back here.
    let Some(vacancy) = find().filter(|vacancy| vacancy.address != destination) else { return };
    let started = clock::now();
    if started.since(vacancy.since) >= VACANCY_TIME
        || vacancy.is_given_up.load(Relaxed)
        || net::dial(&EndpointAddress::Tcp(vacancy.address), VACANCY_PROBE_TIMEOUT).await.is_err()
    {
        return;
    }
    while find().is_some() {
        if clock::now().since(started) >= NEW_MEMBER_TIMEOUT {
            return vacancy.is_given_up.store(true, Relaxed);
        }
        tokio::time::sleep(NEW_MEMBER_POLL_INTERVAL).await;
    }
}

/// Logs a routing loop: the firewall redirected a connection of the sidecar back to it. Connecting again would repeat
/// this endlessly.
fn log_routing_loop(destination: SocketAddr) {
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| {
        let user = rt::uid().unwrap_or_default();
        tracing::error!(
            %destination, user,
            "routing loop: the firewall redirects the sidecar's own connections to it; rejecting them. The rules are for \
             another user or version: run `outrigger iptables apply --uid {user}` with the configuration of this sidecar"
        );
    });
}

fn admit_inbound(
    limits: &ListenersParams,
    snapshot: &MeshSnapshot,
    passthrough: &Passthrough,
    destination: SocketAddr,
    client: SocketAddr,
) -> InterceptAction {
    // The sidecar itself opened the connection to forward it, and firewall rules of another version redirected it
    // again. Connecting again would cause a loop.
    if client.ip() == destination.ip() && BYPASS_SOURCE_PORTS.contains(&client.port()) {
        log_routing_loop(destination);
        return InterceptAction::Refused;
    }
    let application = &snapshot.inbound.cluster;
    let Some(endpoint) = application.endpoints.first() else { return InterceptAction::Http(None) };
    // The client has no certificate. Programs on the same machine can reach the port anyway.
    let has_all_ports = snapshot.inbound.has_all_ports;
    let is_open = limits.mtls.is_open(destination.port(), has_all_ports) || client.ip() == destination.ip();
    let is_for_application = match has_all_ports {
        true => !(is_open && limits.mtls.is_strict()),
        false => is_application(&endpoint.address, destination),
    };
    if is_for_application {
        let called = has_all_ports.then(|| Intercepted::new(destination, client, CalledPort::Other));
        // An application with a configured protocol must not be reachable without the checks of that protocol.
        let is_undeclared = application.params.protocol == Protocol::Auto;
        return if is_undeclared { InterceptAction::Detect(called) } else { InterceptAction::Http(called) };
    }
    if !passthrough.inbound.allowed || !is_open {
        return InterceptAction::Refused;
    }
    InterceptAction::Raw(PassthroughPlan::inbound(destination, client, &passthrough.inbound.metrics))
}

async fn admit_outbound(
    worker: &Worker,
    limits: &ListenersParams,
    snapshot: &MeshSnapshot,
    stream: &TcpStream,
    destination: SocketAddr,
    client: SocketAddr,
) -> InterceptAction {
    let Some(passthrough) = &snapshot.passthrough else { return InterceptAction::Http(None) };
    match service_connection::admit(worker, limits, snapshot, stream, destination, client).await {
        Some(Carried::Http(intercepted)) => return InterceptAction::Http(Some(intercepted)),
        Some(Carried::Bytes(connection)) => return InterceptAction::Service(connection),
        None => {}
    }
    let PassthroughSide { allowed, metrics } = &passthrough.outbound;
    let sidecars = passthrough.sidecars.at(destination.ip());
    let accepted_ports = match sidecars {
        [] => None,
        _ if destination.port() == DEFAULT_HTTP_PORT => None,
        sidecars => sidecar_tunnel::query_accepted_ports(worker.pools.handshakes(), sidecars).await,
    };
    let is_cluster_ip = snapshot.kubernetes.as_ref().is_some_and(|all| all.at(destination).is_some());
    let port = match is_cluster_ip {
        true => CalledPort::Service,
        false => called_port(&passthrough.sidecars, accepted_ports, destination),
    };
    let raw = |is_silent| {
        if !allowed {
            return InterceptAction::Refused;
        }
        InterceptAction::Raw(PassthroughPlan {
            intercepted: Intercepted::new(destination, client, port),
            side: Direction::Outbound,
            metrics: Arc::clone(metrics),
            sidecars: sidecars.to_vec(),
            is_silent,
        })
    };
    // No route applies, whatever the protocol is, so there is no need to wait for data from the client.
    if port == CalledPort::Other && *allowed && matches!(accepted_ports, Some(AcceptedPorts::Ports { .. })) {
        return raw(false);
    }
    if *allowed && is_declared_opaque(snapshot, sidecars, destination) {
        return raw(false);
    }
    // Connected immediately, because the client waits for the server's greeting.
    if *allowed && worker.server_first.contains(destination) {
        return raw(true);
    }
    // Connecting early to a host without a sidecar costs almost nothing, and its greeting arrives sooner.
    let is_cheap = sidecars.is_empty() && *allowed;
    let silence_timeout = limits
        .detect_timeout
        .map(|timeout| if is_cheap { timeout.min(EARLY_CONNECT_DELAY) } else { timeout });
    let first_bytes = passthrough::sniff(stream, snapshot, silence_timeout, limits.header_timeout).await;
    let is_http = match first_bytes {
        FirstBytes::Http | FirstBytes::RoutedProxy => true,
        // A sidecar that permits no passthrough replies with HTTP.
        FirstBytes::ToProxy => !allowed,
        // Without passthrough, a request that comes later is all that the connection can be used for.
        FirstBytes::Silence => !allowed && port == CalledPort::Service,
        FirstBytes::Other => false,
    };
    if is_http {
        let intercepted = Intercepted::new(destination, client, port);
        if first_bytes == FirstBytes::RoutedProxy {
            intercepted.mark_as_proxy();
        }
        return InterceptAction::Http(Some(intercepted));
    }
    raw(first_bytes == FirstBytes::Silence)
}

/// Whether a Service of Kubernetes says that `destination`, its ClusterIP or a pod with one of `sidecars`, has no HTTP.
fn is_declared_opaque(snapshot: &MeshSnapshot, sidecars: &[Arc<Sidecar>], destination: SocketAddr) -> bool {
    let Some(services) = &snapshot.kubernetes else { return false };
    let mut namespaces = sidecars.iter().filter_map(|sidecar| Some(sidecar.service.rsplit_once('.')?.1));
    services.at(destination).is_some_and(|port| port.service.ports[port.index].is_opaque)
        || namespaces.any(|namespace| services.is_opaque(namespace, destination))
}

/// Classifies the port of `destination`. `accepted_ports` is what the sidecar of that machine accepts, if it is known.
fn called_port(
    known: &Sidecars,
    accepted_ports: Option<AcceptedPorts>,
    destination: SocketAddr,
) -> CalledPort {
    let application = match accepted_ports {
        Some(AcceptedPorts::Ports { application, .. }) => application,
        Some(AcceptedPorts::Nothing) | None => None,
    };
    match application {
        _ if destination.port() == DEFAULT_HTTP_PORT => CalledPort::Service,
        Some(port) if port == destination.port() => CalledPort::Service,
        Some(_) => CalledPort::Other,
        None if known.is_endpoint(destination) => CalledPort::Service,
        None if known.is_unknown_port(destination) => CalledPort::Other,
        None => CalledPort::Unknown,
    }
}

/// Returns the original destination of a redirected connection; `None` if the client connected to the listener itself.
fn original_destination(
    limits: &ListenersParams,
    stream: &TcpStream,
    peer: SocketAddr,
    side: Direction,
) -> Option<SocketAddr> {
    let original = net::original_destination(stream)?;
    let local = net::local_address(stream).ok()?;
    let is_own_port = original.port() == local.port() || limits.is_own_port(original.port());
    // No listener has a virtual address, although it is a loopback address.
    let is_own_port = is_own_port && !limits.is_virtual(original);
    is_redirected(original, local, net::canonical(peer), side, is_own_port).then_some(original)
}

/// Whether a connection had another destination. A connection to one of this sidecar's own listeners does not count as
/// redirected: connecting to it again would cause a loop. `own_port` means that the port is that of a listener; on
/// another machine it may belong to another sidecar.
fn is_redirected(
    original: SocketAddr,
    local: SocketAddr,
    peer: SocketAddr,
    side: Direction,
    own_port: bool,
) -> bool {
    let is_local = match side {
        Direction::Inbound => true,
        Direction::Outbound => {
            let ip = original.ip();
            ip.is_loopback() || ip.is_unspecified() || ip == local.ip() || ip == peer.ip()
        }
    };
    original != local && original.port() != 0 && !(own_port && is_local)
}

/// Whether `destination` is the application. An application on a Unix socket has no port, so it gets all redirected
/// connections.
pub(crate) fn is_application(application: &EndpointAddress, destination: SocketAddr) -> bool {
    match application {
        EndpointAddress::Tcp(address) => address.port() == destination.port(),
        EndpointAddress::Unix(_) => true,
    }
}

/// Receives a forwarded connection from `caller`. Returns it if it carries HTTP requests for the application, with
/// the called port if that has all of them. All others are served here until they close.
pub(crate) async fn accept_forwarded(
    worker: &Rc<Worker>,
    limits: &ListenersParams,
    mut stream: Stream,
    peer: SocketAddr,
    caller: &Rc<Caller>,
) -> Option<(Stream, Option<Intercepted>)> {
    let request = match tokio::time::timeout(limits.header_timeout, read_forward_request(&mut stream)).await {
        Ok(Ok(request)) => request,
        Ok(Err(error)) => {
            tracing::debug!(%peer, %error, "invalid header on a connection forwarded by another sidecar");
            worker.listener_metrics(Direction::Inbound).record_rejection("onward");
            return None;
        }
        Err(_) => return None,
    };
    let snapshot = worker.snapshot.load();
    let forwarded = ForwardedConnection { peer, accepted_ports: own_accepted_ports(limits, &snapshot) };
    let ForwardRequest::Connect { mut addresses, is_http } = request else {
        let _ = forwarded.reply(&mut stream, ForwardResult::Bypass).await;
        return None;
    };
    if net::canonical(addresses.source) == Onward::THIS_MACHINE {
        addresses.source = peer;
    }
    let (destination, has_all_ports) =
        (net::canonical(addresses.destination), snapshot.inbound.has_all_ports);
    // Ports that only listen on loopback are closed to other machines.
    let is_reserved =
        (destination.port() == SSH_PORT && !has_all_ports) || limits.is_own_port(destination.port());
    let is_local = !is_reserved && net::is_local_ip(destination.ip());
    let cluster = &snapshot.inbound.cluster;
    let result = match (snapshot.passthrough.as_ref().filter(|_| is_local), cluster.endpoints.first()) {
        (Some(_), Some(application))
            if has_all_ports || is_application(&application.address, destination) =>
        {
            let (protocol, called) = (cluster.params.protocol, has_all_ports.then_some(destination));
            if is_http && protocol != Protocol::Tcp {
                forwarded.reply(&mut stream, ForwardResult::Accepted).await.ok()?;
                return Some((stream, called.map(|at| Intercepted::new(at, peer, CalledPort::Other))));
            }
            if !matches!(protocol, Protocol::Http1 | Protocol::Http2) {
                drop(snapshot);
                let origin = Origin { source: addresses.source, destination: Some(addresses.destination) };
                let arrival = InboundArrival { origin, called, is_silent: false, forwarded: Some(forwarded) };
                tcp::serve_inbound(worker, stream, Some(Rc::clone(caller)), arrival).await;
                return None;
            }
            ForwardResult::HttpOnly
        }
        (Some(passthrough), Some(_)) if !passthrough.inbound.allowed => {
            passthrough.inbound.metrics.record_result(PassthroughResult::Forbidden);
            observed::deny(worker, Direction::Inbound, Some(caller), destination.port(), "passthrough_off");
            ForwardResult::Denied
        }
        (Some(passthrough), Some(_)) if accepts_other_ports(limits) => {
            let plan = PassthroughPlan::inbound(destination, addresses.source, &passthrough.inbound.metrics);
            drop(snapshot);
            passthrough::serve_forwarded(worker, limits, stream, plan, caller, forwarded).await;
            return None;
        }
        _ => ForwardResult::Bypass,
    };
    let _ = forwarded.reply(&mut stream, result).await;
    None
}

async fn read_forward_request(stream: &mut Stream) -> io::Result<ForwardRequest> {
    let mut fixed = [0; wire::FIXED_LEN];
    stream.read_exact(&mut fixed).await?;
    let mut header = fixed.to_vec();
    header.resize(ForwardRequest::length(&fixed).map_err(io::Error::other)?, 0);
    stream.read_exact(&mut header[wire::FIXED_LEN..]).await?;
    ForwardRequest::decode(&header).map_err(io::Error::other)
}

/// Returns what this sidecar accepts.
fn own_accepted_ports(limits: &ListenersParams, snapshot: &MeshSnapshot) -> AcceptedPorts {
    let endpoint = snapshot.inbound.cluster.endpoints.first();
    let Some(endpoint) = endpoint.filter(|_| snapshot.passthrough.is_some()) else {
        return AcceptedPorts::Nothing;
    };
    let application = match &endpoint.address {
        EndpointAddress::Tcp(address) if !snapshot.inbound.has_all_ports => Some(address.port()),
        EndpointAddress::Tcp(_) | EndpointAddress::Unix(_) => None,
    };
    AcceptedPorts::Ports { application, other_ports: accepts_other_ports(limits) }
}

/// Whether connections for other ports than the application's are accepted. Not if these ports are also open to clients
/// without a certificate: their servers may identify callers by address, and must continue to see it.
fn accepts_other_ports(limits: &ListenersParams) -> bool {
    limits.mtls.is_strict()
}

#[cfg(test)]
mod tests;
