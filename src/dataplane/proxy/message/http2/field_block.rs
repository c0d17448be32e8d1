//! The head of a message as one block at the start of its stream's data. Two sidecars that agree on it use this in place of HPACK
//! (ADR 0082).
//!
//! A block is a string, and each string is a 16-bit length in network order followed by its bytes. Inside are strings for the
//! method, authority and target of a request, or for the status of a response; then the number of fields in 16 bits; then the
//! name and the value of each field.

use std::cell::{Cell, RefCell};

use bytes::{BufMut as _, Bytes, BytesMut};
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version, header, request,
    response, uri::PathAndQuery,
};

use super::is_connection_specific;
use crate::message::{framing, hints::UsualHints};

/// Maximum size of a block. Unlike HEADERS, it needs room in the window of its stream. A larger head is sent with HPACK.
pub const MAX_SIZE: usize = 16 * 1024;

/// A block breaks the format, or has what HTTP/2 would not accept in a head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed block of fields")]
pub struct Malformed;

/// A block that is being written.
pub struct BlockWriter {
    bytes: BytesMut,
    /// Position of the number of fields.
    count_at: usize,
    count: u16,
    is_too_large: bool,
}

impl BlockWriter {
    /// Begins with the head of a request.
    pub fn request(head: &request::Parts, authority: &[u8]) -> Self {
        let target = head.uri.path_and_query().map_or("/", PathAndQuery::as_str);
        Self::new(&[head.method.as_str().as_bytes(), authority, target.as_bytes()], &head.headers)
    }

    /// Begins with the head of a response.
    pub fn response(head: &response::Parts) -> Self {
        Self::new(&[head.status.as_str().as_bytes()], &head.headers)
    }

    fn new(start: &[&[u8]], fields: &HeaderMap) -> Self {
        let mut bytes = UNUSED.take();
        if bytes.capacity() < USUAL_MESSAGE && !bytes.try_reclaim(USUAL_MESSAGE) {
            bytes = BytesMut::with_capacity(BUFFER);
        }
        bytes.put_u16(0);
        let mut block = Self { bytes, count_at: 0, count: 0, is_too_large: false };
        start.iter().for_each(|string| block.put(string));
        block.count_at = block.bytes.len();
        block.bytes.put_u16(0);
        for (name, value) in fields.iter().filter(|(name, _)| !is_connection_specific(name)) {
            block.add(name, value);
        }
        block
    }

    /// Adds a field.
    #[inline]
    pub fn add(&mut self, name: &HeaderName, value: &HeaderValue) {
        self.put(name.as_str().as_bytes());
        self.put(value.as_bytes());
        self.count = self.count.saturating_add(1);
    }

    #[inline]
    fn put(&mut self, string: &[u8]) {
        // The number of fields may still follow.
        let fits = self.bytes.len() + 2 * LENGTH_SIZE + string.len() <= MAX_SIZE;
        match u16::try_from(string.len()) {
            Ok(length) if fits => {
                self.bytes.extend_from_slice(&length.to_be_bytes());
                self.bytes.extend_from_slice(string);
            }
            _ => self.is_too_large = true,
        }
    }

    /// Returns the finished block; `None` if the head exceeds [`MAX_SIZE`].
    pub fn finish(mut self) -> Option<Block> {
        let length = u16::try_from(self.bytes.len() - LENGTH_SIZE).ok().filter(|_| !self.is_too_large)?;
        self.bytes[..LENGTH_SIZE].copy_from_slice(&length.to_be_bytes());
        self.bytes[self.count_at..][..LENGTH_SIZE].copy_from_slice(&self.count.to_be_bytes());
        Some(Block(self.bytes))
    }
}

/// A block that is ready to be sent.
pub struct Block(BytesMut);

impl Block {
    /// Returns the block followed by `body`, so that a small message is one frame.
    pub fn with_body(mut self, body: &[u8]) -> Bytes {
        self.0.extend_from_slice(body);
        let bytes = self.0.split().freeze();
        UNUSED.set(self.0);
        bytes
    }
}

/// Returns the size of the block with which `data` begins; `None` if more bytes are needed for all of it.
///
/// # Errors
/// If it exceeds [`MAX_SIZE`].
pub fn size(data: &[u8]) -> Result<Option<usize>, Malformed> {
    let Some(length) = data.first_chunk() else { return Ok(None) };
    let size = LENGTH_SIZE + usize::from(u16::from_be_bytes(*length));
    if size > MAX_SIZE { Err(Malformed) } else { Ok((size <= data.len()).then_some(size)) }
}

/// Parses the head of a request. Its authority becomes `Host`. It then needs the same checks as a head from `h2`.
///
/// # Errors
/// See [`Malformed`]. A CONNECT is never sent as a block.
pub fn parse_request(block: &Bytes) -> Result<request::Parts, Malformed> {
    parse_request_without(block, |_, _| false)
}

