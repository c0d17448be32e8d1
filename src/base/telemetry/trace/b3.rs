//! B3 trace headers (Zipkin): one `b3` header, or several `X-B3-*` headers.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::{Sampling, SpanId, TraceContext, TraceId};
use crate::hex;

const SINGLE: HeaderName = HeaderName::from_static("b3");
const TRACE_ID: HeaderName = HeaderName::from_static("x-b3-traceid");
const SPAN_ID: HeaderName = HeaderName::from_static("x-b3-spanid");
const PARENT_SPAN_ID: HeaderName = HeaderName::from_static("x-b3-parentspanid");
const SAMPLED: HeaderName = HeaderName::from_static("x-b3-sampled");
const FLAGS: HeaderName = HeaderName::from_static("x-b3-flags");

/// Header form of a context.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Form {
    /// One `b3` header.
    #[default]
    Single,
    /// Several `X-B3-*` headers.
    Multi,
}

/// Content of the B3 headers of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extracted {
    /// No headers, or invalid ones.
    Nothing,
    /// A sampling decision without IDs, for a new trace.
    Decision(Sampling),
    /// A trace context.
    Context(TraceContext),
}

impl Extracted {
    pub(super) const fn context(self) -> Option<TraceContext> {
        match self {
            Self::Context(context) => Some(context),
            Self::Nothing | Self::Decision(_) => None,
        }
    }

    /// The decision of the caller, if it has made one.
    pub(super) const fn sampling(self) -> Option<Sampling> {
        match self {
            Self::Nothing | Self::Context(TraceContext { sampling: Sampling::Deferred, .. }) => None,
            Self::Decision(sampling) | Self::Context(TraceContext { sampling, .. }) => Some(sampling),
        }
    }
}

/// Reads the `b3` header if there is one, otherwise the `X-B3-*` headers.
pub(super) fn extract(headers: &HeaderMap) -> Extracted {
    match single_value(headers, &SINGLE) {
        Ok(Some(value)) => parse_single(value).unwrap_or(Extracted::Nothing),
        Ok(None) => parse_multi(headers).unwrap_or(Extracted::Nothing),
        Err(Repeated) => Extracted::Nothing,
    }
}

/// Removes the headers, except those that are overwritten for the next hop. `extracted` is the parsed content of the
/// headers. Returns their form.
pub(super) fn remove_stale(headers: &mut HeaderMap, extracted: Extracted) -> Form {
    let form = match extracted {
        Extracted::Nothing => {
            remove(headers);
            return Form::default();
        }
        _ if headers.contains_key(SINGLE) => Form::Single,
        _ => Form::Multi,
    };
    let stale = match form {
        Form::Single => &[TRACE_ID, SPAN_ID, PARENT_SPAN_ID, SAMPLED, FLAGS][..],
        // The parent span changes with each hop, so the received `X-B3-ParentSpanId` would be wrong.
        Form::Multi => &[PARENT_SPAN_ID, SAMPLED, FLAGS],
    };
    for name in stale {
        headers.remove(name);
    }
    form
}

/// Removes all B3 headers.
fn remove(headers: &mut HeaderMap) {
    for name in [SINGLE, TRACE_ID, SPAN_ID, PARENT_SPAN_ID, SAMPLED, FLAGS] {
        headers.remove(name);
    }
}

/// Adds the context as `X-B3-*` headers. There must be no other B3 headers.
pub(super) fn insert_multi(headers: &mut HeaderMap, context: &TraceContext) {
    let (mut trace, mut span) = ([0; 32], [0; 16]);
    hex::write(&context.trace_id.0, &mut trace);
    hex::write(&context.span_id.0, &mut span);
    for (name, text) in [(TRACE_ID, &trace[..]), (SPAN_ID, &span)] {
        // Cannot fail: hexadecimal digits are visible ASCII.
        if let Ok(value) = HeaderValue::from_bytes(text) {
            headers.insert(name, value);
        }
    }
    let decision = match context.sampling {
        Sampling::Debug => Some((FLAGS, "1")),
        Sampling::On => Some((SAMPLED, "1")),
        Sampling::Off => Some((SAMPLED, "0")),
        Sampling::Deferred => None,
    };
    if let Some((name, text)) = decision {
        headers.insert(name, HeaderValue::from_static(text));
    }
}

