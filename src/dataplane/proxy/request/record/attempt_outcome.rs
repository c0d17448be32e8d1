//! Evaluates the response to an attempt: whether it failed, how far it got, and when to retry.

use std::time::Duration;

use http::{HeaderValue, StatusCode, header, request::Parts};
use http_body::{Body as _, SizeHint};

use crate::{
    message::{
        error::ProxyError,
        headers::{FLAG_HEADER, LISTENER_HEADER, OUTBOUND_LISTENER, PROXY_STATUS},
        hints,
    },
    upstream::attempt::{UpstreamRequest, UpstreamResponse},
};
use outrigger_policy::{
    classify::{GRPC_STATUS, Outcome},
    queue::Declined,
    retry::{Failure, MAX_RETRY_AFTER},
    usual::RequestKind,
};
use outrigger_snapshot::Admission;
use outrigger_telemetry::metrics::RetryReason;
use outrigger_types::{Direction, Flag, Mono};

/// The flags of replies to requests that the application may have processed.
pub(crate) const MAY_HAVE_RUN: [Flag; 4] =
    [Flag::UpstreamReset, Flag::UpstreamTimeout, Flag::Deadline, Flag::Internal];

/// Removes a flag that says "not processed", unless it comes straight from an inbound listener. Otherwise an application passes
/// on the reply to a call of its own, and may well have processed this request. Must run before anything reads the flag.
pub(crate) fn screen_flag(upstream: &mut UpstreamResponse, side: Direction, grpc: bool) {
    let Some(flag) = sidecar_flag(upstream, grpc) else { return };
    let may_have_run = is_one_of(flag, &MAY_HAVE_RUN);
    let headers = upstream.response.headers_mut();
    let is_relayed = headers.remove(LISTENER_HEADER).is_some() || side == Direction::Inbound;
    if is_relayed && !may_have_run {
        headers.remove(FLAG_HEADER);
    } else if side == Direction::Outbound {
        headers.insert(LISTENER_HEADER, OUTBOUND_LISTENER);
    }
}

/// Returns the response as a failure, if a route may want to retry it.
pub(crate) fn classify(upstream: &UpstreamResponse, grpc: bool) -> Option<Failure> {
    let status = upstream.response.status();
    if let Some(failure) = sidecar_flag(upstream, grpc).and_then(reported_failure) {
        return Some(if reports_bad_response(upstream) { Failure::Final } else { failure });
    }
    if grpc && status == StatusCode::OK {
        // Only a response without messages has its status here; others cannot be retried, because they have already
        // begun.
        let code = upstream.response.headers().get(GRPC_STATUS)?.to_str().ok()?.parse().ok()?;
        return (code != 0_u8).then_some(Failure::GrpcStatus(code));
    }
    (status.is_client_error() || status.is_server_error()).then_some(Failure::Status(status))
}

/// Returns the kind of a request, unless it is an upload, whose time is its client's.
#[inline]
pub(crate) fn kind_of(head: &Parts, size: SizeHint, grpc: bool) -> Option<RequestKind> {
    /// Largest body that arrives in a moment on any usable link.
    const MAX_SMALL_BODY: u64 = 64 * 1024;
    // gRPC never announces a size.
    let is_upload = !grpc && size.upper().is_none_or(|size| size > MAX_SMALL_BODY);
    (!is_upload).then(|| RequestKind::of(&head.method, &head.uri))
}

/// Like [`kind_of`], for a request that is about to be sent.
pub(crate) fn timed_kind(outgoing: &UpstreamRequest) -> Option<RequestKind> {
    kind_of(&outgoing.head, outgoing.body.size_hint(), outgoing.grpc)
}

/// Returns why the sidecar of the endpoint has declined the request, if it has. No application can say so: its sidecar removes
/// that flag, and so does [`screen_flag`] if the application passes on a reply that it got.
#[inline]
pub(crate) fn declined(upstream: &UpstreamResponse, grpc: bool) -> Option<Declined> {
    sidecar_flag(upstream, grpc).filter(|flag| is_flag(flag, Flag::Overload))?;
    upstream.response.headers().get(&hints::QUEUE).map(|reason| Declined::decode(reason.as_bytes()))
}

