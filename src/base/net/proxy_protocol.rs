//! The PROXY protocol, versions 1 and 2, with which a load balancer passes on the client's address. Pure: converts
//! bytes to addresses and back. `proxy/listener/proxy_header.rs` reads the header from a connection. Source: haproxy.org,
//! proxy-protocol.txt.

use std::{
    io::Write,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use outrigger_types::ProxyVersion;

/// Maximum length of a header. The specification guarantees senders that 536 bytes fit into one segment; a longer
/// header only has more extensions, which are ignored here.
pub const MAX_HEADER: usize = 536;

/// Maximum length of a version 1 header, with its line break.
const MAX_LINE: usize = 107;
/// Signature of version 2.
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Signature, command, family, length.
const V2_FIXED_LEN: usize = 16;

/// Addresses of the client connection that the sender passes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The client.
    pub source: SocketAddr,
    /// The destination.
    pub destination: SocketAddr,
}

/// Result of parsing the bytes received so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// An incomplete header.
    Incomplete,
    /// A complete header.
    Complete {
        /// Length of the header; the bytes after it belong to the connection.
        length: usize,
        /// `None` if the sender connects for itself (a health check), if the addresses are unknown, or if they are not
        /// TCP addresses. The addresses of the connection itself apply then.
        addresses: Option<Addresses>,
    },
}

/// Reason why bytes are not a PROXY header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The bytes do not start with a signature.
    #[error("no PROXY header")]
    Absent,
    /// The signature is followed by invalid data.
    #[error("malformed PROXY header")]
    Malformed,
    /// Longer than [`MAX_HEADER`].
    #[error("PROXY header is too long")]
    TooLong,
}

/// Parses a header of either version at the start of `bytes`. The result does not depend on how the bytes were split:
/// further bytes never change [`Parsed::Complete`] or an error.
///
/// # Errors
/// See [`HeaderError`].
pub fn parse(bytes: &[u8]) -> Result<Parsed, HeaderError> {
    match bytes.first() {
        None => Ok(Parsed::Incomplete),
        Some(b'P') => parse_line(bytes),
        Some(_) => parse_binary(bytes),
    }
}

/// Whether a complete `header` says that its client has used TLS: the flag `PP2_CLIENT_SSL` in the extension `PP2_TYPE_SSL`.
pub fn announces_tls(header: &[u8]) -> bool {
    let addresses = match header.strip_prefix(SIGNATURE) {
        Some([0x21, 0x11, ..]) => 12,
        Some([0x21, 0x21, ..]) => 36,
        _ => return false,
    };
    let mut rest = header.get(V2_FIXED_LEN + addresses..).unwrap_or_default();
    while let [kind, high, low, tail @ ..] = rest
        && let Some((value, next)) = tail.split_at_checked(u16::from_be_bytes([*high, *low]).into())
    {
        if *kind == 0x20 {
            return value.first().is_some_and(|flags| flags & 1 == 1);
        }
        rest = next;
    }
    false
}

fn parse_line(bytes: &[u8]) -> Result<Parsed, HeaderError> {
    const START: &[u8] = b"PROXY ";
    let common = bytes.len().min(START.len());
    if bytes[..common] != START[..common] {
        return Err(HeaderError::Absent);
    }
    let line = &bytes[..bytes.len().min(MAX_LINE)];
    let Some(end) = memchr::memchr(b'\n', line) else {
        return if line.len() == MAX_LINE { Err(HeaderError::Malformed) } else { Ok(Parsed::Incomplete) };
    };
    let text = line[..end].strip_suffix(b"\r").and_then(|line| line.get(START.len()..));
    let text = text.and_then(|text| std::str::from_utf8(text).ok()).ok_or(HeaderError::Malformed)?;
    let addresses = match text.split_once(' ').map_or((text, ""), |(family, rest)| (family, rest)) {
        // The rest of the line must be ignored.
        ("UNKNOWN", _) => None,
        ("TCP4", rest) => Some(parse_v1_addresses::<Ipv4Addr>(rest).ok_or(HeaderError::Malformed)?),
        ("TCP6", rest) => Some(parse_v1_addresses::<Ipv6Addr>(rest).ok_or(HeaderError::Malformed)?),
        _ => return Err(HeaderError::Malformed),
    };
    Ok(Parsed::Complete { length: end + 1, addresses })
}

/// Parses `source destination source-port destination-port`, separated by single spaces.
fn parse_v1_addresses<A: std::str::FromStr + Into<IpAddr>>(text: &str) -> Option<Addresses> {
    let mut fields = text.split(' ');
    let mut address = || fields.next()?.parse::<A>().ok().map(Into::<IpAddr>::into);
    let (source, destination) = (address()?, address()?);
    let mut port = || fields.next().and_then(parse_port);
    let (from, to) = (port()?, port()?);
    fields.next().is_none().then_some(Addresses {
        source: SocketAddr::new(source, from),
        destination: SocketAddr::new(destination, to),
    })
}

