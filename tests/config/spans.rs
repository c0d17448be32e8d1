//! Tests of `telemetry.tracing.export`, and of the environment variables that apply where it has no value.

use std::{collections::HashMap, io, path::Path, time::Duration};

use outrigger::{
    config::{self, Diff, Environment},
    telemetry::spans::{OtlpProtocol, SpanParams},
};

use super::{findings_of, valid, with};

/// An environment with only these variables.
struct Variables(HashMap<&'static str, &'static str>);

impl Environment for Variables {
    fn variable(&self, name: &str) -> Option<String> {
        self.0.get(name).map(|value| (*value).to_owned())
    }

    fn file(&self, _: &Path) -> io::Result<String> {
        Err(io::ErrorKind::NotFound.into())
    }
}

/// Returns the settings from `export` and the variables, and the number of warnings.
fn read(export: &str, variables: &[(&'static str, &'static str)]) -> (Option<SpanParams>, usize) {
    let text = if export.is_empty() {
        with("")
    } else {
        with(&format!("telemetry: {{ tracing: {{ export: {export} }} }}"))
    };
    match config::parse("test", &text, &Variables(variables.iter().copied().collect())) {
        Ok((bundle, warnings)) => (bundle.telemetry.spans, warnings.items().len()),
        Err(errors) => unreachable!("{}", errors.render_text(config::Style::Plain)),
    }
}

const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4318");

#[test]
fn no_spans_are_exported_unless_a_collector_is_configured() {
    let others = [
        ("OTEL_TRACES_SAMPLER", "always_on"),
        ("OTEL_SERVICE_NAME", "x"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "a=b"),
    ];
    for (export, variables) in [
        ("", &[][..]),
        ("", &others),
        ("{ sample: 10% }", &others),
        ("{ endpoint: none }", &[ENDPOINT]),
        ("", &[ENDPOINT, ("OTEL_SDK_DISABLED", "TRUE")]),
        ("", &[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")]),
        ("", &[ENDPOINT, ("OTEL_TRACES_SAMPLER", "always_off")]),
        ("", &[("OTEL_EXPORTER_OTLP_ENDPOINT", "")]),
    ] {
        assert_eq!(read(export, variables), (None, 0), "{export} {variables:?}");
    }
    assert!(
        read("{ endpoint: \"http://c:4317\" }", &[("OTEL_SDK_DISABLED", "true")]).0.is_some(),
        "an endpoint in the config file must override OTEL_SDK_DISABLED"
    );
}

#[test]
fn the_protocol_follows_from_the_port_unless_it_is_given() {
    for (export, protocol, url) in [
        ("{ endpoint: \"http://c:4317\" }", OtlpProtocol::Grpc, "http://c:4317"),
        ("{ endpoint: \"http://c:4318\" }", OtlpProtocol::Http, "http://c:4318/v1/traces"),
        ("{ endpoint: \"https://c/otlp\" }", OtlpProtocol::Http, "https://c:443/otlp"),
        ("{ endpoint: \"https://c/\", protocol: grpc }", OtlpProtocol::Grpc, "https://c:443"),
    ] {
        let collector = read(export, &[]).0.unwrap().collector;
        assert_eq!((collector.protocol, collector.endpoint.to_string().as_str()), (protocol, url));
    }
}

#[test]
fn otel_environment_variables_are_read_as_the_sdks_read_them() {
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:4317/base"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
        ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/protobuf"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20x, x-tenant = a"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "2500"),
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "/ca.pem"),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.name=a,zone=b%2Cc"),
        ("OTEL_SERVICE_NAME", "shop"),
        ("OTEL_TRACES_SAMPLER", "parentbased_traceidratio"),
        ("OTEL_TRACES_SAMPLER_ARG", "0.25"),
    ];
    let (params, warnings) = read("", &variables);
    let SpanParams { rules, collector, resource } = params.unwrap();
    assert_eq!(warnings, 0);
    assert_eq!(collector.endpoint.to_string(), "http://c:4317/base/v1/traces");
    let headers: Vec<_> =
        collector.headers.iter().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
    assert_eq!(headers, [("authorization", &b"Bearer x"[..]), ("x-tenant", b"a")]);
    assert_eq!((collector.timeout, collector.ca_file), (Duration::from_millis(2500), Some("/ca.pem".into())));
    assert_eq!((rules.sample_rate, rules.follows_parent), (0.25, true));
    assert_eq!(resource, [("service.name".into(), "shop".into()), ("zone".into(), "b,c".into())]);

    let export = "{ sample: 5%, follow_parent: false, headers: { x-tenant: mine }, resource: { zone: d }, timeout: 1s }";
    let SpanParams { rules, collector, resource } = read(export, &variables).0.unwrap();
    assert_eq!(
        (rules.sample_rate, rules.follows_parent, collector.headers.len()),
        (0.05, false, 1),
        "the config file must override the OTEL_* variables"
    );
    assert_eq!((resource[1].1.as_str(), collector.timeout), ("d", Duration::from_secs(1)));
}

#[test]
fn an_invalid_environment_variable_is_ignored_with_a_warning() {
    let broken = [
        ENDPOINT,
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "hunter2"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "soon"),
        ("OTEL_RESOURCE_ATTRIBUTES", "a=%zz"),
        ("OTEL_TRACES_SAMPLER", "jaeger_remote"),
    ];
    let (params, warnings) = read("", &broken);
    assert_eq!((params.unwrap().collector.headers.len(), warnings), (0, 5));
    assert_eq!(read("", &[("OTEL_EXPORTER_OTLP_ENDPOINT", "c:4317")]), (None, 1));
}

#[test]
fn export_config_errors_are_reported_at_their_position() {
    for (export, expected) in [
        ("{ endpoint: \"c:4317\" }", "OR112 4:45"),
        ("{ endpoint: \"http://me:pw@c:1\" }", "OR112 4:45"),
        ("{ protocol: thrift }", "OR109 4:45"),
        ("{ headers: { host: x } }", "OR212 4:46"),
        ("{ sample: 0.1 }", "OR108 4:43"),
    ] {
        assert_eq!(
            findings_of(&with(&format!("telemetry: {{ tracing: {{ export: {export} }} }}"))),
            [expected],
            "{export}"
        );
    }
}

#[test]
fn the_effective_export_config_round_trips_and_hides_secrets() {
    let export = "{ endpoint: \"http://c:4318\", headers: { x-tenant: hunter2 }, resource: { zone: a }, slow: 0s, ca_file: ca.pem }";
    let bundle = valid(&with(&format!("telemetry: {{ tracing: {{ export: {export} }} }}")));
    let effective = config::effective_yaml(&bundle);
    assert!(effective.contains("x-tenant") && !effective.contains("hunter2"), "{effective}");
    assert!(!format!("{bundle:?}").contains("hunter2"));
    let diff = Diff::between(&bundle, &valid(&effective));
    assert_eq!(
        diff.changed,
        ["telemetry.tracing.export.headers.x-tenant"],
        "only the redacted header may differ after a round trip"
    );
    assert!(diff.restart_required.is_empty());
}
