//! Attempts at an endpoint with `protocol: auto`, for a client that may know that the endpoint speaks only HTTP/2.

use std::{pin::pin, rc::Rc, sync::Arc, time::Duration};

use http_body::Body;

use super::{UpstreamRequest, UpstreamResponse, extended_connect, run_http1, send_http2, with_deadline};
use crate::{
    message::{body::RequestBody, deadline::Deadline, error::ProxyError},
    upstream::pool::{EndpointPool, H1Lease, H2Lease},
};
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, Protocol};
use outrigger_types::{Flag, Mono};

/// Whether this module concerns the request. WebSockets pass between sidecars as HTTP/1.1, whatever their client uses.
#[inline]
pub(super) fn applies(cluster: &Cluster, outgoing: &UpstreamRequest) -> bool {
    cluster.params.protocol == Protocol::Auto
        && if outgoing.upgrade.is_some() {
            extended_connect::is_possible(outgoing)
        } else {
            outgoing.from_http2
        }
}

/// Whether such a request begins with [`offer_http2`].
#[inline]
pub(super) fn prefers_http2(pool: &EndpointPool, outgoing: &UpstreamRequest) -> bool {
    (outgoing.keeps_http2 && outgoing.upgrade.is_none()) || pool.only_http2.is_known()
}

/// Uses HTTP/1.1 only if the endpoint has rejected the preface of HTTP/2. The request is sent when that is known, so only once.
pub(super) async fn offer_http2(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    if !pool.lacks_http2() {
        if outgoing.upgrade.is_some() {
            return extended_connect::run(pool, cluster, outgoing, deadline, started).await;
        }
        let lease =
            with_deadline(deadline, pin!(H2Lease::checkout(pool, cluster, outgoing.connection, started)))
                .await??;
        if with_deadline(deadline, pin!(lease.is_accepted())).await? {
            return send_http2(lease, cluster, outgoing, deadline, started).await;
        }
    }
    // The endpoint may have closed that connection for another reason, or have been replaced.
    run_http1(pool, cluster, outgoing, deadline, started).await.inspect_err(|_| pool.doubt_protocol())
}

/// Sends a request that has failed with `error` over HTTP/1.1 again, if its endpoint speaks only HTTP/2.
pub(super) async fn after_failure(
    error: ProxyError,
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    let is_clients_fault =
        outgoing.body.as_ref().and_then(RequestBody::upload).is_some_and(|upload| upload.fault().is_some());
    if error.flag != Flag::UpstreamReset || error.was_stale || is_clients_fault {
        return Err(error);
    }
    let tested = with_deadline(deadline, pin!(pool.speaks_only_http2(cluster, clock::now()))).await;
    if !matches!(tested, Ok(true)) {
        return Err(error);
    }
    pool.doubt_protocol();
    if !outgoing.body.as_ref().is_some_and(RequestBody::is_replayable) {
        return Err(error);
    }
    offer_http2(pool, cluster, outgoing, deadline, started).await
}

/// Whether the request must [`listen`] on its new connection, because [`after_failure`] might be unable to send it again.
pub(super) fn must_listen(pool: &EndpointPool, cluster: &Cluster, outgoing: &UpstreamRequest) -> bool {
    let is_small = |body: &RequestBody| body.size_hint().upper().is_some_and(|size| size <= SMALL_BODY);
    applies(cluster, outgoing)
        && !outgoing.keeps_http2
        && pool
            .only_http2
            .listened_since
            .get()
            .is_none_or(|first| clock::now().since(first) < GREETING_TIMEOUT)
        && !(outgoing.may_retry && outgoing.body.as_ref().is_some_and(is_small))
}

/// Lets the endpoint speak first, as most servers do that speak only HTTP/2.
///
/// # Errors
/// If it has spoken, or has closed the connection.
pub(super) async fn listen(pool: &EndpointPool, lease: &H1Lease) -> Result<(), ProxyError> {
    pool.only_http2.listened_since.update(|first| first.or(Some(clock::now())));
    tokio::time::sleep(GREETING_TIMEOUT).await;
    if lease.is_idle() { Ok(()) } else { Err(ProxyError::spoke_first()) }
}

/// By default, a body of this size is kept for retries.
const SMALL_BODY: u64 = 16 * 1024;
/// Only the first such requests of each worker to an endpoint wait for this long.
const GREETING_TIMEOUT: Duration = Duration::from_millis(100);
