//! Strict parser for HTTP/1 request heads that determines the body's framing (RFC 9112). Pure, no allocation.
//!
//! A mistake here would permit request smuggling, so ambiguous heads are rejected, not repaired. The head is read line
//! by line and may arrive in pieces. A line is checked once, when it is complete, so the result does not depend on how
//! the bytes were split.

use memchr::memchr;

use super::{
    reject::{Reject, RejectReason},
    target::{
        Escaping, byte_table, check_target, check_tunnel_target, decimal, missing_path, rewrite, trim_spaces,
        valid_authority,
    },
};
use outrigger_snapshot::listeners::ListenersParams;

/// Limits of a request head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadLimits {
    /// Maximum size in bytes, from the request line to the empty line.
    pub max_bytes: usize,
    /// Maximum number of fields.
    pub max_headers: usize,
}

impl From<&ListenersParams> for HeadLimits {
    fn from(params: &ListenersParams) -> Self {
        Self { max_bytes: params.max_header_bytes as usize, max_headers: params.max_headers as usize }
    }
}

/// Framing of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BodyFraming {
    /// No body.
    None,
    /// Exactly this many bytes, at least one.
    Length(u64),
    /// Chunked transfer coding.
    Chunked,
}

/// What is needed to find the end of a message and the start of the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestFraming {
    /// Framing of the body.
    pub body: BodyFraming,
    /// Whether the request asks for an upgrade: HTTP/1.1, `Connection` lists `upgrade`, and there is an `Upgrade`
    /// field.
    pub upgrade: bool,
    /// CONNECT: if no tunnel is opened, the connection closes after the response. Implies `upgrade`.
    pub connect: bool,
    /// Whether another request may follow on the connection.
    pub keep_alive: bool,
    /// Length in bytes, including the empty line at the end.
    pub head_len: usize,
    /// Whether the head is valid but the codec needs another spelling (`rewrite`).
    pub rewrite: bool,
}

/// Method of the placeholder for rejected requests; not accepted from clients.
pub const REJECT_METHOD: &str = "OUTRIGGER-REJECT";

/// Empty lines before a request line that the codec skips itself; more are removed for it. RFC 9112 §2.2 requires one;
/// old clients send CRLF after a body, and a retry may add another. All count towards the size of the head.
const MAX_LEADING_EMPTY_LINES: u8 = 2;

/// Maximum `Content-Length`, 2^63.
const MAX_CONTENT_LENGTH: u64 = 1 << 63;

/// Valid bytes of a token (RFC 9110 §5.6.2).
pub(super) const TOKEN_BYTE: [bool; 256] = byte_table(b"!#$%&'*+-.^_`|~");

/// Validates a complete head. `head` starts with the request line, or empty lines before it; bytes after the head are
/// ignored. Returns `Ok(None)` if the empty line at the end is missing.
pub fn validate_head(head: &[u8], limits: &HeadLimits) -> Result<Option<RequestFraming>, Reject> {
    HeadParser::default().advance(head, limits)
}

/// Parser state between two pieces of one head.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeadParser {
    /// Start of the first line that was not parsed.
    line_start: usize,
    /// Number of bytes known to contain no further line end.
    searched: usize,
    leading_empty_lines: u8,
    has_request_line: bool,
    // What the lines parsed so far say.
    field_count: usize,
    http11: bool,
    rewrite: bool,
    has_host: bool,
    content_length: Option<u64>,
    chunked: bool,
    /// Whether `Transfer-Encoding` has a coding other than `chunked`.
    has_other_coding: bool,
    connection_close: bool,
    connection_keep_alive: bool,
    connection_upgrade: bool,
    has_upgrade: bool,
    connect: bool,
}

impl HeadParser {
    /// Continues parsing. `head` must contain the same bytes as in the last call and possibly more, from the first byte
    /// of the head.
    ///
    /// Returns `Ok(None)` if more bytes are needed. After `Ok(Some)` or an error the parser must not be used again.
    pub fn advance(&mut self, head: &[u8], limits: &HeadLimits) -> Result<Option<RequestFraming>, Reject> {
        while let Some(offset) = memchr(b'\n', &head[self.searched..]) {
            let end = self.searched + offset;
            if end >= limits.max_bytes {
                return Err(self.overflow_error());
            }
            if end == self.line_start || head[end - 1] != b'\r' {
                return Err(Reject::new(RejectReason::LineEnd));
            }
            let line = &head[self.line_start..end - 1];
            self.line_start = end + 1;
            self.searched = end + 1;
            if !self.has_request_line {
                self.parse_start_line(line)?;
            } else if line.is_empty() {
                let framing = self.finish()?;
                // The codec has room for the longest head, and this head becomes longer when it is rewritten.
                if framing.rewrite && rewrite(&head[..self.line_start]).len() > limits.max_bytes {
                    return Err(Reject::new(RejectReason::TargetTooLong));
                }
                return Ok(Some(framing));
            } else {
                self.parse_field(line, limits)?;
            }
        }
        self.searched = head.len();
        // Without a line end so far, the line would end above the limit.
        if head.len() >= limits.max_bytes { Err(self.overflow_error()) } else { Ok(None) }
    }

