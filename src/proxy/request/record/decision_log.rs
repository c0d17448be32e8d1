//! Debug log of single requests: each decision is one log line with the request ID. At level `debug`, with its own
//! target `outrigger::request`; if disabled, each call costs one comparison. The results of attempts are also recorded
//! here for the spans.

use std::time::Duration;

use super::RequestRecord;
use crate::{
    proxy::{message::error::ProxyError, upstream::attempt::UpstreamResponse},
    snapshot::{Cluster, Endpoint},
    telemetry::{access_log::Failure, metrics::RetryReason},
    types::{RetryDenied, text_enum},
};

const TARGET: &str = "outrigger::request";

text_enum! {
    /// Why an endpoint was chosen.
    pub(crate) enum Choice {
        /// Session affinity.
        Affinity = "affinity",
        /// Load balancing.
        Balanced = "balanced",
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
pub(super) fn routed(record: &RequestRecord, service: &str) {
    tracing::debug!(target: TARGET, request_id = record.id_text(), route = record.route_name(), service, "route chosen");
}

#[inline]
pub(crate) fn chosen(record: &RequestRecord, endpoint: &Endpoint, why: Choice) {
    tracing::debug!(
        target: TARGET, request_id = record.id_text(), attempt = record.attempts + 1, endpoint = %endpoint.label,
        why = why.as_str(), in_flight = endpoint.live.in_flight(), "endpoint chosen"
    );
}

#[inline]
pub(crate) fn tried(record: &mut RequestRecord, result: &Result<Box<UpstreamResponse>, ProxyError>) {
    record.tried(result);
    match result {
        Ok(answer) => tracing::debug!(
            target: TARGET, request_id = record.id_text(), attempt = record.attempts,
            status = answer.response.status().as_u16(),
            took_ms = millis(answer.head_came.since(answer.began)), "response received"
        ),
        Err(error) => tracing::debug!(
            target: TARGET, request_id = record.id_text(), attempt = record.attempts, reason = error.reason, %error,
            "attempt failed"
        ),
    }
}

#[inline]
pub(crate) fn again(record: &RequestRecord, reason: RetryReason, wait: Duration) {
    tracing::debug!(
        target: TARGET, request_id = record.id_text(), reason = reason.as_str(), wait_ms = millis(wait),
        "retrying"
    );
}

#[inline]
pub(crate) fn given_up(record: &mut RequestRecord, cluster: &Cluster, denied: RetryDenied) {
    record.given_up(denied);
    tracing::debug!(
        target: TARGET, request_id = record.id_text(), service = %cluster.params.name, reason = denied.as_str(),
        "not retrying"
    );
}

#[inline]
pub(super) fn ended(record: &RequestRecord, failure: Option<&Failure>, took: Duration) {
    tracing::debug!(
        target: TARGET, request_id = record.id_text(), attempts = record.attempts, status = record.status,
        hop = failure.map(|failure| failure.hop.as_str()), reason = failure.map(|failure| failure.reason),
        took_ms = millis(took), "request ended"
    );
}
