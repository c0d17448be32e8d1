//! Finds shadowed routes: routes that can never match, because another one takes all their requests. Routes are indexed
//! by what two such routes have in common, so the cost grows linearly with their number. `cover` compares two of them.

use std::{collections::BTreeSet, hash::BuildHasher};

use rustc_hash::{FxBuildHasher, FxHashMap};

use super::{
    HostPattern, PathPattern, RouteMatch, ValueMatch, cover, host::normalise_host,
    precedence::rank_below_host, prefix::prefix_key,
};

/// Routes, indexed by what a route must share with another one to shadow it.
#[derive(Debug, Default)]
pub struct ShadowIndex {
    routes: Vec<RouteMatch>,
    /// Indices in `routes`, ascending, by a hash of host, path and one condition. A collision only adds a candidate.
    by_key: FxHashMap<u64, Vec<usize>>,
    /// Lengths of the texts in [`PathKey::Below`].
    stem_lengths: BTreeSet<usize>,
}

/// Kind of a host pattern, and its text. A route can shadow another only with the same patterns: a wider one has a
/// lower precedence.
type Host = (u8, Box<str>);

#[derive(Clone, Copy, Debug, Hash)]
enum PathKey<'a> {
    Exact(&'a str),
    Regex(&'a str),
    /// A regex for all paths below this text.
    Below(&'a str),
    Prefix(&'a str),
    Any,
}

/// A condition on a header or a query parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ConditionKey<'a> {
    is_header: bool,
    name: &'a str,
    /// Kind and text; `None` stands for every condition on this name that several values meet.
    value: Option<(u8, &'a str)>,
}

impl ShadowIndex {
    /// Indexes `routes`, which must be in file order.
    pub fn new<'r>(routes: impl IntoIterator<Item = &'r RouteMatch>) -> Self {
        let routes: Vec<RouteMatch> = routes.into_iter().cloned().collect();
        let mut uses: FxHashMap<ConditionKey<'_>, usize> = FxHashMap::default();
        for condition in routes.iter().flat_map(conditions) {
            *uses.entry(condition).or_default() += 1;
        }
        let (mut by_key, mut stem_lengths) = (FxHashMap::<u64, Vec<usize>>::default(), BTreeSet::new());
        for (index, route) in routes.iter().enumerate() {
            let path = path_key(&route.path);
            if let PathKey::Below(stem) = path {
                stem_lengths.insert(stem.len());
            }
            // A shadowed route implies all conditions, so one is enough to find this route; the rarest is the fastest.
            let rarest = conditions(route).min_by_key(|condition| uses.get(condition));
            let by_name = rarest.filter(|condition| !matches!(condition.value, Some((EXACT, _))));
            for host in hosts(route) {
                by_key.entry(key(&host, path, rarest)).or_default().push(index);
                if let Some(condition) = by_name {
                    let listed = by_key.entry(key(&host, path, Some(condition.any_value()))).or_default();
                    listed.extend((listed.len() < MAX_BY_NAME).then_some(index));
                }
            }
        }
        Self { routes, by_key, stem_lengths }
    }

    /// Returns the first route that shadows `route`, which has the index `index`. Routes for which `is_present` returns
    /// false are ignored.
    ///
    /// There are no false positives, but not every shadowed route is found: regexes are only understood in their
    /// simplest forms, and routes that are shadowed by several others together are not detected.
    pub fn shadowed_by(
        &self,
        route: &RouteMatch,
        index: usize,
        is_present: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let own_hosts = hosts(route);
        let shadows = |by: usize, wide: &RouteMatch| {
            cover::covers(wide, route)
                && (rank_below_host(wide), by) < (rank_below_host(route), index)
                && own_hosts.is_subset(&hosts(wide))
        };
        let first = |candidates: &[usize]| {
            let mut present = candidates.iter().copied().filter(|&by| by != index && is_present(by));
            present.find(|&by| self.routes.get(by).is_some_and(|wide| shadows(by, wide)))
        };
        self.candidates(route).into_iter().filter_map(first).min()
    }

    /// Returns lists of the routes that may shadow `route` at one of its hosts; for speed, the host with the fewest.
    fn candidates(&self, route: &RouteMatch) -> Vec<&[usize]> {
        let mut paths = vec![path_key(&route.path)];
        match &route.path {
            PathPattern::Any => paths.push(PathKey::Prefix("")),
            PathPattern::Regex(regex) => paths.extend(cover::literal(regex).map(PathKey::Exact)),
            PathPattern::Exact(_) | PathPattern::Prefix(_) => {}
        }
        // `/` for the regex of all paths but `*`.
        let start = Some(cover::start(&route.path)).filter(|start| !start.is_empty()).unwrap_or("/");
        paths.extend(self.stem_lengths.iter().filter_map(|length| start.get(..*length)).map(PathKey::Below));
        let implied = conditions(route).flat_map(|condition| [Some(condition), Some(condition.any_value())]);
        let implied: Vec<_> = implied.chain([None]).collect();
        let of_host = |host: &Host| {
            let keys =
                paths.iter().flat_map(|path| implied.iter().map(|condition| key(host, *path, *condition)));
            keys.filter_map(|key| self.by_key.get(&key)).map(Vec::as_slice).collect::<Vec<_>>()
        };
        // A route that lacks one of the hosts does not take all requests.
        let count = |lists: &Vec<&[usize]>| lists.iter().map(|list| list.len()).sum::<usize>();
        hosts(route).iter().map(of_host).min_by_key(count).unwrap_or_default()
    }
}

/// Returns all shadowed routes, each with the first one that shadows it: `(shadowed, by)`, sorted. See
/// [`ShadowIndex::shadowed_by`].
pub fn shadowed<'r>(routes: impl IntoIterator<Item = &'r RouteMatch> + Clone) -> Vec<(usize, usize)> {
    let shadows = ShadowIndex::new(routes.clone());
    let routes = routes.into_iter().enumerate();
    routes.filter_map(|(index, route)| Some((index, shadows.shadowed_by(route, index, |_| true)?))).collect()
}

impl ConditionKey<'_> {
    fn any_value(self) -> Self {
        Self { value: None, ..self }
    }
}

