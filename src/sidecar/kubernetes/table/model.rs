//! The table that follows from the objects of the cluster. Builds only those entries anew that a change concerns.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
};

use bytes::Bytes;

use super::{
    Changes, entry,
    sources::{Endpoint, Networks, Pod, Service, Slice},
};
use crate::objects::{Mirror, Name, Update};
use outrigger_store_core::command::MAX_VALUE;
use outrigger_types::{CollectMap as _, kubernetes as table};

pub(super) enum Message {
    Service(Update<Service>),
    Slice(Update<Slice>),
    Pod(Update<Pod>),
    Node(Update<table::Node>),
    Networks(Update<Networks>),
    /// The addresses of the members outside the cluster.
    Machines(BTreeSet<IpAddr>),
}

#[derive(Default)]
pub(super) struct Model {
    services: Mirror<Service>,
    slices: Mirror<Slice>,
    pods: Mirror<Pod>,
    nodes: Mirror<table::Node>,
    /// Whether the watch of the nodes has listed them or failed. An older chart does not allow it, and the rest must work.
    has_asked_for_nodes: bool,
    networks: Mirror<Networks>,
    machines: BTreeSet<IpAddr>,
    /// Pods that are gone and still in a slice, as the watches are not in step. They must not look as if they took
    /// plaintext.
    departed: BTreeMap<Name, Pod>,
    /// Services whose entries may be out of date.
    stale: BTreeSet<Name>,
    /// Services that have more pods than fit.
    truncated: BTreeSet<Name>,
    values: BTreeMap<String, Bytes>,
}

impl Model {
    pub(super) fn update(&mut self, message: Message) {
        match message {
            Message::Service(update) => {
                self.stale.extend(self.services.update(update).into_iter().map(|(name, _)| name));
            }
            Message::Slice(update) => {
                for (name, before) in self.slices.update(update) {
                    let slices = before.iter().chain(self.slices.objects.get(&name));
                    self.stale.extend(slices.map(|slice| Name::new(&name.namespace, &slice.service)));
                }
            }
            Message::Pod(update) => {
                let changed = self.pods.update(update);
                self.follow_pods(changed);
            }
            Message::Node(update) => {
                self.has_asked_for_nodes = true;
                let changed = self.nodes.update(update).into_iter();
                self.stale.extend(changed.map(|(node, _)| Name::new(table::NODES, &node.name)));
            }
            Message::Networks(update) => {
                let changed = self.networks.update(update).into_iter();
                self.stale.extend(changed.map(|(range, _)| Name::new(table::NETWORKS, &range.name)));
            }
            Message::Machines(machines) if machines == self.machines => {}
            Message::Machines(machines) => {
                let is_changed =
                    |one: &Endpoint| machines.contains(&one.ip) != self.machines.contains(&one.ip);
                let slices =
                    self.slices.objects.iter().filter(|(_, slice)| slice.endpoints.iter().any(is_changed));
                self.stale.extend(slices.map(|(name, slice)| Name::new(&name.namespace, &slice.service)));
                self.machines = machines;
            }
        }
    }

    /// The pods whose sidecars have joined a mesh; none while that is not known.
    pub(super) fn started_pods(&self) -> impl Iterator<Item = &Name> {
        let started = self.pods.objects.iter().filter(|(_, pod)| self.pods.is_current && pod.has_joined);
        started.map(|(name, _)| name)
    }

    /// The changes since the last call. `None` while a watch is behind: a new pod would seem to have no sidecar, or a
    /// Service no pods.
    pub(super) fn take_changes(&mut self) -> Option<Changes> {
        if !(self.services.is_current
            && self.slices.is_current
            && self.pods.is_current
            && self.has_asked_for_nodes)
        {
            return None;
        }
        if !self.departed.is_empty() {
            let endpoints = self.slices.objects.values().flat_map(|slice| &slice.endpoints);
            let names = endpoints.filter_map(|endpoint| endpoint.pod.as_ref());
            self.departed = names.filter_map(|name| self.departed.remove_entry(name)).collect_map();
        }
        let (stale, mut changes) = (std::mem::take(&mut self.stale), Changes::new());
        for (name, entry) in self.entries(stale) {
            let (value, left_out) = entry.map(|entry| entry::encode(entry, MAX_VALUE)).unzip();
            let (key, value) = (name.to_string(), value.map(Bytes::from));
            if left_out.unwrap_or(0) == 0 {
                self.truncated.remove(&name);
            } else {
                self.truncated.insert(name);
            }
            let before = match &value {
                Some(value) => self.values.insert(key.clone(), value.clone()),
                None => self.values.remove(&key),
            };
            if before != value {
                changes.push((key, value));
            }
        }
        Some(changes)
    }

