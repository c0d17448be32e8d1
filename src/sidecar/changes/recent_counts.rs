//! Counts of this sidecar's requests during the last minute, by route.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use crate::core::step_analysis::RequestStats;
use outrigger_api::shared::RequestFilter;
use outrigger_telemetry::metrics::{Registry, RouteLabels, Totals};
use outrigger_types::{CollectMap as _, Direction, Mono};

/// Interval of the samples, and how many are kept: those of one minute.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

const MAX_SAMPLES: usize = 7;

/// The counts since the start of each route that had requests.
pub(crate) type ByRoute = HashMap<RouteLabels, Arc<RouteCounts>>;

/// The requests of one route.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RouteCounts {
    pub(crate) stats: RequestStats,
    /// Those that were denied, were over a rate limit or had no route.
    pub(crate) blocked: u64,
    /// Sum of their latencies.
    pub(crate) waited: Duration,
}

/// Samples of this sidecar's counts during the last minute.
#[derive(Debug, Default)]
pub(crate) struct LastMinute(Mutex<VecDeque<(Mono, ByRoute)>>);

impl LastMinute {
    /// Takes a sample if one is due. Called every second.
    pub(crate) fn sample(&self, current: impl FnOnce() -> ByRoute, now: Mono) {
        let mut samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if samples.back().is_some_and(|(at, _)| now.since(*at) < SAMPLE_INTERVAL) {
            return;
        }
        let mut current = current();
        // An idle route keeps one copy for all samples.
        for (route, before) in samples.back().into_iter().flat_map(|(_, sample)| sample) {
            if let Some(same) = current.get_mut(route).filter(|stats| *stats == before) {
                *same = Arc::clone(before);
            }
        }
        samples.push_back((now, current));
        if samples.len() > MAX_SAMPLES {
            samples.pop_front();
        }
    }

    /// The requests of the last minute on the routes that `selects` selects. In the first minute, all since the start.
    pub(crate) fn delta_to(&self, current: &ByRoute, selects: impl Fn(&RouteLabels) -> bool) -> RequestStats {
        let mut sum = RequestStats::default();
        for (route, counts) in current.iter().filter(|(route, _)| selects(route)) {
            sum.add(&self.part_of(route, counts).stats);
        }
        sum
    }

    /// The part of the current `counts` of `route` that is from the last minute.
    pub(crate) fn part_of(&self, route: &RouteLabels, counts: &RouteCounts) -> RouteCounts {
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let oldest = samples.front().filter(|_| samples.len() == MAX_SAMPLES);
        let Some(before) = oldest.and_then(|(_, sample)| sample.get(route)) else { return counts.clone() };
        RouteCounts {
            stats: counts.stats.since(&before.stats),
            blocked: counts.blocked.saturating_sub(before.blocked),
            waited: counts.waited.saturating_sub(before.waited),
        }
    }

    /// The requests since the start on the routes that `selects` selects: at each sample, and `now`.
    pub(crate) fn timeline(
        &self,
        (now, current): (Mono, &ByRoute),
        selects: impl Fn(&RouteLabels) -> bool,
    ) -> Vec<(Mono, u64)> {
        let sum = |all: &ByRoute| {
            all.iter().filter(|(route, _)| selects(route)).map(|(_, one)| one.stats.requests).sum()
        };
        let samples = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        samples.iter().map(|(at, sample)| (*at, sum(sample))).chain([(now, sum(current))]).collect()
    }
}

pub(crate) fn by_route(registry: &Registry) -> ByRoute {
    let counts = |totals: Totals| RouteCounts {
        blocked: totals.blocked,
        waited: totals.waited,
        stats: numbers(totals),
    };
    registry.totals_by_route().into_iter().map(|(route, totals)| (route, Arc::new(counts(totals)))).collect()
}

/// Whether `filter` selects the requests on `route` at a sidecar of `service`.
pub(crate) fn is_selected(filter: &RequestFilter, service: &str, route: &RouteLabels) -> bool {
    match route.direction {
        Direction::Inbound => filter.inbound.contains(service),
        Direction::Outbound => {
            filter.routes.contains(&*route.route)
                || filter.services.contains(&*route.service)
                || filter.services.contains(outrigger_config::ALL_SERVICES)
        }
    }
}

pub(crate) fn numbers(totals: Totals) -> RequestStats {
    let Totals { requests, errors, rejected: refused, latency_buckets: waits, .. } = totals;
    let micros = |nanos: u64| if nanos == u64::MAX { nanos } else { nanos / 1000 };
    let waits = waits.into_iter().map(|(nanos, count)| (micros(nanos), count)).collect_map();
    RequestStats { requests, errors, refused, waits }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_minute_is_counted_from_the_oldest_sample() {
        let counts = |requests: u64| -> ByRoute {
            let route = |name: &str, requests| {
                let labels = RouteLabels {
                    direction: Direction::Outbound,
                    service: "shop".into(),
                    route: name.into(),
                };
                let stats = RequestStats { requests, ..RequestStats::default() };
                (labels, Arc::new(RouteCounts { stats, ..RouteCounts::default() }))
            };
            [route("busy", requests), route("idle", 5)].into()
        };
        let minute = LastMinute::default();
        assert_eq!(minute.delta_to(&counts(2), |_| true).requests, 7, "at first all requests are recent");
        for second in 0..100 {
            minute.sample(|| counts(second), Mono::from_nanos(second * 1_000_000_000));
        }
        let of = |name: &str| minute.delta_to(&counts(100), |route| *route.route == *name).requests;
        assert_eq!((of("busy"), of("idle")), (70, 0));
    }
}
