//! Power of two choices: the cheaper of two random endpoints (Mitzenmacher, 2001). Close to the best choice, without
//! many sidecars picking the same best endpoint at once.

use super::{Candidate, PickContext, has_equal_weights, random::Weights};

/// Draws of unavailable endpoints before a scan replaces them.
const MAX_DRAWS: usize = 4;

/// How the first of the two endpoints is drawn. The second is any of the others, so that a heavy endpoint is always
/// compared with another one.
#[derive(Debug)]
pub(super) enum FirstChoice {
    Uniform,
    /// In a uniform draw, no endpoint could get more than two of n requests, whatever its weight.
    ByWeight(Weights),
}

impl FirstChoice {
    pub(super) fn new<C: Candidate>(candidates: &[C]) -> Self {
        if has_equal_weights(candidates) { Self::Uniform } else { Self::ByWeight(Weights::new(candidates)) }
    }
}

/// Picks one of two random endpoints. `prefer(a, b)` returns whether to prefer `b` to `a`, by cost or at random.
pub(super) fn pick<C: Candidate>(
    choice: &PickContext<'_, C>,
    first_choice: &FirstChoice,
    rng: &mut fastrand::Rng,
    prefer: impl Fn(usize, usize, &mut fastrand::Rng) -> bool,
) -> Option<usize> {
    let drawn = match first_choice {
        FirstChoice::Uniform => draw_two(choice, rng),
        FirstChoice::ByWeight(weights) => draw_two_by_weight(choice, weights, rng),
    };
    match drawn {
        [Some(first), Some(second)] => Some(if prefer(first, second, rng) { second } else { first }),
        [first, second] => first.or(second),
    }
}

/// Returns two different available endpoints, as far as there are any.
fn draw_two<C: Candidate>(choice: &PickContext<'_, C>, rng: &mut fastrand::Rng) -> [Option<usize>; 2] {
    let count = choice.len();
    if count >= 2
        && let Some(first) =
            (0..MAX_DRAWS).map(|_| rng.usize(0..count)).find(|&index| choice.is_pickable(index))
        && let Some(second) = draw_other(choice, first, rng)
    {
        return [Some(first), Some(second)];
    }
    sample(choice, rng)
}

/// Like [`draw_two`], with the first in proportion to the weights.
fn draw_two_by_weight<C: Candidate>(
    choice: &PickContext<'_, C>,
    weights: &Weights,
    rng: &mut fastrand::Rng,
) -> [Option<usize>; 2] {
    let Some(first) = weights.pick(choice, rng) else { return [None; 2] };
    let second = draw_other(choice, first, rng)
        .or_else(|| sample(choice, rng).into_iter().flatten().find(|&index| index != first));
    [Some(first), second]
}

/// Returns an available endpoint other than `first`, or `None` if the draws did not find one. Needs two endpoints.
fn draw_other<C: Candidate>(
    choice: &PickContext<'_, C>,
    first: usize,
    rng: &mut fastrand::Rng,
) -> Option<usize> {
    // Indices after the first are shifted by one.
    let other = |index: usize| index + usize::from(index >= first);
    (0..MAX_DRAWS).map(|_| other(rng.usize(0..choice.len() - 1))).find(|&index| choice.is_pickable(index))
}

/// Returns two available endpoints in one pass that keeps a uniform sample.
fn sample<C: Candidate>(choice: &PickContext<'_, C>, rng: &mut fastrand::Rng) -> [Option<usize>; 2] {
    let mut sample = [None; 2];
    for (seen, index) in choice.pickable().enumerate() {
        let position = if seen < 2 { seen } else { rng.usize(0..=seen) };
        if let Some(slot) = sample.get_mut(position) {
            *slot = Some(index);
        }
    }
    // The sample is not in random order, and the first wins a tie.
    if rng.bool() {
        sample.reverse();
    }
    sample
}

/// Returns the cheapest available endpoint; a random one of equals.
pub(super) fn best<C: Candidate>(
    choice: &PickContext<'_, C>,
    first_choice: &FirstChoice,
    rng: &mut fastrand::Rng,
    cheaper: impl Fn(usize, usize) -> bool,
) -> Option<usize> {
    // Starting at a random index and keeping the first of equals spreads ties without counting them.
    let count = choice.len();
    let start = match first_choice {
        FirstChoice::Uniform if count == 0 => 0,
        FirstChoice::Uniform => rng.usize(0..count),
        FirstChoice::ByWeight(weights) => weights.pick(choice, rng)?,
    };
    let pickable = (start..count).chain(0..start).filter(|&index| choice.is_pickable(index));
    pickable.reduce(|best, other| if cheaper(best, other) { other } else { best })
}
