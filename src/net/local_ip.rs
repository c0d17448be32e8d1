//! Finds the addresses under which other machines reach this one, without sending packets.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::Path,
};

/// Documentation addresses (RFC 5737, RFC 3849), which exist in no network: the route to them is the default route.
/// Nothing is sent to them.
const ROUTE_PROBE_V4: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);
const ROUTE_PROBE_V6: SocketAddr =
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 9);
/// Files in which Linux lists the addresses of the machine.
const IPV4_ADDRESSES: &str = "/proc/net/fib_trie";
const IPV6_ADDRESSES: &str = "/proc/net/if_inet6";

/// Whether `ip` is a non-loopback address of this machine. Asks the kernel, which takes a few microseconds.
pub fn is_local_ip(ip: IpAddr) -> bool {
    let is_candidate = !ip.is_unspecified() && !ip.is_multicast() && !ip.is_loopback();
    is_candidate && UdpSocket::bind(SocketAddr::new(ip, 0)).is_ok()
}

/// Returns the source address for packets to `to`; `None` without a route.
pub fn source_towards(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    // Connecting a datagram socket selects the route and sends nothing.
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).ok()?;
    socket.connect(to).ok()?;
    socket.local_addr().ok().map(|own| own.ip()).filter(|ip| !ip.is_unspecified())
}

/// Returns the source address of the default route for the IP version of `family_of`; `None` without a route.
pub fn default_route_source(family_of: SocketAddr) -> Option<IpAddr> {
    source_towards(if family_of.is_ipv4() { ROUTE_PROBE_V4 } else { ROUTE_PROBE_V6 })
}

/// Returns an address of the IP version of `family_of` under which other machines reach this one; `None` if there is none.
pub fn routable_address(family_of: SocketAddr) -> Option<IpAddr> {
    default_route_source(family_of).filter(is_routable).or_else(|| {
        // A machine without a default route has few addresses and routes, so the lists are short.
        let read = |path: &str| std::fs::read_to_string(Path::new(path)).unwrap_or_default();
        if family_of.is_ipv4() {
            parse_fib_trie(&read(IPV4_ADDRESSES))
        } else {
            parse_if_inet6(&read(IPV6_ADDRESSES))
        }
    })
}

fn is_routable(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_link_local(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
    }
}

/// Returns the first usable address in the kernel's routing trie: a line with the address, followed by one that marks
/// it as local.
fn parse_fib_trie(tree: &str) -> Option<IpAddr> {
    let mut address = None;
    tree.lines().find_map(|line| {
        let line = line.trim_start();
        if let Some(leaf) = line.strip_prefix("|-- ") {
            address = leaf.trim_end().parse().ok();
        }
        address.filter(|ip| line.starts_with("/32 host LOCAL") && is_routable(ip))
    })
}

/// Returns the first usable address in the kernel's list: 32 hexadecimal digits at the start of each line, and flags in
/// the fifth column. The flags 0x08 and 0x40 mark a duplicate or a tentative address.
fn parse_if_inet6(list: &str) -> Option<IpAddr> {
    let address = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let flags = u32::from_str_radix(columns.get(4)?, 16).ok()?;
        (flags & 0x48 == 0).then(|| u128::from_str_radix(columns[0], 16).ok()).flatten()
    };
    list.lines().filter_map(address).map(|bits| IpAddr::V6(bits.into())).find(is_routable)
}

/// Returns the address at which others reach the socket `bound`, if they reach this sidecar at `own`.
pub fn advertised_address(bound: SocketAddr, own: SocketAddr) -> SocketAddr {
    SocketAddr::new(if bound.ip().is_unspecified() { own.ip() } else { bound.ip() }, bound.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fib_trie_and_if_inet6_are_parsed() {
        let tree = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 10.77.0.0\n        /24 link UNICAST\n\
                    Local:\n     |-- 10.77.0.0\n        /24 link UNICAST\n     |-- 127.0.0.1\n        /32 host LOCAL\n\
                    \u{20}    |-- 10.77.0.2\n        /32 host LOCAL\n     |-- 10.77.0.255\n        /32 link BROADCAST\n";
        assert_eq!(parse_fib_trie(tree), "10.77.0.2".parse().ok());
        let list = "00000000000000000000000000000001 01 80 10 80       lo\n\
                    fe8000000000000000000000000000aa 02 40 20 80     eth0\n\
                    fd770000000000000000000000000001 02 40 00 c0     eth0\n\
                    fd770000000000000000000000000002 02 40 00 80     eth0\n";
        assert_eq!(parse_if_inet6(list), "fd77::2".parse().ok());
        assert_eq!((parse_fib_trie(""), parse_if_inet6("")), (None, None));
    }
}
