//! The members as targets for the HTTP service discovery of Prometheus.

use std::{collections::BTreeMap, net::SocketAddr};

use outrigger_api::sidecar::{ScrapeTarget, ScrapeTargets};
use outrigger_membership::{Facts, Member, MemberState, MembershipView};
use outrigger_types::{CollectMap as _, METRICS_TAG, usual_metrics_address};

/// The target of `member`; `None` if other machines cannot reach its metrics.
pub fn scrape_target(member: &Member) -> Option<ScrapeTarget> {
    let facts = member.facts.as_deref()?;
    Some(target(metrics_address(member.address, facts)?, facts))
}

/// The members that have proved their service and have not left. Those that are expected back stay, so that their `up` is 0: a server
/// has a list of these, `absent`, and any other sidecar takes the dead ones that are not disposable.
pub(super) fn scrape_targets(view: &MembershipView, absent: Option<&[ScrapeTarget]>) -> ScrapeTargets {
    let is_expected =
        |one: &Member| absent.is_none() && one.facts.as_ref().is_some_and(|facts| !facts.is_disposable());
    let is_listed = |one: &Member| {
        (one.is_identified || view.own == Some(one.id))
            && (one.state.is_live() || (one.state == MemberState::Dead && is_expected(one)))
            && !view.is_replaced(one)
    };
    let mut members: Vec<_> = view.members.iter().filter(|one| is_listed(one)).collect();
    // A live member replaces one that had the address before, unless it only claims the address.
    members.sort_by_key(|member| {
        let address = member.facts.as_deref().and_then(|facts| metrics_address(member.address, facts));
        (
            address.is_some_and(|address| view.is_at(member, address.ip())),
            member.state.is_live(),
            member.since,
        )
    });
    let by_address: BTreeMap<_, _> = members
        .into_iter()
        .filter_map(|member| {
            let facts = member.facts.as_deref()?;
            Some((metrics_address(member.address, facts)?, facts))
        })
        .collect_map();
    let mut listed: Vec<_> = by_address.into_iter().map(|(address, facts)| target(address, facts)).collect();
    for machine in absent.unwrap_or_default() {
        if listed.iter().all(|one| one.targets != machine.targets) {
            listed.push(machine.clone());
        }
    }
    ScrapeTargets(listed)
}

fn metrics_address(gossip: SocketAddr, facts: &Facts) -> Option<SocketAddr> {
    let Some(tag) = facts.tags.get(METRICS_TAG) else { return Some(usual_metrics_address(gossip)) };
    tag.parse().map(|port| SocketAddr::new(gossip.ip(), port)).or_else(|_| tag.parse()).ok()
}

fn target(address: SocketAddr, facts: &Facts) -> ScrapeTarget {
    let labels =
        [("service", Some(&*facts.service)), ("node", Some(&*facts.node)), ("zone", facts.tags.zone())];
    let labels = labels.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?.to_owned())));
    ScrapeTarget { targets: vec![address.to_string()], labels: labels.collect_map() }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use outrigger_membership::{AppProtocol, Health, MemberId, Routable};
    use outrigger_types::{DISPOSABLE_TAG, Mono, Tags};

    fn member(node: &str, address: &str, state: MemberState, tag: (&str, &str)) -> Member {
        let facts = Facts {
            node: node.into(),
            service: "api".into(),
            endpoint: None,
            speaks: AppProtocol::Auto,
            secured: true,
            weight: 1,
            tags: Tags::new([(tag.0.to_owned(), tag.1.to_owned())]),
            health: Health::Healthy,
            store: None,
            is_draining: false,
            load: 0,
            version: "0.3.0".into(),
            keys: Vec::new(),
        };
        Member {
            id: MemberId(1),
            generation: 1,
            incarnation: 0,
            address: address.parse().unwrap(),
            state,
            since: Mono::ZERO,
            is_identified: true,
            is_confirmed: true,
            routable: Routable::No,
            facts: Some(Arc::new(facts)),
            accusers: Vec::new(),
            round_trip: None,
        }
    }

    #[test]
    fn each_member_with_metrics_is_one_target_at_their_address() {
        use MemberState::{Alive, Dead, Left};
        let zone = ("zone", "a");
        let members = [
            member("offset", "10.0.0.1:8046", Alive, zone),
            member("earlier", "10.0.0.1:8046", Dead, zone),
            member("lost", "10.0.0.2:7946", Dead, (METRICS_TAG, "9100")),
            member("elsewhere", "10.0.0.3:7946", Alive, (METRICS_TAG, "[fd00::3]:15020")),
            member("claimant", "10.0.0.7:7946", Alive, (METRICS_TAG, "10.0.0.2:9100")),
            member("closed", "10.0.0.4:7946", Alive, (METRICS_TAG, "none")),
            member("spot", "10.0.0.9:7946", Dead, (DISPOSABLE_TAG, "yes")),
            member("gone", "10.0.0.5:7946", Left, zone),
            Member { is_identified: false, ..member("fake", "10.0.0.6:7946", Alive, zone) },
        ];
        let view = MembershipView { members: members.map(Arc::new).into(), ..MembershipView::default() };
        let expected = json!([
            { "targets": ["10.0.0.1:15120"], "labels": { "service": "api", "node": "offset", "zone": "a" } },
            { "targets": ["10.0.0.2:9100"], "labels": { "service": "api", "node": "lost" } },
            { "targets": ["[fd00::3]:15020"], "labels": { "service": "api", "node": "elsewhere" } },
        ]);
        assert_eq!(json!(scrape_targets(&view, None)), expected);

        // A server knows by its list which of the dead are expected back.
        let view = MembershipView { members: view.members[..4].to_vec(), ..MembershipView::default() };
        let listed = json!({ "targets": ["10.0.0.8:15020"], "labels": { "service": "api", "node": "absent", "zone": "a" } });
        let absent = ["10.0.0.1:8046", "10.0.0.8:7946"]
            .map(|address| scrape_target(&member("absent", address, Dead, zone)).unwrap());
        assert_eq!(json!(scrape_targets(&view, Some(&absent))), json!([expected[0], expected[2], listed]));
    }
}
