//! The numbers that the sidecar and its firewall rules agree on for `listeners.preserve_source`.

use std::{net::Ipv6Addr, ops::RangeInclusive};

/// The mark of a redirected SYN that waits for the sidecar.
pub const HELD_MARK: u32 = 15001;
/// The mark, the conntrack zone and the routing table of connections that the sidecar opens from the address of a caller.
pub const CALLER_MARK: u32 = 15006;
/// An address of the discard prefix (RFC 6666). A route to it shows the sidecar that the routing rules for IPv6 exist.
pub const TEST_ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);
/// The mark of a SYN with one of [`ARRIVAL_TTLS`].
pub const ARRIVAL_MARK: u32 = 15007;
/// The values of [`arrival_ttl`]. No system uses one of them by default.
pub const ARRIVAL_TTLS: RangeInclusive<u8> = 160..=223;

/// Returns the TTL by which the sidecar asks that a connection arrive on the interface with this index. Unlike a mark, a TTL
/// needs no capability.
pub const fn arrival_ttl(interface: u32) -> u8 {
    let (first, last) = (*ARRIVAL_TTLS.start(), *ARRIVAL_TTLS.end());
    first + (interface % (last - first + 1) as u32) as u8
}
