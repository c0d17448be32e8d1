//! Looks up the hosts that a pod asks its HTTP proxy for. Injection has set `http_proxy`, not the user, so what the mesh
//! does not know goes where the client would have connected. With capture, only a ClusterIP without a known Service is looked up.

use std::{
    net::{Ipv6Addr, SocketAddr},
    time::Duration,
};

use http::StatusCode;
use tokio::{net::lookup_host, time::timeout};

use crate::{
    context::{Downstream, egress::EAI_AGAIN, first_call, new_service},
    request::{
        respond::reply::{Reason, UNKNOWN_SERVICE},
        route::by_name::Named,
    },
    stream::passthrough::DEFAULT_HTTP_PORT,
};
use outrigger_net as net;
use outrigger_policy::route::{host_without_port, normalise_host};
use outrigger_rt::clock;
use outrigger_snapshot::{MESH_DOMAIN, MeshSnapshot};
use outrigger_types::{Flag, kubernetes::is_port_name};

/// Adds the address of `authority` to [`Downstream::resolved`], if the client is a pod and the host no service of the mesh.
/// Cancel-safe.
///
/// # Errors
/// The reply, if DNS does not know the host and it cannot become a service, or if it is a ClusterIP without a Service.
pub(crate) async fn resolve(
    snapshot: &MeshSnapshot,
    downstream: &Downstream,
    authority: &str,
) -> Result<(), Reason> {
    let named = Named::find(snapshot, &downstream.client(), authority);
    let found = match (&named, &downstream.intercepted) {
        (Named::Service(..), _) => return Ok(()),
        (Named::Outside | Named::Disabled, Some(to)) if to.awaits_service(snapshot) => {
            vec![behind(downstream, authority, to.destination).await?]
        }
        _ => addresses(snapshot, downstream, authority, &named).await?,
    };
    downstream.resolved.insert(authority, &found, downstream.peer, clock::now());
    Ok(())
}

/// The address of a tunnel to `authority`, which may also be a Service of Kubernetes. Otherwise like [`resolve`].
pub(crate) async fn tunnel_destination(
    snapshot: &MeshSnapshot,
    downstream: &Downstream,
    authority: &str,
) -> Result<Option<SocketAddr>, Reason> {
    let named = Named::find(snapshot, &downstream.client(), authority);
    if named.service().is_some_and(|found| !is_port_name(&found.service)) {
        return Ok(None);
    }
    Ok(addresses(snapshot, downstream, authority, &named).await?.first().copied())
}

/// In the order of the system; none if DNS has no say.
async fn addresses(
    snapshot: &MeshSnapshot,
    downstream: &Downstream,
    authority: &str,
    named: &Named<'_>,
) -> Result<Vec<SocketAddr>, Reason> {
    let is_pod = snapshot.names.as_ref().is_some_and(|names| names.namespace.is_some());
    let may_pass =
        snapshot.passthrough.as_ref().is_some_and(|known| known.outbound.allowed || known.egress.is_some());
    let is_proxy =
        downstream.intercepted.is_none() && downstream.entry.is_none() && !matches!(named, Named::Disabled);
    let host = host_without_port(authority);
    // Without the Services, a request for a pod of the mesh would leave in plaintext.
    if !(is_pod && may_pass && is_proxy)
        || snapshot.awaits_kubernetes()
        || normalise_host(host).ends_with(MESH_DOMAIN)
    {
        return Ok(Vec::new());
    }
    let port = authority[host.len()..].strip_prefix(':').filter(|port| !port.is_empty());
    let Ok(port) = port.map_or(Ok(DEFAULT_HTTP_PORT), str::parse) else { return Ok(Vec::new()) };
    let last = downstream.resolved.last_address(authority);
    let kept = kept(downstream, authority);
    let limit = if last.is_some() { REFRESH_TIMEOUT } else { LOOKUP_TIMEOUT };
    let failure = |status, kind| Err(Reason::new(status, Flag::UpstreamConnect, kind, "unknown_host"));
    let mut found: Vec<_> = match timeout(limit, lookup_host((host.trim_matches(['[', ']']), port))).await {
        Ok(Ok(all)) => all.map(net::canonical).collect(),
        // DNS is down. Without the proxy, the client would still have its connection.
        Err(_) if last.is_some() => last.into_iter().collect(),
        Ok(Err(error)) if last.is_some() && error.to_string().ends_with(EAI_AGAIN) => {
            last.into_iter().collect()
        }
        // So it would if an unknown Service is deleted.
        Ok(Err(_)) if kept.is_some() => return Ok(kept.into_iter().collect()),
        _ if named.is_in_mesh() => Vec::new(),
        Ok(Err(_)) => return failure(StatusCode::BAD_GATEWAY, "dns_error"),
        Err(_) => return failure(StatusCode::GATEWAY_TIMEOUT, "dns_timeout"),
    };
    // A listener of this sidecar would be a loop.
    found.retain(|address| !(downstream.limits.is_own_port(port) && is_this_machine(*address)));
    for address in &mut found {
        *address = behind(downstream, authority, *address).await?;
        if !first_call::wait_for_checks(&downstream.worker, address.ip()).await {
            return failure(StatusCode::GATEWAY_TIMEOUT, "connect_timeout");
        }
    }
    let snapshot = downstream.worker.snapshot.load();
    found.retain(|address| snapshot.may_pass(*address));
    // Most applications do not listen there.
    found.sort_by_key(|address| address.ip() == Ipv6Addr::LOCALHOST);
    Ok(found)
}

/// Where a call to `address` of `authority` goes, which may be a ClusterIP without a known Service.
async fn behind(downstream: &Downstream, authority: &str, address: SocketAddr) -> Result<SocketAddr, Reason> {
    let finding = new_service::wait_for(&downstream.worker, address);
    let found = match kept(downstream, authority) {
        Some(kept) => timeout(REFRESH_TIMEOUT, finding).await.ok().flatten().or(Some(kept)),
        None => finding.await,
    };
    found.ok_or_else(|| Reason { details: Some(UNKNOWN_SERVICE), ..Reason::no_route() })
}

/// Where the last request for `authority` went, if the next one can follow it without reaching a stranger: to a pod that has to
/// prove its identity, or to a ClusterIP that no known Service has.
fn kept(downstream: &Downstream, authority: &str) -> Option<SocketAddr> {
    let (last, snapshot) =
        (downstream.resolved.working_address(authority)?, downstream.worker.snapshot.peek());
    let has_sidecar = !snapshot.passthrough.as_ref()?.sidecars.in_front_of(last).is_empty();
    (has_sidecar || snapshot.is_unassigned(last)).then_some(last)
}

fn is_this_machine(address: SocketAddr) -> bool {
    address.ip().is_loopback() || address.ip().is_unspecified() || net::is_local_ip(address.ip())
}

/// The system's resolver tries twice, for 5 s each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(11);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
