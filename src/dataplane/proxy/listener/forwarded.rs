//! Receives the redirected connections that other sidecars forward (proxy/upstream/sidecar_tunnel.rs), and answers their
//! questions about the ports of this machine (ADR 0041).

use std::{net::SocketAddr, rc::Rc, sync::LazyLock};

use super::{
    intercept::is_application,
    tcp::{self, InboundArrival},
    tls::{Identified, redirected_from},
};
use crate::{
    context::{
        Carriage, Origin, Worker,
        intercepted::{CalledPort, Intercepted},
        security::Caller,
    },
    stream::{
        observed,
        passthrough::{self, PassthroughPlan},
    },
    upstream::sidecar_tunnel::{
        ForwardedConnection, read_request,
        wire::{ForwardRequest, ForwardResult},
    },
};
use outrigger_net::{self as net, SockDiag, Stream, proxy_protocol::Addresses};
use outrigger_policy::authz::{Action, EnforcementMode, Port};
use outrigger_snapshot::{AcceptedPorts, MeshSnapshot, Onward, Protocol, listeners::ListenersParams};
use outrigger_telemetry::metrics::PassthroughResult;
use outrigger_types::{Direction, EndpointAddress};

/// Never forwarded through a sidecar: SSH is needed when something is broken, and is not redirected either.
const SSH_PORT: u16 = 22;

/// What a port of this machine belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    Application,
    /// Another program, which the rules of this sidecar protect.
    Program,
    /// This sidecar does not connect to it, and gives this reply.
    NotOurs(ForwardResult),
}

/// Receives a forwarded connection from `caller`. Returns it if it carries HTTP requests, with the called port unless
/// that is the only one of the application. All others are served here until they close.
pub(super) async fn accept(
    worker: &Rc<Worker>,
    limits: &ListenersParams,
    mut stream: Stream,
    peer: SocketAddr,
    caller: &Rc<Caller>,
) -> Option<(Identified, Option<Intercepted>)> {
    let asked = until_connect(worker, limits, &mut stream, peer, caller);
    let (mut addresses, is_http) = tokio::time::timeout(limits.header_timeout, asked).await.ok()??;
    if net::canonical(addresses.source) == Onward::THIS_MACHINE {
        addresses.source = peer;
    }
    let (snapshot, destination) = (worker.snapshot.load(), net::canonical(addresses.destination));
    let forwarded = ForwardedConnection { peer, accepted_ports: accepted_ports(limits, &snapshot) };
    let client = |stream, carriage, received| Identified {
        caller: Some(Rc::clone(caller)),
        carriage,
        received,
        ..Identified::anonymous(stream)
    };
    let result = match (owner(worker, limits, &snapshot, destination), &snapshot.passthrough) {
        (Owner::Application, _) => {
            let protocol = snapshot.inbound.cluster.params.protocol;
            let called = snapshot.inbound.has_all_ports.then_some(destination);
            let intercepted = called.map(|at| Intercepted::new(at, peer, CalledPort::Other));
            if is_http && protocol != Protocol::Tcp {
                forwarded.reply(&mut stream, ForwardResult::Accepted).await.ok()?;
                return Some((client(stream, Carriage::Listener, Vec::new()), intercepted));
            }
            if !matches!(protocol, Protocol::Http1 | Protocol::Http2) {
                drop(snapshot);
                let origin = Origin { source: addresses.source, destination: Some(addresses.destination) };
                let arrival = InboundArrival { origin, called, is_silent: false, forwarded: Some(forwarded) };
                let (stream, received) =
                    tcp::serve_inbound(worker, stream, Some(Rc::clone(caller)), arrival).await?;
                return Some((client(stream, Carriage::AsSent, received), intercepted));
            }
            ForwardResult::HttpOnly
        }
        // A member must not be worse off than a stranger.
        (Owner::Program, _)
            if limits.mtls.open_ports.contains(&destination.port())
                && !may_connect(&snapshot, caller, Port::Program(destination.port())) =>
        {
            ForwardResult::Bypass
        }
        (Owner::Program, Some(passthrough)) => {
            let plan = PassthroughPlan::inbound(destination, addresses.source, &passthrough.inbound.metrics);
            drop(snapshot);
            let (stream, called, received) =
                passthrough::serve_forwarded(worker, limits, stream, plan, caller, forwarded).await?;
            return Some((client(stream, Carriage::ToProgram, received), Some(called)));
        }
        (Owner::NotOurs(ForwardResult::Denied), Some(passthrough)) => {
            passthrough.inbound.metrics.record_result(PassthroughResult::Forbidden);
            observed::deny(worker, Direction::Inbound, Some(caller), destination.port(), "passthrough_off");
            ForwardResult::Denied
        }
        (Owner::NotOurs(result), _) => result,
        (Owner::Program, None) => ForwardResult::Bypass,
    };
    let _ = forwarded.reply(&mut stream, result).await;
    None
}

