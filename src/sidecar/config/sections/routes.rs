//! `routes`: routing rules, in the order of the file.

mod references;

use std::{
    collections::{HashMap, HashSet},
    ops::RangeInclusive,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use http::{Method, StatusCode};

use serde_json::{Map, Value, json};

use super::{
    cors::CORS_SECTION,
    http_edits::{HEADERS, TARGET_HEADERS},
    listeners::entry_points::ROUTE_LISTENERS,
    load_balancer::{HASH_KEY, SUBSET},
    retry::{self, RETRY},
    route_match::MATCHER,
    traffic::{self, FAULTS, IDEMPOTENCY_SECTION, MAX_REQUEST, RATE_LIMITS},
};
use crate::{
    codec::{Codec, LIMIT, Optional, PORT, Plain, Words, text},
    codes,
    defaults::Inherited,
    fields::{AllowMissing, Fields, list},
    form,
    keys::{all, keys},
    report::{Report, error},
    show::{header_text, put, without_nulls},
    span::Span,
    tree::Node,
    value,
};
use outrigger_policy::{
    call::{CallKey, CallParams},
    route::{
        Action, DirectResponse, HeaderEdits, PathPattern, PathRewrite, Redirect, Rewrite, RouteMatch,
        RouteParams, Target, TargetHeaders,
    },
    traffic::{MirrorParams, TrafficParams},
};
use outrigger_types::Tags;

const MAX_WEIGHT: u32 = 1000;
const MAX_BODY: usize = 64 * 1024;
/// The traffic tools of all routes that have none.
static NO_TRAFFIC: LazyLock<Arc<TrafficParams>> = LazyLock::new(Arc::default);

/// All valid routes, with the data to check them against the rest of the file.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    pub(crate) params: Vec<RouteParams>,
    /// Positions of `params`.
    pub(crate) spans: Vec<Span>,
    /// All references to services.
    references: Vec<Reference>,
}

/// Reference to a service in a route.
#[derive(Debug)]
struct Reference {
    service: Arc<str>,
    /// Tags of the selected endpoints.
    subset: Tags,
    span: Span,
    secret: bool,
    /// Whether the route only matches CONNECT.
    is_connect: bool,
}

impl Reference {
    fn read(node: &Node, report: &mut Report) -> Option<Self> {
        let service = form::service_name(node, report)?;
        let subset = Tags::default();
        Some(Self { service, subset, span: node.span, secret: node.secret(), is_connect: false })
    }
}

pub(crate) fn read(root: &Fields<'_>, inherited: &Inherited, report: &mut Report) -> Routes {
    let mut routes = Routes::default();
    let items =
        root.optional("routes", report, |node, report| list(node, "routes", report)).unwrap_or_default();
    let mut names: HashMap<Arc<str>, Span> = HashMap::new();
    let written: HashSet<&str> =
        items.iter().filter_map(|item| Some(item.get("name")?.scalar()?.text.as_str())).collect();
    for (index, item) in items.iter().enumerate() {
        let unused_name = |action: &Action| {
            // In steps of the whole list, so that it cannot become the default name of another route.
            let mut names = (index + 1..).step_by(items.len()).map(|number| default_name(action, number));
            names.find(|name| !written.contains(&**name)).unwrap_or_default()
        };
        let Some((route, name_span)) = route(item, unused_name, inherited, &mut routes.references, report)
        else {
            continue;
        };
        if let Some(first) = names.insert(route.name.clone(), name_span) {
            error(codes::DUPLICATE_NAME, name_span, format!("duplicate route name `{}`", route.name))
                .repeated(first)
                .help("use another `name` for this route")
                .add_to(report);
        }
        routes.spans.push(item.span);
        routes.params.push(route);
    }
    routes
}

/// A flag that is shown only if it is set, because most routes may not have it.
const SET_FLAG: Plain<bool> = Plain { read: value::flag, show: |flag| flag.then_some(true).into() };

