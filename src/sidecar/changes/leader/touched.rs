//! Finds the requests that a change touches, before its rollout starts: each sidecar looks at its own routes and its
//! recent requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::future::join_all;

use super::{Observations, judges::Judges};
use crate::recent_counts::{by_route, is_selected};
use outrigger_api::shared::{RequestFilter, SidecarTraffic, TouchedRequests, Usage};
use outrigger_config::{Record, RecordKind, RecordStatus, Succession};
use outrigger_directory::{NO_ROUTE, PASSTHROUGH, named_route};
use outrigger_policy::route::{OUTBOUND_LISTENER, RouteMatch, RouteParams, RouteTable, Sample};
use outrigger_process::{
    calls::{CALL_TIMEOUT, MemberCalls},
    queries::{Question, reply},
    records::RecordState,
    reload::ReloadHandle,
    state::ProcessState,
};
use outrigger_rpc::Refusal;
use outrigger_rt::run_blocking;
use outrigger_store::Store;
use outrigger_telemetry::metrics::{Registry, RouteLabels};

/// Question to a member: what a change touches at a sidecar.
pub const TOUCHED_METHOD: &str = "rollout/touched";

/// New texts of entries by key; `None` deletes one.
type Changes = BTreeMap<String, Option<String>>;

/// Finds what a change touches.
#[derive(Clone)]
pub struct TrafficSurvey {
    /// The state of the process.
    pub state: Arc<ProcessState>,
    /// Access to the current file and shared configuration.
    pub reload: ReloadHandle,
    /// The metrics.
    pub registry: Arc<Registry>,
    /// Has the counts of the last minute.
    pub observations: Arc<Observations>,
}

impl TrafficSurvey {
    /// Responds to another sidecar.
    pub async fn answer(self, question: &Question) -> Result<Bytes, Refusal> {
        reply(&self.local(&question.parse()?).await)
    }

    /// What `changes` touch at this sidecar and at the others that respond, by name.
    pub async fn query_all(
        &self,
        store: &Store,
        calls: &MemberCalls,
        changes: &Changes,
    ) -> BTreeMap<String, SidecarTraffic> {
        let texts = changes.iter().map(|(key, text)| (&**key, text.as_deref())).collect();
        let judges = Judges::of_changes(texts, store, calls, (&self.state, &self.observations.callers)).await;
        let (members, mut questions) =
            (calls.store_users(&calls.view(), |facts| judges.include(&facts.service)), BTreeMap::new());
        let mut queries = Vec::new();
        for member in &members {
            let Some(facts) = &member.facts else { continue };
            let question = questions.entry(&facts.service).or_insert_with(|| {
                let part = crate::pods::part_of_changes(&self.state, &facts.service, changes);
                Bytes::from(serde_json::to_vec(&part).unwrap_or_default())
            });
            let question = question.clone();
            queries.push(async move {
                let traffic =
                    calls.ask::<SidecarTraffic>(member, TOUCHED_METHOD, &question, CALL_TIMEOUT).await;
                Some((facts.node.to_string(), traffic.ok()?))
            });
        }
        let mut found =
            BTreeMap::from([(self.state.running().bundle.node().to_string(), self.local(changes).await)]);
        found.extend(join_all(queries).await.into_iter().flatten());
        found
    }