/// Adds the context as one `b3` header. There must be no other B3 headers.
pub(super) fn insert(headers: &mut HeaderMap, context: &TraceContext) {
    let mut text = *b"00000000000000000000000000000000-0000000000000000-0";
    hex::write(&context.trace_id.0, &mut text[..32]);
    hex::write(&context.span_id.0, &mut text[33..49]);
    let length = match context.sampling {
        Sampling::Deferred => 49,
        Sampling::Off | Sampling::On | Sampling::Debug => text.len(),
    };
    text[50] = match context.sampling {
        Sampling::On => b'1',
        Sampling::Debug => b'd',
        Sampling::Off | Sampling::Deferred => b'0',
    };
    match HeaderValue::from_bytes(&text[..length]) {
        Ok(value) => headers.insert(SINGLE, value),
        // Cannot happen: digits and dashes are visible ASCII.
        Err(_) => headers.remove(SINGLE),
    };
}

/// Parses `{trace}-{span}[-{decision}[-{parent}]]`, or a decision alone.
fn parse_single(value: &[u8]) -> Option<Extracted> {
    let mut parts = value.split(|byte| *byte == b'-');
    let (first, span) = (parts.next()?, parts.next());
    let Some(span) = span else { return decision(first).map(Extracted::Decision) };
    let sampling = match parts.next() {
        Some(part) => decision(part)?,
        None => Sampling::Deferred,
    };
    if let Some(parent) = parts.next() {
        hex::parse::<8>(parent)?;
    }
    if parts.next().is_some() {
        return None;
    }
    let context =
        TraceContext { trace_id: trace_id(first)?, span_id: SpanId::new(hex::parse(span)?)?, sampling };
    Some(Extracted::Context(context))
}

fn parse_multi(headers: &HeaderMap) -> Option<Extracted> {
    let sampling = match (single_value(headers, &FLAGS).ok()?, single_value(headers, &SAMPLED).ok()?) {
        (Some(b"1"), _) => Sampling::Debug,
        (_, Some(b"1" | b"true")) => Sampling::On,
        (_, Some(b"0" | b"false")) => Sampling::Off,
        (_, Some(_)) => return None,
        (_, None) => Sampling::Deferred,
    };
    match (single_value(headers, &TRACE_ID).ok()?, single_value(headers, &SPAN_ID).ok()?) {
        (None, None) if sampling != Sampling::Deferred => Some(Extracted::Decision(sampling)),
        (Some(trace), Some(span)) => {
            if let Some(parent) = single_value(headers, &PARENT_SPAN_ID).ok()? {
                hex::parse::<8>(parent)?;
            }
            let context = TraceContext {
                trace_id: trace_id(trace)?,
                span_id: SpanId::new(hex::parse(span)?)?,
                sampling,
            };
            Some(Extracted::Context(context))
        }
        _ => None,
    }
}

fn decision(text: &[u8]) -> Option<Sampling> {
    match text {
        b"0" => Some(Sampling::Off),
        b"1" => Some(Sampling::On),
        b"d" => Some(Sampling::Debug),
        _ => None,
    }
}

/// Parses a trace ID of 128 bits, or of 64 bits, which is padded with zeros on the left.
fn trace_id(text: &[u8]) -> Option<TraceId> {
    if text.len() == 16 {
        let mut bytes = [0; 16];
        bytes[8..].copy_from_slice(&hex::parse::<8>(text)?);
        return TraceId::new(bytes);
    }
    TraceId::new(hex::parse(text)?)
}

/// The header occurs more than once, so its value is ambiguous.
struct Repeated;

fn single_value<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a [u8]>, Repeated> {
    let mut all = headers.get_all(name).iter();
    let first = all.next().map(HeaderValue::as_bytes);
    if all.next().is_some() { Err(Repeated) } else { Ok(first) }
}
