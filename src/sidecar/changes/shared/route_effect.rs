//! Predicts the effect of route changes: each sidecar replays its recent requests on the new routes, and shares only
//! counts by service.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use outrigger_api::shared::{RouteCapture, TrafficEffect, TrafficShift};
use outrigger_config::{Config, RecordKind, route_of};
use outrigger_policy::route::{
    Action, HostPattern, RouteDestination, RouteMatch, RouteParams, RouteTable, Routing,
};
use outrigger_snapshot::recent_requests::RecentRequests;
use outrigger_types::{CollectMap as _, Tags};

/// Most flows in the response of one sidecar; those with the most requests are kept.
const MAX_FLOWS: usize = 500;

/// Predicted effect at one sidecar.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Effect {
    ways: Vec<RequestFlow>,
    /// Criteria of the changed routes that were not recorded with the requests.
    unseen: Vec<String>,
}

/// Requests with the same old and new destination.
#[derive(Debug, Serialize, Deserialize)]
struct RequestFlow {
    from: RequestDestination,
    to: RequestDestination,
    requests: f64,
}

/// A destination.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum RequestDestination {
    /// `shop`, or `shop (version=v2)`.
    Service(String),
    Answered,
    PassedOn,
    NoRoute,
}

/// Whether a change of these keys can reroute requests.
pub(super) fn reroutes<'k>(mut changed: impl Iterator<Item = &'k String>) -> bool {
    changed.any(|key| key.starts_with(RecordKind::Route.prefix()))
}

/// The routes with `changed` keys that would take calls of `services` without naming their hosts. It needs no requests, so
/// it also finds a mistake in a mesh that is idle.
pub(super) fn captures(
    [current, proposed]: [&Config; 2],
    changed: &HashSet<String>,
    services: &BTreeSet<Arc<str>>,
) -> Vec<RouteCapture> {
    let is_changed =
        |route: &RouteParams| changed.contains(&format!("{}{}", RecordKind::Route.prefix(), route.name));
    // A route that takes only some paths or methods of a service takes too much as well.
    let by_host = |route: &Arc<RouteParams>| match is_changed(route) {
        true => {
            let RouteMatch { listeners, hosts, .. } = route.matcher.clone();
            let matcher = RouteMatch { listeners, hosts, ..RouteMatch::default() };
            Arc::new(RouteParams { matcher, ..RouteParams::clone(route) })
        }
        false => Arc::clone(route),
    };
    let [now, then] = [current, proposed].map(|config| {
        let routes: Vec<_> = config.directory.routes.iter().map(by_host).collect();
        RouteTable::compile(&routes)
    });
    let mut found: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for service in services {
        let names = [service.to_string(), format!("{service}.mesh")];
        let names_service = |route: &RouteParams| {
            names.iter().any(|name| route.matcher.hosts.contains(&HostPattern::Exact(name.clone())))
        };
        let thief = names.iter().find_map(|host| {
            let arrives = route_of(&now, host)
                .map_or(current.directory.by_name.is_some(), |route| sends_to(route, service));
            let route = route_of(&then, host)
                .filter(|route| arrives && is_changed(route) && !sends_to(route, service))?;
            (!names_service(route)).then_some(route)
        });
        thief.into_iter().for_each(|route| found.entry(&route.name).or_default().push(service.to_string()));
    }
    found.into_iter().map(|(route, services)| RouteCapture { route: route.to_owned(), services }).collect()
}

fn sends_to(route: &RouteParams, service: &str) -> bool {
    matches!(&route.action, Action::Forward { targets, .. } if targets.iter().any(|target| *target.service == *service))
}

impl Effect {
    /// Replays `recent` on the configurations `current` and `proposed`.
    pub(super) fn new(current: &Config, proposed: &Config, recent: &RecentRequests) -> Self {
        let (current, proposed) =
            (Routing::new(&current.directory.routes), Routing::new(&proposed.directory.routes));
        let flows = current.replay(&proposed, &recent.samples(current.criteria()));
        let mut ways: Vec<RequestFlow> = flows
            .into_iter()
            .map(|((from, to), requests)| RequestFlow { from: from.into(), to: to.into(), requests })
            .collect();
        ways.sort_by(|one, other| other.requests.total_cmp(&one.requests));
        ways.truncate(MAX_FLOWS);
        Self { ways, unseen: proposed.criteria().difference(current.criteria()) }
    }
}

impl From<RouteDestination> for RequestDestination {
    fn from(destination: RouteDestination) -> Self {
        match destination {
            RouteDestination::Service(service, subset) if subset.is_empty() => {
                Self::Service(service.to_string())
            }
            RouteDestination::Service(service, subset) => {
                Self::Service(format!("{service} ({})", format_tags(&subset)))
            }
            RouteDestination::LocalReply => Self::Answered,
            RouteDestination::Passthrough => Self::PassedOn,
            RouteDestination::NoRoute => Self::NoRoute,
        }
    }
}

