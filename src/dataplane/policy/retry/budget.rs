//! Retry budget: limits retries to a share of the recent requests, so that a failing service gets slightly more
//! traffic, never a multiple.

use std::time::Duration;

use crate::window::{Tick, Window};
use outrigger_types::Mono;

/// Length of the window for requests and retries (same as Finagle and linkerd2-proxy).
const WINDOW: Duration = Duration::from_secs(10);

/// Retry budget settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BudgetParams {
    /// Retries per hundred requests of the last ten seconds, 0 to 1000.
    pub percent: u32,
    /// Retries per second that are always allowed, so that services with little traffic can retry too.
    pub min_per_second: u32,
}

/// Retry budget of one service: counts its requests and retries in a window of ten seconds. Lock-free; shared by all
/// threads.
///
/// The budget is computed from the requests *started* in the window, not from those in flight. Otherwise retries that
/// wait for their back-off, and requests that fail at once, would not count, and the budget would permit a multiple of
/// its ratio (envoyproxy/envoy#30205). A retry is charged when it is scheduled, before the wait, and never refunded.
#[derive(Debug, Default)]
pub struct RetryBudget {
    requests: Window,
    retries: Window,
}

impl RetryBudget {
    /// Counts a request, once, regardless of its attempts.
    #[inline]
    pub fn deposit(&self, now: Mono) {
        self.requests.add(Tick::of(now, WINDOW));
    }

    /// Charges a retry. Returns false, and charges nothing, if the budget is exhausted.
    pub fn withdraw(&self, params: BudgetParams, now: Mono) -> bool {
        let tick = Tick::of(now, WINDOW);
        let allowance = self.allowance(params, tick);
        // Charge first, then check: if two threads compete for the last retry, only one may get it.
        self.retries.add(tick);
        if self.retries.sum(tick) <= allowance {
            return true;
        }
        self.retries.undo(tick);
        false
    }

    /// Returns the unused share of the budget, 0 to 1.
    pub fn remaining_ratio(&self, params: BudgetParams, now: Mono) -> f64 {
        let tick = Tick::of(now, WINDOW);
        let allowance = self.allowance(params, tick);
        if allowance == 0 {
            return 0.0;
        }
        allowance.saturating_sub(self.retries.sum(tick)) as f64 / allowance as f64
    }

    /// Returns the number of retries that the window allows, rounded down.
    fn allowance(&self, params: BudgetParams, tick: Tick) -> u64 {
        let share = self.requests.sum(tick) * u64::from(params.percent) / 100;
        share + u64::from(params.min_per_second) * WINDOW.as_secs()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFAULT: BudgetParams = BudgetParams { percent: 20, min_per_second: 3 };

    fn at(millis: u64) -> Mono {
        Mono::from_nanos(millis * 1_000_000)
    }

    #[test]
    fn without_requests_only_the_minimum_is_allowed() {
        let budget = RetryBudget::default();
        let allowed = (0..100).filter(|_| budget.withdraw(DEFAULT, at(0))).count();
        assert_eq!(allowed, 30);
        assert!(budget.remaining_ratio(DEFAULT, at(0)) == 0.0);
    }

    #[test]
    fn a_denied_retry_is_not_charged_to_the_budget() {
        let budget = RetryBudget::default();
        while budget.withdraw(DEFAULT, at(0)) {}
        for _ in 0..1000 {
            assert!(!budget.withdraw(DEFAULT, at(9_999)));
        }
        assert!(budget.withdraw(DEFAULT, at(10_000)), "charges expire after ten seconds");
    }

    #[test]
    fn a_30_percent_budget_allows_exactly_300_retries_per_1000_requests() {
        // Rounding 1/ratio to an integer would give 33.
        let params = BudgetParams { percent: 30, min_per_second: 0 };
        let budget = RetryBudget::default();
        (0..1000).for_each(|_| budget.deposit(at(0)));
        assert_eq!((0..1000).filter(|_| budget.withdraw(params, at(500))).count(), 300);
    }

    #[test]
    fn retries_to_an_always_failing_service_stay_within_the_budget() {
        for seed in 0..40 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let rate = rng.u64(50..1000);
            let percent = rng.u32(0..60);
            let params = BudgetParams { percent, min_per_second: rng.u32(0..5) };
            let budget = RetryBudget::default();
            let (mut requests, mut attempts) = (0_u64, 0_u64);
            for millis in 0..15_000_u64 {
                // Random arrivals, so that slots fill unevenly. Every attempt fails and asks for four retries.
                if rng.u64(0..1000) < rate {
                    budget.deposit(at(millis));
                    requests += 1;
                    attempts += 1;
                    attempts += (0..4).filter(|_| budget.withdraw(params, at(millis))).count() as u64;
                }
            }
            let minimum = u64::from(params.min_per_second) * 25;
            let allowed = requests + requests * u64::from(percent) / 100 + minimum;
            assert!(attempts <= allowed, "seed {seed}: {attempts} attempts, {allowed} allowed");
            if percent > 5 {
                let least = requests + requests * u64::from(percent) / 100 / 2;
                assert!(attempts >= least, "seed {seed}: {attempts} attempts, expected at least {least}");
            }
        }
    }
}
