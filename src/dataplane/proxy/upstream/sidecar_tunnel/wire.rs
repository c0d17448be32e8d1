//! Messages between two sidecars at the start of a forwarded connection: the caller sends a PROXY header of version 2,
//! the other side responds with four bytes. Pure.

use outrigger_net::proxy_protocol::{self, Addresses, HeaderError, MAX_HEADER, Parsed};
use outrigger_snapshot::AcceptedPorts;
use outrigger_types::ProxyVersion;

/// Length of signature, command, family and length field.
pub const FIXED_LEN: usize = 16;
/// Length of a response: result, accepted destinations, and the port of the application.
pub const RESPONSE_LEN: usize = 4;
/// Length of the signature.
const SIGNATURE_LEN: usize = 12;
/// The commands: a header with `LOCAL` asks for no connection.
const LOCAL: u8 = 0x20;
const PROXY: u8 = 0x21;
/// The TLV with the protocol of the connection (PP2_TYPE_ALPN): type, length in two bytes, value.
const HTTP_TLV: [u8; 7] = [0x01, 0, 4, b'h', b't', b't', b'p'];
/// A header without addresses: only a query.
const QUERY_HEADER: [u8; FIXED_LEN] = *b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
/// Flags: the sidecar accepts forwarded connections, and also for other ports than the application's.
const FLAG_ACCEPTS: u8 = 1;
const FLAG_OTHER_PORTS: u8 = 2;

/// What the caller asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardRequest {
    /// A query of what the sidecar accepts, without a connection. If it was redirected from another port, since 0.4 the response
    /// is followed by the header of a `Check` with the address of that port.
    Query,
    /// Whether something listens at the destination. After `Accepted`, another request may follow. Sidecars before 0.4 take it
    /// for a query.
    Check(Addresses),
    /// A connection to a destination.
    Connect {
        /// Addresses of the client and the original destination.
        addresses: Addresses,
        /// Whether the connection carries HTTP requests; otherwise the protocol is unknown.
        is_http: bool,
    },
}

impl ForwardRequest {
    /// Encodes the request.
    pub fn encode(self) -> Vec<u8> {
        let (Self::Connect { addresses, .. } | Self::Check(addresses)) = self else {
            return QUERY_HEADER.to_vec();
        };
        let mut header = proxy_protocol::write(ProxyVersion::V2, addresses);
        if let Self::Check(_) = self {
            header[SIGNATURE_LEN] = LOCAL;
        }
        if let Self::Connect { is_http: true, .. } = self {
            header.extend_from_slice(&HTTP_TLV);
            let length = (header.len() - FIXED_LEN) as u16;
            header[FIXED_LEN - 2..FIXED_LEN].copy_from_slice(&length.to_be_bytes());
        }
        header
    }

    /// Returns the length of the header that starts with `fixed`.
    ///
    /// # Errors
    /// If it is not a valid header, or longer than [`MAX_HEADER`].
    pub fn length(fixed: &[u8; FIXED_LEN]) -> Result<usize, HeaderError> {
        // Version 1 has no length field.
        if fixed[..SIGNATURE_LEN] != QUERY_HEADER[..SIGNATURE_LEN] {
            return Err(HeaderError::Absent);
        }
        proxy_protocol::parse(fixed)?;
        let length =
            FIXED_LEN + usize::from(u16::from_be_bytes([fixed[FIXED_LEN - 2], fixed[FIXED_LEN - 1]]));
        if length > MAX_HEADER { Err(HeaderError::TooLong) } else { Ok(length) }
    }

    /// Decodes a complete header.
    ///
    /// # Errors
    /// If it is not of version 2, or has addresses other than TCP.
    pub fn decode(header: &[u8]) -> Result<Self, HeaderError> {
        if header.get(SIGNATURE_LEN) == Some(&LOCAL) {
            let mut with_addresses = header.to_vec();
            with_addresses[SIGNATURE_LEN] = PROXY;
            return Ok(match proxy_protocol::parse(&with_addresses) {
                Ok(Parsed::Complete { addresses: Some(addresses), .. }) => Self::Check(addresses),
                Ok(_) | Err(_) => Self::Query,
            });
        }
        let Parsed::Complete { length, addresses: Some(addresses) } = proxy_protocol::parse(header)? else {
            return Err(HeaderError::Malformed);
        };
        let block = if header.get(13) == Some(&0x11) { 12 } else { 36 };
        let mut rest = header.get(FIXED_LEN + block..length).unwrap_or_default();
        let mut is_http = false;
        while let [_, high, low, after @ ..] = rest {
            let end = usize::from(u16::from_be_bytes([*high, *low]));
            is_http |= rest.get(..3 + end) == Some(&HTTP_TLV[..]);
            rest = after.get(end..).unwrap_or_default();
        }
        Ok(Self::Connect { addresses, is_http })
    }
}