    async fn local(&self, changes: &Changes) -> SidecarTraffic {
        let _one_at_a_time = self.observations.survey.lock().await;
        let Ok((base, shared)) = self.reload.current().await else { return SidecarTraffic::default() };
        let running = self.state.running();
        let mut records = shared.records();
        records.retain(|record| !changes.contains_key(&record.key()));
        let new = |(key, text): (&String, &Option<String>)| Record::from_key(key, text.clone()?.into());
        records.extend(changes.iter().filter_map(new));
        run_blocking(|| {
            let (proposed, local) = (base.overlay(&records), &running.bundle.directory.local.name);
            let before = running.shared.records.iter().filter(|one| one.state != RecordState::Elsewhere);
            let after = records.iter().zip(&proposed.statuses);
            let after = after.filter(|(_, status)| !matches!(status, RecordStatus::NotApplicable));
            let here = before.map(|one| &one.record).chain(after.map(|(record, _)| record));
            let RequestFilter { routes, services, inbound } = named(
                here.filter(|record| changes.contains_key(&record.key())),
                local,
                &Succession::of(&records),
            );
            let others = RequestFilter { routes: BTreeSet::new(), services, inbound };
            let (now, then) = (&running.bundle.directory.routes, &proposed.bundle.directory.routes);
            let samples = self.state.recent.samples(RouteTable::compile(now).criteria());
            let (mut touched, by_routes) = rerouted(&routes, (now, then), &samples);

            let current = by_route(&self.registry);
            let is_recent = |filter: &RequestFilter| {
                let selects = |route: &RouteLabels| is_selected(filter, local, route);
                self.observations.last_minute.delta_to(&current, selects).requests > 0
            };
            let usage = if is_recent(&others) || by_routes == Usage::Recent && is_recent(&touched.without) {
                Usage::Recent
            } else if by_routes != Usage::Never
                || current.keys().any(|route| is_selected(&others, local, route))
            {
                Usage::Likely
            } else {
                Usage::Never
            };
            touched.with.extend(&others);
            touched.without.extend(&others);
            SidecarTraffic { touched, usage }
        })
    }
}

/// The requests that these entries name at a sidecar of the service `local`.
fn named<'r>(
    changed: impl Iterator<Item = &'r Record>,
    local: &str,
    succession: &Succession,
) -> RequestFilter {
    let mut filter = RequestFilter::default();
    for record @ Record { kind, name, .. } in changed {
        if record.has_concurrency() && **name == *local {
            filter.inbound.insert(local.to_owned());
        }
        match kind {
            RecordKind::Route => drop(filter.routes.insert(name.to_string())),
            RecordKind::Policy | RecordKind::Canary => {
                filter
                    .services
                    .extend(succession.receivers(name).iter().chain([name]).map(ToString::to_string));
            }
            RecordKind::Intention | RecordKind::Limit => drop(filter.inbound.insert(local.to_owned())),
            RecordKind::Task => {}
        }
    }
    filter
}

