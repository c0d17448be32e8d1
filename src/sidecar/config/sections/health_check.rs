//! `health_check` of the local application and of services.

use std::time::Duration;

use serde_json::{Value, json};

use super::{http_edits, load_balancer::only_true, upstream_tls::CHECK_TLS};
use crate::{
    codec::{Codec, Count, PORT, Plain, WAIT, at_least},
    codes, defaults,
    fields::{AllowMissing, Fields, each, named_entries},
    form,
    keys::keys,
    report::{Report, error},
    shape::Shape,
    show::{headers, put},
    tree::{Entry, Kind, Node},
    value::{self, show_duration},
};
use outrigger_snapshot::{HealthCheckKind, HealthCheckParams, StatusRange};

const MAX_THRESHOLD: u32 = 1000;
const MIN_INTERVAL: Duration = Duration::from_millis(10);
/// The default interval exceeds a long timeout by this much.
const PAUSE_AFTER_TIMEOUT: Duration = Duration::from_secs(1);
const HTTP_ONLY_KEYS: [&str; 3] = ["host", "headers", "expected_statuses"];

/// `health_check` of a service.
pub(super) const CHECKS: Plain<HealthCheckParams> =
    Plain { read: |node, report| read(node, defaults::HEALTH_INTERVAL, report), show };
/// `health_check` of the local application.
pub(super) const LOCAL_CHECKS: Plain<HealthCheckParams> =
    Plain { read: |node, report| read(node, defaults::LOCAL_HEALTH_INTERVAL, report), show };

fn read(node: &Node, interval: Duration, report: &mut Report) -> Option<HealthCheckParams> {
    let fields = Fields::open(node, HEALTH_CHECK.section, report)?;
    let mut params = HealthCheckParams { interval, ..defaults::HEALTH_CHECK };
    HEALTH_CHECK.fill(&mut params, &fields, report);
    Some(HealthCheckParams { kind: kind(&fields, report)?, ..params })
}

/// Gives the keys that `node` does not have the defaults of a service with `only_healthy`.
pub(super) fn use_strict_defaults(check: &mut HealthCheckParams, node: &Node) {
    let (strict, lacks) = (defaults::STRICT_HEALTH_CHECK, |key| node.get(key).is_none());
    if lacks("interval") {
        if lacks("timeout") {
            check.timeout = strict.timeout;
        }
        // The interval stays longer than the timeout.
        check.interval = strict.interval.max(check.timeout + strict.interval.saturating_sub(strict.timeout));
    }
    if lacks("healthy_threshold") {
        check.healthy_threshold = strict.healthy_threshold;
    }
    if lacks("unhealthy_threshold") {
        check.unhealthy_threshold = strict.unhealthy_threshold;
    }
}

keys! {
    static HEALTH_CHECK: HealthCheckParams = "health_check", "path: /healthz, interval: 10s" {
        "path"; aliases ["uri", "http"],
        "tcp",
        "grpc",
        "port" => port: PORT,
        "tls" => tls: CHECK_TLS; aliases ["check_ssl", "ssl", "https"],
        "host",
        "headers",
        "expected_statuses"; aliases ["status", "codes"],
        "interval" => interval: at_least(MIN_INTERVAL); aliases ["inter"],
        "timeout" => timeout: WAIT,
        "healthy_threshold" => healthy_threshold: Count(1..=MAX_THRESHOLD); aliases ["rise"],
        "unhealthy_threshold" => unhealthy_threshold: Count(1..=MAX_THRESHOLD); aliases ["fall"],
    }
    rest { kind: _ }
    check fit_timeout_into_interval;
}

/// Keeps the timeout shorter than the interval, so that checks do not overlap. The one that the file does not set gives way.
fn fit_timeout_into_interval(params: &mut HealthCheckParams, fields: &Fields<'_>, report: &mut Report) {
    if params.timeout < params.interval {
        return;
    }
    let Some(timeout) = fields.get("timeout") else {
        // Nine tenths, as with `only_healthy`, and in whole milliseconds like every duration of the file.
        let millis = params.interval.as_millis() * 9 / 10;
        params.timeout = Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX));
        return;
    };
    if fields.get("interval").is_none() {
        params.interval = params.timeout + PAUSE_AFTER_TIMEOUT;
        return;
    }
    let label = format!(
        "`timeout` is {}, `interval` is {}",
        show_duration(params.timeout),
        show_duration(params.interval)
    );
    error(
        codes::CHECK_TIMEOUT,
        timeout.span,
        "the timeout of a health check is not shorter than its interval",
    )
    .label(label)
    .help("make `timeout` smaller than `interval`, or remove it")
    .add_to(report);
}

