//! The first packet of a TCP connection, and the packets that ask about it, repeat it or refuse it. syn_gate.rs reads and sends
//! them. Pure.

use std::net::{IpAddr, SocketAddr};

/// Identifies a question among ICMP messages; it is in the four bytes after the checksum, before the port.
pub(super) const QUESTION_MAGIC: [u8; 2] = *b"OR";

const TCP: u8 = 6;
const ICMP_V4: u8 = 1;
const ICMP_V6: u8 = 58;
const TCP_HEADER_LEN: usize = 20;
const ICMP_HEADER_LEN: usize = 8;
const FLAG_SYN: u8 = 0x02;
const FLAGS_RST_ACK: u8 = 0x14;
/// Changes the sequence number that a question quotes, so that the client's TCP ignores it (RFC 5927 §4.1).
const FAR_AWAY: u32 = 1 << 31;

/// A SYN without its data, which a client sends again if it is not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Syn {
    /// The client.
    pub source: SocketAddr,
    /// Its destination.
    pub destination: SocketAddr,
    /// The sequence number.
    pub sequence: u32,
    /// The TCP header from the acknowledgment number on, with the options and without a checksum.
    rest: Vec<u8>,
}

/// A packet on the loopback interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    /// A SYN, with the addresses after its redirection.
    Syn(Syn),
    /// A question, in which the kernel has undone the redirection.
    Answer {
        /// The client's port after the redirection, which may have changed it.
        port: u16,
        /// The SYN as the client has sent it.
        original: Syn,
    },
}

/// Parses an IPv4 or IPv6 packet; `None` for all others than those of [`Seen`].
pub fn parse(packet: &[u8]) -> Option<Seen> {
    let (_, _, protocol, payload) = split(packet)?;
    if protocol == TCP {
        return Syn::parse(packet).map(Seen::Syn);
    }
    let (header, quoted) = payload.split_first_chunk::<ICMP_HEADER_LEN>()?;
    let is_answer = matches!(protocol, ICMP_V4 | ICMP_V6) && header[4..6] == QUESTION_MAGIC;
    let mut original = Syn::parse(quoted).filter(|_| is_answer)?;
    original.sequence ^= FAR_AWAY;
    Some(Seen::Answer { port: u16::from_be_bytes([header[6], header[7]]), original })
}

impl Syn {
    fn parse(packet: &[u8]) -> Option<Self> {
        let (source, destination, protocol, segment) = split(packet)?;
        let fixed = segment.first_chunk::<TCP_HEADER_LEN>().filter(|_| protocol == TCP)?;
        let length = usize::from(fixed[12] >> 4) * 4;
        let is_syn = fixed[13] & (FLAG_SYN | FLAGS_RST_ACK) == FLAG_SYN && length >= TCP_HEADER_LEN;
        let mut rest = segment.get(8..length).filter(|_| is_syn)?.to_vec();
        rest[8..10].fill(0);
        Some(Self {
            source: SocketAddr::new(source, u16::from_be_bytes([fixed[0], fixed[1]])),
            destination: SocketAddr::new(destination, u16::from_be_bytes([fixed[2], fixed[3]])),
            sequence: u32::from_be_bytes([fixed[4], fixed[5], fixed[6], fixed[7]]),
            rest,
        })
    }

    /// A SYN without options.
    pub fn new(source: SocketAddr, destination: SocketAddr, sequence: u32) -> Self {
        let rest = [0, 0, 0, 0, 0x50, FLAG_SYN, 0xff, 0xff, 0, 0, 0, 0].to_vec();
        Self { source, destination, sequence, rest }
    }

    /// Returns the reset with which its sender gives the connection up.
    pub fn abort(&self) -> Vec<u8> {
        const FLAG_RST: u8 = 4;
        let rest = [0, 0, 0, 0, 0x50, FLAG_RST, 0, 0, 0, 0, 0, 0];
        tcp_packet(self.source, self.destination, self.sequence.wrapping_add(1), &rest)
    }

    /// Returns it as an IP packet.
    pub fn packet(&self) -> Vec<u8> {
        tcp_packet(self.source, self.destination, self.sequence, &self.rest)
    }

    /// Returns the reply of a closed port (RFC 9293 §3.10.7.1).
    pub(super) fn reset(&self) -> Vec<u8> {
        let rest =
            [&self.sequence.wrapping_add(1).to_be_bytes()[..], &[0x50, FLAGS_RST_ACK], &[0; 6]].concat();
        tcp_packet(self.destination, self.source, 0, &rest)
    }

    /// Returns the ICMP message that the host is unreachable.
    pub(super) fn unreachable(&self) -> Vec<u8> {
        self.icmp(if self.source.is_ipv4() { [3, 1] } else { [1, 3] }, [0; 4])
    }

