//! Asks the kernel (sock_diag(7)) which user owns a local connection, what it has yet to deliver, and whether a program
//! listens at a local address. Needs no capability.

use std::{
    io::{self, Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use socket2::{Domain, Protocol, Socket, Type};

/// `AF_NETLINK` and `NETLINK_SOCK_DIAG`.
const NETLINK: i32 = 16;
const SOCK_DIAG: i32 = 4;
/// Message type of a request for one socket, and of its response.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
/// `NLMSG_ERROR` and `ENOENT`: there is no such socket.
const NLMSG_ERROR: u16 = 2;
const NOT_FOUND: i32 = 2;
const HEADER_LEN: usize = 16;
const REQUEST_LEN: usize = HEADER_LEN + 56;
/// Offsets of the socket's state, send queue, user and inode in the response.
const STATE_OFFSET: usize = HEADER_LEN + 1;
const SEND_QUEUE_OFFSET: usize = HEADER_LEN + 60;
const UID_OFFSET: usize = HEADER_LEN + 64;
const INODE_OFFSET: usize = HEADER_LEN + 68;
/// Offset of the attributes in the response, and the one that holds `tcp_info`.
const ATTRIBUTES_OFFSET: usize = HEADER_LEN + 72;
const INET_DIAG_INFO: u16 = 2;
/// State of a listening socket: the requested connection no longer exists.
const LISTENING: u8 = 10;
const ESTABLISHED: u8 = 1;

/// A netlink socket for such requests; one per thread.
#[derive(Debug)]
pub struct SockDiag(Socket);

/// The process that has one end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketOwner {
    /// Its user.
    pub uid: u32,
    /// The inode of its socket, as in /proc/PID/fd.
    pub inode: u32,
}

/// How the peer of a connection responds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contact {
    /// The time since its last packet.
    pub(super) silence: Duration,
    /// How often the kernel has repeated data or sent a probe, if the last of these packets has no reply yet.
    pub(super) repeats: u8,
}

/// What has become of the data of a connection since its start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Delivery {
    /// Segments with data, including `resent`.
    pub(super) sent: u32,
    pub(super) resent: u32,
    /// Segments that the peer has reported as received twice (RFC 2883).
    pub(super) duplicates: u32,
    pub(super) bytes_acked: u64,
    pub(super) bytes_resent: u64,
    /// Retransmission timeouts since the last progress.
    pub(super) timeouts: u8,
    /// The time since data was last sent or resent.
    pub(super) since_sent: Duration,
    /// Whether the peer has a later segment than one that it lacks.
    pub(super) has_gap: bool,
    /// Whether all resent segments are acknowledged.
    pub(super) is_repaired: bool,
}

