//! The compiled route table. Hosts and the paths of a host with many routes are in hash maps, and the rest in
//! shortlists, so a lookup costs about the same with ten routes and with ten thousand.
//! The order of precedence is that of `precedence`.

use std::{collections::BTreeSet, sync::Arc};

use http::Method;
use rustc_hash::FxHashMap;

use super::{
    Action, HostPattern, MatchCriteria, OUTBOUND_LISTENER, PathPattern, RouteParams, conditions,
    host::{MESH_DOMAIN, normalise_host},
    key_lengths::key_lengths,
    precedence,
    prefix::{is_segment_boundary, prefix_key},
    preflight::{Announced, Fit},
    shortlist::{Haystack, Needs, Shortlist},
};
use crate::{overrides::MethodSet, request::RequestView};

/// The compiled routes of one listener. That of the outbound listener also holds the tables of the others.
///
/// A lookup returns the matching route with the highest precedence. Precedence compares, in this order:
///
/// 1. host: exact before the longest suffix before any;
/// 2. path: exact before regex before the longest prefix before any;
/// 3. the higher `precedence`;
/// 4. more header conditions;
/// 5. more query conditions;
/// 6. methods given before none given;
/// 7. earlier in the file.
///
/// If no route of the exact host matches a request, the routes for suffixes and then those for any host are tried.
///
/// A service has two names, `pay` and `pay.mesh`, and a name without routes of its own gets those of the other. The table does
/// that by itself for `pay.mesh`. A short name may also be a host outside the mesh, so see [`RouteTable::host_of_service`].
///
/// A CORS preflight gets the route of the request that it announces, if that has `cors` and so answers it. Only a route that
/// lists `OPTIONS` takes it first.
#[derive(Debug, Default)]
pub struct RouteTable {
    /// Those of all listeners, so that an index means the same in each table.
    pub(super) routes: Arc<[Arc<RouteParams>]>,
    pub(super) order: Vec<precedence::RankedRoute>,
    exact: FxHashMap<Box<str>, HostRoutes>,
    /// Whether its clients call services by name. Visitors do not, so they reach only the hosts that are written.
    has_service_names: bool,
    /// Maps `pay` to `pay.mesh`, if only the long name has routes.
    long_names: FxHashMap<Box<str>, Box<str>>,
    suffix: FxHashMap<Box<str>, HostRoutes>,
    /// Distinct key lengths of `suffix`, longest first.
    suffix_lengths: Vec<usize>,
    any: HostRoutes,
    criteria: MatchCriteria,
    has_cors: bool,
    reads_methods: bool,
    /// By the name of their listener.
    published: Vec<(Box<str>, RouteTable)>,
}

/// Routes of one host pattern. The lists have route indices in order of precedence.
#[derive(Debug)]
enum HostRoutes {
    /// They are tried in turn. A cluster has thousands of such hosts, and every sidecar holds them.
    Few(Vec<usize>),
    Many(Box<ByPath>),
}

/// Most routes of a host that are tried in turn.
const FEW: usize = 4;

#[derive(Debug, Default)]
struct ByPath {
    exact: FxHashMap<Box<str>, Shortlist<usize>>,
    regex: Shortlist<usize>,
    prefix: FxHashMap<Box<str>, Shortlist<usize>>,
    /// Distinct key lengths of `prefix`, longest first. They limit the probes of a lookup, however many slashes a path
    /// has.
    prefix_lengths: Vec<usize>,
    any: Shortlist<usize>,
    /// Those of the routes above that do not match every path.
    selective: Vec<usize>,
}

impl RouteTable {
    /// Compiles `routes` for the outbound listener. They were validated when they were parsed, so nothing can fail here.
    pub fn compile(routes: &[Arc<RouteParams>]) -> Self {
        let (routes, order) = (Arc::<[_]>::from(routes), precedence::order(routes));
        let named = routes.iter().flat_map(|route| route.matcher.listener_names());
        let others: BTreeSet<&str> = named.filter(|name| *name != OUTBOUND_LISTENER).collect();
        let published =
            others.into_iter().map(|name| (name.into(), Self::of(name, &routes, &order))).collect();
        let outbound = Self::of(OUTBOUND_LISTENER, &routes, &order);
        Self { order, published, ..outbound }
    }

