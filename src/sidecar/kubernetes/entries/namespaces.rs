//! The routes and ConfigMaps of the cluster, and their last translation. A change translates only its own namespace again, and
//! each namespace pauses for a time that grows with the work that it causes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde_json::Value;

use super::schedule::Schedule;
use crate::{
    gateway::{self as gateway, ROUTE_OWNERS, RULE_OWNERS, Rules, Services, Translation},
    objects::{Mirror, Name, Update},
};
use outrigger_rt::clock;
use outrigger_types::{CollectMap as _, Mono, RecordKind};

pub(super) enum Message {
    Service(Update<gateway::Service>),
    HttpRoute(Update<Value>),
    GrpcRoute(Update<Value>),
    ConfigMap(Update<Value>),
}

#[derive(Default)]
pub(super) struct Objects {
    services: Mirror<gateway::Service>,
    /// The same, as a translation reads them.
    services_by_name: Services,
    beyond_share: Arc<BTreeSet<Name>>,
    pub(super) http_routes: Mirror<Value>,
    pub(super) grpc_routes: Mirror<Value>,
    pub(super) config_maps: Mirror<Value>,
    /// Those with routes, ConfigMaps or stored entries.
    pub(super) namespaces: BTreeMap<String, Namespace>,
    /// The ConfigMaps of the servers' namespace, by the keys of their policies. No other entry can collide with that of a tenant.
    policies_of_operator: BTreeMap<String, String>,
}

#[derive(Default)]
pub(super) struct Namespace {
    translation: Translation,
    /// By the name of the ConfigMap.
    pub(super) rules: BTreeMap<String, Rules>,
    /// Counts what may change a status or an event.
    pub(super) version: u64,
    /// The names of the routes that have changed since the translation.
    changed_routes: BTreeSet<String>,
    are_routes_stale: bool,
    are_rules_stale: bool,
    paused_until: Mono,
}

impl Namespace {
    /// `None` if the route has changed since.
    pub(super) fn translation_of(&self, route: &str) -> Option<&Translation> {
        (!self.changed_routes.contains(route)).then_some(&self.translation)
    }
}

impl Objects {
    pub(super) fn update(&mut self, message: Message) {
        let (routes, update) = match message {
            Message::Service(update) => {
                let changed = self.services.update(update);
                return self.follow_services(changed.into_iter().map(|(name, _)| name));
            }
            Message::ConfigMap(update) => {
                for (name, _) in self.config_maps.update(update) {
                    self.namespaces.entry(name.namespace).or_default().are_rules_stale = true;
                }
                return;
            }
            Message::HttpRoute(update) => (&mut self.http_routes, update),
            Message::GrpcRoute(update) => (&mut self.grpc_routes, update),
        };
        for (name, before) in routes.update(update) {
            // Most changes are the statuses that this server writes.
            let is_same = before.as_ref().zip(routes.objects.get(&name)).is_some_and(|(before, after)| {
                before["spec"] == after["spec"] && before["metadata"]["uid"] == after["metadata"]["uid"]
            });
            let namespace = self.namespaces.entry(name.namespace).or_default();
            namespace.version += 1;
            if !is_same {
                namespace.are_routes_stale = true;
                namespace.changed_routes.insert(name.name);
            }
        }
    }

    /// Takes the Services that are beyond the share of their namespace.
    pub(super) fn update_shares(&mut self, beyond: Arc<BTreeSet<Name>>) {
        if !Arc::ptr_eq(&self.beyond_share, &beyond) {
            let changed: Vec<Name> = self.beyond_share.symmetric_difference(&beyond).cloned().collect();
            self.beyond_share = beyond;
            self.follow_services(changed);
        }
    }

    fn follow_services(&mut self, names: impl IntoIterator<Item = Name>) {
        let mut changed = BTreeSet::new();
        for name in names {
            let is_beyond_share = self.beyond_share.contains(&name);
            let after = self
                .services
                .objects
                .get(&name)
                .map(|one| gateway::Service { is_beyond_share, ..one.clone() });
            let Name { namespace, name } = name;
            changed.insert(namespace.clone());
            match after {
                Some(service) => self.services_by_name.insert((namespace, name), service),
                None => self.services_by_name.remove(&(namespace, name)),
            };
        }
        for (name, namespace) in &mut self.namespaces {
            namespace.are_rules_stale |= changed.contains(name);
            namespace.are_routes_stale |=
                changed.contains(name) || !changed.is_disjoint(&namespace.translation.others);
        }
    }

    /// Notes that the store has other entries for `namespace` than expected.
    pub(super) fn distrust(&mut self, namespace: String) {
        let namespace = self.namespaces.entry(namespace).or_default();
        (namespace.are_routes_stale, namespace.are_rules_stale) = (true, true);
    }