    /// Whether a byte of the request line has been received. Empty lines before it only count if there are more than
    /// clients usually send, so that the timeout of a head also ends a slow stream of them.
    pub fn has_begun(&self, head: &[u8]) -> bool {
        self.has_request_line
            || self.leading_empty_lines > MAX_LEADING_EMPTY_LINES
            || !matches!(head[self.line_start..], [] | [b'\r'])
    }

    fn overflow_error(&self) -> Reject {
        let reason = if self.has_request_line { RejectReason::TooLarge } else { RejectReason::TargetTooLong };
        Reject::new(reason)
    }

    fn parse_start_line(&mut self, line: &[u8]) -> Result<(), Reject> {
        if line.is_empty() {
            self.leading_empty_lines = self.leading_empty_lines.saturating_add(1);
            self.rewrite |= self.leading_empty_lines > MAX_LEADING_EMPTY_LINES;
            return Ok(());
        }
        self.has_request_line = true;
        self.parse_request_line(line)
    }
}

/// Splits a field line into name and value, without surrounding white space, and validates both.
pub(super) fn split_field(line: &[u8]) -> Option<(&[u8], &[u8])> {
    // White space at the start (a folded line) or before the colon is not a token byte.
    let name_end = line.iter().position(|byte| !TOKEN_BYTE[usize::from(*byte)])?;
    if name_end == 0 || line[name_end] != b':' {
        return None;
    }
    let value = &line[name_end + 1..];
    if has_control(value) {
        return None;
    }
    Some((&line[..name_end], value.trim_ascii()))
}

/// Whether `bytes` contain a control byte other than HTAB.
///
/// Nearly all values have none. So eight bytes at a time are checked for whether one *may* be among them. Only then, or
/// for the few bytes of a short value, is each byte checked.
pub(super) fn has_control(bytes: &[u8]) -> bool {
    let exact = |bytes: &[u8]| bytes.iter().any(|&byte| (byte < b' ' && byte != b'\t') || byte == 0x7f);
    let (Some(last), (words, _)) = (bytes.last_chunk::<8>(), bytes.as_chunks::<8>()) else {
        return exact(bytes);
    };
    // The last eight bytes overlap the previous words; checking some twice is cheaper than a loop over the rest.
    let suspects = words.iter().fold(may_have_control(*last), |found, word| found | may_have_control(*word));
    suspects != 0 && exact(bytes)
}

/// Returns non-zero if one of the bytes is below 0x20 or equals 0x7f; carries can cause false positives, but no false
/// negatives.
const fn may_have_control(bytes: [u8; 8]) -> u64 {
    const LOW: u64 = u64::from_ne_bytes([0x01; 8]);
    const HIGH: u64 = u64::from_ne_bytes([0x80; 8]);
    let word = u64::from_ne_bytes(bytes);
    let below_space = word.wrapping_sub(LOW * 0x20) & !word;
    let deleted = (word ^ (LOW * 0x7f)).wrapping_sub(LOW) & !(word ^ (LOW * 0x7f));
    (below_space | deleted) & HIGH
}

/// Parses the lines.
impl HeadParser {
    fn parse_request_line(&mut self, line: &[u8]) -> Result<(), Reject> {
        const MALFORMED: Reject = Reject::new(RejectReason::RequestLine);
        let method_end = memchr(b' ', line).ok_or(MALFORMED)?;
        let method = &line[..method_end];
        if method.is_empty() || !method.iter().all(|byte| TOKEN_BYTE[usize::from(*byte)]) {
            return Err(MALFORMED);
        }
        let (rest, version) = line[method_end + 1..].split_last_chunk::<9>().ok_or(MALFORMED)?;
        let (http11, known_version) = match version {
            b" HTTP/1.1" => (true, true),
            b" HTTP/1.0" => (false, true),
            // A later minor version is treated as the latest known one (RFC 9110 §2.5).
            [b' ', b'H', b'T', b'T', b'P', b'/', b'1', b'.', b'2'..=b'9'] => (true, false),
            [b' ', b'H', b'T', b'T', b'P', b'/', major, b'.', minor]
                if major.is_ascii_digit() && minor.is_ascii_digit() =>
            {
                return Err(Reject::new(RejectReason::Version));
            }
            _ => return Err(MALFORMED),
        };
        self.http11 = http11;
        // More than one space around the target (RFC 9112 §3).
        let target = trim_spaces(rest);
        self.rewrite |= !known_version || target.len() < rest.len();
        let escaping = match method {
            // The codec does not support tunnels on HTTP/1.0.
            b"CONNECT" => {
                self.connect = true;
                self.rewrite |= !http11;
                return check_tunnel_target(target);
            }
            b"TRACE" => return Err(Reject::new(RejectReason::Method).with_status(405)),
            _ if method == REJECT_METHOD.as_bytes() => return Err(Reject::new(RejectReason::Method)),
            _ => check_target(method, target)?,
        };
        // The target may be the server itself, which the codec would confuse with the path `/`.
        let is_server_wide = method == b"OPTIONS" && missing_path(target).is_some();
        self.rewrite |= escaping == Escaping::Needed || is_server_wide;
        Ok(())
    }

