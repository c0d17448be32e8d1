//! Matches one rule against one request. If a request is ambiguous, an allow rule matches only if every interpretation
//! matches, and a deny rule matches if any does.

use std::borrow::Cow;

use http::{HeaderMap, Method, header};

use super::{
    Action, ClaimMatch, Permission, Port, Request, RuleParams, denied_claim, denied_header::DeniedHeader,
    is_header_alias, normalise,
};
use crate::route::{
    self, Haystack, HeaderMatch, Needs, PathPattern, Pattern, ValueMatch, WildcardMeaning, host_without_port,
    lower_case, normalise_authority, normalise_host, upgrade_matches, value_matches,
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
    /// Empty for all.
    ports: Box<[u16]>,
    /// See [`Self::for_programs`].
    is_only_for_programs: bool,
    excepted: ExceptedRequests,
}

/// The permissions of [`super::Exceptions`].
#[derive(Debug)]
pub(super) struct ExceptedRequests {
    permissions: Box<[CompiledPermission]>,
    /// They are compared as in a rule with this action.
    action: Action,
}

impl ExceptedRequests {
    pub(super) fn new(permissions: &[Permission], action: Action) -> Self {
        Self {
            permissions: permissions.iter().map(|one| CompiledPermission::new(one, action)).collect(),
            action,
        }
    }

    pub(super) fn include(&self, view: &View<'_>) -> bool {
        self.permissions.iter().any(|one| one.matches(view, self.action))
    }
}

#[derive(Debug)]
struct CompiledPermission {
    methods: Vec<Method>,
    path: PathMatcher,
    /// Second pattern of a deny rule: some applications (Express) ignore the case and a trailing slash of a path.
    loose_path: Option<PathMatcher>,
    headers: HeaderConditions,
    is_exact: bool,
}

#[derive(Debug)]
enum HeaderConditions {
    Allowed(Vec<HeaderMatch>),
    Denied(Vec<DeniedHeader>),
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
    /// The header fields before the sidecar changed any.
    pub(super) sent: Option<&'a HeaderMap>,
    pub(super) path: normalise::PathVariants<'a>,
    /// Whether the request only names its method, and was sent with another.
    pub(super) is_method_named: bool,
}

impl<'a> View<'a> {
    pub(super) fn new(request: &'a Request<'a>, sent: Option<&'a HeaderMap>) -> Self {
        Self { request, sent, path: normalise::PathVariants::new(request.path), is_method_named: false }
    }

    /// `None` if a rule can match without its texts.
    pub(super) fn haystack(&self) -> Option<Haystack<'_>> {
        let headers = self.request.headers.filter(|_| !self.path.has_dot_segments())?;
        let mut others = self.path.normalised().filter(|_| !self.path.is_normalised());
        let target = [Some(self.path.raw), others.next(), others.next()].map(Option::unwrap_or_default);
        Some(Haystack { target, headers })
    }
}

impl CompiledRule {
    pub(super) fn new(index: usize, rule: &RuleParams) -> Self {
        let compile =
            |all: &[Permission]| all.iter().map(|one| CompiledPermission::new(one, rule.action)).collect();
        let permissions = rule.scope.permissions().map(compile);
        let excepted = ExceptedRequests::new(&rule.except.permissions, rule.action.opposite());
        let (claims, ports) = (rule.claims.clone(), rule.ports.as_slice().into());
        Self { index, action: rule.action, permissions, claims, ports, is_only_for_programs: false, excepted }
    }

    /// What `rule` means at the ports of other programs, if it is a deny rule with conditions but without ports and exceptions. It
    /// was written for the application, and has always closed them (ADR 0093).
    pub(super) fn for_programs(index: usize, rule: &RuleParams) -> Option<Self> {
        let has_conditions = rule.scope.permissions().is_some() || !rule.claims.is_empty();
        (rule.action == Action::Deny && has_conditions && rule.ports.is_empty() && rule.except.is_empty())
            .then(|| Self {
                permissions: None,
                claims: Vec::new(),
                is_only_for_programs: true,
                ..Self::new(index, rule)
            })
    }