keys! {
    static ROUTE: RouteParams = "route", "match: { path_prefix: / }, service: api" {
        "name" => name: text(|node, report| form::name(node, "route", "/", report)),
        "match" => matcher: MATCHER,
        "listeners" in all.matcher.listeners: ROUTE_LISTENERS; aliases ["entry_points", "entrypoints", "gateways"],
        "service"; aliases ["cluster", "backend", "upstream"],
        "split"; aliases ["weighted_clusters", "backends"],
        "redirect",
        "direct_response",
        "rewrite",
        "timeout" => timeout: LIMIT; aliases ["request_timeout"],
        "retry" => retry: RETRY; aliases ["retries", "retry_policy"],
        "headers" in all: HEADERS,
        "rate_limit",
        "fault" in own_traffic.fault: FAULTS,
        "mirror"; aliases ["mirrors"],
        "cors" in own_traffic.cors: CORS_SECTION,
        "sticky" in own_traffic.sticky: HASH_KEY,
        "failover" in own_traffic.failover: SET_FLAG; aliases ["fallback"],
        "subset",
        "max_request_size" in own_traffic.max_request_bytes: MAX_REQUEST;
            aliases ["max_request_bytes", "client_max_body_size", "max_body_size"],
        "idempotency" in own_traffic.idempotency: IDEMPOTENCY_SECTION,
    }
    rest { action: _, own_keys: _, request_headers: _, response_headers: _, traffic: _ }
    check |route, fields, report| {
        route.own_keys = retry::own_keys(fields);
        retry::check_per_try(fields, &route.retry, route.timeout, report);
    };
}

/// Returns the route and the position of its name. `unused_name` names a route that has no `name`.
fn route(
    node: &Node,
    unused_name: impl FnOnce(&Action) -> Arc<str>,
    inherited: &Inherited,
    references: &mut Vec<Reference>,
    report: &mut Report,
) -> Option<(RouteParams, Span)> {
    let fields = Fields::open(node, ROUTE.section, report)?;
    let mut route = default_route(inherited);
    ROUTE.fill(&mut route, &fields, report);
    let first = references.len();
    let action = action(&fields, &route.matcher, references, report);
    for reference in &mut references[first..] {
        reference.is_connect = route.matcher.methods == [Method::CONNECT];
    }
    check_unused(&fields, report);
    for (node, subset, percent) in fields.or("mirror", Vec::new(), report, traffic::mirrors) {
        let Some(reference) = Reference::read(node, report) else { continue };
        let service = reference.service.clone();
        references.push(Reference { subset: subset.clone(), ..reference });
        own_traffic(&mut route).mirrors.push(MirrorParams { service, subset, percent });
    }
    route.action = action?;
    if route.name.is_empty() {
        route.name = unused_name(&route.action);
    }
    for (number, mut limit) in (1..).zip(fields.value("rate_limit", &RATE_LIMITS, Vec::new(), report)) {
        limit.name = if number == 1 { route.name.clone() } else { format!("{}#{number}", route.name).into() };
        own_traffic(&mut route).limits.push(limit);
    }
    if route.traffic == *NO_TRAFFIC {
        route.traffic = Arc::clone(&NO_TRAFFIC);
    }
    Some((route, fields.span_of("name")))
}

/// Returns a route without name, conditions and targets.
pub(crate) fn default_route(inherited: &Inherited) -> RouteParams {
    RouteParams {
        name: "".into(),
        matcher: RouteMatch::default(),
        action: Action::Forward { targets: Vec::new(), rewrite: Rewrite::default() },
        timeout: inherited.timeout,
        retry: inherited.retry.clone(),
        own_keys: Vec::new(),
        request_headers: HeaderEdits::default(),
        response_headers: HeaderEdits::default(),
        traffic: Arc::clone(&NO_TRAFFIC),
    }
}

/// The traffic tools of `route`, for a change.
fn own_traffic(route: &mut RouteParams) -> &mut TrafficParams {
    Arc::make_mut(&mut route.traffic)
}

