//! Spans: which requests are exported, the content of spans, and the queue to the task that sends them to a collector
//! (`diagnostics::span_export`). A worker encodes a span as OTLP when the request ends, so that no request data has to be kept;
//! a span in the queue has a few hundred bytes. If the queue is full, spans are dropped and counted.

mod collector;
mod conventions;
mod encode;
mod queue;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use self::{
    collector::{CollectorParams, CollectorUrl, OtlpProtocol},
    conventions::{AttemptSpan, CallKind, QueueSpan, RequestInfo, ServerSpan, SpanTimes, is_abort},
    encode::{EncodedSpan, SpanSource, encode_request},
    queue::{SpanQueue, SpanReceiver, SpanWriter, span_queue},
};
use super::trace::SpanRules;

/// Settings from `telemetry.tracing.export`.
#[derive(Clone, Debug, PartialEq)]
pub struct SpanParams {
    /// Selects the requests to export.
    pub rules: SpanRules,
    /// Collector that receives the spans.
    pub collector: CollectorParams,
    /// Attributes of this sidecar that all its spans have, sorted by name.
    pub resource: Vec<(String, String)>,
}

/// Settings for batches of spans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchParams {
    /// Maximum number of queued spans; further ones are dropped.
    pub queue: usize,
    /// Maximum number of spans in a batch. A full batch is sent without `delay`.
    pub size: usize,
    /// Maximum time that a span waits for others.
    pub delay: Duration,
    /// Timeout for sending a batch, including retries.
    pub timeout: Duration,
}

impl Default for BatchParams {
    /// The defaults of the OpenTelemetry SDKs.
    fn default() -> Self {
        Self { queue: 2048, size: 512, delay: Duration::from_secs(5), timeout: Duration::from_secs(30) }
    }
}
