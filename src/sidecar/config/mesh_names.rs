//! A service of the mesh has two names, `pay` and `pay.mesh`. Finds the routes that take the calls to only one of them.

use std::sync::Arc;

use http::{HeaderMap, Method};

use super::{
    Config, codes,
    report::{Report, warning},
    tree::Node,
};
use outrigger_policy::route::{
    HostPattern, OUTBOUND_LISTENER, RequestView, RouteMatch, RouteParams, RouteTable,
};
use outrigger_snapshot::MESH_DOMAIN;

impl Config {
    /// The other names of the hosts of `route`, where the application uses them and neither this route nor one for that very name
    /// takes them. `is_called` tells whether recent requests had a name; `table` has the routes of this configuration.
    pub fn missed_names(
        &self,
        route: &RouteParams,
        table: &RouteTable,
        is_called: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        // Visitors call no service by its name.
        if self.directory.by_name.is_none() || !route.matcher.is_on(OUTBOUND_LISTENER) {
            return Vec::new();
        }
        // DNS has only the long names.
        let must_use = |name: &str| {
            let is_target = |service: &str| route.targets().iter().any(|target| *target.service == *service);
            self.listeners.dns.is_some() && name.strip_suffix(MESH_DOMAIN).is_some_and(is_target)
        };
        let others = route.matcher.hosts.iter().filter_map(other_name);
        let mut missed: Vec<String> =
            others.filter(|name| !table.has_host(name) && (must_use(name) || is_called(name))).collect();
        if !missed.is_empty() {
            let matcher = RouteMatch { hosts: route.matcher.hosts.clone(), ..RouteMatch::default() };
            let alone = RouteTable::compile(&[Arc::new(RouteParams { matcher, ..route.clone() })]);
            missed.retain(|name| route_of(&alone, name).is_none());
        }
        missed
    }
}

/// The route that takes `GET /` for `host`.
pub fn route_of<'t>(table: &'t RouteTable, host: &str) -> Option<&'t RouteParams> {
    let headers = &HeaderMap::new();
    let request = RequestView { host, path: "/", query: None, method: &Method::GET, headers, upgrade: None };
    table.route(table.find(&request)?).map(AsRef::as_ref)
}

/// Warns about such routes in the file `root`, from which `config` was read.
pub(super) fn warn(root: &Node, config: &Config, report: &mut Report) {
    if config.listeners.dns.is_none() {
        return;
    }
    let table = RouteTable::compile(&config.directory.routes);
    for (route, node) in config.directory.routes.iter().zip(root.get("routes").map_or(&[][..], Node::items)) {
        for name in config.missed_names(route, &table, |_| false) {
            let span = node.at("match.hosts").unwrap_or(node).span;
            warning(codes::NO_EFFECT, span, format!("this route does not take the calls to `{name}`"))
                .label("captured programs find the service under that name")
                .help(format!("add `{name}` to `hosts`"))
                .add_to(report);
        }
    }
}

fn other_name(host: &HostPattern) -> Option<String> {
    let HostPattern::Exact(host) = host else { return None };
    match host.strip_suffix(MESH_DOMAIN) {
        Some(short) => (!short.contains('.')).then(|| short.to_owned()),
        None => (!host.contains(['.', '['])).then(|| format!("{host}{MESH_DOMAIN}")),
    }
}