impl SockDiag {
    /// Opens the netlink socket.
    ///
    /// # Errors
    /// If the kernel does not allow it.
    pub fn new() -> io::Result<Self> {
        let socket = Socket::new(Domain::from(NETLINK), Type::DGRAM, Some(Protocol::from(SOCK_DIAG)))?;
        // The kernel writes its response before the request's system call returns.
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    /// Whether the kernel answers these requests. gVisor does not, and neither does Linux without the module `tcp_diag`.
    pub fn is_available() -> bool {
        let ask = || {
            let listener = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
            Self::new().ok()?.has_listener(listener.local_addr().ok()?)
        };
        ask() == Some(true)
    }

    /// Returns the user whose process has a connection from `source`, a local address, to `destination`. `None` if
    /// there is no such connection, or if the kernel does not respond. Takes a few microseconds.
    pub fn owner_uid(&self, source: SocketAddr, destination: SocketAddr) -> Option<u32> {
        let mut response = [0; 512];
        let length = self.query(source, destination, &mut response)?;
        parse_number(&response[..length], UID_OFFSET)
    }

    /// Like [`Self::owner_uid`], but `None` once the connection is closing: the kernel may then report root instead.
    pub fn connected_uid(&self, source: SocketAddr, destination: SocketAddr) -> Option<u32> {
        let mut response = [0; 512];
        let length = self.query(source, destination, &mut response)?;
        parse_number(&response[..length], UID_OFFSET).filter(|_| response[STATE_OFFSET] == ESTABLISHED)
    }

    /// Returns the process that has the end `source` of a connection to `destination`. `None` unless one has it now: for a
    /// connection that is not yet accepted, or is closing, the kernel may report root.
    pub fn connection_owner(&self, source: SocketAddr, destination: SocketAddr) -> Option<SocketOwner> {
        let mut response = [0; 512];
        let length = self.query(source, destination, &mut response)?;
        let field = |offset| parse_number(&response[..length], offset);
        let owner = SocketOwner { uid: field(UID_OFFSET)?, inode: field(INODE_OFFSET)? };
        (owner.inode != 0 && response[STATE_OFFSET] == ESTABLISHED).then_some(owner)
    }

    /// Whether the end `source` of a connection to `destination` is on this machine, and waits in the backlog of its listener.
    pub(super) fn is_in_backlog(&self, source: SocketAddr, destination: SocketAddr) -> bool {
        let mut response = [0; 512];
        let length = self.query(source, destination, &mut response).unwrap_or(0);
        parse_number(&response[..length], INODE_OFFSET) == Some(0) && response[STATE_OFFSET] == ESTABLISHED
    }

    /// Whether the end `source` of a connection to `destination`, or a listener for it, is on this machine. `None` if the
    /// kernel does not respond.
    pub fn has_socket(&self, source: SocketAddr, destination: SocketAddr) -> Option<bool> {
        let mut response = [0; 512];
        let length = self.query(source, destination, &mut response)?;
        let kind = u16::from_ne_bytes([*response[..length].get(4)?, *response[..length].get(5)?]);
        if kind == SOCK_DIAG_BY_FAMILY { Some(true) } else { parse_listening(&response[..length]) }
    }

    /// Returns how many bytes written to such a connection its peer has not acknowledged.
    pub(super) fn send_queue(&self, source: SocketAddr, destination: SocketAddr) -> Option<u32> {
        let mut response = [0; 512];
        let length = self.query(source, destination, &mut response)?;
        parse_number(&response[..length], SEND_QUEUE_OFFSET)
    }

    /// Returns how the peer of such a connection responds.
    pub(super) fn contact(&self, source: SocketAddr, destination: SocketAddr) -> Option<Contact> {
        parse_contact(self.tcp_info(source, destination, &mut [0; 1024])?)
    }

    /// Returns what has become of the data of such a connection.
    pub(super) fn delivery(&self, source: SocketAddr, destination: SocketAddr) -> Option<Delivery> {
        parse_delivery(self.tcp_info(source, destination, &mut [0; 1024])?)
    }

    /// Returns `struct tcp_info` of linux/tcp.h, as a part of `response`.
    fn tcp_info<'a>(
        &self,
        source: SocketAddr,
        destination: SocketAddr,
        response: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let mut request = encode_request(source, destination);
        request[HEADER_LEN + 2] = 1 << (INET_DIAG_INFO - 1);
        let length = self.exchange(&request, response)?;
        find_tcp_info(&response[..length])
    }

    /// Whether a program listens at `address`, a local address. `None` if the kernel does not respond. Opens no
    /// connection. Takes a few microseconds.
    pub fn has_listener(&self, address: SocketAddr) -> Option<bool> {
        let mut response = [0; 512];
        let length = self.query(address, no_peer(address), &mut response)?;
        parse_listening(&response[..length])
    }

    /// Returns the user whose program listens at `address`; `None` if none does, or if the kernel does not respond.
    pub fn listener_uid(&self, address: SocketAddr) -> Option<u32> {
        let mut response = [0; 512];
        let length = self.query(address, no_peer(address), &mut response)?;
        let uid = response[..length].get(UID_OFFSET..)?.first_chunk().copied().map(u32::from_ne_bytes);
        uid.filter(|_| parse_listening(&response[..length]) == Some(true))
    }

