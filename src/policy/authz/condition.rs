//! Matches one rule against one request. If a request is ambiguous, an allow rule matches only if every interpretation
//! matches, and a deny rule matches if any does.

use std::borrow::Cow;

use http::{HeaderValue, Method, header};
use regex::RegexBuilder;

use super::{Action, ClaimMatch, Permission, Request, RuleParams, normalise};
use crate::route::{
    self, HeaderMatch, PathPattern, ValueMatch, host_without_port, lower_case, normalise_host,
    upgrade_matches, value_matches,
};
use outrigger_types::Claims;

/// A compiled rule.
#[derive(Debug)]
pub(super) struct CompiledRule {
    /// Index of the rule in the configuration.
    pub(super) index: usize,
    action: Action,
    /// `None` matches every request.
    permissions: Option<Vec<CompiledPermission>>,
    claims: Vec<ClaimMatch>,
}

#[derive(Debug)]
struct CompiledPermission {
    methods: Vec<Method>,
    path: PathMatcher,
    /// Second pattern of a deny rule: some applications (Express) ignore the case and a trailing slash of a path.
    loose_path: Option<PathMatcher>,
    headers: Vec<HeaderMatch>,
}

/// A path pattern, as written and normalised.
#[derive(Debug)]
struct PathMatcher {
    raw: PathPattern,
    normalised: PathPattern,
}

/// A request, with all interpretations of its path.
pub(super) struct View<'a> {
    pub(super) request: &'a Request<'a>,
    pub(super) path: normalise::PathVariants<'a>,
}

impl CompiledRule {
    pub(super) fn new(index: usize, rule: &RuleParams) -> Self {
        let compile =
            |all: &[Permission]| all.iter().map(|one| CompiledPermission::new(one, rule.action)).collect();
        let permissions = rule.scope.permissions().map(compile);
        Self { index, action: rule.action, permissions, claims: rule.claims.clone() }
    }

    /// Whether the rule matches a request. `None` stands for a connection whose bytes are forwarded unparsed: only the
    /// caller is known.
    pub(super) fn matches(&self, view: Option<&View<'_>>) -> bool {
        let Some(view) = view else {
            // Unknown content may be what a rule denies, and cannot be assumed to be what a rule allows.
            return self.action == Action::Deny || self.is_unconditional();
        };
        let permitted = |permissions: &Vec<CompiledPermission>| {
            permissions.iter().any(|one| one.matches(view, self.action))
        };
        self.permissions.as_ref().is_none_or(permitted) && self.claims_match(view.request.claims)
    }

    /// Whether the rule matches everything that its source sends.
    pub(super) fn is_unconditional(&self) -> bool {
        self.permissions.is_none() && self.claims.is_empty()
    }

    /// Whether the rule has a condition on the path.
    pub(super) fn reads_path(&self) -> bool {
        self.permissions.iter().flatten().any(|permission| permission.path.raw.is_selective())
    }

    fn claims_match(&self, claims: Option<&Claims>) -> bool {
        let is_match = |claims: &Claims| {
            self.claims.iter().all(|one| one.values.iter().any(|value| claims.has(&one.name, value)))
        };
        self.claims.is_empty() || claims.is_some_and(is_match)
    }
}

impl CompiledPermission {
    fn new(permission: &Permission, action: Action) -> Self {
        let Permission { methods, path, headers, exact } = permission;
        let loose_path = (action == Action::Deny && !exact).then(|| PathMatcher::loose(path)).flatten();
        Self {
            methods: methods.clone(),
            path: PathMatcher::new(path.clone()),
            loose_path,
            headers: headers.clone(),
        }
    }

    fn matches(&self, view: &View<'_>, action: Action) -> bool {
        (self.methods.is_empty()
            || self.methods.iter().any(|method| method_matches(method, view.request.method, action)))
            && self.headers.iter().all(|header| header_matches(header, view, action))
            && (self.path.matches(view, action)
                || self.loose_path.as_ref().is_some_and(|path| path.matches_loosely(view)))
    }
}

impl PathMatcher {
    fn new(raw: PathPattern) -> Self {
        let normalised = match &raw {
            PathPattern::Exact(path) => PathPattern::Exact(normalise::normalise_path(path).into_owned()),
            PathPattern::Prefix(prefix) => {
                PathPattern::Prefix(normalise::normalise_path(prefix).into_owned())
            }
            PathPattern::Any | PathPattern::Regex(_) => raw.clone(),
        };
        Self { raw, normalised }
    }