/// Formats the route as in the file. `services` has the timeouts and retries of services, by name.
pub(crate) fn show(route: &RouteParams, services: &HashMap<&str, &CallParams>) -> Value {
    let mut fields = ROUTE.to_map(route);
    put(&mut fields, "rate_limit", RATE_LIMITS.show(&route.traffic.limits));
    put(&mut fields, "mirror", traffic::show_mirrors(&route.traffic.mirrors));
    match &route.action {
        Action::Forward { targets, rewrite: Rewrite { path, host } } => {
            match targets.as_slice() {
                [Target { service, subset, weight: 1, headers: None }] => {
                    put(&mut fields, "service", &**service);
                    put(&mut fields, "subset", SUBSET.show(subset));
                }
                targets => put(&mut fields, "split", targets.iter().map(show_target).collect::<Value>()),
            }
            let mut rewrite = Map::new();
            put_path(&mut rewrite, path.as_ref());
            put(&mut rewrite, "host", host.as_ref().map(header_text));
            put(&mut fields, "rewrite", (!rewrite.is_empty()).then_some(rewrite));
            put_calls(&mut fields, route, services);
            return Value::Object(fields);
        }
        Action::Redirect(to) => {
            let mut redirect = REDIRECT.to_map(to);
            put_path(&mut redirect, to.path.as_ref());
            put(&mut fields, "redirect", redirect);
        }
        Action::Direct(DirectResponse { status, body }) => {
            let response = json!({ "status": status.as_u16(), "body": String::from_utf8_lossy(body) });
            put(&mut fields, "direct_response", response);
        }
    }
    // Only forwarded requests are repeated.
    fields.remove("retry");
    Value::Object(fields)
}

/// Puts the timeout and the retries that the requests of `route` get. A key that it inherits is left out if its services
/// differ in it, or if one of them is not in `services`.
fn put_calls(fields: &mut Map<String, Value>, route: &RouteParams, services: &HashMap<&str, &CallParams>) {
    let shown = |service: &&CallParams| {
        let calls = route.calls_to(service);
        json!({ "timeout": LIMIT.show(&calls.timeout), "retry": RETRY.show(&calls.retry) })
    };
    let all: Vec<Value> =
        route.targets().iter().map(|one| services.get(&*one.service).map_or(Value::Null, shown)).collect();
    for key in CallKey::ALL.into_iter().filter(|key| !route.own_keys.contains(key)) {
        let pointer = format!("/{}", key.as_str().replace('.', "/"));
        let mut values = all.iter().map(|one| one.pointer(&pointer));
        let common = values.next().flatten().filter(|first| values.all(|other| other == Some(*first)));
        let (section, name) = match key.as_str().split_once('.') {
            Some((section, name)) => (fields.get_mut(section).and_then(Value::as_object_mut), name),
            None => (Some(&mut *fields), key.as_str()),
        };
        if let Some(section) = section {
            section.remove(name);
            put(section, name, common.cloned());
        }
    }
}

fn show_target(Target { service, subset, weight, headers }: &Target) -> Value {
    let headers = headers.as_deref().map(|headers| TARGET_HEADERS.show(headers));
    without_nulls(
        json!({ "service": &**service, "weight": weight, "subset": SUBSET.show(subset), "headers": headers }),
    )
}

fn put_path(fields: &mut Map<String, Value>, path: Option<&PathRewrite>) {
    match path {
        None => {}
        Some(PathRewrite::Full(path)) => put(fields, "path", path.as_str()),
        Some(PathRewrite::Prefix(prefix)) => put(fields, "path_prefix", prefix.as_str()),
    }
}

/// Reports keys that have no effect with the action.
fn check_unused(fields: &Fields<'_>, report: &mut Report) {
    let (service, split) = (fields.get("service"), fields.get("split"));
    if service.is_none() && split.is_none() {
        for key in ["mirror", "sticky", "failover", "subset"] {
            fields.reject_key(key, "here", "the route does not forward to a service", report);
        }
    }
    if service.is_some() {
        for key in ["sticky", "failover"] {
            fields.reject_key(key, "with `service`", "only for `split`", report);
        }
    }
    if let (Some(node), Some(_)) = (fields.get("subset"), split) {
        error(codes::CHOICE, node.span, "`subset` has no effect with `split`")
            .label("the route forwards to several services")
            .help("set it in the items of the split: `{ service: api, subset: { version: v2 }, weight: 1 }`")
            .add_to(report);
    }
}

