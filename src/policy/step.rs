//! One step of a gradual change (canary or rollout): collects request results with and without the change and decides
//! whether the step succeeded. Counting requests and choosing the next step happen elsewhere.

use std::{collections::VecDeque, time::Duration};

use serde::{Deserialize, Serialize};

use crate::types::Mono;

/// Conditions for a successful step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Conditions {
    /// Minimum duration of a step.
    pub every: Duration,
    /// Maximum percentage of failed requests.
    pub max_error_percent: f64,
    /// Maximum 99th percentile of the time to the response head; without it, latency is not checked.
    pub max_p99: Option<Duration>,
    /// Minimum number of requests before a step can succeed.
    pub min_requests: u64,
}

/// Request counts by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// All requests, including those without a response.
    pub requests: u64,
    /// Requests that failed in the service or on the way to it.
    pub errors: u64,
    /// Rejected requests (4xx). Every service has some; many more than before indicate a fault.
    #[serde(default)]
    pub refused: u64,
    /// Responses slower than the limit.
    pub slow: u64,
}

impl Tally {
    /// Returns the difference to `before`; all of it if the counter was reset.
    pub const fn since(self, before: Self) -> Self {
        let has_begun_anew = self.requests < before.requests
            || self.errors < before.errors
            || self.refused < before.refused
            || self.slow < before.slow;
        if has_begun_anew {
            return self;
        }
        Self {
            requests: self.requests - before.requests,
            errors: self.errors - before.errors,
            refused: self.refused - before.refused,
            slow: self.slow - before.slow,
        }
    }

    /// Returns the sum of both.
    pub const fn and(self, other: Self) -> Self {
        Self {
            requests: self.requests.saturating_add(other.requests),
            errors: self.errors.saturating_add(other.errors),
            refused: self.refused.saturating_add(other.refused),
            slow: self.slow.saturating_add(other.slow),
        }
    }

    /// Returns the percentage of failed requests.
    pub fn error_percent(self) -> f64 {
        share(self.errors, self.requests) * 100.0
    }
}

/// Request counts of both versions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    /// Old version.
    pub old: Tally,
    /// New version.
    pub new: Tally,
}

impl Versions {
    const fn and(self, other: Self) -> Self {
        Self { old: self.old.and(other.old), new: self.new.and(other.new) }
    }
}

/// What to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Wait, for this reason.
    Wait(String),
    /// Advance: the step succeeded.
    Advance,
    /// Roll back, for this reason.
    RollBack(String),
}

/// The baseline that the new version is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Baseline {
    /// Name of the baseline in reasons.
    pub name: &'static str,
    /// Results at the same place before the step; zero if unknown.
    pub before: Tally,
}

/// Monitors one step, by the clock of the process that monitors it. If another process takes over, it starts again.
#[derive(Debug)]
pub struct StepMonitor {
    baseline: Baseline,
    began: Mono,
    all: Versions,
    /// Counts of the last minute, oldest first.
    recent: VecDeque<(Mono, Versions)>,
}

impl StepMonitor {
    /// Starts with zero counts.
    pub const fn new(baseline: Baseline, now: Mono) -> Self {
        Self { baseline, began: now, all: Versions { old: NONE, new: NONE }, recent: VecDeque::new() }
    }

    /// Adds the requests since the last call.
    pub fn count(&mut self, came: Versions, now: Mono) {
        self.all = self.all.and(came);
        self.recent.push_back((now, came));
        while self.recent.front().is_some_and(|(at, _)| now.since(*at) > RECENT) {
            self.recent.pop_front();
        }
    }

    /// Returns the total counts.
    pub const fn counted(&self) -> Versions {
        self.all
    }

