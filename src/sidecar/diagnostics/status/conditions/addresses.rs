//! The trends of the requests that pass through to addresses of the mesh or of the cluster.

use std::{collections::BTreeMap, net::SocketAddr};

use super::{streak::MAX_PAUSE, trend::Trend};
use crate::diagnosis::observations::{Call, Way, harmed};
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

    /// The addresses at which a recent request was not served.
    pub(super) fn calls(&self) -> impl Iterator<Item = Call> {
        self.0.iter().filter_map(|(address, called)| {
            let traffic = called.trend.traffic();
            (harmed(&traffic.requests) > 0).then(|| Call {
                service: called.peer.to_string(),
                way: Way::Address,
                place: (*address != OTHER_ADDRESSES.0).then(|| address.to_string()),
                traffic,
                ..Call::default()
            })
        })
    }
}

const MAX_ADDRESSES: usize = 4096;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::diagnosis::{conditions, observations::Observations};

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
                let seen = Observations { calls: addresses.calls().collect(), ..Observations::default() };
                conditions(&seen).iter().any(|held| held.document.text.contains(&broken.to_string()))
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
