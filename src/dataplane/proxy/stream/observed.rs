//! Puts connections that are forwarded as bytes into the views of the mesh and into the metrics by peer. It names their ends;
//! the journal counts. The access log is not written here.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use crate::context::{Worker, security::Caller};
use outrigger_journal::{ANONYMOUS, Ending, Ends, Meter};
use outrigger_rt::clock;
use outrigger_snapshot::{AcceptedPorts, Sidecar};
use outrigger_telemetry::metrics::TcpResult;
use outrigger_types::{Direction, Mono};

/// Stands for all hosts outside the mesh, as it does for their requests.
pub(crate) const OUTSIDE: &str = "passthrough";

/// Counts a connection as open until the two meters are dropped.
pub(crate) fn open(worker: &Worker, ends: Ends<'_>, started: Mono) -> [Meter; 2] {
    worker.journal.open_connection(ends, &worker.registry, started)
}

/// Counts the end of a connection, also of one that was never open.
pub(crate) fn end(worker: &Worker, ends: Ends<'_>, mut ending: Ending, now: Mono) {
    // This is how the sidecar of the endpoint says that its rules deny the caller.
    if ends.is_mutual && ending.result == TcpResult::UpstreamConnect && ending.reason == "connect_denied" {
        (ending.result, ending.reason) = (TcpResult::Denied, "");
    }
    worker.journal.end_connection(ends, &worker.registry, &ending, now);
}

/// Counts a connection to `port` that a setting other than the access rules keeps out.
pub(crate) fn deny(
    worker: &Worker,
    direction: Direction,
    caller: Option<&Caller>,
    port: u16,
    reason: &'static str,
) {
    let peer = if direction == Direction::Inbound { caller_name(worker, caller) } else { OUTSIDE };
    let ends =
        Ends { direction, peer, host: "", port, endpoint: "", is_mutual: caller.is_some(), tunnel: None };
    let now = clock::now();
    end(
        worker,
        ends,
        Ending { result: TcpResult::Denied, reason, was_open: false, bytes: [0; 2], started: now },
        now,
    );
}

/// Counts a connection to a virtual address that stands for no service, with the name for which DNS has given it out.
pub(crate) fn no_route(worker: &Worker, destination: SocketAddr) {
    let host = match (destination.ip(), &worker.snapshot.peek().names) {
        (IpAddr::V4(address), Some(names)) => names.addresses.peek().host(address).cloned(),
        _ => None,
    };
    let ends = Ends {
        direction: Direction::Outbound,
        peer: "",
        host: host.as_deref().unwrap_or_default(),
        port: destination.port(),
        endpoint: "",
        is_mutual: false,
        tunnel: None,
    };
    let now = clock::now();
    end(
        worker,
        ends,
        Ending { result: TcpResult::NoRoute, reason: "", was_open: false, bytes: [0; 2], started: now },
        now,
    );
}

/// The name by which an access rule means `caller`; empty without one. A service of another trust domain, or one that is
/// called like all clients without an identity, must not appear as somebody else.
pub(crate) fn caller_name<'a>(worker: &Worker, caller: Option<&'a Caller>) -> &'a str {
    let Some(Caller { id, .. }) = caller else { return "" };
    worker.snapshot.peek().inbound.authz.service(id).filter(|name| *name != ANONYMOUS).unwrap_or(id.as_str())
}

/// The port of the application that an inbound connection is for; 0 if it has none. `called` is where the client connected to.
pub(crate) fn application_port(worker: &Worker, called: Option<u16>) -> u16 {
    let snapshot = worker.snapshot.peek();
    let port = if snapshot.inbound.has_all_ports { called } else { snapshot.inbound.port() };
    port.unwrap_or(0)
}

/// The service that has `destination`, among the `sidecars` of its machine, and whether a connection goes through its sidecar.
/// Relies on their last responses, which a connection to them renews.
pub(crate) fn called_service(sidecars: &[Arc<Sidecar>], destination: SocketAddr) -> (&str, bool) {
    let (port, now) = (destination.port(), clock::now());
    let rank = |sidecar: &Sidecar| match sidecar.live.accepted_ports(now) {
        Some(AcceptedPorts::Ports { application: Some(own), .. }) if own == port => Some(0),
        Some(ports) => ports.accepts(port).then_some(1),
        None => Some(2),
    };
    let ranked = sidecars.iter().filter_map(|sidecar| Some((rank(sidecar)?, sidecar)));
    match (ranked.min_by_key(|(rank, _)| *rank), sidecars) {
        (Some((_, sidecar)), _) => (&sidecar.service, true),
        (None, [only]) => (&only.service, false),
        (None, _) => (OUTSIDE, false),
    }
}
