//! Trace context of requests: reads and writes `traceparent` (W3C) and B3.
//!
//! A sidecar that exports no spans only reads the headers, so the caller remains the parent. A sidecar that exports spans
//! may become the parent of the next hop ([`SpanContext`]).

mod b3;
mod span_context;
mod span_rules;
mod state;
#[cfg(test)]
mod tests;
mod w3c;

use std::fmt;

use http::{HeaderMap, HeaderName};

pub use self::state::trace_state;
pub use self::{
    span_context::{NextHop, SpanContext},
    span_rules::SpanRules,
};
use super::{Propagation, hex};

/// Trace settings for requests.
#[derive(Clone, Debug, PartialEq)]
pub struct TraceParams {
    /// Trace header formats to read and write, in order of preference.
    pub propagation: Vec<Propagation>,
    /// Selects the requests to export as spans. `None` exports none, and forwards trace contexts unchanged.
    pub spans: Option<SpanRules>,
    /// Whether requests are sent on with the ID that a sidecar has given them.
    pub sends_request_id: bool,
}

/// Trace ID: 16 bytes, not all zero.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceId([u8; 16]);

impl TraceId {
    /// Returns `None` if all bytes are zero, which is invalid in every format.
    pub fn new(bytes: [u8; 16]) -> Option<Self> {
        (bytes != [0; 16]).then_some(Self(bytes))
    }

    /// Generates a random ID.
    fn random(rng: &mut fastrand::Rng) -> Self {
        // Non-zero, because an ID of zeros is invalid.
        let id = (u128::from(rng.u64(..)) << 64) | u128::from(rng.u64(1..));
        Self(id.to_be_bytes())
    }

    /// Returns the bytes.
    pub const fn bytes(&self) -> &[u8; 16] {
        &self.0
    }

    /// Returns the ID as 32 lower-case hexadecimal digits.
    pub fn hex(&self) -> [u8; 32] {
        let mut text = [0; 32];
        hex::write(&self.0, &mut text);
        text
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Span ID: 8 bytes, not all zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SpanId([u8; 8]);

impl SpanId {
    /// Generates a random ID.
    pub fn random(rng: &mut fastrand::Rng) -> Self {
        Self(rng.u64(1..).to_be_bytes())
    }

    /// Returns the bytes.
    pub const fn bytes(&self) -> &[u8; 8] {
        &self.0
    }

    fn new(bytes: [u8; 8]) -> Option<Self> {
        (bytes != [0; 8]).then_some(Self(bytes))
    }
}

/// Sampling decision of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sampling {
    /// The trace is not sampled.
    Off,
    /// The trace is sampled.
    On,
    /// The trace is sampled regardless of sampling rates; only B3 has this.
    Debug,
    /// The decision is left to the next hop; only B3 has this.
    Deferred,
}

/// Trace context of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace.
    pub trace_id: TraceId,
    /// The span that sent the request.
    pub span_id: SpanId,
    /// The sampling decision.
    pub sampling: Sampling,
}

impl TraceContext {
    /// Reads the trace context of a request in the given `formats`. `traceparent` takes precedence over B3, and the
    /// single `b3` header over the `X-B3-*` headers. An invalid context counts as absent.
    pub fn extract(headers: &HeaderMap, formats: &[Propagation]) -> Option<Self> {
        if !has_trace_header(headers) {
            return None;
        }
        let w3c = formats.contains(&Propagation::TraceContext).then(|| w3c::extract(headers)).flatten();
        w3c.or_else(|| formats.contains(&Propagation::B3).then(|| b3::extract(headers).context()).flatten())
    }
}

/// One pass over the names is cheaper than a lookup of each header, and most requests have none of them.
fn has_trace_header(headers: &HeaderMap) -> bool {
    headers.keys().map(HeaderName::as_str).any(|name| match name.as_bytes().first() {
        Some(b't') => name == "traceparent" || name == "tracestate",
        Some(b'b') => name == "b3",
        Some(b'x') => name.starts_with("x-b3-"),
        _ => false,
    })
}