/// Records the head of a response to a request of the sidecar itself. The caller records the end of the body.
pub(crate) fn record_head(admission: &mut Admission, upstream: &UpstreamResponse) {
    let (status, headers) = (upstream.response.status(), upstream.response.headers());
    admission.on_head(status, Outcome::of_response(status, headers), None, upstream.head_received_at);
}

/// Records an attempt without a response.
pub(crate) fn record_error(mut admission: Admission, error: &ProxyError, now: Mono) {
    match error.outcome() {
        Some(_) if error.is_timeout() => admission.on_timeout(now),
        Some(_) => admission.on_failure(now),
        None => admission.withdraw(now),
    }
}

/// Returns the retry reason for the metric.
pub(crate) fn retry_reason(
    result: &Result<Box<UpstreamResponse>, ProxyError>,
    failure: Failure,
) -> RetryReason {
    match result {
        Ok(_) if failure.is_unprocessed() => RetryReason::Refused,
        Ok(_) if failure == Failure::NoResponseByte => RetryReason::Reset,
        Ok(_) => RetryReason::Status,
        Err(error) => error.retry_reason(),
    }
}

/// Returns the failure that the endpoint's sidecar reports in its response.
fn reported_failure(flag: &HeaderValue) -> Option<Failure> {
    if is_one_of(flag, &[Flag::UpstreamConnect, Flag::NoHealthyEndpoint, Flag::Draining]) {
        // The request never reached the application.
        Some(Failure::NotConnected)
    } else if is_one_of(flag, &[Flag::Overload, Flag::UpstreamOverflow]) {
        Some(Failure::Unprocessed)
    } else {
        is_flag(flag, Flag::UpstreamReset).then_some(Failure::NoResponseByte)
    }
}

/// Whether the endpoint's sidecar got a response that it could not forward, so that the request was processed. A
/// protocol error with details is another case: the application did not understand the request.
fn reports_bad_response(upstream: &UpstreamResponse) -> bool {
    let status = upstream.response.headers().get(PROXY_STATUS).map_or(&[][..], HeaderValue::as_bytes);
    status == b"outrigger; error=http_protocol_error"
        || status.starts_with(b"outrigger; error=http_upgrade_failed")
}

/// Whether the endpoint's sidecar has no room for the idempotency key. All versions of a service share that quota.
pub(crate) fn reports_full_store(upstream: &UpstreamResponse) -> bool {
    upstream.response.status() == StatusCode::SERVICE_UNAVAILABLE && reports(upstream, STORE_FULL)
}

/// Whether the `Proxy-Status` of the response has these details.
pub(crate) fn reports(upstream: &UpstreamResponse, details: &str) -> bool {
    let status = upstream.response.headers().get(PROXY_STATUS).and_then(|value| value.to_str().ok());
    status.is_some_and(|status| status.split('"').nth(1) == Some(details))
}

/// The reason for rejecting an idempotency key when the quota is used up.
pub(crate) const STORE_FULL: &str = "idempotency_store_full";
/// The reason for rejecting a request of a canary that the sidecar does not know.
pub(crate) const CANARY_UNKNOWN: &str = "canary_unknown";

/// Returns the flag if the response comes from the endpoint's sidecar.
pub(crate) fn sidecar_flag(upstream: &UpstreamResponse, grpc: bool) -> Option<&HeaderValue> {
    // Most responses are successful and need no lookup.
    let may_be_local_reply = grpc || !upstream.response.status().is_success();
    if may_be_local_reply { upstream.response.headers().get(FLAG_HEADER) } else { None }
}

pub(crate) fn is_flag(value: &HeaderValue, flag: Flag) -> bool {
    value.as_bytes() == flag.as_str().as_bytes()
}

pub(crate) fn is_one_of(value: &HeaderValue, flags: &[Flag]) -> bool {
    flags.iter().any(|flag| is_flag(value, *flag))
}

/// Returns the delay that the endpoint asks for, for its circuit breaker and its latency average.
pub(crate) fn retry_after(upstream: &UpstreamResponse) -> Option<Duration> {
    let status = upstream.response.status();
    if !matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        return None;
    }
    let seconds = upstream.response.headers().get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok()?;
    Some(Duration::from_secs(seconds).min(MAX_RETRY_AFTER))
}