fn kind(fields: &Fields<'_>, report: &mut Report) -> Option<HealthCheckKind> {
    let Some((key, node)) = fields.one_of(&["path", "tcp", "grpc"], AllowMissing::Yes, report) else {
        if HTTP_ONLY_KEYS.iter().any(|key| fields.get(key).is_some()) {
            return Some(http("/".to_owned(), fields, report));
        }
        return Some(HealthCheckKind::Tcp);
    };
    if key != "path" {
        for http_only in HTTP_ONLY_KEYS {
            let label = "only checks with `path` are HTTP requests";
            fields.reject_key(http_only, &format!("with `{key}`"), label, report);
        }
    }
    match key {
        "tcp" => only_true(node, report).map(|()| HealthCheckKind::Tcp),
        "grpc" => grpc(node, report),
        _ => form::path_and_query(node, report).map(|path| http(path, fields, report)),
    }
}

keys! {
    static GRPC_CHECK = "grpc", "service: shop.Cart" {
        "service"; aliases ["service_name", "name"],
    }
}

fn grpc(node: &Node, report: &mut Report) -> Option<HealthCheckKind> {
    let fields = Fields::open(node, &GRPC_CHECK, report)?;
    let service = fields.optional("service", report, value::text).unwrap_or_default().to_owned();
    Some(HealthCheckKind::Grpc { service })
}

fn http(path: String, fields: &Fields<'_>, report: &mut Report) -> HealthCheckKind {
    let host = fields.optional("host", report, form::authority);
    let default = vec![StatusRange { first: 200, last: 299 }];
    HealthCheckKind::Http {
        path,
        host: host.and_then(|host| host.to_str().ok().map(str::to_owned)),
        headers: fields.or("headers", Vec::new(), report, |node, report| {
            let entries = named_entries(node, "headers", report)?;
            let header = |entry: &Entry| {
                let (name, value) = form::header(entry, report)?;
                http_edits::check_editable(&name, entry.key_span, report)?;
                Some((name, value))
            };
            Some(entries.iter().filter_map(header).collect())
        }),
        expected: fields.value("expected_statuses", &STATUSES, default, report),
    }
}

/// A list of statuses or ranges of them.
pub(super) const STATUSES: Plain<Vec<StatusRange>> = Plain {
    read: statuses,
    show: |ranges| {
        let show = |StatusRange { first, last }: &StatusRange| {
            if first == last { json!(first) } else { json!(format!("{first}-{last}")) }
        };
        ranges.iter().map(show).collect()
    },
};

fn statuses(node: &Node, report: &mut Report) -> Option<Vec<StatusRange>> {
    let ranges = each(node, "statuses", report, status_range)?;
    if node.items().is_empty() {
        return error(codes::CHOICE, node.span, "no status would count as healthy")
            .label("needs at least one")
            .help("for example `[\"200-299\"]`")
            .fail(report);
    }
    Some(ranges)
}

/// Reads a status such as `404`, or a range such as `"200-299"`.
fn status_range(node: &Node, report: &mut Report) -> Option<StatusRange> {
    report.accepts(node, || [Shape::Number(200..=599), Shape::text("a range of statuses", "200-299")]);
    if let Some(scalar) = node.scalar() {
        let range = match scalar.kind {
            Kind::Unsigned(_) | Kind::Text => {
                let (first, last) = scalar.text.split_once('-').unwrap_or((&scalar.text, &scalar.text));
                first.trim().parse::<u16>().ok().zip(last.trim().parse::<u16>().ok())
            }
            Kind::Null | Kind::Bool(_) | Kind::Number(_) => None,
        };
        if let Some((first, last)) = range
            && (200..=599).contains(&first)
            && (first..=599).contains(&last)
        {
            return Some(StatusRange { first, last });
        }
    }
    error(codes::MALFORMED, node.span, "not a status or a range of statuses")
        .label("expected 200 to 599")
        .help("for example `404` or `\"200-299\"`")
        .fail(report)
}

fn show(check: &HealthCheckParams) -> Value {
    let mut fields = HEALTH_CHECK.to_map(check);
    match &check.kind {
        HealthCheckKind::Tcp => put(&mut fields, "tcp", true),
        HealthCheckKind::Grpc { service } => put(&mut fields, "grpc", json!({ "service": service })),
        HealthCheckKind::Http { path, host, headers: extra, expected } => {
            put(&mut fields, "path", path.as_str());
            put(&mut fields, "host", host.as_deref());
            put(&mut fields, "headers", headers(extra));
            put(&mut fields, "expected_statuses", STATUSES.show(expected));
        }
    }
    Value::Object(fields)
}
