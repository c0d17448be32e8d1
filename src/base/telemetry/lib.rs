//! Telemetry of the sidecar: metrics, logs, the access log, trace context, spans.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

pub mod access_log;
mod hex;
pub mod log;
pub mod metrics;
mod output;
pub mod request_id;
pub mod spans;
pub mod trace;

use std::{path::PathBuf, time::Duration};

/// Settings of the configuration section `telemetry`.
#[derive(Clone, Debug)]
pub struct TelemetryParams {
    /// The sidecar's own log.
    pub log: LogParams,
    /// One line per request.
    pub access_log: AccessLogParams,
    /// Maximum series of one metric family; further label sets are combined under `__overflow__`.
    pub max_series_per_metric: usize,
    /// Trace header formats that are read and written, in order of preference.
    pub propagation: Vec<Propagation>,
    /// Whether requests are sent on with the ID that a sidecar has given them.
    pub sends_request_id: bool,
    /// Span export; `None` disables it.
    pub spans: Option<spans::SpanParams>,
}

impl TelemetryParams {
    /// Returns the tracing settings of requests.
    pub fn tracing(&self) -> trace::TraceParams {
        let spans = self.spans.as_ref().map(|spans| spans.rules);
        trace::TraceParams {
            propagation: self.propagation.clone(),
            spans,
            sends_request_id: self.sends_request_id,
        }
    }
}

/// Settings of the sidecar's own log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogParams {
    /// `error`, `warn`, `info`, `debug`, `trace`, or directives like `info,outrigger::proxy=debug`.
    pub level: String,
    /// Output format.
    pub format: LogFormat,
}

/// Format of logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object per line.
    Json,
    /// One readable line per event.
    Text,
}

/// Settings of the access log.
#[derive(Clone, Debug, PartialEq)]
pub struct AccessLogParams {
    /// Whether the access log is written.
    pub enabled: bool,
    /// Destination of the lines.
    pub sink: AccessLogSink,
    /// Text or JSON.
    pub format: LogFormat,
    /// Share of the lines that pass the filter and are written, 0.0 to 1.0. Failed requests are always written.
    pub sample: f64,
    /// Filter.
    pub only: AccessLogFilter,
    /// Duration above which a request is slow, for `only: slow`.
    pub slow: Duration,
    /// Fields of a line, in this order.
    pub fields: Vec<access_log::LoggedField>,
}

/// Destination of the access log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessLogSink {
    /// Standard output.
    Stdout,
    /// Appended to this file; SIGUSR1 reopens it.
    File(PathBuf),
}

/// Access log filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessLogFilter {
    /// All requests.
    All,
    /// Requests with status 5xx or a failure flag.
    Errors,
    /// Those, and requests that took longer than `slow`.
    Slow,
}

/// Trace header format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// `traceparent`, `tracestate` (W3C).
    TraceContext,
    /// `b3` or `X-B3-*`, whichever the request has.
    B3,
}

/// The first bytes of `text`, at most `max_bytes`, cut at a character boundary.
pub fn truncate_str(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}
