//! CONNECT: opens a tunnel to a service. It needs a route with this method to a TCP service; otherwise the reply is
//! 405. On HTTP/1.1 the connection closes after such a reply, because what follows is not a request; on HTTP/2 only the
//! stream ends. Extended CONNECT for WebSockets is an upgrade (proxy/message/upgrade.rs); any other extended CONNECT is
//! handled here. With `mesh.route_by_name`, a tunnel to a name of the mesh ends in this sidecar and carries requests.
//! A tunnel of a pod ends here, too, and is served like a redirected connection to its host.

use std::{net::SocketAddr, rc::Rc, sync::Arc};

use h2::ext;
use http::{Method, Response, StatusCode, Version, header, request::Parts};

use super::canary;
use crate::{
    context::Downstream,
    message::{
        error::{ProxyError, Refused},
        framing,
        lifeline::Tethered,
    },
    request::{
        admit::authorize,
        record::RequestRecord,
        respond::{
            rejection::{self, Rejection},
            reply::{self, Reason},
            response_body::ResponseBody,
            tunnel::TunnelPlan,
        },
        route::{
            by_name::{Named, until_built},
            egress, outside,
        },
    },
    stream::{
        tcp::{self, ConnectFailure},
        tunnel::TunnelUpstream,
    },
};
use outrigger_net::{Stream, proxy_protocol::Addresses};
use outrigger_policy::route::{self, RequestView, pick_target};
use outrigger_rt::clock;
use outrigger_snapshot::{
    Admission, Cluster, Destination, Forward, MeshSnapshot, Protocol, Route, RouteAction,
};
use outrigger_telemetry::metrics::TcpResult;
use outrigger_types::Direction;

/// Handles one CONNECT request. Never fails, like `handle::serve`.
pub(crate) async fn serve(
    head: &mut Parts,
    snapshot: &MeshSnapshot,
    mut record: Box<RequestRecord>,
) -> Response<ResponseBody> {
    let downstream = Rc::clone(&record.downstream);
    rejection::identify(snapshot, &mut head.headers.clone(), &mut record);
    if let Err(reason) = authorize::check_tunnel(snapshot, &mut record) {
        return Rejection::for_route(&snapshot.inbound.route, with_close(reason)).into_response(record);
    }
    let built =
        match until_built(&downstream.worker, |snapshot| written_route(&downstream, head, snapshot)).await {
            Ok(built) => built,
            Err(reason) => {
                record.set_metrics(&snapshot.unrouted.outbound);
                return reply::error_response(&with_close(reason), record);
            }
        };
    let snapshot = &*built;
    let found = validate(head).and_then(|()| find_destination(&downstream, head, snapshot).ok_or(NO_ROUTE));
    if let (Err(_), Some(to), false) = (&found, head.uri.authority(), head.version == Version::HTTP_2) {
        match outside_destination(snapshot, to.as_str(), &mut record).await {
            Ok(None) => {}
            Ok(destination) => return accept_here(snapshot, record, destination),
            Err(reason) => {
                record.set_metrics(&snapshot.unrouted.outbound);
                return reply::error_response(&with_close(reason), record);
            }
        }
    }
    let (route, forward, first) = match found {
        Ok(found) => found,
        Err(_) if carries_requests(&downstream, head, snapshot) => {
            return accept_here(snapshot, record, None);
        }
        Err(refused) => {
            record.set_metrics(snapshot.unrouted.for_direction(downstream.side));
            downstream.worker.listener_metrics(downstream.side).record_rejection(refused.reason);
            return reply::error_response(&with_close(Reason::refused(refused)), record);
        }
    };
    route.record_hit();
    let (cluster, stream, admission) = match dial(&downstream, (route, forward), first, &mut record).await {
        Ok(connected) => connected,
        Err(failed) => return reply::error_response(&with_close(failure_reason(failed)), record),
    };
    if head.version != Version::HTTP_2
        && let Err(reason) = grant(&record)
    {
        return reply::error_response(&reason, record);
    }
    record.status = StatusCode::OK.as_u16();
    record.head_sent_at = Some(clock::now());
    let line = downstream.worker.pools.for_endpoint(admission.endpoint(), cluster).lifeline();
    let upstream = TunnelUpstream::Dialed(Tethered::new(stream, line));
    let plan = TunnelPlan {
        upstream: Some(upstream),
        destination: None,
        admission: Some(admission),
        record,
        is_websocket: false,
    };
    Response::new(ResponseBody::Tunnel(Box::new(plan)))
}

