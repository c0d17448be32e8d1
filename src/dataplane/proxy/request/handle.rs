//! The phases of one request, in order: clean the head, find the route, admit the request, and forward it. `record` writes metrics
//! and logs when its response has ended.

use std::{
    cell::Cell,
    future::{poll_fn, ready},
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::Poll,
};

use http::{Method, Request, Response, Version, request::Parts};
use http_body::Body as _;

use super::{
    admit::{admit, authorize, ext_authz, stand_in},
    clean,
    client_request::ClientRequest,
    forward::{connect, cors, forward, idempotency, probe},
    record::{RequestRecord, forwarded},
    respond::{
        rejection::{self, Rejection},
        reply::Reason,
        response_body::{ResponseBody, take_tunnel},
        tunnel::TunnelPlan,
    },
    route,
};
use crate::{
    context::Downstream,
    message::{
        client_body::ClientBody,
        date,
        error::Refused,
        framing::REJECT_METHOD,
        headers::{self, RequestInfo},
        http1::IncomingBody,
        http2_request,
        incoming::Incoming,
        interim::InterimSink,
        upgrade::Upgrade,
    },
};
use outrigger_rt::{Reused, boxed, clock};
use outrigger_snapshot::MeshSnapshot;

/// [`serve`] for HTTP/1, where only a response head can announce that the connection closes. A request that turns the connection
/// into a tunnel leaves the tunnel in `tunnel_slot`.
pub(crate) fn serve_http1<'a>(
    connection: &'a Rc<Downstream>,
    request: Request<IncomingBody>,
    tunnel_slot: &'a Cell<Option<Box<TunnelPlan>>>,
) -> impl Future<Output = Response<ResponseBody>> + Unpin + 'a {
    let is_http10 = request.version() == Version::HTTP_10;
    // On the heap, so that an idle connection does not reserve memory for a request.
    let mut serving = Reused::new(|| serve(Rc::clone(connection), request.map(Incoming::Http1)));
    poll_fn(move |cx| {
        let mut served = Pin::new(&mut serving).poll(cx);
        if let Poll::Ready(response) = &mut served {
            prepare_for_http1(connection, response, is_http10);
            take_tunnel(response, tunnel_slot);
        }
        served
    })
}

fn prepare_for_http1(connection: &Downstream, response: &mut Response<ResponseBody>, is_http10: bool) {
    connection.state.begin_response();
    connection.state.ends_by_close.set(is_http10 && response.body().size_hint().exact().is_none());
    // Without a 100, it is not known whether the body or the next request follows.
    if connection.state.expectation.decline() || connection.state.wants_graceful() {
        headers::set_connection_close(response);
    }
    date::add(response.headers_mut(), connection.worker.wall_at(connection.worker.clock.get()));
}

/// Handles one request. Never fails: an error becomes a reply that names the hop at fault. Dropping the future, because
/// the client disconnected, cancels the request at the endpoint.
pub(crate) async fn serve(downstream: Rc<Downstream>, request: Request<Incoming>) -> Response<ResponseBody> {
    // What is rare is boxed, so that the future of every request does not include its size.
    let mut snapshot = downstream.worker.snapshot.load();
    let mut request = match begin(downstream, &snapshot, request) {
        Ok(request) => request,
        Err(other) => return other.await,
    };
    if request.info.expects_continue {
        let Downstream { state, limits, .. } = &*request.record.downstream;
        let client =
            InterimSink::new(state, limits.header_case, request.head.version, request.body.incoming());
        request.body.expect_continue(client);
    }
    if request.record.downstream.only_probes {
        return boxed(|| probe::serve(&snapshot, request)).await;
    }
    let admitting = async {
        if request.info.hints.called_service.is_some() {
            snapshot = boxed(|| stand_in::check(Arc::clone(&snapshot), &request))
                .await
                .map_err(|reason| Rejection::for_route(&snapshot.inbound.route, reason))?;
        }
        let route = route::find(&mut snapshot, &mut request).await?;
        admit(&snapshot, &route, &mut request).await.map(|()| route)
    };
    let route = match admitting.await {
        Ok(route) => route,
        Err(rejection) => return rejection.with_cors(&request.head.headers).into_response(request.record),
    };
    // A long request must not keep an old configuration in memory.
    drop(snapshot);
    let cookies = std::mem::take(&mut request.authorizer_cookies);
    let mut response = if let Some(params) = &route.traffic.cors {
        boxed(|| cors::serve(&route, params, request)).await
    } else if let Some(params) = idempotency::params_for(&route, &request) {
        boxed(|| idempotency::serve(route, request, params)).await
    } else {
        forward(&route, request).await
    };
    if !cookies.is_empty() {
        ext_authz::set_cookies(cookies, response.headers_mut());
    }
    response
}