    /// Returns the table of the routes that name `listener`, which is not the outbound one; `None` if no route does.
    pub fn published_on(&self, listener: &str) -> Option<&Self> {
        self.published.iter().find(|(name, _)| **name == *listener).map(|(_, table)| table)
    }

    /// Indexes those of `routes` that are on `listener`. No lookup finds another.
    fn of(listener: &str, routes: &Arc<[Arc<RouteParams>]>, order: &[precedence::RankedRoute]) -> Self {
        let own = || routes.iter().filter(|route| route.matcher.is_on(listener));
        let mut table = Self {
            criteria: MatchCriteria::of(own().map(|route| &route.matcher)),
            routes: Arc::clone(routes),
            has_service_names: listener == OUTBOUND_LISTENER,
            has_cors: own().any(|route| route.traffic.cors.is_some()),
            reads_methods: own().any(|route| !route.matcher.methods.is_empty()),
            ..Self::default()
        };
        // Inserting in order of precedence keeps every list in that order.
        for entry in order.iter().filter(|entry| routes[entry.route].matcher.is_on(listener)) {
            let matcher = &routes[entry.route].matcher;
            let host_routes: &mut HostRoutes = match entry.host.map(|host| &matcher.hosts[host]) {
                Some(HostPattern::Exact(host)) => {
                    table.exact.entry(normalise_host(host).into_owned().into_boxed_str()).or_default()
                }
                Some(HostPattern::Suffix(suffix)) => {
                    table.suffix.entry(normalise_host(suffix).into_owned().into_boxed_str()).or_default()
                }
                None => &mut table.any,
            };
            if let HostRoutes::Few(list) = host_routes {
                list.push(entry.route);
            }
        }
        for long_name in table.exact.keys() {
            if let Some(name) = short_name(long_name)
                && !table.exact.contains_key(name)
            {
                table.long_names.insert(name.into(), long_name.clone());
            }
        }

        table.suffix_lengths = key_lengths(&table.suffix);
        for host in table.exact.values_mut().chain(table.suffix.values_mut()).chain([&mut table.any]) {
            if let HostRoutes::Few(list) = host
                && list.len() > FEW
            {
                *host = HostRoutes::Many(Box::new(ByPath::new(list, routes)));
            }
        }
        table
    }

    /// Whether the table was compiled from these same objects.
    pub fn is_compiled_from(&self, routes: &[Arc<RouteParams>]) -> bool {
        self.routes.iter().map(Arc::as_ptr).eq(routes.iter().map(Arc::as_ptr))
    }

    /// Returns the header fields and query parameters that the routes match on.
    pub fn criteria(&self) -> &MatchCriteria {
        &self.criteria
    }

    /// Returns the index of the matching route in the compiled slice. Allocates only for hosts in mixed case, for
    /// conditions on repeated fields, and in long lists.
    pub fn find(&self, request: &RequestView<'_>) -> Option<usize> {
        self.find_for(request.host, request)
    }

    /// Like [`RouteTable::find`], among the routes for `host`. Conditions on the header `Host` see that of `request`.
    pub fn find_for(&self, host: &str, request: &RequestView<'_>) -> Option<usize> {
        let host = normalise_host(host);
        let found = self.candidates(&host).find_map(|routes| self.find_in_host(routes, request));
        if !self.has_cors || request.method != Method::OPTIONS {
            return found;
        }
        if found.is_some_and(|route| self.routes[route].matcher.methods.contains(&Method::OPTIONS)) {
            return found;
        }
        self.find_for_preflight(&host, request).or(found)
    }

    /// Whether a route has a condition on the method.
    pub fn reads_methods(&self) -> bool {
        self.reads_methods
    }

