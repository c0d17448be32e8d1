//! A sample of the application's recent requests, to test route changes with. The control plane reads it; only counts
//! leave the process.

use std::{
    cell::Cell,
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use crate::{
    policy::route::{Criteria, RequestView, RouteTable, Sample},
    types::Mono,
};

/// Number of requests in each worker's sample.
const KEPT: usize = 256;
/// Maximum requests sampled per [`WINDOW`]; above it, the sampling rate is halved.
const MOST: u32 = 32;
/// Minimum requests sampled per window; below it, the sampling rate is doubled.
const LEAST: u32 = 8;
const WINDOW: Duration = Duration::from_secs(10);
/// Lowest sampling rate: one in this many requests.
const RAREST: u32 = 1 << 20;

/// Samples of all workers.
#[derive(Debug, Default)]
pub struct Recent(Mutex<Vec<Arc<Mutex<WorkerSample>>>>);

/// The sample of one worker.
#[derive(Debug, Default)]
struct WorkerSample {
    samples: VecDeque<Sample>,
    /// The parts that were copied of each request.
    criteria: Criteria,
}

impl Recent {
    /// Returns the sampled requests with exactly the parts in `criteria`. Requests from before the routes matched on
    /// these parts are omitted.
    pub fn samples(&self, criteria: &Criteria) -> Vec<Sample> {
        let workers = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut samples = Vec::new();
        for kept in workers {
            let kept = kept.lock().unwrap_or_else(PoisonError::into_inner);
            if kept.criteria == *criteria {
                samples.extend(kept.samples.iter().cloned());
            }
        }
        samples
    }

    /// Adds a worker.
    pub(crate) fn recorder(&self) -> Recorder {
        let kept = Arc::<Mutex<WorkerSample>>::default();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&kept));
        let every = Cell::new(1);
        Recorder { kept, every, left: Cell::default(), taken: Cell::default(), ends: Cell::new(Mono::ZERO) }
    }
}

/// Selects the requests for the sample: all at first, then a share that depends on the request rate.
#[derive(Debug)]
pub(crate) struct Recorder {
    kept: Arc<Mutex<WorkerSample>>,
    /// Current rate: one in this many requests.
    every: Cell<u32>,
    /// Requests until the next sampled one.
    left: Cell<u32>,
    /// Requests sampled since `every` was set, or since the window began.
    taken: Cell<u32>,
    /// End of the window.
    ends: Cell<Mono>,
}

impl Recorder {
    /// Counts a request that arrived at `now`; returns whether to store it.
    pub(crate) fn is_due(&self, now: Mono) -> bool {
        if now >= self.ends.get() {
            self.ends.set(now.after(WINDOW));
            if self.taken.replace(0) < LEAST {
                self.every.set((self.every.get() / 4).max(1));
                self.left.set(self.left.get().min(self.every.get()));
            }
        }
        let left = self.left.get();
        self.left.set(left.saturating_sub(1));
        left == 0
    }

    /// Stores a sampled request. `passes` means that it goes to its original destination if no route matches. Never
    /// blocks: a request that arrives while the sample is being read is not stored.
    pub(crate) fn take(
        &self,
        request: &RequestView<'_>,
        passes: bool,
        table: &RouteTable,
        rng: &mut fastrand::Rng,
    ) {
        let every = self.every.get();
        // The distance varies, because with a fixed one a repeating pattern of requests would be sampled unevenly.
        self.left.set(rng.u32(0..2 * every - 1));
        self.taken.set(self.taken.get() + 1);
        if self.taken.get() >= MOST && every < RAREST {
            self.every.set(every * 2);
            self.taken.set(0);
        }
        let Ok(mut kept) = self.kept.try_lock() else { return };
        if kept.criteria != *table.criteria() {
            // Too little was copied of the other requests.
            kept.samples.clear();
            kept.criteria = table.criteria().clone();
        }
        let Some(mut sample) = Sample::of(request, &kept.criteria, every) else { return };
        if kept.samples.len() >= KEPT {
            kept.samples.pop_front();
        }
        sample.passes = passes;
        kept.samples.push_back(sample);
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, Method};

    use super::*;

    /// Makes this many requests per second for some seconds, starting at `start`; returns how many were sampled.
    fn load(recorder: &Recorder, start: u64, seconds: u64, each: u64) -> usize {
        let (table, headers) = (RouteTable::compile(&[]), HeaderMap::new());
        let rng = &mut fastrand::Rng::with_seed(7);
        let mut taken = 0;
        for second in start..start + seconds {
            for request in 0..each {
                let path = if request % 2 == 0 { "/even" } else { "/odd" };
                if recorder.is_due(Mono::ZERO.after(Duration::from_secs(second))) {
                    let view = RequestView {
                        host: "a",
                        path,
                        query: None,
                        method: &Method::GET,
                        headers: &headers,
                        upgrade: None,
                    };
                    recorder.take(&view, false, &table, rng);
                    taken += 1;
                }
            }
        }
        taken
    }

    fn samples(recent: &Recent) -> Vec<Sample> {
        recent.samples(&Criteria::default())
    }

    #[test]
    fn of_few_requests_all_are_remembered_and_of_many_a_few() {
        let recent = Recent::default();
        let recorder = recent.recorder();
        assert_eq!(load(&recorder, 0, 20, 1), 20);
        assert!(load(&recorder, 20, 10, 10_000) < 600);
        let taken = load(&recorder, 30, 100, 10_000);
        assert!((80..=640).contains(&taken), "{taken}");
        let kept = samples(&recent);
        assert_eq!(kept.len(), KEPT);
        let of = |path: &str| kept.iter().filter(|one| one.view().path == path).count();
        assert!(of("/even") > KEPT / 4 && of("/odd") > KEPT / 4, "{} {}", of("/even"), of("/odd"));
        // The weights add up to the real number of requests.
        let requests: u64 = kept.iter().map(|one| u64::from(one.weight)).sum();
        assert!((200_000..=2_000_000).contains(&requests), "{requests}");
        // When the traffic is low again, all requests are sampled.
        load(&recorder, 130, 200, 1);
        assert_eq!(load(&recorder, 330, 20, 1), 20);
    }

    #[test]
    fn nobody_waits_for_who_reads_them() {
        let recent = Recent::default();
        let recorder = recent.recorder();
        let held = recorder.kept.lock().unwrap();
        assert_eq!(load(&recorder, 0, 1, 1), 1);
        drop(held);
        assert!(samples(&recent).is_empty());
        load(&recorder, 1, 1, 1);
        assert_eq!(samples(&recent).len(), 1);
    }
}
