//! Request results with their latencies, as sidecars report them.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use super::Tally;
use outrigger_types::CollectMap as _;

/// Request results with a histogram of the time to the response head.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestStats {
    /// All requests, including those without a response.
    pub requests: u64,
    /// Failed requests.
    pub errors: u64,
    /// Rejected requests (4xx).
    pub refused: u64,
    /// Responses per bucket, by its upper bound in microseconds.
    pub waits: BTreeMap<u64, u64>,
}

/// Request results for display.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StatsSummary {
    /// All requests.
    pub requests: u64,
    /// Percentage of failed requests.
    pub error_percent: f64,
    /// 99th percentile of the time to the response head, as exact as the histogram buckets; `None` without responses.
    pub p99_ms: Option<f64>,
}

impl RequestStats {
    /// Returns the difference to `before`; zero if a count went down, as when the metrics of a removed route were
    /// dropped.
    pub fn since(&self, before: &Self) -> Self {
        if self.requests < before.requests || self.errors < before.errors || self.refused < before.refused {
            return Self::default();
        }
        let previous_count = |bucket: &u64| before.waits.get(bucket).copied().unwrap_or_default();
        Self {
            requests: self.requests - before.requests,
            errors: self.errors - before.errors,
            refused: self.refused - before.refused,
            // Empty buckets stay: the bound of each is the lower bound of the next one.
            waits: self
                .waits
                .iter()
                .map(|(bucket, count)| (*bucket, count.saturating_sub(previous_count(bucket))))
                .collect_map(),
        }
    }

    /// Adds `other`, which another sidecar may have made up.
    pub fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.refused = self.refused.saturating_add(other.refused);
        for (bucket, count) in &other.waits {
            let sum = self.waits.entry(*bucket).or_default();
            *sum = sum.saturating_add(*count);
        }
    }

    /// Returns the totals, with the responses that certainly took longer than `limit` as slow.
    pub fn tally(&self, limit: Duration) -> Tally {
        let limit = u64::try_from(limit.as_micros()).unwrap_or(u64::MAX);
        // A response took longer than the upper bound of the previous bucket.
        let (mut slow, mut lower_bound) = (0_u64, 0);
        for (bucket, count) in &self.waits {
            if lower_bound >= limit {
                slow = slow.saturating_add(*count);
            }
            lower_bound = *bucket;
        }
        Tally { requests: self.requests, errors: self.errors, refused: self.refused, slow }
    }

    /// Returns the 99th percentile of the time to the response head.
    pub fn p99(&self) -> Option<Duration> {
        let total: u128 = self.waits.values().copied().map(u128::from).sum();
        if total == 0 {
            return None;
        }
        let mut seen = 0;
        let bound = self.waits.iter().find_map(|(bucket, count)| {
            seen += u128::from(*count);
            (seen * 100 >= total * 99).then_some(*bucket)
        })?;
        // The last bucket has no upper bound.
        let longest = self.waits.keys().rev().find(|bucket| **bucket < u64::MAX).copied().unwrap_or_default();
        Some(Duration::from_micros(if bound == u64::MAX { longest } else { bound }))
    }

    /// Returns the results for display.
    pub fn figures(&self) -> StatsSummary {
        let tally = self.tally(Duration::MAX);
        StatsSummary {
            requests: self.requests,
            error_percent: (tally.error_percent() * 100.0).round() / 100.0,
            p99_ms: self.p99().map(|time| time.as_micros() as f64 / 1000.0),
        }
    }
}
