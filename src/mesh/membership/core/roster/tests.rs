//! Which members get requests, and when a node considers itself isolated.

use std::ops::RangeInclusive;

use super::*;
use crate::core::fact::{StoreRole, tests::facts};
use outrigger_types::Tags;

type RosterChange<T> = fn(&mut T);

const OWN: MemberId = MemberId(0);

fn at(seconds: u64) -> Mono {
    Mono::from_nanos(seconds * 1_000_000_000)
}

fn sight(state: MemberState) -> MemberStatus {
    MemberStatus {
        generation: 1,
        incarnation: 0,
        address: ([10, 0, 0, 1], 7946).into(),
        state,
        since: Mono::ZERO,
    }
}

fn record(id: u64, facts: Facts) -> FactRecord {
    FactRecord { id: MemberId(id), generation: 1, sequence: 1, has_left: false, said_at: 0, facts }
}

/// Returns a roster with the members 1 to `count`, all alive, without mTLS.
fn roster(count: u64) -> Roster {
    let mut roster = Roster::new(OWN, false);
    for id in 1..=count {
        roster.merge_facts(&record(id, client(&format!("n{id}"))));
        roster.set_status(MemberId(id), sight(MemberState::Alive), at(0));
    }
    roster
}

fn client(node: &str) -> Facts {
    Facts { store: None, ..facts(node) }
}

/// The same, with the members 1 to 3 as servers.
fn with_servers(count: u64) -> Roster {
    let mut roster = roster(count);
    for id in 1..=3 {
        roster.merge_facts(&FactRecord { sequence: 2, ..record(id, facts(&format!("n{id}"))) });
    }
    roster
}

/// Gives members a state, while packets arrive. Returns whether a node with the facts `own` is cut off then.
fn change(roster: &mut Roster, own: &Facts, ids: RangeInclusive<u64>, state: MemberState, now: u64) -> bool {
    roster.record_packet(at(now));
    for id in ids {
        roster.set_status(MemberId(id), sight(state), at(now));
        roster.update_isolation(own, at(now));
    }
    roster.is_isolated()
}

fn routable(roster: &Roster, id: u64, now: Mono) -> Routable {
    let id = MemberId(id);
    roster.routable(id, &roster.statuses[&id], now)
}

#[test]
fn only_followed_members_are_proved_and_kept_against_gossip() {
    let record = record(1, Facts { store: None, ..facts("n1") });
    let calling = Needs { services: [Arc::clone(&record.facts.service)].into(), ..Needs::default() };
    for (needs, is_followed) in [(Needs::default(), false), (calling, true)] {
        let mut roster = Roster::new(OWN, true);
        roster.merge_facts(&record);
        roster.set_status(record.id, sight(MemberState::Alive), at(0));
        roster.follow(Some(Arc::new(needs)));
        assert_eq!(roster.unconfirmed().count(), usize::from(is_followed));
        roster.confirm(sight(MemberState::Alive).address, &record, at(1));

        let facts = Facts { service: "other".into(), ..record.facts.clone() };
        roster.merge_facts(&FactRecord { sequence: 99, facts, ..record.clone() });
        roster.set_status(record.id, sight(MemberState::Dead), at(2));
        roster.trust_gossip_about_others();
        assert_eq!(roster.doubted(at(2), Duration::ZERO).count(), usize::from(is_followed));
        assert_eq!(roster.believed_status(record.id).unwrap().state.is_live(), is_followed);
    }
}

#[test]
fn routability_follows_member_state_and_facts() {
    let cases: [(&str, MemberState, RosterChange<FactRecord>, Routable); 7] = [
        ("alive", MemberState::Alive, |_| {}, Routable::Yes),
        ("suspect", MemberState::Suspect, |_| {}, Routable::Reduced),
        ("dead", MemberState::Dead, |_| {}, Routable::No),
        ("draining", MemberState::Alive, |record| record.facts.is_draining = true, Routable::LastResort),
        ("killed while draining", MemberState::Dead, |record| record.facts.is_draining = true, Routable::No),
        ("taking none", MemberState::Alive, |record| record.facts.endpoint = None, Routable::No),
        ("leaving", MemberState::Alive, |record| record.has_left = true, Routable::No),
    ];
    for (name, state, change, expected) in cases {
        let mut roster = roster(3);
        let mut record = FactRecord { sequence: 2, ..record(1, facts("n1")) };
        change(&mut record);
        roster.merge_facts(&record);
        roster.set_status(MemberId(1), sight(state), at(1));
        roster.update_isolation(&client("own"), at(1));
        assert_eq!(routable(&roster, 1, at(1)), expected, "{name}");
    }
}

