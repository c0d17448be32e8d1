//! Keeps each namespace within its share of the table: how much it may have there, and how often it may change that. Every
//! sidecar holds the whole table, and indexes it again after each change.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use super::{Changes, model::Model};
use crate::{
    gateway::QUOTA_EXCEEDED,
    objects::Name,
    outbox::{MAX_WRITES, Outbox, REPEAT_INTERVAL, Subject, Warnings},
};
use outrigger_types::Mono;

#[derive(Default)]
pub(super) struct Shares {
    namespaces: BTreeMap<String, Share>,
    /// The entries that fit, by `NAMESPACE/NAME`.
    admitted: BTreeMap<String, Bytes>,
    /// Whether [`Shares::take_refused`] has returned the Services that do not fit now.
    is_refusal_known: bool,
}

#[derive(Default)]
struct Share {
    /// The entries of all its Services, by `NAMESPACE/NAME`.
    wanted: BTreeMap<String, Bytes>,
    /// The keys that have left `wanted` since it was last divided.
    removed: Vec<String>,
    is_stale: bool,
    /// When its changes would be over if each took [`PACE`].
    busy_until: Mono,
    /// The names of the Services that do not fit.
    refused: Vec<String>,
    warnings: Warnings,
    /// When all its Services had their events; `None` if they have changed since.
    reported: Option<Mono>,
}

impl Shares {
    /// Takes the `changes` of `model`. Returns those of the table that are due, which include earlier ones.
    pub(super) fn admit(&mut self, changes: Changes, model: &Model, now: Mono) -> Changes {
        for (key, value) in changes {
            let share = self.namespaces.entry(name_of(&key).namespace).or_default();
            share.is_stale = true;
            match value {
                Some(value) => drop(share.wanted.insert(key, value)),
                None => share.removed.extend(share.wanted.remove_entry(&key).map(|(key, _)| key)),
            }
        }
        let mut changes = Changes::new();
        for share in
            self.namespaces.values_mut().filter(|one| one.is_stale && one.busy_until <= now.after(BURST))
        {
            (share.is_stale, share.reported, share.busy_until) =
                (false, None, share.busy_until.max(now).after(PACE));
            let before = std::mem::take(&mut share.refused);
            share.divide(model, &mut self.admitted, &mut changes);
            self.is_refusal_known &= before == share.refused;
        }
        self.namespaces
            .retain(|_, share| share.is_stale || !share.wanted.is_empty() || share.busy_until > now);
        changes
    }

    /// The Services that do not fit, if they are others than at the last call.
    pub(super) fn take_refused(&mut self) -> Option<BTreeSet<Name>> {
        let all = self.namespaces.iter();
        let names =
            all.flat_map(|(namespace, share)| share.refused.iter().map(|name| Name::new(namespace, name)));
        (!std::mem::replace(&mut self.is_refusal_known, true)).then(|| names.collect())
    }

    /// All entries of the table, as of the last [`Shares::admit`].
    pub(super) fn values(&self) -> &BTreeMap<String, Bytes> {
        &self.admitted
    }

    /// Sends some of the events that Services lack. Returns whether events or changes are left.
    pub(super) fn report(&mut self, model: &Model, outbox: &mut Outbox, now: Mono) -> bool {
        let mut has_more = false;
        for (namespace, share) in &mut self.namespaces {
            if share.reported.is_none_or(|at| now.since(at) >= REPEAT_INTERVAL) && outbox.is_free(namespace) {
                share.warnings.retain(|name| model.service(name).is_some());
                let events = share.wanted.keys().filter_map(|key| {
                    let name = name_of(key);
                    let origin = &model.service(&name)?.origin;
                    let warning = match share.refused.binary_search(&name.name) {
                        Ok(_) => Some(OVER_SHARE),
                        Err(_) if model.is_truncated(&name) => Some(TOO_MANY_PODS),
                        Err(_) => origin.has_too_many_ports.then_some(TOO_MANY_PORTS),
                    };
                    let about = Subject { kind: "Service", name: &name, uid: &origin.uid };
                    share.warnings.event(&about, warning.map(|message| (QUOTA_EXCEEDED, message)), now)
                });
                let events: Vec<_> = events.take(MAX_WRITES).collect();
                share.reported = (events.len() < MAX_WRITES).then_some(now);
                outbox.send(namespace, events);
            }
            has_more |= share.is_stale || share.reported.is_none();
        }
        has_more
    }
}

