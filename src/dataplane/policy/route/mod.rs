//! Routing: selects the route of a request. Routes are compiled once per configuration. This file has the parameters.
//! `table` looks up routes, `conditions` evaluates one route's conditions, `preflight` does so for the request that a CORS
//! preflight announces, `precedence` lists routes in order, `shadow`
//! finds routes that can never match, `action` has the pure parts of route actions (rewrites, redirects, header edits,
//! the weighted split), `sample` copies requests, and `replay` compares the routing of two configurations.

mod action;
mod alphabet;
mod conditions;
mod cover;
mod host;
mod key_lengths;
mod literals;
mod pattern;
mod precedence;
mod prefix;
mod preflight;
mod replay;
mod sample;
mod shadow;
mod shortlist;
mod table;
mod wildcards;

pub use super::request::RequestView;
pub use action::{RequestOrigin, TargetError, pick_target, redirect_location, rewrite_target};
pub use host::{MESH_DOMAIN, host_without_port, normalise_authority, normalise_host};
pub use pattern::{CompiledPattern, Pattern};
pub use precedence::PrecedenceRow;
pub use replay::{Flows, RouteDestination, Routing};
pub use sample::{MatchCriteria, Sample};
pub use shadow::{ShadowIndex, shadowed};
pub use table::RouteTable;
pub use wildcards::WildcardMeaning;

pub(crate) use conditions::{header_matches, upgrade_matches, value_matches};
pub(crate) use host::lower_case;
pub(crate) use key_lengths::key_lengths;
pub(crate) use shortlist::{Haystack, Needs, Shortlist};

use std::{sync::Arc, time::Duration};

use http::{HeaderName, HeaderValue, Method, StatusCode};

use super::{
    call::{CallKey, CallParams},
    retry::RetryParams,
    traffic::TrafficParams,
};
use outrigger_types::Tags;

/// One configured route: what it matches and what it does.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteParams {
    /// Unique name; a metric label, `[a-zA-Z0-9._/-]{1,64}`.
    pub name: Arc<str>,
    /// Conditions on the request.
    pub matcher: RouteMatch,
    /// Action for matching requests.
    pub action: Action,
    /// Timeout of the whole request, including retries; `None` for no timeout.
    pub timeout: Option<Duration>,
    /// Retry settings.
    pub retry: RetryParams,
    /// The keys of `timeout` and `retry` that the route sets itself. For the others, the values of its services count.
    pub own_keys: Vec<CallKey>,
    /// Edits of the request headers.
    pub request_headers: HeaderEdits,
    /// Edits of the response headers.
    pub response_headers: HeaderEdits,
    /// Rate limits, fault injection, mirroring, sticky splits. Routes without any share one value, because it is large.
    pub traffic: Arc<TrafficParams>,
}

impl RouteParams {
    /// Returns the timeout and the retries of its requests to a service with the settings `service`.
    pub fn calls_to(&self, service: &CallParams) -> CallParams {
        let (timeout, retry, own_keys) = (self.timeout, self.retry.clone(), self.own_keys.clone());
        CallParams { timeout, retry, own_keys }.over(service)
    }

    /// Returns the targets; empty if the route replies by itself.
    pub fn targets(&self) -> &[Target] {
        match &self.action {
            Action::Forward { targets, .. } => targets,
            Action::Redirect(_) | Action::Direct(_) => &[],
        }
    }
}

/// Conditions of a route. All must match; an empty list matches every request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RouteMatch {
    /// The listeners that serve the route. Unlike the other lists, an empty one means only [`OUTBOUND_LISTENER`].
    pub listeners: Vec<Arc<str>>,
    /// One of these hosts.
    pub hosts: Vec<HostPattern>,
    /// Path without the query.
    pub path: PathPattern,
    /// One of these methods.
    pub methods: Vec<Method>,
    /// All of these headers.
    pub headers: Vec<HeaderMatch>,
    /// All of these query parameters.
    pub query: Vec<QueryMatch>,
    /// Among routes whose host and path are equally specific, the highest wins, whatever their other conditions are.
    pub precedence: u16,
}

/// The name of the application's listener in [`RouteMatch::listeners`].
pub const OUTBOUND_LISTENER: &str = "outbound";

impl RouteMatch {
    /// The names of the listeners that serve the route; at least one.
    pub fn listener_names(&self) -> impl Iterator<Item = &str> {
        let default = self.listeners.is_empty().then_some(OUTBOUND_LISTENER);
        self.listeners.iter().map(|name| &**name).chain(default)
    }

    /// Whether `listener` serves the route.
    pub fn is_on(&self, listener: &str) -> bool {
        self.listener_names().any(|name| name == listener)
    }
}

