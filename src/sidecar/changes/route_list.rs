//! The routes of this sidecar as a document: those of its file, the shared ones, and those to services by their name.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use crate::shared;
use outrigger_api::shared::{ListedEntry, RouteItem, RouteItemAction, RouteList, RouteTarget};
use outrigger_config::{self as config, Config, RecordKind};
use outrigger_directory::{named_route, preview_targets};
use outrigger_policy::route::{Action, RouteParams};
use outrigger_process::state::Running;
use outrigger_snapshot::{ClusterParams, MeshSnapshot};
use outrigger_types::CollectMap as _;

/// Returns the routes in the order of evaluation.
pub(super) fn list(snapshot: &MeshSnapshot, running: Running) -> RouteList {
    let (shared, bundle) = (running.shared, &*running.bundle);
    let configured: Configured<'_> =
        bundle.directory.clusters.iter().map(|one| (&*one.name, &**one)).collect_map();
    let items = config::precedence(bundle, &snapshot.table).into_iter().filter_map(|row| {
        let (params, built) = (snapshot.table.route(row.route)?, snapshot.route(row.route));
        let entry = shared::applied_entry(&shared, RecordKind::Route, &params.name);
        let timeout = built.map_or_else(|| longest_timeout(params, &configured), |route| route.timeout);
        Some(RouteItem {
            entry: ListedEntry { name: row.name.to_string(), ..entry },
            host: row.host,
            path: row.path,
            conditions: row.conditions,
            action: action(params, bundle, row.route),
            side_effects: config::side_effects(bundle, row.route),
            timeout_seconds: timeout.map(|timeout| timeout.as_secs_f64()),
            hits: built.map_or(0, |route| route.hits.load(Relaxed)),
        })
    });
    RouteList {
        items: items.chain(routes_by_name(snapshot, bundle, &configured)).collect(),
        elsewhere: Some(shared::routes_elsewhere(&shared)),
        status: Some(shared::list_status(&shared, RecordKind::Route)),
    }
}

/// Describes the routes to the services that can be called by their name, also those that nobody has called yet.
fn routes_by_name(snapshot: &MeshSnapshot, bundle: &Config, configured: &Configured<'_>) -> Vec<RouteItem> {
    let services: BTreeMap<_, _> = snapshot.names.iter().flat_map(|names| &names.services).collect_map();
    let default = bundle.directory.by_name.as_ref().map(|by_name| &by_name.service);
    let items = services.into_iter().map(|(host, named)| {
        let service = configured.get(&*named.service).copied().or(default);
        let route = named.route.and_then(|index| snapshot.route(index));
        let target = RouteTarget { service: named.service.to_string(), weight: 1, subset: BTreeMap::new() };
        RouteItem {
            entry: ListedEntry {
                name: named_route(&named.service),
                from: "mesh".to_owned(),
                ..ListedEntry::default()
            },
            host: if host.contains('.') { format!("{host}.mesh") } else { host.to_string() },
            path: "any".to_owned(),
            conditions: String::new(),
            side_effects: Vec::new(),
            action: RouteItemAction { forward: Some(vec![target]), ..RouteItemAction::default() },
            timeout_seconds: service
                .and_then(|service| service.calls.timeout)
                .map(|timeout| timeout.as_secs_f64()),
            hits: route.map_or(0, |route| route.hits.load(Relaxed)),
        }
    });
    items.collect()
}

/// The services of the configuration, by name.
type Configured<'a> = BTreeMap<&'a str, &'a ClusterParams>;

/// The timeout that a route will have once it is built.
fn longest_timeout(route: &RouteParams, configured: &Configured<'_>) -> Option<Duration> {
    let services = route.targets().iter().filter_map(|target| configured.get(&*target.service));
    let timeouts = services.map(|service| route.calls_to(&service.calls).timeout);
    timeouts.max_by_key(|timeout| timeout.unwrap_or(Duration::MAX)).unwrap_or(route.timeout)
}

/// Describes the action of `route`, which is at `index` of `bundle`.
fn action(route: &RouteParams, bundle: &Config, index: usize) -> RouteItemAction {
    let mut item = RouteItemAction::default();
    match &route.action {
        Action::Forward { .. } => {
            let targets = preview_targets(route, &bundle.directory);
            item.forward = Some(config::masked_targets(bundle, index, &targets));
        }
        Action::Redirect(redirect) => item.redirect = Some(redirect.status.as_u16()),
        Action::Direct(direct) => item.direct_response = Some(direct.status.as_u16()),
    }
    item
}
