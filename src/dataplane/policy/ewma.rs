//! The track record of one endpoint: how fast it answers, whether it has stopped answering, and whether its last attempts
//! failed. The default load balancer compares two such records (ADR 0037).
//!
//! An attempt is *answered* when its response is complete, or when the response shows that it is a working stream. A
//! response head alone is no answer.

use std::{
    sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use super::{
    classify::Outcome,
    usual::{PROMPT, Pace},
};
use outrigger_types::Mono;

/// Added to each latency, in seconds, so that differences below the noise of a scheduler do not matter.
const NOISE: f32 = 0.001;
/// An endpoint is slow if even its best latency is above this multiple of the other's mean.
const TOLERANCE: f32 = 2.0;
/// Weight of a new latency in the mean.
const MEAN_WEIGHT: f32 = 0.125;
/// A latency above this multiple of the mean is out of the ordinary.
const UNUSUAL_FACTOR: f32 = 4.0;
/// Seconds after which the best latency has fallen to 1/e without a new answer, so that a slow endpoint is tried again.
const LATENCY_DECAY: f32 = 10.0;
/// The same for the doubts about an endpoint that gets no attempts.
const DOUBT_DECAY: f32 = 1.0;
/// Each level of doubt multiplies the cost of an endpoint by four. At this level it gets an attempt about every 7 s.
const MAX_DOUBT: u32 = 6;
/// From this level on, an endpoint is in doubt. A single failure may well be the request's fault.
const IN_DOUBT: u32 = 2;
/// How long failures are remembered.
const MEMORY: Duration = Duration::from_secs(30);
/// How long an endpoint that has lost several requests in a row gets no request that cannot be repeated. Shorter than
/// [`MEMORY`], so that one more loss begins the next rest.
const REST: Duration = Duration::from_secs(20);
/// Attempts that may be long polls raise doubts only after this silence.
const LONG_SILENCE: Duration = Duration::from_secs(10);
/// A session stays through this many failures in a row,
const SESSION_FAILURES: u32 = 7;
/// and through a pause of this length, as for a garbage collection.
pub const SESSION_PAUSE: Duration = Duration::from_secs(3);
/// A client that leaves sooner did not wait for the endpoint.
const MIN_PATIENCE: f32 = 0.020;

/// What the latest attempts have shown. Workers that race may lose a step of a count, which the next answer corrects.
#[derive(Debug, Default)]
pub struct TrackRecord {
    /// Follows a shorter latency at once, and at most doubles with a longer one.
    best: Seconds,
    /// Zero before the first answer.
    mean: Seconds,
    measured_at: Time,
    /// The latest start among the answered attempts.
    newest_answered: Time,
    newest_was_prompt: AtomicBool,
    last_started: Time,
    /// Attempts that began after the last answer, and wait or were given up.
    unanswered: AtomicU32,
    /// Those among them that the service usually answers promptly.
    unanswered_usual: AtomicU32,
    /// When the first of them began.
    silent_since: Time,
    /// Attempts in a row that failed or were throttled.
    failures: AtomicU32,
    failing_since: Time,
    failed_at: Time,
    /// Whether the last of them may have lost its request. An error of the application or a refusal has not.
    has_lost: AtomicBool,
    /// When another endpoint first answered one of these requests, and when one last did.
    outdone: [Time; 2],
    /// When failures last put the endpoint in doubt.
    doubted_at: Time,
    /// When it last left responses unfinished.
    unfinished_at: Time,
}

/// One attempt, as the record knows it.
#[derive(Clone, Copy, Debug)]
pub struct Attempt {
    /// When it began.
    pub started: Mono,
    /// Whether the service usually answers such a request promptly.
    pub is_usual: bool,
    /// Whether it is known to take long while the endpoint answers others. Its latency then says nothing about the endpoint.
    pub is_parked: bool,
}

impl Attempt {
    /// An attempt that the record does not wait for.
    pub const fn untracked(started: Mono) -> Self {
        Self { started, is_usual: false, is_parked: false }
    }
}

/// What a caller should check before it relies on a response of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caution {
    /// Nothing: the endpoint has worked lately.
    None,
    /// The status: the endpoint has failed lately.
    Status,
    /// Also that the response comes and ends: the endpoint has lately stalled or broken off.
    Whole,
}

