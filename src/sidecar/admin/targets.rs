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
///
/// Members of one host that name the same port are all listed: nothing shows which of them has it.
pub(super) fn scrape_targets(view: &MembershipView, absent: Option<&[ScrapeTarget]>) -> ScrapeTargets {
    let is_expected =
        |one: &Member| absent.is_none() && one.facts.as_ref().is_some_and(|facts| !facts.is_disposable());
    let mut by_address: BTreeMap<SocketAddr, Vec<(&Member, &Facts)>> = BTreeMap::new();
    for member in &view.members {
        let is_listed = (member.is_identified || view.own == Some(member.id))
            && (member.state.is_live() || (member.state == MemberState::Dead && is_expected(member)))
            && !view.is_replaced(member);
        if let Some(facts) = member.facts.as_deref().filter(|_| is_listed)
            && let Some(address) = metrics_address(member.address, facts)
        {
            by_address.entry(address).or_default().push((member, facts));
        }
    }
    let mut listed = Vec::new();
    for (address, members) in &by_address {
        let is_there = |member: &Member| view.is_at(member, address.ip());
        let gives_way = |one: &Member, other: &Member| {
            // One that has ended, to the next process at its gossip address.
            let is_succeeded = one.address == other.address
                && !one.state.is_live()
                && (other.state.is_live() || other.since > one.since);
            // One that only claims the IP address, to one that was met there.
            if is_there(one) == is_there(other) { is_succeeded } else { is_there(other) }
        };
        let kept = members.iter().filter(|(one, _)| !members.iter().any(|(other, _)| gives_way(one, other)));
        listed.extend(kept.map(|(_, facts)| target(*address, facts)));
    }
    let has_ended = |machine: &ScrapeTarget| {
        let address = machine.targets.first().and_then(|address| address.parse::<SocketAddr>().ok());
        let members = address.and_then(|address| by_address.get(&address));
        members.into_iter().flatten().any(|(member, facts)| {
            let is_successor =
                facts.tags.get(METRICS_TAG).is_none() && view.is_at(member, member.address.ip());
            is_successor || machine.labels.get("node").is_some_and(|node| **node == *facts.node)
        })
    };
    listed.extend(absent.unwrap_or_default().iter().filter(|machine| !has_ended(machine)).cloned());
    ScrapeTargets(listed)
}

fn metrics_address(gossip: SocketAddr, facts: &Facts) -> Option<SocketAddr> {
    let Some(tag) = facts.tags.get(METRICS_TAG) else { return Some(usual_metrics_address(gossip)) };
    tag.parse().map(|port| SocketAddr::new(gossip.ip(), port)).or_else(|_| tag.parse()).ok()
}

fn target(address: SocketAddr, facts: &Facts) -> ScrapeTarget {
    let labels = [
        ("service", Some(&*facts.service)),
        ("node", Some(&*facts.node)),
        ("zone", facts.tags.zone()),
        // Not `version`: in metrics, that is the version of the called service, or the release of the sidecar.
        ("app_version", facts.tags.version()),
    ];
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

    #[test]
    fn a_member_that_names_the_port_of_its_neighbour_does_not_displace_it() {
        let claimant = member("claimant", "10.0.0.1:8046", MemberState::Alive, (METRICS_TAG, "15020"));
        let claimant = Arc::new(Member { since: Mono::from_nanos(1), ..claimant });
        let nodes = |members: Vec<Arc<Member>>, absent: &[ScrapeTarget]| {
            let targets =
                scrape_targets(&MembershipView { members, ..MembershipView::default() }, Some(absent));
            targets.0.iter().map(|target| target.labels["node"].clone()).collect::<Vec<_>>()
        };
        for tag in [("zone", "a"), (METRICS_TAG, "15020")] {
            for state in [MemberState::Alive, MemberState::Dead] {
                let neighbour = Arc::new(member("neighbour", "10.0.0.1:7946", state, tag));
                let absent = [scrape_target(&neighbour).unwrap()];
                assert_eq!(nodes(vec![Arc::clone(&claimant)], &absent), ["claimant", "neighbour"]);
                assert_eq!(nodes(vec![Arc::clone(&claimant), neighbour], &absent), ["claimant", "neighbour"]);
            }
        }
    }
}
