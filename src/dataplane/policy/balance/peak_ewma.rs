//! The default policy: the endpoint where one more request costs least. The cost follows from its open requests, its weight,
//! and its recent latencies and failures (policy/ewma.rs).
//!
//! Among idle endpoints the choice is random, in proportion to the weights and to the inverse squares of the costs: equal
//! endpoints share evenly, twice the cost gets a fifth, ten times the cost gets a hundredth. With equal costs, the shares are
//! exactly those of the weights: the first endpoint is drawn by weight, and the choice between it and a second one keeps that
//! distribution (Barker's acceptance rule). If the drawn endpoint is not idle, any that costs less takes its place.

use super::{
    Candidate, PickContext,
    two_choices::{self, FirstChoice},
};
use crate::{ewma::Standing, load::Length, queue::Load};
use outrigger_types::Mono;

pub(super) fn pick<C: Candidate>(
    choice: &PickContext<'_, C>,
    first_choice: &FirstChoice,
    length: Length,
    rng: &mut fastrand::Rng,
) -> Option<usize> {
    let standing = |index: usize| choice.candidates[index].standing(choice.now);
    let share = |index: usize| choice.weight(index) as f32 * choice.candidates[index].ramp(choice.now);
    let drawn = two_choices::pick(choice, first_choice, rng, |first, second, rng| {
        let (one, other) = (standing(first), standing(second));
        let first = share(first) / one.cost_beside(&other).powi(2);
        let second = share(second) / other.cost_beside(&one).powi(2);
        rng.f32() * (first + second) < second
    })?;
    let load = choice.candidates[drawn].load(length);
    Some(if load == 0 { drawn } else { less_loaded(choice, (drawn, load), length, rng) })
}

/// Looks at all endpoints, unless it finds an idle one. So it looks at no more than this process has open requests.
fn less_loaded<C: Candidate>(
    choice: &PickContext<'_, C>,
    (mut best, mut least): (usize, u32),
    length: Length,
    rng: &mut fastrand::Rng,
) -> usize {
    let start = rng.usize(0..choice.len());
    for index in (start..choice.len()).chain(0..start) {
        let load = choice.candidates[index].load(length);
        let is_lighter =
            u64::from(load + 1) * choice.weight(best) < u64::from(least + 1) * choice.weight(index);
        let rival = |index: usize, load| Rival::new(&choice.candidates[index], load, choice.now);
        if is_lighter && choice.is_pickable(index) && rival(index, load).beats(&rival(best, least)) {
            (best, least) = (index, load);
            if load == 0 {
                break;
            }
        }
    }
    best
}

/// An endpoint with a known load.
#[derive(Clone, Copy, Debug)]
pub struct Rival {
    load: u32,
    share: f32,
    standing: Standing,
}

impl Rival {
    /// `candidate` with `load` requests in the way.
    pub fn new(candidate: &impl Candidate, load: u32, now: Mono) -> Self {
        let share = candidate.weight().max(1) as f32 * candidate.ramp(now);
        Self { load, share, standing: candidate.standing(now) }
    }

    /// `candidate` as its sidecar has described it. This process has sent it `more` requests since it asked.
    pub fn described(candidate: &impl Candidate, load: Load, more: u32, now: Mono) -> Self {
        let mut rival = Self::new(candidate, load.open.saturating_add(more), now);
        // The sidecar has measured the requests of all callers, and only those of this kind.
        if !load.job.is_zero() {
            (rival.standing.best, rival.standing.mean) = (load.job.as_secs_f32(), load.job.as_secs_f32());
        }
        rival
    }

    /// Whether it should get a request in place of `other`. One that has failed lately never should: failures are fast, so it
    /// would always look idle.
    pub fn beats(&self, other: &Self) -> bool {
        let cost = |one: &Self, beside: &Self| {
            (one.load as f32 + 1.0) * one.standing.slowness_beside(&beside.standing) / one.share
        };
        self.standing.burden <= 1.0 && cost(self, other) < cost(other, self)
    }

    /// Returns the index of the endpoint that gets the request. The first of `rivals` is the one that the balancer has drawn.
    pub fn least(rivals: &[Self]) -> usize {
        if rivals.first().is_none_or(|drawn| drawn.load == 0) {
            return 0;
        }
        (1..rivals.len()).fold(0, |best, index| if rivals[index].beats(&rivals[best]) { index } else { best })
    }
}
