//! Debug log of single requests: each decision is one log line with the request ID. At level `debug`, with its own
//! target `outrigger::request`; if disabled, each call costs one comparison. The results of attempts are also recorded
//! here for the spans and the journal.

use std::time::Duration;

use super::RequestRecord;
use crate::{message::error::ProxyError, upstream::attempt::UpstreamResponse};
use outrigger_snapshot::{Cluster, Endpoint};
use outrigger_telemetry::{access_log::Failure, metrics::RetryReason};
use outrigger_types::{RetryDenied, text_enum};

const TARGET: &str = "outrigger::request";

text_enum! {
    /// Why an endpoint was chosen.
    pub(crate) enum Choice {
        /// Session affinity.
        Affinity = "affinity",
        /// Load balancing.
        Balanced = "balanced",
        /// To find out whether its open requests block it.
        Test = "test",
        /// Load balancing among endpoints that were already tried, because the others are not available.
        Again = "tried_again",
        /// Although it is not available, because there is no other.
        LastResort = "last_resort",
    }
}

/// Rounds to microseconds, as in the access log.
fn millis(time: Duration) -> f64 {
    time.as_micros() as f64 / 1e3
}

#[inline]
pub(super) fn route_chosen(record: &RequestRecord, service: &str) {
    tracing::debug!(target: TARGET, request_id = record.request_id_str(), route = record.route_name(), service, "route chosen");
}

#[inline]
pub(crate) fn endpoint_chosen(record: &RequestRecord, endpoint: &Endpoint, choice: Choice) {
    tracing::debug!(
        target: TARGET, request_id = record.request_id_str(), attempt = record.attempts + 1, endpoint = %endpoint.label,
        why = choice.as_str(), in_flight = endpoint.live.in_flight(), "endpoint chosen"
    );
}

#[inline]
pub(crate) fn attempt_ended(record: &mut RequestRecord, result: &Result<Box<UpstreamResponse>, ProxyError>) {
    record.on_attempt_result(result);
    match result {
        Ok(upstream) => tracing::debug!(
            target: TARGET, request_id = record.request_id_str(), attempt = record.attempts,
            status = upstream.response.status().as_u16(),
            took_ms = millis(upstream.head_received_at.since(upstream.started)), "response received"
        ),
        Err(error) => tracing::debug!(
            target: TARGET, request_id = record.request_id_str(), attempt = record.attempts, reason = error.reason, %error,
            "attempt failed"
        ),
    }
}

#[inline]
pub(crate) fn retrying(record: &RequestRecord, reason: RetryReason, delay: Duration) {
    tracing::debug!(
        target: TARGET, request_id = record.request_id_str(), reason = reason.as_str(), wait_ms = millis(delay),
        "retrying the request"
    );
}

#[inline]
pub(crate) fn retry_denied(record: &mut RequestRecord, cluster: &Cluster, denied: RetryDenied) {
    record.on_retry_denied(denied);
    record.trail.not_retried = Some(denied);
    tracing::debug!(
        target: TARGET, request_id = record.request_id_str(), service = %cluster.params.name, reason = denied.as_str(),
        "not retrying the request"
    );
}

#[inline]
pub(super) fn request_ended(record: &RequestRecord, failure: Option<&Failure>, elapsed: Duration) {
    tracing::debug!(
        target: TARGET, request_id = record.request_id_str(), attempts = record.attempts, status = record.status,
        hop = failure.map(|failure| failure.hop.as_str()), reason = failure.map(|failure| failure.reason),
        took_ms = millis(elapsed), "request ended"
    );
}
