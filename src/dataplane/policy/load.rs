//! The load of an endpoint: its open requests, and how long the kinds of requests of its service take (ADR 0085).

use std::{
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use super::usual::RequestKind;
use outrigger_types::Mono;

/// Which open requests are in the way of a new one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Length {
    /// It ends within a moment. Parked requests are no load for it.
    Brief,
    /// It may take long, or nothing is known. All open requests are load.
    Long,
}

impl Length {
    /// The length of a request that usually takes `job`.
    #[inline]
    pub fn of(job: Option<Duration>) -> Self {
        if job.is_some_and(|job| job < BRIEF) { Self::Brief } else { Self::Long }
    }
}

/// Counts the open requests of one endpoint, and keeps two rules for brief requests.
///
/// - An open request is in their way unless it is *parked*: the endpoint has answered a brief one beside it, or beside as many
///   long ones. Nothing is guessed, so a pool of workers never looks free while all of them are busy.
/// - What is not known is tested at once, so long polls do not keep requests away. Each test that fails doubles the pause before
///   the next one, so a pool pays for few.
#[derive(Debug, Default)]
pub struct OpenRequests {
    all: AtomicU32,
    /// The current generation, the open requests of the one before, and its own. Older ones are parked.
    recent: AtomicU64,
    generation_began: AtomicU64,
    /// The most that were ever parked at once, or long and passed by a brief one. The endpoint can work beside that many.
    most_parked: AtomicU32,
    /// The open requests that are known to be long.
    long: AtomicU32,
    long_began_at: AtomicU64,
    /// When a request last ended well, or began at an idle endpoint.
    progress_at: AtomicU64,
    /// When a brief request last ended well, or one began beside none but parked ones.
    still_since: AtomicU64,
    tested_at: AtomicU64,
    /// The tests since one has succeeded.
    tests: AtomicU32,
}

/// Says when a request began; [`OpenRequests::end`] needs it.
#[derive(Clone, Copy, Debug)]
pub struct Generation {
    number: u16,
    is_long: bool,
    began: Mono,
}

impl OpenRequests {
    /// A request begins.
    #[inline]
    pub fn begin(&self, now: Mono) -> Generation {
        if self.all.fetch_add(1, Relaxed) == 0 {
            self.progress_at.store(now.as_nanos(), Relaxed);
        }
        let recent = self.recent.fetch_add(1, Relaxed);
        if recent << u16::BITS == 0 {
            self.still_since.store(now.as_nanos(), Relaxed);
        }
        Generation { number: (recent >> GENERATION_SHIFT) as u16, is_long: false, began: now }
    }

    /// Says whether a request that has just begun `is_long`. Returns whether it is, at an endpoint that works beside such requests.
    #[inline]
    pub fn classify(&self, generation: &mut Generation, is_long: impl FnOnce() -> bool) -> bool {
        if self.most_parked.load(Relaxed) > 0 && is_long() {
            generation.is_long = true;
            self.long.fetch_add(1, Relaxed);
            self.long_began_at.store(generation.began.as_nanos(), Relaxed);
        }
        generation.is_long
    }

    /// A request has ended, in whatever way.
    #[inline]
    pub fn end(&self, Generation { number: began_in, is_long, .. }: Generation) {
        self.all.fetch_sub(1, Relaxed);
        if is_long {
            self.long.fetch_sub(1, Relaxed);
        }
        let _ = self.recent.try_update(Relaxed, Relaxed, |recent| {
            let age = ((recent >> GENERATION_SHIFT) as u16).wrapping_sub(began_in);
            let shift = (age < 2).then(|| u32::from(age) * COUNT_BITS)?;
            // The generations wrap, so a very old request may look recent.
            (recent >> shift & COUNT_MASK > 0).then(|| recent - (1 << shift))
        });
    }

    /// A request has succeeded after `took`.
    #[inline]
    pub fn note_success(&self, took: Duration, now: Mono) {
        let last_progress = Mono::from_nanos(self.progress_at.load(Relaxed));
        self.progress_at.store(now.as_nanos(), Relaxed);
        if took >= BRIEF {
            return;
        }
        // It has passed all others if none has made room for it.
        let was_still = self.is_at_standstill(now) && now.since(last_progress) > took;
        self.still_since.store(now.as_nanos(), Relaxed);
        if was_still || self.has_more_than_ever() {
            self.tests.store(0, Relaxed);
        }
        let long = self.long.load(Relaxed);
        if long > 0 && now.since(Mono::from_nanos(self.long_began_at.load(Relaxed))) > took {
            self.most_parked.fetch_max(long, Relaxed);
        }
        if now.since(Mono::from_nanos(self.generation_began.load(Relaxed))) >= GENERATION {
            self.generation_began.store(now.as_nanos(), Relaxed);
            let _ = self.recent.try_update(Relaxed, Relaxed, |recent| {
                let next =
                    (recent >> GENERATION_SHIFT).wrapping_add(1 + u64::from(was_still)) << GENERATION_SHIFT;
                Some(if was_still { next } else { next | (recent & COUNT_MASK) << COUNT_BITS })
            });
            // After a standstill, the request that has just succeeded is among them.
            let parked = self.all.load(Relaxed).saturating_sub(self.unparked() + u32::from(was_still));
            self.most_parked.fetch_max(parked, Relaxed);
        }
    }

