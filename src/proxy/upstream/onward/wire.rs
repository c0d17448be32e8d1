//! Messages between two sidecars at the start of a forwarded connection: the caller sends a PROXY header of version 2,
//! the other side responds with four bytes. Pure.

use crate::{
    net::proxy_protocol::{self, Addresses, HeaderError, MAX_HEADER, Parsed},
    snapshot::Said,
    types::ProxyVersion,
};

/// Length of signature, command, family and length field.
pub const FIXED: usize = 16;
/// Length of a response: result, accepted destinations, and the port of the application.
pub const ANSWER: usize = 4;
/// Length of the signature.
const SIGNATURE: usize = 12;
/// The TLV with the protocol of the connection (PP2_TYPE_ALPN): type, length in two bytes, value.
const HTTP: [u8; 7] = [0x01, 0, 4, b'h', b't', b't', b'p'];
/// A header without addresses: only a query.
const ASKING: [u8; FIXED] = *b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";
/// Flags: the sidecar accepts forwarded connections, and also for other ports than the application's.
const TAKES: u8 = 1;
const OTHERS: u8 = 2;

/// What the caller asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardRequest {
    /// A query of what the sidecar accepts, without a connection.
    Ask,
    /// A connection to a destination.
    Go {
        /// Addresses of the client and the original destination.
        addresses: Addresses,
        /// Whether the connection carries HTTP requests; otherwise the protocol is unknown.
        is_http: bool,
    },
}

impl ForwardRequest {
    /// Encodes the request.
    pub fn write(self) -> Vec<u8> {
        let Self::Go { addresses, is_http } = self else { return ASKING.to_vec() };
        let mut header = proxy_protocol::write(ProxyVersion::V2, addresses);
        if is_http {
            header.extend_from_slice(&HTTP);
            let length = (header.len() - FIXED) as u16;
            header[FIXED - 2..FIXED].copy_from_slice(&length.to_be_bytes());
        }
        header
    }

    /// Returns the length of the header that starts with `fixed`.
    ///
    /// # Errors
    /// If it is not a valid header, or longer than [`MAX_HEADER`].
    pub fn length(fixed: &[u8; FIXED]) -> Result<usize, HeaderError> {
        // Version 1 has no length field.
        if fixed[..SIGNATURE] != ASKING[..SIGNATURE] {
            return Err(HeaderError::Absent);
        }
        proxy_protocol::parse(fixed)?;
        let length = FIXED + usize::from(u16::from_be_bytes([fixed[FIXED - 2], fixed[FIXED - 1]]));
        if length > MAX_HEADER { Err(HeaderError::TooLong) } else { Ok(length) }
    }

    /// Decodes a complete header.
    ///
    /// # Errors
    /// If it is not of version 2, or has addresses other than TCP.
    pub fn read(header: &[u8]) -> Result<Self, HeaderError> {
        if header.get(12) == Some(&0x20) {
            return Ok(Self::Ask);
        }
        let Parsed::Complete { length, addresses: Some(addresses) } = proxy_protocol::parse(header)? else {
            return Err(HeaderError::Malformed);
        };
        let block = if header.get(13) == Some(&0x11) { 12 } else { 36 };
        let mut rest = header.get(FIXED + block..length).unwrap_or_default();
        let mut is_http = false;
        while let [_, high, low, after @ ..] = rest {
            let end = usize::from(u16::from_be_bytes([*high, *low]));
            is_http |= rest.get(..3 + end) == Some(&HTTP[..]);
            rest = after.get(end..).unwrap_or_default();
        }
        Ok(Self::Go { addresses, is_http })
    }
}

/// Result for a connection at the destination machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardResult {
    /// Connected: what follows comes from the destination.
    Taken = 0,
    /// The destination refused the connection.
    Refused = 1,
    /// Connecting to the destination timed out.
    Late = 2,
    /// The caller is not authorised.
    Denied = 3,
    /// The application accepts only HTTP requests.
    OnlyHttp = 4,
    /// Not accepted: the caller should connect directly, as if there were no sidecar.
    Elsewhere = 5,
}

/// The response of the destination's sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardResponse {
    /// Result for this connection.
    pub fate: ForwardResult,
    /// What the sidecar accepts in general.
    pub said: Said,
}

impl ForwardResponse {
    /// Encodes the response.
    pub fn write(self) -> [u8; ANSWER] {
        let (what, port) = match self.said {
            Said::Nothing => (0, 0),
            Said::Takes { application, others } => {
                (TAKES | if others { OTHERS } else { 0 }, application.unwrap_or_default())
            }
        };
        let [high, low] = port.to_be_bytes();
        [self.fate as u8, what, high, low]
    }

    /// Decodes a response. An unknown result counts as a refusal.
    pub fn read(bytes: [u8; ANSWER]) -> Self {
        let [fate, what, high, low] = bytes;
        let fate = match fate {
            0 => ForwardResult::Taken,
            2 => ForwardResult::Late,
            3 => ForwardResult::Denied,
            4 => ForwardResult::OnlyHttp,
            5 => ForwardResult::Elsewhere,
            _ => ForwardResult::Refused,
        };
        let port = u16::from_be_bytes([high, low]);
        let takes = Said::Takes { application: (port != 0).then_some(port), others: what & OTHERS != 0 };
        let said = if what & TAKES == 0 { Said::Nothing } else { takes };
        Self { fate, said }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn go(source: &str, destination: &str, is_http: bool) -> ForwardRequest {
        let addresses =
            Addresses { source: source.parse().unwrap(), destination: destination.parse().unwrap() };
        ForwardRequest::Go { addresses, is_http }
    }

    #[test]
    fn a_wish_reads_back_as_it_was_written() {
        for wish in [
            ForwardRequest::Ask,
            go("10.0.0.1:40000", "10.0.0.2:5432", false),
            go("10.0.0.1:40000", "10.0.0.2:8080", true),
            go("[fd00::1]:40000", "[fd00::2]:6379", false),
            go("[fd00::1]:40000", "[fd00::2]:80", true),
        ] {
            let header = wish.write();
            let fixed = header[..FIXED].try_into().unwrap();
            assert_eq!(ForwardRequest::length(fixed), Ok(header.len()));
            assert_eq!(ForwardRequest::read(&header), Ok(wish));
        }
    }

    #[test]
    fn what_says_no_destination_is_refused() {
        assert_eq!(ForwardRequest::length(b"PROXY TCP4 1.1.1"), Err(HeaderError::Absent));
        let mut header = ForwardRequest::Ask.write();
        header[12] = 0x21;
        assert_eq!(ForwardRequest::read(&header), Err(HeaderError::Malformed));
        header[14] = 0xff;
        assert_eq!(ForwardRequest::length(header[..FIXED].try_into().unwrap()), Err(HeaderError::TooLong));
    }

    #[test]
    fn an_answer_reads_back_as_it_was_written() {
        let takes = |application, others| Said::Takes { application, others };
        for (fate, said) in [
            (ForwardResult::Taken, takes(Some(8080), true)),
            (ForwardResult::Denied, takes(None, false)),
            (ForwardResult::Elsewhere, takes(Some(8080), false)),
            (ForwardResult::Elsewhere, Said::Nothing),
        ] {
            let answer = ForwardResponse { fate, said };
            assert_eq!(ForwardResponse::read(answer.write()), answer);
        }
        assert_eq!(ForwardResponse::read([99, 0, 0, 0]).fate, ForwardResult::Refused);
    }
}
