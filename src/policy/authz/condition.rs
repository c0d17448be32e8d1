//! Matches one rule against one request. If a request is ambiguous, an allow rule matches only if every interpretation
//! matches, and a deny rule matches if any does.

use std::borrow::Cow;

use http::{HeaderValue, Method, header};
use regex::RegexBuilder;

use super::{Action, ClaimMatch, Permission, Request, RuleParams, normalise};
use crate::{
    policy::route::{
        HeaderMatch, PathPattern, ValueMatch, field_holds, host_without_port, lower_case, normal_host,
        upgrade_holds, value_holds,
    },
    types::Claims,
};

/// A compiled rule.
#[derive(Debug)]
pub(super) struct CompiledRule {
    /// Index of the rule in the configuration.
    pub(super) index: usize,
    action: Action,
    /// `None` matches every request.
    permissions: Option<Vec<Compiled>>,
    claims: Vec<ClaimMatch>,
}

#[derive(Debug)]
struct Compiled {
    methods: Vec<Method>,
    path: Path,
    /// Second pattern of a deny rule: some applications (Express) ignore the case and a trailing slash of a path.
    wide: Option<Path>,
    headers: Vec<HeaderMatch>,
}

/// A path pattern, as written and normalised.
#[derive(Debug)]
struct Path {
    sent: PathPattern,
    free: PathPattern,
}

/// A request, with all interpretations of its path.
pub(super) struct View<'a> {
    pub(super) request: &'a Request<'a>,
    pub(super) path: normalise::Readings<'a>,
}

impl CompiledRule {
    pub(super) fn new(index: usize, rule: &RuleParams) -> Self {
        let compile = |all: &[Permission]| all.iter().map(|one| Compiled::new(one, rule.action)).collect();
        let permissions = rule.scope.permissions().map(compile);
        Self { index, action: rule.action, permissions, claims: rule.claims.clone() }
    }

    /// Whether the rule matches a request. `None` stands for a connection whose bytes are forwarded unparsed: only the
    /// caller is known.
    pub(super) fn holds(&self, view: Option<&View<'_>>) -> bool {
        let Some(view) = view else {
            // Unknown content may be what a rule denies, and cannot be assumed to be what a rule allows.
            return self.action == Action::Deny || (self.permissions.is_none() && self.claims.is_empty());
        };
        let permitted =
            |permissions: &Vec<Compiled>| permissions.iter().any(|one| one.holds(view, self.action));
        self.permissions.as_ref().is_none_or(permitted) && self.claims_hold(view.request.claims)
    }

    fn claims_hold(&self, claims: Option<&Claims>) -> bool {
        let holds = |claims: &Claims| {
            self.claims.iter().all(|one| one.values.iter().any(|value| claims.has(&one.name, value)))
        };
        self.claims.is_empty() || claims.is_some_and(holds)
    }
}

impl Compiled {
    fn new(permission: &Permission, action: Action) -> Self {
        let Permission { methods, path, headers, exact } = permission;
        let wide = (action == Action::Deny && !exact).then(|| Path::widely(path)).flatten();
        Self { methods: methods.clone(), path: Path::new(path.clone()), wide, headers: headers.clone() }
    }

    fn holds(&self, view: &View<'_>, action: Action) -> bool {
        (self.methods.is_empty()
            || self.methods.iter().any(|method| is_method(method, view.request.method, action)))
            && self.headers.iter().all(|header| header_holds(header, view, action))
            && (self.path.holds(view, action)
                || self.wide.as_ref().is_some_and(|path| path.holds_widely(view)))
    }
}

impl Path {
    fn new(sent: PathPattern) -> Self {
        let free = match &sent {
            PathPattern::Exact(path) => PathPattern::Exact(normalise::normalise_path(path).into_owned()),
            PathPattern::Prefix(prefix) => {
                PathPattern::Prefix(normalise::normalise_path(prefix).into_owned())
            }
            PathPattern::Any | PathPattern::Regex(_) => sent.clone(),
        };
        Self { sent, free }
    }

