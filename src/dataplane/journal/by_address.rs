//! Counts the requests that pass through to an address of the mesh or of the cluster. They have no service of their own in the
//! snapshot that would count them.

use rustc_hash::FxHashMap;

use crate::OTHERS;

/// The requests to one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestsByAddress {
    /// Those that the peer has answered.
    pub served: u32,
    /// Those that ended with a 5xx or without a response.
    pub failed: u32,
    /// Those that the access rules of the peer have denied.
    pub denied: u32,
    /// Those that the client gave up before a response.
    pub cancelled: u32,
}

/// The counts of one worker since they were last taken, by peer.
#[derive(Debug, Default)]
pub(crate) struct ByAddress(FxHashMap<Box<str>, RequestsByAddress>);

impl ByAddress {
    pub(crate) fn count(&mut self, peer: &str, counter: fn(&mut RequestsByAddress) -> &mut u32) {
        let counter = match self.0.get_mut(peer) {
            Some(counts) => counter(counts),
            None => {
                let peer = if self.0.len() < MAX_PEERS { peer } else { OTHERS };
                counter(self.0.entry(peer.into()).or_default())
            }
        };
        *counter = counter.saturating_add(1);
    }

    pub(crate) fn take(&mut self) -> FxHashMap<Box<str>, RequestsByAddress> {
        std::mem::take(&mut self.0)
    }
}

const MAX_PEERS: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_beyond_the_limit_are_counted_together() {
        let mut counts = ByAddress::default();
        (0..MAX_PEERS + 7).for_each(|peer| counts.count(&peer.to_string(), |all| &mut all.failed));
        let taken = counts.take();
        assert_eq!((taken.len(), taken[OTHERS].failed), (MAX_PEERS + 1, 7));
        assert!(counts.take().is_empty());
    }
}
