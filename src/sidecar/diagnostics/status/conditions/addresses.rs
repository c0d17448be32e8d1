//! The trends of the requests that pass through to addresses of the mesh or of the cluster.

use std::{collections::BTreeMap, net::SocketAddr};

use super::{streak::MAX_PAUSE, trend::Trend};
use outrigger_api::sidecar::RequestCounts;
use outrigger_journal::{OTHER_ADDRESSES, RequestsByAddress};
use outrigger_types::Mono;

/// Those that were called lately.
#[derive(Debug, Default)]
pub(super) struct Addresses(BTreeMap<SocketAddr, Address>);

#[derive(Debug)]
struct Address {
    peer: Box<str>,
    trend: Trend,
    /// The last check that saw a request.
    called: Mono,
    /// The requests of the current check: served, failed, denied and cancelled.
    new: [u32; 4],
}

/// The requests of one kind to the addresses of a peer at which they are many.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Harm {
    pub(super) part: u32,
    pub(super) all: u32,
    pub(super) addresses: Vec<SocketAddr>,
}

impl Addresses {
    /// Adds the requests since the last check.
    pub(super) fn update(&mut self, more: Vec<(SocketAddr, RequestsByAddress)>, now: Mono) {
        self.0.retain(|_, one| now.since(one.called) <= MAX_PAUSE);
        for (address, RequestsByAddress { peer, served, failed, denied, cancelled }) in more {
            let fits = self.0.len() < MAX_ADDRESSES || self.0.contains_key(&address);
            let (address, peer) =
                if fits { (address, peer) } else { (OTHER_ADDRESSES.0, OTHER_ADDRESSES.1.into()) };
            let new = || Address { peer: "".into(), trend: Trend::of_address(now), called: now, new: [0; 4] };
            let known = self.0.entry(address).or_insert_with(new);
            (known.peer, known.called) = (peer, now);
            for (sum, more) in known.new.iter_mut().zip([served, failed, denied, cancelled]) {
                *sum = sum.saturating_add(more);
            }
        }
        self.0.values_mut().for_each(|one| one.trend.add_requests(std::mem::take(&mut one.new), now));
    }

    /// The recent requests, by peer.
    pub(super) fn requests(&self) -> BTreeMap<&str, RequestCounts> {
        let mut peers = BTreeMap::<_, RequestCounts>::new();
        for one in self.0.values() {
            let (sum, more) = (peers.entry(&*one.peer).or_default(), one.trend.recent_requests());
            sum.total = sum.total.saturating_add(more.total);
            sum.failed = sum.failed.saturating_add(more.failed);
            sum.denied = sum.denied.saturating_add(more.denied);
            sum.cancelled = sum.cancelled.saturating_add(more.cancelled);
        }
        peers
    }

    /// The peers with an address at which `count` selects `share` of the requests.
    pub(super) fn harmed(&self, count: fn(&RequestCounts) -> u32, share: f64) -> BTreeMap<&str, Harm> {
        let mut peers = BTreeMap::<_, Harm>::new();
        for (address, one) in &self.0 {
            if let Some((part, all)) = one.trend.many_requests(count, share) {
                let harm = peers.entry(&*one.peer).or_default();
                (harm.part, harm.all) = (harm.part.saturating_add(part), harm.all.saturating_add(all));
                harm.addresses.push(*address);
            }
        }
        peers
    }
}

const MAX_ADDRESSES: usize = 4096;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::status::conditions::trend::FAILING_SHARE;

    #[test]
    fn requests_that_fail_slowly_are_reported_without_a_gap_beside_a_busy_port() {
        let [busy, broken] = [80, 81].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let requests =
            |served, failed| RequestsByAddress { peer: "db".into(), served, failed, denied: 0, cancelled: 0 };
        for pause in [1, 3, 4, 5, 10, 60] {
            let mut addresses = Addresses::default();
            let is_reported = |second: &u64| {
                let mut more = vec![(busy, requests(1000, 0))];
                more.extend(
                    (second.is_multiple_of(pause) && *second < 300).then(|| (broken, requests(0, 1))),
                );
                addresses.update(more, Mono::ZERO.after(Duration::from_secs(*second)));
                addresses
                    .harmed(|all| all.failed, FAILING_SHARE)
                    .get("db")
                    .is_some_and(|harm| harm.addresses == [broken])
            };
            let seconds: Vec<_> = (0..500).filter(is_reported).collect();
            let (first, last) = (seconds[0], seconds[seconds.len() - 1]);
            assert!(first <= (2 * pause).max(12), "{pause}: {seconds:?}");
            assert!((299..=360).contains(&last), "{pause}: {seconds:?}");
            assert!((first..300).all(|second| seconds.contains(&second)), "{pause}: {seconds:?}");
            assert_eq!(addresses.0.len(), 1);
        }
    }
}
