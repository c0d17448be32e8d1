//! Lists routes in order of precedence, for `outrigger check --routes`.

use std::{cmp::Reverse, sync::Arc};

use super::{
    HostPattern, PathPattern, RouteMatch, RouteParams, ValueMatch, host::normalise_host, prefix::prefix_key,
};

/// One row of the route list. A route with several hosts has a row for each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrecedenceRow {
    /// Position in the list, from 1.
    pub rank: usize,
    /// Index of the route in the file.
    pub route: usize,
    /// Name of the route.
    pub name: Arc<str>,
    /// `*`, `*.suffix` or a name.
    pub host: String,
    /// `any`, `exact /x`, `prefix /x` or `regex …`.
    pub path: String,
    /// The other conditions, joined with ` and `; empty without any.
    pub conditions: String,
}

/// A route with one of its host patterns.
#[derive(Clone, Copy, Debug)]
pub(super) struct RankedRoute {
    /// Index in the routes of the table.
    pub(super) route: usize,
    /// Index in the hosts of the route; `None` for a route without hosts.
    pub(super) host: Option<usize>,
}

/// Returns all routes with all their hosts, highest precedence first. Mutually exclusive hosts are grouped for
/// readability.
pub(super) fn order(routes: &[Arc<RouteParams>]) -> Vec<RankedRoute> {
    let mut order: Vec<RankedRoute> = Vec::with_capacity(routes.len());
    for (route, params) in routes.iter().enumerate() {
        if params.matcher.hosts.is_empty() {
            order.push(RankedRoute { route, host: None });
        }
        order.extend((0..params.matcher.hosts.len()).map(|host| RankedRoute { route, host: Some(host) }));
    }
    order.sort_by_cached_key(|entry| {
        let matcher = &routes[entry.route].matcher;
        (host_rank(entry.host.map(|host| &matcher.hosts[host])), rank_below_host(matcher), entry.route)
    });
    order
}

/// Describes `routes` in the given order.
pub(super) fn rows(order: &[RankedRoute], routes: &[Arc<RouteParams>]) -> Vec<PrecedenceRow> {
    let rows = order.iter().enumerate().map(|(index, entry)| {
        let RouteParams { name, matcher, .. } = &*routes[entry.route];
        PrecedenceRow {
            rank: index + 1,
            route: entry.route,
            name: name.clone(),
            host: describe_host(entry.host.map(|host| &matcher.hosts[host])),
            path: describe_path(&matcher.path),
            conditions: describe_conditions(matcher),
        }
    });
    rows.collect()
}

/// Sort key of hosts: kind, longest suffix, name.
type HostRank = (u8, Reverse<usize>, String);
/// Sort key of routes: kind of path, longest prefix, path text, `precedence`, most headers, most query parameters,
/// methods given.
type RankBelowHost = (u8, Reverse<usize>, String, Reverse<u16>, Reverse<usize>, Reverse<usize>, bool);

fn host_rank(host: Option<&HostPattern>) -> HostRank {
    match host {
        Some(HostPattern::Exact(name)) => (0, Reverse(0), normalise_host(name).into_owned()),
        Some(HostPattern::Suffix(suffix)) => {
            let suffix = normalise_host(suffix).into_owned();
            (1, Reverse(suffix.len()), suffix)
        }
        None => (2, Reverse(0), String::new()),
    }
}

pub(super) fn rank_below_host(matcher: &RouteMatch) -> RankBelowHost {
    let (class, length, text) = match &matcher.path {
        PathPattern::Exact(path) => (0, 0, path.clone()),
        // Several regexes may match one path, so their text must not affect the order.
        PathPattern::Regex(_) => (1, 0, String::new()),
        PathPattern::Prefix(prefix) => (2, prefix_key(prefix).len(), prefix_key(prefix).to_owned()),
        PathPattern::Any => (3, 0, String::new()),
    };
    let (headers, query) = (matcher.headers.len(), matcher.query.len());
    (
        class,
        Reverse(length),
        text,
        Reverse(matcher.precedence),
        Reverse(headers),
        Reverse(query),
        matcher.methods.is_empty(),
    )
}

fn describe_host(host: Option<&HostPattern>) -> String {
    match host {
        None => "*".to_owned(),
        Some(HostPattern::Exact(name)) => name.clone(),
        Some(HostPattern::Suffix(suffix)) => format!("*{suffix}"),
    }
}

fn describe_path(path: &PathPattern) -> String {
    match path {
        PathPattern::Any => "any".to_owned(),
        PathPattern::Exact(path) => format!("exact {path}"),
        PathPattern::Prefix(prefix) => format!("prefix {prefix}"),
        PathPattern::Regex(regex) => format!("regex ^(?:{})$", regex.written()),
    }
}

fn describe_conditions(matcher: &RouteMatch) -> String {
    let mut all = Vec::new();
    if !matcher.listeners.is_empty() {
        all.push(format!("listener {}", matcher.listeners.join("|")));
    }
    if !matcher.methods.is_empty() {
        let methods: Vec<&str> = matcher.methods.iter().map(http::Method::as_str).collect();
        all.push(format!("method {}", methods.join("|")));
    }
    all.extend(
        matcher.headers.iter().map(|c| format!("header {}", describe_value(c.name.as_str(), &c.value))),
    );
    all.extend(matcher.query.iter().map(|c| format!("query {}", describe_value(&c.name, &c.value))));
    all.join(" and ")
}

fn describe_value(name: &str, value: &ValueMatch) -> String {
    match value {
        ValueMatch::Exact(text) => format!("{name} = {text}"),
        ValueMatch::Prefix(text) => format!("{name} starts with {text}"),
        ValueMatch::Regex(regex) => format!("{name} ~ ^(?:{})$", regex.written()),
        ValueMatch::Present(true) => format!("{name} is present"),
        ValueMatch::Present(false) => format!("{name} is absent"),
    }
}
