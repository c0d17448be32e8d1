//! Tables of valid and invalid trace contexts.

use http::{HeaderName, HeaderValue};

use super::*;

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const W3C: &[Propagation] = &[Propagation::TraceContext];
const B3: &[Propagation] = &[Propagation::B3];
const BOTH: &[Propagation] = &[Propagation::TraceContext, Propagation::B3];

fn headers(fields: &[(&'static str, &str)]) -> HeaderMap {
    let mut map = HeaderMap::new();
    for (name, value) in fields {
        map.append(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap());
    }
    map
}

fn trace_of(fields: &[(&'static str, &str)], formats: &[Propagation]) -> Option<String> {
    TraceContext::extract(&headers(fields), formats).map(|context| context.trace_id.to_string())
}

#[test]
fn traceparents_that_are_valid() {
    let cases = [
        (PARENT, Sampling::On),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00", Sampling::Off),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-02", Sampling::Off),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-ff", Sampling::On),
        ("01-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", Sampling::On),
        ("cc-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-what-the-future-holds", Sampling::On),
        ("fe-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-", Sampling::On),
    ];
    for (value, sampling) in cases {
        let context =
            w3c::parse(value.as_bytes()).unwrap_or_else(|| panic!("{value} must parse as a traceparent"));
        assert_eq!((context.trace_id.to_string().as_str(), context.sampling), (TRACE, sampling), "{value}");
        assert_eq!(context.span_id, SpanId(0x00f0_67aa_0ba9_02b7_u64.to_be_bytes()));
    }
}

#[test]
fn traceparents_that_are_invalid() {
    let cases = [
        ("", "empty"),
        ("00", "cut off"),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7", "no flags"),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-0", "half a flag byte"),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-011", "too long"),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-", "version 00 ends there"),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-x", "version 00 ends there"),
        ("01-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01x", "no dash before the rest"),
        ("ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "forbidden version"),
        ("0g-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "version is not hexadecimal"),
        ("0A-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "upper case in the version"),
        ("00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01", "upper case in the trace id"),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00F067AA0BA902B7-01", "upper case in the span id"),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-0A", "upper case in the flags"),
        ("00-00000000000000000000000000000000-00f067aa0ba902b7-01", "trace id of zeros"),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01", "span id of zeros"),
        ("00-4bf92f3577b34da6a3ce929d0e0e473-600f067aa0ba902b7-01", "dash in the wrong place"),
        ("00-4bf92f3577b34da6a3ce929d0e0e473z-00f067aa0ba902b7-01", "not a digit"),
        ("00_4bf92f3577b34da6a3ce929d0e0e4736_00f067aa0ba902b7_01", "other separators"),
        (" 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "leading space"),
        ("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-é", "not ASCII"),
    ];
    for (value, why) in cases {
        assert_eq!(w3c::parse(value.as_bytes()), None, "{why}: {value}");
    }
}

#[test]
fn a_repeated_traceparent_and_a_format_that_is_not_configured_count_as_absent() {
    assert_eq!(trace_of(&[("traceparent", PARENT), ("b3", "junk")], W3C).as_deref(), Some(TRACE));
    assert_eq!(trace_of(&[("traceparent", PARENT), ("traceparent", PARENT)], W3C), None);
    assert_eq!(trace_of(&[("traceparent", PARENT)], B3), None);
}

#[test]
fn single_b3_headers() {
    let span = "00f067aa0ba902b7";
    let full = format!("{TRACE}-{span}");
    let valid = [
        (full.clone(), TRACE, Sampling::Deferred),
        (format!("{full}-0"), TRACE, Sampling::Off),
        (format!("{full}-1"), TRACE, Sampling::On),
        (format!("{full}-d"), TRACE, Sampling::Debug),
        (format!("{full}-1-05e3ac9a4f6e3b90"), TRACE, Sampling::On),
        (format!("a3ce929d0e0e4736-{span}-1"), "0000000000000000a3ce929d0e0e4736", Sampling::On),
    ];
    for (value, trace, sampling) in valid {
        let context = TraceContext::extract(&headers(&[("b3", &value)]), B3).unwrap();
        assert_eq!((context.trace_id.to_string().as_str(), context.sampling), (trace, sampling), "{value}");
    }
    let invalid = [
        String::new(),
        "x".into(),
        TRACE.into(),
        format!("{full}-"),
        format!("{full}-2"),
        format!("{full}-1-"),
        format!("{full}-1-05e3ac9a4f6e3b90-1"),
        format!("{TRACE}-00f067aa0ba902b"),
        format!("{TRACE}-0000000000000000"),
        format!("0000000000000000-{span}"),
        format!("{TRACE}0-{span}"),
        full.to_uppercase(),
    ];
    for value in invalid {
        assert_eq!(TraceContext::extract(&headers(&[("b3", &value)]), B3), None, "{value}");
    }
}

#[test]
fn multiple_b3_headers() {
    let ids = [("x-b3-traceid", TRACE), ("x-b3-spanid", "00f067aa0ba902b7")];
    for (more, sampling) in [
        (&[][..], Sampling::Deferred),
        (&[("x-b3-sampled", "0")][..], Sampling::Off),
        (&[("x-b3-sampled", "1")][..], Sampling::On),
        (&[("x-b3-sampled", "true"), ("x-b3-parentspanid", "05e3ac9a4f6e3b90")][..], Sampling::On),
        (&[("x-b3-flags", "1")][..], Sampling::Debug),
    ] {
        let incoming = [&ids[..], more].concat();
        assert_eq!(TraceContext::extract(&headers(&incoming), B3).unwrap().sampling, sampling);
    }
    for broken in [
        &[("x-b3-traceid", TRACE)][..],
        &[("x-b3-spanid", "00f067aa0ba902b7")][..],
        &[ids[0], ids[1], ("x-b3-sampled", "maybe")][..],
        &[ids[0], ids[1], ("x-b3-parentspanid", "x")][..],
        &[ids[0], ids[0], ids[1]][..],
    ] {
        assert_eq!(trace_of(broken, B3), None, "{broken:?}");
    }
}

#[test]
fn traceparent_wins_over_b3() {
    let incoming = [("traceparent", PARENT), ("b3", "a3ce929d0e0e4736-00f067aa0ba902b7-0")];
    assert_eq!(trace_of(&incoming, BOTH).as_deref(), Some(TRACE));
}
