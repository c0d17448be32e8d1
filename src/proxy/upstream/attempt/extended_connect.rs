//! WebSockets to HTTP/2 endpoints: extended CONNECT (RFC 8441), or the HTTP/1.1 handshake if the endpoint does not support it.

use std::{pin::pin, rc::Rc, sync::Arc};

use h2::ext::Protocol;
use http::{
    HeaderValue, Method, Request, StatusCode,
    header::{CONTENT_LENGTH, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE},
};

use super::{Lease, Opening, UpstreamRequest, UpstreamResponse, run_http1, stamp, within};
use crate::{
    proxy::{
        message::{
            body::RequestBody,
            deadline::Deadline,
            error::ProxyError,
            headers,
            upgrade::{WEBSOCKET, handshake},
        },
        upstream::pool::{EndpointPool, H2Lease},
    },
    rt::clock,
    snapshot::{self, Cluster},
    types::Mono,
};

/// Whether to ask this service for the tunnel over HTTP/2. That is only possible for WebSockets, and for requests
/// without a body.
pub(crate) fn prefers_http2(cluster: &Cluster, outgoing: &UpstreamRequest) -> bool {
    cluster.params.protocol == snapshot::Protocol::Http2
        && outgoing.method == Method::GET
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
    began: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    let lease =
        within(deadline, pin!(H2Lease::checkout(pool, cluster, outgoing.connection, began))).await??;
    if !within(deadline, pin!(lease.takes_extended_connect())).await? {
        lease.answered();
        drop(lease);
        let answered = run_http1(pool, cluster, outgoing, deadline, began).await;
        return answered.map_err(ProxyError::of_upgrade);
    }
    let Some(key) = outgoing.upgrade.as_ref().and_then(|upgrade| upgrade.key.clone()) else {
        return Err(ProxyError::bad_upgrade());
    };
    let (mut head, ()) = Request::new(()).into_parts();
    head.uri = outgoing.head.uri.clone();
    head.headers = outgoing.head.headers.clone();
    headers::address_http2(&mut head, cluster.tls.scheme(), &outgoing.authority, &cluster.params.name, false)
        .map_err(ProxyError::bad_rewrite)?;
    head.method = Method::CONNECT;
    for name in [SEC_WEBSOCKET_KEY, CONTENT_LENGTH] {
        head.headers.remove(name);
    }
    head.extensions.insert(Protocol::from_static(WEBSOCKET));
    let sent_up = clock::now();
    stamp(&mut head.headers, outgoing, deadline, sent_up);
    let sent = lease.sender().open_tunnel(Request::from_parts(head, ()));
    let answered = within(deadline, pin!(sent)).await?;
    let (mut response, stream) =
        answered.map_err(|error| ProxyError::stream(error, false, lease.is_reused()))?;
    lease.answered();
    if stream.is_some() {
        // Converted to the HTTP/1.1 form of a successful upgrade.
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert(UPGRADE, HeaderValue::from_static(WEBSOCKET));
        response.headers_mut().insert(SEC_WEBSOCKET_ACCEPT, handshake::accept(&key));
    }
    let tunnel = stream.map(|stream| Opening::Stream(Box::new(stream)));
    Ok(Box::new(UpstreamResponse {
        response,
        lease: Lease::Http2(lease),
        tunnel,
        admission: None,
        began,
        sent_up,
        head_came: clock::now(),
    }))
}
