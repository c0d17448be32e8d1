//! Counters, gauges and histograms for the request path: relaxed atomics in several shards, so that workers do not
//! contend for one cache line. The shards are summed up at each scrape.

use std::{
    cell::Cell,
    sync::{
        Mutex, OnceLock,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use crate::trace::TraceId;

/// Maximum shards of one metric. More threads than this share shards.
const MAX_SHARDS: usize = 16;

/// Most finite buckets of one histogram.
const MAX_BOUNDS: usize = 15;

thread_local! {
    static THREAD_INDEX: Cell<usize> = const { Cell::new(usize::MAX) };
}

/// A small number that is unique to this thread as long as there are few threads.
fn thread_index() -> usize {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    THREAD_INDEX.with(|cell| {
        if cell.get() == usize::MAX {
            cell.set(NEXT.fetch_add(1, Ordering::Relaxed) & (MAX_SHARDS - 1));
        }
        cell.get()
    })
}

/// Returns the number of shards for this many threads: a power of two, so that a mask selects the shard.
fn shards<T: Default>(writers: usize) -> Box<[T]> {
    (0..writers.clamp(1, MAX_SHARDS).next_power_of_two()).map(|_| T::default()).collect()
}

fn local_shard<T>(shards: &[T]) -> &T {
    &shards[thread_index() & (shards.len() - 1)]
}

/// A number on a cache line of its own.
#[derive(Debug, Default)]
#[repr(align(64))]
struct Padded(AtomicU64);

/// A counter that many threads can increment without contention.
#[derive(Debug)]
pub struct HotCounter {
    shards: Box<[Padded]>,
    published: metrics::Counter,
}

impl HotCounter {
    pub(super) fn new(writers: usize, published: metrics::Counter) -> Self {
        Self { shards: shards(writers), published }
    }

    /// Adds `amount`.
    pub fn add(&self, amount: u64) {
        local_shard(&self.shards).0.fetch_add(amount, Ordering::Relaxed);
    }

    /// Returns the current total.
    pub fn value(&self) -> u64 {
        self.shards.iter().fold(0, |sum, shard| sum.wrapping_add(shard.0.load(Ordering::Relaxed)))
    }

    pub(super) fn publish(&self) {
        self.published.absolute(self.value());
    }
}

/// A gauge for things that exist now. Increments and decrements may happen on different threads.
#[derive(Debug)]
pub struct HotGauge {
    shards: Box<[Padded]>,
    published: metrics::Gauge,
}

impl HotGauge {
    pub(super) fn new(writers: usize, published: metrics::Gauge) -> Self {
        Self { shards: shards(writers), published }
    }

    /// Adds one.
    #[inline]
    pub fn increment(&self) {
        local_shard(&self.shards).0.fetch_add(1, Ordering::Relaxed);
    }

    /// Subtracts one.
    #[inline]
    pub fn decrement(&self) {
        local_shard(&self.shards).0.fetch_sub(1, Ordering::Relaxed);
    }

    /// Returns the current value. It may miss changes that happen at the same time.
    pub fn value(&self) -> i64 {
        // A shard with only decrements has wrapped around; the sum wraps back to the right number.
        self.shards.iter().fold(0, |sum: u64, shard| sum.wrapping_add(shard.0.load(Ordering::Relaxed))) as i64
    }

    pub(super) fn publish(&self) {
        self.published.set(self.value() as f64);
    }
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct HistogramShard {
    counts: [AtomicU64; MAX_BOUNDS + 1],
    sum_nanos: AtomicU64,
}

/// A histogram of durations with fixed buckets: two relaxed additions per observation, no samples are kept.
#[derive(Debug)]
pub struct HotHistogram {
    bounds: &'static [u64],
    shards: Box<[HistogramShard]>,
    /// The latest exemplar of each bucket.
    exemplars: OnceLock<Box<Exemplars>>,
}

/// The exemplars of one histogram. Workers share them, so each bucket gets at most one per second.
#[derive(Debug, Default)]
struct Exemplars {
    /// The second of the latest one.
    seconds: [AtomicU64; MAX_BOUNDS + 1],
    latest: Mutex<[Option<Exemplar>; MAX_BOUNDS + 1]>,
}

/// An exemplar: a sampled trace with the observed duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exemplar {
    /// The trace.
    pub trace: TraceId,
    /// The duration.
    pub duration: Duration,
    /// When it was observed.
    pub at: SystemTime,
}

/// The content of a histogram at one moment.
#[derive(Clone, Debug, PartialEq)]
pub struct HistogramSnapshot {
    /// Upper bounds in nanoseconds (`None` is infinity), each with the number of observations up to it.
    pub cumulative: Vec<(Option<u64>, u64)>,
    /// Sum of all observations in seconds.
    pub sum_seconds: f64,
    /// Number of observations; equal to the last cumulative count.
    pub count: u64,
    /// Per bucket, as in `cumulative`; empty if there are none.
    pub exemplars: Vec<Option<Exemplar>>,
}

impl HotHistogram {
    /// Creates a histogram. `bounds` are ascending nanoseconds; bounds after the fifteenth are ignored.
    pub(super) fn new(writers: usize, bounds: &'static [u64]) -> Self {
        debug_assert!(bounds.len() <= MAX_BOUNDS && bounds.is_sorted());
        Self {
            bounds: &bounds[..bounds.len().min(MAX_BOUNDS)],
            shards: shards(writers),
            exemplars: OnceLock::new(),
        }
    }

    /// Adds an observation. A duration equal to a bound belongs to that bound's bucket.
    pub fn observe(&self, duration: Duration) {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let bucket = self.bucket(nanos);
        let shard = local_shard(&self.shards);
        shard.counts[bucket].fetch_add(1, Ordering::Relaxed);
        shard.sum_nanos.fetch_add(nanos, Ordering::Relaxed);
    }

    fn bucket(&self, nanos: u64) -> usize {
        self.bounds.partition_point(|bound| *bound < nanos)
    }

    /// Stores the trace of an observation as an exemplar. Never blocks: if another thread is storing one, this one is
    /// dropped.
    pub fn set_exemplar(&self, exemplar: Exemplar) {
        let bucket = self.bucket(u64::try_from(exemplar.duration.as_nanos()).unwrap_or(u64::MAX));
        let exemplars = self.exemplars.get_or_init(Box::default);
        let second = exemplar.at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        if exemplars.seconds[bucket].load(Ordering::Relaxed) != second
            && let Ok(mut latest) = exemplars.latest.try_lock()
        {
            exemplars.seconds[bucket].store(second, Ordering::Relaxed);
            latest[bucket] = Some(exemplar);
        }
    }

    /// Whether there is any exemplar.
    pub fn has_exemplars(&self) -> bool {
        self.exemplars.get().is_some()
    }

    /// Returns the sums over all shards.
    pub fn snapshot(&self) -> HistogramSnapshot {
        let mut running = 0;
        let bounds = self.bounds.iter().copied().map(Some).chain([None]);
        let cumulative = bounds
            .enumerate()
            .map(|(bucket, bound)| {
                running += self.shards.iter().map(|s| s.counts[bucket].load(Ordering::Relaxed)).sum::<u64>();
                (bound, running)
            })
            .collect();
        let nanos: u64 =
            self.shards.iter().fold(0, |sum, s| sum.wrapping_add(s.sum_nanos.load(Ordering::Relaxed)));
        let exemplars =
            self.exemplars.get().and_then(|all| Some(all.latest.lock().ok()?[..=self.bounds.len()].to_vec()));
        let exemplars = exemplars.unwrap_or_default();
        HistogramSnapshot { cumulative, sum_seconds: nanos as f64 / 1e9, count: running, exemplars }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: &[u64] = &[1_000, 2_000, 5_000];

    #[test]
    fn buckets_are_cumulative_and_a_bound_belongs_to_its_own_bucket() {
        let histogram = HotHistogram::new(4, BOUNDS);
        for nanos in [0, 1_000, 1_001, 5_000, 5_001, 90_000] {
            histogram.observe(Duration::from_nanos(nanos));
        }
        let seen = histogram.snapshot();
        assert_eq!(seen.cumulative, [(Some(1_000), 2), (Some(2_000), 3), (Some(5_000), 4), (None, 6)]);
        assert_eq!(seen.count, 6);
        assert!((seen.sum_seconds - 102_002e-9).abs() < 1e-12);
    }

    #[test]
    fn nothing_is_lost_when_threads_write_at_the_same_time() {
        let histogram = HotHistogram::new(2, BOUNDS);
        let counter = HotCounter::new(2, metrics::Counter::noop());
        let gauge = HotGauge::new(2, metrics::Gauge::noop());
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..1_000 {
                        histogram.observe(Duration::from_nanos(1));
                        counter.add(2);
                        gauge.increment();
                    }
                });
            }
        });
        assert_eq!((histogram.snapshot().count, counter.value(), gauge.value()), (4_000, 8_000, 4_000));
    }

    #[test]
    fn a_gauge_that_one_thread_raised_can_be_lowered_by_another() {
        let gauge = HotGauge::new(16, metrics::Gauge::noop());
        gauge.increment();
        gauge.increment();
        std::thread::scope(|scope| {
            scope.spawn(|| (0..3).for_each(|_| gauge.decrement()));
        });
        assert_eq!(gauge.value(), -1);
    }
}
