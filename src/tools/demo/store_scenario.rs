//! The scenario `store`: the store is bootstrapped, a tenth of the traffic is shifted, the leader is killed, and then
//! the next leader. Pure: decides on the next action from the counts and the observed state, and checks the results.

use super::{
    fleet::SERVERS,
    stages::{Bounds, NextAction, STEP_TIMEOUT, Stages},
    store::{KilledLeader, StoreState},
    tally::Sample,
};
use outrigger_types::Mono;

/// Current step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum StoreStep {
    /// Waiting for the bootstrap of the store.
    #[default]
    Bootstrapping,
    /// The traffic follows the routes of the files.
    BeforeShift,
    /// Performing an action.
    Acting,
    /// A tenth of the traffic goes to the other version.
    AfterShift,
    /// The same, after the leader was killed.
    WithoutLeader,
    /// The same, after the next leader was killed.
    WithoutMajority,
    /// Complete.
    Done,
}

/// Progress of the scenario.
#[derive(Debug, Default)]
pub(super) struct StoreScenario {
    step: StoreStep,
    since: Mono,
    stages: Stages,
    killed: Vec<KilledLeader>,
    faults: Vec<String>,
}

impl StoreScenario {
    /// Creates the scenario.
    pub(super) fn new(now: Mono) -> Self {
        Self { since: now, ..Self::default() }
    }

    /// Counts a request, handled by the instance with that index, or by none.
    pub(super) fn count(&mut self, sample: &Sample, instance: Option<usize>) {
        self.stages.count(sample, instance);
    }

    /// The next action, given the state of the store. Steps time out, except while an action is performed.
    pub(super) fn next(&mut self, store: &StoreState, now: Mono) -> Option<NextAction> {
        let is_last = self.killed.len() > 1;
        if let Some(killed) = self.killed.last_mut() {
            killed.observe(store, is_last);
        }
        let leader = store.leader_index();
        match self.step {
            StoreStep::Bootstrapping if store.voters.len() == SERVERS && leader.is_some() => {
                self.enter(StoreStep::BeforeShift, now);
                self.stages.open("initial routes", ALMOST_NONE, now);
                None
            }
            StoreStep::BeforeShift if self.stages.has_responses(STAGE_REQUESTS) => {
                self.request(NextAction::Act, now)
            }
            StoreStep::AfterShift if self.stages.has_responses(SHIFTED_STAGE_REQUESTS) => {
                leader.and_then(|leader| self.request(NextAction::Kill(leader), now))
            }
            StoreStep::WithoutLeader if self.stages.has_responses(STAGE_REQUESTS) && self.is_settled() => {
                leader.and_then(|leader| self.request(NextAction::Kill(leader), now))
            }
            StoreStep::WithoutMajority if self.stages.has_responses(STAGE_REQUESTS) && self.is_settled() => {
                self.enter(StoreStep::Done, now);
                Some(NextAction::End)
            }
            StoreStep::Acting | StoreStep::Done => None,
            StoreStep::Bootstrapping
            | StoreStep::BeforeShift
            | StoreStep::AfterShift
            | StoreStep::WithoutLeader
            | StoreStep::WithoutMajority => {
                if now.since(self.since) <= STEP_TIMEOUT {
                    return None;
                }
                self.faults.push(format!("no progress for {STEP_TIMEOUT:?}"));
                Some(NextAction::End)
            }
        }
    }

    /// Records the result of the shift.
    pub(super) fn record_shift(&mut self, outcome: Result<(), String>, now: Mono) {
        self.faults.extend(outcome.err());
        self.enter(StoreStep::AfterShift, now);
        self.stages.open("shifted", SHIFTED, now);
    }

    /// Records that the sidecar of this instance was killed at `at`.
    pub(super) fn record_kill(&mut self, instance: usize, at: Mono) {
        let is_first = self.killed.is_empty();
        self.killed.push(KilledLeader::new(instance));
        self.enter(if is_first { StoreStep::WithoutLeader } else { StoreStep::WithoutMajority }, at);
        self.stages.open(if is_first { "leader killed" } else { "two servers killed" }, SHIFTED, at);
    }

    /// Failed expectations; empty if all were met.
    pub(super) fn faults(&self) -> Vec<String> {
        let mut faults = self.faults.clone();
        if self.step != StoreStep::Done {
            faults.push("the scenario is incomplete".to_owned());
        }
        faults.extend(self.stages.faults());
        faults
    }

    /// The closing table.
    pub(super) fn table(&self) -> String {
        self.stages.table()
    }

    /// Whether the leader after the last kill is known.
    fn is_settled(&self) -> bool {
        self.killed.last().is_some_and(KilledLeader::is_settled)
    }

    fn request(&mut self, request: NextAction, now: Mono) -> Option<NextAction> {
        self.step = StoreStep::Acting;
        self.stages.close(now);
        Some(request)
    }

    fn enter(&mut self, step: StoreStep, now: Mono) {
        (self.step, self.since) = (step, now);
    }
}

/// Requests through each sidecar that complete a step; the next constant applies after the shift.
const STAGE_REQUESTS: u64 = 800;
/// See [`STAGE_REQUESTS`].
const SHIFTED_STAGE_REQUESTS: u64 = 1000;

