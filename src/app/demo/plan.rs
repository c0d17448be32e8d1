//! Scenarios with steps, which decide on their next action and check the results. This file has their common parts, and
//! counts per stage; `walk` and `rollout` have the steps.

use std::{fmt::Write as _, time::Duration};

use super::{
    DemoError, Scenario,
    commands::{self, PERCENT, Shifted},
    fleet::{CLIENTS, Fleet, NAMES, OTHER},
    release,
    rollout::Rollout,
    sidecar::SECOND,
    store::StoreState,
    store_scenario::StoreScenario,
    tally::{Sample, Tally},
};
use crate::{rt::clock, types::Mono};

/// Timeout of a step; several times as long as one takes.
pub(super) const STEP_LIMIT: Duration = Duration::from_secs(60);

/// The next action of the demo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextAction {
    /// Call [`Plan::act`].
    Act,
    /// Kill the sidecar of this instance, then call [`Plan::killed`].
    Kill(usize),
    /// Stop: the scenario is complete.
    End,
}

/// Progress of a scenario.
#[derive(Debug)]
pub(super) enum Plan {
    /// Progress of [`Scenario::Store`].
    Store(StoreScenario),
    /// Progress of [`Scenario::Canary`].
    Canary(Rollout),
}

impl Plan {
    /// Creates the plan of a scenario; `None` for one that follows the schedule. `started` is when the last sidecar was
    /// ready.
    pub(super) fn of(scenario: Scenario, started: Mono, now: Mono) -> Option<Self> {
        match scenario {
            Scenario::Failures => None,
            Scenario::Store => Some(Self::Store(StoreScenario::new(started, now))),
            Scenario::Canary => Some(Self::Canary(Rollout::new(now))),
        }
    }

    /// Counts a request, handled by the instance with that index, or by none. Returns whether it failed as expected.
    pub(super) fn count(&mut self, sample: &Sample, instance: Option<usize>) -> bool {
        match self {
            Self::Store(walk) => {
                walk.count(sample, instance);
                false
            }
            Self::Canary(rollout) => rollout.count(sample, instance),
        }
    }

    /// The next action, given the state of the store.
    pub(super) fn next(&mut self, store: &StoreState, now: Mono) -> Option<NextAction> {
        match self {
            Self::Store(walk) => walk.next(store, now),
            Self::Canary(rollout) => rollout.next(store, now),
        }
    }

    /// Performs the next action with regular commands. Returns a description of the result, if any.
    pub(super) async fn act(&mut self, fleet: &Fleet<'_>) -> Result<Option<String>, DemoError> {
        match self {
            Self::Store(walk) => {
                let file = commands::prepare_shift(fleet.kit.workspace)?;
                let outcome = commands::shift(&file, fleet.clients[0].ports.admin, fleet.sidecars()).await;
                let told = match &outcome {
                    Ok(Shifted { revision, .. }) => {
                        format!(
                            "`outrigger routes put` sent {PERCENT} % of the traffic to {SECOND}: revision {revision}"
                        )
                    }
                    Err(why) => format!("cannot shift the traffic: {why}"),
                };
                walk.shifted(outcome, clock::now());
                Ok(Some(told))
            }
            Self::Canary(rollout) => {
                let Some(order) = rollout.order() else { return Ok(None) };
                let outcome = release::perform(order, fleet).await?;
                let told = match &outcome {
                    Ok(done) => done.clone(),
                    Err(why) => format!("cannot continue: {why}"),
                };
                rollout.done(outcome, clock::now());
                Ok(Some(told))
            }
        }
    }

    /// Records that the sidecar of this instance was killed at `at`.
    pub(super) fn killed(&mut self, instance: usize, pid: u32, at: Mono) {
        match self {
            Self::Store(walk) => walk.killed(instance, pid, at),
            Self::Canary(rollout) => rollout.killed(instance, pid, at),
        }
    }

    /// Describes the results.
    pub(super) fn report(&self) -> String {
        match self {
            Self::Store(walk) => format!("the store, step by step\n\n{}", walk.report()),
            Self::Canary(rollout) => format!("the canaries, step by step\n\n{}", rollout.report()),
        }
    }