#[test]
fn an_unauthenticated_member_is_not_routable() {
    let mut roster = Roster::new(OWN, true);
    roster.merge_facts(&record(1, facts("n1")));
    roster.set_status(MemberId(1), sight(MemberState::Alive), at(0));
    assert_eq!((routable(&roster, 1, at(0)), roster.unconfirmed().count()), (Routable::No, 1));
    roster.confirm(sight(MemberState::Alive).address, &record(1, facts("n1")), at(0));
    roster.locate(MemberId(1), sight(MemberState::Alive).address.ip());
    assert_eq!((routable(&roster, 1, at(0)), roster.unconfirmed().count()), (Routable::Yes, 0));
}

#[test]
fn a_member_has_its_address_only_after_a_connection_there_and_until_it_falls_silent() {
    let mut roster = with_proof();
    let alive = sight(MemberState::Alive);
    let has_address = |roster: &Roster| {
        let view = roster.view(&alive, &record(0, facts("own")), &|_| None, &BTreeMap::new(), at(0));
        let has_address = view.is_at(view.member(MemberId(1)).unwrap(), alive.address.ip());
        assert_eq!(roster.unconfirmed().count(), usize::from(!has_address), "otherwise it is called there");
        has_address
    };
    roster.locate(MemberId(1), [10, 0, 0, 66].into());
    assert!(!has_address(&roster));
    roster.locate(MemberId(1), alive.address.ip());
    roster.confirm(alive.address, &record(1, facts("n1")), at(1));
    assert!(has_address(&roster));
    roster.mark_silent(MemberId(1));
    roster.confirm(alive.address, &record(1, facts("n1")), at(2));
    assert!(!has_address(&roster));
}

/// Returns a roster with mTLS, whose member 1 has proved its facts.
fn with_proof() -> Roster {
    let mut roster = Roster::new(OWN, true);
    roster.merge_facts(&record(1, facts("n1")));
    roster.set_status(MemberId(1), sight(MemberState::Alive), at(0));
    roster.confirm(sight(MemberState::Alive).address, &record(1, facts("n1")), at(0));
    roster
}

/// How the view shows member 1, and whether that is to be asked.
fn shown(roster: &Roster, now: Mono) -> (Arc<Member>, bool) {
    let view =
        roster.view(&sight(MemberState::Alive), &record(0, facts("own")), &|_| None, &BTreeMap::new(), now);
    (
        Arc::clone(view.member(MemberId(1)).unwrap()),
        roster.doubted(now, Duration::from_millis(500)).count() == 1,
    )
}

#[test]
fn gossip_changes_the_facts_of_a_member_only_when_that_is_silent() {
    let changes: [(RosterChange<FactRecord>, Routable, bool); 6] = [
        (|record| record.facts.service = "other".into(), Routable::No, false),
        (|record| record.facts.endpoint = Some(([10, 0, 0, 9], 1).into()), Routable::No, true),
        (|record| record.facts.endpoint = None, Routable::No, true),
        (|record| record.facts.is_draining = true, Routable::LastResort, true),
        (|record| record.has_left = true, Routable::No, true),
        (
            |record| record.facts.tags = Tags::new([("version".to_owned(), "v9".to_owned())]),
            Routable::Yes,
            true,
        ),
    ];
    for (change, expected, stays_identified) in changes {
        let mut roster = with_proof();
        let (before, _) = shown(&roster, at(0));
        let mut next = FactRecord { sequence: 2, ..record(1, facts("n1")) };
        change(&mut next);
        assert!(roster.merge_facts(&next));
        assert_eq!(shown(&roster, at(1)), (Arc::clone(&before), true));
        roster.confirm(before.address, &record(1, facts("n1")), at(1));
        assert_eq!(shown(&roster, at(2)).0, before);

        roster.mark_silent(MemberId(1));
        let (after, _) = shown(&roster, at(2));
        assert_eq!((after.routable, after.is_identified), (expected, stays_identified));
        assert_eq!(after.facts.as_deref(), Some(&next.facts));
    }
}