/// Almost none: a few requests may start before the end of the stage and be forwarded after it.
const ALMOST_NONE: Bounds = (0, 5);
/// A tenth, with a margin of more than four standard deviations.
const SHIFTED: Bounds = (50, 160);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{
        super::{
            fleet::{CARTS, NAMES, OTHER},
            store::Leader,
        },
        *,
    };

    fn at(millis: u64) -> Mono {
        Mono::from_nanos(0).after(Duration::from_millis(millis))
    }

    fn led_by(node: Option<&str>) -> StoreState {
        StoreState {
            voters: NAMES[..SERVERS].iter().map(|name| (*name).to_owned()).collect(),
            leader: node.map(|node| Leader { node: node.to_owned(), term: 1 }),
            ..StoreState::default()
        }
    }

    /// Sends `count` requests through each sidecar, of which every `nth` goes to the other version.
    fn send(walk: &mut StoreScenario, count: u64, nth: Option<u64>, began: Mono) {
        for number in 0..count {
            for sender in 0..CARTS.len() {
                let is_other = nth.is_some_and(|nth| number % nth == 0);
                let latency = Duration::from_millis(1);
                let sample =
                    Sample { sender, started: began, latency, was_behind: false, outcome: Ok(String::new()) };
                walk.count(&sample, Some(if is_other { OTHER } else { 0 }));
            }
        }
    }

    /// Up to the shifted traffic, of which every `nth` request goes to the other version.
    fn up_to_shift(nth: Option<u64>) -> StoreScenario {
        let mut walk = StoreScenario::new(at(100));
        assert_eq!(walk.next(&StoreState::default(), at(200)), None);
        assert_eq!(walk.next(&led_by(Some("pay-2")), at(2_200)), None);
        send(&mut walk, STAGE_REQUESTS - 1, None, at(2_300));
        assert_eq!(walk.next(&led_by(Some("pay-2")), at(2_400)), None);
        send(&mut walk, 1, None, at(2_300));
        assert_eq!(walk.next(&led_by(Some("pay-2")), at(5_000)), Some(NextAction::Act));
        assert_eq!(walk.next(&led_by(Some("pay-2")), at(5_001)), None);
        walk.record_shift(Ok(()), at(5_100));
        send(&mut walk, SHIFTED_STAGE_REQUESTS, nth, at(5_100));
        walk
    }

    fn to_the_end(mut walk: StoreScenario) -> StoreScenario {
        assert_eq!(walk.next(&led_by(Some("pay-2")), at(9_000)), Some(NextAction::Kill(1)));
        walk.record_kill(1, at(9_000));
        send(&mut walk, STAGE_REQUESTS, Some(10), at(9_100));
        // The failure is not detected yet.
        assert_eq!(walk.next(&led_by(Some("pay-2")), at(9_100)), None);
        assert_eq!(walk.next(&led_by(None), at(9_200)), None);
        assert_eq!(walk.next(&led_by(Some("pay-1")), at(9_600)), Some(NextAction::Kill(0)));
        walk.record_kill(0, at(9_700));
        send(&mut walk, STAGE_REQUESTS, Some(10), at(9_700));
        assert_eq!(walk.next(&led_by(Some("pay-1")), at(9_800)), None);
        assert_eq!(walk.next(&led_by(None), at(9_900)), Some(NextAction::End));
        walk
    }

    #[test]
    fn the_scenario_kills_the_leader_and_then_its_successor() {
        let walk = to_the_end(up_to_shift(Some(10)));
        assert_eq!(walk.faults(), [] as [String; 0]);
        let expected = "  \
  share of v2                   cart-1            cart-2  requests  failed
  initial routes          0.0 % of 800      0.0 % of 800      1600       0
  shifted               10.0 % of 1000    10.0 % of 1000      2000       0
  leader killed          10.0 % of 800     10.0 % of 800      1600       0
  two servers killed     10.0 % of 800     10.0 % of 800      1600       0
";
        assert_eq!(walk.table(), expected);
    }

    #[test]
    fn a_share_that_is_not_near_a_tenth_is_a_fault() {
        for nth in [None, Some(25), Some(5)] {
            let faults = to_the_end(up_to_shift(nth)).faults();
            assert_eq!(faults.len(), CARTS.len(), "{faults:?}");
            assert!(faults[0].starts_with("shifted: "), "{faults:?}");
        }
    }

    #[test]
    fn requests_during_a_traffic_shift_count_towards_no_step() {
        let mut walk = up_to_shift(Some(10));
        send(&mut walk, 1000, Some(2), at(5_000));
        send(&mut walk, 1000, Some(2), at(5_099));
        send(&mut walk, 1000, None, at(4_999));
        assert_eq!(to_the_end(walk).faults(), [] as [String; 0]);
    }

    #[test]
    fn a_stalled_or_failed_step_ends_the_scenario_with_a_fault() {
        let mut walk = StoreScenario::new(at(0));
        assert_eq!(walk.next(&StoreState::default(), at(60_000)), None);
        assert_eq!(walk.next(&StoreState::default(), at(60_001)), Some(NextAction::End));
        assert_eq!(walk.faults(), ["no progress for 60s", "the scenario is incomplete"]);
        let mut walk = up_to_shift(Some(10));
        walk.record_shift(Err("no quorum".to_owned()), at(5_200));
        assert!(walk.faults().contains(&"no quorum".to_owned()));
    }
}