/// Pattern for the host in `Host` or `:authority`, without its port and without regard to case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostPattern {
    /// Exact name, stored in lower case and without a final dot.
    Exact(String),
    /// `*.suffix`: one or more labels before the suffix; stored in the same way, without `*`, as `.suffix`.
    Suffix(String),
}

/// Pattern for the path of the request target, before any rewrite.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum PathPattern {
    /// Every path.
    #[default]
    Any,
    /// Equal, byte for byte.
    Exact(String),
    /// Prefix by path element: `/api` matches `/api` and `/api/x`, but not `/apix`. A trailing slash is ignored.
    Prefix(String),
    /// The regex must match the whole path; the code that compiles it anchors it at both ends.
    Regex(Pattern),
}

/// Condition on a header field. Repeated fields are joined with `, ` first (RFC 9110 §5.3), so that a condition never
/// sees only one of several values.
#[derive(Clone, Debug, PartialEq)]
pub struct HeaderMatch {
    /// Name of the field.
    pub name: HeaderName,
    /// Condition on the value.
    pub value: ValueMatch,
}

/// Condition on a query parameter. Only the first parameter of that name counts; percent-encoding is not decoded.
#[derive(Clone, Debug, PartialEq)]
pub struct QueryMatch {
    /// Name of the parameter.
    pub name: String,
    /// Condition on the value.
    pub value: ValueMatch,
}

/// Condition on a value.
#[derive(Clone, Debug, PartialEq)]
pub enum ValueMatch {
    /// Equal, byte for byte.
    Exact(String),
    /// Starts with this text.
    Prefix(String),
    /// The regex must match the whole value; the code that compiles it anchors it.
    Regex(Pattern),
    /// Present (true) or absent (false).
    Present(bool),
}

/// The action of a route.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Forwards to one of the targets, chosen by weight.
    Forward {
        /// At least one target with a weight above zero.
        targets: Vec<Target>,
        /// Rewrites of path and host.
        rewrite: Rewrite,
    },
    /// Replies with a redirect.
    Redirect(Redirect),
    /// Replies with a fixed response.
    Direct(DirectResponse),
}

/// A target service and its share of the route's traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Name of the service.
    pub service: Arc<str>,
    /// Subset of the endpoints: those that have all of these tags.
    pub subset: Tags,
    /// Weight relative to the other targets of the route, 0 to 1000.
    pub weight: u32,
    /// Edits of the messages to and from this target.
    pub headers: Option<Arc<TargetHeaders>>,
}

impl Target {
    /// Whether a canary of its service divides its requests. One that selects instances by tags keeps them.
    pub fn follows_canary(&self) -> bool {
        self.subset.is_empty()
    }
}

/// Header edits of one target. They follow those of its route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetHeaders {
    /// Edits of the request; mirrors do not get them.
    pub request: HeaderEdits,
    /// Edits of the response.
    pub response: HeaderEdits,
}

/// Rewrites of the request target. Both may be set.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Rewrite {
    /// Replaces the matched prefix (prefix routes) or the whole path (all other routes).
    pub path: Option<PathRewrite>,
    /// Replaces Host/:authority.
    pub host: Option<HeaderValue>,
}

/// Path rewrite; the query is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathRewrite {
    /// Replaces the matched prefix.
    Prefix(String),
    /// Replaces the whole path.
    Full(String),
}

/// A redirect.
#[derive(Clone, Debug, PartialEq)]
pub struct Redirect {
    /// Status: 301, 302, 303, 307 or 308.
    pub status: StatusCode,
    /// `http` or `https`; `None` keeps the scheme of the request.
    pub scheme: Option<&'static str>,
    /// New host; `None` keeps that of the request.
    pub host: Option<String>,
    /// New port; `None` keeps that of the request, or drops it if the scheme changes.
    pub port: Option<u16>,
    /// New path; `None` keeps that of the request.
    pub path: Option<PathRewrite>,
}

/// A fixed response.
#[derive(Clone, Debug, PartialEq)]
pub struct DirectResponse {
    /// Status, 200 to 599.
    pub status: StatusCode,
    /// Body, sent as `text/plain`; at most 64 KiB.
    pub body: bytes::Bytes,
}

/// Edits of message headers, applied in the order remove, set, add.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderEdits {
    /// Fields to remove.
    pub remove: Vec<HeaderName>,
    /// Fields whose value is replaced.
    pub set: Vec<(HeaderName, HeaderValue)>,
    /// Fields that get an additional value.
    pub add: Vec<(HeaderName, HeaderValue)>,
}

impl HeaderEdits {
    /// Whether there are no edits.
    pub fn is_empty(&self) -> bool {
        self.remove.is_empty() && self.set.is_empty() && self.add.is_empty()
    }
}
