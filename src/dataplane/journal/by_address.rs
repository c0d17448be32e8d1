//! Counts the requests that pass through to an address of the mesh or of the cluster. They have no service of their own in the
//! snapshot that would count them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use rustc_hash::FxHashMap;

use crate::OTHERS;

/// The requests to one address and port. Each is judged by itself, because a busy one must not hide another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestsByAddress {
    /// The service there.
    pub peer: Box<str>,
    /// Those that the peer has answered.
    pub served: u32,
    /// Those that ended with a 5xx or without a response.
    pub failed: u32,
    /// Those that the access rules of the peer have denied.
    pub denied: u32,
    /// Those that the client gave up before a response.
    pub cancelled: u32,
}

/// The counts of one worker since they were last taken.
#[derive(Debug, Default)]
pub(crate) struct ByAddress(FxHashMap<SocketAddr, RequestsByAddress>);

impl ByAddress {
    pub(crate) fn count(&mut self, to: (SocketAddr, &str), counter: fn(&mut RequestsByAddress) -> &mut u32) {
        let (address, peer) =
            if self.0.len() < MAX_ADDRESSES || self.0.contains_key(&to.0) { to } else { OTHER_ADDRESSES };
        let new = || RequestsByAddress { peer: peer.into(), ..RequestsByAddress::default() };
        let counter = counter(self.0.entry(address).or_insert_with(new));
        *counter = counter.saturating_add(1);
    }

    pub(crate) fn take(&mut self) -> FxHashMap<SocketAddr, RequestsByAddress> {
        std::mem::take(&mut self.0)
    }
}

/// Stands for the addresses beyond a limit, and for their peers.
pub const OTHER_ADDRESSES: (SocketAddr, &str) =
    (SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0), OTHERS);
const MAX_ADDRESSES: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_beyond_the_limit_are_counted_together() {
        let mut counts = ByAddress::default();
        for port in (0..).take(MAX_ADDRESSES + 7) {
            counts.count((([10, 0, 0, 1], port).into(), "db"), |all| &mut all.failed);
        }
        let taken = counts.take();
        assert_eq!((taken.len(), taken[&OTHER_ADDRESSES.0].failed), (MAX_ADDRESSES + 1, 7));
        assert!(counts.take().is_empty());
    }
}