/// Returns the default name `<service>-<n>`, shortened to the maximum length.
fn default_name(action: &Action, number: usize) -> Arc<str> {
    let base = match action {
        Action::Forward { targets, .. } => targets.first().map_or("split", |target| &target.service),
        Action::Redirect(_) => "redirect",
        Action::Direct(_) => "direct",
    };
    let suffix = format!("-{number}");
    let max_len = form::MAX_NAME_LEN - suffix.len();
    format!("{}{suffix}", base.get(..max_len).unwrap_or(base)).into()
}

fn action(
    fields: &Fields<'_>,
    matcher: &RouteMatch,
    references: &mut Vec<Reference>,
    report: &mut Report,
) -> Option<Action> {
    let has_prefix = matches!(matcher.path, PathPattern::Prefix(_));
    let (key, node) =
        fields.one_of(&["service", "split", "redirect", "direct_response"], AllowMissing::No, report)?;
    let rewrite = fields.get("rewrite");
    if !matches!(key, "service" | "split") {
        let reason = format!("with `{key}`");
        fields.reject_key("rewrite", &reason, "the route does not forward to a service", report);
    }
    match key {
        "service" => {
            let targets = vec![target(node, fields, 1, references, report)?];
            Some(Action::Forward { targets, rewrite: read_rewrite(rewrite, has_prefix, report) })
        }
        "split" => {
            let targets = split(node, references, report)?;
            Some(Action::Forward { targets, rewrite: read_rewrite(rewrite, has_prefix, report) })
        }
        "redirect" => redirect(node, has_prefix, report).map(Action::Redirect),
        _ => direct(node, report).map(Action::Direct),
    }
}

keys! {
    static SPLIT = "split", "service: web-v1, weight: 90" {
        "service"; aliases ["cluster", "name", "backend"],
        "subset",
        "weight"; aliases ["percent"],
        "headers",
    }
}

fn split(node: &Node, references: &mut Vec<Reference>, report: &mut Report) -> Option<Vec<Target>> {
    let items = list(node, "services with weights", report)?;
    let mut targets = Vec::with_capacity(items.len());
    for item in items {
        let Some(fields) = Fields::open(item, &SPLIT, report) else { continue };
        let weight = fields.required("weight", "weight: 1", report, |node, report| {
            value::number(node, 0..=MAX_WEIGHT, report)
        });
        let node = fields.require("service", "service: api", report);
        let target = node.and_then(|node| target(node, &fields, weight.unwrap_or(1), references, report));
        let headers = fields.value("headers", &TARGET_HEADERS, TargetHeaders::default(), report);
        let headers = (headers != TargetHeaders::default()).then(|| Arc::new(headers));
        targets.extend(target.map(|target| Target { headers, ..target }));
    }
    if targets.iter().all(|target| target.weight == 0) && targets.len() == items.len() {
        return error(codes::NO_WEIGHT, node.span, "no service of the split would receive requests")
            .label("all weights are 0")
            .help("give at least one service a weight above 0")
            .fail(report);
    }
    Some(targets)
}

keys! {
    static REWRITE = "rewrite", "path_prefix: /, host: api.internal" {
        "path"; aliases ["uri"],
        "path_prefix"; aliases ["prefix", "prefix_rewrite"],
        "host"; aliases ["authority"],
    }
}

/// Reads the service at `node` with its `subset`, and adds it to `references`.
fn target(
    node: &Node,
    fields: &Fields<'_>,
    weight: u32,
    references: &mut Vec<Reference>,
    report: &mut Report,
) -> Option<Target> {
    let reference = Reference::read(node, report)?;
    let subset = fields.value("subset", &SUBSET, Tags::default(), report);
    let service = reference.service.clone();
    references.push(Reference { subset: subset.clone(), ..reference });
    Some(Target { service, subset, weight, headers: None })
}

fn read_rewrite(node: Option<&Node>, has_prefix: bool, report: &mut Report) -> Rewrite {
    let fields = node.and_then(|node| Fields::open(node, &REWRITE, report));
    fields.map_or_else(Rewrite::default, |fields| Rewrite {
        path: path_rewrite(&fields, has_prefix, report),
        host: fields.optional("host", report, form::authority),
    })
}