/// An endpoint at one moment, for the comparison with another one.
#[derive(Clone, Copy, Debug)]
pub struct Standing {
    /// Its best recent latency in seconds.
    pub best: f32,
    /// Its mean latency in seconds; infinite if it is not known.
    pub mean: f32,
    /// At least 1. Grows with the doubts about it.
    pub burden: f32,
}

impl Standing {
    /// An idle endpoint that always takes `latency` seconds.
    #[cfg(test)]
    pub(crate) const fn steady(latency: f32) -> Self {
        Self { best: latency, mean: latency, burden: 1.0 }
    }

    /// Returns the cost of one more request beside `other` if both are idle, at least 1.
    pub fn cost_beside(&self, other: &Self) -> f32 {
        self.slowness_beside(other) * self.burden
    }

    /// The part of that cost that is due to its latency. A service with both fast and slow requests has a high mean at every
    /// endpoint, so that none of them looks slow.
    pub(crate) fn slowness_beside(&self, other: &Self) -> f32 {
        ((self.best + NOISE) / (TOLERANCE * (other.mean + NOISE))).max(1.0)
    }
}

impl TrackRecord {
    /// An attempt begins.
    #[inline]
    pub fn begin(&self, started: Mono, is_usual: bool) -> Attempt {
        if add(&self.unanswered, 1) == 1 {
            self.silent_since.set(started);
        }
        if is_usual {
            add(&self.unanswered_usual, 1);
        }
        self.last_started.set(started);
        Attempt { started, is_usual, is_parked: false }
    }

    /// An attempt has ended in a way that shows neither an answer nor silence.
    pub fn withdraw(&self, Attempt { started, is_usual, .. }: Attempt) {
        if started >= self.silent_since.get() {
            add(&self.unanswered, -1);
            add(&self.unanswered_usual, -i32::from(is_usual));
        }
    }

    /// The client has left before an answer. If it has waited, the attempt stays unanswered until another is answered.
    pub fn give_up(&self, attempt: Attempt, now: Mono) {
        if now.since(attempt.started).as_secs_f32() < MIN_PATIENCE.max(TOLERANCE * self.mean.get()) {
            self.withdraw(attempt);
        }
    }

    /// An attempt is answered.
    #[inline]
    pub fn answer(&self, Attempt { started, is_parked, .. }: Attempt, now: Mono) -> Pace {
        let (latency, is_overtaken) = (now.since(started), started < self.newest_answered.get());
        let pace = match (latency < PROMPT, is_overtaken && self.newest_was_prompt.load(Relaxed)) {
            (true, _) => Pace::Prompt,
            (false, false) => Pace::Late,
            (false, true) => Pace::Overtaken,
        };
        // A long poll from before the silence does not show that the endpoint takes new requests.
        if latency < PROMPT || started >= self.silent_since.get() {
            if self.is_overdue(now) {
                self.unfinished_at.set(now);
            }
            self.unanswered.store(0, Relaxed);
            self.unanswered_usual.store(0, Relaxed);
        }
        let (latency, mean) = (latency.as_secs_f32(), self.mean.get());
        // If a later attempt was answered sooner, this request is slow and not the endpoint.
        if !is_overtaken && !is_parked {
            self.newest_answered.set(started);
            self.newest_was_prompt.store(pace == Pace::Prompt, Relaxed);
            self.best.set(latency.min(2.0 * (self.best.get() + NOISE)));
            self.measured_at.set(now);
        } else if latency > UNUSUAL_FACTOR * (mean + NOISE) {
            return pace;
        }
        let mean = if mean > 0.0 { mean + (latency - mean) * MEAN_WEIGHT } else { latency };
        self.mean.set(mean.max(f32::MIN_POSITIVE));
        pace
    }

