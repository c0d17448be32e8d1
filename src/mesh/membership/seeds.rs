//! The addresses of the seeds that vote on the first start of the store. Joining is in `core/joining.rs`.

use std::{collections::BTreeSet, future::Future, net::SocketAddr, pin::Pin, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::timeout;

use super::Seed;
use outrigger_net::is_local_ip;

/// Resolves the addresses of a seed; the error is the complete reason.
pub type Lookup =
    Arc<dyn Fn(Seed) -> Pin<Box<dyn Future<Output = Result<Vec<SocketAddr>, String>> + Send>> + Send + Sync>;

/// The seeds that vote on the first start of the store.
pub struct VotingSeeds {
    seeds: Vec<Seed>,
    lookup: Lookup,
    /// Where this member listens.
    bound: SocketAddr,
    /// The address that this member advertises.
    pub own: SocketAddr,
    /// Whether this member remembers other servers of a store from before its start.
    pub knew_servers: bool,
    /// Whether it remembers a store, also one that only it kept.
    pub knew_store: bool,
}

impl VotingSeeds {
    /// If `join` has addresses, only those vote, as in earlier releases. The first member of a mesh is its own seed.
    pub(super) fn new(join: &[Seed], lookup: Lookup, bound: SocketAddr, own: SocketAddr) -> Self {
        let mut seeds = if join.is_empty() { vec![Seed::Address(own)] } else { join.to_vec() };
        if seeds.iter().any(|seed| seed.address().is_some()) {
            seeds.retain(|seed| seed.address().is_some());
        }
        Self { seeds, lookup, bound, own, knew_servers: false, knew_store: false }
    }

    /// Returns each seed with the addresses that are known without DNS.
    pub fn written(&self) -> Vec<(String, BTreeSet<SocketAddr>)> {
        self.seeds.iter().map(|seed| (seed.to_string(), seed.address().into_iter().collect())).collect()
    }

    /// Returns each seed with its addresses; none for a name that cannot be resolved.
    pub async fn resolve(&self) -> Vec<(String, BTreeSet<SocketAddr>)> {
        let mut seeds = self.written();
        for ((_, addresses), found) in seeds.iter_mut().zip(resolve_names(&self.seeds, &self.lookup).await) {
            // A member advertises one address, so the other one of a dual-stack name would never vote.
            let usable = found.into_iter().filter(|address| address.is_ipv4() == self.own.is_ipv4());
            addresses.extend(usable.map(|address| if self.is_own(address) { self.own } else { address }));
        }
        seeds
    }

    /// Many systems resolve their own host name to a loopback address.
    fn is_own(&self, address: SocketAddr) -> bool {
        let is_local = || address.ip().is_loopback() || is_local_ip(address.ip());
        address == self.bound
            || (self.bound.ip().is_unspecified() && address.port() == self.bound.port() && is_local())
    }
}

/// Returns the addresses of each of `seeds` that is a name. Failures are logged by the attempts to join.
pub(super) async fn resolve_names(seeds: &[Seed], lookup: &Lookup) -> Vec<Vec<SocketAddr>> {
    let resolve = |seed: &Seed| {
        let found = seed.address().is_none().then(|| timeout(LOOKUP_TIMEOUT, lookup(seed.clone())));
        async move { found?.await.ok()?.ok() }
    };
    let lookups: Vec<_> = seeds.iter().map(resolve).collect();
    join_all(lookups).await.into_iter().map(Option::unwrap_or_default).collect()
}

/// Long enough for the second name server to be asked if the first is silent.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_own_name_leads_to_the_advertised_address_and_names_vote_only_without_addresses() {
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let lookup: Lookup =
            Arc::new(move |_| Box::pin(async move { Ok(vec![at("127.0.1.1:7946"), at("[fd00::1]:7946")]) }));
        let (own, other) = (at("10.0.0.1:7946"), at("10.0.0.2:7946"));
        let name = Seed::Name { name: "a".into(), port: 7946 };
        for (join, voter) in
            [(vec![], own), (vec![name.clone()], own), (vec![name, Seed::Address(other)], other)]
        {
            let seeds = VotingSeeds::new(&join, Arc::clone(&lookup), at("0.0.0.0:7946"), own).resolve().await;
            assert_eq!(seeds.into_iter().flat_map(|(_, addresses)| addresses).collect::<Vec<_>>(), [voter]);
        }
    }
}