    /// Whether the rule counts at `port`.
    #[inline]
    pub(super) fn applies_at(&self, port: Port) -> bool {
        match port {
            _ if self.is_only_for_programs => matches!(port, Port::Program(_)),
            Port::Program(_) if self.action == Action::Allow && !self.claims.is_empty() => false,
            Port::Program(_) if self.ports.is_empty() => {
                self.action == Action::Deny || self.is_unconditional()
            }
            _ if self.ports.is_empty() => true,
            Port::Application(number) | Port::Program(number) => self.ports.contains(&number),
            Port::Socket => false,
            Port::Undecided => self.action == Action::Allow,
        }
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
        self.permissions.as_ref().is_none_or(permitted)
            && self.claims_match(view.request)
            && !self.excepted.include(view)
    }

    /// Whether the rule matches a request of which only method and path are known; `None` if that depends on the rest.
    pub(super) fn matches_target(&self, view: &View<'_>) -> Option<bool> {
        let own =
            self.permissions.as_ref().map_or(Some(true), |all| any_matches_target(all, view, self.action));
        match (own, any_matches_target(&self.excepted.permissions, view, self.excepted.action)) {
            (Some(false), _) | (_, Some(true)) => Some(false),
            (Some(true), Some(false)) => self.claims.is_empty().then_some(true),
            (None, _) | (_, None) => None,
        }
    }

    /// Whether the rule matches a request by a permission that lists its method.
    pub(super) fn names_method(&self, view: &View<'_>) -> bool {
        let names = |one: &CompiledPermission| {
            one.methods.contains(view.request.method) && one.matches(view, self.action)
        };
        self.permissions.iter().flatten().any(names)
            && self.claims_match(view.request)
            && !self.excepted.include(view)
    }

    /// What each way to match the rule needs.
    pub(super) fn ways(&self) -> Vec<Needs> {
        let Some(permissions) = &self.permissions else { return vec![Needs::default()] };
        permissions.iter().flat_map(CompiledPermission::ways).collect()
    }

    /// Whether the rule matches everything that its callers send to its ports.
    pub(super) fn is_unconditional(&self) -> bool {
        self.permissions.is_none() && self.claims.is_empty() && self.excepted.permissions.is_empty()
    }

    /// Whether the rule has a condition on the path.
    pub(super) fn reads_path(&self) -> bool {
        let mut all = self.permissions.iter().flatten().chain(&self.excepted.permissions);
        all.any(|permission| permission.path.raw.is_selective())
    }

    fn claims_match(&self, request: &Request<'_>) -> bool {
        let is_match = |claims: &Claims| {
            self.claims.iter().all(|one| match self.action {
                Action::Allow => one.values.iter().any(|value| claims.has(&one.name, value)),
                Action::Deny => denied_claim::matches(one, claims),
            })
        };
        // Nobody has looked at the token of a request for another program, so it may be one that is denied.
        let is_unread = || self.action == Action::Deny && matches!(request.port, Port::Program(_));
        self.claims.is_empty() || request.claims.map_or_else(is_unread, is_match)
    }
}

/// Whether one of `permissions` matches a request of which only method and path are known; `None` if its headers decide.
fn any_matches_target(permissions: &[CompiledPermission], view: &View<'_>, action: Action) -> Option<bool> {
    let mut matching = permissions.iter().filter(|one| one.matches_target(view, action)).peekable();
    if matching.peek().is_none() {
        return Some(false);
    }
    let is_plain = |one: &CompiledPermission| match &one.headers {
        HeaderConditions::Allowed(all) => all.is_empty(),
        HeaderConditions::Denied(all) => all.is_empty(),
    };
    matching.any(is_plain).then_some(true)
}

impl CompiledPermission {
    fn new(permission: &Permission, action: Action) -> Self {
        let Permission { methods, path, headers, exact } = permission;
        let path = match (path, action) {
            (PathPattern::Regex(regex), Action::Deny) => PathPattern::Regex(regex.without_line_breaks()),
            (_, Action::Deny) => resolve_wildcards(path).unwrap_or_else(|| path.clone()),
            (_, Action::Allow) => path.clone(),
        };
        let loose_path = (action == Action::Deny && !exact).then(|| PathMatcher::loose(&path)).flatten();
        let headers = match action {
            Action::Allow => HeaderConditions::Allowed(headers.clone()),
            Action::Deny => HeaderConditions::Denied(headers.iter().map(DeniedHeader::new).collect()),
        };
        Self { methods: methods.clone(), path: PathMatcher::new(path), loose_path, headers, is_exact: *exact }
    }