    /// Returns the pattern for lower-case paths without a trailing slash; `None` if the pattern matches every path
    /// anyway.
    fn widely(path: &PathPattern) -> Option<Self> {
        Some(Self::new(match path {
            PathPattern::Any => return None,
            PathPattern::Exact(path) => PathPattern::Exact(wide(path).into_owned()),
            PathPattern::Prefix(path) => PathPattern::Prefix(wide(path).into_owned()),
            PathPattern::Regex(regex) => {
                let text = regex.as_str();
                let widely = RegexBuilder::new(text).case_insensitive(true).build();
                // Without regard to case, `[A-Z]` would match every letter; its author means capitals only.
                let widely = widely.ok().filter(|_| !has_capital_range(text));
                PathPattern::Regex(widely.map_or_else(|| regex.clone(), Into::into))
            }
        }))
    }

    fn holds_widely(&self, view: &View<'_>) -> bool {
        self.sent.matches(&wide(view.path.sent))
            || view.path.free().any(|path| self.free.matches(&wide(path)))
    }

    fn holds(&self, view: &View<'_>, action: Action) -> bool {
        if matches!(self.sent, PathPattern::Any) {
            return true;
        }
        let sent = self.sent.matches(view.path.sent);
        match action {
            _ if view.path.is_plain() => sent,
            Action::Allow => sent && view.path.free().all(|path| self.free.matches(path)),
            Action::Deny => sent || view.path.free().any(|path| self.free.matches(path)),
        }
    }
}

/// Whether a regex contains a character class with capital letters.
fn has_capital_range(text: &str) -> bool {
    let (mut is_escaped, mut is_within) = (false, false);
    text.chars().any(|letter| {
        let is_plain = !is_escaped;
        is_escaped = is_plain && letter == '\\';
        if is_plain && (letter == '[' || letter == ']') {
            is_within = letter == '[';
        }
        is_plain && is_within && letter.is_ascii_uppercase()
    })
}

/// Returns the path in lower case and without a trailing slash, as some applications read it.
fn wide(path: &str) -> Cow<'_, str> {
    lower_case(if path.len() > 1 { path.strip_suffix('/').unwrap_or(path) } else { path })
}

/// Compares methods. They are case-sensitive (RFC 9110 §9.1), but some applications ignore the case, so deny rules do
/// too.
fn is_method(wanted: &Method, method: &Method, action: Action) -> bool {
    wanted == method || (action == Action::Deny && wanted.as_str().eq_ignore_ascii_case(method.as_str()))
}

/// Whether a header condition matches. If a field is repeated or holds a list, an application may use the first item,
/// the last, or all of them. It may also take a field of a similar name for this one (`_` for `-`).
fn header_holds(header: &HeaderMatch, view: &View<'_>, action: Action) -> bool {
    if header.name == header::HOST {
        return host_holds(&header.value, view.request.host.as_bytes());
    }
    if header.name == header::UPGRADE {
        return upgrade_holds(&header.value, view.request.upgrade);
    }
    let Some(headers) = view.request.headers else { return action == Action::Allow };
    let holds = |value: &HeaderValue| value_holds(&header.value, value.as_bytes());
    let holds_in_part = |value: &HeaderValue| {
        let mut parts = value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
        holds(value) || parts.any(|part| value_holds(&header.value, part))
    };
    let mut alike = headers.iter().filter(|(name, _)| {
        **name != header.name && normalise::reads_as(name.as_str(), header.name.as_str())
    });
    match action {
        Action::Allow => field_holds(header, headers) && alike.all(|(_, value)| holds(value)),
        Action::Deny => {
            field_holds(header, headers)
                || headers.get_all(&header.name).iter().any(holds_in_part)
                || alike.any(|(_, value)| holds_in_part(value))
        }
    }
}

/// Compares hosts without regard to case, port or a trailing dot.
fn host_holds(condition: &ValueMatch, host: &[u8]) -> bool {
    let lower = host.to_ascii_lowercase();
    let name = std::str::from_utf8(&lower).map(|host| normal_host(host_without_port(host)));
    let name = name.as_ref().map_or(&*lower, |name| name.as_bytes());
    [host, &lower, name].into_iter().any(|host| value_holds(condition, host))
}
