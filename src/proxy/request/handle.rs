//! Handles one request, phase by phase: clean the head, authenticate, route, authorize, limit. Then `forward.rs` sends
//! it with retries, `response_body.rs` streams the response body, and `record.rs` writes metrics and logs when it ends.

use std::{cell::Cell, rc::Rc, sync::Arc};

use http::{Method, Request, Response, Version, request::Parts};
use http_body::Body as _;

use super::{
    authorize, called_port,
    client_request::{ClientRequest, view},
    connect, discovery, ext_authz,
    forward::forward,
    forwarded, idempotency, jwt, limits, probe,
    record::RequestRecord,
    rejection::{self, Rejection},
    reply::Reason,
    response_body::{ResponseBody, take_tunnel},
    tunnel::TunnelPlan,
};
use crate::{
    context::{Downstream, intercepted::Intercepted},
    message::{
        client_body::ClientBody,
        date,
        framing::REJECT_METHOD,
        headers::{self, RequestInfo},
        hints,
        http1::IncomingBody,
        incoming::Incoming,
        interim::InterimSink,
        upgrade::Upgrade,
    },
};
use outrigger_rt::clock;
use outrigger_snapshot::{MeshSnapshot, Route};
use outrigger_telemetry::metrics::AuthzReason;
use outrigger_types::Direction;

/// [`serve`] for HTTP/1, where only a response head can announce that the connection closes. A request that turns the connection
/// into a tunnel leaves the tunnel in `tunnel_slot`.
pub(crate) async fn serve_http1(
    downstream: Rc<Downstream>,
    request: Request<IncomingBody>,
    tunnel_slot: &Cell<Option<Box<TunnelPlan>>>,
) -> Response<ResponseBody> {
    let connection = Rc::clone(&downstream);
    let is_http10 = request.version() == Version::HTTP_10;
    let mut response = serve(downstream, request.map(Incoming::Http1)).await;
    connection.state.begin_response();
    connection.state.ends_by_close.set(is_http10 && response.body().size_hint().exact().is_none());
    // Without a 100, it is not known whether the body or the next request follows.
    if connection.state.expectation.decline() || connection.state.wants_graceful() {
        headers::set_connection_close(&mut response);
    }
    date::add(response.headers_mut(), connection.worker.wall_at(connection.worker.clock.get()));
    take_tunnel(&mut response, tunnel_slot);
    response
}

/// Handles one request. Never fails: an error becomes a reply that names the hop at fault. Dropping the future, because
/// the client disconnected, cancels the request at the endpoint.
pub(crate) async fn serve(downstream: Rc<Downstream>, request: Request<Incoming>) -> Response<ResponseBody> {
    let snapshot = downstream.worker.snapshot.load();
    // In a block, so that the future of every request does not include the head twice.
    let mut request = {
        let (mut head, body) = request.into_parts();
        let body = ClientBody::new(body, head.version);
        let mut record = RequestRecord::begin(downstream, &head, clock::now());
        match prepare(&snapshot, &mut head, &mut record) {
            Ok(Some(info)) => ClientRequest { head, info, body, record },
            Ok(None) => return Box::pin(connect::serve(&mut head, &snapshot, record)).await,
            Err(rejection) => return rejection.into_response(record),
        }
    };
    if request.info.expects_continue {
        let Downstream { state, limits, .. } = &*request.record.downstream;
        let client =
            InterimSink::new(state, limits.header_case, request.head.version, request.body.incoming());
        request.body.expect_continue(client);
    }
    if request.record.downstream.only_probes {
        return Box::pin(probe::serve(&snapshot, request)).await;
    }
    let route = match admit(snapshot, &mut request).await {
        Ok(route) => route,
        Err(rejection) => return rejection.into_response(request.record),
    };
    match idempotency::params_for(&route, &request) {
        None => forward(&route, request).await,
        Some(params) => Box::pin(idempotency::serve(route, request, params)).await,
    }
}

/// Cleans the head and identifies the request. Returns `None` for a CONNECT, which opens a tunnel.
fn prepare(
    snapshot: &MeshSnapshot,
    head: &mut Parts,
    record: &mut RequestRecord,
) -> Result<Option<RequestInfo>, Box<Rejection>> {
    if head.method.as_str() == REJECT_METHOD {
        return Err(rejection::from_guard(snapshot, record));
    }
    if let Some(reason) = rejection::check_permission(&record.downstream, record.started) {
        return Err(rejection::refuse(snapshot, reason, &mut head.headers, record));
    }
    let mut websocket = None;
    if head.method == Method::CONNECT {
        websocket = Upgrade::from_extended_connect(&mut record.downstream.worker.rng.borrow_mut(), head);
        if websocket.is_none() {
            return Ok(None);
        }
    }
    let normalisation = &record.downstream.limits.normalisation;
    let mut info = headers::clean_request(head, normalisation).map_err(|refused| {
        record.downstream.worker.listener_metrics(record.downstream.side).record_rejection(refused.reason);
        rejection::refuse(snapshot, Reason::refused(refused), &mut head.headers, record)
    })?;
    info.upgrade = websocket.or(info.upgrade);
    identify(snapshot, head, &info, record);
    Ok(Some(info))
}

