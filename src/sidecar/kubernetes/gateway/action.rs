//! Translates what a rule does with its requests: backends, filters, timeouts and retries become keys of a route.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use crate::gateway::{
    BEYOND_SHARE, Services,
    spec::{
        Backend, Cors, Filter, Fraction, Header, HeaderModifier, Kind, Mirror, PathModifier, Redirect, Retry,
        Rule, Timeouts, is_service,
    },
    status::Cause,
};
use outrigger_types::kubernetes::port_name;

/// Translates the rules of one route.
pub(crate) struct Actions<'a> {
    pub(crate) kind: Kind,
    pub(crate) namespace: &'a str,
    pub(crate) services: &'a Services,
    /// Whether all parents are in other namespaces, so that the route only applies to callers in its own.
    pub(crate) is_of_consumer: bool,
    /// The other namespaces in which backends were looked for.
    pub(crate) others: BTreeSet<String>,
    /// The first reference that leads nowhere.
    pub(crate) unresolved: Option<Cause>,
}

/// What the filters of a rule or a backend ask for.
#[derive(Default)]
struct Filters {
    /// Keys of a route; `headers` is also one of a `split`.
    keys: Map<String, Value>,
    mirrors: Vec<Value>,
    /// Whether one is an extension. None is known, and the specification forbids to skip it.
    is_broken: bool,
}

