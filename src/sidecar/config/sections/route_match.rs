//! `match` of a route: conditions on requests.

use http::Method;
use serde_json::{Map, Value, json};

use crate::{
    codec::{Codec, OptionalList, Plain, text},
    codes, dead_conditions,
    fields::{AllowMissing, Fields},
    form,
    keys::keys,
    report::{Report, error},
    show::put,
    tree::Node,
    value,
};
use outrigger_policy::route::{
    HeaderMatch, HostPattern, PathPattern, QueryMatch, RouteMatch, ValueMatch, normalise_host,
};

keys! {
    static MATCH: RouteMatch = "match", "path_prefix: /api" {
        "hosts" => hosts: OptionalList("hosts", HOST_PATTERN);
            aliases ["domains", "host", "hostnames", "authority"],
        "path",
        "path_prefix"; aliases ["prefix"],
        "path_regex"; aliases ["regex", "safe_regex"],
        "methods" => methods: METHODS; aliases ["method"],
        "headers" => headers: HEADERS,
        "query" => query: OptionalList("conditions", QUERY); aliases ["query_params", "query_parameters"],
        "precedence" => precedence: PRECEDENCE; aliases ["priority"],
    }
    rest { path: _, listeners: _ }
    check |matcher, fields, report| {
        matcher.path = path_pattern(fields, report).unwrap_or_default();
    };
}

/// `match` of a route; nothing is inherited.
pub(super) const MATCHER: Plain<RouteMatch> = Plain {
    read: |node, report| {
        let matcher = MATCH.read(node, &RouteMatch::default(), report)?;
        dead_conditions::check_route(&matcher, node, report);
        Some(matcher)
    },
    show: |matcher| {
        let mut fields = MATCH.to_map(matcher);
        put_path_pattern(&mut fields, &matcher.path);
        Value::Object(fields)
    },
};

pub(super) const METHODS: OptionalList<Method> = OptionalList("methods", text(form::method));

/// Conditions on headers.
pub(super) const HEADERS: OptionalList<HeaderMatch> = OptionalList(
    "conditions",
    Plain { read: header, show: |header| show_condition(header.name.as_str(), &header.value) },
);

const PRECEDENCE: Plain<u16> = Plain {
    read: |node, report| value::number(node, 0..=u16::MAX.into(), report),
    show: |precedence| if *precedence == 0 { Value::Null } else { json!(precedence) },
};

const QUERY: Plain<QueryMatch> =
    Plain { read: query, show: |query| show_condition(&query.name, &query.value) };

/// A host, or `*.suffix`.
pub(super) const HOST_PATTERN: Plain<HostPattern> = Plain {
    read: host_pattern,
    show: |host| match host {
        HostPattern::Exact(host) => host.as_str().into(),
        HostPattern::Suffix(suffix) => format!("*{suffix}").into(),
    },
};

/// Adds the path as in the file.
pub(super) fn put_path_pattern(fields: &mut Map<String, Value>, path: &PathPattern) {
    match path {
        PathPattern::Any => {}
        PathPattern::Exact(path) => put(fields, "path", path.as_str()),
        PathPattern::Prefix(prefix) => put(fields, "path_prefix", prefix.as_str()),
        PathPattern::Regex(regex) => put(fields, "path_regex", regex.written()),
    }
}

fn show_condition(name: &str, value: &ValueMatch) -> Value {
    match value {
        ValueMatch::Exact(text) => json!({ "name": name, "exact": text }),
        ValueMatch::Prefix(text) => json!({ "name": name, "prefix": text }),
        ValueMatch::Regex(regex) => json!({ "name": name, "regex": regex.written() }),
        ValueMatch::Present(present) => json!({ "name": name, "present": present }),
    }
}

/// Reads `path`, `path_prefix` or `path_regex`; `None` if all are missing or the value is invalid.
pub(super) fn path_pattern(fields: &Fields<'_>, report: &mut Report) -> Option<PathPattern> {
    let (key, node) = fields.one_of(&["path", "path_prefix", "path_regex"], AllowMissing::Yes, report)?;
    match key {
        "path" => form::path(node, report).map(PathPattern::Exact),
        "path_prefix" => form::path(node, report).map(PathPattern::Prefix),
        _ => form::regex(node, report).map(PathPattern::Regex),
    }
}

fn host_pattern(node: &Node, report: &mut Report) -> Option<HostPattern> {
    let text = value::text(node, report)?;
    match text.strip_prefix('*') {
        None => form::host(node, report).map(|host| HostPattern::Exact(normalise_host(&host).into_owned())),
        Some(suffix) if suffix.strip_prefix('.').is_some_and(form::is_host) => {
            Some(HostPattern::Suffix(normalise_host(suffix).into_owned()))
        }
        Some(_) => error(codes::MALFORMED, node.span, "not a host pattern")
            .label("`*` can only replace whole labels at the start")
            .help("for example `\"*.api.mesh\"`; remove `hosts` to match any host")
            .fail(report),
    }
}

keys! {
    static VALUE_MATCH = "condition", "name: x-canary, exact: \"1\"" {
        "name",
        "exact"; aliases ["value", "equals"],
        "prefix"; aliases ["starts_with"],
        "regex",
        "present"; aliases ["exists"],
    }
}

/// Reads a condition on a header.
pub(super) fn header(node: &Node, report: &mut Report) -> Option<HeaderMatch> {
    let fields = Fields::open(node, &VALUE_MATCH, report)?;
    let name = fields.required("name", "name: x-canary", report, form::header_name);
    let value = condition(&fields, report);
    Some(HeaderMatch { name: name?, value: value? })
}

fn query(node: &Node, report: &mut Report) -> Option<QueryMatch> {
    let fields = Fields::open(node, &VALUE_MATCH, report)?;
    let name = fields.required("name", "name: page", report, value::text);
    let value = condition(&fields, report);
    Some(QueryMatch { name: name?.to_owned(), value: value? })
}

fn condition(fields: &Fields<'_>, report: &mut Report) -> Option<ValueMatch> {
    let (key, node) = fields.one_of(&["exact", "prefix", "regex", "present"], AllowMissing::No, report)?;
    match key {
        "exact" => value::text(node, report).map(|text| ValueMatch::Exact(text.to_owned())),
        "prefix" => value::text(node, report).map(|text| ValueMatch::Prefix(text.to_owned())),
        "regex" => form::regex(node, report).map(ValueMatch::Regex),
        _ => value::flag(node, report).map(ValueMatch::Present),
    }
}