fn path_rewrite(fields: &Fields<'_>, has_prefix: bool, report: &mut Report) -> Option<PathRewrite> {
    let (key, node) = fields.one_of(&["path", "path_prefix"], AllowMissing::Yes, report)?;
    let path = form::path(node, report)?;
    if key == "path" {
        return Some(PathRewrite::Full(path));
    }
    if has_prefix {
        return Some(PathRewrite::Prefix(path));
    }
    error(codes::PREFIX_REWRITE, node.span, "no prefix to replace")
        .label("the route has no `match.path_prefix`")
        .help("match by `path_prefix`, or replace the whole path with `path`")
        .fail(report)
}

keys! {
    static REDIRECT: Redirect = "redirect", "status: 308, scheme: https" {
        "status" => status: REDIRECT_STATUS; aliases ["code"],
        "scheme" => scheme: Optional(Words(&[("https", "https"), ("http", "http")])),
        "host" => host: text(form::host); aliases ["hostname"],
        "port" => port: PORT,
        "path"; aliases ["location"],
        "path_prefix"; aliases ["prefix"],
    }
    rest { path: _ }
}

const REDIRECT_STATUS: Plain<StatusCode> = Plain {
    read: |node, report| {
        let is_redirect = |status| matches!(status, 301 | 302 | 303 | 307 | 308);
        status(node, is_redirect, "301, 302, 303, 307 or 308", report)
    },
    show: |status| status.as_u16().into(),
};

fn redirect(node: &Node, has_prefix: bool, report: &mut Report) -> Option<Redirect> {
    let fields = Fields::open(node, REDIRECT.section, report)?;
    let path = path_rewrite(&fields, has_prefix, report);
    let mut redirect = Redirect { status: StatusCode::FOUND, scheme: None, host: None, port: None, path };
    REDIRECT.fill(&mut redirect, &fields, report);
    let target = ["scheme", "host", "port", "path", "path_prefix"];
    if target.iter().all(|key| fields.get(key).is_none()) {
        return error(codes::CHOICE, node.span, "the redirect points to the original URL")
            .label(format!("needs one of {}", target.join(", ")))
            .fail(report);
    }
    Some(redirect)
}

keys! {
    static DIRECT_RESPONSE = "direct_response", "status: 200, body: ok" {
        "status"; aliases ["code"],
        "body"; aliases ["content"],
    }
}

fn direct(node: &Node, report: &mut Report) -> Option<DirectResponse> {
    let fields = Fields::open(node, &DIRECT_RESPONSE, report)?;
    let status = fields.required("status", "status: 200", report, |node, report| {
        status(node, |status| (200..=599).contains(&status), "200 to 599", report)
    });
    let body = fields.optional("body", report, value::text).unwrap_or_default();
    if body.len() > MAX_BODY {
        return error(codes::OUT_OF_RANGE, node.span, "the body is larger than 64KiB")
            .label("too large")
            .fail(report);
    }
    Some(DirectResponse { status: status?, body: Bytes::copy_from_slice(body.as_bytes()) })
}

fn status(node: &Node, allowed: fn(u16) -> bool, expected: &str, report: &mut Report) -> Option<StatusCode> {
    const STATUSES: RangeInclusive<u16> = 100..=999;
    // The error for a number that is no status names a range, whose ends must be allowed.
    let is_status = node
        .scalar()
        .and_then(|scalar| scalar.text.parse().ok())
        .is_some_and(|number| STATUSES.contains(&number));
    let named = || STATUSES.filter(|status| is_status || allowed(*status)).map(u32::from);
    let number = value::number(node, named().next()?..=named().next_back()?, report)?;
    StatusCode::from_u16(number).ok().filter(|_| allowed(number)).or_else(|| {
        error(codes::BAD_STATUS, node.span, format!("{number} is not allowed here"))
            .label(format!("expected {expected}"))
            .fail(report)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unnamed_route_is_named_after_its_service_and_index() {
        let action = |service: &str| Action::Forward {
            targets: vec![Target {
                service: service.into(),
                subset: Tags::default(),
                weight: 1,
                headers: None,
            }],
            rewrite: Rewrite::default(),
        };
        assert_eq!(&*default_name(&action("api"), 3), "api-3");
        assert_eq!(default_name(&action(&"x".repeat(64)), 12).len(), 64);
    }
}
