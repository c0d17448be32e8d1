//! Strict parser for chunked bodies (RFC 9112 §7.1): finds their end. Pure; it does not copy the bytes.
//!
//! A chunk size is hex digits that fit into 64 bits. White space may only stand between it and an extension, as in the
//! RFC's grammar: parsers have too often disagreed about other places.

use memchr::memchr;

use super::{
    head::{TOKEN_BYTE, has_control},
    reject::{Reject, RejectReason},
};

/// Maximum total size of the chunk extensions of one body in bytes.
pub const MAX_EXTENSION_BYTES: usize = 16 * 1024;
/// Maximum size of the trailer section in bytes.
pub const MAX_TRAILER_BYTES: usize = 16 * 1024;
/// Maximum number of trailer fields.
pub const MAX_TRAILERS: usize = 100;

/// Maximum number of digits of a chunk size, including leading zeros. Endless zeros would count as progress of a body.
const MAX_SIZE_DIGITS: u8 = 64;

/// Trailer fields that a later reader could take for framing. The code that forwards the message removes other
/// untrusted ones.
pub(crate) const FORBIDDEN_TRAILERS: [&[u8]; 3] = [b"content-length", b"transfer-encoding", b"host"];
const LONGEST_FORBIDDEN: usize = b"transfer-encoding".len();

const CHUNK: Reject = Reject::new(RejectReason::Chunk);
const TRAILER: Reject = Reject::new(RejectReason::Trailer);

/// Progress after one piece of input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Number of bytes that belong to the body; all of the input unless `done`.
    pub consumed: usize,
    /// Whether the body is complete, including trailers and the final line end.
    pub done: bool,
}

/// Parser state between two pieces of one body.
#[derive(Clone, Copy, Debug, Default)]
pub struct ChunkScanner {
    state: State,
    extension_bytes: usize,
    trailer_bytes: usize,
    trailers: usize,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Size { digits: u8, size: u64 },
    BeforeExtension { size: u64 },
    Extension { size: u64 },
    SizeLf { size: u64 },
    Data { remaining: u64 },
    DataCr,
    DataLf,
    LineStart,
    Name(TrailerName),
    Value,
    ValueLf,
    EndLf,
    Done,
    Failed(Reject),
}

impl Default for State {
    fn default() -> Self {
        Self::Size { digits: 0, size: 0 }
    }
}

/// The beginning of a trailer's name, long enough to recognise forbidden ones.
#[derive(Clone, Copy, Debug)]
struct TrailerName {
    bytes: [u8; LONGEST_FORBIDDEN],
    len: usize,
}

impl ChunkScanner {
    /// Parses the next piece. Bytes before an error in the same piece are reported as consumed first; the next call,
    /// which starts at the error, returns it. After `done` or an error the scanner must not be used again.
    pub fn scan(&mut self, bytes: &[u8]) -> Result<Progress, Reject> {
        let mut offset = 0;
        while offset < bytes.len() && !matches!(self.state, State::Done) {
            match self.step(&bytes[offset..]) {
                Ok(consumed) => offset += consumed,
                Err(reject) => {
                    self.state = State::Failed(reject);
                    if offset == 0 {
                        return Err(reject);
                    }
                    break;
                }
            }
        }
        Ok(Progress { consumed: offset, done: matches!(self.state, State::Done) })
    }

    /// The number of next bytes that are known to be data of a chunk.
    pub(crate) fn data_left(&self) -> u64 {
        if let State::Data { remaining } = self.state { remaining } else { 0 }
    }

    /// Whether the next byte belongs to a trailer field, or to the empty line after them.
    pub(crate) fn is_in_trailers(&self) -> bool {
        matches!(self.state, State::LineStart | State::Name(_) | State::Value | State::ValueLf | State::EndLf)
    }

