//! Derives from the addresses of members which calls go through a sidecar. Pure. `membership` decides who holds an address.

use std::{
    cmp::Reverse,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use rustc_hash::FxHashSet;

use crate::inputs::{Claim, MemberAddresses, SidecarListener};
use outrigger_membership::{Hold, Holding, Member, MembershipView, Whereabouts};
use outrigger_snapshot::KubernetesServices;
use outrigger_types::{Mono, PORTS_TAG};

/// What a sidecar needs to know if connections are redirected to it.
pub(crate) fn member_addresses(
    view: &MembershipView,
    services: Option<&KubernetesServices>,
) -> MemberAddresses {
    let mut holdings: Vec<&Holding> = view.addresses.iter().map(Arc::as_ref).collect();
    let is_gone_pod = |holding: &&Holding| !is_here(holding) && holding.facts.is_disposable();
    if let Some(services) = services.filter(|_| holdings.iter().any(is_gone_pod)) {
        // The cluster has given these addresses to pods without a sidecar.
        let pods = services.by_name().flat_map(|(_, service)| &service.pods);
        let plain: FxHashSet<IpAddr> =
            pods.filter(|pod| pod.identity.is_none() && !pod.is_machine).map(|pod| pod.ip).collect();
        holdings.retain(|holding| !(is_gone_pod(holding) && plain.contains(&holding.address.ip())));
    }
    let taken: FxHashSet<IpAddr> =
        holdings.iter().filter(|one| is_present(one)).flat_map(|one| one.addresses()).collect();
    let mut open = Vec::new();
    for away in holdings.iter().filter(|one| !is_here(one)) {
        for ip in away.addresses().filter(|ip| !taken.contains(ip)) {
            open.extend(away.facts.open_ports().map(|port| SocketAddr::new(ip, port)));
        }
    }
    MemberAddresses {
        sidecars: sidecars(view, &holdings),
        claims: claims(&holdings),
        vacancies: vacancies(view),
        open,
    }
}

/// Inbound listeners at the closed addresses, sorted by address, and then the latest first: a member that was killed seems alive for
/// some seconds after another has got its address. Calls to these succeed with mutual TLS, or fail.
pub(super) fn sidecars(view: &MembershipView, holdings: &[&Holding]) -> Vec<SidecarListener> {
    let present: FxHashSet<SocketAddr> =
        holdings.iter().filter(|one| is_present(one)).filter_map(|one| one.listener()).collect();
    let proved: FxHashSet<IpAddr> =
        holdings.iter().filter(|one| one.hold == Hold::Proved).map(|one| one.address.ip()).collect();
    let mut found = Vec::new();
    for holding in holdings.iter().filter(|one| one.hold.is_closed()) {
        let Some(listener) = holding.listener() else { continue };
        let gives_way = match holding.hold {
            Hold::Proved => !is_here(holding) && present.contains(&listener),
            _ => proved.contains(&listener.ip()),
        };
        if !gives_way {
            let rank = view.member(holding.member).map(|member| (member.state, Reverse(member.since)));
            found.push(((listener, holding.whereabouts, rank), at(holding, listener)));
        }
    }
    found.sort();
    found.into_iter().map(|(_, listener)| listener).collect()
}

/// The same listeners at all other addresses that their members announce. Nobody has proved these. Sorted.
pub(super) fn claims(holdings: &[&Holding]) -> Vec<Claim> {
    let mut found = Vec::new();
    for holding in holdings.iter().filter(|one| !one.hold.is_pending()) {
        let main = holding.listener().filter(|_| holding.is_kept() && holding.hold.is_closed());
        let refuted = holding.listener().filter(|_| holding.hold == Hold::Refuted);
        let further = holding.further_addresses().map(|ip| SocketAddr::new(ip, holding.port()));
        found.extend(further.chain(refuted).map(|address| Claim { listener: at(holding, address), main }));
    }
    found.sort();
    found.dedup_by(|later, first| {
        (later.listener.0, &later.listener.1) == (first.listener.0, &first.listener.1)
    });
    found
}

/// Inbound listeners at the gossip addresses of the members that use mutual TLS and are not proved to be there now, after the time
/// of their last change of state. Sorted.
fn vacancies(view: &MembershipView) -> Vec<(Mono, SocketAddr)> {
    let listener = |member: &Arc<Member>| {
        let endpoint = member.facts.as_deref().filter(|facts| facts.secured)?.endpoint?;
        (endpoint.ip() == member.address.ip()).then_some((member.since, endpoint))
    };
    let is_taken = |one: &&Arc<Holding>| {
        one.hold.is_closed() && (is_here(one) || view.restarting.iter().any(|member| member.id == one.member))
    };
    let taken: FxHashSet<SocketAddr> =
        view.addresses.iter().filter(is_taken).filter_map(|one| one.listener()).collect();
    let mut found: Vec<_> =
        view.members.iter().filter_map(listener).filter(|(_, at)| !taken.contains(at)).collect();
    found.sort_unstable();
    found
}

/// Whether it is live, and has proved its address.
pub(crate) fn is_present(holding: &Holding) -> bool {
    holding.hold == Hold::Proved && is_here(holding)
}

fn is_here(holding: &Holding) -> bool {
    holding.whereabouts == Whereabouts::Here
}

fn at(holding: &Holding, address: SocketAddr) -> SidecarListener {
    (address, Arc::clone(&holding.facts.service), holding.facts.tags.get(PORTS_TAG).map(Box::from))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::build::members::tests::{facts, holding, member};
    use outrigger_membership::{Facts, Routable};
    use outrigger_snapshot::KubernetesService;
    use outrigger_types::{
        ALT_ADDRESS, DISPOSABLE_TAG, Tags,
        kubernetes::{Pod, PodState, Service},
    };

    /// A member of `service` that has proved 10.0.0.`host`, and announces the endpoint 10.0.0.1:1.
    fn held(service: &str, host: u8, tags: &[(&str, &str)]) -> Holding {
        let tags = Tags::new(tags.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        let member =
            member(service.len() as u64, Routable::Yes, Facts { secured: true, tags, ..facts(service, 1) });
        Holding { address: ([10, 0, 0, host], 7946).into(), ..holding(&member).unwrap() }
    }

    fn away(holding: Holding) -> Holding {
        Holding { whereabouts: Whereabouts::default(), ..holding }
    }

    fn derived(holdings: Vec<Holding>, services: Option<&KubernetesServices>) -> MemberAddresses {
        let addresses = holdings.into_iter().map(Arc::new).collect();
        member_addresses(&MembershipView { addresses, ..MembershipView::default() }, services)
    }

    fn texts<'a>(found: impl IntoIterator<Item = &'a SidecarListener>) -> Vec<String> {
        found.into_iter().map(|(address, service, _)| format!("{service} {address}")).collect()
    }

    #[test]
    fn every_address_at_which_a_member_was_not_met_is_a_claim() {
        let owner = held("api", 1, &[(ALT_ADDRESS, "10.0.0.7")]);
        for claimant in [held("batch", 66, &[]), Holding { hold: Hold::Refuted, ..held("batch", 1, &[]) }] {
            let found = derived(vec![owner.clone(), claimant], None);
            assert_eq!(texts(&found.sidecars), ["api 10.0.0.1:1"]);
            let claims = found.claims.iter().map(|claim| &claim.listener);
            assert_eq!(texts(claims), ["batch 10.0.0.1:1", "api 10.0.0.7:1"]);
            assert!(found.claims.iter().all(|claim| claim.main.is_none()));
        }
    }

    #[test]
    fn a_strict_member_that_is_away_keeps_all_its_addresses_except_for_its_open_ports() {
        let strict = held("api", 1, &[(ALT_ADDRESS, "10.0.0.7"), (PORTS_TAG, "all 8080 15020 open 9100")]);
        assert_eq!(derived(vec![strict.clone()], None).open, []);
        let found = derived(vec![away(strict)], None);
        assert_eq!(texts(&found.sidecars), ["api 10.0.0.1:1"]);
        assert_eq!(found.claims[0].main, Some(([10, 0, 0, 1], 1).into()));
        assert_eq!(found.open, [([10, 0, 0, 7], 9100).into(), ([10, 0, 0, 1], 9100).into()]);
    }

    #[test]
    fn a_member_that_is_away_gives_way_to_one_that_is_there_and_opens_none_of_its_ports() {
        let before = away(held("batch", 1, &[(PORTS_TAG, "all 8080 open 6379")]));
        let found = derived(vec![before, held("api", 1, &[])], None);
        assert_eq!((texts(&found.sidecars), found.open), (vec!["api 10.0.0.1:1".to_owned()], Vec::new()));
    }

    #[test]
    fn the_cluster_opens_the_address_of_a_dead_pod_but_not_that_of_a_lasting_machine() {
        let pods = vec![Pod::new([10, 0, 0, 1].into(), vec![8080], PodState::Ready)];
        let service = KubernetesService::new("prod", "plain", Service { pods, ..Service::default() });
        let services = KubernetesServices::new([&Arc::new(service)]);
        let tags = [(PORTS_TAG, "all 0"), (DISPOSABLE_TAG, "pod")];
        let closed = |holding| derived(vec![holding], Some(&services)).sidecars.len();
        let cases = [away(held("api", 1, &tags)), held("api", 1, &tags), away(held("api", 1, &tags[..1]))];
        assert_eq!(cases.map(closed), [0, 1, 1]);
    }
}