    /// The attempt that began at `started` is over.
    #[inline]
    pub fn settle(&self, outcome: Outcome, started: Mono, now: Mono) {
        if outcome == Outcome::Success {
            let is_news = || now.since(started) < PROMPT || started >= self.failed_at.get();
            if self.failures.load(Relaxed) != 0 && is_news() {
                self.failures.store(0, Relaxed);
            }
            return;
        }
        if self.failures(now) == 0 {
            self.failing_since.set(now);
            self.outdone.iter().for_each(|time| time.set(Mono::ZERO));
        }
        self.failures.store(self.failures(now).saturating_add(1), Relaxed);
        self.failed_at.set(now);
        self.has_lost.store(matches!(outcome, Outcome::LocalOrigin | Outcome::GatewayError), Relaxed);
        if outcome.is_failure() && self.failures(now) >= IN_DOUBT {
            self.doubted_at.set(now);
        }
    }

    /// The endpoint has asked for a pause. Call it after [`Self::settle`].
    pub fn pause(&self) {
        self.failures.fetch_max(MAX_DOUBT, Relaxed);
    }

    /// The attempt that has just failed was certainly not processed, so another test of this endpoint risks nothing.
    pub fn note_refused(&self) {
        self.has_lost.store(false, Relaxed);
    }

    /// A response broke off, or did not come in time.
    pub fn note_unfinished(&self, now: Mono) {
        self.unfinished_at.set(now);
    }

    /// Another endpoint has answered a request that has failed here.
    pub fn note_outdone(&self, now: Mono) {
        let [first, last] = &self.outdone;
        if first.get() == Mono::ZERO {
            first.set(now);
        }
        last.set(now);
    }

    /// Whether the endpoint has served nobody for a while, so that a session whose own request fails there may move.
    /// Unless the service usually answers that request, the fault is more likely the request's, and this takes longer.
    pub fn cannot_serve(&self, is_usual: bool, now: Mono) -> bool {
        let (unanswered, silence) = self.silence(now);
        let is_failing = self.failures(now) >= SESSION_FAILURES
            && (is_usual || now.since(self.failing_since.get()) >= LONG_SILENCE);
        is_failing || (unanswered >= 2 && silence >= SESSION_PAUSE) || self.is_down(now)
    }

    /// Whether the fault is certainly the endpoint's, so that all its sessions move: it fails what other endpoints answer,
    /// or it has answered no usual request for a long time.
    pub fn is_down(&self, now: Mono) -> bool {
        let ([first, last], (unanswered, silence)) = (&self.outdone, self.silence(now));
        (self.failures(now) > 0 && last.get().since(first.get()) >= SESSION_PAUSE)
            || (unanswered >= 3 && silence >= LONG_SILENCE && self.is_overdue(now))
    }

    /// Attempts in a row that failed or were throttled.
    fn failures(&self, now: Mono) -> u32 {
        let failures = self.failures.load(Relaxed);
        if failures > 0 && self.failed_at.is_within(MEMORY, now) { failures } else { 0 }
    }

    /// Returns how many usual requests are unanswered, and for how long the endpoint has answered nothing.
    #[inline]
    pub fn silence(&self, now: Mono) -> (u32, Duration) {
        (self.unanswered_usual.load(Relaxed), now.since(self.silent_since.get()))
    }

    /// Whether the last attempts have failed, or are overdue.
    #[inline]
    pub fn is_in_doubt(&self, now: Mono) -> bool {
        self.doubt(now) >= IN_DOUBT
    }