    /// Returns an ICMP error about this redirected SYN that has no effect. On its way to the client, the kernel writes the
    /// original addresses into it. Its type is Source Quench, which hosts ignore (RFC 6633), or for IPv6 one for private use.
    pub(super) fn question(&self) -> Vec<u8> {
        let ([first, second], [high, low]) = (QUESTION_MAGIC, self.source.port().to_be_bytes());
        let quoted = Self { sequence: self.sequence ^ FAR_AWAY, ..self.clone() };
        quoted.icmp(if self.source.is_ipv4() { [4, 0] } else { [100, 0] }, [first, second, high, low])
    }

    fn icmp(&self, type_and_code: [u8; 2], rest: [u8; 4]) -> Vec<u8> {
        let message = [&type_and_code[..], &[0; 2], &rest, &self.packet()].concat();
        let protocol = if self.source.is_ipv4() { ICMP_V4 } else { ICMP_V6 };
        ip_packet(self.destination.ip(), self.source.ip(), protocol, message)
    }
}

/// Returns source, destination, protocol and payload.
fn split(packet: &[u8]) -> Option<(IpAddr, IpAddr, u8, &[u8])> {
    let first = *packet.first()?;
    match first >> 4 {
        4 => {
            let ip = |at: usize| packet.get(at..)?.first_chunk::<4>().copied().map(IpAddr::from);
            Some((ip(12)?, ip(16)?, packet[9], packet.get(usize::from(first & 0xf) * 4..)?))
        }
        6 => {
            let ip = |at: usize| packet.get(at..)?.first_chunk::<16>().copied().map(IpAddr::from);
            Some((ip(8)?, ip(24)?, packet[6], &packet[40..]))
        }
        _ => None,
    }
}

fn tcp_packet(source: SocketAddr, destination: SocketAddr, sequence: u32, rest: &[u8]) -> Vec<u8> {
    let ports = [source.port().to_be_bytes(), destination.port().to_be_bytes()].concat();
    ip_packet(source.ip(), destination.ip(), TCP, [&ports[..], &sequence.to_be_bytes(), rest].concat())
}

/// Fills in the checksum of `payload`, and puts an IP header before it.
fn ip_packet(source: IpAddr, destination: IpAddr, protocol: u8, mut payload: Vec<u8>) -> Vec<u8> {
    const HOPS: u8 = 64;
    let octets = |ip| match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    let (addresses, length) = ([octets(source), octets(destination)].concat(), payload.len() as u16);
    let pseudo_header = [&addresses[..], &[0, protocol], &length.to_be_bytes()].concat();
    let sum =
        checksum(&[if protocol == ICMP_V4 { &[][..] } else { &pseudo_header[..] }, &payload[..]].concat());
    let at = if protocol == TCP { 16 } else { 2 };
    payload[at..at + 2].copy_from_slice(&sum);
    if source.is_ipv6() {
        return [&[0x60, 0, 0, 0][..], &length.to_be_bytes(), &[protocol, HOPS], &addresses, &payload]
            .concat();
    }
    let total = (length + 20).to_be_bytes();
    let mut header = [&[0x45, 0][..], &total, &[0, 0, 0x40, 0, HOPS, protocol, 0, 0], &addresses].concat();
    let sum = checksum(&header);
    header[10..12].copy_from_slice(&sum);
    [header, payload].concat()
}

/// The Internet checksum (RFC 1071). All headers have an even length.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let mut sum: u32 = bytes.as_chunks().0.iter().map(|pair| u32::from(u16::from_be_bytes(*pair))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    (!(sum as u16)).to_be_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A SYN with one option, the maximum segment size.
    fn syn(source: &str, destination: &str) -> Syn {
        let rest = vec![0, 0, 0, 0, 0x60, FLAG_SYN, 0xfa, 0xf0, 0, 0, 0, 0, 2, 4, 5, 0xb4];
        Syn {
            source: source.parse().unwrap(),
            destination: destination.parse().unwrap(),
            sequence: u32::MAX,
            rest,
        }
    }

    #[test]
    fn a_syn_and_the_question_about_it_are_parsed_again() {
        for syn in [syn("10.0.0.1:40000", "127.0.0.1:15001"), syn("[fd00::1]:40000", "[::1]:15001")] {
            assert_eq!(parse(&syn.packet()), Some(Seen::Syn(syn.clone())));
            assert_eq!(parse(&syn.question()), Some(Seen::Answer { port: 40000, original: syn.clone() }));
            assert_eq!((parse(&syn.reset()), parse(&syn.unreachable())), (None, None));
            let question = syn.question();
            assert!((0..question.len()).all(|end| parse(&question[..end]).is_none()));
        }
    }

    #[test]
    fn a_reset_acknowledges_the_syn() {
        let reset = syn("10.0.0.1:40000", "127.0.0.1:15001").reset();
        assert_eq!(
            reset[12..34],
            [127, 0, 0, 1, 10, 0, 0, 1, 0x3a, 0x99, 0x9c, 0x40, 0, 0, 0, 0, 0, 0, 0, 0, 0x50, 0x14]
        );
    }

    #[test]
    fn the_checksum_is_that_of_the_example_in_rfc_1071() {
        assert_eq!(checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), [!0xdd, !0xf2]);
    }
}
