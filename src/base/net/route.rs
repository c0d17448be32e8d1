//! Asks the kernel (rtnetlink(7)) on which interface a packet would leave. Needs no capability, and sends no packet.

use std::{
    io::{Read, Write},
    net::IpAddr,
};

use socket2::{Domain, Socket, Type};

/// `AF_NETLINK`; its protocol 0 is `NETLINK_ROUTE`.
const NETLINK: i32 = 16;
const NLM_F_REQUEST: u16 = 1;
const RTM_NEWROUTE: u16 = 24;
const RTM_GETROUTE: u16 = 26;
/// Attributes of a route: destination, source and interface.
const RTA_DST: u16 = 1;
const RTA_SRC: u16 = 2;
const RTA_OIF: u16 = 4;
/// The length of `nlmsghdr` and `rtmsg`, which the attributes follow.
const HEADERS_LEN: usize = 16 + 12;
/// The same in every network namespace.
pub(super) const LOOPBACK_INDEX: u32 = 1;

/// Returns the index of the interface for packets from `own`, an address of this machine, to `peer`. `None` without a route.
/// Takes a few microseconds.
pub(super) fn interface_towards(own: IpAddr, peer: IpAddr) -> Option<u32> {
    let mut socket = Socket::new(Domain::from(NETLINK), Type::DGRAM, None).ok()?;
    // The kernel writes its response before the request's system call returns.
    socket.set_nonblocking(true).ok()?;
    socket.write_all(&request(own, peer)).ok()?;
    let mut response = [0; 1024];
    let length = socket.read(&mut response).ok()?;
    let number = |at: usize| response[..length].get(at..)?.first_chunk().copied().map(u16::from_ne_bytes);
    number(4).filter(|kind| *kind == RTM_NEWROUTE)?;
    let mut at = HEADERS_LEN;
    while number(at + 2)? != RTA_OIF {
        at += usize::from(number(at)?).next_multiple_of(4).max(4);
    }
    response[..length].get(at + 4..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

fn request(own: IpAddr, peer: IpAddr) -> Vec<u8> {
    let (family, bits) = if peer.is_ipv4() { (Domain::IPV4, 32) } else { (Domain::IPV6, 128) };
    let mut message = vec![0; HEADERS_LEN];
    message[4..6].copy_from_slice(&RTM_GETROUTE.to_ne_bytes());
    message[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    message[16..19].copy_from_slice(&[i32::from(family) as u8, bits, bits]);
    for (kind, address) in [(RTA_DST, peer), (RTA_SRC, own)] {
        message.extend((4 + u16::from(bits) / 8).to_ne_bytes());
        message.extend(kind.to_ne_bytes());
        match address {
            IpAddr::V4(address) => message.extend(address.octets()),
            IpAddr::V6(address) => message.extend(address.octets()),
        }
    }
    let length = message.len() as u32;
    message[..4].copy_from_slice(&length.to_ne_bytes());
    message
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn packets_to_this_machine_use_loopback_and_a_foreign_source_has_no_route() {
        let own = IpAddr::V4(Ipv4Addr::LOCALHOST);
        assert_eq!(interface_towards(own, own), Some(LOOPBACK_INDEX));
        assert_eq!(interface_towards(Ipv4Addr::new(192, 0, 2, 1).into(), own), None);
    }
}
