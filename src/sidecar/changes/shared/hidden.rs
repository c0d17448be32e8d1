//! Finds what keeps a changed entry from requests that it is meant for, and which entries a changed route or rule hides. Each
//! sidecar asks the code that routes its requests and gives them their settings, so this needs no traffic.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use crate::preview::Cause;
use outrigger_api::shared::HiddenPart;
use outrigger_config::{ALL_SERVICES, CombinedConfig, Config, Record, RecordKind, RecordStatus, route_of};
use outrigger_policy::{
    call::{CallKey, CallParams},
    route::{RouteParams, RouteTable, Target},
};
use outrigger_snapshot::MESH_DOMAIN;

/// Tests the `changed` of `records`, which lead from `current` to `proposed`. The services are left for the receiver, who has
/// verified them.
pub(super) fn find(
    current: &Config,
    (records, proposed): (&[Record], &CombinedConfig),
    changed: &HashSet<String>,
) -> Vec<HiddenPart> {
    let applied = records.iter().zip(&proposed.statuses);
    let applied = applied.filter(|(_, status)| matches!(status, RecordStatus::Applied(_)));
    let (new, old): (Vec<_>, Vec<_>) = applied.partition(|(record, _)| changed.contains(&record.key()));
    if new.is_empty() {
        return Vec::new();
    }
    let (next, mut all) = (&proposed.bundle, Vec::new());
    let table = RouteTable::compile(&next.directory.routes);
    let routes: Vec<_> = next.directory.routes.iter().map(|route| &**route).collect();
    for (record, status) in &new {
        let name = &*record.name;
        let mut found = Vec::from_iter(shadow(status));
        match record.kind {
            RecordKind::Policy if name != ALL_SERVICES => {
                let sides = calls_of(current, name).zip(calls_of(next, name));
                let keys: Vec<_> =
                    sides.iter().flat_map(|(before, after)| before.differing_keys(after)).collect();
                found.extend(of_policy(next, (&table, &routes), name, &keys));
            }
            RecordKind::Canary => found.extend(of_canary((&table, &routes), name)),
            RecordKind::Intention | RecordKind::Limit => found.extend(of_visitors(next, record)),
            RecordKind::Route | RecordKind::Policy | RecordKind::Task => {}
        }
        all.extend(found.into_iter().map(|one| HiddenPart { key: record.key(), ..one }));
    }
    all.extend(hidden_by(&new, &old, next, &table));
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

type Entry<'a> = (&'a Record, &'a RecordStatus);
/// The table of all routes, and those of them that are of interest.
type Routes<'a> = (&'a RouteTable, &'a [&'a RouteParams]);

/// What the `new` routes and rules hide of the `old` entries.
fn hidden_by(new: &[Entry<'_>], old: &[Entry<'_>], config: &Config, table: &RouteTable) -> Vec<HiddenPart> {
    let is_new =
        |kind: RecordKind, name: &str| new.iter().any(|(one, _)| one.kind == kind && *one.name == *name);
    let routes = config.directory.routes.iter().filter(|route| is_new(RecordKind::Route, &route.name));
    let routes: Vec<_> = routes.map(|route| &**route).collect();
    let mut all = Vec::new();
    for (record, status) in old {
        let found = match record.kind {
            RecordKind::Route | RecordKind::Intention => {
                // The name of the other one is between backticks.
                let by_new = |part: &HiddenPart| part.reason.split('`').any(|name| is_new(record.kind, name));
                Vec::from_iter(shadow(status).filter(by_new))
            }
            RecordKind::Policy if !routes.is_empty() && !record.is_default() => {
                let keys: Vec<_> =
                    CallKey::ALL.into_iter().filter(|key| record.field(key.as_str()).is_some()).collect();
                of_policy(config, (table, &routes), &record.name, &keys)
            }
            RecordKind::Canary => of_canary((table, &routes), &record.name),
            RecordKind::Policy | RecordKind::Limit | RecordKind::Task => continue,
        };
        all.extend(found.into_iter().map(|one| HiddenPart { key: record.key(), ..one }));
    }
    all
}

fn shadow(status: &RecordStatus) -> Option<HiddenPart> {
    status.shadowed_by().map(|by| part(Cause::Shadowed, None, by.to_owned()))
}

/// What hides these `keys` of the policy of `service`.
fn of_policy(config: &Config, routes: Routes<'_>, service: &str, keys: &[CallKey]) -> Vec<HiddenPart> {
    let Some(calls) = calls_of(config, service).filter(|_| !keys.is_empty()) else { return Vec::new() };
    let mut found = diversions(routes, service);
    for (route, _) in targets(routes.1, service) {
        let effective = route.calls_to(calls);
        found.extend(effective.differing_keys(calls).filter(|key| keys.contains(key)).map(|key| {
            part(Cause::Overridden, Some(key.as_str()), format!("the route `{}` sets its own", route.name))
        }));
    }
    found
}

fn of_canary(routes: Routes<'_>, service: &str) -> Vec<HiddenPart> {
    let fixed = targets(routes.1, service).filter(|(_, target)| !target.follows_canary());
    let fixed = fixed.map(|(route, _)| {
        part(Cause::Overridden, None, format!("the route `{}` chooses instances with `subset`", route.name))
    });
    fixed.chain(diversions(routes, service)).collect()
}

/// A rule or rate limit for this sidecar's service seems to be for its visitors, but they do not call that service.
fn of_visitors(config: &Config, record: &Record) -> Option<HiddenPart> {
    record.sole_destination().filter(|service| **service == *config.directory.local.name)?;
    let listener = &config.listeners.http.iter().find(|one| one.ignores_hints())?.name;
    Some(part(
        Cause::OtherListener,
        None,
        format!("it does not apply to the visitors of the listener `{listener}`"),
    ))
}

/// The routes that send the calls for a name of `service` to other services.
fn diversions((table, routes): Routes<'_>, service: &str) -> Vec<HiddenPart> {
    let diversion = |host: String| {
        let route = route_of(table, &host).filter(|_| table.has_host(&host))?;
        let targets = route.targets();
        let is_diverted = !targets.is_empty() && targets.iter().all(|target| *target.service != *service);
        (is_diverted && routes.iter().any(|one| one.name == route.name)).then(|| {
            part(
                Cause::Overridden,
                None,
                format!("the route `{}` sends the calls to another service", route.name),
            )
        })
    };
    [service.to_owned(), format!("{service}{MESH_DOMAIN}")].into_iter().filter_map(diversion).collect()
}

fn targets<'c>(
    routes: &'c [&'c RouteParams],
    service: &'c str,
) -> impl Iterator<Item = (&'c RouteParams, &'c Target)> {
    let all = routes.iter().flat_map(|route| route.targets().iter().map(move |target| (*route, target)));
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
