//! How the latest attempts at one endpoint have waited for a response, for the conditions. An endpoint that the balancer
//! avoids gets too few requests for an average, so this keeps what happened last. No request depends on it, and workers
//! that race may lose a step of a streak.

use std::{
    sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use outrigger_types::Mono;

/// The waits at one endpoint.
#[derive(Debug, Default)]
pub struct Waits {
    /// The number of waiting attempts in the low bits, and the sum of their starts in seconds above.
    waiting: AtomicU64,
    /// Attempts that began after the last response.
    since_response: AtomicU32,
    responded_at: AtomicU64,
    /// In nanoseconds.
    latency: AtomicU64,
    was_usual: AtomicBool,
    alike: AtomicU32,
    failures: AtomicU32,
    status: AtomicU16,
    given_up: AtomicU32,
    given_up_at: AtomicU64,
    /// When a client last left early, and when an attempt was last overdue.
    left_early_at: AtomicU64,
    overdue_at: AtomicU64,
    /// Like `waiting`, for responses that owe a part of their announced length.
    owing: AtomicU64,
    broken_off: AtomicU32,
}

/// How a wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitEnd {
    /// With a response head, or with a failure of the connection.
    Response {
        /// Whether the service usually answers such a request promptly.
        is_usual: bool,
    },
    /// A timer fired, or the client left when the response was overdue.
    GivenUp,
    /// The client left sooner. That alone shows no hang.
    LeftEarly,
    /// In a way that says nothing about the endpoint.
    Unrelated,
}

/// The state of [`Waits`] at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WaitReading {
    /// Attempts that wait, without those that later ones have overtaken, such as long polls.
    pub waiting: u32,
    /// When those in flight began, on average. Up to two seconds too early.
    pub waiting_since: Mono,
    /// When the last response or failure came.
    pub responded_at: Option<Mono>,
    /// How long it took.
    pub latency: Duration,
    /// Whether the service usually answers that request promptly.
    pub was_usual: bool,
    /// Responses in a row that took about as long.
    pub alike: u32,
    /// Failures in a row.
    pub failures: u32,
    /// Status of the last of them; 0 without a response, or [`Waits::BROKEN_OFF`].
    pub status: u16,
    /// Attempts that were given up since the last response.
    pub given_up: u32,
    /// When the last of them was.
    pub given_up_at: Mono,
    /// Whether clients have left early since the last response, and no attempt has ended overdue.
    pub has_only_early_leaves: bool,
    /// Responses that owe a part of their announced length.
    pub owing: u32,
    /// When their last parts came, on average.
    pub owing_since: Mono,
    /// Responses that broke off after their head, ever. Wraps.
    pub broken_off: u32,
}

impl WaitReading {
    /// Whether the silence of the endpoint may only be the impatience of its clients: none has waited for long, or does now.
    pub fn shows_only_impatience(&self, now: Mono) -> bool {
        self.has_only_early_leaves && (self.waiting == 0 || now.since(self.waiting_since) <= OVERTAKEN_AFTER)
    }
}

impl Waits {
    /// Stands for the status of a response that did not end.
    pub const BROKEN_OFF: u16 = u16::MAX;

    /// An attempt begins to wait.
    #[inline]
    pub fn begin(&self, started: Mono) {
        self.waiting.fetch_add(summand(started), Relaxed);
        step(&self.since_response);
    }

    /// The attempt that began at `started` waits no longer.
    #[inline]
    pub fn end(&self, started: Mono, end: WaitEnd, now: Mono) {
        self.waiting.fetch_sub(summand(started), Relaxed);
        let WaitEnd::Response { is_usual } = end else { return self.end_unanswered(started, end, now) };
        self.was_usual.store(is_usual, Relaxed);
        let (latency, before) =
            (now.as_nanos().saturating_sub(started.as_nanos()), self.latency.load(Relaxed));
        if latency.max(before) / ALIKE_FACTOR > latency.min(before) {
            self.alike.store(0, Relaxed);
        }
        step(&self.alike);
        self.latency.store(latency, Relaxed);
        self.responded_at.store(now.as_nanos().max(1), Relaxed);
        self.since_response.store(0, Relaxed);
        self.given_up.store(0, Relaxed);
    }

    /// An attempt is over. `failure` is its status if it has failed.
    #[inline]
    pub fn settle(&self, failure: Option<u16>) {
        let Some(status) = failure else { return self.failures.store(0, Relaxed) };
        step(&self.failures);
        self.status.store(status, Relaxed);
    }

    /// A response has an announced length, and its next part is not there.
    #[inline]
    pub fn begin_body(&self, since: Mono) {
        self.owing.fetch_add(summand(since), Relaxed);
    }

    /// Ends [`Self::begin_body`].
    #[inline]
    pub fn end_body(&self, since: Mono) {
        self.owing.fetch_sub(summand(since), Relaxed);
    }

    /// The endpoint did not finish a response.
    pub fn count_broken_off(&self) {
        self.broken_off.fetch_add(1, Relaxed);
    }

    /// Another endpoint has answered a request that was still waiting here.
    pub fn note_overdue(&self, now: Mono) {
        self.overdue_at.store(now.as_nanos(), Relaxed);
    }

