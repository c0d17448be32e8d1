//! Decides what happens to connections that a firewall has redirected, by their original destination. They are served as HTTP,
//! forwarded as bytes, or rejected. proxy/stream/passthrough.rs copies the bytes, tools/iptables sets up the firewall; the
//! reasons are in ADR 0014.

use std::{
    net::SocketAddr,
    ops::ControlFlow,
    sync::{Arc, Once, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::net::TcpStream;

use super::{
    service_connection::{self, Carried, ServiceConnection},
    tls,
};
use crate::{
    context::{
        Worker, first_call,
        intercepted::{CalledPort, Intercepted},
        new_service,
    },
    stream::{
        observed,
        passthrough::{self, DEFAULT_HTTP_PORT, FirstBytes, PassthroughPlan},
    },
    upstream::sidecar_tunnel::{self, NEW_MEMBER_POLL_INTERVAL, NEW_MEMBER_TIMEOUT},
};
use outrigger_net as net;
use outrigger_rt::{self as rt, clock};
use outrigger_snapshot::{
    AcceptedPorts, MeshSnapshot, Passthrough, Protocol, Sidecar, Sidecars, listeners::ListenersParams,
};
use outrigger_telemetry::metrics::PassthroughResult;
use outrigger_types::{BYPASS_SOURCE_PORTS, Direction, EndpointAddress, Mono};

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
    if net::capture::report::STRANGERS.contains(&destination.ip()) {
        return InterceptAction::Refused;
    }
    if side == Direction::Inbound && limits.preserve_source {
        if is_on_behalf_of_caller(stream, peer) {
            return InterceptAction::Refused;
        }
        if may_serve_outsiders(&worker.snapshot.load(), limits, destination)
            && Box::pin(net::is_closed_for(net::canonical(peer).ip(), destination)).await
        {
            tracing::debug!(%destination, %peer, "redirected connection rejected: the firewall closes its port");
            return InterceptAction::Refused;
        }
    }
    admit_to(worker, limits, stream, peer, side, destination).await
}

/// Whether `destination` is the application of a machine, and a client without a certificate may reach it. The machine's firewall
/// has seen only the port of the listener.
fn may_serve_outsiders(snapshot: &MeshSnapshot, limits: &ListenersParams, destination: SocketAddr) -> bool {
    let application = snapshot.inbound.cluster.endpoints.first().filter(|_| !snapshot.inbound.has_all_ports);
    (!limits.mtls.is_strict() || !limits.mtls.probes.is_empty())
        && application.is_some_and(|endpoint| is_application(&endpoint.address, destination))
}

/// Whether this sidecar has opened `stream` from the address of a caller, and incomplete rules have redirected it. Only local
/// connections are redirected to loopback. Forwarding it would be a loop.
fn is_on_behalf_of_caller(stream: &TcpStream, peer: SocketAddr) -> bool {
    let peer = net::canonical(peer).ip();
    net::local_address(stream).is_ok_and(|own| own.ip().is_loopback())
        && !peer.is_loopback()
        && !net::is_local_ip(peer)
}

/// Like [`admit`], for a connection whose `destination` is known.
pub(super) async fn admit_to(
    worker: &Worker,
    limits: &ListenersParams,
    stream: &TcpStream,
    peer: SocketAddr,
    side: Direction,
    mut destination: SocketAddr,
) -> InterceptAction {
    if side == Direction::Outbound && limits.is_virtual(destination) {
        return match service_connection::admit_virtual(worker, limits, stream, destination, peer).await {
            Some(Carried::Http(intercepted)) => InterceptAction::Http(Some(intercepted)),
            Some(Carried::Bytes(connection)) => InterceptAction::Service(connection),
            // The sidecar's own test of the rules.
            None if destination.ip() == outrigger_types::virtual_network::FIRST => InterceptAction::Refused,
            None => {
                observed::no_route(worker, destination);
                InterceptAction::Refused
            }
        };
    }
    let client = net::canonical(peer);
    let is_loop = side == Direction::Outbound && worker.is_own_connection(client, destination);
    if side == Direction::Outbound && !is_loop {
        if !service_connection::until_services_are_known(worker).await {
            tracing::debug!(%destination, "redirected connection rejected: the Services of Kubernetes are not known");
            return InterceptAction::Refused;
        }
        if worker.snapshot.peek().is_unassigned(destination) {
            match Box::pin(wait_for_service(worker, limits, stream, destination, client)).await {
                ControlFlow::Continue(found) => destination = found,
                ControlFlow::Break(action) => return action,
            }
        }
        if !wait_for_sidecars(worker, destination).await {
            tracing::debug!(%destination, "redirected connection rejected: the member at its address could not be checked");
            return InterceptAction::Refused;
        }
    }
    let snapshot = worker.snapshot.load();
    let Some(passthrough) = &snapshot.passthrough else { return InterceptAction::Http(None) };
    let action = match side {
        Direction::Inbound => admit_inbound(worker, limits, &snapshot, passthrough, destination, client),
        Direction::Outbound if is_loop => {
            log_routing_loop(destination);
            InterceptAction::Refused
        }
        Direction::Outbound => admit_outbound(worker, limits, &snapshot, stream, destination, client).await,
    };
    if let InterceptAction::Refused = action {
        passthrough.for_direction(side).metrics.record_result(PassthroughResult::Forbidden);
        let reason = match (passthrough.for_direction(side).allowed, side) {
            (false, Direction::Inbound) => "passthrough_off",
            (true, Direction::Inbound) => "mtls_required",
            (_, Direction::Outbound) => "routing_loop",
        };
        observed::deny(worker, side, None, destination.port(), reason);
        tracing::debug!(%destination, %peer, "redirected connection rejected");
        if side == Direction::Inbound && passthrough.inbound.allowed && client.ip() != destination.ip() {
            Box::pin(tls::note_at_closed_port(worker, stream, peer, destination.port())).await;
        }
    }
    action
}

/// Finds out where a connection goes whose `destination` is a ClusterIP without a known Service. HTTP does not wait for that: a
/// route may take its requests by their host, and the others wait by themselves.
async fn wait_for_service(
    worker: &Worker,
    limits: &ListenersParams,
    stream: &TcpStream,
    destination: SocketAddr,
    client: SocketAddr,
) -> ControlFlow<InterceptAction, SocketAddr> {
    let snapshot = worker.snapshot.load();
    tokio::select! {
        FirstBytes::Http = passthrough::sniff(stream, &snapshot, None, limits.header_timeout) => {
            let intercepted = Intercepted::new(destination, client, CalledPort::Service);
            ControlFlow::Break(InterceptAction::Http(Some(intercepted)))
        }
        found = new_service::wait_for(worker, destination) => found.map_or_else(
            || {
                observed::no_route(worker, destination);
                ControlFlow::Break(InterceptAction::Refused)
            },
            ControlFlow::Continue,
        ),
    }
}

/// Waits until it is known whether `destination` has a sidecar. Takes a few seconds at most, and mostly no time. Returns false if it
/// stays unknown.
pub(super) async fn wait_for_sidecars(worker: &Worker, destination: SocketAddr) -> bool {
    wait_for_members(worker).await;
    wait_for_new_member(worker, destination).await;
    if !first_call::wait_for_checks(worker, destination.ip()).await {
        return false;
    }
    let claims = worker
        .snapshot
        .peek()
        .passthrough
        .as_ref()
        .map(|known| known.sidecars.claims_to_test(destination.ip(), clock::now()))
        .unwrap_or_default();
    if !claims.is_empty() {
        Box::pin(sidecar_tunnel::test_claims(&claims, worker.pools.handshakes())).await;
    }
    true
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

/// Waits until a member is known at `destination`, if a sidecar listens where one has just given up its address. Addresses of
/// containers are reused at once, and the connection would be sent in plaintext.
async fn wait_for_new_member(worker: &Worker, destination: SocketAddr) {
    let ip = destination.ip();
    let find = || {
        let snapshot = worker.snapshot.load();
        let known = &snapshot.passthrough.as_ref()?.sidecars;
        let is_known = known.announcing(ip).is_some() || known.uncalled.members.contains_key(&ip);
        known.vacancies.get(&ip).filter(|_| !is_known).cloned()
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
    worker: &Worker,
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
    if worker.is_neighbour(destination) {
        return InterceptAction::Raw(PassthroughPlan::inbound(
            destination,
            client,
            &passthrough.inbound.metrics,
        ));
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
    if passthrough.inbound.allowed && !is_open {
        passthrough.sidecars.record_plaintext(client.ip(), destination, clock::now());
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
    let allowed = snapshot.may_pass(destination);
    let sidecars = passthrough.sidecars.in_front_of(destination);
    let accepted_ports = match sidecars {
        [] => None,
        _ if destination.port() == DEFAULT_HTTP_PORT => None,
        sidecars => {
            sidecar_tunnel::query_accepted_ports(worker.pools.handshakes(), sidecars, destination.port())
                .await
        }
    };
    let service_port = snapshot.kubernetes.as_ref().and_then(|all| all.at(destination));
    let port = match service_port {
        Some(_) => CalledPort::Service,
        None => called_port(&passthrough.sidecars, accepted_ports, destination),
    };
    let intercepted = || {
        let mut intercepted = Intercepted::new(destination, client, port);
        intercepted.service_port = service_port.map(|port| Arc::clone(port.name));
        intercepted.choose_source(limits);
        intercepted
    };
    // If it is not allowed, it is reset when its server name has been read for the log.
    let raw = |is_silent| {
        InterceptAction::Raw(PassthroughPlan {
            is_silent,
            ..PassthroughPlan::outbound(intercepted(), passthrough)
        })
    };
    // No route applies, whatever the protocol is, so there is no need to wait for data from the client.
    if port == CalledPort::Other && allowed && matches!(accepted_ports, Some(AcceptedPorts::Ports { .. })) {
        return raw(false);
    }
    if allowed && is_declared_opaque(snapshot, sidecars, destination) {
        return raw(false);
    }
    // Connected immediately, because the client waits for the server's greeting.
    if allowed && worker.server_first.contains(destination) {
        return raw(true);
    }
    // Connecting early to a host without a sidecar costs almost nothing, and its greeting arrives sooner.
    let is_cheap = sidecars.is_empty() && allowed;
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
        let intercepted = intercepted();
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

#[cfg(test)]
mod tests;
