//! The messages and attributes of netlink(7), and a socket for one request.

use std::io::{self, Read as _, Write as _};

use socket2::{Domain, Protocol, Socket, Type};

pub(super) const NLM_F_DUMP: u16 = 0x300;
/// `NLM_F_CREATE` and `NLM_F_EXCL`: fails if the object exists.
pub(super) const NLM_F_NEW: u16 = 0x600;
pub(super) const NLMSG_DONE: u16 = 3;
/// The same in every network namespace.
pub(super) const LOOPBACK_INDEX: u32 = 1;
/// `AF_NETLINK`.
const NETLINK: i32 = 16;
const NETLINK_ROUTE: i32 = 0;
const NLM_F_REQUEST: u16 = 1;
const NLM_F_ACK: u16 = 4;
/// Also the acknowledgement, with the error 0.
pub(super) const NLMSG_ERROR: u16 = 2;
/// The length of `nlmsghdr`.
const HEADER_LEN: usize = 16;

/// A socket that never waits: the kernel writes each part of its response before the system call that asks for it returns.
pub(super) fn open(protocol: i32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::from(NETLINK), Type::DGRAM, Some(Protocol::from(protocol)))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// A request with its header.
pub(super) fn message(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let (length, flags) = ((HEADER_LEN + body.len()) as u32, NLM_F_REQUEST | flags);
    [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], body].concat()
}

/// Sends a request of rtnetlink(7), and returns the socket that has the response.
pub(super) fn ask(kind: u16, flags: u16, body: &[u8]) -> io::Result<Socket> {
    let mut socket = open(NETLINK_ROUTE)?;
    socket.write_all(&message(kind, flags, body))?;
    Ok(socket)
}

/// Asks for a change, and returns the kernel's verdict.
pub(super) fn change(kind: u16, flags: u16, body: &[u8]) -> io::Result<()> {
    // An error repeats the request.
    let mut response = [0; 1024];
    let length = ask(kind, flags | NLM_F_ACK, body)?.read(&mut response)?;
    let verdict = messages(&response[..length]).find(|(kind, _)| *kind == NLMSG_ERROR);
    match verdict.and_then(|(_, body)| u32_at(body, 0)) {
        Some(0) => Ok(()),
        Some(error) => Err(io::Error::from_raw_os_error(error.cast_signed().wrapping_neg())),
        None => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// The kind and the body of each message in `datagram`.
pub(super) fn messages(mut datagram: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = u32_at(datagram, 0)? as usize;
        let message = (u16_at(datagram, 4)?, datagram.get(HEADER_LEN..length)?);
        datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// The value of the first of the `attributes` that has this `kind`. The two highest bits of a kind are flags.
pub(super) fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16_at(attributes, 0)?);
        let value = attributes.get(4..length)?;
        if u16_at(attributes, 2)? & 0x3fff == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

/// An attribute with its padding.
pub(super) fn encode(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes)
}
