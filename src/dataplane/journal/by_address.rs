//! Counts the recent requests that pass through to an address of the mesh or of the cluster. They have no service of their own
//! in the snapshot that would count them.

use std::{collections::BTreeMap, time::Duration};

use rustc_hash::FxHashMap;

use crate::OTHERS;
use outrigger_types::Mono;

/// The requests to one peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RequestsByAddress {
    /// All that have ended.
    pub total: u64,
    /// Those that ended with a 5xx or without a response.
    pub failed: u64,
    /// Those that the access rules of the peer have denied.
    pub denied: u64,
}

impl RequestsByAddress {
    fn add(&mut self, more: Self) {
        self.total += more.total;
        self.failed += more.failed;
        self.denied += more.denied;
    }
}

/// The counts of one worker.
#[derive(Debug, Default)]
pub(crate) struct ByAddress {
    /// The number of the window that was last written to.
    window: u64,
    /// By peer: of that window, and of the one before it.
    peers: [FxHashMap<Box<str>, RequestsByAddress>; 2],
}

impl ByAddress {
    pub(crate) fn count(&mut self, peer: &str, request: RequestsByAddress, now: Mono) {
        self.advance(now);
        let peers = &mut self.peers[0];
        match peers.get_mut(peer) {
            Some(counts) => counts.add(request),
            None => {
                let peer = if peers.len() < MAX_PEERS { peer } else { OTHERS };
                peers.entry(peer.into()).or_default().add(request);
            }
        }
    }

    pub(crate) fn add_to(&mut self, sums: &mut BTreeMap<String, RequestsByAddress>, now: Mono) {
        self.advance(now);
        for (peer, counts) in self.peers.iter().flatten() {
            sums.entry(peer.to_string()).or_default().add(*counts);
        }
    }

    fn advance(&mut self, now: Mono) {
        let window = now.since(Mono::ZERO).as_secs() / WINDOW.as_secs();
        for _ in 0..window.saturating_sub(self.window).min(2) {
            self.peers[1] = std::mem::take(&mut self.peers[0]);
        }
        self.window = self.window.max(window);
    }
}

/// The counts cover one to two windows, like those of services.
const WINDOW: Duration = Duration::from_secs(10);
const MAX_PEERS: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    const FAILED: RequestsByAddress = RequestsByAddress { total: 1, failed: 1, denied: 0 };

    fn sums(counts: &mut ByAddress, seconds: u64) -> BTreeMap<String, RequestsByAddress> {
        let mut sums = BTreeMap::new();
        counts.add_to(&mut sums, Mono::ZERO.after(Duration::from_secs(seconds)));
        sums
    }

    #[test]
    fn a_request_counts_for_one_to_two_windows() {
        let mut counts = ByAddress::default();
        for seconds in [9, 10] {
            counts.count("db", FAILED, Mono::ZERO.after(Duration::from_secs(seconds)));
        }
        let failed = [19, 20, 30].map(|seconds| sums(&mut counts, seconds).get("db").map(|one| one.failed));
        assert_eq!(failed, [Some(2), Some(1), None]);
    }

    #[test]
    fn peers_beyond_the_limit_are_counted_together() {
        let mut counts = ByAddress::default();
        (0..MAX_PEERS + 7).for_each(|peer| counts.count(&peer.to_string(), FAILED, Mono::ZERO));
        let sums = sums(&mut counts, 0);
        assert_eq!((sums.len(), sums[OTHERS].failed), (MAX_PEERS + 1, 7));
    }
}
