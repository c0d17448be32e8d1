//! Trace and parent of a request, its sampling decision, and the headers for the next hop.

use http::{HeaderName, HeaderValue};

use crate::trace::span_context::*;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const BOTH: &[Propagation] = &[Propagation::TraceContext, Propagation::B3];
const W3C: &[Propagation] = &[Propagation::TraceContext];
const ALL: SpanRules = SpanRules { sample_rate: 1.0, follows_parent: true, slow: None };
const NONE: SpanRules = SpanRules { sample_rate: 0.0, ..ALL };

/// Returns the position, and the headers for the next hop sorted by name.
fn handed_on(
    came: &[(&'static str, &str)],
    formats: &[Propagation],
    rules: SpanRules,
) -> (SpanContext, Vec<(String, String)>) {
    let mut headers = HeaderMap::new();
    for (name, value) in came {
        headers.append(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap());
    }
    let position =
        SpanContext::extract_or_start(&mut headers, formats, &rules, &mut fastrand::Rng::with_seed(5));
    position.next_hop(position.span_id).write(&mut headers);
    let text = |value: &HeaderValue| value.to_str().unwrap().to_owned();
    let mut fields: Vec<_> = headers.iter().map(|(name, value)| (name.to_string(), text(value))).collect();
    fields.sort_by(|one, other| one.0.cmp(&other.0));
    (position, fields)
}

fn hex_of(id: SpanId) -> String {
    id.bytes().iter().map(|byte| format!("{byte:02x}")).collect()
}

fn fields(expected: &[(&str, String)]) -> Vec<(String, String)> {
    expected.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect()
}

#[test]
fn the_next_hop_has_the_same_trace_and_this_sidecar_as_its_parent() {
    let incoming = [("traceparent", PARENT), ("tracestate", "z=1,a=2"), ("tracestate", "b=3")];
    let (position, written) = handed_on(&incoming, W3C, ALL);
    assert_eq!(
        (position.trace_id.to_string().as_str(), position.parent.map(hex_of).as_deref()),
        (TRACE, Some("00f067aa0ba902b7"))
    );
    let own = hex_of(position.span_id);
    assert_ne!(own, "00f067aa0ba902b7");
    let expected = [
        ("traceparent", format!("00-{TRACE}-{own}-01")),
        ("tracestate", "z=1,a=2".to_owned()),
        ("tracestate", "b=3".to_owned()),
    ];
    assert_eq!(written, fields(&expected), "tracestate entries must keep their order");
}

#[test]
fn a_new_trace_starts_if_the_incoming_context_is_missing_or_invalid() {
    for incoming in [&[][..], &[("traceparent", "00-zz"), ("tracestate", "a=1")], &[("tracestate", "a=1")]] {
        let (position, written) = handed_on(incoming, W3C, ALL);
        assert_eq!((position.parent, position.is_sampled()), (None, true));
        let (trace, own) = (position.trace_id, hex_of(position.span_id));
        assert_eq!(written, fields(&[("traceparent", format!("00-{trace}-{own}-01"))]), "{incoming:?}");
    }
}

#[test]
fn a_new_trace_is_propagated_in_the_preferred_format() {
    for (formats, expected) in [(BOTH, "traceparent"), (&[Propagation::B3, Propagation::TraceContext], "b3")]
    {
        let (_, written) = handed_on(&[], formats, ALL);
        assert_eq!(written.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>(), [expected]);
    }
}

#[test]
fn a_future_traceparent_version_is_forwarded_as_version_00() {
    let later = "cc-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-ff-what-the-future-holds";
    let (position, written) = handed_on(&[("traceparent", later)], W3C, NONE);
    // Only flags with a defined meaning are forwarded: sampled, and random trace ID.
    let expected = format!("00-{TRACE}-{}-03", hex_of(position.span_id));
    assert_eq!(written, fields(&[("traceparent", expected)]));
}

#[test]
fn a_tracestate_with_too_many_members_is_not_forwarded() {
    let members = |count: usize| (0..count).map(|at| format!("k{at}=1")).collect::<Vec<_>>().join(",");
    for (count, is_kept) in [(32, true), (33, false)] {
        let (_, written) = handed_on(&[("traceparent", PARENT), ("tracestate", &members(count))], W3C, ALL);
        assert_eq!(written.len() == 2, is_kept, "{count} members");
    }
}

#[test]
fn b3_is_forwarded_in_the_form_it_was_received_in() {
    let single = format!("{TRACE}-00f067aa0ba902b7-1-05e3ac9a4f6e3b90");
    let (position, written) = handed_on(&[("b3", &single)], &[Propagation::B3], NONE);
    assert_eq!(written, fields(&[("b3", format!("{TRACE}-{}-1", hex_of(position.span_id)))]));

    let several = [
        ("x-b3-traceid", "a3ce929d0e0e4736"),
        ("x-b3-spanid", "00f067aa0ba902b7"),
        ("x-b3-parentspanid", "05e3ac9a4f6e3b90"),
        ("x-b3-sampled", "0"),
    ];
    let (position, written) = handed_on(&several, &[Propagation::B3], ALL);
    let expected = [
        ("x-b3-sampled", "0".to_owned()),
        ("x-b3-spanid", hex_of(position.span_id)),
        ("x-b3-traceid", "0000000000000000a3ce929d0e0e4736".to_owned()),
    ];
    assert_eq!(written, fields(&expected), "the incoming x-b3-parentspanid must not be forwarded");
}

#[test]
fn only_the_formats_that_carry_the_trace_are_written() {
    let same = format!("{TRACE}-00f067aa0ba902b7-1");
    let (position, written) = handed_on(&[("traceparent", PARENT), ("b3", &same)], BOTH, ALL);
    let own = hex_of(position.span_id);
    let w3c = ("traceparent", format!("00-{TRACE}-{own}-01"));
    let b3 = ("b3", format!("{TRACE}-{own}-1"));
    assert_eq!(written, fields(&[b3.clone(), w3c.clone()]));
    assert_eq!(handed_on(&[("traceparent", PARENT)], BOTH, ALL).1, fields(std::slice::from_ref(&w3c)));
    assert_eq!(handed_on(&[("b3", &same)], BOTH, ALL).1, fields(&[b3]));
    for other in [same.replace("4bf9", "ffff"), same.replace("-1", "-0"), "0".to_owned(), "junk".to_owned()] {
        let (_, written) = handed_on(&[("traceparent", PARENT), ("b3", &other)], BOTH, ALL);
        assert_eq!(written, fields(&[("b3", other), w3c.clone()]));
    }
}

#[test]
fn headers_stay_as_they_are_unless_somebody_has_asked_for_a_decision() {
    let deferred = format!("{TRACE}-00f067aa0ba902b7");
    for (incoming, rules) in [
        (&[][..], NONE),
        (&[], SpanRules { follows_parent: false, ..NONE }),
        (&[("traceparent", "junk"), ("tracestate", "a=1")], NONE),
        (&[("b3", &deferred)], NONE),
        (
            &[
                ("x-b3-parentspanid", "05e3ac9a4f6e3b90"),
                ("x-b3-spanid", "00f067aa0ba902b7"),
                ("x-b3-traceid", TRACE),
            ],
            NONE,
        ),
        (&[("b3", "0")], ALL),
        (&[("x-b3-sampled", "0")], ALL),
    ] {
        let same: Vec<_> = incoming.iter().map(|(name, value)| (*name, (*value).to_owned())).collect();
        assert_eq!(handed_on(incoming, BOTH, rules).1, fields(&same));
    }
    let (_, written) = handed_on(&[], BOTH, SpanRules { sample_rate: 1e-12, ..ALL });
    assert!(written[0].1.ends_with("-00"), "with a percentage, the first sidecar decides for all");
}

#[test]
fn sampling_follows_the_parent_unless_configured_otherwise() {
    let unsampled = PARENT.replace("-01", "-00");
    let ignoring = |rules: SpanRules| SpanRules { follows_parent: false, ..rules };
    let deferred = format!("{TRACE}-00f067aa0ba902b7");
    for (incoming, rules, expected) in [
        (("traceparent", PARENT), NONE, true),
        (("traceparent", &*unsampled), ALL, false),
        (("traceparent", PARENT), ignoring(NONE), false),
        (("traceparent", &*unsampled), ignoring(ALL), true),
        (("b3", &*deferred), ALL, true),
        (("b3", &*deferred), NONE, false),
        (("b3", "0"), ALL, false),
        (("b3", "1"), NONE, true),
        (("b3", "d"), ignoring(NONE), true),
    ] {
        let (position, _) = handed_on(&[incoming], BOTH, rules);
        assert_eq!(position.is_sampled(), expected, "{incoming:?} {rules:?}");
    }
}

#[test]
fn without_formats_headers_stay_and_each_sidecar_has_traces_of_its_own() {
    let incoming = [("traceparent", "junk"), ("b3", "junk")];
    let (position, written) = handed_on(&incoming, &[], ALL);
    assert_eq!(position.parent, None);
    assert_eq!(written, fields(&[("b3", "junk".to_owned()), ("traceparent", "junk".to_owned())]));
}
