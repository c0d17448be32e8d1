//! Load balancing: picks one endpoint of a service for one attempt. Generic over the endpoint type: [`Candidate`]
//! exposes its weight, load and availability. One file per policy.

mod bounded;
mod hash;
mod jump_hash;
mod least_request;
mod maglev;
mod peak_ewma;
mod random;
mod ring;
mod round_robin;
mod slow_start_filter;
mod two_choices;
mod weighted;

pub use hash::hash_key;
pub(crate) use hash::{cookie, hash_bytes};
pub use peak_ewma::Rival;

use http::HeaderName;

use self::{
    maglev::MaglevTable, random::Weights, ring::Ring, round_robin::Cursor,
    slow_start_filter::with_slow_start, two_choices::FirstChoice, weighted::Schedule,
};
use super::{ewma::Standing, load::Length};
use outrigger_types::Mono;

/// A load balancing policy with its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BalanceParams {
    /// The endpoints in turn, each as often as its weight says (nginx's smooth weighted round robin).
    RoundRobin,
    /// The same as [`Self::RoundRobin`], under the name that the file has.
    WeightedRoundRobin,
    /// Random, in proportion to the weights.
    Random,
    /// The less loaded (requests in flight ÷ weight) of two random endpoints.
    LeastRequest {
        /// The least loaded of all endpoints. Exact, but many sidecars that choose at the same time all pick the same
        /// one.
        full_scan: bool,
    },
    /// The endpoint with the least load for its weight, its latencies and its failures.
    PeakEwma,
    /// Consistent hashing on a ring with 160 points per unit of weight.
    RingHash(Hashing),
    /// Maglev consistent hashing with a table of 65537 slots.
    Maglev(Hashing),
    /// Jump consistent hash, for a list that only grows at its end; weights are ignored.
    JumpHash(Hashing),
}

/// Parameters of the hashing policies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hashing {
    /// The part of the request that is hashed.
    pub hash_on: HashOn,
    /// Maximum load of an endpoint in percent of the average, at least 100. Further keys go to the next endpoint of
    /// their hash sequence ("Consistent Hashing with Bounded Loads", Mirrokni et al., 2016). `None` sets no limit.
    pub max_load_percent: Option<u32>,
}

impl BalanceParams {
    /// Returns the hashing parameters, if the policy hashes.
    pub const fn hashing(&self) -> Option<&Hashing> {
        match self {
            Self::RingHash(hashing) | Self::Maglev(hashing) | Self::JumpHash(hashing) => Some(hashing),
            Self::RoundRobin
            | Self::WeightedRoundRobin
            | Self::Random
            | Self::LeastRequest { .. }
            | Self::PeakEwma => None,
        }
    }
}

/// The part of a request that is hashed. A request without it gets a random endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HashOn {
    /// Value of a header field.
    Header(HeaderName),
    /// Value of a cookie.
    Cookie(String),
    /// The path without the query.
    Path,
    /// Value of a query parameter.
    Query(String),
    /// IP address of the client, without the port.
    SourceAddress,
}

/// An endpoint as the load balancer sees it.
pub trait Candidate {
    /// Whether the endpoint may be picked at `now`: it is healthy, or panic routing is active.
    fn eligible(&self, now: Mono) -> bool;
    /// Weight, 1 to 1000.
    fn weight(&self) -> u32;
    /// Requests in flight from this process to the endpoint.
    fn in_flight(&self) -> u32;
    /// Those among them that are in the way of a request of this length.
    fn load(&self, _length: Length) -> u32 {
        self.in_flight()
    }
    /// Its latencies and failures at `now`.
    fn standing(&self, now: Mono) -> Standing;
    /// Hash ring key, stable across processes and reloads (the node name, or the address).
    fn hash_identity(&self) -> &str;
    /// Slow start factor at `now`, above 0 and at most 1: the share of its usual traffic that the endpoint gets.
    /// Policies that compare costs divide by it; the others skip some of its turns.
    fn ramp(&self, _now: Mono) -> f32 {
        1.0
    }
}

impl<C: Candidate> Candidate for std::sync::Arc<C> {
    fn eligible(&self, now: Mono) -> bool {
        C::eligible(self, now)
    }

    fn weight(&self) -> u32 {
        C::weight(self)
    }

    fn in_flight(&self) -> u32 {
        C::in_flight(self)
    }

    fn load(&self, length: Length) -> u32 {
        C::load(self, length)
    }

    fn standing(&self, now: Mono) -> Standing {
        C::standing(self, now)
    }

    fn hash_identity(&self) -> &str {
        C::hash_identity(self)
    }

    fn ramp(&self, now: Mono) -> f32 {
        C::ramp(self, now)
    }
}

/// A load balancing policy, built for one set of endpoints and shared by all threads.
///
/// [`Balancer::new`] does the expensive work (the ring, the schedule). A new set of endpoints or a new weight needs a
/// new balancer. Unavailable endpoints stay in it and are skipped by each pick, so that they return to the same place.
#[derive(Debug)]
pub struct Balancer(Policy);

#[derive(Debug)]
enum Policy {
    RoundRobin(Cursor),
    WeightedRoundRobin(Schedule),
    Random(Weights),
    LeastRequest { full_scan: bool, first: FirstChoice },
    PeakEwma(FirstChoice),
    Hashing { lookup: HashLookup, max_load_percent: Option<u32>, fallback: Weights },
}

