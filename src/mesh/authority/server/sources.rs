//! Limits for each address that connects to the authority, so that one client cannot use up those for all.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
};

use crate::token_bucket::TokenBucket;
use outrigger_types::Mono;

/// The addresses that have connected lately.
#[derive(Default)]
pub(super) struct Sources(HashMap<IpAddr, Arc<Source>>);

/// One address. Each of its connections holds a reference.
pub(super) struct Source {
    requests: Mutex<TokenBucket>,
    reviews: Mutex<TokenBucket>,
}

impl Sources {
    /// Counts a connection until the result is dropped; `None` if the address has too many.
    pub(super) fn connect(&mut self, address: IpAddr, now: Mono) -> Option<Arc<Source>> {
        if self.0.len() >= MAX_SOURCES {
            self.0.retain(|_, source| Arc::strong_count(source) > 1);
        }
        let new = || {
            Arc::new(Source {
                requests: Mutex::new(TokenBucket::new(RATE_PER_SECOND, BURST, now)),
                reviews: Mutex::new(TokenBucket::new(REVIEWS_PER_SECOND, REVIEW_BURST, now)),
            })
        };
        let source = self.0.entry(address).or_insert_with(new);
        (Arc::strong_count(source) <= MAX_CONNECTIONS).then(|| Arc::clone(source))
    }
}

impl Source {
    /// Counts a request without a certificate; returns whether it is allowed.
    pub(super) fn take(&self, now: Mono) -> bool {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).take(now)
    }

    /// Counts the review of a pod's token; returns whether it is allowed.
    pub(super) fn take_review(&self, now: Mono) -> bool {
        self.reviews.lock().unwrap_or_else(PoisonError::into_inner).take(now)
    }
}

/// Half of what all may have.
const MAX_CONNECTIONS: usize = 32;
/// Half of the rate for all. The burst is for many instances behind one address.
const RATE_PER_SECOND: u32 = 10;
const BURST: u32 = 25;
/// Each pod has an address of its own, and needs one review.
const REVIEWS_PER_SECOND: u32 = 1;
const REVIEW_BURST: u32 = 10;
/// Beyond this, addresses without a connection are forgotten.
const MAX_SOURCES: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_uses_up_only_its_own_connections_and_attempts() {
        let (mut sources, now) = (Sources::default(), Mono::ZERO);
        let (greedy, other) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        let open: Vec<_> = (0..100).filter_map(|_| sources.connect(greedy, now)).collect();
        assert_eq!((open.len(), open.iter().filter(|source| source.take(now)).count()), (32, 25));
        assert!(sources.connect(other, now).unwrap().take(now));
        drop(open);
        assert!(!sources.connect(greedy, now).unwrap().take(now), "a new connection brings no new attempts");
    }
}
