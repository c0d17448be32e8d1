//! Finds what keeps a changed route, rule, policy or canary from requests that it is meant for. Each sidecar asks the code that
//! routes its requests and gives them their settings, so this needs no traffic.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use crate::preview::Cause;
use outrigger_api::shared::HiddenPart;
use outrigger_config::{ALL_SERVICES, CombinedConfig, Config, Record, RecordKind, RecordStatus, route_of};
use outrigger_policy::{
    call::CallParams,
    route::{RouteParams, RouteTable, Target, normalise_host},
};
use outrigger_snapshot::{MESH_DOMAIN, recent_requests::RecentRequests};

/// Tests the `changed` of `records`, which lead from `current` to `proposed`. The services are left for the receiver, who has
/// verified them.
pub(super) fn find(
    current: &Config,
    (records, proposed): (&[Record], &CombinedConfig),
    changed: &HashSet<String>,
    recent: &RecentRequests,
) -> Vec<HiddenPart> {
    let applied = records.iter().zip(&proposed.statuses);
    let applied = applied.filter(|(_, status)| matches!(status, RecordStatus::Applied(_)));
    let applied: Vec<_> = applied.filter(|(record, _)| changed.contains(&record.key())).collect();
    if applied.is_empty() {
        return Vec::new();
    }
    let (next, mut all) = (&proposed.bundle, Vec::new());
    let table = RouteTable::compile(&next.directory.routes);
    let samples = recent.samples(table.criteria());
    let named = samples.iter().filter(|sample| sample.named_service.is_some());
    let called: HashSet<String> =
        named.map(|sample| normalise_host(sample.view().host).into_owned()).collect();
    for (record, status) in applied {
        let name = &*record.name;
        let mut found =
            Vec::from_iter(status.shadowed_by().map(|by| part(Cause::Shadowed, None, by.to_owned())));
        match record.kind {
            RecordKind::Route => {
                let route = next.directory.routes.iter().find(|route| *route.name == *name);
                let missed =
                    route.map(|route| next.missed_names(route, &table, |host| called.contains(host)));
                found.extend(missed.into_iter().flatten().map(|host| {
                    part(
                        Cause::OtherName,
                        None,
                        format!("it lacks `{host}` in `match.hosts`, and callers use that name"),
                    )
                }));
            }
            RecordKind::Policy if name != ALL_SERVICES => {
                found.extend(of_policy([current, next], &table, name))
            }
            RecordKind::Canary => found.extend(of_canary(next, &table, name)),
            RecordKind::Policy | RecordKind::Intention | RecordKind::Limit | RecordKind::Task => {}
        }
        all.extend(found.into_iter().map(|one| HiddenPart { key: record.key(), ..one }));
    }
    all.truncate(MAX_PARTS);
    all
}

/// Joins what the sidecars of these services have found.
pub(super) fn total<'a>(reports: impl Iterator<Item = (&'a str, &'a [HiddenPart])>) -> Vec<HiddenPart> {
    let mut services: BTreeMap<&HiddenPart, BTreeSet<&str>> = BTreeMap::new();
    for (service, parts) in reports {
        for part in parts {
            services.entry(part).or_default().insert(service);
        }
    }
    let joined = services.into_iter().map(|(part, services)| HiddenPart {
        services: services.into_iter().map(str::to_owned).collect(),
        ..part.clone()
    });
    joined.take(MAX_PARTS).collect()
}

fn of_policy(sides: [&Config; 2], table: &RouteTable, service: &str) -> Vec<HiddenPart> {
    let [Some(before), Some(after)] = sides.map(|side| calls_of(side, service)) else { return Vec::new() };
    let changed: Vec<_> = before.differing_keys(after).collect();
    if changed.is_empty() {
        return Vec::new();
    }
    let mut found = diversions(table, service);
    for (route, _) in targets(sides[1], service) {
        let effective = route.calls_to(after);
        found.extend(effective.differing_keys(after).filter(|key| changed.contains(key)).map(|key| {
            part(Cause::Overridden, Some(key.as_str()), format!("the route `{}` sets its own", route.name))
        }));
    }
    found
}

fn of_canary(config: &Config, table: &RouteTable, service: &str) -> Vec<HiddenPart> {
    let fixed = targets(config, service).filter(|(_, target)| !target.follows_canary());
    let fixed = fixed.map(|(route, _)| {
        part(Cause::Overridden, None, format!("the route `{}` chooses instances with `subset`", route.name))
    });
    fixed.chain(diversions(table, service)).collect()
}

/// The routes that send the calls for a name of `service` to other services.
fn diversions(table: &RouteTable, service: &str) -> Vec<HiddenPart> {
    let diversion = |host: String| {
        let route = route_of(table, &host).filter(|_| table.has_host(&host))?;
        let targets = route.targets();
        (!targets.is_empty() && targets.iter().all(|target| *target.service != *service)).then(|| {
            part(
                Cause::Overridden,
                None,
                format!("the route `{}` sends the calls to another service", route.name),
            )
        })
    };
    [service.to_owned(), format!("{service}{MESH_DOMAIN}")].into_iter().filter_map(diversion).collect()
}

fn targets<'c>(config: &'c Config, service: &'c str) -> impl Iterator<Item = (&'c RouteParams, &'c Target)> {
    let routes = config.directory.routes.iter();
    let all = routes.flat_map(|route| route.targets().iter().map(move |target| (&**route, target)));
    all.filter(move |(_, target)| *target.service == *service && target.weight > 0)
}

fn calls_of<'c>(config: &'c Config, service: &str) -> Option<&'c CallParams> {
    let written = config.directory.clusters.iter().find(|one| *one.name == *service).map(|one| &one.calls);
    written.or_else(|| Some(&config.directory.by_name.as_ref()?.service.calls))
}

fn part(cause: Cause, setting: Option<&str>, reason: String) -> HiddenPart {
    HiddenPart {
        cause: cause.as_str().to_owned(),
        setting: setting.map(str::to_owned),
        reason,
        ..HiddenPart::default()
    }
}

/// Most parts in one report.
const MAX_PARTS: usize = 50;

#[cfg(test)]
mod tests;
