//! A sample of the application's recent requests, to test route changes with. The control plane reads it; only counts
//! leave the process.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use crate::{recent_callers::RecentCallers, sampling::Sampler};
use outrigger_policy::route::{MatchCriteria, RequestView, RouteTable, Sample};
use outrigger_types::Mono;

/// Number of requests in each worker's sample.
const MAX_SAMPLES: usize = 256;

/// Samples of all workers.
#[derive(Debug, Default)]
pub struct RecentRequests {
    /// The names that have led to no service.
    pub missing: Arc<crate::MissingServices>,
    workers: Mutex<Vec<Arc<Mutex<WorkerSample>>>>,
    /// Those that others have sent to the application.
    pub inbound: Arc<RecentCallers>,
}

/// The sample of one worker.
#[derive(Debug, Default)]
struct WorkerSample {
    samples: VecDeque<Sample>,
    /// The parts that were copied of each request.
    criteria: MatchCriteria,
}

impl RecentRequests {
    /// Returns the sampled requests with exactly the parts in `criteria`. Requests from before the routes matched on
    /// these parts are omitted.
    pub fn samples(&self, criteria: &MatchCriteria) -> Vec<Sample> {
        let workers = self.workers.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut samples = Vec::new();
        for buffer in workers {
            let buffer = buffer.lock().unwrap_or_else(PoisonError::into_inner);
            if buffer.criteria == *criteria {
                samples.extend(buffer.samples.iter().cloned());
            }
        }
        samples
    }

    /// Adds a worker.
    pub fn recorder(&self) -> Recorder {
        let buffer = Arc::<Mutex<WorkerSample>>::default();
        self.workers.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(&buffer));
        Recorder { buffer, sampler: Sampler::default() }
    }
}

/// Writes the sample of one worker.
#[derive(Debug)]
pub struct Recorder {
    buffer: Arc<Mutex<WorkerSample>>,
    sampler: Sampler,
}

impl Recorder {
    /// Counts a request that arrived at `now`; returns whether to store it.
    pub fn should_sample(&self, now: Mono) -> bool {
        self.sampler.is_due(now)
    }

    /// Stores a sampled request. `is_passthrough` means that it goes to its original destination if no route matches. Never
    /// blocks: a request that arrives while the sample is being read is not stored.
    pub fn record(
        &self,
        request: &RequestView<'_>,
        is_passthrough: bool,
        named_service: Option<Arc<str>>,
        table: &RouteTable,
        rng: &mut fastrand::Rng,
    ) {
        let stride = self.sampler.take(rng);
        let Ok(mut buffer) = self.buffer.try_lock() else { return };
        if buffer.criteria != *table.criteria() {
            // Too little was copied of the other requests.
            buffer.samples.clear();
            buffer.criteria = table.criteria().clone();
        }
        let Some(mut sample) = Sample::of(request, &buffer.criteria, stride) else { return };
        if buffer.samples.len() >= MAX_SAMPLES {
            buffer.samples.pop_front();
        }
        sample.allows_passthrough = is_passthrough;
        sample.named_service = named_service;
        buffer.samples.push_back(sample);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use http::{HeaderMap, Method};

    use super::*;

    /// Makes this many requests per second for some seconds, starting at `start`; returns how many were sampled.
    fn load(recorder: &Recorder, start: u64, seconds: u64, each: u64) -> usize {
        let (table, headers) = (RouteTable::compile(&[]), HeaderMap::new());
        let rng = &mut fastrand::Rng::with_seed(7);
        let mut sampled = 0;
        for second in start..start + seconds {
            for request in 0..each {
                let path = if request % 2 == 0 { "/even" } else { "/odd" };
                if recorder.should_sample(Mono::ZERO.after(Duration::from_secs(second))) {
                    let view = RequestView {
                        host: "a",
                        path,
                        query: None,
                        method: &Method::GET,
                        headers: &headers,
                        upgrade: None,
                    };
                    recorder.record(&view, false, None, &table, rng);
                    sampled += 1;
                }
            }
        }
        sampled
    }

    fn samples(recent: &RecentRequests) -> Vec<Sample> {
        recent.samples(&MatchCriteria::default())
    }

    #[test]
    fn all_requests_are_recorded_at_low_rates_and_a_sample_at_high_rates() {
        let recent = RecentRequests::default();
        let recorder = recent.recorder();
        assert_eq!(load(&recorder, 0, 20, 1), 20);
        assert!(load(&recorder, 20, 10, 10_000) < 600);
        let sampled = load(&recorder, 30, 100, 10_000);
        assert!((80..=640).contains(&sampled), "{sampled}");
        let buffer = samples(&recent);
        assert_eq!(buffer.len(), MAX_SAMPLES);
        let of = |path: &str| buffer.iter().filter(|one| one.view().path == path).count();
        assert!(
            of("/even") > MAX_SAMPLES / 4 && of("/odd") > MAX_SAMPLES / 4,
            "{} {}",
            of("/even"),
            of("/odd")
        );
        // The weights add up to the real number of requests.
        let requests: u64 = buffer.iter().map(|one| u64::from(one.weight)).sum();
        assert!((200_000..=2_000_000).contains(&requests), "{requests}");
        // When the traffic is low again, all requests are sampled.
        load(&recorder, 130, 200, 1);
        assert_eq!(load(&recorder, 330, 20, 1), 20);
    }

    #[test]
    fn recording_a_request_does_not_block_on_a_reader() {
        let recent = RecentRequests::default();
        let recorder = recent.recorder();
        let held = recorder.buffer.lock().unwrap();
        assert_eq!(load(&recorder, 0, 1, 1), 1);
        drop(held);
        assert!(samples(&recent).is_empty());
        load(&recorder, 1, 1, 1);
        assert_eq!(samples(&recent).len(), 1);
    }
}
