//! Turns routes into one group of entries for each parent Service and each namespace with routes for it, in the Gateway API's
//! order of precedence.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use crate::gateway::{
    Entries, ROUTE_OWNERS, Services,
    action::Actions,
    entry::{self, MAX_NAME, QUOTA_EXCEEDED, Quota, Size, is_about_quota},
    matches::Match,
    object::{Metadata, items, oldest_first},
    parent::{self, Parent},
    spec::{Kind, Rule},
    status::{self, Cause, Condition},
};
use outrigger_config::{CONSUMER_ROUTES, Record, RecordKind};
use outrigger_types::{CollectMap as _, kubernetes::port_name};

/// The routes of a cluster, as shared entries.
#[derive(Clone, Debug, Default)]
pub struct Translation {
    /// By owner, the entries of one Service. No group is empty, and no two have the same key.
    pub groups: BTreeMap<String, Entries>,
    /// The namespaces whose Services it depends on, apart from those of the routes.
    pub(crate) others: BTreeSet<String>,
    /// The owners that keep what they have stored, each with the name of its route that was in use and now has an error.
    pub(crate) kept: BTreeMap<String, String>,
    /// By kind, namespace and name.
    outcomes: BTreeMap<(Kind, String, String), Outcome>,
}

/// The parents of a route, and its first reference that leads nowhere.
type Outcome = (Vec<Parent>, Option<Cause>);

/// Translates HTTPRoutes and GRPCRoutes, whose order does not matter. One that cannot be expressed is left out.
pub fn translate<'a>(routes: impl IntoIterator<Item = &'a Value>, services: &Services) -> Translation {
    translate_after(routes, services, &BTreeMap::new())
}

/// Like [`translate`], if the store has the entries `stored`, by owner. When a route in use gets an error, its Services keep
/// their entries, which count for the share: without the route, requests would get through that it has turned away.
pub(crate) fn translate_after<'a>(
    routes: impl IntoIterator<Item = &'a Value>,
    services: &Services,
    stored: &BTreeMap<String, Entries>,
) -> Translation {
    let objects = oldest_first(routes);
    let read = |usage: &mut Usage<'a>| -> Vec<Route<'a>> {
        objects.iter().filter_map(|object| Route::read(object, services, usage)).collect()
    };
    let (mut usage, mut again) = (Usage::default(), Usage::default());
    let mut routes = read(&mut usage);
    for route in &routes {
        let Metadata { namespace, name, .. } = route.metadata;
        for service in &route.faulty_at {
            let (owner, first) =
                (owner(namespace, service), key(namespace, service, &route.entry_name((0, 0))));
            let entries = stored.get(&owner).filter(|entries| entries.contains_key(&first));
            if entries.is_some() && again.kept.insert(owner, name.to_owned()).is_none() {
                again.quota.add(namespace, Size::of_stored(entries));
            }
        }
    }
    if !again.kept.is_empty() {
        usage = again;
        routes = read(&mut usage);
    }
    prefer_grpc(&mut routes);
    let mut by_service: BTreeMap<(&str, &ServiceName), Vec<Attached<'_>>> = BTreeMap::new();
    for route in &routes {
        for (service, ports) in route.ports() {
            by_service.entry((route.metadata.namespace, service)).or_default().push((route, ports));
        }
    }
    let groups = by_service
        .iter()
        .map(|(&(namespace, service), attached)| {
            (owner(namespace, service), group(namespace, service, attached))
        })
        .filter(|(owner, _)| !usage.kept.contains_key(owner))
        .collect_map();
    let outcome = |Route { kind, metadata, parents, unresolved, .. }: Route<'_>| {
        ((kind, metadata.namespace.to_owned(), metadata.name.to_owned()), (parents, unresolved))
    };
    Translation {
        groups,
        others: usage.others,
        kept: usage.kept,
        outcomes: routes.into_iter().map(outcome).collect_map(),
    }
}

impl Translation {
    /// Returns the new `status.parents` of one of the translated routes, with the entries of other controllers; `None` if it
    /// is right already. `verdicts` has, by owner, whether the group was applied, or why sidecars rejected it; a missing
    /// one is pending. `now` is in the format of RFC 3339.
    pub fn parents(
        &self,
        route: &Value,
        verdicts: &BTreeMap<String, Result<(), String>>,
        now: &str,
    ) -> Option<Vec<Value>> {
        let Metadata { namespace, name, .. } = Metadata::of(route);
        let outcome = self.outcomes.get(&(Kind::of(route), namespace.to_owned(), name.to_owned()));
        let own = outcome.into_iter().flat_map(|(parents, unresolved)| {
            parents.iter().map(move |parent| {
                let owner = owner(namespace, &parent.service);
                let accepted = accepted(parent, verdicts.get(&owner), self.kept.get(&owner));
                (&parent.reference, [accepted, resolved(unresolved.as_ref())])
            })
        });
        status::merge(route, own.collect(), now)
    }
}