/// Like [`parse_request`], but the fields that most requests between sidecars have become `hints`. Putting them into the map
/// and taking them out again would cost a hundredth of a request.
pub(crate) fn parse_request_with_hints(
    block: &Bytes,
    hints: &mut UsualHints,
) -> Result<request::Parts, Malformed> {
    parse_request_without(block, |name, value| hints.take(name, value))
}

#[inline]
fn parse_request_without(
    block: &Bytes,
    takes: impl FnMut(&[u8], &[u8]) -> bool,
) -> Result<request::Parts, Malformed> {
    let mut reader = Reader::new(block)?;
    let (mut head, ()) = Request::new(()).into_parts();
    head.version = Version::HTTP_2;
    head.method = Method::from_bytes(reader.string()?).map_err(|_| Malformed)?;
    let authority = reader.string().and_then(|string| reader.value(string))?;
    let text = reader.string()?;
    let target = PathAndQuery::from_maybe_shared(block.slice_ref(text)).map_err(|_| Malformed)?;
    // `PathAndQuery` drops a fragment, and reads an empty target as `/`.
    if head.method == Method::CONNECT || target.as_str().as_bytes() != text {
        return Err(Malformed);
    }
    head.uri = target.into();
    head.headers = reader.fields(takes)?;
    // Last, because removing it again moves the last field to its place.
    head.headers.try_append(header::HOST, authority).map_err(|_| Malformed)?;
    Ok(head)
}

/// Parses the head of a final response.
///
/// # Errors
/// See [`Malformed`].
pub fn parse_response(block: &Bytes) -> Result<response::Parts, Malformed> {
    let mut reader = Reader::new(block)?;
    let (mut head, ()) = Response::new(()).into_parts();
    head.version = Version::HTTP_2;
    head.status = StatusCode::from_bytes(reader.string()?).map_err(|_| Malformed)?;
    if head.status.is_informational() {
        return Err(Malformed);
    }
    head.headers = reader.fields(|_, _| false)?;
    Ok(head)
}

struct Reader<'a> {
    block: &'a Bytes,
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn new(block: &'a Bytes) -> Result<Self, Malformed> {
        if size(block)? != Some(block.len()) {
            return Err(Malformed);
        }
        Ok(Self { block, rest: &block[LENGTH_SIZE..] })
    }

    #[inline]
    fn number(&mut self) -> Result<usize, Malformed> {
        let (number, rest) = self.rest.split_first_chunk().ok_or(Malformed)?;
        self.rest = rest;
        Ok(u16::from_be_bytes(*number).into())
    }

    #[inline]
    fn string(&mut self) -> Result<&'a [u8], Malformed> {
        let length = self.number()?;
        self.rest.split_off(..length).ok_or(Malformed)
    }

    #[inline]
    fn value(&self, string: &[u8]) -> Result<HeaderValue, Malformed> {
        HeaderValue::from_maybe_shared(self.block.slice_ref(string)).map_err(|_| Malformed)
    }

    /// Reads the rest of the block, without the fields for which `takes` is true.
    fn fields(&mut self, mut takes: impl FnMut(&[u8], &[u8]) -> bool) -> Result<HeaderMap, Malformed> {
        let count = self.number()?;
        if count * 2 * LENGTH_SIZE > self.rest.len() {
            return Err(Malformed);
        }
        let mut fields = HeaderMap::try_with_capacity(count + ADDED_FIELDS).map_err(|_| Malformed)?;
        let mut has_length = false;
        NAMES.with_borrow_mut(|names| {
            for _ in 0..count {
                let (name, value) = (self.string()?, self.string()?);
                if takes(name, value) {
                    continue;
                }
                let (name, value) = (known_name(names, name)?, self.value(value)?);
                let is_valid = match name {
                    header::CONTENT_LENGTH => {
                        !std::mem::replace(&mut has_length, true)
                            && framing::content_length(value.as_bytes()).is_some()
                    }
                    header::TE => value == "trailers",
                    _ => true,
                };
                if !is_valid || fields.try_append(name, value).is_err() {
                    return Err(Malformed);
                }
            }
            Ok(())
        })?;
        if self.rest.is_empty() { Ok(fields) } else { Err(Malformed) }
    }
}

