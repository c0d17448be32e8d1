//! Compares recent failures and latencies of services with their usual values, based on the counters of regular
//! requests.

use std::{sync::Arc, time::Duration};

use rustc_hash::FxHashMap;

use super::{backlog::Backlog, streak::Streak};
use crate::diagnosis::{detect::MIN_FAILURES, observations::Traffic};
use outrigger_api::sidecar::RequestCounts;
use outrigger_policy::classify::Outcome;
use outrigger_snapshot::{
    Cluster, Copies, MeshSnapshot,
    RequestResult::{Cancelled, Denied, Failed, Limited, Served},
};
use outrigger_types::Mono;

/// Failures are counted over the last one to two windows.
const WINDOW: Duration = Duration::from_secs(10);
/// Number of checks after which the usual latency has moved 63 % towards the current one: upwards, downwards, and
/// upwards while the service counts as slow.
const RISE_CHECKS: f64 = 300.0;
const FALL_CHECKS: f64 = 10.0;
const SLOW_RISE_CHECKS: f64 = 1800.0;
/// A service is slow if its median latency is this many times the usual one, and at least this many seconds longer. It
/// recovers below half of both limits.
const SLOW_FACTOR: f64 = 5.0;
const SLOW_MARGIN_SECS: f64 = 0.2;

/// Trends of all services, including the local application.
#[derive(Debug, Default)]
pub(super) struct Trends {
    inbound: Trend,
    outbound: FxHashMap<Arc<str>, Trend>,
}

/// Trend of one service.
#[derive(Debug, Default)]
pub(super) struct Trend {
    /// Attempts and failures: now, at the start of this window, and at the start of the last one.
    counts: [Counts; 3],
    since: Option<Mono>,
    /// Tells a service from an earlier one of the same name, whose counters are gone.
    built_at: Option<Mono>,
    /// Usual median latency, in seconds.
    baseline: Option<f64>,
    latest: Option<f64>,
    is_slow: bool,
    /// The last check that saw a served request.
    pub(super) served_at: Option<Mono>,
    streak: Streak,
    /// The requests of `streak`, if it counted at the last check.
    lasting: Option<RequestCounts>,
    /// Whether cancelled requests are part of `streak`. For a service with endpoints, `trouble` judges those.
    is_by_address: bool,
    /// Created at the first wait.
    backlog: Option<Box<Backlog>>,
}

/// Attempts, and how many of them failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    attempts: u64,
    failures: u64,
    /// Cancelled attempts. They are not part of `attempts`, because their outcome is unknown.
    cancelled: u64,
    /// Attempts whose response broke off or stalled. Those whose client gave up are not part of `failures`.
    broken_off: u64,
    /// The mirrored requests among `attempts` and `failures`. The counters wrap.
    copies: [u32; 2],
    /// Requests that were served, failed, were denied, limited and cancelled. The counters wrap.
    results: [u32; 5],
}

impl Counts {
    fn of(cluster: &Cluster) -> Self {
        let sum = |outcome: Outcome| -> u64 {
            cluster.endpoints.iter().map(|one| one.live.outcomes(outcome)).sum()
        };
        let failures =
            [Outcome::ServerError, Outcome::GatewayError, Outcome::LocalOrigin].map(sum).iter().sum();
        Self {
            attempts: failures
                + sum(Outcome::Success)
                + sum(Outcome::Throttled)
                + cluster.live.cancelled_after_head(),
            failures,
            cancelled: cluster.live.cancelled(),
            broken_off: cluster
                .endpoints
                .iter()
                .map(|one| u64::from(one.live.waits().read().broken_off))
                .sum(),
            copies: [Copies::finished, Copies::failed].map(|count| {
                cluster.endpoints.iter().map(|one| count(&one.live.copies)).fold(0, u32::wrapping_add)
            }),
            results: [Served, Failed, Denied, Limited, Cancelled].map(|result| cluster.live.results(result)),
        }
    }

