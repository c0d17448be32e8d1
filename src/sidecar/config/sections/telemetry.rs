//! `telemetry`: log, access log, metrics and trace headers. The export of spans is in `span_export`.

use std::path::PathBuf;

use http::HeaderName;
use serde_json::Value;

use super::span_export;
use crate::{
    codec::{Codec, Count, FLAG, Plain, SHARE, WAIT, Words},
    codes, defaults,
    environment::Environment,
    fields::{Fields, each},
    keys::{all, keys},
    report::{Report, error},
    suggest::closest,
    tree::Node,
    value,
};
use outrigger_telemetry::{
    AccessLogFilter, AccessLogParams, AccessLogSink, LogFormat, LogParams, Propagation, TelemetryParams,
    access_log::{Field, LoggedField, LoggedHeader, MessageKind, SECRET_HEADERS, is_secret},
};

const LEVELS: [&str; 6] = ["error", "warn", "info", "debug", "trace", "off"];
const FORMATS: [(&str, LogFormat); 2] = [("json", LogFormat::Json), ("text", LogFormat::Text)];
const MAX_SERIES_LIMIT: u32 = 100_000;
const FILTERS: [(&str, AccessLogFilter); 3] =
    [("errors", AccessLogFilter::Errors), ("slow", AccessLogFilter::Slow), ("all", AccessLogFilter::All)];

/// Returns the default values.
fn builtin() -> TelemetryParams {
    TelemetryParams {
        log: LogParams { level: defaults::LOG_LEVEL.to_owned(), format: LogFormat::Json },
        access_log: AccessLogParams {
            enabled: true,
            sink: AccessLogSink::Stdout,
            format: LogFormat::Json,
            sample: 1.0,
            only: AccessLogFilter::Errors,
            slow: defaults::SLOW,
            fields: LoggedField::defaults(),
        },
        max_series_per_metric: defaults::MAX_SERIES,
        propagation: vec![Propagation::TraceContext, Propagation::B3],
        sends_request_id: true,
        spans: None,
    }
}

pub(crate) fn read(root: &Fields<'_>, environment: &dyn Environment, report: &mut Report) -> TelemetryParams {
    let mut params = root.value("telemetry", &TELEMETRY, builtin(), report);
    let export = root.get("telemetry").and_then(|telemetry| telemetry.get("tracing")?.get("export"));
    params.spans = span_export::read(export, root.span, environment, report);
    params
}

/// Formats the section as in the file. Headers of the export are secrets; the caller must mask them before output.
pub(crate) fn show(telemetry: &TelemetryParams) -> Value {
    let mut shown = TELEMETRY.show(telemetry);
    shown["access_log"]["fields"] = field_names(&telemetry.access_log.fields).into();
    shown["access_log"]["unmasked"] = unmasked_names(&telemetry.access_log.fields).into();
    shown["tracing"]["export"] = span_export::show(telemetry.spans.as_ref());
    shown
}

keys! {
    static TELEMETRY: TelemetryParams = "telemetry", "log: { level: info }" {
        "log" => log: LOG; aliases ["logging"],
        "access_log" => access_log: ACCESS_LOG; aliases ["accesslog"],
        "metrics" in all: METRICS,
        "tracing" in all: TRACING; aliases ["traces"],
    }
    rest { max_series_per_metric: _, propagation: _, sends_request_id: _, spans: _ }
}

keys! {
    static LOG: LogParams = "log", "level: info, format: json" {
        "level" => level: Plain { read: level, show: |level| level.as_str().into() },
        "format" => format: Words(&FORMATS),
    }
}

keys! {
    static ACCESS_LOG: AccessLogParams = "access_log", "enabled: true, only: errors" {
        "enabled" => enabled: FLAG,
        "path" => sink: Plain { read: sink, show: show_sink }; aliases ["file"],
        "format" => format: Words(&FORMATS),
        "sample" => sample: SHARE; aliases ["sampling"],
        "only" => only: Words(&FILTERS); aliases ["filter"],
        "slow" => slow: WAIT,
        "fields"; aliases ["headers", "columns"],
        "unmasked",
    }
    rest { fields: _ }
    check |params, fields, report| params.fields = logged_fields(fields, report);
}