/// Connects to the destination `first`, and with `failover` to the others until one accepts.
async fn dial<'s>(
    downstream: &Downstream,
    (route, forward): (&Arc<Route>, &'s Forward),
    first: usize,
    record: &mut RequestRecord,
) -> Result<(&'s Arc<Cluster>, Stream, Admission), ConnectFailure> {
    // The endpoint does not know the listener's address: the client means the service.
    let client = Addresses { source: downstream.peer, destination: downstream.peer };
    let (mut index, mut tried) = (first, Vec::new());
    loop {
        let Destination { cluster, selection, metrics, .. } = &forward.destinations[index];
        record.set_route(route, Some(&cluster.params.name));
        record.set_metrics(metrics);
        let on_attempt = &mut |endpoint: &_| {
            // Nothing may be inserted into the bytes of a tunnel.
            record.begin_attempt(cluster, endpoint, clock::now());
        };
        let failure = match tcp::connect(&downstream.worker, cluster, *selection, (client, None), on_attempt)
            .await
        {
            Ok((stream, admission)) => return Ok((cluster, stream, admission)),
            Err(failure) if !forward.failover || failure.result == TcpResult::Denied => return Err(failure),
            Err(failure) => failure,
        };
        tried.push(index);
        let roll = downstream.worker.rng.borrow_mut().u64(..);
        index = canary::next_for_tunnel(forward, &tried, roll).ok_or(failure)?;
    }
}

/// The address of a tunnel of a pod to `authority`, if the list of allowed hosts permits it.
async fn outside_destination(
    snapshot: &MeshSnapshot,
    authority: &str,
    record: &mut RequestRecord,
) -> Result<Option<SocketAddr>, Reason> {
    let destination = outside::tunnel_destination(snapshot, &record.downstream, authority).await?;
    if let Some(destination) = destination {
        egress::check_tunnel(snapshot, authority, destination, record).await?;
    }
    Ok(destination)
}

/// Whether the client takes this sidecar for its HTTP proxy, and calls a service by name. Clients of gRPC and WebSocket
/// then ask for a tunnel even without TLS.
fn carries_requests(downstream: &Downstream, head: &Parts, snapshot: &MeshSnapshot) -> bool {
    head.version != Version::HTTP_2
        && downstream.intercepted.is_none()
        && downstream.entry.is_none()
        && head
            .uri
            .authority()
            .is_some_and(|to| Named::find(snapshot, &downstream.client(), to.as_str()).is_in_mesh())
}

/// Opens a tunnel that is served like a new connection, so that it permits nothing more than that.
fn accept_here(
    snapshot: &MeshSnapshot,
    mut record: Box<RequestRecord>,
    destination: Option<SocketAddr>,
) -> Response<ResponseBody> {
    record.set_metrics(&snapshot.unrouted.outbound);
    if let Err(reason) = grant(&record) {
        return reply::error_response(&reason, record);
    }
    record.status = StatusCode::OK.as_u16();
    record.head_sent_at = Some(clock::now());
    // Its requests have records of their own.
    record.on_tunnel_end(0, 0);
    let plan = TunnelPlan { upstream: None, destination, admission: None, record, is_websocket: false };
    Response::new(ResponseBody::Tunnel(Box::new(plan)))
}

