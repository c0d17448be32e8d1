//! Members of the mesh as a document, and their counts. Pure; the caller provides view and time.

use std::collections::BTreeMap;

use outrigger_api::sidecar::{MemberCounts, MemberList, MeshMember};
use outrigger_membership::{Health, Member, MemberId, MemberState, MembershipView, Routable};
use outrigger_types::{CERTIFICATE_TAG, CollectMap as _, Mono};

/// All members, sorted by name; those without a known name come last.
pub fn member_list(view: &MembershipView, now: Mono) -> MemberList {
    let names: BTreeMap<MemberId, &str> = view
        .members
        .iter()
        .filter_map(|member| Some((member.id, &*member.facts.as_ref()?.node)))
        .collect_map();
    let mut members: Vec<&Member> = view.members.iter().map(AsRef::as_ref).collect();
    members.sort_by_key(|member| (!names.contains_key(&member.id), names.get(&member.id), member.id));
    MemberList {
        items: members.into_iter().map(|one| member(one, view, &names, now)).collect(),
        own: view.own.map(|id| id.to_string()),
        revision: view.revision,
        health_score: view.health_score,
        isolated: view.is_isolated,
    }
}

/// Number of members by state.
pub fn member_summary(view: &MembershipView) -> MemberCounts {
    MemberCounts {
        alive: view.count(MemberState::Alive),
        suspect: view.count(MemberState::Suspect),
        dead: view.count(MemberState::Dead),
        left: view.count(MemberState::Left),
        isolated: view.is_isolated,
    }
}

fn member(member: &Member, view: &MembershipView, names: &BTreeMap<MemberId, &str>, now: Mono) -> MeshMember {
    let accuser = |id: &MemberId| names.get(id).map_or_else(|| id.to_string(), |name| (*name).to_owned());
    let facts = member.facts.as_deref();
    let tag = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
    let announced_problem = facts.and_then(|facts| facts.tags.get(CERTIFICATE_TAG));
    let certificate_problem = view.is_revoked(member).then_some("revoked").or(announced_problem);
    MeshMember {
        id: member.id.to_string(),
        address: member.address.to_string(),
        state: member.state.as_str().to_owned(),
        since_seconds: now.since(member.since).as_secs_f64(),
        incarnation: member.incarnation,
        generation: member.generation,
        confirmed: member.is_confirmed,
        // No handshake with it succeeds.
        routable: routable(certificate_problem.map_or(member.routable, |_| Routable::No)).to_owned(),
        accusers: member.accusers.iter().map(accuser).collect(),
        round_trip_seconds: member.round_trip.map(|took| took.as_secs_f64()),
        node: facts.map(|facts| facts.node.to_string()),
        service: facts.map(|facts| facts.service.to_string()),
        endpoint: facts.and_then(|facts| facts.endpoint).map(|endpoint| endpoint.to_string()),
        zone: facts.and_then(|facts| facts.tags.zone()).map(str::to_owned),
        version: facts.map(|facts| facts.version.to_string()),
        tags: facts.map(|facts| facts.tags.iter().map(tag).collect_map()),
        weight: facts.map(|facts| facts.weight),
        health: facts.map(|facts| health(facts.health).to_owned()),
        certificate_problem: certificate_problem.map(str::to_owned),
        draining: facts.map(|facts| facts.is_draining),
        load: facts.map(|facts| facts.load),
    }
}

fn routable(routable: Routable) -> &'static str {
    match routable {
        Routable::Yes => "yes",
        Routable::Reduced => "thinned",
        Routable::LastResort => "last_resort",
        Routable::No => "no",
    }
}