/// Authenticates, routes, authorizes and limits a request, in this order.
async fn admit(
    snapshot: Arc<MeshSnapshot>,
    request: &mut ClientRequest,
) -> Result<Arc<Route>, Box<Rejection>> {
    if let Err(refusal) = jwt::authenticate(&snapshot, request)
        && !authorize::audit_only(&snapshot, AuthzReason::Token, request)
    {
        return Err(jwt::reject(&snapshot, refusal));
    }
    sample_request(&snapshot, request);
    let Some(route) = find_route(&snapshot, request) else {
        return Err(no_route(&snapshot, request));
    };
    let find = |snapshot: &MeshSnapshot| find_route(snapshot, request);
    let (snapshot, route) = discovery::wait(&request.record.downstream, snapshot, route, find).await;
    let Some(route) = called_port::check(&request.record.downstream, &snapshot, route).await else {
        return Err(no_route(&snapshot, request));
    };
    route.record_hit();
    let rejected = |reason| Rejection::for_route(&route, reason);
    authorize::check(&snapshot, request).map_err(rejected)?;
    request.record.admitted = limits::admit(&snapshot, request).map_err(rejected)?;
    // Boxed, so that the future of every request does not include the size of rare checks.
    if route.traffic.has_admission_checks() {
        Box::pin(limits::check(&route, request)).await?;
    }
    // Last, so that requests over the limit cause no external authorization request.
    if snapshot.inbound.ext_authz.is_some() {
        Box::pin(ext_authz::check(&snapshot, &route, request)).await?;
    }
    Ok(route)
}

fn no_route(snapshot: &MeshSnapshot, request: &mut ClientRequest) -> Box<Rejection> {
    request.record.set_metrics(snapshot.unrouted.for_direction(request.record.downstream.side));
    Rejection::unrouted(Reason::no_route())
}

/// Adds the caller's identity to the request, for the application, and to the record.
fn identify(snapshot: &MeshSnapshot, head: &mut Parts, info: &RequestInfo, record: &mut RequestRecord) {
    let downstream = &record.downstream;
    match &downstream.caller {
        Some(caller) => hints::set_caller(&mut head.headers, &caller.xfcc, &caller.source),
        None => forwarded::set_for_edge(downstream, &mut head.headers, &info.authority),
    }
    forwarded::set_for_redirected(downstream, &mut head.headers);
    record.identify(&mut head.headers, &snapshot.tracing);
    record.authority = Some(info.authority.clone());
}

fn find_route(snapshot: &MeshSnapshot, request: &ClientRequest) -> Option<Arc<Route>> {
    let downstream = &request.record.downstream;
    if downstream.side == Direction::Inbound {
        return Some(Arc::clone(&snapshot.inbound.route));
    }
    let is_routed = downstream.intercepted.as_ref().is_none_or(Intercepted::is_routed);
    let found = is_routed.then(|| snapshot.table.find(&view(&request.head, &request.info))).flatten();
    let found = found.and_then(|index| snapshot.routes.get(index)).map(Arc::clone);
    found.or_else(|| downstream.intercepted.as_ref()?.route(snapshot))
}

/// Counts a request that is about to be routed with `snapshot`, and stores it if it is sampled.
fn sample_request(snapshot: &MeshSnapshot, request: &ClientRequest) {
    let Downstream { worker, intercepted, side, .. } = &*request.record.downstream;
    // Other requests go to their original destination, whatever the routes are.
    let is_routed = *side == Direction::Outbound && intercepted.as_ref().is_none_or(Intercepted::is_routed);
    if is_routed && worker.recorder.should_sample(request.record.started) {
        let is_passthrough = intercepted.is_some()
            && snapshot.passthrough.as_ref().is_some_and(|passthrough| passthrough.outbound.allowed);
        let view = view(&request.head, &request.info);
        worker.recorder.record(&view, is_passthrough, &snapshot.table, &mut worker.rng.borrow_mut());
    }
}