    fn results_since(self, before: Self) -> [u32; 5] {
        std::array::from_fn(|at| self.results[at].wrapping_sub(before.results[at]))
    }
}

impl Trends {
    /// Adds the changes since the last check.
    pub(super) fn update(&mut self, snapshot: &MeshSnapshot, now: Mono) {
        self.inbound.update_from_cluster(&snapshot.inbound.cluster, now);
        for cluster in &snapshot.clusters {
            let name = &cluster.params.name;
            self.outbound.entry(Arc::clone(name)).or_default().update_from_cluster(cluster, now);
        }
        if self.outbound.len() > snapshot.clusters.len() {
            let exists =
                |name: &str| snapshot.clusters.binary_search_by(|one| (*one.params.name).cmp(name)).is_ok();
            self.outbound.retain(|name, _| exists(name));
        }
    }

    /// Trend of the application.
    pub(super) fn inbound(&self) -> &Trend {
        &self.inbound
    }

    /// Trend of an upstream service.
    pub(super) fn outbound(&self, service: &str) -> Option<&Trend> {
        self.outbound.get(service)
    }
}

impl Trend {
    /// The trend of an address to which requests pass through. It only knows requests, no attempts and no latencies.
    pub(super) fn of_address(now: Mono) -> Self {
        Self { since: Some(now), is_by_address: true, ..Self::default() }
    }

    /// Adds to such a trend the requests since the last check.
    pub(super) fn add_requests(&mut self, [served, failed, denied, cancelled]: [u32; 4], now: Mono) {
        let (before, more) = (self.counts[0].results, [served, failed, denied, 0, cancelled]);
        let results = std::array::from_fn(|at| before[at].wrapping_add(more[at]));
        self.update(Counts { results, ..Counts::default() }, None, now);
    }

    fn update_from_cluster(&mut self, cluster: &Cluster, now: Mono) {
        let built_at = Some(cluster.live.built_at());
        if self.built_at != built_at {
            // Its first requests count too.
            *self = Self { built_at, since: built_at, ..Self::default() };
        }
        let median = cluster.live.latency(50, now).map(|latency| latency.as_secs_f64());
        let counts = Counts::of(cluster);
        if let Some(reading) = cluster.live.queue() {
            let [before, requests] =
                [self.counts[0], counts].map(|counts| counts.results.into_iter().fold(0, u32::wrapping_add));
            self.backlog
                .get_or_insert_with(|| Box::new(Backlog::new(before, now)))
                .update(reading, requests, now);
        }
        self.update(counts, median, now);
    }

    fn update(&mut self, counts: Counts, median: Option<f64>, now: Mono) {
        if self.since.is_none() {
            self.counts = [counts; 3];
        }
        let since = *self.since.get_or_insert(now);
        let [served, failed, denied, _, cancelled] = counts.results_since(self.counts[0]);
        self.streak.add(served, [failed, denied, if self.is_by_address { cancelled } else { 0 }], now);
        if served > 0 {
            self.served_at = Some(now);
        }
        self.lasting = self.streak.lasting(now);
        self.counts[0] = counts;
        if now.since(since) >= WINDOW {
            self.counts = [counts, counts, self.counts[1]];
            self.since = Some(now);
        }
        self.latest = median;
        let Some(median) = median else {
            self.is_slow = false;
            return;
        };
        let baseline = *self.baseline.get_or_insert(median);
        let hysteresis = if self.is_slow { 0.5 } else { 1.0 };
        self.is_slow =
            median > baseline * SLOW_FACTOR * hysteresis && median > baseline + SLOW_MARGIN_SECS * hysteresis;
        let time_constant = match (median < baseline, self.is_slow) {
            (true, _) => FALL_CHECKS,
            (false, false) => RISE_CHECKS,
            (false, true) => SLOW_RISE_CHECKS,
        };
        self.baseline = Some(baseline + (median - baseline) / time_constant);
    }

