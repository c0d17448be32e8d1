//! Slow start for policies that choose by turn or at random: endpoints that warm up skip some of their turns.

use super::{Candidate, PickContext};

/// Turns that may be skipped before one is used as drawn. This matters if all endpoints are warming up.
const MAX_SKIPS: usize = 4;

/// Returns the endpoint that `draw` chooses. Draws again with the probability that its slow start factor leaves over.
pub(super) fn with_slow_start<C: Candidate>(
    choice: &PickContext<'_, C>,
    rng: &mut fastrand::Rng,
    mut draw: impl FnMut(&mut fastrand::Rng) -> Option<usize>,
) -> Option<usize> {
    for _ in 0..MAX_SKIPS {
        let index = draw(rng)?;
        let ramp = choice.candidates.get(index).map_or(1.0, |candidate| candidate.ramp(choice.now));
        if ramp >= 1.0 || rng.f32() < ramp {
            return Some(index);
        }
    }
    draw(rng)
}

#[cfg(test)]
mod tests {
    use crate::{
        balance::{BalanceParams, Balancer, Candidate},
        ewma::Standing,
    };
    use outrigger_types::Mono;

    struct Warming(f32);

    impl Candidate for Warming {
        fn eligible(&self, _now: Mono) -> bool {
            true
        }

        fn weight(&self) -> u32 {
            1
        }

        fn in_flight(&self) -> u32 {
            0
        }

        fn hash_identity(&self) -> &str {
            "one"
        }

        fn standing(&self, _now: Mono) -> Standing {
            Standing::steady(1.0)
        }

        fn ramp(&self, _now: Mono) -> f32 {
            self.0
        }
    }

    #[test]
    fn an_endpoint_in_slow_start_gets_a_proportionally_reduced_share() {
        for params in [BalanceParams::RoundRobin, BalanceParams::WeightedRoundRobin, BalanceParams::Random] {
            let candidates = [Warming(0.2), Warming(1.0), Warming(1.0), Warming(1.0)];
            let balancer = Balancer::new(&params, &candidates, 1);
            let mut rng = fastrand::Rng::with_seed(7);
            let picks = (0..10_000)
                .filter(|_| balancer.pick(&candidates, &[], None, Mono::ZERO, &mut rng) == Some(0));
            // 0.2 of 3.2 shares.
            let count = picks.count();
            assert!((500..750).contains(&count), "{params:?}: {count}");
        }
    }

    #[test]
    fn an_endpoint_is_picked_even_if_all_are_in_slow_start() {
        let candidates = [Warming(0.1), Warming(0.1)];
        let balancer = Balancer::new(&BalanceParams::RoundRobin, &candidates, 1);
        let mut rng = fastrand::Rng::with_seed(7);
        assert!((0..1000).all(|_| balancer.pick(&candidates, &[], None, Mono::ZERO, &mut rng).is_some()));
    }
}