    pub(super) fn service(&self, name: &Name) -> Option<&Service> {
        self.services.objects.get(name)
    }

    /// Whether some pods of a Service are missing in its entry.
    pub(super) fn is_truncated(&self, name: &Name) -> bool {
        self.truncated.contains(name)
    }

    /// All entries by `NAMESPACE/NAME`, as of the last [`Model::take_changes`].
    #[cfg(test)]
    pub(super) fn values(&self) -> &BTreeMap<String, Bytes> {
        &self.values
    }

    /// Marks the Services that select or list one of the `changed` pods, as it was or as it is.
    fn follow_pods(&mut self, changed: Vec<(Name, Option<Pod>)>) {
        if changed.len() > MAX_TRACED_PODS {
            self.stale.extend(self.services.objects.keys().cloned());
        } else if !changed.is_empty() {
            let mut ips = HashSet::<IpAddr>::new();
            for (name, before) in &changed {
                for pod in before.iter().chain(self.pods.objects.get(name)) {
                    ips.extend(&pod.ips);
                    let services = self.services.in_namespace(&name.namespace);
                    self.stale
                        .extend(services.filter(|(_, one)| one.selects(pod)).map(|(name, _)| name.clone()));
                }
            }
            let is_changed = |endpoint: &Endpoint| match &endpoint.pod {
                Some(pod) => changed.iter().any(|(name, _)| name == pod),
                None => ips.contains(&endpoint.ip),
            };
            let slices =
                self.slices.objects.iter().filter(|(_, slice)| slice.endpoints.iter().any(is_changed));
            self.stale.extend(slices.map(|(name, slice)| Name::new(&name.namespace, &slice.service)));
        }
        let gone = changed.into_iter().filter(|(name, _)| !self.pods.objects.contains_key(name));
        self.departed.extend(gone.filter_map(|(name, before)| Some((name, before?))));
    }

    /// The entry of each of these Services, if it exists.
    fn entries(&self, names: BTreeSet<Name>) -> Vec<(Name, Option<table::Service>)> {
        let by_ip = LazyCell::new(|| {
            let pods = self.pods.objects.iter();
            pods.flat_map(|pod| pod.1.ips.iter().map(move |ip| (*ip, pod))).collect::<HashMap<_, _>>()
        });
        let injected = |endpoint: &Endpoint| match &endpoint.pod {
            Some(name) => self.pods.objects.get_key_value(name).or_else(|| self.departed.get_key_value(name)),
            None => HashMap::get(&by_ip, &endpoint.ip).copied(),
        };
        let build = |name: &Name| {
            if name.namespace == table::NODES {
                let node = self.nodes.objects.get(&Name::new("", &name.name))?.clone();
                return Some(table::Service { node: Some(node.into()), ..table::Service::default() });
            }
            if name.namespace == table::NETWORKS {
                let networks = self.networks.objects.get(&Name::new("", &name.name))?.clone();
                return Some(table::Service { networks: Some(networks), ..table::Service::default() });
            }
            let service = self.services.objects.get(name)?;
            let slices = self.slices.in_namespace(&name.namespace).map(|(_, slice)| slice);
            let mut slices = slices.filter(|slice| slice.service == name.name).peekable();
            // Its first slice follows in a moment. Calls wait for a Service that is unknown, but fail at one without pods.
            if service.has_selector() && slices.peek().is_none() {
                return None;
            }
            let mut pods = entry::pods(service, slices, injected);
            for pod in &mut pods {
                pod.is_machine = pod.identity.is_none() && self.machines.contains(&pod.ip);
            }
            Some(table::Service {
                cluster_ips: service.cluster_ips.clone(),
                ports: service.ports.iter().map(|(_, port)| port.clone()).collect(),
                is_meshed: pods.iter().any(|pod| pod.identity.is_some() || pod.is_machine)
                    || self.pods.in_namespace(&name.namespace).any(|(_, pod)| service.selects(pod)),
                is_sticky: service.is_sticky,
                pods,
                is_node_local: service.is_node_local,
                is_alias: service.is_alias,
                external: service.external.clone(),
                node: None,
                networks: None,
            })
        };
        names.into_iter().map(|name| (name.clone(), build(&name))).collect()
    }
}

/// With more changed pods than this, as after a list, building all entries is quicker than finding those that they concern.
const MAX_TRACED_PODS: usize = 16;
