//! The scenario `queue`: two callers send bursts of short jobs, each after a long one, to instances with a single worker, first
//! without a limit and then with one. Pure: decides on the next action from the counts, and checks the results.

use std::{fmt::Write as _, time::Duration};

use super::{
    fleet::{CARTS, NAMES},
    report,
    stages::{NextAction, STEP_TIMEOUT},
    tally::{Sample, Tally},
};
use outrigger_types::Mono;

/// Progress of the scenario.
#[derive(Debug)]
pub(super) struct OneQueue {
    /// One for each action that was performed.
    rounds: Vec<Round>,
    /// When the last action ended.
    since: Mono,
    error: Option<String>,
}

/// What precedes a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueAction {
    /// Let the applications do one job at a time.
    UseSingleWorkers,
    /// Tell the mesh about that.
    SetLimit,
}

/// The jobs under one setting.
#[derive(Debug)]
struct Round {
    /// Only jobs that were sent from here on count.
    from: Mono,
    tally: Tally,
    /// Those that waited in an application for another job.
    behind: u64,
}

impl OneQueue {
    /// Creates the scenario.
    pub(super) fn new(now: Mono) -> Self {
        Self { rounds: Vec::new(), since: now, error: None }
    }

    /// Counts a request, handled by the instance with that index, or by none.
    pub(super) fn count(&mut self, sample: &Sample, instance: Option<usize>) {
        let is_open = |round: &&mut Round| sample.started >= round.from && round.tally.requests < JOBS;
        if let Some(round) = self.rounds.last_mut().filter(is_open) {
            round.tally.count(sample.sender, instance, sample.latency);
            round.behind += u64::from(sample.was_behind);
        }
    }

    /// What to do now, if anything.
    pub(super) fn next(&self, now: Mono) -> Option<NextAction> {
        let is_complete = self.rounds.last().is_none_or(|round| round.tally.requests >= JOBS);
        if is_complete && self.error.is_none() && self.rounds.len() < ROUNDS.len() {
            return Some(NextAction::Act);
        }
        (is_complete || now.since(self.since) > STEP_TIMEOUT).then_some(NextAction::End)
    }

    /// The action that [`NextAction::Act`] stands for.
    pub(super) fn action(&self) -> QueueAction {
        if self.rounds.is_empty() { QueueAction::UseSingleWorkers } else { QueueAction::SetLimit }
    }

    /// Records the result of that action.
    pub(super) fn record_result(&mut self, result: Result<(), String>, now: Mono) {
        self.since = now;
        match result {
            Ok(()) => {
                let tally = Tally::new(CARTS.len(), NAMES.len());
                self.rounds.push(Round { from: now.after(SETTLING_TIME), tally, behind: 0 });
            }
            Err(error) => self.error = Some(error),
        }
    }

    /// A table with one row per round.
    pub(super) fn table(&self) -> String {
        let mut text = format!(
            "{:<10}{:>10}{:>8}{:>11}{:>11}{:>11}  WAITED AT A BUSY INSTANCE\n",
            "WITH", "SHORT JOBS", "FAILED", "P50", "P90", "P99"
        );
        for (name, Round { tally, behind, .. }) in ROUNDS.iter().zip(&self.rounds) {
            let Tally { requests, failures, latencies, .. } = tally;
            let [p50, p90, p99] = [50, 90, 99].map(|percent| report::millis(latencies, percent));
            // Writing to a string cannot fail.
            let _ = writeln!(
                text,
                "{name:<10}{requests:>10}{failures:>8}{p50:>11}{p90:>11}{p99:>11}{behind:>27}"
            );
        }
        text
    }

    /// Failed expectations; empty if all were met.
    pub(super) fn faults(&self) -> Vec<String> {
        let fault = match (&self.error, &self.rounds[..]) {
            (Some(error), _) => error.clone(),
            (None, [_, limited]) if limited.behind > 0 => {
                format!("despite the limit, {} jobs waited at a busy instance", limited.behind)
            }
            (None, [_, limited]) if limited.tally.requests >= JOBS => return Vec::new(),
            (None, _) => "the scenario has not come to its end".to_owned(),
        };
        vec![fault]
    }
}

/// The names of the rounds.
const ROUNDS: [&str; 2] = ["no limit", "limit 1"];
/// Short jobs in a round: those of eight waves.
const JOBS: u64 = 96;
/// After an action, until the applications have finished the jobs from before it.
const SETTLING_TIME: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays the scenario; in the second round, so many jobs wait in an application.
    fn play(behind: u64) -> OneQueue {
        let (mut scene, mut now) = (OneQueue::new(Mono::ZERO), Mono::ZERO);
        for (action, behind) in [(QueueAction::UseSingleWorkers, 40), (QueueAction::SetLimit, behind)] {
            assert_eq!((scene.next(now), scene.action()), (Some(NextAction::Act), action));
            scene.record_result(Ok(()), now);
            let job = |started, was_behind| Sample {
                sender: 0,
                started,
                latency: Duration::from_millis(40),
                was_behind,
                outcome: Ok(NAMES[0].to_owned()),
            };
            scene.count(&job(now, true), Some(0));
            now = now.after(SETTLING_TIME);
            for number in 0..JOBS {
                assert_eq!(scene.next(now), None);
                scene.count(&job(now, number < behind), Some(0));
            }
        }
        assert_eq!(scene.next(now), Some(NextAction::End));
        scene
    }

    #[test]
    fn the_scenario_passes_only_if_no_job_waits_in_an_application_once_the_limit_has_settled() {
        assert_eq!(play(0).faults(), [""; 0]);
        assert_eq!(play(2).faults(), ["despite the limit, 2 jobs waited at a busy instance"]);
    }

    #[test]
    fn a_scenario_that_is_cut_short_does_not_pass() {
        let mut scene = OneQueue::new(Mono::ZERO);
        scene.record_result(Ok(()), Mono::ZERO);
        assert_eq!(scene.next(Mono::ZERO.after(2 * STEP_TIMEOUT)), Some(NextAction::End));
        assert_eq!(scene.faults().len(), 1);
    }
}