/// A route with at least one parent that is a Service.
struct Route<'a> {
    kind: Kind,
    metadata: Metadata<'a>,
    parents: Vec<Parent>,
    /// In the order of its rules and their matches.
    drafts: Vec<Draft>,
    unresolved: Option<Cause>,
    /// The Services that it would have if its rules had no error.
    faulty_at: Vec<ServiceName>,
}

/// One match of a rule: an entry without its hosts.
#[derive(Clone)]
struct Draft {
    /// Index of the rule, and of the match in it.
    position: (usize, usize),
    matcher: Match,
    action: Map<String, Value>,
}

/// A route and its ports at one Service.
type Attached<'a> = (&'a Route<'a>, BTreeSet<u16>);
/// Namespace and name.
type ServiceName = (String, String);

/// What the routes have used that were read so far.
#[derive(Default)]
struct Usage<'a> {
    quota: Quota<'a>,
    /// The owners whose entry for requests that match nothing is counted.
    with_unmatched: BTreeSet<String>,
    others: BTreeSet<String>,
    /// As in [`Translation`]. Their stored entries are counted instead of their routes.
    kept: BTreeMap<String, String>,
}

impl<'a> Route<'a> {
    fn read(object: &'a Value, services: &Services, usage: &mut Usage<'a>) -> Option<Self> {
        let parents = Some(parent::parents(object, services)).filter(|parents| !parents.is_empty())?;
        let (kind, metadata) = (Kind::of(object), Metadata::of(object));
        let mut route =
            Self { kind, metadata, parents, drafts: Vec::new(), unresolved: None, faulty_at: Vec::new() };
        if let Err(message) = usage.quota.begin_reading(metadata.namespace) {
            let cause = Cause::new(QUOTA_EXCEEDED, message);
            route.reject(&cause);
            return Some(Self { unresolved: Some(cause), ..route });
        }
        let namespaces = route.parents.iter().map(|parent| parent.service.0.clone());
        let mut others: BTreeSet<String> = namespaces.collect();
        let (namespace, is_of_consumer) = (metadata.namespace, !others.remove(metadata.namespace));
        let mut actions = Actions { kind, namespace, services, is_of_consumer, others, unresolved: None };
        let drafts = drafts(items(&object["spec"]["rules"]), &mut actions);
        route.unresolved = actions.unresolved;
        usage.others.extend(actions.others);
        match drafts.and_then(|drafts| route.admit(&drafts, usage).map(|()| drafts)) {
            Ok(drafts) => route.drafts = drafts,
            Err(cause) => {
                if cause.reason != QUOTA_EXCEEDED {
                    route.faulty_at = route.ports().into_keys().cloned().collect();
                }
                route.reject(&cause);
            }
        }
        Some(route)
    }

    /// Counts `drafts` if they fit into the share of the namespace, and if sidecars will accept them. The cheapest check comes
    /// first.
    fn admit(&self, drafts: &[Draft], usage: &mut Usage<'a>) -> Result<(), Cause> {
        let (namespace, quota) = (self.metadata.namespace, &mut usage.quota);
        let record = |(at, draft): (usize, &Draft)| {
            Record::new(
                RecordKind::Route,
                at.to_string().into(),
                draft.text(&["any".to_owned()], MAX_PRECEDENCE, None).into(),
            )
        };
        let records: Vec<Record> = drafts.iter().enumerate().map(record).collect();
        let texts: usize = records.iter().map(|record| record.text.len()).sum();
        quota.add_read(namespace, Size { bytes: texts, ..Size::default() });
        let (mut size, mut with_unmatched) = (Size::default(), Vec::new());
        let takes_all = drafts.iter().any(|draft| draft.matcher.is_for_all());
        let mut is_kept = false;
        for (service, ports) in self.ports() {
            let owner = owner(namespace, service);
            if usage.kept.contains_key(&owner) {
                is_kept = true;
                continue;
            }
            let owner = Some(owner).filter(|owner| !takes_all && !usage.with_unmatched.contains(owner));
            size.entries += drafts.len() + usize::from(owner.is_some());
            // Each entry has a key and its hosts, and that of a consumer its `only`.
            let names = ports.len() + 1 + 2 * usize::from(service.0 != namespace);
            size.bytes += texts + (drafts.len() + 1) * names * (MAX_NAME + "\"\",".len());
            with_unmatched.extend(owner);
        }
        if size.entries == 0 && !is_kept {
            return Ok(());
        }
        let over = |message| Cause::new(QUOTA_EXCEEDED, message);
        quota.check(namespace, size).map_err(over)?;
        let regexes = records.iter().map(Record::regex_bytes).sum();
        if size.entries == 0 {
            // It is not stored, but the check compiles its expressions.
            Quota::default().check(namespace, Size { regexes, ..size }).map_err(over)?;
        } else {
            size.regexes = regexes;
            quota.check(namespace, size).map_err(over)?;
        }
        quota.add_read(namespace, Size { regexes, ..Size::default() });
        if let Some((at, message)) = entry::first_invalid(&records) {
            return Err(in_rule(drafts[at].position.0, &Cause::unsupported(message)));
        }
        quota.add(namespace, size);
        usage.with_unmatched.extend(with_unmatched);
        Ok(())
    }

