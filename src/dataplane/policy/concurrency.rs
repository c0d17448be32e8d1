//! Adaptive concurrency: learns from response times how many requests the application can handle at once, with the
//! Gradient2 algorithm of Netflix's concurrency-limits. If responses take longer than in the past, the limit shrinks
//! until they no longer do. No requests are held back to measure a baseline. [`admits`] applies the priority classes.

use std::time::Duration;

use outrigger_types::Priority;

/// Factor by which the short-term latency may exceed the long-term one before the limit shrinks.
const TOLERANCE: f64 = 1.5;
/// Smoothing factor of each update.
const SMOOTHING: f64 = 0.2;
/// Lower bound of the gradient: the smallest factor for the limit in one step.
const MIN_GRADIENT: f64 = 0.5;
/// Windows in the long-term latency average: ten minutes of one second each.
const LONG_WINDOWS: f64 = 600.0;
/// Windows during which the long-term average is a plain mean.
const WARM_UP_WINDOWS: u32 = 10;

/// Settings of the concurrency limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConcurrencyParams {
    /// The most requests or connections that the application gets at once, in every `mode`; further ones wait. Never zero.
    pub limit: Option<u32>,
    /// Whether the learned limit is enforced.
    pub mode: ConcurrencyMode,
    /// Minimum of the learned limit.
    pub min: u32,
    /// Maximum of the learned limit.
    pub max: u32,
}

/// How the limit is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConcurrencyMode {
    /// Disabled.
    Off,
    /// The limit is learned and reported, but not enforced.
    Observe,
    /// Requests above the limit are rejected.
    Enforce,
}

/// Measurements of one window.
#[derive(Clone, Copy, Debug)]
pub struct Window {
    /// Mean time to the response head.
    pub latency: Duration,
    /// Peak number of requests in flight.
    pub in_flight: u32,
}

/// The learned limit.
#[derive(Clone, Copy, Debug)]
pub struct Gradient2 {
    limit: f64,
    long_rtt: f64,
    windows: u32,
}

impl ConcurrencyParams {
    /// Returns how many connections the application gets.
    pub fn max_connections(&self) -> u32 {
        let learned = (self.mode == ConcurrencyMode::Enforce).then_some(self.max);
        self.limit.or(learned).unwrap_or(u32::MAX)
    }

    /// Returns the initial limit. It is rather high: a limit that is too high only learns more slowly, one that is too
    /// low rejects requests that could be served.
    pub fn initial(&self) -> u32 {
        self.max.min(100).max(self.min)
    }
}

impl Gradient2 {
    /// Creates the initial limit.
    pub fn new(params: &ConcurrencyParams) -> Self {
        Self { limit: f64::from(params.initial()), long_rtt: 0.0, windows: 0 }
    }

    /// Returns the current limit.
    pub fn limit(&self) -> u32 {
        // Bounded by the `max` of the last update.
        self.limit as u32
    }

    /// Updates the limit from one window.
    pub fn update(&mut self, params: &ConcurrencyParams, window: Window) {
        let short_rtt = window.latency.as_secs_f64();
        if short_rtt <= 0.0 {
            return;
        }
        self.windows = self.windows.saturating_add(1);
        self.long_rtt = if self.windows <= WARM_UP_WINDOWS {
            self.long_rtt + (short_rtt - self.long_rtt) / f64::from(self.windows)
        } else {
            self.long_rtt + (short_rtt - self.long_rtt) * 2.0 / (LONG_WINDOWS + 1.0)
        };
        // After a long period of high latency, the average falls faster than it rose.
        if self.long_rtt > 2.0 * short_rtt {
            self.long_rtt *= 0.95;
        }
        let (min, max) = (f64::from(params.min), f64::from(params.max.max(params.min)));
        // The limit can only be evaluated if at least half of it is used.
        if f64::from(window.in_flight) >= self.limit / 2.0 {
            let gradient = (TOLERANCE * self.long_rtt / short_rtt).clamp(MIN_GRADIENT, 1.0);
            let queue = self.limit.sqrt();
            let target = gradient * self.limit + queue;
            self.limit = (1.0 - SMOOTHING) * self.limit + SMOOTHING * target;
        }
        self.limit = self.limit.clamp(min, max);
    }
}