#[test]
fn a_new_load_needs_no_connection() {
    let mut roster = with_proof();
    roster.merge_facts(&FactRecord { sequence: 2, ..record(1, Facts { load: 9, ..facts("n1") }) });
    let (member, is_asked) = shown(&roster, at(1));
    assert_eq!((member.facts.as_ref().unwrap().load, is_asked), (9, false));
}

#[test]
fn a_member_that_answers_is_neither_dead_nor_moved_nor_damped() {
    let (mut roster, alive) = (with_proof(), sight(MemberState::Alive));
    for second in 1..5 {
        let elsewhere = ([10, 0, 0, 66], 7946).into();
        roster.set_status(
            MemberId(1),
            MemberStatus { address: elsewhere, ..sight(MemberState::Dead) },
            at(second),
        );
        assert_eq!(shown(&roster, at(second)).0.state, MemberState::Suspect);
        assert_eq!(
            Vec::from_iter(roster.doubted(at(second), Duration::from_millis(500))),
            [(MemberId(1), alive.address)]
        );
        let now = at(second).after(Duration::from_millis(1));
        roster.confirm(alive.address, &record(1, facts("n1")), now);
        let (member, _) = shown(&roster, now);
        assert_eq!(
            (member.state, member.address, member.routable),
            (alive.state, alive.address, Routable::Yes)
        );
        roster.set_status(MemberId(1), alive, now);
    }
    roster.set_status(MemberId(1), sight(MemberState::Suspect), at(5));
    assert_eq!([5, 6].map(|second| shown(&roster, at(second)).1), [false, true]);
    roster.mark_silent(MemberId(1));
    roster.set_status(MemberId(1), sight(MemberState::Dead), at(7));
    let (member, is_asked) = shown(&roster, at(7));
    assert_eq!((member.state, member.routable, is_asked), (MemberState::Dead, Routable::No, false));
}

#[test]
fn neither_an_overtaken_answer_nor_another_service_replaces_a_proof() {
    let (mut roster, address) = (with_proof(), sight(MemberState::Alive).address);
    let draining = FactRecord { sequence: 2, ..record(1, Facts { is_draining: true, ..facts("n1") }) };
    let foreign = FactRecord { sequence: 3, ..record(1, Facts { service: "other".into(), ..facts("n1") }) };
    for answer in [&draining, &record(1, facts("n1")), &foreign] {
        roster.confirm(address, answer, at(1));
        roster.merge_facts(answer);
        assert_eq!(shown(&roster, at(1)).0.facts.as_deref(), Some(&draining.facts));
    }
}

#[test]
fn the_role_of_a_server_changes_only_when_the_member_has_presented_it() {
    let server = facts("n1").store.unwrap();
    let (client, moved) = (StoreRole { is_server: false, ..server }, ([10, 0, 0, 66], 7947).into());
    let changes = [
        (server, Some(StoreRole { founded: Some(7), ..server })),
        (server, Some(StoreRole { address: moved, ..server })),
        (server, Some(client)),
        (server, None),
        (client, Some(server)),
    ];
    for (before, after) in changes {
        let (mut roster, alive) = (Roster::new(OWN, true), sight(MemberState::Alive));
        let state = |roster: &Roster| {
            let view = roster.view(&alive, &record(0, facts("own")), &|_| None, &BTreeMap::new(), at(0));
            (view.member(MemberId(1)).unwrap().facts.as_ref().unwrap().store, roster.unconfirmed().count())
        };
        let first = record(1, Facts { store: Some(before), ..facts("n1") });
        roster.merge_facts(&first);
        roster.set_status(MemberId(1), alive, at(0));
        roster.confirm(alive.address, &first, at(0));
        let next = FactRecord { sequence: 2, ..record(1, Facts { store: after, ..facts("n1") }) };
        assert!(roster.merge_facts(&next));
        assert_eq!(state(&roster).0, Some(before));
        roster.mark_silent(MemberId(1));
        assert_eq!(state(&roster), (Some(before), 1));
        roster.confirm(alive.address, &next, at(1));
        roster.locate(MemberId(1), alive.address.ip());
        assert_eq!(state(&roster), (after, 0));
    }
}

#[test]
fn older_facts_are_ignored() {
    let mut roster = roster(1);
    let newer = FactRecord { sequence: 5, ..record(1, facts("new")) };
    assert!(roster.merge_facts(&newer));
    assert!(!roster.merge_facts(&newer) && !roster.merge_facts(&record(1, facts("old"))));
    assert!(roster.merge_facts(&FactRecord { generation: 2, sequence: 1, ..record(1, facts("later")) }));
}

