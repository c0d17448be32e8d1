//! The size of heads and trailers on HTTP/2, and how much of it a peer accepts. Many peers end the whole connection for a
//! head that is far above their limit, so such a head is never sent. `h2` does not tell what the peer has announced. Pure.

use http::{HeaderMap, HeaderName, HeaderValue, request, uri::PathAndQuery};

use crate::message::framing::HeadLimits;

/// What each field counts in addition to its name and value (RFC 9113 §6.5.2).
const FIELD_OVERHEAD: usize = 32;
/// Room for the fields that sidecars add, so that a head accepted by one sidecar is not too large for the next.
const ALLOWANCE: usize = 4 * 1024;
/// The size of `:status` with its value.
const STATUS_SIZE: usize = ":status200".len() + FIELD_OVERHEAD;
/// No code of HPACK for a valid byte is longer than 28 bits (RFC 7541, appendix B).
const MAX_CODE_BITS: usize = 28;
/// Length of one setting, and the identifiers of those that matter here (RFC 9113 §6.5).
const SETTING_LEN: usize = 6;
const INITIAL_WINDOW_SIZE: u16 = 4;
const MAX_FRAME_SIZE: u16 = 5;
const MAX_HEADER_LIST_SIZE: u16 = 6;
const DEFAULT_FRAME_SIZE: u32 = 16 * 1024;

/// Returns the size on HTTP/2 that corresponds to `limits` of HTTP/1.
pub(crate) const fn max_list_size(limits: HeadLimits) -> usize {
    limits.max_bytes + limits.max_headers * FIELD_OVERHEAD + ALLOWANCE
}

pub(crate) fn field_size(name: &HeaderName, value: &HeaderValue) -> usize {
    name.as_str().len() + value.len() + FIELD_OVERHEAD
}

pub(crate) fn fields_size(fields: &HeaderMap) -> usize {
    fields.iter().map(|(name, value)| field_size(name, value)).sum()
}

/// Returns the size of the pseudo-header fields of a request.
pub(crate) fn pseudo_size(head: &request::Parts) -> usize {
    let values = [
        head.method.as_str(),
        head.uri.scheme_str().unwrap_or_default(),
        head.uri.authority().map_or("", http::uri::Authority::as_str),
        head.uri.path_and_query().map_or("", PathAndQuery::as_str),
    ];
    ":method:scheme:authority:path".len()
        + values.iter().map(|value| value.len() + FIELD_OVERHEAD).sum::<usize>()
}

/// What the SETTINGS of a peer say about the heads that it accepts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PeerLimit {
    /// `None` if it has announced no limit.
    list_size: Option<u32>,
    frame_size: Option<u32>,
    /// How much of a body may follow at once; `None` for the default.
    pub(super) stream_window: Option<u32>,
}

impl PeerLimit {
    /// Whether the peer accepts a head or trailers with these `fields`. `size` includes any pseudo-header fields.
    pub(crate) fn admits(self, fields: &HeaderMap, size: usize) -> bool {
        let Some(limit) = self.list_size.map(|limit| limit as usize) else { return true };
        // h2 also limits the number of frames of a head, and unusual bytes grow when they are encoded.
        let frame_size = self.frame_size.unwrap_or_default().max(DEFAULT_FRAME_SIZE) as usize;
        let encoded_limit = || (2 + (limit / frame_size * 5 / 4).max(5)) * frame_size;
        size <= limit && (size <= DEFAULT_FRAME_SIZE as usize || size + growth(fields) <= encoded_limit())
    }

    /// Whether the peer accepts a response head with these `fields`.
    pub(crate) fn admits_response(self, fields: &HeaderMap) -> bool {
        self.list_size.is_none() || self.admits(fields, fields_size(fields) + STATUS_SIZE)
    }
}

/// Returns the most bytes by which the Huffman code can make `fields` longer.
fn growth(fields: &HeaderMap) -> usize {
    let bits = |byte: &u8| match byte {
        b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' | b' ' | b'%' | b'&' | b'*' | b','..=b'/' => 8,
        b':' | b';' | b'=' | b'_' => 8,
        b'!'..=b'[' | b']'..=b'~' => 15,
        _ => MAX_CODE_BITS,
    };
    let bytes =
        fields.iter().flat_map(|(name, value)| [name.as_str().as_bytes(), value.as_bytes()]).flatten();
    bytes.map(|byte| bits(byte) - 8).sum::<usize>().div_ceil(8)
}

/// Reads the payload of a SETTINGS frame, which may arrive in pieces.
#[derive(Default)]
pub(super) struct SettingsReader {
    remaining: usize,
    setting: [u8; SETTING_LEN],
    filled: usize,
}

impl SettingsReader {
    pub(super) fn new(length: u32) -> Self {
        Self { remaining: length as usize, ..Self::default() }
    }

    /// Returns `limit` with the settings in `bytes`. Ignores the bytes after the end of the payload.
    pub(super) fn read(&mut self, bytes: &[u8], mut limit: PeerLimit) -> PeerLimit {
        for byte in bytes.iter().take(self.remaining) {
            self.remaining -= 1;
            self.setting[self.filled] = *byte;
            self.filled = (self.filled + 1) % SETTING_LEN;
            let [high, low, value @ ..] = self.setting;
            match (self.filled, u16::from_be_bytes([high, low])) {
                (0, INITIAL_WINDOW_SIZE) => limit.stream_window = Some(u32::from_be_bytes(value)),
                (0, MAX_FRAME_SIZE) => limit.frame_size = Some(u32::from_be_bytes(value)),
                (0, MAX_HEADER_LIST_SIZE) => limit.list_size = Some(u32::from_be_bytes(value)),
                _ => {}
            }
        }
        limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admits(limit: PeerLimit, value: &[u8]) -> bool {
        let fields = HeaderMap::from_iter([(http::header::COOKIE, HeaderValue::from_bytes(value).unwrap())]);
        limit.admits(&fields, fields_size(&fields))
    }

    #[test]
    fn the_limit_is_read_however_the_settings_are_split() {
        // A window, the limit of 1000, and then bytes of the next frame.
        let bytes = [0, 4, 0, 0, 0, 6, 0, 6, 0, 0, 3, 232, 0, 6, 0, 0, 0, 1];
        for cut in 0..bytes.len() {
            let mut reader = SettingsReader::new(12);
            let limit = reader.read(&bytes[..cut], PeerLimit::default());
            let limit = reader.read(&bytes[cut..], limit);
            assert!(admits(limit, &[b'a'; 962]) && !admits(limit, &[b'a'; 963]), "{cut}");
        }
    }

    #[test]
    fn a_peer_without_a_limit_admits_everything() {
        assert!(admits(PeerLimit::default(), &vec![0xff; 1 << 20]));
    }

    #[test]
    fn a_head_within_the_limit_is_not_admitted_if_its_encoding_needs_too_many_frames() {
        let limit = PeerLimit { list_size: Some(64 * 1024), frame_size: None, stream_window: None };
        assert!(admits(limit, &vec![b'a'; 60_000]) && admits(limit, &vec![0xff; 30_000]));
        assert!(!admits(limit, &vec![0xff; 60_000]));
    }
}
