//! Canary releases: a service's requests move step by step to a new version, as long as its results are good enough.
//! `step_analysis` evaluates a step; counting requests and writing the next step happen elsewhere.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::step_analysis::{Baseline, Conditions, Decision, Tally};
use outrigger_types::text_enum;

/// A canary in the shared configuration, keyed by the name of the service whose requests it takes. Unknown fields of
/// later releases are ignored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Canary {
    /// The service that receives the requests instead: the new version.
    pub to: String,
    /// Percentage of requests that the new version receives now.
    pub percent: u8,
    /// Percentages of the steps, ascending.
    pub steps: Vec<u8>,
    /// Minimum duration of a step.
    pub every_ms: u64,
    /// Maximum percentage of failed requests.
    pub max_error_percent: f64,
    /// Maximum 99th percentile of the response time; without it, latency is not checked.
    pub max_p99_ms: Option<u64>,
    /// Minimum number of requests before a step can succeed.
    pub min_requests: u64,
    /// Current state.
    pub state: CanaryState,
    /// Reason for the state.
    pub reason: Option<String>,
}

text_enum! {
    /// State of a canary. Its name is the same in JSON.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum CanaryState {
        /// Advances to the next step, or rolls back.
        Running = "running",
        /// Stays at its step until an operator resumes it; still rolls back on failure.
        Paused = "paused",
        /// The new version receives all requests.
        Promoted = "promoted",
        /// The old version receives all requests again.
        RolledBack = "rolled_back",
    }
}

/// The new version is compared with the old one, which serves requests at the same time.
pub const BASELINE: Baseline =
    Baseline { name: "old version", before: Tally { requests: 0, errors: 0, refused: 0, slow: 0 } };

impl Canary {
    /// Returns the conditions for a successful step.
    pub fn conditions(&self) -> Conditions {
        Conditions {
            min_duration: Duration::from_millis(self.every_ms),
            max_error_percent: self.max_error_percent,
            max_p99: self.max_p99_ms.map(Duration::from_millis),
            min_requests: self.min_requests,
        }
    }

    /// Validates the canary.
    ///
    /// # Errors
    /// A description of the first mistake.
    pub fn validate(&self) -> Result<(), String> {
        let ascends = self.steps.is_sorted_by(|one, next| one < next);
        match &*self.steps {
            [] => return Err("no steps given".to_owned()),
            [first, .., last] | [first @ last] if *first == 0 || *last > 100 || !ascends => {
                return Err("steps must be ascending percentages from 1 to 100".to_owned());
            }
            _ if self.steps.len() > MAX_STEPS => {
                return Err(format!("more than {MAX_STEPS} steps given"));
            }
            _ => {}
        }
        if self.percent > 100 {
            return Err("current percentage is above 100".to_owned());
        }
        if !(0.0..=100.0).contains(&self.max_error_percent) {
            return Err("maximum error rate must be a percentage from 0 to 100".to_owned());
        }
        Ok(())
    }

    /// Returns the canary after `decision`; `None` if nothing changes.
    pub fn apply(&self, decision: &Decision) -> Option<Self> {
        match (self.state, decision) {
            (CanaryState::Running | CanaryState::Paused, Decision::RollBack(reason)) => {
                Some(self.roll_back(reason))
            }
            (CanaryState::Running, Decision::Advance) => Some(self.advance()),
            (CanaryState::Promoted | CanaryState::RolledBack, _)
            | (_, Decision::Wait(_) | Decision::Advance) => None,
        }
    }

    /// Advances to the next step.
    fn advance(&self) -> Self {
        let (percent, state, reason) = match self.steps.iter().find(|step| **step > self.percent) {
            Some(step) => (*step, self.state, None),
            None if self.percent == 100 => (100, CanaryState::Promoted, Some("all steps succeeded")),
            None => {
                let reason = "all steps succeeded, but the last one is below 100 %";
                (self.percent, CanaryState::Paused, Some(reason))
            }
        };
        Self { percent, state, reason: reason.map(str::to_owned), ..self.clone() }
    }

    /// Sends all requests to the old version again.
    pub fn roll_back(&self, cause: &str) -> Self {
        let reason = Some(format!("at {} %: {cause}", self.percent));
        Self { percent: 0, state: CanaryState::RolledBack, reason, ..self.clone() }
    }

    /// Sends all requests to the new version.
    pub fn promote(&self, reason: &str) -> Self {
        Self { percent: 100, state: CanaryState::Promoted, reason: Some(reason.to_owned()), ..self.clone() }
    }
}

const MAX_STEPS: usize = 50;

#[cfg(test)]
mod tests;
