//! Simulated traffic: how policies treat slow and failing endpoints, and many requests with one key.

use std::{cmp::Reverse, collections::BinaryHeap};

use super::{BalanceParams, Balancer, Candidate, HashOn, Hashing};
use crate::{
    classify::Outcome,
    ewma::{Attempt, Standing, TrackRecord},
    load::{Generation, JobTimes, Length, OpenRequests},
    usual::{RequestKind, UsualRequests},
};
use outrigger_testkit::seeds;
use outrigger_types::Mono;

const SHORT: RequestKind = RequestKind::from_key(2 << 26);
const LONG: RequestKind = RequestKind::from_key(3 << 26);

/// An endpoint with a fixed response time that may fail all requests.
struct SimulatedEndpoint {
    name: String,
    open: OpenRequests,
    millis: u64,
    failing: bool,
    record: TrackRecord,
}

impl Candidate for SimulatedEndpoint {
    fn eligible(&self, _now: Mono) -> bool {
        true
    }

    fn weight(&self) -> u32 {
        1
    }

    fn in_flight(&self) -> u32 {
        self.open.load(Length::Long)
    }

    fn load(&self, length: Length) -> u32 {
        self.open.load(length)
    }

    fn standing(&self, now: Mono) -> Standing {
        self.record.standing(now)
    }

    fn hash_identity(&self) -> &str {
        &self.name
    }
}

struct World {
    endpoints: Vec<SimulatedEndpoint>,
    balancer: Balancer,
    /// Whether requests test endpoints that are at a standstill.
    tests: bool,
    rng: fastrand::Rng,
    /// The percentage of requests that take longer at any endpoint, and their mean time in milliseconds.
    long: (u32, u64),
    /// By how many percent that time varies.
    spread: u64,
    times: JobTimes,
    usual: UsualRequests,
    /// Microseconds.
    now: u64,
    /// End time, endpoint and index in `attempts` of a request.
    under_way: BinaryHeap<Reverse<(u64, usize, usize)>>,
    attempts: Vec<(Attempt, Generation, RequestKind)>,
}

impl World {
    fn new(params: &BalanceParams, count: usize, millis: u64, seed: u64) -> Self {
        let endpoint = |index: usize| SimulatedEndpoint {
            name: format!("10.0.0.{index}:80"),
            open: OpenRequests::default(),
            millis,
            failing: false,
            record: TrackRecord::default(),
        };
        let endpoints: Vec<SimulatedEndpoint> = (0..count).map(endpoint).collect();
        Self {
            balancer: Balancer::new(params, &endpoints, seed),
            endpoints,
            rng: fastrand::Rng::with_seed(seed),
            tests: *params == BalanceParams::PeakEwma,
            long: (0, 0),
            spread: 0,
            times: JobTimes::default(),
            usual: UsualRequests::default(),
            now: 1_000_000,
            under_way: BinaryHeap::new(),
            attempts: Vec::new(),
        }
    }

    fn mono(micros: u64) -> Mono {
        Mono::from_nanos(micros * 1_000)
    }