    /// The open requests that are in the way of one of this `length`.
    #[inline]
    pub fn load(&self, length: Length) -> u32 {
        match length {
            Length::Long => self.all.load(Relaxed),
            Length::Brief => {
                let harmless = self.long.load(Relaxed).min(self.most_parked.load(Relaxed));
                self.unparked().min(self.all.load(Relaxed).saturating_sub(harmless))
            }
        }
    }

    #[inline]
    fn unparked(&self) -> u32 {
        let recent = self.recent.load(Relaxed);
        ((recent & COUNT_MASK) + (recent >> COUNT_BITS & COUNT_MASK)) as u32
    }

    /// Whether requests are open that are not parked, and no brief one has ended well for seconds.
    #[inline]
    fn is_at_standstill(&self, now: Mono) -> bool {
        now.since(Mono::from_nanos(self.still_since.load(Relaxed))) >= STANDSTILL
            && self.load(Length::Brief) > 0
    }

    #[inline]
    fn has_more_than_ever(&self) -> bool {
        self.long.load(Relaxed) > self.most_parked.load(Relaxed)
    }

    /// Whether a brief request should now show whether the open ones block the endpoint, or are long polls.
    #[inline]
    pub fn needs_test(&self, now: Mono) -> bool {
        (self.has_more_than_ever() || self.is_at_standstill(now)) && {
            let pause = GENERATION * (1 << self.tests.load(Relaxed).min(MAX_DOUBLINGS) >> 1);
            now.since(Mono::from_nanos(self.tested_at.load(Relaxed))) >= pause
        }
    }

    /// Such a request goes there.
    pub fn begin_test(&self, now: Mono) {
        self.tested_at.store(now.as_nanos(), Relaxed);
        self.tests.fetch_add(1, Relaxed);
    }

    /// How long a request that usually takes `job` may have to wait for others; zero if none is in its way.
    #[inline]
    pub fn busy_for(&self, job: Option<Duration>, now: Mono) -> Duration {
        if self.load(Length::of(job)) == 0 {
            return Duration::ZERO;
        }
        now.since(Mono::from_nanos(self.progress_at.load(Relaxed))).max(job.unwrap_or_default())
    }
}

/// The mean time from the start of a request to the end of its response, by kind. A kind displaces another one with the same
/// slot. Workers that race may lose a sample.
#[derive(Debug)]
pub struct JobTimes {
    /// The key of a kind above its mean in microseconds.
    kinds: [AtomicU64; KINDS],
    /// Of all kinds; zero before the first sample.
    overall: AtomicU32,
}

impl Default for JobTimes {
    fn default() -> Self {
        Self { kinds: std::array::from_fn(|_| AtomicU64::new(0)), overall: AtomicU32::new(0) }
    }
}

impl JobTimes {
    /// How long such a request takes. For a new kind that is the mean of all; `None` before the first sample.
    #[inline]
    pub fn usual(&self, kind: RequestKind) -> Option<Duration> {
        let micros = self.of_kind(kind.key()).unwrap_or_else(|| self.overall.load(Relaxed));
        (micros > 0).then(|| Duration::from_micros(micros.into()))
    }

    /// Records a request that has succeeded.
    #[inline]
    pub fn observe(&self, kind: RequestKind, took: Duration) {
        let (key, sample) = (kind.key(), (took.min(MAX_JOB).as_micros() as u32).max(1));
        let mixed = |mean: u32| if mean == 0 { sample } else { mean - mean / SMOOTHING + sample / SMOOTHING };
        let mean = mixed(self.of_kind(key).unwrap_or(0));
        self.slot(key).store(u64::from(key) << 32 | u64::from(mean), Relaxed);
        self.overall.store(mixed(self.overall.load(Relaxed)), Relaxed);
    }

    #[inline]
    fn of_kind(&self, key: u32) -> Option<u32> {
        let slot = self.slot(key).load(Relaxed);
        (slot != 0 && (slot >> 32) as u32 == key).then_some(slot as u32)
    }

    #[inline]
    fn slot(&self, key: u32) -> &AtomicU64 {
        &self.kinds[(key >> 26) as usize % KINDS]
    }
}