    /// Returns the current state.
    pub fn read(&self) -> WaitReading {
        let ((all, mean_start), (owing, owing_since)) = (unpack(&self.waiting), unpack(&self.owing));
        let responded_at = self.responded_at.load(Relaxed);
        WaitReading {
            owing,
            owing_since,
            waiting_since: mean_start,
            has_only_early_leaves: self.left_early_at.load(Relaxed) > responded_at
                && self.overdue_at.load(Relaxed) <= responded_at,
            broken_off: self.broken_off.load(Relaxed),
            waiting: if self.was_overtaken(mean_start) {
                self.since_response.load(Relaxed).min(all)
            } else {
                all
            },
            responded_at: (responded_at != 0).then(|| Mono::from_nanos(responded_at)),
            latency: Duration::from_nanos(self.latency.load(Relaxed)),
            was_usual: self.was_usual.load(Relaxed),
            alike: self.alike.load(Relaxed),
            failures: self.failures.load(Relaxed),
            status: self.status.load(Relaxed),
            given_up: self.given_up.load(Relaxed),
            given_up_at: Mono::from_nanos(self.given_up_at.load(Relaxed)),
        }
    }

    #[cold]
    fn end_unanswered(&self, started: Mono, end: WaitEnd, now: Mono) {
        self.since_response.store(self.since_response.load(Relaxed).saturating_sub(1), Relaxed);
        if end == WaitEnd::LeftEarly {
            self.left_early_at.store(now.as_nanos(), Relaxed);
        }
        if end != WaitEnd::Unrelated && now.since(started) >= MIN_PATIENCE && !self.was_overtaken(started) {
            if end == WaitEnd::GivenUp {
                self.note_overdue(now);
            }
            step(&self.given_up);
            self.given_up_at.store(now.as_nanos(), Relaxed);
        }
    }

    fn was_overtaken(&self, started: Mono) -> bool {
        Mono::from_nanos(self.responded_at.load(Relaxed)).since(started) > OVERTAKEN_AFTER
    }
}

#[inline]
fn summand(started: Mono) -> u64 {
    started.since(Mono::ZERO).as_secs() << COUNT_BITS | 1
}

/// The number of summands, and their mean start.
fn unpack(sum: &AtomicU64) -> (u32, Mono) {
    let packed = sum.load(Relaxed);
    let count = packed & ((1 << COUNT_BITS) - 1);
    (count as u32, Mono::ZERO.after(Duration::from_secs((packed >> COUNT_BITS) / count.max(1))))
}

/// Cheaper than an atomic addition.
#[inline]
fn step(count: &AtomicU32) {
    count.store(count.load(Relaxed).saturating_add(1), Relaxed);
}

/// A million attempts. The other bits hold the starts of 50,000 after ten years.
const COUNT_BITS: u32 = 20;
/// Latencies within this factor count as alike.
const ALIKE_FACTOR: u64 = 4;
/// A client that leaves sooner did not wait for the endpoint.
const MIN_PATIENCE: Duration = Duration::from_millis(100);
/// A response that comes this long after the start of another attempt shows that the endpoint works meanwhile. Above
/// the two seconds by which a mean of starts is rounded down.
const OVERTAKEN_AFTER: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    const RESPONSE: WaitEnd = WaitEnd::Response { is_usual: true };

    fn at(millis: u64) -> Mono {
        Mono::from_nanos(millis * 1_000_000)
    }

    fn attempt(waits: &Waits, started: u64, end: WaitEnd, ended: u64) -> WaitReading {
        waits.begin(at(started));
        waits.end(at(started), end, at(ended));
        waits.read()
    }

    #[test]
    fn attempts_around_the_last_response_wait_but_overtaken_ones_do_not() {
        let waits = Waits::default();
        (0..8).for_each(|_| waits.begin(at(10_990)));
        assert_eq!(attempt(&waits, 10_995, RESPONSE, 11_000).waiting, 8);
        assert_eq!(attempt(&waits, 30_000, RESPONSE, 30_005).waiting, 0);
        waits.begin(at(31_000));
        assert_eq!(waits.read().waiting, 1);
        waits.end(at(10_990), WaitEnd::GivenUp, at(32_000));
        assert_eq!(waits.read().given_up, 0, "a long poll that its client ends");
    }

    #[test]
    fn clients_that_leave_early_show_a_hang_only_beside_one_that_has_waited() {
        let waits = Waits::default();
        assert!(attempt(&waits, 1000, WaitEnd::LeftEarly, 1150).shows_only_impatience(at(20_000)));
        waits.begin(at(20_900));
        assert!(waits.read().shows_only_impatience(at(21_800)));
        assert!(!waits.read().shows_only_impatience(at(24_000)), "one still waits");
        waits.end(at(20_900), WaitEnd::GivenUp, at(25_000));
        assert!(!attempt(&waits, 26_000, WaitEnd::LeftEarly, 26_150).shows_only_impatience(at(27_000)));
        attempt(&waits, 28_000, RESPONSE, 28_001);
        assert!(attempt(&waits, 29_000, WaitEnd::LeftEarly, 29_150).shows_only_impatience(at(30_000)));
        waits.note_overdue(at(31_000));
        assert!(!waits.read().shows_only_impatience(at(31_000)), "a hedge has won");
    }

    #[test]
    fn a_good_response_ends_every_streak() {
        let waits = Waits::default();
        for (started, status) in [(0, 500), (450, 503)] {
            attempt(&waits, started, RESPONSE, started + 450);
            waits.settle(Some(status));
        }
        let reading = waits.read();
        assert_eq!((reading.failures, reading.status, reading.alike), (2, 503, 2));
        assert_eq!(attempt(&waits, 900, WaitEnd::GivenUp, 910).given_up, 0, "the client hardly waited");
        assert_eq!(attempt(&waits, 1000, WaitEnd::GivenUp, 2000).given_up, 1);
        assert_eq!(attempt(&waits, 2000, RESPONSE, 2002).failures, 2, "a head is no success");
        waits.settle(None);
        let reading = waits.read();
        assert_eq!((reading.failures, reading.given_up, reading.alike, reading.waiting), (0, 0, 1, 0));
    }
}
