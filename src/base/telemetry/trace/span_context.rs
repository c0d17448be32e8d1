//! Trace context of a sidecar that exports spans: it continues the received trace or starts a new one, and is the
//! parent of the next hop. It writes only the formats that it has received, and no decision that nobody has asked for (ADR 0006).

use http::HeaderMap;

use super::{Sampling, SpanId, TraceContext, TraceId, b3, has_trace_header, span_rules::SpanRules, w3c};
use crate::{Propagation, request_id::RequestId};

/// Trace context of a request in this sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpanContext {
    /// The trace.
    pub trace_id: TraceId,
    /// The span of the request in this sidecar.
    pub span_id: SpanId,
    /// The span that sent the request; `None` if the trace starts here.
    pub parent: Option<SpanId>,
    /// Sampling decision for the next hop.
    sampling: Sampling,
    /// Received flags that are forwarded unchanged.
    flags: u8,
    output_formats: Formats,
}

/// Header formats for the next hop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Formats {
    w3c: bool,
    b3: Option<b3::Form>,
}

impl SpanContext {
    /// Reads the trace context from `headers` in one of `formats`, or starts a new trace. The sampling decision of the trace's
    /// first hop takes precedence over `rules`, if they permit it. Removes the headers that would contradict those for the next hop.
    pub fn extract_or_start(
        headers: &mut HeaderMap,
        formats: &[Propagation],
        rules: &SpanRules,
        rng: &mut fastrand::Rng,
    ) -> Self {
        let has_headers = has_trace_header(headers);
        let is_read = |format| has_headers && formats.contains(&format);
        let w3c = is_read(Propagation::TraceContext).then(|| w3c::extract_with_flags(headers)).flatten();
        let b3 = if is_read(Propagation::B3) { b3::extract(headers) } else { b3::Extracted::Nothing };
        let received = w3c.map(|(context, _)| context).or_else(|| b3.context());
        let decision = w3c.map(|(context, _)| context.sampling).or_else(|| b3.sampling());
        let trace_id = received.map_or_else(|| TraceId::random(rng), |context| context.trace_id);
        let sampling = match decision {
            Some(Sampling::Debug) => Sampling::Debug,
            Some(decided) if rules.follows_parent => decided,
            _ if rules.should_sample(trace_id) => Sampling::On,
            _ => Sampling::Off,
        };
        // Every context has a decision, and would take it away from the application.
        let stays_out = sampling == Sampling::Off
            && match decision {
                None => rules.sample_rate <= 0.0,
                Some(decided) => decided == Sampling::Off && received.is_none(),
            };
        let (writes_w3c, writes_b3) = match (w3c, b3) {
            _ if stays_out => (false, false),
            (Some((context, _)), _) => {
                (true, b3.context().is_some_and(|other| is_same_trace(context, other)))
            }
            (None, b3::Extracted::Decision(_) | b3::Extracted::Context(_)) => (false, true),
            (None, b3::Extracted::Nothing) => (
                formats.first() == Some(&Propagation::TraceContext),
                formats.first() == Some(&Propagation::B3),
            ),
        };
        match w3c {
            Some(_) => w3c::drop_invalid_state(headers),
            None if writes_w3c && has_headers => w3c::remove(headers),
            None => {}
        }
        let b3_form = writes_b3.then(|| b3::remove_stale(headers, b3));
        Self {
            trace_id,
            span_id: SpanId::random(rng),
            parent: received.map(|context| context.span_id),
            sampling,
            flags: w3c.map_or(0, |(_, flags)| flags),
            output_formats: Formats { w3c: writes_w3c, b3: b3_form },
        }
    }

    /// Makes the ID of a request that of its trace, if no header carries one. So the sidecars that report a failed request put
    /// their spans into the same trace.
    pub fn follow_request_id(&mut self, id: &RequestId) {
        if self.parent.is_none()
            && self.output_formats == (Formats { w3c: false, b3: None })
            && !self.is_sampled()
        {
            self.trace_id = id.uuid().and_then(TraceId::new).unwrap_or(self.trace_id);
        }
    }

    /// Whether the trace is sampled.
    pub fn is_sampled(&self) -> bool {
        matches!(self.sampling, Sampling::On | Sampling::Debug)
    }

    /// Returns the W3C trace flags for the next hop.
    pub fn flags(&self) -> u8 {
        self.flags | u8::from(self.is_sampled())
    }

    /// Returns the trace context for requests sent by `parent`, a span of this sidecar.
    pub fn next_hop(&self, parent: SpanId) -> NextHop {
        let context = TraceContext { trace_id: self.trace_id, span_id: parent, sampling: self.sampling };
        NextHop { context, flags: self.flags(), output_formats: self.output_formats }
    }
}

/// Trace context for the next hop.
#[derive(Clone, Copy, Debug)]
pub struct NextHop {
    context: TraceContext,
    flags: u8,
    output_formats: Formats,
}

impl NextHop {
    /// Writes the context to the headers. `tracestate` does not change.
    pub fn write(&self, headers: &mut HeaderMap) {
        if self.output_formats.w3c {
            w3c::replace(headers, &self.context, self.flags);
        }
        match self.output_formats.b3 {
            None => {}
            Some(b3::Form::Single) => b3::insert(headers, &self.context),
            Some(b3::Form::Multi) => b3::insert_multi(headers, &self.context),
        }
    }
}

/// Whether an application gets the same trace and the same decision from either format.
fn is_same_trace(w3c: TraceContext, b3: TraceContext) -> bool {
    w3c.trace_id == b3.trace_id && w3c.sampling == b3.sampling
}

#[cfg(test)]
mod tests;