    fn ways(&self) -> Vec<Needs> {
        match &self.headers {
            HeaderConditions::Allowed(all) => vec![Needs::default().path(&self.path.raw).headers(all)],
            // A denied header has too many spellings.
            HeaderConditions::Denied(_) => {
                let paths =
                    self.loose_path.iter().chain([&self.path]).flat_map(|path| [&path.raw, &path.normalised]);
                paths.map(|path| Needs::default().path(path)).collect()
            }
        }
    }

    fn matches_target(&self, view: &View<'_>, action: Action) -> bool {
        let is_method = |method: &Method| match action {
            Action::Allow => method == view.request.method,
            Action::Deny if self.is_exact && view.is_method_named => false,
            // Methods are case-sensitive (RFC 9110 §9.1), but some applications ignore the case.
            Action::Deny => {
                method.as_str().eq_ignore_ascii_case(view.request.method.as_str())
                    || (!self.is_exact && stands_for(view.request, method))
            }
        };
        (self.methods.is_empty() || self.methods.iter().any(is_method))
            && (self.path.matches(view, action)
                || self.loose_path.as_ref().is_some_and(|path| path.matches_loosely(view)))
    }

    fn matches(&self, view: &View<'_>, action: Action) -> bool {
        self.matches_target(view, action)
            && match &self.headers {
                HeaderConditions::Allowed(all) => all.iter().all(|one| is_header_allowed(one, view.request)),
                HeaderConditions::Denied(all) => all.iter().all(|one| one.matches(view.request, view.sent)),
            }
    }
}

impl PathMatcher {
    fn new(raw: PathPattern) -> Self {
        Self { normalised: map_text(&raw, normalise::normalise_path), raw }
    }

    /// Returns the pattern for paths in any case and without a trailing slash; `None` if the pattern matches every path
    /// anyway.
    fn loose(path: &PathPattern) -> Option<Self> {
        match path {
            PathPattern::Any => None,
            PathPattern::Exact(_) | PathPattern::Prefix(_) => {
                let Self { raw, normalised } = Self::new(path.clone());
                Some(Self { raw: map_text(&raw, loosen), normalised: map_text(&normalised, loosen) })
            }
            // Without regard to case, `[A-Z]` would match every letter; its author means capitals only.
            PathPattern::Regex(regex) if has_capital_range(regex.written()) => {
                Some(Self::new(PathPattern::Regex(regex.ignoring_case_of_literals())))
            }
            PathPattern::Regex(regex) => Some(Self::new(PathPattern::Regex(regex.ignoring_case()))),
        }
    }

    fn matches_loosely(&self, view: &View<'_>) -> bool {
        let is_match = |pattern: &PathPattern, path: &str| {
            let is_regex = matches!(pattern, PathPattern::Regex(_));
            pattern.matches(&loosen(path))
                || (is_regex
                    && (pattern.matches(path)
                        || path.strip_suffix('/').is_some_and(|path| pattern.matches(path))))
        };
        is_match(&self.raw, view.path.raw)
            || view.path.normalised().any(|path| is_match(&self.normalised, path))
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
            // With `merge_slashes`, a request for `/a//b` arrives here as `/a/b`.
            Action::Deny if view.path.is_normalised() => {
                let is_text = matches!(self.raw, PathPattern::Exact(_) | PathPattern::Prefix(_));
                raw || (is_text && self.normalised.is_selective() && self.normalised.matches(view.path.raw))
            }
            Action::Allow if view.path.is_normalised() => raw,
            Action::Allow => raw && view.path.normalised().all(|path| self.normalised.matches(path)),
            Action::Deny => raw || view.path.normalised().any(|path| self.normalised.matches(path)),
        }
    }
}