impl Actions<'_> {
    /// Returns the keys of a route for `rule`, all but `match`.
    ///
    /// # Errors
    /// Why the rule cannot be expressed.
    pub(crate) fn translate(&mut self, rule: &Rule) -> Result<Map<String, Value>, Cause> {
        if rule.session_persistence.is_some() {
            return Err(Cause::unsupported("`sessionPersistence` is not supported"));
        }
        let Filters { mut keys, mirrors, is_broken } = self.filters(&rule.filters)?;
        let (split, failing) = self.backends(&rule.backend_refs)?;
        let redirects = keys.contains_key("redirect");
        if redirects && (keys.contains_key("rewrite") || !mirrors.is_empty() || !rule.backend_refs.is_empty())
        {
            let message = "a rule with a redirect can have no backends, rewrite or mirrors";
            return Err(Cause::new("IncompatibleFilters", message));
        }
        // gRPC clients take 503 for UNAVAILABLE.
        let status = if self.kind == Kind::Grpc { 503 } else { 500 };
        if is_broken || (split.is_empty() && !redirects) {
            keys.retain(|key, _| key != "rewrite" && key != "redirect");
            keys.insert("direct_response".into(), json!({ "status": status, "body": NO_BACKEND }));
        } else if !redirects {
            if failing > 0 {
                let total = failing + split.iter().map(|(weight, _)| weight).sum::<u64>();
                keys.insert("fault".into(), json!({ "abort": status, "percent": percent(failing, total) }));
            }
            keys.extend(forward(split));
            keys.extend((!mirrors.is_empty()).then(|| ("mirror".into(), mirrors.into())));
            keys.extend(timing(&rule.timeouts, rule.retry.as_ref()));
        }
        Ok(keys)
    }

    /// Returns the valid backends that get requests, each with its weight, and the weight of all others.
    fn backends(&mut self, backends: &[Backend]) -> Result<(Vec<Share>, u64), Cause> {
        let (mut split, mut failing) = (Vec::new(), 0);
        for backend in backends {
            let Filters { mut keys, mirrors, is_broken } = self.filters(&backend.filters)?;
            if !mirrors.is_empty() || keys.keys().any(|key| key != "headers") {
                return Err(Cause::unsupported("the filters of a backend can only modify headers"));
            }
            let weight = u64::from(backend.weight.unwrap_or(1));
            match self.resolve(backend).filter(|_| !is_broken) {
                Some(_) if weight == 0 => {}
                Some(service) => {
                    keys.insert("service".into(), service.into());
                    split.push((weight, keys));
                }
                None => failing += weight,
            }
        }
        Ok((split, failing))
    }

    fn filters(&mut self, written: &[Filter]) -> Result<Filters, Cause> {
        let (mut filters, mut headers) = (Filters::default(), Map::new());
        for filter in written {
            let (keys, key, value) = match filter {
                Filter::RequestHeaderModifier { request_header_modifier: edits } => {
                    (&mut headers, "request", header_edits(edits))
                }
                Filter::ResponseHeaderModifier { response_header_modifier: edits } => {
                    (&mut headers, "response", header_edits(edits))
                }
                Filter::RequestRedirect { request_redirect } => {
                    (&mut filters.keys, "redirect", redirect(request_redirect))
                }
                Filter::UrlRewrite { url_rewrite: to } => (
                    &mut filters.keys,
                    "rewrite",
                    with_path(json!({ "host": to.hostname }), to.path.as_ref()),
                ),
                Filter::Cors { cors: written } => (&mut filters.keys, "cors", cors(written)),
                Filter::RequestMirror { request_mirror } => {
                    filters.mirrors.extend(self.mirror(request_mirror));
                    continue;
                }
                Filter::ExtensionRef { extension_ref } => {
                    let message = format!("filters of the kind {} are not supported", extension_ref["kind"]);
                    self.unresolved.get_or_insert(Cause::new("InvalidKind", message));
                    filters.is_broken = true;
                    continue;
                }
            };
            if keys.insert(key.to_owned(), value).is_some() {
                return Err(Cause::new("IncompatibleFilters", "only a mirror can be repeated"));
            }
        }
        // Routes set the host with `rewrite`. If that has one already, sidecars name the conflict.
        if filters.keys.get("rewrite").is_none_or(|rewrite| rewrite["host"].is_null())
            && let Some(host) =
                headers.get_mut("request").and_then(|edits| edits["set"].as_object_mut()?.remove("host"))
        {
            filters.keys.entry("rewrite").or_insert_with(|| json!({}))["host"] = host;
        }
        filters.keys.extend((!headers.is_empty()).then(|| ("headers".into(), headers.into())));
        Ok(filters)
    }

    fn mirror(&mut self, mirror: &Mirror) -> Option<Value> {
        let (part, whole) = match mirror.fraction {
            Some(Fraction { numerator, denominator }) => (numerator, denominator.unwrap_or(100)),
            None => (mirror.percent.unwrap_or(100), 100),
        };
        Some(
            json!({ "service": self.resolve(&mirror.backend_ref)?, "percent": percent(part.into(), whole.into()) }),
        )
    }

    /// Returns the service of the mesh that `backend` names.
    fn resolve(&mut self, backend: &Backend) -> Option<String> {
        self.others.extend(backend.namespace.clone().filter(|_| self.is_of_consumer));
        self.find(backend).map_err(|cause| self.unresolved.get_or_insert(cause)).ok()
    }

    /// A backend in another namespace is refused: it would get requests that the route has chosen and changed, with the
    /// identity of the callers. A consumer only redirects the requests of its own pods.
    fn find(&self, Backend { group, kind, namespace, name, port, .. }: &Backend) -> Result<String, Cause> {
        let (kind, namespace) =
            (kind.as_deref().unwrap_or("Service"), namespace.as_deref().unwrap_or(self.namespace));
        if !is_service(group, kind) {
            let message =
                format!("`{name}` has the kind `{kind}` of the group `{group}`; a backend must be a Service");
            return Err(Cause::new("InvalidKind", message));
        }
        let cause =
            |reason, what: &str| Cause::new(reason, format!("the Service `{namespace}/{name}` {what}"));
        if namespace != self.namespace && !self.is_of_consumer {
            return Err(cause("RefNotPermitted", "is in another namespace"));
        }
        let service = self.services.get(&(namespace.to_owned(), name.clone()));
        let service =
            service.ok_or_else(|| cause("BackendNotFound", "does not exist, or is an ExternalName"))?;
        match service.ports.iter().find(|one| Some(one.number) == *port) {
            None => Err(cause("BackendNotFound", "has no such TCP port")),
            Some(_) if service.is_beyond_share => Err(cause("BackendNotFound", BEYOND_SHARE)),
            Some(port) if port.is_opaque => {
                Err(cause("UnsupportedProtocol", "has an `appProtocol` that is not plaintext HTTP"))
            }
            Some(port) => Ok(port_name(name, namespace, port.number)),
        }
    }
}

/// A weight above zero, and the other keys of an item of `split`.
type Share = (u64, Map<String, Value>);

/// Returns `service` or `split`. Weights that are too large are scaled down, and none becomes zero.
fn forward(mut split: Vec<Share>) -> Map<String, Value> {
    if let [(_, keys)] = split.as_mut_slice()
        && !keys.contains_key("headers")
    {
        return std::mem::take(keys);
    }
    let largest = split.iter().map(|(weight, _)| *weight).fold(MAX_WEIGHT, u64::max);
    let item = |(weight, mut keys): Share| {
        keys.insert("weight".into(), ((weight * MAX_WEIGHT + largest / 2) / largest).max(1).into());
        Value::Object(keys)
    };
    Map::from_iter([("split".to_owned(), split.into_iter().map(item).collect())])
}

