//! Compares recent failures and latencies of services with their usual values, based on the counters of regular
//! requests.

use std::{sync::Arc, time::Duration};

use rustc_hash::FxHashMap;

use super::streak::Streak;
use outrigger_api::sidecar::RequestCounts;
use outrigger_policy::classify::Outcome;
use outrigger_snapshot::{
    Cluster, MeshSnapshot,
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
/// A service is failing from this share of failed requests, as in the alert for Prometheus.
pub(super) const FAILING_SHARE: f64 = 0.05;
/// The same for what is often harmless: attempts that are retried, and denied, limited or cancelled requests.
pub(super) const LARGE_SHARE: f64 = 0.25;
const MIN_FAILURES: u64 = 5;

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
    streak: Streak,
    /// The requests of `streak`, if it counted at the last check.
    lasting: Option<RequestCounts>,
    /// Whether cancelled requests are part of `streak`. For a service with endpoints, `trouble` judges those.
    is_by_address: bool,
}

/// Attempts, and how many of them failed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) attempts: u64,
    pub(super) failures: u64,
    /// Cancelled attempts. They are not part of `attempts`, because their outcome is unknown.
    pub(super) cancelled: u64,
    /// Attempts whose response broke off or stalled. Those whose client gave up are not part of `failures`.
    pub(super) broken_off: u64,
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
        self.update(Counts::of(cluster), median, now);
    }

    fn update(&mut self, counts: Counts, median: Option<f64>, now: Mono) {
        if self.since.is_none() {
            self.counts = [counts; 3];
        }
        let since = *self.since.get_or_insert(now);
        let [served, failed, denied, _, cancelled] = counts.results_since(self.counts[0]);
        self.streak.add(served, [failed, denied, if self.is_by_address { cancelled } else { 0 }], now);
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

    /// Attempts and failures of the last 10 to 20 seconds. Those of removed endpoints are missing.
    pub(super) fn recent_counts(&self) -> Counts {
        let [now, _, before] = self.counts;
        let attempts = now.attempts.saturating_sub(before.attempts);
        Counts {
            attempts,
            failures: now.failures.saturating_sub(before.failures).min(attempts),
            cancelled: now.cancelled.saturating_sub(before.cancelled),
            broken_off: now.broken_off.saturating_sub(before.broken_off).min(attempts),
            results: now.results_since(before),
        }
    }

    /// The requests of the same time, without the stuck ones. If those are few, the ones of a streak.
    pub(super) fn recent_requests(&self) -> RequestCounts {
        self.rare_requests().unwrap_or_else(|| self.requests_in_windows())
    }

    fn requests_in_windows(&self) -> RequestCounts {
        let results @ [_, failed, denied, limited, cancelled] = self.recent_counts().results;
        let total = results.into_iter().fold(0, u32::saturating_add);
        RequestCounts { total, failed, denied, limited, cancelled, stuck: 0 }
    }

    /// The requests of a streak, if the windows have too few to judge by.
    pub(super) fn rare_requests(&self) -> Option<RequestCounts> {
        self.lasting.filter(|_| u64::from(self.requests_in_windows().total) < MIN_FAILURES)
    }

    /// The recent requests that `count` selects, and all, if they are at least `share`. Of a streak they must be half.
    pub(super) fn many_requests(&self, count: fn(&RequestCounts) -> u32, share: f64) -> Option<(u32, u32)> {
        let recent = self.recent_requests();
        let (part, all) = (count(&recent), recent.total);
        let is_many = match self.rare_requests() {
            Some(_) => part >= all.div_ceil(2),
            None => is_many(part.into(), all.into(), share),
        };
        is_many.then_some((part, all))
    }

    /// Median of the recent latencies; `None` if there are too few responses.
    pub(super) fn median(&self) -> Option<Duration> {
        self.latest.map(Duration::from_secs_f64)
    }

    /// Current and usual median latency, if the service is slow.
    pub(super) fn slowness(&self) -> Option<(Duration, Duration)> {
        let (latest, baseline) = (self.latest?, self.baseline?);
        self.is_slow.then(|| (Duration::from_secs_f64(latest), Duration::from_secs_f64(baseline)))
    }

    /// Recent attempts and failures, if the service is failing.
    pub(super) fn failing(&self) -> Option<Counts> {
        let recent = self.recent_counts();
        is_many(recent.failures, recent.attempts, LARGE_SHARE).then_some(recent)
    }

    /// Recent attempts, if at least as many were cancelled by clients as completed, and at least [`MIN_FAILURES`]. A few
    /// cancellations are normal: a client disconnects, or sends a hedged request.
    pub(super) fn hanging(&self) -> Option<Counts> {
        let recent = self.recent_counts();
        (recent.cancelled >= MIN_FAILURES && recent.cancelled >= recent.attempts).then_some(recent)
    }
}

pub(super) fn is_many(part: u64, all: u64, share: f64) -> bool {
    part >= MIN_FAILURES && part as f64 >= all as f64 * share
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
        assert!(now == Duration::from_secs(1) && baseline < Duration::from_millis(20), "{baseline:?}");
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
    fn an_application_is_hanging_when_most_requests_are_cancelled() {
        let mut trend = Trend::default();
        let counts = |attempts, cancelled| Counts { attempts, cancelled, ..Counts::default() };
        trend.update(counts(10, 0), None, at(1));
        trend.update(counts(30, 6), None, at(2));
        assert_eq!(trend.hanging(), None, "must not count as hanging while most requests complete");
        trend.update(counts(30, 40), None, at(3));
        assert_eq!(trend.hanging(), Some(counts(20, 40)));
    }

    #[test]
    fn failures_are_reported_only_while_recent_and_above_a_threshold() {
        let mut trend = Trend::default();
        let counts = |attempts, failures| Counts { attempts, failures, ..Counts::default() };
        trend.update(counts(1000, 900), None, at(1));
        assert_eq!(trend.failing(), None, "failures before the first sample must not count");
        trend.update(counts(1100, 904), None, at(2));
        assert_eq!(trend.failing(), None);
        trend.update(counts(1100, 950), None, at(3));
        assert_eq!(trend.failing(), Some(counts(100, 50)));
        (4..40).for_each(|second| trend.update(counts(1100 + second, 950), None, at(second)));
        assert_eq!(trend.failing(), None);
    }
}
