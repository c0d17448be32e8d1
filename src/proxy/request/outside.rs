//! Requests of a pod to its HTTP proxy for hosts that the mesh does not know. Injection has set `http_proxy`, not the user,
//! so they go where the client would have connected.

use std::{
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use http::StatusCode;
use tokio::{net::lookup_host, time::timeout};

use super::{
    by_name::{DOMAIN, Named},
    reply::Reason,
};
use crate::{
    context::{
        Downstream,
        intercepted::{CalledPort, Intercepted},
    },
    stream::passthrough::DEFAULT_HTTP_PORT,
};
use outrigger_net as net;
use outrigger_policy::route::{host_without_port, normalise_host};
use outrigger_rt::clock;
use outrigger_snapshot::MeshSnapshot;
use outrigger_types::Flag;

/// Adds the address of `authority` to [`Downstream::resolved`], if it is such a host. Cancel-safe.
///
/// # Errors
/// The reply, if DNS does not know it and it cannot be a service of the mesh.
pub(super) async fn resolve(
    snapshot: &MeshSnapshot,
    downstream: &Downstream,
    authority: &str,
) -> Result<(), Reason> {
    let is_pod = snapshot.names.as_ref().is_some_and(|names| names.namespace.is_some());
    let may_pass = snapshot.passthrough.as_ref().is_some_and(|passthrough| passthrough.outbound.allowed);
    // Without the Services, a request for a pod of the mesh would leave in plaintext.
    if !is_pod || !may_pass || downstream.intercepted.is_some() || snapshot.awaits_kubernetes() {
        return Ok(());
    }
    let host = host_without_port(authority);
    let may_be_service = match Named::find(snapshot, downstream, authority) {
        Named::Outside => false,
        Named::Unknown if !normalise_host(host).ends_with(DOMAIN) => true,
        Named::Unknown | Named::Disabled | Named::Service(..) => return Ok(()),
    };
    let port = authority[host.len()..].strip_prefix(':').filter(|port| !port.is_empty());
    let Ok(port) = port.map_or(Ok(DEFAULT_HTTP_PORT), str::parse) else { return Ok(()) };
    match lookup(host, port).await {
        // That would be a loop.
        Ok(address) if downstream.limits.is_own_port(port) && is_this_machine(address) => {}
        Ok(address) => {
            let connection = Intercepted::new(address, downstream.peer, CalledPort::Other);
            downstream.resolved.insert(authority, connection, clock::now());
        }
        Err(_) if may_be_service => {}
        Err(reason) => return Err(reason),
    }
    Ok(())
}

/// The first address, in the order of the system. Most applications do not listen on `::1`.
async fn lookup(host: &str, port: u16) -> Result<SocketAddr, Reason> {
    let failure = |status, kind| Reason::new(status, Flag::UpstreamConnect, kind, UNKNOWN_HOST);
    let found = timeout(LOOKUP_TIMEOUT, lookup_host((host.trim_matches(['[', ']']), port))).await;
    let found = found.map_err(|_| failure(StatusCode::GATEWAY_TIMEOUT, "dns_timeout"))?;
    let first = found.ok().and_then(|all| all.min_by_key(|address| address.ip() == Ipv6Addr::LOCALHOST));
    first.map(net::canonical).ok_or_else(|| failure(StatusCode::BAD_GATEWAY, "dns_error"))
}

fn is_this_machine(address: SocketAddr) -> bool {
    address.ip().is_loopback() || address.ip().is_unspecified() || net::is_local_ip(address.ip())
}

const UNKNOWN_HOST: &str = "unknown_host";
/// The system's resolver tries twice, for 5 s each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(11);
