//! Least request: the less loaded of two random endpoints, or of all endpoints.

use super::{
    Candidate, PickContext,
    two_choices::{self, FirstChoice},
};

pub(super) fn of_two<C: Candidate>(
    choice: &PickContext<'_, C>,
    first_choice: &FirstChoice,
    rng: &mut fastrand::Rng,
) -> Option<usize> {
    two_choices::pick(choice, first_choice, rng, |first, second, _| is_less_loaded(choice, second, first))
}

pub(super) fn of_all<C: Candidate>(
    choice: &PickContext<'_, C>,
    first_choice: &FirstChoice,
    rng: &mut fastrand::Rng,
) -> Option<usize> {
    two_choices::best(choice, first_choice, rng, |best, other| is_less_loaded(choice, other, best))
}

/// Compares the requests in flight per unit of weight, divided by the ramp. Idle endpoints are equal, so that the draw by
/// weight decides between them.
fn is_less_loaded<C: Candidate>(choice: &PickContext<'_, C>, left: usize, right: usize) -> bool {
    let lighter = choice.weight(left).min(choice.weight(right)) as f64;
    // Cross-multiplied instead of divided: exact for counts and weights, which are small. Both sides get the same small
    // addend, without which the ramp would not matter for an idle endpoint.
    let load = |index: usize, beside: usize| {
        let in_flight = f64::from(choice.candidates[index].in_flight());
        let ramp_beside = f64::from(choice.candidates[beside].ramp(choice.now));
        (in_flight * choice.weight(beside) as f64 + lighter) * ramp_beside
    };
    load(left, right) < load(right, left)
}
