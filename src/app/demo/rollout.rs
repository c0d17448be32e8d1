//! The scenario `canary`: a change that one sidecar rejects, a canary that is promoted although the leader of the store
//! is killed, and a bad canary that is rolled back. Pure: decides on the next action from the counts and the observed
//! state, and checks the results.

use std::fmt::Write as _;

use super::{
    fleet::{NAMES, OTHER, SERVERS},
    stages::{Bounds, NextAction, STEP_LIMIT, Stages},
    store::{Canary, Killed, StoreState},
    tally::Sample,
};
use crate::types::Mono;

/// Actions that are performed with commands, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReleaseAction {
    /// Apply a change that one sidecar rejects.
    Change,
    /// Start the canary.
    Start,
    /// Abort the canary and remove it.
    Clear,
    /// Make the new version fail, and start another canary with it.
    StartBad,
}

/// Current step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum RolloutStep {
    /// Waiting for the bootstrap of the store.
    #[default]
    Founding,
    /// Performing this action.
    Acting(ReleaseAction),
    /// Killing the leader.
    Killing,
    /// The change was rejected: the traffic stays the same.
    Refused,
    /// The canary advances.
    Rising,
    /// The canary was promoted.
    Promoted,
    /// Removing the canary.
    Clearing,
    /// The bad version gets requests.
    Failing,
    /// The bad version was rolled back.
    Back,
    /// Complete.
    Done,
}

/// Progress of the scenario.
#[derive(Debug, Default)]
pub(super) struct Rollout {
    step: RolloutStep,
    since: Mono,
    /// When the current canary was started.
    began: Mono,
    /// Since when the new version fails on purpose.
    spoilt: Option<Mono>,
    stages: Stages,
    refusal: Option<String>,
    /// Observed shares of the new version, in order.
    shares: Vec<u64>,
    killed: Option<Killed>,
    /// Seconds from the start of the good version until it was promoted.
    promoted: Option<f64>,
    /// Why the bad version was rolled back, and the seconds since its start.
    back: Option<(String, f64)>,
    faults: Vec<String>,
}

impl Rollout {
    /// Creates the scenario.
    pub(super) fn new(now: Mono) -> Self {
        Self { since: now, began: now, ..Self::default() }
    }

    /// Counts a request, handled by the instance with that index, or by none. Returns whether it is an expected error
    /// of the bad version.
    pub(super) fn count(&mut self, sample: &Sample, instance: Option<usize>) -> bool {
        let answered = sample.began.after(sample.latency);
        let is_error = self.spoilt.is_some_and(|since| since <= answered)
            && sample
                .outcome
                .as_ref()
                .is_err_and(|failure| failure.instance.as_deref() == Some(NAMES[OTHER]));
        self.stages.count(sample, if is_error { Some(OTHER) } else { instance });
        is_error
    }

    /// The next action, given the state of the store.
    pub(super) fn next(&mut self, store: &StoreState, now: Mono) -> Option<NextAction> {
        if let Some(killed) = &mut self.killed {
            killed.observe(store, false, now);
        }
        let (leader, has_enough) = (store.leading(), self.stages.has(ENOUGH));
        let order = match self.step {
            RolloutStep::Acting(_) | RolloutStep::Killing | RolloutStep::Done => return None,
            // After a failed expectation, the following steps prove nothing.
            _ if !self.faults.is_empty() => return Some(NextAction::End),
            RolloutStep::Founding => {
                (store.voters.len() == SERVERS && leader.is_some()).then_some(ReleaseAction::Change)
            }
            RolloutStep::Refused => has_enough.then_some(ReleaseAction::Start),
            RolloutStep::Rising => {
                if let Some(canary) = &store.canary {
                    self.rise(canary, now);
                    let is_time = canary.percent == KILLED_AT && self.killed.is_none();
                    if let Some(leader) = leader.filter(|_| is_time) {
                        self.step = RolloutStep::Killing;
                        return Some(NextAction::Kill(leader));
                    }
                }
                None
            }
            RolloutStep::Promoted => has_enough.then_some(ReleaseAction::Clear),
            RolloutStep::Clearing => store.canary.is_none().then_some(ReleaseAction::StartBad),
            RolloutStep::Failing => {
                if let Some(canary) = &store.canary {
                    self.fall(canary, now);
                }
                None
            }
            RolloutStep::Back if has_enough => {
                self.enter(RolloutStep::Done, now);
                return Some(NextAction::End);
            }
            RolloutStep::Back => None,
        };
        if let Some(order) = order {
            return Some(self.act(order, now));
        }
        if now.since(self.since) > STEP_LIMIT {
            self.faults.push(format!("no progress for {STEP_LIMIT:?}"));
        }
        None
    }

    /// The action to perform.
    pub(super) fn order(&self) -> Option<ReleaseAction> {
        let RolloutStep::Acting(order) = self.step else { return None };
        Some(order)
    }