keys! {
    static METRICS: TelemetryParams = "metrics", "max_series_per_metric: 2000" {
        "max_series_per_metric" => max_series_per_metric: Count(1..=MAX_SERIES_LIMIT),
    }
    rest { .. }
    later ["buckets"];
}

keys! {
    static TRACING: TelemetryParams = "tracing", "propagation: [tracecontext, b3]" {
        "propagation" => propagation: PROPAGATION; aliases ["propagators"],
        "request_id" => sends_request_id: FLAG,
        "export"; aliases ["exporter", "otlp", "otlp_endpoint", "endpoint", "sample"],
    }
    rest { .. }
    later ["trust_incoming"];
}

const FAMILIES: [(&str, Propagation); 2] =
    [("tracecontext", Propagation::TraceContext), ("b3", Propagation::B3)];

const PROPAGATION: Plain<Vec<Propagation>> = Plain {
    read: propagation,
    show: |families| families.iter().map(|family| value::word_for(family, &FAMILIES)).collect(),
};

/// Reads a level such as `info`, or directives such as `info,outrigger::proxy=debug`.
fn level(node: &Node, report: &mut Report) -> Option<String> {
    let text = value::text(node, report)?;
    for directive in text.split(',') {
        let level = directive.rsplit_once('=').map_or(directive, |(_, level)| level).trim();
        if !LEVELS.contains(&level) {
            return error(codes::UNKNOWN_WORD, node.span, "not a log level")
                .label("unknown level")
                .suggest(closest(level, LEVELS, &[("warning", "warn"), ("err", "error")]))
                .note(format!(
                    "one of: {}; or directives such as `info,outrigger::proxy=debug`",
                    LEVELS.join(", ")
                ))
                .fail(report);
        }
    }
    Some(text.to_owned())
}

/// Reads `stdout`, or the absolute path of a file.
fn sink(node: &Node, report: &mut Report) -> Option<AccessLogSink> {
    match value::text(node, report)? {
        "stdout" => Some(AccessLogSink::Stdout),
        path if path.starts_with('/') && !path.contains('\0') => {
            Some(AccessLogSink::File(PathBuf::from(path)))
        }
        _ => error(codes::MALFORMED, node.span, "invalid path for the access log")
            .label("expected `stdout` or an absolute path")
            .help("for example `/var/log/outrigger/access.log`")
            .fail(report),
    }
}

fn show_sink(sink: &AccessLogSink) -> Value {
    match sink {
        AccessLogSink::Stdout => "stdout".into(),
        AccessLogSink::File(path) => path.display().to_string().into(),
    }
}

fn propagation(node: &Node, report: &mut Report) -> Option<Vec<Propagation>> {
    let mut families = Vec::new();
    let read = |node: &Node, report: &mut Report| value::word(node, &FAMILIES, &[], report);
    for family in each(node, "trace headers", report, read)? {
        if !families.contains(&family) {
            families.push(family);
        }
    }
    Some(families)
}

/// Placeholder for all default fields.
const DEFAULT: &str = "default";
/// Names of these fields in other programs.
const ALIASES: [(&str, &str); 14] = [
    ("time", "ts"),
    ("timestamp", "ts"),
    ("duration", "duration_ms"),
    ("latency", "duration_ms"),
    ("size", "bytes_out"),
    ("ip", "client"),
    ("remote_addr", "client"),
    ("caller", "source"),
    ("upstream", "endpoint"),
    ("id", "request_id"),
    ("uri", "path"),
    ("authority", "host"),
    ("user_agent", "request.headers.user-agent"),
    ("referer", "request.headers.referer"),
];

