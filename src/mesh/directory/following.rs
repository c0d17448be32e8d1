//! Tells the membership which members this sidecar calls, and keeps track of those that it calls by their addresses (ADR 0084).

use std::{
    collections::{BTreeMap, BTreeSet, hash_map::Entry},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::mpsc;

use super::{DirectoryParams, build::addresses::is_present};
use outrigger_membership::{Handle, Holding, Member, MembershipView, Routable};
use outrigger_snapshot::{ClusterParams, EndpointSource, KubernetesServices, Uncalled};
use outrigger_types::ZONE;

/// Names of services, as their members announce them.
pub(super) type Services = BTreeSet<Arc<str>>;

/// The members that this sidecar calls.
#[derive(Debug)]
pub(super) struct Following {
    /// `None` if the membership follows all members.
    pub(super) membership: Option<Handle>,
    /// The called addresses, and whether the first checks of their members are over.
    addresses: FxHashMap<IpAddr, bool>,
    wanted: mpsc::Receiver<IpAddr>,
    /// What connections read.
    pub(super) uncalled: Arc<Uncalled>,
}

impl Following {
    pub(super) fn new() -> Self {
        let (sender, wanted) = mpsc::channel(QUEUE_CAPACITY);
        let uncalled = Arc::new(Uncalled { members: FxHashMap::default(), wanted: Some(sender) });
        Self { membership: None, addresses: FxHashMap::default(), wanted, uncalled }
    }

    /// Waits until an address is called for the first time. Cancel-safe.
    pub(super) async fn address_called(&mut self) {
        while let Some(address) = self.wanted.recv().await {
            if let Entry::Vacant(new) = self.addresses.entry(address) {
                new.insert(false);
                return;
            }
        }
    }

    /// Whether connections wait for checks.
    pub(super) fn is_awaited(&self) -> bool {
        self.addresses.values().any(|is_checked| !is_checked)
    }

    /// Follows the members that `params` needs, and those of `upcoming` services. Returns whether [`Self::uncalled`] is new.
    pub(super) fn update(
        &mut self,
        params: &DirectoryParams,
        upcoming: Services,
        kubernetes: Option<&KubernetesServices>,
        view: &MembershipView,
    ) -> bool {
        let Some(membership) = self.membership.clone() else { return false };
        let has_changed = params.passthrough.is_some() && self.update_addresses(view);
        let mut services = member_services(&params.clusters);
        services.extend(upcoming);
        let mut addresses: FxHashSet<IpAddr> = self.addresses.keys().copied().collect();
        services.retain(|name| {
            let port = kubernetes.and_then(|all| all.named(name));
            addresses.extend(port.iter().flat_map(|port| &port.service.pods).map(|pod| pod.ip));
            port.is_none()
        });
        // Sidecars on one machine must know each other's ports.
        addresses.extend(view.own_address().map(|own| own.ip()).filter(|ip| !ip.is_loopback()));
        let mut members = BTreeMap::new();
        for member in others(view).filter(|member| member.addresses().any(|ip| addresses.contains(&ip))) {
            members.extend(member.facts.as_ref().map(|facts| (member.id, Arc::clone(&facts.service))));
        }
        for holding in holdings(view).filter(|one| one.addresses().any(|ip| addresses.contains(&ip))) {
            members.entry(holding.member).or_insert_with(|| Arc::clone(&holding.facts.service));
        }
        membership.update_needs(|needs| (needs.services, needs.members) = (services, members));
        has_changed
    }

    fn update_addresses(&mut self, view: &MembershipView) -> bool {
        let (mut members, mut unchecked) = (FxHashMap::default(), FxHashSet::default());
        let (mut pending, mut present) = (FxHashSet::default(), FxHashSet::default());
        for holding in holdings(view) {
            // One that was met only through a server is checked again, at its address.
            let is_unchecked = view.member(holding.member).is_some_and(|member| {
                let has_failed = view.failed_checks.contains(&member.id) && view.follows(member);
                let is_met = member.is_confirmed && view.is_at(member, member.address.ip());
                member.state.is_live() && !is_met && !has_failed && !view.restarting.contains(member)
            });
            for ip in holding.addresses().filter(|ip| !ip.is_loopback()) {
                members.insert(ip, (Arc::clone(&holding.facts.service), SocketAddr::new(ip, holding.port())));
                unchecked.extend(is_unchecked.then_some(ip));
                pending.extend(holding.hold.is_pending().then_some(ip));
                present.extend(is_present(holding).then_some(ip));
            }
        }
        // A member that only announces the address of another delays no call.
        let is_pending = |ip: &IpAddr| pending.contains(ip) && !present.contains(ip);
        self.addresses.retain(|ip, is_checked| {
            *is_checked = !is_pending(ip) && (*is_checked || !unchecked.contains(ip));
            members.contains_key(ip)
        });
        members.retain(|ip, _| self.addresses.get(ip) != Some(&true));
        let has_changed = members != self.uncalled.members;
        if has_changed {
            self.uncalled = Arc::new(Uncalled { members, wanted: self.uncalled.wanted.clone() });
        }
        has_changed
    }
}

/// The services of the members among which `clusters` find their endpoints.
pub(super) fn member_services(clusters: &[Arc<ClusterParams>]) -> Services {
    let discovered = clusters.iter().filter(|cluster| cluster.source == EndpointSource::Mesh);
    discovered.map(|cluster| Arc::clone(cluster.member_service())).collect()
}

/// How long the first requests to `services` should wait for the identity checks of their instances, in total. They wait for
/// all instances, because a subset or a hash may select any.
pub(super) fn time_for_checks(services: &Services, view: &MembershipView) -> Duration {
    let (mut unchecked, mut usable) = (BTreeSet::new(), BTreeSet::new());
    for member in &view.members {
        let Some(service) = member.facts.as_ref().and_then(|facts| services.get(&facts.service)) else {
            continue;
        };
        // Only an instance with the same tags is sure to be in the same subsets.
        let tags = member.facts.iter().flat_map(|facts| facts.tags.iter());
        let tags: Vec<_> =
            tags.filter(|(name, _)| *name != ZONE && !name.starts_with("outrigger.")).collect();
        unchecked.extend(view.is_unchecked_instance(member).then(|| (service, tags.clone())));
        usable.extend((member.routable != Routable::No).then_some((service, tags)));
    }
    if unchecked.is_empty() {
        Duration::ZERO
    } else if unchecked.is_subset(&usable) {
        WAIT_FOR_ALL
    } else {
        WAIT_FOR_FIRST
    }
}

fn holdings(view: &MembershipView) -> impl Iterator<Item = &Arc<Holding>> {
    view.addresses.iter().filter(|holding| view.own != Some(holding.member))
}

fn others(view: &MembershipView) -> impl Iterator<Item = &Arc<Member>> {
    let live = view.members.iter().filter(|member| member.state.is_live() && view.own != Some(member.id));
    live.chain(&view.restarting)
}

/// An instance that takes longer has probably failed.
const WAIT_FOR_ALL: Duration = Duration::from_secs(1);
/// Enough for a handshake between continents, with a lost packet.
const WAIT_FOR_FIRST: Duration = Duration::from_secs(4);
/// Further addresses are dropped, and repeated by their senders.
const QUEUE_CAPACITY: usize = 256;