impl Share {
    /// Admits the Services that fit, oldest first.
    fn divide(&mut self, model: &Model, admitted: &mut BTreeMap<String, Bytes>, changes: &mut Changes) {
        let gone = self.removed.drain(..).filter(|key| !self.wanted.contains_key(key));
        changes.extend(gone.filter(|key| admitted.remove(key).is_some()).map(|key| (key, None)));
        let mut all: Vec<_> =
            self.wanted.iter().map(|(key, value)| (model.service(&name_of(key)), key, value)).collect();
        all.sort_by_key(|(service, ..)| service.map(|service| &service.origin.created));
        let (mut services, mut ports, mut bytes) = (0, 0, 0);
        for (service, key, value) in all {
            // An entry that is no Service belongs to no tenant.
            let after = service.map_or((services, ports, bytes), |one| {
                (services + 1, ports + one.ports.len(), bytes + value.len())
            });
            if after.0 <= MAX_SERVICES && after.1 <= MAX_PORTS && after.2 <= MAX_BYTES {
                (services, ports, bytes) = after;
                if admitted.get(key) != Some(value) {
                    admitted.insert(key.clone(), value.clone());
                    changes.push((key.clone(), Some(value.clone())));
                }
            } else {
                self.refused.push(name_of(key).name);
                changes.extend(admitted.remove(key).map(|_| (key.clone(), None)));
            }
        }
        self.refused.sort_unstable();
    }
}

fn name_of(key: &str) -> Name {
    let (namespace, name) = key.split_once('/').unwrap_or(("", key));
    Name::new(namespace, name)
}

/// The share of a namespace. Kubernetes itself is tested with at most 5,000 Services in one, and 10,000 in all.
const MAX_SERVICES: usize = 2500;
const MAX_PORTS: usize = 10_000;
/// About 40,000 pods.
const MAX_BYTES: usize = 4 << 20;
/// A namespace changes the table four times a second, and more often for a short time. A pod that stops has five seconds.
const PACE: Duration = Duration::from_millis(250);
const BURST: Duration = Duration::from_secs(5);

const OVER_SHARE: &str = "the Service is not in the mesh, because the namespace would have more than 2500 Services, 10000 ports \
                          or 4 MiB of addresses; older Services come first. Calls to it are slower, and get no routes or policies";
const TOO_MANY_PODS: &str = "the Service has too many pods for the mesh, so some of them get no requests";
const TOO_MANY_PORTS: &str = "only the first 1024 TCP ports of the Service get routes and policies";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use crate::{
        stored::read_all,
        table::{Members, keep},
        testing::{FakeApi, eventually, object},
    };
    use outrigger_store::{Level, MemoryStore, Store};
    use outrigger_types::kubernetes::SERVICES_PREFIX;

    fn service(name: &str, year: u16, ports: u16) -> Value {
        let ports: Vec<Value> = (1..=ports).map(|port| json!({ "port": port })).collect();
        let metadata = json!({ "creationTimestamp": format!("{year}-01-01T00:00:00Z") });
        object("Service", name, json!({ "metadata": metadata, "spec": { "ports": ports } }))
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_beyond_the_share_gets_an_event_and_enters_the_table_when_there_is_room() {
        let (api, store) = (Arc::new(FakeApi::default()), Store::Memory(MemoryStore::new("test")));
        (0..10).for_each(|number| api.put(service(&format!("greedy/s{number}"), 2020, 1000)));
        api.put(service("greedy/new", 2021, 1));
        api.put(service("other/new", 2022, 1));
        let cluster = api.cluster();
        tokio::spawn(keep(
            cluster.clone(),
            store.clone(),
            Members::new(None, tokio::sync::watch::Sender::default()),
        ));
        let has = async |name: &str| {
            read_all(&store, SERVICES_PREFIX, Level::Strong).await.unwrap().0.contains_key(name)
        };
        let (path, event) = api.writes(1).await.remove(0);
        assert_eq!(
            (&*path, &event["involvedObject"]["name"]),
            ("/api/v1/namespaces/greedy/events", &json!("new"))
        );
        assert_eq!(event["reason"], QUOTA_EXCEEDED);
        eventually(async || has("other/new").await).await;
        assert!(!has("greedy/new").await);
        assert_eq!(*cluster.beyond_share.load(), [Name::new("greedy", "new")].into());
        api.delete("Service", "greedy/s0");
        assert_eq!(api.writes(1).await[0].1["type"], "Normal");
        eventually(async || has("greedy/new").await && !has("greedy/s0").await).await;
        assert!(cluster.beyond_share.load().is_empty());
    }

    #[test]
    fn a_namespace_that_changes_without_end_waits_and_no_other_does() {
        let (mut shares, model) = (Shares::default(), Model::default());
        let change = |key: &str, number: usize| vec![(key.to_owned(), Some(Bytes::from(number.to_string())))];
        let written: usize =
            (0..100).map(|number| shares.admit(change("a/s", number), &model, Mono::ZERO).len()).sum();
        assert_eq!(written, 21);
        assert_eq!(shares.admit(change("b/s", 0), &model, Mono::ZERO), change("b/s", 0));
        assert_eq!(shares.admit(Changes::new(), &model, Mono::ZERO.after(PACE)), change("a/s", 99));
    }
}
