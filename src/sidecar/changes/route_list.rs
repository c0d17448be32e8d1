//! The routes of this sidecar as a document: those of its file, the shared ones, and those to services by their name.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed};

use crate::shared;
use outrigger_api::shared::{ListedEntry, RouteItem, RouteItemAction, RouteList, RouteTarget};
use outrigger_config::{self as config, Config, RecordKind};
use outrigger_directory::named_route;
use outrigger_process::state::Running;
use outrigger_snapshot::{MeshSnapshot, RouteAction};

/// Returns the routes in the order of evaluation.
pub(super) fn list(snapshot: &MeshSnapshot, running: Running) -> RouteList {
    let shared = running.shared;
    let items = config::precedence(&running.bundle, &snapshot.table).into_iter().filter_map(|row| {
        let found = snapshot.routes.get(row.route)?;
        let entry = shared::applied_entry(&shared, RecordKind::Route, &found.name);
        Some(RouteItem {
            entry: ListedEntry { name: row.name.to_string(), ..entry },
            host: row.host,
            path: row.path,
            conditions: row.conditions,
            action: action(&found.action, &running.bundle, row.route),
            timeout_seconds: found.timeout.map(|timeout| timeout.as_secs_f64()),
            hits: found.hits.load(Relaxed),
        })
    });
    RouteList {
        items: items.chain(routes_by_name(snapshot, &running.bundle)).collect(),
        elsewhere: Some(shared::routes_elsewhere(&shared)),
        status: Some(shared::list_status(&shared, RecordKind::Route)),
    }
}

/// Describes the routes to the services that can be called by their name, also those that nobody has called yet.
fn routes_by_name(snapshot: &MeshSnapshot, bundle: &Config) -> Vec<RouteItem> {
    let services: BTreeMap<_, _> = snapshot.names.iter().flat_map(|names| &names.services).collect();
    let configured: BTreeMap<_, _> =
        bundle.directory.clusters.iter().map(|one| (&one.name, &**one)).collect();
    let default = bundle.directory.by_name.as_ref().map(|by_name| &by_name.service);
    let items = services.into_iter().map(|(host, named)| {
        let service = configured.get(&named.service).copied().or(default);
        let route = named.route.and_then(|index| snapshot.routes.get(index));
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
            action: RouteItemAction { forward: Some(vec![target]), ..RouteItemAction::default() },
            timeout_seconds: service
                .and_then(|service| service.calls.timeout)
                .map(|timeout| timeout.as_secs_f64()),
            hits: route.map_or(0, |route| route.hits.load(Relaxed)),
        }
    });
    items.collect()
}

/// Describes the action of the route at `index` of `bundle`.
fn action(action: &RouteAction, bundle: &Config, index: usize) -> RouteItemAction {
    let mut item = RouteItemAction::default();
    match action {
        RouteAction::Forward(forward) => {
            item.forward = Some(config::masked_targets(bundle, index, &forward.shares));
        }
        RouteAction::Redirect(redirect, _) => item.redirect = Some(redirect.status.as_u16()),
        RouteAction::Direct(direct, _) => item.direct_response = Some(direct.status.as_u16()),
    }
    item
}
