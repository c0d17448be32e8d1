//! Counts of this sidecar's requests during the last minute.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use crate::core::rollout::RequestStats;
use outrigger_telemetry::metrics::{Registry, Totals};
use outrigger_types::Mono;

/// Interval of the samples, and how many are kept: those of one minute.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

const MAX_SAMPLES: usize = 7;

/// Samples of this sidecar's counts during the last minute.
#[derive(Debug, Default)]
pub(crate) struct LastMinute(Mutex<VecDeque<(Mono, RequestStats)>>);

impl LastMinute {
    /// Takes a sample if one is due. Called every second.
    pub(crate) fn sample(&self, registry: &Registry, now: Mono) {
        let mut samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if samples.back().is_none_or(|(at, _)| now.since(*at) >= SAMPLE_INTERVAL) {
            samples.push_back((now, numbers(registry.totals())));
            if samples.len() > MAX_SAMPLES {
                samples.pop_front();
            }
        }
    }

    pub(super) fn delta_to(&self, all: &RequestStats) -> RequestStats {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        samples.front().map(|(_, before)| all.since(before)).unwrap_or_default()
    }
}

pub(super) fn numbers(totals: Totals) -> RequestStats {
    let Totals { requests, errors, rejected: refused, latency_buckets: waits } = totals;
    let micros = |nanos: u64| if nanos == u64::MAX { nanos } else { nanos / 1000 };
    let waits = waits.into_iter().map(|(nanos, count)| (micros(nanos), count)).collect();
    RequestStats { requests, errors, refused, waits }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_minute_is_counted_from_the_oldest_sample() {
        let minute = LastMinute::default();
        let numbers = |requests| RequestStats { requests, ..RequestStats::default() };
        assert_eq!(
            minute.delta_to(&numbers(5)),
            numbers(0),
            "the delta must be zero without an earlier sample"
        );
        let registry = Registry::new(100, 1);
        let at = |seconds: u64| Mono::from_nanos(seconds * 1_000_000_000);
        for second in 0..100 {
            minute.sample(&registry, at(second));
        }
        let samples = minute.0.lock().unwrap();
        let times: Vec<u64> = samples.iter().map(|(at, _)| at.as_nanos() / 1_000_000_000).collect();
        assert_eq!(times, [30, 40, 50, 60, 70, 80, 90]);
    }
}