fn key(host: &Host, path: PathKey<'_>, condition: Option<ConditionKey<'_>>) -> u64 {
    FxBuildHasher.hash_one((host, path, condition))
}

fn hosts(route: &RouteMatch) -> BTreeSet<Host> {
    let host = |pattern: &HostPattern| match pattern {
        HostPattern::Exact(name) => (0, normalise_host(name).into()),
        HostPattern::Suffix(suffix) => (1, normalise_host(suffix).into()),
    };
    route.hosts.iter().map(host).chain(route.hosts.is_empty().then(|| (2, "".into()))).collect()
}

fn path_key(path: &PathPattern) -> PathKey<'_> {
    match path {
        PathPattern::Exact(path) => PathKey::Exact(path),
        PathPattern::Regex(regex) => {
            cover::stem(regex).map_or(PathKey::Regex(regex.written()), PathKey::Below)
        }
        PathPattern::Prefix(prefix) => PathKey::Prefix(prefix_key(prefix)),
        PathPattern::Any => PathKey::Any,
    }
}

fn conditions(route: &RouteMatch) -> impl Iterator<Item = ConditionKey<'_>> {
    let headers = route.headers.iter().map(|field| (true, field.name.as_str(), &field.value));
    let query = route.query.iter().map(|field| (false, field.name.as_str(), &field.value));
    headers.chain(query).map(|(is_header, name, value)| {
        let value = match value {
            ValueMatch::Exact(text) => (EXACT, text.as_str()),
            ValueMatch::Prefix(text) => (1, text.as_str()),
            ValueMatch::Regex(regex) => (2, regex.written()),
            ValueMatch::Present(true) => (3, ""),
            ValueMatch::Present(false) => (4, ""),
        };
        ConditionKey { is_header, name, value: Some(value) }
    })
}

/// Kind of [`ValueMatch::Exact`] in a [`ConditionKey`].
const EXACT: u8 = 0;
/// Most routes of one host and path whose conditions on one name are compared with different ones. Without a limit,
/// thousands of tenants with a prefix each would take quadratic time.
const MAX_BY_NAME: usize = 64;

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;
    use crate::route::{HeaderMatch, QueryMatch};

    /// Returns the maximum number of pairs that are compared to check all routes.
    fn compared(routes: &[RouteMatch]) -> usize {
        let shadows = ShadowIndex::new(routes);
        routes.iter().map(|route| shadows.candidates(route).concat().len()).sum()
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
        assert_eq!(shadowed(&[with(&["1"]), with(&["1", "1"]), with(&["1", "2"])]), [(0, 1), (2, 1)]);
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