/// Returns a valid name. Most were seen before, and then need no check and no allocation.
#[inline]
fn known_name(names: &mut Names, text: &[u8]) -> Result<HeaderName, Malformed> {
    let last = usize::from(*text.last().ok_or(Malformed)?);
    let slot = &mut names[(text.len() * 31 + last * 7 + usize::from(text[text.len() / 2])) % NAME_SLOTS];
    if let Some(name) = slot.as_ref().filter(|name| name.as_str().as_bytes() == text) {
        return Ok(name.clone());
    }
    let name = HeaderName::from_lowercase(text).map_err(|_| Malformed)?;
    if is_connection_specific(&name) {
        return Err(Malformed);
    }
    if text.len() <= MAX_KNOWN_NAME {
        *slot = Some(name.clone());
    }
    Ok(name)
}

type Names = [Option<HeaderName>; NAME_SLOTS];

thread_local! {
    /// The part of a buffer that follows the last message.
    static UNUSED: Cell<BytesMut> = Cell::default();
    static NAMES: RefCell<Box<Names>> = RefCell::new(Box::new([const { None }; NAME_SLOTS]));
}

const LENGTH_SIZE: usize = 2;
/// A message begins in a new buffer if less than this is left. One that is larger grows its buffer.
const USUAL_MESSAGE: usize = 4 * 1024;
const BUFFER: usize = 32 * 1024;
/// Room for `Host` and for the identity of the caller.
const ADDED_FIELDS: usize = 3;
const NAME_SLOTS: usize = 251;
const MAX_KNOWN_NAME: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn block(start: &[&str], fields: &[(&str, &str)]) -> Bytes {
        let string = |text: &[u8]| [&u16::try_from(text.len()).unwrap().to_be_bytes(), text].concat();
        let mut inside: Vec<u8> = start.iter().flat_map(|text| string(text.as_bytes())).collect();
        inside.extend(u16::try_from(fields.len()).unwrap().to_be_bytes());
        inside.extend(
            fields.iter().flat_map(|(name, value)| [name, value]).flat_map(|text| string(text.as_bytes())),
        );
        string(&inside).into()
    }

    #[test]
    fn a_request_has_the_documented_form_and_reads_back() {
        let request =
            Request::post("/a?b").header("x-a", "1").header("connection", "close").header("x-a", "");
        let (head, ()) = request.body(()).unwrap().into_parts();
        let written = BlockWriter::request(&head, b"api:80").finish().unwrap().with_body(b"body");
        let expected = block(&["POST", "api:80", "/a?b"], &[("x-a", "1"), ("x-a", "")]);
        assert_eq!(written, [&expected[..], b"body"].concat());
        assert_eq!(
            (size(&written), size(&expected[..expected.len() - 1])),
            (Ok(Some(expected.len())), Ok(None))
        );
        let parsed = parse_request(&expected).unwrap();
        let fields: Vec<_> = parsed.headers.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
        assert_eq!((parsed.method, parsed.uri), (head.method, head.uri));
        assert_eq!(fields, ["x-a=\"1\"", "x-a=\"\"", "host=\"api:80\""]);
    }

    #[test]
    fn what_http2_rejects_in_a_head_is_rejected_in_a_block() {
        let cases: [&[(&str, &str)]; 9] = [
            &[("X-Upper", "1")],
            &[("", "1")],
            &[(":path", "/")],
            &[("x", "a\r\nb: c")],
            &[("transfer-encoding", "chunked")],
            &[("connection", "close")],
            &[("te", "gzip")],
            &[("content-length", "+1")],
            &[("content-length", "1"), ("content-length", "2")],
        ];
        // Twice, because names are remembered.
        for fields in cases.into_iter().chain(cases) {
            assert!(parse_request(&block(&["GET", "a", "/"], fields)).is_err(), "{fields:?}");
            assert!(parse_response(&block(&["200"], fields)).is_err(), "{fields:?}");
        }
        for target in ["", "/a b", "#", "/a#b"] {
            assert!(parse_request(&block(&["GET", "a", target], &[])).is_err(), "{target:?}");
        }
        for start in [["CONNECT", "a:1", "/"], ["G T", "a", "/"]] {
            assert!(parse_request(&block(&start, &[])).is_err(), "{start:?}");
        }
        assert!(
            parse_response(&block(&["101"], &[])).is_err() && parse_response(&block(&["200"], &[])).is_ok()
        );
    }

    #[test]
    fn a_head_is_written_whole_or_not_at_all() {
        let sizes = (MAX_SIZE - 40..MAX_SIZE + 5).chain([70_000]);
        let fitting = sizes.filter_map(|length| {
            let (head, ()) =
                Response::builder().header("x", "a".repeat(length)).body(()).unwrap().into_parts();
            let written = BlockWriter::response(&head).finish()?.with_body(b"");
            assert_eq!(parse_response(&written).unwrap().headers, head.headers);
            Some(length)
        });
        assert!((20..40).contains(&fitting.count()));
        assert_eq!(size(&[0x40, 0]), Err(Malformed));
    }
}