    /// Whether it is too early to risk another request that cannot be repeated.
    #[inline]
    pub fn needs_rest(&self, now: Mono) -> bool {
        // An endpoint that hangs looks busy, so it gets its requests one after another, and loses each.
        let hangs = || self.is_overdue(now) && now.since(self.silent_since.get()) >= SESSION_PAUSE;
        (self.doubt(now) > IN_DOUBT || hangs())
            && now.since(self.last_started.get().max(self.failed_at.get())) < REST
            && (self.has_lost.load(Relaxed) || self.is_overdue(now))
    }

    /// What a caller should check in the next response. Caution outlasts the doubt, because an endpoint may flap.
    #[inline]
    pub fn caution(&self, now: Mono) -> Caution {
        let has_failed = self.doubted_at.is_within(MEMORY, now);
        if self.is_overdue(now) || self.unfinished_at.is_within(MEMORY, now) {
            Caution::Whole
        } else if has_failed {
            Caution::Status
        } else {
            Caution::None
        }
    }

    /// Returns the endpoint as the load balancer sees it at `now`.
    #[inline]
    pub fn standing(&self, now: Mono) -> Standing {
        let fading = || decay(now.since(self.last_started.get().max(self.failed_at.get())), DOUBT_DECAY);
        let doubt = self.doubt(now);
        let mean = self.mean.get();
        Standing {
            best: self.best.get() * decay(now.since(self.measured_at.get()), LATENCY_DECAY),
            mean: if mean > 0.0 { mean } else { f32::INFINITY },
            burden: if doubt == 0 { 1.0 } else { ((1_u32 << (2 * doubt)) as f32 * fading()).max(1.0) },
        }
    }

    /// Returns the mean latency; `None` before the first answer.
    pub fn mean(&self) -> Option<Duration> {
        Some(self.mean.get()).filter(|mean| *mean > 0.0).map(Duration::from_secs_f32)
    }

    #[inline]
    fn doubt(&self, now: Mono) -> u32 {
        let overdue = if self.is_overdue(now) { self.unanswered.load(Relaxed).saturating_sub(1) } else { 0 };
        self.failures(now).saturating_add(overdue.saturating_mul(2)).min(MAX_DOUBT)
    }

    /// Whether several attempts have waited for much longer than such requests take.
    #[inline]
    fn is_overdue(&self, now: Mono) -> bool {
        let (usual, silence) = self.silence(now);
        let is_long = || silence >= LONG_SILENCE && silence.as_secs_f32() > UNUSUAL_FACTOR * self.mean.get();
        silence >= PROMPT
            && self.last_started.is_within(MEMORY, now)
            && (usual >= 2 || (self.unanswered.load(Relaxed) >= 3 && is_long()))
    }
}

/// Cheaper than an atomic addition. Returns the new count.
#[inline]
fn add(count: &AtomicU32, step: i32) -> u32 {
    let next = count.load(Relaxed).saturating_add_signed(step);
    count.store(next, Relaxed);
    next
}

/// Returns the weight of something of this age. Under load nothing is old, which saves the exponential function.
#[inline]
fn decay(age: Duration, seconds: f32) -> f32 {
    if age < Duration::from_millis(10) { 1.0 } else { (-age.as_secs_f32() / seconds).exp() }
}

#[derive(Debug, Default)]
struct Seconds(AtomicU32);

impl Seconds {
    fn get(&self) -> f32 {
        f32::from_bits(self.0.load(Relaxed))
    }

    fn set(&self, seconds: f32) {
        self.0.store(seconds.to_bits(), Relaxed);
    }
}

/// Zero means never.
#[derive(Debug, Default)]
struct Time(AtomicU64);

impl Time {
    fn get(&self) -> Mono {
        Mono::from_nanos(self.0.load(Relaxed))
    }

    fn set(&self, time: Mono) {
        self.0.store(time.as_nanos(), Relaxed);
    }

    #[inline]
    fn is_within(&self, span: Duration, now: Mono) -> bool {
        self.get() != Mono::ZERO && now.since(self.get()) < span
    }
}

#[cfg(test)]
mod tests;
