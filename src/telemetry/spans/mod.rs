//! Spans: which requests are exported, the content of spans, and the queue to the task that sends them to a collector
//! (`peer::collector`). A worker encodes a span as OTLP when the request ends, so that no request data has to be kept;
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
    conventions::{AttemptSpan, CallKind, RequestInfo, ServerSpan, SpanTimes},
    encode::{SpanSource, encode_request},
    queue::{Span, SpanQueue, SpanReceiver, SpanWriter, span_queue},
};
use super::trace::TraceId;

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

/// Selects the requests to export.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SpanRules {
    /// Sampling rate of traces that start here, or whose caller made no decision, 0.0 to 1.0.
    pub sample_rate: f64,
    /// Whether the sampling decision of the trace's first hop applies. Otherwise `share` applies to all traces.
    pub follows_parent: bool,
    /// Requests that take longer are always exported; `None` disables this.
    pub slow: Option<Duration>,
}

impl SpanRules {
    /// Whether the trace is sampled. All processes with the same rate decide alike, as the SDKs of OpenTelemetry do.
    #[must_use]
    pub fn should_sample(&self, id: TraceId) -> bool {
        let [.., a, b, c, d, e, f, g, h] = *id.bytes();
        let value = u64::from_be_bytes([a, b, c, d, e, f, g, h]) >> 1;
        // A rate of 1.0 is above the largest possible value.
        (value as f64) < self.sample_rate * (1_u64 << 63) as f64
    }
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