fn format_tags(tags: &Tags) -> String {
    tags.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

/// Predicted effect at all sidecars.
#[derive(Debug, Default)]
pub(super) struct TotalEffect {
    sidecars: usize,
    by_destination: BTreeMap<RequestDestination, BTreeMap<RequestDestination, f64>>,
    unseen: BTreeSet<String>,
}

impl TotalEffect {
    /// Adds the effect at one sidecar. Data that cannot be parsed is from a later version and is ignored.
    pub(super) fn add(&mut self, json: Value) {
        let Ok(Effect { ways, unseen }) = serde_json::from_value(json) else { return };
        self.sidecars += 1;
        self.unseen.extend(unseen);
        for RequestFlow { from, to, requests } in ways.into_iter().filter(|flow| flow.requests > 0.0) {
            *self.by_destination.entry(from).or_default().entry(to).or_default() += requests;
        }
    }

    /// The effect for the admin API.
    pub(super) fn to_document(&self, captures: Vec<RouteCapture>) -> TrafficEffect {
        TrafficEffect {
            sidecars: self.sidecars,
            requests: rounded(self.by_destination.values().flat_map(BTreeMap::values).sum()),
            items: self.by_destination.iter().map(|(from, to)| item(from, to)).collect(),
            unseen: self.unseen.iter().cloned().collect(),
            captures,
        }
    }
}

/// New destinations of the requests that go to `from` now.
fn item(from: &RequestDestination, to: &BTreeMap<RequestDestination, f64>) -> TrafficShift {
    let (kind, service) = match from {
        RequestDestination::Service(service) => ("service", Some(service)),
        RequestDestination::Answered => ("answered", None),
        RequestDestination::PassedOn => ("passed_on", None),
        RequestDestination::NoRoute => ("no_route", None),
    };
    let count_to =
        |destination: &RequestDestination| rounded(to.get(destination).copied().unwrap_or_default());
    let services = to.iter().filter_map(|(destination, requests)| {
        let RequestDestination::Service(service) = destination else { return None };
        Some((service.clone(), rounded(*requests)))
    });
    TrafficShift {
        from: kind.to_owned(),
        service: service.cloned(),
        requests: rounded(to.values().sum()),
        to: services.collect_map(),
        answered: count_to(&RequestDestination::Answered),
        passed_on: count_to(&RequestDestination::PassedOn),
        no_route: count_to(&RequestDestination::NoRoute),
    }
}

/// Rounds to a tenth, because shares of a split are fractions of requests.
fn rounded(requests: f64) -> f64 {
    // The sum of no values is -0.0; adding 0.0 removes the sign.
    (requests * 10.0).round() / 10.0 + 0.0
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use outrigger_config::{Base, ProcessEnvironment, Record, Text};

    #[test]
    fn traffic_effects_from_sidecars_are_summed_by_service() {
        let flow =
            |from: Value, to: Value, requests: f64| json!({ "from": from, "to": to, "requests": requests });
        let (shop, canary) = (json!({ "service": "shop" }), json!({ "service": "shop (version=v2)" }));
        let mut total = TotalEffect::default();
        assert_eq!(json!(total.to_document(Vec::new()))["requests"].to_string(), "0.0");
        let ways = [flow(shop.clone(), shop.clone(), 8.0), flow(shop.clone(), canary.clone(), 1.25)];
        total.add(json!({ "ways": ways, "unseen": ["x-canary"] }));
        let ways = [flow(shop, canary, 1.0), flow(json!("no_route"), json!("answered"), 3.0)];
        total.add(json!({ "ways": ways, "unseen": ["x-canary"], "of_tomorrow": 1 }));
        total.add(json!({ "ways": [flow(json!("moon"), json!("no_route"), 1.0)], "unseen": [] }));
        total.add(Value::Null);
        assert_eq!(
            json!(total.to_document(Vec::new())),
            json!({
                "sidecars": 2,
                "requests": 13.3,
                "unseen": ["x-canary"],
                "items": [
                    { "from": "service", "service": "shop", "requests": 10.3, "answered": 0.0, "passed_on": 0.0,
                      "no_route": 0.0, "to": { "shop": 8.0, "shop (version=v2)": 2.3 } },
                    { "from": "no_route", "service": null, "requests": 3.0, "answered": 3.0, "passed_on": 0.0,
                      "no_route": 0.0, "to": {} },
                ],
            })
        );
    }

    #[test]
    fn a_route_that_does_not_name_its_hosts_captures_the_other_services() {
        let file = format!(
            "version: 1\nservice: {{ name: web, address: '192.0.2.1:1' }}\nmtls: {{ mode: disabled }}\n\
             mesh: {{ node: a, gossip_key: '{}', data_dir: none, route_by_name: true }}",
            "0123456789abcdef".repeat(4)
        );
        let base = Base::load(&Text::read("a.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment).unwrap();
        let config = |text: &'static str| {
            base.overlay(&Vec::from_iter(Record::from_key("routes/pay", text.into()))).bundle
        };
        let (services, changed) =
            (["cart", "pay", "shop"].map(Arc::from).into(), ["routes/pay".to_owned()].into());
        let own = "{ service: pay, match: { hosts: [pay] } }";
        for (before, after, expected) in [
            (own, "{ service: pay, timeout: 1s }", "cart shop"),
            (own, "{ service: pay, match: { path_prefix: /api } }", "cart shop"),
            (own, "{ service: pay, match: { hosts: ['*.mesh'] } }", "cart shop"),
            (own, "{ service: pay, match: { hosts: [pay, cart] } }", ""),
            ("{ service: pay }", "{ service: pay, timeout: 1s }", ""),
        ] {
            let found = captures([&config(before), &config(after)], &changed, &services);
            assert_eq!(
                found.iter().map(|one| one.services.join(" ")).collect::<String>(),
                expected,
                "{after}"
            );
        }
    }

    #[test]
    fn route_entries_reroute_requests_and_policies_and_intentions_do_not() {
        let reroutes = |key: &str| super::reroutes([key.to_owned()].iter());
        assert!(reroutes("routes/a") && !reroutes("policies/a") && !reroutes("intentions/a"));
    }
}
