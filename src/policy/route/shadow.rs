//! Finds shadowed routes: routes that can never match, because another one takes all their requests. Routes are indexed
//! by what two such routes have in common, so the cost grows linearly with their number.

use std::{cmp::Reverse, collections::BTreeSet};

use http::Method;
use rustc_hash::FxHashMap;

use super::{HostPattern, PathPattern, RouteMatch, ValueMatch, host::normalise_host, prefix::prefix_key};

/// Routes, indexed by what a route must share with another one to shadow it.
#[derive(Debug, Default)]
pub struct ShadowIndex {
    routes: Vec<RouteSummary>,
    /// Indices in `routes`, ascending. A route with several hosts is listed under each.
    by_conditions: FxHashMap<RouteConditions, FxHashMap<Host, Vec<usize>>>,
}

/// Conditions of a route other than host and method. A route can shadow another only if these are equal: with more
/// conditions it does not take all requests, with fewer it has a lower precedence.
#[derive(Debug, PartialEq, Eq, Hash)]
struct RouteConditions {
    path: (u8, Box<str>),
    headers: BTreeSet<MatchCondition>,
    query: BTreeSet<MatchCondition>,
}

/// Name of a field or parameter, kind of condition, and its text.
type MatchCondition = (Box<str>, u8, Box<str>);

/// Kind of a host pattern, and its text.
type Host = (u8, Box<str>);

/// The remaining properties of a route that matter here.
#[derive(Debug)]
struct RouteSummary {
    rank: Rank,
    hosts: BTreeSet<Host>,
    methods: Vec<Method>,
}

/// Precedence among routes of the same path: most headers, most query parameters, methods given.
type Rank = (Reverse<usize>, Reverse<usize>, bool);

impl ShadowIndex {
    /// Indexes `routes`, which must be in file order.
    pub fn new<'r>(routes: impl IntoIterator<Item = &'r RouteMatch>) -> Self {
        let mut shadows = Self::default();
        for (index, route) in routes.into_iter().enumerate() {
            let summary = RouteSummary::of(route);
            let by_host = shadows.by_conditions.entry(RouteConditions::of(route)).or_default();
            for host in &summary.hosts {
                by_host.entry(host.clone()).or_default().push(index);
            }
            shadows.routes.push(summary);
        }
        shadows
    }

    /// Returns the first route that shadows `route`, which has the index `index`. Routes for which `is_present` returns
    /// false are ignored.
    ///
    /// There are no false positives, but not every shadowed route is found: only routes of the same path are compared,
    /// and their hosts and conditions as text. Overlapping regexes are not detected, nor routes that are shadowed by
    /// several others together.
    pub fn shadowed_by(
        &self,
        route: &RouteMatch,
        index: usize,
        is_present: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let summary = RouteSummary::of(route);
        let mut candidates = self.candidates(route, &summary).iter().copied();
        candidates.find(|&by| {
            by != index
                && is_present(by)
                && self.routes.get(by).is_some_and(|wide| wide.shadows(by, &summary, index))
        })
    }

    /// Returns the routes with the same conditions that share one host with `route`; for speed, the host with the
    /// fewest routes.
    fn candidates(&self, route: &RouteMatch, summary: &RouteSummary) -> &[usize] {
        let Some(by_host) = self.by_conditions.get(&RouteConditions::of(route)) else { return &[] };
        // A route that lacks one of the hosts does not take all requests.
        let of_hosts = summary.hosts.iter().map(|host| by_host.get(host).map_or(&[][..], Vec::as_slice));
        of_hosts.min_by_key(|indices| indices.len()).unwrap_or_default()
    }
}

/// Returns all shadowed routes, each with the first one that shadows it: `(shadowed, by)`, sorted. See
/// [`ShadowIndex::shadowed_by`].
pub fn shadowed<'r>(routes: impl IntoIterator<Item = &'r RouteMatch> + Clone) -> Vec<(usize, usize)> {
    let shadows = ShadowIndex::new(routes.clone());
    let routes = routes.into_iter().enumerate();
    routes.filter_map(|(index, route)| Some((index, shadows.shadowed_by(route, index, |_| true)?))).collect()
}

impl RouteSummary {
    fn of(route: &RouteMatch) -> Self {
        let rank = (Reverse(route.headers.len()), Reverse(route.query.len()), route.methods.is_empty());
        let mut hosts: BTreeSet<Host> = route.hosts.iter().map(host).collect();
        if hosts.is_empty() {
            // A route without hosts does not shadow one with hosts, because it has a lower precedence.
            hosts.insert((2, "".into()));
        }
        Self { rank, hosts, methods: route.methods.clone() }
    }