    /// Returns the pattern for lower-case paths without a trailing slash; `None` if the pattern matches every path
    /// anyway.
    fn loose(path: &PathPattern) -> Option<Self> {
        Some(Self::new(match path {
            PathPattern::Any => return None,
            PathPattern::Exact(path) => PathPattern::Exact(loosen(path).into_owned()),
            PathPattern::Prefix(path) => PathPattern::Prefix(loosen(path).into_owned()),
            PathPattern::Regex(regex) => {
                let text = regex.as_str();
                let case_insensitive = RegexBuilder::new(text).case_insensitive(true).build();
                // Without regard to case, `[A-Z]` would match every letter; its author means capitals only.
                let case_insensitive = case_insensitive.ok().filter(|_| !has_capital_range(text));
                PathPattern::Regex(case_insensitive.map_or_else(|| regex.clone(), Into::into))
            }
        }))
    }

    fn matches_loosely(&self, view: &View<'_>) -> bool {
        self.raw.matches(&loosen(view.path.raw))
            || view.path.normalised().any(|path| self.normalised.matches(&loosen(path)))
    }

    fn matches(&self, view: &View<'_>, action: Action) -> bool {
        if matches!(self.raw, PathPattern::Any) {
            return true;
        }
        // Only in a request that began before there was a rule on its path. Servers resolve such segments in too many
        // ways to tell what it has reached.
        if self.raw.is_selective() && view.path.has_dot_segments() {
            return action == Action::Deny;
        }
        let raw = self.raw.matches(view.path.raw);
        match action {
            _ if view.path.is_normalised() => raw,
            Action::Allow => raw && view.path.normalised().all(|path| self.normalised.matches(path)),
            Action::Deny => raw || view.path.normalised().any(|path| self.normalised.matches(path)),
        }
    }
}

/// Whether a regex contains a character class with capital letters.
fn has_capital_range(text: &str) -> bool {
    let (mut is_escaped, mut in_class) = (false, false);
    text.chars().any(|letter| {
        let is_plain = !is_escaped;
        is_escaped = is_plain && letter == '\\';
        if is_plain && (letter == '[' || letter == ']') {
            in_class = letter == '[';
        }
        is_plain && in_class && letter.is_ascii_uppercase()
    })
}

/// Returns the path in lower case and without a trailing slash, as some applications read it.
fn loosen(path: &str) -> Cow<'_, str> {
    lower_case(if path.len() > 1 { path.strip_suffix('/').unwrap_or(path) } else { path })
}

/// Compares methods. They are case-sensitive (RFC 9110 §9.1), but some applications ignore the case, so deny rules do
/// too.
fn method_matches(expected: &Method, method: &Method, action: Action) -> bool {
    expected == method || (action == Action::Deny && expected.as_str().eq_ignore_ascii_case(method.as_str()))
}

/// Whether a header condition matches. If a field is repeated or holds a list, an application may use the first item,
/// the last, or all of them. It may also take a field of a similar name for this one (`_` for `-`).
fn header_matches(header: &HeaderMatch, view: &View<'_>, action: Action) -> bool {
    if header.name == header::HOST {
        return host_matches(&header.value, view.request.host.as_bytes());
    }
    if header.name == header::UPGRADE {
        return upgrade_matches(&header.value, view.request.upgrade);
    }
    let Some(headers) = view.request.headers else { return action == Action::Allow };
    let is_match = |value: &HeaderValue| value_matches(&header.value, value.as_bytes());
    let any_item_matches = |value: &HeaderValue| {
        let mut parts = value.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
        is_match(value) || parts.any(|part| value_matches(&header.value, part))
    };
    let mut aliases = headers.iter().filter(|(name, _)| {
        **name != header.name && normalise::is_header_alias(name.as_str(), header.name.as_str())
    });
    match action {
        Action::Allow => route::header_matches(header, headers) && aliases.all(|(_, value)| is_match(value)),
        Action::Deny => {
            route::header_matches(header, headers)
                || headers.get_all(&header.name).iter().any(any_item_matches)
                || aliases.any(|(_, value)| any_item_matches(value))
        }
    }
}

/// Compares hosts without regard to case, port or a trailing dot.
fn host_matches(condition: &ValueMatch, host: &[u8]) -> bool {
    let lower = host.to_ascii_lowercase();
    let name = std::str::from_utf8(&lower).map(|host| normalise_host(host_without_port(host)));
    let name = name.as_ref().map_or(&*lower, |name| name.as_bytes());
    [host, &lower, name].into_iter().any(|host| value_matches(condition, host))
}
