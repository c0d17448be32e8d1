//! Asks the kernel (rtnetlink(7)) on which interface a packet would leave, and which filters the loopback interface has. Needs
//! no capability, and sends no packet.

use std::{
    io::{Read, Write},
    net::IpAddr,
};

use socket2::{Domain, Socket, Type};

use outrigger_types::preserve_source::{ARRIVAL_PRIORITIES, Arrivals};

/// `AF_NETLINK`; its protocol 0 is `NETLINK_ROUTE`.
const NETLINK: i32 = 16;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_DUMP: u16 = 0x300;
const NLMSG_DONE: u16 = 3;
const RTM_NEWROUTE: u16 = 24;
const RTM_GETROUTE: u16 = 26;
const RTM_NEWTFILTER: u16 = 44;
const RTM_GETTFILTER: u16 = 46;
/// Attributes of a route: destination, source and interface.
const RTA_DST: u16 = 1;
const RTA_SRC: u16 = 2;
const RTA_OIF: u16 = 4;
/// The attribute of a filter that has those of its kind, and the class among them.
const TCA_OPTIONS: u16 = 2;
const TCA_U32_CLASSID: u16 = 1;
/// The parent of the filters for arriving packets.
const TC_INGRESS: u32 = 0xffff_fff2;
/// The lengths of `nlmsghdr`, `rtmsg` and `tcmsg`.
const HEADER_LEN: usize = 16;
const RTMSG_LEN: usize = 12;
const TCMSG_LEN: usize = 20;
/// The same in every network namespace.
pub(super) const LOOPBACK_INDEX: u32 = 1;

/// Returns the index of the interface for packets from `own`, an address of this machine, to `peer`. `None` without a route.
/// Takes a few microseconds.
pub(super) fn interface_towards(own: IpAddr, peer: IpAddr) -> Option<u32> {
    let mut response = [0; 1024];
    let length = ask(RTM_GETROUTE, 0, &route_request(own, peer))?.read(&mut response).ok()?;
    parse_interface(&response[..length])
}

/// Returns the interface of the route in a response of the kernel.
pub fn parse_interface(datagram: &[u8]) -> Option<u32> {
    let (_, route) = messages(datagram).find(|(kind, _)| *kind == RTM_NEWROUTE)?;
    u32_at(attribute(route.get(RTMSG_LEN..)?, RTA_OIF)?, 0)
}

/// Returns what the filters of tools/iptables/arrival.rs say: each has its TTL as its handle, and its interface as its class.
/// `None` if the kernel does not answer. May wait for another program that changes the network.
pub fn arrival_filters() -> Option<Arrivals> {
    // The family, the interface, the handle, the parent, and the priority with the protocol.
    let request = [0, LOOPBACK_INDEX, 0, TC_INGRESS, 0].map(u32::to_ne_bytes).concat();
    let mut socket = ask(RTM_GETTFILTER, NLM_F_DUMP, &request)?;
    let (mut response, mut found) = (vec![0; 32 * 1024], Vec::new());
    loop {
        let length = socket.read(&mut response).ok()?;
        if parse_filters(&response[..length], &mut found)? {
            return Some(found.into_iter().collect());
        }
    }
}

/// Adds the TTL and the interface of each filter in one part of a response of the kernel to `found`. Returns whether it is the
/// last part; `None` for an error.
pub fn parse_filters(datagram: &[u8], found: &mut Vec<(u8, u32)>) -> Option<bool> {
    for (kind, body) in messages(datagram) {
        match kind {
            RTM_NEWTFILTER => found.extend(arrival_filter(body)),
            NLMSG_DONE => return Some(true),
            _ => return None,
        }
    }
    Some(false)
}

fn arrival_filter(body: &[u8]) -> Option<(u8, u32)> {
    let (handle, priority) = (u32_at(body, 8)?, u32_at(body, 16)? >> 16);
    let class = attribute(attribute(body.get(TCMSG_LEN..)?, TCA_OPTIONS)?, TCA_U32_CLASSID)?;
    ARRIVAL_PRIORITIES.contains(&(priority as u16)).then_some((handle as u8, u32_at(class, 0)?))
}

/// Sends a request, and returns the socket that has the response.
fn ask(kind: u16, flags: u16, body: &[u8]) -> Option<Socket> {
    let mut socket = Socket::new(Domain::from(NETLINK), Type::DGRAM, None).ok()?;
    // The kernel writes each part of its response before the system call that asks for it returns.
    socket.set_nonblocking(true).ok()?;
    let (length, flags) = ((HEADER_LEN + body.len()) as u32, NLM_F_REQUEST | flags);
    let message =
        [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body].concat();
    socket.write_all(&message).ok()?;
    Some(socket)
}

fn route_request(own: IpAddr, peer: IpAddr) -> Vec<u8> {
    let (family, bits) = if peer.is_ipv4() { (Domain::IPV4, 32) } else { (Domain::IPV6, 128) };
    let mut body = vec![0; RTMSG_LEN];
    body[..3].copy_from_slice(&[i32::from(family) as u8, bits, bits]);
    for (kind, address) in [(RTA_DST, peer), (RTA_SRC, own)] {
        body.extend((4 + u16::from(bits) / 8).to_ne_bytes());
        body.extend(kind.to_ne_bytes());
        match address {
            IpAddr::V4(address) => body.extend(address.octets()),
            IpAddr::V6(address) => body.extend(address.octets()),
        }
    }
    body
}

/// The kind and the body of each message in `datagram`.
fn messages(mut datagram: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32_at(datagram, 0)? as usize;
        let message = (u16_at(datagram, 4)?, datagram.get(HEADER_LEN..length)?);
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// The value of the first of the `attributes` that has this `kind`. The two highest bits of a kind are flags.
fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16_at(attributes, 0)?);
        let value = attributes.get(4..length)?;
        if u16_at(attributes, 2)? & 0x3fff == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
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