/// Parses digits without a sign or leading zeros.
fn parse_port(text: &str) -> Option<u16> {
    let plain = text.bytes().all(|byte| byte.is_ascii_digit()) && (text == "0" || !text.starts_with('0'));
    if plain { text.parse().ok() } else { None }
}

fn parse_binary(bytes: &[u8]) -> Result<Parsed, HeaderError> {
    let common = bytes.len().min(SIGNATURE.len());
    if bytes[..common] != SIGNATURE[..common] {
        return Err(HeaderError::Absent);
    }
    // Version and command are checked as soon as they arrive, so that the result does not depend on the split.
    let Some(&command) = bytes.get(12) else { return Ok(Parsed::Incomplete) };
    if !matches!(command, 0x20 | 0x21) {
        return Err(HeaderError::Malformed);
    }
    let Some(fixed) = bytes.get(..V2_FIXED_LEN) else { return Ok(Parsed::Incomplete) };
    let length = V2_FIXED_LEN + usize::from(u16::from_be_bytes([fixed[14], fixed[15]]));
    if length > MAX_HEADER {
        return Err(HeaderError::TooLong);
    }
    let Some(payload) = bytes.get(V2_FIXED_LEN..length) else { return Ok(Parsed::Incomplete) };
    // LOCAL: the sender connects for itself, and the rest must be skipped whatever it contains, such as addresses of
    // any family or none (CVE-2024-23327 was a proxy that parsed them).
    let addresses = if command == 0x20 { None } else { parse_v2_addresses(fixed[13], payload)? };
    Ok(Parsed::Complete { length, addresses })
}

/// Parses the addresses before the extensions, if they are TCP addresses.
fn parse_v2_addresses(family: u8, payload: &[u8]) -> Result<Option<Addresses>, HeaderError> {
    let needed = match family {
        0x00 => 0,
        0x11 | 0x12 => 12,
        0x21 | 0x22 => 36,
        0x31 | 0x32 => 216,
        _ => return Err(HeaderError::Malformed),
    };
    let Some(block) = payload.get(..needed) else { return Err(HeaderError::Malformed) };
    let port = |at: usize| u16::from_be_bytes([block[at], block[at + 1]]);
    // Length of an address. The ports follow both addresses.
    let size = match family {
        0x11 => 4,
        0x21 => 16,
        _ => return Ok(None),
    };
    Ok(Some(Addresses {
        source: SocketAddr::new(ip(&block[..size]), port(2 * size)),
        destination: SocketAddr::new(ip(&block[size..2 * size]), port(2 * size + 2)),
    }))
}

fn ip(octets: &[u8]) -> IpAddr {
    match <[u8; 4]>::try_from(octets) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => <[u8; 16]>::try_from(octets).map_or(Ipv6Addr::UNSPECIFIED.into(), IpAddr::from),
    }
}

/// Writes a header with `addresses`. If only one of them is IPv4, it is written as an IPv4-mapped IPv6 address, because
/// a header has one address family.
pub fn write(version: ProxyVersion, addresses: Addresses) -> Vec<u8> {
    let Addresses { source, destination } = addresses;
    let (from, to) = match (source.ip().to_canonical(), destination.ip().to_canonical()) {
        (from @ IpAddr::V4(_), to @ IpAddr::V4(_)) => (from, to),
        (from, to) => (IpAddr::V6(to_ipv6_mapped(from)), IpAddr::V6(to_ipv6_mapped(to))),
    };
    let mut header = Vec::with_capacity(MAX_LINE);
    match version {
        ProxyVersion::V1 => {
            let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
            // Writing to memory cannot fail.
            let _ = write!(header, "PROXY {family} {from} {to} {} {}\r\n", source.port(), destination.port());
        }
        ProxyVersion::V2 => {
            header.extend_from_slice(SIGNATURE);
            header.extend_from_slice(if from.is_ipv4() {
                &[0x21, 0x11, 0, 12]
            } else {
                &[0x21, 0x21, 0, 36]
            });
            for address in [from, to] {
                match address {
                    IpAddr::V4(address) => header.extend_from_slice(&address.octets()),
                    IpAddr::V6(address) => header.extend_from_slice(&address.octets()),
                }
            }
            header.extend_from_slice(&source.port().to_be_bytes());
            header.extend_from_slice(&destination.port().to_be_bytes());
        }
    }
    header
}

fn to_ipv6_mapped(address: IpAddr) -> Ipv6Addr {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    }
}

#[cfg(test)]
mod tests;