    /// Records the result of the action: a description, or why it failed.
    pub(super) fn done(&mut self, outcome: Result<String, String>, now: Mono) {
        let Some(order) = self.order() else { return };
        let next = match order {
            ReleaseAction::Change => RolloutStep::Refused,
            ReleaseAction::Start => RolloutStep::Rising,
            ReleaseAction::Clear => RolloutStep::Clearing,
            ReleaseAction::StartBad => RolloutStep::Failing,
        };
        self.enter(next, now);
        match outcome {
            Ok(refusal) if order == ReleaseAction::Change => {
                self.refusal = Some(refusal);
                self.stages.open("change rejected", FEW, now);
            }
            Ok(_) => {}
            Err(why) => self.faults.push(why),
        }
    }

    /// Records that the sidecar of this instance was killed at `at`.
    pub(super) fn killed(&mut self, instance: usize, pid: u32, at: Mono) {
        self.killed = Some(Killed::new(instance, pid, at));
        self.enter(RolloutStep::Rising, at);
    }

    /// Failed expectations; empty if all were met.
    pub(super) fn faults(&self) -> Vec<String> {
        let mut faults = self.faults.clone();
        if self.step != RolloutStep::Done {
            faults.push("the scenario is incomplete".to_owned());
        }
        if self.promoted.is_some() && self.shares != STEPS {
            faults
                .push(format!("the canary had the steps {} instead of each one once", shares(&self.shares)));
        }
        if self.promoted.is_some() && !self.killed.as_ref().is_some_and(Killed::is_settled) {
            faults.push("the leader did not change during the canary".to_owned());
        }
        faults.extend(self.stages.faults());
        faults
    }

    /// Describes the results.
    pub(super) fn report(&self) -> String {
        let (mut text, other) = (String::new(), NAMES[OTHER]);
        // Writing to a string cannot fail.
        if let Some(refusal) = &self.refusal {
            let _ = writeln!(text, "  change     {refusal}");
        }
        if let Some(killed) = &self.killed {
            let went_on = if killed.is_settled() { " and continued the canary" } else { "" };
            let _ = writeln!(text, "  killed     {killed}{went_on}");
        }
        if let Some(after) = self.promoted {
            let shares = shares(&self.shares);
            let _ = writeln!(text, "  promoted   {other}, {after:.1} s after its start: {shares}");
        }
        if let Some((reason, after)) = &self.back {
            let _ = writeln!(text, "  reverted   a bad {other}, {after:.1} s after its start: {reason}");
        }
        text + "\n" + &self.stages.table()
    }

    /// Records the progress of the good version.
    fn rise(&mut self, canary: &Canary, now: Mono) {
        if self.shares.last() != Some(&canary.percent) {
            self.shares.push(canary.percent);
            self.since = now;
        }
        match &*canary.state {
            "running" => {}
            "promoted" => {
                self.promoted = Some(now.since(self.began).as_secs_f64());
                self.enter(RolloutStep::Promoted, now);
                self.stages.open("promoted", MOST, now);
            }
            state => {
                let reason = canary.reason.as_deref().unwrap_or("no reason given");
                self.faults.push(format!("the good version is {state}: {reason}"));
            }
        }
    }

    /// Records whether the bad version was rolled back.
    fn fall(&mut self, canary: &Canary, now: Mono) {
        match &*canary.state {
            "running" => {}
            "rolled_back" => {
                let reason = canary.reason.clone().unwrap_or_default();
                self.back = Some((reason, now.since(self.began).as_secs_f64()));
                self.enter(RolloutStep::Back, now);
                self.stages.open("rolled back", FEW, now);
            }
            state => self.faults.push(format!("the bad version is {state}")),
        }
    }

    fn act(&mut self, order: ReleaseAction, now: Mono) -> NextAction {
        self.step = RolloutStep::Acting(order);
        self.stages.close(now);
        self.began = now;
        if order == ReleaseAction::StartBad {
            self.spoilt = Some(now);
        }
        NextAction::Act
    }

    fn enter(&mut self, step: RolloutStep, now: Mono) {
        (self.step, self.since) = (step, now);
    }
}

fn shares(percents: &[u64]) -> String {
    let percents: Vec<_> = percents.iter().map(|percent| format!("{percent} %")).collect();
    percents.join(", ")
}

/// Steps of the good version, in percent.
pub(super) const STEPS: [u64; 3] = [10, 50, 100];

/// The step at which the leader is killed: there is one before and one after it.
const KILLED_AT: u64 = STEPS[1];

/// Requests through each sidecar that complete a step.
const ENOUGH: u64 = 150;

/// Almost none: a sidecar may still forward a few requests before it applies the last step.
const FEW: Bounds = (0, 20);

/// Almost all: the old version gets the requests that the only instance of the new one cannot take.
const MOST: Bounds = (900, 1000);

#[cfg(test)]
mod tests;