    /// Consumes at least one byte of `bytes`, which must not be empty. Returns the number.
    fn step(&mut self, bytes: &[u8]) -> Result<usize, Reject> {
        match self.state {
            State::Data { remaining } => {
                let count = usize::try_from(remaining).unwrap_or(usize::MAX).min(bytes.len());
                let remaining = remaining - count as u64;
                self.state = if remaining == 0 { State::DataCr } else { State::Data { remaining } };
                return Ok(count);
            }
            State::Extension { size } => return self.extension(bytes, size),
            State::BeforeExtension { .. } => self.count_extension_bytes(1)?,
            State::Value => return self.value(bytes),
            State::LineStart | State::Name(_) | State::ValueLf | State::EndLf => {
                self.count_trailer_bytes(1)?;
            }
            State::Failed(reject) => return Err(reject),
            State::Size { .. } | State::SizeLf { .. } | State::DataCr | State::DataLf | State::Done => {}
        }
        self.state = match (self.state, bytes[0]) {
            (State::Size { digits, size }, byte) => Self::size(digits, size, byte)?,
            (State::BeforeExtension { size }, b' ' | b'\t') => State::BeforeExtension { size },
            (State::BeforeExtension { size }, b';') => State::Extension { size },
            (State::SizeLf { size: 0 }, b'\n') => State::LineStart,
            (State::SizeLf { size }, b'\n') => State::Data { remaining: size },
            (State::DataCr, b'\r') => State::DataLf,
            (State::DataLf, b'\n') => State::default(),
            (State::LineStart, b'\r') => State::EndLf,
            (State::LineStart, byte) => self.name(TrailerName { bytes: [0; _], len: 0 }, byte)?,
            (State::Name(name), byte) => self.name(name, byte)?,
            (State::ValueLf, b'\n') => State::LineStart,
            (State::EndLf, b'\n') => State::Done,
            (State::ValueLf | State::EndLf, _) => return Err(TRAILER),
            _ => return Err(CHUNK),
        };
        Ok(1)
    }

    fn size(digits: u8, size: u64, byte: u8) -> Result<State, Reject> {
        match (char::from(byte).to_digit(16), byte) {
            (Some(digit), _) if digits < MAX_SIZE_DIGITS && size.leading_zeros() >= 4 => {
                Ok(State::Size { digits: digits + 1, size: (size << 4) | u64::from(digit) })
            }
            (None, b'\r') if digits > 0 => Ok(State::SizeLf { size }),
            (None, b';') if digits > 0 => Ok(State::Extension { size }),
            (None, b' ' | b'\t') if digits > 0 => Ok(State::BeforeExtension { size }),
            _ => Err(CHUNK),
        }
    }

    fn extension(&mut self, bytes: &[u8], size: u64) -> Result<usize, Reject> {
        let end = memchr(b'\r', bytes);
        let extension = &bytes[..end.unwrap_or(bytes.len())];
        self.count_extension_bytes(extension.len())?;
        if has_control(extension) {
            return Err(CHUNK);
        }
        if end.is_some() {
            self.state = State::SizeLf { size };
        }
        Ok(extension.len() + usize::from(end.is_some()))
    }

    fn value(&mut self, bytes: &[u8]) -> Result<usize, Reject> {
        let end = memchr(b'\r', bytes);
        let value = &bytes[..end.unwrap_or(bytes.len())];
        // A control byte within the limit is reported as such, even if the same piece exceeds the limit.
        let remaining = MAX_TRAILER_BYTES.saturating_sub(self.trailer_bytes + 1);
        if has_control(&value[..value.len().min(remaining)]) {
            return Err(TRAILER);
        }
        let consumed = value.len() + usize::from(end.is_some());
        self.count_trailer_bytes(consumed)?;
        if end.is_some() {
            self.state = State::ValueLf;
        }
        Ok(consumed)
    }

    fn name(&mut self, mut name: TrailerName, byte: u8) -> Result<State, Reject> {
        if TOKEN_BYTE[usize::from(byte)] {
            if let Some(slot) = name.bytes.get_mut(name.len) {
                *slot = byte.to_ascii_lowercase();
            }
            name.len += 1;
            return Ok(State::Name(name));
        }
        let text = name.bytes.get(..name.len);
        if byte != b':' || name.len == 0 || text.is_some_and(|text| FORBIDDEN_TRAILERS.contains(&text)) {
            return Err(TRAILER);
        }
        self.trailers += 1;
        if self.trailers > MAX_TRAILERS {
            return Err(TRAILER.with_status(431));
        }
        Ok(State::Value)
    }

    fn count_extension_bytes(&mut self, count: usize) -> Result<(), Reject> {
        self.extension_bytes += count;
        if self.extension_bytes >= MAX_EXTENSION_BYTES { Err(CHUNK) } else { Ok(()) }
    }

