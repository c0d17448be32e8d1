//! `telemetry.tracing.export`: export of spans to a collector. Missing values are read from the standard environment
//! variables of OpenTelemetry (`otel_variables`). Without a collector in either place, no spans are exported.

use std::collections::BTreeMap;

use http::{HeaderName, HeaderValue};
use serde_json::{Value, json};

use super::{
    http_edits,
    otel_variables::{PROTOCOLS, Variables},
};
use crate::{
    codec::{Codec, LIMIT, Optional, SHARE, WAIT, Words},
    defaults,
    environment::Environment,
    fields::{Fields, named_entries},
    form,
    keys::keys,
    report::Report,
    show::{headers as show_headers, without_nulls},
    span::Span,
    tree::Node,
    value,
};
use outrigger_telemetry::{
    spans::{CollectorParams, CollectorUrl, OtlpProtocol, SpanParams},
    trace::SpanRules,
};
use outrigger_types::CollectMap as _;

/// Disables the export, regardless of environment variables.
const DISABLED: &str = "none";
/// Path for spans over HTTP.
const PATH: &str = "/v1/traces";
/// Default port of collectors for gRPC.
const GRPC_PORT: u16 = 4317;

keys! {
    static EXPORT = "telemetry.tracing.export", "endpoint: http://127.0.0.1:4317, sample: 10%" {
        "endpoint"; aliases ["address", "url"],
        "protocol",
        "headers",
        "sample"; aliases ["sampling", "ratio", "sampler"],
        "follow_parent",
        "slow",
        "timeout",
        "ca_file"; aliases ["certificate", "ca"],
        "resource"; aliases ["attributes", "resource_attributes"],
    }
}

/// Reads the section, if it is present; `span` is the position for warnings about environment variables.
pub(super) fn read(
    node: Option<&Node>,
    span: Span,
    environment: &dyn Environment,
    report: &mut Report,
) -> Option<SpanParams> {
    let opened = node.and_then(|node| Fields::open(node, &EXPORT, report));
    let fields = opened.unwrap_or(Fields::empty(&EXPORT, span));
    let mut variables = Variables::new(environment, span);
    let endpoint = match fields.get("endpoint") {
        Some(node) => endpoint(node, report),
        None => variables.endpoint(report),
    };
    let sample = fields.optional("sample", report, value::share);
    let follows = fields.optional("follow_parent", report, value::flag);
    let sampler = if sample.is_none() && endpoint.is_some() { variables.sampler(report) } else { None };
    let rules = SpanRules {
        sample_rate: sample.or(sampler.map(|sampler| sampler.share)).unwrap_or(1.0),
        follows_parent: follows.or(sampler.map(|sampler| sampler.follows_parent)).unwrap_or(true),
        slow: fields.value("slow", &LIMIT, Some(defaults::SLOW), report),
    };
    let protocol =
        fields.optional("protocol", report, |node, report| value::word(node, &PROTOCOLS, &[], report));
    let headers = fields.optional("headers", report, headers);
    let timeout = fields.value("timeout", &Optional(WAIT), None, report);
    let ca_file = fields.optional("ca_file", report, form::file_path);
    let attributes = fields.or("resource", BTreeMap::new(), report, attributes);

    let mut endpoint = endpoint?;
    let protocol = protocol.or_else(|| variables.protocol(report)).unwrap_or(match endpoint.port {
        GRPC_PORT => OtlpProtocol::Grpc,
        _ => OtlpProtocol::Http,
    });
    match protocol {
        OtlpProtocol::Grpc => endpoint.path = "".into(),
        OtlpProtocol::Http if endpoint.path.is_empty() => endpoint.path = PATH.into(),
        OtlpProtocol::Http => {}
    }
    let mut resource = variables.resource(report);
    resource.extend(attributes);
    let params = SpanParams {
        rules,
        collector: CollectorParams {
            endpoint,
            protocol,
            headers: headers.unwrap_or_else(|| variables.headers(report)),
            timeout: timeout.or_else(|| variables.timeout(report)).unwrap_or(defaults::EXPORT_TIMEOUT),
            ca_file: ca_file.or_else(|| variables.ca_file()),
        },
        resource: resource.into_iter().collect(),
    };
    // With `always_off`, slow requests are not reported either.
    (!sampler.is_some_and(|sampler| sampler.is_off)).then_some(params)
}

/// Formats the section as in the file.
pub(super) fn show(spans: Option<&SpanParams>) -> Value {
    // Set explicitly, because the environment variables may differ where the output is used as configuration.
    let Some(SpanParams { rules, collector, resource }) = spans else {
        return json!({ "endpoint": DISABLED });
    };
    let SpanRules { sample_rate: share, follows_parent, slow } = rules;
    let CollectorParams { endpoint, protocol, headers, timeout, ca_file } = collector;
    let resource: BTreeMap<&str, &str> =
        resource.iter().map(|(name, value)| (&**name, &**value)).collect_map();
    without_nulls(json!({
        "endpoint": endpoint.to_string(),
        "protocol": Words(&PROTOCOLS).show(protocol),
        "sample": SHARE.show(share),
        "follow_parent": follows_parent,
        "slow": LIMIT.show(slow),
        "timeout": WAIT.show(timeout),
        "headers": show_headers(headers),
        "resource": resource,
        "ca_file": ca_file,
    }))
}

/// Returns `None` if the export is disabled or the address is invalid.
fn endpoint(node: &Node, report: &mut Report) -> Option<CollectorUrl> {
    let scalar = value::text_scalar(node, "a URL", "http://127.0.0.1:4317", report)?;
    if scalar.text == DISABLED {
        return None;
    }
    CollectorUrl::parse(&scalar.text).or_else(|| {
        form::malformed(node, scalar, "the address of a collector")
            .label("expected http://HOST:PORT or https://HOST:PORT")
            .help("for example `http://127.0.0.1:4317`, or `none` to disable the export")
            .fail(report)
    })
}

/// Reads the headers; all of them are treated as secrets.
fn headers(node: &Node, report: &mut Report) -> Option<Vec<(HeaderName, HeaderValue)>> {
    let mut headers = http_edits::header_values(node, report)?;
    headers.iter_mut().for_each(|(_, value)| value.set_sensitive(true));
    Some(headers)
}

fn attributes(node: &Node, report: &mut Report) -> Option<BTreeMap<String, String>> {
    let entries = named_entries(node, "attributes to texts", report)?;
    let read = entries.iter().filter_map(|entry| {
        let value = value::text(&entry.value, report)?;
        Some((entry.key.clone(), value.to_owned()))
    });
    Some(read.collect_map())
}
