//! Attempts at an endpoint with `protocol: auto`, for a client that may know that the endpoint speaks only HTTP/2.

use std::{pin::pin, rc::Rc, sync::Arc, time::Duration};

use http_body::Body;

use super::{UpstreamRequest, UpstreamResponse, extended_connect, run_http1, send_http2, with_deadline};
use crate::{
    message::{body::RequestBody, deadline::Deadline, error::ProxyError},
    upstream::pool::{EndpointPool, H1Lease, H2Lease},
};
use outrigger_rt::{boxed, clock};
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

/// Uses HTTP/1.1 only if the endpoint has rejected the preface of HTTP/2.
pub(super) async fn offer_http2(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    if !pool.lacks_http2()
        && let Some(response) = if_accepted(pool, cluster, outgoing, deadline, started).await?
    {
        return Ok(response);
    }
    let error = match run_http1(pool, cluster, outgoing, deadline, started).await {
        Ok(response) => return Ok(response),
        Err(error) => error,
    };
    // The endpoint may have closed that connection for another reason, or have been replaced.
    pool.doubt_protocol();
    boxed(|| after_failure(error, pool, cluster, outgoing, deadline, started)).await
}

/// Sends the request over HTTP/2 once the endpoint has accepted the preface; `None` if it has not.
async fn if_accepted(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Option<Box<UpstreamResponse>>, ProxyError> {
    let lease = with_deadline(deadline, pin!(H2Lease::checkout(pool, cluster, outgoing.connection, started)))
        .await??;
    if !with_deadline(deadline, pin!(lease.is_accepted())).await? {
        return Ok(None);
    }
    if outgoing.upgrade.is_none() {
        return send_http2(lease, cluster, outgoing, deadline, started).await.map(Some);
    }
    drop(lease);
    boxed(|| extended_connect::run(pool, cluster, outgoing, deadline, started)).await.map(Some)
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
    if_accepted(pool, cluster, outgoing, deadline, started).await?.ok_or(error)
}

/// How long the request must [`listen`] on its new connection, if [`after_failure`] might be unable to send it again.
pub(super) fn time_to_listen(
    pool: &EndpointPool,
    cluster: &Cluster,
    outgoing: &UpstreamRequest,
) -> Option<Duration> {
    let size = outgoing.body.as_ref().filter(|_| applies(cluster, outgoing))?.size_hint().upper();
    if outgoing.may_retry && size.is_some_and(|size| size <= KEPT_BODY) {
        return None;
    }
    let (now, first) = (clock::now(), &pool.only_http2.listened_since);
    first.update(|first| first.or(Some(now)));
    if first.get().is_some_and(|first| now.since(first) < FIRST_GREETING_TIMEOUT) {
        return Some(FIRST_GREETING_TIMEOUT);
    }
    // Another program may have taken the port. A streamed body is mostly small, and must not always be delayed for that.
    size.is_some_and(|size| size > KEPT_BODY)
        .then_some(GREETING_TIMEOUT)
        .filter(|_| pool.has_one_connection())
}

/// Lets the endpoint speak first, as most servers do that speak only HTTP/2.
///
/// # Errors
/// If it has spoken, or has closed the connection.
pub(super) async fn listen(lease: &H1Lease, time: Duration) -> Result<(), ProxyError> {
    tokio::time::sleep(time).await;
    if lease.is_idle() { Ok(()) } else { Err(ProxyError::spoke_first()) }
}

/// By default, a body of this size is kept for retries.
const KEPT_BODY: u64 = 64 * 1024;
/// For the first such requests of each worker to an endpoint, and for later ones.
const FIRST_GREETING_TIMEOUT: Duration = Duration::from_millis(100);
const GREETING_TIMEOUT: Duration = Duration::from_millis(20);