/// Answers questions until the caller asks for a connection. Returns its addresses, and whether it carries HTTP.
async fn until_connect(
    worker: &Worker,
    limits: &ListenersParams,
    stream: &mut Stream,
    peer: SocketAddr,
    caller: &Caller,
) -> Option<(Addresses, bool)> {
    let mut is_first = true;
    loop {
        let read = tokio::select! {
            read = read_request(stream) => read,
            () = worker.wait_for_drain(Direction::Inbound), if !is_first => return None,
        };
        let snapshot = worker.snapshot.load();
        let forwarded = || ForwardedConnection { peer, accepted_ports: accepted_ports(limits, &snapshot) };
        let result = match read {
            Ok(ForwardRequest::Connect { addresses, is_http }) => return Some((addresses, is_http)),
            Ok(ForwardRequest::Query) => match stream.tcp().and_then(redirected_from) {
                Some(called) => return forwarded().reply_with_address(stream, called).await.ok().and(None),
                None => ForwardResult::Bypass,
            },
            Ok(ForwardRequest::Check(addresses)) => {
                check(worker, limits, &snapshot, net::canonical(addresses.destination), caller)
            }
            // The caller has had no use for the connection.
            Err(_) if !is_first => return None,
            Err(error) => {
                tracing::debug!(%peer, %error, "invalid header on a connection forwarded by another sidecar");
                worker.listener_metrics(Direction::Inbound).record_rejection("onward");
                return None;
            }
        };
        forwarded().reply(stream, result).await.ok().filter(|()| result == ForwardResult::Accepted)?;
        is_first = false;
    }
}

/// Answers whether something listens at `destination`, without connecting to it. A caller that the rules deny learns nothing:
/// it goes on, and is denied where that is counted and logged.
fn check(
    worker: &Worker,
    limits: &ListenersParams,
    snapshot: &MeshSnapshot,
    destination: SocketAddr,
    caller: &Caller,
) -> ForwardResult {
    let (application, id) = (&snapshot.inbound, Some(&caller.id));
    let port = application.port_at(destination.port());
    let may_call = may_connect(snapshot, caller, port) || application.allows_only_http(id, port);
    let server = match owner(worker, limits, snapshot, destination) {
        Owner::Application if may_call => {
            match application.cluster.endpoints.first().map(|endpoint| &endpoint.address) {
                _ if application.has_all_ports => Some(destination),
                Some(&EndpointAddress::Tcp(at)) if at.ip().is_loopback() || net::is_local_ip(at.ip()) => {
                    Some(at)
                }
                Some(_) | None => None,
            }
        }
        Owner::Program if may_call => Some(destination),
        Owner::Application | Owner::Program | Owner::NotOurs(ForwardResult::Denied) => None,
        Owner::NotOurs(result) => return result,
    };
    // The kernel also says no if it cannot tell.
    static CAN_TELL: LazyLock<bool> = LazyLock::new(SockDiag::is_available);
    let listens = |at| match &worker.socket_owners {
        Some(kernel) => kernel.has_listener(at),
        None => SockDiag::new().ok()?.has_listener(at),
    };
    if server.and_then(listens) == Some(false) && *CAN_TELL {
        ForwardResult::Refused
    } else {
        ForwardResult::Accepted
    }
}

fn may_connect(snapshot: &MeshSnapshot, caller: &Caller, port: Port) -> bool {
    let rules = &snapshot.inbound.authz;
    rules.mode() != EnforcementMode::Enforce
        || rules.decide_connection(Some(&caller.id), port).action != Action::Deny
}

fn owner(
    worker: &Worker,
    limits: &ListenersParams,
    snapshot: &MeshSnapshot,
    destination: SocketAddr,
) -> Owner {
    let (application, port) = (&snapshot.inbound, destination.port());
    let is_reserved = (port == SSH_PORT && !application.has_all_ports)
        || limits.is_own_port(port)
        || worker.is_neighbour(destination);
    // Ports that only listen on loopback are closed to other machines.
    let is_ours = is_captured(snapshot) && !is_reserved && net::is_local_ip(destination.ip());
    let Some(endpoint) = application.cluster.endpoints.first().filter(|_| is_ours) else {
        return Owner::NotOurs(ForwardResult::Bypass);
    };
    let is_own_port = matches!(endpoint.address, EndpointAddress::Tcp(own) if own.port() == port);
    match &snapshot.passthrough {
        _ if is_own_port => Owner::Application,
        Some(_) if accepts_other_ports(limits) && application.neighbours.applications.contains(&port) => {
            Owner::NotOurs(ForwardResult::Neighbour)
        }
        Some(_) if application.has_all_ports || is_application(&endpoint.address, destination) => {
            Owner::Application
        }
        Some(passthrough) if !passthrough.inbound.allowed => Owner::NotOurs(ForwardResult::Denied),
        Some(_) if accepts_other_ports(limits) => Owner::Program,
        Some(_) | None => Owner::NotOurs(ForwardResult::Bypass),
    }
}

/// Returns what this sidecar accepts.
fn accepted_ports(limits: &ListenersParams, snapshot: &MeshSnapshot) -> AcceptedPorts {
    let endpoint = snapshot.inbound.cluster.endpoints.first().filter(|_| is_captured(snapshot));
    let application = match endpoint.map(|endpoint| &endpoint.address) {
        Some(EndpointAddress::Tcp(address)) if !snapshot.inbound.has_all_ports => Some(address.port()),
        Some(_) if limits.transparent => None,
        Some(_) | None => return AcceptedPorts::Nothing,
    };
    AcceptedPorts::Ports { application, other_ports: accepts_other_ports(limits) }
}

/// Whether connections to the application are redirected, to this sidecar or to another one on its machine.
fn is_captured(snapshot: &MeshSnapshot) -> bool {
    snapshot.passthrough.is_some() || snapshot.inbound.neighbours.is_captured
}

/// Whether connections for other ports than the application's are accepted. Not if these ports are also open to clients
/// without a certificate: their servers may identify callers by address, and must continue to see it.
fn accepts_other_ports(limits: &ListenersParams) -> bool {
    limits.transparent && limits.mtls.is_strict()
}
