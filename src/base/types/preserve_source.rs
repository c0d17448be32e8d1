//! The numbers that the sidecar and its firewall rules agree on for `listeners.preserve_source`.

use std::{collections::BTreeMap, net::Ipv6Addr, ops::RangeInclusive};

/// The bits of a mark that Outrigger uses. Cilium, Podman, Kubernetes, Calico and Tailscale test higher ones. The marks of release
/// 0.4 have the same low bits, so open connections survive an upgrade.
pub const MARK_MASK: u32 = 0xff;
/// The mark of a redirected SYN that waits for the sidecar.
pub const HELD_MARK: u32 = 0x99;
/// The mark of connections that the sidecar opens from the address of a caller.
pub const CALLER_MARK: u32 = 0x9e;
/// An address of the discard prefix (RFC 6666). A route to it shows the sidecar that the routing rules for IPv6 exist.
pub const TEST_ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);
/// The mark of a SYN with one of [`ARRIVAL_TTLS`].
pub const ARRIVAL_MARK: u32 = 0x9f;
/// The values of [`Arrivals::ttl_of`]. No system uses one of them by default.
pub const ARRIVAL_TTLS: RangeInclusive<u8> = 160..=223;
/// The priorities of the filters of `tc` on the loopback interface, for IPv4 and IPv6.
pub const ARRIVAL_PRIORITIES: [u16; 2] = [15004, 15006];

/// The TTLs by which the sidecar asks that a connection arrive on an interface, each with the index of that interface. Unlike
/// a mark, a TTL needs no capability.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Arrivals(BTreeMap<u8, u32>);

impl Arrivals {
    /// Names no interface, so it opens nothing.
    pub const NOWHERE: u8 = *ARRIVAL_TTLS.end();

    /// The TTL of `interface`, if it has one.
    pub fn get(&self, interface: u32) -> Option<u8> {
        self.0.iter().find_map(|(ttl, index)| (*index == interface).then_some(*ttl))
    }

    /// The TTL of `interface`, or else the one that [`Self::add`] would give it. A SYN with that TTL passes when it is sent
    /// again, if the filter has been added meanwhile.
    pub fn ttl_of(&self, interface: u32) -> u8 {
        let all = *ARRIVAL_TTLS.start()..Self::NOWHERE;
        let candidates = all.clone().cycle().skip(interface as usize % all.len()).take(all.len());
        let free = || candidates.into_iter().find(|ttl| !self.0.contains_key(ttl));
        self.get(interface).or_else(free).unwrap_or(Self::NOWHERE)
    }

    /// Gives `interface` a TTL of its own. `None` if all are taken.
    pub fn add(&mut self, interface: u32) -> Option<u8> {
        let ttl = Some(self.ttl_of(interface)).filter(|ttl| *ttl != Self::NOWHERE)?;
        self.0.insert(ttl, interface);
        Some(ttl)
    }

    /// Frees the TTLs of the interfaces that are not `present`.
    pub fn retain(&mut self, present: impl Fn(u32) -> bool) {
        self.0.retain(|_, interface| present(*interface));
    }
}

impl FromIterator<(u8, u32)> for Arrivals {
    fn from_iter<T: IntoIterator<Item = (u8, u32)>>(filters: T) -> Self {
        Self(filters.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_interfaces_share_a_ttl_and_each_keeps_its_own() {
        let mut arrivals = Arrivals::default();
        assert_eq!(arrivals.add(2), Some(162));
        assert_eq!((arrivals.get(65), arrivals.ttl_of(65)), (None, 163));
        assert_eq!(arrivals.add(65), Some(163));
        arrivals.retain(|interface| interface != 2);
        assert_eq!(arrivals.add(65), Some(163));
        assert_eq!((100..200).filter_map(|interface| arrivals.add(interface)).count(), 62);
        assert_eq!(arrivals.ttl_of(2), Arrivals::NOWHERE);
    }
}
