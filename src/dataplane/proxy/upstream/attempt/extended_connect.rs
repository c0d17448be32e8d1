//! WebSockets to HTTP/2 endpoints: extended CONNECT (RFC 8441), or the HTTP/1.1 handshake if the endpoint does not support it.

use std::{pin::pin, rc::Rc, sync::Arc};

use h2::ext::Protocol;
use http::{
    HeaderValue, Method, Request, StatusCode,
    header::{CONTENT_LENGTH, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE},
};

use super::{
    Lease, TunnelTransport, UpstreamRequest, UpstreamResponse, add_hop_headers, run_http1, send_error,
    with_deadline,
};
use crate::{
    message::{
        body::RequestBody,
        deadline::Deadline,
        error::ProxyError,
        headers,
        upgrade::{WEBSOCKET, handshake},
    },
    upstream::pool::{EndpointPool, H2Lease},
};
use outrigger_rt::clock;
use outrigger_snapshot::{self as snapshot, Cluster};
use outrigger_types::Mono;

/// Whether to ask this service for the tunnel over HTTP/2.
pub(crate) fn prefers_http2(cluster: &Cluster, outgoing: &UpstreamRequest) -> bool {
    cluster.params.protocol == snapshot::Protocol::Http2 && is_possible(outgoing)
}

/// Whether the request is a WebSocket handshake without a body.
pub(super) fn is_possible(outgoing: &UpstreamRequest) -> bool {
    outgoing.method == Method::GET
        && outgoing.upgrade.as_ref().is_some_and(|upgrade| upgrade.key.is_some())
        && matches!(outgoing.body, Some(RequestBody::Empty))
}

/// Makes one attempt: with extended CONNECT if the endpoint supports it, otherwise with an HTTP/1.1 handshake on a
/// separate connection. With extended CONNECT `outgoing` does not change.
pub(crate) async fn run(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    let lease = with_deadline(deadline, pin!(H2Lease::checkout(pool, cluster, outgoing.connection, started)))
        .await??;
    if !with_deadline(deadline, pin!(lease.supports_extended_connect())).await? {
        lease.on_response();
        drop(lease);
        let result = run_http1(pool, cluster, outgoing, deadline, started).await;
        return result.map_err(ProxyError::into_upgrade_failure);
    }
    let Some(key) = outgoing.upgrade.as_ref().and_then(|upgrade| upgrade.key.clone()) else {
        return Err(ProxyError::bad_upgrade());
    };
    let (mut head, ()) = Request::new(()).into_parts();
    head.uri = outgoing.head.uri.clone();
    head.headers = outgoing.head.headers.clone();
    headers::set_http2_target(
        &mut head,
        cluster.tls.scheme(),
        &outgoing.authority,
        &cluster.params.name,
        false,
    )
    .map_err(ProxyError::bad_rewrite)?;
    head.method = Method::CONNECT;
    for name in [SEC_WEBSOCKET_KEY, CONTENT_LENGTH] {
        head.headers.remove(name);
    }
    head.extensions.insert(Protocol::from_static(WEBSOCKET));
    let request_sent_at = clock::now();
    add_hop_headers(&mut head.headers, outgoing, deadline, request_sent_at);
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
    Ok(Box::new(UpstreamResponse {
        response,
        lease: Lease::Http2(lease),
        tunnel,
        admission: None,
        outcome: None,
        started,
        request_sent_at,
        head_received_at: clock::now(),
    }))
}