/// The routes that the requests of the `changed` routes take now and then, and whether `samples` has such requests.
fn rerouted(
    changed: &BTreeSet<String>,
    (now, then): (&[Arc<RouteParams>], &[Arc<RouteParams>]),
    samples: &[Sample],
) -> (TouchedRequests, Usage) {
    let is_changed = |route: &&Arc<RouteParams>| changed.contains(&*route.name);
    // Samples lack the headers and parameters that no route matches on yet.
    let loosen = |route: &Arc<RouteParams>| {
        let matcher = RouteMatch { headers: Vec::new(), query: Vec::new(), ..route.matcher.clone() };
        Arc::new(RouteParams { matcher, ..RouteParams::clone(route) })
    };
    let conditional = then
        .iter()
        .filter(is_changed)
        .filter(|one| !one.matcher.headers.is_empty() || !one.matcher.query.is_empty());
    let loosened: Vec<_> = conditional.map(loosen).collect();
    let [now_table, then_table, loose_table] = [now, then, &loosened].map(RouteTable::compile);
    let (mut with, mut without, mut usage) = (changed.clone(), changed.clone(), Usage::Never);
    for sample in samples {
        let view = sample.view();
        let named = sample.named_service.as_deref().map(named_route);
        let unrouted =
            named.as_deref().unwrap_or(if sample.allows_passthrough { PASSTHROUGH } else { NO_ROUTE });
        let [from, to] = [(&now_table, now), (&then_table, then)].map(|(table, routes)| {
            table.find(&view).and_then(|at| routes.get(at)).map_or(unrouted, |one| &one.name)
        });
        if changed.contains(from) || changed.contains(to) {
            usage = Usage::Recent;
            with.insert(to.to_owned());
            without.insert(from.to_owned());
        } else if loose_table.find(&view).is_some() {
            usage = usage.min(Usage::Likely);
            without.insert(from.to_owned());
        }
    }
    // The requests of visitors are not sampled, so they may move between all routes of their listener.
    let all = || now.iter().chain(then);
    let named = all().filter(is_changed).flat_map(|route| route.matcher.listener_names());
    for listener in named.filter(|name| *name != OUTBOUND_LISTENER).collect::<BTreeSet<_>>() {
        usage = Usage::Recent;
        for route in all().filter(|route| route.matcher.is_on(listener)) {
            with.insert(route.name.to_string());
            without.insert(route.name.to_string());
        }
    }
    // Requests that were not sampled may lose their route, too. But those that failed for lack of one are no baseline
    // for their new route.
    let keeps_requests =
        |old: &Arc<RouteParams>| then.iter().any(|new| new.name == old.name && new.matcher == old.matcher);
    if now.iter().filter(is_changed).all(keeps_requests) {
        without.remove(NO_ROUTE);
    } else {
        with.insert(NO_ROUTE.to_owned());
        without.insert(NO_ROUTE.to_owned());
    }
    let filter = |routes| RequestFilter { routes, ..RequestFilter::default() };
    (TouchedRequests { with: filter(with), without: filter(without) }, usage)
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};

    use super::*;
    use outrigger_config::{Base, ProcessEnvironment, Text};
    use outrigger_policy::route::{MatchCriteria, RequestView};

    /// The routes with the change and without it, and the usage, at a sidecar that has sent one request to `host`.
    fn touched(before: &str, after: &str, host: &str) -> (String, String, Usage) {
        let routes = |pay: &str| {
            let file = format!(
                "version: 1\nservice: {{ name: web, address: 192.0.2.1:1 }}\nmtls: {{ mode: disabled }}\n\
                 services: {{ a: {{ endpoints: [127.0.0.1:2] }} }}\n\
                 routes: [{{ name: rest, service: a, match: {{ hosts: ['*.shop'] }} }}, {pay}]"
            );
            let base =
                Base::load(&Text::read("a.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment).unwrap();
            base.bundle().directory.routes.clone()
        };
        let headers = HeaderMap::new();
        let request = RequestView {
            host,
            path: "/",
            query: None,
            method: &Method::GET,
            headers: &headers,
            upgrade: None,
        };
        let sample = Sample::of(&request, &MatchCriteria::default(), 1).unwrap();
        let (touched, usage) =
            rerouted(&["pay".to_owned()].into(), (&routes(before), &routes(after)), &[sample]);
        let names = |filter: RequestFilter| Vec::from_iter(filter.routes).join(" ");
        (names(touched.with), names(touched.without), usage)
    }

    #[test]
    fn a_route_touches_the_requests_that_it_has_gets_or_loses() {
        let pay = "{ name: pay, service: a, match: { hosts: [pay.shop, pay] } }";
        let beta =
            "{ name: pay, service: a, match: { hosts: [pay.shop], headers: [{ name: x-beta, exact: a }] } }";
        for (before, after, host, with, without, usage) in [
            (pay, pay, "pay.shop", "pay", "pay", Usage::Recent),
            (pay, pay, "cart.shop", "pay", "pay", Usage::Never),
            ("", pay, "pay.shop", "pay", "pay rest", Usage::Recent),
            ("", pay, "pay", "pay", "pay", Usage::Recent),
            ("", beta, "pay.shop", "pay", "pay rest", Usage::Likely),
            (pay, "", "pay.shop", "none pay rest", "none pay", Usage::Recent),
        ] {
            let expected = (with.to_owned(), without.to_owned(), usage);
            assert_eq!(touched(before, after, host), expected, "{before} -> {after}: {host}");
        }
    }
}
