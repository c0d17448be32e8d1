//! Scenarios with steps, which decide on their next action and check the results. This file selects the scenario;
//! `store_scenario`, `rollout` and `one_queue` have the steps.

use std::ffi::OsStr;

use super::{
    DemoError, Scenario,
    application::{AppBehaviour, LONG_JOB, SHORT_JOB},
    commands::{self, PERCENT, Shifted},
    fleet::{Fleet, OTHER},
    one_queue::{OneQueue, QueueAction},
    release,
    rollout::Rollout,
    sidecar::{NEW_VERSION, SERVICE},
    stages::NextAction,
    store::StoreState,
    store_scenario::StoreScenario,
    tally::Sample,
};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// Progress of a scenario.
#[derive(Debug)]
pub(super) enum Plan {
    /// Progress of [`Scenario::Store`].
    Store(StoreScenario),
    /// Progress of [`Scenario::Canary`].
    Canary(Rollout),
    /// Progress of [`Scenario::Queue`].
    Queue(OneQueue),
}

impl Plan {
    /// Creates the plan of a scenario; `None` for one that follows the schedule.
    pub(super) fn of(scenario: Scenario, now: Mono) -> Option<Self> {
        match scenario {
            Scenario::Failures => None,
            Scenario::Store => Some(Self::Store(StoreScenario::new(now))),
            Scenario::Canary => Some(Self::Canary(Rollout::new(now))),
            Scenario::Queue => Some(Self::Queue(OneQueue::new(now))),
        }
    }

    /// Counts a request, handled by the instance with that index, or by none. Returns whether it failed as expected.
    pub(super) fn count(&mut self, sample: &Sample, instance: Option<usize>) -> bool {
        match self {
            Self::Store(scenario) => {
                scenario.count(sample, instance);
                false
            }
            Self::Canary(rollout) => rollout.count(sample, instance),
            Self::Queue(scene) => {
                scene.count(sample, instance);
                false
            }
        }
    }

    /// The next action, given the state of the store.
    pub(super) fn next(&mut self, store: &StoreState, now: Mono) -> Option<NextAction> {
        match self {
            Self::Store(scenario) => scenario.next(store, now),
            Self::Canary(rollout) => rollout.next(store, now),
            Self::Queue(scene) => scene.next(now),
        }
    }

    /// Performs the next action with regular commands. Returns a description of the result, if any.
    pub(super) async fn act(&mut self, fleet: &Fleet<'_>) -> Result<Option<String>, DemoError> {
        match self {
            Self::Store(scenario) => {
                let file = commands::prepare_shift(fleet.settings.workspace)?;
                let outcome = commands::shift(&file, fleet.operator(), fleet.sidecars()).await;
                let message = match &outcome {
                    Ok(Shifted { sidecars, after }) => {
                        let after = after.as_millis();
                        format!(
                            "`outrigger routes put` sends {PERCENT} % to {NEW_VERSION}; applied by all {sidecars} sidecars after {after} ms"
                        )
                    }
                    Err(error) => format!("cannot shift the traffic: {error}"),
                };
                scenario.record_shift(outcome.map(drop), clock::now());
                Ok(Some(message))
            }
            Self::Canary(rollout) => {
                let Some(action) = rollout.current_action() else { return Ok(None) };
                let outcome = release::perform(action, fleet).await?;
                let message = match &outcome {
                    Ok(description) => description.clone(),
                    Err(error) => format!("cannot continue: {error}"),
                };
                rollout.record_result(outcome, clock::now());
                Ok(Some(message))
            }
            Self::Queue(scene) => {
                let outcome = match scene.action() {
                    QueueAction::UseSingleWorkers => Ok(use_single_workers(fleet).await?),
                    QueueAction::SetLimit => set_limit(fleet).await,
                };
                scene.record_result(outcome.clone().map(drop), clock::now());
                Ok(Some(outcome.unwrap_or_else(|error| format!("cannot continue: {error}"))))
            }
        }
    }

    /// Records that the sidecar of this instance was killed at `at`.
    pub(super) fn killed(&mut self, instance: usize, at: Mono) {
        match self {
            Self::Store(scenario) => scenario.record_kill(instance, at),
            Self::Canary(rollout) => rollout.record_kill(instance, at),
            Self::Queue(_) => {}
        }
    }

    /// The closing table.
    pub(super) fn table(&self) -> String {
        match self {
            Self::Store(scenario) => scenario.table(),
            Self::Canary(rollout) => rollout.table(),
            Self::Queue(scene) => scene.table(),
        }
    }

    /// Failed expectations; empty if all were met.
    pub(super) fn faults(&self) -> Vec<String> {
        match self {
            Self::Store(scenario) => scenario.faults(),
            Self::Canary(rollout) => rollout.faults(),
            Self::Queue(scene) => scene.faults(),
        }
    }

    /// Summary, if all expectations were met and no request failed.
    pub(super) fn success_summary(&self) -> &'static str {
        match self {
            Self::Store(_) => {
                "no request failed while the traffic was shifted and two store servers were killed"
            }
            Self::Canary(_) => {
                "a good version was promoted although the leader was killed, and a bad one was rolled back"
            }
            Self::Queue(_) => "with the limit, no job waited at a busy instance",
        }
    }
}

async fn use_single_workers(fleet: &Fleet<'_>) -> Result<String, DemoError> {
    // The route of the carts leads to the instances before the other version.
    for instance in 0..OTHER {
        fleet.set_behaviour(instance, AppBehaviour::SingleWorker).await?;
    }
    let [short, long] = [SHORT_JOB, LONG_JOB].map(|job| job.as_millis());
    Ok(format!("each {SERVICE} does one job at a time; bursts of {short} ms jobs follow one of {long} ms"))
}

async fn set_limit(fleet: &Fleet<'_>) -> Result<String, String> {
    let args = ["policies", "set", SERVICE, "concurrency.limit=1"];
    // Safe to repeat.
    commands::run(&args.map(OsStr::new), fleet.operator(), |output| output.status.success().then_some(()))
        .await?;
    Ok(format!("`outrigger {}` makes one queue", args.join(" ")))
}
