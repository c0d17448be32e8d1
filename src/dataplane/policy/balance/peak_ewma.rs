//! The default policy: of two random endpoints, prefers the one where one more request costs less. The cost follows from
//! their recent latencies, unanswered attempts and failures (policy/ewma.rs).
//!
//! The choice is random, in proportion to the weights and to the inverse squares of the costs: equal endpoints share
//! evenly, twice the cost gets a fifth, ten times the cost gets a hundredth. With equal costs, the shares are
//! exactly those of the weights: the first endpoint is drawn by weight, and the choice between the two keeps that
//! distribution (Barker's acceptance rule).

use super::{
    Candidate, PickContext,
    two_choices::{self, FirstChoice},
};

pub(super) fn pick<C: Candidate>(
    choice: &PickContext<'_, C>,
    first_choice: &FirstChoice,
    rng: &mut fastrand::Rng,
) -> Option<usize> {
    let standing = |index: usize| choice.candidates[index].standing(choice.now);
    let share = |index: usize| choice.weight(index) as f32 * choice.candidates[index].ramp(choice.now);
    two_choices::pick(choice, first_choice, rng, |first, second, rng| {
        let (one, other) = (standing(first), standing(second));
        let first = share(first) / one.cost_beside(&other).powi(2);
        let second = share(second) / other.cost_beside(&one).powi(2);
        rng.f32() * (first + second) < second
    })
}