fn health(health: Health) -> &'static str {
    match health {
        Health::Unchecked => "unchecked",
        Health::Healthy => "healthy",
        Health::Unhealthy => "unhealthy",
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use serde_json::json;

    use super::*;
    use outrigger_api::Document as _;
    use outrigger_membership::{AppProtocol, Facts};
    use outrigger_types::Tags;

    fn named(id: u64, node: &str) -> Member {
        let tags = [("zone", "a"), ("version", "v2")];
        let facts = Facts {
            node: node.into(),
            service: "api".into(),
            endpoint: Some(([10, 0, 0, 1], 15006).into()),
            speaks: AppProtocol::Auto,
            secured: true,
            weight: 3,
            tags: Tags::new(tags.map(|(name, value)| (name.to_owned(), value.to_owned()))),
            health: Health::Healthy,
            store: None,
            is_draining: true,
            load: 4,
            version: "0.1.0".into(),
            keys: vec![1],
        };
        Member { facts: Some(Arc::new(facts)), ..unnamed(id) }
    }

    fn unnamed(id: u64) -> Member {
        Member {
            id: MemberId(id),
            generation: 9,
            incarnation: 2,
            address: ([10, 0, 0, 1], 7946).into(),
            state: MemberState::Alive,
            since: Mono::from_nanos(1_000_000_000),
            is_identified: true,
            is_confirmed: true,
            routable: Routable::Yes,
            facts: None,
            accusers: Vec::new(),
            round_trip: None,
        }
    }

    fn view(members: Vec<Member>) -> MembershipView {
        let members = members.into_iter().map(Arc::new).collect();
        MembershipView {
            revision: 5,
            own: Some(MemberId(1)),
            members,
            health_score: 2,
            is_isolated: true,
            ..MembershipView::default()
        }
    }

    #[test]
    fn the_member_list_includes_every_field_of_a_member() {
        let suspected = Member {
            state: MemberState::Suspect,
            routable: Routable::Reduced,
            accusers: vec![MemberId(1), MemberId(0xabc)],
            round_trip: Some(Duration::from_micros(1_500)),
            ..named(2, "api-2")
        };
        let document =
            member_list(&view(vec![named(1, "api-1"), suspected]), Mono::from_nanos(3_500_000_000)).to_json();
        let expected = json!({
            "id": "0000000000000002",
            "node": "api-2",
            "service": "api",
            "address": "10.0.0.1:7946",
            "endpoint": "10.0.0.1:15006",
            "state": "suspect",
            "since_seconds": 2.5,
            "incarnation": 2,
            "generation": 9,
            "confirmed": true,
            "routable": "thinned",
            "accusers": ["api-1", "0000000000000abc"],
            "round_trip_seconds": 0.0015,
            "zone": "a",
            "version": "0.1.0",
            "tags": { "version": "v2", "zone": "a" },
            "weight": 3,
            "health": "healthy",
            "certificate_problem": null,
            "draining": true,
            "load": 4,
        });
        assert_eq!(document["items"][1], expected);
        let head =
            ["apiVersion", "kind", "own", "revision", "health_score", "isolated"].map(|key| &document[key]);
        assert_eq!(json!(head), json!(["v1", "MemberList", "0000000000000001", 5, 2, true]));
    }

    #[test]
    fn members_are_sorted_by_name_with_unnamed_ones_last() {
        let document =
            member_list(&view(vec![unnamed(1), named(2, "b"), named(3, "a")]), Mono::ZERO).to_json();
        let ids: Vec<_> = (0..3).map(|at| document["items"][at]["id"].as_str().unwrap()).collect();
        assert_eq!(ids, ["0000000000000003", "0000000000000002", "0000000000000001"]);
        let silent = document["items"][2].as_object().unwrap();
        assert!(silent["node"].is_null() && silent["draining"].is_null() && silent["tags"].is_null());
        assert_eq!(silent.len(), document["items"][0].as_object().unwrap().len());
    }

    #[test]
    fn a_summary_counts_each_state() {
        let dead = Member { state: MemberState::Dead, ..unnamed(3) };
        let document = member_summary(&view(vec![unnamed(1), unnamed(2), dead]));
        assert_eq!(
            json!(document),
            json!({ "alive": 2, "suspect": 0, "dead": 1, "left": 0, "isolated": true })
        );
    }

    #[test]
    fn a_keyring_command_names_the_absent_members_that_it_locks_out() {
        use outrigger_membership::{
            GossipKeyId,
            KeyringCommand::{Remove, Use},
        };
        let dead = |id, node| Member { state: MemberState::Dead, ..named(id, node) };
        let view = view(vec![named(1, "replaced"), dead(2, "replaced"), dead(3, "pay-2")]);
        let (old, new) = (GossipKeyId(1), GossipKeyId(2));
        let missed = [Use(new), Remove(old), Use(old), Remove(new)]
            .map(|command| crate::missed_by(&command, &view).concat());
        assert_eq!(missed, ["pay-2", "pay-2", "", ""]);
    }
}