    fn parse_field(&mut self, line: &[u8], limits: &HeadLimits) -> Result<(), Reject> {
        self.field_count += 1;
        if self.field_count > limits.max_headers {
            return Err(Reject::new(RejectReason::TooManyHeaders));
        }
        let (name, value) = split_field(line).ok_or(Reject::new(RejectReason::HeaderField))?;
        // The length is compared first: most fields are none of these and cost one comparison.
        match name.len() {
            4 if name.eq_ignore_ascii_case(b"host") => self.parse_host(value)?,
            6 if name.eq_ignore_ascii_case(b"expect") => {
                check_expect(value)?;
                self.rewrite |= value.is_empty();
            }
            7 if name.eq_ignore_ascii_case(b"upgrade") => self.has_upgrade = true,
            10 if name.eq_ignore_ascii_case(b"connection") => self.parse_connection(value),
            14 if name.eq_ignore_ascii_case(b"content-length") => self.parse_content_length(value)?,
            17 if name.eq_ignore_ascii_case(b"transfer-encoding") => self.parse_transfer_encoding(value)?,
            _ => {}
        }
        Ok(())
    }

    fn parse_host(&mut self, value: &[u8]) -> Result<(), Reject> {
        // Empty if the client knows no authority (RFC 9112 §3.2).
        if self.has_host || !(value.is_empty() || valid_authority(value)) {
            return Err(Reject::new(RejectReason::Host));
        }
        self.has_host = true;
        Ok(())
    }

    fn parse_content_length(&mut self, value: &[u8]) -> Result<(), Reject> {
        let length = content_length(value);
        // Rejected even if both are equal, since some readers merge them and others do not.
        if length.is_none() || self.content_length.is_some() {
            return Err(Reject::new(RejectReason::ContentLength));
        }
        self.content_length = length;
        Ok(())
    }

    /// Several fields form one list, so only the end of the head shows which coding is the last.
    fn parse_transfer_encoding(&mut self, value: &[u8]) -> Result<(), Reject> {
        for coding in value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
            let name = coding.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
            let is_token = !name.is_empty() && name.iter().all(|byte| TOKEN_BYTE[usize::from(*byte)]);
            let is_chunked = name.eq_ignore_ascii_case(b"chunked");
            // Nothing may follow `chunked`, and it has no parameters (RFC 9112 §6.1, §7.1).
            if self.chunked || !self.http11 || !is_token || (is_chunked && name.len() < coding.len()) {
                return Err(Reject::new(RejectReason::TransferEncoding));
            }
            self.chunked = is_chunked;
            self.has_other_coding |= !is_chunked;
        }
        Ok(())
    }

    fn parse_connection(&mut self, value: &[u8]) {
        for option in value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
            self.connection_close |= option.eq_ignore_ascii_case(b"close");
            self.connection_keep_alive |= option.eq_ignore_ascii_case(b"keep-alive");
            self.connection_upgrade |= option.eq_ignore_ascii_case(b"upgrade");
        }
    }

    fn finish(&self) -> Result<RequestFraming, Reject> {
        // The target of CONNECT is its authority.
        if self.http11 && !self.has_host && !self.connect {
            return Err(Reject::new(RejectReason::Host));
        }
        let body = match (self.chunked, self.content_length) {
            (true, Some(_)) => return Err(Reject::new(RejectReason::ClTe)),
            // Its end cannot be found (RFC 9112 §6.3).
            (false, _) if self.has_other_coding => return Err(Reject::new(RejectReason::TransferEncoding)),
            // Well-formed, but not supported (RFC 9112 §6.1).
            (true, None) if self.has_other_coding => {
                return Err(Reject::new(RejectReason::TransferEncoding).with_status(501));
            }
            (true, None) => BodyFraming::Chunked,
            (false, None | Some(0)) => BodyFraming::None,
            (false, Some(length)) => BodyFraming::Length(length),
        };
        // A body of CONNECT has no defined meaning (RFC 9110 §9.3.6).
        if self.connect && body != BodyFraming::None {
            return Err(Reject::new(RejectReason::Method));
        }
        Ok(RequestFraming {
            body,
            connect: self.connect,
            upgrade: self.connect || (self.http11 && self.has_upgrade && self.connection_upgrade),
            keep_alive: !self.connection_close && (self.http11 || self.connection_keep_alive),
            head_len: self.line_start,
            rewrite: self.rewrite,
        })
    }
}

/// Parses the value of `Content-Length`; `None` if it is invalid.
pub(crate) fn content_length(value: &[u8]) -> Option<u64> {
    decimal(value).filter(|length| *length <= MAX_CONTENT_LENGTH)
}

/// Validates the value of `Expect`. An empty one expects nothing.
pub(crate) fn check_expect(value: &[u8]) -> Result<(), Reject> {
    if value.is_empty() || value.eq_ignore_ascii_case(b"100-continue") {
        Ok(())
    } else {
        Err(Reject::new(RejectReason::Expect))
    }
}

#[cfg(test)]
mod tests;
