//! Compares the cluster with the members of the mesh: which addresses belong to machines, and which pods are no members.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    net::IpAddr,
    time::Duration,
};

use tokio::sync::watch;

use super::model::{Message, Model};
use crate::objects::Name;
use outrigger_membership::{Handle, MemberState, MembershipView};
use outrigger_types::{
    ADDRESS_TAGS, ALT_ADDRESS, CollectMap as _, Mono,
    kubernetes::{is_of_cluster, node_name},
};

/// The time between two comparisons.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// The members of the mesh, as the table needs them.
pub(crate) struct Members {
    membership: Option<Handle>,
    /// Takes the pods that have been no members for a while, as `NAMESPACE/NAME`.
    outsiders: watch::Sender<Vec<String>>,
    absent_since: BTreeMap<Name, Mono>,
    next_comparison: Mono,
}

impl Members {
    pub(crate) fn new(membership: Option<Handle>, outsiders: watch::Sender<Vec<String>>) -> Self {
        Self { membership, outsiders, absent_since: BTreeMap::new(), next_comparison: Mono::ZERO }
    }

    /// Does nothing if the last comparison is recent.
    pub(super) fn compare(&mut self, model: &mut Model, now: Mono) {
        if let Some(view) = self.membership.as_ref().filter(|_| now >= self.next_comparison).map(Handle::view)
        {
            self.next_comparison = now.after(INTERVAL / 2);
            self.compare_with(&view, model, now);
        }
    }

    pub(super) fn compare_with(&mut self, view: &MembershipView, model: &mut Model, now: Mono) {
        model.update(Message::Machines(machines(view)));
        // Dead members count: they have joined this mesh, and other conditions report them.
        let known: HashSet<&str> =
            view.members.iter().filter_map(|member| Some(&*member.facts.as_ref()?.node)).collect();
        let absent =
            model.started_pods().filter(|pod| !known.contains(&*node_name(&pod.name, &pod.namespace)));
        let since = |pod: &Name| self.absent_since.get(pod).copied().unwrap_or(now);
        self.absent_since = absent.map(|pod| (pod.clone(), since(pod))).collect_map();
        let lasting = self.absent_since.iter().filter(|(_, since)| now.since(**since) >= PATIENCE);
        let lasting: Vec<String> = lasting.map(|(pod, _)| pod.to_string()).collect();
        if *self.outsiders.borrow() != lasting {
            self.outsiders.send_replace(lasting);
        }
    }
}

/// The addresses of the members outside the cluster.
fn machines(view: &MembershipView) -> BTreeSet<IpAddr> {
    let mut found = BTreeSet::new();
    for member in view.members.iter().chain(&view.restarting) {
        let is_proved = member.is_identified && member.state != MemberState::Left;
        let Some(facts) = member.facts.as_deref().filter(|facts| is_proved && !is_of_cluster(&facts.service))
        else {
            continue;
        };
        let further = ADDRESS_TAGS
            .iter()
            .chain([&ALT_ADDRESS])
            .filter_map(|tag| facts.tags.get(tag)?.parse::<IpAddr>().ok());
        found.extend(facts.endpoint.map(|listener| listener.ip()).into_iter().chain(further));
    }
    found
}

/// After all servers have restarted, the pods need some seconds to find them again.
pub(super) const PATIENCE: Duration = Duration::from_secs(20);