    /// Whether this route, at index `index`, has precedence over `narrow`, at index `other`, and matches all its
    /// requests. Both must have the same conditions.
    fn shadows(&self, index: usize, narrow: &Self, other: usize) -> bool {
        let methods_cover = self.methods.is_empty()
            || (!narrow.methods.is_empty()
                && narrow.methods.iter().all(|method| self.methods.contains(method)));
        (self.rank, index) < (narrow.rank, other) && methods_cover && narrow.hosts.is_subset(&self.hosts)
    }
}

impl RouteConditions {
    fn of(route: &RouteMatch) -> Self {
        let (kind, path) = match &route.path {
            PathPattern::Exact(path) => (0, path.as_str()),
            PathPattern::Regex(regex) => (1, regex.as_str()),
            PathPattern::Prefix(prefix) => (2, prefix_key(prefix)),
            PathPattern::Any => (3, ""),
        };
        Self {
            path: (kind, path.into()),
            headers: route.headers.iter().map(|field| condition(field.name.as_str(), &field.value)).collect(),
            query: route.query.iter().map(|field| condition(&field.name, &field.value)).collect(),
        }
    }
}

fn host(pattern: &HostPattern) -> Host {
    match pattern {
        HostPattern::Exact(name) => (0, normalise_host(name).into()),
        HostPattern::Suffix(suffix) => (1, normalise_host(suffix).into()),
    }
}

fn condition(name: &str, value: &ValueMatch) -> MatchCondition {
    let (kind, text) = match value {
        ValueMatch::Exact(text) => (0, text.as_str()),
        ValueMatch::Prefix(text) => (1, text.as_str()),
        ValueMatch::Regex(regex) => (2, regex.as_str()),
        ValueMatch::Present(true) => (3, ""),
        ValueMatch::Present(false) => (4, ""),
    };
    (name.into(), kind, text.into())
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;
    use crate::route::{HeaderMatch, QueryMatch};

    /// Returns the maximum number of pairs that are compared to check all routes.
    fn compared(routes: &[RouteMatch]) -> usize {
        let shadows = ShadowIndex::new(routes);
        routes.iter().map(|route| shadows.candidates(route, &RouteSummary::of(route)).len()).sum()
    }

    fn on(host: &str) -> RouteMatch {
        RouteMatch { hosts: vec![HostPattern::Exact(host.to_owned())], ..RouteMatch::default() }
    }

    #[test]
    fn a_route_is_compared_only_with_routes_that_could_shadow_it() {
        const MANY: usize = 4000;
        let many = |route: fn(String) -> RouteMatch| {
            let routes: Vec<RouteMatch> = (0..MANY).map(|number| route(number.to_string())).collect();
            compared(&routes)
        };
        assert_eq!(many(|number| on(&number)), MANY);
        // All routes have one host in common.
        assert_eq!(
            many(|number| RouteMatch { hosts: [on("all").hosts, on(&number).hosts].concat(), ..on("") }),
            MANY
        );
        let of_tenant = |number| {
            let name = HeaderName::from_static("x-tenant");
            RouteMatch { headers: vec![HeaderMatch { name, value: ValueMatch::Exact(number) }], ..on("all") }
        };
        assert_eq!(many(of_tenant), MANY);
        let with_query = |number| {
            let query = vec![QueryMatch { name: "page".to_owned(), value: ValueMatch::Exact(number) }];
            RouteMatch { query, ..RouteMatch::default() }
        };
        assert_eq!(many(with_query), MANY);
    }

    #[test]
    fn a_duplicated_condition_equals_a_single_one() {
        let field = |text: &str| HeaderMatch {
            name: HeaderName::from_static("x-a"),
            value: ValueMatch::Exact(text.to_owned()),
        };
        let with = |fields: &[&str]| RouteMatch {
            headers: fields.iter().map(|text| field(text)).collect(),
            ..on("a")
        };
        assert_eq!(shadowed(&[with(&["1"]), with(&["1", "1"]), with(&["1", "2"])]), [(0, 1)]);
    }

    #[test]
    fn an_excluded_route_shadows_no_other_route() {
        let shadows = ShadowIndex::new(&[on("a"), on("a"), on("b")]);
        assert_eq!(shadows.shadowed_by(&on("a"), 3, |_| true), Some(0));
        assert_eq!(shadows.shadowed_by(&on("a"), 3, |index| index != 0), Some(1));
        assert_eq!(shadows.shadowed_by(&on("a"), 0, |_| true), None);
        assert_eq!(shadows.shadowed_by(&on("c"), 3, |_| true), None);
    }
}