/// The hash structure.
#[derive(Debug)]
enum HashLookup {
    Ring(Ring),
    Maglev(MaglevTable),
    Jump,
}

impl Balancer {
    /// Builds the policy for `candidates`. `seed` sets the starting point of round robin. It differs per process, so
    /// that sidecars that start together do not pick the same endpoints in step.
    pub fn new<C: Candidate>(params: &BalanceParams, candidates: &[C], seed: u64) -> Self {
        let hashed = |hashing: &Hashing, lookup| Policy::Hashing {
            lookup,
            max_load_percent: hashing.max_load_percent,
            fallback: Weights::new(candidates),
        };
        Self(match params {
            BalanceParams::RoundRobin | BalanceParams::WeightedRoundRobin => {
                // Computing a schedule takes time in the square of the endpoints.
                if has_equal_weights(candidates) {
                    Policy::RoundRobin(Cursor::new(seed, candidates.len()))
                } else {
                    Policy::WeightedRoundRobin(Schedule::new(candidates, seed))
                }
            }
            BalanceParams::Random => Policy::Random(Weights::new(candidates)),
            BalanceParams::LeastRequest { full_scan } => {
                Policy::LeastRequest { full_scan: *full_scan, first: FirstChoice::new(candidates) }
            }
            BalanceParams::PeakEwma => Policy::PeakEwma(FirstChoice::new(candidates)),
            BalanceParams::RingHash(hashing) => hashed(hashing, HashLookup::Ring(Ring::new(candidates))),
            BalanceParams::Maglev(hashing) => {
                hashed(hashing, HashLookup::Maglev(MaglevTable::new(candidates)))
            }
            BalanceParams::JumpHash(hashing) => hashed(hashing, HashLookup::Jump),
        })
    }

    /// Returns the index of the endpoint for the next attempt: eligible and not in `tried`. `None` only if there is no
    /// such endpoint.
    ///
    /// `candidates` must be those that the balancer was built for, in the same order. `key` comes from [`hash_key`];
    /// only the hashing policies read it. Takes no lock and does not allocate.
    pub fn pick<C: Candidate>(
        &self,
        candidates: &[C],
        tried: &[usize],
        key: Option<u64>,
        now: Mono,
        rng: &mut fastrand::Rng,
    ) -> Option<usize> {
        self.pick_for(candidates, tried, (key, Length::Long), now, rng)
    }

    /// Like [`Self::pick`], for a request whose length is known.
    pub fn pick_for<C: Candidate>(
        &self,
        candidates: &[C],
        tried: &[usize],
        (key, length): (Option<u64>, Length),
        now: Mono,
        rng: &mut fastrand::Rng,
    ) -> Option<usize> {
        let choice = PickContext { candidates, tried, now };
        match &self.0 {
            Policy::RoundRobin(cursor) => {
                with_slow_start(&choice, rng, |_| round_robin::pick(cursor, &choice))
            }
            Policy::WeightedRoundRobin(schedule) => {
                with_slow_start(&choice, rng, |rng| schedule.pick(&choice, rng))
            }
            Policy::Random(weights) => with_slow_start(&choice, rng, |rng| weights.pick(&choice, rng)),
            Policy::LeastRequest { full_scan: false, first } => least_request::of_two(&choice, first, rng),
            Policy::LeastRequest { full_scan: true, first } => least_request::of_all(&choice, first, rng),
            Policy::PeakEwma(first) => peak_ewma::pick(&choice, first, length, rng),
            Policy::Hashing { lookup, max_load_percent, fallback } => {
                let Some(key) = key else { return fallback.pick(&choice, rng) };
                let is_full = max_load_percent.map(|percent| bounded::is_full(&choice, percent));
                let accepts = |&index: &usize| {
                    choice.is_pickable(index) && !is_full.as_ref().is_some_and(|is_full| is_full(index))
                };
                let found = match lookup {
                    HashLookup::Ring(ring) => ring.pick(key, accepts),
                    HashLookup::Maglev(table) => table.pick(key, accepts),
                    HashLookup::Jump => jump_hash::pick(candidates.len(), key, accepts),
                };
                // No hash of the key led to an endpoint that takes requests.
                found.or_else(|| least_request::of_two(&choice, &FirstChoice::Uniform, rng))
            }
        }
    }
}

/// The candidates of one pick.
struct PickContext<'a, C> {
    candidates: &'a [C],
    tried: &'a [usize],
    now: Mono,
}

impl<C: Candidate> PickContext<'_, C> {
    fn len(&self) -> usize {
        self.candidates.len()
    }

    /// Whether `index` may be picked.
    fn is_pickable(&self, index: usize) -> bool {
        self.candidates.get(index).is_some_and(|candidate| candidate.eligible(self.now))
            && !self.tried.contains(&index)
    }

    /// Returns the weight, at least 1, so that a zero does not exclude an endpoint.
    fn weight(&self, index: usize) -> u64 {
        self.candidates.get(index).map_or(1, weight)
    }

    /// Returns every index that may be picked. Eligibility can change between two calls.
    fn pickable(&self) -> impl Iterator<Item = usize> {
        (0..self.len()).filter(|&index| self.is_pickable(index))
    }
}

fn weight(candidate: &impl Candidate) -> u64 {
    u64::from(candidate.weight().max(1))
}

fn has_equal_weights(candidates: &[impl Candidate]) -> bool {
    candidates.windows(2).all(|pair| weight(&pair[0]) == weight(&pair[1]))
}

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