    /// Sends requests at this rate, at random times; returns the count per endpoint.
    fn run(&mut self, seconds: u64, per_second: u64, key: Option<u64>) -> Vec<usize> {
        let mut got = vec![0; self.endpoints.len()];
        let end = self.now + seconds * 1_000_000;
        while self.now < end {
            self.now += self.rng.u64(0..=2_000_000 / per_second);
            while let Some(Reverse((at, index, attempt))) = self.under_way.peek().copied() {
                if at > self.now {
                    break;
                }
                self.under_way.pop();
                self.finish(at, index, self.attempts[attempt]);
            }
            let (now, key) = (Self::mono(self.now), key.or(Some(self.rng.u64(..))));
            let (kind, extra) = if self.rng.u32(0..100) < self.long.0 {
                (LONG, self.long.1 * self.rng.u64(100 - self.spread..=100 + self.spread) / 100)
            } else {
                (SHORT, 0)
            };
            let (length, is_usual) = (Length::of(self.times.usual(kind)), self.usual.contains(kind));
            let drawn = self.rng.usize(0..self.endpoints.len());
            let SimulatedEndpoint { open, record, .. } = &self.endpoints[drawn];
            let is_test = self.tests
                && length == Length::Brief
                && is_usual
                && open.needs_test(now)
                && record.standing(now).burden <= 1.0;
            let index = if is_test {
                open.begin_test(now);
                drawn
            } else {
                self.balancer.pick_for(&self.endpoints, &[], (key, length), now, &mut self.rng).unwrap()
            };
            let endpoint = &mut self.endpoints[index];
            // A failure is fast, so a latency-based policy could prefer the failing endpoint.
            let takes = if endpoint.failing { 100 } else { (endpoint.millis + extra) * 1000 };
            let mut generation = endpoint.open.begin(now);
            let is_parked = endpoint.open.classify(&mut generation, || length == Length::Long);
            self.attempts.push((
                Attempt { is_parked, ..endpoint.record.begin(now, is_usual) },
                generation,
                kind,
            ));
            self.under_way.push(Reverse((self.now + takes, index, self.attempts.len() - 1)));
            got[index] += 1;
        }
        got
    }

    fn finish(
        &mut self,
        at: u64,
        index: usize,
        (attempt, generation, kind): (Attempt, Generation, RequestKind),
    ) {
        let endpoint = &mut self.endpoints[index];
        endpoint.open.end(generation);
        let (started, now) = (attempt.started, Self::mono(at));
        if endpoint.failing {
            endpoint.record.withdraw(attempt);
            endpoint.record.settle(Outcome::GatewayError, started, now);
        } else {
            endpoint.open.note_success(now.since(started), now);
            self.times.observe(kind, now.since(started));
            self.usual.observe(kind, endpoint.record.answer(attempt, now));
            endpoint.record.settle(Outcome::Success, started, now);
        }
    }
}

fn share(got: &[usize], index: usize) -> f64 {
    got[index] as f64 / got.iter().sum::<usize>() as f64
}

#[test]
fn peak_ewma_spreads_load_evenly_over_equal_endpoints() {
    for seed in 0..40 {
        let mut world = World::new(&BalanceParams::PeakEwma, 5, 10, seed);
        let got = world.run(10, 200, None);
        for index in 0..5 {
            assert!((0.08..0.32).contains(&share(&got, index)), "seed {seed}: {got:?}");
        }
    }
}

#[test]
fn peak_ewma_does_not_starve_a_slightly_slower_endpoint() {
    for seed in 0..40 {
        let mut world = World::new(&BalanceParams::PeakEwma, 3, 10, seed);
        world.endpoints[0].millis = 12;
        // Traffic so low that no request ever waits.
        let got = world.run(60, 10, None);
        assert!(share(&got, 0) > 0.15, "seed {seed}: {got:?}");
    }
}

#[test]
fn peak_ewma_spreads_a_mix_of_short_and_long_requests_evenly() {
    for long in [(1, 20_000), (10, 3000), (50, 20_000), (100, 20_000), (10, 200), (50, 100), (90, 100)] {
        for (seconds, rate) in [(30, 40), (600, 2)] {
            for seed in 0..14 {
                let mut world = World { long, ..World::new(&BalanceParams::PeakEwma, 3, 2, seed) };
                // The endpoints first show that they work beside long requests.
                world.run(60, rate, None);
                let got = world.run(seconds, rate, None);
                assert!(
                    (0..3).all(|index| share(&got, index) > 0.7 / 3.0),
                    "{long:?} {rate} {seed}: {got:?}"
                );
            }
        }
    }
}

#[test]
fn peak_ewma_spreads_requests_evenly_while_the_number_of_long_polls_still_grows() {
    for (long, seconds, rate) in [((10, 3500), 12, 40), ((50, 20_000), 600, 2)] {
        for seed in seeds(3000) {
            let mut world = World { long, spread: 43, ..World::new(&BalanceParams::PeakEwma, 3, 6, seed) };
            world.run(400 / rate, rate, None);
            let got = world.run(seconds, rate, None);
            assert!((0..3).all(|index| share(&got, index) > 0.7 / 3.0), "{long:?} {seed}: {got:?}");
        }
    }
}

