//! Requests that go wrong one after another. If they are rare, or each takes long to fail, the windows of `trend` never hold
//! enough of them.

use std::time::Duration;

use outrigger_api::sidecar::RequestCounts;
use outrigger_types::Mono;

/// The requests to a service since the last one that it has served.
#[derive(Debug, Default)]
pub(super) struct Streak {
    requests: RequestCounts,
    /// The checks that saw the first and the last of them.
    first: Mono,
    last: Mono,
    longest_pause: Duration,
}

impl Streak {
    /// Adds the requests that have ended since the last check.
    pub(super) fn add(&mut self, served: u32, [failed, denied, cancelled]: [u32; 3], now: Mono) {
        let more = failed.saturating_add(denied).saturating_add(cancelled);
        if served > 0 || self.requests.total == 0 || now.since(self.last) > MAX_PAUSE {
            *self = Self { first: now, last: now, ..Self::default() };
        }
        if served > 0 || more == 0 {
            return;
        }
        let all = &mut self.requests;
        for (sum, more) in [
            (&mut all.total, more),
            (&mut all.failed, failed),
            (&mut all.denied, denied),
            (&mut all.cancelled, cancelled),
        ] {
            *sum = sum.saturating_add(more);
        }
        self.longest_pause = self.longest_pause.max(now.since(self.last));
        self.last = now;
    }

    /// Its requests, if they are enough to be no accident, and the next one is not overdue.
    pub(super) fn lasting(&self, now: Mono) -> Option<RequestCounts> {
        let is_current = now.since(self.last) <= (2 * self.longest_pause).min(MAX_PAUSE);
        (self.requests.total >= MIN_REQUESTS && self.last.since(self.first) >= MIN_DURATION && is_current)
            .then_some(self.requests)
    }
}

const MIN_REQUESTS: u32 = 3;
const MIN_DURATION: Duration = Duration::from_secs(10);
/// Enough for a client that tries once a minute, and waits a minute for each response.
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(130);

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds in which the streak is reported, if requests fail in `failed` and are served in `served`.
    fn reported(failed: &[u64], served: &[u64]) -> Option<(u64, u64)> {
        let mut streak = Streak::default();
        let is_reported = |second: &u64| {
            let now = Mono::ZERO.after(Duration::from_secs(*second));
            streak.add(served.contains(second).into(), [failed.contains(second).into(), 0, 0], now);
            streak.lasting(now).is_some()
        };
        let seconds: Vec<_> = (0..600).filter(is_reported).collect();
        Some((*seconds.first()?, *seconds.last()?))
    }

    #[test]
    fn three_slow_failures_are_reported_until_the_next_is_overdue() {
        assert_eq!(reported(&[10, 20, 30], &[]), Some((30, 50)));
        assert_eq!(reported(&[10, 130, 250], &[]), Some((250, 380)));
    }

    #[test]
    fn a_served_request_ends_it() {
        assert_eq!(reported(&[10, 20, 30], &[35]), Some((30, 34)));
        assert_eq!(reported(&[10, 20, 30, 40], &[25]), None);
    }

    #[test]
    fn a_short_burst_and_unrelated_failures_are_no_streak() {
        assert_eq!(reported(&[10, 11, 12, 13], &[]), None);
        assert_eq!(reported(&[10, 20], &[]), None);
        assert_eq!(reported(&[10, 150, 290], &[]), None);
    }
}
