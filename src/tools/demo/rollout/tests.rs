//! The scenario `canary` with simulated requests and a simulated store.

use std::time::Duration;

use super::{
    super::{fleet::CARTS, store::Leader, tally::LoadFailure},
    *,
};

fn at(millis: u64) -> Mono {
    Mono::from_nanos(0).after(Duration::from_millis(millis))
}

/// State of the store with a canary that gives this share to the new version.
fn store_state(leader: Option<&str>, canary: Option<(u64, &str)>) -> StoreState {
    let canary = canary.map(|(percent, state)| Canary {
        percent,
        state: state.to_owned(),
        reason: (state == "rolled_back").then(|| "at 5 %: it fails".to_owned()),
    });
    StoreState {
        voters: NAMES[..SERVERS].iter().map(|name| (*name).to_owned()).collect(),
        leader: leader.map(|node| Leader { node: node.to_owned(), term: 1 }),
        routes: Vec::new(),
        canary,
    }
}

/// Sends enough requests through each sidecar, all to one instance.
fn send(rollout: &mut Rollout, instance: usize, began: Mono) {
    for sender in (0..CARTS.len()).cycle().take(CARTS.len() * 300) {
        let outcome = Ok(NAMES[instance].to_owned());
        let sample =
            Sample { sender, started: began, latency: Duration::from_millis(1), was_behind: false, outcome };
        assert!(!rollout.count(&sample, Some(instance)));
    }
}

fn error_of(instance: Option<usize>, began: Mono) -> Sample {
    let instance = instance.map(|instance| NAMES[instance].to_owned());
    let outcome = Err(LoadFailure { reason: "status 503".to_owned(), instance });
    Sample { sender: 0, started: began, latency: Duration::from_millis(1), was_behind: false, outcome }
}

/// Up to the first requests of the good version.
fn up_to_start() -> Rollout {
    let mut rollout = Rollout::new(at(0));
    assert_eq!(rollout.next(&StoreState::default(), at(100)), None);
    assert_eq!(rollout.next(&store_state(Some("pay-2"), None), at(1_000)), Some(NextAction::Act));
    assert_eq!(rollout.current_action(), Some(ReleaseAction::Change));
    rollout.record_result(Ok("refused by pay-3: it has that".to_owned()), at(1_100));
    assert_eq!(rollout.next(&store_state(Some("pay-2"), None), at(1_200)), None);
    [0, 1, 2, OTHER].into_iter().for_each(|instance| send(&mut rollout, instance, at(1_200)));
    assert_eq!(rollout.next(&store_state(Some("pay-2"), None), at(3_000)), Some(NextAction::Act));
    assert_eq!(rollout.current_action(), Some(ReleaseAction::Start));
    rollout.record_result(Ok("started".to_owned()), at(3_100));
    rollout
}

/// Up to the first requests of the bad version.
fn up_to_bad() -> Rollout {
    let mut rollout = up_to_start();
    assert_eq!(rollout.next(&store_state(Some("pay-2"), Some((10, "running"))), at(3_200)), None);
    // Without a leader, there is none to kill.
    assert_eq!(rollout.next(&store_state(None, Some((50, "running"))), at(6_000)), None);
    assert_eq!(
        rollout.next(&store_state(Some("pay-2"), Some((50, "running"))), at(6_200)),
        Some(NextAction::Kill(1))
    );
    rollout.record_kill(1, at(6_300));
    assert_eq!(rollout.next(&store_state(Some("pay-1"), Some((50, "running"))), at(8_300)), None);
    assert_eq!(rollout.next(&store_state(Some("pay-1"), Some((100, "running"))), at(11_000)), None);
    assert_eq!(rollout.next(&store_state(Some("pay-1"), Some((100, "promoted"))), at(14_000)), None);
    send(&mut rollout, OTHER, at(14_000));
    let promoted = store_state(Some("pay-1"), Some((100, "promoted")));
    assert_eq!(rollout.next(&promoted, at(15_000)), Some(NextAction::Act));
    assert_eq!(rollout.current_action(), Some(ReleaseAction::Clear));
    rollout.record_result(Ok("gone".to_owned()), at(15_100));
    // The last observation is from before that.
    assert_eq!(rollout.next(&promoted, at(15_100)), None);
    assert_eq!(rollout.next(&store_state(Some("pay-1"), None), at(15_300)), Some(NextAction::Act));
    assert_eq!(rollout.current_action(), Some(ReleaseAction::StartBad));
    rollout.record_result(Ok("started".to_owned()), at(15_500));
    rollout
}