/// Whether a request of this class fits in addition to `in_flight` others. Lower classes may use only a part of the
/// limit, so they are rejected first.
pub fn admits(limit: u32, in_flight: u32, priority: Priority) -> bool {
    let share = u64::from(limit) * u64::from(priority.share_percent()) / 100;
    u64::from(in_flight) < share.max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARAMS: ConcurrencyParams =
        ConcurrencyParams { limit: None, mode: ConcurrencyMode::Enforce, min: 5, max: 1000 };

    /// An application that processes this many requests at once and queues the others.
    struct Application {
        capacity: f64,
        latency: f64,
    }

    impl Application {
        fn window(&self, in_flight: f64, rng: &mut fastrand::Rng) -> Window {
            let noise = 0.9 + 0.2 * rng.f64();
            let latency = self.latency * (in_flight / self.capacity).max(1.0) * noise;
            Window { latency: Duration::from_secs_f64(latency), in_flight: in_flight as u32 }
        }
    }

    #[test]
    fn the_limit_of_an_overloaded_application_stays_near_its_capacity_for_200_seeds() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let application =
                Application { capacity: f64::from(rng.u32(20..200)), latency: 0.001 + 0.1 * rng.f64() };
            let mut learned = Gradient2::new(&PARAMS);
            // Low traffic, so that the normal latency is learned.
            for _ in 0..120 {
                let quiet = application.capacity * (0.3 + 0.4 * rng.f64());
                learned.update(&PARAMS, application.window(quiet, &mut rng));
            }
            let mut worst: f64 = 0.0;
            for step in 0..120 {
                // Ten times as many requests as the application can handle; the limit admits some of them.
                let in_flight = f64::from(learned.limit()).min(application.capacity * 10.0);
                let window = application.window(in_flight, &mut rng);
                learned.update(&PARAMS, window);
                if step >= 60 {
                    worst = worst.max(window.latency.as_secs_f64() / application.latency);
                }
            }
            let limit = f64::from(learned.limit());
            assert!(
                limit >= application.capacity * 0.8,
                "seed {seed}: limit {limit} is below 80% of capacity {}",
                application.capacity
            );
            assert!(worst <= 4.0, "seed {seed}: latency is {worst} times the baseline");
        }
    }

    #[test]
    fn the_limit_grows_while_latency_is_stable_and_stays_within_its_bounds() {
        let mut learned = Gradient2::new(&PARAMS);
        let fast = |in_flight| Window { latency: Duration::from_millis(10), in_flight };
        for _ in 0..2000 {
            learned.update(&PARAMS, fast(learned.limit()));
        }
        assert_eq!(learned.limit(), PARAMS.max);
        for _ in 0..50 {
            learned.update(&PARAMS, Window { latency: Duration::from_secs(5), in_flight: learned.limit() });
        }
        assert!(learned.limit() < 200, "{}", learned.limit());
        let narrow = ConcurrencyParams { max: 8, ..PARAMS };
        learned.update(&narrow, fast(1));
        assert_eq!(learned.limit(), 8);
    }

    #[test]
    fn the_limit_does_not_change_while_it_is_mostly_unused() {
        let mut learned = Gradient2::new(&PARAMS);
        for latency in [10, 10, 10, 500] {
            let window = Window { latency: Duration::from_millis(latency), in_flight: 1 };
            learned.update(&PARAMS, window);
        }
        assert_eq!(learned.limit(), PARAMS.initial());
    }

    #[test]
    fn lower_classes_are_refused_first_and_one_request_always_fits() {
        let refused_at =
            |priority| (0..200).find(|in_flight| !admits(100, *in_flight, priority)).unwrap_or_default();
        assert_eq!(refused_at(Priority::Sheddable), 75);
        assert_eq!(refused_at(Priority::Default), 90);
        assert_eq!(refused_at(Priority::Critical), 100);
        assert!(admits(1, 0, Priority::Sheddable));
    }
}