    /// The last 10 to 20 seconds, without stuck requests, copies and the attempts at removed endpoints. If that time has
    /// too few requests to judge by, those of a streak.
    pub(super) fn traffic(&self) -> Traffic {
        let [now, _, before] = self.counts;
        // The sums fall if an endpoint is removed.
        let [copies, failed_copies] = [0, 1].map(|at| {
            u64::try_from(now.copies[at].wrapping_sub(before.copies[at]).cast_signed()).unwrap_or(0)
        });
        let attempts = now.attempts.saturating_sub(before.attempts + copies);
        let results @ [_, failed, denied, limited, cancelled] = now.results_since(before);
        let total = results.into_iter().fold(0, u32::saturating_add);
        let series = self.lasting.filter(|_| u64::from(total) < MIN_FAILURES);
        Traffic {
            requests: series.unwrap_or(RequestCounts { total, failed, denied, limited, cancelled, stuck: 0 }),
            is_series: series.is_some(),
            is_tcp: false,
            attempts,
            failed_attempts: now.failures.saturating_sub(before.failures + failed_copies).min(attempts),
            cancelled_attempts: now.cancelled.saturating_sub(before.cancelled),
            broken_off: now.broken_off.saturating_sub(before.broken_off).min(attempts),
            slowness: self.slowness(),
            queue: self.backlog.as_ref().and_then(|backlog| backlog.queue()),
        }
    }

    /// Median of the recent latencies; `None` if there are too few responses.
    pub(super) fn median(&self) -> Option<Duration> {
        self.latest.map(Duration::from_secs_f64)
    }

    /// Current and usual median latency in milliseconds, if the service is slow.
    fn slowness(&self) -> Option<(u64, u64)> {
        let [latest, baseline] = [self.latest?, self.baseline?].map(|seconds| (seconds * 1000.0) as u64);
        self.is_slow.then_some((latest, baseline))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono::from_nanos(seconds * 1_000_000_000)
    }

    fn after(trend: &mut Trend, from: u64, seconds: u64, median: f64) {
        (from..from + seconds).for_each(|second| trend.update(Counts::default(), Some(median), at(second)));
    }

    #[test]
    fn slowness_is_measured_against_the_baseline_latency() {
        let mut trend = Trend::default();
        after(&mut trend, 1, 60, 0.010);
        assert_eq!(trend.slowness(), None);
        after(&mut trend, 61, 1, 0.100);
        assert_eq!(trend.slowness(), None, "10 ms to 100 ms is within the margin and must not be slow");
        after(&mut trend, 62, 5, 1.0);
        let (now, baseline) = trend.slowness().unwrap();
        assert!(now == 1000 && baseline < 20, "{baseline:?}");
        after(&mut trend, 67, 1, 0.010);
        assert_eq!(trend.slowness(), None);
    }

    #[test]
    fn an_application_that_always_takes_long_is_not_slow() {
        let mut trend = Trend::default();
        after(&mut trend, 1, 100, 30.0);
        assert_eq!(trend.slowness(), None);
    }

    #[test]
    fn sustained_latency_becomes_the_new_baseline() {
        let mut trend = Trend::default();
        after(&mut trend, 1, 60, 0.050);
        after(&mut trend, 61, 60, 1.0);
        assert!(trend.slowness().is_some());
        after(&mut trend, 121, 3600, 1.0);
        assert_eq!(trend.slowness(), None);
    }

    #[test]
    fn failures_count_only_while_they_are_recent() {
        let mut trend = Trend::default();
        let counts = |attempts, failures| Counts { attempts, failures, ..Counts::default() };
        trend.update(counts(1000, 900), None, at(1));
        trend.update(counts(1100, 950), None, at(3));
        assert_eq!((trend.traffic().attempts, trend.traffic().failed_attempts), (100, 50));
        (4..40).for_each(|second| trend.update(counts(1100 + second, 950), None, at(second)));
        assert_eq!(trend.traffic().failed_attempts, 0);
    }
}