#[test]
fn the_scenario_rejects_a_change_promotes_despite_failover_and_rolls_back_a_bad_version() {
    let mut rollout = up_to_bad();
    let back = store_state(Some("pay-1"), Some((0, "rolled_back")));
    assert_eq!(rollout.next(&back, at(17_300)), None);
    send(&mut rollout, 0, at(17_300));
    assert_eq!(rollout.next(&back, at(19_000)), Some(NextAction::End));
    assert_eq!(rollout.faults(), [] as [String; 0]);
    let expected = "  \
  share of v2                   cart-1            cart-2  requests  failed
  change rejected       25.0 % of 1200    25.0 % of 1200      2400       0
  promoted              100.0 % of 300    100.0 % of 300       600       0
  rolled back             0.0 % of 300      0.0 % of 300       600       0
";
    assert_eq!(rollout.table(), expected);
}

#[test]
fn only_the_bad_version_may_answer_with_errors_and_only_while_it_is_bad() {
    let mut rollout = up_to_bad();
    assert!(rollout.count(&error_of(Some(OTHER), at(16_000)), None));
    assert!(
        !rollout.count(&error_of(Some(OTHER), at(14_000)), None),
        "an error before the version turned bad is not an expected one"
    );
    assert!(!rollout.count(&error_of(Some(0), at(16_000)), None));
    assert!(
        !rollout.count(&error_of(None, at(16_000)), None),
        "an error from no known instance is not an expected one"
    );
}

#[test]
fn a_bad_version_that_gets_requests_after_rollback_is_a_fault() {
    let mut rollout = up_to_bad();
    rollout.next(&store_state(Some("pay-1"), Some((0, "rolled_back"))), at(17_300));
    send(&mut rollout, 0, at(17_300));
    for _ in 0..10 {
        rollout.count(&error_of(Some(OTHER), at(17_400)), None);
    }
    assert!(rollout.faults().iter().any(|fault| fault.starts_with("rolled back: ")));
}

#[test]
fn an_unexpected_outcome_ends_the_scenario_with_a_fault() {
    let leads = Some("pay-2");
    let mut good_goes_back = up_to_start();
    let back = store_state(leads, Some((0, "rolled_back")));
    assert_eq!(good_goes_back.next(&back, at(4_000)), None);
    assert_eq!(good_goes_back.next(&back, at(4_200)), Some(NextAction::End));
    let mut bad_arrives = up_to_bad();
    let arrived = store_state(leads, Some((100, "promoted")));
    assert_eq!(bad_arrives.next(&arrived, at(20_000)), None);
    assert_eq!(bad_arrives.next(&arrived, at(20_200)), Some(NextAction::End));
    let mut not_rejected = Rollout::new(at(0));
    not_rejected.next(&store_state(leads, None), at(0));
    not_rejected.record_result(Err("it was applied".to_owned()), at(100));
    assert_eq!(not_rejected.next(&store_state(leads, None), at(200)), Some(NextAction::End));
    let mut silent = Rollout::new(at(0));
    assert_eq!(silent.next(&StoreState::default(), at(60_001)), None);
    assert_eq!(silent.next(&StoreState::default(), at(60_200)), Some(NextAction::End));
    for (rollout, why) in [
        (good_goes_back, "the good version is rolled_back: at 5 %: it fails"),
        (bad_arrives, "the bad version is promoted"),
        (not_rejected, "it was applied"),
        (silent, "no progress for 60s"),
    ] {
        assert_eq!(rollout.faults()[0], why);
    }
}

#[test]
fn a_promotion_without_a_leader_change_or_with_a_skipped_step_is_a_fault() {
    let mut rollout = up_to_start();
    rollout.next(&store_state(None, Some((10, "running"))), at(3_200));
    rollout.next(&store_state(Some("pay-2"), Some((100, "promoted"))), at(9_000));
    let faults = rollout.faults();
    assert!(
        faults.contains(&"the canary had the steps 10 %, 100 % instead of each one once".to_owned()),
        "{faults:?}"
    );
    assert!(faults.contains(&"the leader did not change during the canary".to_owned()), "{faults:?}");
}
