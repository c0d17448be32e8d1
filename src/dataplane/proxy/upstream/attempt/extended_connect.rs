//! WebSockets to endpoints that may speak HTTP/2: the handshake of HTTP/1.1, or extended CONNECT (RFC 8441).

use std::{future::poll_fn, pin::pin, rc::Rc, sync::Arc};

use h2::ext::Protocol;
use http::{
    HeaderValue, Method, Request, StatusCode,
    header::{CONTENT_LENGTH, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE},
};

use super::{
    Lease, TunnelTransport, UpstreamRequest, UpstreamResponse, accepted_http2, checkout_http1, http1,
    http2::send_error, with_deadline,
};
use crate::{
    message::{
        body::RequestBody,
        deadline::Deadline,
        error::ProxyError,
        headers, hints,
        upgrade::{WEBSOCKET, handshake},
    },
    upstream::pool::{EndpointPool, H2Lease, may_reject_version},
};
use outrigger_rt::clock;
use outrigger_snapshot::{self as snapshot, Cluster};
use outrigger_types::{Flag, Mono};

/// Whether the request is a WebSocket handshake without a body.
pub(super) fn is_possible(outgoing: &UpstreamRequest) -> bool {
    outgoing.upgrade.as_ref().is_some_and(|upgrade| upgrade.key.is_some())
        && outgoing.head.method == Method::GET
        && matches!(outgoing.body, RequestBody::Empty)
}

/// Makes one attempt.
pub(super) async fn run(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    if cluster.params.protocol == snapshot::Protocol::Http2 {
        let lease = accepted_http2(pool, cluster, outgoing, deadline, started).await?;
        if let Some(lease) = lease.filter(supports_tunnels) {
            return connect(lease, cluster, outgoing, deadline, started).await;
        }
        let result = run_http1(pool, cluster, outgoing, deadline, started).await;
        return result.map_err(ProxyError::into_upgrade_failure);
    }
    // HTTP/1.1 comes first: many servers of both versions announce extended CONNECT, but route only the GET.
    let result = run_http1(pool, cluster, outgoing, deadline, started).await;
    let may_be_rejected = match &result {
        Ok(upstream) => may_reject_version(upstream.response.status()),
        Err(error) => error.flag == Flag::UpstreamReset && !error.was_stale,
    };
    if !may_be_rejected || pool.protocols.has_served_http1() || pool.leads_to_sidecar(cluster) {
        return result;
    }
    // A handshake is a GET without a body, and only one that succeeds replaces the first result.
    let Ok(Some(lease)) = accepted_http2(pool, cluster, outgoing, deadline, started).await else {
        return result;
    };
    if !supports_tunnels(&lease) {
        return result;
    }
    match connect(lease, cluster, outgoing, deadline, started).await {
        Ok(upstream) if upstream.tunnel.is_some() || result.is_err() => Ok(upstream),
        _ => result,
    }
}

async fn run_http1(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    let lease = checkout_http1(pool, cluster, outgoing, deadline).await?;
    let mut exchange = http1::Exchange::begin(lease, cluster, outgoing, deadline);
    let response = with_deadline(deadline, poll_fn(|cx| exchange.poll_response(outgoing, cx))).await?;
    exchange.finish(response, pool, cluster, outgoing, deadline, started)
}

fn supports_tunnels(lease: &H2Lease) -> bool {
    // Its SETTINGS are a response, too.
    lease.on_response();
    lease.supports_extended_connect()
}

/// Sends the handshake as extended CONNECT.
async fn connect(
    lease: H2Lease,
    cluster: &Cluster,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    let Some(key) = outgoing.upgrade.as_ref().and_then(|upgrade| upgrade.key.clone()) else {
        return Err(ProxyError::bad_upgrade());
    };
    let request_sent_at = clock::now();
    outgoing.add_hop_headers(deadline, request_sent_at);
    let (mut head, ()) = Request::new(()).into_parts();
    head.uri = outgoing.head.uri.clone();
    head.headers = outgoing.head.headers.clone();
    headers::set_http2_target(&mut head, cluster.tls.scheme(), outgoing.host(cluster))
        .map_err(ProxyError::bad_rewrite)?;
    head.method = Method::CONNECT;
    head.headers.extend(outgoing.condition.map(|condition| (hints::QUEUE.clone(), condition.encode())));
    for name in [SEC_WEBSOCKET_KEY, CONTENT_LENGTH] {
        head.headers.remove(name);
    }
    head.extensions.insert(Protocol::from_static(WEBSOCKET));
    let sent = lease.sender().open_tunnel(Request::from_parts(head, ()));
    let result = with_deadline(deadline, pin!(sent)).await?;
    let (mut response, stream) = result.map_err(|error| send_error(&lease, error))?;
    lease.on_response();
    if stream.is_some() {
        // Converted to the HTTP/1.1 form of a successful upgrade.
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert(UPGRADE, HeaderValue::from_static(WEBSOCKET));
        response.headers_mut().insert(SEC_WEBSOCKET_ACCEPT, handshake::accept(&key));
    }
    let tunnel = stream.map(|stream| TunnelTransport::Stream(Box::new(stream)));
    Ok(UpstreamResponse::new(response, Lease::Http2(lease), tunnel, started, request_sent_at))
}