/// A request that takes less is brief. A tenth of a generation, so that hardly any is parked itself.
const BRIEF: Duration = Duration::from_millis(100);
const GENERATION: Duration = Duration::from_secs(1);
const STANDSTILL: Duration = Duration::from_secs(2);
/// The longest pause between tests is about a minute.
const MAX_DOUBLINGS: u32 = 7;
const COUNT_BITS: u32 = 24;
const COUNT_MASK: u64 = (1 << COUNT_BITS) - 1;
const GENERATION_SHIFT: u32 = 2 * COUNT_BITS;
const KINDS: usize = 64;
/// A new sample has this inverse weight in a mean.
const SMOOTHING: u32 = 16;
/// Longer samples count as this long, so that one WebSocket of a day does not spoil the mean of all kinds.
const MAX_JOB: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    fn at(millis: u64) -> Mono {
        Mono::from_nanos((1000 + millis) * 1_000_000)
    }

    fn finish(open: &OpenRequests, from: u64, to: u64) {
        let generation = open.begin(at(from));
        open.note_success(at(to).since(at(from)), at(to));
        open.end(generation);
    }

    #[test]
    fn a_request_is_parked_only_when_brief_ones_pass_it() {
        let open = OpenRequests::default();
        let poll = open.begin(at(0));
        finish(&open, 1000, 3000);
        finish(&open, 3000, 5000);
        assert_eq!(open.load(Length::Brief), 1);
        finish(&open, 5000, 5001);
        finish(&open, 6500, 6501);
        assert_eq!((open.load(Length::Brief), open.load(Length::Long)), (0, 1));
        let other = open.begin(at(7000));
        open.end(poll);
        assert_eq!((open.load(Length::Brief), open.load(Length::Long)), (1, 1));
        open.end(other);
        assert_eq!((open.load(Length::Brief), open.load(Length::Long)), (0, 0));
    }

    #[test]
    fn one_brief_request_ends_a_standstill_and_parks_all() {
        let open = OpenRequests::default();
        open.begin(at(0));
        assert!(!open.is_at_standstill(at(1999)) && open.is_at_standstill(at(2000)));
        finish(&open, 2000, 2001);
        assert_eq!(
            (open.is_at_standstill(at(9000)), open.load(Length::Brief), open.load(Length::Long)),
            (false, 0, 1)
        );
    }

    #[test]
    fn long_requests_are_parked_at_once_up_to_the_number_that_was_passed() {
        let open = OpenRequests::default();
        let first = open.begin(at(0));
        finish(&open, 2000, 2001);
        open.end(first);
        let loads = [3000, 3001].map(|millis| {
            open.classify(&mut open.begin(at(millis)), || true);
            open.load(Length::Brief)
        });
        assert_eq!(loads, [0, 1]);
    }

    #[test]
    fn more_long_requests_than_ever_are_tested_at_once_and_ever_more_rarely_if_they_block() {
        let open = OpenRequests::default();
        let first = open.begin(at(0));
        finish(&open, 2000, 2001);
        open.end(first);
        open.classify(&mut open.begin(at(3000)), || true);
        assert!(!open.needs_test(at(3000)));
        open.classify(&mut open.begin(at(3000)), || true);
        let is_tested = |second: &u64| {
            let now = at(second * 1000);
            open.needs_test(now).then(|| open.begin_test(now)).is_some()
        };
        assert_eq!((3..200).filter(is_tested).collect::<Vec<_>>(), [3, 4, 6, 10, 18, 34, 66, 130, 194]);
        finish(&open, 200_000, 200_001);
        assert_eq!((open.load(Length::Brief), open.needs_test(at(200_002))), (0, false));
        open.classify(&mut open.begin(at(200_003)), || true);
        assert!(open.needs_test(at(200_003)));
    }

    #[test]
    fn an_endpoint_is_busy_for_as_long_as_its_jobs_take_or_as_it_has_finished_nothing() {
        let (open, millis) = (OpenRequests::default(), Duration::from_millis);
        assert_eq!(open.busy_for(Some(millis(500)), at(9000)), Duration::ZERO);
        open.begin(at(9000));
        assert_eq!(open.busy_for(Some(millis(500)), at(9001)), millis(500));
        assert_eq!(open.busy_for(Some(millis(1)), at(9002)), millis(2));
        assert_eq!(open.busy_for(None, at(9300)), millis(300));
    }

    #[test]
    fn each_kind_has_its_own_time_and_a_new_one_has_the_mean() {
        let kind = |path: &str| RequestKind::of(&Method::GET, &path.parse().unwrap());
        let times = JobTimes::default();
        assert_eq!(times.usual(kind("/report")), None);
        times.observe(kind("/report"), Duration::from_secs(2));
        times.observe(kind("/ping"), Duration::from_millis(1));
        assert_eq!(times.usual(kind("/report")), Some(Duration::from_secs(2)));
        assert_eq!(times.usual(kind("/ping")), Some(Duration::from_millis(1)));
        assert!(times.usual(kind("/other")) > Some(Duration::from_secs(1)));
    }
}
