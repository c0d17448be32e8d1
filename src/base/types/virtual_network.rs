//! The addresses that stand for services in the DNS answers of a sidecar (ADR 0068). They are loopback addresses, so they
//! never leave the machine, need no route, and are part of no real network.

use std::net::{IpAddr, Ipv4Addr};

/// The first address. It stands for no service.
pub const FIRST: Ipv4Addr = Ipv4Addr::new(127, 128, 0, 0);
/// Length of the prefix. Other programs use the two ends of 127.0.0.0/8.
pub const PREFIX_BITS: u8 = 10;
/// Number of addresses.
pub const SIZE: u32 = 1 << (32 - PREFIX_BITS);

/// Whether `ip` is one of the addresses.
#[must_use]
pub fn contains(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V4(ip) if ip.to_bits().wrapping_sub(FIRST.to_bits()) < SIZE)
}