/// Returns the pattern that a path with wildcards stands for in a rule that denies; `None` if it has none.
fn resolve_wildcards(path: &PathPattern) -> Option<PathPattern> {
    let mut regex = match WildcardMeaning::of(path)? {
        WildcardMeaning::Prefix(prefix) => return Some(PathPattern::Prefix(prefix)),
        WildcardMeaning::Regex(regex) => regex,
    };

    // A regular expression is not normalised later, as a text is.
    if let Some(WildcardMeaning::Regex(normalised)) =
        WildcardMeaning::of(&map_text(path, normalise::normalise_path))
        && normalised != regex
    {
        regex = format!("{regex}|{normalised}");
    }

    // What is too large to compile must not deny less.
    Some(Pattern::compile(&regex).map_or(PathPattern::Any, PathPattern::Regex))
}

/// Applies `change` to the text of a path or prefix.
fn map_text(path: &PathPattern, change: fn(&str) -> Cow<'_, str>) -> PathPattern {
    match path {
        PathPattern::Exact(path) => PathPattern::Exact(change(path).into_owned()),
        PathPattern::Prefix(prefix) => PathPattern::Prefix(change(prefix).into_owned()),
        PathPattern::Any | PathPattern::Regex(_) => path.clone(),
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

/// Whether applications run the handler of `method` for a request with another one: that of GET for HEAD, and the one
/// that an override header names.
fn stands_for(request: &Request<'_>, method: &Method) -> bool {
    let is_head = |name: &[u8]| method == Method::GET && name.eq_ignore_ascii_case(b"HEAD");
    let names = |name: &[u8]| is_head(name) || name.eq_ignore_ascii_case(method.as_str().as_bytes());
    let overrides = |headers: &HeaderMap| {
        headers.iter().any(|(name, value)| {
            METHOD_OVERRIDES.iter().any(|known| is_header_alias(name.as_str(), known))
                && value.as_bytes().split(|byte| *byte == b',').any(|item| names(item.trim_ascii()))
        })
    };
    is_head(request.method.as_str().as_bytes()) || request.headers.is_some_and(overrides)
}

/// Whether a header condition of a rule that allows matches. An application may use any of repeated fields, and may
/// take a field of a similar name for this one (`_` for `-`).
fn is_header_allowed(header: &HeaderMatch, request: &Request<'_>) -> bool {
    if header.name == header::HOST {
        return host_matches(&header.value, request.host.as_bytes());
    }
    if header.name == header::UPGRADE {
        return upgrade_matches(&header.value, request.upgrade);
    }
    let Some(headers) = request.headers else { return true };
    let mut aliases = headers
        .iter()
        .filter(|(name, _)| **name != header.name && is_header_alias(name.as_str(), header.name.as_str()));
    route::header_matches(header, headers)
        && aliases.all(|(_, value)| value_matches(&header.value, value.as_bytes()))
}

/// Compares hosts without regard to case, port or a trailing dot.
fn host_matches(condition: &ValueMatch, host: &[u8]) -> bool {
    let lower = host.to_ascii_lowercase();
    let name = std::str::from_utf8(&lower).map(|host| normalise_host(host_without_port(host)));
    let name = name.as_ref().map_or(&*lower, |name| name.as_bytes());
    if [host, &lower, name].into_iter().any(|host| value_matches(condition, host)) {
        return true;
    }
    let Ok(authority) = std::str::from_utf8(host) else { return false };
    match condition {
        ValueMatch::Exact(expected) => {
            let (expected_name, expected_port) = expected.split_at(host_without_port(expected).len());
            let port = &authority[host_without_port(authority).len()..];
            let expected_name = expected_name.strip_suffix('.').unwrap_or(expected_name);
            expected_name.as_bytes() == name && (expected_port.is_empty() || expected_port == port)
        }
        ValueMatch::Prefix(_) | ValueMatch::Regex(_) | ValueMatch::Present(_) => {
            authority.contains(".:") && value_matches(condition, normalise_authority(authority).as_bytes())
        }
    }
}

const METHOD_OVERRIDES: [&str; 3] = ["x-http-method-override", "x-http-method", "x-method-override"];