/// Turns an HTTP/1 connection into a tunnel.
fn grant(record: &RequestRecord) -> Result<(), Reason> {
    // Data sent before the tunnel is open is a smuggling risk, since two readers could interpret it differently.
    // Not on HTTP/2, where all data on the stream belongs to the tunnel.
    if record.active.has_early_data() {
        record.downstream.worker.listener_metrics(record.downstream.side).record_rejection("early_data");
        return Err(Reason::rejected(StatusCode::BAD_REQUEST.as_u16(), "early_data"));
    }
    if record.active.grant_upgrade() {
        Ok(())
    } else {
        Err(with_close(Reason::from(&ProxyError::bad_upgrade())))
    }
}

/// Reply if no CONNECT route matches.
const NO_ROUTE: Refused = Refused { status: StatusCode::METHOD_NOT_ALLOWED, reason: "method" };

/// Checks an HTTP/2 head as strictly as the guard checks HTTP/1.1: one authority, with a port, and no body.
fn validate(head: &Parts) -> Result<(), Refused> {
    let bad = |reason| Err(Refused { status: StatusCode::BAD_REQUEST, reason });
    if head.extensions.get::<ext::Protocol>().is_some() {
        return Err(Refused { status: StatusCode::NOT_IMPLEMENTED, reason: "protocol" });
    }
    if head.version != Version::HTTP_2 {
        return Ok(());
    }
    let Some(authority) = head.uri.authority() else { return bad("target") };
    if authority.port().is_none() || !framing::valid_authority(authority.as_str().as_bytes()) {
        return bad("target");
    }
    let agrees = |host: &[u8]| host.eq_ignore_ascii_case(authority.as_str().as_bytes());
    if !head.headers.get_all(header::HOST).iter().all(|host| agrees(host.as_bytes())) {
        return bad("host");
    }
    if head
        .headers
        .get(header::CONTENT_LENGTH)
        .is_some_and(|length| framing::content_length(length.as_bytes()) != Some(0))
    {
        return bad("method");
    }
    Ok(())
}

/// Returns the reply; on HTTP/1 it also closes the connection.
fn with_close(mut reason: Reason) -> Reason {
    reason.close = true;
    reason
}

/// Returns the index of the route for the requested host.
fn written_route(downstream: &Downstream, head: &Parts, snapshot: &MeshSnapshot) -> Option<usize> {
    let authority = head.uri.authority()?;
    // A local port is for one service.
    if downstream.side == Direction::Inbound || (downstream.entry.is_some() && !downstream.has_own_routes()) {
        return None;
    }
    let view = RequestView {
        host: route::host_without_port(authority.as_str()),
        path: "/",
        query: None,
        method: &Method::CONNECT,
        headers: &head.headers,
        upgrade: None,
    };
    downstream.client().table(snapshot)?.find(&view)
}

/// Returns the route for the requested host and its destination, if that is a TCP service.
fn find_destination<'s>(
    downstream: &Downstream,
    head: &Parts,
    snapshot: &'s MeshSnapshot,
) -> Option<(&'s Arc<Route>, &'s Forward, usize)> {
    let route = snapshot.route(written_route(downstream, head, snapshot)?)?;
    let RouteAction::Forward(forward) = &route.action else { return None };
    let rng = &mut *downstream.worker.rng.borrow_mut();
    if forward.failover {
        return Some((route, forward, canary::next_for_tunnel(forward, &[], rng.u64(..))?));
    }
    // A canary to another service applies to requests only.
    let destination =
        forward.original(pick_target(&forward.shares, rng.u32(0..forward.total_weight.max(1))))?;
    let index = forward.destinations.iter().position(|one| std::ptr::eq(one, destination))?;
    (destination.cluster.params.protocol == Protocol::Tcp).then_some((route, forward, index))
}

fn failure_reason(ConnectFailure { result, reason }: ConnectFailure) -> Reason {
    match result {
        TcpResult::UpstreamConnect | TcpResult::Denied => {
            Reason { cause: reason, ..Reason::from(&ProxyError::shared_dial()) }
        }
        TcpResult::UpstreamOverflow => Reason::from(&ProxyError::overflow()),
        _ => Reason::from(&ProxyError::no_endpoint()),
    }
}
