//! Single decisions of the guard. The replica is 1, and its disk has the mark 10.

use super::*;

const NOBODY: BTreeSet<u64> = BTreeSet::new();

fn at(seconds: u64) -> Mono {
    Mono::ZERO.after(Duration::from_secs(seconds))
}

fn entry(number: u64, node: u64, index: u64) -> Position {
    Position { term: Term { number, node }, index }
}

/// A follower of 2 in term 4.
fn standing(index: u64, voters: &[u64]) -> Standing {
    let (last, voters) = (entry(4, 2, index), vec![voters.iter().copied().collect()]);
    Standing { vote: last.term, last: Some(last), applied: None, committed_voters: voters.clone(), voters }
}

fn heard(answers: &[(u64, u64, &Standing)]) -> Guard {
    let mut guard = Guard::after_restart(1, 10);
    for (from, mark, standing) in answers {
        guard.hear(*from, Some(Answer { mark: *mark, standing: (*standing).clone() }));
    }
    guard
}

fn floor_at(guard: &mut Guard, own: &Standing, seconds: u64) -> Option<Floor> {
    guard.advance(own, &NOBODY, &NOBODY, at(seconds));
    guard.floor()
}

#[test]
fn a_restart_of_all_servers_waits_for_nothing_but_their_answers() {
    let own = standing(7, &[1, 2, 3]);
    assert_eq!(floor_at(&mut heard(&[]), &own, 1000), None);
    assert_eq!(floor_at(&mut heard(&[(2, 10, &own), (3, 9, &own)]), &own, 0), Some(Floor::default()));
}

#[test]
fn two_of_three_go_on_after_a_while_or_when_the_third_is_gone() {
    let own = standing(7, &[1, 2, 3]);
    let mut guard = heard(&[(3, 10, &own)]);
    assert_eq!([50, 52, 53].map(|now| floor_at(&mut guard, &own, now).is_some()), [false, false, true]);
    let mut guard = heard(&[(3, 10, &own)]);
    guard.advance(&own, &NOBODY, &[2].into(), at(0));
    assert!(guard.floor().is_some());
}

#[test]
fn a_later_mark_makes_it_wait_for_the_third_and_then_for_its_log() {
    let (own, leader) = (standing(7, &[1, 2, 3]), standing(9, &[1, 2, 3]));
    let mut guard = heard(&[(3, 11, &own)]);
    for now in [0, 1000] {
        guard.advance(&own, &NOBODY, &[2].into(), at(now));
        assert_eq!((guard.floor(), guard.next_mark()), (None, None));
    }
    guard.hear(2, Some(Answer { mark: 15, standing: leader.clone() }));
    for now in [1000, 2000] {
        assert_eq!(floor_at(&mut guard, &own, now), Some(Floor { vote: leader.vote, last: leader.last }));
        assert_eq!((guard.is_rolled_back(), guard.next_mark()), (true, None));
    }
    assert_eq!(floor_at(&mut guard, &leader, 2000), Some(Floor::default()));
    assert_eq!((guard.is_rolled_back(), guard.next_mark()), (false, Some(16)));
}

#[test]
fn without_evidence_the_floor_ends_after_a_while() {
    let (own, leader) = (standing(7, &[1, 2, 3]), standing(9, &[1, 2, 3]));
    let mut guard = heard(&[(2, 10, &leader), (3, 10, &own)]);
    let floors = [0, 4, 5].map(|now| floor_at(&mut guard, &own, now).unwrap().last);
    assert_eq!(floors, [leader.last, leader.last, None]);
}

#[test]
fn a_late_witness_stops_a_replica_that_runs() {
    let (own, mut guard) = (standing(7, &[1, 2, 3]), Guard::without_past(1, 10));
    guard.hear(2, Some(Answer { mark: 10, standing: own.clone() }));
    assert!(floor_at(&mut guard, &own, 0).is_some());
    guard.hear(2, Some(Answer { mark: 11, standing: own.clone() }));
    assert_eq!(floor_at(&mut guard, &own, 0), None);
}

#[test]
fn the_voters_of_the_longest_log_count_and_not_those_on_the_old_disk() {
    let (own, later) = (standing(7, &[1, 2, 3]), standing(90, &[1, 2, 4]));
    let mut guard = heard(&[(2, 11, &later), (3, 11, &own)]);
    assert_eq!(floor_at(&mut guard, &own, 0), None);
    guard.hear(4, Some(Answer { mark: 11, standing: later.clone() }));
    assert_eq!(floor_at(&mut guard, &own, 0).unwrap().last, later.last);
}

#[test]
fn a_change_of_voters_that_is_not_committed_needs_answers_from_both_sets() {
    let own = standing(7, &[1, 2, 3]);
    let growing = Standing { committed_voters: own.voters.clone(), ..standing(8, &[1, 2, 3, 4]) };
    assert_eq!(floor_at(&mut heard(&[(2, 11, &growing), (4, 11, &growing)]), &own, 0), None);
}

#[test]
fn of_five_voters_three_others_are_enough_if_the_leader_is_one_of_them() {
    let own = standing(7, &[1, 2, 3, 4, 5]);
    let is_enough = |nodes: [u64; 3]| floor_at(&mut heard(&nodes.map(|node| (node, 11, &own))), &own, 0);
    assert_eq!([[2, 3, 4], [3, 4, 5]].map(|nodes| is_enough(nodes).is_some()), [true, false]);
}

#[test]
fn an_entry_that_only_a_standby_has_binds_nobody() {
    let (own, standby) = (standing(7, &[1, 2, 3]), standing(8, &[1, 2, 3]));
    let mut guard = heard(&[(2, 10, &own), (3, 10, &own), (4, 10, &standby)]);
    assert_eq!(floor_at(&mut guard, &own, 0), Some(Floor::default()));
}

#[test]
fn an_only_voter_waits_a_moment_and_longer_if_it_knows_of_other_servers() {
    let own = standing(7, &[1]);
    let mut guard = heard(&[]);
    assert_eq!([0, 1, 2].map(|now| floor_at(&mut guard, &own, now).is_some()), [false, false, true]);
    let mut guard = heard(&[]);
    let takes_part = [0, 2, 3].map(|now| {
        guard.advance(&own, &[2].into(), &NOBODY, at(now));
        guard.floor().is_some()
    });
    assert_eq!(takes_part, [false, false, true]);
}

#[test]
fn servers_of_an_earlier_release_do_not_delay_a_start() {
    let mut guard = heard(&[]);
    guard.hear(2, None);
    guard.hear(3, None);
    assert!(floor_at(&mut guard, &standing(7, &[1, 2, 3]), 0).is_some());
}

#[test]
fn a_replica_does_not_campaign_again_in_a_term_that_it_may_have_led() {
    let last = entry(4, 1, 7);
    let floor = Floor { vote: last.term, last: Some(last) };
    assert!(!floor.may_campaign(last.term, floor.last));
    assert!(floor.may_campaign(Term { number: 5, node: 1 }, floor.last));
}

#[test]
fn entries_contradict_each_other_if_their_terms_and_indexes_disagree() {
    let others = [(4, 2, 7), (4, 2, 6), (3, 9, 6), (5, 1, 8), (4, 3, 7), (3, 2, 7), (3, 2, 8), (5, 2, 6)];
    let found = others.map(|(term, node, index)| entry(4, 2, 7).contradicts(entry(term, node, index)));
    assert_eq!(found, [false, false, false, false, true, true, true, true]);
}