    /// Whether each of `methods` would take `request` to the services that it reaches with its own, by the same rewrite.
    /// That holds if it reaches none.
    pub fn forwards_alike(&self, request: &RequestView<'_>, methods: MethodSet) -> bool {
        let action = |request: &RequestView<'_>| self.find(request).map(|index| &self.routes[index].action);
        let Some(Action::Forward { targets, rewrite }) = action(request) else { return true };

        methods.methods().all(|method| {
            let named = RequestView { method: &method, ..*request };
            let Some(Action::Forward { targets: named_targets, rewrite: named_rewrite }) = action(&named)
            else {
                return false;
            };
            named_rewrite == rewrite
                && targets.iter().all(|own| named_targets.iter().any(|other| other.service == own.service))
        })
    }

    /// Returns the route at `index` of the compiled slice.
    pub fn route(&self, index: usize) -> Option<&Arc<RouteParams>> {
        self.routes.get(index)
    }

    /// Whether a route names exactly `host`, which is in lower case.
    pub fn has_host(&self, host: &str) -> bool {
        self.exact.contains_key(host)
    }

    /// Returns the host to look up for a request to `host`, which the caller knows to mean a service of the mesh.
    pub fn host_of_service<'t>(&'t self, host: &'t str) -> &'t str {
        if self.long_names.is_empty() {
            return host;
        }
        self.long_names.get(&*normalise_host(host)).map_or(host, |long_name| long_name)
    }

    /// Whether the path of `request` matters: another path might select another route, or its route rewrites the path.
    /// The result does not depend on the path itself.
    pub fn reads_path(&self, request: &RequestView<'_>) -> bool {
        self.reads_path_for(request.host, request)
    }

    /// Like [`RouteTable::reads_path`], among the routes for `host`.
    pub fn reads_path_for(&self, host: &str, request: &RequestView<'_>) -> bool {
        let host = normalise_host(host);
        let decide = |routes: &HostRoutes| {
            let mut matchers = routes.selective().iter().map(|route| &self.routes[*route].matcher);
            if matchers.any(|one| one.path.is_selective() && conditions::all_match(one, request)) {
                return Some(true);
            }
            self.find_in_host(routes, request).map(|route| match &self.routes[route].action {
                Action::Forward { rewrite, .. } => rewrite.path.is_some(),
                Action::Redirect(redirect) => redirect.path.is_some(),
                Action::Direct(_) => false,
            })
        };
        self.candidates(&host).find_map(decide).unwrap_or(false) || self.preflight_reads_path(&host, request)
    }

    /// Whether `request` is a preflight whose path decides if a route answers it.
    fn preflight_reads_path(&self, host: &str, request: &RequestView<'_>) -> bool {
        let Some(announced) = Announced::by(request) else { return false };
        let may_match = |route: usize| announced.fit(&self.routes[route].matcher) != Fit::No;
        let is_selective = |route: usize| self.routes[route].matcher.path.is_selective();
        let mut selective = self.candidates(host).flat_map(HostRoutes::selective);
        self.has_cors && selective.any(|route| is_selective(*route) && may_match(*route))
    }

    /// Returns the route that answers a preflight in place of the request that it announces. If that request may end at a
    /// route without `cors`, there is none: the answer would let the pages of other origins send it there.
    fn find_for_preflight(&self, host: &str, request: &RequestView<'_>) -> Option<usize> {
        let announced = Announced::by(request)?;
        let fit = |route: usize| announced.fit(&self.routes[route].matcher);
        let has_cors = |route: usize| self.routes[route].traffic.cors.is_some();
        // Without the index, which looks for the values of headers.
        let first = |is_wanted: &dyn Fn(usize) -> bool| {
            self.candidates(host).find_map(|routes| self.find_by(routes, request.path, || None, is_wanted))
        };
        let decisive = first(&|route| match fit(route) {
            Fit::No => false,
            Fit::Maybe => !has_cors(route),
            Fit::Yes => true,
        });
        if decisive.is_some_and(|route| !has_cors(route)) {
            return None;
        }
        first(&|route| fit(route) != Fit::No)
    }