/// Result for a connection at the destination machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardResult {
    /// Connected: what follows comes from the destination.
    Accepted = 0,
    /// The destination refused the connection.
    Refused = 1,
    /// Connecting to the destination timed out.
    TimedOut = 2,
    /// The caller is not authorised.
    Denied = 3,
    /// The application accepts only HTTP requests.
    HttpOnly = 4,
    /// Not accepted: the caller should connect directly, as if there were no sidecar.
    Bypass = 5,
    /// The port belongs to the application of another sidecar on this machine.
    Neighbour = 6,
}

impl ForwardResult {
    /// For messages about a refusal.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Accepted | Self::Bypass => "it does not forward it",
            Self::Refused => "the destination does not listen",
            Self::TimedOut => "the destination did not answer in time",
            Self::Denied => "access denied",
            Self::Neighbour => "the port belongs to another sidecar",
            Self::HttpOnly => "only HTTP requests are accepted",
        }
    }
}

/// The response of the destination's sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardResponse {
    /// Result for this connection.
    pub result: ForwardResult,
    /// What the sidecar accepts in general.
    pub accepted_ports: AcceptedPorts,
}

impl ForwardResponse {
    /// Encodes the response.
    pub fn encode(self) -> [u8; RESPONSE_LEN] {
        let (flags, port) = match self.accepted_ports {
            AcceptedPorts::Nothing => (0, 0),
            AcceptedPorts::Ports { application, other_ports: others } => {
                (FLAG_ACCEPTS | if others { FLAG_OTHER_PORTS } else { 0 }, application.unwrap_or_default())
            }
        };
        let [high, low] = port.to_be_bytes();
        [self.result as u8, flags, high, low]
    }

    /// Decodes a response. An unknown result counts as a refusal.
    pub fn decode(bytes: [u8; RESPONSE_LEN]) -> Self {
        let [result, flags, high, low] = bytes;
        let result = match result {
            0 => ForwardResult::Accepted,
            2 => ForwardResult::TimedOut,
            3 => ForwardResult::Denied,
            4 => ForwardResult::HttpOnly,
            5 => ForwardResult::Bypass,
            6 => ForwardResult::Neighbour,
            _ => ForwardResult::Refused,
        };
        let port = u16::from_be_bytes([high, low]);
        let accepts = AcceptedPorts::Ports {
            application: (port != 0).then_some(port),
            other_ports: flags & FLAG_OTHER_PORTS != 0,
        };
        let accepted_ports = if flags & FLAG_ACCEPTS == 0 { AcceptedPorts::Nothing } else { accepts };
        Self { result, accepted_ports }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn go(source: &str, destination: &str, is_http: bool) -> ForwardRequest {
        let addresses =
            Addresses { source: source.parse().unwrap(), destination: destination.parse().unwrap() };
        ForwardRequest::Connect { addresses, is_http }
    }

    #[test]
    fn a_forward_request_round_trips() {
        for wish in [
            ForwardRequest::Query,
            ForwardRequest::Check(Addresses {
                source: "10.0.0.1:1".parse().unwrap(),
                destination: "10.0.0.2:2".parse().unwrap(),
            }),
            go("10.0.0.1:40000", "10.0.0.2:5432", false),
            go("10.0.0.1:40000", "10.0.0.2:8080", true),
            go("[fd00::1]:40000", "[fd00::2]:6379", false),
            go("[fd00::1]:40000", "[fd00::2]:80", true),
        ] {
            let header = wish.encode();
            let fixed = header[..FIXED_LEN].try_into().unwrap();
            assert_eq!(ForwardRequest::length(fixed), Ok(header.len()));
            assert_eq!(ForwardRequest::decode(&header), Ok(wish));
        }
    }

    #[test]
    fn an_absent_malformed_or_oversized_header_is_rejected() {
        assert_eq!(ForwardRequest::length(b"PROXY TCP4 1.1.1"), Err(HeaderError::Absent));
        let mut header = ForwardRequest::Query.encode();
        header[12] = 0x21;
        assert_eq!(ForwardRequest::decode(&header), Err(HeaderError::Malformed));
        header[14] = 0xff;
        assert_eq!(
            ForwardRequest::length(header[..FIXED_LEN].try_into().unwrap()),
            Err(HeaderError::TooLong)
        );
    }

    #[test]
    fn a_forward_response_round_trips() {
        let accepts = |application, others| AcceptedPorts::Ports { application, other_ports: others };
        for (result, accepted_ports) in [
            (ForwardResult::Accepted, accepts(Some(8080), true)),
            (ForwardResult::Denied, accepts(None, false)),
            (ForwardResult::Bypass, accepts(Some(8080), false)),
            (ForwardResult::Bypass, AcceptedPorts::Nothing),
        ] {
            let answer = ForwardResponse { result, accepted_ports };
            assert_eq!(ForwardResponse::decode(answer.encode()), answer);
        }
        assert_eq!(ForwardResponse::decode([99, 0, 0, 0]).result, ForwardResult::Refused);
    }
}