    /// Notes an attempt to apply entries of `namespace`.
    pub(super) fn record_attempt(&mut self, namespace: &str, has_changed_store: bool, now: Mono) {
        let Some(namespace) = self.namespaces.get_mut(namespace) else { return };
        namespace.version += 1;
        namespace.paused_until = namespace.paused_until.max(now.after(PAUSE_AFTER_CHANGE));
        // A ConfigMap that was over the share of its namespace may fit now.
        namespace.are_rules_stale |=
            has_changed_store && namespace.rules.values().any(|one| one.entries.is_err());
    }

    /// Forgets the namespaces whose objects are gone.
    pub(super) fn forget_empty(&mut self) {
        let mirrors = [&self.http_routes, &self.grpc_routes, &self.config_maps];
        self.namespaces.retain(|name, one| {
            one.are_routes_stale
                || one.are_rules_stale
                || mirrors.iter().any(|all| all.in_namespace(name).next().is_some())
        });
    }

    /// Whether something waits for its translation.
    pub(super) fn has_stale(&self) -> bool {
        self.namespaces.values().any(|one| one.are_routes_stale || one.are_rules_stale)
    }

    /// Translates what has changed, unless one of its watches is behind. Routes and rules do not wait for each other. The servers
    /// are in the namespace `own`. The entries of a namespace that is `voting` must stay as they are.
    pub(super) fn translate(&mut self, own: &str, schedule: &mut Schedule, voting: &BTreeSet<String>) {
        let routes = self.services.is_current && self.http_routes.is_current && self.grpc_routes.is_current;
        let (rules, now) = (self.services.is_current && self.config_maps.is_current, clock::now());
        let is_due = |one: &Namespace| {
            ((routes && one.are_routes_stale) || (rules && one.are_rules_stale)) && one.paused_until <= now
        };
        let mut due: Vec<String> = self
            .namespaces
            .iter()
            .filter(|(name, one)| is_due(one) && !voting.contains(*name))
            .map(|(name, _)| name.clone())
            .collect();
        due.sort_by_key(|name| name != own);
        for name in due {
            let (started, Some(mut namespace)) = (clock::now(), self.namespaces.remove(&name)) else {
                continue;
            };
            if rules && std::mem::take(&mut namespace.are_rules_stale) {
                namespace.rules = self.translate_rules(&name, own, schedule);
            }
            if routes && std::mem::take(&mut namespace.are_routes_stale) {
                let all = self.http_routes.in_namespace(&name).chain(self.grpc_routes.in_namespace(&name));
                namespace.translation = gateway::translate_after(
                    all.map(|(_, route)| route),
                    &self.services_by_name,
                    &schedule.stored,
                );
                namespace.changed_routes.clear();
                let Translation { groups, kept, .. } = &namespace.translation;
                let wanted = groups.iter().map(|(owner, entries)| (&**owner, Some(entries)));
                let wanted = wanted.chain(kept.keys().map(|owner| (&**owner, None)));
                schedule.want(&format!("{ROUTE_OWNERS}{name}/"), &wanted.collect_map(), started);
            }
            let ended = clock::now();
            namespace.version += 1;
            namespace.paused_until = ended.after(PAUSE_FACTOR * ended.since(started));
            self.namespaces.insert(name, namespace);
        }
    }

    fn translate_rules(
        &mut self,
        namespace: &str,
        own: &str,
        schedule: &mut Schedule,
    ) -> BTreeMap<String, Rules> {
        let first = if namespace == own { BTreeMap::new() } else { self.policies_of_operator.clone() };
        let config_maps = self.config_maps.in_namespace(namespace).map(|(_, config_map)| config_map);
        let rules = gateway::rules_after(first, config_maps, &self.services_by_name, own, &schedule.stored);
        let wanted = rules.iter().map(|one| (&*one.owner, one.entries.as_ref().ok()));
        schedule.want(&format!("{RULE_OWNERS}{namespace}/"), &wanted.collect_map(), clock::now());
        if namespace == own {
            let mut policies = BTreeMap::new();
            for one in &rules {
                let keys = one.entries.iter().flatten().map(|(key, _)| key);
                let keys = keys.filter(|key| key.starts_with(RecordKind::Policy.prefix()));
                policies.extend(keys.map(|key| (key.clone(), format!("{own}/{}", one.name))));
            }
            if policies != self.policies_of_operator {
                self.policies_of_operator = policies;
                self.namespaces.values_mut().for_each(|other| other.are_rules_stale = true);
            }
        }
        rules.into_iter().map(|one| (one.name.clone(), one)).collect_map()
    }
}

/// Sidecars build a new snapshot after each change, so one namespace causes at most two rounds of them in a second.
const PAUSE_AFTER_CHANGE: Duration = Duration::from_millis(500);
/// The translations of one namespace take at most a fifth of the time.
const PAUSE_FACTOR: u32 = 4;
