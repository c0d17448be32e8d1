//! The offers of one request that waits at its caller: which instances get them, and when the request gives up.

use std::time::Duration;

use super::{Refusal, WIDTH};

/// The offers of one request. Instances are numbers that stay the same while it waits.
#[derive(Debug)]
pub struct Offers {
    /// Gives each request its own order of the instances.
    seed: u64,
    /// The oldest first.
    open: Vec<u64>,
    /// Instances that have refused it for their load. They are not asked again.
    overloaded: Vec<u64>,
    /// The place in that order of the instance that got the last offer.
    cursor: u64,
}

/// What to tell the instances.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Renewal {
    /// Their offers end.
    pub withdraw: Vec<u64>,
    /// They get an offer.
    pub offer: Vec<u64>,
}

/// What becomes of a request after an offer has ended without a grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// It waits on.
    Wait,
    /// It is rejected.
    Fail(Refusal),
    /// No instance has an offer. Sending the request will show why.
    Send,
}

impl Offers {
    /// No offers yet. `seed` is random.
    pub fn new(seed: u64) -> Self {
        Self { seed, open: Vec::new(), overloaded: Vec::new(), cursor: 0 }
    }

    /// The time until the next [`Self::renew`] of a request that has waited this long.
    pub fn interval(waited: Duration) -> Duration {
        (waited / 4).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    /// Follows the current `instances`. If there are more than offers, half of the offers move on, so that a free instance is
    /// found. The request keeps its place, which depends only on its age.
    pub fn renew(&mut self, instances: &[u64]) -> Renewal {
        let mut withdraw: Vec<u64> = self.open.extract_if(.., |one| !instances.contains(one)).collect();
        let is_new = |one: &u64| !self.open.contains(one) && !self.overloaded.contains(one);
        let mut offer: Vec<u64> = instances.iter().copied().filter(is_new).collect();
        offer.sort_by_cached_key(|one| self.place(*one).wrapping_sub(self.cursor).wrapping_sub(1));
        offer.truncate((WIDTH - self.open.len()).max(WIDTH / 2));
        withdraw.extend(self.open.drain(..(self.open.len() + offer.len()).saturating_sub(WIDTH)));
        self.cursor = offer.last().map_or(self.cursor, |last| self.place(*last));
        self.open.extend(&offer);
        Renewal { withdraw, offer }
    }

    /// `instance` has refused the request. A link that is lost counts as [`Refusal::Unfit`].
    pub fn on_refusal(&mut self, instance: u64, refusal: Refusal) -> Next {
        self.open.retain(|one| *one != instance);
        if refusal != Refusal::Unfit {
            self.overloaded.push(instance);
        }
        // One instance alone must not be able to fail the requests that others would serve.
        match (self.overloaded.len(), self.open.len()) {
            (0, 0) => Next::Send,
            (_, 0) if refusal == Refusal::Unfit => Next::Fail(Refusal::Overload),
            (overloaded, open) if refusal != Refusal::Unfit && overloaded > open => Next::Fail(refusal),
            _ => Next::Wait,
        }
    }

    fn place(&self, instance: u64) -> u64 {
        xxhash_rust::xxh64::xxh64(&instance.to_le_bytes(), self.seed)
    }
}

const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// Also the longest time until a new instance gets an offer.
const MAX_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn offers_go_around_all_instances_and_never_to_more_than_eight() {
        let (instances, mut offers): (Vec<u64>, _) = ((0..20).collect(), Offers::new(7));
        let mut seen: BTreeSet<u64> = offers.renew(&instances).offer.into_iter().collect();
        assert_eq!(seen.len(), 8);
        for _ in 0..3 {
            let Renewal { withdraw, offer } = offers.renew(&instances);
            assert_eq!((withdraw.len(), offer.len()), (4, 4));
            seen.extend(offer);
        }
        assert_eq!(seen.len(), 20);
    }

    #[test]
    fn offers_follow_the_instances() {
        let mut offers = Offers::new(7);
        offers.renew(&[1, 2]);
        assert_eq!(offers.renew(&[1, 2]), Renewal::default());
        assert_eq!(offers.renew(&[2, 3]), Renewal { withdraw: vec![1], offer: vec![3] });
    }

    #[test]
    fn a_request_fails_when_most_instances_are_overloaded() {
        let mut offers = Offers::new(7);
        offers.renew(&[1, 2, 3]);
        assert_eq!(offers.on_refusal(1, Refusal::Overload), Next::Wait);
        assert_eq!(offers.renew(&[1, 2, 3]), Renewal::default());
        assert_eq!(offers.on_refusal(2, Refusal::Overload), Next::Fail(Refusal::Overload));
    }

    #[test]
    fn a_request_that_nobody_can_serve_is_sent() {
        let mut offers = Offers::new(7);
        offers.renew(&[1, 2]);
        assert_eq!([1, 2].map(|one| offers.on_refusal(one, Refusal::Unfit)), [Next::Wait, Next::Send]);
    }
}