/// Returns `timeout` and `retry`.
fn timing(Timeouts { request, backend_request }: &Timeouts, retry: Option<&Retry>) -> Map<String, Value> {
    // Routes take no duration above a year, and whoever writes one means no limit.
    let is_endless = |duration: &str| {
        duration
            .split_once('h')
            .is_some_and(|(hours, _)| hours.parse().is_ok_and(|hours: u32| hours >= MAX_AGE_SECONDS / 3600))
    };
    let is_limit =
        |duration: &&str| duration.contains(|digit| matches!(digit, '1'..='9')) && !is_endless(duration);
    let request = request.as_deref().map(|duration| if is_endless(duration) { "0s" } else { duration });
    let per_try = backend_request.as_deref().filter(is_limit);
    let Some(Retry { codes, attempts, backoff }) = retry else {
        // Nobody asked to try again after a timeout, so the shorter limit ends the request.
        return present(json!({ "timeout": per_try.or(request) }));
    };
    let conditions =
        CONNECTION_ERRORS.iter().map(|word| json!(word)).chain(codes.iter().map(|code| json!(code)));
    let retry = present(json!({
        "attempts": attempts,
        "retry_on": conditions.collect::<Value>(),
        "per_try_timeout": per_try,
        "backoff": backoff.as_ref().map(|min| json!({ "min": min })),
    }));
    present(json!({ "timeout": request, "retry": retry }))
}

fn header_edits(HeaderModifier { set, add, remove }: &HeaderModifier) -> Value {
    // In reverse, so that the first of two equivalent names counts.
    let by_name = |headers: &[Header]| -> Map<String, Value> {
        headers.iter().rev().map(|header| (header.name.to_ascii_lowercase(), json!(header.value))).collect()
    };
    json!({ "set": by_name(set), "add": by_name(add), "remove": remove })
}

fn redirect(Redirect { scheme, hostname, port, path, status_code }: &Redirect) -> Value {
    // A scheme brings its port, even if the request has the same scheme.
    let port = port.or(scheme.as_deref().map(|scheme| if scheme == "https" { 443 } else { 80 }));
    // A route must name some part of the new URL. Only calls in plain HTTP meet routes, so this one changes nothing.
    let is_same_url = hostname.is_none() && port.is_none() && path.is_none();
    let scheme = scheme.as_deref().or(is_same_url.then_some("http"));
    with_path(
        json!({ "status": status_code, "scheme": scheme, "host": hostname, "port": port }),
        path.as_ref(),
    )
}

fn with_path(keys: Value, path: Option<&PathModifier>) -> Value {
    let mut keys = present(keys);
    keys.extend(path.map(|path| {
        let (key, path) = match path {
            PathModifier::ReplaceFullPath { replace_full_path } => ("path", replace_full_path),
            PathModifier::ReplacePrefixMatch { replace_prefix_match } => {
                ("path_prefix", replace_prefix_match)
            }
        };
        (key.to_owned(), json!(if path.is_empty() { "/" } else { path }))
    }));
    keys.into()
}

fn cors(cors: &Cors) -> Value {
    Value::Object(present(json!({
        "allow_origins": cors.allow_origins,
        "allow_methods": cors.allow_methods,
        "allow_headers": cors.allow_headers,
        "expose_headers": cors.expose_headers,
        "allow_credentials": cors.allow_credentials,
        "max_age": cors.max_age.map(|seconds| format!("{}s", seconds.min(MAX_AGE_SECONDS))),
    })))
}

/// Returns `part` of `whole` in percent, with four decimal places if it is no whole number.
fn percent(part: u64, whole: u64) -> Value {
    let millionths = (u128::from(part) * 1_000_000).div_ceil(whole.max(1).into()) as u64;
    if millionths.is_multiple_of(10_000) {
        json!(millionths / 10_000)
    } else {
        json!(millionths as f64 / 10_000.0)
    }
}

/// Returns the members of an object that are not null.
fn present(object: Value) -> Map<String, Value> {
    let Value::Object(mut members) = object else { return Map::new() };
    members.retain(|_, value| !value.is_null());
    members
}

/// Largest weight in a `split`.
const MAX_WEIGHT: u64 = 1000;
/// The longest duration of the configuration, and far longer than browsers keep a preflight.
const MAX_AGE_SECONDS: u32 = 365 * 24 * 3600;
/// A rule with `retry` also retries these, as the specification recommends.
const CONNECTION_ERRORS: [&str; 4] = ["connect-failure", "refused-stream", "reset-before-request", "reset"];
const NO_BACKEND: &str = "the rule for this request has no valid backend, or an unknown filter\n";
