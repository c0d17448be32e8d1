//! The numbers that the sidecar and its firewall rules agree on for `listeners.preserve_source`.

use std::net::Ipv6Addr;

/// The mark of a redirected SYN that waits for the sidecar.
pub const HELD_MARK: u32 = 15001;
/// The mark, the conntrack zone and the routing table of connections that the sidecar opens from the address of a caller.
pub const CALLER_MARK: u32 = 15006;
/// An address of the discard prefix (RFC 6666). A route to it shows the sidecar that the routing rules for IPv6 exist.
pub const TEST_ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1);