    fn count_trailer_bytes(&mut self, count: usize) -> Result<(), Reject> {
        self.trailer_bytes += count;
        if self.trailer_bytes >= MAX_TRAILER_BYTES { Err(TRAILER.with_status(431)) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn whole(body: &[u8]) -> Result<Progress, Reject> {
        let mut scanner = ChunkScanner::default();
        let first = scanner.scan(body)?;
        if !first.done && first.consumed < body.len() {
            scanner.scan(&body[first.consumed..])?;
        }
        Ok(first)
    }

    fn bytewise(body: &[u8]) -> Result<Progress, Reject> {
        let mut scanner = ChunkScanner::default();
        let mut consumed = 0;
        for byte in body {
            let progress = scanner.scan(&[*byte])?;
            consumed += progress.consumed;
            if progress.done {
                return Ok(Progress { consumed, done: true });
            }
        }
        Ok(Progress { consumed, done: false })
    }

    #[test]
    fn bodies_end_where_their_last_line_ends() {
        let bodies: [&[u8]; 9] = [
            b"0\r\n\r\n",
            b"1\r\nx\r\n0\r\n\r\n",
            b"A;name=\"v\"\r\n0123456789\r\n000\r\n\r\n",
            b"0\r\nX-Sum: 1\r\nGrpc-Status: 0\r\n\r\n",
            b"0\r\nEmpty:\r\n\r\n",
            b"0;last\r\n\r\n",
            b"1 \t;a\r\nx\r\n0\r\n\r\n",
            b"00000000000000000001\r\nx\r\n00000000000000000\r\n\r\n",
            b"000000000000000a\r\n0123456789\r\n0\r\n\r\n",
        ];
        for body in bodies {
            let done = Progress { consumed: body.len(), done: true };
            let mut followed = body.to_vec();
            followed.extend_from_slice(b"GET /");
            assert_eq!(whole(&followed), Ok(done), "{}", body.escape_ascii());
            assert_eq!(bytewise(&followed), Ok(done), "{}", body.escape_ascii());
            for cut in 0..body.len() {
                assert_eq!(whole(&body[..cut]), Ok(Progress { consumed: cut, done: false }));
            }
        }
    }

    #[test]
    fn malformed_chunks_are_refused_however_they_arrive() {
        let bodies: [&[u8]; 16] = [
            b"\r\n",
            b"0x1\r\nx\r\n",
            b"+1\r\nx\r\n",
            b"-1\r\n",
            b" 1\r\nx\r\n",
            b"1 \r\nx\r\n",
            b"1 1;a\r\nx\r\n",
            b"1\nx\r\n",
            b"1\r\nxy\r\n",
            b"1\r\nx\n",
            b"1\r\nx\rY",
            b"ffffffffffffffff1\r\n",
            b"1;a\nb\r\nx\r\n",
            b"1;a\0b\r\n",
            b";a\r\n",
            b"g\r\n",
        ];
        for body in bodies {
            assert_eq!(whole(body), Err(CHUNK), "{}", body.escape_ascii());
            assert_eq!(bytewise(body), Err(CHUNK), "{}", body.escape_ascii());
        }
    }

    #[test]
    fn malformed_and_framing_trailers_are_refused() {
        let bodies: [&[u8]; 9] = [
            b"0\r\nContent-Length: 1\r\n\r\n",
            b"0\r\ntransfer-encoding: chunked\r\n\r\n",
            b"0\r\nHOST: a\r\n\r\n",
            b"0\r\nA : b\r\n",
            b"0\r\n: b\r\n",
            b"0\r\n fold\r\n",
            b"0\r\nA: b\n\r\n",
            b"0\r\nA: b\rc\r\n",
            b"0\r\n\rX",
        ];
        for body in bodies {
            assert_eq!(whole(body), Err(TRAILER), "{}", body.escape_ascii());
            assert_eq!(bytewise(body), Err(TRAILER), "{}", body.escape_ascii());
        }
    }

    #[test]
    fn extensions_and_trailers_are_bounded() {
        let extension = [b"1;".as_slice(), &[b'a'; MAX_EXTENSION_BYTES], b"\r\nx\r\n0\r\n\r\n"].concat();
        assert_eq!(whole(&extension), Err(CHUNK));
        assert_eq!(bytewise(&extension), Err(CHUNK));
        assert_eq!(whole(&[b'0'; MAX_SIZE_DIGITS as usize + 1]), Err(CHUNK));
        assert_eq!(whole(&[b"1".as_slice(), &[b' '; MAX_EXTENSION_BYTES + 1]].concat()), Err(CHUNK));
        let long = [b"0\r\na: ".as_slice(), &[b'a'; MAX_TRAILER_BYTES], b"\r\n\r\n"].concat();
        assert_eq!(whole(&long).map_err(|reject| reject.status), Err(431));
        let many = [b"0\r\n".as_slice(), &b"a:b\r\n".repeat(MAX_TRAILERS + 1), b"\r\n"].concat();
        assert_eq!(bytewise(&many).map_err(|reject| reject.status), Err(431));
        let most = [b"0\r\n".as_slice(), &b"a:b\r\n".repeat(MAX_TRAILERS), b"\r\n"].concat();
        assert_eq!(bytewise(&most).map(|progress| progress.done), Ok(true));
    }
}