    /// Writes the kernel's response about a socket to `response` and returns its length.
    fn query(&self, source: SocketAddr, destination: SocketAddr, response: &mut [u8]) -> Option<usize> {
        self.exchange(&encode_request(source, destination), response)
    }

    fn exchange(&self, request: &[u8], response: &mut [u8]) -> Option<usize> {
        // Discard late responses to earlier requests.
        while (&self.0).read(response).is_ok() {}
        (&self.0).write_all(request).ok()?;
        (&self.0).read(response).ok()
    }
}

/// Whether programs of the same user listen at both addresses. False if the kernel does not tell.
pub(super) fn has_same_listener(one: SocketAddr, other: SocketAddr) -> bool {
    let Ok(kernel) = SockDiag::new() else { return false };
    kernel.listener_uid(one).is_some_and(|user| kernel.listener_uid(other) == Some(user))
}

/// The peer address of a listener at `address`.
fn no_peer(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// `nlmsghdr` and `inet_diag_req_v2`, in native byte order except for ports and addresses.
fn encode_request(source: SocketAddr, destination: SocketAddr) -> [u8; REQUEST_LEN] {
    const TCP: u8 = 6;
    let mut bytes = [0; REQUEST_LEN];
    let mut put = |at: usize, value: &[u8]| bytes[at..at + value.len()].copy_from_slice(value);
    put(0, &(REQUEST_LEN as u32).to_ne_bytes());
    put(4, &SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    put(6, &NLM_F_REQUEST.to_ne_bytes());
    put(HEADER_LEN, &[if source.is_ipv4() { 2 } else { 10 }, TCP]);
    // All states.
    put(HEADER_LEN + 4, &u32::MAX.to_ne_bytes());
    put(HEADER_LEN + 8, &source.port().to_be_bytes());
    put(HEADER_LEN + 10, &destination.port().to_be_bytes());
    for (at, ip) in [(12, source.ip()), (28, destination.ip())] {
        match ip {
            IpAddr::V4(ip) => put(HEADER_LEN + at, &ip.octets()),
            IpAddr::V6(ip) => put(HEADER_LEN + at, &ip.octets()),
        }
    }
    // Any cookie.
    put(HEADER_LEN + 48, &[0xff; 8]);
    bytes
}

/// Returns a field of the response about a connection.
fn parse_number(response: &[u8], offset: usize) -> Option<u32> {
    let kind = u16::from_ne_bytes([*response.get(4)?, *response.get(5)?]);
    let number = response.get(offset..offset + 4)?.try_into().ok()?;
    (kind == SOCK_DIAG_BY_FAMILY && response[STATE_OFFSET] != LISTENING).then(|| u32::from_ne_bytes(number))
}

fn find_tcp_info(response: &[u8]) -> Option<&[u8]> {
    parse_number(response, INODE_OFFSET)?;
    let mut rest = response.get(ATTRIBUTES_OFFSET..)?;
    loop {
        let length = usize::from(u16::from_ne_bytes(*rest.first_chunk()?));
        if u16::from_ne_bytes(*rest.get(2..)?.first_chunk()?) == INET_DIAG_INFO {
            return rest.get(4..length);
        }
        rest = rest.get(length.max(4).next_multiple_of(4)..)?;
    }
}

fn parse_delivery(info: &[u8]) -> Option<Delivery> {
    let u32_at = |offset: usize| Some(u32::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    let u64_at = |offset: usize| Some(u64::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    Some(Delivery {
        sent: u32_at(156)?,                                    // tcpi_data_segs_out
        resent: u32_at(100)?,                                  // tcpi_total_retrans
        duplicates: u32_at(216)?,                              // tcpi_dsack_dups
        bytes_acked: u64_at(120)?,                             // tcpi_bytes_acked
        bytes_resent: u64_at(208)?,                            // tcpi_bytes_retrans
        timeouts: *info.get(2)?,                               // tcpi_retransmits
        since_sent: Duration::from_millis(u32_at(44)?.into()), // tcpi_last_data_sent
        has_gap: u32_at(28)? > 0,                              // tcpi_sacked
        is_repaired: u32_at(36)? == 0,                         // tcpi_retrans
    })
}

fn parse_contact(info: &[u8]) -> Option<Contact> {
    let millis_at = |offset: usize| Some(u32::from_ne_bytes(*info.get(offset..)?.first_chunk()?));
    let [_, _, retransmits, probes] = *info.first_chunk()?;
    let last_data_sent = millis_at(44)?;
    // `tcpi_last_data_recv` and `tcpi_last_ack_recv`.
    let silence = millis_at(52)?.min(millis_at(56)?);
    // A peer without memory replies, but drops the data. Only its acceptance resets `retransmits`.
    let repeats = if last_data_sent <= silence { retransmits.max(probes) } else { probes };
    Some(Contact { silence: Duration::from_millis(silence.into()), repeats })
}

fn parse_listening(response: &[u8]) -> Option<bool> {
    let kind = u16::from_ne_bytes([*response.get(4)?, *response.get(5)?]);
    match kind {
        SOCK_DIAG_BY_FAMILY => Some(*response.get(STATE_OFFSET)? == LISTENING),
        // The payload is the negated error number.
        NLMSG_ERROR => {
            let number = i32::from_ne_bytes(response.get(HEADER_LEN..HEADER_LEN + 4)?.try_into().ok()?);
            (number == -NOT_FOUND).then_some(false)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use outrigger_testkit::{Need, has, has_if};

    #[test]
    fn sock_diag_finds_the_uid_that_owns_a_connection() {
        let Some(owners) = has_if(Need::SockDiag, SockDiag::new().ok()) else { return };
        for ip in ["127.0.0.1:0", "[::1]:0"] {
            if ip.starts_with('[') && !has(Need::Ipv6) {
                continue;
            }
            let listener = TcpListener::bind(ip).unwrap();
            let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (source, destination) = (client.local_addr().unwrap(), client.peer_addr().unwrap());
            // Some sandboxes do not respond.
            if let Some(user) = has_if(Need::SockDiag, owners.owner_uid(source, destination)) {
                assert_eq!(user, outrigger_rt::uid().unwrap());
            }
            drop(client);
            let other = SocketAddr::new(destination.ip(), 1);
            assert_eq!(owners.owner_uid(source, other), None, "a nonexistent connection must have no owner");
        }
    }

    #[test]
    fn sock_diag_finds_since_when_a_peer_is_silent() {
        let Some(kernel) = has_if(Need::SockDiag, SockDiag::is_available().then(SockDiag::new)) else {
            return;
        };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let pause = Duration::from_millis(100);
        std::thread::sleep(2 * pause);
        let contact =
            kernel.unwrap().contact(client.local_addr().unwrap(), client.peer_addr().unwrap()).unwrap();
        assert!(
            (pause..outrigger_testkit::LIMIT).contains(&contact.silence) && contact.repeats == 0,
            "{contact:?}"
        );
    }

    #[test]
    fn sock_diag_finds_whether_an_address_has_a_listener() {
        let Some(owners) = has_if(Need::SockDiag, SockDiag::new().ok()) else { return };
        for bind_address in ["127.0.0.1:0", "[::1]:0", "0.0.0.0:0", "[::]:0"] {
            if bind_address.starts_with('[') && !has(Need::Ipv6) {
                continue;
            }
            let listener = TcpListener::bind(bind_address).unwrap();
            let mut address = listener.local_addr().unwrap();
            if address.ip().is_unspecified() {
                address.set_ip(IpAddr::V4(Ipv4Addr::LOCALHOST));
            }
            // Some sandboxes do not respond.
            let Some(is_listening) = has_if(Need::SockDiag, owners.has_listener(address)) else { return };
            assert!(is_listening, "{bind_address}");
            drop(listener);
            assert_eq!(owners.has_listener(address), Some(false), "{bind_address}");
        }
    }
}