#[test]
fn losing_most_members_at_once_means_isolation() {
    let mut roster = roster(5);
    let mut lose = |id: u64, state, now| {
        roster.record_packet(at(now));
        roster.set_status(MemberId(id), sight(state), at(now));
        roster.update_isolation(&client("own"), at(now))
    };
    assert_eq!([lose(1, MemberState::Dead, 1), lose(2, MemberState::Dead, 2)], [None, None]);
    assert_eq!(lose(3, MemberState::Dead, 3), Some(true));
    assert_eq!(lose(4, MemberState::Dead, 90), None);
    assert_eq!(lose(4, MemberState::Alive, 91), None);
    assert_eq!(lose(3, MemberState::Alive, 91), Some(false));
}

#[test]
fn members_dying_one_by_one_while_no_packets_arrive_means_isolation() {
    let mut roster = roster(30);
    roster.record_packet(at(1));
    let mut transitions = Vec::new();
    for id in 1..=30 {
        roster.set_status(MemberId(id), sight(MemberState::Dead), at(10 * id));
        transitions.extend(roster.update_isolation(&client("own"), at(10 * id)));
    }
    assert_eq!(transitions, [true]);
    assert!((1..=30).all(|id| routable(&roster, id, at(301)) == Routable::LastResort));
}

#[test]
fn whoever_reaches_the_servers_is_not_cut_off_however_often_most_members_die() {
    let (mut roster, own) = (with_servers(3), client("own"));
    for round in 1..=50 {
        let (ids, now) = (round * 20..=round * 20 + 19, round * 15);
        change(&mut roster, &own, ids.clone(), MemberState::Alive, now);
        ids.clone().for_each(|id| assert!(roster.merge_facts(&record(id, client("task")))));
        change(&mut roster, &own, 1..=2, MemberState::Suspect, now + 5);
        assert!(!change(&mut roster, &own, ids.clone(), MemberState::Dead, now + 6), "round {round}");
        assert!(ids.into_iter().all(|id| routable(&roster, id, at(now + 6)) == Routable::No));
        change(&mut roster, &own, 1..=2, MemberState::Alive, now + 7);
    }
    // Those that died while the servers were in reach do not make a later loss look larger.
    assert!(!change(&mut roster, &own, 1..=1, MemberState::Dead, 900));
    assert!(change(&mut roster, &own, 2..=3, MemberState::Dead, 901));
    assert_eq!(routable(&roster, 1000, at(901)), Routable::No);
}

#[test]
fn a_node_is_cut_off_once_most_servers_turn_out_to_be_among_the_lost() {
    let (mut roster, own) = (with_servers(20), client("own"));
    assert!(!change(&mut roster, &own, 6..=20, MemberState::Dead, 1));
    assert!(!change(&mut roster, &own, 1..=1, MemberState::Dead, 30));
    assert!(change(&mut roster, &own, 2..=2, MemberState::Dead, 40));
    assert_eq!(routable(&roster, 6, at(40)), Routable::LastResort);
    assert!(!change(&mut roster, &own, 2..=2, MemberState::Alive, 50));
}

#[test]
fn servers_that_were_not_probed_do_not_count_while_no_packet_arrives() {
    let mut roster = with_servers(20);
    (4..=20).for_each(|id| roster.set_status(MemberId(id), sight(MemberState::Dead), at(30)));
    assert_eq!(roster.update_isolation(&client("own"), at(30)), Some(true));
    roster.record_packet(at(31));
    assert_eq!(roster.update_isolation(&client("own"), at(31)), Some(false));
}

#[test]
fn the_only_server_is_never_cut_off_but_one_of_several_is() {
    assert!(!change(&mut roster(20), &facts("own"), 1..=20, MemberState::Dead, 1));
    assert!(change(&mut with_servers(20), &facts("own"), 1..=20, MemberState::Dead, 1));
}