fn logged_fields(section: &Fields<'_>, report: &mut Report) -> Vec<LoggedField> {
    let unmasked = section
        .optional("unmasked", report, |node, report| each(node, "names of headers", report, unmasked))
        .unwrap_or_default();
    let chosen = section.optional("fields", report, |node, report| {
        let chosen = each(node, "fields", report, |node, report| field(node, &unmasked, report))?;
        if chosen.is_empty() {
            return error(codes::MALFORMED, node.span, "the access log needs at least one field")
                .label("the list is empty")
                .help("use `[default]` for the default fields, or `enabled: false` to disable the access log")
                .fail(report);
        }
        Some(chosen)
    });
    let mut fields = Vec::new();
    for field in chosen.unwrap_or_else(|| vec![LoggedField::defaults()]).into_iter().flatten() {
        if !fields.contains(&field) {
            fields.push(field);
        }
    }
    fields
}

/// Returns the fields for one name in the list.
fn field(node: &Node, unmasked: &[HeaderName], report: &mut Report) -> Option<Vec<LoggedField>> {
    let text = value::text(node, report)?;
    if text == DEFAULT {
        return Some(LoggedField::defaults());
    }
    if let Some(field) = Field::parse(text) {
        return Some(vec![LoggedField::Builtin(field)]);
    }
    for message in [MessageKind::Request, MessageKind::Response] {
        if let Some(name) = text.strip_prefix(message.prefix()) {
            let name = header(node, name, report)?;
            let is_masked = is_secret(name.as_str()) && !unmasked.contains(&name);
            return Some(vec![LoggedField::Header(LoggedHeader { message, name, is_masked })]);
        }
    }
    let names = Field::ALL.map(Field::as_str).into_iter().chain([DEFAULT]);
    let suggestion = closest(text, names.clone().chain(ALIASES.map(|(_, name)| name)), &ALIASES);
    error(codes::UNKNOWN_WORD, node.span, format!("`{text}` is not a field of the access log"))
        .label("unknown field")
        .suggest(suggestion)
        .note(format!(
            "one of: {}; or a header: `request.headers.user-agent`, `response.headers.content-type`",
            names.collect::<Vec<_>>().join(", ")
        ))
        .fail(report)
}

/// Reads a header that is logged although its name looks like a secret.
fn unmasked(node: &Node, report: &mut Report) -> Option<HeaderName> {
    let name = header(node, value::text(node, report)?, report)?;
    if SECRET_HEADERS.contains(&name.as_str()) {
        return error(codes::MALFORMED, node.span, format!("`{name}` is always masked"))
            .label("it carries secrets")
            .help("the log shows `***` if the header is present")
            .fail(report);
    }
    Some(name)
}

fn header(node: &Node, name: &str, report: &mut Report) -> Option<HeaderName> {
    HeaderName::try_from(name).ok().or_else(|| {
        error(codes::MALFORMED, node.span, "invalid header name")
            .label("expected letters, digits and `-`")
            .help("for example `request.headers.user-agent`")
            .fail(report)
    })
}

/// Returns the names of the fields, with `default` for the default fields.
fn field_names(fields: &[LoggedField]) -> Vec<String> {
    let default_fields = LoggedField::defaults();
    let (first, rest) = match fields.strip_prefix(&default_fields[..]) {
        Some(rest) => (Some(DEFAULT.to_owned()), rest),
        None => (None, fields),
    };
    first.into_iter().chain(rest.iter().map(LoggedField::name)).collect()
}

/// Returns headers that are logged although their names look like secrets.
fn unmasked_names(fields: &[LoggedField]) -> Vec<&str> {
    let mut names = Vec::new();
    for field in fields {
        if let LoggedField::Header(header) = field
            && !header.is_masked
            && is_secret(header.name.as_str())
            && !names.contains(&header.name.as_str())
        {
            names.push(header.name.as_str());
        }
    }
    names
}
