//! Asks the kernel on which interface a packet would leave. Needs no capability, and sends no packet.

use std::{io::Read as _, net::IpAddr};

use socket2::Domain;

pub use super::filters::{arrival_filters, parse_filters};
pub(super) use super::netlink::LOOPBACK_INDEX;
use super::netlink::{ask, attribute, encode, messages, u32_at};

const RTM_NEWROUTE: u16 = 24;
const RTM_GETROUTE: u16 = 26;
/// Attributes of a route: destination, source and interface.
const RTA_DST: u16 = 1;
const RTA_SRC: u16 = 2;
const RTA_OIF: u16 = 4;
/// The length of `rtmsg`.
const RTMSG_LEN: usize = 12;

/// Returns the index of the interface for packets from `own`, an address of this machine, to `peer`. `None` without a route.
/// Takes a few microseconds.
pub(super) fn interface_towards(own: IpAddr, peer: IpAddr) -> Option<u32> {
    let mut response = [0; 1024];
    let length = ask(RTM_GETROUTE, 0, &route_request(own, peer)).ok()?.read(&mut response).ok()?;
    parse_interface(&response[..length])
}

/// Returns the interface of the route in a response of the kernel.
pub fn parse_interface(datagram: &[u8]) -> Option<u32> {
    let (_, route) = messages(datagram).find(|(kind, _)| *kind == RTM_NEWROUTE)?;
    u32_at(attribute(route.get(RTMSG_LEN..)?, RTA_OIF)?, 0)
}

fn route_request(own: IpAddr, peer: IpAddr) -> Vec<u8> {
    let (family, bits) = if peer.is_ipv4() { (Domain::IPV4, 32) } else { (Domain::IPV6, 128) };
    let mut body = vec![0; RTMSG_LEN];
    body[..3].copy_from_slice(&[i32::from(family) as u8, bits, bits]);
    for (kind, address) in [(RTA_DST, peer), (RTA_SRC, own)] {
        body.extend(match address {
            IpAddr::V4(address) => encode(kind, &address.octets()),
            IpAddr::V6(address) => encode(kind, &address.octets()),
        });
    }
    body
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