#[test]
fn the_roster_holds_the_member_limit_including_the_local_node() {
    let all = MAX_MEMBERS as u64;
    let mut full = roster(all);
    assert_eq!((full.free_slots(), full.status_of(MemberId(all)).is_some()), (0, false));
    full.set_status(MemberId(1), sight(MemberState::Dead), at(1));
    assert_eq!(full.gone().map(|(id, _)| id).collect::<Vec<_>>(), [MemberId(1)]);
    full.remove(MemberId(1), 1);
    full.set_status(MemberId(all), sight(MemberState::Alive), at(2));
    assert_eq!((full.free_slots(), full.status_of(MemberId(all)).is_some()), (0, true));
}

#[test]
fn dropping_facts_of_non_members_frees_space_for_new_facts() {
    let mut roster = Roster::new(OWN, false);
    (1..=MAX_MEMBERS as u64).for_each(|id| assert!(roster.merge_facts(&record(id, facts("n")))));
    roster.set_status(MemberId(1), sight(MemberState::Alive), at(0));
    assert!(!roster.merge_facts(&record(u64::MAX, facts("last"))));
    roster.drop_orphans();
    assert!(roster.merge_facts(&record(u64::MAX, facts("last"))));
    assert!(roster.record(MemberId(1)).is_some() && roster.record(MemberId(2)).is_none());
}

#[test]
fn members_dying_again_after_a_retraction_do_not_cause_isolation() {
    let mut roster = roster(3);
    for (state, now, expected) in [
        (MemberState::Dead, 1, Some(true)),
        (MemberState::Suspect, 60, Some(false)),
        (MemberState::Dead, 70, None),
    ] {
        roster.record_packet(at(now));
        (1..=3).for_each(|id| roster.set_status(MemberId(id), sight(state), at(now)));
        assert_eq!(roster.update_isolation(&client("own"), at(now)), expected, "{now} s");
        roster.mark_retracted((1..=3).map(MemberId));
    }
}

#[test]
fn members_lost_during_isolation_are_routable_as_a_last_resort() {
    let mut roster = roster(2);
    for id in [1, 2] {
        roster.set_status(MemberId(id), sight(MemberState::Dead), at(1));
        roster.update_isolation(&client("own"), at(1));
    }
    assert_eq!(routable(&roster, 1, at(1)), Routable::LastResort);
}

#[test]
fn members_dying_one_by_one_while_packets_arrive_is_not_isolation() {
    let mut roster = roster(5);
    for id in 1..=5 {
        roster.record_packet(at(id * 60));
        roster.set_status(MemberId(id), sight(MemberState::Dead), at(id * 60));
        assert_eq!(roster.update_isolation(&client("own"), at(id * 60)), None);
    }
}

#[test]
fn graceful_leaves_do_not_cause_isolation() {
    let mut roster = roster(3);
    for id in 1..=3 {
        roster.set_status(MemberId(id), sight(MemberState::Left), at(1));
        assert_eq!(roster.update_isolation(&client("own"), at(1)), None);
    }
}

#[test]
fn a_flapping_member_gets_reduced_traffic_for_a_while() {
    let mut roster = roster(3);
    for round in 0..3 {
        roster.set_status(MemberId(1), sight(MemberState::Dead), at(round * 4));
        roster.set_status(MemberId(1), sight(MemberState::Alive), at(round * 4 + 2));
    }
    assert_eq!(routable(&roster, 1, at(11)), Routable::Reduced);
    assert_eq!(routable(&roster, 1, at(120)), Routable::Yes);
}

#[test]
fn only_an_alive_member_holds_its_node_name() {
    let mut roster = roster(2);
    assert_eq!(roster.find_by_name("n1", MemberId(9)).map(|(id, _)| id), Some(MemberId(1)));
    assert_eq!(roster.find_by_name("n1", MemberId(1)), None);
    roster.set_status(MemberId(1), sight(MemberState::Suspect), at(1));
    assert_eq!(roster.find_by_name("n1", MemberId(9)), None);
}

#[test]
fn a_name_stays_with_the_member_that_had_it_first() {
    let mut roster = roster(2);
    assert!(!roster.had_name_first(MemberId(2), "n1", MemberId(1)));
    roster.record_packet(at(1));
    roster.merge_facts(&FactRecord { sequence: 2, ..record(2, facts("n1")) });
    roster.record_packet(at(2));
    roster.merge_facts(&FactRecord { generation: 2, ..record(1, facts("n1")) });
    assert!(roster.had_name_first(MemberId(1), "n1", MemberId(2)));
    assert!(!roster.had_name_first(MemberId(2), "n1", MemberId(1)));
}
