//! When a caller asks the instances of a service for their load. Asking costs a round trip and some CPU, so it is only done
//! for work that takes much longer.

use std::{
    sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use outrigger_types::Mono;

/// The shortest work that is worth asking for, in doublings of `MIN_WORK`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level(pub(super) u8);

impl Level {
    pub(super) const COUNT: usize = 10;

    /// That time.
    #[inline]
    pub fn work(self) -> Duration {
        MIN_WORK * (1 << self.0)
    }
}

/// What one caller knows about asking one service. Times are nanoseconds. Workers that race may lose an update.
#[derive(Debug, Default)]
pub struct Asking {
    round_trip: AtomicU64,
    level: AtomicU8,
    measured_at: AtomicU64,
    /// Until then, requests ask before they are sent.
    is_busy_until: AtomicU64,
    /// When the questions so far would have been asked at the highest lasting rate.
    spent_until: AtomicU64,
    is_limited: AtomicBool,
}

impl Asking {
    /// For which work the caller would ask now; `None` if it has asked too often. Its own counts are then a good sample.
    #[inline]
    pub fn level(&self, now: Mono) -> Option<Level> {
        let level = if self.is_measured(now) { self.level.load(Relaxed) } else { 0 };
        (self.spent_until.load(Relaxed) <= now.after(BURST).as_nanos()).then_some(Level(level))
    }

    /// Whether work of this length is worth asking for now.
    pub fn is_worth(&self, work: Duration, now: Mono) -> bool {
        self.level(now).is_some_and(|level| work >= level.work())
    }

    /// Whether an HTTP request that usually takes `job` asks first, because instances were busy a moment ago.
    #[inline]
    pub fn asks_first(&self, job: Option<Duration>, now: Mono) -> bool {
        now.as_nanos() < self.is_busy_until.load(Relaxed) && job.is_none_or(|job| self.is_worth(job, now))
    }

    /// Whether a connection that usually lasts `job` asks. An instance cannot decline it, so only asking shows a limit.
    pub fn connection_asks(&self, job: Option<Duration>, now: Mono) -> bool {
        let is_stale = now.since(Mono::from_nanos(self.spent_until.load(Relaxed))) >= RECHECK;
        self.is_limited.load(Relaxed) || is_stale || self.is_worth(job.unwrap_or(Duration::MAX), now)
    }

    /// Counts the questions of one request.
    pub fn spend(&self, now: Mono) {
        let from = Mono::from_nanos(self.spent_until.load(Relaxed)).max(now);
        self.spent_until.store(from.after(SPACING).min(now.after(BURST + SPACING)).as_nanos(), Relaxed);
    }

    /// The instance that the balancer chose was busy with work of this length.
    pub fn note_busy(&self, work: Duration, now: Mono) {
        self.is_busy_until.store(now.after(work.saturating_mul(4).max(BUSY_MEMORY)).as_nanos(), Relaxed);
    }

    /// Records whether the answers to a question have shown a limit.
    pub fn note_limited(&self, is_limited: bool) {
        self.is_limited.store(is_limited, Relaxed);
    }

    /// Records how long an instance took for an answer that needs no work.
    pub fn note_round_trip(&self, took: Duration, now: Mono) {
        let took = took.min(MAX_PATIENCE * 8).as_nanos() as u64;
        let mean = if self.is_measured(now) { (3 * self.round_trip.load(Relaxed) + took) / 4 } else { took };
        let needed = Duration::from_nanos(mean) * ROUND_TRIPS;
        let level = (0..Level::COUNT as u8).find(|level| Level(*level).work() >= needed);
        self.round_trip.store(mean, Relaxed);
        self.level.store(level.unwrap_or(Level::COUNT as u8 - 1), Relaxed);
        self.measured_at.store(now.as_nanos(), Relaxed);
    }

    /// How long a request that usually takes `job` waits for answers.
    pub fn patience(&self, job: Option<Duration>) -> Duration {
        let round_trips = Duration::from_nanos(self.round_trip.load(Relaxed)) * ROUND_TRIPS;
        job.map_or(MAX_PATIENCE, |job| (job / 4).max(round_trips).clamp(2 * MIN_WORK, MAX_PATIENCE))
    }

    #[inline]
    fn is_measured(&self, now: Mono) -> bool {
        let at = self.measured_at.load(Relaxed);
        at != 0 && now.since(Mono::from_nanos(at)) < MEASURE_MEMORY
    }
}

/// Shorter work is never worth the CPU of asking, which is about that of three requests.
const MIN_WORK: Duration = Duration::from_millis(10);
/// Work must also take this many round trips.
const ROUND_TRIPS: u32 = 4;
/// At most 200 requests in a second ask, and 100 at once.
const SPACING: Duration = Duration::from_millis(5);
const BURST: Duration = Duration::from_millis(500);
const BUSY_MEMORY: Duration = Duration::from_secs(1);
/// One slow round trip must not keep a caller from asking for ever.
const MEASURE_MEMORY: Duration = Duration::from_secs(10);
/// Short connections ask this often, to learn of a new limit.
const RECHECK: Duration = Duration::from_secs(5);
const MAX_PATIENCE: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: Duration = Duration::from_millis(1);

    fn at(millis: u32) -> Mono {
        Mono::ZERO.after(MILLI * (60_000 + millis))
    }

    #[test]
    fn only_work_of_several_round_trips_is_worth_asking_for() {
        let asking = Asking::default();
        assert!(!asking.is_worth(9 * MILLI, at(0)) && asking.is_worth(10 * MILLI, at(0)));
        asking.note_round_trip(40 * MILLI, at(0));
        assert!(!asking.is_worth(150 * MILLI, at(1)) && asking.is_worth(160 * MILLI, at(1)));
        assert!(asking.is_worth(10 * MILLI, at(10_000)), "the measurement is forgotten");
    }

    #[test]
    fn a_fast_request_never_asks_first() {
        let asking = Asking::default();
        assert!(!asking.asks_first(None, at(0)));
        asking.note_busy(500 * MILLI, at(0));
        assert!(asking.asks_first(Some(500 * MILLI), at(1999)) && !asking.asks_first(Some(MILLI), at(1)));
        assert!(!asking.asks_first(Some(500 * MILLI), at(2000)));
    }

    #[test]
    fn a_busy_caller_asks_for_two_hundred_requests_in_a_second() {
        let asking = Asking::default();
        let asks = |millis: &u32| asking.level(at(*millis)).inspect(|_| asking.spend(at(*millis))).is_some();
        assert_eq!((0..10_000).filter(asks).count(), 2100);
    }
}
