//! Sliding window counter: exact event counts of the recent past, in a ring of buckets.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use outrigger_types::Mono;

/// Buckets per window: old events expire in steps of a tenth of the window.
const BUCKETS: usize = 10;

/// The bucket and window that a time falls into. Computed once for all counters of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tick(u32);

impl Tick {
    /// Returns the bucket of `now` in windows of length `window`.
    pub fn of(now: Mono, window: Duration) -> Self {
        let width = (window.as_nanos() as u64 / BUCKETS as u64).max(1);
        // Starts at 1, so that an unused bucket belongs to no time. Buckets of a nanosecond would wrap after four
        // seconds. Buckets of a millisecond wrap after 49 days, and then the old count is cleared anyway.
        Self((now.as_nanos() / width) as u32 | WRITTEN_BIT)
    }

    fn slot(self) -> usize {
        (self.0 & !WRITTEN_BIT) as usize % BUCKETS
    }

    fn age(self, other: u32) -> u32 {
        self.0.wrapping_sub(other) & !WRITTEN_BIT
    }
}

/// Marks a bucket that has been written.
const WRITTEN_BIT: u32 = 1 << 31;

/// A sliding window counter. Lock-free; counting costs one atomic addition. The upper half of a bucket has the tick
/// that it belongs to, so that the first writer of a new tick also clears the old count.
#[derive(Debug, Default)]
pub struct Window([AtomicU64; BUCKETS]);

impl Window {
    /// Counts one event.
    pub fn add(&self, tick: Tick) {
        let bucket = &self.0[tick.slot()];
        if bucket.load(Relaxed) >> 32 == u64::from(tick.0) {
            // 2^32 events within one bucket cannot happen.
            bucket.fetch_add(1, Relaxed);
            return;
        }
        // Another thread may have been first. An event that is reported late, after a full round, counts for the later time.
        let _ = bucket.try_update(Relaxed, Relaxed, |current| {
            let is_later = current != 0 && Tick((current >> 32) as u32).age(tick.0) < 1 << 16;
            Some(if is_later { current + 1 } else { (u64::from(tick.0) << 32) | 1 })
        });
    }

    /// Takes back an event that was counted at `tick`, unless its bucket is used for a later time by now.
    pub fn undo(&self, tick: Tick) {
        let _ = self.0[tick.slot()].try_update(Relaxed, Relaxed, |current| {
            (current >> 32 == u64::from(tick.0) && current & u64::from(u32::MAX) > 0).then(|| current - 1)
        });
    }

    /// Returns the number of events in the window that ends at `tick`.
    pub fn sum(&self, tick: Tick) -> u64 {
        let buckets = self.0.iter().map(|bucket| bucket.load(Relaxed));
        // Another thread may be one tick ahead.
        let in_window = |tagged: &u64| {
            let age = tick.age((tagged >> 32) as u32).wrapping_add(1) & !WRITTEN_BIT;
            *tagged != 0 && age as usize <= BUCKETS
        };
        buckets.filter(in_window).map(|bucket| bucket & u64::from(u32::MAX)).sum()
    }

    /// Resets the count.
    pub fn clear(&self) {
        self.0.iter().for_each(|bucket| bucket.store(0, Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(10);

    fn at(millis: u64) -> Tick {
        Tick::of(Mono::from_nanos(millis * 1_000_000), WINDOW)
    }

    #[test]
    fn events_expire_when_they_leave_the_window() {
        let window = Window::default();
        assert_eq!(window.sum(at(0)), 0);
        window.add(at(0));
        window.add(at(500));
        window.add(at(1_000));
        assert_eq!(window.sum(at(9_999)), 3);
        assert_eq!(window.sum(at(10_000)), 1);
        assert_eq!(window.sum(at(11_000)), 0);
        window.add(at(10_000));
        assert_eq!(window.sum(at(10_000)), 2);
    }

    #[test]
    fn after_clearing_nothing_counts() {
        let window = Window::default();
        (0..100).for_each(|millis| window.add(at(millis * 100)));
        window.clear();
        assert_eq!(window.sum(at(9_900)), 0);
    }

    #[test]
    fn the_window_sum_matches_a_plain_list_of_events() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let window = Window::default();
            let (mut events, mut now) = (Vec::new(), rng.u64(0..100_000));
            for _ in 0..500 {
                now += rng.u64(0..400);
                window.add(at(now));
                events.push(now / 1000);
                let expected = events.iter().filter(|second| **second + 10 > now / 1000).count() as u64;
                assert_eq!(window.sum(at(now)), expected, "seed {seed} at {now} ms");
            }
        }
    }
}
