//! Attempts at an endpoint with `protocol: auto`, for a client that may know that the endpoint speaks only HTTP/2.

use std::{ops::ControlFlow, pin::pin, rc::Rc, sync::Arc};

use http::{Response, StatusCode, header};

use super::{
    UpstreamRequest, UpstreamResponse, extended_connect, run_http1, run_http2, send_http2, with_deadline,
};
use crate::{
    message::{body::RequestBody, deadline::Deadline, error::ProxyError},
    upstream::pool::{EndpointPool, H1Lease, H2Lease},
};
use outrigger_policy::retry::Failure;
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
    let result = run_http1(pool, cluster, outgoing, deadline, started).await;
    if result.is_err() {
        // The endpoint may have closed that connection for another reason, or have been replaced.
        pool.doubt_protocol();
    }
    if !may_be_rejection(&result) {
        return result;
    }
    boxed(|| after_rejection(result, pool, cluster, outgoing, deadline, started)).await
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

/// Sends the request over HTTP/2, which the endpoint has just accepted in a test. So silence now is no rejection.
async fn after_test(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    pool.doubt_protocol();
    if outgoing.upgrade.is_none() {
        return run_http2(pool, cluster, outgoing, deadline, started).await;
    }
    let response = if_accepted(pool, cluster, outgoing, deadline, started).await?;
    response.ok_or_else(|| ProxyError::malformed("the endpoint rejects HTTP/1.1"))
}

/// Prepares the first request on an HTTP/1.1 connection, so that [`after_rejection`] has its body. Returns false if that lacks
/// the memory, and the request must go through [`test_first`].
pub(super) fn may_try_http1(pool: &EndpointPool, cluster: &Cluster, outgoing: &UpstreamRequest) -> bool {
    let Some(body) = outgoing.body.as_ref().filter(|_| !pool.negotiates_version(cluster)) else {
        return true;
    };
    body.open_reserve();
    body.claim_reserve()
}

/// Sends the request over HTTP/2 if the endpoint speaks nothing else. Otherwise returns a connection in place of `unused`.
pub(super) async fn test_first(
    unused: H1Lease,
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<ControlFlow<Box<UpstreamResponse>, H1Lease>, ProxyError> {
    // A server that handles one connection at a time would not get to the test.
    drop(unused);
    // The timeouts for a response do not start by themselves while the body is unread.
    let (patience, expired) = deadline.response_timeout();
    let tested = with_deadline(deadline, pin!(pool.may_need_http2(cluster, patience))).await?;
    if tested.ok_or_else(|| ProxyError::timeout(expired))? {
        outgoing.body.iter().for_each(RequestBody::close_reserve);
        return after_test(pool, cluster, outgoing, deadline, started).await.map(ControlFlow::Break);
    }
    let checkout =
        H1Lease::checkout(pool, cluster, outgoing.connection, outgoing.client.as_ref(), clock::now());
    with_deadline(deadline, pin!(checkout)).await?.map(ControlFlow::Continue)
}

/// Takes note of the first `response` on an HTTP/1.1 connection.
pub(super) fn on_first_response<B>(response: &Response<B>, outgoing: &UpstreamRequest) {
    if !is_fixed_400(response) {
        outgoing.body.iter().for_each(RequestBody::close_reserve);
    }
}

/// Kestrel rejects HTTP/1.1 with a 400 that lacks the `date` of an application's response (RFC 9110 §6.6.1).
fn is_fixed_400<B>(response: &Response<B>) -> bool {
    response.status() == StatusCode::BAD_REQUEST
        && !response.headers().contains_key(header::DATE)
        && response.headers().get(header::CONNECTION).is_some_and(|value| value == "close")
}

/// Whether an attempt over HTTP/1.1 has ended as it does at a server that speaks only HTTP/2. Most of them close the connection.
pub(super) fn may_be_rejection(result: &Result<Box<UpstreamResponse>, ProxyError>) -> bool {
    match result {
        Ok(received) => is_fixed_400(&received.response),
        Err(error) => error.flag == Flag::UpstreamReset && !error.was_stale,
    }
}

/// Whether only the test can save the request, so that waiting for a silent endpoint delays no retry at another one.
fn is_worth_waiting(result: &Result<Box<UpstreamResponse>, ProxyError>, outgoing: &UpstreamRequest) -> bool {
    let Some(body) = outgoing.body.as_ref().filter(|body| body.is_kept()) else { return false };
    let Err(error) = result else { return true };
    let may_be_retried = match error.failure {
        Failure::NothingSent => outgoing.may_retry,
        Failure::NoResponseByte => outgoing.attempt <= outgoing.retries_after_reset && body.is_replayable(),
        _ => false,
    };
    !may_be_retried && !error.has_served_http1
}

/// Sends a request again if its endpoint speaks only HTTP/2. Otherwise returns the `result` of its attempt over HTTP/1.1.
pub(super) async fn after_rejection(
    result: Result<Box<UpstreamResponse>, ProxyError>,
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    if outgoing.body.as_ref().and_then(RequestBody::upload).is_some_and(|upload| upload.fault().is_some()) {
        return result;
    }
    let patience = is_worth_waiting(&result, outgoing).then(|| deadline.response_timeout().0);
    let tested = with_deadline(deadline, pin!(pool.speaks_only_http2(cluster, patience))).await;
    outgoing.body.iter().for_each(RequestBody::close_reserve);
    if !matches!(tested, Ok(true)) {
        return result;
    }
    pool.doubt_protocol();
    if !outgoing.body.as_ref().is_some_and(RequestBody::is_kept) {
        return result;
    }
    if let Some(RequestBody::Replayable(replay)) = &outgoing.body {
        // The connection of a response might go on reading the body, beyond what is kept.
        drop(replay.for_attempt());
    }
    drop(result);
    after_test(pool, cluster, outgoing, deadline, started).await
}
