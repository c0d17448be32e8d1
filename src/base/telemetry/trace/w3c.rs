//! `traceparent` and `tracestate`, as W3C Trace Context says.

use http::{HeaderMap, HeaderName, HeaderValue};

use super::{Sampling, SpanId, TraceContext, TraceId, state};
use crate::hex;

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACESTATE: HeaderName = HeaderName::from_static("tracestate");

/// `00-` + 32 digits + `-` + 16 digits + `-` + 2 digits.
const LENGTH: usize = 55;

/// Bit of the flags that says that the caller may have recorded the trace.
const SAMPLED: u8 = 1;
/// The other bit that has a meaning: the id of the trace is random (Trace Context Level 2 §3.2.2.5.2). It is true of the id
/// whoever hands it on.
const RANDOM: u8 = 2;

/// The context in `traceparent`. More than one such header is as invalid as a malformed one.
pub(super) fn extract(headers: &HeaderMap) -> Option<TraceContext> {
    extract_with_flags(headers).map(|(context, _)| context)
}

/// The same, with the flags that are handed on beside the decision.
pub(super) fn extract_with_flags(headers: &HeaderMap) -> Option<(TraceContext, u8)> {
    let mut all = headers.get_all(TRACEPARENT).iter();
    let value = all.next().filter(|_| all.next().is_none())?;
    parse_with_flags(value.as_bytes())
}

/// [`parse_with_flags`] without them.
#[cfg(test)]
pub(super) fn parse(value: &[u8]) -> Option<TraceContext> {
    parse_with_flags(value).map(|(context, _)| context)
}

/// Version 00 has exactly this form; a later version may go on after another dash. Version ff is forbidden.
fn parse_with_flags(value: &[u8]) -> Option<(TraceContext, u8)> {
    let (head, rest) = value.split_at_checked(LENGTH)?;
    let [version] = hex::parse::<1>(&head[..2])?;
    let allows_suffix = version > 0 && rest.first() == Some(&b'-');
    let dashes = [2, 35, 52].iter().all(|at| head[*at] == b'-');
    if version == 0xff || !dashes || !(rest.is_empty() || allows_suffix) {
        return None;
    }
    let [flags] = hex::parse::<1>(&head[53..])?;
    let context = TraceContext {
        trace_id: TraceId::new(hex::parse(&head[3..35])?)?,
        span_id: SpanId::new(hex::parse(&head[36..52])?)?,
        sampling: if flags & SAMPLED == 0 { Sampling::Off } else { Sampling::On },
    };
    Some((context, flags & RANDOM))
}

/// Removes `traceparent`, and the `tracestate` that belonged to it.
pub(super) fn remove(headers: &mut HeaderMap) {
    headers.remove(TRACEPARENT);
    headers.remove(TRACESTATE);
}

/// Removes a `tracestate` that is no list, or has too many members: it could not be handed on as a valid one.
pub(super) fn drop_invalid_state(headers: &mut HeaderMap) {
    if !state::is_valid(headers, &TRACESTATE) {
        headers.remove(TRACESTATE);
    }
}

/// Writes `traceparent` alone, with these flags. `tracestate` is forwarded unchanged.
pub(super) fn replace(headers: &mut HeaderMap, context: &TraceContext, flags: u8) {
    let mut text = *b"00-00000000000000000000000000000000-0000000000000000-00";
    hex::write(&context.trace_id.0, &mut text[3..35]);
    hex::write(&context.span_id.0, &mut text[36..52]);
    hex::write(&[flags], &mut text[53..]);
    match HeaderValue::from_bytes(&text) {
        Ok(value) => headers.insert(TRACEPARENT, value),
        // Cannot be: digits and dashes are visible ASCII.
        Err(_) => headers.remove(TRACEPARENT),
    };
}