    /// By Service, the ports at which the route is accepted.
    fn ports(&self) -> BTreeMap<&ServiceName, BTreeSet<u16>> {
        let mut by_service: BTreeMap<&ServiceName, BTreeSet<u16>> = BTreeMap::new();
        for Parent { service, ports, .. } in &self.parents {
            if let Ok(ports) = ports {
                by_service.entry(service).or_default().extend(ports);
            }
        }
        by_service
    }

    /// The end of the key for the match at `position`.
    fn entry_name(&self, (rule, at): (usize, usize)) -> String {
        let kind = if self.kind == Kind::Grpc { "grpc/" } else { "" };
        format!("{kind}{}/{rule}.{at}", self.metadata.name)
    }

    fn reject(&mut self, cause: &Cause) {
        for parent in self.parents.iter_mut().filter(|parent| parent.ports.is_ok()) {
            parent.ports = Err(cause.clone());
        }
    }
}

impl Draft {
    /// Returns the text of the entry, which is only for the pods of the namespace `consumer` if there is one.
    fn text(&self, hosts: &[String], precedence: usize, consumer: Option<&str>) -> String {
        let (mut keys, mut matcher) = (self.action.clone(), self.matcher.to_json());
        matcher.insert("hosts".into(), json!(hosts));
        matcher.extend((precedence > 0).then(|| ("precedence".into(), precedence.into())));
        keys.insert("match".into(), matcher.into());
        keys.extend(consumer.map(only));
        // Otherwise it would begin a substitution.
        Value::Object(keys).to_string().replace("${", "$${")
    }
}

fn only(namespace: &str) -> (String, Value) {
    ("only".to_owned(), json!({ "services": [format!("*.{namespace}")] }))
}

fn in_rule(rule: usize, cause: &Cause) -> Cause {
    Cause::new(cause.reason, format!("spec.rules[{rule}]: {}", cause.message))
}

/// Translates all rules of a route.
fn drafts(rules: &[Value], actions: &mut Actions<'_>) -> Result<Vec<Draft>, Cause> {
    let mut drafts = Vec::new();
    for (index, rule) in rules.iter().enumerate() {
        let unsupported = |message: String| in_rule(index, &Cause::unsupported(message));
        let mut rule = Rule::deserialize(rule).map_err(|error| unsupported(error.to_string()))?;
        let action = actions.translate(&rule).map_err(|cause| in_rule(index, &cause))?;
        if rule.matches.is_empty() {
            rule.matches.push(json!({}));
        }
        for (at, written) in rule.matches.iter().enumerate() {
            let matcher = Match::read(actions.kind, written).map_err(unsupported)?;
            drafts.push(Draft { position: (index, at), matcher, action: action.clone() });
        }
    }
    Ok(drafts)
}