    /// Failed expectations; empty if all were met.
    pub(super) fn faults(&self) -> Vec<String> {
        match self {
            Self::Store(walk) => walk.faults(),
            Self::Canary(rollout) => rollout.faults(),
        }
    }

    /// Summary, if all expectations were met and no request failed.
    pub(super) fn verdict(&self) -> &'static str {
        match self {
            Self::Store(_) => {
                "no request failed while the traffic was shifted and two store servers were killed"
            }
            Self::Canary(_) => {
                "a change that one sidecar rejects had no effect, a good version was promoted although the leader was killed, and a \
                 bad one was rolled back; no request failed except for the expected errors of the bad version"
            }
        }
    }
}

/// Lowest and highest expected share of the other version through each sidecar, in thousandths.
pub(super) type Bounds = (u64, u64);

/// The stages; the last one may still be running.
#[derive(Debug, Default)]
pub(super) struct Stages(Vec<Stage>);

#[derive(Debug)]
struct Stage {
    name: &'static str,
    /// Only requests that started from here ...
    began: Mono,
    /// ... to here are counted. In between, either route may apply.
    ended: Option<Mono>,
    tally: Tally,
    bounds: Bounds,
}

impl Stages {
    /// Starts the next stage.
    pub(super) fn open(&mut self, name: &'static str, bounds: Bounds, began: Mono) {
        let tally = Tally::new(CLIENTS.len(), NAMES.len());
        self.0.push(Stage { name, began, ended: None, tally, bounds });
    }

    /// Ends the current stage, if there is one.
    pub(super) fn close(&mut self, now: Mono) {
        if let Some(stage) = self.0.last_mut() {
            stage.ended.get_or_insert(now);
        }
    }

    /// Counts a request, handled by the instance with that index, or by none.
    pub(super) fn count(&mut self, sample: &Sample, instance: Option<usize>) {
        let is_in = |stage: &&mut Stage| {
            stage.began <= sample.began && stage.ended.is_none_or(|ended| sample.began < ended)
        };
        if let Some(stage) = self.0.iter_mut().find(is_in) {
            stage.tally.count(sample.sender, instance, sample.latency);
        }
    }

    /// Whether each sidecar has received this many responses in the last stage.
    pub(super) fn has(&self, answers: u64) -> bool {
        let last = self.0.last().map(|stage| &stage.tally);
        last.is_some_and(|tally| (0..CLIENTS.len()).all(|sender| tally.share(sender, OTHER).whole >= answers))
    }

    /// Shares of the other version outside of their bounds.
    pub(super) fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        for Stage { name, tally, bounds, .. } in &self.0 {
            for (sender, client) in CLIENTS.iter().enumerate() {
                let share = tally.share(sender, OTHER).per_mille();
                if share < bounds.0 || share > bounds.1 {
                    let (low, high) = (percent(bounds.0), percent(bounds.1));
                    faults.push(format!(
                        "{name}: {} of the requests through {client} went to {}, not {low} to {high}",
                        percent(share),
                        NAMES[OTHER],
                    ));
                }
            }
        }
        faults
    }

    /// A table with one row per stage.
    pub(super) fn table(&self) -> String {
        let mut text = format!("  {:<18}", "share of v2");
        // Writing to a string cannot fail.
        for client in CLIENTS {
            let _ = write!(text, "  {client:>16}");
        }
        text.push_str("  requests  failed\n");
        for Stage { name, tally, .. } in &self.0 {
            let _ = write!(text, "  {name:<18}");
            for sender in 0..CLIENTS.len() {
                let share = tally.share(sender, OTHER);
                let shown = format!("{} of {}", percent(share.per_mille()), share.whole);
                let _ = write!(text, "  {shown:>16}");
            }
            let _ = writeln!(text, "  {:>8}  {:>6}", tally.requests, tally.failures);
        }
        text
    }
}

fn percent(per_mille: u64) -> String {
    format!("{}.{} %", per_mille / 10, per_mille % 10)
}