    /// Evaluates the step. `unheard` names a sidecar that sends requests but does not report their results: without
    /// them no step succeeds.
    pub fn evaluate(&self, conditions: &Conditions, unheard: Option<&str>, now: Mono) -> Decision {
        let recent = self.recent.iter().fold(Versions::default(), |sum, (_, came)| sum.and(*came));
        let failure = |counted| self.baseline.failure(conditions, counted);
        if let Some(why) = failure(recent).or_else(|| failure(self.all)) {
            return Decision::RollBack(why);
        }
        let new = self.all.new;
        let wait = |why: String| Decision::Wait(why);
        if let Some(node) = unheard {
            return wait(format!("{node} does not report its request results"));
        }
        let lasted = now.since(self.began);
        if lasted < conditions.every {
            let left = Duration::from_secs((conditions.every - lasted).as_secs() + 1);
            return wait(format!("minimum duration ends in {}", humantime::format_duration(left)));
        }
        if new.requests < conditions.min_requests {
            return wait(format!("{} of {} requests received", new.requests, conditions.min_requests));
        }
        if new.error_percent() > conditions.max_error_percent {
            return wait(format!("{:.1} % of requests fail", new.error_percent()));
        }
        if conditions.max_p99.is_some() && share(new.slow, new.requests) > SLOWEST {
            return wait(format!("{:.1} % of responses are slow", share(new.slow, new.requests) * 100.0));
        }
        Decision::Advance
    }
}

impl Baseline {
    /// Returns why the new version failed, if it did: its results are significantly worse than permitted and than every
    /// baseline.
    fn failure(&self, conditions: &Conditions, Versions { old, new }: Versions) -> Option<String> {
        let others = [old, self.before].map(|other| (other.requests >= ENOUGH).then_some(other));
        let than_others = |part: fn(Tally) -> u64| {
            let shares = others.iter().flatten().map(|other| share(part(*other), other.requests));
            shares.fold(0.0, f64::max)
        };
        let may_fail = (conditions.max_error_percent / 100.0).max(than_others(|tally| tally.errors));
        if is_surely_more(new.errors, new.requests, may_fail) {
            let (rate, most) = (new.error_percent(), conditions.max_error_percent);
            return Some(format!(
                "{} of {} requests failed: {rate:.1} % (limit {most} %)",
                new.errors, new.requests
            ));
        }
        // The permitted rate of 4xx is unknown: it only matters in comparison with a baseline.
        let refused = than_others(|tally| tally.refused);
        if others.iter().any(Option::is_some)
            && is_surely_more(new.refused, new.requests, may_fail.max(refused))
        {
            return Some(format!(
                "{:.1} % of requests rejected (4xx); {}: {:.1} %",
                share(new.refused, new.requests) * 100.0,
                self.name,
                refused * 100.0
            ));
        }
        let limit = conditions.max_p99?;
        is_surely_more(new.slow, new.requests, SLOWEST.max(than_others(|tally| tally.slow))).then(|| {
            let (slow, all, limit) = (new.slow, new.requests, limit.as_millis());
            format!("{slow} of {all} responses took more than {limit} ms (limit 1 %)")
        })
    }
}

/// Whether `part` of `all` is significantly above the share `most`, by the Chernoff bound: fewer than one in 400,000
/// services that are as good as required would show this result by chance.
fn is_surely_more(part: u64, all: u64, most: f64) -> bool {
    let rate = share(part, all);
    if rate <= most {
        return false;
    }
    if most <= 0.0 {
        return true;
    }
    let term = |seen: f64, expected: f64| if seen > 0.0 { seen * (seen / expected).ln() } else { 0.0 };
    let distance = term(rate, most) + term(1.0 - rate, 1.0 - most);
    all as f64 * distance > CERTAINTY
}

fn share(part: u64, all: u64) -> f64 {
    if all == 0 { 0.0 } else { part.min(all) as f64 / all as f64 }
}

const NONE: Tally = Tally { requests: 0, errors: 0, refused: 0, slow: 0 };
/// Recent failures are also evaluated alone, so that hours without failures do not hide them.
const RECENT: Duration = Duration::from_secs(60);
/// Minimum requests of a baseline.
const ENOUGH: u64 = 100;
/// Permitted share of slow responses.
const SLOWEST: f64 = 0.01;
/// Required significance: with 1 % permitted, three failures of three requests reach it.
const CERTAINTY: f64 = 13.0;

#[cfg(test)]
mod tests;
