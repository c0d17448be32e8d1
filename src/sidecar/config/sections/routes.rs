//! `routes`: routing rules, in the order of the file.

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
    load_balancer::{HASH_KEY, SUBSET},
    retry::{self, RETRY},
    route_match::MATCHER,
    services::{self, Service},
    traffic::{self, FAULTS, IDEMPOTENCY_SECTION, MAX_REQUEST, RATE_LIMITS},
};
use crate::{
    codec::{Codec, LIMIT, Optional, PORT, Plain, Words, text},
    codes,
    defaults::Inherited,
    fields::{AllowMissing, Fields, list},
    form,
    keys::{all, keys},
    report::{Finding, Report, Severity, error, warning},
    show::{header_text, put, without_nulls},
    span::Span,
    suggest::{closest, is_another_version},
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
use outrigger_snapshot::Protocol;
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
    for (index, item) in items.iter().enumerate() {
        let Some((route, name_span)) = route(item, index + 1, inherited, &mut routes.references, report)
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

keys! {
    static ROUTE: RouteParams = "route", "match: { path_prefix: / }, service: api" {
        "name" => name: text(|node, report| form::name(node, "route", "/", report)),
        "match" => matcher: MATCHER,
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

/// Returns the route and the position of its name.
fn route(
    node: &Node,
    number: usize,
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
    for (node, percent) in fields.or("mirror", Vec::new(), report, traffic::mirrors) {
        let Some(reference) = Reference::read(node, report) else { continue };
        own_traffic(&mut route).mirrors.push(MirrorParams { service: reference.service.clone(), percent });
        references.push(reference);
    }
    route.action = action?;
    if route.name.is_empty() {
        route.name = default_name(&route.action, number);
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
        for key in ["mirror", "sticky", "subset"] {
            fields.reject_key(key, "here", "the route does not forward to a service", report);
        }
    }
    if service.is_some() {
        fields.reject_key("sticky", "with `service`", "only for `split`", report);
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

impl Routes {
    /// Returns all references to services.
    pub(crate) fn service_refs(&self) -> impl Iterator<Item = services::ServiceRef> {
        // Routes that only match CONNECT forward to TCP services.
        self.references.iter().map(|Reference { service, span, is_connect, .. }| services::ServiceRef {
            service: Arc::clone(service),
            span: *span,
            is_tcp: *is_connect,
        })
    }

    /// Reports references to unknown services; `defined` has the services with the positions of their names.
    pub(crate) fn check_references(&self, defined: &HashMap<Arc<str>, Span>, report: &mut Report) {
        let mut names: Vec<&str> = defined.keys().map(|name| &**name).collect();
        names.sort_unstable();
        for reference in self.references.iter().filter(|reference| !defined.contains_key(&reference.service))
        {
            report.add_with(Severity::Error, || reference.unknown(&names, defined));
        }
    }

    /// Warns about services that are discovered in the mesh, but whose name looks like a misspelling of a service in
    /// the file. `defined` has the services in the file with their positions.
    pub(crate) fn check_spelling(&self, defined: &HashMap<Arc<str>, Span>, report: &mut Report) {
        let discovered =
            self.references.iter().filter(|one| !one.secret && !defined.contains_key(&one.service));
        for Reference { service, span, .. } in discovered {
            let others = defined.keys().map(|name| &**name).take(MAX_COMPARED);
            let similar = closest(service, others.filter(|name| !is_another_version(service, name)), &[]);
            let Some((similar, defined_at)) =
                similar.and_then(|similar| Some((similar, defined.get(similar)?)))
            else {
                continue;
            };
            let message = format!("`{service}` is discovered in the mesh; did you mean `{similar}`?");
            warning(codes::NOT_IN_MESH, *span, message)
                .label("not defined under `services`")
                .related(*defined_at, "a service with a similar name is defined here")
                .help(format!("if the name is correct, add it there: `{service}: {{}}`"))
                .add_to(report);
        }
    }

    /// Reports what does not fit the settings of the `services` to which the routes lead.
    pub(crate) fn check_against(&self, services: &[Service], report: &mut Report) {
        self.check_protocols(services, report);
        self.check_subsets(services, report);
        self.check_attempts(services, report);
    }

    /// Reports routes that would send requests to a TCP service.
    fn check_protocols(&self, services: &[Service], report: &mut Report) {
        let is_tcp = |service: &&Service| service.params.protocol == Protocol::Tcp;
        let tcp: HashSet<&str> =
            services.iter().filter(is_tcp).map(|service| &*service.params.name).collect();
        for Reference { service, span, .. } in self.references.iter().filter(|one| !one.is_connect) {
            if tcp.contains(&**service) {
                error(codes::NOT_TCP, *span, format!("`{service}` is a TCP service"))
                    .label("requests cannot be routed to it")
                    .help(
                        "use the service in a listener under `listeners.tcp`, or add `methods: [CONNECT]` to \
                         the route",
                    )
                    .add_to(report);
            }
        }
    }

    /// Warns about a timeout per attempt that the timeouts of all services of its route cut short.
    fn check_attempts(&self, services: &[Service], report: &mut Report) {
        for (route, span) in self.params.iter().zip(&self.spans) {
            let is_own = |key| route.own_keys.contains(&key);
            let per_try = route.retry.per_try_timeout;
            let Some(per_try) =
                per_try.filter(|_| is_own(CallKey::PerTryTimeout) && !is_own(CallKey::Timeout))
            else {
                continue;
            };
            let is_shorter = |target: &Target| {
                let service = services.iter().find(|found| found.params.name == target.service);
                service.and_then(|found| found.params.calls.timeout).is_some_and(|timeout| timeout < per_try)
            };
            if !route.targets().is_empty() && route.targets().iter().all(is_shorter) {
                warning(
                    codes::PER_TRY_TOO_LONG,
                    *span,
                    "the timeout of one attempt is longer than that of the service",
                )
                .label("`per_try_timeout` can never expire")
                .help("shorten it, or give the route a `timeout` of its own")
                .add_to(report);
            }
        }
    }

    /// Warns about subsets without endpoints.
    fn check_subsets(&self, services: &[Service], report: &mut Report) {
        for Reference { service, subset, span, .. } in
            self.references.iter().filter(|one| !one.subset.is_empty())
        {
            services::check_subset(services, service, subset, *span, report);
        }
    }
}

impl Reference {
    /// Returns the finding for a reference to an unknown service.
    fn unknown(&self, names: &[&str], defined: &HashMap<Arc<str>, Span>) -> Finding {
        let Self { service, subset: _, span, secret, is_connect: _ } = self;
        let label = if *secret { "no such service".to_owned() } else { format!("no `services.{service}`") };
        let finding = error(codes::UNKNOWN_SERVICE, *span, "the route sends requests to an unknown service")
            .label(label);
        let similar = closest(service, names.iter().copied().take(MAX_COMPARED), &[]);
        match similar.and_then(|name| defined.get(name)) {
            Some(defined_at) => {
                finding.related(*defined_at, "a service with a similar name is defined here").suggest(similar)
            }
            None if names.is_empty() => finding.note("no services are defined"),
            None => finding.note(format!("services: {}", shorten(names))),
        }
    }
}

/// Maximum number of names to compare for suggestions; more would slow down reloads of large files.
const MAX_COMPARED: usize = 1000;

/// Formats up to ten names.
fn shorten(names: &[&str]) -> String {
    let shown = names.iter().take(10).copied().collect::<Vec<_>>().join(", ");
    if names.len() > 10 { format!("{shown} and {} more", names.len() - 10) } else { shown }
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
