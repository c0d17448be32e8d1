//! One step of a canary as its leader monitors it: adds up the counts of the sidecars, and notices a new version that
//! has no instance left.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{Canary, OldResults};
use crate::core::step_analysis::{
    Decision, MIN_BASELINE_REQUESTS, RequestStats, StepMonitor, VersionTallies,
};
use outrigger_types::Mono;

/// A new version that no request has found for this long has failed. An instance restarts in less.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The requests of one sidecar to one version. Each count only grows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// All requests, including those without a response.
    pub requests: u64,
    /// Failed requests.
    pub errors: u64,
    /// Rejected requests (4xx).
    pub refused: u64,
    /// Requests that went to another version, because this one had no available instance.
    pub diverted: u64,
    /// See [`RequestStats::waits`].
    pub waits: BTreeMap<u64, u64>,
}

/// What a sidecar says about a canary.
#[derive(Clone, Copy, Debug)]
pub enum Report<'r> {
    /// The counts of the old version and of the new one.
    Counts(&'r Counts, &'r Counts),
    /// Nothing.
    Silent,
}

/// Monitors the current step of a canary.
#[derive(Debug)]
pub struct CanaryMonitor {
    step: StepMonitor,
    /// Latest counts of each sidecar, by member ID.
    last: HashMap<u64, [Counts; 2]>,
    /// When a request first found no instance of the new version, if none has been served since.
    unavailable_since: Option<Mono>,
}

impl Counts {
    fn stats(&self) -> RequestStats {
        let Self { requests, errors, refused, .. } = *self;
        RequestStats { requests, errors, refused, waits: self.waits.clone() }
    }
}

impl CanaryMonitor {
    /// Starts monitoring with zero counts.
    pub fn new(canary: &Canary, now: Mono) -> Self {
        Self { step: StepMonitor::new(canary.baseline(), now), last: HashMap::new(), unavailable_since: None }
    }

    /// Adds the requests since the last call, and decides. `reports` has the member ID and name of each sidecar.
    pub fn evaluate<'r>(
        &mut self,
        canary: &Canary,
        reports: impl Iterator<Item = (u64, &'r str, Report<'r>)>,
        now: Mono,
    ) -> Decision {
        let (conditions, earlier) = (canary.conditions(), self.step.totals().new);
        let (mut old_stats, mut new_stats, mut is_diverted) = (Vec::new(), Vec::new(), false);
        let mut silent = None;
        for (id, node, report) in reports {
            match report {
                Report::Silent => silent = Some(node),
                Report::Counts(old, new) => {
                    let last = self.last.insert(id, [old.clone(), new.clone()]);
                    // Counts by tags begin with the step. Those of a service from before the first report belong to none.
                    let Some([last_old, last_new]) =
                        last.or_else(|| canary.is_by_tags().then(Default::default))
                    else {
                        continue;
                    };
                    is_diverted |= new.diverted > last_new.diverted;
                    old_stats.push(old.stats().since(&last_old.stats()));
                    new_stats.push(new.stats().since(&last_new.stats()));
                }
            }
        }
        self.step.record_stats(&conditions, (&old_stats, &new_stats), now);
        let (totals, served) = (self.step.totals().new, self.step.totals().new.since(earlier));
        if served.requests > served.errors {
            self.unavailable_since = None;
        } else if is_diverted {
            let since = *self.unavailable_since.get_or_insert(now);
            let had_instances = !canary.awaits_instances || totals.requests > 0;
            if had_instances && now.since(since) >= UNAVAILABLE_TIMEOUT {
                return Decision::RollBack(format!("{UNAVAILABLE} for {} s", UNAVAILABLE_TIMEOUT.as_secs()));
            }
        }
        match self.step.evaluate(&conditions, silent, now) {
            failure @ Decision::RollBack(_) => failure,
            _ if self.unavailable_since.is_some() => Decision::Wait(UNAVAILABLE.to_owned()),
            decision => decision,
        }
    }

    /// Returns the results of the old version for the next step: those of this one, unless they say less.
    pub fn old_results(&self, canary: &Canary) -> Option<OldResults> {
        let (old, known) = (self.step.totals().old, canary.before.unwrap_or_default().tally.requests);
        let says_enough = old.requests >= known.clamp(1, MIN_BASELINE_REQUESTS);
        says_enough.then(|| OldResults::new(old, self.step.old_p99())).or(canary.before)
    }

    /// Returns the request results since the step began.
    pub const fn totals(&self) -> VersionTallies {
        self.step.totals()
    }
}

const UNAVAILABLE: &str = "no instance of the new version is available";