#[test]
fn peak_ewma_spreads_requests_that_overlap_more_evenly_than_chance() {
    for seed in 0..100 {
        let got = World::new(&BalanceParams::PeakEwma, 3, 500, seed).run(12, 20, None);
        assert!((0..3).all(|index| share(&got, index) > 0.8 / 3.0), "seed {seed}: {got:?}");
    }
}

#[test]
fn peak_ewma_leaves_an_endpoint_that_hangs_also_between_long_polls() {
    for seed in 0..20 {
        let mut world = World { long: (10, 3000), ..World::new(&BalanceParams::PeakEwma, 3, 5, seed) };
        world.run(5, 40, None);
        world.endpoints[1].millis = 999_000;
        world.run(11, 40, None);
        let hanging = world.run(30, 40, None);
        assert!(share(&hanging, 1) < 0.01, "seed {seed}: {hanging:?}");
    }
}

#[test]
fn peak_ewma_leaves_a_slow_endpoint_and_comes_back_to_it() {
    for seed in 0..40 {
        let mut world = World::new(&BalanceParams::PeakEwma, 4, 5, seed);
        world.run(3, 200, None);
        world.endpoints[1].millis = 200;
        world.run(2, 200, None);
        let slow = world.run(8, 200, None);
        assert!(share(&slow, 1) < 0.03, "seed {seed}: {slow:?}");
        world.endpoints[1].millis = 5;
        world.run(60, 50, None);
        let recovered = world.run(10, 200, None);
        assert!(share(&recovered, 1) > 0.1, "seed {seed}: {recovered:?}");
    }
}

#[test]
fn peak_ewma_is_not_drawn_to_an_endpoint_that_fails_fast() {
    for seed in 0..40 {
        let mut world = World::new(&BalanceParams::PeakEwma, 4, 20, seed);
        world.run(2, 200, None);
        world.endpoints[2].failing = true;
        let failing = world.run(10, 200, None);
        assert!(share(&failing, 2) < 0.05, "seed {seed}: {failing:?}");
        world.endpoints[2].failing = false;
        world.run(10, 100, None);
        let recovered = world.run(10, 200, None);
        assert!(share(&recovered, 2) > 0.1, "seed {seed}: {recovered:?}");
    }
}

#[test]
fn least_request_gives_a_slow_endpoint_less() {
    for full_scan in [false, true] {
        for seed in 0..40 {
            let mut world = World::new(&BalanceParams::LeastRequest { full_scan }, 4, 5, seed);
            world.endpoints[1].millis = 200;
            let got = world.run(10, 400, None);
            assert!(share(&got, 1) < 0.12, "seed {seed}: {got:?}");
        }
    }
}

#[test]
#[ignore = "full level: takes seconds of CPU"]
fn with_a_bound_not_even_one_hot_key_overloads_its_endpoint() {
    let hashing = Hashing { hash_on: HashOn::Path, max_load_percent: Some(125) };
    for params in [
        BalanceParams::RingHash(hashing.clone()),
        BalanceParams::Maglev(hashing.clone()),
        BalanceParams::JumpHash(hashing),
    ] {
        for seed in 0..200 {
            let mut world = World::new(&params, 5, 100, seed);
            for _ in 0..20 {
                world.run(1, 300, Some(seed));
                let load: u32 = world.endpoints.iter().map(Candidate::in_flight).sum();
                // One more than the bound, which was computed with the request that is now in flight.
                let bound = (1.25 * f64::from(load + 1) / 5.0).ceil() as u32 + 1;
                // Requests that end between two picks lower the average, and with it the bound.
                let slack = 3;
                let most = world.endpoints.iter().map(Candidate::in_flight).max().unwrap();
                assert!(
                    most <= bound + slack,
                    "seed {seed}: busiest endpoint has {most} of {load}, bound {bound}"
                );
            }
        }
    }
}