/// Takes the ports that have a GRPCRoute from all HTTPRoutes (GEP-1294, "Route types").
fn prefer_grpc(routes: &mut [Route<'_>]) {
    let mut taken = BTreeSet::new();
    for route in routes.iter().filter(|route| route.kind == Kind::Grpc) {
        for (service, ports) in route.ports() {
            taken.extend(ports.into_iter().map(|port| (route.metadata.namespace, service.clone(), port)));
        }
    }
    for route in routes.iter_mut().filter(|route| route.kind == Kind::Http) {
        for parent in &mut route.parents {
            let Ok(ports) = &mut parent.ports else { continue };
            ports.retain(|port| !taken.contains(&(route.metadata.namespace, parent.service.clone(), *port)));
            if ports.is_empty() {
                parent.ports =
                    Err(Cause::new("Conflicted", "a GRPCRoute has the same port, and takes precedence"));
            }
        }
    }
}

/// Returns the entries for a Service, whose routes in the namespace `of_routes` are `attached`, oldest first.
fn group(of_routes: &str, parent: &ServiceName, attached: &[Attached<'_>]) -> Entries {
    let (namespace, service) = parent;
    let hosts = |ports: &BTreeSet<u16>| -> Vec<String> {
        ports.iter().map(|port| port_name(service, namespace, *port)).collect()
    };
    let consumer = (of_routes != namespace).then_some(of_routes);
    let key = |name: &str| key(of_routes, parent, name);
    let mut drafts: Vec<(&Attached<'_>, Draft)> =
        attached.iter().flat_map(|one| one.0.drafts.iter().map(move |draft| (one, draft.clone()))).collect();
    if drafts.iter().any(|((route, _), draft)| route.kind == Kind::Grpc && draft.matcher.is_regex()) {
        let of_grpc = drafts.iter_mut().filter(|((route, _), _)| route.kind == Kind::Grpc);
        of_grpc.for_each(|(_, draft)| draft.matcher.compete_with_regexes());
    }
    // Stable, so that age and the order of rules settle ties.
    drafts.sort_by_key(|(_, draft)| Reverse(draft.matcher.rank));
    let (mut entries, mut weaker) = (Entries::new(), BTreeMap::new());
    for ((route, ports), draft) in drafts.iter().rev() {
        let precedence: &mut usize = weaker.entry(draft.matcher.place()).or_default();
        entries
            .insert(key(&route.entry_name(draft.position)), draft.text(&hosts(ports), *precedence, consumer));
        *precedence += 1;
    }
    let mut open: BTreeSet<u16> = attached.iter().flat_map(|(_, ports)| ports).copied().collect();
    for ((_, ports), _) in drafts.iter().filter(|(_, draft)| draft.matcher.is_for_all()) {
        open.retain(|port| !ports.contains(port));
    }
    if !open.is_empty() {
        // Without a path, it comes after all others.
        let response = json!({ "status": 404, "body": UNMATCHED });
        let mut unmatched = json!({ "match": { "hosts": hosts(&open) }, "direct_response": response });
        if let Some((key, only)) = consumer.map(only) {
            unmatched[key] = only;
        }
        entries.insert(key("unmatched"), unmatched.to_string());
    }
    entries
}

fn key(of_routes: &str, (namespace, service): &ServiceName, name: &str) -> String {
    let start = if of_routes == namespace { String::new() } else { format!("{CONSUMER_ROUTES}{of_routes}/") };
    format!("routes/{}", entry::fit(format!("{start}{service}.{namespace}/{name}")))
}

/// The name of a Service has no dot, so the owners of consumers differ from all others.
fn owner(of_routes: &str, (namespace, service): &ServiceName) -> String {
    match of_routes == namespace {
        true => format!("{ROUTE_OWNERS}{namespace}/{service}"),
        false => format!("{ROUTE_OWNERS}{of_routes}/{service}.{namespace}"),
    }
}

/// `faulty` is the route because of which the Service keeps its entries.
fn accepted(parent: &Parent, verdict: Option<&Result<(), String>>, faulty: Option<&String>) -> Condition {
    let kept = faulty.map(|route| {
        format!("the Service keeps its previous routes until `{route}` is corrected or deleted")
    });
    let (status, cause) = match (&parent.ports, verdict) {
        (Err(cause), _) => {
            let message =
                kept.map_or_else(|| cause.message.clone(), |kept| format!("{kept}: {}", cause.message));
            ("False", Cause::new(cause.reason, message))
        }
        (Ok(_), None) => {
            let message = kept.unwrap_or_else(|| "the sidecars have not checked the route yet".to_owned());
            ("Unknown", Cause::new("Pending", message))
        }
        (Ok(_), Some(Err(why))) => {
            let reason = if is_about_quota(why) { QUOTA_EXCEEDED } else { "RejectedBySidecars" };
            ("False", Cause::new(reason, format!("the Service keeps its previous routes: {why}")))
        }
        (Ok(ports), Some(Ok(()))) => {
            let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
            ("True", Cause::new("Accepted", format!("in use at port {}", ports.join(", "))))
        }
    };
    Condition { name: "Accepted", status, cause }
}

fn resolved(unresolved: Option<&Cause>) -> Condition {
    let (status, cause) = match unresolved {
        Some(cause) if cause.reason == QUOTA_EXCEEDED => ("Unknown", cause.clone()),
        Some(cause) => ("False", cause.clone()),
        None => ("True", Cause::new("ResolvedRefs", "no reference is invalid")),
    };
    Condition { name: "ResolvedRefs", status, cause }
}

/// The largest that a route can have.
const MAX_PRECEDENCE: usize = u16::MAX as usize;
const UNMATCHED: &str = "no route of this Service matches the request\n";