    /// Returns the routes for a normalised host, in order of precedence.
    fn candidates<'t>(&'t self, host: &'t str) -> impl Iterator<Item = &'t HostRoutes> {
        // The host must be longer than the suffix, so that at least one label precedes it.
        let lengths = self.suffix_lengths.iter().filter(|length| **length < host.len());
        let ends = lengths.filter_map(|length| host.get(host.len() - length..));
        let suffixes = ends.filter(|end| end.starts_with('.')).filter_map(|end| self.suffix.get(end));
        let mut exact = self.exact.get(host);
        if exact.is_none() && self.has_service_names {
            exact = short_name(host).and_then(|name| self.exact.get(name));
        }
        exact.into_iter().chain(suffixes).chain([&self.any])
    }

    fn find_in_host(&self, routes: &HostRoutes, request: &RequestView<'_>) -> Option<usize> {
        let path = request.path;
        let haystack = || {
            Some(Haystack { target: [path, request.query.unwrap_or_default(), ""], headers: request.headers })
        };
        self.find_by(routes, path, haystack, |route| {
            conditions::all_match(&self.routes[route].matcher, request)
        })
    }

    /// Returns the first of `routes` that matches `path`, and whose other conditions are met.
    #[inline]
    fn find_by<'r>(
        &self,
        routes: &HostRoutes,
        path: &str,
        haystack: impl Fn() -> Option<Haystack<'r>> + Copy,
        meets_conditions: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let conditions_match = |route: &usize| meets_conditions(*route);
        let first_of = |list: &Shortlist<usize>| list.find(haystack, conditions_match).copied();
        // The other conditions are cheaper than a regex.
        let matches =
            |route: &usize| conditions_match(route) && self.routes[*route].matcher.path.matches(path);
        let routes = match routes {
            HostRoutes::Few(list) => return list.iter().copied().find(matches),
            HostRoutes::Many(by_path) => by_path,
        };
        let lengths = routes.prefix_lengths.iter().filter(|length| is_segment_boundary(path, **length));
        let prefixed = lengths.filter_map(|length| routes.prefix.get(&path[..*length]));
        let exact = routes.exact.get(path).and_then(first_of);
        exact
            .or_else(|| routes.regex.find(haystack, matches).copied())
            .or_else(|| prefixed.chain([&routes.any]).find_map(first_of))
    }

    /// Returns the routes of all listeners in the order in which they are matched.
    pub fn precedence(&self) -> Vec<precedence::PrecedenceRow> {
        precedence::rows(&self.order, &self.routes)
    }
}

impl HostRoutes {
    /// Returns at least those that do not match every path.
    fn selective(&self) -> &[usize] {
        match self {
            Self::Few(list) => list,
            Self::Many(by_path) => &by_path.selective,
        }
    }
}

impl Default for HostRoutes {
    fn default() -> Self {
        Self::Few(Vec::new())
    }
}

impl ByPath {
    /// Indexes the `routes` in `list`.
    fn new(list: &[usize], routes: &[Arc<RouteParams>]) -> Self {
        let mut all = Self::default();
        list.iter().for_each(|route| all.insert(&routes[*route].matcher.path, *route));
        all.prefix_lengths = key_lengths(&all.prefix);
        for list in
            all.exact.values_mut().chain(all.prefix.values_mut()).chain([&mut all.regex, &mut all.any])
        {
            list.finish(|route| {
                let matcher = &routes[*route].matcher;
                vec![Needs::default().path(&matcher.path).headers(&matcher.headers).query(&matcher.query)]
            });
        }
        all
    }

    fn insert(&mut self, path: &PathPattern, route: usize) {
        if path.is_selective() {
            self.selective.push(route);
        }
        match path {
            PathPattern::Exact(path) => self.exact.entry(path.as_str().into()).or_default().push(route),
            PathPattern::Regex(_) => self.regex.push(route),
            PathPattern::Prefix(prefix) => {
                self.prefix.entry(prefix_key(prefix).into()).or_default().push(route);
            }
            PathPattern::Any => self.any.push(route),
        }
    }
}

/// Returns `pay` for `pay.mesh`. A service with a dot in its name has no short name, because that would be a host in DNS.
fn short_name(host: &str) -> Option<&str> {
    host.strip_suffix(MESH_DOMAIN).filter(|name| !name.contains('.') && *name != "localhost")
}

#[cfg(test)]
mod tests;
