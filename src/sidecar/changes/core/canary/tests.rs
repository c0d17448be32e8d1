//! The state of a canary after each decision.

use super::{
    monitor::{CanaryMonitor, Counts, Report},
    *,
};
use crate::core::step_analysis::{StepMonitor, VersionTallies};
use outrigger_types::Mono;

fn canary() -> Canary {
    Canary {
        to: "shop-v2".to_owned(),
        from: None,
        without: Vec::new(),
        started_ms: None,
        awaits_instances: false,
        approved_by: Approval::default(),
        before: None,
        percent: 1,
        steps: vec![1, 10, 100],
        every_ms: 10_000,
        max_error_percent: 1.0,
        max_p99_ms: Some(300),
        min_requests: 100,
        state: CanaryState::Running,
        reason: None,
    }
}

fn at(seconds: u64) -> Mono {
    Mono::from_nanos(seconds * 1_000_000_000)
}

fn tally(requests: u64, errors: u64) -> Tally {
    Tally { requests, errors, refused: 0, slow: 0 }
}

#[test]
fn a_good_canary_takes_each_step_once_and_is_promoted_after_the_last() {
    let (mut now, mut shares) = (canary(), vec![]);
    while let Some(next) = now.apply(&Decision::Advance) {
        shares.push(next.percent);
        now = next;
    }
    assert_eq!((shares, now.state), (vec![10, 100, 100], CanaryState::Promoted));
    assert_eq!(
        now.apply(&Decision::RollBack("late".to_owned())),
        None,
        "a promoted canary must not roll back automatically"
    );
    let short = Canary { percent: 50, steps: vec![5, 50], ..canary() };
    assert_eq!(
        short.apply(&Decision::Advance).map(|next| (next.percent, next.state)),
        Some((50, CanaryState::Paused))
    );
}

#[test]
fn a_paused_canary_does_not_advance_but_can_be_rolled_back() {
    let paused = Canary { state: CanaryState::Paused, ..canary() };
    assert_eq!(paused.apply(&Decision::Advance), None);
    let back = paused.apply(&Decision::RollBack("it fails".to_owned())).unwrap();
    assert_eq!((back.percent, back.state), (0, CanaryState::RolledBack));
    assert_eq!(back.reason.as_deref(), Some("at 1 %: it fails"));
}

#[test]
fn steps_are_ascending_percentages() {
    for (steps, fits) in [
        (vec![100], true),
        (vec![1, 2, 3], true),
        (vec![], false),
        (vec![0, 1], false),
        (vec![5, 5], false),
        (vec![10, 5], false),
        (vec![50, 101], false),
        ((1..=51).collect(), false),
    ] {
        assert_eq!(Canary { steps: steps.clone(), ..canary() }.validate().is_ok(), fits, "{steps:?}");
    }
    assert!(Canary { max_error_percent: f64::NAN, ..canary() }.validate().is_err());
}

/// Services that are as good as required are almost never rolled back, and clearly worse ones always are.
#[test]
fn good_versions_are_promoted_and_bad_ones_rolled_back_for_every_seed() {
    let run = |seed: u64, errors: f64| {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut now, mut second) = (canary(), 0);
        while now.state == CanaryState::Running {
            let mut step = StepMonitor::new(now.baseline(), at(second));
            let decision = loop {
                second += 1;
                assert!(second < 100_000, "seed {seed}: the canary step never reaches a decision");
                let mut requests = |count: u64| {
                    let failed = (0..count).filter(|_| rng.f64() < errors).count() as u64;
                    tally(count, failed)
                };
                let new = requests(20);
                step.record(VersionTallies { old: tally(20, 0), new }, at(second));
                match step.evaluate(&now.conditions(), None, at(second)) {
                    Decision::Wait(_) => {}
                    decision => break decision,
                }
            };
            now = now.apply(&decision).unwrap();
        }
        now.state
    };
    let ended = |errors: f64| {
        (0..300).map(|seed| run(seed, errors)).filter(|state| *state == CanaryState::Promoted).count()
    };
    assert_eq!(ended(0.002), 300);
    assert_eq!(ended(0.1), 0);
}

fn by_tags(to: &str) -> Canary {
    Canary { to: to.to_owned(), max_p99_ms: None, ..canary() }
}

#[test]
fn the_old_version_of_the_next_canary_is_what_has_the_requests() {
    let versions = |canary: &Canary| (canary.from.clone(), canary.without.join(" "));
    let third = by_tags("v=3").after(&by_tags("v=2").roll_back("bad"));
    assert_eq!(versions(&third), (None, "v=2".to_owned()));
    assert_eq!(versions(&by_tags("v=2").after(&third.roll_back("bad"))), (None, "v=3".to_owned()));
    let fourth = by_tags("v=4").after(&third.promote("good"));
    assert_eq!(versions(&fourth), (Some("v=3".to_owned()), String::new()));
    assert_eq!(
        versions(&canary().after(&fourth.roll_back("bad"))),
        (Some("v=3".to_owned()), "v=4".to_owned())
    );
}

/// Successful requests that took a little less than `millis`.
fn served(requests: u64, millis: u64) -> Counts {
    let waits = [(millis * 900, 0), (millis * 1000, requests)].into();
    Counts { requests, waits, ..Counts::default() }
}

fn report(
    monitor: &mut CanaryMonitor,
    canary: &Canary,
    (old, new): (&Counts, &Counts),
    second: u64,
) -> Decision {
    monitor.evaluate(canary, [(1, "web-1", Report::Counts(old, new))].into_iter(), at(second))
}

#[test]
fn the_last_step_is_compared_with_the_old_version_of_the_step_before() {
    let half = Canary { percent: 10, ..by_tags("v=2") };
    let mut monitor = CanaryMonitor::new(&half, at(0));
    assert_eq!(report(&mut monitor, &half, (&served(900, 3), &served(100, 3)), 10), Decision::Advance);
    let all = Canary { before: monitor.old_results(&half), ..half.advance() };
    let decision =
        report(&mut CanaryMonitor::new(&all, at(10)), &all, (&served(0, 3), &served(100, 2000)), 20);
    assert!(matches!(decision, Decision::RollBack(reason) if reason.contains("more than 20 ms")));
}

#[test]
fn a_version_without_instances_is_rolled_back_unless_they_are_still_to_come() {
    let decisions = |canary: Canary, requests: u64| {
        let mut monitor = CanaryMonitor::new(&canary, at(0));
        [(1, 0), (15, 1), (24, 2), (25, 3)].map(|(second, diverted)| {
            let new = Counts { diverted, ..served(requests, 3) };
            match report(&mut monitor, &canary, (&served(1000, 3), &new), second) {
                Decision::Wait(_) => "wait",
                Decision::Advance => "advance",
                Decision::RollBack(_) => "back",
            }
        })
    };
    let awaiting = Canary { awaits_instances: true, ..by_tags("v=2") };
    assert_eq!(decisions(by_tags("v=2"), 0), ["wait", "wait", "wait", "back"]);
    assert_eq!(decisions(awaiting.clone(), 1000), ["wait", "wait", "wait", "back"]);
    assert_eq!(decisions(awaiting, 0), ["wait"; 4]);
}
