//! What a track record makes of answers, failures and silence.

use super::*;

fn at(millis: u64) -> Mono {
    Mono::from_nanos((1000 + millis) * 1_000_000)
}

fn begin(record: &TrackRecord, millis: u64, is_usual: bool) -> Attempt {
    record.begin(at(millis), is_usual)
}

fn succeed(record: &TrackRecord, from: u64, to: u64) {
    record.answer(begin(record, from, true), at(to));
    record.settle(Outcome::Success, at(from), at(to));
}

fn fail(record: &TrackRecord, millis: u64) {
    record.withdraw(begin(record, millis, true));
    record.settle(Outcome::GatewayError, at(millis), at(millis));
}

fn cost(record: &TrackRecord, millis: u64) -> f32 {
    record.standing(at(millis)).cost_beside(&Standing::steady(0.001))
}

#[test]
fn one_long_poll_costs_nothing_while_it_waits_or_afterwards() {
    let record = TrackRecord::default();
    let poll = begin(&record, 0, false);
    assert!(cost(&record, 5000) < 1.01);
    record.answer(poll, at(20_000));
    assert!(cost(&record, 20_000) < 1.01);
    assert_eq!(record.caution(at(20_000)), Caution::None);
}

#[test]
fn long_polls_that_end_together_do_not_count_beside_short_requests() {
    let record = TrackRecord::default();
    let polls: Vec<_> = (0..50).map(|millis| begin(&record, millis, false)).collect();
    succeed(&record, 100, 101);
    for poll in polls {
        record.answer(poll, at(20_000));
    }
    assert!(cost(&record, 20_000) < 1.01);
    assert!(record.mean() < Some(Duration::from_millis(2)));
}

#[test]
fn an_endpoint_is_slow_after_several_slow_answers_and_fast_after_one_fast_answer() {
    let record = TrackRecord::default();
    (0..6).for_each(|turn| succeed(&record, turn * 200, turn * 200 + 200));
    assert!(cost(&record, 1200) > 10.0);
    succeed(&record, 1200, 1201);
    assert!(cost(&record, 1201) < 1.01);
}

#[test]
fn two_failures_raise_a_doubt_that_a_success_ends_but_the_caution_stays() {
    let record = TrackRecord::default();
    fail(&record, 0);
    assert_eq!((record.is_in_doubt(at(0)), record.caution(at(0))), (false, Caution::None));
    fail(&record, 1);
    assert!(record.is_in_doubt(at(1)) && cost(&record, 1) > 15.0);
    assert!(cost(&record, 4000) < 1.01, "it is tried again");
    succeed(&record, 4000, 4001);
    assert_eq!((record.is_in_doubt(at(4001)), record.caution(at(4001))), (false, Caution::Status));
    assert_eq!(record.caution(at(31_000)), Caution::None);
}

#[test]
fn an_endpoint_rests_after_three_lost_requests_and_again_after_each_failed_test() {
    let record = TrackRecord::default();
    (0..2).for_each(|millis| fail(&record, millis));
    assert!(!record.needs_rest(at(2)));
    fail(&record, 2000);
    assert!(record.needs_rest(at(21_999)) && !record.needs_rest(at(22_000)));
    fail(&record, 22_000);
    assert!(record.needs_rest(at(41_999)));
    succeed(&record, 42_000, 42_001);
    assert!(!record.needs_rest(at(42_001)));
}

#[test]
fn a_stalled_endpoint_rests_but_not_one_that_refuses_or_answers_500() {
    let [stalled, refusing, erring] = [(); 3].map(|()| TrackRecord::default());
    for millis in 0..3 {
        begin(&stalled, millis, true);
        fail(&refusing, millis);
        refusing.note_refused();
        erring.settle(Outcome::ServerError, at(millis), at(millis));
    }
    assert_eq!([stalled, refusing, erring].map(|one| one.needs_rest(at(5000))), [true, false, false]);
}

#[test]
fn an_endpoint_that_has_left_two_requests_unanswered_for_seconds_rests_until_it_answers() {
    let record = TrackRecord::default();
    record.give_up(begin(&record, 0, true), at(4000));
    assert!(!record.needs_rest(at(4000)));
    let second = begin(&record, 4000, true);
    assert!(record.needs_rest(at(4001)));
    record.answer(second, at(4002));
    assert!(!record.needs_rest(at(4002)));
}

#[test]
fn usual_requests_are_overdue_after_a_second_also_if_their_clients_leave() {
    let record = TrackRecord::default();
    let poll = begin(&record, 0, false);
    succeed(&record, 1, 2);
    for millis in [5000, 5100] {
        record.give_up(begin(&record, millis, true), at(millis + 300));
    }
    assert!(!record.is_in_doubt(at(5900)));
    record.answer(poll, at(6000));
    assert_eq!((record.is_in_doubt(at(6000)), record.caution(at(6000))), (true, Caution::Whole));
}

#[test]
fn an_endpoint_is_down_only_if_others_answer_what_it_fails() {
    let record = TrackRecord::default();
    (0..7).for_each(|millis| fail(&record, millis));
    assert!(record.cannot_serve(true, at(7)) && !record.cannot_serve(false, at(7)));
    fail(&record, 10_000);
    assert!(record.cannot_serve(false, at(10_000)) && !record.is_down(at(10_000)));
    for millis in [11_000, 14_000] {
        assert!(!record.is_down(at(millis)));
        fail(&record, millis);
        record.note_outdone(at(millis));
    }
    assert!(record.is_down(at(14_000)));
    succeed(&record, 15_000, 15_001);
    fail(&record, 16_000);
    assert!(!record.cannot_serve(true, at(16_000)));
}

#[test]
fn an_endpoint_that_leaves_usual_requests_unanswered_is_down_after_ten_seconds() {
    let record = TrackRecord::default();
    for millis in [0, 3000, 6000] {
        record.give_up(begin(&record, millis, true), at(millis + 3000));
    }
    assert!(!record.is_down(at(9000)) && record.is_down(at(10_000)));
}

#[test]
fn clients_that_leave_at_once_raise_no_doubt() {
    let record = TrackRecord::default();
    (0..100).for_each(|millis| record.give_up(begin(&record, millis, true), at(millis + 1)));
    assert!(!record.is_in_doubt(at(2000)) && cost(&record, 100) < 1.01);
}

#[test]
fn parked_requests_do_not_make_an_endpoint_slow_even_if_none_overtakes_them() {
    let record = TrackRecord::default();
    succeed(&record, 0, 1);
    for turn in 1..10 {
        let poll = Attempt { is_parked: true, ..begin(&record, turn * 5000, false) };
        record.answer(poll, at(turn * 5000 + 4000));
    }
    assert!(cost(&record, 49_000) < 1.01);
}