/// Returns the request for the phases that follow, or what answers it instead.
fn begin(
    downstream: Rc<Downstream>,
    snapshot: &Arc<MeshSnapshot>,
    request: Request<Incoming>,
) -> Result<Box<ClientRequest>, Responding> {
    let (mut head, body) = request.into_parts();
    let body = ClientBody::new(body, head.version);
    let mut record = RequestRecord::begin(downstream, &head, clock::now());
    match prepare(snapshot, &mut head, &mut record) {
        Ok(Some(mut info)) => {
            if let Incoming::Http2(body) = body.incoming() {
                body.client().inspect(|stream| stream.hints.get().add_to(&mut info.hints));
            }
            Ok(Box::write(
                Box::new_uninit(),
                ClientRequest {
                    head,
                    info,
                    body,
                    record,
                    closes_connection: false,
                    authorizer_cookies: Vec::new(),
                },
            ))
        }
        Ok(None) => {
            let snapshot = Arc::clone(snapshot);
            Err(Box::pin(async move {
                let _body = body;
                connect::serve(&mut head, &snapshot, record).await
            }))
        }
        Err(rejection) => Err(Box::pin(ready(rejection.into_response(record)))),
    }
}

type Responding = Pin<Box<dyn Future<Output = Response<ResponseBody>>>>;

/// Cleans the head and identifies the request. Returns `None` for a CONNECT, which opens a tunnel.
fn prepare(
    snapshot: &MeshSnapshot,
    head: &mut Parts,
    record: &mut RequestRecord,
) -> Result<Option<RequestInfo>, Box<Rejection>> {
    let is_http2 = head.version == Version::HTTP_2;
    if let Some(entry) = &record.downstream.entry {
        clean::drop_hints(&entry.params, &mut head.headers);
    }
    if !is_http2 && head.method.as_str() == REJECT_METHOD {
        return Err(rejection::from_guard(snapshot, record));
    }
    if let Some(reason) = rejection::check_permission(&record.downstream, record.started) {
        return Err(rejection::refuse(snapshot, reason, &mut head.headers, record));
    }
    if is_http2 {
        let limits = (&*record.downstream.limits).into();
        http2_request::check_head(head, limits).map_err(|refused| refuse(snapshot, refused, head, record))?;
    }
    authorize::keep_sent_headers(snapshot, head, record);
    let mut websocket = None;
    if head.method == Method::CONNECT {
        websocket = Upgrade::from_extended_connect(&mut record.downstream.worker.rng.borrow_mut(), head);
        if websocket.is_none() {
            return Ok(None);
        }
    }
    let downstream = &record.downstream;
    let caller = downstream.caller.as_ref().map(|caller| [&caller.xfcc, &caller.source]);
    let info = clean::head(snapshot, &downstream.client(), caller, websocket, head)
        .map_err(|refused| refuse(snapshot, refused, head, record))?;
    forwarded::set_for_redirected(&record.downstream, &mut head.headers);
    record.identify(&mut head.headers, &snapshot.tracing);
    record.authority = Some(info.authority.clone());
    Ok(Some(info))
}

/// Counts and rejects a request whose head is not acceptable.
fn refuse(
    snapshot: &MeshSnapshot,
    refused: Refused,
    head: &mut Parts,
    record: &mut RequestRecord,
) -> Box<Rejection> {
    record.downstream.worker.listener_metrics(record.downstream.side).record_rejection(refused.reason);
    rejection::refuse(snapshot, Reason::refused(refused), &mut head.headers, record)
}
