//! Counts the results of requests. Pure; `load` sends the requests.

use std::time::Duration;

use outrigger_types::Mono;

/// Result of one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sample {
    /// Index of the cart that it went through.
    pub(super) sender: usize,
    /// When it was sent.
    pub(super) started: Mono,
    /// Time from the first byte sent to the last byte received, or to the failure.
    pub(super) latency: Duration,
    /// Whether it had to wait in the application for another job.
    pub(super) was_behind: bool,
    /// The instance that responded, or why the request failed.
    pub(super) outcome: Result<String, LoadFailure>,
}

/// Why a request failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LoadFailure {
    /// Description.
    pub(super) reason: String,
    /// The instance that responded with an error, if one did.
    pub(super) instance: Option<String>,
}

/// Counts of a period.
#[derive(Clone, Debug)]
pub(super) struct Tally {
    /// All requests, including failed ones.
    pub(super) requests: u64,
    /// Requests without a complete response of status 200.
    pub(super) failures: u64,
    /// Expected errors of the other version. They do not count as failures.
    pub(super) errors: u64,
    /// Responses by sidecar and by instance, in the order of their names.
    responses: Vec<Vec<u64>>,
    /// Latencies of successful requests.
    pub(super) latencies: Latencies,
}

impl Tally {
    /// Creates empty counts for this many sidecars and instances.
    pub(super) fn new(senders: usize, instances: usize) -> Self {
        let responses = vec![vec![0; instances]; senders];
        Self { requests: 0, failures: 0, errors: 0, responses, latencies: Latencies::default() }
    }

    /// Counts a request through this sidecar, handled by the instance with that index, or by none.
    pub(super) fn count(&mut self, sender: usize, instance: Option<usize>, latency: Duration) {
        self.requests += 1;
        let of_sender = self.responses.get_mut(sender);
        match instance.and_then(|index| of_sender?.get_mut(index)) {
            Some(responses) => {
                *responses += 1;
                self.latencies.record(latency);
            }
            None => self.failures += 1,
        }
    }

    /// Counts an expected error.
    pub(super) fn count_error(&mut self) {
        self.requests += 1;
        self.errors += 1;
    }

    /// Responses of one instance.
    pub(super) fn responses(&self, instance: usize) -> u64 {
        self.responses.iter().filter_map(|of_sender| of_sender.get(instance)).sum()
    }

    /// Share of one instance in the requests through one sidecar.
    pub(super) fn share(&self, sender: usize, instance: usize) -> Share {
        let of_sender = self.responses.get(sender).map(Vec::as_slice).unwrap_or_default();
        Share { part: of_sender.get(instance).copied().unwrap_or_default(), whole: of_sender.iter().sum() }
    }
}

/// A share of responses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Share {
    /// Responses of the instance.
    pub(super) part: u64,
    /// All responses.
    pub(super) whole: u64,
}

impl Share {
    /// The share in thousandths, rounded; 0 without responses.
    pub(super) fn per_mille(self) -> u64 {
        (self.part * 1000 + self.whole / 2) / self.whole.max(1)
    }
}

/// A histogram of latencies with a resolution of 4 %, in constant memory.
#[derive(Clone, Debug)]
pub(super) struct Latencies {
    buckets: Vec<u64>,
    count: u64,
    max: Duration,
}

impl Default for Latencies {
    fn default() -> Self {
        Self { buckets: vec![0; BUCKETS], count: 0, max: Duration::ZERO }
    }
}

impl Latencies {
    fn record(&mut self, latency: Duration) {
        self.buckets[bucket(latency)] += 1;
        self.count += 1;
        self.max = self.max.max(latency);
    }

    /// The percentile `percent`, at most 4 % too high; `None` without latencies.
    pub(super) fn percentile(&self, percent: u8) -> Option<Duration> {
        let rank = (self.count * u64::from(percent)).div_ceil(100).max(1);
        let mut seen = 0;
        let found = self.buckets.iter().position(|in_bucket| {
            seen += in_bucket;
            seen >= rank
        })?;
        Some(upper_edge(found).min(self.max))
    }
}

/// Ratio between the upper limits of neighbouring buckets.
const GROWTH: f64 = 1.04;

/// Enough buckets to reach a minute: 1.04 to the power of 460 microseconds.
const BUCKETS: usize = 461;

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the logarithm of a number of at least 1 is small and not negative"
)]
fn bucket(latency: Duration) -> usize {
    let micros = (latency.as_secs_f64() * 1e6).max(1.0);
    (micros.log(GROWTH).ceil() as usize).min(BUCKETS - 1)
}

#[expect(clippy::cast_precision_loss, reason = "there are a few hundred buckets")]
fn upper_edge(bucket: usize) -> Duration {
    Duration::from_secs_f64(GROWTH.powf(bucket as f64) / 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn close(measured: Option<Duration>, millis: f64) -> bool {
        let measured = measured.unwrap().as_secs_f64() * 1e3;
        measured >= millis * 0.999 && measured <= millis * GROWTH
    }

    #[test]
    fn percentiles_are_within_four_percent() {
        let mut latencies = Latencies::default();
        for millis in 1..=100 {
            latencies.record(Duration::from_millis(millis));
        }
        assert!(close(latencies.percentile(50), 50.0));
        assert!(close(latencies.percentile(99), 99.0));
        assert_eq!(latencies.percentile(100), Some(Duration::from_millis(100)));
    }

    #[test]
    fn an_empty_histogram_has_no_percentile_and_extremes_have_a_bucket() {
        let mut latencies = Latencies::default();
        assert_eq!(latencies.percentile(50), None);
        latencies.record(Duration::ZERO);
        latencies.record(Duration::from_secs(3600));
        assert_eq!(latencies.percentile(1), Some(Duration::from_micros(1)));
        assert!(latencies.percentile(99) > Some(Duration::from_secs(60)));
    }

    #[test]
    fn a_request_that_no_known_instance_answered_is_a_failure() {
        let mut tally = Tally::new(1, 3);
        tally.count(0, Some(1), Duration::from_millis(1));
        tally.count(0, None, Duration::from_millis(1));
        tally.count(0, Some(7), Duration::from_millis(1));
        assert_eq!((tally.requests, tally.failures), (3, 2));
        assert_eq!([0, 1, 2].map(|instance| tally.responses(instance)), [0, 1, 0]);
    }

    #[test]
    fn shares_are_computed_per_sending_sidecar() {
        let mut tally = Tally::new(2, 2);
        for (sender, instance) in [(0, 0), (0, 1), (0, 0), (1, 1)] {
            tally.count(sender, Some(instance), Duration::from_millis(1));
        }
        let thousandths = |sender| tally.share(sender, 1).per_mille();
        assert_eq!((thousandths(0), thousandths(1), thousandths(2)), (333, 1000, 0));
        assert_eq!(tally.responses(1), 2);
    }
}
