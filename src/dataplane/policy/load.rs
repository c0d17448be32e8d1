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

/// Counts the open requests of one endpoint. One is *parked* when it has been open for a second or two while the endpoint has
/// finished brief ones, as beside a long poll or a WebSocket. An endpoint with one worker therefore never has parked requests.
#[derive(Debug, Default)]
pub struct OpenRequests {
    all: AtomicU32,
    /// The current generation, the open requests of the one before, and its own. Older ones are parked.
    recent: AtomicU64,
    generation_began: AtomicU64,
    /// When a request last ended well, or began at an idle endpoint.
    progress_at: AtomicU64,
}

/// Says when a request began; [`OpenRequests::end`] needs it.
#[derive(Clone, Copy, Debug)]
pub struct Generation(u16);

impl OpenRequests {
    /// A request begins.
    #[inline]
    pub fn begin(&self, now: Mono) -> Generation {
        if self.all.fetch_add(1, Relaxed) == 0 {
            self.progress_at.store(now.as_nanos(), Relaxed);
        }
        Generation((self.recent.fetch_add(1, Relaxed) >> GENERATION_SHIFT) as u16)
    }

    /// A request has ended, in whatever way.
    #[inline]
    pub fn end(&self, Generation(began_in): Generation) {
        self.all.fetch_sub(1, Relaxed);
        let _ = self.recent.fetch_update(Relaxed, Relaxed, |recent| {
            let age = ((recent >> GENERATION_SHIFT) as u16).wrapping_sub(began_in);
            let shift = (age < 2).then(|| u32::from(age) * COUNT_BITS)?;
            // The generations wrap, so a very old request may look recent.
            (recent >> shift & COUNT_MASK > 0).then(|| recent - (1 << shift))
        });
    }

    /// A request has succeeded after `took`.
    #[inline]
    pub fn note_success(&self, took: Duration, now: Mono) {
        self.progress_at.store(now.as_nanos(), Relaxed);
        if took < BRIEF && now.since(Mono::from_nanos(self.generation_began.load(Relaxed))) >= GENERATION {
            self.generation_began.store(now.as_nanos(), Relaxed);
            let _ = self.recent.fetch_update(Relaxed, Relaxed, |recent| {
                let next = (recent >> GENERATION_SHIFT).wrapping_add(1) << GENERATION_SHIFT;
                Some(next | (recent & COUNT_MASK) << COUNT_BITS)
            });
        }
    }

    /// The open requests that are in the way of one of this `length`.
    #[inline]
    pub fn load(&self, length: Length) -> u32 {
        match length {
            Length::Long => self.all.load(Relaxed),
            Length::Brief => {
                let recent = self.recent.load(Relaxed);
                ((recent & COUNT_MASK) + (recent >> COUNT_BITS & COUNT_MASK)) as u32
            }
        }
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
