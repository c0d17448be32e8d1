//! Schedule of the health checks of an endpoint. Pure: time and randomness are arguments.

use std::time::Duration;

use outrigger_types::Mono;

/// Jitter of each wait, as a share of the interval in both directions, so that the checks of many sidecars do not
/// synchronise.
const JITTER: f64 = 0.1;

/// Maximum wait between two checks while the state of an endpoint is uncertain, to detect recovery and failure quickly.
const UNCERTAIN_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum wait for a check that confirms a result.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);

/// Schedule of one endpoint.
#[derive(Clone, Debug)]
pub struct Schedule {
    interval: Duration,
    due: Mono,
}

impl Schedule {
    /// Plans the first check of the endpoint with index `index` among `count` endpoints that start now. Each gets an equal
    /// part of the first interval, and a random time within it.
    #[must_use]
    pub fn new(interval: Duration, index: usize, count: usize, now: Mono, rng: &mut fastrand::Rng) -> Self {
        let fraction = (index as f64 + rng.f64()) / (count.max(index + 1)) as f64;
        Self { interval, due: now.after(interval.mul_f64(fraction)) }
    }

    /// Plans the first check for `now`, because traffic waits for its result.
    #[must_use]
    pub const fn at_once(interval: Duration, now: Mono) -> Self {
        Self { interval, due: now }
    }

    /// Returns when the next check is due.
    pub const fn due(&self) -> Mono {
        self.due
    }

    /// Plans the next check after one that ended at `now`: one interval later, with 10 % jitter, or within a second if
    /// the endpoint `is_uncertain`. Measured from the end, so that checks of one endpoint never overlap, however long
    /// they take.
    pub fn schedule_next(&mut self, is_uncertain: bool, now: Mono, rng: &mut fastrand::Rng) {
        let interval = if is_uncertain { self.interval.min(UNCERTAIN_INTERVAL) } else { self.interval };
        let factor = 1.0 - JITTER + 2.0 * JITTER * rng.f64();
        self.due = now.after(interval.mul_f64(factor));
    }

    /// Brings the next check forward, to confirm the result of the one that ended at `now`.
    pub fn confirm_soon(&mut self, now: Mono) {
        self.due = self.due.min(now.after(CONFIRM_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(10);

    fn at(seconds: f64) -> Mono {
        Mono::ZERO.after(Duration::from_secs_f64(seconds))
    }

    #[test]
    fn first_checks_share_the_first_interval_evenly() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            for index in 0..5 {
                let due = Schedule::new(INTERVAL, index, 5, at(100.0), &mut rng).due();
                let from = 100.0 + 2.0 * index as f64;
                assert!(
                    (at(from)..at(from + 2.0)).contains(&due),
                    "seed {seed}, endpoint {index}: first check due at {due:?}"
                );
            }
        }
    }

    #[test]
    fn each_wait_is_one_interval_give_or_take_a_tenth() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut schedule = Schedule::new(INTERVAL, 0, 1, Mono::ZERO, &mut rng);
        let waits = (0..1000).map(|_| {
            schedule.schedule_next(false, at(50.0), &mut rng);
            schedule.due().since(at(50.0)).as_secs_f64()
        });
        let waits: Vec<f64> = waits.collect();
        assert!(waits.iter().all(|wait| (9.0..=11.0).contains(wait)));
        assert!(waits.iter().any(|wait| *wait < 9.2) && waits.iter().any(|wait| *wait > 10.8));
    }

    #[test]
    fn a_suspect_endpoint_is_checked_every_second_or_at_the_interval_if_shorter() {
        let mut rng = fastrand::Rng::with_seed(1);
        for (interval, longest) in [(INTERVAL, 1.1), (Duration::from_millis(200), 0.22)] {
            let mut schedule = Schedule::new(interval, 0, 1, Mono::ZERO, &mut rng);
            schedule.schedule_next(true, at(50.0), &mut rng);
            assert!(schedule.due() <= at(50.0 + longest), "{interval:?}: {:?}", schedule.due());
        }
    }
}
